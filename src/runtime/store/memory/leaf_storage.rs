//! Runs the [leaf index](crate::leaf_index) of the in-memory store, so that simulations crash and
//! recover the same code as the SQLite store uses.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::{Bound, Range};

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::limits::Limit;
use kinfold_protocol::effect::{
    BucketSet, DuePage, DueQuery, StoreReply, StoreRequest, StoreResult,
};

use super::bulk_reads::{merkle_leaf, value_bytes};
use super::{FILE_COUNT, MemoryStoreState, StoreSnapshot, StoredRow, file_for_partition};
use crate::index_unavailable_error;
use crate::leaf_index::storage::{Record, ScannedRow};
use crate::leaf_index::{
    IndexError, LeafIndex, MAX_BUFFERED_ENTRIES, OldRow, RowChanges, RowFacts, RowId, RowStorage,
    Storage, StorageMut, Task, View, max_bucket_rows,
};

/// The size that a simulated file reports per row.
const NOMINAL_ROW_BYTES: u64 = 1_024;

type RowKey = (Partition, ItemKey);

/// The row ids and the leaf index of one simulated file, as far as they survive a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexedFile {
    pub ids_by_key: BTreeMap<RowKey, RowId>,
    pub keys_by_id: BTreeMap<RowId, RowKey>,
    records: BTreeMap<Bytes, Bytes>,
    journal: Vec<Bytes>,
}

impl IndexedFile {
    /// Returns the id of a row, and assigns one to a new row. The id of the last row is reused if
    /// that row was deleted, which SQLite stores do after a restart.
    fn row_id(&mut self, row_key: &RowKey) -> RowId {
        let next_id = self.keys_by_id.keys().next_back().map_or(1, |last_id| last_id + 1);
        let id = *self.ids_by_key.entry(row_key.clone()).or_insert(next_id);
        self.keys_by_id.insert(id, row_key.clone());
        id
    }
}

/// A simulated file, as the leaf index sees it.
struct FileStorage<'a> {
    file: &'a mut IndexedFile,
    rows: &'a BTreeMap<RowKey, StoredRow>,
    corruption_count: &'a mut u64,
}

fn key_bounds(keys: Range<&[u8]>) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Included(keys.start), Bound::Excluded(keys.end.max(keys.start)))
}

fn facts_of(stored_row: &StoredRow) -> Option<RowFacts> {
    let StoredRow { row, state_hash, .. } = stored_row.intact_row()?;
    Some(RowFacts::new(&row.set, *state_hash, value_bytes(&row.set)))
}

impl Storage for FileStorage<'_> {
    type Error = Infallible;

    fn first_in(&self, keys: Range<&[u8]>) -> Result<Option<Record>, Infallible> {
        let record = self.file.records.range::<[u8], _>(key_bounds(keys)).next();
        Ok(record.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }
}

impl StorageMut for FileStorage<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        self.file.records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn delete(&mut self, keys: Range<&[u8]>) -> Result<(), Infallible> {
        let records = &mut self.file.records;
        while let Some((key, _)) = records.range::<[u8], _>(key_bounds(keys.clone())).next() {
            records.remove(&key.clone());
        }
        Ok(())
    }

    fn append_to_journal(&mut self, record: &[u8]) -> Result<(), Infallible> {
        self.file.journal.push(Bytes::copy_from_slice(record));
        Ok(())
    }

    fn read_journal(&self) -> Result<Vec<Vec<u8>>, Infallible> {
        Ok(self.file.journal.iter().map(|record| record.to_vec()).collect())
    }

    fn clear_journal(&mut self) -> Result<(), Infallible> {
        self.file.journal.clear();
        Ok(())
    }
}

impl RowStorage for FileStorage<'_> {
    fn read_rows(
        &mut self,
        from: RowId,
        max_rows: usize,
        _: usize,
    ) -> Result<Vec<ScannedRow>, Infallible> {
        let rows = self.file.keys_by_id.range(from..).filter_map(|(id, row_key)| {
            let facts = facts_of(self.rows.get(row_key)?);
            *self.corruption_count += u64::from(facts.is_none());
            Some(ScannedRow { id: *id, item: Some(row_key.clone()), facts })
        });
        Ok(rows.take(max_rows).collect())
    }

    fn last_row_id(&self) -> Result<RowId, Infallible> {
        Ok(self.file.keys_by_id.keys().next_back().copied().unwrap_or_default())
    }

    fn find_row(&self, partition: Partition, key: &ItemKey) -> Result<Option<RowId>, Infallible> {
        Ok(self.file.ids_by_key.get(&(partition, key.clone())).copied())
    }

    /// Returns all corrupt rows of the partition, because this store does not track which were read.
    fn corrupt_rows(&mut self, partition: Partition) -> Result<Vec<(ItemKey, RowId)>, Infallible> {
        let rows =
            self.rows.iter().filter(|(row_key, row)| row.is_corrupt && row_key.0 == partition);
        Ok(rows.map(|(row_key, _)| (row_key.1.clone(), self.file.ids_by_key[row_key])).collect())
    }

    fn size_bytes(&self) -> Result<u64, Infallible> {
        Ok(self.file.keys_by_id.len() as u64 * NOMINAL_ROW_BYTES)
    }
}

impl StoreSnapshot {
    /// Opens the leaf index of each file, as after a restart.
    pub(super) fn open_leaf_indexes(&mut self) -> Vec<LeafIndex> {
        let max_buffered_entries = Limit::BufferedLeaves.or(MAX_BUFFERED_ENTRIES);
        let open = |file| {
            let mut storage = FileStorage { file, rows: &self.rows, corruption_count: &mut 0 };
            let Ok(index) = LeafIndex::open(&mut storage, max_buffered_entries);
            index
        };
        self.files.iter_mut().map(open).collect()
    }

    /// Returns the current state of the rows that a write request may change.
    pub(super) fn rows_before(&self, request: &StoreRequest) -> BTreeMap<RowKey, OldRow> {
        let row_keys: Vec<RowKey> = match request {
            StoreRequest::Update { partition, key, .. } => vec![(*partition, key.clone())],
            StoreRequest::DropHints { hints } => {
                hints.iter().map(|(_, partition, key, _)| (*partition, key.clone())).collect()
            }
            StoreRequest::DeleteRows { partition, items, .. } => {
                items.iter().map(|(key, _)| (*partition, key.clone())).collect()
            }
            StoreRequest::DeleteCorruptRows { partition, keys } => {
                keys.iter().map(|key| (*partition, key.clone())).collect()
            }
            _ => Vec::new(),
        };
        row_keys.into_iter().map(|row_key| (row_key.clone(), self.row_state(&row_key))).collect()
    }

    fn row_state(&self, row_key: &RowKey) -> OldRow {
        let row = self.rows.get(row_key);
        row.map_or(OldRow::Absent, |row| facts_of(row).map_or(OldRow::Corrupt, OldRow::Intact))
    }
}

impl MemoryStoreState {
    fn leaf_index(&mut self, file: u32) -> (&mut LeafIndex, FileStorage<'_>) {
        let storage = FileStorage {
            file: &mut self.contents.files[file as usize],
            rows: &self.contents.rows,
            corruption_count: &mut self.stats.corrupt_rows,
        };
        (&mut self.leaf_indexes[file as usize], storage)
    }

    /// Updates the leaf indexes after a write, given the result of [`StoreSnapshot::rows_before`].
    pub(super) fn index_changes(&mut self, old_rows: BTreeMap<RowKey, OldRow>) {
        for (row_key, old_row) in old_rows {
            let new_row = match self.contents.row_state(&row_key) {
                row if row == old_row => continue,
                OldRow::Intact(facts) => Some(facts),
                OldRow::Absent | OldRow::Corrupt => None,
            };
            let file = file_for_partition(row_key.0);
            let (index, mut storage) = self.leaf_index(file);
            let (row_id, mut changes) = (storage.file.row_id(&row_key), RowChanges::default());
            let item = (row_key.0, &row_key.1, row_id);
            let Ok(()) = index.record(&storage, &mut changes, item, old_row, new_row);
            let Ok(()) = index.write_journal(&mut storage, &changes);
            index.apply_row_changes(changes);
            if new_row.is_none() {
                storage.file.ids_by_key.remove(&row_key);
                storage.file.keys_by_id.remove(&row_id);
            }
            self.maintain_leaf_index(file);
        }
    }

    /// Runs a task, and then the flushes and merge steps that are due.
    pub(super) fn run_index_task(&mut self, file: u32, task: Task) -> StoreResult {
        let reply = self.commit_index_task(file % FILE_COUNT, task);
        self.maintain_leaf_index(file % FILE_COUNT);
        reply
    }

    fn maintain_leaf_index(&mut self, file: u32) {
        while self.leaf_indexes[file as usize].needs_maintenance() {
            // A failure means that the index is corrupt. The next task deletes it, so nothing needs
            // to be rolled back.
            drop(self.commit_index_task(file, Task::Maintain));
        }
    }

    fn commit_index_task(&mut self, file: u32, task: Task) -> StoreResult {
        let (index, mut storage) = self.leaf_index(file);
        let (reply, effects) =
            index.run_task(&mut storage, task).map_err(|_| index_unavailable_error())?;
        index.apply_task(effects);
        Ok(reply)
    }

    fn query_leaf_index<T>(
        &mut self,
        partition: Partition,
        query: impl FnOnce(&View, &mut FileStorage<'_>) -> Result<T, IndexError<Infallible>>,
    ) -> StoreResult<T> {
        let (index, mut storage) = self.leaf_index(file_for_partition(partition));
        let view = index.view(partition).ok_or_else(index_unavailable_error)?;
        let result = query(&view, &mut storage).inspect_err(|_| index.mark_corrupt());
        result.map_err(|_| index_unavailable_error())
    }

    /// Returns the keys in these buckets in order, or `None` if the caller should check every key.
    pub(super) fn keys_in_buckets(
        &mut self,
        set: &BucketSet,
        page_rows: usize,
    ) -> Option<Vec<ItemKey>> {
        let keys = self.query_leaf_index(set.partition, |view, storage| {
            let row_ids = view.bucket_rows(storage, set, max_bucket_rows(set, page_rows))?;
            let key_of = |id| Some(storage.file.keys_by_id.get(&id)?.1.clone());
            Ok(row_ids.and_then(|row_ids| row_ids.into_iter().map(key_of).collect()))
        });
        let mut keys: Vec<ItemKey> = keys.ok()??;
        keys.sort_unstable();
        Some(keys)
    }

    pub(super) fn child_hashes(&mut self, set: &BucketSet) -> StoreResult {
        let hashes =
            self.query_leaf_index(set.partition, |view, storage| view.child_hashes(storage, set));
        hashes.map(StoreReply::ChildHashes)
    }

    pub(super) fn due_rows(&mut self, query: &DueQuery) -> StoreResult {
        self.query_leaf_index(query.partition, |view, storage| {
            let (positions, next) = view.due_rows(storage, query)?;
            let rows = positions.into_iter().filter_map(|position| {
                let row_key @ (partition, key) = storage.file.keys_by_id.get(&position.row_id)?;
                let is_selected = (*partition, key.table()) == (query.partition, query.table);
                let row = storage.rows.get(row_key).filter(|_| is_selected)?;
                Some((
                    position.at_us,
                    merkle_leaf(key, position.row_id, row, storage.corruption_count),
                ))
            });
            Ok(StoreReply::DueRows(DuePage { rows: rows.collect(), next }))
        })
    }
}
