//! Runs a blocking tool on real threads, in lockstep with the simulation.
//!
//! Each thread has a proxy task. Polling the task gives the thread a turn, and blocks the simulation
//! until the thread waits for a future or ends. Only one thread runs at a time, so seeds replay.

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use kinfold_backup::host::{Scheduler, run_scheduled};
use kinfold_backup::planted_bugs::PlantedBug;
use kinfold_base::clock::SeededRng;
use kinfold_base::simulated::Environment;
use kinfold_causality::planted_bugs::{is_planted, with_bug};
use kinfold_client::simulated::{Host, with_host};
use kinfold_net::simulated::{Network, set_network};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

/// The planted bugs in the tool's code. Each thread must enable its own.
const TOOL_BUGS: [PlantedBug; 1] = [PlantedBug::BackupHashesUnverified];
/// The possible bounds on how long a thread stalls before each wait. The tool runs at idle priority.
const STALL_BOUNDS_MS: [u64; 3] = [1, 20, 100];

/// Runs `tool` as a process on the clients' machine.
pub async fn run<T: Send + 'static>(
    cluster: &Cluster,
    tool: impl FnOnce() -> T + Send + 'static,
) -> T {
    let main_thread = Thread::register(Process::start(cluster));
    let (sender, output) = oneshot::channel();
    let body = || drop(sender.send(tool()));
    std::thread::spawn(|| run_scheduled(main_thread, body));
    output.await.expect("the tool does not panic")
}

/// What the threads of a tool share.
struct Process {
    runtime: Handle,
    started_at: Instant,
    wall_time_at_start: SystemTime,
    entropy: Mutex<SeededRng>,
    network: Arc<dyn Network>,
    stall_bound_ms: u64,
    bug: Option<PlantedBug>,
}

impl Process {
    fn start(cluster: &Cluster) -> Arc<Self> {
        Arc::new(Process {
            runtime: Handle::current(),
            started_at: Instant::now(),
            wall_time_at_start: cluster.wall_time(),
            entropy: SeededRng::from_seed(cluster.random(u64::MAX)).into(),
            network: cluster.client_network(),
            stall_bound_ms: STALL_BOUNDS_MS[cluster.random(STALL_BOUNDS_MS.len() as u64) as usize],
            bug: TOOL_BUGS.into_iter().find(|bug| is_planted(*bug)),
        })
    }

    fn random(&self) -> u64 {
        self.entropy.lock().unwrap().next_u64()
    }
}

impl Host for Process {
    fn now(&self) -> SystemTime {
        self.wall_time_at_start + self.started_at.elapsed()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| self.random() as u8);
    }
}

/// A thread's permission to run. Dropping it tells the proxy task that the thread has ended.
struct Turn {
    waker: Waker,
    yielded: mpsc::Sender<()>,
}

struct Thread {
    process: Arc<Process>,
    turns: Mutex<mpsc::Receiver<Turn>>,
    current_turn: Mutex<Option<Turn>>,
}

impl Thread {
    /// Spawns the proxy task of a new thread.
    fn register(process: Arc<Process>) -> Arc<dyn Scheduler> {
        let (sender, turns) = mpsc::channel();
        process.runtime.spawn(poll_fn(move |context| {
            let (yielded, end_of_turn) = mpsc::channel();
            sender.send(Turn { waker: context.waker().clone(), yielded }).ok();
            if end_of_turn.recv().is_ok() { Poll::Pending } else { Poll::Ready(()) }
        }));
        Arc::new(Thread { process, turns: turns.into(), current_turn: None.into() })
    }

    fn wait_for_turn(&self) {
        let turn = self.turns.lock().unwrap().recv().ok();
        *self.current_turn.lock().unwrap() = turn;
    }

    /// Calls `use_turn`, or silently unwinds the thread if the simulation has ended.
    fn with_turn<T>(&self, use_turn: impl FnOnce(&Turn) -> T) -> T {
        let output = self.current_turn.lock().unwrap().as_ref().map(use_turn);
        output.unwrap_or_else(|| resume_unwind(Box::new("the simulation has ended")))
    }
}

impl Scheduler for Thread {
    fn add_thread(&self) -> Arc<dyn Scheduler> {
        Thread::register(self.process.clone())
    }

    fn run(&self, body: Box<dyn FnOnce() + '_>) {
        self.wait_for_turn();
        scopeguard::defer! { self.current_turn.lock().unwrap().take(); }
        let (process, started_at) = (&self.process, self.process.started_at);
        let _runtime = process.runtime.enter();
        let _environment = Environment::new(process.random(), move || started_at.elapsed()).enter();
        set_network(Some(process.network.clone()));
        with_host(process.clone(), || match process.bug {
            Some(bug) => with_bug(bug, body),
            None => body(),
        });
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        let mut future = pin!(async {
            sleep(Duration::from_millis(self.process.random() % self.process.stall_bound_ms)).await;
            future.await;
        });
        loop {
            let waker = self.with_turn(|turn| turn.waker.clone());
            if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                return;
            }
            self.with_turn(|turn| turn.yielded.send(()).expect("the proxy task waits"));
            self.wait_for_turn();
        }
    }
}
