//! Tracks the trees that this node copies from a peer, because it lacks most of their rows.
//!
//! Unless a [file pull](super::file_pulls) copies a tree, a session does so in key order. Such a pull
//! outlives its session. Its cursor is a key, so any other replica can continue it.
//!
//! Guarantees: a cursor affects only speed. Every pull is followed by a comparison of Merkle trees,
//! which finds any row that it has skipped.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::limits::Limit;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterView;
use crate::io::Io;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{MerkleTrees, ReplicationFactor};

/// A tree is pulled if the peer's item count exceeds the local count by more than this factor.
const PULL_RATIO: u64 = 2;
/// Below this many items, descending the Merkle tree costs no more than a pull.
const MIN_PULL_ITEMS: usize = 64;
/// Maximum number of cursors that survive a restart. Far more than can advance at once, and at most
/// 800 kB with the longest keys.
const MAX_SAVED_PULLS: usize = 256;
/// Maximum number of pulls at once. Each reads one row at a time from its source's disk, so it takes
/// many of them to keep the local writer busy.
const MAX_PULLS: usize = 16;
/// The transfer rate that justifies another pull. With more, a low limit would be kept in long bursts.
const BYTES_PER_SECOND_PER_PULL: u64 = 4 << 20;

/// Identifies one of a node's Merkle trees.
pub(crate) type TreeId = (Partition, ReplicationFactor);

/// A pull that has not finished.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pull {
    /// The highest item count that a peer has reported.
    peer_item_count: u64,
    /// The key up to which the rows are stored.
    stored_through: Option<ItemKey>,
}

/// This node's unfinished pulls.
#[derive(Default)]
pub(crate) struct Pulls {
    unfinished: BTreeMap<TreeId, Pull>,
    /// The rows and bytes that pulls have received since startup.
    received_rows: u64,
    received_bytes: u64,
}

fn local_item_count(trees: &MerkleTrees, (partition, replication_factor): TreeId) -> u64 {
    trees.root(partition, replication_factor).map_or(0, |(_, item_count)| item_count)
}

/// Returns how many pulls of one kind may run at once.
pub(super) fn max_running_pulls(io: &Io<'_>) -> usize {
    let count = io.budget.received.bytes_per_second() / BYTES_PER_SECOND_PER_PULL;
    count.clamp(1, MAX_PULLS as u64) as usize
}

impl Pulls {
    /// Returns whether the tree has a pull that has not finished.
    pub fn is_unfinished(&self, tree: TreeId) -> bool {
        self.unfinished.contains_key(&tree)
    }

    /// Returns whether a pull in key order has stored a part of the tree.
    pub fn has_cursor(&self, tree: TreeId) -> bool {
        self.unfinished.get(&tree).is_some_and(|pull| pull.stored_through.is_some())
    }

    /// Ends a pull after a pass over a peer's file, unless that peer lacked most of the rows.
    pub fn finish_if_mostly_copied(&mut self, trees: &MerkleTrees, tree: TreeId) {
        let expected_count = self.unfinished.get(&tree).map_or(0, |pull| pull.peer_item_count);
        if local_item_count(trees, tree) >= expected_count / PULL_RATIO {
            self.remove(tree);
        }
    }

    /// Returns whether a session should start by pulling from a peer that has this many items.
    pub fn is_needed(&self, trees: &MerkleTrees, tree: TreeId, peer_item_count: u64) -> bool {
        let ratio = if self.is_unfinished(tree) { 1 } else { PULL_RATIO };
        peer_item_count > Limit::TransferRows.or(MIN_PULL_ITEMS) as u64
            && local_item_count(trees, tree) < peer_item_count / ratio
    }

    /// Records that a pull is needed. Returns the key after which it starts.
    pub fn add(&mut self, tree: TreeId, peer_item_count: u64) -> Option<ItemKey> {
        let pull = self.unfinished.entry(tree).or_default();
        pull.peer_item_count = pull.peer_item_count.max(peer_item_count);
        pull.stored_through.clone().filter(|_| !is_planted(PlantedBug::PullStartsOver))
    }

    /// Counts a page of rows that a pull has received.
    pub fn count_page(&mut self, rows: usize, bytes: u64) {
        self.received_rows += rows as u64;
        self.received_bytes += bytes;
    }

    /// Records that the tree's rows up to `key` are stored.
    pub fn advance(&mut self, tree: TreeId, key: Option<&ItemKey>) {
        if let Some(pull) = self.unfinished.get_mut(&tree) {
            pull.stored_through = key.cloned();
        }
    }

    /// Forgets a pull that has finished or is no longer needed.
    pub fn remove(&mut self, tree: TreeId) {
        self.unfinished.remove(&tree);
    }

    /// Forgets the pulls of trees that this node no longer holds.
    pub fn remove_obsolete(&mut self, cluster: &ClusterView) {
        self.unfinished.retain(|(partition, replication_factor), _| {
            cluster.replication_factors().contains(replication_factor)
                && !cluster.is_misplaced(*partition, *replication_factor)
        });
    }

    /// Estimates the bytes that remain, from the average row so far. Returns `None` if no pull is
    /// unfinished.
    pub fn remaining_bytes(&self, trees: &MerkleTrees) -> Option<u64> {
        let row_bytes = self.received_bytes / self.received_rows.max(1);
        let missing_counts = self.unfinished.iter().map(|(tree, pull)| {
            pull.peer_item_count.saturating_sub(local_item_count(trees, *tree))
        });
        Some(missing_counts.reduce(u64::saturating_add)?.saturating_mul(row_bytes))
    }

    /// Returns the pulls that have a cursor, for [`Pulls::restore`] after a restart.
    pub fn to_saved(&self) -> Vec<(TreeId, Pull)> {
        let started = self.unfinished.iter().filter(|(_, pull)| pull.stored_through.is_some());
        started.take(MAX_SAVED_PULLS).map(|(tree, pull)| (*tree, pull.clone())).collect()
    }

    /// Adds the pulls that a restart has interrupted.
    pub fn restore(&mut self, saved: Vec<(TreeId, Pull)>) {
        self.unfinished.extend(saved);
    }
}
