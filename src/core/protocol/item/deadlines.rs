//! Enforces client deadlines on writes.
//!
//! A write gets its timestamp when it is submitted to the store. If that happened after the client
//! had seen a failure, it could overwrite writes made since. Requests therefore carry their
//! remaining timeout. Each node subtracts queueing and transit time ([`Message::deduct_elapsed`]),
//! and starts nothing once it reaches zero. After a process pause, a node rejects all writes that
//! it has not yet submitted, since their clients may have timed out.
//!
//! Guarantees: no write is submitted to a store after its deadline, by the coordinator's clock. A
//! write submitted in time may commit later, but keeps its timestamp.
//!
//! [`Message::deduct_elapsed`]: crate::message::Message::deduct_elapsed

use std::collections::VecDeque;

use super::deferred::DeferredRequest;
use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::io::Io;
use crate::message::{Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Returns the rejection for a request that arrived after its deadline.
pub(super) fn deadline_exceeded() -> Rejection {
    Rejection::NotReady("the request arrived after its deadline, and nothing was done".into())
}

/// Returns the rejection for a write that was waiting when the process was paused.
fn process_paused_rejection() -> Rejection {
    let reason = "the node was paused and discarded its queued requests; retry";
    Rejection::NotReady(reason.into())
}

impl PendingRequest {
    /// Returns whether a local or remote store may already have the write.
    pub(super) fn may_be_stored(&self) -> bool {
        self.delta.is_some()
            || matches!(
                self.stage,
                RequestStage::Forwarded
                    | RequestStage::WritingLocally
                    | RequestStage::StoringGroup
                    // A write reads its response after it is stored.
                    | RequestStage::MergingForRead { .. }
                    | RequestStage::InGroup { is_submitted: true, .. }
                    | RequestStage::SyncingLocalRow { .. }
            )
    }
}

impl ItemCoordinator {
    /// Returns whether the client is still waiting. If not, fails and removes the request.
    pub(super) fn check_deadline(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(pending_request) = self.requests.get(&id) else {
            return false;
        };
        if !pending_request.has_responded && io.now.monotonic_ms < pending_request.deadline_ms {
            return true;
        }
        if !pending_request.has_responded {
            io.counters.quorum_unmet += 1;
            let rejection =
                Rejection::quorum_unmet(pending_request.item.w, 0, pending_request.may_be_applied);
            self.respond_once(io, id, Response::Rejected(rejection));
        }
        self.remove_request(io, id);
        false
    }

    /// Rejects all writes that have not been submitted to a store, after a process pause.
    pub fn on_process_pause(&mut self, io: &mut Io<'_>) {
        if is_planted(PlantedBug::ProcessPauseIgnored) {
            return;
        }
        let is_unstarted_write = |pending_request: &PendingRequest| {
            !pending_request.has_responded
                && !pending_request.item.operation.is_read()
                && !pending_request.may_be_stored()
        };
        let mut unstarted_write_ids: Vec<PendingRequestId> = self
            .requests
            .iter()
            .filter(|(_, pending_request)| is_unstarted_write(pending_request))
            .map(|(id, _)| *id)
            .collect();
        unstarted_write_ids.sort_unstable();
        for id in unstarted_write_ids {
            self.respond_once(io, id, Response::Rejected(process_paused_rejection()));
            self.remove_request(io, id);
        }
        let (deferred_writes, deferred_reads) = std::mem::take(&mut self.deferred_requests)
            .into_iter()
            .partition::<VecDeque<_>, _>(DeferredRequest::is_write);
        self.deferred_requests = deferred_reads;
        for deferred_request in deferred_writes {
            self.payload_bytes -= deferred_request.payload_bytes();
            self.reject_unadmitted(io, deferred_request.origin(), process_paused_rejection());
        }
    }
}
