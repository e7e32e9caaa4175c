//! Decides how each kind of repair request starts: with a response, or with a store request.

use std::collections::BTreeSet;
use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::limits::Limit;
use kinfold_causality::merkle::{FANOUT, MerkleHash};
use kinfold_causality::siblings::StateHash;

use super::{PendingOperation, changes, vote_response};
use crate::anti_entropy::{
    self, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult, MAX_BATCH_ROWS,
    MAX_BRANCHES_PER_MESSAGE, MAX_LEVEL,
};
use crate::effect::{ALL_ROW_IDS, StoreRequest};
use crate::io::Io;
use crate::message::Rejection;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::repair::pulls::TreeId;
use crate::repair::storage_order;
use crate::scan::StoreScan;
use crate::trees::MerkleTrees;

/// The first step of a request.
pub(super) enum Action {
    Respond(AntiEntropyResult),
    Submit(PendingOperation, StoreRequest),
    /// Submit it once the throttle on background work allows.
    Defer(PendingOperation, StoreRequest),
}

fn not_ready(reason: &str) -> AntiEntropyResult {
    Err(Rejection::NotReady(reason.to_owned()))
}

pub(super) fn trees_missing() -> AntiEntropyResult {
    not_ready("the replica is rebuilding its Merkle trees")
}

/// Returns the response to a request that the trees in memory decide, even on an overloaded node.
/// Returns `None` for any other request.
pub(super) fn respond_from_trees(
    io: &mut Io<'_>,
    trees: &MerkleTrees,
    request: &AntiEntropyRequest,
    pulled_trees: impl FnOnce() -> BTreeSet<TreeId>,
) -> Option<AntiEntropyResult> {
    Some(match *request {
        AntiEntropyRequest::CompareRoots { width, ref roots, ref log_positions } => Ok(
            changes::compare_roots(io, trees, width, roots, log_positions.clone(), &pulled_trees()),
        ),
        AntiEntropyRequest::CompareBranches { partition, class, level, ref nodes }
            if !(trees.depth()..MAX_LEVEL).contains(&level) =>
        {
            match anti_entropy::differing_children(trees, partition, class, level, nodes) {
                Some(branches) => Ok(AntiEntropyResponse::DifferingBranches(branches)),
                None => trees_missing(),
            }
        }
        AntiEntropyRequest::CompareLeaves { width, .. }
            if !width.is_power_of_two() || width < trees.width() =>
        {
            not_ready("the replica's Merkle trees have a different width")
        }
        _ => return None,
    })
}

/// Compares branches below the buckets of a tree, which only the store has.
pub(super) fn compare_buckets(
    trees: &MerkleTrees,
    tree: TreeId,
    level: u32,
    mut peer_nodes: Vec<(u32, Vec<MerkleHash>)>,
) -> Action {
    peer_nodes.truncate(MAX_BRANCHES_PER_MESSAGE);
    let buckets = peer_nodes.iter().map(|(bucket, _)| *bucket).collect();
    let Some(buckets) = trees.bucket_set(tree, FANOUT.pow(level), buckets) else {
        return Action::Respond(trees_missing());
    };
    let operation =
        PendingOperation::CompareBucketChildren { partition: tree.0, level, peer_nodes };
    Action::Defer(operation, StoreRequest::ReadChildHashes(buckets))
}

pub(super) fn pull_rows(
    io: &Io<'_>,
    (partition, replication_factor): TreeId,
    after: Option<ItemKey>,
) -> Action {
    let max_rows = Limit::TransferRows.or(MAX_BATCH_ROWS);
    let scan = StoreScan::after(after.as_ref(), max_rows, io.budget.batch_bytes());
    Action::Defer(
        PendingOperation::PullRows { replication_factor },
        StoreRequest::Scan { partition, scan },
    )
}

pub(super) fn pull_file(
    io: &Io<'_>,
    trees: &MerkleTrees,
    wanted_trees: Vec<TreeId>,
    row_ids: Range<u64>,
) -> Action {
    let file_count = io.budget.file_count;
    if row_ids == ALL_ROW_IDS && !storage_order::is_dense(trees, &wanted_trees, file_count) {
        return Action::Respond(Ok(AntiEntropyResponse::SparseFile { file_count }));
    }
    let scan = storage_order::page_request(&io.budget, &wanted_trees, row_ids);
    Action::Defer(PendingOperation::PullFile { wanted_trees }, StoreRequest::ScanFile(scan))
}

pub(super) fn find_missing(
    trees: &MerkleTrees,
    partition: Partition,
    items: Vec<(ItemKey, StateHash)>,
) -> Action {
    if is_planted(PlantedBug::HandoffTrustsMerkleTree)
        && trees
            .stored_tables()
            .any(|(other, .., count)| other == partition && count >= items.len() as u64)
    {
        return Action::Respond(Ok(AntiEntropyResponse::MissingItems(Vec::new())));
    }
    let keys = items.iter().map(|(key, _)| key.clone()).collect();
    Action::Submit(
        PendingOperation::FindMissingItems { items },
        StoreRequest::ReadLeaves { partition, keys },
    )
}

/// `may_vote` is `None` if this node must vote against the purge, and else whether it is a primary.
pub(super) fn start_gc_vote(
    io: &Io<'_>,
    (partition, replication_factor): TreeId,
    items: Vec<(ItemKey, StateHash)>,
    since_first_vote_ms: u64,
    may_vote: Option<bool>,
    has_pending_work: impl Fn(Partition, Option<u64>) -> bool,
) -> Action {
    // Check for old in-flight work only from the second vote on. The first just establishes that all
    // primaries hold the same tombstones.
    let cutoff_ms = io.now.monotonic_ms.saturating_sub(io.repair_settings.tombstone_grace_ms);
    let cutoff_ms = (since_first_vote_ms > 0).then_some(cutoff_ms);
    // The rows of a table that this node does not know yet are in another Merkle tree.
    let knows_tables = items
        .iter()
        .all(|(key, _)| io.cluster.replication_factor_of(key.table()) == replication_factor);
    match may_vote.filter(|_| knows_tables && !has_pending_work(partition, cutoff_ms)) {
        Some(is_primary) => Action::Submit(
            PendingOperation::GcVoteCountHints { partition, items, is_primary },
            StoreRequest::CountPartitionHints { partition },
        ),
        None => Action::Respond(Ok(vote_response(false, Vec::new()))),
    }
}
