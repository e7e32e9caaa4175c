//! Per-item locks. They serialize merges and operations on this node, so that only other
//! coordinators cause conflicts.
//!
//! A [group](super::group_commit) needs the lock from the read of its local row until its commit. It
//! also holds it during its quorum read, so that the next group can gather, unless that would make
//! a request wait for more replicas than its own quorum.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::ItemKey;

use super::envelope::{Envelope, Kind, PendingRequestId};
use crate::io::{InternalEvent, Io};

/// Maximum number of requests queued for one item's lock.
const MAX_LOCK_WAITERS: usize = 1_024;

/// A write or a group that holds or awaits a lock, and its read quorum.
#[derive(Clone, Copy)]
struct Claimant {
    id: PendingRequestId,
    r: u32,
    strict_quorum: bool,
}

impl Claimant {
    fn of(envelope: &Envelope) -> Self {
        Claimant {
            id: envelope.id,
            r: envelope.target.r,
            strict_quorum: envelope.target.strict_quorum,
        }
    }

    /// Returns whether this claimant's quorum read may wait for a replica that `other` does not need.
    fn delays(&self, other: &Claimant) -> bool {
        self.r > other.r || self.strict_quorum && !other.strict_quorum
    }
}

/// The lock of one item, and its queue.
struct ItemQueue {
    holder: Claimant,
    /// Whether the holder is a group that waits for its quorum read.
    is_holder_reading: bool,
    waiters: VecDeque<Claimant>,
}

/// The result of [`ItemLocks::acquire`].
pub(super) enum Acquisition {
    Held,
    /// The claimant gets [`Event::LockAcquired`](super::Event::LockAcquired) later.
    Queued,
    QueueFull,
}

/// The items that a merge or an operation has locked.
#[derive(Default)]
pub(super) struct ItemLocks(BTreeMap<ItemKey, ItemQueue>);

impl ItemLocks {
    pub fn is_locked(&self, key: &ItemKey) -> bool {
        self.0.contains_key(key)
    }

    /// Acquires the lock, or queues the claimant.
    pub fn acquire(&mut self, io: &mut Io<'_>, envelope: &Envelope) -> Acquisition {
        let (key, claimant) = (&envelope.target.key, Claimant::of(envelope));
        let Some(queue) = self.0.get_mut(key) else {
            let queue =
                ItemQueue { holder: claimant, is_holder_reading: false, waiters: VecDeque::new() };
            self.0.insert(key.clone(), queue);
            return Acquisition::Held;
        };
        let holder = queue.holder;
        if holder.id == claimant.id {
            queue.is_holder_reading = false;
            return Acquisition::Held;
        }
        if claimant.id.kind == Kind::Group {
            // Its members have had their turn in the queue.
            queue.waiters.push_front(claimant);
        } else if queue.waiters.len() < MAX_LOCK_WAITERS {
            queue.waiters.push_back(claimant);
        } else {
            return Acquisition::QueueFull;
        }
        if queue.is_holder_reading && holder.delays(&claimant) {
            self.release_if_held(io, key, holder.id);
        }
        Acquisition::Queued
    }

    #[track_caller]
    fn held_by(&mut self, key: &ItemKey, holder: PendingRequestId) -> &mut ItemQueue {
        let queue = self.0.get_mut(key).expect("the item is locked");
        assert_eq!(queue.holder.id, holder, "another request holds the lock");
        queue
    }

    /// Asserts that a group holds its item's lock.
    pub fn assert_held(&mut self, group: &Envelope) {
        self.held_by(&group.target.key, group.id);
    }

    /// Passes the lock from the write `first` to its new group.
    pub fn transfer(&mut self, first: PendingRequestId, group: &Envelope) {
        self.held_by(&group.target.key, first).holder = Claimant::of(group);
    }

    /// Records that the holder starts a quorum read. Passes on the lock if that delays a waiter.
    pub fn start_read(&mut self, io: &mut Io<'_>, group: &Envelope) {
        let queue = self.held_by(&group.target.key, group.id);
        queue.is_holder_reading = true;
        if queue.waiters.iter().any(|waiter| queue.holder.delays(waiter)) {
            self.release_if_held(io, &group.target.key, group.id);
        }
    }

    /// Removes up to `max_count` waiters from the front of the queue, while they are accepted.
    pub fn take_waiters(
        &mut self,
        key: &ItemKey,
        max_count: usize,
        mut accept: impl FnMut(PendingRequestId) -> bool,
    ) -> Vec<PendingRequestId> {
        let waiters = &mut self.0.get_mut(key).expect("the item is locked").waiters;
        let count = waiters.iter().take(max_count).take_while(|waiter| accept(waiter.id)).count();
        waiters.drain(..count).map(|waiter| waiter.id).collect()
    }

    /// Returns a member of `group`, which holds the lock, to the front of the queue.
    pub fn requeue(&mut self, group: PendingRequestId, member: &Envelope) {
        self.held_by(&member.target.key, group).waiters.push_front(Claimant::of(member));
    }

    /// Passes the lock to the next waiter, if `id` holds it.
    pub fn release_if_held(&mut self, io: &mut Io<'_>, key: &ItemKey, id: PendingRequestId) {
        let Some(queue) = self.0.get_mut(key).filter(|queue| queue.holder.id == id) else { return };
        if let Some(waiter) = queue.waiters.pop_front() {
            (queue.holder, queue.is_holder_reading) = (waiter, false);
            io.queue_event(InternalEvent::Resume(waiter.id));
        } else {
            self.0.remove(key);
        }
    }

    /// Removes a claimant that was queued. The lock may have been passed to it already.
    pub fn leave(&mut self, io: &mut Io<'_>, key: &ItemKey, id: PendingRequestId) {
        self.0.get_mut(key).expect("the item is locked").waiters.retain(|waiter| waiter.id != id);
        self.release_if_held(io, key, id);
    }
}
