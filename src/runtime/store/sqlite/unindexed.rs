//! In-memory index of the rows that are not in the on-disk key index yet.
//!
//! New rows are appended to the table, so a commit's rows share pages. Their index entries are
//! scattered by key, so each would cost a page write for about 40 bytes. The writer therefore
//! defers indexing and keeps the row ids in memory. Whenever [`UnindexedLimits`] are exceeded, it
//! indexes a batch of adjacent keys at an [`IndexingCursor`] that cycles through the key space.
//! This is a log-structured merge tree (O'Neil et al., 1996) for keys only, with one memtable above
//! a B-tree.
//!
//! Invariants: every row is in the on-disk index or in memory, or in both. After a crash, [`load`] recovers the unindexed rows from the table, along
//! with those that were indexed since [`save_progress`] last ran. Indexing them again does no harm.
//!
//! Reader protocol: look the key up in memory first, then open or validate the snapshot. The writer
//! adds new rows before acknowledging them, and evicts indexed rows only after invalidating older
//! snapshots (`InlineReaders::advance_epoch`). So an existing row that is not found in memory is
//! found in the index. If a row is found in memory but not in the table, the snapshot predates it,
//! and the reader falls back to the index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::scan::KeyRange;
use rusqlite::Connection;

use super::files::file;
use super::leaf_storage::FileStorage;
use super::write_path::bloom_filter::BloomFilter;
use crate::leaf_index::storage::{self, Storage, StorageMut};

/// Name of the store property that holds the indexing watermark: every row with a lower id is in
/// the key index.
pub const INDEXED_BELOW_PROPERTY: &str = "filed_below";

/// Key of the derived record that lists the rows that may be unindexed: the gaps between their ids,
/// and last the gap to the id from which all rows may be. Earlier releases use only the watermark.
const PROGRESS_KEY: &[u8] = b"unindexed";

/// Maximum number of rows per file that may wait to be added to the on-disk key index. A higher
/// limit batches more entries into each index page write. Each waiting row takes about 150 bytes of
/// memory, 5 MB in total.
pub const MAX_UNINDEXED_ROWS: usize = 32 * 1024;

/// Maximum total size of a file's unindexed rows. Crash recovery reads about this amount, which
/// should take under a second.
const MAX_UNINDEXED_BYTES: usize = 32 * 1024 * 1024;

/// Deferred indexing starts only once the unindexed rows exceed their limit by `limit /
/// OVERSHOOT_DIVISOR`, to avoid writing an index page for a single row.
const OVERSHOOT_DIVISOR: usize = 256;

/// Number of rows indexed together from one partition even if fewer are required, because adjacent
/// keys share index pages.
const MIN_PARTITION_BATCH_ROWS: usize = 512;

/// Number of times to persist indexing progress per `max_rows` rows added to the on-disk key index.
/// Persisting more often shortens crash recovery.
const WATERMARK_UPDATES_PER_CYCLE: usize = 4;

/// Limit on the number of rows that are not in the on-disk key index yet.
#[derive(Clone, Copy, Debug)]
pub struct UnindexedLimits {
    pub max_rows: usize,
}

impl UnindexedLimits {
    fn min_excess_rows(self) -> usize {
        (self.max_rows / OVERSHOOT_DIVISOR).max(1)
    }

    /// Returns how many rows to add to the on-disk key index before persisting the indexing
    /// progress again.
    pub fn rows_per_watermark_update(self) -> usize {
        (self.max_rows / WATERMARK_UPDATES_PER_CYCLE).max(1)
    }
}

/// A row that is not in the on-disk key index yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnindexedRow {
    pub partition: Partition,
    pub key: ItemKey,
    pub row_id: i64,
    /// The row's size when it was inserted.
    pub size_bytes: u32,
}

#[derive(Clone, Copy)]
struct RowPointer {
    row_id: i64,
    size_bytes: u32,
}

/// The partition and key after which deferred indexing resumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexingCursor {
    partition: Partition,
    after_key: Option<ItemKey>,
}

impl Default for IndexingCursor {
    fn default() -> Self {
        IndexingCursor { partition: Partition(0), after_key: None }
    }
}

/// The unindexed rows of one partition, by key.
type PartitionRows = BTreeMap<ItemKey, RowPointer>;

/// Iterates over the rows within `range` in key order.
fn rows_in_range<'a>(
    rows: &'a PartitionRows,
    range: &KeyRange,
) -> impl DoubleEndedIterator<Item = (&'a ItemKey, RowPointer)> {
    let is_empty = range.end().is_some_and(|end_key| end_key <= range.start());
    let bounds =
        (Bound::Included(range.start()), range.end().map_or(Bound::Unbounded, Bound::Excluded));
    let rows = (!is_empty).then(|| rows.range::<[u8], _>(bounds));
    rows.into_iter().flatten().map(|(key, pointer)| (key, *pointer))
}

#[derive(Default)]
struct UnindexedMap {
    by_partition: BTreeMap<Partition, PartitionRows>,
    row_count: usize,
    total_bytes: usize,
}

impl UnindexedMap {
    fn evict(&mut self, partition: Partition, key: &ItemKey) {
        let Some(rows) = self.by_partition.get_mut(&partition) else {
            return;
        };
        if let Some(pointer) = rows.remove(key) {
            self.row_count -= 1;
            self.total_bytes -= pointer.size_bytes as usize;
        }
        if rows.is_empty() {
            self.by_partition.remove(&partition);
        }
    }

    fn add(&mut self, entry: UnindexedRow) {
        let pointer = RowPointer { row_id: entry.row_id, size_bytes: entry.size_bytes };
        let rows = self.by_partition.entry(entry.partition).or_default();
        self.row_count += 1;
        self.total_bytes += entry.size_bytes as usize;
        if let Some(replaced_row) = rows.insert(entry.key, pointer) {
            self.row_count -= 1;
            self.total_bytes -= replaced_row.size_bytes as usize;
        }
    }
}

/// In-memory index of one file's rows that are not in the on-disk key index yet.
///
/// Only the file's writer thread modifies it.
pub struct UnindexedRows {
    limits: UnindexedLimits,
    rows: RwLock<UnindexedMap>,
    /// Bloom filter of the on-disk key index. An item key is added to the filter before the key is
    /// evicted from `rows`.
    bloom_filter: RwLock<BloomFilter>,
}

impl UnindexedRows {
    /// Creates an empty in-memory index.
    pub fn new(limits: UnindexedLimits) -> Self {
        UnindexedRows { limits, rows: RwLock::default(), bloom_filter: RwLock::default() }
    }

    /// Locks the key index's Bloom filter for modification by the writer thread.
    pub fn lock_bloom_filter(&self) -> RwLockWriteGuard<'_, BloomFilter> {
        self.bloom_filter.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if the Bloom filter proves that the key is not in the on-disk index. Check
    /// [`UnindexedRows::row_id`] first. Returns false instead of blocking if the filter is locked.
    pub fn is_absent_from_index(&self, partition: Partition, key: &ItemKey) -> bool {
        let filter = self.bloom_filter.try_read();
        filter.is_ok_and(|filter| filter.excludes(partition, key.as_bytes()))
    }

    fn read(&self) -> RwLockReadGuard<'_, UnindexedMap> {
        self.rows.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, UnindexedMap> {
        self.rows.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the limits on unindexed rows.
    pub fn limits(&self) -> UnindexedLimits {
        self.limits
    }

    /// Returns the number of unindexed rows.
    pub fn count(&self) -> usize {
        self.read().row_count
    }

    /// Returns the item's row id if the row is waiting to be added to the on-disk key index, and
    /// `None` otherwise. The caller must open or validate its read snapshot after this call.
    pub fn row_id(&self, partition: Partition, key: &ItemKey) -> Option<i64> {
        let rows = self.read();
        let pointer = rows.by_partition.get(&partition)?.get(key)?;
        Some(pointer.row_id)
    }

    /// Returns the keys and ids of up to `limit` unindexed rows in `range`, in ascending or
    /// descending key order.
    pub fn scan(
        &self,
        partition: Partition,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
    ) -> Vec<(ItemKey, i64)> {
        let rows = self.read();
        let Some(rows) = rows.by_partition.get(&partition) else {
            return Vec::new();
        };
        let rows = rows_in_range(rows, range).map(|(key, pointer)| (key.clone(), pointer.row_id));
        if reverse { rows.rev().take(limit).collect() } else { rows.take(limit).collect() }
    }

    /// Selects the next rows to index, in key order from `cursor` with wraparound, and returns them
    /// with the new cursor. Returns `None` until the row or byte limit is exceeded by `limit /
    /// OVERSHOOT_DIVISOR`.
    pub fn next_batch(
        &self,
        cursor: &IndexingCursor,
    ) -> Option<(Vec<UnindexedRow>, IndexingCursor)> {
        let rows = self.read();
        let max_rows = self.limits.max_rows;
        let (excess_rows, excess_bytes) = (
            rows.row_count.saturating_sub(max_rows),
            rows.total_bytes.saturating_sub(MAX_UNINDEXED_BYTES),
        );
        if excess_rows < self.limits.min_excess_rows()
            && excess_bytes <= MAX_UNINDEXED_BYTES / OVERSHOOT_DIVISOR
        {
            return None;
        }
        // Convert the excess bytes to a row count using the average row size.
        let average_bytes = rows.total_bytes.div_ceil(rows.row_count).max(1);
        let target_count = excess_rows.max(excess_bytes.div_ceil(average_bytes));
        let mut entries = Vec::new();
        let mut next_cursor = cursor.clone();
        let partitions_from_cursor = rows.by_partition.range(cursor.partition..);
        let partitions_before_cursor = rows.by_partition.range(..cursor.partition);
        for (partition, partition_rows) in partitions_from_cursor.chain(partitions_before_cursor) {
            let partition = *partition;
            let after = match &cursor.after_key {
                Some(after) if partition == cursor.partition => Some(after),
                _ => None,
            };
            let limit = MIN_PARTITION_BATCH_ROWS.max(target_count - entries.len());
            let remaining_range = KeyRange::after(after);
            let selected_rows: Vec<(&ItemKey, RowPointer)> =
                rows_in_range(partition_rows, &remaining_range).take(limit).collect();
            next_cursor = match selected_rows.last() {
                Some((last_key, _)) if selected_rows.len() == limit => {
                    IndexingCursor { partition, after_key: Some((*last_key).clone()) }
                }
                _ => IndexingCursor {
                    partition: Partition(partition.0.wrapping_add(1)),
                    after_key: None,
                },
            };
            entries.extend(selected_rows.into_iter().map(|(key, pointer)| UnindexedRow {
                partition,
                key: key.clone(),
                row_id: pointer.row_id,
                size_bytes: pointer.size_bytes,
            }));
            if entries.len() >= target_count {
                break;
            }
        }
        Some((entries, next_cursor))
    }

    /// Returns all unindexed rows, in key order.
    pub fn all(&self) -> Vec<UnindexedRow> {
        let mut all_rows = Vec::new();
        for (&partition, rows) in &self.read().by_partition {
            all_rows.extend(rows.iter().map(|(key, &RowPointer { row_id, size_bytes })| {
                UnindexedRow { partition, key: key.clone(), row_id, size_bytes }
            }));
        }
        all_rows
    }

    /// Returns the ids of the unindexed rows that are not in `excluded`, in ascending order.
    pub fn row_ids(&self, excluded: &[UnindexedRow]) -> Vec<i64> {
        let excluded: BTreeSet<i64> = excluded.iter().map(|entry| entry.row_id).collect();
        let rows = self.read();
        let pointers = rows.by_partition.values().flat_map(BTreeMap::values);
        let mut ids: Vec<i64> = pointers.map(|pointer| pointer.row_id).collect();
        ids.sort_unstable();
        ids.retain(|id| !excluded.contains(id));
        ids
    }

    /// Adds newly inserted rows to the in-memory index.
    pub fn add(&self, entries: Vec<UnindexedRow>) {
        if entries.is_empty() {
            return;
        }
        let mut rows = self.write();
        entries.into_iter().for_each(|entry| rows.add(entry));
    }

    /// Evicts rows that a commit has indexed or deleted. The caller must first invalidate the read
    /// snapshots that predate the commit.
    pub fn evict<'a>(&self, items: impl Iterator<Item = (Partition, &'a ItemKey)>) {
        let mut items = items.peekable();
        if items.peek().is_none() {
            return;
        }
        let mut rows = self.write();
        items.for_each(|(partition, key)| rows.evict(partition, key));
    }
}

/// The unindexed rows and next row id, recovered when a database file is opened.
pub struct RecoveredIndexState {
    pub unindexed_rows: UnindexedRows,
    /// Id for the next inserted row. It has never been used, and no indexed row has a higher id.
    pub next_row_id: i64,
}

impl RecoveredIndexState {
    /// Returns the state of a newly created database file.
    pub fn empty(limits: UnindexedLimits) -> Self {
        RecoveredIndexState { unindexed_rows: UnindexedRows::new(limits), next_row_id: 1 }
    }
}

/// Corruption that makes a store file unusable.
#[derive(Debug, thiserror::Error)]
pub enum FileCorruption {
    #[error("row {id} has an invalid key")]
    InvalidKey { id: i64 },
    #[error("the definition of {0} is damaged")]
    Definition(String),
    /// The first problem that the integrity check reported.
    #[error("{0}")]
    IntegrityCheck(String),
}

/// Records that all rows below `next_row_id` are indexed, except for `row_ids`, which must ascend.
pub fn save_progress(
    connection: &Connection,
    row_ids: &[i64],
    next_row_id: i64,
) -> rusqlite::Result<()> {
    let watermark = row_ids.first().unwrap_or(&next_row_id);
    file::set_property(connection, INDEXED_BELOW_PROPERTY, watermark.cast_unsigned())?;
    let mut previous_id = 0;
    let ids = row_ids.iter().chain([&next_row_id]);
    let gaps: Vec<i64> = ids.map(|id| id - std::mem::replace(&mut previous_id, *id)).collect();
    FileStorage::new(connection).put(PROGRESS_KEY, &storage::encode(PROGRESS_KEY, &gaps))
}

/// Returns the arguments of the last [`save_progress`], or `None` if its record is missing or corrupt.
fn load_progress(connection: &Connection) -> rusqlite::Result<Option<(Vec<i64>, i64)>> {
    let end_key = storage::successor(PROGRESS_KEY);
    let record = FileStorage::new(connection).first_in(PROGRESS_KEY..&end_key)?;
    let gaps = record.and_then(|(key, value)| storage::decode::<Vec<i64>, ()>(&key, &value).ok());
    let mut ids = gaps.unwrap_or_default();
    (1..ids.len()).for_each(|index| ids[index] += ids[index - 1]);
    Ok(ids.pop().map(|next_row_id| (ids, next_row_id)))
}

/// Returns whether the stored progress allows all of these rows to be missing from the key index.
pub fn may_all_be_unindexed(connection: &Connection, row_ids: &[i64]) -> rusqlite::Result<bool> {
    let watermark = file::get_property(connection, INDEXED_BELOW_PROPERTY)?.unwrap_or(1);
    let (listed_ids, first_later_id) =
        load_progress(connection)?.unwrap_or((Vec::new(), watermark.cast_signed()));
    Ok(row_ids.iter().all(|id| *id >= first_later_id || listed_ids.binary_search(id).is_ok()))
}

/// Rebuilds the in-memory index from the rows that may be missing from the on-disk key index. The
/// inner error describes corruption that makes the file unusable.
pub fn load(
    connection: &Connection,
    limits: UnindexedLimits,
) -> rusqlite::Result<Result<RecoveredIndexState, FileCorruption>> {
    const SELECT_SQL: &str =
        "SELECT id, partition, key, length(row) FROM items i WHERE id BETWEEN ?1 AND ?2";
    let (sql, listed_ids, first_later_id) = match load_progress(connection)? {
        Some((listed_ids, next_row_id)) => (SELECT_SQL.to_owned(), listed_ids, next_row_id),
        // Look up each row above the watermark, which costs a random read. A row does not count as
        // indexed if a corrupt index points to an older row of the same item, so reads keep
        // returning the newest row.
        None => {
            let watermark = file::get_property(connection, INDEXED_BELOW_PROPERTY)?.unwrap_or(1);
            let sql = format!(
                "{SELECT_SQL} AND NOT EXISTS (SELECT 1 FROM places p
                     WHERE p.partition = i.partition AND p.key = i.key AND p.id >= i.id)"
            );
            (sql, Vec::new(), watermark.cast_signed())
        }
    };
    let max_id: Option<i64> =
        connection.query_row("SELECT max(id) FROM items", [], |row| row.get(0))?;
    let next_row_id = max_id.map_or(first_later_id, |max_id| first_later_id.max(max_id + 1));

    let unindexed_rows = UnindexedRows::new(limits);
    let mut rows = unindexed_rows.write();
    let snapshot = connection.unchecked_transaction()?;
    let mut select = connection.prepare(&format!("{sql} ORDER BY id"))?;
    let id_ranges = listed_ids.chunk_by(|id, next_id| id + 1 == *next_id);
    let id_ranges = id_ranges.map(|ids| (ids[0], ids[ids.len() - 1]));
    for id_range in id_ranges.chain([(first_later_id, i64::MAX)]) {
        let mut sql_rows = select.query(id_range)?;
        while let Some(columns) = sql_rows.next()? {
            let row_id = columns.get(0)?;
            let partition = u32::try_from(columns.get::<_, i64>(1)?).ok().map(Partition);
            let key = ItemKey::decode(columns.get_ref(2)?.as_blob()?);
            let (Some(partition), Some(key)) = (partition, key) else {
                return Ok(Err(FileCorruption::InvalidKey { id: row_id }));
            };
            let size_bytes = u32::try_from(columns.get::<_, i64>(3)?).unwrap_or(u32::MAX);
            rows.add(UnindexedRow { partition, key, row_id, size_bytes });
        }
    }
    drop((rows, snapshot));
    Ok(Ok(RecoveredIndexState { unindexed_rows, next_row_id }))
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;

    fn unindexed_row(partition: u32, key_number: u32, size_bytes: u32) -> UnindexedRow {
        UnindexedRow {
            partition: Partition(partition),
            key: ItemKey::new(TableId(1), format!("{key_number:04}").as_bytes(), None),
            row_id: i64::from(partition * 10_000 + key_number),
            size_bytes,
        }
    }

    fn row_keys(entries: &[UnindexedRow]) -> impl Iterator<Item = (Partition, &ItemKey)> {
        entries.iter().map(|entry| (entry.partition, &entry.key))
    }

    fn row_ids(entries: &[UnindexedRow]) -> Vec<i64> {
        entries.iter().map(|entry| entry.row_id).collect()
    }

    #[test]
    fn excess_rows_are_indexed_in_key_order_with_wraparound() {
        let unindexed_rows = UnindexedRows::new(UnindexedLimits { max_rows: 3 });
        unindexed_rows.add(vec![
            unindexed_row(2, 1, 9),
            unindexed_row(0, 5, 9),
            unindexed_row(0, 3, 9),
        ]);
        assert_eq!(unindexed_rows.next_batch(&IndexingCursor::default()), None);
        unindexed_rows.add(vec![unindexed_row(1, 7, 9), unindexed_row(2, 0, 9)]);
        // All rows of a small partition are indexed in one batch.
        let (batch, cursor) =
            unindexed_rows.next_batch(&IndexingCursor::default()).expect("too many");
        assert_eq!(row_ids(&batch), [3, 5]);
        unindexed_rows.add(vec![unindexed_row(0, 4, 9)]);
        let (batch, cursor) = unindexed_rows.next_batch(&cursor).expect("too many");
        assert_eq!(row_ids(&batch), [10_007, 20_000, 20_001]);
        unindexed_rows.add(vec![unindexed_row(2, 4, 9)]);
        let (wrapped_batch, _) = unindexed_rows.next_batch(&cursor).expect("too many");
        assert_eq!(row_ids(&wrapped_batch), [3, 4, 5, 10_007]);
        assert_eq!(unindexed_rows.row_ids(&[])[0], 3);
        assert_eq!(unindexed_rows.row_ids(&wrapped_batch), [20_000, 20_001, 20_004]);
        unindexed_rows.evict(row_keys(&wrapped_batch));
        assert_eq!(unindexed_rows.next_batch(&cursor), None);
        assert_eq!(unindexed_rows.row_id(Partition(0), &unindexed_row(0, 3, 0).key), None);
        let row_id = unindexed_rows.row_id(Partition(2), &unindexed_row(2, 1, 0).key);
        assert_eq!(row_id, Some(20_001));
    }

    #[test]
    fn large_partition_is_indexed_in_batches_without_skipping_rows() {
        let row_count = 4 * MIN_PARTITION_BATCH_ROWS as u32;
        let unindexed_rows = UnindexedRows::new(UnindexedLimits { max_rows: 0 });
        unindexed_rows
            .add((0..row_count).map(|key_number| unindexed_row(3, 2 * key_number, 1)).collect());
        let (first_batch, _) =
            unindexed_rows.next_batch(&IndexingCursor::default()).expect("too many");
        assert_eq!(first_batch.len(), row_count as usize, "all excess rows are selected");
        let unindexed_rows =
            UnindexedRows::new(UnindexedLimits { max_rows: row_count as usize - 9 });
        unindexed_rows.add(first_batch);
        let mut cursor = IndexingCursor::default();
        let mut indexed_ids = Vec::new();
        // Insert new rows both before and after the indexing cursor.
        for round in 0..3 {
            let (batch, next_cursor) = unindexed_rows.next_batch(&cursor).expect("too many");
            assert_eq!(batch.len(), MIN_PARTITION_BATCH_ROWS);
            unindexed_rows.evict(row_keys(&batch));
            indexed_ids.extend(row_ids(&batch));
            let new_rows = (0..MIN_PARTITION_BATCH_ROWS as u32)
                .map(|key_number| unindexed_row(3, 8 * key_number + 1 + 2 * round, 1));
            unindexed_rows.add(new_rows.collect());
            cursor = next_cursor;
        }
        let mut sorted_ids = indexed_ids.clone();
        sorted_ids.sort();
        assert_eq!(indexed_ids, sorted_ids);
    }

    #[test]
    fn indexing_waits_for_minimum_excess() {
        let max_rows = 2 * OVERSHOOT_DIVISOR;
        let unindexed_rows = UnindexedRows::new(UnindexedLimits { max_rows });
        unindexed_rows
            .add((0..=max_rows as u32).map(|key_number| unindexed_row(key_number, 0, 1)).collect());
        assert_eq!(unindexed_rows.next_batch(&IndexingCursor::default()), None);
        unindexed_rows.add(vec![unindexed_row(max_rows as u32 + 1, 0, 1)]);
        let (batch, _) = unindexed_rows.next_batch(&IndexingCursor::default()).expect("too many");
        assert_eq!(batch.len(), 2);
    }

    #[test]
    fn byte_limit_triggers_indexing_of_large_rows() {
        let unindexed_rows = UnindexedRows::new(UnindexedLimits { max_rows: MAX_UNINDEXED_ROWS });
        let large_row_bytes = MAX_UNINDEXED_BYTES as u32 / 4;
        unindexed_rows
            .add((0..4).map(|key_number| unindexed_row(key_number, 0, large_row_bytes)).collect());
        assert_eq!(unindexed_rows.next_batch(&IndexingCursor::default()), None);
        unindexed_rows
            .add(vec![unindexed_row(4, 0, large_row_bytes), unindexed_row(5, 0, large_row_bytes)]);
        let (batch, cursor) =
            unindexed_rows.next_batch(&IndexingCursor::default()).expect("too many");
        assert_eq!(row_ids(&batch), [0, 10_000]);
        unindexed_rows.evict(row_keys(&batch));
        assert_eq!(unindexed_rows.next_batch(&cursor), None);
    }

    #[test]
    fn reinserted_row_is_counted_once() {
        let unindexed_rows = UnindexedRows::new(UnindexedLimits { max_rows: 1 });
        unindexed_rows.add(vec![unindexed_row(0, 1, 10)]);
        let reinserted_row = UnindexedRow { row_id: 77, ..unindexed_row(0, 1, 20) };
        unindexed_rows.add(vec![reinserted_row]);
        assert_eq!(unindexed_rows.row_id(Partition(0), &unindexed_row(0, 1, 0).key), Some(77));
        let rows = unindexed_rows.read();
        assert_eq!((rows.row_count, rows.total_bytes), (1, 20));
    }

    #[test]
    fn scan_returns_partition_rows_in_key_order() {
        let unindexed_rows = UnindexedRows::new(UnindexedLimits { max_rows: 99 });
        unindexed_rows.add([4, 1, 3, 2].map(|key_number| unindexed_row(5, key_number, 1)).into());
        unindexed_rows.add(vec![unindexed_row(4, 9, 1), unindexed_row(6, 0, 1)]);
        let scan = |after: Option<u32>, reverse, limit| -> Vec<i64> {
            let after = after.map(|key_number| unindexed_row(5, key_number, 0).key);
            let range = KeyRange::after(after.as_ref());
            let rows = unindexed_rows.scan(Partition(5), &range, reverse, limit);
            rows.into_iter().map(|(_, id)| id - 50_000).collect()
        };
        let scan_forward = |after, limit| scan(after, false, limit);
        assert_eq!(scan(None, true, 3), [4, 3, 2]);
        assert_eq!(scan(Some(2), true, 9), [4, 3]);
        assert_eq!(scan_forward(None, 9), [1, 2, 3, 4]);
        assert_eq!(scan_forward(Some(2), 9), [3, 4]);
        assert_eq!(scan_forward(Some(1), 2), [2, 3]);
        assert_eq!(unindexed_rows.scan(Partition(9), &KeyRange::default(), false, 9), []);
    }
}
