//! Cluster time: the median of the nodes' wall clocks.
//!
//! Without it, a node with a wrong clock would reject requests as too old, or expire deduplication
//! records too early. Every message between groups carries the sender's time. A node polls idle
//! peers only while the median disagrees with its own clock, because their readings may be stale.
//!
//! Guarantees: the cluster time is correct as long as most of the nodes that this node hears from
//! have correct clocks.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;

use super::requests::DEDUP_EXPIRY_AGE_US;
use crate::evaluate::MAX_TIMESTAMP_SKEW_US;

/// How often a node whose clock disagrees with the cluster time polls its peers, in milliseconds.
const POLL_INTERVAL_MS: u64 = 1_000;
/// The width of the periods for which the lowest clock offset is kept, in milliseconds.
const PERIOD_MS: u64 = 60_000;
/// The number of periods that cover the lifetime of a deduplication record, plus the current one.
const PERIOD_COUNT: usize = (DEDUP_EXPIRY_AGE_US / 1_000 / PERIOD_MS) as usize + 1;

/// Estimates the cluster time from the clock readings of all nodes.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    /// The latest offset of each node's wall clock from the local monotonic clock, in microseconds.
    offsets_us: BTreeMap<NodeId, u64>,
    median_offset_us: u64,
    /// The start and the lowest median offset of each recent period, oldest first.
    periods: VecDeque<(u64, u64)>,
    next_poll_ms: u64,
}

impl ClusterClock {
    /// Records a node's wall clock reading, and updates the median.
    pub fn observe(&mut self, now: Now, node: NodeId, wall_us: u64) {
        let offset_us = wall_us.saturating_sub(now.monotonic_ms * 1_000);
        let previous_us = self.offsets_us.insert(node, offset_us);
        // Recompute the median only if the clock offset changed by more than the typical network
        // latency.
        const JITTER_US: u64 = 1_000;
        if previous_us.is_none_or(|previous_us| previous_us.abs_diff(offset_us) > JITTER_US) {
            self.update_median();
        }
    }

    /// Discards the readings of the nodes for which `is_removed` holds, and updates the median. The
    /// local node's reading must remain.
    pub fn remove_readings(&mut self, is_removed: impl Fn(NodeId) -> bool) {
        let previous_count = self.offsets_us.len();
        self.offsets_us.retain(|node, _| !is_removed(*node));
        if self.offsets_us.len() < previous_count {
            self.update_median();
        }
    }

    fn update_median(&mut self) {
        let mut offsets: Vec<u64> = self.offsets_us.values().copied().collect();
        offsets.sort_unstable();
        self.median_offset_us = offsets[(offsets.len() - 1) / 2];
    }

    /// Samples the cluster time, and returns the time before which deduplication records may
    /// expire. Returns 0 until the node has run for [`DEDUP_EXPIRY_AGE_US`].
    ///
    /// Expiry cannot be undone, so it follows the lowest reading of that whole interval. A clock
    /// step therefore never shortens the retention, and has no effect if it is corrected in time.
    pub fn sample_expiry_limit_us(&mut self, now: Now) -> u64 {
        match self.periods.back_mut() {
            Some((start_ms, lowest_us)) if now.monotonic_ms < *start_ms + PERIOD_MS => {
                *lowest_us = self.median_offset_us.min(*lowest_us);
            }
            _ => self.periods.push_back((now.monotonic_ms, self.median_offset_us)),
        }
        if self.periods.len() > PERIOD_COUNT {
            self.periods.pop_front();
        }
        let lowest_us = self.periods.iter().map(|(_, lowest_us)| *lowest_us).min();
        lowest_us.filter(|_| self.periods.len() == PERIOD_COUNT).map_or(0, |lowest_us| {
            (now.monotonic_ms * 1_000 + lowest_us).saturating_sub(DEDUP_EXPIRY_AGE_US)
        })
    }

    /// Returns the nodes to ask for a new reading now. Usually there are none.
    pub fn take_due_polls(&mut self, now: Now) -> Vec<NodeId> {
        let disagrees = |offset_us: u64| {
            (now.monotonic_ms * 1_000 + offset_us).abs_diff(now.wall_us) > MAX_TIMESTAMP_SKEW_US
        };
        if now.monotonic_ms < self.next_poll_ms || !disagrees(self.median_offset_us) {
            return Vec::new();
        }
        self.next_poll_ms = now.monotonic_ms + POLL_INTERVAL_MS;
        let readings = self.offsets_us.iter();
        readings.filter(|(_, offset_us)| disagrees(**offset_us)).map(|(node, _)| *node).collect()
    }

    /// Returns the cluster time, in microseconds since the Unix epoch.
    pub fn now_us(&self, now: Now) -> u64 {
        now.monotonic_ms * 1_000 + self.median_offset_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_one_wrong_clock_of_three() {
        let time_at = |wall_us| Now { wall_us, monotonic_ms: 5 };
        let hour_us = 3_600_000_000;
        let mut clocks = ClusterClock::default();
        clocks.observe(time_at(9 * hour_us), NodeId(1), 9 * hour_us);
        assert_eq!(clocks.now_us(time_at(0)), 9 * hour_us);
        clocks.observe(time_at(0), NodeId(2), 2 * hour_us);
        clocks.observe(time_at(0), NodeId(3), 2 * hour_us + 70);
        assert_eq!(clocks.now_us(time_at(0)), 2 * hour_us + 70);
    }
}
