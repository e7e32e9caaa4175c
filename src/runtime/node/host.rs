//! The threads and cores of the machine on which a node runs.
//!
//! Guarantees: in a [simulation](simulated), no work leaves the simulation's thread, and nothing
//! depends on the real number of cores. A [`Scheduler`] decides how long that work takes.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;

use kinfold_base::simulated;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

/// The cores of a simulated machine: few, so that a small load reaches the limits derived from them.
const SIMULATED_CORES: usize = 2;

/// Why a simulated thread lets others run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DelayCause {
    /// Work is handed to or from a blocking thread.
    Blocking,
    /// A module is being compiled.
    Compilation,
    /// The operating system can suspend a serving thread here.
    Preemption,
}

/// Completes when a simulated thread continues.
pub type Delay = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Stands in for the operating system's scheduler in a simulation.
pub trait Scheduler {
    /// Decides whether a starting node has several serving threads.
    fn is_multi_threaded(&self) -> bool;
    /// Draws a delay. Returns `None` if the thread continues at once.
    fn delay(&self, cause: DelayCause) -> Option<Delay>;
}

thread_local! {
    static SCHEDULER: RefCell<Option<Rc<dyn Scheduler>>> = const { RefCell::new(None) };
}

/// Sets the scheduler of this thread's simulation. Without one, nothing is delayed.
pub fn set_scheduler(scheduler: Option<Rc<dyn Scheduler>>) {
    SCHEDULER.set(scheduler);
}

/// Draws a delay from the scheduler, if there is one.
pub(crate) fn draw_delay(cause: DelayCause) -> Option<Delay> {
    SCHEDULER.with_borrow(|scheduler| scheduler.as_ref()?.delay(cause))
}

/// Waits for as long as the scheduler decides, if there is one.
pub(crate) async fn delay(cause: DelayCause) {
    if let Some(delay) = draw_delay(cause) {
        delay.await;
    }
}

/// Returns whether a starting node has several serving threads.
pub(crate) fn is_multi_threaded() -> bool {
    SCHEDULER.with_borrow(|scheduler| match scheduler {
        Some(scheduler) => scheduler.is_multi_threaded(),
        None => Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread,
    })
}

/// Runs `work` on a blocking thread of `runtime`.
///
/// A simulation runs it as an ordinary task, so `work` must not wait for another task.
pub fn spawn_blocking<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn(runtime, DelayCause::Blocking, work)
}

/// Like [`spawn_blocking`], for work that compiles modules and so can take seconds.
pub fn spawn_compilation<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn(runtime, DelayCause::Compilation, work)
}

fn spawn<T: Send + 'static>(
    runtime: &Handle,
    cause: DelayCause,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if !simulated::is_active() {
        return runtime.spawn_blocking(work);
    }
    // The caller may hold a lock that `work` needs, so it cannot be called right here.
    runtime.spawn(async move {
        delay(cause).await;
        let result = work();
        delay(DelayCause::Blocking).await;
        result
    })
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
