//! Short pauses in work that keeps a processor busy.
//!
//! Promises: a thread that works through many items and calls [`Pauses::take`] after each gives up
//! its processor every fifth of a millisecond. While a program occupies a processor, even one with
//! idle priority, Linux does not move threads there that wait for other processors. On a machine
//! that also runs nodes, clients would wait because of that.

use std::time::Duration;

use crate::clock::Stopwatch;

/// How long a thread works without a pause.
const STRETCH_NS: u64 = 200_000;
/// The shortest pause; the system adds some fifty microseconds.
const PAUSE: Duration = Duration::from_micros(1);

/// A thread's work on many items.
pub struct Pauses {
    since: Stopwatch,
}

impl Pauses {
    /// Begins the work.
    pub fn begin() -> Self {
        Pauses { since: Stopwatch::start() }
    }

    /// Called after each item: pauses if it is time to.
    pub fn take(&mut self) {
        if self.since.elapsed_ns() >= STRETCH_NS {
            std::thread::sleep(PAUSE);
            self.since = Stopwatch::start();
        }
    }
}
