//! Simulated disks: I/O scheduling, crash behaviour and disk faults.
//!
//! Like the real store, a simulated store has several files, each with its own writer.
//!
//! Guarantees:
//! - Writes to one file commit in request order. Writes to different files, and all reads,
//!   interleave arbitrarily.
//! - A node receives replies in the order in which its store executed the requests.
//! - A crash loses all queued writes. With relaxed durability or a disk that ignores fsync, it can
//!   also lose unsynced commits, independently per file.
//! - A torn write commits an arbitrary prefix of each file's queue and acknowledges none of it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Digest;
use kinfold_cluster::membership::lease::LEASE_RECORD;
use kinfold_protocol::effect::{
    Input, JobId, StoreError, StoreReply, StoreRequest, StoreResult, TreePage,
};
use kinfold_protocol::replica::{Mutation, MutationOutcome};
use kinfold_store::Store;
use kinfold_store::memory::{
    FILE_COUNT, MemoryStore, STRICT_FILE_INDEX, StoreSnapshot, file_for_partition,
};
use kinfold_store::startup::StoredState;
use kinfold_strict::storage::{StoredNode, StrictStoreReply, StrictStoreRequest};

use crate::coverage::Check;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::random::Choose;
use crate::storage::{Storage, StoredRow};
use crate::{SimEvent, Simulation};

/// Mean number of commits between simulated OS writebacks of a file when fsync is not used.
const WRITEBACK_ONE_IN: u64 = 16;

/// Maximum number of old disk images kept for rollback faults.
const MAX_DISK_BACKUPS: usize = 4;

/// Durability mode, which determines the data lost in a power failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Every acknowledged write is fsynced and survives. This is the real store's default.
    #[default]
    Synced,
    /// Writes since the last OS writeback are lost on power failure. The store detects the unclean
    /// shutdown and takes a new incarnation id.
    Os,
}

/// What holds a node's data.
enum Backend {
    /// The in-memory store, whose scheduling and faults this module simulates.
    Memory(Box<MemoryStore>),
    Storage(Rc<dyn Storage>),
}

/// What the checks need to know about the update of a row when its reply arrives.
pub(super) struct RowUpdate {
    file: u32,
    key: ItemKey,
    incoming_versions: Vec<(Dot, Option<Bytes>)>,
    context_newest_us: Option<u64>,
    is_context_only_repair: bool,
}

impl RowUpdate {
    /// Returns `None` unless the request updates one row.
    pub fn of(request: &StoreRequest) -> Option<Self> {
        let StoreRequest::Update { partition, key, mutation, .. } = request else {
            return None;
        };
        let mut incoming_versions: Vec<(Dot, Option<Bytes>)> = Vec::new();
        let mut context_newest_us = None;
        match mutation {
            Mutation::Write { write, .. } => {
                context_newest_us = Some(write.client_context.newest_us())
            }
            _ => incoming_versions
                .extend(mutation.incoming_set().into_iter().flat_map(dotted_values)),
        }
        // Do not count an anti-entropy repair that carries only a causal context as a row write.
        // Such repairs are expected from a replica that missed the garbage collection of a
        // tombstone.
        let is_context_only_repair =
            matches!(mutation, Mutation::Repair { set, .. } if set.is_absent());
        Some(RowUpdate {
            file: file_for_partition(*partition),
            key: key.clone(),
            incoming_versions,
            context_newest_us,
            is_context_only_repair,
        })
    }
}

/// A node's simulated disk, with its write queue and active faults.
pub(super) struct SimDisk {
    backend: Backend,
    /// The updates to which the [`Storage`] has not replied yet.
    pub pending_updates: BTreeMap<JobId, RowUpdate>,
    /// Whether the event queue holds a step of the [`Storage`].
    pub is_step_scheduled: bool,
    /// Digests of the modules stored on this disk.
    pub stored_modules: BTreeSet<Digest>,
    /// Writes waiting to be committed, oldest first.
    pub write_queue: VecDeque<(JobId, StoreRequest)>,
    /// Arrival time of the latest scheduled reply, used to keep replies in order.
    last_reply_ms: u64,
    /// Whether writes fail because the disk is full.
    pub is_full: bool,
    /// Whether only the store's reserve is left, which serves metadata and deletions but no values.
    pub has_only_reserve: bool,
    /// Whether the leaf index is missing and does not fit, as after an upgrade on a full disk.
    pub lacks_index: bool,
    /// Whether a full disk has made a metadata write fail since the node last persisted its
    /// reservation of heartbeat numbers (the heartbeat lease).
    pub was_full_since_lease: bool,
    /// Whether writes stay queued until the node is killed.
    pub is_stalled: bool,
    /// Percentage of reads that fail with an I/O error.
    pub read_error_percent: u64,
    /// Factor by which I/O latency is multiplied.
    pub slowdown_factor: u64,
    /// Number of rows that multi-row reads have returned, apart from the scrub.
    pub bulk_rows_read: usize,
    /// Number of rows that scans in storage order have visited.
    pub sequential_rows_read: usize,
    /// If set, records the rows of multi-row writes, with the time at which they were submitted.
    pub bulk_writes: Option<Vec<(u64, Partition, ItemKey)>>,
    /// The state that would survive a power failure. Tracked under [`Durability::Os`] or while
    /// fsync is ignored.
    synced_state: Option<StoreSnapshot>,
    /// Whether the disk acknowledges fsync without persisting the data.
    ignores_fsync: bool,
    /// The row most recently written to each file, which a torn write corrupts.
    last_written_rows: BTreeMap<u32, (Partition, ItemKey)>,
    /// Old disk images, oldest first.
    saved_images: VecDeque<StoreSnapshot>,
}

impl StoredState for SimDisk {
    fn store_incarnation(&self) -> u64 {
        self.incarnation()
    }

    fn record(&self, name: &str) -> StoreResult<Option<Vec<u8>>> {
        match &self.backend {
            Backend::Memory(store) => store.read_metadata(name),
            Backend::Storage(storage) => Ok(storage.record(name)),
        }
    }

    fn raft_state(&self) -> StoreResult<StoredNode> {
        load_strict_state(|request| self.call(request))
    }
}

impl SimDisk {
    fn new(backend: Backend) -> Self {
        SimDisk {
            backend,
            pending_updates: BTreeMap::new(),
            is_step_scheduled: false,
            stored_modules: BTreeSet::new(),
            write_queue: VecDeque::new(),
            last_reply_ms: 0,
            is_full: false,
            has_only_reserve: false,
            lacks_index: false,
            was_full_since_lease: false,
            is_stalled: false,
            read_error_percent: 0,
            slowdown_factor: 1,
            bulk_rows_read: 0,
            sequential_rows_read: 0,
            bulk_writes: None,
            synced_state: None,
            ignores_fsync: false,
            last_written_rows: BTreeMap::new(),
            saved_images: VecDeque::new(),
        }
    }

    /// Returns the in-memory store. Panics if the node runs on a [`Storage`].
    pub fn memory(&self) -> &MemoryStore {
        match &self.backend {
            Backend::Memory(store) => store,
            Backend::Storage(_) => panic!("this fault or check needs the in-memory store"),
        }
    }

    /// Returns the node's storage, or `None` if it runs on the in-memory store.
    pub fn storage(&self) -> Option<Rc<dyn Storage>> {
        match &self.backend {
            Backend::Memory(_) => None,
            Backend::Storage(storage) => Some(storage.clone()),
        }
    }

    /// Executes a request of a starting node.
    pub fn call(&self, request: StoreRequest) -> StoreResult {
        match &self.backend {
            Backend::Memory(store) => execute_sync(&**store, request),
            Backend::Storage(storage) => storage.call(request),
        }
    }

    /// Executes a read for a check, without injected errors.
    pub fn inspect(&self, request: StoreRequest) -> StoreResult {
        match &self.backend {
            Backend::Memory(store) => execute_sync(&**store, request),
            Backend::Storage(storage) => storage.inspect(request),
        }
    }

    /// Returns the rows. The in-memory store omits corrupt ones, whereas a [`Storage`] fails.
    pub fn rows(&self) -> StoreResult<Vec<StoredRow>> {
        match &self.backend {
            Backend::Memory(store) => Ok(store.rows()),
            Backend::Storage(storage) => storage.rows(),
        }
    }

    pub fn incarnation(&self) -> u64 {
        match &self.backend {
            Backend::Memory(store) => store.incarnation(),
            Backend::Storage(storage) => storage.incarnation(),
        }
    }

    pub fn renew_incarnation(&self, incarnation: u64) {
        match &self.backend {
            Backend::Memory(store) => {
                store.renew_incarnation(incarnation).expect("the in-memory store cannot fail")
            }
            Backend::Storage(storage) => storage.renew_incarnation(incarnation),
        }
    }

    /// Discards the requests of a process that has ended.
    pub fn stop(&mut self, loses_power: bool) {
        self.write_queue.clear();
        self.pending_updates.clear();
        self.is_step_scheduled = false;
        if let Backend::Storage(storage) = &self.backend {
            storage.stop(loses_power);
        }
    }

    /// Saves an image of the disk for a later rollback.
    pub fn save_image(&mut self) {
        if self.saved_images.len() == MAX_DISK_BACKUPS {
            self.saved_images.pop_front();
        }
        self.saved_images.push_back(self.memory().snapshot());
    }

    /// Returns true if a disk image has been saved.
    pub fn can_restore(&self) -> bool {
        !self.saved_images.is_empty()
    }

    /// Rolls the disk back to a saved image, including the store's incarnation number and
    /// membership state. Panics if no image has been saved.
    pub fn restore(&mut self, choice: usize) {
        let disk_image = self.saved_images[choice % self.saved_images.len()].clone();
        self.memory().restore(disk_image);
    }

    /// Discards unsynced writes and starts a new store incarnation, as after a detected unclean
    /// shutdown.
    pub fn lose_unsynced_writes(&mut self, incarnation: u64) {
        if let Some(synced_state) = &self.synced_state {
            let mut snapshot = synced_state.clone();
            // Keep the current contents of the strict (Raft) tables' file, because every commit to
            // that file is fsynced.
            snapshot.restore_file(STRICT_FILE_INDEX, &self.memory().snapshot());
            self.memory().restore(snapshot);
        }
        self.renew_incarnation(incarnation);
    }

    /// Replaces this disk's strict table data with the data of `other`.
    pub fn replace_strict_file(&mut self, other: &MemoryStore) {
        let mut snapshot = self.memory().snapshot();
        snapshot.restore_file(STRICT_FILE_INDEX, &other.snapshot());
        self.memory().restore(snapshot);
    }

    /// Makes the disk acknowledge fsync without persisting anything.
    pub fn ignore_fsync(&mut self) {
        self.ignores_fsync = true;
        self.synced_state = Some(self.memory().snapshot());
    }

    /// Simulates a power failure on a disk that ignores fsync. Unsynced writes are lost without the
    /// store noticing. If `torn_file` is set, the last row written to that file is corrupted.
    pub fn lose_write_cache(&mut self, torn_file: Option<u32>) {
        self.ignores_fsync = false;
        if let Some(synced_state) = self.synced_state.take() {
            self.memory().restore(synced_state);
        }
        let row = torn_file.and_then(|file| self.last_written_rows.get(&file));
        if let Some((partition, key)) = row {
            self.memory().corrupt_row(*partition, key);
        }
    }

    /// Executes a request, and counts its rows and the limit that its reply has reached, if any.
    fn execute(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        match &request {
            StoreRequest::LoadTree { .. } if self.lacks_index => return Err(StoreError::Full),
            StoreRequest::ReadDueRows(_) | StoreRequest::ReadChildHashes(_) if self.lacks_index => {
                return Err(StoreError::Corrupt("the leaf index is missing".to_owned()));
            }
            _ => {}
        }
        let reply = execute_sync(self.memory(), request.clone());
        self.bulk_rows_read += match &reply {
            Ok(StoreReply::MerkleLeaves { leaves, .. }) => leaves.len(),
            Ok(StoreReply::Rows { rows, .. }) => rows.len(),
            Ok(StoreReply::DueRows(page)) => page.rows.len(),
            Ok(StoreReply::Tree(TreePage::Recovering { rows_read })) => *rows_read,
            _ => 0,
        };
        if let Ok(StoreReply::FileRows(page)) = &reply {
            self.sequential_rows_read += page.visited_count;
        }
        reply.inspect(|reply| crate::limits::count_full_page(&request, reply))
    }

    fn record_bulk_write(&mut self, now_ms: u64, request: &StoreRequest) {
        match (&mut self.bulk_writes, request) {
            (Some(writes), StoreRequest::UpdateMany { partition, rows }) => {
                writes.extend(rows.iter().map(|(key, _)| (now_ms, *partition, key.clone())));
            }
            (Some(writes), StoreRequest::DeleteRows { partition, items, .. }) => {
                writes.extend(items.iter().map(|(key, _)| (now_ms, *partition, key.clone())));
            }
            _ => {}
        }
    }

    /// Returns the database file that a write goes to.
    fn file_of(request: &StoreRequest) -> u32 {
        match request {
            StoreRequest::Update { partition, .. }
            | StoreRequest::UpdateMany { partition, .. }
            | StoreRequest::AddHints { partition, .. }
            | StoreRequest::DeleteRows { partition, .. }
            | StoreRequest::DeleteCorruptRows { partition, .. }
            | StoreRequest::CountPartitionHints { partition }
            | StoreRequest::LoadTree { partition, .. }
            | StoreRequest::ScanLeaves { partition, .. } => file_for_partition(*partition),
            StoreRequest::Scrub { file, .. } => *file,
            StoreRequest::DropHints { hints } => {
                hints.first().map_or(0, |(_, partition, ..)| file_for_partition(*partition))
            }
            StoreRequest::Strict(_) => STRICT_FILE_INDEX,
            _ => 0,
        }
    }

    /// Removes the oldest queued write of the file that `choice` selects. Returns `None` if the
    /// queue is empty.
    fn pop_write(&mut self, choice: u64) -> Option<(JobId, StoreRequest)> {
        let mut files: Vec<u32> = Vec::new();
        for (_, request) in &self.write_queue {
            let file = SimDisk::file_of(request);
            if !files.contains(&file) {
                files.push(file);
            }
        }
        let file = *files.get((choice % files.len().max(1) as u64) as usize)?;
        let index =
            self.write_queue.iter().position(|(_, request)| SimDisk::file_of(request) == file)?;
        self.write_queue.remove(index)
    }
}

impl Simulation {
    /// Creates an empty disk for a node.
    pub(super) fn new_disk(&mut self, node: usize) -> SimDisk {
        let seed = self.rng.next_u64();
        SimDisk::new(match &self.storage_factory {
            Some(create) => Backend::Storage(create(node, seed)),
            None => Backend::Memory(Box::new(MemoryStore::new(seed))),
        })
    }

    /// Schedules a store request to execute after a random I/O delay.
    pub(super) fn submit_to_store(&mut self, node: usize, job: JobId, request: StoreRequest) {
        if let Some(ledger) = &mut self.scenario.ledger {
            ledger.on_store_request(&request);
        }
        if let StoreRequest::Update { key, mutation: Mutation::Join { planned, .. }, .. } = &request
        {
            self.audit.open_proposals.remove(&(key.clone(), planned.set.hash()));
        }
        self.check_write_deadline(&request);
        self.record_slow_clock(node, &request);
        self.nodes[node].disk.record_bulk_write(self.now_ms, &request);
        if let Some(storage) = self.nodes[node].disk.storage() {
            return self.submit_to_storage(node, &*storage, job, request);
        }
        let delay_ms = self.random_io_delay_ms(node);
        let event = match request {
            StoreRequest::Read { .. }
            | StoreRequest::ReadStateHash { .. }
            | StoreRequest::ReadForDedup { .. }
            | StoreRequest::ReadHints { .. }
            | StoreRequest::CountHints
            | StoreRequest::ReadBucketLeaves { .. }
            | StoreRequest::ReadChildHashes(_)
            | StoreRequest::ReadLeaves { .. }
            | StoreRequest::ReadDueRows(_)
            | StoreRequest::ReadMany { .. }
            | StoreRequest::Scan { .. }
            | StoreRequest::ScanFile(_)
            | StoreRequest::ReadChanges { .. }
            | StoreRequest::Strict(
                StrictStoreRequest::Read { .. }
                | StrictStoreRequest::ReadEntries { .. }
                | StrictStoreRequest::ReadSnapshotPage { .. }
                | StrictStoreRequest::ListKeys { .. }
                | StrictStoreRequest::EstimateSize { .. }
                | StrictStoreRequest::FindCorruptRows { .. }
                | StrictStoreRequest::Scan { .. }
                | StrictStoreRequest::ReadChanges { .. },
            ) => SimEvent::StoreRead(job, Box::new(request)),
            write_request => {
                self.nodes[node].disk.write_queue.push_back((job, write_request));
                SimEvent::Commit
            }
        };
        self.schedule(delay_ms, node, event);
    }

    /// Commits the oldest queued write of a random file.
    pub(super) fn commit_next_write(&mut self, node: usize) {
        if self.nodes[node].disk.is_stalled {
            return;
        }
        let choice = self.rng.next_u64();
        if let Some((job, request)) = self.nodes[node].disk.pop_write(choice) {
            // Let ordered reads succeed on a full disk: they use the write queue, but modify no row.
            let is_read_only = matches!(
                request,
                StoreRequest::ScanLeaves { .. }
                    | StoreRequest::LoadTree { .. }
                    | StoreRequest::Scrub { .. }
                    | StoreRequest::CountPartitionHints { .. }
            );
            let metadata_name = match &request {
                StoreRequest::PutMeta { name, .. } => Some(*name),
                _ => None,
            };
            let reply = if self.nodes[node].disk.is_full && !is_read_only {
                Err(StoreError::Full)
            } else {
                self.execute_write(node, request)
            };
            if let Some(name) = metadata_name {
                self.on_metadata_write(node, name);
            }
            self.schedule_store_reply(node, job, reply);
            self.simulate_writeback(node);
        }
    }

    /// Updates the disk's state after an attempted metadata write. If strict tables exist, metadata
    /// is fsynced in every durability mode.
    pub(super) fn on_metadata_write(&mut self, node: usize, name: &str) {
        let disk = &mut self.nodes[node].disk;
        disk.was_full_since_lease =
            disk.is_full || disk.was_full_since_lease && name != LEASE_RECORD;
        let is_synced = !self.strict_items.is_empty() && !disk.ignores_fsync;
        if let (Some(synced_state), Backend::Memory(store)) =
            (&mut disk.synced_state, &disk.backend)
            && is_synced
        {
            synced_state.restore_file(0, &store.snapshot());
        }
    }

    /// Occasionally flushes a random file, as the OS would, if commits are not fsynced.
    fn simulate_writeback(&mut self, node: usize) {
        let skips_fsync = self.settings.durability == Durability::Os;
        if !skips_fsync && !self.nodes[node].disk.ignores_fsync {
            return;
        }
        let (should_flush, file) =
            (self.rng.below(WRITEBACK_ONE_IN) == 0, self.rng.below(FILE_COUNT.into()));
        let disk = &mut self.nodes[node].disk;
        let current_state = disk.memory().snapshot();
        match &mut disk.synced_state {
            None => disk.synced_state = Some(current_state),
            Some(synced_state) if should_flush => {
                synced_state.restore_file(file as u32, &current_state)
            }
            Some(_) => {}
        }
    }

    /// Simulates a power failure during I/O: a random prefix of each file's queued writes is
    /// committed, and none is acknowledged.
    pub(super) fn simulate_torn_writes(&mut self, node: usize) {
        self.nodes[node].disk.slowdown_factor = 1;
        if self.nodes[node].disk.is_full {
            return;
        }
        let queued_writes = std::mem::take(&mut self.nodes[node].disk.write_queue);
        let mut durable_counts: BTreeMap<u32, u64> = BTreeMap::new();
        for (_, request) in queued_writes {
            let file = SimDisk::file_of(&request);
            // Pick how many of this file's queued writes (0 to 9) reach the disk before the crash.
            // Queues are short, so about half of the time the whole queue is committed.
            let remaining_commits =
                durable_counts.entry(file).or_insert_with(|| self.rng.below(4) * self.rng.below(4));
            if *remaining_commits == 0 {
                if let StoreRequest::Update { partition, key, .. } = &request
                    && is_planted(PlantedBug::NonAtomicRowUpdate)
                {
                    self.nodes[node].disk.memory().remove_row(*partition, key);
                }
                continue;
            }
            *remaining_commits -= 1;
            // Discard the reply, because the process has crashed.
            drop(self.execute_write(node, request));
        }
    }

    /// Executes a store read, or fails it with the disk's read error probability.
    pub(super) fn execute_read(&mut self, node: usize, job: JobId, request: StoreRequest) {
        let error_percent = self.nodes[node].disk.read_error_percent;
        let reply = if error_percent > 0 && self.rng.below(100) < error_percent {
            Err(StoreError::Io("a simulated failure to read".to_owned()))
        } else {
            self.nodes[node].disk.execute(request)
        };
        self.schedule_store_reply(node, job, reply);
    }

    /// Delivers a store reply after a delay, so that a crash can fall between commit and
    /// acknowledgement.
    pub(super) fn schedule_store_reply(
        &mut self,
        node: usize,
        job: JobId,
        reply: Result<StoreReply, StoreError>,
    ) {
        let delay_ms = self.rng.below(2) * self.slowdown_factor(node);
        let at_ms = (self.now_ms + delay_ms).max(self.nodes[node].disk.last_reply_ms);
        self.nodes[node].disk.last_reply_ms = at_ms;
        let input = Box::new(Input::StoreResult { job, reply });
        self.schedule(at_ms - self.now_ms, node, SimEvent::Input(input));
    }

    /// Records the time from which a request makes the change logs count, if it does.
    pub(super) fn audit_log_start(&mut self, node: usize, request: &StoreRequest) {
        if let StoreRequest::SetChangeRetention(retention) = request
            && retention.advances_sequence
        {
            let incarnation = self.nodes[node].disk.incarnation();
            self.audit.record_log_start(incarnation, retention.now_us);
        }
    }

    /// Applies a write to the in-memory store, and checks the result.
    fn execute_write(
        &mut self,
        node: usize,
        request: StoreRequest,
    ) -> Result<StoreReply, StoreError> {
        self.audit_log_start(node, &request);
        if let StoreRequest::UpdateMany { partition, rows } = request {
            return Ok(StoreReply::updated_many(rows.into_iter().map(|(key, mutation)| {
                let request = StoreRequest::Update { partition, key, mutation, hints: Vec::new() };
                self.execute_write(node, request)
            })));
        }
        let StoreRequest::Update { partition, key, mutation, .. } = &request else {
            return self.nodes[node].disk.execute(request);
        };
        let stores_value = match mutation {
            Mutation::Sync { set, .. }
            | Mutation::Accept { set, .. }
            | Mutation::Repair { set, .. } => set.has_versions(),
            _ => true,
        };
        if stores_value && self.nodes[node].disk.has_only_reserve {
            return Err(StoreError::Full);
        }
        let update = RowUpdate::of(&request).expect("the request updates a row");
        self.nodes[node].disk.last_written_rows.insert(update.file, (*partition, key.clone()));
        let reply = execute_sync(self.nodes[node].disk.memory(), request);
        self.audit_update(node, update, &reply);
        reply
    }

    /// Records the result of an update, and checks that each stored dot (write identifier) belongs to
    /// only one client write.
    pub(super) fn audit_update(&mut self, node: usize, update: RowUpdate, reply: &StoreResult) {
        let RowUpdate {
            file,
            key,
            mut incoming_versions,
            context_newest_us,
            is_context_only_repair,
        } = update;
        if let Ok(StoreReply::Updated(outcome, leaf)) = reply {
            if let Some(log_entry) = leaf.as_ref().and_then(|leaf| leaf.log_entry) {
                let log = (self.nodes[node].disk.incarnation(), file);
                self.audit.record_change(log, log_entry.sequence, &key);
            }
            match outcome {
                MutationOutcome::Written(written) => {
                    self.row_writes += 1;
                    self.audit.record_write(written.dot, self.now_ms);
                    incoming_versions.extend(dotted_values(&written.delta));
                    if let Some(ledger) = &mut self.scenario.ledger {
                        ledger.on_write_stored(node, self.now_ms, &key, &written.delta);
                    }
                    // Check the new sibling's timestamp only if the sibling is present: after a
                    // deduplicated retry, it may already be superseded.
                    let new_version = written.delta.siblings().find(|(dot, _)| *dot == written.dot);
                    if new_version.is_some_and(|(_, version)| {
                        Some(version.written_at_us) <= context_newest_us
                    }) {
                        self.report_violation(3, Some(&key), || {
                            "a write's timestamp is not after its causal context".to_owned()
                        });
                    }
                    self.check_written_once(&key, &incoming_versions);
                }
                MutationOutcome::Synced { changed: true } | MutationOutcome::Replaced => {
                    self.row_writes += u64::from(!is_context_only_repair);
                }
                // Skip the check for duplicate write ids (dots), because nothing was stored.
                MutationOutcome::Synced { changed: false }
                | MutationOutcome::NeedsMerge(_)
                | MutationOutcome::KeyReused
                | MutationOutcome::TooManySiblings(_)
                | MutationOutcome::Conflict(_) => incoming_versions.clear(),
            }
            let name = self.trace_name(node);
            self.trace_event(Some(&key), || {
                format!("{name} stores: {}", crate::trace::describe_outcome(outcome))
            });
            for (dot, value) in incoming_versions {
                self.coverage.record(Check::UniqueDots);
                let first_seen_value =
                    self.value_by_dot.entry(dot).or_insert_with(|| value.clone());
                if *first_seen_value != value {
                    self.report_violation(5, Some(&key), || {
                        format!("{dot:?} was assigned to two writes")
                    });
                }
            }
        }
    }

    /// Checks that each client write was executed only once, and so has one dot (unique write id).
    /// A write executed twice would reappear after its first copy is superseded.
    fn check_written_once(&mut self, key: &ItemKey, incoming_versions: &[(Dot, Option<Bytes>)]) {
        let is_register = self.register_tables.contains(&key.table());
        for (dot, value) in incoming_versions.iter().filter(|_| is_register) {
            let Some(value) = value else { continue };
            let first_seen_dot = *self.dot_by_value.entry(value.clone()).or_insert(*dot);
            if first_seen_dot != *dot {
                self.report_violation(3, Some(key), || {
                    let value = value.escape_ascii();
                    format!(
                        "the write {value} was executed twice, as {first_seen_dot:?} and {dot:?}"
                    )
                });
            }
        }
    }
}

fn dotted_values(set: &SiblingSet) -> impl Iterator<Item = (Dot, Option<Bytes>)> + '_ {
    set.siblings()
        // Identify a write by its idempotency key if present, because two coordinators may have
        // given the same write different dots.
        .map(|(dot, version)| (version.idempotency_dot().unwrap_or(dot), version.value.clone()))
}

pub(super) fn execute_sync(
    store: &dyn Store,
    request: StoreRequest,
) -> Result<StoreReply, StoreError> {
    let reply_slot = Arc::new(Mutex::new(None));
    let callback_slot = reply_slot.clone();
    store.submit(
        request,
        Box::new(move |reply| *callback_slot.lock().expect("no panic") = Some(reply)),
    );
    reply_slot.lock().expect("no panic").take().expect("the in-memory store replies synchronously")
}

/// Reads an item's sibling set directly from a store. Fails if the row is corrupt.
pub(super) fn read_sibling_set(
    disk: &SimDisk,
    partition: Partition,
    key: &ItemKey,
) -> Result<SiblingSet, StoreError> {
    let key = key.clone();
    match disk.inspect(StoreRequest::Read { partition, key })? {
        StoreReply::Row(row) => Ok(row.map(|(row, _)| row.set).unwrap_or_default()),
        other => panic!("a read gave {other:?}"),
    }
}

/// Loads the Raft state of the store that `execute` accesses.
pub(super) fn load_strict_state(
    execute: impl FnOnce(StoreRequest) -> StoreResult,
) -> StoreResult<StoredNode> {
    match execute(StoreRequest::Strict(StrictStoreRequest::LoadNode))? {
        StoreReply::Strict(StrictStoreReply::StoredNode(state)) => Ok(*state),
        other => panic!("loading the Raft state gave {other:?}"),
    }
}

pub(super) fn count_hints(disk: &SimDisk) -> Result<u64, StoreError> {
    match disk.inspect(StoreRequest::CountHints)? {
        StoreReply::HintCounts(counts) => Ok(counts.iter().map(|(_, count)| count).sum()),
        other => panic!("counting hints gave {other:?}"),
    }
}
