//! The in-memory change log, which behaves like that of the SQLite store.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::changes::{
    ChangeBatch, ChangeLogEntry, ChangeLogPosition, ChangeLogRead, ChangeLogStart, ChangeRetention,
    ChangedRow, LogSyncPoint,
};
use kinfold_protocol::effect::StoreReply;
use kinfold_protocol::trees::ReplicationFactor;

use super::{FILE_COUNT, StoreSnapshot, file_for_partition};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::{RETENTION_PERIODS, SYNC_POINTS_PER_PERIOD};

type FileSequences = [u64; FILE_COUNT as usize];

/// Log positions at which this replica and a peer had the same data. Maps (partition, replication
/// factor, peer log id, peer sequence) to (local sequence, period recorded).
type SyncPoints = BTreeMap<(Partition, ReplicationFactor, u64, u64), (u64, u64)>;

/// The change log of an in-memory store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryChangeLog {
    /// The last change log sequence number assigned in each simulated database file.
    last_sequences: FileSequences,
    /// The retention periods of each table that has a change feed, oldest first. Each entry holds
    /// the period's start time and every file's last sequence number at that time. All changes
    /// since the oldest period started are retained.
    retention_periods: BTreeMap<TableId, VecDeque<(u64, FileSequences)>>,
    entries: BTreeMap<(TableId, u32, u64), (Partition, ItemKey, StateHash)>,
    sync_points: SyncPoints,
}

impl MemoryChangeLog {
    /// Appends a change to the log. Returns `None` if the table has no change feed.
    pub fn append(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        state_hash: StateHash,
    ) -> Option<ChangeLogEntry> {
        if !self.retention_periods.contains_key(&key.table()) {
            return None;
        }
        let file = file_for_partition(partition);
        let last_sequence = &mut self.last_sequences[file as usize];
        *last_sequence += 1;
        let sequence = *last_sequence;
        let entry_key = (key.table(), file, sequence);
        self.entries.insert(entry_key, (partition, key.clone(), state_hash));
        Some(ChangeLogEntry { sequence })
    }

    /// Replaces the change log of one simulated database file with that file's log in `other`.
    pub fn restore_file(&mut self, file: u32, other: &MemoryChangeLog) {
        self.last_sequences[file as usize] = other.last_sequences[file as usize];
        self.entries.retain(|(_, id, _), _| *id != file);
        let restored_entries = other.entries.iter().filter(|((_, id, _), _)| *id == file);
        self.entries.extend(restored_entries.map(|(id, change)| (*id, change.clone())));
        self.sync_points.retain(|(id, ..), _| file_for_partition(*id) != file);
        let restored_entries =
            other.sync_points.iter().filter(|((id, ..), _)| file_for_partition(*id) == file);
        self.sync_points.extend(restored_entries.map(|(id, sync_point)| (*id, *sync_point)));
        if file == 0 {
            self.retention_periods = other.retention_periods.clone();
        }
    }

    pub fn apply_retention(
        &mut self,
        retention: &ChangeRetention,
        is_store_empty: bool,
    ) -> ChangeLogPosition {
        let has_change_feed =
            |table: &TableId| retention.retention_us_by_table.iter().any(|(id, _)| id == table);
        self.retention_periods.retain(|table, _| has_change_feed(table));
        self.entries.retain(|(table, ..), _| has_change_feed(table));
        // A store that never held a row has missed no changes, so its log is complete from time 0.
        let is_new_store = is_store_empty && self.last_sequences == FileSequences::default();
        let started_us = if is_new_store { 0 } else { retention.now_us };
        if retention.advances_sequence {
            // Raise every file's sequence number to at least the highest one in the retention
            // records. Those records are stored in database file 0, so after a power loss they may
            // be ahead of the other files.
            let periods = self
                .retention_periods
                .values()
                .flatten()
                .flat_map(|(_, last_sequences)| *last_sequences);
            let min_sequence = periods.max().unwrap_or(0);
            self.last_sequences =
                self.last_sequences.map(|last| retention.advance_sequence(last.max(min_sequence)));
        }
        for &(table, retention_us) in &retention.retention_us_by_table {
            if !self.retention_periods.contains_key(&table) {
                // Skip a sequence number, so that cursors from before the change feed was
                // re-enabled are detected as too old.
                self.last_sequences.iter_mut().for_each(|last_sequence| *last_sequence += 1);
                let initial_periods = VecDeque::from([(started_us, self.last_sequences)]);
                self.retention_periods.insert(table, initial_periods);
            }
            let periods = self.retention_periods.entry(table).or_default();
            if periods.front().is_some_and(|(start_us, _)| *start_us <= retention.now_us) {
                // Remove the periods from a clock that was ahead, which would prevent new ones.
                let latest_us = retention.now_us.saturating_add(retention_us / RETENTION_PERIODS);
                periods.retain(|(start_us, _)| *start_us <= latest_us);
            }
            let (last_period_start_us, mut last_sequences) =
                periods.back().copied().unwrap_or_default();
            if retention.now_us
                >= last_period_start_us.saturating_add(retention_us / RETENTION_PERIODS)
            {
                for (file, last_sequence) in (0..).zip(&mut last_sequences) {
                    let entry_range = (table, file, 0)..=(table, file, u64::MAX);
                    let last_entry = self.entries.range(entry_range).next_back();
                    *last_sequence =
                        last_entry.map_or(*last_sequence, |((.., sequence), _)| *sequence);
                }
                periods.push_back((retention.now_us, last_sequences));
            }
            let is_expired = |period: &(u64, FileSequences)| {
                period.0.saturating_add(retention_us) <= retention.now_us
            };
            while periods.get(1).is_some_and(is_expired) {
                periods.pop_front();
            }
            let pruned_through = periods.front().map_or(self.last_sequences, |period| period.1);
            self.entries.retain(|(entry_table, file, sequence), _| {
                *entry_table != table || *sequence > pruned_through[*file as usize]
            });
        }
        ChangeLogPosition { log_id: 0, last_read_sequences: self.last_sequences.to_vec() }
    }

    pub fn record_sync_points(
        &mut self,
        peer_log_id: u64,
        period_index: u64,
        sync_points: Vec<LogSyncPoint>,
    ) {
        for sync_points in sync_points {
            let entry_key = |peer_sequence| {
                (sync_points.partition, sync_points.class, peer_log_id, peer_sequence)
            };
            self.sync_points.insert(
                entry_key(sync_points.peer_sequence),
                (sync_points.local_sequence, period_index),
            );
            let peer_log_points = self.sync_points.range(entry_key(0)..=entry_key(u64::MAX));
            let period_points = peer_log_points
                .rev()
                .filter(|(_, (_, recorded_period_index))| *recorded_period_index == period_index);
            let excess_keys =
                period_points.skip(SYNC_POINTS_PER_PERIOD).map(|(entry_key, _)| *entry_key);
            for entry_key in excess_keys.collect::<Vec<_>>() {
                self.sync_points.remove(&entry_key);
            }
        }
        self.sync_points.retain(|_, (_, recorded_period_index)| {
            recorded_period_index.saturating_add(RETENTION_PERIODS + 1) >= period_index
        });
    }

    /// Returns, for each database file, the sequence number after which a change feed consumer
    /// resumes. Returns `None` if changes that the consumer needs are not retained.
    fn start_sequences(
        &self,
        request: &ChangeLogRead,
        replication_factor: ReplicationFactor,
        local_log_id: u64,
    ) -> Option<FileSequences> {
        let (retained_since_us, pruned_through) =
            self.retention_periods.get(&request.table)?.front()?;
        let position = match &request.start {
            ChangeLogStart::Now => return Some(self.last_sequences),
            ChangeLogStart::Start => return Some(*pruned_through),
            ChangeLogStart::After(position) => position,
        };
        let mut resume_sequences = self.last_sequences;
        for partition in request.partitions.iter() {
            let file = file_for_partition(partition) as usize;
            let sequence = if position.log_id == local_log_id {
                let sequence = position.sequence_for(partition);
                if sequence > self.last_sequences[file] {
                    // The disk was rolled back, so any retained change may be unread.
                    request.is_within_retention.then_some(pruned_through[file])?
                } else {
                    sequence
                }
            } else {
                let sync_point_key =
                    |peer_sequence| (partition, replication_factor, position.log_id, peer_sequence);
                let last_key = sync_point_key(position.sequence_for(partition));
                let sync_point = self.sync_points.range(sync_point_key(0)..=last_key).next_back();
                let has_full_history =
                    *retained_since_us <= request.subscribed_at_us && request.is_within_retention;
                let log_start = has_full_history.then_some(pruned_through[file]);
                let sync_point = sync_point.map(|(_, (local_sequence, _))| *local_sequence);
                sync_point
                    .filter(|local_sequence| *local_sequence >= pruned_through[file])
                    .or(log_start)?
            };
            if sequence < pruned_through[file] {
                return None;
            }
            resume_sequences[file] = resume_sequences[file].min(sequence);
        }
        Some(resume_sequences)
    }
}

impl StoreSnapshot {
    pub(super) fn read_changes(
        &self,
        request: &ChangeLogRead,
        replication_factor: ReplicationFactor,
        max_bytes: usize,
        corruption_count: &mut u64,
    ) -> StoreReply {
        let log_id = self.incarnation;
        let change_log = &self.change_log;
        let Some(mut cursor_sequences) =
            change_log.start_sequences(request, replication_factor, log_id)
        else {
            return StoreReply::Changes(None);
        };
        let (mut rows, mut total_bytes) = (Vec::new(), 0);
        let position = |cursor_sequences: FileSequences| ChangeLogPosition {
            log_id,
            last_read_sequences: cursor_sequences.to_vec(),
        };
        for file in 0..FILE_COUNT {
            let cursor = &mut cursor_sequences[file as usize];
            let first_key = (request.table, file, *cursor + 1);
            let last_key = (request.table, file, u64::MAX);
            for ((.., sequence), (partition, key, state_hash)) in
                change_log.entries.range(first_key..=last_key)
            {
                if rows.len() >= request.limit as usize || total_bytes >= max_bytes {
                    let position = position(cursor_sequences);
                    let done = false;
                    return StoreReply::Changes(Some(ChangeBatch {
                        rows,
                        position,
                        done,
                        replica_lag_ms: 0,
                    }));
                }
                *cursor = *sequence;
                if !request.partitions.contains(*partition) {
                    continue;
                }
                let entry = self.rows.get(&(*partition, key.clone()));
                let (state_hash, set) = match entry {
                    None => (StateHash::EMPTY, SiblingSet::new()),
                    Some(entry) if entry.is_corrupt => {
                        *corruption_count += 1;
                        continue;
                    }
                    // Skip a superseded change: a later log entry reports the item's current state.
                    Some(entry) if entry.state_hash != *state_hash => continue,
                    Some(entry) => (entry.state_hash, entry.row.set.clone()),
                };
                total_bytes += set.max_encoded_bytes();
                rows.push(ChangedRow { key: key.clone(), state: state_hash, set });
            }
            *cursor = (*cursor).max(change_log.last_sequences[file as usize]);
            if is_planted(PlantedBug::CursorAheadOfCommit) {
                *cursor += 8;
            }
        }
        StoreReply::Changes(Some(ChangeBatch {
            replica_lag_ms: 0,
            rows,
            position: position(cursor_sequences),
            done: true,
        }))
    }
}
