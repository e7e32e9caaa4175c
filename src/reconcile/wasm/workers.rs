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

use super::abi::Outcome;
use super::failure::Failure;
use super::lanes::{About, Lanes, Overrun};
use super::module::Loaded;
use super::run::{Call, Sandbox, SandboxError, fuel_burnt};
use crate::clock::{Clock, SystemClock};
use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling};
use crate::{Done, Guests, amendments, patience, sharing};

/// Maximum time that a request may queue in the slow lane. After that, its client has timed out, so
/// the request is rejected.
const MAX_WAIT_MS: u64 = 10_000;
/// Niceness of slow-lane threads. Under contention they get about 1/30 of a core (Linux weight 36
/// against 1,024), enough that they do not hold locks for long.
#[cfg(target_os = "linux")]
const SLOW_NICENESS: i32 = 15;

/// A pool of threads that execute module requests from a bounded queue.
pub struct Workers {
    shared: Arc<Shared>,
}

struct Shared {
    sandbox: Arc<Sandbox>,
    queue: Mutex<Queue>,
    wake: Condvar,
    refused: AtomicU64,
    clock: SystemClock,
    /// Join handles of all worker threads that may still be running.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

struct Queue {
    lanes: Lanes<Job>,
    closed: bool,
}

struct Job {
    about: About,
    request: GuestRequest,
    done: Done,
    since_ms: u64,
}

/// A worker thread's scheduling state for its current request.
struct Place {
    shared: Arc<Shared>,
    /// The module and item of the current call.
    about: About,
    /// Whether the thread has been demoted to the slow lane. Demotion is permanent.
    is_slow: bool,
    /// Whether a call for the current request has exceeded its time slice.
    has_overrun: bool,
    /// Whether the call was aborted because the slow lane was full.
    has_no_room: bool,
}

thread_local! {
    static PLACE: RefCell<Option<Place>> = const { RefCell::new(None) };
}

/// Handles a call on this thread that has exceeded its time slice. Returns false if the call must
/// be aborted.
pub(super) fn may_go_on() -> bool {
    PLACE.with_borrow_mut(|place| match place {
        // Not a worker thread: law checks and dry runs continue unless they are cancelled.
        None => !patience::is_over(),
        Some(place) => place.may_go_on(),
    })
}

impl Place {
    fn may_go_on(&mut self) -> bool {
        self.has_overrun = true;
        if self.shared.queue().closed {
            return false;
        }
        if self.is_slow {
            return true;
        }
        let Overrun::GoesOn(excess) = self.shared.queue().lanes.overran(self.about) else {
            self.has_no_room = true;
            return false;
        };
        for job in excess {
            self.shared.refuse(job.done);
        }
        if let Err(error) = start_thread(&self.shared) {
            tracing::error!(%error, "a slow call is cut short: no thread can take its place");
            let none = self.shared.queue().lanes.next_slow(self.about.0, true);
            debug_assert!(none.is_none(), "its module is let back");
            return false;
        }
        self.is_slow = true;
        step_back();
        tracing::debug!(digest = %self.about.0, "a call takes long: its item waits in the slow lane");
        true
    }
}

/// Permanently lowers this thread's scheduling priority.
fn step_back() {
    // On Linux, `setpriority(2)` on "the calling process" affects only the calling thread.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, SLOW_NICENESS) {
        tracing::warn!(%error, "a slow call keeps its priority");
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until a fast-lane request is available. Returns `None` on shutdown.
    fn next(&self) -> Option<Job> {
        let mut queue = self.queue();
        loop {
            if queue.closed {
                return None;
            }
            if let Some((_, job)) = queue.lanes.pop() {
                return Some(job);
            }
            queue = self.wake.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn refuse(&self, done: Done) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        done(GuestReply::Overloaded, 0);
    }
}

/// Spawns a fast-lane worker thread.
fn start_thread(shared: &Arc<Shared>) -> Result<(), SandboxError> {
    let mut threads = shared.threads();
    threads.retain(|thread| !thread.is_finished());
    let mine = shared.clone();
    let thread = thread::Builder::new()
        .name("guest".to_owned())
        .spawn(move || serve(&mine))
        .map_err(SandboxError::Thread)?;
    threads.push(thread);
    Ok(())
}

/// Runs fast-lane requests until shutdown or until this thread is demoted. A demoted thread runs
/// its module's deferred requests and then exits.
fn serve(shared: &Arc<Shared>) {
    while let Some(job) = shared.next() {
        let digest = job.about.0;
        let mut place = run_job(shared, job, false);
        while place.is_slow {
            let next = {
                let mut queue = shared.queue();
                if queue.closed {
                    return;
                }
                queue.lanes.next_slow(digest, !place.has_overrun)
            };
            let now_ms = shared.clock.now().monotonic_ms;
            // Wake the workers, because deferred requests may have returned to the fast lane.
            shared.wake.notify_all();
            match next {
                None => return,
                Some((_, job)) if now_ms.saturating_sub(job.since_ms) > MAX_WAIT_MS => {
                    shared.refuse(job.done);
                    place.has_overrun = true;
                }
                Some((_, job)) => place = run_job(shared, job, true),
            }
        }
    }
}

/// Runs one request and sends its response, or requeues it. Returns the worker's resulting state.
fn run_job(shared: &Arc<Shared>, job: Job, is_slow: bool) -> Place {
    PLACE.set(Some(Place {
        shared: shared.clone(),
        about: job.about,
        is_slow,
        has_overrun: false,
        has_no_room: false,
    }));
    let burnt = fuel_burnt();
    let reply = run(&shared.sandbox, &job.request);
    let fuel = fuel_burnt().wrapping_sub(burnt);
    let place = PLACE.take().expect("nobody else takes it");
    let mut job = Some(job);
    if place.has_no_room && reply == GuestReply::Overloaded {
        // The slow lane was full, so retry the request after the module's other slow calls.
        let mut queue = shared.queue();
        job = match job.take() {
            Some(job) if !queue.closed => queue.lanes.push_again(job.about, job).err(),
            job => job,
        };
    }
    if let Some(job) = job {
        (job.done)(reply, fuel);
    }
    place
}

impl Workers {
    /// Starts the number of worker threads configured in the sandbox's limits.
    pub fn start(sandbox: Arc<Sandbox>) -> Result<Self, SandboxError> {
        let count = sandbox.limits().worker_count();
        let lanes = Lanes::new(sandbox.limits().queue);
        let workers = Workers {
            shared: Arc::new(Shared {
                sandbox,
                queue: Mutex::new(Queue { lanes, closed: false }),
                wake: Condvar::new(),
                refused: AtomicU64::new(0),
                clock: SystemClock::new(),
                threads: Mutex::default(),
            }),
        };
        for _ in 0..count {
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
        self.shared.queue().lanes.waiting() as u64
    }

    /// Returns the number of running calls that have exceeded their time slice.
    pub fn slow_calls(&self) -> u64 {
        self.shared.queue().lanes.slow_calls() as u64
    }

    /// Returns the number of requests rejected because of overload.
    pub fn refused(&self) -> u64 {
        self.shared.refused.load(Ordering::Relaxed)
    }

    /// Shuts the pool down: rejects queued requests, aborts slow calls, lets fast calls finish and
    /// joins the threads. Later requests get `Overloaded`.
    pub fn close(&self) {
        let waiting = {
            let mut queue = self.shared.queue();
            queue.closed = true;
            queue.lanes.drain()
        };
        self.shared.wake.notify_all();
        for job in waiting {
            (job.done)(GuestReply::Overloaded, 0);
        }
        let me = thread::current().id();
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
                if thread.thread().id() != me && thread.join().is_err() {
                    tracing::error!("a thread that ran guests had panicked");
                }
            }
        }
    }
}

impl Guests for Workers {
    fn submit(&self, request: GuestRequest, done: Done) {
        let mut queue = self.shared.queue();
        let about = (request.digest, sharing::item_of(&request));
        let job = Job { about, request, done, since_ms: self.shared.clock.now().monotonic_ms };
        let refused = if queue.closed { Some(job) } else { queue.lanes.push(about, job).err() };
        drop(queue);
        match refused {
            Some(job) => self.shared.refuse(job.done),
            None => self.shared.wake.notify_one(),
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.close();
    }
}

/// Executes a request on the current thread and updates the module's statistics. Can be called
/// without a worker pool.
pub fn run(sandbox: &Sandbox, request: &GuestRequest) -> GuestReply {
    let Some(loaded) = sandbox.loaded(request.digest) else {
        return GuestReply::Missing;
    };
    let answer = catch_unwind(AssertUnwindSafe(|| answer(sandbox, &loaded, request)));
    let reply = match answer {
        Ok(Ok(reply)) => reply,
        Ok(Err(Failure::Busy)) => return GuestReply::Overloaded,
        Ok(Err(refused @ Failure::Refused(_))) => GuestReply::Refused(refused.to_string()),
        Ok(Err(Failure::OutputTooLarge { limit_bytes })) if is_large(request) => {
            let text = format!(
                "the item would have more than {limit_bytes} bytes, the most that its table takes \
                 (max_value_bytes); write a smaller value in the place of its versions, or have the \
                 table take more"
            );
            match request.operation {
                Some(_) => refused(text, false),
                None => GuestReply::Refused(text),
            }
        }
        Ok(Err(failure)) => GuestReply::Failed(failure.to_string()),
        Err(_) => GuestReply::Failed("the sandbox itself failed; see this node's log".to_owned()),
    };
    if request.is_stand_in {
        // Do not count fallback requests: failing on another version's state is not this module's
        // fault.
        return reply;
    }
    loaded.counters.folds.fetch_add(1, Ordering::Relaxed);
    match &reply {
        GuestReply::Failed(reason) => {
            loaded.counters.failures.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(digest = %request.digest, table = %request.table, reason, "a guest failed");
        }
        GuestReply::Refused(_) => {
            loaded.counters.failures.fetch_add(1, Ordering::Relaxed);
            loaded.counters.refusals.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    }
    reply
}

fn refused(why: String, is_wrong: bool) -> GuestReply {
    GuestReply::BadOperation { why, is_wrong }
}

/// Returns true if the input is at least half the output limit, in which case oversized output is
/// not the module's fault.
fn is_large(request: &GuestRequest) -> bool {
    let values = request.siblings.iter();
    let values = values.filter_map(|sibling| sibling.version.value.as_ref());
    let operation = request.operation.as_ref();
    let bytes: usize = values.map(Bytes::len).sum::<usize>()
        + operation.map_or(0, |operation| operation.body.len());
    bytes as u64 >= request.max_output_bytes / 2
}

/// Checks that this module version could have written a state: merging the state alone must return
/// an equal value. Otherwise the state contains data that this version would lose.
fn is_own(
    sandbox: &Sandbox,
    loaded: &Loaded,
    call: &Call<'_>,
    sibling: &GuestSibling,
) -> Result<(), Failure> {
    let Some(state) = &sibling.version.value else {
        return Ok(());
    };
    match sandbox.fold(loaded, call, std::slice::from_ref(sibling))? {
        Outcome::Merged(it) if it == state[..] || sandbox.calls_equal(loaded, &it, state)? => {
            Ok(())
        }
        _ => Err(Failure::Refused("another version left this state".to_owned())),
    }
}

/// Merges the request's siblings, then applies its operation and renders the result if requested.
fn answer(
    sandbox: &Sandbox,
    loaded: &Loaded,
    request: &GuestRequest,
) -> Result<GuestReply, Failure> {
    let call = Call::new(&request.table, &request.key, request.max_output_bytes);
    if request.is_stand_in && loaded.kind().takes_operations() {
        for sibling in &request.siblings {
            is_own(sandbox, loaded, &call, sibling)?;
        }
    }
    let mut state: Option<Bytes> = match &request.siblings[..] {
        [] => None,
        [only] if request.check => {
            sandbox.fold(loaded, &call, std::slice::from_ref(only))?;
            None
        }
        // A single sibling needs no merge.
        [only] => only.version.value.clone(),
        siblings => match sandbox.fold(loaded, &call, siblings)? {
            Outcome::Merged(value) => Some(value.into()),
            Outcome::Deleted => None,
            Outcome::Unresolved => return Ok(GuestReply::Unresolved),
        },
    };
    if let Some(operation) = &request.operation {
        if let Some(reason) = amendments::refusal(request.digest, &operation.body) {
            return Ok(refused(reason.to_owned(), true));
        }
        match sandbox.apply(loaded, &call, state.as_deref(), operation) {
            Ok(changed) => state = Some(changed),
            Err(Failure::Refused(reason)) => {
                // Render the state to distinguish an unreadable state from a rejected operation.
                if let Some(state) = &state {
                    sandbox.render(loaded, state, request.max_output_bytes)?;
                }
                // Skip validation for edits: only strict tables distinguish malformed operations,
                // and they do not support edits.
                let fault = match operation.basis {
                    Some(_) => None,
                    None => sandbox.fault_of(loaded, &operation.body)?,
                };
                let is_wrong = fault.is_some();
                return Ok(refused(fault.unwrap_or(reason), is_wrong));
            }
            Err(failure) => return Err(failure),
        }
    }
    // Only a data type's state is rendered; deleted items and plain values have no view.
    let view = match &state {
        Some(state) if request.render && loaded.kind().takes_operations() => {
            Some(sandbox.render(loaded, state, request.max_output_bytes)?)
        }
        _ => None,
    };
    Ok(GuestReply::Done { value: state, view })
}
