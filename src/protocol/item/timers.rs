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

use super::SlotId;

/// Selects the FIFO queue for a request's hedge timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Line {
    ReadHedge,
    WriteHedge,
}

/// A due time on the monotonic clock, and the request that it belongs to.
type Look = (u64, SlotId);

/// The pending timers of all item requests.
#[derive(Default)]
pub(super) struct Timers {
    lines: [VecDeque<Look>; 2],
    /// Timers of requests that were already hedged, or whose timeout is shorter than the hedge
    /// delay.
    others: BTreeSet<Look>,
}

impl Timers {
    /// Sets a request's hedge timer, and drops finished requests from the front of the queue.
    /// Timers must be added to each queue in time order.
    pub fn stand(&mut self, line: Line, look: Look, has_ended: impl Fn(SlotId) -> bool) {
        let line = &mut self.lines[line as usize];
        while line.front().is_some_and(|&(_, slot)| has_ended(slot)) {
            line.pop_front();
        }
        debug_assert!(line.back().is_none_or(|last| *last < look), "time went back");
        line.push_back(look);
    }

    /// Sets a timer for an arbitrary time.
    pub fn set(&mut self, look: Look) {
        self.others.insert(look);
    }

    /// Cancels a finished request's timer. Hedge timers are dropped lazily instead.
    pub fn forget(&mut self, look: Look) {
        if !self.others.is_empty() {
            self.others.remove(&look);
        }
    }

    /// Removes the earliest timer and returns its request, which may have finished. Returns `None`
    /// if no timer is due.
    pub fn take_due(&mut self, now_ms: u64) -> Option<SlotId> {
        let [reads, writes] = &self.lines;
        let firsts = [reads.front(), writes.front(), self.others.first()];
        let first = *firsts.into_iter().flatten().min()?;
        if first.0 > now_ms {
            return None;
        }
        match self.lines.iter_mut().find(|line| line.front() == Some(&first)) {
            Some(line) => line.pop_front(),
            None => self.others.pop_first(),
        };
        Some(first.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(timers: &mut Timers, now_ms: u64) -> Vec<u64> {
        std::iter::from_fn(|| timers.take_due(now_ms)).map(|slot| slot.0).collect()
    }

    #[test]
    fn looks_are_due_in_the_order_of_their_times_whatever_line_they_stand_in() {
        let mut timers = Timers::default();
        let lives = |_| false;
        timers.stand(Line::WriteHedge, (200, SlotId(1)), lives);
        timers.stand(Line::ReadHedge, (51, SlotId(2)), lives);
        timers.set((51, SlotId(9)));
        timers.set((199, SlotId(8)));
        timers.stand(Line::ReadHedge, (51, SlotId(3)), lives);
        timers.stand(Line::ReadHedge, (200, SlotId(4)), lives);
        assert!(due(&mut timers, 50).is_empty());
        assert_eq!(due(&mut timers, 51), [2, 3, 9]);
        assert_eq!(due(&mut timers, 300), [8, 1, 4]);
        assert!(due(&mut timers, u64::MAX).is_empty());
    }

    #[test]
    fn what_has_ended_leaves_its_line_when_it_comes_to_the_front() {
        let mut timers = Timers::default();
        let lives = |_| false;
        for slot in 1..=3 {
            timers.stand(Line::ReadHedge, (50, SlotId(slot)), lives);
        }
        // The first request is still running, so the finished ones behind it stay queued.
        timers.stand(Line::ReadHedge, (51, SlotId(4)), |slot| slot != SlotId(1));
        assert_eq!(timers.lines[0].len(), 4);
        timers.stand(Line::ReadHedge, (52, SlotId(5)), |slot| slot < SlotId(4));
        assert_eq!(timers.lines[0].len(), 2);
        timers.set((53, SlotId(6)));
        timers.forget((53, SlotId(6)));
        assert_eq!(due(&mut timers, 60), [4, 5]);
    }
}
