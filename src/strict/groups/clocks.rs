//! The cluster's time: the median of the nodes' clocks.
//!
//! A node whose clock is wrong would otherwise refuse requests as too old, or forget answers that
//! clients still ask for. Every message between groups carries its sender's time, so this costs no
//! messages of its own.
//!
//! Promises: as long as most nodes that this one hears from have the right time, it has it, too.

use std::collections::BTreeMap;

use super::super::id::NodeId;
use super::super::time::Now;

/// What a node knows of the others' clocks.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// How far each clock was ahead of this process's steady one, in microseconds, when its node
    /// last said so.
    ahead_us: BTreeMap<NodeId, u64>,
    median_us: u64,
}

impl Clocks {
    /// A node said what time it is.
    pub fn on_time(&mut self, now: Now, node: NodeId, wall_us: u64) {
        let ahead_us = wall_us.saturating_sub(now.monotonic_ms * 1_000);
        let before_us = self.ahead_us.insert(node, ahead_us);
        // Messages take about this long, so smaller differences say nothing.
        const ABOUT_US: u64 = 1_000;
        if before_us.is_none_or(|before_us| before_us.abs_diff(ahead_us) > ABOUT_US) {
            let mut all: Vec<u64> = self.ahead_us.values().copied().collect();
            all.sort_unstable();
            self.median_us = all[(all.len() - 1) / 2];
        }
    }

    /// The present time, in microseconds since the Unix epoch.
    pub fn now_us(&self, now: Now) -> u64 {
        now.monotonic_ms * 1_000 + self.median_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_among_three_changes_nothing() {
        let now = |wall_us| Now { wall_us, monotonic_ms: 5 };
        let hour_us = 3_600_000_000;
        let mut clocks = Clocks::default();
        clocks.on_time(now(9 * hour_us), NodeId(1), 9 * hour_us);
        assert_eq!(clocks.now_us(now(0)), 9 * hour_us);
        clocks.on_time(now(0), NodeId(2), 2 * hour_us);
        clocks.on_time(now(0), NodeId(3), 2 * hour_us + 70);
        assert_eq!(clocks.now_us(now(0)), 2 * hour_us + 70);
    }
}
