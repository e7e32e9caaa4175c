//! The worker thread pool that executes module requests in a [`Sandbox`], with a fast lane and a
//! slow lane.
//!
//! Guarantees: every request gets exactly one response, even on shutdown or if host code panics. A
//! full queue rejects immediately. The configured number of threads always serves the fast lane,
//! regardless of slow calls. Requests may complete in any order.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use kinfold_base::clock::{Clock, SystemClock};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling};

use super::abi::MergeOutcome;
use super::failure::CallError;
use super::module::LoadedModule;
use super::sandbox::{CallContext, Sandbox, SandboxError, thread_fuel_consumed};
use super::scheduler::{JobKey, OverrunDecision, Scheduler};
use crate::{ModuleCallback, ModuleRunner, cancellation, extra_validation, single_flight};

/// Maximum time that a request may queue in the slow (low-priority) lane. Older requests are
/// rejected, because their clients have timed out.
const MAX_SLOW_LANE_WAIT_MS: u64 = 10_000;
/// Niceness of slow-lane threads. Under contention they get about 1/30 of a core (Linux weight 36
/// against 1,024), enough that they do not hold locks for long.
#[cfg(target_os = "linux")]
const SLOW_LANE_NICENESS: i32 = 15;

/// A pool of threads that execute module requests from a bounded queue.
pub struct WorkerPool {
    shared: Arc<PoolState>,
}

struct PoolState {
    sandbox: Arc<Sandbox>,
    queue: Mutex<JobQueue>,
    work_available: Condvar,
    rejected_count: AtomicU64,
    clock: SystemClock,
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

/// A worker thread's scheduling state for its current request.
struct WorkerState {
    shared: Arc<PoolState>,
    /// The module and item of the current call.
    key: JobKey,
    /// Whether the thread has been permanently demoted to the slow (low-priority) lane.
    is_slow: bool,
    /// Whether a call for the current request has exceeded its time slice.
    has_overrun: bool,
    /// Whether the call was aborted because the slow lane was full.
    slow_lane_was_full: bool,
}

thread_local! {
    static WORKER_STATE: RefCell<Option<WorkerState>> = const { RefCell::new(None) };
}

/// Handles a call on this thread that has exceeded its time slice. Returns false if the call must
/// be aborted.
pub(super) fn on_time_slice_expired() -> bool {
    WORKER_STATE.with_borrow_mut(|worker| match worker {
        // Outside the worker pool (merge property tests and dry runs), let the call continue unless
        // it has been cancelled.
        None => !cancellation::is_cancelled(),
        Some(worker) => worker.on_time_slice_expired(),
    })
}

impl WorkerState {
    fn on_time_slice_expired(&mut self) -> bool {
        self.has_overrun = true;
        if self.shared.queue().is_closed {
            return false;
        }
        if self.is_slow {
            return true;
        }
        let OverrunDecision::Demote(overflow_jobs) =
            self.shared.queue().scheduler.on_overrun(self.key)
        else {
            self.slow_lane_was_full = true;
            return false;
        };
        for job in overflow_jobs {
            self.shared.reject(job.callback);
        }
        if let Err(error) = start_thread(&self.shared) {
            tracing::error!(%error, "failed to spawn a replacement worker; aborting the slow call");
            let next_job = self.shared.queue().scheduler.next_slow_job(self.key.0, true);
            debug_assert!(next_job.is_none(), "the module returns to the fast lane");
            return false;
        }
        self.is_slow = true;
        lower_thread_priority();
        tracing::debug!(digest = %self.key.0, "module call exceeded its time slice; moved to the slow lane");
        true
    }
}

/// Permanently lowers this thread's scheduling priority.
fn lower_thread_priority() {
    // On Linux, `setpriority(2)` on "the calling process" affects only the calling thread.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, SLOW_LANE_NICENESS) {
        tracing::warn!(%error, "failed to lower the priority of a slow call");
    }
}

impl PoolState {
    fn queue(&self) -> MutexGuard<'_, JobQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until a fast-lane request is available. Returns `None` on shutdown.
    fn next_job(&self) -> Option<Job> {
        let mut queue = self.queue();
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

    fn reject(&self, callback: ModuleCallback) {
        self.rejected_count.fetch_add(1, Ordering::Relaxed);
        callback(ModuleResponse::Overloaded, 0);
    }
}

/// Spawns a fast-lane worker thread.
fn start_thread(shared: &Arc<PoolState>) -> Result<(), SandboxError> {
    let mut threads = shared.threads();
    threads.retain(|thread| !thread.is_finished());
    let thread_shared = shared.clone();
    let thread = thread::Builder::new()
        .name("guest".to_owned())
        .spawn(move || worker_loop(&thread_shared))
        .map_err(SandboxError::Thread)?;
    threads.push(thread);
    Ok(())
}

/// Runs fast-lane requests until shutdown or until this thread is demoted. A demoted thread runs
/// its module's deferred requests and then exits.
fn worker_loop(shared: &Arc<PoolState>) {
    while let Some(job) = shared.next_job() {
        let digest = job.key.0;
        let mut worker = run_job(shared, job, false);
        while worker.is_slow {
            let next_job = {
                let mut queue = shared.queue();
                if queue.is_closed {
                    return;
                }
                queue.scheduler.next_slow_job(digest, !worker.has_overrun)
            };
            let now_ms = shared.clock.now().monotonic_ms;
            // Wake the workers, because deferred requests may have returned to the fast lane.
            shared.work_available.notify_all();
            match next_job {
                None => return,
                Some((_, job))
                    if now_ms.saturating_sub(job.enqueued_at_ms) > MAX_SLOW_LANE_WAIT_MS =>
                {
                    shared.reject(job.callback);
                    worker.has_overrun = true;
                }
                Some((_, job)) => worker = run_job(shared, job, true),
            }
        }
    }
}

/// Runs one request and sends its response, or requeues it. Returns the worker's resulting state.
fn run_job(shared: &Arc<PoolState>, job: Job, is_slow: bool) -> WorkerState {
    WORKER_STATE.set(Some(WorkerState {
        shared: shared.clone(),
        key: job.key,
        is_slow,
        has_overrun: false,
        slow_lane_was_full: false,
    }));
    let fuel_before = thread_fuel_consumed();
    let reply = run_blocking(&shared.sandbox, &job.request);
    let fuel = thread_fuel_consumed().wrapping_sub(fuel_before);
    let worker = WORKER_STATE.take().expect("worker state was set above");
    let mut job = Some(job);
    if worker.slow_lane_was_full && reply == ModuleResponse::Overloaded {
        // The slow lane was full, so retry the request after the module's other slow calls.
        let mut queue = shared.queue();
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
        let worker_count = sandbox.limits().worker_count();
        let scheduler = Scheduler::new(sandbox.limits().queue);
        let workers = WorkerPool {
            shared: Arc::new(PoolState {
                sandbox,
                queue: Mutex::new(JobQueue { scheduler, is_closed: false }),
                work_available: Condvar::new(),
                rejected_count: AtomicU64::new(0),
                clock: SystemClock::new(),
                threads: Mutex::default(),
            }),
        };
        for _ in 0..worker_count {
            start_thread(&workers.shared)?;
        }
        Ok(workers)
    }

    /// Returns the sandbox that the workers use.
    pub fn sandbox(&self) -> &Arc<Sandbox> {
        &self.shared.sandbox
    }

    /// Returns the number of queued requests.
    #[cfg(test)]
    pub fn queue_depth(&self) -> u64 {
        self.shared.queue().scheduler.queued_count() as u64
    }

    /// Returns the number of running calls that have exceeded their time slice.
    pub fn slow_calls(&self) -> u64 {
        self.shared.queue().scheduler.slow_calls() as u64
    }

    /// Returns the number of requests rejected because of overload.
    pub fn rejected_count(&self) -> u64 {
        self.shared.rejected_count.load(Ordering::Relaxed)
    }

    /// Shuts the pool down: rejects queued requests, aborts slow calls, lets fast calls finish and
    /// joins the threads. Later requests get `Overloaded`.
    pub fn close(&self) {
        let queued_jobs = {
            let mut queue = self.shared.queue();
            queue.is_closed = true;
            queue.scheduler.drain()
        };
        self.shared.work_available.notify_all();
        for job in queued_jobs {
            (job.callback)(ModuleResponse::Overloaded, 0);
        }
        let current_thread = thread::current().id();
        loop {
            // Repeat, because a call that is being demoted concurrently may have spawned another
            // thread.
            let threads = std::mem::take(&mut *self.shared.threads());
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
}

impl ModuleRunner for WorkerPool {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        let mut queue = self.shared.queue();
        let key = (request.digest, single_flight::hash_item(&request));
        let job =
            Job { key, request, callback, enqueued_at_ms: self.shared.clock.now().monotonic_ms };
        let rejected_job =
            if queue.is_closed { Some(job) } else { queue.scheduler.push(key, job).err() };
        drop(queue);
        match rejected_job {
            Some(job) => self.shared.reject(job.callback),
            None => self.shared.work_available.notify_one(),
        }
    }
}

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.close();
    }
}

/// Executes a request on the current thread and updates the module's statistics. Can be called
/// without a worker pool.
pub fn run_blocking(sandbox: &Sandbox, request: &ModuleRequest) -> ModuleResponse {
    let Some(module) = sandbox.get_module(request.digest) else {
        return ModuleResponse::Missing;
    };
    let result = catch_unwind(AssertUnwindSafe(|| execute_request(sandbox, &module, request)));
    let reply = match result {
        Ok(Ok(reply)) => reply,
        Ok(Err(CallError::Busy)) => return ModuleResponse::Overloaded,
        Ok(Err(rejection @ CallError::Rejected(_))) => {
            ModuleResponse::Rejected(rejection.to_string())
        }
        Ok(Err(CallError::OutputTooLarge { limit_bytes })) if has_large_input(request) => {
            let text = format!(
                "the item would have more than {limit_bytes} bytes, the table's limit \
                 (max_value_bytes); replace its siblings with a smaller value, or raise the limit"
            );
            match request.operation {
                Some(_) => bad_operation(text, false),
                None => ModuleResponse::Rejected(text),
            }
        }
        Ok(Err(failure)) => ModuleResponse::Failed(failure.to_string()),
        Err(_) => {
            ModuleResponse::Failed("the sandbox itself failed; see this node's log".to_owned())
        }
    };
    if request.is_substitute {
        // Skip the statistics for a fallback module version: failing on a state written by another
        // module version is not the fallback's fault.
        return reply;
    }
    module.counters.calls.fetch_add(1, Ordering::Relaxed);
    match &reply {
        ModuleResponse::Failed(reason) => {
            module.counters.failures.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(digest = %request.digest, table = %request.table, reason, "module call failed");
        }
        ModuleResponse::Rejected(_) => {
            module.counters.failures.fetch_add(1, Ordering::Relaxed);
            module.counters.rejections.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    }
    reply
}

fn bad_operation(reason: String, is_malformed: bool) -> ModuleResponse {
    ModuleResponse::BadOperation { reason, is_always_invalid: is_malformed }
}

/// Returns true if the input is at least half the output limit, in which case oversized output is
/// not the module's fault.
fn has_large_input(request: &ModuleRequest) -> bool {
    let values = request.siblings.iter();
    let values = values.filter_map(|sibling| sibling.version.value.as_ref());
    let operation = request.operation.as_ref();
    let bytes: usize = values.map(Bytes::len).sum::<usize>()
        + operation.map_or(0, |operation| operation.body.len());
    bytes as u64 >= request.max_output_bytes / 2
}

/// Checks that this module version could have written a data type's state: merging the state alone
/// must return an equal value. Otherwise the state contains data that this module version would
/// lose.
fn check_state_round_trips(
    sandbox: &Sandbox,
    module: &LoadedModule,
    call: &CallContext<'_>,
    sibling: &ModuleSibling,
) -> Result<(), CallError> {
    let Some(state) = &sibling.version.value else {
        return Ok(());
    };
    match sandbox.fold(module, call, std::slice::from_ref(sibling))? {
        MergeOutcome::Merged(merged)
            if merged == state[..] || sandbox.values_equal(module, &merged, state)? =>
        {
            Ok(())
        }
        _ => Err(CallError::Rejected("state written by another module version".to_owned())),
    }
}

/// Merges the request's siblings, then applies its operation and renders the result if requested.
fn execute_request(
    sandbox: &Sandbox,
    module: &LoadedModule,
    request: &ModuleRequest,
) -> Result<ModuleResponse, CallError> {
    let call = CallContext::new(&request.table, &request.key, request.max_output_bytes);
    if request.is_substitute && module.kind().takes_operations() {
        for sibling in &request.siblings {
            check_state_round_trips(sandbox, module, &call, sibling)?;
        }
    }
    let mut state: Option<Bytes> = match &request.siblings[..] {
        [] => None,
        [only_sibling] if request.validate_only => {
            sandbox.fold(module, &call, std::slice::from_ref(only_sibling))?;
            None
        }
        // A single sibling needs no merge.
        [only_sibling] => only_sibling.version.value.clone(),
        siblings => match sandbox.fold(module, &call, siblings)? {
            MergeOutcome::Merged(value) => Some(value.into()),
            MergeOutcome::Deleted => None,
            MergeOutcome::Unresolved => return Ok(ModuleResponse::Unresolved),
        },
    };
    if let Some(operation) = &request.operation {
        if let Some(reason) = extra_validation::rejection_reason(request.digest, &operation.body) {
            return Ok(bad_operation(reason.to_owned(), true));
        }
        match sandbox.apply(module, &call, state.as_deref(), operation) {
            Ok(new_state) => state = Some(new_state),
            Err(CallError::Rejected(reason)) => {
                // Render the state to distinguish an unreadable state from a rejected operation.
                if let Some(state) = &state {
                    sandbox.render(module, state, request.max_output_bytes)?;
                }
                // Skip validation for edits: only strict tables distinguish malformed operations,
                // and they do not support edits.
                let validation_error = match operation.edit_base {
                    Some(_) => None,
                    None => sandbox.validate_operation(module, &operation.body)?,
                };
                let is_malformed = validation_error.is_some();
                return Ok(bad_operation(validation_error.unwrap_or(reason), is_malformed));
            }
            Err(failure) => return Err(failure),
        }
    }
    // Only a data type's state is rendered; deleted items and plain values have no view.
    let view = match &state {
        Some(state) if request.render && module.kind().takes_operations() => {
            Some(sandbox.render(module, state, request.max_output_bytes)?)
        }
        _ => None,
    };
    Ok(ModuleResponse::Done { value: state, view })
}
