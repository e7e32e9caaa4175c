//! Suppresses duplicate log messages caused by connection retries.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::clock::Stopwatch;

/// Minimum interval between identical log messages.
const AGAIN_NS: u64 = 60_000_000_000;

/// Maximum number of distinct messages tracked. Further messages are logged without throttling.
const MAX_LINES: usize = 256;

/// Maps each message logged in the last minute to the time at which it was logged.
#[derive(Debug, Default)]
pub(super) struct Repeated(Mutex<BTreeMap<String, Stopwatch>>);

impl Repeated {
    /// Returns true, and records `text`, if it has not been logged in the last minute.
    pub fn is_due(&self, text: &str) -> bool {
        let mut said = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        said.retain(|_, at| at.elapsed_ns() < AGAIN_NS);
        if said.contains_key(text) {
            return false;
        }
        if said.len() < MAX_LINES {
            said.insert(text.to_owned(), Stopwatch::start());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_is_said_once() {
        let lines = Repeated::default();
        assert!(lines.is_due("a") && !lines.is_due("a"));
        assert!(lines.is_due("b") && !lines.is_due("a"));
    }
}
