//! When the node checks requests again: to hedge, and when their time is over.
//!
//! Nearly every request has ended long before its first check is due, so setting that check must
//! cost next to nothing, and forgetting it nothing. All reads wait equally long for it, and so do
//! all writes. So there are two queues, one for each, and entries of ended requests are dropped
//! when they reach the front.
//!
//! Promises: checks are due in the order of their times, and in the order of their requests'
//! numbers where the times are equal, whichever queue holds them. A queue holds the requests in
//! hand, and those that began and ended after the one at its front: at most what a node does in
//! [`WRITE_HEDGE_MS`].
//!
//! [`WRITE_HEDGE_MS`]: super::WRITE_HEDGE_MS

use std::collections::{BTreeSet, VecDeque};

use super::SlotId;

/// The queue for a request's first check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Line {
    ReadHedge,
    WriteHedge,
}

/// A time on the monotonic clock, and the request to check then.
type Look = (u64, SlotId);

/// The checks that are still to come.
#[derive(Default)]
pub(super) struct Timers {
    lines: [VecDeque<Look>; 2],
    /// The checks of requests that were hedged, or that have less time than a hedge takes.
    others: BTreeSet<Look>,
}

impl Timers {
    /// Sets a request's first check. In each queue the checks are set in the order in which they
    /// are due. `has_ended` says whether a request has ended.
    pub fn stand(&mut self, line: Line, look: Look, has_ended: impl Fn(SlotId) -> bool) {
        let line = &mut self.lines[line as usize];
        while line.front().is_some_and(|&(_, slot)| has_ended(slot)) {
            line.pop_front();
        }
        debug_assert!(line.back().is_none_or(|last| *last < look), "time went back");
        line.push_back(look);
    }

    /// Sets any other check.
    pub fn set(&mut self, look: Look) {
        self.others.insert(look);
    }

    /// Drops the check of a request that has ended.
    pub fn forget(&mut self, look: Look) {
        if !self.others.is_empty() {
            self.others.remove(&look);
        }
    }

    /// Takes the first check, if it is due. Its request may have ended.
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
        // The first request has not ended, so the queue does not look at those behind it.
        timers.stand(Line::ReadHedge, (51, SlotId(4)), |slot| slot != SlotId(1));
        assert_eq!(timers.lines[0].len(), 4);
        timers.stand(Line::ReadHedge, (52, SlotId(5)), |slot| slot < SlotId(4));
        assert_eq!(timers.lines[0].len(), 2);
        timers.set((53, SlotId(6)));
        timers.forget((53, SlotId(6)));
        assert_eq!(due(&mut timers, 60), [4, 5]);
    }
}
