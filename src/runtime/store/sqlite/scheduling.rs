//! Starts the store's threads, and lets them wait for each other.
//!
//! The body of each thread is an `async` function, and the code between two of its `await`s is a
//! *step*. In a server, each body has an OS thread and waits on condition variables, so it is never
//! suspended and needs no executor. A simulation instead installs a [`Scheduler`], which runs the
//! steps of all bodies on one OS thread, in an order of its choice.
//!
//! The store must not start a thread or wait in any other way.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{future, io, mem, ptr, thread};

use kinfold_base::clock::Stopwatch;

/// The body of a simulated thread. Each poll runs one step.
pub type ThreadBody = Pin<Box<dyn Future<Output = ()>>>;

/// Identifies something that threads wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Signal(usize);

/// Runs the store's threads in a simulation.
pub trait Scheduler {
    /// Adds a runnable thread.
    fn spawn(&self, body: ThreadBody);

    /// Makes the calling thread wait after its current step, until `signal` or the timeout.
    fn wait(&self, signal: Signal, timeout: Option<Duration>);

    /// Wakes up to `count` of the threads that wait for `signal`.
    fn notify(&self, signal: Signal, count: usize);

    /// Runs steps of other threads, at least until the calling thread is runnable.
    fn run_others(&self);
}

thread_local! {
    static SCHEDULER: RefCell<Option<Rc<dyn Scheduler>>> = const { RefCell::new(None) };
}

/// Sets the scheduler of the stores that this OS thread uses, and returns the previous one.
pub fn set_scheduler(scheduler: Option<Rc<dyn Scheduler>>) -> Option<Rc<dyn Scheduler>> {
    SCHEDULER.replace(scheduler)
}

fn scheduler() -> Option<Rc<dyn Scheduler>> {
    // A store may be dropped by the destructor of another thread-local value.
    SCHEDULER.try_with(|scheduler| scheduler.borrow().clone()).ok().flatten()
}

/// Marks a point at which other threads may run. The caller must hold no lock.
pub(super) async fn end_step() {
    let mut should_suspend = scheduler().is_some();
    future::poll_fn(
        |_| if mem::take(&mut should_suspend) { Poll::Pending } else { Poll::Ready(()) },
    )
    .await
}

/// Pauses the calling thread.
pub(super) async fn sleep(duration: Duration) {
    drop(Monitor::new(()).lock_when(Some(duration), |()| false).await);
}

/// Runs `future` to completion. In a simulation, other threads meanwhile run on the caller's stack,
/// so a thread must not block on one that may itself be in this function.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => return output,
            Poll::Pending => {
                scheduler().expect("only simulated threads are suspended").run_others()
            }
        }
    }
}

/// A value behind a lock, with a way to wait for its changes.
#[derive(Default)]
pub(super) struct Monitor<T> {
    value: Mutex<T>,
    changed: Condvar,
    /// Changes only under the lock. If it is zero, a notification skips its system call.
    waiter_count: AtomicUsize,
}

impl<T> Monitor<T> {
    pub fn new(value: T) -> Self {
        Monitor { value: Mutex::new(value), changed: Condvar::new(), waiter_count: 0.into() }
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the value once it satisfies `condition`, or once the timeout has passed.
    pub async fn lock_when(
        &self,
        timeout: Option<Duration>,
        condition: impl Fn(&T) -> bool,
    ) -> MutexGuard<'_, T> {
        let Some(scheduler) = scheduler() else {
            return self.block_until(timeout, condition);
        };
        let stopwatch = Stopwatch::start();
        let remaining = || timeout.map(|timeout| timeout.saturating_sub(stopwatch.elapsed()));
        while !condition(&self.lock()) && remaining() != Some(Duration::ZERO) {
            self.waiter_count.fetch_add(1, Ordering::Relaxed);
            scheduler.wait(self.signal(), remaining());
            end_step().await;
            self.waiter_count.fetch_sub(1, Ordering::Relaxed);
        }
        self.lock()
    }

    fn block_until(
        &self,
        timeout: Option<Duration>,
        condition: impl Fn(&T) -> bool,
    ) -> MutexGuard<'_, T> {
        let value = self.lock();
        if condition(&value) {
            return value;
        }
        let must_wait = |value: &mut T| !condition(value);
        self.waiter_count.fetch_add(1, Ordering::Relaxed);
        let value = match timeout {
            None => {
                self.changed.wait_while(value, must_wait).unwrap_or_else(PoisonError::into_inner)
            }
            Some(timeout) => {
                let result = self.changed.wait_timeout_while(value, timeout, must_wait);
                result.unwrap_or_else(PoisonError::into_inner).0
            }
        };
        self.waiter_count.fetch_sub(1, Ordering::Relaxed);
        value
    }

    /// Returns the number of threads that wait in [`Monitor::lock_when`].
    pub fn waiter_count(&self) -> usize {
        self.waiter_count.load(Ordering::Relaxed)
    }

    /// Wakes one waiting thread. Call it after changing the value.
    pub fn notify_one(&self) {
        if self.waiter_count() > 0 {
            match scheduler() {
                Some(scheduler) => scheduler.notify(self.signal(), 1),
                None => self.changed.notify_one(),
            }
        }
    }

    /// Wakes all waiting threads. Call it after changing the value.
    pub fn notify_all(&self) {
        match scheduler() {
            Some(scheduler) => scheduler.notify(self.signal(), usize::MAX),
            None => self.changed.notify_all(),
        }
    }

    fn signal(&self) -> Signal {
        Signal(ptr::from_ref(self).addr())
    }
}

/// The value of a [`oneshot`] channel, and whether its sender was dropped.
type Slot<T> = Monitor<(Option<T>, bool)>;

/// The sending half of a [`oneshot`] channel.
pub(crate) struct Sender<T>(Arc<Slot<T>>);

/// The receiving half of a [`oneshot`] channel.
pub(crate) struct Receiver<T>(Arc<Slot<T>>);

/// Creates a channel for one value.
pub(crate) fn oneshot<T>() -> (Sender<T>, Receiver<T>) {
    let slot = Arc::new(Slot::default());
    (Sender(slot.clone()), Receiver(slot))
}

impl<T> Sender<T> {
    pub fn send(self, value: T) {
        self.0.lock().0 = Some(value);
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.lock().1 = true;
        self.0.notify_one();
    }
}

impl<T> Receiver<T> {
    /// Waits for the value. Returns `None` if the sender was dropped unused.
    pub async fn receive(self) -> Option<T> {
        self.0.lock_when(None, |(_, is_closed)| *is_closed).await.0.take()
    }
}

/// A running thread that returns a `T`.
pub(super) struct Thread<T> {
    /// `None` in a simulation.
    os_thread: Option<thread::JoinHandle<()>>,
    result: Receiver<T>,
}

impl<T: Send + 'static> Thread<T> {
    /// Starts a thread. In a server, its panic stops the process.
    pub fn spawn<F: Future<Output = T>>(
        name: String,
        body: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, result) = oneshot();
        let run = async move || sender.send(body().await);
        if let Some(scheduler) = scheduler() {
            scheduler.spawn(Box::pin(run()));
            return Ok(Thread { os_thread: None, result });
        }
        let handle = thread::Builder::new().name(name).spawn(|| {
            let _panic_guard = ExitOnPanic;
            block_on(run());
        })?;
        Ok(Thread { os_thread: Some(handle), result })
    }

    /// Returns whether this is the calling thread, which cannot be joined.
    pub fn is_current(&self) -> bool {
        self.os_thread.as_ref().is_some_and(|handle| handle.thread().id() == thread::current().id())
    }

    /// Blocks until the thread has ended. Returns `None` if it panicked or was killed.
    pub fn join(self) -> Option<T> {
        // A panic drops the sender before it stops the process.
        if let Some(handle) = self.os_thread {
            handle.join().ok()?;
        }
        block_on(self.result.receive())
    }
}

/// Stops the process if a store thread panics. Otherwise the node would stay in the cluster without
/// a working store.
struct ExitOnPanic;

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        /// `EX_SOFTWARE` of `sysexits.h`, as after a panic in the state machine.
        const EXIT_INTERNAL_ERROR: i32 = 70;
        if thread::panicking() {
            kinfold_base::logging::print_to_stderr(
                "kinfold: a store thread panicked (see the previous message), so the node stops; \
                 acknowledged writes are not affected. Restart the node, and please report this \
                 bug with the log",
            );
            std::process::exit(EXIT_INTERNAL_ERROR);
        }
    }
}
