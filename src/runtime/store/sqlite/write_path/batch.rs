//! One write transaction. Rows are read once, modified in memory, and written once before the
//! commit.
//!
//! New rows are appended to the table and indexed by a later transaction.
//!
//! Guarantees: each write sees the earlier writes of the batch, and reports the row's state hash
//! immediately before and after itself. One hash is computed per write; the stored row's hash comes
//! from its header. Only [`Mutation::Repair`] can overwrite a corrupt row.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kinfold_causality::evicted_keys;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::changes::ChangeLogEntry;
use kinfold_protocol::effect::{DueTimes, LeafChange, StoreError, StoreReply};
use kinfold_protocol::replica::{Mutation, MutationOutcome, Row, apply};
use rusqlite::{Connection, ffi};

use super::statements::{PreparedStatements, WriterState};
use super::write_op::{CommitEffects, WriteOp, malformed_set_error};
use super::{change_log, indexing};
use crate::leaf_index::{OldRow, RowChanges, RowFacts};
use crate::row::{self, RowDecodeError};
use crate::sqlite::SharedStoreState;
use crate::sqlite::evicted_keys::PendingKeys;
use crate::sqlite::files::file;
use crate::sqlite::leaf_storage::FileStorage;
use crate::sqlite::strict::writes::StrictBatch;
use crate::sqlite::unindexed::{UnindexedRow as UnindexedEntry, UnindexedRows};

/// Approximate limit on the row bytes read and written per transaction, whose dirty pages stay in
/// memory until the commit.
pub const MAX_BATCH_BYTES: usize = 16 * 1024 * 1024;

/// A write transaction in progress, with a write-back cache of the rows it touches.
pub struct WriteBatch<'t, 'c> {
    pub(super) writer: &'t mut WriterState<'c>,
    pub(super) unindexed_rows: &'t UnindexedRows,
    pub(super) file_index: u32,
    pub(super) row_changes: RowChanges,
    row_cache: BTreeMap<(Partition, ItemKey), CachedRow>,
    /// Approximate total size of the rows that the transaction has read or written.
    size_bytes: usize,
    /// Keys of the rows deleted in this transaction.
    pub(super) deleted_keys: Vec<(Partition, ItemKey)>,
    /// Keys of the corrupt rows replaced in this transaction.
    repaired_keys: Vec<(Partition, ItemKey)>,
    /// Whether a key index lookup found nothing, in which case the Bloom filter is worth building.
    had_index_miss: bool,
    /// Buffered effects of the Raft log entries applied in this transaction.
    strict_batch: StrictBatch,
    evicted_keys: PendingKeys,
}

/// A row's current state within the transaction.
pub(super) struct CachedRow {
    /// The row's id in the `items` table, or `None` if it has not been inserted yet.
    pub(super) id: Option<i64>,
    /// The row and its state hash, or `None` if the item is absent or was removed.
    pub(super) row: Option<(Row, StateHash)>,
    pub(super) is_dirty: bool,
    /// The row as it was before the transaction.
    old_row: OldRow,
    /// Change log sequence number of the row's latest update, if its table has a change feed.
    change_sequence: Option<u64>,
}

/// A stored row that failed to decode.
pub(super) struct UnreadableRow {
    pub(super) id: i64,
    pub(super) corruption: RowDecodeError,
}

/// Writes an encoded row under row id `id`. Updates it if `is_update` is set, and otherwise
/// inserts the row.
pub fn upsert_row(
    statements: &mut PreparedStatements<'_>,
    (id, is_update): (i64, bool),
    (partition, key): (Partition, &ItemKey),
    bytes: &[u8],
) -> rusqlite::Result<()> {
    if !is_update {
        statements.insert_row.get()?.execute((id, partition.0, key.as_bytes(), bytes))?;
    } else if statements.update_row.get()?.execute((id, bytes, key.as_bytes()))? != 1 {
        // This marks the file as corrupt, so the retry gives the item a new row.
        let message = format!("row {id} is missing, or belongs to another item");
        return Err(rusqlite::Error::SqliteFailure(
            ffi::Error::new(ffi::SQLITE_CORRUPT),
            Some(message),
        ));
    }
    Ok(())
}

impl<'t, 'c> WriteBatch<'t, 'c> {
    /// Creates an empty batch for a new transaction.
    pub fn new(
        writer: &'t mut WriterState<'c>,
        unindexed_rows: &'t UnindexedRows,
        file_index: u32,
    ) -> Self {
        WriteBatch {
            writer,
            unindexed_rows,
            file_index,
            row_changes: RowChanges::default(),
            row_cache: BTreeMap::new(),
            size_bytes: 0,
            deleted_keys: Vec::new(),
            repaired_keys: Vec::new(),
            had_index_miss: false,
            strict_batch: StrictBatch::default(),
            evicted_keys: PendingKeys::default(),
        }
    }

    /// Returns the approximate total size of the rows that the transaction has read or written.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns the approximate number of rows of eventual tables that the transaction changes.
    pub fn row_count(&self) -> usize {
        self.row_cache.len()
    }

    /// Executes one write. An inner error fails only this write; an outer error makes the
    /// transaction unusable.
    pub fn execute(
        &mut self,
        write_op: &WriteOp,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<Result<StoreReply, StoreError>> {
        self.size_bytes += write_op.size_bytes();
        match write_op {
            WriteOp::Update { partition, key, mutation, hints } => {
                self.update(*partition, key, mutation, hints, shared)
            }
            WriteOp::UpdateMany { partition, rows } => {
                let results = rows
                    .iter()
                    .map(|(key, mutation)| self.update(*partition, key, mutation, &[], shared));
                Ok(Ok(StoreReply::updated_many(results.collect::<rusqlite::Result<Vec<_>>>()?)))
            }
            WriteOp::AddHints { partition, key, hints } => {
                self.add_hints(*partition, key, hints)?;
                Ok(Ok(StoreReply::Done))
            }
            WriteOp::DropHints(hints) => {
                let mut leaf_changes = Vec::new();
                for (id, partition, key, delivered_hash) in hints {
                    leaf_changes.extend(self.drop_hint(
                        *id,
                        *partition,
                        key,
                        *delivered_hash,
                        shared,
                    )?);
                    self.evict_if_clean(*partition, key);
                }
                Ok(Ok(StoreReply::RowsDeleted(leaf_changes)))
            }
            WriteOp::PurgeRows { partition, items, hints } => {
                let mut leaf_changes = Vec::new();
                for (key, state_hash) in items {
                    leaf_changes.extend(self.purge_row(
                        *partition,
                        key,
                        *state_hash,
                        *hints,
                        shared,
                    )?);
                    self.evict_if_clean(*partition, key);
                }
                Ok(Ok(StoreReply::RowsDeleted(leaf_changes)))
            }
            WriteOp::PurgeCorruptRows { partition, keys } => {
                for key in keys {
                    self.purge_corrupt_row(*partition, key, shared)?;
                    self.evict_if_clean(*partition, key);
                }
                Ok(Ok(StoreReply::RowsDeleted(Vec::new())))
            }
            WriteOp::PutMeta { name, bytes, .. } => {
                let mut upsert = self.connection().prepare_cached(
                    "INSERT INTO meta(name, bytes) VALUES(?1, ?2)
                     ON CONFLICT(name) DO UPDATE SET bytes = excluded.bytes",
                )?;
                upsert.execute((name, &bytes[..]))?;
                Ok(Ok(StoreReply::Done))
            }
            WriteOp::SetChangeRetention(retention) => {
                change_log::apply_retention(self.writer, retention).map(Ok)
            }
            WriteOp::RecordSyncPoints { peer_log_id, period, sync_points } => {
                change_log::record_sync_points(
                    self.connection(),
                    *peer_log_id,
                    *period,
                    sync_points,
                )?;
                Ok(Ok(StoreReply::Done))
            }
            WriteOp::ExpireEvictedKeys { rotate } => {
                let log = &shared.evicted_keys[self.file_index as usize];
                let has_more = log.expire(self.connection(), *rotate)?;
                Ok(Ok(StoreReply::Count(has_more.into())))
            }
            WriteOp::SetProperty(name, number) => {
                file::set_property(self.connection(), name, *number)?;
                Ok(Ok(StoreReply::Done))
            }
            WriteOp::SetStamp(stamp) => {
                stamp.write(self.connection())?;
                Ok(Ok(StoreReply::Done))
            }
            WriteOp::EnableStrictTables => {
                file::raise_schema_version(self.connection(), file::SCHEMA_VERSION_STRICT_TABLES)?;
                Ok(Ok(StoreReply::Done))
            }
            WriteOp::Strict(write_op) => self.strict_batch.execute(write_op, self.writer, shared),
        }
    }

    pub(super) fn connection(&self) -> &'c Connection {
        self.writer.statements.connection
    }

    /// Returns the row from the transaction's cache, reading it from the table on first use.
    pub(super) fn load_row(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<Result<&mut CachedRow, UnreadableRow>> {
        let vacant_entry = match self.row_cache.entry((partition, key.clone())) {
            Entry::Occupied(cached_row) => return Ok(Ok(cached_row.into_mut())),
            Entry::Vacant(vacant_entry) => vacant_entry,
        };
        let key_params = (partition.0, key.as_bytes());
        let unindexed_row_id = match self.unindexed_rows.row_id(partition, key) {
            Some(_) if self.deleted_keys.contains(vacant_entry.key()) => None,
            unindexed_row_id => unindexed_row_id,
        };
        if unindexed_row_id.is_none() && self.unindexed_rows.is_absent_from_index(partition, key) {
            return Ok(Ok(vacant_entry.insert(CachedRow {
                id: None,
                row: None,
                is_dirty: false,
                old_row: OldRow::Absent,
                change_sequence: None,
            })));
        }
        if let Some(id) =
            self.writer.find_on_corrupt_page(shared, (partition, key), unindexed_row_id)?
        {
            return Ok(Err(UnreadableRow { id, corruption: RowDecodeError::CorruptPage }));
        }
        let statements = &mut self.writer.statements;
        let (id, bytes_column) = (0, 1);
        let mut lookup = match unindexed_row_id {
            Some(id) => statements.select_row_by_id.get()?.query([id])?,
            None => statements.select_row_by_key.get()?.query(key_params)?,
        };
        let lookup = match (unindexed_row_id, lookup.next()?) {
            (None, None) => {
                self.had_index_miss = true;
                None
            }
            (Some(id), None) => Some((id, Err(RowDecodeError::MissingRow))),
            (_, Some(columns)) => {
                let row = match columns.get_ref(bytes_column)?.as_blob_or_null()? {
                    None => Err(RowDecodeError::MissingRow),
                    Some(bytes) => {
                        self.size_bytes += bytes.len();
                        row::decode_with_hash(key, bytes).map(|row| (row, bytes.len()))
                    }
                };
                Some((columns.get(id)?, row))
            }
        };
        let (id, row, old_row) = match lookup {
            None => (None, None, OldRow::Absent),
            Some((id, Ok(((row, state_hash), size_bytes)))) => {
                let facts = RowFacts::new(&row.set, state_hash, size_bytes);
                (Some(id), Some((row, state_hash)), OldRow::Intact(facts))
            }
            Some((id, Err(corruption))) => return Ok(Err(UnreadableRow { id, corruption })),
        };
        Ok(Ok(vacant_entry.insert(CachedRow {
            id,
            row,
            is_dirty: false,
            old_row,
            change_sequence: None,
        })))
    }

    /// Evicts an unmodified row from the transaction's cache.
    fn evict_if_clean(&mut self, partition: Partition, key: &ItemKey) {
        if let Entry::Occupied(cached_row) = self.row_cache.entry((partition, key.clone()))
            && !cached_row.get().is_dirty
        {
            cached_row.remove();
        }
    }

    fn update(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        mutation: &Mutation,
        hint_targets: &[NodeId],
        shared: &SharedStoreState,
    ) -> rusqlite::Result<Result<StoreReply, StoreError>> {
        let cached_row = match self.load_row(partition, key, shared)? {
            Ok(cached_row) => cached_row,
            Err(unreadable_row) => {
                shared.record_unreadable_row(partition, key, &unreadable_row.corruption);
                return self.repair_row(partition, key, mutation, hint_targets, unreadable_row);
            }
        };
        // Look up the evicted idempotency keys needed to deduplicate the mutation.
        //
        // Then back up the row if it has uncommitted changes, because the mutation consumes the row
        // and those changes cannot be reread from disk.
        let row = cached_row.row.as_ref().map(|(row, _)| row);
        let keys_to_check = evicted_keys::keys_to_look_up(row, mutation);
        let (cached_row, evicted_records) = if keys_to_check.is_empty() {
            (cached_row, Vec::new())
        } else {
            let log = shared.evicted_keys_of(partition);
            let mut evicted_records = log.find(self.connection(), &keys_to_check)?;
            evicted_records.extend(self.evicted_keys.find(&keys_to_check));
            let cached_row = self.row_cache.get_mut(&(partition, key.clone()));
            (cached_row.expect("the row is cached"), evicted_records)
        };
        let dirty_row = if cached_row.is_dirty { cached_row.row.clone() } else { None };
        let (row, old_hash) = cached_row.row.take().unzip();
        let (new_row, outcome, newly_evicted_keys) =
            evicted_keys::apply_with_evicted_keys(row, &evicted_records, mutation.clone());
        let is_malformed = new_row.as_ref().is_some_and(|row| !row.set.is_well_formed());
        let (mut new_hash, mut due_times) = (old_hash, DueTimes::default());
        match new_row {
            Some(row) if !is_malformed => {
                let state_hash = row.set.hash();
                (new_hash, due_times) = (Some(state_hash), DueTimes::of(&row.set));
                cached_row.row = Some((row, state_hash));
                cached_row.is_dirty = true;
            }
            _ if cached_row.is_dirty => cached_row.row = dirty_row,
            _ => self.evict_if_clean(partition, key),
        }
        if is_malformed {
            return Ok(Err(malformed_set_error(key)));
        }
        self.evicted_keys.extend(newly_evicted_keys);
        if outcome.is_stored() {
            self.add_hints(partition, key, hint_targets)?;
        }
        let leaf_change = (old_hash != new_hash).then(|| LeafChange {
            partition,
            key: key.clone(),
            old_hash,
            new_hash,
            due_times,
            replaced_corrupt_row: false,
            log_entry: self.assign_change_sequence(partition, key),
        });
        Ok(Ok(StoreReply::Updated(outcome, leaf_change)))
    }

    /// Replaces a corrupt row with another replica's full state. Rejects every other mutation of
    /// the row.
    fn repair_row(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        mutation: &Mutation,
        hint_targets: &[NodeId],
        UnreadableRow { id, corruption }: UnreadableRow,
    ) -> rusqlite::Result<Result<StoreReply, StoreError>> {
        let result = match mutation {
            // Never overwrite a row from a newer release: it is intact and may contain data that
            // the peer does not have.
            Mutation::Repair { .. } if !corruption.is_newer_format() => {
                apply(None, mutation.clone())
            }
            _ => (None, MutationOutcome::Synced { changed: false }),
        };
        // Fail unless the mutation produced a row. Repairing from an empty peer state would make
        // the item wrongly appear absent.
        let (Some(row), outcome) = result else {
            return Ok(Err(StoreError::unreadable(key, &corruption)));
        };
        if !row.set.is_well_formed() {
            return Ok(Err(malformed_set_error(key)));
        }
        let (state_hash, due_times) = (row.set.hash(), DueTimes::of(&row.set));
        self.row_cache.insert(
            (partition, key.clone()),
            CachedRow {
                id: Some(id),
                row: Some((row, state_hash)),
                is_dirty: true,
                old_row: OldRow::Corrupt,
                change_sequence: None,
            },
        );
        self.repaired_keys.push((partition, key.clone()));
        self.add_hints(partition, key, hint_targets)?;
        let leaf_change = LeafChange {
            partition,
            key: key.clone(),
            old_hash: None,
            new_hash: Some(state_hash),
            due_times,
            replaced_corrupt_row: true,
            log_entry: self.assign_change_sequence(partition, key),
        };
        Ok(Ok(StoreReply::Updated(outcome, Some(leaf_change))))
    }

    /// Assigns a change log sequence number to a cached row. Returns `None` if its table has no
    /// change feed. Only the row's last update in a transaction is logged.
    fn assign_change_sequence(
        &mut self,
        partition: Partition,
        key: &ItemKey,
    ) -> Option<ChangeLogEntry> {
        if !self.writer.change_feed_tables.contains(&key.table()) {
            return None;
        }
        let cached_row = self.row_cache.get_mut(&(partition, key.clone()))?;
        self.writer.last_change_sequence += 1;
        let sequence = self.writer.last_change_sequence;
        cached_row.change_sequence = Some(sequence);
        Some(ChangeLogEntry { sequence })
    }

    fn add_hints(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        target_nodes: &[NodeId],
    ) -> rusqlite::Result<()> {
        for target in target_nodes {
            let mut insert = self.connection().prepare_cached(
                "INSERT OR REPLACE INTO hints(target, partition, key) VALUES(?1, ?2, ?3)",
            )?;
            insert.execute((target.0.cast_signed(), partition.0, key.as_bytes()))?;
        }
        Ok(())
    }

    /// Adds any due batch of keys to the on-disk index, then writes the dirty rows in key order, so
    /// that adjacent keys share pages.
    pub fn flush(mut self, shared: &SharedStoreState) -> rusqlite::Result<CommitEffects> {
        // Update the key index before deleting rows, so that the deletions also remove index
        // entries added in this transaction.
        let indexed_rows = indexing::index_pending_rows(
            self.writer,
            self.unindexed_rows,
            &self.deleted_keys,
            shared,
        )?;
        let first_new_row_id = self.writer.next_row_id;
        let mut inserted_rows = Vec::with_capacity(self.row_cache.len());
        let mut leaf_index = shared.lock_leaf_index(self.file_index);
        let (mut storage, mut row_changes) =
            (FileStorage::new(self.connection()), std::mem::take(&mut self.row_changes));
        for ((partition, key), mut cached_row) in std::mem::take(&mut self.row_cache) {
            if !cached_row.is_dirty {
                continue;
            }
            let mut record_change = |row_id: i64, old_row, new_row| {
                let item = (partition, &key, row_id.cast_unsigned());
                leaf_index.record(&storage, &mut row_changes, item, old_row, new_row)
            };
            let Some((row, state_hash)) = &cached_row.row else {
                shared.large_rows.record_write(&key, 0);
                if let Some(id) = cached_row.id {
                    self.delete_row(id, partition, &key, shared)?;
                    record_change(id, cached_row.old_row, None)?;
                }
                continue;
            };
            if let Some(id) = cached_row.id
                && (cached_row.old_row == OldRow::Corrupt
                    && self.writer.is_on_corrupt_page(shared, partition, id)?
                    || self.writer.empty_row_in_retry(shared, (partition, &key), id)?
                    || shared.is_suspect(self.file_index)
                        && shared.is_wrong_row(self.connection(), (partition, &key), id)?)
            {
                self.writer.abandon_row(partition, &key)?;
                record_change(id, cached_row.old_row, None)?;
                (cached_row.id, cached_row.old_row) = (None, OldRow::Absent);
            }
            let WriterState { statements, encode_buffer, next_row_id, .. } = &mut *self.writer;
            row::encode(&key, row, *state_hash, encode_buffer);
            shared.large_rows.record_write(&key, encode_buffer.len());
            let row_id = cached_row.id.unwrap_or(*next_row_id);
            let is_update = cached_row.id.is_some();
            upsert_row(statements, (row_id, is_update), (partition, &key), encode_buffer)?;
            let facts = RowFacts::new(&row.set, *state_hash, encode_buffer.len());
            record_change(row_id, cached_row.old_row, Some(facts))?;
            if let Some(sequence) = cached_row.change_sequence {
                change_log::append(statements, sequence, row_id, (partition, &key, *state_hash))?;
            }
            if cached_row.id.is_none() {
                *next_row_id += 1;
                // Remove the item from the list of deletions, in case it was deleted and reinserted
                // within this transaction.
                self.deleted_keys
                    .retain(|deleted_key| (deleted_key.0, &deleted_key.1) != (partition, &key));
                let size_bytes = u32::try_from(encode_buffer.len()).unwrap_or(u32::MAX);
                inserted_rows.push(UnindexedEntry { partition, key, row_id, size_bytes });
            }
        }
        leaf_index.write_journal(&mut storage, &row_changes)?;
        drop(leaf_index);
        let evicted_keys = std::mem::take(&mut self.evicted_keys);
        shared.evicted_keys[self.file_index as usize].append(self.writer, evicted_keys)?;

        let strict_changes = self.strict_batch.flush(self.writer, self.unindexed_rows, shared)?;
        inserted_rows.extend(strict_changes.inserted_rows);
        self.repaired_keys.extend(strict_changes.copied_keys);
        for (id, partition, key) in strict_changes.deleted_rows {
            self.delete_row(id, partition, &key, shared)?;
        }
        self.remove_dropped_rows(strict_changes.dropped_rows, first_new_row_id, shared)?;
        self.writer.release_oversized_buffer();
        Ok(CommitEffects {
            inserted_rows,
            indexed_rows,
            deleted_keys: self.deleted_keys,
            repaired_keys: self.repaired_keys,
            row_changes,
            had_index_miss: self.had_index_miss | strict_changes.had_index_miss,
            dedup_cutoffs: self.strict_batch.dedup_cutoffs,
            last_change_sequence: self.writer.last_change_sequence,
        })
    }
}
