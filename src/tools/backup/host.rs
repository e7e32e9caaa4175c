//! The threads and the wall clock of a backup or restore, which a simulation can replace.
//!
//! Backups and restores start threads only here, and wait only in [`ClusterClient::block_on`]. A
//! [`Scheduler`] can therefore run their threads one at a time, in a reproducible order.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use kinfold_base::clock::{Clock, SystemClock};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::cluster_client::ClusterClient;

/// Decides when one thread of a simulated tool runs.
pub trait Scheduler: Send + Sync {
    /// Registers a thread that the caller is about to start, and returns that thread's scheduler.
    fn add_thread(&self) -> Arc<dyn Scheduler>;
    /// Waits for the thread's first turn, and runs its body.
    fn run(&self, body: Box<dyn FnOnce() + '_>);
    /// Lets the simulation proceed until `future` has completed.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);
}

tokio::task_local! {
    static SCHEDULER: Arc<dyn Scheduler>;
}

/// Runs `body` as the thread that `scheduler` controls.
pub fn run_scheduled<T>(scheduler: Arc<dyn Scheduler>, body: impl FnOnce() -> T) -> T {
    let mut output = None;
    scheduler.run(Box::new(|| output = Some(SCHEDULER.sync_scope(scheduler.clone(), body))));
    output.expect("the scheduler runs the body")
}

/// Blocks until `future` has completed.
pub(crate) fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let Ok(scheduler) = SCHEDULER.try_with(Arc::clone) else { return runtime.block_on(future) };
    let mut output = None;
    scheduler.block_on(pin!(async { output = Some(future.await) }));
    output.expect("the future has completed")
}

/// Makes the body of a new thread part of the caller's simulation, if there is one.
fn inherit<T>(body: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let scheduler = SCHEDULER.try_with(|scheduler| scheduler.add_thread()).ok();
    move || match scheduler {
        Some(scheduler) => run_scheduled(scheduler, body),
        None => body(),
    }
}

/// Starts a detached thread.
pub(crate) fn spawn(body: impl FnOnce() + Send + 'static) {
    std::thread::spawn(inherit(body));
}

/// Runs `main`, and meanwhile a clone of `worker` on one thread per client, with the client's index.
/// Returns the results of `main` and of the workers once all have finished.
pub(crate) fn with_workers<T, W: Send>(
    cluster_clients: &[ClusterClient],
    worker: impl FnOnce(usize) -> W + Clone + Send,
    main: impl FnOnce() -> T,
) -> (T, Vec<W>) {
    // The channel closes when the last worker ends. A scheduler would not see a wait in `join`.
    let (running, mut all_finished) = mpsc::channel::<()>(1);
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..cluster_clients.len()).map(move |index| {
            let (worker, running) = (worker.clone(), running.clone());
            scope.spawn(inherit(move || {
                let _running = running;
                worker(index)
            }))
        }));
        let output = catch_unwind(AssertUnwindSafe(main));
        cluster_clients[0].block_on(all_finished.recv());
        let results = threads.into_iter().map(|thread| thread.join()).collect::<Result<_, _>>();
        match (output, results) {
            (Ok(output), Ok(results)) => (output, results),
            (_, Err(panic)) | (Err(panic), _) => resume_unwind(panic),
        }
    })
}

/// Returns the local time in microseconds since the Unix epoch.
pub(crate) fn local_now_us() -> u64 {
    match kinfold_client::simulated::host() {
        Some(host) => host.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64,
        None => SystemClock::new().now().wall_us,
    }
}
