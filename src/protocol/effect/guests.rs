//! What machines ask of a table's module, and what it answers.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::catalog::Digest;
use crate::dot::Dot;
use crate::editing::Basis;
use crate::id::ItemKey;
use crate::siblings::Version;

/// One sibling as a reconciler sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GuestSibling {
    /// The dot that the version carries or represents.
    pub dot: Dot,
    pub version: Version,
}

/// What a machine asks of the table's module: to fold the siblings, then, for data types, to apply
/// an operation to the state and to render what is left. Each call runs in a fresh instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GuestRequest {
    pub digest: Digest,
    /// The table's name.
    pub table: Arc<str>,
    pub key: ItemKey,
    /// Sorted by dot; empty when there is no item yet. A single sibling is the state itself, so the
    /// module's `fold` is not called.
    pub siblings: Vec<GuestSibling>,
    pub operation: Option<Operation>,
    /// Whether the request only asks if the module accepts the one sibling as a value of its kind.
    pub check: bool,
    /// Whether the answer needs the client's view of a data type.
    pub render: bool,
    /// The largest output allowed, in bytes.
    pub max_output_bytes: u64,
    /// Other versions of the module, the best first, for siblings that this one does not accept.
    pub others: Arc<[Digest]>,
    /// Whether the module replaces the table's own for this request. A data type's module then
    /// accepts only states that it could have left itself.
    pub is_stand_in: bool,
}

/// An operation on a data type, and the unused dot under which it happens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    pub body: Bytes,
    /// What its client had seen, if the operation is an edit.
    pub basis: Option<Basis>,
    pub dot: Dot,
    pub written_at_us: u64,
    /// The name that identifies the client's operation, for modules that count a repeated operation
    /// once.
    pub name: Option<u64>,
}

/// What a module's work cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GuestCost {
    /// Fuel of all calls, about one unit for each instruction.
    pub fuel: u64,
    /// From the request to the answer, including the wait for a thread, in microseconds.
    pub time_us: u64,
}

/// The result of a module's work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GuestReply {
    /// The folded or changed value (none: deleted), and its view if asked for.
    Done { value: Option<Bytes>, view: Option<View> },
    /// The module says that it cannot decide.
    Unresolved,
    /// The module refuses the operation, with this reason. `is_wrong`: it says that it would,
    /// whatever the state is.
    BadOperation { why: String, is_wrong: bool },
    /// This node does not have the module yet.
    Missing,
    /// The module refuses the siblings, because one of them is no value of its kind. That says
    /// something about the siblings and nothing against the module.
    Refused(String),
    /// Trap, fuel, memory, oversized output or a broken contract.
    Failed(String),
    /// Too many guests are waiting.
    Overloaded,
    /// The module was not run, because it has failed too often on this node. The text says how it
    /// failed.
    Quarantined(String),
}

/// What a client sees of a data type's state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct View {
    pub body: Bytes,
    pub content_type: Arc<str>,
}
