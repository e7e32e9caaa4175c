//! Cluster time: the median of the nodes' wall clocks.
//!
//! Without it, a node with a wrong clock would reject requests as too old, or expire deduplication
//! records too early. Every message between groups carries the sender's time, so no extra messages
//! are needed.
//!
//! Guarantees: the cluster time is correct as long as most of the nodes that this node hears from
//! have correct clocks.

use std::collections::BTreeMap;

use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;

/// Estimates the cluster time from the clock readings of all nodes.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    /// The latest offset of each node's wall clock from the local monotonic clock, in microseconds.
    offsets_us: BTreeMap<NodeId, u64>,
    median_offset_us: u64,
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
            let mut offsets: Vec<u64> = self.offsets_us.values().copied().collect();
            offsets.sort_unstable();
            self.median_offset_us = offsets[(offsets.len() - 1) / 2];
        }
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
