//! An in-memory store for simulations, the model checker and tests.
//!
//! It provides the guarantees of [`Store`]. Every request completes before `submit` returns, and
//! replies are deterministic and in write order as long as one thread submits at a time.
//!
//! Simulations inject disk faults: [`MemoryStore::snapshot`] and [`MemoryStore::restore`] save and
//! roll back the entire store, [`MemoryStore::corrupt_row`] corrupts a row, and
//! [`StoreSnapshot::restore_file`] rolls back a single file.

mod bulk_reads;
mod changes;
mod evicted_keys;
mod hints;
mod leaf_storage;
mod strict;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use kinfold_causality::evicted_keys::{apply_with_evicted_keys, keys_to_look_up};
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::changes::ChangeLogPosition;
use kinfold_protocol::effect::{DueTimes, LeafChange, StoreError, StoreReply, StoreRequest};
use kinfold_protocol::replica::{Mutation, Row};
use kinfold_strict::storage::StoredNode as StoredStrictState;

use self::changes::MemoryChangeLog;
use self::evicted_keys::EvictedIdempotencyKeys;
use self::leaf_storage::IndexedFile;
use self::strict::StrictMemoryStore;
use crate::leaf_index::{LeafIndex, Task};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::{ReplyCallback, Store, StoreStats};

/// Number of simulated database files, each of which can lose data independently. Partitions are
/// spread over them as in the SQLite store, and the first also holds the metadata.
pub const FILE_COUNT: u32 = 4;

/// Index of the simulated file for strict tables.
pub const STRICT_FILE_INDEX: u32 = FILE_COUNT;

/// Returns the index of the file that stores `partition`.
pub fn file_for_partition(partition: Partition) -> u32 {
    partition.0 % FILE_COUNT
}

/// A row with its state hash, which is computed on write as in the SQLite store.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StoredRow {
    row: Row,
    state_hash: StateHash,
    /// Whether reads of this row fail with a simulated corruption error.
    is_corrupt: bool,
}

impl StoredRow {
    fn intact_row(&self) -> Option<&StoredRow> {
        (!self.is_corrupt).then_some(self)
    }
}

/// A point-in-time copy of everything in a [`MemoryStore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreSnapshot {
    incarnation: u64,
    rows: BTreeMap<(Partition, ItemKey), StoredRow>,
    files: [IndexedFile; FILE_COUNT as usize],
    /// Hints by sequence number.
    hints: BTreeMap<i64, (NodeId, Partition, ItemKey)>,
    /// Reverse index of `hints`: maps (partition, item key, target node) to the hint's sequence
    /// number.
    hint_sequences: BTreeMap<(Partition, ItemKey, NodeId), i64>,
    last_hint_sequence: i64,
    metadata: BTreeMap<String, Vec<u8>>,
    change_log: MemoryChangeLog,
    evicted_keys: EvictedIdempotencyKeys,
    strict_store: StrictMemoryStore,
}

impl StoreSnapshot {
    /// Replaces the contents of one simulated file with its contents in `other`.
    pub fn restore_file(&mut self, file_index: u32, other: &StoreSnapshot) {
        if file_index == STRICT_FILE_INDEX {
            self.strict_store = other.strict_store.clone();
            return;
        }
        let is_in_file = |partition: Partition| file_for_partition(partition) == file_index;
        self.rows.retain(|(partition, _), _| !is_in_file(*partition));
        let rows = other.rows.iter();
        let rows = rows.filter(|((partition, _), _)| is_in_file(*partition));
        self.rows.extend(rows.map(|(row_key, entry)| (row_key.clone(), entry.clone())));
        self.files[file_index as usize].clone_from(&other.files[file_index as usize]);
        self.hints.retain(|_, (_, partition, _)| !is_in_file(*partition));
        self.hint_sequences.retain(|(partition, ..), _| !is_in_file(*partition));
        for (sequence, hint) in &other.hints {
            let (target, partition, key) = hint;
            if is_in_file(*partition) {
                let hint_key = (*partition, key.clone(), *target);
                self.hint_sequences.insert(hint_key, *sequence);
                self.hints.insert(*sequence, hint.clone());
            }
        }
        self.last_hint_sequence = self.last_hint_sequence.max(other.last_hint_sequence);
        self.change_log.restore_file(file_index, &other.change_log);
        self.evicted_keys.restore_file(file_index, &other.evicted_keys);
        if file_index == 0 {
            self.metadata = other.metadata.clone();
            self.incarnation = other.incarnation;
        }
    }
}

/// An in-memory [`Store`] with fault injection.
pub struct MemoryStore {
    state: Mutex<MemoryStoreState>,
}

struct MemoryStoreState {
    contents: StoreSnapshot,
    /// The part of each file's leaf index that a crash loses.
    leaf_indexes: Vec<LeafIndex>,
    stats: StoreStats,
    is_closed: bool,
    disk_full: bool,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new(incarnation: u64) -> Self {
        let strict_store = StrictMemoryStore::new(incarnation);
        let mut contents = StoreSnapshot { incarnation, strict_store, ..StoreSnapshot::default() };
        MemoryStore {
            state: Mutex::new(MemoryStoreState {
                leaf_indexes: contents.open_leaf_indexes(),
                contents,
                stats: StoreStats::default(),
                is_closed: false,
                disk_full: false,
            }),
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, MemoryStoreState> {
        self.state.lock().expect("no code panics under this lock")
    }

    /// Returns a copy of the store's current contents.
    pub fn snapshot(&self) -> StoreSnapshot {
        self.lock_state().contents.clone()
    }

    /// Restores a snapshot, including its incarnation, and reopens the store. Simulates a crash
    /// that lost all later writes.
    pub fn restore(&self, snapshot: StoreSnapshot) {
        let mut state = self.lock_state();
        state.contents = snapshot;
        state.leaf_indexes = state.contents.open_leaf_indexes();
        state.is_closed = false;
    }

    /// Returns all readable rows, ordered by partition, table, partition key and sort key.
    pub fn rows(&self) -> Vec<(Partition, ItemKey, Row)> {
        let state = self.lock_state();
        let rows = state.contents.rows.iter();
        let readable_rows = rows.filter(|(_, entry)| !entry.is_corrupt);
        readable_rows
            .map(|((partition, key), entry)| (*partition, key.clone(), entry.row.clone()))
            .collect()
    }

    /// Returns a row, or `None` if it is absent or corrupt.
    pub fn row(&self, partition: Partition, key: &ItemKey) -> Option<Row> {
        let state = self.lock_state();
        let entry = state.contents.rows.get(&(partition, key.clone()))?;
        entry.intact_row().map(|entry| entry.row.clone())
    }

    /// Marks a row as corrupt until it is repaired. Returns false if it does not exist.
    pub fn corrupt_row(&self, partition: Partition, key: &ItemKey) -> bool {
        let mut state = self.lock_state();
        let entry = state.contents.rows.get_mut(&(partition, key.clone()));
        entry.map(|entry| entry.is_corrupt = true).is_some()
    }

    /// Marks a strict table's item as corrupt until it is overwritten. Returns false if it does not
    /// exist.
    pub fn corrupt_strict_item(&self, group: Partition, key: &ItemKey) -> bool {
        self.lock_state().contents.strict_store.corrupt_item(group, key)
    }

    /// Silently removes a row, simulating a torn write. Returns false if it does not exist.
    pub fn remove_row(&self, partition: Partition, key: &ItemKey) -> bool {
        let row_key = (partition, key.clone());
        self.lock_state().contents.rows.remove(&row_key).is_some()
    }

    /// Returns the keys of the corrupt rows, in order.
    pub fn corrupt_rows(&self) -> Vec<(Partition, ItemKey)> {
        let state = self.lock_state();
        let rows = state.contents.rows.iter();
        rows.filter(|(_, entry)| entry.is_corrupt).map(|(row_key, _)| row_key.clone()).collect()
    }

    /// Simulates a full disk, which rejects writes but still serves reads.
    #[cfg(test)]
    pub fn set_disk_full(&self, disk_full: bool) {
        self.lock_state().disk_full = disk_full;
    }
}

impl MemoryStoreState {
    fn execute(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        if self.is_closed {
            return Err(StoreError::Closed);
        }
        let corruption_count = &mut self.stats.corrupt_rows;
        let contents = &mut self.contents;
        let request = match request {
            StoreRequest::UpdateMany { partition, rows } if !self.disk_full => {
                return Ok(StoreReply::updated_many(rows.into_iter().map(|(key, mutation)| {
                    self.execute(StoreRequest::Update { partition, key, mutation, hints: vec![] })
                })));
            }
            StoreRequest::Strict(request) => {
                if self.disk_full && StrictMemoryStore::is_write(&request) {
                    return Err(StoreError::Full);
                }
                return contents.strict_store.execute(request).map(StoreReply::Strict);
            }
            StoreRequest::Read { partition, key } => {
                let entry = contents.rows.get(&(partition, key.clone()));
                let row = check_readable(entry, &key, corruption_count)?;
                let row = row.map(|entry| (entry.row.clone(), entry.state_hash));
                return Ok(StoreReply::Row(row));
            }
            StoreRequest::ReadStateHash { partition, key } => {
                let entry = contents.rows.get(&(partition, key.clone()));
                let row = check_readable(entry, &key, corruption_count)?;
                return Ok(StoreReply::StateHash(row.map(|entry| entry.state_hash)));
            }
            StoreRequest::ReadForDedup { partition, key, keys, hash_only } => {
                let entry = contents.rows.get(&(partition, key.clone()));
                let row = check_readable(entry, &key, corruption_count)?;
                return Ok(contents.read_with_evicted_keys(partition, row, &keys, hash_only));
            }
            StoreRequest::ReadHints { target, limit } => {
                return Ok(StoreReply::Hints(contents.hints_for_target(
                    target,
                    limit,
                    corruption_count,
                )));
            }
            StoreRequest::CountHints => {
                return Ok(StoreReply::HintCounts(contents.count_hints()));
            }
            StoreRequest::CountPartitionHints { partition } => {
                let hints = contents.hints.values();
                let count = hints.filter(|hint| hint.1 == partition).count();
                return Ok(StoreReply::Count(count as u64));
            }
            StoreRequest::ScanLeaves { partition, after, table, limit } => {
                return Ok(contents.scan_leaves(partition, after, table, limit, corruption_count));
            }
            StoreRequest::LoadTree { partition, from, max_rows } => {
                let task = Task::LoadTree { partition, from, max_rows };
                return self.run_index_task(file_for_partition(partition), task);
            }
            StoreRequest::Scrub { file, max_rows } => {
                return self.run_index_task(file, Task::Scrub { max_rows, file_count: FILE_COUNT });
            }
            StoreRequest::ReadBucketLeaves { buckets, after, limit } => {
                let keys = self.keys_in_buckets(&buckets, limit);
                let keys = keys.unwrap_or_else(|| self.contents.walk_buckets(&buckets));
                let keys = keys.into_iter().filter(|key| Some(key) > after.as_ref());
                let corruption_count = &mut self.stats.corrupt_rows;
                return Ok(self.contents.read_leaves(
                    buckets.partition,
                    keys,
                    limit,
                    corruption_count,
                ));
            }
            StoreRequest::ReadChildHashes(buckets) => return self.child_hashes(&buckets),
            StoreRequest::ReadLeaves { partition, keys } => {
                return Ok(contents.read_leaves(
                    partition,
                    keys.into_iter(),
                    usize::MAX,
                    corruption_count,
                ));
            }
            StoreRequest::ReadDueRows(query) => return self.due_rows(&query),
            StoreRequest::ReadMany { partition, keys, max_bytes } => {
                return Ok(contents.read_many(partition, keys, max_bytes, corruption_count));
            }
            StoreRequest::Scan { partition, scan } => {
                return contents.scan(partition, &scan, corruption_count);
            }
            StoreRequest::ScanFile(scan) => {
                return Ok(StoreReply::FileRows(contents.scan_file(&scan, corruption_count)));
            }
            StoreRequest::ReadChanges { params, replication_factor, max_bytes } => {
                return Ok(contents.read_changes(
                    &params,
                    replication_factor,
                    max_bytes,
                    corruption_count,
                ));
            }
            write_request => write_request,
        };
        if self.disk_full {
            return Err(StoreError::Full);
        }
        let old_rows = contents.rows_before(&request);
        let reply = contents.apply_write(request, corruption_count)?;
        self.index_changes(old_rows);
        self.stats.commits += 1;
        self.stats.committed_writes += 1;
        self.stats.batch_size_histogram[0] += 1;
        Ok(reply)
    }
}

fn corruption_error(key: &ItemKey) -> StoreError {
    StoreError::Corrupt(format!("{key:?}: injected corruption"))
}

/// Passes an optional row through, or counts the corruption and returns an error if the row is
/// corrupt.
fn check_readable<'a>(
    stored_row: Option<&'a StoredRow>,
    key: &ItemKey,
    corruption_count: &mut u64,
) -> Result<Option<&'a StoredRow>, StoreError> {
    let Some(stored_row) = stored_row else { return Ok(None) };
    match stored_row.intact_row() {
        None => {
            *corruption_count += 1;
            Err(corruption_error(key))
        }
        readable_row => Ok(readable_row),
    }
}

impl StoreSnapshot {
    fn apply_write(
        &mut self,
        request: StoreRequest,
        corruption_count: &mut u64,
    ) -> Result<StoreReply, StoreError> {
        match request {
            StoreRequest::Update { partition, key, mutation, hints } => {
                self.update_row(partition, key, mutation, &hints, corruption_count)
            }
            StoreRequest::AddHints { partition, key, hints } => {
                self.add_hints(partition, &key, &hints);
                Ok(StoreReply::Done)
            }
            StoreRequest::DropHints { hints } => {
                let mut leaf_changes = Vec::new();
                for (id, partition, key, delivered_hash) in hints {
                    leaf_changes.extend(self.drop_hint(
                        id,
                        partition,
                        key,
                        delivered_hash,
                        corruption_count,
                    ));
                }
                Ok(StoreReply::RowsDeleted(leaf_changes))
            }
            StoreRequest::DeleteRows { partition, items, hints } => {
                let mut leaf_changes = Vec::new();
                for (key, state_hash) in items {
                    leaf_changes.extend(self.delete_row(
                        (partition, key),
                        state_hash,
                        hints,
                        corruption_count,
                    ));
                }
                Ok(StoreReply::RowsDeleted(leaf_changes))
            }
            StoreRequest::DeleteCorruptRows { partition, keys } => {
                self.delete_corrupt_rows(partition, keys);
                Ok(StoreReply::RowsDeleted(Vec::new()))
            }
            StoreRequest::PutMeta { name, bytes } => {
                self.metadata.insert(name.to_owned(), bytes.to_vec());
                Ok(StoreReply::Done)
            }
            StoreRequest::SetChangeRetention(retention) => {
                let position = self.change_log.apply_retention(&retention, self.rows.is_empty());
                let log_id = self.incarnation;
                let position = ChangeLogPosition { log_id, ..position };
                Ok(StoreReply::RetentionApplied { position, has_backlog: false })
            }
            // This store keeps only the latest change record of each item, and never expires it.
            StoreRequest::ExpireChangeRecords { .. } => Ok(StoreReply::Count(0)),
            StoreRequest::ExpireIdempotencyKeys { starts_period } => {
                if starts_period {
                    self.evicted_keys.start_generation();
                }
                Ok(StoreReply::Count(0))
            }
            StoreRequest::RecordSyncPoints { peer_log_id, period_index, sync_points } => {
                self.change_log.record_sync_points(peer_log_id, period_index, sync_points);
                Ok(StoreReply::Done)
            }
            other => unreachable!("{other:?} is not a write request"),
        }
    }

    fn delete_corrupt_rows(&mut self, partition: Partition, keys: Vec<ItemKey>) {
        for key in keys {
            let row_key = (partition, key);
            if self.rows.get(&row_key).is_some_and(|entry| entry.is_corrupt) {
                self.rows.remove(&row_key);
                self.drop_item_hints(&row_key);
            }
        }
    }

    fn update_row(
        &mut self,
        partition: Partition,
        key: ItemKey,
        mutation: Mutation,
        hint_targets: &[NodeId],
        corruption_count: &mut u64,
    ) -> Result<StoreReply, StoreError> {
        let row_key = (partition, key);
        let entry = self.rows.get(&row_key);
        let was_corrupt = entry.is_some_and(|entry| entry.is_corrupt);
        let entry = match check_readable(entry, &row_key.1, corruption_count) {
            Err(_) if matches!(mutation, Mutation::Repair { .. }) => None,
            read_result => read_result?,
        };
        let hash_before = entry.map(|entry| entry.state_hash);
        let is_replicated = matches!(mutation, Mutation::Sync { .. } | Mutation::Accept { .. });
        let row = entry.map(|entry| entry.row.clone());
        let lookup_keys = keys_to_look_up(row.as_ref(), &mutation);
        let evicted_keys = self.evicted_keys.find(partition, &lookup_keys);
        let (new_row, outcome, newly_evicted_keys) =
            apply_with_evicted_keys(row, &evicted_keys, mutation);
        // Fail the repair of a corrupt row if the peer sent an empty state, because the item would
        // then appear absent.
        if was_corrupt && new_row.is_none() {
            return Err(corruption_error(&row_key.1));
        }
        let mut hash_after = hash_before;
        let (mut log_entry, mut due_times) = (None, DueTimes::default());
        if let Some(row) = new_row {
            if !row.set.is_well_formed() {
                let key = row_key.1;
                return Err(StoreError::Corrupt(format!(
                    "{key:?}: the change makes a sibling set that is not well formed"
                )));
            }
            let state_hash = row.set.hash();
            (hash_after, due_times) = (Some(state_hash), DueTimes::of(&row.set));
            if hash_before != hash_after
                && !(is_replicated && is_planted(PlantedBug::TransferUnlogged))
            {
                log_entry = self.change_log.append(partition, &row_key.1, state_hash);
            }
            let entry = StoredRow { row, state_hash, is_corrupt: false };
            self.rows.insert(row_key.clone(), entry);
        }
        self.evicted_keys.insert(partition, &newly_evicted_keys);
        if outcome.is_stored() {
            self.add_hints(partition, &row_key.1, hint_targets);
        }
        let leaf_change = (hash_before != hash_after).then_some(LeafChange {
            partition,
            key: row_key.1,
            old_hash: hash_before,
            new_hash: hash_after,
            due_times,
            replaced_corrupt_row: was_corrupt,
            log_entry,
        });
        Ok(StoreReply::Updated(outcome, leaf_change))
    }

    /// Removes a row if its hash equals `expected_hash`. Returns the Merkle leaf change, if any,
    /// and whether the row is now absent.
    fn remove_if_unchanged(
        &mut self,
        row_key: &(Partition, ItemKey),
        expected_hash: StateHash,
        corruption_count: &mut u64,
    ) -> (Option<LeafChange>, bool) {
        match check_readable(self.rows.get(row_key), &row_key.1, corruption_count) {
            Ok(None) => (None, true),
            Ok(Some(entry)) if entry.state_hash == expected_hash => {
                self.rows.remove(row_key);
                let leaf_change = LeafChange {
                    partition: row_key.0,
                    key: row_key.1.clone(),
                    old_hash: Some(expected_hash),
                    new_hash: None,
                    due_times: DueTimes::default(),
                    replaced_corrupt_row: false,
                    log_entry: None,
                };
                (Some(leaf_change), true)
            }
            Ok(Some(_)) | Err(_) => (None, false),
        }
    }

    fn delete_row(
        &mut self,
        row_key: (Partition, ItemKey),
        expected_hash: StateHash,
        delete_hints: bool,
        corruption_count: &mut u64,
    ) -> Option<LeafChange> {
        let (leaf_change, is_absent) =
            self.remove_if_unchanged(&row_key, expected_hash, corruption_count);
        if delete_hints && is_absent {
            self.drop_item_hints(&row_key);
        }
        leaf_change
    }
}

impl Store for MemoryStore {
    fn submit(&self, request: StoreRequest, callback: ReplyCallback) {
        // Release the lock before the callback, which may submit another request.
        let reply = self.lock_state().execute(request);
        callback(reply);
    }

    fn large_row_bytes(&self, key: &ItemKey) -> u64 {
        self.lock_state().contents.max_large_row_bytes(|other| other == key)
    }

    fn largest_row_bytes(&self, table: TableId) -> u64 {
        self.lock_state().contents.max_large_row_bytes(|key| key.table() == table)
    }

    fn incarnation(&self) -> u64 {
        self.lock_state().contents.incarnation
    }

    fn renew_incarnation(&self, incarnation: u64) -> Result<(), StoreError> {
        let mut state = self.lock_state();
        if state.disk_full {
            return Err(StoreError::Full);
        }
        state.contents.incarnation = incarnation;
        Ok(())
    }

    fn read_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.lock_state().contents.metadata.get(name).cloned())
    }

    fn load_strict_state(&self) -> Result<StoredStrictState, StoreError> {
        Ok(self.lock_state().contents.strict_store.stored_node())
    }

    fn stats(&self) -> StoreStats {
        self.lock_state().stats.clone()
    }

    fn close(&self) {
        self.lock_state().is_closed = true;
    }
}
