//! The stored Merkle trees: the bucket hashes of each table in each partition.
//!
//! They are stored per table, so the store need not know the tables' replication factors, and a node
//! can move or drop a table without reading the others. A table's current tree is its stored tree
//! plus its entries in the recent runs and the buffer.

use std::collections::BTreeMap;

use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::merkle::{MAX_WIDTH, MerkleHash};
use kinfold_protocol::effect::{TableTree, TreePage};
use serde::{Deserialize, Serialize};

use super::entry::{Entry, KIND_COUNT, Key, Kind};
use super::runs::Scan;
use super::storage::{self, IndexResult, TREE_PREFIX};
use super::{IndexError, RowStorage, StorageMut, Transaction};

#[derive(Serialize, Deserialize)]
struct StoredTree {
    table: TableId,
    /// Number of entries of each [`Kind`].
    counts: [i64; KIND_COUNT],
    /// The hashes of the non-empty buckets, out of [`MAX_WIDTH`].
    buckets: BTreeMap<u32, MerkleHash>,
}

impl StoredTree {
    fn empty(table: TableId) -> Self {
        StoredTree { table, counts: [0; KIND_COUNT], buckets: BTreeMap::new() }
    }

    fn add(&mut self, entry: &Entry) {
        self.counts[entry.key.kind as usize] += entry.count;
        if entry.key.kind == Kind::Leaf {
            let bucket = entry.key.bucket(MAX_WIDTH);
            let hash = self.buckets.entry(bucket).or_default();
            hash.0 = hash.0.wrapping_add(entry.sum);
            if hash.0 == 0 {
                self.buckets.remove(&bucket);
            }
        }
    }

    fn has(&self, kind: Kind) -> bool {
        self.counts[kind as usize] > 0
    }
}

fn tree_key(partition: Partition, table: TableId) -> Vec<u8> {
    [&[TREE_PREFIX][..], &partition.0.to_be_bytes(), &table.0.to_be_bytes()].concat()
}

/// Adds sorted entries to the stored trees.
pub fn add_to_stored_trees<S: StorageMut>(
    storage: &mut S,
    entries: &[Entry],
) -> IndexResult<(), S> {
    let tree_of = |entry: &Entry| (entry.key.partition, entry.key.table);
    for entries in entries.chunk_by(|entry, next| tree_of(entry) == tree_of(next)) {
        let (partition, table) = tree_of(&entries[0]);
        let key = tree_key(partition, table);
        let mut tree = storage::get(storage, &key)?.unwrap_or_else(|| StoredTree::empty(table));
        entries.iter().for_each(|entry| tree.add(entry));
        if tree.counts == [0; KIND_COUNT] && tree.buckets.is_empty() {
            storage.delete(&key..&storage::successor(&key)).map_err(IndexError::Storage)?;
        } else {
            storage::put(storage, &key, &tree)?;
        }
    }
    Ok(())
}

impl<S: RowStorage> Transaction<'_, S> {
    /// Returns the current tree of the partition's first table whose id is at least `from`. During
    /// recovery, reads up to `max_rows` rows of the tail instead.
    pub(super) fn load_tree(
        &mut self,
        partition: Partition,
        from: TableId,
        max_rows: usize,
    ) -> IndexResult<TreePage, S> {
        if !self.state.is_recovered() {
            return Ok(TreePage::Recovering { rows_read: self.recover_rows(max_rows)? });
        }
        let corrupt_keys =
            if from == TableId(0) { self.exclude_corrupt_rows(partition)? } else { Vec::new() };
        let tree = self.current_tree(partition, from)?;
        if let Some(tree) = tree.as_ref().filter(|tree| tree.has(Kind::LargeRow)) {
            self.report_large_rows(partition, tree.table)?;
        }
        let tree = tree.map(|tree| TableTree {
            table: tree.table,
            item_count: tree.counts[Kind::Leaf as usize].max(0).cast_unsigned(),
            has_expiring_rows: tree.has(Kind::Expiry),
            has_tombstones: tree.has(Kind::Tombstone),
            buckets: tree.buckets.into_iter().collect(),
        });
        Ok(TreePage::Loaded { tree, corrupt_keys })
    }

    fn current_tree(
        &mut self,
        partition: Partition,
        from: TableId,
    ) -> IndexResult<Option<StoredTree>, S> {
        let last_table = TableId(u64::MAX);
        let recent_runs = self.state.manifest.runs.iter().filter(|run| run.is_recent);
        let mut scan = Scan::new(&*self.storage, recent_runs, self.buffer.sorted(partition));
        let first_entry =
            scan.peek(&(Key::first(partition, from)..=Key::last(partition, last_table)))?;
        let recent_table = first_entry.map(|entry| entry.key.table);

        let end_key = storage::successor(&tree_key(partition, recent_table.unwrap_or(last_table)));
        let stored_tree = storage::first_in(self.storage, &tree_key(partition, from)..&end_key)?;
        let Some(mut tree) = stored_tree.or(recent_table.map(StoredTree::empty)) else {
            return Ok(None);
        };
        let keys = Key::first(partition, tree.table)..=Key::last(partition, tree.table);
        while let Some(entry) = scan.next(&keys)? {
            tree.add(&entry);
        }
        let corrections = self.new_entries.iter().filter(|entry| keys.contains(&entry.key));
        corrections.for_each(|entry| tree.add(entry));
        Ok(Some(tree))
    }

    fn report_large_rows(&mut self, partition: Partition, table: TableId) -> IndexResult<(), S> {
        let runs = self.state.manifest.runs.iter();
        let mut scan = Scan::new(&*self.storage, runs, self.buffer.sorted(partition));
        let keys = Key::range((partition, table), Kind::LargeRow, 0..=u64::MAX);
        while let Some(entry) = scan.next(&keys)? {
            if entry.count > 0 {
                self.storage.on_large_row(table, entry.key.position, entry.sum as u64);
            }
        }
        Ok(())
    }
}
