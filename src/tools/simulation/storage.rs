//! Lets a test run the simulated nodes on a real storage engine instead of the in-memory store.
//!
//! The engine's threads advance only in simulation events, so requests form batches, and a node can
//! crash between any two steps. A node whose storage fails is restarted, as by a service manager.
//!
//! Faults that copy or roll back a disk need the in-memory store: see [`MEMORY_ONLY_FAULTS`].

use std::rc::Rc;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::time::Now;
use kinfold_cluster::membership::admission::SoleReplicas;
use kinfold_cluster::membership::startup::DataDirState;
use kinfold_protocol::effect::{Effect, Input, JobId, StoreError, StoreRequest, StoreResult};
use kinfold_protocol::machine::Machine;
use kinfold_protocol::replica::Row;

use crate::disk::RowUpdate;
use crate::faults::FaultKind;
use crate::random::Choose;
pub use crate::tree_check::trees_match_rows;
use crate::{SimEvent, Simulation};

/// Delay before a node starts again after its storage has failed. Several fit into one fault.
const RESTART_DELAY_MS: u64 = 200;

/// The faults that are skipped on a [`Storage`].
pub const MEMORY_ONLY_FAULTS: [FaultKind; 5] = [
    FaultKind::ClonedNode,
    FaultKind::DiskRollback,
    FaultKind::LyingDisk,
    FaultKind::SnapshotRollback,
    FaultKind::WrongName,
];

/// A row with its partition and key.
pub type StoredRow = (Partition, ItemKey, Row);

/// Creates empty storage, given a node's index and a seed.
pub type StorageFactory = Rc<dyn Fn(usize, u64) -> Rc<dyn Storage>>;

/// The state of a store after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// The store needs no step before the next request or tick.
    Idle,
    Busy,
    /// The process has crashed inside the store, or has exited because a commit failed.
    Exited,
}

/// A node's data directory, and the store that is open in it while the node runs.
pub trait Storage {
    /// Begins a start of the node, by reading its metadata without opening the store.
    fn peek(&self) -> StoreResult<()>;
    /// Returns the state of the directory at the latest start.
    fn data_dir(&self) -> DataDirState;
    /// Returns a metadata record that the latest start read or wrote, or `None` if there was none.
    fn record(&self, name: &str) -> Option<Vec<u8>>;
    /// Sets the closed store aside, except for `kept` and optionally its strict tables.
    fn archive(&self, kept: &SoleReplicas, keeps_strict_tables: bool);
    /// Sets the strict tables of the closed store aside.
    fn archive_strict_tables(&self);
    /// Opens the store, and returns whether it has lost items.
    fn open(&self) -> StoreResult<bool>;
    /// Ends the node's process.
    fn stop(&self, loses_power: bool);

    /// Executes a request of a starting node, and waits for the reply.
    fn call(&self, request: StoreRequest) -> StoreResult;
    /// Queues a request and returns `None`, or returns the reply of an inline read.
    fn submit(&self, job: JobId, request: StoreRequest) -> Option<StoreResult>;
    /// Runs the store's threads briefly, and returns the replies since the last step.
    fn step(&self, now_ms: u64) -> (Vec<(JobId, StoreResult)>, Activity);
    /// Performs the server's periodic work on the store.
    fn on_tick(&self, machine: &mut Machine, now: Now) -> Vec<Effect>;
    /// Returns the incarnation that the store had when it was last open.
    fn incarnation(&self) -> u64;
    /// Tries to store a new incarnation.
    fn renew_incarnation(&self, incarnation: u64);

    /// Executes a read for a check, without injected errors. Fails if the store is closed.
    fn inspect(&self, request: StoreRequest) -> StoreResult;
    /// Returns the rows of all eventual tables. Fails if one is corrupt, or the store is closed.
    fn rows(&self) -> StoreResult<Vec<StoredRow>>;

    /// Begins a fault: `DiskFull`, `Corruption`, `ReadErrors` for any I/O errors, or `TornWrites` for
    /// a crash inside an I/O call.
    fn inject(&self, kind: FaultKind);
    /// Ends such a fault.
    fn heal(&self, kind: FaultKind);
}

impl Simulation {
    pub(super) fn submit_to_storage(
        &mut self,
        node: usize,
        storage: &dyn Storage,
        job: JobId,
        request: StoreRequest,
    ) {
        self.audit_log_start(node, &request);
        let update = RowUpdate::of(&request);
        self.nodes[node].disk.pending_updates.extend(update.map(|update| (job, update)));
        match storage.submit(job, request) {
            Some(reply) => {
                self.schedule(0, node, SimEvent::Input(Box::new(Input::StoreResult { job, reply })))
            }
            None => self.schedule_storage_step(node),
        }
    }

    fn schedule_storage_step(&mut self, node: usize) {
        if !std::mem::replace(&mut self.nodes[node].disk.is_step_scheduled, true) {
            let delay_ms = self.random_io_delay_ms(node);
            self.schedule(delay_ms, node, SimEvent::StorageStep);
        }
    }

    pub(super) fn random_io_delay_ms(&mut self, node: usize) -> u64 {
        let slowdown = self.nodes[node].disk.slowdown_factor * self.slowdown_factor(node);
        self.rng.below(self.settings.max_commit_latency_ms + 1) * slowdown
    }

    pub(super) fn step_storage(&mut self, node: usize) {
        let disk = &mut self.nodes[node].disk;
        disk.is_step_scheduled = false;
        let (replies, activity) = disk.storage().expect("a step was scheduled").step(self.now_ms);
        for (job, reply) in replies {
            if let Some(update) = self.nodes[node].disk.pending_updates.remove(&job) {
                self.audit_update(node, update, &reply);
            }
            self.schedule_store_reply(node, job, reply);
        }
        match activity {
            Activity::Idle => {}
            Activity::Busy => self.schedule_storage_step(node),
            Activity::Exited => {
                self.crash(node);
                self.schedule(RESTART_DELAY_MS, node, SimEvent::RetryAdmission);
            }
        }
    }

    pub(super) fn tick_storage(&mut self, node: usize) {
        if let Some(storage) = self.nodes[node].disk.storage().filter(|_| self.is_up(node)) {
            self.update_machine(node, |machine, now| ((), storage.on_tick(machine, now)));
            self.schedule_storage_step(node);
        }
    }

    /// Ends the process of a node that could not start, and schedules another attempt.
    pub(super) fn on_failed_start(&mut self, node: usize, error: &StoreError) {
        self.trace_event(None, || format!("n{node} fails to start: {error}"));
        self.nodes[node].machine = None;
        self.nodes[node].disk.storage().expect("the in-memory store cannot fail").stop(false);
        self.schedule(RESTART_DELAY_MS, node, SimEvent::RetryAdmission);
    }
}
