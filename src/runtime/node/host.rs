//! The threads and cores of the machine on which a node runs.
//!
//! Guarantees: in a [simulation](simulated), no work leaves the simulation's thread, and nothing
//! depends on the real number of cores.

use kinfold_base::simulated;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The cores of a simulated machine: few, so that a small load reaches the limits derived from them.
const SIMULATED_CORES: usize = 2;

/// Runs `work` on a blocking thread of `runtime`.
///
/// A simulation runs it as an ordinary task, so `work` must not wait for another task.
pub fn spawn_blocking<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if simulated::is_active() {
        // The caller may hold a lock that `work` needs, so it cannot be called right here.
        runtime.spawn(async move { work() })
    } else {
        runtime.spawn_blocking(work)
    }
}

/// Returns the number of cores from which concurrency limits are derived.
pub fn available_cores() -> usize {
    if simulated::is_active() {
        return SIMULATED_CORES;
    }
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn work_stays_on_the_thread_only_in_a_simulation() {
        let worker = || spawn_blocking(&Handle::current(), || thread::current().id());
        assert_ne!(worker().await.unwrap(), thread::current().id());
        let _entered = simulated::Environment::new(0, Duration::default).enter();
        assert_eq!(worker().await.unwrap(), thread::current().id());
    }
}
