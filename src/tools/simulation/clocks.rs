//! Simulated node clocks, each with its own offset and drift.
//!
//! Guarantees: the monotonic clock is unaffected by wall clock steps and keeps advancing while a
//! node is paused.

use kinfold_causality::time::Now;

/// Wall clock time at the start of a run, in microseconds since the Unix epoch. Large enough that a
/// clock can be an hour behind.
pub(super) const START_TIME_US: u64 = 1_000_000_000_000_000;

/// Offset and drift of one node's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeClock {
    /// Offset of the wall clock from true time, in microseconds.
    pub offset_us: i64,
    /// Rate at which the node's wall clock and monotonic clock run fast, in parts per million.
    /// Constant during a run.
    pub drift_ppm: u32,
}

impl NodeClock {
    pub fn now(&self, sim_time_ms: u64) -> Now {
        let drift_ms = sim_time_ms * u64::from(self.drift_ppm) / 1_000_000;
        let monotonic_ms = sim_time_ms + drift_ms;
        Now {
            wall_us: (START_TIME_US + monotonic_ms * 1000).saturating_add_signed(self.offset_us),
            monotonic_ms,
        }
    }
}
