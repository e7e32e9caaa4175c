//! The errors of requests and of workers.

use std::fmt::Display;
use std::sync::Arc;

use kinfold_node::AdminError;
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::message::Rejection;
use kinfold_strict::request::Rejection as StrictRejection;

use super::source::SourceError;

/// The reason that a request about a replication failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The requested replication is not possible.
    #[error("{0}")]
    Invalid(String),
    /// The replication's state does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// The source table is not what the destination expects. `code` is sent to the destination.
    #[error("{detail}")]
    Mismatch { code: &'static str, detail: String },
    /// The request would delete data.
    #[error("{0}")]
    NeedsConfirm(String),
    #[error("no replication into this cluster has this name; GET /v1/replications lists them")]
    NoSuchReplication,
    #[error("{0} is malformed")]
    Malformed(&'static str),
    #[error("the request needs the permission to define the table {0}")]
    MayNotDefine(Arc<str>),
    #[error("{0}")]
    NotReady(String),
    #[error("the promotion may have begun, but is not complete ({0}); repeat the request")]
    PromotionIncomplete(WorkerError),
    #[error("failed to access the replication state: {0}")]
    Registry(StrictRejection),
    #[error("failed to decode the stored replications: {0}")]
    Corrupt(serde_json::Error),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// Another error, with a prefix for its message.
    #[error("{0}: {1}")]
    Context(String, Box<Error>),
}

/// Creates an [`Error::Invalid`].
pub fn invalid(detail: impl Display) -> Error {
    Error::Invalid(detail.to_string())
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Error::Admin(rejection.into())
    }
}

impl Error {
    /// Creates the error of a node whose catalog is behind the definitions.
    pub(crate) fn missing_tables() -> Self {
        Error::NotReady("this node has not received the replicated tables yet; retry".to_owned())
    }

    /// Names the table that the error concerns.
    pub(crate) fn for_table(self, table: &str) -> Self {
        match self {
            Error::MayNotDefine(_) => self,
            _ => self.context(format_args!("table {table}")),
        }
    }

    /// Prepends `context` to the message.
    pub(crate) fn context(self, context: impl Display) -> Self {
        Error::Context(context.to_string(), Box::new(self))
    }

    /// Returns true if the failed change may have been applied.
    pub(crate) fn may_be_stored(&self) -> bool {
        match self {
            Error::Registry(rejection) => rejection.may_have_applied(),
            Error::Admin(AdminError::QuorumUnmet { may_be_applied, .. }) => *may_be_applied,
            Error::Admin(AdminError::TableName(error)) => error.may_be_applied(),
            Error::Admin(AdminError::Rejected(rejection)) => matches!(
                rejection,
                Rejection::QuorumUnmet { may_be_stored: true, .. }
                    | Rejection::Storage(
                        StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::Closed
                    )
            ),
            Error::PromotionIncomplete(_) => true,
            Error::Context(_, error) => error.may_be_stored(),
            _ => false,
        }
    }
}

/// The reason that a worker stopped.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WorkerError {
    /// A transient error. The worker restarts from its checkpoint.
    #[error("{0}")]
    Retry(String),
    /// The clusters differ. The worker resumes when they match.
    #[error("{0}")]
    Paused(String),
    /// Reported as failed, but not stored. The worker resumes when the cause is gone.
    #[error("{0}")]
    Blocked(String),
    /// A permanent error. The worker stops until an operator follows the advice in the message.
    #[error("{0}")]
    Failed(String),
    /// Changes may have been missed. Like `Failed`, but also fails the reverse direction.
    #[error(
        "{0}; either add the replication again (deleted items may return), or first drop the table \
         on one side (its unreplicated writes are lost)"
    )]
    Gap(String),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("another node or a promotion has taken over the replication")]
    Fenced,
}

impl WorkerError {
    /// Creates a transient error.
    pub fn retry(reason: impl Display) -> Self {
        WorkerError::Retry(reason.to_string())
    }

    /// Creates the error for a gap in the source's changes.
    pub fn gap(reason: impl Display) -> Self {
        WorkerError::Gap(reason.to_string())
    }
}

impl From<Error> for WorkerError {
    fn from(error: Error) -> Self {
        WorkerError::retry(error)
    }
}

impl From<Rejection> for WorkerError {
    fn from(rejection: Rejection) -> Self {
        WorkerError::retry(rejection)
    }
}
