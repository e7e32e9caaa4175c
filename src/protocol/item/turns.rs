//! Per-item locks. They serialize merges and operations on this node, so that only other
//! coordinators cause conflicts.

use super::super::io::{Errand, Io};
use super::super::message::{Ask, Refusal};
use super::{Items, SlotId, Stage};

/// Maximum number of requests queued for one item's lock.
pub const MAX_WAITING_PER_ITEM: usize = 1_024;

impl Items {
    /// Acquires the item's lock. Returns false if the request was queued, or rejected because the
    /// queue is full.
    pub(super) fn take_item(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let Some(slot) = self.slots.get_mut(&id) else {
            return false;
        };
        if slot.holds_item {
            return true;
        }
        match self.busy.get_mut(&slot.item.key) {
            None => {
                self.busy.insert(slot.item.key.clone(), Default::default());
                slot.holds_item = true;
                true
            }
            Some(waiting) if waiting.len() >= MAX_WAITING_PER_ITEM => {
                self.refuse(io, id, Refusal::Overloaded);
                false
            }
            Some(waiting) => {
                waiting.push_back(id);
                slot.stage = Stage::Queued;
                false
            }
        }
    }

    /// Passes the lock to the next waiter. If the request does not hold the lock, removes it from
    /// the queue.
    pub(super) fn release_item(&mut self, io: &mut Io<'_>, id: SlotId) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if !std::mem::take(&mut slot.holds_item) {
            if matches!(slot.stage, Stage::Queued)
                && let Some(waiting) = self.busy.get_mut(&slot.item.key)
            {
                waiting.retain(|other| *other != id);
            }
            return;
        }
        let key = slot.item.key.clone();
        let next = self.busy.get_mut(&key).and_then(|waiting| waiting.pop_front());
        match next.and_then(|next| self.slots.get_mut(&next).map(|slot| (next, slot))) {
            Some((next, slot)) => {
                slot.holds_item = true;
                io.errand(Errand::Resume(next));
            }
            None => {
                debug_assert!(next.is_none(), "whoever leaves takes its place in the queue along");
                self.busy.remove(&key);
            }
        }
    }

    /// Continues a queued request that has acquired its item lock.
    pub fn resume(&mut self, io: &mut Io<'_>, id: SlotId) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.stage = Stage::Open;
        match slot.item.ask {
            Ask::Operate { .. } | Ask::Edit(_) => self.start_operation(io, id),
            _ => self.start_write(io, id),
        }
    }
}
