//! How far a peer's wall clock differs from this node's: for people to read, and for the time that
//! all members share ([`SharedClock`](crate::expiry::SharedClock)).
//!
//! A peer's clock is compared with this node's monotonic time, not with its wall clock. So the
//! known differences stay valid when an operator sets the wall clock.

use std::collections::VecDeque;

use super::Membership;
use crate::expiry::base_us;
use crate::id::NodeId;
use crate::time::Now;

/// How many round trips are used to judge a clock.
const CLOCK_SAMPLES: usize = 8;
/// A round trip longer than this says nothing about a clock.
const LONGEST_ROUND_TRIP_US: u64 = 10_000_000;

/// How far a peer's clock is ahead of this node's monotonic time, from the quickest of the last
/// round trips (the clock filter of NTP, RFC 5905, section 10).
#[derive(Debug, Default)]
pub(super) struct ClockFilter {
    /// Round trip and difference, in microseconds.
    samples: VecDeque<(u64, i64)>,
}

impl ClockFilter {
    /// Adds a round trip, measured by this node's wall clock, which is `base_us` ahead of its
    /// monotonic time.
    pub(super) fn add(&mut self, sent_us: u64, theirs_us: u64, now_us: u64, base_us: i64) {
        let Some(trip_us) = now_us.checked_sub(sent_us) else {
            return;
        };
        if trip_us <= LONGEST_ROUND_TRIP_US {
            let middle_us = sent_us + trip_us / 2;
            // The arithmetic wraps, because a peer may claim any time; its clock is only one of
            // several.
            let offset_us = theirs_us.wrapping_sub(middle_us) as i64;
            self.samples.push_back((trip_us, offset_us.wrapping_add(base_us)));
            if self.samples.len() > CLOCK_SAMPLES {
                self.samples.pop_front();
            }
        }
    }

    pub(super) fn base_us(&self) -> Option<i64> {
        self.samples.iter().min().map(|&(_, base_us)| base_us)
    }
}

impl Membership {
    /// How far the peer's wall clock is ahead of this node's, in microseconds;
    /// none before the first answer.
    pub fn clock_offset_us(&self, node: NodeId, now: Now) -> Option<i64> {
        let theirs_us = self.clocks.get(&node)?.base_us()?;
        Some(theirs_us.wrapping_sub(base_us(now)))
    }

    /// How far the median clock of the members is ahead of this node's monotonic time, in
    /// microseconds. It covers the members that this node has heard since it started. None while it
    /// has not heard any other member, unless it is alone. Of two clocks in the middle, the slower
    /// one counts, so that nothing ends too early.
    pub fn shared_clock_us(&self, now: Now) -> Option<i64> {
        let (mut clocks, mut is_alone) = (vec![base_us(now)], true);
        for member in self.others() {
            let clock = self.clocks.get(&member.node);
            clocks.extend(clock.and_then(ClockFilter::base_us));
            is_alone = false;
        }
        let middle = (clocks.len() - 1) / 2;
        (is_alone || clocks.len() > 1).then(|| *clocks.select_nth_unstable(middle).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quickest_round_trip_tells_the_clock() {
        let mut clock = ClockFilter::default();
        assert_eq!(clock.base_us(), None);
        clock.add(1_000, 6_500, 10_000, 0); // 9 ms there and back: off by up to 4.5 ms
        clock.add(20_000, 25_500, 21_000, 0); // 1 ms
        clock.add(40_000, 49_000, 47_000, 0);
        clock.add(60_000, 0, 50_000, 0); // stepped back meanwhile
        assert_eq!(clock.base_us(), Some(5_000));
        for sent_us in (100_000..).step_by(10_000).take(CLOCK_SAMPLES) {
            clock.add(sent_us, sent_us + 1_000 - 7_000, sent_us + 2_000, 0);
        }
        assert_eq!(clock.base_us(), Some(-7_000), "the past is forgotten");
    }
}
