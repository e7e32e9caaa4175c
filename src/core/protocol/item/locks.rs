//! Per-item locks. They serialize merges and operations on this node, so that only other
//! coordinators cause conflicts.
//!
//! A [group](super::group_commit) needs the lock from the read of its local row until its commit. It
//! also holds it during its quorum read, so that the next group can gather, unless that would make
//! a request wait for more replicas than its own quorum.
//!
//! A plain put or delete takes no lock, and the store mints its dot. Operations send their dots to
//! other replicas before the store can detect a collision, so they wait for such writes, and new ones
//! wait for them.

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

/// What the holder of a lock is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// It waits for its quorum read.
    Reading,
    /// It waits until the store has finished the item's plain writes.
    AwaitingPlainWrites,
    ApplyingOperations,
    Other,
}

/// The lock of one item, and its queue.
struct ItemQueue {
    holder: Claimant,
    activity: Activity,
    /// Whether the local row is unchanged since the holder started its quorum read.
    is_read_current: bool,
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
pub(super) struct ItemLocks {
    queues: BTreeMap<ItemKey, ItemQueue>,
    /// The number of each item's plain writes that the store has yet to finish.
    plain_writes: BTreeMap<ItemKey, usize>,
}

impl ItemLocks {
    pub fn is_locked(&self, key: &ItemKey) -> bool {
        self.queues.contains_key(key)
    }

    /// Returns whether a plain write must wait for the lock, because operations are minting dots.
    pub fn excludes_plain_writes(&self, key: &ItemKey) -> bool {
        let activity = self.queues.get(key).map(|queue| queue.activity);
        matches!(activity, Some(Activity::AwaitingPlainWrites | Activity::ApplyingOperations))
    }

    pub fn begin_plain_write(&mut self, key: &ItemKey) {
        *self.plain_writes.entry(key.clone()).or_default() += 1;
    }

    pub fn end_plain_write(&mut self, io: &mut Io<'_>, key: &ItemKey) {
        let (key, count) = self.plain_writes.remove_entry(key).expect("the write has begun");
        if count > 1 {
            self.plain_writes.insert(key, count - 1);
        } else if let Some(queue) = self.queues.get_mut(&key)
            && queue.activity == Activity::AwaitingPlainWrites
        {
            queue.activity = Activity::ApplyingOperations;
            io.queue_event(InternalEvent::Resume(queue.holder.id));
        }
    }

    /// Excludes new plain writes. Returns false if the group must wait for earlier ones; it then gets
    /// [`Event::LockAcquired`](super::Event::LockAcquired).
    pub fn start_operations(&mut self, group: &Envelope) -> bool {
        let is_ready = !self.plain_writes.contains_key(&group.target.key);
        self.held_by(&group.target.key, group.id).activity =
            if is_ready { Activity::ApplyingOperations } else { Activity::AwaitingPlainWrites };
        is_ready
    }

    /// Acquires the lock, or queues the claimant.
    pub fn acquire(&mut self, io: &mut Io<'_>, envelope: &Envelope) -> Acquisition {
        let (key, claimant) = (&envelope.target.key, Claimant::of(envelope));
        let Some(queue) = self.queues.get_mut(key) else {
            let queue = ItemQueue {
                holder: claimant,
                activity: Activity::Other,
                is_read_current: false,
                waiters: VecDeque::new(),
            };
            self.queues.insert(key.clone(), queue);
            return Acquisition::Held;
        };
        let holder = queue.holder;
        if holder.id == claimant.id {
            queue.activity = Activity::Other;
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
        if queue.activity == Activity::Reading && holder.delays(&claimant) {
            self.release_if_held(io, key, holder.id);
        }
        Acquisition::Queued
    }

    #[track_caller]
    fn held_by(&mut self, key: &ItemKey, holder: PendingRequestId) -> &mut ItemQueue {
        let queue = self.queues.get_mut(key).expect("the item is locked");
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
        (queue.activity, queue.is_read_current) = (Activity::Reading, true);
        if queue.waiters.iter().any(|waiter| queue.holder.delays(waiter)) {
            self.release_if_held(io, &group.target.key, group.id);
        }
    }

    /// Records that the store has changed an item's row.
    pub fn on_row_changed(&mut self, key: &ItemKey) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.is_read_current = false;
        }
    }

    /// Returns whether the local row that a group's quorum read has returned is still current.
    pub fn is_read_current(&mut self, group: &Envelope) -> bool {
        self.held_by(&group.target.key, group.id).is_read_current
    }

    /// Removes up to `max_count` waiters from the front of the queue, while they are accepted.
    pub fn take_waiters(
        &mut self,
        key: &ItemKey,
        max_count: usize,
        mut accept: impl FnMut(PendingRequestId) -> bool,
    ) -> Vec<PendingRequestId> {
        let waiters = &mut self.queues.get_mut(key).expect("the item is locked").waiters;
        let count = waiters.iter().take(max_count).take_while(|waiter| accept(waiter.id)).count();
        waiters.drain(..count).map(|waiter| waiter.id).collect()
    }

    /// Returns a member of `group`, which holds the lock, to the front of the queue.
    pub fn requeue(&mut self, group: PendingRequestId, member: &Envelope) {
        self.held_by(&member.target.key, group).waiters.push_front(Claimant::of(member));
    }

    /// Passes the lock to the next waiter, if `id` holds it.
    pub fn release_if_held(&mut self, io: &mut Io<'_>, key: &ItemKey, id: PendingRequestId) {
        let Some(queue) = self.queues.get_mut(key).filter(|queue| queue.holder.id == id) else {
            return;
        };
        if let Some(waiter) = queue.waiters.pop_front() {
            (queue.holder, queue.activity, queue.is_read_current) =
                (waiter, Activity::Other, false);
            io.queue_event(InternalEvent::Resume(waiter.id));
        } else {
            self.queues.remove(key);
        }
    }

    /// Removes a claimant that was queued. The lock may have been passed to it already.
    pub fn leave(&mut self, io: &mut Io<'_>, key: &ItemKey, id: PendingRequestId) {
        self.queues
            .get_mut(key)
            .expect("the item is locked")
            .waiters
            .retain(|waiter| waiter.id != id);
        self.release_if_held(io, key, id);
    }
}
