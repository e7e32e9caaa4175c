//! A node's Merkle trees, and the order in which they are loaded from the store.
//!
//! There is one tree per partition and replication factor (also called a *class*). Two nodes that
//! share a partition at N = 3 may not share it at N = 2, so tables with different replication
//! factors cannot share a tree. The store keeps a tree per table, and the trees here are their sums.
//!
//! Guarantees:
//!
//! - A built tree covers exactly the rows of its partition and replication factor, provided that
//!   all changes are reported to it.
//! - A change that arrives while trees are loaded is counted exactly once. This requires that the
//!   store's replies for a partition arrive in the order in which it applies changes.
//! - When a table is dropped or its replication factor changes, only that table's trees are read.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::merkle::{self, MerkleHash, MerkleTree};

use crate::anti_entropy::PartitionLogPositions;
use crate::changes::ChangeLogPosition;
use crate::effect::{BucketSet, LeafChange, TableTree};

/// The number of replicas (N) of a table. Tables with the same N share Merkle trees.
pub type ReplicationFactor = u8;

/// Placeholder replication factor for items of an unknown or dropped table. Such items have no
/// primaries.
pub const UNKNOWN_REPLICATION_FACTOR: ReplicationFactor = 0;

/// The trees of one partition.
#[derive(Default)]
struct PartitionTrees {
    /// The non-empty trees.
    trees: BTreeMap<ReplicationFactor, MerkleTree>,
    /// For each table that has rows: the tree that holds them, and their number.
    tables: BTreeMap<TableId, (ReplicationFactor, u64)>,
}

impl PartitionTrees {
    fn update_tree(
        &mut self,
        (width, replication_factor): (u32, ReplicationFactor),
        update: impl FnOnce(&mut MerkleTree),
    ) {
        let tree = self.trees.entry(replication_factor).or_insert_with(|| MerkleTree::new(width));
        update(tree);
        // Drop empty trees, so that empty partitions use no memory.
        if tree.item_count() == 0 && tree.root() == MerkleHash::default() {
            self.trees.remove(&replication_factor);
        }
    }

    /// Applies a change to the tree that holds its table. `replication_factor` selects the tree for
    /// a table's first row.
    fn apply(&mut self, width: u32, change: &LeafChange, replication_factor: ReplicationFactor) {
        let LeafChange { key, old_hash, new_hash, .. } = change;
        let (replication_factor, item_count) =
            self.tables.entry(key.table()).or_insert((replication_factor, 0));
        *item_count += u64::from(new_hash.is_some());
        *item_count = item_count.saturating_sub(old_hash.is_some().into());
        let replication_factor = *replication_factor;
        if *item_count == 0 {
            self.tables.remove(&key.table());
        }
        self.update_tree((width, replication_factor), |tree| {
            tree.update(key, *old_hash, *new_hash)
        });
    }

    /// Adds a table to the tree of `replication_factor`, and removes it from its previous tree.
    fn place(&mut self, width: u32, table: &TableTree, replication_factor: ReplicationFactor) {
        let TableTree { table, item_count, buckets, .. } = table;
        if let Some((previous_factor, _)) = self.tables.remove(table) {
            self.update_tree((width, previous_factor), |tree| {
                tree.remove_items(buckets, *item_count)
            });
        }
        if *item_count > 0 {
            self.tables.insert(*table, (replication_factor, *item_count));
            self.update_tree((width, replication_factor), |tree| {
                tree.add_items(buckets, *item_count)
            });
        }
    }

    /// Returns the sum of all leaves.
    fn total_hash(&self) -> u128 {
        self.trees.values().map(|tree| tree.root().0).fold(0, u128::wrapping_add)
    }

    /// Returns the tables that are in the tree of another replication factor than their own.
    fn misplaced_tables(
        &self,
        replication_factor_of: impl Fn(TableId) -> ReplicationFactor,
    ) -> BTreeSet<TableId> {
        let tables = self.tables.iter();
        let tables =
            tables.filter(|(table, (factor, _))| *factor != replication_factor_of(**table));
        tables.map(|(table, _)| *table).collect()
    }
}

/// The trees that are being read from the store.
enum Load {
    /// All trees of a partition. `trees` has the tables before `next_table`.
    Partition { partition: Partition, next_table: TableId, trees: PartitionTrees },
    /// The tree of a table whose replication factor has changed.
    Table { partition: Partition, table: TableId },
}

impl Load {
    /// Returns the partition and the lowest table id to request.
    fn position(&self) -> (Partition, TableId) {
        match *self {
            Load::Partition { partition, next_table: table, .. }
            | Load::Table { partition, table } => (partition, table),
        }
    }
}

/// The result of loading all trees of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoadedPartition {
    /// Whether the previous trees differed from the store's.
    pub had_diverged: bool,
}

/// The Merkle trees of one node.
#[derive(Default)]
pub struct MerkleTrees {
    buckets_per_tree: u32,
    partition_count: u32,
    loaded: BTreeMap<Partition, PartitionTrees>,
    /// The tables that must move to another tree. Their partitions do not count as built meanwhile.
    pending_moves: BTreeMap<Partition, BTreeSet<TableId>>,
    /// The partitions to load. Any previous trees stay in use until then.
    pending_loads: BTreeSet<Partition>,
    /// The partitions whose latest load failed because their leaf index does not fit on the disk.
    blocked: BTreeSet<Partition>,
    /// The partition of the latest load. Partitions take turns, so that a failing one cannot starve
    /// the others.
    last_partition: Option<Partition>,
    load: Option<Load>,
    /// The change log position that the Merkle trees reflect; empty until reported by the store.
    /// For partitions changed since that report, `last_sequence` takes precedence.
    log_position: ChangeLogPosition,
    last_sequence: BTreeMap<Partition, u64>,
}

impl MerkleTrees {
    /// Sets the ring's partition count. No trees are loaded until it is set.
    pub fn set_partition_count(&mut self, partition_count: u32) {
        if self.partition_count == partition_count {
            return;
        }
        *self = MerkleTrees {
            buckets_per_tree: merkle::buckets_per_tree(partition_count),
            partition_count,
            pending_loads: (0..partition_count).map(Partition).collect(),
            log_position: std::mem::take(&mut self.log_position),
            last_sequence: std::mem::take(&mut self.last_sequence),
            ..MerkleTrees::default()
        };
    }

    /// Records the change log position reported by the store.
    pub fn set_log_position(&mut self, log_position: ChangeLogPosition) {
        self.log_position = log_position;
    }

    /// Returns, for each partition, the change log sequence number up to which its Merkle trees are
    /// current. Returns `None` if the store has no change log.
    pub fn log_positions(
        &self,
        partitions: impl Iterator<Item = Partition>,
    ) -> Option<PartitionLogPositions> {
        let sequences = partitions.map(|partition| {
            let last_sequence = self.last_sequence.get(&partition).copied();
            self.log_position.sequence_for(partition).max(last_sequence.unwrap_or_default())
        });
        (!self.log_position.last_read_sequences.is_empty()).then(|| PartitionLogPositions {
            log_id: self.log_position.log_id,
            sequences: sequences.collect(),
        })
    }

    /// Returns the number of buckets per tree.
    pub fn width(&self) -> u32 {
        self.buckets_per_tree
    }

    /// Returns the tree depth, which is the level of the buckets.
    pub fn depth(&self) -> u32 {
        self.buckets_per_tree.trailing_zeros() / 4
    }

    /// Iterates over the ring's partitions.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> + use<> {
        (0..self.partition_count).map(Partition)
    }

    fn built(&self, partition: Partition) -> Option<&PartitionTrees> {
        self.loaded.get(&partition).filter(|_| !self.pending_moves.contains_key(&partition))
    }

    /// Returns whether the partition's trees are built.
    pub fn is_built(&self, partition: Partition) -> bool {
        self.built(partition).is_some()
    }

    /// Returns the number of partitions whose trees are not built.
    pub fn unbuilt_count(&self) -> usize {
        self.partition_count as usize - self.loaded.len() + self.pending_moves.len()
    }

    /// Returns whether the partition's trees cannot be built until the disk has space.
    pub fn is_blocked(&self, partition: Partition) -> bool {
        self.blocked.contains(&partition)
    }

    /// Returns the partitions for which [`MerkleTrees::is_blocked`] holds.
    pub fn blocked_partitions(&self) -> impl Iterator<Item = Partition> {
        self.blocked.iter().copied()
    }

    /// Records that a full disk has failed the partition's load. Returns whether that is new.
    pub fn block(&mut self, partition: Partition) -> bool {
        !self.is_built(partition) && self.blocked.insert(partition)
    }

    /// Returns whether the trees of all partitions are built.
    pub fn all_built(&self) -> bool {
        self.partition_count > 0 && self.unbuilt_count() == 0
    }

    /// Returns a tree's root hash and item count, or `None` if the partition's trees are not built.
    pub fn root(
        &self,
        partition: Partition,
        replication_factor: ReplicationFactor,
    ) -> Option<(MerkleHash, u64)> {
        let tree = self.built(partition)?.trees.get(&replication_factor);
        Some(tree.map_or((MerkleHash::default(), 0), |tree| (tree.root(), tree.item_count())))
    }

    /// Returns the hashes of a tree node's children, with zero for empty subtrees. Returns `None`
    /// if the tree is not built or has no such node.
    pub fn children(
        &self,
        partition: Partition,
        replication_factor: ReplicationFactor,
        level: u32,
        index: u32,
    ) -> Option<Vec<MerkleHash>> {
        match self.built(partition)?.trees.get(&replication_factor) {
            Some(tree) => tree.children(level, index),
            // Treat a missing tree as empty: return zero hashes, provided that the requested tree
            // node is in range.
            None => {
                let node_exists = level < self.depth() && index < merkle::FANOUT.pow(level);
                node_exists.then(|| vec![MerkleHash::default(); merkle::FANOUT as usize])
            }
        }
    }

    /// Returns the hashes of all buckets, or `None` if the partition's trees are not built.
    pub fn bucket_hashes(
        &self,
        partition: Partition,
        replication_factor: ReplicationFactor,
    ) -> Option<Vec<MerkleHash>> {
        Some(match self.built(partition)?.trees.get(&replication_factor) {
            Some(tree) => tree.level(self.depth()).iter().copied().map(MerkleHash).collect(),
            None => vec![MerkleHash::default(); self.buckets_per_tree as usize],
        })
    }

    /// Describes some buckets of a tree to the store, which knows only tables. Returns `None` if the
    /// partition's trees are not built.
    pub fn bucket_set(
        &self,
        (partition, replication_factor): (Partition, ReplicationFactor),
        width: u32,
        buckets: Vec<u32>,
    ) -> Option<BucketSet> {
        let tables = self.built(partition)?.tables.iter();
        let tables = tables.filter(|(_, (factor, _))| *factor == replication_factor);
        Some(BucketSet {
            partition,
            tables: tables.map(|(table, _)| *table).collect(),
            width,
            buckets,
        })
    }

    /// Returns the partition, id, replication factor and row count of each table that has rows in a
    /// built partition.
    pub fn stored_tables(
        &self,
    ) -> impl Iterator<Item = (Partition, TableId, ReplicationFactor, u64)> + '_ {
        let partitions = self.loaded.iter().filter(|(partition, _)| self.is_built(**partition));
        partitions.flat_map(|(partition, trees)| {
            let tables = trees.tables.iter();
            tables.map(|(table, (factor, item_count))| (*partition, *table, *factor, *item_count))
        })
    }

    /// Applies a row change to the partition's trees, and also to those being loaded if they have
    /// its table already. `replication_factor` is that of the table.
    pub fn on_change(&mut self, change: &LeafChange, replication_factor: ReplicationFactor) {
        let width = self.buckets_per_tree;
        if let Some(log_entry) = change.log_entry {
            self.last_sequence.insert(change.partition, log_entry.sequence);
        }
        if let Some(Load::Partition { partition, next_table, trees }) = &mut self.load
            && *partition == change.partition
            && change.key.table() < *next_table
        {
            trees.apply(width, change, replication_factor);
        }
        if let Some(trees) = self.loaded.get_mut(&change.partition) {
            trees.apply(width, change, replication_factor);
        }
        if change.replaced_corrupt_row {
            self.reload(change.partition);
        }
    }

    /// Schedules the move of each table that was created, dropped or given another replication
    /// factor.
    pub fn on_tables_changed(
        &mut self,
        replication_factor_of: impl Fn(TableId) -> ReplicationFactor,
    ) {
        let moves = self
            .loaded
            .iter()
            .map(|(partition, trees)| (*partition, trees.misplaced_tables(&replication_factor_of)));
        self.pending_moves = moves.filter(|(_, tables)| !tables.is_empty()).collect();
    }

    /// Schedules another load of a partition whose trees may differ from the store's.
    pub fn reload(&mut self, partition: Partition) {
        // Queue the partition even if it is being loaded: that load may have missed the cause.
        if partition.0 < self.partition_count {
            self.pending_loads.insert(partition);
        }
    }

    /// Discards a partition's trees, and schedules their load.
    pub fn unload(&mut self, partition: Partition) {
        self.loaded.remove(&partition);
        self.pending_moves.remove(&partition);
        self.load.take_if(|load| load.position().0 == partition);
        self.reload(partition);
    }

    /// Returns whether any tree remains to be read from the store.
    pub fn needs_load(&self) -> bool {
        self.load.is_some() || !self.pending_moves.is_empty() || !self.pending_loads.is_empty()
    }

    /// Returns the partition and the lowest table id of the next tree to read, if any. Pass the
    /// result to [`MerkleTrees::on_tree`] before calling this again.
    pub fn next_load(&mut self) -> Option<(Partition, TableId)> {
        if self.load.is_none() {
            self.load = Some(match self.pending_moves.first_key_value() {
                Some((&partition, tables)) => Load::Table { partition, table: *tables.first()? },
                None => {
                    let next = Partition(self.last_partition.map_or(0, |last| last.0 + 1));
                    let mut partitions =
                        self.pending_loads.range(next..).chain(&self.pending_loads);
                    let partition = *partitions.next()?;
                    self.pending_loads.remove(&partition);
                    self.last_partition = Some(partition);
                    Load::Partition { partition, next_table: TableId(0), trees: Default::default() }
                }
            });
        }
        self.load.as_ref().map(Load::position)
    }

    /// Abandons the current load after a store error, and schedules a retry.
    pub fn on_load_failed(&mut self) {
        match self.load.take() {
            Some(Load::Partition { partition, .. }) => self.reload(partition),
            Some(Load::Table { partition, .. }) => self.unload(partition),
            None => {}
        }
    }

    /// Adds the tree that the store has returned, which is `None` after the partition's last table.
    /// Returns a result if that completes the load of a partition.
    pub fn on_tree(
        &mut self,
        tree: Option<&TableTree>,
        replication_factor_of: impl Fn(TableId) -> ReplicationFactor,
    ) -> Option<LoadedPartition> {
        let width = self.buckets_per_tree;
        let (partition, result) = match self.load.take()? {
            Load::Table { partition, table } => {
                let trees = self.loaded.get_mut(&partition)?;
                match tree.filter(|tree| tree.table == table) {
                    Some(tree) => trees.place(width, tree, replication_factor_of(table)),
                    None => drop(trees.tables.remove(&table)),
                }
                (partition, None)
            }
            Load::Partition { partition, mut trees, .. } => {
                if let Some(tree) = tree {
                    trees.place(width, tree, replication_factor_of(tree.table));
                    if let Some(next_table) = tree.table.0.checked_add(1).map(TableId) {
                        self.load = Some(Load::Partition { partition, next_table, trees });
                        return None;
                    }
                }
                let total_hash = trees.total_hash();
                self.blocked.remove(&partition);
                let old_trees = self.loaded.insert(partition, trees);
                let had_diverged = old_trees.is_some_and(|old| old.total_hash() != total_hash);
                (partition, Some(LoadedPartition { had_diverged }))
            }
        };
        let tables = self.loaded[&partition].misplaced_tables(replication_factor_of);
        if tables.is_empty() {
            self.pending_moves.remove(&partition);
        } else {
            self.pending_moves.insert(partition, tables);
        }
        result
    }

    /// Returns the empty trees of a ring with one partition.
    #[cfg(test)]
    pub fn with_one_partition() -> Self {
        let mut trees = MerkleTrees::default();
        trees.set_partition_count(1);
        trees.next_load();
        trees.on_tree(None, |_| UNKNOWN_REPLICATION_FACTOR);
        trees
    }
}
