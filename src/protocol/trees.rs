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

use super::changes::Reached;
use super::effect::{Leaf, LeafChange};
use super::exchange::LogReached;
use super::id::{ItemKey, Partition, TableId};
use super::merkle::{self, Sum, Tree};

/// The number of replicas (N) of a table, also called its class. Tables with the same N share
/// Merkle trees.
pub type Class = u8;

/// Placeholder replication factor for items of an unknown table. Such items have no primaries.
pub const NO_CLASS: Class = 0;

/// Maximum leaves computed per store request. A request blocks the writer of the partition's file
/// for about a millisecond.
pub const LEAVES_PER_REQUEST: usize = 256;
/// Rate limit on computing leaves. After startup, a million rows take about 90 seconds at 5% of one
/// core.
pub const LEAVES_PER_SECOND: u64 = 12_800;
/// Capacity of the token bucket for leaves: 100 ms worth, which limits the burst after an idle
/// period.
const MAX_ALLOWANCE: i64 = LEAVES_PER_SECOND as i64 / 10;

/// A Merkle tree build in progress for one partition.
struct Derivation {
    partition: Partition,
    /// The last key scanned. The partial trees cover all rows up to and including it.
    cursor: Option<ItemKey>,
    trees: BTreeMap<Class, Tree>,
    damaged: u64,
    /// Whether replication factors changed during the build, so that its result must be discarded.
    void: bool,
}

/// The result of building a partition's Merkle trees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Derived {
    pub partition: Partition,
    /// Number of unreadable rows.
    pub damaged: u64,
    /// Whether the previous trees differed from the stored rows.
    pub differed: bool,
}

/// The Merkle trees of one node.
#[derive(Default)]
pub struct Trees {
    width: u32,
    partitions: u32,
    /// The non-empty trees of each fully scanned partition, by replication factor.
    known: BTreeMap<Partition, BTreeMap<Class, Tree>>,
    deriving: Option<Derivation>,
    /// Whether a request for leaves is outstanding at the store.
    asked: bool,
    /// Partitions to scan ahead of the regular round.
    urgent: VecDeque<Partition>,
    /// The next partition to scan in the current round.
    next: u32,
    round_begun_ms: u64,
    /// Token bucket that rate-limits leaves. Goes negative when a reply has more leaves than there
    /// were tokens.
    allowance: i64,
    allowed_ms: u64,
    /// The change log position that the trees reflect; empty until the store reports it.
    /// `last_sequence` overrides it for partitions with later changes.
    reached: Reached,
    changed: BTreeMap<Partition, u64>,
}

impl Trees {
    /// Sets the ring's partition count. No trees are built until it is set.
    pub fn set_partitions(&mut self, partitions: u32) {
        if self.partitions == partitions {
            return;
        }
        *self = Trees {
            width: merkle::width(partitions),
            partitions,
            allowance: MAX_ALLOWANCE,
            reached: std::mem::take(&mut self.reached),
            changed: std::mem::take(&mut self.changed),
            ..Trees::default()
        };
    }

    /// Records the change log position reported by the store.
    pub fn set_reached(&mut self, reached: Reached) {
        self.reached = reached;
    }

    /// Returns the sequence number of the last change in each partition's trees, or `None` if the
    /// store has no change log. The trees include all earlier changes and no later ones.
    pub fn reached(&self, partitions: impl Iterator<Item = Partition>) -> Option<LogReached> {
        let sequences = partitions.map(|partition| {
            let changed = self.changed.get(&partition).copied();
            self.reached.of(partition).max(changed.unwrap_or_default())
        });
        (!self.reached.after.is_empty())
            .then(|| LogReached { log: self.reached.log, sequences: sequences.collect() })
    }

    /// Returns the number of buckets per tree.
    pub fn width(&self) -> u32 {
        self.width
    }

    /// Discards all trees so that they are rebuilt. Called when tables are created or dropped or
    /// change their replication factor, which can move items to another tree.
    pub fn forget_all(&mut self) {
        self.known.clear();
        self.urgent.clear();
        self.next = 0;
        if let Some(deriving) = &mut self.deriving {
            deriving.void = true;
        }
    }

    /// Returns whether any built or partially built tree has items with this replication factor.
    pub fn has_class(&self, class: Class) -> bool {
        let deriving = self.deriving.iter().map(|deriving| &deriving.trees);
        self.known.values().chain(deriving).any(|trees| trees.contains_key(&class))
    }

    /// Returns whether the partition's trees are built.
    pub fn is_known(&self, partition: Partition) -> bool {
        self.known.contains_key(&partition)
    }

    /// Returns the number of partitions whose trees are built.
    pub fn known(&self) -> usize {
        self.known.len()
    }

    /// Returns whether the trees of all partitions are built.
    pub fn all_known(&self) -> bool {
        self.partitions > 0 && self.known.len() == self.partitions as usize
    }

    /// Returns a tree's root hash and item count, or `None` if the partition's trees are not built.
    pub fn root(&self, partition: Partition, class: Class) -> Option<(Sum, u64)> {
        let trees = self.known.get(&partition)?;
        let tree = trees.get(&class);
        Some(tree.map_or((Sum::default(), 0), |tree| (tree.root(), tree.items())))
    }

    /// Returns the hashes of a tree node's children, with zero for empty subtrees. Returns `None`
    /// if the tree is not built or has no such node.
    pub fn children(
        &self,
        partition: Partition,
        class: Class,
        level: u32,
        index: u32,
    ) -> Option<Vec<Sum>> {
        match self.known.get(&partition)?.get(&class) {
            Some(tree) => tree.children(level, index),
            // An empty tree has the same shape as any other, so the node that the peer requested
            // must still be in range.
            None => {
                let is_node = level < self.depth() && index < merkle::FANOUT.pow(level);
                is_node.then(|| vec![Sum::default(); merkle::FANOUT as usize])
            }
        }
    }

    /// Returns the hashes of all buckets, or `None` if the partition's trees are not built.
    pub fn buckets(&self, partition: Partition, class: Class) -> Option<Vec<Sum>> {
        let tree = self.known.get(&partition)?.get(&class);
        Some(match tree {
            Some(tree) => tree.level(self.depth()).iter().copied().map(Sum).collect(),
            None => vec![Sum::default(); self.width as usize],
        })
    }

    /// Marks a partition as built and empty.
    #[cfg(test)]
    pub fn suppose_known(&mut self, partition: Partition) {
        self.known.insert(partition, BTreeMap::new());
    }

    /// Returns the tree depth, which is the level of the buckets.
    pub fn depth(&self) -> u32 {
        self.width.trailing_zeros() / 4
    }

    /// Returns the partition, replication factor and item count of each non-empty tree.
    pub fn present(&self) -> impl Iterator<Item = (Partition, Class, u64)> + '_ {
        self.known.iter().flat_map(|(partition, trees)| {
            trees
                .iter()
                .filter(|(_, tree)| tree.items() > 0)
                .map(|(class, tree)| (*partition, *class, tree.items()))
        })
    }

    /// Applies a row change to the built tree, and to a build in progress that has already passed
    /// the key.
    pub fn on_change(&mut self, change: &LeafChange, class: Class) {
        let width = self.width;
        if let Some(logged) = change.logged {
            self.changed.insert(change.partition, logged.sequence);
        }
        if let Some(deriving) = &mut self.deriving
            && deriving.partition == change.partition
            && deriving.cursor.as_ref().is_some_and(|cursor| change.key <= *cursor)
        {
            count(&mut deriving.trees, width, change, class);
        }
        if let Some(trees) = self.known.get_mut(&change.partition) {
            count(trees, width, change, class);
        }
        if change.mended {
            self.suspect(change.partition);
        }
    }

    /// Schedules an early scan of a partition that may have corrupt rows.
    pub fn suspect(&mut self, partition: Partition) {
        // Queue the partition even if it is being scanned: the scan may have passed the corrupt row
        // already.
        if partition.0 < self.partitions && !self.urgent.contains(&partition) {
            self.urgent.push_back(partition);
        }
    }

    /// Returns the partition to scan next and the key to resume after. Returns `None` if no scan is
    /// due, one is in flight or the rate limit is reached. All partitions are rescanned every
    /// `scrub_interval_ms`.
    pub fn next_request(
        &mut self,
        now_ms: u64,
        every_ms: u64,
    ) -> Option<(Partition, Option<ItemKey>)> {
        if self.partitions == 0 || self.asked {
            return None;
        }
        let passed_ms = now_ms.saturating_sub(self.allowed_ms);
        self.allowed_ms = now_ms;
        let earned = passed_ms.saturating_mul(LEAVES_PER_SECOND) / 1000;
        self.allowance = self
            .allowance
            .saturating_add(i64::try_from(earned).unwrap_or(i64::MAX))
            .min(MAX_ALLOWANCE);
        if self.allowance <= 0 {
            return None;
        }
        if self.deriving.as_ref().is_some_and(|deriving| deriving.void) {
            self.deriving = None;
        }
        if self.deriving.is_none() {
            let partition = self.choose(now_ms, every_ms)?;
            self.deriving = Some(Derivation {
                partition,
                cursor: None,
                trees: BTreeMap::new(),
                damaged: 0,
                void: false,
            });
        }
        self.asked = true;
        let deriving = self.deriving.as_ref()?;
        Some((deriving.partition, deriving.cursor.clone()))
    }

    fn choose(&mut self, now_ms: u64, every_ms: u64) -> Option<Partition> {
        if let Some(partition) = self.urgent.pop_front() {
            return Some(partition);
        }
        if self.next >= self.partitions {
            if now_ms < self.round_begun_ms.saturating_add(every_ms) {
                return None;
            }
            self.next = 0;
        }
        if self.next == 0 {
            self.round_begun_ms = now_ms;
        }
        self.next += 1;
        Some(Partition(self.next - 1))
    }

    /// Abandons the current build after a store error, and queues the partition for a retry.
    pub fn on_failed(&mut self) {
        self.asked = false;
        if let Some(deriving) = self.deriving.take() {
            self.suspect(deriving.partition);
        }
        // Drain the token bucket, so that a failing store is not retried in a busy loop.
        self.allowance = self.allowance.min(0);
    }

    /// Adds scanned leaves to the current build. Returns the result once the partition is complete,
    /// and `None` until then.
    pub fn on_leaves(
        &mut self,
        leaves: &[Leaf],
        done: bool,
        class_of: impl Fn(TableId) -> Class,
    ) -> Option<Derived> {
        self.asked = false;
        self.allowance -= leaves.len() as i64;
        let width = self.width;
        let deriving = self.deriving.as_mut()?;
        for leaf in leaves {
            match leaf.hash {
                Some(hash) => {
                    let class = class_of(leaf.key.table());
                    let tree = deriving.trees.entry(class).or_insert_with(|| Tree::new(width));
                    tree.change(&leaf.key, None, Some(hash));
                }
                None => deriving.damaged += 1,
            }
            deriving.cursor = Some(leaf.key.clone());
        }
        if !done || deriving.void {
            return None;
        }
        let Derivation { partition, trees, damaged, .. } = self.deriving.take()?;
        let before = self.known.insert(partition, trees);
        let differed = before.is_some_and(|before| {
            let now = &self.known[&partition];
            let roots = |trees: &BTreeMap<Class, Tree>| {
                trees
                    .iter()
                    .filter(|(_, tree)| tree.root() != Sum::default())
                    .map(|(class, tree)| (*class, tree.root()))
                    .collect::<Vec<_>>()
            };
            roots(&before) != roots(now)
        });
        Some(Derived { partition, damaged, differed })
    }
}

fn count(trees: &mut BTreeMap<Class, Tree>, width: u32, change: &LeafChange, class: Class) {
    let tree = trees.entry(class).or_insert_with(|| Tree::new(width));
    tree.change(&change.key, change.before, change.after);
    // Drop empty trees, so that empty partitions use no memory.
    if tree.items() == 0 && tree.root() == Sum::default() {
        trees.remove(&class);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::expiry::Ends;
    use crate::siblings::StateHash;

    const PARTITION: Partition = Partition(0);

    fn key(number: u8) -> ItemKey {
        ItemKey::new(TableId(u64::from(number % 3)), &[number], None)
    }

    fn class_of(table: TableId) -> Class {
        table.0 as Class
    }

    fn state(to: u8) -> Option<StateHash> {
        (to > 0).then_some(StateHash([to; 16]))
    }

    #[derive(Clone, Debug)]
    enum Act {
        Change(u8, u8),
        Derive(usize),
    }

    fn acts() -> impl Strategy<Value = Vec<Act>> {
        let act = prop_oneof![
            3 => (0u8..24, 0u8..4).prop_map(|(number, to)| Act::Change(number, to)),
            1 => (1usize..6).prop_map(Act::Derive),
        ];
        prop::collection::vec(act, 0..120)
    }

    #[test]
    fn leaves_keep_to_their_pace_however_slowly_they_come() {
        // Each case is a store latency and a polling interval.
        for (answer_ms, tick_ms) in [(0, 10), (1, 1), (3, 3), (25, 10)] {
            let mut trees = Trees::default();
            trees.set_partitions(1 << 20);
            let (mut now_ms, mut given) = (0, 0);
            while now_ms < 10_000 {
                if trees.next_request(now_ms, 0).is_none() {
                    now_ms += tick_ms;
                    continue;
                }
                now_ms += answer_ms;
                let leaves: Vec<Leaf> = (0..LEAVES_PER_REQUEST)
                    .map(|number| Leaf {
                        key: key(number as u8),
                        hash: state(1),
                        deleted_us: None,
                        ends: Ends::default(),
                    })
                    .collect();
                trees.on_leaves(&leaves, true, class_of);
                given += leaves.len() as u64;
            }
            let allowed = 10 * LEAVES_PER_SECOND + 2 * MAX_ALLOWANCE as u64;
            assert!(given <= allowed, "{given} leaves at {answer_ms} ms each");
            assert!(2 * given > allowed, "only {given} leaves");
        }
    }

    proptest! {
        /// Any interleaving of row changes and scans yields Merkle trees that match the rows.
        #[test]
        fn what_is_known_is_what_is_stored(acts in acts()) {
            let mut trees = Trees::default();
            trees.set_partitions(1);
            let mut rows: BTreeMap<ItemKey, u8> = BTreeMap::new();
            let mut now_ms = 0;
            let ends = [Act::Derive(100), Act::Derive(100)];
            for act in acts.into_iter().chain(ends) {
                match act {
                    Act::Change(number, to) => {
                        let before = rows.remove(&key(number)).unwrap_or(0);
                        if to > 0 {
                            rows.insert(key(number), to);
                        }
                        let change = LeafChange {
                            partition: PARTITION,
                            key: key(number),
                            before: state(before),
                            after: state(to),
                            mended: false,
                            logged: None,
                        };
                        trees.on_change(&change, class_of(key(number).table()));
                    }
                    Act::Derive(limit) => {
                        now_ms += 1000;
                        let Some((partition, after)) = trees.next_request(now_ms, 0) else {
                            continue;
                        };
                        prop_assert_eq!(partition, PARTITION);
                        let rest: Vec<Leaf> = rows
                            .iter()
                            .filter(|(key, _)| after.as_ref().is_none_or(|after| *key > after))
                            .map(|(key, to)| Leaf {
                                key: key.clone(),
                                hash: state(*to),
                                deleted_us: None,
                                ends: Ends::default(),
                            })
                            .collect();
                        let done = rest.len() <= limit;
                        let given = &rest[..rest.len().min(limit)];
                        let found = trees.on_leaves(given, done, class_of);
                        prop_assert!(found.is_none_or(|found| !found.differed));
                    }
                }
                if trees.is_known(PARTITION) {
                    for class in 0..3 {
                        let mut expected = Tree::new(trees.width());
                        for (key, to) in &rows {
                            if class_of(key.table()) == class {
                                expected.change(key, None, state(*to));
                            }
                        }
                        let root = Some((expected.root(), expected.items()));
                        prop_assert_eq!(trees.root(PARTITION, class), root);
                    }
                }
            }
            prop_assert!(trees.is_known(PARTITION));
        }
    }

    #[test]
    fn nodes_that_no_tree_has_are_refused_also_where_there_are_no_items() {
        let mut trees = Trees::default();
        trees.set_partitions(1);
        trees.next_request(0, 0);
        trees.on_leaves(&[], true, class_of);
        let last = merkle::FANOUT.pow(trees.depth() - 1) - 1;
        assert!(trees.children(PARTITION, 1, trees.depth() - 1, last).is_some());
        for (level, index) in [
            (0, 1),
            (trees.depth() - 1, last + 1),
            (trees.depth(), 0),
            (u32::MAX, 0),
            (0, u32::MAX),
        ] {
            assert_eq!(trees.children(PARTITION, 1, level, index), None);
        }
    }

    #[test]
    fn a_store_that_fails_is_asked_again_later() {
        let mut trees = Trees::default();
        trees.set_partitions(2);
        assert_eq!(trees.next_request(0, 1000), Some((Partition(0), None)));
        assert_eq!(trees.next_request(0, 1000), None, "one at a time");
        trees.on_failed();
        assert_eq!(trees.next_request(0, 1000), None, "not at once");
        assert_eq!(trees.next_request(100, 1000), Some((Partition(0), None)));
        trees.on_leaves(&[], true, class_of);
        assert_eq!(trees.next_request(200, 1000), Some((Partition(1), None)));
        trees.on_leaves(&[], true, class_of);
        assert!(trees.all_known());
        assert_eq!(trees.next_request(500, 1000), None, "the round is over");
        assert_eq!(trees.next_request(1200, 1000), Some((Partition(0), None)));
    }

    #[test]
    fn rot_shows_when_the_rows_are_looked_at() {
        let mut trees = Trees::default();
        trees.set_partitions(1);
        let leaf = |hash| Leaf { key: key(1), hash, deleted_us: None, ends: Ends::default() };
        trees.next_request(0, 0);
        trees.on_leaves(&[leaf(state(1))], true, class_of);
        trees.next_request(1000, 0);
        let found = trees.on_leaves(&[leaf(None)], true, class_of);
        let expected = Derived { partition: PARTITION, damaged: 1, differed: true };
        assert_eq!(found, Some(expected));
        assert_eq!(trees.root(PARTITION, 1), Some((Sum::default(), 0)));
    }
}
