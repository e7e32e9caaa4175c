//! Defers client requests while the node confirms its cluster membership.
//!
//! After a start or a pause of a second or more, a node checks with a peer that it is still a
//! member before it serves. That takes milliseconds, so client requests wait. Peer requests are
//! rejected, since peers can retry elsewhere.
//!
//! Guarantees: deferred requests resume in arrival order within [`MAX_DEFER_MS`]. They count
//! towards the in-flight limits, and the wait counts towards their timeout.

use std::collections::VecDeque;

use super::{Io, ItemRequest, Items, Origin, RequestId};

/// Maximum time that a request is deferred: a few gossip rounds. After that, the client should try
/// another node.
const MAX_WAIT_MS: u64 = 1_000;

/// A client request that waits until the node has confirmed its membership.
pub(super) struct Early {
    request: RequestId,
    item: ItemRequest,
    came_ms: u64,
}

impl Early {
    pub(super) fn is_write(&self) -> bool {
        !self.item.ask.is_read()
    }

    /// Returns the payload size that counts towards the in-flight limit.
    pub(super) fn bytes(&self) -> usize {
        self.item.ask.size_bytes()
    }

    pub(super) fn origin(&self) -> Origin {
        Origin::Client(self.request)
    }

    fn until_ms(&self) -> u64 {
        self.came_ms + self.item.timeout_ms.min(MAX_WAIT_MS)
    }
}

impl Items {
    /// Starts a client request, or defers it while the node catches up with the cluster.
    pub fn on_client(&mut self, io: &mut Io<'_>, request: RequestId, item: ItemRequest) {
        let now_ms = io.now.monotonic_ms;
        let waits = !io.draining
            && io.cluster.membership.is_catching_up(now_ms)
            && self.has_room_for(item.ask.size_bytes());
        if !waits {
            return self.on_request(io, Origin::Client(request), item);
        }
        self.bytes += item.ask.size_bytes();
        self.early.push_back(Early { request, item, came_ms: now_ms });
    }

    /// Resumes deferred requests once the node has caught up or their wait has timed out.
    pub fn on_early(&mut self, io: &mut Io<'_>) {
        if self.early.is_empty() {
            return;
        }
        let now_ms = io.now.monotonic_ms;
        let is_over = io.draining || !io.cluster.membership.is_catching_up(now_ms);
        let (done, waiting): (VecDeque<Early>, _) = std::mem::take(&mut self.early)
            .into_iter()
            .partition(|early| is_over || now_ms >= early.until_ms());
        self.early = waiting;
        for Early { request, mut item, came_ms } in done {
            self.bytes -= item.ask.size_bytes();
            item.timeout_ms = item.timeout_ms.saturating_sub(now_ms - came_ms);
            self.on_request(io, Origin::Client(request), item);
        }
    }
}
