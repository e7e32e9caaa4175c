//! FIFO queues of the writes to contended items, on a group's leader.
//!
//! A queue forms when a write is blocked by a write intent. While it exists, later writes to the
//! item join it, and only the request that holds the [`Turn`] is evaluated. Waiters keep no store
//! read open, so they do not pin the overlay. The node's limits on pending and forwarded bytes
//! bound the queues.
//!
//! Guarantees: no write overtakes a waiter, and a resent request keeps its position. The queues
//! affect only the order of writes, and never whether one is valid.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use kinfold_causality::id::ItemKey;

use super::reject;
use crate::groups::context::{GroupContext, PendingRequest};
use crate::request::{Rejection, RequestKind, StrictRequestId};
use crate::transactions::TransactionStep;

/// The right to write a contended item. It is released when its request is dropped, so a request
/// cannot block the queue however it ends.
#[derive(Debug)]
pub(crate) struct Turn(Arc<StrictRequestId>);

#[derive(Debug, Default)]
struct WaitQueue {
    waiters: VecDeque<PendingRequest>,
    /// The id of the request that holds the turn, if any does.
    holder: Weak<StrictRequestId>,
}

impl WaitQueue {
    fn grant_turn(&mut self, pending: &mut PendingRequest) {
        let holder = Arc::new(pending.request.attempt.request_id);
        self.holder = Arc::downgrade(&holder);
        pending.turn = Some(Turn(holder));
    }

    fn is_turn_of(&self, pending: &PendingRequest) -> bool {
        pending.turn.as_ref().is_some_and(|turn| Arc::as_ptr(&turn.0) == self.holder.as_ptr())
    }
}

/// A leader's wait queues, by item key.
#[derive(Debug, Default)]
pub(crate) struct WaitQueues {
    queues: BTreeMap<ItemKey, WaitQueue>,
}

impl WaitQueues {
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns true if writes are waiting for the item.
    pub fn is_contended(&self, key: &ItemKey) -> bool {
        self.queues.contains_key(key)
    }

    /// Returns true if evaluating the request now would overtake a waiter.
    pub fn would_overtake(&self, pending: &PendingRequest) -> bool {
        let Some(queue) = self.queues.get(&pending.request.key) else {
            return false;
        };
        let competes = match &pending.request.kind {
            RequestKind::TransactionStep(step) => {
                matches!(**step, TransactionStep::WriteIntent { .. })
            }
            kind => !kind.is_read(),
        };
        competes && !queue.is_turn_of(pending)
    }

    /// Queues a write. Rejects a write intent that must not wait, because its transaction acquires
    /// intents in parallel and could deadlock.
    pub fn wait(&mut self, ctx: &mut GroupContext, mut pending: PendingRequest) {
        if let RequestKind::TransactionStep(step) = &pending.request.kind
            && matches!(**step, TransactionStep::WriteIntent { waits_on_conflict: false, .. })
        {
            return reject(ctx, &pending, Rejection::TransactionConflict);
        }
        ctx.deadlines.insert((pending.deadline_ms, pending.request.partition));
        let queue = self.queues.entry(pending.request.key.clone()).or_default();
        let request_id = pending.request.attempt.request_id;
        let position = if queue.holder.upgrade().is_some_and(|holder| *holder == request_id) {
            0
        } else {
            let original = queue
                .waiters
                .iter()
                .rposition(|waiter| waiter.request.attempt.request_id == request_id);
            original.map_or(queue.waiters.len(), |position| position + 1)
        };
        pending.turn = None;
        queue.waiters.insert(position, pending);
    }

    /// Gives the turn to a request that overtakes no waiter, so that later writes wait for it.
    pub fn reserve(&mut self, pending: &mut PendingRequest) {
        self.queues.entry(pending.request.key.clone()).or_default().grant_turn(pending);
    }

    /// Gives the turn to the first waiter of each item that is free, and returns those requests.
    pub fn take_ready(&mut self, is_locked: impl Fn(&ItemKey) -> bool) -> Vec<PendingRequest> {
        let mut ready = Vec::new();
        self.queues.retain(|key, queue| {
            if queue.holder.strong_count() == 0
                && !is_locked(key)
                && let Some(mut pending) = queue.waiters.pop_front()
            {
                queue.grant_turn(&mut pending);
                ready.push(pending);
            }
            queue.holder.strong_count() > 0 || !queue.waiters.is_empty()
        });
        ready
    }

    /// Rejects the waiters whose deadline has passed.
    pub fn time_out(&mut self, ctx: &mut GroupContext, rejection: &Rejection) {
        for queue in self.queues.values_mut() {
            queue.waiters.retain(|waiter| {
                let is_expired = waiter.deadline_ms <= ctx.now_ms();
                if is_expired {
                    reject(ctx, waiter, rejection.clone());
                }
                !is_expired
            });
        }
    }

    /// Returns all waiters, in order for each item.
    pub fn into_requests(self) -> impl Iterator<Item = PendingRequest> {
        self.queues.into_values().flat_map(|queue| queue.waiters)
    }
}
