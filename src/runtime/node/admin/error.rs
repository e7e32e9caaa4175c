//! The errors of administrative operations.

use std::sync::Arc;

use kinfold_cluster::catalog::CatalogChangeError;
use kinfold_cluster::membership::{LeaveError, RemoveError};
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::machine::PublishError;
use kinfold_protocol::message::Rejection;

use crate::ModuleError;
use crate::dry_run::{DryRunReport, InvalidItem};
use crate::table_names::TableNameError;

/// The reason that an administrative operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    InvalidTable(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("{text}")]
    LawViolated { text: String, counterexample: serde_json::Value },
    #[error("no table has this name")]
    NoSuchTable,
    #[error("no reconciler has this name or digest")]
    NoSuchReconciler,
    /// Another operation of the same kind is in progress on this node.
    #[error("{0}")]
    Busy(&'static str),
    /// The change would make stored items unreadable, and the operator has not confirmed it.
    #[error("{0}")]
    ConfirmationRequired(String),
    /// A dry run on sampled items found reads that would fail or return different values. The
    /// operator can force the change by passing `name` as the `confirm` parameter.
    #[error("{summary}; nothing was changed. Add ?confirm={name} if this is what you want")]
    BreakingChange { summary: String, name: String, reports: Arc<[DryRunReport]> },
    /// Sampled items fail a new JSON Schema or validator. `items` has a few of each table.
    #[error("{summary}; nothing was changed. Add ?confirm={name} if this is what you want")]
    InvalidItems { summary: String, name: String, items: Arc<[InvalidItem]> },
    /// The catalog rejected the change for a reason without a more specific variant.
    #[error(transparent)]
    Catalog(CatalogChangeError),
    #[error("{}", PublishError::QuorumUnmet { needed: *needed, got: *got, may_be_applied: *may_be_applied })]
    QuorumUnmet { needed: u32, got: u32, may_be_applied: bool },
    #[error(transparent)]
    TableName(TableNameError),
    #[error("{0}")]
    Leave(LeaveError),
    #[error("{0}")]
    Remove(RemoveError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl AdminError {
    /// Returns whether another change of the table came first, so that this one must be computed again.
    pub fn is_conflict(&self) -> bool {
        matches!(self, AdminError::Catalog(CatalogChangeError::Conflict { .. }))
    }
}

impl From<StoreError> for AdminError {
    fn from(error: StoreError) -> Self {
        AdminError::Rejected(error.into())
    }
}

impl From<CatalogChangeError> for AdminError {
    fn from(error: CatalogChangeError) -> Self {
        match error {
            CatalogChangeError::InvalidTable(text) => AdminError::InvalidTable(text),
            CatalogChangeError::InvalidModule(text) => AdminError::InvalidModule(text),
            CatalogChangeError::NoSuchTable => AdminError::NoSuchTable,
            CatalogChangeError::NoSuchReconciler => AdminError::NoSuchReconciler,
            other => AdminError::Catalog(other),
        }
    }
}

impl From<PublishError> for AdminError {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Change(error) => error.into(),
            PublishError::QuorumUnmet { needed, got, may_be_applied } => {
                AdminError::QuorumUnmet { needed, got, may_be_applied }
            }
            PublishError::Overloaded => AdminError::Rejected(Rejection::Overloaded),
            PublishError::NotReady(reason) => AdminError::Rejected(Rejection::NotReady(reason)),
        }
    }
}

impl From<ModuleError> for AdminError {
    fn from(error: ModuleError) -> Self {
        match error {
            ModuleError::Invalid(text) => AdminError::InvalidModule(text),
            ModuleError::LawViolation { text, counterexample } => {
                AdminError::LawViolated { text, counterexample }
            }
            ModuleError::Storage(text) => {
                AdminError::Rejected(Rejection::Storage(StoreError::Io(text)))
            }
        }
    }
}

/// Converts the panic or cancellation of a spawned task to an [`AdminError`].
pub(crate) fn map_join_error<T>(
    result: Result<T, tokio::task::JoinError>,
) -> Result<T, AdminError> {
    result.map_err(|error| {
        AdminError::Rejected(Rejection::Storage(StoreError::Io(error.to_string())))
    })
}
