//! Hedge and deadline timers of item requests.
//!
//! Most requests finish before their hedge timer fires, so setting and cancelling it must be cheap.
//! All reads have the same hedge delay, as do all writes, so each kind uses a FIFO queue. Timers of
//! finished requests are dropped lazily from the front.
//!
//! Guarantees: timers fire in order of time, then of request id, across all queues. A queue holds
//! at most the requests started within [`WRITE_HEDGE_MS`].
//!
//! [`WRITE_HEDGE_MS`]: super::WRITE_HEDGE_MS

use std::collections::{BTreeSet, VecDeque};

use super::PendingRequestId;

/// Selects the FIFO queue for a request's hedge timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HedgeQueue {
    ReadHedge,
    WriteHedge,
}

/// A due time on the monotonic clock, and the request that it belongs to.
type Timer = (u64, PendingRequestId);

/// The pending timers of all item requests.
#[derive(Default)]
pub(super) struct RequestTimers {
    hedge_queues: [VecDeque<Timer>; 2],
    /// Timers of requests that were already hedged, wait for distant replicas, or have a timeout
    /// shorter than the hedge delay.
    deadlines: BTreeSet<Timer>,
}

impl RequestTimers {
    /// Sets a request's hedge timer, and drops finished requests from the front of the queue.
    /// Timers must be added to each queue in time order.
    pub fn set_hedge(
        &mut self,
        queue: HedgeQueue,
        timer: Timer,
        is_finished: impl Fn(PendingRequestId) -> bool,
    ) {
        let queue = &mut self.hedge_queues[queue as usize];
        while queue.front().is_some_and(|&(_, request_id)| is_finished(request_id)) {
            queue.pop_front();
        }
        debug_assert!(
            queue.back().is_none_or(|last_timer| *last_timer < timer),
            "timers must be added in order"
        );
        queue.push_back(timer);
    }

    /// Sets a timer for an arbitrary time.
    pub fn set(&mut self, timer: Timer) {
        self.deadlines.insert(timer);
    }

    /// Cancels a finished request's timer. Hedge timers are dropped lazily instead.
    pub fn cancel(&mut self, timer: Timer) {
        if !self.deadlines.is_empty() {
            self.deadlines.remove(&timer);
        }
    }

    /// Removes the earliest timer and returns its request, which may have finished. Returns `None`
    /// if no timer is due.
    pub fn take_due(&mut self, now_ms: u64) -> Option<PendingRequestId> {
        let [read_timers, write_timers] = &self.hedge_queues;
        let next_timers = [read_timers.front(), write_timers.front(), self.deadlines.first()];
        let earliest_timer = *next_timers.into_iter().flatten().min()?;
        if earliest_timer.0 > now_ms {
            return None;
        }
        match self.hedge_queues.iter_mut().find(|queue| queue.front() == Some(&earliest_timer)) {
            Some(queue) => queue.pop_front(),
            None => self.deadlines.pop_first(),
        };
        Some(earliest_timer.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::envelope::Kind;

    fn id(number: u64) -> PendingRequestId {
        PendingRequestId { number, kind: Kind::Read }
    }

    fn take_all_due(timers: &mut RequestTimers, now_ms: u64) -> Vec<u64> {
        std::iter::from_fn(|| timers.take_due(now_ms)).map(|request_id| request_id.number).collect()
    }

    #[test]
    fn timers_fire_in_time_order_across_queues() {
        let mut timers = RequestTimers::default();
        let never_finished = |_| false;
        timers.set_hedge(HedgeQueue::WriteHedge, (200, id(1)), never_finished);
        timers.set_hedge(HedgeQueue::ReadHedge, (51, id(2)), never_finished);
        timers.set((51, id(9)));
        timers.set((199, id(8)));
        timers.set_hedge(HedgeQueue::ReadHedge, (51, id(3)), never_finished);
        timers.set_hedge(HedgeQueue::ReadHedge, (200, id(4)), never_finished);
        assert!(take_all_due(&mut timers, 50).is_empty());
        assert_eq!(take_all_due(&mut timers, 51), [2, 3, 9]);
        assert_eq!(take_all_due(&mut timers, 300), [8, 1, 4]);
        assert!(take_all_due(&mut timers, u64::MAX).is_empty());
    }

    #[test]
    fn finished_requests_are_dropped_from_queue_front() {
        let mut timers = RequestTimers::default();
        let never_finished = |_| false;
        for request_id in 1..=3 {
            timers.set_hedge(HedgeQueue::ReadHedge, (50, id(request_id)), never_finished);
        }
        // The first request is still running, so the finished ones behind it stay queued.
        timers.set_hedge(HedgeQueue::ReadHedge, (51, id(4)), |request_id| request_id != id(1));
        assert_eq!(timers.hedge_queues[0].len(), 4);
        timers.set_hedge(HedgeQueue::ReadHedge, (52, id(5)), |request_id| request_id < id(4));
        assert_eq!(timers.hedge_queues[0].len(), 2);
        timers.set((53, id(6)));
        timers.cancel((53, id(6)));
        assert_eq!(take_all_due(&mut timers, 60), [4, 5]);
    }
}
