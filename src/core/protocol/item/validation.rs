//! Validates writes to eventual tables on their coordinator, before anything is stored.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_strict::request::Rejection as StrictRejection;
use kinfold_strict::validation::{ValidationResult, ValueChange, WriteRules};

use super::{ItemCoordinator, PendingRequestId, RequestStage};
use crate::io::{Io, Job};
use crate::message::{ItemOperation, Rejection, Response};
use crate::replica::Row;
use crate::write_validation::{CheckStep, ModuleChecks, TableRules};

/// The result of an operation, to be stored if its view is valid.
#[derive(Debug)]
pub(super) struct PlannedOperation {
    pub base_row: Row,
    pub row: Row,
    pub response: Response,
}

impl ItemCoordinator {
    /// Validates a put or a delete, and stores it if it is valid.
    pub(super) fn validate_write(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(pending_request) = self.requests.get(&id) else { return };
        let Some(rules) = TableRules::of(&pending_request.table) else {
            return self.start_write(io, id);
        };
        let new = match &pending_request.item.operation {
            ItemOperation::Put { value, content_type, .. } => {
                Some((value.clone(), content_type.clone()))
            }
            _ => None,
        };
        self.start_validation(io, id, &rules, new, None);
    }

    /// Validates a new value with its content type, or a delete if `new` is `None`.
    pub(super) fn start_validation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        rules: &TableRules,
        new: Option<(Bytes, Arc<str>)>,
        operation: Option<Box<PlannedOperation>>,
    ) {
        let Some(pending_request) = self.requests.get(&id) else { return };
        if let Some(reason) = new.as_ref().and_then(|(value, _)| rules.schema_violation(value)) {
            return self.reject(io, id, Rejection::ValueRejected(reason));
        }
        let (key, change) = (pending_request.item.key.clone(), ValueChange { old: None, new });
        let step = ModuleChecks::start(&pending_request.table, key, change, io.now.wall_us);
        self.continue_validation(io, id, step, operation);
    }

    /// Calls the next module, or stores or rejects the write.
    pub(super) fn continue_validation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        step: CheckStep,
        operation: Option<Box<PlannedOperation>>,
    ) {
        match step {
            CheckStep::Call(checks, request) => {
                let Some(pending_request) = self.requests.get_mut(&id) else { return };
                pending_request.start_job(RequestStage::Validating { checks, operation });
                io.run_module(Job::CoordinatorModuleCall(id), *request);
            }
            CheckStep::Finished(ValidationResult::Accepted) => match operation {
                Some(operation) => self.store_operation(io, id, *operation),
                None => self.start_write(io, id),
            },
            CheckStep::Finished(ValidationResult::Rejected(reason)) => {
                self.reject(io, id, Rejection::ValueRejected(reason))
            }
            CheckStep::Finished(ValidationResult::Failed(failure)) => {
                let rejection = match failure {
                    StrictRejection::NotReady(reason) => Rejection::NotReady(reason),
                    StrictRejection::Quarantined(reason) => Rejection::Quarantined(reason),
                    StrictRejection::ModuleFailed(reason) => Rejection::ReconcileFailed(reason),
                    _ => Rejection::Overloaded,
                };
                self.reject(io, id, rejection);
            }
        }
    }
}
