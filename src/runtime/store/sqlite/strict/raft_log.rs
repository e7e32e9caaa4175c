//! Stores the Raft logs and metadata of all groups in the strict store:
//!
//! ```text
//! log(id, partition, place, entry)  entries of all groups in arrival order; `place` is the
//!                                   log index, and row ids are indexed in memory
//! groups(partition, state)          rarely changing state: see `GroupMetadata`
//! applied(block, places)            applied index of each group
//! answers(id, answers)              request deduplication table
//! notes(…)                          change records
//! unlinked(block, prefix)           where rows of dropped tables await deletion
//! ```
//!
//! Items use the same tables as in the main store. Compacted log entries are deleted in batches,
//! because adjacent rows share pages. The writer deletes any remainder in the background.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::Partition;
use kinfold_protocol::effect::StoreError;
use kinfold_strict::derived::ActiveDerivations;
use kinfold_strict::entry::{Entry, Index, Membership, Term};
use kinfold_strict::storage::{
    DroppedTables, GroupState, HardState, MissingState, StoredNode, TrackedTables,
};
use rusqlite::{Connection, OptionalExtension};
use serde::{Deserialize, Serialize};

use super::applied_index::{self, AppliedIndexTable, AppliedPosition};
use super::encoding::{decode, encode};
use crate::row::RowDecodeError;
use crate::sqlite::write_path::statements::PreparedStatements;
use crate::strict::GroupRecord;

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS log(
        id INTEGER PRIMARY KEY,
        partition INTEGER NOT NULL,
        place INTEGER NOT NULL,
        entry BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS groups(partition INTEGER PRIMARY KEY, state BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS applied(block INTEGER PRIMARY KEY, places BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS answers(id INTEGER PRIMARY KEY, answers BLOB NOT NULL);
";

/// SQL that inserts one Raft log entry.
pub const INSERT_ENTRY_SQL: &str =
    "INSERT INTO log(id, partition, place, entry) VALUES(?1, ?2, ?3, ?4)";

/// Number of compacted log entries deleted per batch, which takes a few milliseconds.
const DELETE_BATCH_SIZE: usize = 4_096;
/// If at most this many Raft log entries are live, compaction empties the SQL table and reinserts
/// the live entries, which is cheaper than deleting the compacted rows individually.
const MAX_REWRITTEN_ENTRIES: usize = DELETE_BATCH_SIZE / 4;
const MAX_REWRITTEN_BYTES: usize = 2 << 20;
/// Once this many bytes of log entries have accumulated, compacted entries are deleted without
/// waiting for a full batch.
const MAX_COMPACTED_BYTES: usize = 16 << 20;

/// Number of compacted log entries deleted between two checks of a background step's budget. It is
/// small because an entry can hold megabytes.
const BACKGROUND_DELETE_ROWS: usize = 16;

/// Key of the node's bootstrap record in the `meta` table.
const BOOTSTRAP_RECORD_NAME: &str = "founding";

/// The rarely changing state of a Raft group, stored in the `groups` table.
#[derive(Serialize, Deserialize)]
struct GroupMetadata {
    hard_state: HardState,
    members: Membership,
    version_offset: u64,
    dedup_cutoff_us: u64,
    missing_state: Option<MissingState>,
    change_feeds: TrackedTables,
    dropped_tables: DroppedTables,
    derivations: ActiveDerivations,
}

impl GroupMetadata {
    /// Returns the (index, term) of the last applied log entry, and the offset from log indexes to
    /// item versions. Both `position` and `self` store that offset; the higher value is used.
    fn last_applied_and_version_offset(
        &self,
        position: Option<AppliedPosition>,
    ) -> ((Index, Term), u64) {
        let (last_applied, version_offset) = position.map_or(((0, 0), 0), |applied_position| {
            (applied_position.last_applied, applied_position.version_offset)
        });
        (last_applied, version_offset.max(self.version_offset))
    }
}

/// A Raft group's state and the row ids of its log entries.
#[derive(Debug)]
pub struct GroupLog {
    pub group_record: GroupRecord,
    /// Log index of the first entry in `row_ids`, or of the next entry if the log is empty.
    pub first_index: Index,
    /// The row id of each log entry, in log order.
    row_ids: VecDeque<i64>,
}

impl GroupLog {
    fn new(group_record: GroupRecord) -> Self {
        GroupLog {
            first_index: group_record.state.applied.0 + 1,
            group_record,
            row_ids: VecDeque::new(),
        }
    }

    /// Returns the index of the last log entry.
    pub fn last_index(&self) -> Index {
        self.first_index + self.row_ids.len() as Index - 1
    }
}

/// In-memory state and log positions of all Raft groups in the store.
///
/// A rollback makes it stale, so it must then be [reloaded](load).
#[derive(Debug, Default)]
pub struct RaftLogStore {
    pub groups: BTreeMap<Partition, GroupLog>,
    pub applied_indexes: AppliedIndexTable,
    next_row_id: i64,
    /// Row ids of log entries that have been compacted but not deleted yet.
    compacted_row_ids: Vec<i64>,
    compacted_bytes: usize,
    /// Whether a commit has deleted a batch since the last check for background work.
    has_deleted_batch: bool,
}

/// Serializes a log entry's Raft group and index, for inclusion in the entry's checksum.
fn checksum_context(group: Partition, index: Index) -> [u8; 12] {
    let mut checksum_context = [0; 12];
    checksum_context[..4].copy_from_slice(&group.0.to_le_bytes());
    checksum_context[4..].copy_from_slice(&index.to_le_bytes());
    checksum_context
}

fn decode_error(subject: &dyn std::fmt::Display, corruption: &RowDecodeError) -> StoreError {
    let message = format!("{subject}: {corruption}");
    if corruption.is_newer_format() {
        StoreError::Io(message)
    } else {
        StoreError::Corrupt(message)
    }
}

fn missing_entry_error(group: Partition, index: Index) -> StoreError {
    let group = group.0;
    StoreError::Corrupt(format!("log entry {index} of Raft group {group} is missing"))
}

/// Loads the metadata of all groups, without their logs. The inner error reports corruption.
pub fn load_groups(connection: &Connection) -> rusqlite::Result<Result<RaftLogStore, StoreError>> {
    let applied_indexes = match applied_index::load(connection)? {
        Ok(applied_indexes) => applied_indexes,
        Err(corruption) => {
            return Ok(Err(decode_error(&"applied indexes of Raft groups", &corruption)));
        }
    };
    let mut logs = RaftLogStore { applied_indexes, ..RaftLogStore::default() };
    let mut select = connection.prepare("SELECT partition, state FROM groups")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let group = Partition(row.get(0)?);
        let decode_result = decode(&group.0.to_le_bytes(), row.get_ref(1)?.as_blob()?);
        let metadata: GroupMetadata = match decode_result {
            Ok(metadata) => metadata,
            Err(corruption) => {
                let subject = format!("metadata of Raft group {}", group.0);
                return Ok(Err(decode_error(&subject, &corruption)));
            }
        };
        let (last_applied, version_offset) =
            metadata.last_applied_and_version_offset(logs.applied_indexes.get(group));
        let state = GroupState {
            members: metadata.members,
            version_offset,
            dedup_horizon_us: metadata.dedup_cutoff_us,
            applied: last_applied,
            tracked_tables: metadata.change_feeds,
            dropped_tables: metadata.dropped_tables,
            derivations: metadata.derivations,
        };
        let log = GroupLog::new(GroupRecord {
            hard_state: metadata.hard_state,
            state,
            missing_state: metadata.missing_state,
            last_commit_number: 0,
        });
        logs.groups.insert(group, log);
    }
    Ok(Ok(logs))
}

/// Loads the metadata and log row ids of all Raft groups, without the entries. The inner error
/// reports corruption.
pub fn load(connection: &Connection) -> rusqlite::Result<Result<RaftLogStore, StoreError>> {
    let mut logs = match load_groups(connection)? {
        Ok(logs) => logs,
        Err(error) => return Ok(Err(error)),
    };
    let mut select = connection.prepare("SELECT id, partition, place FROM log ORDER BY id")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let (id, group) = (row.get(0)?, Partition(row.get(1)?));
        let index = row.get::<_, i64>(2)?.cast_unsigned();
        logs.next_row_id = id;
        let Some(log) = logs.groups.get_mut(&group) else {
            return Ok(Err(missing_entry_error(group, 0)));
        };
        if log.row_ids.is_empty() {
            log.first_index = index;
        }
        if index != log.last_index() + 1 || log.first_index > log.group_record.state.applied.0 + 1 {
            return Ok(Err(missing_entry_error(group, log.last_index() + 1)));
        }
        log.row_ids.push_back(id);
    }
    logs.next_row_id += 1;
    let incomplete_group =
        logs.groups.iter().find(|(_, log)| log.last_index() < log.group_record.state.applied.0);
    if let Some((group, log)) = incomplete_group {
        return Ok(Err(missing_entry_error(*group, log.last_index() + 1)));
    }
    Ok(Ok(logs))
}

/// Returns whether any Raft group with readable metadata has more than one voter.
pub fn has_peers(connection: &Connection) -> rusqlite::Result<bool> {
    if !connection.table_exists(None, "groups")? {
        return Ok(false);
    }
    let mut select = connection.prepare("SELECT partition, state FROM groups")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let group: u32 = row.get(0)?;
        let metadata = decode::<GroupMetadata>(&group.to_le_bytes(), row.get_ref(1)?.as_blob()?);
        if metadata.is_ok_and(|metadata| metadata.members.voters.len() > 1) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads a Raft group's state from the connection's snapshot, or `None` if the group does not
/// exist. The inner error reports corruption.
pub fn read_group_state(
    connection: &Connection,
    group: Partition,
) -> rusqlite::Result<Result<Option<GroupState>, StoreError>> {
    let mut select = connection.prepare_cached("SELECT state FROM groups WHERE partition = ?1")?;
    let metadata: Option<Vec<u8>> = select.query_row([group.0], |row| row.get(0)).optional()?;
    let position = applied_index::read(connection, group)?;
    let Some(metadata) = metadata else {
        return Ok(Ok(None));
    };
    let decode_group_state = || -> Result<GroupState, RowDecodeError> {
        let metadata: GroupMetadata = decode(&group.0.to_le_bytes(), &metadata)?;
        let (last_applied, version_offset) = metadata.last_applied_and_version_offset(position?);
        Ok(GroupState {
            members: metadata.members,
            version_offset,
            dedup_horizon_us: metadata.dedup_cutoff_us,
            applied: last_applied,
            tracked_tables: metadata.change_feeds,
            dropped_tables: metadata.dropped_tables,
            derivations: metadata.derivations,
        })
    };
    let subject = format!("metadata of Raft group {}", group.0);
    Ok(decode_group_state().map(Some).map_err(|corruption| decode_error(&subject, &corruption)))
}

/// Deletes the log rows with the given sorted ids. Returns the number of contiguous ranges.
fn delete_rows(connection: &Connection, row_ids: &[i64]) -> rusqlite::Result<u64> {
    let mut delete = connection.prepare_cached("DELETE FROM log WHERE id BETWEEN ?1 AND ?2")?;
    let mut range_count = 0;
    for range in row_ids.chunk_by(|id, next| *next == id + 1) {
        delete.execute((range[0], range[range.len() - 1]))?;
        range_count += 1;
    }
    Ok(range_count)
}

impl RaftLogStore {
    /// Returns, for each Raft group, the time before which deduplication records have expired.
    pub fn dedup_cutoffs(&self) -> Vec<(Partition, u64)> {
        let groups = self.groups.iter();
        groups.map(|(group, log)| (*group, log.group_record.state.dedup_horizon_us)).collect()
    }

    /// Replaces the bootstrap record and creates the Raft groups that do not exist yet.
    pub fn bootstrap(
        &mut self,
        connection: &Connection,
        bootstrap_record: &Bytes,
        groups: &[(Partition, Membership)],
        version_offset: u64,
    ) -> rusqlite::Result<()> {
        let mut buffer = Vec::new();
        encode(BOOTSTRAP_RECORD_NAME.as_bytes(), bootstrap_record, &mut buffer);
        connection
            .prepare_cached("INSERT OR REPLACE INTO meta(name, bytes) VALUES(?1, ?2)")?
            .execute((BOOTSTRAP_RECORD_NAME, &buffer[..]))?;
        for (group, members) in groups {
            if !self.groups.contains_key(group) {
                let log = GroupLog::new(GroupRecord::bootstrap(members.clone(), version_offset));
                self.groups.insert(*group, log);
                self.persist_metadata(connection, *group, &mut buffer)?;
            }
        }
        Ok(())
    }

    /// Writes a Raft group's row in the `groups` table.
    pub fn persist_metadata(
        &self,
        connection: &Connection,
        group: Partition,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let GroupRecord {
            hard_state,
            state:
                GroupState {
                    members,
                    version_offset,
                    dedup_horizon_us: dedup_cutoff_us,
                    applied: _,
                    tracked_tables: change_feeds,
                    dropped_tables,
                    derivations,
                },
            missing_state,
            last_commit_number: _,
        } = self.groups[&group].group_record.clone();
        let metadata = GroupMetadata {
            hard_state,
            members,
            version_offset,
            dedup_cutoff_us,
            missing_state,
            change_feeds,
            dropped_tables,
            derivations,
        };
        encode(&group.0.to_le_bytes(), &metadata, buffer);
        connection
            .prepare_cached("INSERT OR REPLACE INTO groups(partition, state) VALUES(?1, ?2)")?
            .execute((group.0, &buffer[..]))
            .map(drop)
    }

    /// Marks all Raft groups as needing their deduplication table from peers. Returns false,
    /// without changing anything, if any group has a single voter.
    pub fn mark_dedup_records_missing(
        &mut self,
        connection: &Connection,
    ) -> rusqlite::Result<bool> {
        if self.groups.values().any(|log| log.group_record.state.members.voters.len() == 1) {
            return Ok(false);
        }
        for log in self.groups.values_mut() {
            let catch_up_index = match &log.group_record.missing_state {
                None => log.group_record.state.applied.0,
                Some(MissingState::Entries { catch_up_index }) => *catch_up_index,
                Some(_) => continue,
            };
            log.group_record.missing_state = Some(MissingState::DedupRecords { catch_up_index });
        }
        for group in self.groups.keys() {
            self.persist_metadata(connection, *group, &mut Vec::new())?;
        }
        Ok(true)
    }

    /// Makes every group that has another voter fetch all items again, without deleting its rows.
    /// Returns false if any group has a single voter.
    pub fn mark_items_missing(&mut self, connection: &Connection) -> rusqlite::Result<bool> {
        let mut is_replicated = true;
        for log in self.groups.values_mut() {
            let GroupRecord { state, missing_state, .. } = &mut log.group_record;
            let catch_up_index = match missing_state {
                Some(MissingState::Everything) => continue,
                _ if state.members.voters.len() == 1 => {
                    is_replicated = false;
                    continue;
                }
                None => state.applied.0,
                Some(
                    MissingState::Items { catch_up_index, .. }
                    | MissingState::DedupRecords { catch_up_index }
                    | MissingState::Entries { catch_up_index },
                ) => *catch_up_index,
            };
            *missing_state = Some(MissingState::Items { after: None, catch_up_index });
        }
        for group in self.groups.keys() {
            self.persist_metadata(connection, *group, &mut Vec::new())?;
        }
        Ok(is_replicated)
    }

    /// Reduces each log, which may have gaps, to the consecutive entries that follow the applied one.
    /// Only a group without peers may forget entries like this.
    pub fn drop_incomplete_logs(&self, connection: &Connection) -> rusqlite::Result<()> {
        let mut next_indexes: BTreeMap<u32, Index> =
            self.groups.iter().map(|(group, log)| (group.0, log.first_index)).collect();
        let entries: Vec<(i64, u32, i64)> = connection
            .prepare("SELECT id, partition, place FROM log ORDER BY id")?
            .query_map([], |row| row.try_into())?
            .collect::<rusqlite::Result<_>>()?;
        let mut dropped_ids = Vec::new();
        for (id, group, index) in entries {
            match next_indexes.get_mut(&group) {
                Some(next_index) if *next_index == index.cast_unsigned() => *next_index += 1,
                _ => dropped_ids.push(id),
            }
        }
        delete_rows(connection, &dropped_ids).map(drop)
    }

    /// Appends entries to a group's log, first truncating any conflicting suffix (Ongaro's thesis,
    /// §3.5). The log must contain all preceding entries.
    pub fn append(
        &mut self,
        statements: &mut PreparedStatements<'_>,
        group: Partition,
        entries: &[Arc<Entry>],
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let (Some(first_entry), Some(log)) = (entries.first(), self.groups.get_mut(&group)) else {
            return Ok(());
        };
        let writable_indexes = log.first_index..=log.last_index() + 1;
        assert!(
            writable_indexes.contains(&first_entry.index),
            "entry {} of group {} is outside {writable_indexes:?}",
            first_entry.index,
            group.0
        );
        let retained_count = (first_entry.index - log.first_index) as usize;
        for id in log.row_ids.drain(retained_count..) {
            statements.connection.prepare_cached("DELETE FROM log WHERE id = ?1")?.execute([id])?;
        }
        let insert = statements.insert_log_entry.get()?;
        for entry in entries {
            encode(&checksum_context(group, entry.index), &**entry, buffer);
            let index = entry.index.cast_signed();
            insert.execute((self.next_row_id, group.0, index, &buffer[..]))?;
            log.row_ids.push_back(self.next_row_id);
            self.next_row_id += 1;
        }
        Ok(())
    }

    /// Discards the log up to a snapshot's `index`, and also the later entries unless `keep_suffix`
    /// is set (Ongaro's thesis, §5.1). Deletes the rows immediately, so that the stored log has no
    /// gap.
    pub fn reset_to_snapshot(
        &mut self,
        connection: &Connection,
        group: Partition,
        index: Index,
        keep_suffix: bool,
    ) -> rusqlite::Result<()> {
        let Some(log) = self.groups.get_mut(&group) else {
            return Ok(());
        };
        let new_first_index = index + 1;
        let discard_count = if keep_suffix {
            (new_first_index.saturating_sub(log.first_index) as usize).min(log.row_ids.len())
        } else {
            log.row_ids.len()
        };
        self.compacted_row_ids.extend(log.row_ids.drain(..discard_count));
        log.first_index = new_first_index;
        while !self.compacted_row_ids.is_empty() {
            self.delete_compacted_rows(connection)?;
        }
        Ok(())
    }

    /// Compacts a Raft group's applied log entries below `before_index`. The SQLite rows are
    /// deleted later, in batches.
    pub fn compact(
        &mut self,
        connection: &Connection,
        group: Partition,
        before_index: Index,
        bytes: usize,
    ) -> rusqlite::Result<()> {
        self.compacted_bytes += bytes;
        if let Some(log) = self.groups.get_mut(&group) {
            let applied_index = log.group_record.state.applied.0;
            assert!(
                applied_index <= log.last_index(),
                "applied entry {applied_index} of group {} is not in the log",
                group.0
            );
            let before_index = before_index.min(applied_index + 1);
            let compacted_count = before_index.saturating_sub(log.first_index) as usize;
            self.compacted_row_ids.extend(log.row_ids.drain(..compacted_count));
            log.first_index += compacted_count as Index;
        }
        let should_delete_rows = self.compacted_row_ids.len() >= DELETE_BATCH_SIZE
            || (self.compacted_bytes >= MAX_COMPACTED_BYTES && !self.compacted_row_ids.is_empty());
        // Commits without entries leave the rows to the background: all groups send one at about
        // the same time when an absent node has caught up.
        if should_delete_rows && bytes > 0 {
            self.has_deleted_batch = true;
            if !self.try_rewrite_table(connection)? {
                self.delete_compacted_rows(connection)?;
            }
        }
        Ok(())
    }

    /// Returns whether compacted entries await deletion, unless commits have kept up with them
    /// since the last call. Their full batches are cheaper than background deletion.
    pub fn poll_compaction_backlog(&mut self) -> bool {
        let has_deleted_batch = std::mem::take(&mut self.has_deleted_batch);
        self.compacted_row_ids.len() > if has_deleted_batch { DELETE_BATCH_SIZE } else { 0 }
    }

    /// Deletes compacted entries, oldest first, while `has_budget` accepts the estimated number of
    /// modified pages. Returns whether entries remain.
    pub fn delete_compaction_backlog(
        &mut self,
        connection: &Connection,
        has_budget: impl Fn(u64) -> bool,
    ) -> rusqlite::Result<bool> {
        self.compacted_row_ids.sort_unstable();
        let (mut count, mut dirty_pages) = (0, 0);
        for row_ids in self.compacted_row_ids.chunks(BACKGROUND_DELETE_ROWS) {
            dirty_pages += 1 + delete_rows(connection, row_ids)?;
            count += row_ids.len();
            if !has_budget(dirty_pages) {
                break;
            }
        }
        self.compacted_row_ids.drain(..count);
        self.compacted_bytes = 0;
        Ok(!self.compacted_row_ids.is_empty())
    }

    /// Removes all compacted Raft log entries by emptying the SQL table and reinserting the live
    /// entries, which writes fewer pages than row-by-row deletion.
    ///
    /// Returns false, without changes, if the live entries are too many or too large, or if the
    /// number of compacted entries is outside `DELETE_BATCH_SIZE..2 * DELETE_BATCH_SIZE`.
    fn try_rewrite_table(&mut self, connection: &Connection) -> rusqlite::Result<bool> {
        let live_count: usize = self.groups.values().map(|log| log.row_ids.len()).sum();
        let is_single_batch =
            (DELETE_BATCH_SIZE..2 * DELETE_BATCH_SIZE).contains(&self.compacted_row_ids.len());
        if live_count > MAX_REWRITTEN_ENTRIES || !is_single_batch {
            return Ok(false);
        }
        let mut select = connection.prepare_cached("SELECT entry FROM log WHERE id = ?1")?;
        let (mut live_entries, mut live_bytes) = (Vec::with_capacity(live_count), 0);
        for (group, log) in &self.groups {
            for (id, index) in log.row_ids.iter().zip(log.first_index..) {
                let result = select.query_row([id], |row| row.get::<_, Vec<u8>>(0));
                // Skip the rewrite if an entry is missing. The corruption is reported when that
                // entry is read.
                let Some(entry) = result.optional()? else {
                    return Ok(false);
                };
                live_bytes += entry.len();
                if live_bytes > MAX_REWRITTEN_BYTES {
                    return Ok(false);
                }
                live_entries.push((*id, group.0, index.cast_signed(), entry));
            }
        }
        live_entries.sort_unstable_by_key(|(id, ..)| *id);
        connection.prepare_cached("DELETE FROM log")?.execute([])?;
        let mut insert = connection.prepare_cached(INSERT_ENTRY_SQL)?;
        for row in live_entries {
            insert.execute(row)?;
        }
        self.compacted_row_ids.clear();
        self.compacted_bytes = 0;
        Ok(true)
    }

    /// Deletes one batch of compacted log entries, oldest first, so that a crash leaves no gap in
    /// any group's log.
    fn delete_compacted_rows(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        self.compacted_bytes = 0;
        self.compacted_row_ids.sort_unstable();
        let count = self.compacted_row_ids.len().min(DELETE_BATCH_SIZE);
        delete_rows(connection, &self.compacted_row_ids[..count])?;
        self.compacted_row_ids.drain(..count);
        Ok(())
    }

    /// Reads log entries starting at `from`, up to `max_bytes` but at least one. Returns no entries
    /// if `from` has been compacted.
    pub fn read_entries(
        &self,
        connection: &Connection,
        group: Partition,
        from: Index,
        max_bytes: usize,
    ) -> rusqlite::Result<Result<Vec<Entry>, StoreError>> {
        let Some(log) = self.groups.get(&group) else {
            return Ok(Err(crate::strict::unknown_group_error(group)));
        };
        let Some(skip_count) = from.checked_sub(log.first_index) else {
            return Ok(Ok(Vec::new()));
        };
        let mut select = connection.prepare_cached("SELECT entry FROM log WHERE id = ?1")?;
        let (mut entries, mut total_bytes) = (Vec::new(), 0);
        for (id, index) in log.row_ids.iter().skip(skip_count as usize).zip(from..) {
            let mut rows = select.query([id])?;
            let Some(row) = rows.next()? else {
                return Ok(Err(missing_entry_error(group, index)));
            };
            let encoded_entry = row.get_ref(0)?.as_blob()?;
            total_bytes += encoded_entry.len();
            if total_bytes > max_bytes && !entries.is_empty() {
                break;
            }
            match decode(&checksum_context(group, index), encoded_entry) {
                Ok(entry) => entries.push(entry),
                Err(corruption) => {
                    let subject = format!("log entry {index} of Raft group {}", group.0);
                    return Ok(Err(decode_error(&subject, &corruption)));
                }
            }
        }
        Ok(Ok(entries))
    }

    /// Reads the bootstrap record, and each Raft group's state and unapplied entries, for node
    /// startup.
    pub fn stored_node(
        &self,
        connection: &Connection,
        store_id: u64,
    ) -> rusqlite::Result<Result<StoredNode, StoreError>> {
        let bootstrap_record: Option<Vec<u8>> = connection
            .query_row("SELECT bytes FROM meta WHERE name = ?1", [BOOTSTRAP_RECORD_NAME], |row| {
                row.get(0)
            })
            .optional()?;
        let bootstrap_record =
            bootstrap_record.map(|bytes| decode(BOOTSTRAP_RECORD_NAME.as_bytes(), &bytes));
        let bootstrap_record = match bootstrap_record.transpose() {
            Ok(bootstrap_record) => bootstrap_record,
            Err(corruption) => {
                return Ok(Err(decode_error(&"bootstrap record", &corruption)));
            }
        };
        let mut groups = Vec::new();
        for (partition, log) in &self.groups {
            let first_unapplied_index = log.group_record.state.applied.0 + 1;
            let unapplied_entries = match self.read_entries(
                connection,
                *partition,
                first_unapplied_index,
                usize::MAX,
            )? {
                Ok(unapplied_entries) => unapplied_entries,
                Err(error) => return Ok(Err(error)),
            };
            groups.push(log.group_record.to_stored_group(
                *partition,
                log.first_index,
                unapplied_entries,
            ));
        }
        Ok(Ok(StoredNode { store_id, bootstrap_record, groups }))
    }
}
