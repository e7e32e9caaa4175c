//! Suppresses duplicate log messages caused by connection retries.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use kinfold_base::clock::Stopwatch;

/// Minimum interval between identical log messages.
const THROTTLE_INTERVAL_NS: u64 = 60_000_000_000;

/// Maximum number of distinct messages tracked. Further messages are logged without throttling.
const MAX_TRACKED_MESSAGES: usize = 256;

/// Maps each message logged in the last minute to the time at which it was logged.
#[derive(Debug, Default)]
pub(super) struct LogThrottle(Mutex<BTreeMap<String, Stopwatch>>);

impl LogThrottle {
    /// Returns true, and records `text`, if it has not been logged in the last minute.
    pub fn should_log(&self, text: &str) -> bool {
        let mut recent_messages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        recent_messages.retain(|_, logged_at| logged_at.elapsed_ns() < THROTTLE_INTERVAL_NS);
        if recent_messages.contains_key(text) {
            return false;
        }
        if recent_messages.len() < MAX_TRACKED_MESSAGES {
            recent_messages.insert(text.to_owned(), Stopwatch::start());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_message_is_logged_once() {
        let throttle = LogThrottle::default();
        assert!(throttle.should_log("a") && !throttle.should_log("a"));
        assert!(throttle.should_log("b") && !throttle.should_log("a"));
    }
}
