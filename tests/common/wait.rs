//! Polling helpers, which tests use instead of fixed sleeps.

use std::thread;
use std::time::Duration;

use kinfold_base::clock::{Clock, SystemClock};

/// Timeout for every wait in a test. Far longer than a busy machine needs, so a timeout means that
/// the condition never holds.
pub const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `check` succeeds, and returns the result. On timeout, panics with the last error
/// from `check`.
#[track_caller]
pub fn eventually<T>(description: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let clock = SystemClock::new();
    loop {
        let reason = match check() {
            Ok(value) => return value,
            Err(reason) => reason,
        };
        assert!(
            clock.now().monotonic_ms < TIMEOUT.as_millis() as u64,
            "timed out after {TIMEOUT:?}: {description}; last: {reason}"
        );
        thread::sleep(POLL_INTERVAL);
    }
}

/// Polls until `check` returns true.
#[track_caller]
pub fn wait_until(description: &str, mut check: impl FnMut() -> bool) {
    eventually(description, || check().then_some(()).ok_or("not yet".to_owned()));
}
