//! Anti-entropy: two replicas compare Merkle trees and sync the differing rows in both directions
//! (Dynamo, section 4.7).
//!
//! ```text
//! a ── CompareRoots: all shared partitions ──────────────▶ b   once per round
//! a ◀─ the roots that differ ───────────────────────────── b
//! a ── CompareBranches: child hashes of differing nodes ─▶ b   once per level
//! a ◀─ the children that differ ────────────────────────── b
//! a ── CompareLeaves: keys and hashes in those buckets ──▶ b   once per page
//! a ◀─ the rows that a needs, and the keys that b needs ── b
//! a ── PushRows: the rows that b needs ──────────────────▶ b
//! ```
//!
//! Writes in flight make healthy replicas differ for a moment, so a bucket must differ twice, a
//! second apart, before any row is read. Buckets with many items are then split further, from the
//! stores' leaf indexes, until each has only a few.
//!
//! A replica with far fewer items than its peer first pulls all rows, in the peer's storage order
//! (`PullFile`) or in key order (`PullRows`). It then descends the tree to find any remaining
//! differences. The same sessions rebuild a new or wiped node.
//!
//! Guarantees: after a complete session, each side has everything that the other had at the start,
//! except for [oversized rows](crate::replica::large_rows).
//! Equal partitions cost only a root comparison. A session has one bounded request in flight, is
//! rate limited, and fails on a timeout. Only the cursor of a pull outlives a session; the next one
//! finds the remaining differences.

mod leaf_pages;
mod session;

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::merkle::{FANOUT, MerkleHash};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use serde::{Deserialize, Serialize};

use crate::changes::LogSyncPoint;
use crate::machine::{Machine, io};
use crate::message::{MessageId, Rejection};
use crate::repair::anti_entropy_rounds::SessionId;
use crate::repair::pulls::TreeId;
use crate::rpc::PeerRpc;
use crate::trees::{MerkleTrees, ReplicationFactor};
pub use leaf_pages::LeafPage;
pub(crate) use leaf_pages::PageDiff;
pub use session::{AntiEntropySession, SessionAction};

/// Maximum Merkle tree nodes per message. 64 nodes with 16 child hashes each take 16 KiB.
pub const MAX_BRANCHES_PER_MESSAGE: usize = 64;
/// Maximum Merkle leaves per message: about 25 KB with typical keys, and 2.6 MB with the longest.
pub const MAX_LEAVES_PER_MESSAGE: usize = 512;
/// The deepest level to which buckets are split: 2^28 buckets, for two billion items per partition.
pub const MAX_LEVEL: u32 = 7;
/// Soft limit on value bytes per message. The last row may exceed it.
pub const MAX_BATCH_BYTES: usize = 1 << 20;
/// Maximum rows per message.
pub const MAX_BATCH_ROWS: usize = 512;
/// Time after which a missing response fails the session.
pub const RESPONSE_TIMEOUT_MS: u64 = 10_000;

/// A peer, and the Merkle tree (identified by partition and replication factor) to sync with that
/// peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SyncTarget {
    pub peer: NodeId,
    pub partition: Partition,
    pub replication_factor: ReplicationFactor,
}

impl SyncTarget {
    /// Creates the target for syncing one Merkle tree with `peer`.
    pub fn new(peer: NodeId, partition: Partition, replication_factor: ReplicationFactor) -> Self {
        SyncTarget { peer, partition, replication_factor }
    }

    /// Returns the local tree that is synced.
    pub(crate) fn tree(self) -> TreeId {
        (self.partition, self.replication_factor)
    }
}

/// The root of one of a node's Merkle trees.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MerkleRoot {
    pub partition: Partition,
    pub class: ReplicationFactor,
    pub hash: MerkleHash,
}

/// A node's change log positions at the time of a root comparison; see [`changes`](crate::changes).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionLogPositions {
    pub log_id: u64,
    /// The last sequence number of each partition, in the same order as the roots.
    pub sequences: Vec<u64>,
}

/// The result of comparing a peer's Merkle root with the local one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RootComparison {
    Same,
    /// The Merkle roots differ. `items` is the item count of the responder's tree.
    Differs {
        items: u64,
    },
    /// The responder has not built its Merkle tree yet, or is copying the tree's rows from a peer.
    Unknown,
    /// The responder cannot build its Merkle tree because its disk is full, but it serves `PullRows`.
    /// Sent only to peers that support format [`NO_INDEX_MIN_VERSION`].
    NoIndex,
}

/// A peer request for anti-entropy, handoff of misplaced rows, tombstone GC or expiry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AntiEntropyRequest {
    /// Sent to a peer once per round to find the Merkle trees that differ. All trees have `width`
    /// buckets.
    CompareRoots {
        width: u32,
        roots: Vec<MerkleRoot>,
        /// The sender's change log position for each tree, if it has a change log.
        log_positions: Option<PartitionLogPositions>,
    },
    /// Sent by an anti-entropy session for each Merkle tree level that the session descends.
    /// `nodes` has the index and child hashes of each differing tree node. From format 7 on, the
    /// levels continue below the tree: see [`differing_bucket_children`].
    CompareBranches {
        partition: Partition,
        class: ReplicationFactor,
        level: u32,
        nodes: Vec<(u32, Vec<MerkleHash>)>,
    },
    /// Sent by an anti-entropy session that has reached the Merkle leaf buckets. `leaves` lists the
    /// sender's items in `buckets`, for the receiver to compare with its own items.
    CompareLeaves {
        partition: Partition,
        class: ReplicationFactor,
        width: u32,
        buckets: Vec<u32>,
        leaves: Vec<(ItemKey, StateHash)>,
        /// The key after which the page starts, unless it is the first.
        after: Option<ItemKey>,
        /// The key at which the page ends, unless it is the last.
        last_key: Option<ItemKey>,
    },
    /// Sent by a replica that is missing most of a partition, to fetch the rows that follow the
    /// item key `after`, in key order.
    PullRows { partition: Partition, class: ReplicationFactor, after: Option<ItemKey> },
    /// Sent with the rows that the receiver needs. The receiver merges them durably before it
    /// responds.
    PushRows { partition: Partition, rows: Vec<(ItemKey, SiblingSet)> },
    /// Asks a primary which of these items it lacks or stores with a different state hash. Sent
    /// before a node deletes rows that belong on other nodes.
    FindMissing { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// Sent by the tombstone GC coordinator to check that the receiver has nothing that could
    /// resurrect these items. `since_first_vote_ms` is 0 in the first voting round.
    RequestGcVote {
        partition: Partition,
        class: ReplicationFactor,
        layout_version: u64,
        since_first_vote_ms: u64,
        items: Vec<(ItemKey, StateHash)>,
    },
    /// Sent after all GC votes have passed. The receiver purges the tombstones whose state hash
    /// still matches.
    PurgeTombstones { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// Never sent. The variant remains because the encoding is positional.
    LegacyScan {
        table: TableId,
        partition: Partition,
        after: Option<ItemKey>,
        include_single_version: bool,
    },
    /// Sent by a primary before it removes expired items. The receiver responds with an
    /// [`AntiEntropyResponse::Vote`] that lists the items with a matching state hash that have
    /// expired by its own clock.
    ConfirmExpired { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// Sent by a replica that is missing most of these trees, which are sorted, to fetch a page of the
    /// receiver's store file that holds the first of them.
    PullFile { trees: Vec<(Partition, ReplicationFactor)>, row_ids: Range<u64> },
    /// Like `PushRows`, for rows of several partitions that should share a commit. Sent by a primary
    /// that removes expired items. Each partition has at least one row.
    PushPartitions {
        #[serde(serialize_with = "kinfold_causality::format::only_since::<11, _, _>")]
        rows: BTreeMap<Partition, Vec<(ItemKey, SiblingSet)>>,
    },
}

/// The response to an [`AntiEntropyRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AntiEntropyResponse {
    /// The comparison result for each root, in request order.
    RootComparisons(Vec<RootComparison>),
    /// The indexes, within their tree level, of the children whose hashes differ.
    DifferingBranches(Vec<u32>),
    /// The response to `CompareLeaves`.
    LeafDiff {
        /// Indexes of the request's leaves whose rows the responder needs.
        needed_indexes: Vec<u32>,
        /// The rows that are missing or different on the requester.
        rows: Vec<(ItemKey, SiblingSet)>,
        /// Whether some differing rows did not fit in the response.
        has_more: bool,
        /// The key at which the responder stopped, if `has_more` is set.
        resume_after: Option<ItemKey>,
    },
    /// The response to `PullRows`.
    PulledRows {
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The item key after which the next request continues; `None` if these are the last rows.
        next: Option<ItemKey>,
    },
    /// Acknowledges that the pushed rows are durable.
    PushAck,
    /// The response to `FindMissing`: indexes of the items that are missing or different.
    MissingItems(Vec<u32>),
    /// The response to `RequestGcVote` or `ConfirmExpired`.
    Vote {
        /// Whether the responder has nothing, such as an in-flight write, that could resurrect the
        /// deleted items.
        is_safe_to_purge: bool,
        /// If the responder is a primary, indexes of the items whose state hash matches.
        matching_indexes: Vec<u32>,
    },
    /// Acknowledges that the tombstones were purged.
    PurgeAck,
    /// Never sent, like `LegacyScan`.
    LegacyScanRows {
        /// Number of the table's items that were scanned.
        scanned: u64,
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The item key after which the next request continues; `None` if these are the last rows.
        next: Option<ItemKey>,
    },
    /// Sent instead of [`AntiEntropyResponse::RootComparisons`] when both nodes have a change log.
    RootsWithLogPositions { comparisons: Vec<RootComparison>, log_positions: PartitionLogPositions },
    /// The response to `PullFile`. The responder stores partition `p` in file `p % file_count`.
    FileRows {
        file_count: u32,
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The row ids of the next request, which are empty if these are the last rows.
        remaining_ids: Range<u64>,
    },
    /// The response to the first `PullFile` if the trees are so small a part of the file that `PullRows`
    /// is cheaper.
    SparseFile { file_count: u32 },
}

/// The local component that waits for the response to an [`AntiEntropyRequest`].
#[derive(Clone, Debug)]
pub(super) enum AntiEntropyCaller {
    /// The periodic comparison of Merkle roots.
    Roots,
    /// An anti-entropy session.
    Session(SessionId),
    /// A pass over a peer's store file.
    FilePull,
    /// The transfer of rows that belong on other nodes to their primaries. Holds an id that matches
    /// the response to the request.
    MisplacedHandoff(u64),
    /// A tombstone GC voting round.
    TombstoneGc(u64),
    /// A batch of expired items that are being removed.
    ExpiryBatch(u64),
    /// A comparison of bucket hashes for an incremental backup.
    BucketHashes(u64),
}

impl PeerRpc for AntiEntropyRequest {
    type Response = AntiEntropyResponse;
    type Caller = AntiEntropyCaller;

    fn is_well_formed(&self) -> bool {
        match self {
            AntiEntropyRequest::PushRows { rows, .. } => {
                rows.iter().all(|(_, set)| set.is_well_formed())
            }
            AntiEntropyRequest::PushPartitions { rows } => rows
                .values()
                .all(|rows| !rows.is_empty() && rows.iter().all(|(_, set)| set.is_well_formed())),
            AntiEntropyRequest::PullFile { trees, .. } => trees.is_sorted(),
            AntiEntropyRequest::CompareRoots { .. }
            | AntiEntropyRequest::CompareBranches { .. }
            | AntiEntropyRequest::CompareLeaves { .. }
            | AntiEntropyRequest::PullRows { .. }
            | AntiEntropyRequest::FindMissing { .. }
            | AntiEntropyRequest::RequestGcVote { .. }
            | AntiEntropyRequest::PurgeTombstones { .. }
            | AntiEntropyRequest::LegacyScan { .. }
            | AntiEntropyRequest::ConfirmExpired { .. } => true,
        }
    }

    fn is_response_well_formed(response: &AntiEntropyResponse) -> bool {
        match response {
            AntiEntropyResponse::LeafDiff { rows, .. }
            | AntiEntropyResponse::PulledRows { rows, .. }
            | AntiEntropyResponse::LegacyScanRows { rows, .. } => {
                rows.iter().all(|(_, set)| set.is_well_formed())
            }
            AntiEntropyResponse::FileRows { file_count, rows, .. } => {
                *file_count > 0 && rows.iter().all(|(_, set)| set.is_well_formed())
            }
            AntiEntropyResponse::SparseFile { file_count } => *file_count > 0,
            AntiEntropyResponse::RootComparisons(_)
            | AntiEntropyResponse::DifferingBranches(_)
            | AntiEntropyResponse::PushAck
            | AntiEntropyResponse::MissingItems(_)
            | AntiEntropyResponse::Vote { .. }
            | AntiEntropyResponse::PurgeAck
            | AntiEntropyResponse::RootsWithLogPositions { .. } => true,
        }
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        let (coordinator, anti_entropy) = (&machine.coordinator, &machine.anti_entropy);
        let (ingest, handoff) = (&machine.ingest, &machine.misplaced_handoff);
        let corrupt_rows = &machine.corrupt_rows;
        let has_pending_work = |partition: Partition, cutoff_ms: Option<u64>| {
            let has_older_work = |cutoff_ms: u64| {
                coordinator.has_request_started_by(partition, cutoff_ms)
                    || anti_entropy.has_session_started_by(partition, cutoff_ms)
                    || ingest.has_rows_received_by(partition, cutoff_ms)
            };
            handoff.is_handing_off(partition)
                || anti_entropy.file_pulls.is_pulling(partition)
                || corrupt_rows.is_repairing(partition)
                || cutoff_ms.is_some_and(has_older_work)
        };
        let trees = &machine.tree_loader.trees;
        let pulled_trees = || anti_entropy.pulled_trees(trees);
        let io = io!(machine);
        machine.peer_requests.on_request(io, trees, sender, self, has_pending_work, pulled_trees);
    }

    fn on_response(
        machine: &mut Machine,
        caller: AntiEntropyCaller,
        (from, id): (NodeId, MessageId),
        response: AntiEntropyResult,
    ) {
        let trees = &machine.tree_loader.trees;
        let io = io!(machine);
        match caller {
            AntiEntropyCaller::FilePull => {
                machine.anti_entropy.on_file_page(io, id, Some(response))
            }
            AntiEntropyCaller::Roots => {
                machine.anti_entropy.on_roots_response(io, trees, id, response)
            }
            AntiEntropyCaller::Session(session_id) => {
                machine.anti_entropy.on_response(io, trees, session_id, response)
            }
            AntiEntropyCaller::MisplacedHandoff(handoff_step_id) => {
                machine.misplaced_handoff.on_response(io, handoff_step_id, response)
            }
            AntiEntropyCaller::TombstoneGc(round_id) => {
                machine.tombstone_gc.on_response(io, round_id, from, response)
            }
            AntiEntropyCaller::ExpiryBatch(batch_id) => {
                machine.expired_items.on_response(io, batch_id, from, response)
            }
            AntiEntropyCaller::BucketHashes(query_id) => {
                machine.bucket_hashes.on_response(io, query_id, response)
            }
        }
    }

    fn on_lost(machine: &mut Machine, caller: AntiEntropyCaller, (from, id): (NodeId, MessageId)) {
        let io = io!(machine);
        match caller {
            AntiEntropyCaller::FilePull => machine.anti_entropy.on_file_page(io, id, None),
            AntiEntropyCaller::Roots => machine.anti_entropy.on_roots_lost(io, id),
            AntiEntropyCaller::Session(session_id) => machine.anti_entropy.on_lost(io, session_id),
            AntiEntropyCaller::MisplacedHandoff(handoff_step_id) => {
                machine.misplaced_handoff.on_lost(io, handoff_step_id)
            }
            AntiEntropyCaller::TombstoneGc(round_id) => machine.tombstone_gc.on_lost(round_id),
            AntiEntropyCaller::ExpiryBatch(batch_id) => {
                machine.expired_items.on_lost(io, batch_id, from)
            }
            AntiEntropyCaller::BucketHashes(query_id) => {
                machine.bucket_hashes.on_lost(io, query_id)
            }
        }
    }
}

/// An anti-entropy response, or the peer's rejection.
pub type AntiEntropyResult = Result<AntiEntropyResponse, Rejection>;

/// Estimates the total encoded size of the rows.
pub fn estimate_rows_bytes(rows: &[(ItemKey, SiblingSet)]) -> u64 {
    rows.iter().map(|(key, set)| estimate_row_bytes(key, set)).sum()
}

/// Estimates the encoded size of a row.
pub fn estimate_row_bytes(key: &ItemKey, set: &SiblingSet) -> u64 {
    /// Allowance for a row's dots, context and length prefixes.
    const OVERHEAD_BYTES: u64 = 128;
    let values = set
        .siblings()
        .map(|(_, version)| version.value.as_ref().map_or(0, bytes::Bytes::len) as u64);
    key.as_bytes().len() as u64 + OVERHEAD_BYTES + values.sum::<u64>()
}

/// Returns the indexes of the children of `nodes` whose hashes differ from the local Merkle tree,
/// or `None` if that tree is not built yet.
pub fn differing_children(
    trees: &MerkleTrees,
    partition: Partition,
    replication_factor: ReplicationFactor,
    level: u32,
    nodes: &[(u32, Vec<MerkleHash>)],
) -> Option<Vec<u32>> {
    let mut differing_indexes = Vec::new();
    for (index, remote_hashes) in nodes.iter().take(MAX_BRANCHES_PER_MESSAGE) {
        let local_hashes = trees.children(partition, replication_factor, level, *index)?;
        let first_child_index = index * FANOUT;
        let hash_pairs = local_hashes.iter().zip(remote_hashes).zip(first_child_index..);
        differing_indexes.extend(
            hash_pairs
                .filter(|((local_hashes, remote_hashes), _)| local_hashes != remote_hashes)
                .map(|(_, child_index)| child_index),
        );
    }
    Some(differing_indexes)
}

/// Returns the children of these buckets whose hashes differ. Level `l` has `16^l` buckets, and child
/// `k` of bucket `b` is bucket `b + k * 16^l` of the next level. `level` must be below [`MAX_LEVEL`].
pub fn differing_bucket_children(
    level: u32,
    remote_nodes: &[(u32, Vec<MerkleHash>)],
    local_hashes: &[Vec<MerkleHash>],
) -> Vec<u32> {
    let width = FANOUT.pow(level);
    let mut differing_children = Vec::new();
    for ((bucket, remote_hashes), local_hashes) in remote_nodes.iter().zip(local_hashes) {
        let children = remote_hashes.iter().zip(local_hashes).zip(0..FANOUT);
        let children = children.filter(|((remote, local), _)| *bucket < width && remote != local);
        differing_children.extend(children.map(|(_, child)| bucket + child * width));
    }
    differing_children
}

/// Pairs the local and remote change log positions for each tree whose roots matched.
pub fn sync_points(
    roots: impl Iterator<Item = (Partition, ReplicationFactor)>,
    comparisons: &[RootComparison],
    local: &PartitionLogPositions,
    remote: &PartitionLogPositions,
) -> Vec<LogSyncPoint> {
    let sequences = local.sequences.iter().zip(&remote.sequences);
    let trees = roots.zip(comparisons).zip(sequences);
    let matching_trees = trees.filter(|((_, comparison), _)| **comparison == RootComparison::Same);
    matching_trees
        .map(|(((partition, replication_factor), _), (local, remote))| LogSyncPoint {
            partition,
            class: replication_factor,
            peer_sequence: *remote,
            local_sequence: *local,
        })
        .collect()
}

#[cfg(test)]
mod tests;
