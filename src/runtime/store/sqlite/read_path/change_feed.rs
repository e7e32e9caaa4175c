//! Reads the change feed of an eventual table.
//!
//! Guarantees: every returned item is a committed state. An item that changed several times is
//! returned only at its latest change. The returned cursor never skips an unread change.

use std::sync::atomic::Ordering;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::changes::{
    ChangeBatch, ChangeLogPosition, ChangeLogRead, ChangeLogStart, ChangedRow,
};
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::trees::ReplicationFactor;
use rusqlite::{Connection, OptionalExtension};

use crate::row;
use crate::sqlite::files::file::Database;
use crate::sqlite::write_path::change_log::{hash_prefix, newest_sequence, retention_start};
use crate::sqlite::{SharedStoreState, file_for_partition};

/// Maximum number of change records scanned per response, including superseded ones. Takes a reader
/// thread tens of milliseconds.
const MAX_SCANNED_CHANGES: usize = 16_384;

/// Reads one page of a table's change feed from all database files.
pub struct ChangeFeedReader<'r> {
    connections: &'r [Database],
    shared: &'r SharedStoreState,
    request: &'r ChangeLogRead,
    replication_factor: ReplicationFactor,
    rows: Vec<ChangedRow>,
    response_bytes: usize,
    scanned_count: usize,
}

impl<'r> ChangeFeedReader<'r> {
    /// Creates a reader. The connections must not have an open read transaction.
    pub fn new(
        connections: &'r [Database],
        shared: &'r SharedStoreState,
        request: &'r ChangeLogRead,
        replication_factor: ReplicationFactor,
    ) -> Self {
        ChangeFeedReader {
            connections,
            shared,
            request,
            replication_factor,
            rows: Vec::new(),
            response_bytes: 0,
            scanned_count: 0,
        }
    }

    /// Reads about `max_bytes` of changes. Returns `None` if the changes after the cursor are no
    /// longer retained.
    pub fn read(mut self, max_bytes: usize) -> Result<Option<ChangeBatch>, StoreError> {
        let file_count = self.connections.len();
        // Load each file's last change sequence number before opening the read snapshots, so that
        // the snapshots include all changes up to those numbers.
        let last_sequence = self.shared.last_change_sequences.iter();
        let head_sequences: Vec<u64> =
            last_sequence.map(|last_sequence| last_sequence.load(Ordering::SeqCst)).collect();
        let log_id = self.shared.incarnation.load(Ordering::SeqCst);
        let mut sequences = Vec::with_capacity(file_count);
        for (connection, file) in self.connections.iter().zip(0..) {
            let start_sequence =
                self.start_sequence(connection, file, head_sequences[file as usize], log_id);
            match start_sequence.map_err(|error| self.shared.handle_sqlite_error(file, &error))? {
                Some(start_sequence) => sequences.push(start_sequence),
                None => return Ok(None),
            }
        }
        let mut done = true;
        for ((connection, file), sequence) in self.connections.iter().zip(0..).zip(&mut sequences) {
            if self.request.start == ChangeLogStart::Now {
                break;
            }
            let reached_end = self.read_file_changes(connection, sequence, max_bytes);
            if !reached_end.map_err(|error| self.shared.handle_sqlite_error(file, &error))? {
                done = false;
                break;
            }
            *sequence = (*sequence).max(head_sequences[file as usize]);
        }
        Ok(Some(ChangeBatch {
            replica_lag_ms: 0,
            rows: self.rows,
            position: ChangeLogPosition { log_id, last_read_sequences: sequences },
            done,
        }))
    }

    /// Returns the sequence number after which to resume in a file's change log, or `None` if
    /// required changes are no longer retained.
    fn start_sequence(
        &self,
        connection: &Connection,
        file: u32,
        head_sequence: u64,
        log_id: u64,
    ) -> rusqlite::Result<Option<u64>> {
        let _snapshot = connection.unchecked_transaction()?;
        let Some((retained_since_us, truncated_through)) =
            retention_start(connection, self.request.table.0.cast_signed())?
        else {
            return Ok(None);
        };
        let truncated_through = truncated_through.cast_unsigned();
        let cursor = match &self.request.start {
            // The feed may have been enabled after `head_sequence` was loaded.
            ChangeLogStart::Now => return Ok(Some(head_sequence.max(truncated_through))),
            ChangeLogStart::Start => return Ok(Some(truncated_through)),
            ChangeLogStart::After(cursor) => cursor,
        };
        let mut resume_sequence = None;
        let is_in_file =
            |partition: &Partition| file_for_partition(*partition, self.connections.len()) == file;
        for partition in self.request.partitions.iter().filter(is_in_file) {
            let sequence = cursor.sequence_for(partition);
            let sequence = if cursor.log_id == log_id
                && cursor.last_read_sequences.len() == self.connections.len()
            {
                // A commit is readable shortly before `head_sequence` includes it.
                let is_beyond_log = sequence > head_sequence.max(truncated_through)
                    && sequence > newest_sequence(connection, self.request.table)?;
                if is_beyond_log {
                    // The disk was rolled back, so any retained change may be unread.
                    self.request.is_within_retention.then_some(truncated_through)
                } else {
                    Some(sequence).filter(|sequence| *sequence >= truncated_through)
                }
            } else {
                let local_sequence =
                    self.translate_sequence(connection, partition, cursor.log_id, sequence)?;
                let covers_subscription =
                    retained_since_us.cast_unsigned() <= self.request.subscribed_at_us;
                let can_replay_all = covers_subscription && self.request.is_within_retention;
                let replay_start = can_replay_all.then_some(truncated_through);
                local_sequence.filter(|sequence| *sequence >= truncated_through).or(replay_start)
            };
            let Some(sequence) = sequence else {
                return Ok(None);
            };
            resume_sequence = Some(resume_sequence.map_or(sequence, |min: u64| min.min(sequence)));
        }
        Ok(Some(resume_sequence.unwrap_or(head_sequence)))
    }

    /// Translates a position in another replica's change log to a position in the local log, using
    /// the last time that the two replicas were in sync at or before `sequence`. Returns `None` if
    /// no such time is recorded.
    fn translate_sequence(
        &self,
        connection: &Connection,
        partition: Partition,
        log_id: u64,
        sequence: u64,
    ) -> rusqlite::Result<Option<u64>> {
        let local_sequence = connection
            .prepare_cached(
                "SELECT mine FROM agreed
                 WHERE partition = ?1 AND class = ?2 AND log = ?3 AND theirs <= ?4
                 ORDER BY theirs DESC LIMIT 1",
            )?
            .query_row(
                (
                    partition.0,
                    self.replication_factor,
                    log_id.cast_signed(),
                    sequence.cast_signed(),
                ),
                |row| row.get::<_, i64>(0),
            )
            .optional()?;
        Ok(local_sequence.map(i64::cast_unsigned))
    }

    /// Returns whether the item's row exists but is not in the on-disk key index yet.
    fn is_unindexed(&self, partition: Partition, key: &ItemKey) -> bool {
        let file = file_for_partition(partition, self.connections.len());
        let unindexed_rows = &self.shared.unindexed_rows[file as usize];
        unindexed_rows.row_id(partition, key).is_some()
    }

    /// Reads one database file's changes after `sequence`, advancing `sequence`. Returns false if
    /// the response filled up before the end of the change log.
    fn read_file_changes(
        &mut self,
        connection: &Connection,
        sequence: &mut u64,
        max_bytes: usize,
    ) -> rusqlite::Result<bool> {
        let mut changes = connection.prepare_cached(
            "SELECT c.sequence, c.partition, c.state, c.key, i.row
             FROM changes c LEFT JOIN items i
                 ON i.id = c.item AND i.partition = c.partition AND i.key = c.key
             WHERE c.table_id = ?1 AND c.sequence > ?2 ORDER BY c.sequence",
        )?;
        let mut index_lookup =
            connection.prepare_cached("SELECT 1 FROM places WHERE partition = ?1 AND key = ?2")?;
        let table = self.request.table.0.cast_signed();
        let mut changes = changes.query((table, sequence.cast_signed()))?;
        while let Some(change) = changes.next()? {
            let is_page_full = self.rows.len() >= self.request.limit as usize
                || self.response_bytes >= max_bytes
                || self.scanned_count >= MAX_SCANNED_CHANGES;
            if is_page_full {
                return Ok(false);
            }
            self.scanned_count += 1;
            *sequence = change.get::<_, i64>(0)?.cast_unsigned();
            let partition = Partition(change.get(1)?);
            let Some(key) = ItemKey::decode(change.get_ref(3)?.as_blob()?) else {
                self.shared.count_corrupt_row();
                continue;
            };
            if !self.request.partitions.contains(partition) {
                continue;
            }
            let logged_hash: i64 = change.get(2)?;
            let decode_result = match change.get_ref(4)?.as_blob_or_null()? {
                // Skip this change: the item was rewritten under a new row id, so a later change
                // record reports the item.
                None if self.is_unindexed(partition, &key)
                    || index_lookup.exists((partition.0, key.as_bytes()))? =>
                {
                    continue;
                }
                // Report an empty state: the item was deleted and its tombstone has been purged.
                None => Ok((StateHash::EMPTY, SiblingSet::new())),
                Some(bytes) => match row::state_hash(&key, bytes) {
                    // Skip this superseded change: a later change record reports the item.
                    Ok(state_hash) if hash_prefix(state_hash) != logged_hash => continue,
                    Ok(state_hash) => row::decode(&key, bytes).map(|row| (state_hash, row.set)),
                    Err(corruption) => Err(corruption),
                },
            };
            match decode_result {
                Ok((state_hash, set)) => {
                    self.response_bytes += set.max_encoded_bytes();
                    self.rows.push(ChangedRow { key, state: state_hash, set });
                }
                // Skip the corrupt row. Repairing it logs a new change, which returns the item to
                // the feed.
                Err(corruption) => self.shared.record_unreadable_row(partition, &key, &corruption),
            }
        }
        Ok(true)
    }
}
