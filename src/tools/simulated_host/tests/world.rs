//! One host: its disk, the process that runs its store, and what clients expect of that store.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use kinfold_protocol::effect::{StoreError, StoreRequest, StoreResult};
use kinfold_store::Store;
use kinfold_store::sqlite::{Durability, OpenError, SqliteStore, StoreOptions};

use super::items::{Item, PARTITIONS};
use super::raft_logs::RaftLog;
use super::workload::Purpose;
use crate::{Crash, Disk, Process, random_options};

/// What the store's threads report to the simulation.
enum Event {
    Reply(Purpose, Box<StoreResult>),
    /// The store asks the server to exit.
    Fatal(StoreError),
}

/// A running process and its store.
pub struct Server {
    pub process: Process,
    pub store: Arc<SqliteStore>,
    events: (mpsc::Sender<Event>, mpsc::Receiver<Event>),
    /// Number of requests without a reply.
    pending_count: usize,
}

pub struct World {
    pub seed: u64,
    pub rng: SeededRng,
    pub disk: Disk,
    pub options: StoreOptions,
    pub server: Option<Server>,
    /// The ways in which a process may end.
    pub crashes: &'static [Crash],
    pub items: Vec<Item>,
    pub logs: Vec<RaftLog>,
    pub is_bootstrapped: bool,
    /// The heartbeat of the latest acknowledged lease, which stands for all metadata records.
    pub stored_heartbeat: u64,
    pub incarnation: Option<u64>,
    pub now_us: u64,
    pub max_value_bytes: usize,
    /// Whether bytes on the disk were changed behind the store's back.
    pub is_damaged: bool,
    pub has_flipped_bit: bool,
    /// Whether a file's header or table definitions are damaged, so that any statement may fail.
    pub has_damaged_schema: bool,
    /// An earlier copy of one database file.
    pub old_copy: Option<(PathBuf, Vec<u8>)>,
    pub is_space_limited: bool,
    pub was_space_limited: bool,
    /// Whether the store is closed, and so rejects requests.
    pub is_stopping: bool,
    /// The disk's count of failed calls when the process started.
    failed_calls_at_start: u64,
    trace: DefaultHasher,
    prints_trace: bool,
}

impl World {
    /// Draws the configuration, and creates an empty disk.
    pub fn new(seed: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed);
        let disk = Disk::new(rng.next_u64());
        let mut world = World {
            seed,
            options: random_options(&mut rng, disk.path().join("data")),
            rng,
            disk,
            server: None,
            crashes: &[Crash::Process, Crash::PowerLoss],
            items: Vec::new(),
            logs: (0..PARTITIONS).map(|_| RaftLog::default()).collect(),
            is_bootstrapped: false,
            stored_heartbeat: 0,
            incarnation: None,
            now_us: 1_000_000,
            max_value_bytes: 0,
            is_damaged: false,
            has_flipped_bit: false,
            has_damaged_schema: false,
            old_copy: None,
            is_space_limited: false,
            was_space_limited: false,
            is_stopping: false,
            failed_calls_at_start: 0,
            trace: DefaultHasher::new(),
            prints_trace: std::env::var_os("KINFOLD_TRACE").is_some(),
        };
        if world.below(5) == 0 {
            world.options.durability = Durability::Os;
        }
        world.max_value_bytes = world.choose(&[50, 1_000, 1_000, 20_000]);
        let miss_percent = world.choose(&[0, 10, 100]);
        world.disk.set_cache_miss_percent(miss_percent);
        let (count, key_bytes) = (world.choose(&[6, 24, 72]), world.choose(&[8, 300]));
        let strict_count = world.choose(&[0, count / 2, count / 2]);
        world.items =
            (0..count).map(|number| Item::new(number, number < strict_count, key_bytes)).collect();
        let StoreOptions { file_count, durability, max_unindexed_rows, .. } = world.options;
        world.trace(format!("{file_count:?} files, {durability:?}, {max_unindexed_rows} unindexed rows, {strict_count} of {count} items strict"));
        world
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.rng.next_u64() % bound as u64) as usize
    }

    pub fn choose<T: Clone>(&mut self, options: &[T]) -> T {
        options[self.below(options.len())].clone()
    }

    /// Adds a line to the trace, and prints it if `KINFOLD_TRACE` is set.
    pub fn trace(&mut self, line: String) {
        let line = line.replace(&*self.disk.path().to_string_lossy(), "");
        line.hash(&mut self.trace);
        if self.prints_trace {
            println!(
                "after {:5} I/O calls, {} failed: {line}",
                self.disk.call_count(),
                self.disk.failed_call_count()
            );
        }
    }

    /// Returns a hash of all actions, replies and I/O calls so far.
    pub fn trace_hash(&self) -> u64 {
        self.trace.finish() ^ self.disk.trace_hash()
    }

    /// Returns whether an I/O call of the current process has failed.
    pub fn has_io_failed(&self) -> bool {
        self.disk.is_halted() || self.disk.failed_call_count() > self.failed_calls_at_start
    }

    pub fn server(&self) -> &Server {
        self.server.as_ref().expect("the server runs")
    }

    /// Starts the server. It stays down if that fails.
    pub fn start(&mut self) {
        self.failed_calls_at_start = self.disk.failed_call_count();
        let (process, events) = (Process::new(self.rng.next_u64()), mpsc::channel());
        let _entered = process.enter();
        let sender = events.0.clone();
        let result = SqliteStore::open(StoreOptions {
            fresh_incarnation: self.rng.next_u64(),
            on_failed_commit: Some(Arc::new(move |error| {
                drop(sender.send(Event::Fatal(error.clone())))
            })),
            ..self.options.clone()
        });
        self.trace(format!(
            "start: {:?}",
            result.as_ref().map(|store| (store.needs_rebuild(), store.has_strict_loss()))
        ));
        match result {
            Ok(store) => {
                self.server = Some(Server { process, store, events, pending_count: 0 });
                match self.check_recovery() {
                    Ok(()) => return,
                    Err(error) => self.check_error(&error),
                }
            }
            // The error names the file, and nothing is replaced.
            Err(
                OpenError::RaftStateLost { .. }
                | OpenError::NotKinfoldDatabase { .. }
                | OpenError::WrongStore { .. },
            ) if self.is_damaged => {}
            // A salvage needs space.
            Err(_) if self.is_damaged && self.is_space_limited => {}
            Err(error) => assert!(
                self.has_io_failed() || self.has_damaged_schema,
                "the store does not open: {error}"
            ),
        }
        self.crash();
    }

    /// Shuts the server down cleanly, unless a fault interrupts that.
    pub fn stop(&mut self) {
        self.trace("stop".into());
        if let Some(server) = &self.server {
            let _entered = server.process.enter();
            server.store.close();
        }
        self.is_stopping = true;
        self.handle_events();
        self.is_stopping = false;
        self.crash();
    }

    /// Ends the process, and sometimes cuts the power.
    pub fn crash(&mut self) {
        self.kill_server();
        let crash = self.choose(self.crashes);
        self.trace(format!("crash: {crash:?}"));
        self.disk.restart(crash);
    }

    fn kill_server(&mut self) {
        self.disk.halt();
        if let Some(Server { process, store, .. }) = self.server.take() {
            let _entered = process.enter();
            process.kill();
            drop(store);
        }
    }

    /// Submits a request as a node does: inline if possible.
    pub fn submit(&mut self, purpose: Purpose, request: StoreRequest) {
        self.trace(format!("submit {purpose:?}"));
        let Some(server) = &mut self.server else { return };
        let _entered = server.process.enter();
        server.pending_count += 1;
        let sender = server.events.0.clone();
        let respond = move |reply| drop(sender.send(Event::Reply(purpose, Box::new(reply))));
        match server.store.try_read_inline(&request) {
            Some(reply) => respond(reply),
            None => server.store.submit(request, Box::new(respond)),
        }
        self.handle_events();
    }

    /// Executes a request, and returns its reply.
    pub fn call(&self, request: StoreRequest) -> StoreResult {
        self.server().process.call(&*self.server().store, request)
    }

    /// Runs one step of the store, after waiting for its next timer if `may_wait` is set. Returns
    /// false if the store has nothing to do.
    pub fn step(&mut self, may_wait: bool) -> bool {
        let Some(Server { process, .. }) = &self.server else { return false };
        let pause = process.next_timeout().filter(|_| may_wait).unwrap_or(Duration::ZERO);
        process.advance(pause);
        self.now_us += pause.as_micros() as u64;
        let has_run = process.step();
        self.handle_events();
        has_run
    }

    /// Runs until every request has its reply, or the server has crashed.
    pub fn drain(&mut self) {
        /// Far more than the requests of a run need.
        const MAX_STEPS: usize = 100_000;
        let mut steps = 0..MAX_STEPS;
        while self.server.as_ref().is_some_and(|server| server.pending_count > 0) {
            assert!(self.step(true) && steps.next().is_some(), "a request gets no reply");
        }
    }

    fn handle_events(&mut self) {
        if self.disk.is_halted() {
            return self.crash();
        }
        while let Some(server) = &mut self.server
            && let Ok(event) = server.events.1.try_recv()
        {
            match event {
                Event::Reply(purpose, reply) => {
                    server.pending_count -= 1;
                    self.on_reply(purpose, *reply);
                }
                Event::Fatal(error) => {
                    self.trace(format!("exit: {error}"));
                    assert!(self.has_io_failed(), "the node stops without an I/O error: {error}");
                    self.crash();
                }
            }
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.kill_server();
    }
}
