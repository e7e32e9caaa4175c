//! Per-item locks. They serialize merges and operations on this node, so that only other
//! coordinators cause conflicts.
//!
//! A [group](super::group_commit) needs the lock from the read of its local row until its commit. It
//! also holds it during its quorum read, so that the next group can gather, unless that would make
//! a request wait for more replicas than its own quorum.

use std::collections::VecDeque;

use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::io::{InternalEvent, Io};
use crate::message::Rejection;

/// Maximum number of requests queued for one item's lock.
pub const MAX_LOCK_WAITERS: usize = 1_024;

/// The lock of one item.
pub(super) struct ItemLock {
    pub holder: PendingRequestId,
    pub waiters: VecDeque<PendingRequestId>,
}

impl PendingRequest {
    /// Returns whether this is a group whose quorum read may wait for a replica that `other` does
    /// not need.
    fn delays(&self, other: &PendingRequest) -> bool {
        self.group.is_some()
            && self.quorum_read.is_some()
            && (self.item.r > other.item.r || self.item.strict_quorum && !other.item.strict_quorum)
    }
}

impl ItemCoordinator {
    /// Acquires the item's lock. Returns false if the request was queued, or rejected because the
    /// queue is full.
    pub(super) fn lock_item(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(request) = self.requests.get_mut(&id) else {
            return false;
        };
        let Some(lock) = self.item_locks.get_mut(&request.item.key) else {
            let lock = ItemLock { holder: id, waiters: VecDeque::new() };
            self.item_locks.insert(request.item.key.clone(), lock);
            return true;
        };
        let holder = lock.holder;
        if holder == id {
            return true;
        }
        if request.group.is_some() {
            // Its members have had their turn in the queue.
            lock.waiters.push_front(id);
        } else if lock.waiters.len() < MAX_LOCK_WAITERS {
            lock.waiters.push_back(id);
        } else {
            self.reject(io, id, Rejection::Overloaded);
            return false;
        }
        request.stage = RequestStage::AwaitingItemLock;
        if self.is_delaying(holder, id) {
            self.unlock_item(io, holder);
        }
        false
    }

    fn is_delaying(&self, holder: PendingRequestId, waiter: PendingRequestId) -> bool {
        let requests = self.requests.get(&holder).zip(self.requests.get(&waiter));
        requests.is_some_and(|(holder, waiter)| holder.delays(waiter))
    }

    /// Passes on the lock of a group that has started its quorum read, if that delays a waiter.
    pub(super) fn unlock_if_delaying(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let lock = self.requests.get(&id).and_then(|group| self.item_locks.get(&group.item.key));
        if lock.is_some_and(|lock| lock.waiters.iter().any(|waiter| self.is_delaying(id, *waiter)))
        {
            self.unlock_item(io, id);
        }
    }

    /// Passes the item's lock to the next waiting request. If request `id` is only waiting for the
    /// lock, removes that request from the queue instead.
    pub(super) fn unlock_item(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get(&id) else { return };
        let Some(lock) = self.item_locks.get_mut(&request.item.key) else { return };
        if lock.holder != id {
            if matches!(request.stage, RequestStage::AwaitingItemLock) {
                lock.waiters.retain(|waiter| *waiter != id);
            }
        } else if let Some(waiter) = lock.waiters.pop_front() {
            debug_assert!(
                self.requests.get(&waiter).is_some(),
                "a removed request leaves the queue"
            );
            lock.holder = waiter;
            io.queue_event(InternalEvent::Resume(waiter));
        } else {
            self.item_locks.remove(&request.item.key);
        }
    }

    /// Continues a request or a group that has waited for the lock.
    pub fn on_lock_acquired(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if self.requests.get(&id).is_some_and(|request| request.group.is_some()) {
            self.read_local_row(io, id);
        } else {
            self.start_group(io, id);
        }
    }

    /// Returns members of the group that holds the lock to the front of the queue, in this order.
    pub(super) fn requeue(&mut self, members: Vec<PendingRequestId>) {
        for id in members.into_iter().rev() {
            let Some(member) = self.requests.get_mut(&id) else { continue };
            member.stage = RequestStage::AwaitingItemLock;
            let lock = self.item_locks.get_mut(&member.item.key).expect("the item is locked");
            lock.waiters.push_front(id);
        }
    }
}
