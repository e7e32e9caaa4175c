//! Yields the CPU periodically during CPU-bound work.
//!
//! A thread that calls [`CpuYielder::yield_if_due`] after each item sleeps briefly every 0.2 ms.
//! Linux does not migrate runnable threads to a busy CPU, even if that CPU runs at idle priority.
//! Without the sleeps, a backup would increase request latency on a machine that also runs nodes.

use std::time::Duration;

use crate::clock::Stopwatch;

/// Maximum time that a thread runs between sleeps.
const STRETCH_NS: u64 = 200_000;
/// The shortest possible sleep. Timer slack adds about 50 microseconds.
const PAUSE: Duration = Duration::from_micros(1);

/// Makes a CPU-bound loop sleep briefly after each time slice.
pub struct Pauses {
    since: Stopwatch,
}

impl Pauses {
    /// Starts the first time slice.
    pub fn begin() -> Self {
        Pauses { since: Stopwatch::start() }
    }

    /// Sleeps briefly if the time slice is used up. Call it after each item.
    pub fn take(&mut self) {
        if self.since.elapsed_ns() >= STRETCH_NS {
            std::thread::sleep(PAUSE);
            self.since = Stopwatch::start();
        }
    }
}
