//! Clock readings that the runtime passes to state machines.

/// The current time on the wall clock and the monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Microseconds since the Unix epoch; may jump in either direction.
    pub wall_us: u64,
    /// Milliseconds since an arbitrary point in this process's lifetime.
    pub monotonic_ms: u64,
}

/// Minimum gap between two runs of a state machine that indicates a process pause. The gap is
/// normally 10 ms, or a few hundred ms under load. Requests received before a pause may have timed
/// out at the client.
pub const PAUSE_THRESHOLD_MS: u64 = 1_000;

impl Now {
    /// Returns whether at least [`PAUSE_THRESHOLD_MS`] has passed since the previous clock reading,
    /// which indicates a process pause.
    pub fn was_paused_since(&self, previous_reading: Now) -> bool {
        self.monotonic_ms >= previous_reading.monotonic_ms + PAUSE_THRESHOLD_MS
    }
}
