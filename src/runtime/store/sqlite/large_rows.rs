//! Tracks the sizes of large rows in memory.
//!
//! A node limits the memory used by large items in flight, so it needs their sizes before reading
//! them.
//!
//! Guarantees: covers every row written or read since the store was opened, and the leaf
//! index reports the others when the Merkle trees are loaded. There is no overhead without large rows. A size may be stale
//! if the row changed after it was read.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock};

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::merkle;

use crate::LARGE_ROW_BYTES;

/// Maximum number of large rows tracked, at about 32 bytes each. Covers at least 256 GiB of data;
/// further rows are treated as small.
const MAX_TRACKED_ROWS: usize = 1 << 18;

/// The sizes of one table's large rows.
#[derive(Default)]
struct TableLargeRows {
    /// Row size in bytes, by the low bits of the item key's Merkle hash.
    bytes_by_key: HashMap<u64, u64>,
    max_bytes: u64,
}

/// The sizes of the store's large rows, by table.
#[derive(Default)]
pub struct LargeRowTracker {
    tracked_count: AtomicUsize,
    tables: RwLock<BTreeMap<TableId, TableLargeRows>>,
}

impl LargeRowTracker {
    /// Records the size of a row that was read, if the row is large.
    pub fn record_read(&self, key: &ItemKey, bytes: usize) {
        if bytes >= LARGE_ROW_BYTES {
            self.record_write(key, bytes);
        }
    }

    /// Records the size of a row that was written. Pass 0 for a deleted row.
    pub fn record_write(&self, key: &ItemKey, bytes: usize) {
        if bytes >= LARGE_ROW_BYTES || self.max_large_row_bytes(key.table()) > 0 {
            self.record_size(key.table(), merkle::key_hash(key) as u64, bytes as u64);
        }
    }

    /// Records the size of the row whose key has this hash.
    pub fn record_size(&self, table: TableId, key_hash: u64, bytes: u64) {
        let tracked_count = self.tracked_count.load(Ordering::Relaxed);
        let is_large = bytes >= LARGE_ROW_BYTES as u64;
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        if !is_large {
            let Some(rows) = tables.get_mut(&table) else {
                return;
            };
            if let Some(old_bytes) = rows.bytes_by_key.remove(&key_hash) {
                self.tracked_count.fetch_sub(1, Ordering::Relaxed);
                rows.recompute_max(old_bytes);
            }
            return;
        }
        let rows = tables.entry(table).or_default();
        if tracked_count >= MAX_TRACKED_ROWS && !rows.bytes_by_key.contains_key(&key_hash) {
            return;
        }
        match rows.bytes_by_key.insert(key_hash, bytes) {
            None => {
                self.tracked_count.fetch_add(1, Ordering::Relaxed);
            }
            Some(old_bytes) if old_bytes > bytes => rows.recompute_max(old_bytes),
            Some(_) => {}
        }
        rows.max_bytes = rows.max_bytes.max(bytes);
    }

    fn with_table<T: Default>(&self, table: TableId, read: impl FnOnce(&TableLargeRows) -> T) -> T {
        if self.tracked_count.load(Ordering::Relaxed) == 0 {
            return T::default();
        }
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        tables.get(&table).map(read).unwrap_or_default()
    }

    /// Returns the size of an item's row, or 0 if the row is small or not tracked.
    pub fn large_row_bytes(&self, key: &ItemKey) -> u64 {
        self.with_table(key.table(), |rows| {
            let key_hash = merkle::key_hash(key) as u64;
            rows.bytes_by_key.get(&key_hash).copied().unwrap_or_default()
        })
    }

    /// Returns the size of the table's largest row, or 0 if it has no large rows.
    pub fn max_large_row_bytes(&self, table: TableId) -> u64 {
        self.with_table(table, |rows| rows.max_bytes)
    }
}

impl TableLargeRows {
    /// Updates the table's maximum row size after a row of size `old_bytes` shrank or was deleted.
    fn recompute_max(&mut self, old_bytes: u64) {
        if old_bytes == self.max_bytes {
            self.max_bytes = self.bytes_by_key.values().copied().max().unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_rows_are_tracked_until_they_shrink() {
        let tracker = LargeRowTracker::default();
        let key = |name: &[u8]| ItemKey::new(TableId(1), name, None);
        let (first_key, second_key, mib) = (key(b"one"), key(b"other"), 1 << 20);
        let sizes_mib = || {
            let max_bytes = tracker.max_large_row_bytes(TableId(1));
            (
                tracker.large_row_bytes(&first_key) >> 20,
                tracker.large_row_bytes(&second_key) >> 20,
                max_bytes >> 20,
            )
        };
        tracker.record_write(&first_key, 100);
        assert_eq!(sizes_mib(), (0, 0, 0));
        tracker.record_read(&first_key, 5 * mib);
        tracker.record_write(&second_key, 9 * mib);
        assert_eq!(sizes_mib(), (5, 9, 9));
        tracker.record_read(&first_key, 100);
        assert_eq!(sizes_mib(), (5, 9, 9), "the read may have been stale");
        tracker.record_write(&second_key, 2 * mib);
        assert_eq!(sizes_mib(), (5, 2, 5));
        tracker.record_write(&first_key, 100);
        tracker.record_write(&first_key, 100);
        assert_eq!(sizes_mib(), (0, 2, 2));
        tracker.record_write(&second_key, 0);
        assert_eq!(sizes_mib(), (0, 0, 0));
        assert_eq!(tracker.max_large_row_bytes(TableId(2)), 0);
        assert_eq!(tracker.tracked_count.load(Ordering::Relaxed), 0);
    }
}
