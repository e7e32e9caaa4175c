//! Defers client requests while the node confirms its cluster membership.
//!
//! After a start or a pause of a second or more, a node checks with a peer that it is still a
//! member before it serves. That takes milliseconds, so client requests wait. Peer requests are
//! rejected, since peers can retry elsewhere.
//!
//! Guarantees: deferred requests resume in arrival order within [`MAX_DEFER_MS`]. They count
//! towards the in-flight limits, and the wait counts towards their timeout.

use std::collections::VecDeque;

use super::ItemCoordinator;
use super::envelope::Origin;
use super::write::process_paused;
use crate::effect::RequestId;
use crate::io::Io;
use crate::message::{ItemRequest, Response};

/// Maximum time that a request is deferred: a few gossip rounds. After that, the client should try
/// another node.
const MAX_DEFER_MS: u64 = 1_000;

/// A client request that waits until the node has confirmed its membership.
pub(super) struct DeferredRequest {
    request: RequestId,
    item: ItemRequest,
    received_ms: u64,
}

impl DeferredRequest {
    fn deadline_ms(&self) -> u64 {
        self.received_ms + self.item.timeout_ms.min(MAX_DEFER_MS)
    }
}

impl ItemCoordinator {
    /// Starts a client request, or defers it while the node catches up with the cluster.
    pub fn on_client_request(&mut self, io: &mut Io<'_>, request: RequestId, item: ItemRequest) {
        let now_ms = io.now.monotonic_ms;
        let should_defer = !io.is_draining
            && io.cluster.membership.is_catching_up(now_ms)
            && self.has_capacity_for(item.operation.size_bytes());
        if !should_defer {
            return self.on_request(io, Origin::Client(request), item);
        }
        self.requests.payload_bytes += item.operation.size_bytes();
        self.deferred_requests.push_back(DeferredRequest { request, item, received_ms: now_ms });
    }

    /// Resumes deferred requests once the node has caught up or their wait has timed out.
    pub fn resume_deferred(&mut self, io: &mut Io<'_>) {
        if self.deferred_requests.is_empty() {
            return;
        }
        let now_ms = io.now.monotonic_ms;
        let can_resume = io.is_draining || !io.cluster.membership.is_catching_up(now_ms);
        let (ready_requests, waiting_requests): (VecDeque<DeferredRequest>, _) =
            std::mem::take(&mut self.deferred_requests).into_iter().partition(|deferred_request| {
                can_resume || now_ms >= deferred_request.deadline_ms()
            });
        self.deferred_requests = waiting_requests;
        for DeferredRequest { request, mut item, received_ms } in ready_requests {
            self.requests.release_payload(item.operation.size_bytes());
            item.timeout_ms = item.timeout_ms.saturating_sub(now_ms - received_ms);
            self.on_request(io, Origin::Client(request), item);
        }
    }

    /// Rejects the deferred writes, after a process pause.
    pub(super) fn reject_deferred_writes(&mut self, io: &mut Io<'_>) {
        self.deferred_requests.retain(|DeferredRequest { request, item, .. }| {
            if !item.operation.is_read() {
                self.requests.release_payload(item.operation.size_bytes());
                io.respond(*request, Response::Rejected(process_paused()));
            }
            item.operation.is_read()
        });
    }
}
