//! Access to the wall clock, which may be wrong but keeps advancing while the machine is suspended.

use std::time::SystemTime;

use tokio::time::Instant;

use crate::cluster_time::ClockReading;
use crate::simulated;

pub fn now() -> SystemTime {
    // Reading the clock directly is safe here: it only affects idle timeouts and clock
    // jump detection.
    #[allow(clippy::disallowed_methods)]
    simulated::host().map_or_else(SystemTime::now, |host| host.now())
}

/// Reads the monotonic clock and the wall clock.
pub fn read_clocks() -> ClockReading {
    ClockReading { monotonic: Instant::now(), wall: now() }
}
