//! Replaces the client's wall clock and entropy in kinfold's own simulations. Not a stable API.

use std::sync::Arc;
use std::time::SystemTime;

/// The simulated machine on which a client runs.
pub trait Host: Send + Sync {
    /// Reads the wall clock.
    fn now(&self) -> SystemTime;
    /// Fills `bytes` from the simulation's seed.
    fn fill_random(&self, bytes: &mut [u8]);
}

tokio::task_local! {
    static HOST: Option<Arc<dyn Host>>;
}

/// Calls `run`, during which all clients on this thread use `host`.
pub fn with_host<T>(host: Arc<dyn Host>, run: impl FnOnce() -> T) -> T {
    HOST.sync_scope(Some(host), run)
}

/// Returns the caller's host, or `None` outside a simulation.
pub fn host() -> Option<Arc<dyn Host>> {
    HOST.try_with(Clone::clone).ok().flatten()
}

/// Makes a new task use the caller's host.
pub(crate) fn inherit<F: Future>(task: F) -> impl Future<Output = F::Output> {
    HOST.scope(host(), task)
}

/// Fills `bytes` from the caller's host, or else from the operating system.
pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), getrandom::Error> {
    let Some(host) = host() else { return getrandom::fill(bytes) };
    host.fill_random(bytes);
    Ok(())
}
