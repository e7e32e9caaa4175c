//! Makes runs of clusters repeatable.
//!
//! Guarantees: on a new [`paused_runtime`] and after [`enter_simulation`], a run depends only on its
//! seeds, and not on the host's speed, entropy or cores.

use kinfold_base::simulated::{Entered, Environment};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

/// Keeps the entropy from repeating the numbers that a cluster draws from the same seed.
const ENTROPY_SALT: u64 = 0x9e37_79b9_7f4a_7c15;

/// Creates a single-threaded runtime in virtual time.
///
/// A seed that must replay alone needs its own runtime, because the order in which Tokio fires
/// simultaneous timers depends on the runtime's age.
pub fn paused_runtime() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().expect("it needs no I/O")
}

/// Makes this thread's stopwatches follow Tokio's clock, seeds its entropy, and keeps blocking work
/// on it, until the result is dropped. Must be called in a runtime whose clock is paused.
pub fn enter_simulation(seed: u64) -> Entered {
    let started_at = Instant::now();
    Environment::new(seed ^ ENTROPY_SALT, move || started_at.elapsed()).enter()
}
