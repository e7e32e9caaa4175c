//! The worker thread pool that executes module requests in a [`Sandbox`], with a fast lane and a
//! slow lane. A small request bypasses the threads if its result is cached or it can run inline.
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
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask};

use super::abi::MergeOutcome;
use super::debug_output::take_debug_output;
use super::failure::CallError;
use super::inline::InlineLane;
use super::module::LoadedModule;
use super::output_limits::OutputLimits;
use super::result_cache::ResultCache;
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
    pool_state: Arc<PoolState>,
}

struct PoolState {
    sandbox: Arc<Sandbox>,
    queue: Mutex<JobQueue>,
    inline_lane: InlineLane,
    results: ResultCache,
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
        lower_thread_priority();
        tracing::debug!(digest = %self.job_key.0, "module call exceeded its time slice; moved to the slow lane");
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
        let reply = run_blocking(&self.sandbox, request);
        let fuel = thread_fuel_consumed().wrapping_sub(fuel_before);
        let output = take_debug_output();
        let has_output = !output.is_empty();
        if (has_output || !matches!(reply, ModuleResponse::Done { .. }))
            && let Some(module) = self.sandbox.get_module(request.digest)
        {
            module.log.record(self.clock.now().wall_us, request, &reply, &output);
        }
        let execution = Execution { reply, fuel, has_output };
        self.results.insert(key, request, &execution);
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
                    if now_ms.saturating_sub(job.enqueued_at_ms) > MAX_SLOW_LANE_WAIT_MS =>
                {
                    pool_state.reject(job.callback);
                    worker.exceeded_time_slice = true;
                }
                Some((_, job)) => worker = run_job(pool_state, job, true),
            }
        }
    }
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
        let worker_count = sandbox.limits().worker_count();
        let scheduler = Scheduler::new(sandbox.limits().queue);
        let workers = WorkerPool {
            pool_state: Arc::new(PoolState {
                sandbox,
                queue: Mutex::new(JobQueue { scheduler, is_closed: false }),
                inline_lane: InlineLane::new(),
                results: ResultCache::default(),
                work_available: Condvar::new(),
                rejected_count: AtomicU64::new(0),
                clock: SystemClock::new(),
                threads: Mutex::default(),
            }),
        };
        for _ in 0..worker_count {
            start_thread(&workers.pool_state)?;
        }
        Ok(workers)
    }

    /// Returns the sandbox that the workers use.
    pub fn sandbox(&self) -> &Arc<Sandbox> {
        &self.pool_state.sandbox
    }

    /// Returns the number of queued requests.
    #[cfg(test)]
    pub fn queue_depth(&self) -> u64 {
        self.pool_state.lock_queue().scheduler.queued_count() as u64
    }

    /// Returns the number of running calls that have exceeded their time slice.
    pub fn slow_call_count(&self) -> u64 {
        self.pool_state.lock_queue().scheduler.slow_call_count() as u64
    }

    /// Returns the number of requests rejected because of overload.
    pub fn rejected_count(&self) -> u64 {
        self.pool_state.rejected_count.load(Ordering::Relaxed)
    }

    /// Shuts the pool down: rejects queued requests, aborts slow calls, lets fast calls finish and
    /// joins the threads. Later requests get `Overloaded`.
    pub fn close(&self) {
        let queued_jobs = {
            let mut queue = self.pool_state.lock_queue();
            queue.is_closed = true;
            queue.scheduler.drain()
        };
        self.pool_state.work_available.notify_all();
        for job in queued_jobs {
            (job.callback)(ModuleResponse::Overloaded, 0);
        }
        let current_thread = thread::current().id();
        loop {
            // Join threads until none are left: a long-running call may spawn a replacement worker
            // during shutdown.
            let threads = std::mem::take(&mut *self.pool_state.lock_threads());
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
        let key = (request.digest, single_flight::hash_item(&request));
        if let Some(execution) = self.pool_state.try_without_worker(key, &request) {
            return callback(execution.reply, execution.fuel);
        }
        let mut queue = self.pool_state.lock_queue();
        let job = Job {
            key,
            request,
            callback,
            enqueued_at_ms: self.pool_state.clock.now().monotonic_ms,
        };
        let rejected_job =
            if queue.is_closed { Some(job) } else { queue.scheduler.push(key, job).err() };
        drop(queue);
        match rejected_job {
            Some(job) => self.pool_state.reject(job.callback),
            None => self.pool_state.work_available.notify_one(),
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
    let is_validation = matches!(request.task, ModuleTask::Validate(_));
    let result = catch_unwind(AssertUnwindSafe(|| execute_request(sandbox, &module, request)));
    let reply = match result {
        Ok(Ok(reply)) => reply,
        Ok(Err(CallError::Busy)) => return ModuleResponse::Overloaded,
        Ok(Err(CallError::Rejected(reason))) if is_validation => ModuleResponse::Rejected(reason),
        Ok(Err(rejection @ CallError::Rejected(_))) => {
            ModuleResponse::Rejected(rejection.to_string())
        }
        Ok(Err(CallError::OutputTooLarge { .. })) if !is_validation && has_large_input(request) => {
            let limit_bytes = request.max_output_bytes;
            let message = format!(
                "the item would have more than {limit_bytes} bytes, the table's limit \
                 (max_value_bytes); replace its siblings with a smaller value, or raise the limit"
            );
            match request.operation {
                Some(_) => bad_operation_response(message, false),
                None => ModuleResponse::Rejected(message),
            }
        }
        Ok(Err(failure)) => failure.into(),
        Err(_) => ModuleResponse::Failed(
            "the sandbox itself failed; see this node's log".to_owned(),
            None,
        ),
    };
    if request.is_fallback_module {
        // Skip the statistics for a fallback module version: failing on a state written by another
        // module version is not the fallback's fault.
        return reply;
    }
    module.counters.calls.fetch_add(1, Ordering::Relaxed);
    match &reply {
        ModuleResponse::Failed(reason, _) => {
            module.counters.failures.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(digest = %request.digest, table = %request.table, reason, "module call failed");
        }
        // A validator that rejects a write works as intended.
        ModuleResponse::Rejected(_) if is_validation => {
            module.counters.validator_rejections.fetch_add(1, Ordering::Relaxed);
        }
        ModuleResponse::Rejected(_) => {
            module.counters.failures.fetch_add(1, Ordering::Relaxed);
            module.counters.rejections.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    }
    reply
}

fn bad_operation_response(reason: String, is_malformed: bool) -> ModuleResponse {
    ModuleResponse::BadOperation { reason, is_always_invalid: is_malformed }
}

/// Returns true if the request's input is at least half the output size limit. Oversized output is
/// then attributed to the item's size and not counted as a module failure.
fn has_large_input(request: &ModuleRequest) -> bool {
    let values = request.siblings.iter();
    let values = values.filter_map(|sibling| sibling.version.value.as_ref());
    let operation = request.operation.as_ref();
    let input_bytes: usize = values.map(Bytes::len).sum::<usize>()
        + operation.map_or(0, |operation| operation.body.len());
    input_bytes as u64 >= request.max_output_bytes / 2
}

/// Checks that this module version could have written a data type's state: merging the state alone
/// must return an equal value. Otherwise the state contains data that this module version would
/// lose.
fn check_state_round_trips(
    sandbox: &Sandbox,
    module: &LoadedModule,
    call_context: &CallContext<'_>,
    sibling: &ModuleSibling,
) -> Result<(), CallError> {
    let Some(state) = &sibling.version.value else {
        return Ok(());
    };
    match sandbox.fold(module, call_context, std::slice::from_ref(sibling))? {
        MergeOutcome::Merged(merged_state)
            if merged_state == state[..]
                || sandbox.values_equal(module, &merged_state, state)? =>
        {
            Ok(())
        }
        _ => Err(CallError::Rejected("state written by another module version".to_owned())),
    }
}

/// Makes the module calls that the request's task needs.
fn execute_request(
    sandbox: &Sandbox,
    module: &LoadedModule,
    request: &ModuleRequest,
) -> Result<ModuleResponse, CallError> {
    let limits = OutputLimits::new(request, module.kind());
    let call_context = CallContext::new(&request.table, &request.key, limits.call);
    if let ModuleTask::Validate(write) = &request.task {
        sandbox.validate(module, &call_context, write)?;
        return Ok(ModuleResponse::Done { value: None, view: None });
    }
    if let ModuleTask::Sync(call) = &request.task {
        return match sandbox.sync(module, call, limits.call) {
            Ok(result) => Ok(ModuleResponse::Done { value: Some(result), view: None }),
            Err(CallError::Rejected(reason)) => Ok(bad_operation_response(reason, true)),
            Err(failure) => Err(failure),
        };
    }
    if request.is_fallback_module && module.kind().takes_operations() {
        for sibling in &request.siblings {
            check_state_round_trips(sandbox, module, &call_context, sibling)?;
        }
    }
    let merged_state: Option<Bytes> = match &request.siblings[..] {
        [] => None,
        [only_sibling] if request.task == ModuleTask::CheckValue => {
            sandbox.fold(module, &call_context, std::slice::from_ref(only_sibling))?;
            None
        }
        // A single sibling needs no merge.
        [only_sibling] => only_sibling.version.value.clone(),
        siblings => match sandbox.fold(module, &call_context, siblings)? {
            MergeOutcome::Merged(value) => Some(value.into()),
            MergeOutcome::Deleted => None,
            MergeOutcome::Unresolved => return Ok(ModuleResponse::Unresolved),
        },
    };
    let updates_state = request.operation.is_some() || request.task == ModuleTask::Migrate;
    let mut state = match merged_state.clone() {
        Some(state) if updates_state || request.render => {
            Some(sandbox.migrate(module, &call_context, state)?)
        }
        state => state,
    };
    let mut previous_state = None;
    if let Some(operation) = &request.operation {
        if let Some(reason) = extra_validation::rejection_reason(request.digest, &operation.body) {
            return Ok(bad_operation_response(reason.to_owned(), true));
        }
        match sandbox.apply(module, &call_context, state.as_deref(), operation) {
            Ok(new_state) => previous_state = state.replace(new_state),
            Err(CallError::Rejected(reason)) => {
                // Render the state to distinguish an unreadable state from a rejected operation.
                if let Some(state) = &state {
                    sandbox.render(module, state, limits.call)?;
                }
                // Check whether the rejected operation is malformed, unless it is an edit. Only
                // strict tables use the result, and strict tables do not support edits.
                let validation_error = match operation.edit_base {
                    Some(_) => None,
                    None => sandbox.validate_operation(module, &operation.body)?,
                };
                let is_malformed = validation_error.is_some();
                return Ok(bad_operation_response(
                    validation_error.unwrap_or(reason),
                    is_malformed,
                ));
            }
            Err(failure) => return Err(failure),
        }
    }
    let needs_view =
        |state| request.render || (request.operation.is_some() && limits.needs_view(state));
    // Only a data type's state is rendered; deleted items and plain values have no view.
    let view = match &state {
        Some(state) if needs_view(state) && module.kind().takes_operations() => {
            Some(sandbox.render(module, state, limits.call)?)
        }
        _ => None,
    };
    if request.operation.is_some()
        && let Some(state) = &state
        && !limits.allows(state, view.as_ref().map_or(&[][..], |view| &view.body[..]))
    {
        let shrinks = match (&previous_state, &view) {
            (Some(previous), Some(view)) => {
                view.body.len() < sandbox.render(module, previous, limits.call)?.body.len()
            }
            _ => false,
        };
        if !shrinks {
            return Err(CallError::OutputTooLarge { limit_bytes: request.max_output_bytes });
        }
    }
    let view = view.filter(|_| request.render);
    Ok(ModuleResponse::Done { value: if updates_state { state } else { merged_state }, view })
}
