//! The system's clock, which also advances while a machine is frozen, and may be wrong.

use std::time::SystemTime;

use tokio::time::Instant;

use crate::cluster_time::Moment;

pub fn now() -> SystemTime {
    // This reads the clock directly: it only decides how long connections are kept, whether an item
    // is read once more, and whether the cluster's time is known.
    #[allow(clippy::disallowed_methods)]
    SystemTime::now()
}

/// The present moment.
pub fn moment() -> Moment {
    Moment { steady: Instant::now(), wall: now() }
}
