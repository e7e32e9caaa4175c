//! Per-item locks. They serialize merges and operations on this node, so that only other
//! coordinators cause conflicts.

use super::{ItemCoordinator, PendingRequestId, RequestStage};
use crate::io::{InternalEvent, Io};
use crate::message::Rejection;

/// Maximum number of requests queued for one item's lock.
pub const MAX_LOCK_WAITERS: usize = 1_024;

impl ItemCoordinator {
    /// Acquires the item's lock. Returns false if the request was queued, or rejected because the
    /// queue is full.
    pub(super) fn lock_item(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return false;
        };
        if pending_request.holds_item_lock {
            return true;
        }
        match self.item_locks.get_mut(&pending_request.item.key) {
            None => {
                self.item_locks.insert(pending_request.item.key.clone(), Default::default());
                pending_request.holds_item_lock = true;
                true
            }
            Some(waiters) if waiters.len() >= MAX_LOCK_WAITERS => {
                self.reject(io, id, Rejection::Overloaded);
                false
            }
            Some(waiters) => {
                waiters.push_back(id);
                pending_request.stage = RequestStage::AwaitingItemLock;
                false
            }
        }
    }

    /// Passes the item's lock to the next waiting request. If request `id` is only waiting for the
    /// lock, removes that request from the queue instead.
    pub(super) fn unlock_item(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if !std::mem::take(&mut pending_request.holds_item_lock) {
            if matches!(pending_request.stage, RequestStage::AwaitingItemLock)
                && let Some(waiters) = self.item_locks.get_mut(&pending_request.item.key)
            {
                waiters.retain(|waiter_id| *waiter_id != id);
            }
            return;
        }
        let key = pending_request.item.key.clone();
        let next_waiter = self.item_locks.get_mut(&key).and_then(|waiters| waiters.pop_front());
        match next_waiter.and_then(|next_waiter| {
            self.requests
                .get_mut(&next_waiter)
                .map(|pending_request| (next_waiter, pending_request))
        }) {
            Some((next_waiter, pending_request)) => {
                pending_request.holds_item_lock = true;
                io.queue_event(InternalEvent::Resume(next_waiter));
            }
            None => {
                debug_assert!(
                    next_waiter.is_none(),
                    "a removed request must not stay in the lock queue"
                );
                self.item_locks.remove(&key);
            }
        }
    }

    /// Returns members of the group that holds the lock to the front of the queue, in this order.
    pub(super) fn requeue(&mut self, members: Vec<PendingRequestId>) {
        for id in members.into_iter().rev() {
            let Some(member) = self.requests.get_mut(&id) else { continue };
            member.stage = RequestStage::AwaitingItemLock;
            self.item_locks.get_mut(&member.item.key).expect("the item is locked").push_front(id);
        }
    }
}
