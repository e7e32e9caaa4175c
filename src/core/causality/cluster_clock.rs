//! The cluster's time, which stamps writes and decides when items expire.

use crate::time::Now;

/// The monotonic clock counts milliseconds, so an estimate can be off by one of them, as can its offset.
pub const RESOLUTION_US: u64 = 2_000;

/// The median of the members' wall clocks, so that a single wrong clock cannot expire items.
/// Between updates it advances with the local monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterClock {
    /// Offset from the monotonic clock, in microseconds; `None` until another member has reported
    /// its time.
    offset_us: Option<i64>,
}

impl ClusterClock {
    /// Updates the cluster clock's offset from the local monotonic clock. `None` keeps the previous
    /// offset.
    pub fn set_offset(&mut self, offset_us: Option<i64>) {
        self.offset_us = offset_us.or(self.offset_us);
    }

    /// Returns the cluster time in microseconds since the Unix epoch. Returns 0 until the cluster
    /// time is known, so that no item expires.
    pub fn time_us(&self, now: Now) -> u64 {
        let Some(offset_us) = self.offset_us else { return 0 };
        let estimate_us = monotonic_us(now).saturating_add(offset_us).max(0) as u64;
        // Consecutive writes through different nodes need the microseconds of their wall clocks.
        if estimate_us.abs_diff(now.wall_us) < RESOLUTION_US { now.wall_us } else { estimate_us }
    }
}

/// Returns the wall clock's offset from the monotonic clock, in microseconds.
pub fn wall_clock_offset_us(now: Now) -> i64 {
    (now.wall_us as i64).saturating_sub(monotonic_us(now))
}

fn monotonic_us(now: Now) -> i64 {
    (now.monotonic_ms as i64).saturating_mul(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_clock_advances_without_peer_updates() {
        let mut clock = ClusterClock::default();
        let mut now = Now { wall_us: 5_000_000, monotonic_ms: 1_000 };
        assert_eq!(clock.time_us(now), 0, "nothing expires while the cluster time is unknown");
        clock.set_offset(Some(wall_clock_offset_us(now)));
        assert_eq!(clock.time_us(now), 5_000_000);
        now.monotonic_ms += 2_000;
        now.wall_us = 99_000_000_000;
        clock.set_offset(None);
        assert_eq!(
            clock.time_us(now),
            7_000_000,
            "a local clock jump must not affect the cluster clock"
        );
    }

    #[test]
    fn wall_clock_that_agrees_with_the_cluster_keeps_its_precision() {
        let mut clock = ClusterClock::default();
        clock.set_offset(Some(wall_clock_offset_us(Now {
            wall_us: 5_000_900,
            monotonic_ms: 1_000,
        })));
        assert_eq!(clock.time_us(Now { wall_us: 5_001_234, monotonic_ms: 1_001 }), 5_001_234);
    }
}
