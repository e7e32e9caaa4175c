//! Tracks the sizes of large rows in memory.
//!
//! A node limits the memory used by large items in flight, so it needs their sizes before reading
//! them.
//!
//! Guarantees: covers every row written or read since the store was opened, and the Merkle tree
//! rebuild reads all rows at startup. There is no overhead without large rows. A size may be stale
//! if the row changed after it was read.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock};

use foldhash::quality::RandomState;

use crate::HEAVY_BYTES;
use crate::protocol::id::{ItemKey, TableId};

/// Maximum number of large rows tracked, at about 32 bytes each. Covers at least 256 GiB of data;
/// further rows are treated as small.
const MAX_KNOWN: usize = 1 << 18;

/// The sizes of one table's large rows.
#[derive(Default)]
struct Rows {
    /// Row size in bytes, by hash of the item key.
    bytes: HashMap<u64, u64>,
    most: u64,
}

/// The sizes of the store's large rows, by table.
#[derive(Default)]
pub struct Heavy {
    hasher: RandomState,
    known: AtomicUsize,
    tables: RwLock<BTreeMap<TableId, Rows>>,
}

impl Heavy {
    /// Records the size of a row that was read, if the row is large.
    pub fn found(&self, key: &ItemKey, bytes: usize) {
        if bytes >= HEAVY_BYTES {
            self.set(key, bytes);
        }
    }

    /// Records the size of a row that was written. Pass 0 for a deleted row.
    pub fn set(&self, key: &ItemKey, bytes: usize) {
        let known = self.known.load(Ordering::Relaxed);
        let is_heavy = bytes >= HEAVY_BYTES;
        if known == 0 && !is_heavy {
            return;
        }
        let (item, bytes) = (self.hasher.hash_one(key.as_bytes()), bytes as u64);
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        if !is_heavy {
            let Some(rows) = tables.get_mut(&key.table()) else {
                return;
            };
            if let Some(before) = rows.bytes.remove(&item) {
                self.known.fetch_sub(1, Ordering::Relaxed);
                rows.forget(before);
            }
            return;
        }
        let rows = tables.entry(key.table()).or_default();
        if known >= MAX_KNOWN && !rows.bytes.contains_key(&item) {
            return;
        }
        match rows.bytes.insert(item, bytes) {
            None => {
                self.known.fetch_add(1, Ordering::Relaxed);
            }
            Some(before) if before > bytes => rows.forget(before),
            Some(_) => {}
        }
        rows.most = rows.most.max(bytes);
    }

    fn of<T: Default>(&self, table: TableId, look: impl FnOnce(&Rows) -> T) -> T {
        if self.known.load(Ordering::Relaxed) == 0 {
            return T::default();
        }
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        tables.get(&table).map(look).unwrap_or_default()
    }

    /// Returns the size of an item's row, or 0 if the row is small or not tracked.
    pub fn weight(&self, key: &ItemKey) -> u64 {
        self.of(key.table(), |rows| {
            let item = self.hasher.hash_one(key.as_bytes());
            rows.bytes.get(&item).copied().unwrap_or_default()
        })
    }

    /// Returns the size of the table's largest row, or 0 if it has no large rows.
    pub fn heaviest(&self, table: TableId) -> u64 {
        self.of(table, |rows| rows.most)
    }
}

impl Rows {
    /// Updates the maximum after a row of `old_bytes` shrank or was deleted.
    fn forget(&mut self, before: u64) {
        if before == self.most {
            self.most = self.bytes.values().copied().max().unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_heavy_is_known_until_it_is_light() {
        let heavy = Heavy::default();
        let key = |name: &[u8]| ItemKey::new(TableId(1), name, None);
        let (one, other, mib) = (key(b"one"), key(b"other"), 1 << 20);
        let seen = || {
            let most = heavy.heaviest(TableId(1));
            (heavy.weight(&one) >> 20, heavy.weight(&other) >> 20, most >> 20)
        };
        heavy.set(&one, 100);
        assert_eq!(seen(), (0, 0, 0));
        heavy.found(&one, 5 * mib);
        heavy.set(&other, 9 * mib);
        assert_eq!(seen(), (5, 9, 9));
        heavy.found(&one, 100);
        assert_eq!(seen(), (5, 9, 9), "an older row may have been found");
        heavy.set(&other, 2 * mib);
        assert_eq!(seen(), (5, 2, 5));
        heavy.set(&one, 100);
        heavy.set(&one, 100);
        assert_eq!(seen(), (0, 2, 2));
        heavy.set(&other, 0);
        assert_eq!(seen(), (0, 0, 0));
        assert_eq!(heavy.heaviest(TableId(2)), 0);
        assert_eq!(heavy.known.load(Ordering::Relaxed), 0);
    }
}
