//! Estimates the clock offset of each peer, for status output and for the cluster time
//! ([`ClusterClock`](kinfold_causality::cluster_clock::ClusterClock)).
//!
//! Offsets are relative to this node's monotonic clock, so they stay valid when the local wall
//! clock is stepped.

use std::collections::VecDeque;

use kinfold_causality::cluster_clock::{RESOLUTION_US, wall_clock_offset_us};
use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;

use super::Membership;

/// Number of round trips kept for estimating a peer's clock offset.
pub(super) const CLOCK_SAMPLES: usize = 8;
/// Samples with a longer round trip are too imprecise and are discarded.
const MAX_ROUND_TRIP_US: u64 = 10_000_000;
/// Samples that differ by this much more than their round trips explain are from before and after a
/// clock step.
const MIN_STEP_US: u64 = 1_000_000;

/// Estimates the offset of a peer's wall clock from the local monotonic clock, using the fastest
/// recent round trip (NTP's clock filter, RFC 5905, section 10).
#[derive(Debug, Default)]
pub(super) struct ClockFilter {
    /// Recent (round-trip time, offset) samples, in microseconds.
    samples: VecDeque<(u64, i64)>,
}

impl ClockFilter {
    /// Adds a round trip measured with the local wall clock, which is `local_offset_us` ahead of
    /// the monotonic clock.
    pub(super) fn add_sample(
        &mut self,
        sent_us: u64,
        peer_wall_us: u64,
        now_us: u64,
        local_offset_us: i64,
    ) {
        let Some(round_trip_us) = now_us.checked_sub(sent_us) else {
            return;
        };
        if round_trip_us <= MAX_ROUND_TRIP_US {
            let midpoint_us = sent_us + round_trip_us / 2;
            // Use wrapping arithmetic, because a peer may report any time. The median limits the
            // effect of one bad clock.
            let offset_us = peer_wall_us.wrapping_sub(midpoint_us) as i64;
            self.samples.push_back((round_trip_us, offset_us.wrapping_add(local_offset_us)));
            if self.samples.len() > CLOCK_SAMPLES {
                self.samples.pop_front();
            }
        }
    }

    /// Returns the recent round-trip times, newest first.
    pub(super) fn round_trips_us(&self) -> impl ExactSizeIterator<Item = u64> {
        self.samples.iter().rev().map(|&(round_trip_us, _)| round_trip_us)
    }

    /// Returns the offset, ignoring the samples from before a step of the peer's clock.
    pub(super) fn offset_us(&self) -> Option<i64> {
        self.best_sample().map(|(_, offset_us)| offset_us)
    }

    /// Like [`Self::offset_us`], but returns `own_offset_us` if the samples cannot tell the two apart.
    /// Synchronized clocks agree more closely than a round trip can measure.
    fn offset_beside_us(&self, own_offset_us: i64) -> Option<i64> {
        let (round_trip_us, offset_us) = self.best_sample()?;
        let agrees = offset_us.abs_diff(own_offset_us) < round_trip_us / 2 + RESOLUTION_US;
        Some(if agrees { own_offset_us } else { offset_us })
    }

    fn best_sample(&self) -> Option<(u64, i64)> {
        let &(latest_round_trip_us, latest_offset_us) = self.samples.back()?;
        let is_current = |(round_trip_us, offset_us): &&(u64, i64)| {
            offset_us.abs_diff(latest_offset_us)
                < round_trip_us + latest_round_trip_us + MIN_STEP_US
        };
        self.samples.iter().filter(is_current).min().copied()
    }
}

impl Membership {
    /// Returns how far the peer's wall clock is ahead of the local one, in microseconds, or `None`
    /// before its first gossip response.
    pub fn clock_offset_us(&self, node: NodeId, now: Now) -> Option<i64> {
        let peer_offset_us = self.peer_clocks.get(&node)?.offset_us()?;
        Some(peer_offset_us.wrapping_sub(wall_clock_offset_us(now)))
    }

    /// Returns the offset of the members' median wall clock from the local monotonic clock, in
    /// microseconds. Returns `None` if there are peers but none has been sampled yet. Uses the
    /// lower median, so that items do not expire early.
    pub fn median_clock_offset_us(&self, now: Now) -> Option<i64> {
        let own_offset_us = wall_clock_offset_us(now);
        let (mut offsets_us, mut is_only_member) = (vec![own_offset_us], true);
        for member in self.peers() {
            let clock = self.peer_clocks.get(&member.node);
            offsets_us.extend(clock.and_then(|clock| clock.offset_beside_us(own_offset_us)));
            is_only_member = false;
        }
        let median_index = (offsets_us.len() - 1) / 2;
        (is_only_member || offsets_us.len() > 1)
            .then(|| *offsets_us.select_nth_unstable(median_index).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_clock_takes_effect_with_the_next_sample() {
        let mut clock = ClockFilter::default();
        clock.add_sample(1_000, 3_600_001_500, 2_000, 0);
        clock.add_sample(10_000, 12_000, 14_000, 0);
        assert_eq!(clock.offset_us(), Some(0));
    }

    #[test]
    fn fastest_round_trip_determines_offset() {
        let mut clock = ClockFilter::default();
        assert_eq!(clock.offset_us(), None);
        clock.add_sample(1_000, 6_500, 10_000, 0); // 9 ms round trip: error up to 4.5 ms
        clock.add_sample(20_000, 25_500, 21_000, 0); // 1 ms round trip
        clock.add_sample(40_000, 49_000, 47_000, 0);
        clock.add_sample(60_000, 0, 50_000, 0); // ignored: the local clock stepped back
        assert_eq!(clock.offset_us(), Some(5_000));
        for sent_us in (100_000..).step_by(10_000).take(CLOCK_SAMPLES) {
            clock.add_sample(sent_us, sent_us + 1_000 - 7_000, sent_us + 2_000, 0);
        }
        assert_eq!(clock.offset_us(), Some(-7_000), "old samples are evicted");
    }
}
