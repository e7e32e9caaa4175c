//! A node's Merkle trees, and the schedule on which they are rebuilt from the stored rows.
//!
//! There is one tree per partition and replication factor (also called a *class*). Two nodes that
//! share a partition at N = 3 may not share it at N = 2, so tables with different replication
//! factors cannot share a tree.
//!
//! Guarantees:
//!
//! - A built tree covers exactly the rows of its partition and replication factor, provided that
//!   all changes are reported to it.
//! - Trees are kept in memory. They are built at startup and rebuilt once per interval (a scrub),
//!   which detects corrupt and lost rows.
//! - A change that arrives during a build is counted exactly once. This requires that the store's
//!   replies for a partition arrive in the order in which it applies changes.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::merkle::{self, MerkleHash, MerkleTree};

use crate::anti_entropy::PartitionLogPositions;
use crate::changes::ChangeLogPosition;
use crate::effect::{LeafChange, MerkleLeaf};

/// The number of replicas (N) of a table. Tables with the same N share Merkle trees.
pub type ReplicationFactor = u8;

/// Placeholder replication factor for items of an unknown table. Such items have no primaries.
pub const UNKNOWN_REPLICATION_FACTOR: ReplicationFactor = 0;

/// Maximum number of Merkle leaves computed per store request. A request blocks writes to the
/// partition's database file for about a millisecond.
pub const LEAVES_PER_REQUEST: usize = 256;
/// Rate limit on computing leaves. After startup, a million rows take about 90 seconds at 5% of one
/// core.
pub const LEAVES_PER_SECOND: u64 = 12_800;
/// Capacity of the token bucket that rate-limits Merkle leaf computation: 100 ms worth of leaves,
/// to limit the burst after an idle period.
const MAX_LEAF_TOKENS: i64 = LEAVES_PER_SECOND as i64 / 10;

/// A Merkle tree build in progress for one partition.
struct TreeBuild {
    partition: Partition,
    /// The last item key scanned. The partial Merkle trees cover all rows up to and including this
    /// key.
    cursor: Option<ItemKey>,
    trees: BTreeMap<ReplicationFactor, MerkleTree>,
    corrupt_rows: u64,
    /// Whether replication factors changed during the build, so that its result must be discarded.
    is_invalidated: bool,
}

/// The result of building a partition's Merkle trees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TreeBuildResult {
    pub partition: Partition,
    /// Number of unreadable rows.
    pub corrupt_rows: u64,
    /// Whether the previous trees differed from the stored rows.
    pub had_diverged: bool,
}

/// The Merkle trees of one node.
#[derive(Default)]
pub struct MerkleTrees {
    buckets_per_tree: u32,
    partition_count: u32,
    /// The non-empty trees of each fully scanned partition, by replication factor.
    built_trees: BTreeMap<Partition, BTreeMap<ReplicationFactor, MerkleTree>>,
    current_build: Option<TreeBuild>,
    /// Whether a request for leaves is outstanding at the store.
    request_in_flight: bool,
    /// Partitions to scan early, ahead of the periodic pass over all partitions.
    scrub_queue: VecDeque<Partition>,
    /// The next partition to scan in the current round.
    next_partition: u32,
    round_started_ms: u64,
    /// Tokens available for computing Merkle leaves, one token per leaf. Goes negative when the
    /// store returns more leaves than there were tokens.
    leaf_tokens: i64,
    tokens_updated_ms: u64,
    /// The change log position that the Merkle trees reflect; empty until reported by the store.
    /// For partitions changed since that report, `last_sequence` takes precedence.
    log_position: ChangeLogPosition,
    last_sequence: BTreeMap<Partition, u64>,
}

impl MerkleTrees {
    /// Sets the ring's partition count. No trees are built until it is set.
    pub fn set_partition_count(&mut self, partition_count: u32) {
        if self.partition_count == partition_count {
            return;
        }
        *self = MerkleTrees {
            buckets_per_tree: merkle::buckets_per_tree(partition_count),
            partition_count,
            leaf_tokens: MAX_LEAF_TOKENS,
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

    /// Discards all trees so that they are rebuilt. Called when tables are created or dropped or
    /// change their replication factor, which can move items to another tree.
    pub fn invalidate_all(&mut self) {
        self.built_trees.clear();
        self.scrub_queue.clear();
        self.next_partition = 0;
        if let Some(current_build) = &mut self.current_build {
            current_build.is_invalidated = true;
        }
    }

    /// Returns whether any built or partially built tree has items with this replication factor.
    pub fn has_replication_factor(&self, replication_factor: ReplicationFactor) -> bool {
        let current_build = self.current_build.iter().map(|current_build| &current_build.trees);
        self.built_trees
            .values()
            .chain(current_build)
            .any(|trees| trees.contains_key(&replication_factor))
    }

    /// Returns whether the partition's trees are built.
    pub fn is_built(&self, partition: Partition) -> bool {
        self.built_trees.contains_key(&partition)
    }

    /// Returns whether the trees of all partitions are built.
    pub fn all_built(&self) -> bool {
        self.partition_count > 0 && self.built_trees.len() == self.partition_count as usize
    }

    /// Returns a tree's root hash and item count, or `None` if the partition's trees are not built.
    pub fn root(
        &self,
        partition: Partition,
        replication_factor: ReplicationFactor,
    ) -> Option<(MerkleHash, u64)> {
        let trees = self.built_trees.get(&partition)?;
        let tree = trees.get(&replication_factor);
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
        match self.built_trees.get(&partition)?.get(&replication_factor) {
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
        let tree = self.built_trees.get(&partition)?.get(&replication_factor);
        Some(match tree {
            Some(tree) => tree.level(self.depth()).iter().copied().map(MerkleHash).collect(),
            None => vec![MerkleHash::default(); self.buckets_per_tree as usize],
        })
    }

    /// Marks a partition as built and empty.
    #[cfg(test)]
    pub fn mark_built(&mut self, partition: Partition) {
        self.built_trees.insert(partition, BTreeMap::new());
    }

    /// Returns the tree depth, which is the level of the buckets.
    pub fn depth(&self) -> u32 {
        self.buckets_per_tree.trailing_zeros() / 4
    }

    /// Returns the partition, replication factor and item count of each non-empty tree.
    pub fn non_empty_trees(
        &self,
    ) -> impl Iterator<Item = (Partition, ReplicationFactor, u64)> + '_ {
        self.built_trees.iter().flat_map(|(partition, trees)| {
            trees.iter().filter(|(_, tree)| tree.item_count() > 0).map(
                |(replication_factor, tree)| (*partition, *replication_factor, tree.item_count()),
            )
        })
    }

    /// Applies a row change to the built Merkle tree, and also to a tree under construction whose
    /// scan has already passed the row.
    pub fn on_change(&mut self, change: &LeafChange, replication_factor: ReplicationFactor) {
        let width = self.buckets_per_tree;
        if let Some(log_entry) = change.log_entry {
            self.last_sequence.insert(change.partition, log_entry.sequence);
        }
        if let Some(current_build) = &mut self.current_build
            && current_build.partition == change.partition
            && current_build.cursor.as_ref().is_some_and(|cursor| change.key <= *cursor)
        {
            apply_change(&mut current_build.trees, width, change, replication_factor);
        }
        if let Some(trees) = self.built_trees.get_mut(&change.partition) {
            apply_change(trees, width, change, replication_factor);
        }
        if change.replaced_corrupt_row {
            self.schedule_scrub(change.partition);
        }
    }

    /// Schedules an early scan of a partition that may have corrupt rows.
    pub fn schedule_scrub(&mut self, partition: Partition) {
        // Queue the partition even if it is being scanned: the scan may have passed the corrupt row
        // already.
        if partition.0 < self.partition_count && !self.scrub_queue.contains(&partition) {
            self.scrub_queue.push_back(partition);
        }
    }

    /// Returns the partition to scan next and the key to resume after. Returns `None` if no scan is
    /// due, one is in flight or the rate limit is reached. All partitions are rescanned every
    /// `scrub_interval_ms`.
    pub fn next_scan_request(
        &mut self,
        now_ms: u64,
        scrub_interval_ms: u64,
    ) -> Option<(Partition, Option<ItemKey>)> {
        if self.partition_count == 0 || self.request_in_flight {
            return None;
        }
        let elapsed_ms = now_ms.saturating_sub(self.tokens_updated_ms);
        self.tokens_updated_ms = now_ms;
        let new_tokens = elapsed_ms.saturating_mul(LEAVES_PER_SECOND) / 1000;
        self.leaf_tokens = self
            .leaf_tokens
            .saturating_add(i64::try_from(new_tokens).unwrap_or(i64::MAX))
            .min(MAX_LEAF_TOKENS);
        if self.leaf_tokens <= 0 {
            return None;
        }
        if self.current_build.as_ref().is_some_and(|current_build| current_build.is_invalidated) {
            self.current_build = None;
        }
        if self.current_build.is_none() {
            let partition = self.choose_partition(now_ms, scrub_interval_ms)?;
            self.current_build = Some(TreeBuild {
                partition,
                cursor: None,
                trees: BTreeMap::new(),
                corrupt_rows: 0,
                is_invalidated: false,
            });
        }
        self.request_in_flight = true;
        let current_build = self.current_build.as_ref()?;
        Some((current_build.partition, current_build.cursor.clone()))
    }

    fn choose_partition(&mut self, now_ms: u64, scrub_interval_ms: u64) -> Option<Partition> {
        if let Some(partition) = self.scrub_queue.pop_front() {
            return Some(partition);
        }
        if self.next_partition >= self.partition_count {
            if now_ms < self.round_started_ms.saturating_add(scrub_interval_ms) {
                return None;
            }
            self.next_partition = 0;
        }
        if self.next_partition == 0 {
            self.round_started_ms = now_ms;
        }
        self.next_partition += 1;
        Some(Partition(self.next_partition - 1))
    }

    /// Abandons the current build after a store error, and queues the partition for a retry.
    pub fn on_scan_failed(&mut self) {
        self.request_in_flight = false;
        if let Some(current_build) = self.current_build.take() {
            self.schedule_scrub(current_build.partition);
        }
        // Drain the token bucket, so that a failing store is not retried in a busy loop.
        self.leaf_tokens = self.leaf_tokens.min(0);
    }

    /// Adds scanned leaves to the current build. Returns the result once the partition is complete,
    /// and `None` until then.
    pub fn on_leaves(
        &mut self,
        leaves: &[MerkleLeaf],
        is_last_batch: bool,
        replication_factor_of: impl Fn(TableId) -> ReplicationFactor,
    ) -> Option<TreeBuildResult> {
        self.request_in_flight = false;
        self.leaf_tokens -= leaves.len() as i64;
        let bucket_count = self.buckets_per_tree;
        let current_build = self.current_build.as_mut()?;
        for leaf in leaves {
            match leaf.hash {
                Some(hash) => {
                    let replication_factor = replication_factor_of(leaf.key.table());
                    let tree = current_build
                        .trees
                        .entry(replication_factor)
                        .or_insert_with(|| MerkleTree::new(bucket_count));
                    tree.update(&leaf.key, None, Some(hash));
                }
                None => current_build.corrupt_rows += 1,
            }
            current_build.cursor = Some(leaf.key.clone());
        }
        if !is_last_batch || current_build.is_invalidated {
            return None;
        }
        let TreeBuild { partition, trees, corrupt_rows, .. } = self.current_build.take()?;
        let old_trees = self.built_trees.insert(partition, trees);
        let had_diverged = old_trees.is_some_and(|old_trees| {
            let new_trees = &self.built_trees[&partition];
            let root_hashes_of = |trees: &BTreeMap<ReplicationFactor, MerkleTree>| {
                trees
                    .iter()
                    .filter(|(_, tree)| tree.root() != MerkleHash::default())
                    .map(|(replication_factor, tree)| (*replication_factor, tree.root()))
                    .collect::<Vec<_>>()
            };
            root_hashes_of(&old_trees) != root_hashes_of(new_trees)
        });
        Some(TreeBuildResult { partition, corrupt_rows, had_diverged })
    }
}

fn apply_change(
    trees: &mut BTreeMap<ReplicationFactor, MerkleTree>,
    bucket_count: u32,
    change: &LeafChange,
    replication_factor: ReplicationFactor,
) {
    let tree = trees.entry(replication_factor).or_insert_with(|| MerkleTree::new(bucket_count));
    tree.update(&change.key, change.old_hash, change.new_hash);
    // Drop empty trees, so that empty partitions use no memory.
    if tree.item_count() == 0 && tree.root() == MerkleHash::default() {
        trees.remove(&replication_factor);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kinfold_causality::expiry::ItemExpiry;
    use kinfold_causality::siblings::StateHash;
    use proptest::prelude::*;

    use super::*;

    const PARTITION: Partition = Partition(0);

    fn key(number: u8) -> ItemKey {
        ItemKey::new(TableId(u64::from(number % 3)), &[number], None)
    }

    fn replication_factor_of(table: TableId) -> ReplicationFactor {
        table.0 as ReplicationFactor
    }

    fn state_hash(value: u8) -> Option<StateHash> {
        (value > 0).then_some(StateHash([value; 16]))
    }

    #[derive(Clone, Debug)]
    enum TreeOperation {
        ChangeRow(u8, u8),
        ScanLeaves(usize),
    }

    fn operations() -> impl Strategy<Value = Vec<TreeOperation>> {
        let operation = prop_oneof![
            3 => (0u8..24, 0u8..4).prop_map(|(number, value)| TreeOperation::ChangeRow(number, value)),
            1 => (1usize..6).prop_map(TreeOperation::ScanLeaves),
        ];
        prop::collection::vec(operation, 0..120)
    }

    #[test]
    fn leaf_rate_limit_holds_at_any_store_latency() {
        // Each case is a store latency and a polling interval.
        for (latency_ms, tick_ms) in [(0, 10), (1, 1), (3, 3), (25, 10)] {
            let mut trees = MerkleTrees::default();
            trees.set_partition_count(1 << 20);
            let (mut now_ms, mut leaf_count) = (0, 0);
            while now_ms < 10_000 {
                if trees.next_scan_request(now_ms, 0).is_none() {
                    now_ms += tick_ms;
                    continue;
                }
                now_ms += latency_ms;
                let leaves: Vec<MerkleLeaf> = (0..LEAVES_PER_REQUEST)
                    .map(|number| MerkleLeaf {
                        key: key(number as u8),
                        hash: state_hash(1),
                        deleted_at_us: None,
                        expiry: ItemExpiry::default(),
                    })
                    .collect();
                trees.on_leaves(&leaves, true, replication_factor_of);
                leaf_count += leaves.len() as u64;
            }
            let max_leaf_count = 10 * LEAVES_PER_SECOND + 2 * MAX_LEAF_TOKENS as u64;
            assert!(leaf_count <= max_leaf_count, "{leaf_count} leaves at {latency_ms} ms each");
            assert!(2 * leaf_count > max_leaf_count, "only {leaf_count} leaves");
        }
    }

    proptest! {
        /// Any interleaving of row changes and scans yields Merkle trees that match the rows.
        #[test]
        fn trees_match_stored_rows(operations in operations()) {
            let mut trees = MerkleTrees::default();
            trees.set_partition_count(1);
            let mut rows: BTreeMap<ItemKey, u8> = BTreeMap::new();
            let mut now_ms = 0;
            let final_scans = [TreeOperation::ScanLeaves(100), TreeOperation::ScanLeaves(100)];
            for operation in operations.into_iter().chain(final_scans) {
                match operation {
                    TreeOperation::ChangeRow(number, value) => {
                        let before = rows.remove(&key(number)).unwrap_or(0);
                        if value > 0 {
                            rows.insert(key(number), value);
                        }
                        let change = LeafChange {
                            partition: PARTITION,
                            key: key(number),
                            old_hash: state_hash(before),
                            new_hash: state_hash(value),
                            replaced_corrupt_row: false,
                            log_entry: None,
                        };
                        trees.on_change(&change, replication_factor_of(key(number).table()));
                    }
                    TreeOperation::ScanLeaves(limit) => {
                        now_ms += 1000;
                        let Some((partition, after)) = trees.next_scan_request(now_ms, 0) else {
                            continue;
                        };
                        prop_assert_eq!(partition, PARTITION);
                        let remaining: Vec<MerkleLeaf> = rows
                            .iter()
                            .filter(|(key, _)| after.as_ref().is_none_or(|after| *key > after))
                            .map(|(key, value)| MerkleLeaf {
                                key: key.clone(),
                                hash: state_hash(*value),
                                deleted_at_us: None,
                                expiry: ItemExpiry::default(),
                            })
                            .collect();
                        let done = remaining.len() <= limit;
                        let batch = &remaining[..remaining.len().min(limit)];
                        let result = trees.on_leaves(batch, done, replication_factor_of);
                        prop_assert!(result.is_none_or(|result| !result.had_diverged));
                    }
                }
                if trees.is_built(PARTITION) {
                    for replication_factor in 0..3 {
                        let mut expected = MerkleTree::new(trees.width());
                        for (key, value) in &rows {
                            if replication_factor_of(key.table()) == replication_factor {
                                expected.update(key, None, state_hash(*value));
                            }
                        }
                        let root = Some((expected.root(), expected.item_count()));
                        prop_assert_eq!(trees.root(PARTITION, replication_factor), root);
                    }
                }
            }
            prop_assert!(trees.is_built(PARTITION));
        }
    }

    #[test]
    fn empty_tree_rejects_out_of_range_nodes() {
        let mut trees = MerkleTrees::default();
        trees.set_partition_count(1);
        trees.next_scan_request(0, 0);
        trees.on_leaves(&[], true, replication_factor_of);
        let last_node_index = merkle::FANOUT.pow(trees.depth() - 1) - 1;
        assert!(trees.children(PARTITION, 1, trees.depth() - 1, last_node_index).is_some());
        for (level, index) in [
            (0, 1),
            (trees.depth() - 1, last_node_index + 1),
            (trees.depth(), 0),
            (u32::MAX, 0),
            (0, u32::MAX),
        ] {
            assert_eq!(trees.children(PARTITION, 1, level, index), None);
        }
    }

    #[test]
    fn failed_scan_is_retried_after_delay() {
        let mut trees = MerkleTrees::default();
        trees.set_partition_count(2);
        assert_eq!(trees.next_scan_request(0, 1000), Some((Partition(0), None)));
        assert_eq!(trees.next_scan_request(0, 1000), None, "one at a time");
        trees.on_scan_failed();
        assert_eq!(trees.next_scan_request(0, 1000), None, "the retry is delayed");
        assert_eq!(trees.next_scan_request(100, 1000), Some((Partition(0), None)));
        trees.on_leaves(&[], true, replication_factor_of);
        assert_eq!(trees.next_scan_request(200, 1000), Some((Partition(1), None)));
        trees.on_leaves(&[], true, replication_factor_of);
        assert!(trees.all_built());
        assert_eq!(trees.next_scan_request(500, 1000), None, "the round is over");
        assert_eq!(trees.next_scan_request(1200, 1000), Some((Partition(0), None)));
    }

    #[test]
    fn scrub_detects_corrupt_row() {
        let mut trees = MerkleTrees::default();
        trees.set_partition_count(1);
        let leaf = |hash| MerkleLeaf {
            key: key(1),
            hash,
            deleted_at_us: None,
            expiry: ItemExpiry::default(),
        };
        trees.next_scan_request(0, 0);
        trees.on_leaves(&[leaf(state_hash(1))], true, replication_factor_of);
        trees.next_scan_request(1000, 0);
        let result = trees.on_leaves(&[leaf(None)], true, replication_factor_of);
        let expected =
            TreeBuildResult { partition: PARTITION, corrupt_rows: 1, had_diverged: true };
        assert_eq!(result, Some(expected));
        assert_eq!(trees.root(PARTITION, 1), Some((MerkleHash::default(), 0)));
    }
}
