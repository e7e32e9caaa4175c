//! The size limits of the states and views that one module request produces.
//!
//! Concurrent operations that each fit the table's limit can merge into an item that exceeds it.
//! Such an item accepts any operation that shrinks its view or enlarges nothing, so that clients can
//! repair it.

use kinfold_cluster::catalog::ModuleKind;
use kinfold_protocol::effect::{ModuleRequest, ModuleTask};

/// The number of bytes by which a data type's state may exceed the table's limit, which applies to
/// its view. A state also holds actors, operation ids and edit history, which clients can neither see
/// nor remove.
const METADATA_BYTES: u64 = 1 << 20;
/// How many times larger than the table's limit a document's state may be. A digit in an array takes two
/// bytes of the view, and up to this many times as much with the stamp of its edit.
const DOCUMENT_EXPANSION: u64 = 12;
/// The limit of that expansion: the state of a table with the highest `max_value_bytes`.
const MAX_EXPANDED_BYTES: u64 = (16 << 20) + METADATA_BYTES;

/// The limits for one request, in bytes.
pub(super) struct OutputLimits {
    /// The limit of each call. It fits the merge of the stored states, as the limit of a read does.
    pub call: u64,
    state: u64,
    view: u64,
}

impl OutputLimits {
    pub fn new(request: &ModuleRequest, kind: ModuleKind, is_document: bool) -> Self {
        let view = request.max_output_bytes;
        let state = view.saturating_add(if kind.takes_operations() { METADATA_BYTES } else { 0 });
        let expanded = view.saturating_mul(DOCUMENT_EXPANSION).min(MAX_EXPANDED_BYTES);
        let state = if is_document { state.max(expanded) } else { state };
        // A write that merges plain values stores the result, so that must fit the table's limit.
        let is_plain_merge = request.task == ModuleTask::Merge && !kind.takes_operations();
        let call = if is_plain_merge { state } else { state.max(request.max_read_bytes()) };
        OutputLimits { call, state, view }
    }

    /// Returns whether an operation's result must be rendered to check its size, even if the
    /// client wants no view. A view is assumed to be at most twice as large as its state.
    pub fn needs_view(&self, state: &[u8]) -> bool {
        state.len() as u64 > self.view / 2
    }

    /// Returns whether an operation's result is within the table's limit.
    pub fn allows(&self, state: &[u8], view: &[u8]) -> bool {
        state.len() as u64 <= self.state && view.len() as u64 <= self.view
    }
}
