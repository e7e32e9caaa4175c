//! Builds a node's trees: from its rows, a few at a time, and with every change.
//!
//! Promises: trees follow the rows as [`trees`](super::super::trees) says; a damaged row is
//! reported once its whole partition was checked.

use std::collections::BTreeSet;

use super::super::changes::Reached;
use super::super::effect::{LeafChange, StoreReply, StoreRequest, Stored};
use super::super::id::{ItemKey, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::trees::{LEAVES_PER_REQUEST, Trees};
use super::budget::{Chore, Took};

/// After how many exchange intervals the node derives all trees from the rows again. With an
/// interval of a minute and a million rows, that takes some seconds of one core in ten minutes.
const INTERVALS_PER_DERIVATION: u64 = 10;

/// How many leaves are derived at once while the node serves clients: this holds up the writer of
/// the partition's file for a fraction of a millisecond.
const POLITE_LEAVES: usize = 64;

/// A node's trees, and the derivation that is under way.
#[derive(Default)]
pub(crate) struct TreeBuilder {
    trees: Trees,
    /// Rows that the present derivation found damaged.
    damaged: BTreeSet<ItemKey>,
    /// When the store was last asked for leaves.
    begun_ms: u64,
}

impl TreeBuilder {
    /// The present trees.
    pub fn trees(&self) -> &Trees {
        &self.trees
    }

    /// The classes of items may have changed: every tree is built again.
    pub fn forget_all(&mut self) {
        self.trees.forget_all();
    }

    /// The store has answered how far its log of changes has come.
    pub fn set_reached(&mut self, reached: Reached) {
        self.trees.set_reached(reached);
    }

    /// A row of this node changed.
    pub fn on_change(&mut self, io: &mut Io<'_>, change: &LeafChange) {
        let class = io.cluster.class_of(change.key.table());
        self.trees.on_change(change, class);
    }

    /// Rows of this partition may be damaged: the whole partition is checked soon.
    pub fn suspect(&mut self, partition: Partition) {
        self.trees.suspect(partition);
    }

    /// Time passed.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if let Some(ring) = io.cluster.ring() {
            self.trees.set_partitions(ring.layout().partitions());
        }
        self.derive(io);
    }

    /// Asks the store for the next leaves, if it is time.
    fn derive(&mut self, io: &mut Io<'_>) {
        let upkeep = io.upkeep;
        let every_ms = upkeep
            .exchange_interval_ms
            .saturating_mul(INTERVALS_PER_DERIVATION)
            .min(upkeep.reap_after_ms.max(upkeep.exchange_interval_ms));
        let now_ms = io.now.monotonic_ms;
        if !io.budget.may_begin(Chore::TreeBuilder, now_ms) {
            return;
        }
        if let Some((partition, after)) = self.trees.next_request(now_ms, every_ms) {
            io.budget.begin(Chore::TreeBuilder, now_ms);
            let request = StoreRequest::Derive {
                partition,
                after,
                limit: io.budget.step_size(LEAVES_PER_REQUEST, POLITE_LEAVES),
            };
            self.begun_ms = now_ms;
            io.store(Job::Derive(partition), request);
        }
    }

    /// The store has the leaves.
    pub fn on_leaves(&mut self, io: &mut Io<'_>, reply: Stored) {
        let took = Took { begun_ms: self.begun_ms, now_ms: io.now.monotonic_ms };
        let (leaves, done) = match reply {
            Ok(StoreReply::Leaves { leaves, done }) => (leaves, done),
            Ok(other) => unreachable!("leaves were asked for, not {other:?}"),
            Err(_) => {
                io.budget.on_done(Chore::TreeBuilder, 0, 0, took);
                self.damaged.clear();
                return self.trees.on_failed();
            }
        };
        io.budget.on_done(Chore::TreeBuilder, leaves.len(), 0, took);
        let damaged = leaves.iter().filter(|leaf| leaf.hash.is_none());
        self.damaged.extend(damaged.map(|leaf| leaf.key.clone()));
        let cluster = io.cluster;
        let class_of = |table| cluster.class_of(table);
        if let Some(found) = self.trees.on_leaves(&leaves, done, class_of) {
            io.counters.partitions_derived += 1;
            io.counters.trees_corrected += u64::from(found.differed);
            let damaged = std::mem::take(&mut self.damaged).into_iter().collect();
            io.errand(Errand::Damaged(found.partition, damaged));
        }
        self.derive(io);
    }
}
