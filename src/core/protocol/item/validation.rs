//! Validates writes to eventual tables on their coordinator, before anything is stored.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_strict::request::Rejection as StrictRejection;
use kinfold_strict::validation::{ValidationResult, ValueChange, ValueExpiry};

use super::operations::PlannedOperation;
use super::{ItemCoordinator, PendingRequestId, RequestStage};
use crate::effect::ModuleRequest;
use crate::io::{Io, Job};
use crate::message::{ItemOperation, Rejection};
use crate::write_validation::{CheckStep, WriteChecks, has_rules};

impl ItemCoordinator {
    /// Validates a put or a delete, and stores it if it is valid.
    pub(super) fn validate_write(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(pending_request) = self.requests.get(&id) else { return };
        if !has_rules(&pending_request.table) {
            return self.start_write(io, id);
        }
        let new = match &pending_request.item.operation {
            ItemOperation::Put { value, content_type, .. } => {
                Some((value.clone(), content_type.clone()))
            }
            _ => None,
        };
        let expires_at_us = new.as_ref().and(pending_request.expires_at_us(io));
        self.start_validation(io, id, (new, expires_at_us), None, None);
    }

    /// Validates a new value with its content type, or a delete if `new` is `None`.
    /// `previous_view` renders the value before an operation.
    pub(super) fn start_validation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        (new, expires_at_us): (Option<(Bytes, Arc<str>)>, Option<u64>),
        previous_view: Option<Box<ModuleRequest>>,
        operation: Option<Box<PlannedOperation>>,
    ) {
        let Some(pending_request) = self.requests.get(&id) else { return };
        let expiry = expires_at_us
            .filter(|at_us| *at_us != NEVER_EXPIRES_US)
            .map(|at_us| ValueExpiry::new(at_us, io.ttl_start_us()));
        let (key, change) =
            (pending_request.item.key.clone(), ValueChange { old: None, new, expiry });
        let step =
            WriteChecks::start(&pending_request.table, key, change, previous_view, io.now.wall_us);
        self.continue_validation(io, id, step, operation);
    }

    /// Starts the next check, or stores or rejects the write.
    pub(super) fn continue_validation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        step: CheckStep,
        operation: Option<Box<PlannedOperation>>,
    ) {
        let verdict = match step {
            CheckStep::Call(checks, call) => {
                let Some(pending_request) = self.requests.get_mut(&id) else { return };
                pending_request.start_job(RequestStage::Validating { checks, operation });
                return io.run_check(Job::CoordinatorModuleCall(id), call);
            }
            CheckStep::Finished(ValidationResult::Accepted) => Ok(()),
            CheckStep::Finished(ValidationResult::Rejected(reason)) => {
                Err(Rejection::ValueRejected(reason))
            }
            CheckStep::Finished(ValidationResult::Failed(failure)) => Err(match failure {
                StrictRejection::NotReady(reason) => Rejection::NotReady(reason),
                StrictRejection::Quarantined(reason) => Rejection::Quarantined(reason),
                StrictRejection::ModuleFailed(reason) => Rejection::ReconcileFailed(reason),
                _ => Rejection::Overloaded,
            }),
        };
        match (operation, verdict) {
            (Some(operation), verdict) => {
                self.finish_operation(io, id, verdict.map(|()| *operation))
            }
            (None, Ok(())) => self.start_write(io, id),
            (None, Err(rejection)) => self.reject(io, id, rejection),
        }
    }
}
