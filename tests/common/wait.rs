//! Waiting for a condition, which tests do instead of sleeping for a fixed time.

use std::thread;
use std::time::Duration;

use kinfold::clock::{Clock, SystemClock};

/// How long a test waits for anything. It is many times what a busy machine needs, so that only a
/// condition that never holds runs into it.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// The pause between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);

/// Polls until `check` succeeds, and returns its result. Panics with its last error on timeout.
#[track_caller]
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let clock = SystemClock::new();
    loop {
        let reason = match check() {
            Ok(found) => return found,
            Err(reason) => reason,
        };
        assert!(
            clock.now().monotonic_ms < TIMEOUT.as_millis() as u64,
            "not within {TIMEOUT:?}: {what}; last: {reason}"
        );
        thread::sleep(POLL);
    }
}

/// Polls until `check` returns true.
#[track_caller]
pub fn until(what: &str, mut check: impl FnMut() -> bool) {
    eventually(what, || check().then_some(()).ok_or("not yet".to_owned()));
}
