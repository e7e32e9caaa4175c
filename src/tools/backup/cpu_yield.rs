//! Yields the CPU periodically during CPU-bound work.
//!
//! A thread that calls [`CpuYielder::yield_if_due`] after each item sleeps briefly every 0.2 ms.
//! Linux does not migrate runnable threads to a busy CPU, even if that CPU runs at idle priority.
//! Without the sleeps, a backup would increase request latency on a machine that also runs nodes.

use std::time::Duration;

use kinfold_base::clock::Stopwatch;

/// Maximum time that a thread runs between sleeps.
const TIME_SLICE_NS: u64 = 200_000;
/// The shortest possible sleep. Timer slack adds about 50 microseconds.
const YIELD_SLEEP: Duration = Duration::from_micros(1);

/// Makes a CPU-bound loop sleep briefly after each time slice.
pub struct CpuYielder {
    since_last_yield: Stopwatch,
}

impl CpuYielder {
    /// Starts the first time slice.
    pub fn start() -> Self {
        CpuYielder { since_last_yield: Stopwatch::start() }
    }

    /// Sleeps briefly if the time slice is used up. Call it after each item.
    pub fn yield_if_due(&mut self) {
        if self.since_last_yield.elapsed_ns() >= TIME_SLICE_NS {
            std::thread::sleep(YIELD_SLEEP);
            self.since_last_yield = Stopwatch::start();
        }
    }
}
