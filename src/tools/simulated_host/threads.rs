//! Runs the threads of a store on the calling thread, in virtual time and in a seeded order.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::mpsc;
use std::task::{Context, Waker};
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use kinfold_base::simulated::{self, Environment};
use kinfold_protocol::effect::{StoreRequest, StoreResult};
use kinfold_store::Store;
use kinfold_store::sqlite::scheduling::{Scheduler, Signal, ThreadBody, set_scheduler};

/// Number of steps after which a blocking call counts as a livelock. The longest take hundreds.
const MAX_BLOCKED_STEPS: usize = 1_000_000;

/// What a thread waits for.
#[derive(Clone, Copy)]
struct Wait {
    signal: Signal,
    deadline: Option<Duration>,
}

#[derive(Default)]
struct Thread {
    /// `None` during a step, and for the simulator's own thread.
    body: RefCell<Option<ThreadBody>>,
    wait: Cell<Option<Wait>>,
    /// The relative chance of being chosen. Unequal weights let one thread fall far behind.
    weight: u64,
}

impl Thread {
    fn time_until_runnable(&self, now: Duration) -> Option<Duration> {
        self.wait.get().map_or(Some(now), |wait| wait.deadline).map(|at| at.saturating_sub(now))
    }
}

struct Threads {
    now: Rc<Cell<Duration>>,
    rng: RefCell<SeededRng>,
    all: RefCell<Vec<Rc<Thread>>>,
    current: RefCell<Rc<Thread>>,
    is_killed: Cell<bool>,
}

impl Threads {
    fn random_below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().next_u64() % bound
    }

    /// Returns the time until a thread can take a step. A killed thread takes its last one at once.
    fn time_until_step(&self, thread: &Thread) -> Option<Duration> {
        thread.body.borrow().as_ref()?;
        // A store that a panic drops must not run any further.
        if self.is_killed.get() || std::thread::panicking() {
            return Some(Duration::ZERO);
        }
        thread.time_until_runnable(self.now.get())
    }

    fn next_timeout(&self) -> Option<Duration> {
        self.all.borrow().iter().filter_map(|thread| self.time_until_step(thread)).min()
    }

    fn choose(&self) -> Option<Rc<Thread>> {
        let (mut chosen, mut total_weight) = (None, 0);
        for thread in &*self.all.borrow() {
            if self.time_until_step(thread) == Some(Duration::ZERO) {
                total_weight += thread.weight;
                if chosen.is_none() || self.random_below(total_weight) < thread.weight {
                    chosen = Some(thread.clone());
                }
            }
        }
        chosen
    }

    fn step(&self) -> bool {
        let Some(thread) = self.choose() else {
            return false;
        };
        let mut body = thread.body.take().expect("the chosen thread is suspended");
        thread.wait.set(None);
        let caller = self.current.replace(thread.clone());
        if self.is_killed.get()
            || std::thread::panicking()
            || body.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        {
            drop(body);
            self.all.borrow_mut().retain(|other| !Rc::ptr_eq(other, &thread));
        } else {
            thread.body.replace(Some(body));
        }
        self.current.replace(caller);
        true
    }

    /// Runs steps, and skips the time in which all threads wait, until `poll` returns a value.
    fn run_until<T>(&self, mut poll: impl FnMut() -> Option<T>) -> T {
        for _ in 0..MAX_BLOCKED_STEPS {
            if let Some(value) = poll() {
                return value;
            }
            if !self.step() {
                let timeout =
                    self.next_timeout().expect("deadlock: all of the store's threads wait");
                self.now.set(self.now.get() + timeout);
            }
        }
        panic!("livelock: a call into the store does not return");
    }
}

impl Scheduler for Threads {
    fn spawn(&self, body: ThreadBody) {
        let weight = 1 << self.random_below(5);
        self.all.borrow_mut().push(Rc::new(Thread {
            body: Some(body).into(),
            wait: None.into(),
            weight,
        }));
    }

    fn wait(&self, signal: Signal, timeout: Option<Duration>) {
        let deadline = timeout.map(|timeout| self.now.get() + timeout);
        self.current.borrow().wait.set(Some(Wait { signal, deadline }));
    }

    fn notify(&self, signal: Signal, count: usize) {
        let all = self.all.borrow();
        let waiting =
            all.iter().filter(|thread| thread.wait.get().is_some_and(|wait| wait.signal == signal));
        waiting.take(count).for_each(|thread| thread.wait.set(None));
    }

    fn run_others(&self) {
        let caller = self.current.borrow().clone();
        self.run_until(|| caller.time_until_runnable(self.now.get()).filter(Duration::is_zero));
        // A runnable thread is sometimes preempted for long enough that a write completes.
        if self.random_below(4) == 0 {
            while self.random_below(8) != 0 && self.step() {}
        }
    }
}

/// Keeps glibc from reusing the caches of closed stores. Clearing those takes a quarter of a run,
/// whereas a new mapping costs only the pages that are used.
#[allow(unsafe_code)]
fn map_large_allocations() {
    // SAFETY: the call takes the allocator's lock, and no memory is passed.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 500 << 10)
    };
}

/// The threads, the clock and the entropy of one simulated process.
pub struct Process {
    threads: Rc<Threads>,
    environment: Rc<Environment>,
}

/// Keeps a [`Process`] entered until it is dropped.
#[must_use]
pub struct Entered {
    previous: Option<Rc<dyn Scheduler>>,
    _environment: simulated::Entered,
}

impl Drop for Entered {
    fn drop(&mut self) {
        set_scheduler(self.previous.take());
    }
}

impl Process {
    /// Creates a process whose only thread is the caller.
    pub fn new(seed: u64) -> Self {
        map_large_allocations();
        let mut rng = SeededRng::from_seed(seed);
        let (now, caller) = (Rc::<Cell<Duration>>::default(), Rc::<Thread>::default());
        let clock = now.clone();
        let environment = Environment::new(rng.next_u64(), move || clock.get());
        let (all, current) = (vec![caller.clone()].into(), caller.into());
        let threads =
            Rc::new(Threads { now, rng: rng.into(), all, current, is_killed: false.into() });
        Process { threads, environment }
    }

    /// Enters the process. Every call into its store needs that, and so does dropping the store.
    pub fn enter(&self) -> Entered {
        Entered {
            previous: set_scheduler(Some(self.threads.clone())),
            _environment: self.environment.enter(),
        }
    }

    /// Runs one step of a random runnable thread. Returns false if there is none.
    pub fn step(&self) -> bool {
        let _entered = self.enter();
        self.threads.step()
    }

    /// Advances the virtual time.
    pub fn advance(&self, duration: Duration) {
        self.threads.now.set(self.threads.now.get() + duration);
    }

    /// Returns the time until a thread is runnable, or `None` if all wait without a timeout.
    pub fn next_timeout(&self) -> Option<Duration> {
        self.threads.next_timeout()
    }

    /// Submits a request, and runs steps until it has a reply.
    pub fn call(&self, store: &dyn Store, request: StoreRequest) -> StoreResult {
        let _entered = self.enter();
        let (sender, receiver) = mpsc::sync_channel(1);
        store.submit(request, Box::new(move |reply| drop(sender.send(reply))));
        self.threads.run_until(|| receiver.try_recv().ok())
    }

    /// Ends all threads without another step. Halt the disk first, because their destructors run.
    pub fn kill(&self) {
        self.threads.is_killed.set(true);
        while self.step() {}
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
