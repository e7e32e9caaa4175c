//! Reads that find their rows through the leaf index, instead of walking the key index.

use kinfold_causality::id::ItemKey;
use kinfold_causality::merkle;
use kinfold_protocol::effect::{BucketSet, DuePage, DueQuery, StoreReply, StoreResult};
use rusqlite::OptionalExtension;

use super::scanner::{PartitionScanner, RowLocation};
use crate::index_unavailable_error;
use crate::leaf_index::{IndexError, RowId, View, max_bucket_rows};
use crate::sqlite::file_for_partition;
use crate::sqlite::files::corruption::is_corruption;
use crate::sqlite::leaf_storage::FileStorage;

type QueryResult<T> = Result<T, IndexError<rusqlite::Error>>;

impl PartitionScanner<'_> {
    /// Runs a query in one snapshot. Returns `None` if the index is corrupt or incomplete.
    fn query_leaf_index<T>(
        &mut self,
        query: impl FnOnce(&mut Self, &View, &FileStorage<'_, ()>) -> QueryResult<T>,
    ) -> rusqlite::Result<Option<T>> {
        let (connection, shared) = (self.connection, self.shared);
        let file = file_for_partition(self.partition, shared.file_count());
        let _snapshot = connection.unchecked_transaction()?;
        let mut index = shared.lock_leaf_index(file);
        let Some(view) = index.view(self.partition) else {
            return Ok(None);
        };
        // The first read takes the snapshot. The lock keeps flushes and merges out until then.
        connection.prepare_cached("SELECT 1 FROM store")?.exists([])?;
        drop(index);
        match query(self, &view, &FileStorage::new(connection)) {
            Ok(result) => Ok(Some(result)),
            Err(IndexError::Storage(error)) => Err(error),
            Err(IndexError::Unavailable) => {
                shared.lock_leaf_index(file).mark_corrupt();
                Ok(None)
            }
        }
    }

    /// Returns the key of one of the partition's rows, or `None` if it is missing or corrupt.
    fn key_of(&self, row_id: RowId) -> QueryResult<Option<ItemKey>> {
        let read_key = || {
            self.connection
                .prepare_cached("SELECT key FROM items WHERE id = ?1 AND partition = ?2")?
                .query_row((row_id.cast_signed(), self.partition.0), |columns| {
                    Ok(columns.get_ref(0)?.as_blob().ok().and_then(ItemKey::decode))
                })
        };
        match read_key().optional() {
            Err(error) if is_corruption(&error) => {
                let file = file_for_partition(self.partition, self.shared.file_count());
                self.shared.mark_suspect_if_corrupt(file, &error);
                Ok(None)
            }
            result => result.map(Option::flatten).map_err(IndexError::Storage),
        }
    }

    /// Returns the keys in these buckets, in order. Returns `None` if the caller should walk the key
    /// index to find a page of `page_rows` of them.
    pub(super) fn keys_in_buckets(
        &mut self,
        set: &BucketSet,
        page_rows: usize,
    ) -> rusqlite::Result<Option<Vec<ItemKey>>> {
        let mut buckets = set.buckets.clone();
        buckets.sort_unstable();
        let is_selected = |key: &ItemKey| {
            set.tables.contains(&key.table())
                && buckets.binary_search(&merkle::bucket_of(key, set.width)).is_ok()
        };
        let keys = self.query_leaf_index(|scanner, view, storage| {
            let Some(row_ids) = view.bucket_rows(storage, set, max_bucket_rows(set, page_rows))?
            else {
                return Ok(None);
            };
            // A missing or wrong key may be corruption, which the walk reports as such.
            row_ids.into_iter().map(|id| Ok(scanner.key_of(id)?.filter(is_selected))).collect()
        })?;
        Ok(keys.flatten().map(|mut keys: Vec<ItemKey>| {
            keys.sort_unstable();
            keys.dedup();
            keys
        }))
    }

    /// Returns the hashes of each bucket's children.
    pub fn child_hashes(&mut self, set: &BucketSet) -> rusqlite::Result<StoreResult> {
        let hashes = self.query_leaf_index(|_, view, storage| view.child_hashes(storage, set))?;
        Ok(hashes.map(StoreReply::ChildHashes).ok_or_else(index_unavailable_error))
    }

    /// Returns a page of due rows, omitting those that are missing.
    pub fn due_rows(&mut self, query: &DueQuery) -> rusqlite::Result<StoreResult> {
        let page = self.query_leaf_index(|scanner, view, storage| {
            let (positions, next) = view.due_rows(storage, query)?;
            let mut rows = Vec::with_capacity(positions.len());
            for position in positions {
                let key = scanner.key_of(position.row_id)?;
                if let Some(key) = key.filter(|key| key.table() == query.table) {
                    let location = RowLocation::unverified(position.row_id.cast_signed());
                    let leaf = scanner.read_leaf(location, key).map_err(IndexError::Storage)?;
                    rows.extend(leaf.map(|leaf| (position.at_us, leaf)));
                }
            }
            Ok(DuePage { rows, next })
        })?;
        Ok(page.map(StoreReply::DueRows).ok_or_else(index_unavailable_error))
    }
}
