//! Queries other primaries for an idempotency key that this node may have missed.
//!
//! Every primary normally retains each write's key ([`evicted_keys`]). One that was down receives
//! only the item's current state, which has just the latest keys, so it could apply a retry again.
//! Replication removes such a duplicate, unless a module has already merged it with other versions.
//!
//! Operations and deletes without a context therefore look up the key in their initial quorum read.
//! A write that triggers a merge does an extra read if this node may have missed keys.

use super::super::effect::StoreRequest;
use super::super::io::{Io, Job};
use super::super::older::{self, KEPT_MS};
use super::super::once::{Once, Recall};
use super::super::replica::Row;
use super::super::siblings::SiblingSet;
use super::{Items, Slot, SlotId, Stage};

/// Interval between checks that all peers are reachable.
const LOOK_MS: u64 = 1_000;

/// Tracks when this node last may have missed writes: at startup, in a pause or in a network
/// partition.
#[derive(Default)]
pub(super) struct Absence {
    /// `None` before the first check after startup.
    last_ms: Option<u64>,
    looked_ms: u64,
}

impl Absence {
    /// Records an outage if the node just started, was paused or cannot reach a peer.
    pub fn tick(&mut self, io: &Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.last_ms.is_some() && now_ms < self.looked_ms + LOOK_MS {
            return;
        }
        // A late check means that the process was suspended or swapped out.
        let slept = now_ms > self.looked_ms + 2 * LOOK_MS;
        self.looked_ms = now_ms;
        let membership = &io.cluster.membership;
        let mut others = membership.members().map(|member| member.node);
        let is_cut_off = others.any(|node| !membership.is_removed(node) && !io.cluster.is_up(node));
        if self.last_ms.is_none() || slept || is_cut_off {
            self.last_ms = Some(now_ms);
        }
    }

    /// Returns whether the last outage is within the retention period of idempotency keys.
    fn is_recent(&self, now_ms: u64) -> bool {
        self.last_ms.is_none_or(|last_ms| now_ms < last_ms + KEPT_MS)
    }
}

impl Slot {
    /// Returns the idempotency key that replica reads should look up, or `None` if there is none or
    /// the write is already applied.
    pub(super) fn read_for(&self) -> Option<Once> {
        let is_before = self.result.is_none() && !self.sent_again;
        self.item.once.filter(|_| is_before)
    }
}

impl Items {
    /// Starts a quorum read for the write's idempotency key, if this node may have missed it.
    /// Returns false if the lookup is unnecessary or was already done.
    pub(super) fn asks_for_key(&mut self, io: &mut Io<'_>, id: SlotId, base: &Row) -> bool {
        let Some(slot) = self.slots.get_mut(&id) else {
            return false;
        };
        let is_wanted = |once| older::is_wanted(&base.set, once);
        if slot.asked_for_key || !slot.item.once.is_some_and(is_wanted) {
            return false;
        }
        let n = slot.table.definition.n as usize;
        let ring = io.cluster.reading_ring();
        let owners = ring.map(|ring| ring.preference(slot.item.partition));
        let is_owner = owners.is_some_and(|owners| owners.iter().take(n).any(|one| *one == io.me));
        if is_owner && !self.absence.is_recent(io.now.monotonic_ms) {
            return false;
        }
        slot.asked_for_key = true;
        slot.stage = Stage::AskingForKey;
        self.start_get(io, id);
        true
    }

    /// Abandons a slow or failed key lookup and stores the write unmerged, so that replication can
    /// still deduplicate it. Returns false if no lookup is running or the deadline has passed.
    pub(super) fn asks_no_longer(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let now_ms = io.now.monotonic_ms;
        let Some(slot) = self.slots.get_mut(&id) else {
            return false;
        };
        if !matches!(slot.stage, Stage::AskingForKey) || now_ms >= slot.deadline_ms {
            return false;
        }
        slot.get = None;
        self.store_unfolded(io, id);
        true
    }

    /// Continues a write after the quorum read for its idempotency key.
    pub(super) fn on_key_asked(&mut self, io: &mut Io<'_>, id: SlotId, set: SiblingSet) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.stage = Stage::Open;
        let recall = slot.item.once.map(|once| once.recall(set.context()));
        if recall.is_some_and(|recall| recall != Recall::New) {
            // Merge the quorum's state first, so that the store detects the duplicate.
            let (partition, key) = (slot.item.partition, slot.item.key.clone());
            let max_actors = io.cluster.max_actors(&key);
            let request = StoreRequest::sync(partition, key, set, max_actors, Vec::new());
            io.store(Job::RepairHere, request);
        }
        self.start_write(io, id);
    }
}
