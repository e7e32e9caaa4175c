//! Lets a write proceed wherever `w` nodes can be reached, although it begins with a read of `r`.
//!
//! The [key lookup](super::idempotency_lookup) before a merge is always optional. The read of an
//! operation or a delete decides what it removes, and is optional only where the quorums promise no
//! read-your-writes. An optional read ends when it fails, or would otherwise be hedged.

use kinfold_causality::siblings::SiblingSet;

use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::io::Io;
use crate::message::ItemRequest;

impl PendingRequest {
    /// Returns whether an operation or a delete needs more replicas for its read than for its write,
    /// although that read may miss an acknowledged write anyway.
    pub(super) fn is_read_optional(&self) -> bool {
        let ItemRequest { r, w, .. } = self.item;
        let definition = &self.table.definition;
        let table_w = definition.w.resolve(definition.n).unwrap_or(definition.n);
        r > w && r + w.max(table_w) <= definition.n
    }
}

impl ItemCoordinator {
    /// Continues a group with its local row alone, or a delete with `w` replicas. Returns false if no
    /// optional read is running or the deadline has passed.
    pub(super) fn abandon_optional_read(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(request) = self.requests.get_mut(&id) else { return false };
        if !matches!(request.stage, RequestStage::ReadingIfAvailable)
            || io.now.monotonic_ms >= request.deadline_ms
        {
            return false;
        }
        request.stage = RequestStage::AwaitingReplicas;
        if let Some(group) = &mut request.group {
            group.has_abandoned_read = true;
            self.load_row(io, id, SiblingSet::new());
        } else {
            self.read_from_write_quorum(io, id);
        }
        true
    }

    /// Starts the read of a delete, from no more replicas than its write needs.
    pub(super) fn read_from_write_quorum(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.item.r = request.item.r.min(request.item.w);
        self.start_quorum_read(io, id);
    }
}
