//! Clock readings that the runtime passes to state machines.

/// The current time on the wall clock and the monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Microseconds since the Unix epoch; may jump in either direction.
    pub wall_us: u64,
    /// Milliseconds since an arbitrary point in this process's lifetime.
    pub monotonic_ms: u64,
}

/// Gap between state machine steps that indicates a process pause. Steps normally run every 10 ms,
/// or a few hundred under load. Requests received before a pause may have timed out at the client.
pub const PAUSE_THRESHOLD_MS: u64 = 1_000;

impl Now {
    /// Returns whether the process was paused since the step at `last`.
    pub fn was_paused_since(&self, last: Now) -> bool {
        self.monotonic_ms >= last.monotonic_ms + PAUSE_THRESHOLD_MS
    }
}
