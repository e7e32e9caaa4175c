//! Who may see the stored states of a data type.
//!
//! A state can contain values that were removed from its item, so `read` alone never shows one.
//! That includes the messages of a module that failed on a state, because they can quote it.

use std::borrow::Cow;

use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::effect::ResourceLimit;
use kinfold_protocol::may_hold_states;

use super::Caller;
use crate::problem::Problem;

/// Whether a caller that may read an item may also see how it is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StateAccess {
    /// The caller has `define` on the table, or the table stores only values.
    Allowed,
    /// The caller sees only what the table's module renders.
    Denied,
}

impl StateAccess {
    /// Returns a module's failure message, or a replacement that quotes nothing.
    pub fn module_message(self, message: &str) -> Cow<'_, str> {
        if self == StateAccess::Allowed {
            return message.into();
        }
        let cause = match ResourceLimit::from_wire_reason(message) {
            Some(ResourceLimit::Fuel) => "ran out of fuel; ",
            Some(ResourceLimit::Time) => "ran out of time; ",
            Some(ResourceLimit::Memory) => "ran out of memory; ",
            Some(ResourceLimit::Output) => "gave more than its output limit; ",
            None => "",
        };
        format!("{cause}the module's message is shown only to an access key with define permission")
            .into()
    }
}

impl Caller<'_> {
    /// Returns whether the caller may see how the items of `table` are stored. Does not check
    /// `read`.
    pub fn state_access(&self, table: &Table) -> StateAccess {
        if !may_hold_states(table) || self.is_allowed(Action::Define, Scope::Table(&table.name)) {
            StateAccess::Allowed
        } else {
            StateAccess::Denied
        }
    }

    /// Requires the permission that a request for stored states needs besides `read`.
    pub fn authorize_states(&self, table: &str) -> Result<(), Problem> {
        self.authorize(Action::Define, Scope::Table(table))
    }

    /// Requires the permissions of a backup or a linked cluster, which copy a table as it is stored.
    pub fn authorize_copy(&self, table: &str) -> Result<(), Problem> {
        self.authorize(Action::Read, Scope::Table(table))?;
        self.authorize(Action::Observe, Scope::Table(table))
    }
}
