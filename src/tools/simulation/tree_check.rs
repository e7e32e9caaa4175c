//! Checks Merkle trees against a full scan of the rows.
//!
//! Convergence checks cannot see a stale tree: if it happens to match its peer's, anti-entropy has
//! nothing to do, and read repair may hide the missing data.

use std::collections::BTreeMap;

use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::merkle::{
    MAX_WIDTH, MerkleHash, MerkleTree, bucket_of, key_hash, leaf_hash,
};
use kinfold_protocol::effect::{StoreReply, StoreRequest, TreePage};
use kinfold_protocol::machine::Machine;
use kinfold_store::memory::MemoryStore;

use crate::Simulation;
use crate::coverage::Check;
use crate::disk::execute_sync;

/// The hashes of the non-empty buckets, by partition, table and bucket.
type BucketHashes = BTreeMap<(Partition, TableId, u32), u128>;

/// Computes the buckets from the store's intact rows.
fn scan_buckets(store: &MemoryStore) -> BucketHashes {
    let mut buckets = BucketHashes::new();
    for (partition, key, row) in store.rows() {
        let hash = buckets.entry((partition, key.table(), bucket_of(&key, MAX_WIDTH))).or_default();
        *hash = hash.wrapping_add(leaf_hash(key_hash(&key), row.set.hash()));
    }
    buckets
}

/// Loads the buckets from the store's leaf index, as a starting node does.
fn load_buckets(store: &MemoryStore, partition_count: u32) -> BucketHashes {
    let mut buckets = BucketHashes::new();
    for partition in (0..partition_count).map(Partition) {
        let mut from = TableId(0);
        loop {
            match execute_sync(store, StoreRequest::LoadTree { partition, from, max_rows: 64 }) {
                Ok(StoreReply::Tree(TreePage::Recovering { .. })) => {}
                Ok(StoreReply::Tree(TreePage::Loaded { tree: None, .. })) => break,
                Ok(StoreReply::Tree(TreePage::Loaded { tree: Some(tree), .. })) => {
                    let hashes = tree.buckets.iter();
                    buckets.extend(
                        hashes.map(|(bucket, hash)| ((partition, tree.table, *bucket), hash.0)),
                    );
                    from = TableId(tree.table.0 + 1);
                }
                other => panic!("loading a tree gave {other:?}"),
            }
        }
    }
    buckets
}

impl Simulation {
    /// Discards the in-memory state of a starting node's store, and reports a violation unless the
    /// trees that it can recover equal a full scan.
    pub(super) fn restart_store(&mut self, node: usize) {
        let store = &self.nodes[node].disk.store;
        store.restore(store.snapshot());
        // Use a copy, so that the node itself still has to recover.
        let copy = MemoryStore::new(0);
        copy.restore(store.snapshot());
        let scanned = scan_buckets(&copy);
        let loaded = load_buckets(&copy, self.nodes[node].identity.partitions);
        if !scanned.is_empty() {
            self.coverage.record(Check::RecoveredTrees);
        }
        if loaded != scanned {
            self.report_violation(2, None, || {
                format!("the Merkle trees that n{node} recovers differ from its rows")
            });
        }
    }
}

/// Returns a partition whose trees in the state machine differ from the store's rows, if any. That is
/// normal only while store replies are in flight, or until the scrub finds a damaged row.
pub(super) fn find_stale_tree(machine: &Machine, store: &MemoryStore) -> Option<Partition> {
    let mut scanned: BTreeMap<Partition, MerkleTree> = BTreeMap::new();
    for (partition, key, row) in store.rows() {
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
