//! Throttles log messages that many requests can trigger.

use std::sync::atomic::{AtomicU64, Ordering};

/// Minimum interval between messages, for example about overload. Logging every rejection would
/// cost more than the rejection itself.
const TELL_EVERY_MS: u64 = 1_000;

/// Allows one log message per interval and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct Seldom {
    /// The monotonic time of the last allowed message.
    told_ms: AtomicU64,
    kept_out: AtomicU64,
}

impl Seldom {
    /// Returns `None` if the message should be suppressed, or else the number of messages
    /// suppressed since the last one.
    pub fn due(&self, now_ms: u64) -> Option<u64> {
        let told_ms = self.told_ms.load(Ordering::Relaxed);
        let is_due = told_ms == 0 || now_ms.saturating_sub(told_ms) >= TELL_EVERY_MS;
        // If several threads race, only the one whose compare-and-swap succeeds logs.
        let is_due = is_due
            && self
                .told_ms
                .compare_exchange(told_ms, now_ms.max(1), Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        if is_due {
            return Some(self.kept_out.swap(0, Ordering::Relaxed));
        }
        self.kept_out.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_is_due_at_a_time_and_the_others_are_counted() {
        let lines = Seldom::default();
        assert_eq!([lines.due(5), lines.due(5)], [Some(0), None]);
        assert_eq!(lines.due(4 + TELL_EVERY_MS), None);
        let next_ms = 5 + TELL_EVERY_MS;
        assert_eq!([lines.due(next_ms), lines.due(next_ms)], [Some(2), None]);
        assert_eq!(lines.due(next_ms + TELL_EVERY_MS), Some(1));
    }
}
