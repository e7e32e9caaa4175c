//! The HTTP API of [`kinfold_replication`].
//!
//! `endpoints`, `handlers` and `request` serve `/v1/replications` at the destination.
//! `description`, `items` and `history` serve the destination's requests at the source.

pub(crate) mod description;
mod endpoints;
mod handlers;
mod history;
mod items;
mod request;

use std::fmt::Display;

use kinfold_replication::source::SourceError;
use kinfold_replication::{Error, WorkerError};

pub(crate) use self::handlers::{ReplicationChange, Replications, SettingDifferences};
use crate::problem::{ErrorCode, Problem};

/// Creates a 422 `invalid_replication` error.
fn invalid(detail: impl Display) -> Problem {
    Problem::new(ErrorCode::InvalidReplication, detail)
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let detail = error.to_string();
        let problem = |code| Problem::new(code, &detail);
        match error {
            Error::Invalid(_) => problem(ErrorCode::InvalidReplication),
            Error::Conflict(_) => problem(ErrorCode::ReplicationConflict),
            Error::Mismatch { code, .. } => {
                problem(ErrorCode::ReplicationConflict).with_field("mismatch", code.into())
            }
            Error::NeedsConfirm(_) => problem(ErrorCode::NeedsConfirm),
            Error::NoSuchReplication => problem(ErrorCode::NoSuchReplication),
            Error::Malformed(_) => problem(ErrorCode::BadRequest),
            Error::MayNotDefine(_) => problem(ErrorCode::Forbidden),
            Error::NotReady(_) => problem(ErrorCode::NotReady),
            Error::PromotionIncomplete(_) => {
                problem(ErrorCode::WriteOutcomeUnknown).with_unknown_outcome()
            }
            Error::Registry(rejection) => Problem::from(rejection).with_detail(detail),
            Error::Corrupt(_) => problem(ErrorCode::StorageFailed),
            Error::Admin(error) => error.into(),
            Error::Worker(error) => error.into(),
            Error::Context(_, error) => Problem::from(*error).with_detail(detail),
        }
    }
}

impl From<WorkerError> for Problem {
    fn from(error: WorkerError) -> Self {
        let code = match &error {
            WorkerError::Retry(_) | WorkerError::Fenced => ErrorCode::NotReady,
            WorkerError::Source(SourceError::Rejected { status: 401 | 403, .. }) => {
                ErrorCode::Forbidden
            }
            WorkerError::Source(SourceError::Rejected { status: 409, .. })
            | WorkerError::Paused(_)
            | WorkerError::Blocked(_)
            | WorkerError::Failed(_)
            | WorkerError::Gap(_) => ErrorCode::ReplicationConflict,
            WorkerError::Source(_) => ErrorCode::SourceUnavailable,
        };
        Problem::new(code, error)
    }
}
