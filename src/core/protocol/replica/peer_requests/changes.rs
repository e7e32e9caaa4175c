//! Serves change feed reads from peers, and records matching change log positions when replicas
//! compare Merkle roots.
//!
//! Guarantees: changes come from one consistent snapshot of the local store. A node that is
//! rebuilding, or does not log the table's changes yet, rejects the request.

use std::collections::BTreeSet;

use super::{PeerRequestHandler, PendingOperation, RequestSender};
use crate::anti_entropy::{
    AntiEntropyResponse, MerkleRoot, PartitionLogPositions, RootComparison, sync_points,
};
use crate::changes::{self, ChangeBatch};
use crate::effect::{StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io};
use crate::message::Rejection;
use crate::repair::pulls::TreeId;
use crate::trees::MerkleTrees;

/// Maximum number of pending change feed reads and scans combined.
const MAX_PENDING_SCANS: usize = 512;
/// Soft limit on value bytes per change feed response.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

impl PeerRequestHandler {
    /// Handles a peer's request to read the local change log on behalf of a change feed reader.
    pub fn on_changes_request(
        &mut self,
        io: &mut Io<'_>,
        sender: RequestSender,
        query: changes::ChangeLogRead,
        replica_lag_ms: u64,
    ) {
        let table = io.cluster.table(query.table);
        let has_change_feed = table.is_some_and(|table| table.definition.changes.is_some());
        let mut partitions = query.partitions.iter();
        let rejection = if !has_change_feed {
            Some(Rejection::NotReady(
                "the replica does not keep the table's changes yet".to_owned(),
            ))
        } else if !partitions
            .all(|partition| io.cluster.has_complete_replica(query.table, partition))
        {
            Some(Rejection::NotReady("the replica does not hold its data yet".to_owned()))
        } else if io.is_disk_full() {
            Some(Rejection::NotReady(
                "the replica's disk is full, so it lacks changes that others have".to_owned(),
            ))
        } else if self.pending_scans >= MAX_PENDING_SCANS && sender.0 != io.me {
            Some(Rejection::Overloaded)
        } else {
            None
        };
        drop(partitions);
        if let Some(rejection) = rejection {
            return send_response(io, sender, Err(rejection));
        }
        self.pending_scans += 1;
        let request = StoreRequest::ReadChanges {
            replication_factor: io.cluster.replication_factor_of(query.table),
            params: query,
            max_bytes: MAX_RESPONSE_BYTES,
        };
        self.submit_to_store(io, sender, PendingOperation::ReadChanges { replica_lag_ms }, request);
    }
}

/// Responds to a change feed request with the changes that the store read.
pub(super) fn respond_with_changes(
    io: &mut Io<'_>,
    sender: RequestSender,
    store_reply: StoreResult<Option<ChangeBatch>>,
    replica_lag_ms: u64,
) {
    let response = match store_reply {
        Ok(Some(batch)) => Ok(ChangeBatch { replica_lag_ms, ..batch }),
        Ok(None) => Err(Rejection::CursorExpired),
        Err(error) => Err(Rejection::from(error)),
    };
    send_response(io, sender, response);
}

fn send_response(io: &mut Io<'_>, sender: RequestSender, response: Result<ChangeBatch, Rejection>) {
    let response = response.and_then(|batch| {
        for row in &batch.rows {
            io.check_row_size(sender.0, &row.key, &row.set)?;
        }
        Ok(batch)
    });
    io.send_response::<changes::ChangeLogRequest>(sender, response);
}

/// Compares a peer's Merkle roots with the local ones. If both nodes have a change log, each
/// records the other's log position for the matching trees.
pub(super) fn compare_roots(
    io: &mut Io<'_>,
    trees: &MerkleTrees,
    tree_width: u32,
    roots: &[MerkleRoot],
    peer_positions: Option<PartitionLogPositions>,
    pulled_trees: &BTreeSet<TreeId>,
) -> AntiEntropyResponse {
    let comparisons = roots.iter().map(|root| match compare_root(trees, tree_width, root) {
        RootComparison::Unknown if trees.is_blocked(root.partition) => RootComparison::NoIndex,
        RootComparison::Differs { .. } if pulled_trees.contains(&(root.partition, root.class)) => {
            RootComparison::Unknown
        }
        comparison => comparison,
    });
    let comparisons: Vec<RootComparison> = comparisons.collect();
    io.record_root_comparison(&comparisons);
    let local_positions = trees.log_positions(roots.iter().map(|root| root.partition));
    let Some((local_positions, peer_positions)) = local_positions.zip(peer_positions) else {
        return AntiEntropyResponse::RootComparisons(comparisons);
    };
    let tree_ids = roots.iter().map(|root| (root.partition, root.class));
    io.queue_event(InternalEvent::RecordSyncPoints(
        peer_positions.log_id,
        sync_points(tree_ids, &comparisons, &local_positions, &peer_positions),
    ));
    AntiEntropyResponse::RootsWithLogPositions { comparisons, log_positions: local_positions }
}

/// Compares one Merkle root of a peer with the local root.
fn compare_root(trees: &MerkleTrees, tree_width: u32, peer_root: &MerkleRoot) -> RootComparison {
    match trees.root(peer_root.partition, peer_root.class) {
        Some(_) if trees.width() != tree_width => RootComparison::Unknown,
        None => RootComparison::Unknown,
        Some((hash, _)) if hash == peer_root.hash => RootComparison::Same,
        Some((_, item_count)) => RootComparison::Differs { items: item_count },
    }
}
