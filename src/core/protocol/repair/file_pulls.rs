//! Schedules the pulls that copy many trees in one pass over a peer's store file.
//!
//! Root comparisons report which peers have the trees that this node lacks. Those trees are reserved,
//! and get no anti-entropy session, until a pass has copied them or each peer has been tried. What
//! remains is [pulled in key order](super::pulls).
//!
//! Guarantees: a pass affects only speed, because only a later Merkle comparison completes a rebuild.
//! Each local file receives at most one pass at a time, which bounds the memory and the part of its key
//! index that is being written.

mod pass;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition};

pub(crate) use self::pass::PassCursor;
use self::pass::{Outcome, Pass};
use super::ingest::RowSource;
use super::pulls::{Pulls, TreeId, max_running_pulls};
use super::storage_order::{self, MAX_PASS_ITEMS, file_of};
use crate::anti_entropy::{AntiEntropyResult, SyncTarget};
use crate::io::{InternalEvent, Io};
use crate::message::MessageId;
use crate::trees::MerkleTrees;

/// A pass starts when no source has been added for this long. Trees are compared as they are loaded,
/// and those that miss a pass need another.
const GATHER_MS: u64 = 250;
/// A less busy peer is preferred if it has this percentage of the best peer's items.
const EQUIVALENT_SOURCE_PERCENT: u64 = 90;

/// A peer's item count for each of some trees.
type ItemCounts = BTreeMap<TreeId, u64>;

/// This node's running and possible passes.
#[derive(Default)]
pub(crate) struct FilePulls {
    passes: Vec<Pass>,
    /// The item count of each peer's tree, or `None` if a pass from that peer was tried.
    sources: BTreeMap<SyncTarget, Option<u64>>,
    gather_until_ms: u64,
    reserved_trees: BTreeSet<TreeId>,
}

impl FilePulls {
    /// Returns the trees that a pass is copying, or is going to.
    pub fn reserved_trees(&self) -> &BTreeSet<TreeId> {
        &self.reserved_trees
    }

    /// Returns whether a pass may hold rows of `partition` that are not stored yet.
    pub fn is_pulling(&self, partition: Partition) -> bool {
        self.passes.iter().flat_map(Pass::trees).any(|(other, _)| other == partition)
    }

    /// Records that a peer has `item_count` items of a tree that needs a pull.
    pub fn add_source(&mut self, io: &Io<'_>, source: SyncTarget, item_count: u64) {
        if item_count <= MAX_PASS_ITEMS && !self.sources.contains_key(&source) {
            self.sources.insert(source, Some(item_count));
            self.gather_until_ms = io.now.monotonic_ms + GATHER_MS;
        }
    }

    /// Advances the passes, and starts another if possible. `key_order_pulls` lists the sessions that
    /// are pulling.
    pub fn tick(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        pulls: &mut Pulls,
        key_order_pulls: &[SyncTarget],
    ) {
        self.advance_passes(io, trees, pulls);
        self.sources.retain(|source, _| pulls.is_unfinished(source.tree()));
        self.reserved_trees = self.passes.iter().flat_map(Pass::trees).collect();

        let mut candidates: BTreeMap<NodeId, ItemCounts> = BTreeMap::new();
        for (source, item_count) in &self.sources {
            let tree = source.tree();
            if let Some(item_count) = *item_count
                && !self.reserved_trees.contains(&tree)
                && !pulls.has_cursor(tree)
                && key_order_pulls.iter().all(|pull| pull.tree() != tree)
                && pulls.is_needed(trees, tree, item_count)
            {
                candidates.entry(source.peer).or_default().insert(tree, item_count);
            }
        }
        candidates.retain(|peer, counts| {
            can_serve(io, *peer) && storage_order::is_large(counts.values().sum())
        });
        self.reserved_trees.extend(candidates.values().flat_map(BTreeMap::keys));
        if io.now.monotonic_ms >= self.gather_until_ms && self.passes.len() < max_running_pulls(io)
        {
            let cursor = choose_pass(candidates, &self.passes, io.budget.file_count);
            self.passes.extend(cursor.map(|cursor| Pass::new(io.next_id(), cursor)));
        }
    }

    fn advance_passes(&mut self, io: &mut Io<'_>, trees: &MerkleTrees, pulls: &mut Pulls) {
        self.passes.retain_mut(|pass| {
            let Some(outcome) = pass.tick(io, pulls) else {
                return true;
            };
            io.queue_event(InternalEvent::CancelIngest(RowSource::FilePull(pass.id)));
            for tree @ (partition, factor) in pass.trees() {
                self.sources.insert(SyncTarget::new(pass.cursor.peer, partition, factor), None);
                if outcome == Outcome::Complete {
                    pulls.finish_if_mostly_copied(trees, tree);
                }
            }
            false
        });
    }

    /// Handles the response to the request `id`, which is `None` if it was lost.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        pulls: &mut Pulls,
        id: MessageId,
        response: Option<AntiEntropyResult>,
    ) {
        if let Some(pass) = self.passes.iter_mut().find(|pass| pass.awaits(id)) {
            pass.on_response(io, pulls, response);
        }
    }

    /// Handles the result of storing some rows of the pass `id`.
    pub fn on_rows_ingested(
        &mut self,
        io: &mut Io<'_>,
        id: u64,
        row_count: usize,
        is_stored: bool,
    ) {
        if let Some(pass) = self.passes.iter_mut().find(|pass| pass.id == id) {
            pass.on_rows_ingested(io, row_count, is_stored);
        }
    }

    /// Returns the positions of the passes, for [`FilePulls::restore`] after a restart.
    pub fn to_saved(&self) -> Vec<PassCursor> {
        let cursors = self.passes.iter().map(|pass| &pass.cursor);
        cursors.filter(|cursor| cursor.stored_count > 0).cloned().collect()
    }

    /// Resumes the passes that a restart has interrupted.
    pub fn restore(&mut self, io: &mut Io<'_>, pulls: &mut Pulls, saved: Vec<PassCursor>) {
        for cursor in saved {
            for (tree, item_count) in &cursor.trees {
                pulls.add(*tree, *item_count);
            }
            self.passes.push(Pass::new(io.next_id(), cursor));
        }
    }
}

/// Returns whether this node can request a pass from `peer` now.
fn can_serve(io: &Io<'_>, peer: NodeId) -> bool {
    let membership = &io.cluster.membership;
    io.cluster.is_up(peer) && !membership.is_removed(peer) && !membership.is_removed(io.me)
}

/// Chooses the peer that has the most items for the local files that receive no pass yet.
fn choose_pass(
    mut candidates: BTreeMap<NodeId, ItemCounts>,
    running: &[Pass],
    file_count: u32,
) -> Option<PassCursor> {
    for counts in candidates.values_mut() {
        let mut capacities = vec![MAX_PASS_ITEMS; file_count as usize];
        for (partition, _) in running.iter().flat_map(Pass::trees) {
            capacities[file_of(partition, file_count) as usize] = 0;
        }
        counts.retain(|(partition, _), item_count| {
            let capacity = &mut capacities[file_of(*partition, file_count) as usize];
            capacity.checked_sub(*item_count).inspect(|rest| *capacity = *rest).is_some()
        });
    }
    let total = |counts: &ItemCounts| counts.values().sum::<u64>();
    let best_total = candidates.values().map(total).max().filter(|total| *total > 0)?;
    candidates.retain(|_, counts| total(counts) * 100 >= best_total * EQUIVALENT_SOURCE_PERCENT);
    let pass_count = |peer: NodeId| running.iter().filter(|pass| pass.cursor.peer == peer).count();
    let (peer, trees) = candidates
        .into_iter()
        .min_by_key(|(peer, counts)| (pass_count(*peer), best_total - total(counts)))?;
    Some(PassCursor::new(peer, trees))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trees(partitions: impl IntoIterator<Item = u32>) -> ItemCounts {
        partitions.into_iter().map(|index| ((Partition(index), 3), MAX_PASS_ITEMS / 3)).collect()
    }

    #[test]
    fn passes_are_bounded_per_file_and_spread_over_equal_sources() {
        let pass =
            |peer, partitions: &[u32]| PassCursor::new(NodeId(peer), trees(partitions.to_vec()));
        let candidates = BTreeMap::from(
            [(1, 0..2), (2, 0..20), (3, 0..20)].map(|(peer, range)| (NodeId(peer), trees(range))),
        );
        assert_eq!(choose_pass(candidates.clone(), &[], 1), Some(pass(2, &[0, 1, 2])));
        let running = [Pass::new(1, pass(2, &[20]))];
        assert_eq!(choose_pass(candidates.clone(), &running, 1), None);
        assert_eq!(choose_pass(candidates, &running, 2), Some(pass(3, &[1, 3, 5])));
    }
}
