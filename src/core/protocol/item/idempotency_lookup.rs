//! Queries other primaries for an idempotency key that this node may have missed.
//!
//! Every primary normally retains each write's key ([`evicted_keys`]). One that was down receives
//! only the item's current state, which has just the latest keys, so it could apply a retry again.
//! Replication removes such a duplicate, unless a module has already merged it with other versions.
//!
//! Operations and deletes without a context therefore look up the key in their initial quorum read.
//! A write that triggers a merge does an extra read if this node may have missed keys.

use kinfold_causality::evicted_keys::{self, RETENTION_MS};
use kinfold_causality::idempotency::{IdempotencyRecord, IdempotencyStatus};
use kinfold_causality::siblings::SiblingSet;

use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::effect::StoreRequest;
use crate::io::{Io, Job};
use crate::replica::Row;

/// Interval between checks that all peers are reachable.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// Tracks the last time at which this node could have missed writes because of a restart, a process
/// pause or a network partition.
#[derive(Default)]
pub(super) struct OutageTracker {
    /// When the last outage was observed, on the monotonic clock; `None` before the first check
    /// after startup.
    last_outage_ms: Option<u64>,
    last_check_ms: u64,
}

impl OutageTracker {
    /// Records an outage if the node just started, was paused or cannot reach a peer.
    pub fn tick(&mut self, io: &Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.last_outage_ms.is_some() && now_ms < self.last_check_ms + CHECK_INTERVAL_MS {
            return;
        }
        // Treat an overdue check as a process pause: the process was suspended or swapped out.
        let was_paused = now_ms > self.last_check_ms + 2 * CHECK_INTERVAL_MS;
        self.last_check_ms = now_ms;
        let membership = &io.cluster.membership;
        let mut members = membership.members().map(|member| member.node);
        let has_unreachable_peer =
            members.any(|node| !membership.is_removed(node) && !io.cluster.is_up(node));
        if self.last_outage_ms.is_none() || was_paused || has_unreachable_peer {
            self.last_outage_ms = Some(now_ms);
        }
    }

    /// Returns whether the last outage is within the retention period of idempotency keys.
    fn had_recent_outage(&self, now_ms: u64) -> bool {
        self.last_outage_ms.is_none_or(|last_outage_ms| now_ms < last_outage_ms + RETENTION_MS)
    }
}

impl PendingRequest {
    /// Returns the idempotency key that replica reads should look up, or `None` if there is none or
    /// the write is already applied.
    pub(super) fn idempotency_to_look_up(&self) -> Option<IdempotencyRecord> {
        let is_before_write = self.success_response.is_none() && !self.is_duplicate;
        self.item.idempotency.filter(|_| is_before_write)
    }
}

impl ItemCoordinator {
    /// Starts a quorum read to check whether other replicas have already seen the write's
    /// idempotency key. Returns false if the lookup is unnecessary or was already done.
    pub(super) fn start_idempotency_lookup(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        base_row: &Row,
    ) -> bool {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return false;
        };
        let needs_lookup = |idempotency| evicted_keys::needs_lookup(&base_row.set, idempotency);
        if pending_request.checked_idempotency_key
            || !pending_request.item.idempotency.is_some_and(needs_lookup)
        {
            return false;
        }
        let n = pending_request.table.replicas.read() as usize;
        let ring = io.cluster.read_ring();
        let preference_list = ring.map(|ring| ring.preference_list(pending_request.item.partition));
        let is_primary = preference_list.is_some_and(|preference_list| {
            preference_list.iter().take(n).any(|node| *node == io.me)
        });
        if is_primary && !self.outage_tracker.had_recent_outage(io.now.monotonic_ms) {
            return false;
        }
        pending_request.checked_idempotency_key = true;
        pending_request.stage = RequestStage::CheckingIdempotencyKey;
        self.start_quorum_read(io, id);
        true
    }

    /// Abandons a slow or failed idempotency key lookup and stores the write as an unmerged
    /// sibling, which replication can still deduplicate. Returns false if no lookup is running or
    /// the deadline has passed.
    pub(super) fn abandon_idempotency_lookup(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
    ) -> bool {
        let now_ms = io.now.monotonic_ms;
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return false;
        };
        if !matches!(pending_request.stage, RequestStage::CheckingIdempotencyKey)
            || now_ms >= pending_request.deadline_ms
        {
            return false;
        }
        pending_request.quorum_read = None;
        self.store_unmerged(io, id);
        true
    }

    /// Continues a write after the quorum read for its idempotency key.
    pub(super) fn on_idempotency_lookup(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        set: SiblingSet,
    ) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.stage = RequestStage::AwaitingReplicas;
        let idempotency_status = pending_request
            .item
            .idempotency
            .map(|idempotency| idempotency.status_in(set.context()));
        if idempotency_status
            .is_some_and(|idempotency_status| idempotency_status != IdempotencyStatus::New)
        {
            // Merge the quorum read result into the local row first, so that the store sees the
            // idempotency key and does not apply the write again.
            let (partition, key) =
                (pending_request.item.partition, pending_request.item.key.clone());
            let max_actors = io.cluster.max_actors(&key);
            let request = StoreRequest::sync(partition, key, set, max_actors, Vec::new());
            io.store(Job::LocalReadRepair, request);
        }
        self.start_write(io, id);
    }
}
