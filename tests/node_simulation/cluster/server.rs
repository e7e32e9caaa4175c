//! A simulated machine, and the server process that runs on it.
//!
//! Each process has its own Tokio runtime, so a crash ends all of its tasks. The process crashes at
//! the instant at which its disk halts: its later writes, packets and logs are discarded.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kinfold::config::Config;
use kinfold_base::clock::{Clock, Now, SeededRng};
use kinfold_net::Listener;
use kinfold_simulated_host::{Disk, Process, random_options};
use kinfold_store::sqlite::{OpenError, SqliteStore, StoreOptions};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, advance, sleep, sleep_until};

use super::sockets::Interface;
use super::{START_TIME, runtime};

/// Maximum number of store steps between two polls of the tasks: about one commit.
const MAX_STEPS_PER_BATCH: u64 = 8;
/// Maximum number of those batches in one time slice. The limit makes the disk take time.
const MAX_BATCHES_PER_SLICE: u64 = 32;

thread_local! {
    static CURRENT_HOST: RefCell<Option<Rc<Host>>> = const { RefCell::new(None) };
}

/// Returns the host whose process is executing, or `None` in the scenario.
pub fn current_host() -> Option<Rc<Host>> {
    CURRENT_HOST.with_borrow(Clone::clone)
}

fn expect_host() -> Rc<Host> {
    current_host().expect("a server is executing")
}

/// A machine.
pub struct Host {
    pub index: usize,
    pub disk: Rc<Disk>,
    pub interface: Interface,
    pub clock_offset_ms: Cell<i64>,
    pub server: RefCell<Option<Server>>,
    /// Whether the process has halted the disk itself, by exiting.
    pub has_exited: Cell<bool>,
    /// How long a process's tasks keep running after its server has stopped.
    pub exit_delay: Cell<Duration>,
    store_limits: StoreOptions,
    /// The start of the simulation on the clock of the process's runtime.
    origin: Cell<Instant>,
}

impl Host {
    /// Creates a machine with an empty disk.
    pub fn new(index: usize, interface: Interface, rng: &mut SeededRng) -> Self {
        let disk = Rc::new(Disk::new(rng.next_u64()));
        disk.set_cache_miss_percent([0, 10, 100][rng.next_u64() as usize % 3]);
        let store_limits = random_options(rng, disk.path());
        Host {
            index,
            disk,
            interface,
            clock_offset_ms: Cell::default(),
            server: RefCell::default(),
            has_exited: Cell::default(),
            exit_delay: Cell::default(),
            store_limits,
            origin: Instant::now().into(),
        }
    }

    /// Returns the time since the Unix epoch. Only the host's process may call it.
    pub fn wall_time(&self) -> Duration {
        let true_ms = (START_TIME + self.origin.get().elapsed()).as_millis() as u64;
        Duration::from_millis(true_ms.saturating_add_signed(self.clock_offset_ms.get()))
    }

    fn exit(&self) {
        if !self.disk.is_halted() {
            self.has_exited.set(true);
            self.disk.halt();
        }
    }
}

/// The server's handle to the [current host](current_host), which is itself not `Send`.
#[derive(Clone)]
struct HostHandle {
    started_at: Instant,
}

impl Clock for HostHandle {
    fn now(&self) -> Now {
        Now {
            wall_us: expect_host().wall_time().as_micros() as u64,
            monotonic_ms: self.started_at.elapsed().as_millis() as u64,
        }
    }
}

impl kinfold::server::Host for HostHandle {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(self.clone())
    }

    fn open_store(&self, options: StoreOptions) -> Result<Arc<SqliteStore>, OpenError> {
        let StoreOptions { data_dir, durability, fresh_incarnation, on_failed_commit, .. } =
            options;
        let limits = expect_host().store_limits.clone();
        SqliteStore::open(StoreOptions {
            data_dir,
            durability,
            fresh_incarnation,
            on_failed_commit,
            ..limits
        })
    }

    fn exit(&self, code: i32, message: &str) {
        tracing::error!(code, "{message}");
        expect_host().exit();
    }
}

/// Hosts the client with which the server replicates from other clusters.
struct ClientHost;

impl kinfold_client::simulated::Host for ClientHost {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + expect_host().wall_time()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut rng = SeededRng::from_system();
        bytes.fill_with(|| rng.next_u64() as u8);
    }
}

/// A running `kinfold serve`.
pub struct Server {
    pub is_paused: bool,
    pub reloads: watch::Sender<Config>,
    pub shutdown: Arc<Notify>,
    host: Rc<Host>,
    runtime: Runtime,
    store_threads: Process,
    /// The time to which the store's clock has been advanced.
    store_time: Duration,
    rng: SeededRng,
}

impl Server {
    /// Creates a process at the virtual time `now`.
    pub fn start(host: Rc<Host>, config: Config, now: Duration, seed: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed);
        let runtime = runtime::new(1 << (rng.next_u64() % 6));
        let started_at = {
            let _runtime = runtime.enter();
            Instant::now()
        };
        host.origin.set(started_at - now);

        let (reloads, configs) = watch::channel(config.clone());
        let shutdown = Arc::new(Notify::new());
        let signal = shutdown.clone().notified_owned();
        runtime.spawn(async move {
            let listener = Listener::bind(config.node.listen).expect("the host has the address");
            let handle = Arc::new(HostHandle { started_at });
            let result = kinfold::server::serve(handle, config, listener, signal, configs).await;
            if let Err(error) = result {
                tracing::error!("{error:#}");
            }
            let exit_delay = expect_host().exit_delay.get();
            if !exit_delay.is_zero() {
                sleep(exit_delay).await;
            }
            expect_host().exit();
        });
        let store_threads = Process::new(rng.next_u64());
        Server {
            is_paused: false,
            reloads,
            shutdown,
            host,
            runtime,
            store_threads,
            store_time: now,
            rng,
        }
    }

    fn enter(&self) -> impl Sized + use<> {
        CURRENT_HOST.set(Some(self.host.clone()));
        let host = scopeguard::guard((), |()| CURRENT_HOST.set(None));
        (host, self.host.interface.enter(), self.store_threads.enter())
    }

    /// Runs the process for a time slice. Returns whether its store has work left.
    pub fn run(&mut self, start: Duration, end: Duration) -> bool {
        let _entered = self.enter();
        let Server { host, store_threads, rng, .. } = self;
        store_threads.advance(start - std::mem::replace(&mut self.store_time, start));
        let is_store_busy = || store_threads.next_timeout() == Some(Duration::ZERO);
        let slice = async {
            let paused_for = start.saturating_sub(host.origin.get().elapsed());
            if !paused_for.is_zero() {
                advance(paused_for).await;
            }
            for _ in 0..=rng.next_u64() % MAX_BATCHES_PER_SLICE {
                if !is_store_busy() {
                    break;
                }
                for _ in 0..=rng.next_u64() % MAX_STEPS_PER_BATCH {
                    if host.disk.is_halted() || !store_threads.step() {
                        break;
                    }
                }
                yield_now().await;
            }
            sleep_until(host.origin.get() + end).await;
        };
        kinfold_client::simulated::with_host(Arc::new(ClientHost), || self.runtime.block_on(slice));
        is_store_busy()
    }

    /// Ends all tasks and threads, and leaves the disk halted.
    pub fn kill(self) {
        self.host.disk.halt();
        let _entered = self.enter();
        let handle = self.runtime.handle().clone();
        let _runtime = handle.enter();
        self.store_threads.kill();
        self.runtime.shutdown_background();
        drop(self.store_threads);
    }
}
