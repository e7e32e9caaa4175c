//! Checks Merkle trees against a full scan of the rows.
//!
//! Convergence checks cannot see a stale tree: if it happens to match its peer's, anti-entropy has
//! nothing to do, and read repair may hide the missing data.

use std::collections::BTreeMap;

use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::merkle::{
    MAX_WIDTH, MerkleHash, MerkleTree, bucket_of, key_hash, leaf_hash,
};
use kinfold_protocol::effect::{StoreReply, StoreRequest, StoreResult, TreePage};
use kinfold_protocol::machine::Machine;
use kinfold_store::memory::MemoryStore;

use crate::Simulation;
use crate::coverage::Check;
use crate::disk::execute_sync;
use crate::storage::StoredRow;

/// The hashes of the non-empty buckets, by partition, table and bucket.
type BucketHashes = BTreeMap<(Partition, TableId, u32), u128>;

/// Computes the buckets from the store's intact rows.
fn scan_buckets(rows: Vec<StoredRow>) -> BucketHashes {
    let mut buckets = BucketHashes::new();
    for (partition, key, row) in rows {
        let hash = buckets.entry((partition, key.table(), bucket_of(&key, MAX_WIDTH))).or_default();
        *hash = hash.wrapping_add(leaf_hash(key_hash(&key), row.set.hash()));
    }
    buckets
}

/// Loads the buckets from the store's leaf index, as a starting node does.
fn load_buckets(
    execute: &dyn Fn(StoreRequest) -> StoreResult,
    partition_count: u32,
) -> StoreResult<BucketHashes> {
    let mut buckets = BucketHashes::new();
    for partition in (0..partition_count).map(Partition) {
        let mut from = TableId(0);
        loop {
            match execute(StoreRequest::LoadTree { partition, from, max_rows: 64 }) {
                Ok(StoreReply::Tree(TreePage::Recovering { .. })) => {}
                Ok(StoreReply::Tree(TreePage::Loaded { tree: None, .. })) => break,
                Ok(StoreReply::Tree(TreePage::Loaded { tree: Some(tree), .. })) => {
                    let hashes = tree.buckets.iter();
                    buckets.extend(
                        hashes.map(|(bucket, hash)| ((partition, tree.table, *bucket), hash.0)),
                    );
                    from = TableId(tree.table.0 + 1);
                }
                Err(error) => return Err(error),
                other => panic!("loading a tree gave {other:?}"),
            }
        }
    }
    Ok(buckets)
}

/// Returns whether the trees that a store recovers equal its `rows`. `execute` accesses the store.
pub fn trees_match_rows(
    rows: Vec<StoredRow>,
    partition_count: u32,
    execute: &dyn Fn(StoreRequest) -> StoreResult,
) -> StoreResult<bool> {
    Ok(load_buckets(execute, partition_count)? == scan_buckets(rows))
}

impl Simulation {
    /// Discards the in-memory state of a starting node's store, and reports a violation unless the
    /// trees that it can recover equal a full scan.
    pub(super) fn restart_store(&mut self, node: usize) {
        let store = self.nodes[node].disk.memory();
        store.restore(store.snapshot());
        // Use a copy, so that the node itself still has to recover.
        let copy = MemoryStore::new(0);
        copy.restore(store.snapshot());
        let rows = copy.rows();
        if !rows.is_empty() {
            self.coverage.record(Check::RecoveredTrees);
        }
        let partition_count = self.nodes[node].identity.partitions;
        if trees_match_rows(rows, partition_count, &|request| execute_sync(&copy, request))
            != Ok(true)
        {
            self.report_violation(2, None, || {
                format!("the Merkle trees that n{node} recovers differ from its rows")
            });
        }
    }
}

/// Returns a partition whose trees in the state machine differ from the store's rows, if any. That is
/// normal only while store replies are in flight, or until the scrub finds a damaged row.
pub(super) fn find_stale_tree(machine: &Machine, rows: Vec<StoredRow>) -> Option<Partition> {
    let mut scanned: BTreeMap<Partition, MerkleTree> = BTreeMap::new();
    for (partition, key, row) in rows {
        let tree = scanned.entry(partition).or_insert_with(|| MerkleTree::new(1));
        tree.update(&key, None, Some(row.set.hash()));
    }
    let trees = machine.trees();
    trees.partitions().find(|partition| {
        let roots = (0..=u8::MAX).filter_map(|factor| trees.root(*partition, factor));
        let total_hash = MerkleHash(roots.map(|(hash, _)| hash.0).fold(0, u128::wrapping_add));
        total_hash != scanned.get(partition).map(MerkleTree::root).unwrap_or_default()
    })
}
