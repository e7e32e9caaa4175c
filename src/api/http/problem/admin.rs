//! Maps errors from table, module, access key and membership changes to HTTP errors.

use kinfold_cluster::catalog::CatalogChangeError as C;
use kinfold_cluster::membership::{LeaveError, RemoveError};
use kinfold_node::AdminError;
use kinfold_node::table_names::TableNameError;
use serde_json::json;

use super::{ErrorCode, Problem};

impl From<AdminError> for Problem {
    fn from(error: AdminError) -> Self {
        let code = match &error {
            AdminError::InvalidTable(_) => ErrorCode::InvalidTable,
            AdminError::InvalidModule(_) => ErrorCode::InvalidModule,
            AdminError::LawViolated { .. } => ErrorCode::LawViolated,
            AdminError::NoSuchTable => ErrorCode::NoSuchTable,
            AdminError::Busy(_) | AdminError::Catalog(C::Conflict { .. }) => ErrorCode::Overloaded,
            AdminError::NoSuchReconciler | AdminError::Catalog(C::NoSuchReconciler) => {
                ErrorCode::NoSuchReconciler
            }
            AdminError::Catalog(C::NoSuchTable) => ErrorCode::NoSuchTable,
            AdminError::Catalog(C::InvalidTable(_)) => ErrorCode::InvalidTable,
            AdminError::Catalog(C::InvalidModule(_)) => ErrorCode::InvalidModule,
            AdminError::Catalog(C::ReconcilerInUse { .. }) => ErrorCode::ReconcilerInUse,
            AdminError::Catalog(C::DeletionProtected { .. }) => ErrorCode::DeletionProtected,
            AdminError::Catalog(C::BuiltIn { .. }) => ErrorCode::BuiltIn,
            AdminError::Catalog(C::NoPreviousVersion { .. }) => ErrorCode::NoEarlierVersion,
            AdminError::Catalog(C::NodesTooOld { .. }) => ErrorCode::NodesTooOld,
            AdminError::Catalog(C::NoSuchKey) => ErrorCode::NoSuchAccessKey,
            AdminError::Catalog(C::KeyExists) => ErrorCode::AccessKeyExists,
            AdminError::Catalog(C::TooManyKeys) => ErrorCode::TooManyAccessKeys,
            AdminError::QuorumUnmet { may_be_applied: true, .. } => ErrorCode::WriteOutcomeUnknown,
            AdminError::QuorumUnmet { .. } => ErrorCode::QuorumUnmet,
            AdminError::TableName(name_error) if name_error.may_be_applied() => {
                ErrorCode::WriteOutcomeUnknown
            }
            AdminError::TableName(
                TableNameError::QuorumUnmet { .. } | TableNameError::DropIncomplete(_),
            ) => ErrorCode::QuorumUnmet,

            AdminError::TableName(TableNameError::UnreadableRecord(_)) => ErrorCode::StorageFailed,
            AdminError::ConfirmationRequired(_)
            | AdminError::BreakingChange { .. }
            | AdminError::InvalidItems { .. } => ErrorCode::NeedsConfirm,
            AdminError::Leave(LeaveError::LastMember) => ErrorCode::LastMember,
            AdminError::Remove(RemoveError::UnknownNode) => ErrorCode::NoSuchMember,
            AdminError::Remove(RemoveError::NodeIsUp { .. }) => ErrorCode::MemberIsUp,
            AdminError::Leave(LeaveError::CancellationPending) => ErrorCode::StorageFull,
            AdminError::Leave(LeaveError::NoCluster | LeaveError::HasLeft)
            | AdminError::Remove(RemoveError::NoCluster) => ErrorCode::NotReady,
            AdminError::Rejected(rejection) => return Problem::from(rejection.clone()),
        };
        let problem = Problem::new(code, &error);
        match error {
            AdminError::LawViolated { counterexample, .. } => {
                problem.with_field("counterexample", counterexample)
            }
            AdminError::Catalog(C::ReconcilerInUse { tables, .. }) => {
                problem.with_field("tables", json!(tables))
            }
            AdminError::QuorumUnmet { may_be_applied: true, .. } => problem.with_unknown_outcome(),
            AdminError::TableName(name_error) if name_error.may_be_applied() => {
                problem.with_unknown_outcome()
            }
            _ => problem,
        }
    }
}
