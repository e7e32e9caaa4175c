//! Draws the internal [`Limit`]s of a run from its seed, and detects the pages that reach them.

use std::collections::BTreeSet;

use kinfold_base::clock::SeededRng;
use kinfold_causality::limits::{LIMIT_COUNT, Limit, Limits};
use kinfold_causality::merkle::bucket_of;
use kinfold_protocol::effect::{StoreReply, StoreRequest};
use kinfold_strict::storage::StrictStoreReply;

use crate::random::Choose;

/// Every limit, with its name in reports and the values to which a seed may lower it.
/// [`Limit::RowBytes`] is left to scripted tests, because replicas do not converge beyond it.
pub(crate) const LIMITS: [(Limit, &str, [usize; 2]); LIMIT_COUNT - 1] = [
    (Limit::TreeWidth, "tree-width", [16, 256]),
    (Limit::RootsPerMessage, "roots-per-message", [3, 8]),
    (Limit::BranchesPerMessage, "branches-per-message", [1, 3]),
    (Limit::LeavesPerMessage, "leaves-per-message", [1, 4]),
    (Limit::TransferRows, "transfer-rows", [2, 7]),
    (Limit::TransferBytes, "transfer-bytes", [1, 64]),
    (Limit::LeafScanRows, "leaf-scan-rows", [2, 7]),
    (Limit::BufferedLeaves, "buffered-leaves", [3, 16]),
    (Limit::RangeScanRows, "range-scan-rows", [2, 5]),
    (Limit::HintBatch, "hint-batch", [2, 5]),
    (Limit::TombstoneBatch, "tombstone-batch", [1, 2]),
    (Limit::QueuedSessions, "queued-sessions", [2, 8]),
    (Limit::PendingPeerRequests, "pending-peer-requests", [2, 4]),
    (Limit::RaftSegmentBytes, "raft-log-retention", [1, 1_024]),
    (Limit::RaftCacheBytes, "raft-log-cache", [1, 1_024]),
    (Limit::SnapshotPageBytes, "snapshot-page", [256, 2_048]),
    (Limit::ConcurrentSnapshots, "concurrent-snapshots", [1, 2]),
];

/// Lowers each limit with a probability of two thirds.
pub(crate) fn random_limits(rng: &mut SeededRng) -> Limits {
    LIMITS.into_iter().fold(Limits::PRODUCTION, |limits, (limit, _, [tiny, small])| {
        limits.with(limit, rng.choose(&[tiny, small, usize::MAX]))
    })
}

/// Counts the limits that cut a store's reply short.
pub(crate) fn count_full_page(request: &StoreRequest, reply: &StoreReply) {
    match (request, reply) {
        (
            StoreRequest::ReadBucketLeaves { buckets, .. },
            StoreReply::MerkleLeaves { leaves, done },
        ) => {
            let buckets: BTreeSet<u32> =
                leaves.iter().map(|leaf| bucket_of(&leaf.key, buckets.width)).collect();
            Limit::TreeWidth.count_if(buckets.len() < leaves.len());
            Limit::LeavesPerMessage.count_if(!done)
        }
        (StoreRequest::Scrub { max_rows, .. }, StoreReply::Scrubbed(report)) => {
            Limit::LeafScanRows.count_if(report.rows_read >= *max_rows)
        }
        (_, StoreReply::MerkleLeaves { done, .. }) => Limit::LeafScanRows.count_if(!done),
        (StoreRequest::Scan { scan, .. }, StoreReply::Rows { rows, .. }) => {
            Limit::TransferRows.count_if(rows.len() >= scan.max_rows)
        }
        (StoreRequest::ScanFile(scan), StoreReply::FileRows(page)) => {
            Limit::TransferRows.count_if(page.visited_count >= scan.max_rows)
        }
        (_, StoreReply::Rows { done, .. }) => Limit::TransferBytes.count_if(!done),
        (StoreRequest::Scan { scan, .. }, StoreReply::ScanBatch(batch)) => {
            Limit::RangeScanRows.count_if(batch.rows.len() >= scan.max_rows)
        }
        (StoreRequest::ReadHints { limit, .. }, StoreReply::Hints(hints)) => {
            Limit::HintBatch.count_if(hints.len() >= *limit)
        }
        (_, StoreReply::Strict(StrictStoreReply::SnapshotPage(page))) => {
            Limit::SnapshotPageBytes.count_if(page.next.is_some())
        }
        _ => false,
    };
}
