//! Queries other primaries for idempotency keys that this node may have missed.
//!
//! An attempt can reach a node before the replication of another attempt does, for example after a
//! short pause. A node that was down receives only the item's latest keys, not the
//! [evicted ones](kinfold_causality::evicted_keys). Either would apply the write again. Replication
//! removes such a duplicate, unless a module has already merged it with other versions.
//!
//! Operations and deletes without a context therefore look up the key in their initial quorum read,
//! and a write that triggers a merge does an extra read. If that is slow or fails, the write is
//! stored anyway, but stays [unmerged](super::merge) for as long as the item has room.

use kinfold_causality::evicted_keys::{self, RETENTION_MS};
use kinfold_causality::idempotency::{IdempotencyRecord, IdempotencyStatus};
use kinfold_causality::siblings::SiblingSet;

use super::group_commit::GROUP_READ_MIN_VERSION;
use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::io::Io;
use crate::message::{Message, MessageId};
use crate::planted_bugs::{PlantedBug, is_planted};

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
    /// Returns the idempotency keys that replica reads should look up: none once the write is
    /// applied.
    pub(super) fn keys_to_look_up(&self) -> &[IdempotencyRecord] {
        match &self.group {
            Some(group) => &group.keys,
            None if self.success_response.is_some() || self.is_duplicate => &[],
            None => self.item.idempotency.as_slice(),
        }
    }

    /// Returns whether the request's quorum read [claims](super::retries) its keys.
    pub(super) fn claims_keys(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.module_deduplicates && !group.keys.is_empty())
    }

    /// Returns a function that builds the message to read a replica.
    pub(super) fn read_message(
        &self,
        io: &Io<'_>,
        hash_only: bool,
    ) -> impl FnOnce(MessageId) -> Message + use<> {
        let (partition, key) = (self.item.partition, self.item.key.clone());
        let keys = self.keys_to_look_up().to_vec();
        let claims_keys =
            self.claims_keys() && io.cluster.membership.all_support_format(GROUP_READ_MIN_VERSION);
        // The replicas of a contended item differ, so a hash would only add a round trip.
        let is_contended = self.group.as_ref().is_some_and(|group| group.is_contended);
        let hash_only = hash_only && !is_contended && self.allows_digest_reads();
        move |id| {
            if claims_keys || keys.len() > 1 {
                Message::GroupRead { id, partition, key, hash_only, keys, claims_keys }
            } else {
                Message::Read { id, partition, key, hash_only, idempotency: keys.first().copied() }
            }
        }
    }
}

impl ItemCoordinator {
    /// Starts the lookup of a group's idempotency keys before a merge, or else reads the local row.
    /// Writes with W = 1 wait for no other replica unless [`Self::look_up_missed_keys`] finds a
    /// reason.
    pub(super) fn read_for_merge(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get(&id) else { return };
        if request.item.w > 1
            && request.item.r > 1
            && !request.keys_to_look_up().is_empty()
            && !is_planted(PlantedBug::MergeSkipsKeyLookup)
        {
            self.start_idempotency_lookup(io, id);
        } else {
            self.load_row(io, id, SiblingSet::new());
        }
    }

    /// Starts a lookup if the item has evicted keys that this node may never have received. Returns
    /// false if the lookup is unnecessary or was already done.
    pub(super) fn look_up_missed_keys(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(request) = self.requests.get_mut(&id) else { return false };
        let group = request.group_mut();
        let needs_lookup = |key: &_| evicted_keys::needs_lookup(&group.base_row.set, *key);
        if group.has_looked_up_keys || !group.keys.iter().any(needs_lookup) {
            return false;
        }
        let n = request.table.replicas.read() as usize;
        let is_primary = io.cluster.read_ring().is_some_and(|ring| {
            ring.preference_list(request.item.partition).iter().take(n).any(|node| *node == io.me)
        });
        if is_primary && !self.outage_tracker.had_recent_outage(io.now.monotonic_ms) {
            return false;
        }
        self.start_idempotency_lookup(io, id);
        true
    }

    fn start_idempotency_lookup(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.group_mut().has_looked_up_keys = true;
        request.stage = RequestStage::ReadingIfAvailable;
        self.start_quorum_read(io, id);
    }

    /// Records a replica's report that other coordinators have claimed some keys of a group.
    pub fn on_contested_keys(&mut self, id: PendingRequestId, key_hashes: Vec<u64>) {
        if let Some(group) = self.requests.get_mut(&id).and_then(|request| request.group.as_mut()) {
            group.contested_keys.extend(key_hashes);
        }
    }

    /// Removes the members of a group whose key the item has seen. Returns each with the key's
    /// status and the item's state.
    pub(super) fn take_repeated_keys(
        &mut self,
        id: PendingRequestId,
    ) -> Vec<(PendingRequestId, IdempotencyStatus, SiblingSet)> {
        let Some(group) = self.requests.get(&id).and_then(|request| request.group.as_ref()) else {
            return Vec::new();
        };
        let repeated = group.waiting.iter().filter_map(|member| {
            let key = self.requests.get(member)?.item.idempotency?;
            let status = key.status_in(group.row.set.context());
            (status != IdempotencyStatus::New).then(|| (*member, status, group.row.set.clone()))
        });
        let repeated: Vec<_> = repeated.collect();
        if let Some(request) = self.requests.get_mut(&id) {
            let is_new = |member: &_| repeated.iter().all(|(other, ..)| other != member);
            request.group_mut().waiting.retain(is_new);
        }
        repeated
    }
}
