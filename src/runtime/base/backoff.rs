//! The delays between the retries of a failed operation.

use std::time::Duration;

/// An endless sequence of retry delays, each twice the previous one up to a maximum. Use
/// [`Iterator::take`] to limit the number of retries.
#[derive(Clone, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a sequence from its first and its longest delay, in milliseconds.
    pub const fn from_millis(first: u64, max: u64) -> Self {
        Backoff { next: Duration::from_millis(first), max: Duration::from_millis(max) }
    }

    /// Returns the delay before the next retry.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = self.max.min(delay * 2);
        delay
    }
}

impl Iterator for Backoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        Some(self.next_delay())
    }
}
