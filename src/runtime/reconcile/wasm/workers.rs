//! The worker thread pool that executes module requests in a [`Sandbox`], with a fast lane and a
//! slow lane. A request bypasses the threads if its result is cached or it can run inline.
//! Requests for large items have their own queue and threads, so that they delay no small item.
//!
//! Guarantees: every request gets exactly one response, even on shutdown or if host code panics. A
//! full queue rejects immediately. The configured number of threads always serves the fast lane,
//! regardless of slow calls. Requests may complete in any order.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use kinfold_base::clock::{Clock, SystemClock};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};

use super::debug_output::take_debug_output;
use super::inline::InlineLane;
use super::limits::SMALL_INPUT_BYTES;
use super::request::run_with_rule_failure;
use super::result_cache::ResultCache;
use super::sandbox::{Sandbox, SandboxError, thread_fuel_consumed};
use super::scheduler::{JobKey, OverrunDecision, Scheduler};
use super::simulated;
use crate::{ModuleCallback, ModuleRunner, cancellation, single_flight};

/// How a pool treats the calls that exceed their time slice.
struct SlowLane {
    /// Requests that have queued for longer are rejected, because their clients have timed out.
    max_wait_ms: u64,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code))]
    niceness: i32,
}

/// Under contention, these calls get about 1/30 of a core (Linux weight 36 against 1,024), enough that
/// they do not hold locks for long.
const SMALL_SLOW_LANE: SlowLane = SlowLane { max_wait_ms: 10_000, niceness: 15 };
/// Large inputs are slow even for a correct module, so they get a quarter of a core under contention,
/// and wait for as long as the longest request timeout.
const LARGE_SLOW_LANE: SlowLane = SlowLane { max_wait_ms: 60_000, niceness: 5 };

/// A pool of threads that execute module requests from a bounded queue.
pub struct WorkerPool {
    /// Serves requests of up to [`SMALL_INPUT_BYTES`].
    small: Arc<PoolState>,
    large: Arc<PoolState>,
    /// Whether a simulation runs the queued requests, instead of threads.
    is_simulated: bool,
}

struct PoolState {
    sandbox: Arc<Sandbox>,
    queue: Mutex<JobQueue>,
    slow_lane: SlowLane,
    inline_lane: InlineLane,
    /// Shared by both pools.
    results: Arc<ResultCache>,
    work_available: Condvar,
    rejected_count: AtomicU64,
    clock: Arc<dyn Clock>,
    /// Join handles of all worker threads that may still be running.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

struct JobQueue {
    scheduler: Scheduler<Job>,
    is_closed: bool,
}

struct Job {
    key: JobKey,
    request: ModuleRequest,
    callback: ModuleCallback,
    enqueued_at_ms: u64,
}

/// The result of running a request once.
#[derive(Clone)]
pub(super) struct Execution {
    pub reply: ModuleResponse,
    pub fuel: u64,
    /// Whether the module printed anything.
    pub has_output: bool,
}

/// A worker thread's scheduling state for its current request.
struct WorkerState {
    pool_state: Arc<PoolState>,
    /// The module digest and item hash of the request that this thread is running.
    job_key: JobKey,
    /// Whether the thread has been permanently demoted to the slow (low-priority) lane.
    is_low_priority: bool,
    /// Whether a call for the current request has exceeded its time slice.
    exceeded_time_slice: bool,
    /// Whether the module call was aborted because the limit on concurrent long-running calls was
    /// reached.
    slow_lane_was_full: bool,
}

thread_local! {
    static WORKER_STATE: RefCell<Option<WorkerState>> = const { RefCell::new(None) };
}

/// Handles a call on this thread that has exceeded its time slice. Returns false if the call must
/// be aborted.
pub(super) fn on_time_slice_expired() -> bool {
    WORKER_STATE.with_borrow_mut(|worker| match worker {
        // Outside the worker pool (inline calls, merge property tests and dry runs), let the call
        // continue unless it has been cancelled.
        None => !cancellation::is_cancelled(),
        Some(worker) => worker.on_time_slice_expired(),
    })
}

impl WorkerState {
    fn on_time_slice_expired(&mut self) -> bool {
        self.exceeded_time_slice = true;
        if self.pool_state.lock_queue().is_closed {
            return false;
        }
        if self.is_low_priority {
            return true;
        }
        let OverrunDecision::Demote(overflow_jobs) =
            self.pool_state.lock_queue().scheduler.on_time_slice_overrun(self.job_key)
        else {
            self.slow_lane_was_full = true;
            return false;
        };
        for job in overflow_jobs {
            self.pool_state.reject(job.callback);
        }
        if let Err(error) = start_thread(&self.pool_state) {
            tracing::error!(%error, "failed to spawn a replacement worker; aborting the slow call");
            let next_job =
                self.pool_state.lock_queue().scheduler.next_slow_job(self.job_key.0, true);
            debug_assert!(next_job.is_none(), "the module returns to the fast lane");
            return false;
        }
        self.is_low_priority = true;
        self.pool_state.slow_lane.lower_thread_priority();
        tracing::debug!(digest = %self.job_key.0, "module call exceeded its time slice; moved to the slow lane");
        true
    }
}

impl SlowLane {
    /// Permanently lowers this thread's scheduling priority.
    fn lower_thread_priority(&self) {
        // On Linux, `setpriority(2)` on "the calling process" affects only the calling thread.
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::setpriority_process(None, self.niceness) {
            tracing::warn!(%error, "failed to lower the priority of a slow call");
        }
    }
}

impl PoolState {
    fn new(
        sandbox: Arc<Sandbox>,
        slow_lane: SlowLane,
        results: Arc<ResultCache>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        let scheduler = Scheduler::new(sandbox.limits().queue);
        Arc::new(PoolState {
            sandbox,
            queue: Mutex::new(JobQueue { scheduler, is_closed: false }),
            slow_lane,
            inline_lane: InlineLane::new(),
            results,
            work_available: Condvar::new(),
            rejected_count: AtomicU64::new(0),
            clock,
            threads: Mutex::default(),
        })
    }

    fn close(&self) {
        let queued_jobs = {
            let mut queue = self.lock_queue();
            queue.is_closed = true;
            queue.scheduler.drain()
        };
        self.work_available.notify_all();
        for job in queued_jobs {
            (job.callback)(ModuleResponse::Overloaded, 0);
        }
        let current_thread = thread::current().id();
        loop {
            // Join threads until none are left: a long-running call may spawn a replacement worker
            // during shutdown.
            let threads = std::mem::take(&mut *self.lock_threads());
            if threads.is_empty() {
                return;
            }
            for thread in threads {
                // Do not join the current thread: a callback on a worker may be dropping the last
                // reference to the pool.
                if thread.thread().id() != current_thread && thread.join().is_err() {
                    tracing::error!("a module worker thread panicked");
                }
            }
        }
    }

    fn lock_queue(&self) -> MutexGuard<'_, JobQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until a normal-priority request is available. Returns `None` on shutdown.
    fn next_job(&self) -> Option<Job> {
        let mut queue = self.lock_queue();
        loop {
            if queue.is_closed {
                return None;
            }
            if let Some((_, job)) = queue.scheduler.pop() {
                return Some(job);
            }
            queue = self.work_available.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Runs a request on this thread, and updates the module's log and the cache.
    fn execute(&self, key: JobKey, request: &ModuleRequest) -> Execution {
        // Discard what other calls on this thread have printed, such as those of a dry run.
        take_debug_output();
        let fuel_before = thread_fuel_consumed();
        let (reply, rule_failure) = run_with_rule_failure(&self.sandbox, request);
        let fuel = thread_fuel_consumed().wrapping_sub(fuel_before);
        let output = take_debug_output();
        let has_output = !output.is_empty();
        let rule_failure = rule_failure.map(ModuleResponse::from);
        let logged_reply = rule_failure.as_ref().unwrap_or(&reply);
        if (has_output || !matches!(logged_reply, ModuleResponse::Done { .. }))
            && let Some(module) = self.sandbox.get_module(request.digest)
        {
            module.log.record(self.clock.now().wall_us, request, logged_reply, &output);
        }
        let execution = Execution { reply, fuel, has_output };
        self.results.insert(key, request, &execution, self.clock.now().monotonic_ms);
        execution
    }

    /// Serves a request from the cache or runs it inline. Returns `None` if it must be queued.
    fn try_without_worker(&self, key: JobKey, request: &ModuleRequest) -> Option<Execution> {
        if self.lock_queue().is_closed {
            return None;
        }
        let module = self.sandbox.get_module(request.digest)?;
        let run_inline =
            || self.inline_lane.try_run(&module, request, || self.execute(key, request));
        self.results.get(key, request).or_else(run_inline)
    }

    fn reject(&self, callback: ModuleCallback) {
        self.rejected_count.fetch_add(1, Ordering::Relaxed);
        callback(ModuleResponse::Overloaded, 0);
    }
}

/// Spawns a worker thread that serves normal-priority requests.
fn start_thread(pool_state: &Arc<PoolState>) -> Result<(), SandboxError> {
    let mut threads = pool_state.lock_threads();
    threads.retain(|thread| !thread.is_finished());
    let thread_pool_state = pool_state.clone();
    let thread = thread::Builder::new()
        .name("guest".to_owned())
        .spawn(move || worker_loop(&thread_pool_state))
        .map_err(SandboxError::Thread)?;
    threads.push(thread);
    Ok(())
}

/// Runs requests until shutdown or until a long call demotes this thread to low priority. A demoted
/// thread runs the requests queued behind that call and then exits.
fn worker_loop(pool_state: &Arc<PoolState>) {
    while let Some(job) = pool_state.next_job() {
        let digest = job.key.0;
        let mut worker = run_job(pool_state, job, false);
        while worker.is_low_priority {
            let next_job = {
                let mut queue = pool_state.lock_queue();
                if queue.is_closed {
                    return;
                }
                queue.scheduler.next_slow_job(digest, !worker.exceeded_time_slice)
            };
            let now_ms = pool_state.clock.now().monotonic_ms;
            // Wake the workers, because deferred requests may have moved back to the
            // normal-priority queue.
            pool_state.work_available.notify_all();
            match next_job {
                None => return,
                Some((_, job))
                    if now_ms.saturating_sub(job.enqueued_at_ms)
                        > pool_state.slow_lane.max_wait_ms =>
                {
                    pool_state.reject(job.callback);
                    worker.exceeded_time_slice = true;
                }
                Some((_, job)) => worker = run_job(pool_state, job, true),
            }
        }
    }
}

/// Lets the simulation run the next queued request. Its result arrives in a later step, so requests
/// can complete in any order.
fn schedule_simulated_worker(pool_state: Arc<PoolState>) {
    simulated::schedule(Box::new(move || {
        let Some((_, job)) = pool_state.lock_queue().scheduler.pop() else { return };
        let Execution { reply, fuel, .. } = pool_state.execute(job.key, &job.request);
        simulated::schedule(Box::new(move || (job.callback)(reply, fuel)));
    }));
}

/// Runs one request and sends the response, or requeues the request if too many long calls are
/// running. Returns the worker's scheduling state afterwards.
fn run_job(pool_state: &Arc<PoolState>, job: Job, is_low_priority: bool) -> WorkerState {
    WORKER_STATE.set(Some(WorkerState {
        pool_state: pool_state.clone(),
        job_key: job.key,
        is_low_priority,
        exceeded_time_slice: false,
        slow_lane_was_full: false,
    }));
    let Execution { reply, fuel, .. } = pool_state.execute(job.key, &job.request);
    let worker = WORKER_STATE.take().expect("worker state was set above");
    let mut job = Some(job);
    if worker.slow_lane_was_full && reply == ModuleResponse::Overloaded {
        // Requeue the aborted request, to retry it after the module's other long-running calls.
        let mut queue = pool_state.lock_queue();
        job = match job.take() {
            Some(job) if !queue.is_closed => queue.scheduler.requeue(job.key, job).err(),
            job => job,
        };
    }
    if let Some(job) = job {
        (job.callback)(reply, fuel);
    }
    worker
}

impl WorkerPool {
    /// Starts the number of worker threads configured in the sandbox's limits.
    pub fn start(sandbox: Arc<Sandbox>) -> Result<Self, SandboxError> {
        WorkerPool::start_with_clock(sandbox, Arc::new(SystemClock::new()))
    }

    /// Starts a pool that reads the times of queued requests and of log entries from `clock`.
    pub fn start_with_clock(
        sandbox: Arc<Sandbox>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, SandboxError> {
        let is_simulated = kinfold_base::simulated::is_active();
        let worker_count = if is_simulated { 0 } else { sandbox.limits().worker_count() };
        let results = Arc::new(ResultCache::default());
        let workers = WorkerPool {
            small: PoolState::new(sandbox.clone(), SMALL_SLOW_LANE, results.clone(), clock.clone()),
            large: PoolState::new(sandbox, LARGE_SLOW_LANE, results, clock),
            is_simulated,
        };
        for _ in 0..worker_count {
            start_thread(&workers.small)?;
            start_thread(&workers.large)?;
        }
        Ok(workers)
    }

    /// Returns the sandbox that the workers use.
    pub fn sandbox(&self) -> &Arc<Sandbox> {
        &self.small.sandbox
    }

    fn sum(&self, count: impl Fn(&PoolState) -> u64) -> u64 {
        count(&self.small) + count(&self.large)
    }

    /// Returns the number of queued requests.
    #[cfg(test)]
    pub fn queue_depth(&self) -> u64 {
        self.sum(|pool| pool.lock_queue().scheduler.queued_count() as u64)
    }

    /// Returns the number of running calls that have exceeded their time slice.
    pub fn slow_call_count(&self) -> u64 {
        self.sum(|pool| pool.lock_queue().scheduler.slow_call_count() as u64)
    }

    /// Returns the number of requests rejected because of overload.
    pub fn rejected_count(&self) -> u64 {
        self.sum(|pool| pool.rejected_count.load(Ordering::Relaxed))
    }

    /// Shuts the pool down: rejects queued requests, aborts slow calls, lets fast calls finish and
    /// joins the threads. Later requests get `Overloaded`.
    pub fn close(&self) {
        self.small.close();
        self.large.close();
    }
}

impl ModuleRunner for WorkerPool {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        let pool =
            if request.input_bytes() > SMALL_INPUT_BYTES { &self.large } else { &self.small };
        let key = (request.digest, single_flight::hash_item(&request));
        if let Some(execution) = pool.try_without_worker(key, &request) {
            return callback(execution.reply, execution.fuel);
        }
        let mut queue = pool.lock_queue();
        let job = Job { key, request, callback, enqueued_at_ms: pool.clock.now().monotonic_ms };
        let rejected_job =
            if queue.is_closed { Some(job) } else { queue.scheduler.push(key, job).err() };
        drop(queue);
        match rejected_job {
            Some(job) => pool.reject(job.callback),
            None if self.is_simulated => schedule_simulated_worker(pool.clone()),
            None => pool.work_available.notify_one(),
        }
    }
}

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.close();
    }
}
