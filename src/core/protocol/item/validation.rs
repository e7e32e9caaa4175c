//! Validates writes to eventual tables on their coordinator, before anything is stored.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_strict::request::Rejection as StrictRejection;
use kinfold_strict::validation::{ValidationResult, ValueChange, ValueExpiry};

use super::envelope::{Envelope, Target};
use crate::effect::ModuleRequest;
use crate::io::{Io, Job};
use crate::message::Rejection;
use crate::write_validation::{CheckStep, WriteChecks};

/// The state of a validation.
pub(super) enum Validation {
    /// A check is running. Pass its response to [`WriteChecks::on_response`].
    Running(Box<WriteChecks>),
    Finished(Result<(), Rejection>),
}

/// Returns the first step of validating a new value with its content type, or a delete if `new` is
/// `None`. `previous_view` renders the value before an operation.
pub(super) fn first_step(
    io: &Io<'_>,
    target: &Target,
    new: Option<(Bytes, Arc<str>)>,
    expires_at_us: Option<u64>,
    previous_view: Option<Box<ModuleRequest>>,
) -> CheckStep {
    let expiry = expires_at_us
        .filter(|at_us| *at_us != NEVER_EXPIRES_US)
        .map(|at_us| ValueExpiry::new(at_us, io.timestamp_us()));
    let change = ValueChange { old: None, new, expiry };
    WriteChecks::start(&target.table, target.key.clone(), change, previous_view, io.timestamp_us())
}

/// Starts the next check, or returns the verdict.
pub(super) fn execute(io: &mut Io<'_>, envelope: &Envelope, step: CheckStep) -> Validation {
    Validation::Finished(match step {
        CheckStep::Call(checks, call) => {
            io.run_check(Job::CoordinatorModuleCall(envelope.id), call);
            return Validation::Running(checks);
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
    })
}
