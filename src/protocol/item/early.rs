//! Requests that arrive before this node has heard from its cluster again.
//!
//! A machine that stood still for a second, or a process that has just started, does not know
//! whether it is still a member, so it asks a peer before it serves. That takes milliseconds, and
//! clients wait for it instead of being refused. Requests of peers are refused, because the peers
//! can ask other nodes.
//!
//! Promises: requests go on in the order in which they came; none waits for longer than
//! [`MAX_WAIT_MS`], and the wait counts towards the request's own time; the limits on requests in
//! hand include these.

use std::collections::VecDeque;

use super::{Io, ItemRequest, Items, Origin, RequestId};

/// How long a request waits at most, in milliseconds: some rounds of gossip. After that, another
/// node serves the client better.
const MAX_WAIT_MS: u64 = 1_000;

/// A request that waits.
pub(super) struct Early {
    request: RequestId,
    item: ItemRequest,
    came_ms: u64,
}

impl Early {
    pub(super) fn is_write(&self) -> bool {
        !self.item.ask.is_read()
    }

    /// How many bytes it counts for while it waits.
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
    /// A client sent a request to this node.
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

    /// Goes on with the requests that need not wait any more.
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
