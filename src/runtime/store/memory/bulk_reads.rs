//! Multi-row reads of the in-memory store (Merkle leaves, scans, batch gets). Results match the
//! SQLite store.

use std::ops::Bound;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::merkle;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::{
    BucketSet, FilePage, FileRow, FileScan, MerkleLeaf, RowPlacement, StoreReply, StoreResult,
};
use kinfold_protocol::scan::{self, StoreScan};

use super::{FILE_COUNT, StoreSnapshot, StoredRow, corruption_error, file_for_partition};
use crate::LARGE_ROW_BYTES;
use crate::leaf_index::RowId;
use crate::row::deleted_at_us;

pub(super) fn value_bytes(set: &SiblingSet) -> usize {
    set.siblings().map(|(_, version)| version.value.as_ref().map_or(0, |value| value.len())).sum()
}

pub(super) fn merkle_leaf(
    key: &ItemKey,
    row_id: RowId,
    stored_row: &StoredRow,
    corrupt_count: &mut u64,
) -> MerkleLeaf {
    let intact_row = stored_row.intact_row();
    *corrupt_count += u64::from(intact_row.is_none());
    let size_bytes = intact_row.map_or(0, |stored_row| value_bytes(&stored_row.row.set));
    MerkleLeaf {
        placement: RowPlacement { row_id, size_bytes },
        key: key.clone(),
        hash: intact_row.map(|stored_row| stored_row.state_hash),
        deleted_at_us: intact_row.and_then(|stored_row| deleted_at_us(&stored_row.row.set)),
        expiry: intact_row.map(|stored_row| stored_row.row.set.expiry()).unwrap_or_default(),
    }
}

impl StoreSnapshot {
    /// Returns the size in bytes of the largest row whose key matches, or 0 if none reaches the
    /// large-row threshold.
    pub(super) fn max_large_row_bytes(&self, matches_key: impl Fn(&ItemKey) -> bool) -> u64 {
        let rows = self.rows.iter().filter(|((_, key), _)| matches_key(key));
        let bytes = rows.map(|(_, stored_row)| value_bytes(&stored_row.row.set));
        let large_sizes = bytes.filter(|bytes| *bytes >= LARGE_ROW_BYTES);
        large_sizes.max().unwrap_or_default() as u64
    }

    fn row_id(&self, partition: Partition, key: &ItemKey) -> RowId {
        self.files[file_for_partition(partition) as usize].ids_by_key[&(partition, key.clone())]
    }

    fn rows_after(
        &self,
        partition: Partition,
        after: Option<ItemKey>,
    ) -> impl Iterator<Item = (&ItemKey, &StoredRow)> {
        let start = match after {
            Some(after) => Bound::Excluded((partition, after)),
            // Start at the smallest possible key of the partition.
            None => Bound::Included((partition, ItemKey::new(TableId(0), b"\0", None))),
        };
        let rows = self.rows.range((start, Bound::Unbounded));
        rows.take_while(move |((row_partition, _), _)| *row_partition == partition)
            .map(|((_, key), stored_row)| (key, stored_row))
    }

    pub(super) fn scan_leaves(
        &self,
        partition: Partition,
        after: Option<ItemKey>,
        table: Option<TableId>,
        limit: usize,
        corrupt_count: &mut u64,
    ) -> StoreReply {
        let mut rows = self.rows_after(partition, after);
        let mut leaves = Vec::new();
        for (key, stored_row) in rows.by_ref().take(limit.max(1)) {
            leaves.push(merkle_leaf(key, self.row_id(partition, key), stored_row, corrupt_count));
            if table.is_some_and(|table| key.table() != table) {
                break;
            }
        }
        let done = rows.next().is_none();
        StoreReply::MerkleLeaves { leaves, done }
    }

    /// Reads a page of a file in the order of its row ids, omitting corrupt rows.
    pub(super) fn scan_file(&self, scan: &FileScan, corrupt_count: &mut u64) -> FilePage {
        let keys = &self.files[file_for_partition(scan.first_partition()) as usize].keys_by_id;
        let last_id = keys.keys().next_back().copied().unwrap_or_default();
        let mut page = FilePage::new(scan, last_id, FILE_COUNT);
        for (id, row_key @ (partition, key)) in keys.range(page.remaining_ids.clone()) {
            let stored_row = self.rows.get(row_key).filter(|_| scan.partitions.contains(partition));
            *corrupt_count += u64::from(stored_row.is_some_and(|row| row.is_corrupt));
            let row = stored_row.and_then(StoredRow::intact_row).map(|stored_row| FileRow {
                partition: *partition,
                key: key.clone(),
                set: stored_row.row.set.clone(),
                state_hash: stored_row.state_hash,
            });
            if page.advance(scan, *id, row) {
                return page;
            }
        }
        page.into_last()
    }

    /// Returns the keys in these buckets, in order, without using the leaf index.
    pub(super) fn walk_buckets(&self, set: &BucketSet) -> Vec<ItemKey> {
        let is_selected = |key: &&ItemKey| {
            set.width > 0
                && set.tables.contains(&key.table())
                && set.buckets.contains(&merkle::bucket_of(key, set.width))
        };
        self.rows_after(set.partition, None)
            .map(|(key, _)| key)
            .filter(is_selected)
            .cloned()
            .collect()
    }

    /// Returns up to `limit` leaves of these rows, omitting missing and corrupt ones.
    pub(super) fn read_leaves(
        &self,
        partition: Partition,
        keys: impl Iterator<Item = ItemKey>,
        limit: usize,
        corrupt_count: &mut u64,
    ) -> StoreReply {
        let mut leaves = Vec::new();
        for ((_, key), stored_row) in
            keys.filter_map(|key| self.rows.get_key_value(&(partition, key)))
        {
            if leaves.len() >= limit {
                return StoreReply::MerkleLeaves { leaves, done: false };
            }
            let leaf = merkle_leaf(key, self.row_id(partition, key), stored_row, corrupt_count);
            leaves.extend(Some(leaf).filter(|leaf| leaf.hash.is_some()));
        }
        StoreReply::MerkleLeaves { leaves, done: true }
    }

    pub(super) fn scan(
        &self,
        partition: Partition,
        scan: &StoreScan,
        corrupt_count: &mut u64,
    ) -> StoreResult {
        let in_range = |(key, _): &(&ItemKey, &StoredRow)| {
            let buckets = scan.buckets.as_ref();
            scan.range.contains(key) && buckets.is_none_or(|buckets| buckets.contains(key))
        };
        let mut matching_rows: Vec<_> = self.rows_after(partition, None).filter(in_range).collect();
        if scan.reverse {
            matching_rows.reverse();
        }
        let (mut rows, mut live_count, mut total_bytes, mut done) = (Vec::new(), 0, 0, true);
        for (key, stored_row) in matching_rows {
            if scan.is_limit_reached(rows.len(), live_count, total_bytes) {
                done = false;
                break;
            }
            let Some(stored_row) = stored_row.intact_row() else {
                *corrupt_count += 1;
                if scan.stop_at_corruption && rows.is_empty() {
                    return Err(corruption_error(key));
                }
                if scan.stop_at_corruption {
                    done = false;
                    break;
                }
                continue;
            };
            let set = &stored_row.row.set;
            total_bytes += value_bytes(set);
            live_count += usize::from(!set.is_absent());
            rows.push(scan::ScanRow {
                key: key.clone(),
                state_hash: stored_row.state_hash,
                set: (!scan.hashes_only).then(|| set.clone()),
                visible_until_us: set.visible_until_us(),
            });
        }
        if scan.stop_at_corruption {
            return Ok(StoreReply::ScanBatch(scan::ScanResponse { rows, done }));
        }
        let rows = rows.into_iter();
        let rows = rows.filter_map(|row| Some((row.key, row.set?))).collect();
        Ok(StoreReply::Rows { rows, done })
    }

    pub(super) fn read_many(
        &self,
        partition: Partition,
        keys: Vec<ItemKey>,
        max_bytes: usize,
        corrupt_count: &mut u64,
    ) -> StoreReply {
        let mut rows = Vec::new();
        let mut total_bytes = 0;
        for key in keys {
            let row_key = (partition, key);
            let Some(stored_row) = self.rows.get(&row_key) else {
                continue;
            };
            if total_bytes > max_bytes {
                return StoreReply::Rows { rows, done: false };
            }
            match stored_row.intact_row() {
                Some(stored_row) => {
                    total_bytes += value_bytes(&stored_row.row.set);
                    rows.push((row_key.1, stored_row.row.set.clone()));
                }
                None => *corrupt_count += 1,
            }
        }
        StoreReply::Rows { rows, done: true }
    }
}
