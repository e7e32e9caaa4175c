//! Per-partition Merkle trees (Dynamo, section 4.7), updated incrementally on every write.
//!
//! A tree has a fixed number of buckets, its width, and items are assigned to buckets by key hash.
//! A bucket's hash is the sum of its items' leaf hashes, and an inner node's hash is the sum of its
//! 16 children, modulo 2^128. Addition is commutative, so changing an item updates one node per
//! level. This is the incremental hash of Bellare and Micciancio (1997), used here to detect
//! accidental divergence, not tampering.
//!
//! Guarantees: trees with the same width and leaves are equal, regardless of update order. Reading
//! the root is O(1), and no operation reads the items.
//!
//! All partitions together have up to 2^20 buckets. A node's trees therefore take at most about 17
//! MiB per replication factor in use, and with a million items a bucket holds about one.

use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

use crate::id::ItemKey;
use crate::limits::Limit;
use crate::siblings::StateHash;

/// Number of children of an inner tree node.
pub const FANOUT: u32 = 16;
/// Maximum number of buckets per tree: 16³.
pub const MAX_WIDTH: u32 = 4096;
/// Minimum number of buckets per tree. With 65,536 partitions and a million items, a bucket still
/// holds about one item.
pub const MIN_WIDTH: u32 = 16;
/// Budget for the number of buckets across all partitions.
const MAX_TOTAL_BUCKETS: u32 = 1 << 20;

/// The hash of a Merkle tree node: the wrapping sum of the leaf hashes below it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct MerkleHash(pub u128);

// Serialize as 16 fixed bytes: hashes are uniformly distributed, so varints would be longer.
impl Serialize for MerkleHash {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.to_be_bytes().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for MerkleHash {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <[u8; 16]>::deserialize(deserializer).map(|bytes| MerkleHash(u128::from_be_bytes(bytes)))
    }
}

/// Returns the number of buckets per tree for a ring of this many partitions. Always a power of
/// [`FANOUT`].
pub fn buckets_per_tree(partitions: u32) -> u32 {
    let mut width = Limit::TreeWidth.or(MAX_WIDTH as usize) as u32;
    while width > MIN_WIDTH && width.saturating_mul(partitions) > MAX_TOTAL_BUCKETS {
        width /= FANOUT;
    }
    width
}

fn digest(parts: &[&[u8]]) -> u128 {
    let mut hash = Md5::new();
    for part in parts {
        hash.update(part);
    }
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash.finalize());
    u128::from_be_bytes(bytes)
}

/// Returns the hash of an item key, which determines its bucket at every width.
pub fn key_hash(key: &ItemKey) -> u128 {
    digest(&[key.as_bytes()])
}

/// Returns the index of the item key's leaf bucket in a Merkle tree with `width` buckets.
pub fn bucket_of(key: &ItemKey, width: u32) -> u32 {
    (key_hash(key) % u128::from(width)) as u32
}

/// Computes an item's Merkle leaf hash from the hash of the item key and the hash of the item's
/// state.
pub fn leaf_hash(key_hash: u128, state_hash: StateHash) -> u128 {
    digest(&[&key_hash.to_be_bytes(), &state_hash.0])
}

/// The Merkle tree of one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MerkleTree {
    /// Node hashes in level order, root first. They share one allocation because an update touches
    /// every level and cache misses dominate its cost.
    hashes: Box<[u128]>,
    /// Number of levels below the root.
    depth: u32,
    item_count: u64,
}

/// Returns the index of a level's first node in the level-order array.
fn level_offset(level: u32) -> usize {
    (FANOUT.pow(level) - 1) as usize / (FANOUT - 1) as usize
}

impl MerkleTree {
    /// Creates an empty tree with `width` buckets.
    pub fn new(width: u32) -> Self {
        debug_assert!(
            width.is_power_of_two() && width.trailing_zeros().is_multiple_of(4) && width > 0
        );
        let depth = width.trailing_zeros() / 4;
        MerkleTree { hashes: vec![0; level_offset(depth + 1)].into(), depth, item_count: 0 }
    }

    /// Returns the number of buckets.
    pub fn width(&self) -> u32 {
        FANOUT.pow(self.depth)
    }

    /// Returns the number of items in the tree.
    pub fn item_count(&self) -> u64 {
        self.item_count
    }

    /// Returns the root hash.
    pub fn root(&self) -> MerkleHash {
        MerkleHash(self.hashes[0])
    }

    /// Returns the tree level that holds the leaf buckets. The root is level 0.
    pub fn depth(&self) -> u32 {
        self.depth
    }

    /// Returns the hashes of one level, from left to right.
    pub fn level(&self, level: u32) -> &[u128] {
        &self.hashes[level_offset(level)..level_offset(level + 1)]
    }

    /// Returns the hashes of a node's children, or `None` if the node is a bucket or out of range.
    pub fn children(&self, level: u32, index: u32) -> Option<Vec<MerkleHash>> {
        if level >= self.depth {
            return None;
        }
        let child_level = self.level(level + 1);
        let first_child_index = index.checked_mul(FANOUT)? as usize;
        let children = child_level.get(first_child_index..first_child_index + FANOUT as usize)?;
        Some(children.iter().copied().map(MerkleHash).collect())
    }

    /// Updates the tree after an item's state hash changed. `None` means that the item is absent.
    pub fn update(
        &mut self,
        key: &ItemKey,
        old_hash: Option<StateHash>,
        new_hash: Option<StateHash>,
    ) {
        let key = key_hash(key);
        let leaf_hash_or_zero =
            |state: Option<StateHash>| state.map_or(0, |state| leaf_hash(key, state));
        let hash_delta = leaf_hash_or_zero(new_hash).wrapping_sub(leaf_hash_or_zero(old_hash));
        self.add_to_bucket(key as u32, hash_delta);
        // Decrement with saturation: a corrupt row may never have been counted, so the count can be
        // wrong until the tree is loaded again.
        self.item_count = match (old_hash, new_hash) {
            (None, Some(_)) => self.item_count + 1,
            (Some(_), None) => self.item_count.saturating_sub(1),
            _ => self.item_count,
        };
    }

    /// Adds the items of a tree that is at least as wide, given its non-empty buckets.
    pub fn add_items(&mut self, buckets: &[(u32, MerkleHash)], item_count: u64) {
        buckets.iter().for_each(|(bucket, hash)| self.add_to_bucket(*bucket, hash.0));
        self.item_count += item_count;
    }

    /// Reverses [`MerkleTree::add_items`].
    pub fn remove_items(&mut self, buckets: &[(u32, MerkleHash)], item_count: u64) {
        buckets
            .iter()
            .for_each(|(bucket, hash)| self.add_to_bucket(*bucket, hash.0.wrapping_neg()));
        self.item_count = self.item_count.saturating_sub(item_count);
    }

    /// Adds to a bucket and its ancestors. `bucket` may be a key hash, or a bucket of a wider tree.
    fn add_to_bucket(&mut self, bucket: u32, hash_delta: u128) {
        let mut index = (bucket % self.width()) as usize;
        for level in (0..=self.depth).rev() {
            let node_hash = &mut self.hashes[level_offset(level) + index];
            *node_hash = node_hash.wrapping_add(hash_delta);
            index /= FANOUT as usize;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::id::TableId;

    fn key(number: u16) -> ItemKey {
        ItemKey::new(TableId(1), &number.to_be_bytes(), None)
    }

    fn state(number: u8) -> Option<StateHash> {
        (number > 0).then_some(StateHash([number; 16]))
    }

    #[test]
    fn width_shrinks_as_partition_count_grows() {
        assert_eq!(buckets_per_tree(1), 4096);
        assert_eq!(buckets_per_tree(256), 4096);
        assert_eq!(buckets_per_tree(512), 256);
        assert_eq!(buckets_per_tree(4096), 256);
        assert_eq!(buckets_per_tree(65_536), 16);
        assert_eq!(MerkleTree::new(4096).depth(), 3);
    }

    #[test]
    fn update_changes_one_path_from_root_to_bucket() {
        let mut tree = MerkleTree::new(256);
        let empty_tree = tree.clone();
        tree.update(&key(7), None, state(1));
        let bucket = bucket_of(&key(7), 256);
        assert_eq!(tree.item_count(), 1);
        for level in 0..=2 {
            let differing_indexes: Vec<usize> = (0..tree.level(level).len())
                .filter(|&index| tree.level(level)[index] != empty_tree.level(level)[index])
                .collect();
            assert_eq!(differing_indexes, [(bucket / FANOUT.pow(2 - level)) as usize]);
        }
        tree.update(&key(7), state(1), None);
        assert_eq!(tree, empty_tree);
    }

    proptest! {
        #[test]
        fn tree_is_independent_of_update_history(
            changes in prop::collection::vec((0u16..40, 0u8..5), 0..200),
        ) {
            let mut tree = MerkleTree::new(16);
            let mut items = BTreeMap::new();
            for (number, to) in changes {
                let from = items.insert(number, to).unwrap_or(0);
                tree.update(&key(number), state(from), state(to));
            }
            let mut rebuilt = MerkleTree::new(16);
            for (number, to) in items.iter().rev() {
                rebuilt.update(&key(*number), None, state(*to));
            }
            prop_assert_eq!(&tree, &rebuilt);
            prop_assert_eq!(tree.item_count(), items.values().filter(|to| **to > 0).count() as u64);
            let children = tree.children(0, 0).expect("a root");
            let sum = children.iter().fold(0u128, |sum, child| sum.wrapping_add(child.0));
            prop_assert_eq!(MerkleHash(sum), tree.root());
        }
    }
}
