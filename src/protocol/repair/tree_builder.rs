//! Maintains a node's Merkle trees by scanning its rows in batches and by applying each row change.
//!
//! Guarantees: the trees track the rows as [`trees`](super::super::trees) describes. Corrupt rows
//! are reported once their entire partition has been scanned.

use std::collections::BTreeSet;

use super::super::changes::Reached;
use super::super::effect::{LeafChange, StoreReply, StoreRequest, Stored};
use super::super::id::{ItemKey, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::trees::{LEAVES_PER_REQUEST, Trees};
use super::budget::{Chore, Took};

/// Number of anti-entropy intervals between full rescans of the rows. With a one-minute interval
/// and a million rows, this costs a few CPU seconds every ten minutes.
const INTERVALS_PER_DERIVATION: u64 = 10;

/// Merkle leaves computed per batch under client load. A batch blocks the writer of the partition's
/// file for a fraction of a millisecond.
const POLITE_LEAVES: usize = 64;

/// Owns a node's Merkle trees and drives the store scans that build them.
#[derive(Default)]
pub(crate) struct TreeBuilder {
    trees: Trees,
    /// Corrupt rows found by the current partition scan.
    damaged: BTreeSet<ItemKey>,
    /// When the latest request for leaves was sent to the store.
    begun_ms: u64,
}

impl TreeBuilder {
    /// Returns the current Merkle trees.
    pub fn trees(&self) -> &Trees {
        &self.trees
    }

    /// Discards all trees so that they are rebuilt, because replication factors may have changed.
    pub fn forget_all(&mut self) {
        self.trees.forget_all();
    }

    /// Records the change log position reported by the store.
    pub fn set_reached(&mut self, reached: Reached) {
        self.trees.set_reached(reached);
    }

    /// Applies a local row change to its Merkle tree.
    pub fn on_change(&mut self, io: &mut Io<'_>, change: &LeafChange) {
        let class = io.cluster.class_of(change.key.table());
        self.trees.on_change(change, class);
    }

    /// Schedules an early scan of a partition that may have corrupt rows.
    pub fn suspect(&mut self, partition: Partition) {
        self.trees.suspect(partition);
    }

    /// Picks up the ring's partition count and continues building trees.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if let Some(ring) = io.cluster.ring() {
            self.trees.set_partitions(ring.layout().partitions());
        }
        self.derive(io);
    }

    /// Requests the next batch of leaves from the store, if one is due and the budget allows it.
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

    /// Adds a batch of leaves from the store to the trees, and reports corrupt rows once the
    /// partition is complete.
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
