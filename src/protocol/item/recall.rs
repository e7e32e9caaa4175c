//! Finds out whether a write was carried out before, if other owners may know of it and this node
//! may not.
//!
//! All owners of an item hear of each write's key, and remember it ([`older`]). An owner that was
//! away gets the item's present state, which has the most recent keys only. If it then carries out
//! a write with an older key again, that is corrected when its version meets those of the other
//! owners, except where a module folds that version with others first. So operations, and deletions
//! that name no context, ask for the key with the read with which they begin. A write that is to be
//! folded asks for it if this node may lack keys.

use super::super::effect::StoreRequest;
use super::super::io::{Io, Job};
use super::super::older::{self, KEPT_MS};
use super::super::once::{Once, Recall};
use super::super::replica::Row;
use super::super::siblings::SiblingSet;
use super::{Items, Slot, SlotId, Stage};

/// How often this node checks whether it can reach the others.
const LOOK_MS: u64 = 1_000;

/// When this node may have missed writes of other nodes.
#[derive(Default)]
pub(super) struct Absence {
    /// The last such time; none before the first check, when the node has just started.
    last_ms: Option<u64>,
    looked_ms: u64,
}

impl Absence {
    /// Time passed.
    pub fn tick(&mut self, io: &Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.last_ms.is_some() && now_ms < self.looked_ms + LOOK_MS {
            return;
        }
        // The process was stopped for a while, or swapped out.
        let slept = now_ms > self.looked_ms + 2 * LOOK_MS;
        self.looked_ms = now_ms;
        let membership = &io.cluster.membership;
        let mut others = membership.members().map(|member| member.node);
        let is_cut_off = others.any(|node| !membership.is_removed(node) && !io.cluster.is_up(node));
        if self.last_ms.is_none() || slept || is_cut_off {
            self.last_ms = Some(now_ms);
        }
    }

    /// Whether the last such time lies within the time for which keys are kept.
    fn is_recent(&self, now_ms: u64) -> bool {
        self.last_ms.is_none_or(|last_ms| now_ms < last_ms + KEPT_MS)
    }
}

impl Slot {
    /// The write for which the item is read, if it may have been carried out before.
    pub(super) fn read_for(&self) -> Option<Once> {
        let is_before = self.result.is_none() && !self.sent_again;
        self.item.once.filter(|_| is_before)
    }
}

impl Items {
    /// Asks other owners whether a write that is to be folded into this row was carried out before,
    /// if they may know it and this node may not. Returns false if there is no need to ask, or it
    /// has asked already.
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

    /// Other owners do not answer in time what they know of a write's key. The write is stored
    /// beside the other versions, and stays separate until it meets what the other owners know.
    /// Returns false if no owner was asked, or the client's time is over.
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

    /// Other owners have answered what they know of the item and of the key.
    pub(super) fn on_key_asked(&mut self, io: &mut Io<'_>, id: SlotId, set: SiblingSet) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.stage = Stage::Open;
        let recall = slot.item.once.map(|once| once.recall(set.context()));
        if recall.is_some_and(|recall| recall != Recall::New) {
            // The store joins their state first, and so recognises the write when it gets it.
            let (partition, key) = (slot.item.partition, slot.item.key.clone());
            let max_actors = io.cluster.max_actors(&key);
            let request = StoreRequest::sync(partition, key, set, max_actors, Vec::new());
            io.store(Job::RepairHere, request);
        }
        self.start_write(io, id);
    }
}
