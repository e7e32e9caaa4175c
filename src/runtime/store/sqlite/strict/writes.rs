//! Executes the writes of Raft groups inside the writer's transaction.
//!
//! Guarantees: a write that is invalid for its group is rejected without failing the rest of the
//! batch. An item modified by several log entries in one transaction is written only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::changes::ChangeRetention;
use kinfold_protocol::effect::{StoreError, StoreReply, StoreResult};
use kinfold_strict::apply;
use kinfold_strict::entry::{Change, DedupRecord, Entry, Membership, Write};
use kinfold_strict::request::{Item, Version};
use kinfold_strict::storage::{ChangeRecord, Commit, SnapshotUpdate, StoredNode, StrictStoreReply};
use rusqlite::Connection;

use super::applied_index::AppliedPosition;
use super::change_records;
use super::dedup::DedupWriter;
use super::encoding::encode_item;
use super::expiry::ExpiryIndex;
use super::gc::GcProgress;
use super::raft_log::{self, RaftLogStore};
use super::unlinked_rows::UnlinkedRows;
use crate::sqlite::SharedStoreState;
use crate::sqlite::unindexed::{UnindexedRow as UnindexedEntry, UnindexedRows};
use crate::sqlite::write_path::batch::upsert_row;
use crate::sqlite::write_path::statements::WriterState;
use crate::strict::{GroupRecord, entry_size_bytes, unknown_group_error};

/// A write queued for the strict store's writer thread.
pub enum StrictWrite {
    Bootstrap {
        bootstrap_record: Bytes,
        groups: Vec<(Partition, Membership)>,
        version_offset: u64,
    },
    Commit {
        commit: Commit,
        /// Approximate size of the commit. Cached because it is needed several times and summing
        /// the entries is slow.
        size_bytes: usize,
    },
    /// Deletes change records that are past their retention period. Responds with 1 if there is a
    /// backlog.
    ExpireChangeRecords(ChangeRetention),
    /// Runs one step of garbage collection of expired responses and orphaned change records.
    CollectGarbage,
}

impl StrictWrite {
    /// Wraps a Raft group's commit and computes its size.
    pub fn commit(commit: Commit) -> Self {
        let entries = commit.entries_to_append.iter().chain(&commit.entries_to_apply);
        let bytes: usize = entries.map(|entry| entry_size_bytes(entry)).sum();
        let snapshot_chunk = commit.snapshot_update.as_ref();
        let size_bytes =
            bytes + snapshot_chunk.map_or(0, |snapshot_chunk| snapshot_chunk_bytes(snapshot_chunk));
        StrictWrite::Commit { commit, size_bytes }
    }

    /// Returns the size of the log entries that the write appends, minus those that it applies.
    pub fn unapplied_bytes(&self) -> i64 {
        let StrictWrite::Commit { commit, .. } = self else {
            return 0;
        };
        let size = |entries: &[Arc<Entry>]| {
            entries.iter().map(|entry| entry_size_bytes(entry) as i64).sum::<i64>()
        };
        size(&commit.entries_to_append) - size(&commit.entries_to_apply)
    }

    /// Returns the write's approximate size in memory.
    pub fn size_bytes(&self) -> usize {
        match self {
            StrictWrite::Bootstrap { bootstrap_record, groups, .. } => {
                bootstrap_record.len() + groups.len() * 200
            }
            StrictWrite::Commit { size_bytes, .. } => *size_bytes,
            StrictWrite::ExpireChangeRecords(retention) => {
                retention.retention_us_by_table.len() * 16
            }
            StrictWrite::CollectGarbage => 0,
        }
    }

    /// Returns whether the write stores new item values and may therefore be rejected on a nearly
    /// full disk. Applying existing Raft log entries does not count, or the log could never be
    /// compacted.
    pub fn adds_values(&self) -> bool {
        let StrictWrite::Commit { commit, .. } = self else {
            return false;
        };
        let is_put = |entry: &Arc<Entry>| {
            let mut writes = entry.command.writes().iter();
            writes.any(|write| matches!(write.change, Change::Put { .. }))
        };
        let snapshot_chunk = commit.snapshot_update.as_ref();
        commit.entries_to_append.iter().any(is_put)
            || snapshot_chunk.is_some_and(|snapshot_chunk| !snapshot_chunk.items.is_empty())
    }

    /// Returns whether the write may be delayed to share an fsync with later writes.
    pub fn is_deferrable(&self) -> bool {
        match self {
            StrictWrite::Commit { commit, .. } => commit.can_defer_sync,
            StrictWrite::ExpireChangeRecords(_) | StrictWrite::CollectGarbage => true,
            StrictWrite::Bootstrap { .. } => false,
        }
    }
}

/// Returns the approximate size of a snapshot chunk in memory.
fn snapshot_chunk_bytes(snapshot_chunk: &SnapshotUpdate) -> usize {
    let items = snapshot_chunk.items.iter();
    let items = items.map(|(key, item)| key.as_bytes().len() + item.value.len() + 200);
    let non_item_record_count = snapshot_chunk.deleted_keys.len()
        + snapshot_chunk.dedup_records.len()
        + snapshot_chunk.change_records.len();
    items.sum::<usize>() + 100 * non_item_record_count
}

/// State that the strict store's writer keeps between transactions.
#[derive(Debug)]
pub struct StrictWriterState {
    pub raft_logs: RaftLogStore,
    dedup_writer: DedupWriter,
    expiry_index: ExpiryIndex,
    /// The next Raft group to check for expired change records.
    next_retention_group: u32,
    pub(super) gc_progress: GcProgress,
    pub unlinked_rows: UnlinkedRows,
}

impl StrictWriterState {
    /// Loads the writer's state from the database. The inner error reports corruption.
    pub fn load(connection: &Connection) -> rusqlite::Result<Result<Self, StoreError>> {
        let dedup_writer = DedupWriter::new(connection)?;
        let logs = raft_log::load(connection)?;
        let expiry_index = ExpiryIndex::load(connection)?;
        let unlinked_rows = UnlinkedRows::load(connection)?;
        Ok(logs.map(|raft_logs| StrictWriterState {
            unlinked_rows,
            raft_logs,
            dedup_writer,
            expiry_index,
            next_retention_group: 0,
            gc_progress: GcProgress::default(),
        }))
    }

    /// Returns whether unlinked rows should be deleted now. During a purge, their neighbours are about
    /// to be unlinked too.
    pub fn is_sweep_due(&self, is_disk_nearly_full: bool) -> bool {
        let is_purging = || {
            let mut groups = self.raft_logs.groups.values();
            groups.any(|log| log.group_record.state.dropped_tables.next_to_purge().is_some())
        };
        !self.unlinked_rows.is_empty()
            && (is_disk_nearly_full || self.unlinked_rows.is_overdue() || !is_purging())
    }

    /// Returns the change record for an applied write, or `None` if the table's change feed is off
    /// or the update is not a write.
    fn change_record(&self, group: Partition, update: &RowUpdate) -> Option<ChangeRecord> {
        let RowUpdate::Written(write, version) = update else {
            return None;
        };
        let group = &self.raft_logs.groups.get(&group)?.group_record;
        group.state.tracked_tables.get(&write.key.table())?;
        Some(ChangeRecord::from_write(write, *version))
    }

    /// Marks all Raft groups as needing their deduplication table from peers. Returns false if any
    /// group has no peers.
    pub fn mark_dedup_records_missing(
        &mut self,
        connection: &Connection,
    ) -> rusqlite::Result<bool> {
        self.raft_logs.mark_dedup_records_missing(connection)
    }

    /// Reads the bootstrap record and the state of all Raft groups for node startup.
    pub fn stored_node(
        &self,
        connection: &Connection,
        store_id: u64,
    ) -> rusqlite::Result<Result<StoredNode, StoreError>> {
        self.raft_logs.stored_node(connection, store_id)
    }

    /// Reads about `max_bytes` of a group's Raft log starting at `from`, as a store reply.
    pub fn read_log_entries(
        &self,
        connection: &Connection,
        group: Partition,
        from: u64,
        max_bytes: usize,
    ) -> rusqlite::Result<StoreResult> {
        let result = self.raft_logs.read_entries(connection, group, from, max_bytes)?;
        Ok(result.map(|entries| StoreReply::Strict(StrictStoreReply::Entries(entries))))
    }
}

/// A pending update of a strict-table item's row.
enum RowUpdate {
    /// The row is the result of this write, applied at this item version.
    Written(Arc<Write>, Version),
    /// The row is copied from another member's snapshot.
    FromSnapshot(Item),
    Deleted,
    /// The row is deleted because its table was dropped.
    Dropped,
}

impl RowUpdate {
    /// Returns the item's new state, or `None` if its row is deleted.
    fn item(&self) -> Option<Item> {
        match self {
            RowUpdate::Written(write, version) => write.resulting_item(*version).flatten(),
            RowUpdate::FromSnapshot(item) => Some(item.clone()),
            RowUpdate::Deleted | RowUpdate::Dropped => None,
        }
    }
}

/// The effects of the Raft log entries applied in one transaction, buffered until it commits.
#[derive(Default)]
pub struct StrictBatch {
    /// The latest pending update of each item.
    item_updates: BTreeMap<(Partition, ItemKey), RowUpdate>,
    dedup_records: Vec<(Partition, DedupRecord)>,
    /// Change records received in snapshot chunks.
    change_records: Vec<(Partition, Vec<ChangeRecord>)>,
    /// The Raft groups that applied entries, with their new applied positions, in order of
    /// application.
    new_applied_positions: Vec<(Partition, AppliedPosition)>,
    /// For each Raft group whose cutoff this transaction set: the new time before which
    /// deduplication records have expired.
    pub dedup_cutoffs: Vec<(Partition, u64)>,
}

/// The strict-table rows that a transaction inserts and deletes.
#[derive(Default)]
pub struct StrictRowChanges {
    /// Keys of the rows copied from another member, which may replace corrupt ones.
    pub copied_keys: Vec<(Partition, ItemKey)>,
    pub inserted_rows: Vec<UnindexedEntry>,
    /// Row id, partition and key of each row to delete.
    pub deleted_rows: Vec<(i64, Partition, ItemKey)>,
    /// The same for the rows of dropped tables.
    pub dropped_rows: Vec<(i64, Partition, ItemKey)>,
    pub had_index_miss: bool,
}

impl StrictBatch {
    /// Executes a write. Item updates are buffered until [`StrictBatch::flush`].
    pub fn execute(
        &mut self,
        write: &StrictWrite,
        writer: &mut WriterState<'_>,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<StoreResult> {
        if let Err(error) = writer.strict_state()? {
            return Ok(Err(error));
        }
        let WriterState { statements, strict_state: Some(strict_state), encode_buffer, .. } =
            writer
        else {
            unreachable!("the writer state was just loaded");
        };
        let done_reply = Ok(Ok(StoreReply::Strict(StrictStoreReply::Done)));
        let (commit, bytes) = match write {
            StrictWrite::Commit { commit, size_bytes } => (commit, *size_bytes),
            StrictWrite::Bootstrap { bootstrap_record, groups: new_groups, version_offset } => {
                let logs = &mut strict_state.raft_logs;
                logs.bootstrap(
                    statements.connection,
                    bootstrap_record,
                    new_groups,
                    *version_offset,
                )?;
                self.dedup_cutoffs = strict_state.raft_logs.dedup_cutoffs();
                return done_reply;
            }
            StrictWrite::ExpireChangeRecords(retention) => {
                let StrictWriterState { raft_logs, next_retention_group, .. } = strict_state;
                let has_backlog = change_records::expire_records(
                    statements.connection,
                    raft_logs,
                    next_retention_group,
                    retention,
                )?;
                return Ok(Ok(StoreReply::Count(has_backlog.into())));
            }
            StrictWrite::CollectGarbage => {
                let has_more =
                    strict_state.collect_garbage(statements, &shared.dedup_table, encode_buffer)?;
                let more_garbage_reply = Ok(Ok(StoreReply::Strict(StrictStoreReply::MoreGarbage)));
                return if has_more { more_garbage_reply } else { done_reply };
            }
        };
        let group = commit.group;
        let Some(group_log) = strict_state.raft_logs.groups.get_mut(&group) else {
            return Ok(Err(unknown_group_error(group)));
        };
        if let Err(error) = group_log.group_record.validate_commit(commit, group_log.last_index()) {
            return Ok(Err(error));
        }
        let metadata_changed = self.apply(&mut group_log.group_record, commit);
        let logs = &mut strict_state.raft_logs;
        if metadata_changed {
            logs.persist_metadata(statements.connection, group, encode_buffer)?;
        }
        let snapshot_chunk = commit.snapshot_update.as_ref();
        if let Some((state, keep_log)) =
            snapshot_chunk.and_then(|snapshot_chunk| snapshot_chunk.state.as_ref())
        {
            logs.reset_to_snapshot(statements.connection, group, state.applied.0, *keep_log)?;
        }
        logs.append(statements, group, &commit.entries_to_append, encode_buffer)?;
        logs.compact(statements.connection, group, commit.compact_before, bytes)?;
        done_reply
    }

    /// Applies a commit to the Raft group's state, and buffers the resulting item updates and
    /// deduplication records. Returns whether the group's metadata row must be rewritten.
    fn apply(&mut self, group: &mut GroupRecord, commit: &Commit) -> bool {
        let partition = commit.group;
        let mut metadata_changed = commit.hard_state.is_some() || commit.snapshot_update.is_some();
        group.hard_state = commit.hard_state.unwrap_or(group.hard_state);
        let old_cutoff_us = group.state.dedup_horizon_us;
        if let Some(snapshot_chunk) = &commit.snapshot_update {
            group.install_snapshot_chunk(snapshot_chunk);
            self.install_snapshot_chunk(partition, snapshot_chunk);
        }
        for entry in &commit.entries_to_apply {
            let apply_effect = group.apply(entry);
            metadata_changed |= apply_effect.changes_metadata();
            if let apply::ApplyEffect::Drop(dropped_rows) = apply_effect {
                let deletions = dropped_rows.keys.iter();
                let deletions = deletions.map(|key| ((partition, key.clone()), RowUpdate::Dropped));
                self.item_updates.extend(deletions);
            }
            for (write, version) in apply_effect.writes() {
                if !matches!(write.change, Change::Keep) {
                    let item = (partition, write.key.clone());
                    let update = RowUpdate::Written(write.clone(), version);
                    self.item_updates.insert(item, update);
                }
                let dedup_record = write.record_to_store().cloned();
                self.dedup_records
                    .extend(dedup_record.map(|dedup_record| (partition, dedup_record)));
            }
        }
        if group.state.dedup_horizon_us != old_cutoff_us {
            self.dedup_cutoffs.push((partition, group.state.dedup_horizon_us));
        }
        if !commit.entries_to_apply.is_empty() || commit.snapshot_update.is_some() {
            self.new_applied_positions.push((partition, AppliedPosition::from_group(group)));
        }
        metadata_changed
    }

    /// Buffers the items, responses and change records of a snapshot chunk.
    fn install_snapshot_chunk(&mut self, group: Partition, snapshot_chunk: &SnapshotUpdate) {
        let deletions = snapshot_chunk.deleted_keys.iter().map(|key| (key, RowUpdate::Deleted));
        let items = snapshot_chunk.items.iter();
        let items = items.map(|(key, item)| (key, RowUpdate::FromSnapshot(item.clone())));
        for (key, update) in deletions.chain(items) {
            self.item_updates.insert((group, key.clone()), update);
        }
        let responses = snapshot_chunk.dedup_records.iter().cloned();
        self.dedup_records.extend(responses.map(|response| (group, response)));
        if !snapshot_chunk.change_records.is_empty() {
            self.change_records.push((group, snapshot_chunk.change_records.clone()));
        }
    }

    /// Writes the change feed records of this transaction: those received in Raft snapshots, and
    /// one per written item in a table with a change feed.
    fn write_change_records(&mut self, writer: &WriterState<'_>) -> rusqlite::Result<()> {
        let connection = writer.statements.connection;
        for (group, records) in std::mem::take(&mut self.change_records) {
            change_records::write(connection, group, &records)?;
        }
        let Some(strict_state) = &writer.strict_state else {
            return Ok(());
        };
        for ((group, _), update) in &self.item_updates {
            change_records::write(connection, *group, &strict_state.change_record(*group, update))?;
        }
        Ok(())
    }

    /// Writes the buffered item rows, change records, deduplicated responses and applied indexes.
    pub fn flush(
        &mut self,
        writer: &mut WriterState<'_>,
        unindexed_rows: &UnindexedRows,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<StrictRowChanges> {
        let mut row_changes = StrictRowChanges::default();
        if self.new_applied_positions.is_empty() {
            // Write nothing if no Raft group applied an entry in this transaction.
            return Ok(row_changes);
        }
        self.write_change_records(writer)?;
        for ((partition, key), update) in std::mem::take(&mut self.item_updates) {
            let mut row_id = match unindexed_rows.row_id(partition, &key) {
                None if unindexed_rows.is_absent_from_index(partition, &key) => None,
                None => {
                    let statement = writer.statements.select_row_id.get()?;
                    let mut matching_rows = statement.query((partition.0, key.as_bytes()))?;
                    let row_id: Option<i64> =
                        matching_rows.next()?.map(|row| row.get(0)).transpose()?;
                    row_changes.had_index_miss |= row_id.is_none();
                    row_id
                }
                row_id => row_id,
            };
            let Some(item) = update.item() else {
                shared.large_rows.record_write(&key, 0);
                if let (Some(id), Some(strict_state)) = (row_id, &mut writer.strict_state) {
                    strict_state.expiry_index.set(writer.statements.connection, id, None)?;
                }
                let rows = match update {
                    RowUpdate::Dropped => &mut row_changes.dropped_rows,
                    _ => &mut row_changes.deleted_rows,
                };
                rows.extend(row_id.map(|id| (id, partition, key)));
                continue;
            };
            if let RowUpdate::FromSnapshot(_) = update {
                row_changes.copied_keys.push((partition, key.clone()));
            }
            if let Some(id) = row_id
                && (writer.is_on_corrupt_page(shared, partition, id)?
                    || writer.empty_row_in_retry(shared, (partition, &key), id)?)
            {
                writer.abandon_row(partition, &key)?;
                if let Some(strict_state) = &mut writer.strict_state {
                    strict_state.expiry_index.set(writer.statements.connection, id, None)?;
                }
                row_id = None;
            }
            if let Some(id) = row_id
                && shared.is_suspect(0)
                && shared.is_wrong_row(writer.statements.connection, (partition, &key), id)?
            {
                writer.abandon_row(partition, &key)?;
                row_id = None;
            }
            let id = row_id.unwrap_or(writer.next_row_id);
            if let Some(strict_state) = &mut writer.strict_state {
                let connection = writer.statements.connection;
                strict_state.expiry_index.set(connection, id, item.expires_at_us)?;
            }
            encode_item(&key, &item, &mut writer.encode_buffer);
            let row = &writer.encode_buffer[..];
            shared.large_rows.record_write(&key, row.len());
            upsert_row(&mut writer.statements, (id, row_id.is_some()), (partition, &key), row)?;
            if row_id.is_none() {
                writer.next_row_id += 1;
                row_changes.inserted_rows.push(UnindexedEntry {
                    partition,
                    key,
                    row_id: id,
                    size_bytes: u32::try_from(row.len()).unwrap_or(u32::MAX),
                });
            }
        }
        if let Some(strict_state) = &mut writer.strict_state {
            let (statements, buffer) = (&mut writer.statements, &mut writer.encode_buffer);
            let dedup_writer = &mut strict_state.dedup_writer;
            dedup_writer.insert_responses(
                statements,
                &shared.dedup_table,
                &self.dedup_records,
                buffer,
            )?;
            let new_applied_positions = std::mem::take(&mut self.new_applied_positions);
            (strict_state.raft_logs.applied_indexes).persist(
                statements.connection,
                &new_applied_positions,
                buffer,
            )?;
        }
        Ok(row_changes)
    }
}
