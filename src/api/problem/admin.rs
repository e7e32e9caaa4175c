//! Maps errors from table, module, access key and membership changes to HTTP errors.

use serde_json::json;

use super::{Code, Problem};
use crate::node::AdminError;
use crate::node::names::NameRefused;
use crate::protocol::catalog::ChangeRefused as C;
use crate::protocol::membership::{LeaveRefused, RemoveRefused};

impl From<AdminError> for Problem {
    fn from(error: AdminError) -> Self {
        let code = match &error {
            AdminError::InvalidTable(_) => Code::InvalidTable,
            AdminError::InvalidModule(_) => Code::InvalidModule,
            AdminError::LawViolated { .. } => Code::LawViolated,
            AdminError::NoSuchTable => Code::NoSuchTable,
            AdminError::Busy(_) => Code::Overloaded,
            AdminError::NoSuchReconciler | AdminError::Change(C::NoSuchReconciler) => {
                Code::NoSuchReconciler
            }
            AdminError::Change(C::NoSuchTable) => Code::NoSuchTable,
            AdminError::Change(C::InvalidTable(_)) => Code::InvalidTable,
            AdminError::Change(C::InvalidModule(_)) => Code::InvalidModule,
            AdminError::Change(C::InUse { .. }) => Code::ReconcilerInUse,
            AdminError::Change(C::BuiltIn { .. }) => Code::BuiltIn,
            AdminError::Change(C::NothingBefore { .. }) => Code::NoEarlierVersion,
            AdminError::Change(C::NodesTooOld { .. }) => Code::NodesTooOld,
            AdminError::Change(C::NoSuchKey) => Code::NoSuchKey,
            AdminError::Change(C::KeyExists) => Code::KeyExists,
            AdminError::Change(C::TooManyKeys) => Code::TooManyKeys,
            AdminError::Unmet { may_be_taken: true, .. } => Code::QuorumUnmetOfWrite,
            AdminError::Unmet { .. } => Code::QuorumUnmet,
            AdminError::Name(refused) if refused.may_be_taken() => Code::QuorumUnmetOfWrite,
            AdminError::Name(NameRefused::Unmet { .. } | NameRefused::Unheard(_)) => {
                Code::QuorumUnmet
            }
            AdminError::Name(NameRefused::Taken) => Code::Overloaded,
            AdminError::Name(NameRefused::Unreadable(_)) => Code::StorageFailed,
            AdminError::NeedsConfirm(_) | AdminError::WouldHarm { .. } => Code::NeedsConfirm,
            AdminError::Leave(LeaveRefused::LastMember) => Code::LastMember,
            AdminError::Remove(RemoveRefused::Unknown) => Code::NoSuchMember,
            AdminError::Remove(RemoveRefused::IsUp { .. }) => Code::MemberIsUp,
            AdminError::Leave(LeaveRefused::NoCluster)
            | AdminError::Remove(RemoveRefused::NoCluster) => Code::NotReady,
            AdminError::Refused(refusal) => return Problem::from(refusal.clone()),
        };
        let problem = Problem::new(code, &error);
        match error {
            AdminError::LawViolated { counterexample, .. } => {
                problem.with_member("counterexample", counterexample)
            }
            AdminError::Change(C::InUse { tables, .. }) => {
                problem.with_member("tables", json!(tables))
            }
            AdminError::Unmet { may_be_taken: true, .. } => problem.perhaps_stored(),
            AdminError::Name(refused) if refused.may_be_taken() => problem.perhaps_stored(),
            _ => problem,
        }
    }
}
