//! Gives each simulated node a SQLite store on a faulty disk, and does what the server does around it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use kinfold_causality::id::Partition;
use kinfold_causality::time::Now;
use kinfold_cluster::membership::admission::SoleReplicas;
use kinfold_cluster::membership::startup::DataDirState;
use kinfold_protocol::data_loss::DATA_LOSS_RECORD;
use kinfold_protocol::effect::{Effect, JobId, StoreError, StoreRequest, StoreResult};
use kinfold_protocol::machine::{CURSORS_RECORD, MEMBERSHIP_RECORD, Machine};
use kinfold_simulated_host::{Corruption, Crash, Disk, Fault, Process, random_options};
use kinfold_simulation::SimSettings;
use kinfold_simulation::faults::FaultKind;
use kinfold_simulation::storage::{Activity, Storage, StorageFactory, StoredRow, trees_match_rows};
use kinfold_store::Store;
use kinfold_store::sqlite::{self, Durability, SqliteStore, StoreOptions};

use crate::open_store::OpenStore;
use crate::random::Random;
use crate::{log, pages, trace_level};

/// Free space that is within the store's reserve, so that it accepts deletions but no values.
pub const RESERVE_ONLY_BYTES: u64 = 4 << 20;
/// Maximum number of thread steps in one simulation event: enough for a few commits.
const MAX_STEPS_PER_EVENT: u64 = 24;
/// Roughly the number of I/O calls with which a node starts.
const STARTUP_CALLS: u64 = 400;

/// All hosts that a run has created, including those whose disks were replaced.
#[derive(Clone, Default)]
pub struct Hosts(Rc<RefCell<Vec<Rc<Host>>>>);

impl Hosts {
    /// Returns a factory that adds its hosts to this list.
    pub fn factory(&self, settings: SimSettings) -> StorageFactory {
        let hosts = self.clone();
        Rc::new(move |node, seed| {
            let host = Rc::new(Host::new(node, seed, settings));
            hosts.0.borrow_mut().push(host.clone());
            host
        })
    }

    /// Returns a node's current host.
    pub fn get(&self, node: usize) -> Rc<Host> {
        self.0.borrow().iter().rfind(|host| host.node == node).expect("the node exists").clone()
    }

    /// Returns the number of pages that all hosts have read in storage order.
    pub fn file_page_count(&self) -> u64 {
        self.0.borrow().iter().map(|host| host.file_page_count.get()).sum()
    }

    /// Returns the hash of each disk's I/O calls.
    pub fn trace_hashes(&self) -> Vec<u64> {
        self.0.borrow().iter().map(|host| host.disk.trace_hash()).collect()
    }
}

/// What the server knows about its data directory since it last started.
#[derive(Default)]
struct ServerState {
    records: BTreeMap<String, Vec<u8>>,
    has_disk_full_marker: bool,
    file_lag_us: u64,
    rebuild: Rebuild,
    last_step_ms: Option<u64>,
}

/// The stages of the server's task that follows a store's loss of items.
#[derive(Clone, Copy, Default)]
enum Rebuild {
    WaitingForPeers,
    SavingLoss,
    #[default]
    Finished,
}

/// A node's disk, and its store while the node runs.
pub struct Host {
    node: usize,
    settings: SimSettings,
    random: Random,
    options: StoreOptions,
    store: RefCell<Option<OpenStore>>,
    server: RefCell<ServerState>,
    /// `None` until the store is first opened.
    incarnation: Cell<Option<u64>>,
    /// Whether a crash is scheduled for the start in progress.
    may_crash_at_start: Cell<bool>,
    was_corrupted: Cell<bool>,
    file_page_count: Cell<u64>,
    /// Whether writes of the record of lost data fail, as on a disk with space only in another WAL.
    pub rejects_loss_record: Cell<bool>,
    pub disk: Rc<Disk>,
}

impl Host {
    fn new(node: usize, seed: u64, settings: SimSettings) -> Self {
        let random = Random::new(seed);
        let disk = Rc::new(Disk::new(random.seed()));
        disk.set_cache_miss_percent(random.choose(&[0, 10, 100]));
        let mut options = random_options(&mut SeededRng::from_seed(random.seed()), disk.path());
        options.durability = match settings.durability {
            kinfold_simulation::Durability::Synced => Durability::Commit,
            kinfold_simulation::Durability::Os => Durability::Os,
        };
        Host {
            node,
            settings,
            random,
            options,
            store: RefCell::default(),
            server: RefCell::default(),
            incarnation: Cell::default(),
            may_crash_at_start: Cell::default(),
            was_corrupted: Cell::default(),
            file_page_count: Cell::default(),
            rejects_loss_record: Cell::default(),
            disk,
        }
    }

    fn log(&self, event: impl Display) {
        log(format_args!("n{} {event}", self.node));
    }

    /// Converts an error. The directory's name differs between runs, so it is removed.
    fn open_error(&self, error: sqlite::OpenError) -> StoreError {
        self.log(format_args!("fails to start: {error}"));
        StoreError::Io(error.to_string().replace(&*self.disk.path().to_string_lossy(), ""))
    }

    /// Calls into the store. Fails if the process has ended before or during the call.
    fn with_store<T>(
        &self,
        run: impl FnOnce(&SqliteStore, &Process) -> StoreResult<T>,
    ) -> StoreResult<T> {
        let store = self.store.borrow();
        let result = store.as_ref().filter(|_| !self.disk.is_halted()).map(|store| store.with(run));
        result
            .filter(|_| !self.disk.is_halted())
            .unwrap_or_else(|| Err(StoreError::Io("the process has ended".into())))
    }

    /// Returns whether the node's status asks the operator for a restart, which salvages a file.
    pub fn has_corrupt_files(&self) -> bool {
        self.disk.without_faults(|| self.with_store(|store, _| Ok(store.stats().corrupt_files > 0)))
            == Ok(true)
    }

    /// Closes the store if it is open, which empties the WALs, and makes the process exit.
    pub fn shut_down(&self) {
        if let Some(store) = self.store.borrow().as_ref().filter(|_| !self.disk.is_halted()) {
            self.log("shuts down");
            store.with(|store, _| store.close());
            self.disk.halt();
        }
    }

    /// Damages a database file.
    pub fn corrupt(&self, path: &Path, offset: u64, corruption: Corruption) {
        self.log(format_args!("{corruption:?} at {offset} of {}", path.display()));
        self.was_corrupted.set(true);
        self.disk.corrupt(path, offset, corruption);
    }

    fn corrupt_random_row(&self) {
        self.shut_down();
        let mut records = pages::records(&self.disk);
        records.retain(|record| record.offset.is_some());
        if !records.is_empty() {
            let record = self.random.choose(&records);
            let last_byte = record.offset.expect("not in the WAL") + record.bytes.len() as u64 - 1;
            self.corrupt(&record.path, last_byte, Corruption::FlipBit(self.random.below(8) as u8));
        }
    }

    fn inject_disk_fault(&self, fault: Fault, within_calls: u64, count: u64) {
        let after_calls = self.random.below(within_calls);
        self.log(format_args!("{fault:?} for {count} calls after {after_calls}"));
        self.disk.inject(fault, after_calls, count);
    }

    /// Checks a store that was just opened, and whose files were never corrupted.
    fn check_recovery(&self, has_lost_items: bool) {
        assert!(
            !has_lost_items || self.options.durability == Durability::Os,
            "n{} has lost items, although its disk has kept all synced data",
            self.node
        );
        // The check completes the recovery of the leaf index, so leave some to the node.
        if self.random.one_in(2) {
            let result = self.rows().and_then(|rows| {
                trees_match_rows(rows, self.settings.partitions, &|request| self.inspect(request))
            });
            assert!(
                matches!(result, Ok(true) | Err(StoreError::Full)) || self.disk.is_halted(),
                "the Merkle trees that n{} recovers differ from its rows: {result:?}",
                self.node
            );
        }
    }
}

impl Storage for Host {
    fn peek(&self) -> StoreResult<()> {
        if self.incarnation.get().is_some() && self.random.one_in(6) {
            self.may_crash_at_start.set(true);
            self.inject_disk_fault(
                self.random.choose(&[Fault::Halt, Fault::AnyError]),
                STARTUP_CALLS,
                1,
            );
        }
        let dir = self.disk.path();
        self.server.replace(ServerState {
            records: sqlite::peek_metadata(dir).map_err(|error| self.open_error(error))?,
            has_disk_full_marker: sqlite::has_disk_full_marker(dir),
            file_lag_us: sqlite::peek_missed_time_us(dir)
                .map_err(|error| self.open_error(error))?,
            ..ServerState::default()
        });
        if self.disk.is_halted() {
            return Err(StoreError::Io("the process has ended".into()));
        }
        Ok(())
    }

    fn data_dir(&self) -> DataDirState {
        let membership = self.record(MEMBERSHIP_RECORD).map(|bytes| {
            Machine::decode_membership_record(&bytes).expect("the membership record is valid")
        });
        let server = self.server.borrow();
        let mut state =
            DataDirState::new(membership, |name| self.record(name), server.has_disk_full_marker);
        state.file_lag_us = server.file_lag_us;
        state
    }

    fn record(&self, name: &str) -> Option<Vec<u8>> {
        self.server.borrow().records.get(name).cloned()
    }

    fn archive(&self, kept: &SoleReplicas, keeps_strict_tables: bool) {
        self.log("sets its store aside");
        assert!(
            self.options.durability == Durability::Os,
            "n{} sets a current store aside",
            self.node
        );
        assert!(kept.tables.is_empty(), "runs without fsync have no table with n = 1");
        let dir = self.disk.path();
        self.disk.without_faults(|| {
            let archive_dir = sqlite::archive_store(dir, "outdated").expect("the store is moved");
            if keeps_strict_tables {
                sqlite::restore_strict_store(dir, &archive_dir).expect("the store is moved back");
            }
        });
    }

    fn archive_strict_tables(&self) {
        self.log("sets its strict tables aside");
        let archive = || sqlite::archive_strict_store(self.disk.path(), "outdated-strict");
        self.disk.without_faults(archive).expect("the store is moved");
    }

    fn open(&self) -> StoreResult<bool> {
        let options =
            StoreOptions { fresh_incarnation: self.random.seed(), ..self.options.clone() };
        let store = OpenStore::open(self.random.seed(), self.disk.clone(), options);
        self.store.replace(Some(store.map_err(|error| self.open_error(error))?));
        let (needs_rebuild, has_strict_loss) = self.with_store(|store, _| {
            self.incarnation.set(Some(store.incarnation()));
            let records = &mut self.server.borrow_mut().records;
            for name in [MEMBERSHIP_RECORD, CURSORS_RECORD, DATA_LOSS_RECORD] {
                records.remove(name);
                records.extend(store.read_metadata(name)?.map(|bytes| (name.to_owned(), bytes)));
            }
            Ok((store.needs_rebuild(), store.has_strict_loss()))
        })?;
        self.log(format_args!(
            "opens its store; lost items: {needs_rebuild}, strict: {has_strict_loss}"
        ));

        if needs_rebuild || has_strict_loss {
            self.server.borrow_mut().rebuild = Rebuild::WaitingForPeers;
        }
        if !self.was_corrupted.get() {
            self.check_recovery(needs_rebuild || has_strict_loss);
        }
        Ok(needs_rebuild)
    }

    fn stop(&self, loses_power: bool) {
        // Without fsync a power loss destroys data, so only the simulator may decide on one.
        let may_lose_power = self.disk.is_halted() && self.options.durability == Durability::Commit;
        let loses_power = loses_power || may_lose_power && self.random.one_in(2);
        if !loses_power && self.random.one_in(3) {
            self.shut_down();
        }
        drop(self.store.take());
        let crash = if loses_power { Crash::PowerLoss } else { Crash::Process };
        self.log(format_args!("stops: {crash:?}"));
        self.disk.restart(crash);
    }

    fn call(&self, request: StoreRequest) -> StoreResult {
        if let StoreRequest::PutMeta { name, bytes } = &request {
            self.server.borrow_mut().records.insert((*name).to_owned(), bytes.to_vec());
        }
        let reply = self.with_store(|store, process| process.call(store, request));
        reply.inspect_err(|error| self.log(format_args!("fails to start: {error}")))
    }

    fn submit(&self, job: JobId, request: StoreRequest) -> Option<StoreResult> {
        if trace_level() > 1 {
            self.log(format_args!("{job:?}: {request:?}"));
        }
        match request {
            StoreRequest::ScanFile(_) => self.file_page_count.update(|count| count + 1),
            StoreRequest::PutMeta { name: DATA_LOSS_RECORD, .. }
                if self.rejects_loss_record.get() =>
            {
                return Some(Err(StoreError::Full));
            }
            _ => {}
        }
        self.store.borrow().as_ref().filter(|_| !self.disk.is_halted())?.submit(job, request)
    }

    fn step(&self, now_ms: u64) -> (Vec<(JobId, StoreResult)>, Activity) {
        crate::NOW_MS.set(now_ms);
        if self.may_crash_at_start.take() {
            self.disk.heal();
        }
        let last_step_ms = self.server.borrow_mut().last_step_ms.replace(now_ms).unwrap_or(now_ms);
        let timeout = self.with_store(|_, process| {
            process.advance(Duration::from_millis(now_ms - last_step_ms));
            for _ in 0..=self.random.below(MAX_STEPS_PER_EVENT) {
                if self.disk.is_halted() || !process.step() {
                    break;
                }
            }
            Ok(process.next_timeout())
        });
        let activity = match timeout {
            Ok(Some(timeout)) if timeout < Duration::from_millis(self.settings.tick_ms) => {
                Activity::Busy
            }
            Ok(_) => Activity::Idle,
            // The last I/O call takes a while, in which the node can act on earlier replies.
            Err(_) if self.random.one_in(4) => Activity::Exited,
            Err(_) => Activity::Busy,
        };
        let replies = self.store.borrow().as_ref().expect("the node is up").take_replies();
        for (job, reply) in &replies {
            if trace_level() > 1 {
                self.log(format_args!("{job:?}: {reply:?}"));
            } else if let Err(error) = reply {
                self.log(error);
            }
        }
        (replies, activity)
    }

    fn on_tick(&self, machine: &mut Machine, now: Now) -> Vec<Effect> {
        let membership = machine.membership();
        let is_rebuilt = membership.cluster().is_some() && membership.is_synced_for_reads();
        let rebuild = &mut self.server.borrow_mut().rebuild;
        let effects = self.with_store(|store, _| {
            let mut effects = Vec::new();
            match *rebuild {
                Rebuild::WaitingForPeers if is_rebuilt => {
                    *rebuild = Rebuild::SavingLoss;
                    if store.needs_rebuild() && machine.membership().has_bootstrapped() {
                        effects.extend(machine.on_catalog_lost(now));
                    }
                    if store.has_strict_loss() {
                        effects.extend(machine.on_strict_items_lost(now));
                    }
                }
                Rebuild::SavingLoss if machine.is_data_loss_saved() => {
                    // After an error, the next start repeats the rebuild.
                    *rebuild = Rebuild::Finished;
                    store.mark_rebuilt()?;
                    store.clear_strict_loss()?;
                }
                _ => {}
            }
            Ok(effects)
        });
        effects.unwrap_or_default()
    }

    fn incarnation(&self) -> u64 {
        self.incarnation.get().unwrap_or_default()
    }

    fn renew_incarnation(&self, incarnation: u64) {
        if self.with_store(|store, _| store.renew_incarnation(incarnation)).is_ok() {
            self.incarnation.set(Some(incarnation));
        }
    }

    fn inspect(&self, request: StoreRequest) -> StoreResult {
        self.disk.without_faults(|| self.with_store(|store, process| process.call(store, request)))
    }

    fn rows(&self) -> StoreResult<Vec<StoredRow>> {
        let mut rows = Vec::new();
        for partition in (0..self.settings.partitions).map(Partition) {
            let items =
                self.disk.without_faults(|| self.with_store(|store, _| store.scan(partition)))?;
            rows.extend(items.into_iter().map(|(key, row)| (partition, key, row)));
        }
        Ok(rows)
    }

    fn inject(&self, kind: FaultKind) {
        use Fault::{AnyError, FsyncError, Full, ReadError, WriteError};
        match kind {
            FaultKind::DiskFull => {
                let free_bytes = self.random.choose(&[0, 64 << 10, RESERVE_ONLY_BYTES]);
                self.log(format_args!("has {free_bytes} bytes left"));
                self.disk.set_free_bytes(Some(free_bytes));
            }
            FaultKind::ReadErrors => {
                let fault = self
                    .random
                    .choose(&[ReadError, ReadError, WriteError, FsyncError, Full, AnyError]);
                self.inject_disk_fault(fault, 16, self.random.choose(&[1, 1, 5, u64::MAX]));
            }
            FaultKind::TornWrites => self.inject_disk_fault(Fault::Halt, 32, 1),
            FaultKind::Corruption => self.corrupt_random_row(),
            _ => unreachable!("{kind:?} is not a fault of the storage"),
        }
    }

    fn heal(&self, kind: FaultKind) {
        self.log(format_args!("heals {kind:?}"));
        match kind {
            FaultKind::DiskFull => self.disk.set_free_bytes(None),
            _ => self.disk.heal(),
        }
    }
}
