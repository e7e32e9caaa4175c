//! Throttles log messages that many requests can trigger.

use std::sync::atomic::{AtomicU64, Ordering};

/// Minimum interval between messages, for example about overload. Logging every rejection would
/// cost more than the rejection itself.
const LOG_INTERVAL_MS: u64 = 1_000;

/// Allows one log message per interval and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct LogThrottle {
    /// The monotonic time of the last allowed message.
    last_logged_ms: AtomicU64,
    suppressed_count: AtomicU64,
}

impl LogThrottle {
    /// Returns `None` if the message should be suppressed, or else the number of messages
    /// suppressed since the last one.
    pub fn should_log(&self, now_ms: u64) -> Option<u64> {
        let last_logged_ms = self.last_logged_ms.load(Ordering::Relaxed);
        let is_due =
            last_logged_ms == 0 || now_ms.saturating_sub(last_logged_ms) >= LOG_INTERVAL_MS;
        // If several threads race, only the one whose compare-and-swap succeeds logs.
        let is_due = is_due
            && self
                .last_logged_ms
                .compare_exchange(
                    last_logged_ms,
                    now_ms.max(1),
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                )
                .is_ok();
        if is_due {
            return Some(self.suppressed_count.swap(0, Ordering::Relaxed));
        }
        self.suppressed_count.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_interval_and_counts_suppressed() {
        let throttle = LogThrottle::default();
        assert_eq!([throttle.should_log(5), throttle.should_log(5)], [Some(0), None]);
        assert_eq!(throttle.should_log(4 + LOG_INTERVAL_MS), None);
        let next_ms = 5 + LOG_INTERVAL_MS;
        assert_eq!([throttle.should_log(next_ms), throttle.should_log(next_ms)], [Some(2), None]);
        assert_eq!(throttle.should_log(next_ms + LOG_INTERVAL_MS), Some(1));
    }
}
