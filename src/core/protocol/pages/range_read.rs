//! The state machine of a quorum read of one batch of a key range.
//!
//! Each replica returns a prefix of the range. The rows are joined by key and truncated to the
//! shortest prefix, since beyond it a tombstone on one replica could be missed. (Compare
//! Cassandra's short read protection. Riak's coverage queries read one replica and can miss data.)
//!
//! One primary returns full rows, and the others only state hashes. On a mismatch, their rows are
//! fetched too. In a hash-only scan, all primaries return hashes first.
//!
//! Guarantees: the result joins at least R primaries, and a failed read never counts. Rows from
//! fallbacks are included, but fallbacks do not count towards R because their data is incomplete.
//! Items stored only on fallbacks can be missed.

use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::siblings::{SiblingSet, StateHash};

use crate::planted_bugs::{PlantedBug, is_planted};
use crate::scan::{KeyRange, ScanResponse, ScanRow};

/// The progress of a range read on one replica.
#[derive(Debug)]
enum ReplicaScanStatus {
    NotRequested,
    Requested,
    Rows(ScanResponse),
    Failed,
}

#[derive(Debug)]
struct ScanReplica {
    node: NodeId,
    is_primary: bool,
    /// Whether only hashes were requested from this node.
    hash_only: bool,
    /// Whether this replica's state hashes differ from another replica's, so that full rows must be
    /// fetched from this replica.
    has_mismatch: bool,
    status: ReplicaScanStatus,
}

impl ScanReplica {
    /// Returns whether this is a primary whose full rows were requested or received.
    fn provides_full_rows(&self) -> bool {
        self.is_primary
            && !self.hash_only
            && matches!(self.status, ReplicaScanStatus::Requested | ReplicaScanStatus::Rows(_))
    }
}

/// Whether a range read has met its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum QuorumStatus {
    Waiting,
    /// At least R primaries have responded.
    Met,
    /// The quorum cannot be met. Holds the number of primaries that responded.
    Unmet(u32),
}

/// The coordinator's state for one quorum range read.
#[derive(Debug)]
pub(super) struct QuorumRangeRead {
    replicas: Vec<ScanReplica>,
    read_quorum: usize,
    /// Number of extra primaries to query beyond the read quorum R, as a hedge against slow
    /// replicas.
    hedge_count: usize,
    /// Whether the range read requests only state hashes from all replicas. Cleared when the
    /// replicas disagree.
    hash_only: bool,
}

/// One item, joined across the replicas of a range read.
#[derive(Debug)]
pub(super) struct JoinedRow {
    pub key: ItemKey,
    /// The item's state hash; `None` if differing replica states were joined, so that the hash must
    /// be recomputed.
    pub state_hash: Option<StateHash>,
    /// The item's siblings, merged from all responding replicas; `None` if only hashes were read.
    pub set: Option<SiblingSet>,
    /// When the item stops being readable; see [`ScanRow::visible_until_us`].
    pub visible_until_us: Option<u64>,
}

/// The joined result of a quorum range read.
#[derive(Debug, Default)]
pub(super) struct RangeReadResult {
    /// The rows in scan order, including tombstones.
    pub rows: Vec<JoinedRow>,
    /// The last item key that all responses cover; `None` if the entire range was read.
    pub last_key: Option<ItemKey>,
}

impl QuorumRangeRead {
    /// Creates a range read. The first `n` nodes of `preference` are the primaries.
    pub fn new(
        preference: &[NodeId],
        n: usize,
        read_quorum: usize,
        strict_quorum: bool,
        me: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Self {
        let is_up = |node: NodeId| node == me || is_up(node);
        let (primaries, fallback_candidates) = preference.split_at(n.min(preference.len()));
        let down_count = primaries.iter().filter(|node| !is_up(**node)).count();
        let fallbacks = fallback_candidates.iter().filter(|node| is_up(**node));
        let fallbacks = fallbacks.take(if strict_quorum { 0 } else { down_count });
        let replica = |node: &NodeId, is_primary| ScanReplica {
            node: *node,
            is_primary,
            hash_only: false,
            has_mismatch: false,
            status: ReplicaScanStatus::NotRequested,
        };
        let mut replicas: Vec<ScanReplica> =
            primaries.iter().map(|node| replica(node, true)).collect();
        // Prefer the local replica, and try nodes that seem down last.
        replicas.sort_by_key(|replica| (replica.node != me, !is_up(replica.node)));
        replicas.extend(fallbacks.map(|node| replica(node, false)));
        QuorumRangeRead { replicas, read_quorum, hedge_count: 0, hash_only: false }
    }

    /// Makes the read fetch only state hashes, unless the replicas disagree.
    pub fn hashes_only(self) -> Self {
        QuorumRangeRead { hash_only: true, ..self }
    }

    /// Returns the nodes to query next, each with whether to request only hashes.
    pub fn next_requests(&mut self) -> Vec<(NodeId, bool)> {
        let is_queried_primary = |replica: &&ScanReplica| {
            replica.is_primary
                && matches!(
                    replica.status,
                    ReplicaScanStatus::Requested | ReplicaScanStatus::Rows(_)
                )
        };
        let mut queried_count = self.replicas.iter().filter(is_queried_primary).count();
        let mut has_full_row_source = self.replicas.iter().any(ScanReplica::provides_full_rows);
        let mut requests = Vec::new();
        for replica in &mut self.replicas {
            let is_needed = !replica.is_primary
                || replica.has_mismatch
                || queried_count < self.read_quorum + self.hedge_count;
            if !matches!(replica.status, ReplicaScanStatus::NotRequested) || !is_needed {
                continue;
            }
            queried_count += usize::from(replica.is_primary);
            // Request full rows from fallback nodes: a fallback holds few rows, and their hashes
            // would rarely match the primaries'.
            replica.hash_only = self.hash_only
                || has_full_row_source && replica.is_primary && !replica.has_mismatch;
            has_full_row_source |= replica.is_primary;
            replica.status = ReplicaScanStatus::Requested;
            requests.push((replica.node, replica.hash_only));
        }
        requests
    }

    /// Marks replicas with mismatching hashes for a full read, and returns whether there are any.
    /// Call once the quorum is met.
    pub fn refetch_mismatches(&mut self) -> bool {
        if self.hash_only {
            self.hash_only = self.all_hashes_match();
            let has_responded =
                |replica: &&mut ScanReplica| matches!(replica.status, ReplicaScanStatus::Rows(_));
            let needs_refetch = !self.hash_only;
            for replica in self.replicas.iter_mut().filter(has_responded).filter(|_| needs_refetch)
            {
                replica.status = ReplicaScanStatus::NotRequested;
                replica.has_mismatch = true;
            }
            return needs_refetch;
        }
        let mut replicas = self.replicas.iter();
        let reference_index = replicas.position(|replica| {
            !replica.hash_only
                && replica.is_primary
                && matches!(replica.status, ReplicaScanStatus::Rows(_))
        });
        // If no primary returned full rows, compare the other replicas' hashes against the first
        // response.
        let reference_index = reference_index.unwrap_or_else(|| {
            let has_responded =
                |replica: &ScanReplica| matches!(replica.status, ReplicaScanStatus::Rows(_));
            self.replicas.iter().position(has_responded).unwrap_or_default()
        });
        let (replicas_before, remaining_replicas) = self.replicas.split_at_mut(reference_index);
        let Some((reference_replica, replicas_after)) = remaining_replicas.split_first_mut() else {
            return false;
        };
        let ReplicaScanStatus::Rows(rows) = &reference_replica.status else {
            return false;
        };
        let mut needs_refetch = false;
        for replica in
            replicas_before.iter_mut().chain(replicas_after).filter(|replica| replica.hash_only)
        {
            if matches!(&replica.status, ReplicaScanStatus::Rows(replica_rows) if !common_prefix_matches(rows, replica_rows))
            {
                replica.status = ReplicaScanStatus::NotRequested;
                replica.has_mismatch = true;
                needs_refetch = true;
            }
        }
        if reference_replica.hash_only {
            reference_replica.status = ReplicaScanStatus::NotRequested;
            reference_replica.has_mismatch = true;
            needs_refetch = true;
        }
        needs_refetch
    }

    /// Returns whether all primaries returned the same hashes and no fallback returned a row.
    fn all_hashes_match(&self) -> bool {
        let mut responses = self.replicas.iter().filter_map(|replica| match &replica.status {
            ReplicaScanStatus::Rows(rows) if replica.is_primary || !rows.rows.is_empty() => {
                Some((replica, rows))
            }
            _ => None,
        });
        let Some((_, first_response)) = responses.next() else {
            return true;
        };
        responses.all(|(replica, rows)| {
            replica.is_primary && common_prefix_matches(first_response, rows)
        })
    }

    /// Records a replica's rows. An invalid response counts as a failure.
    pub fn on_rows(&mut self, node: NodeId, range: &KeyRange, reverse: bool, rows: ScanResponse) {
        let status = if is_valid_response(range, reverse, &rows) {
            ReplicaScanStatus::Rows(rows)
        } else {
            ReplicaScanStatus::Failed
        };
        self.record_result(node, status);
    }

    /// Records that a replica failed.
    pub fn on_failure(&mut self, node: NodeId) {
        self.record_result(node, ReplicaScanStatus::Failed);
    }

    fn record_result(&mut self, node: NodeId, status: ReplicaScanStatus) {
        let mut replicas = self.replicas.iter_mut();
        let replica = replicas.find(|replica| {
            replica.node == node && matches!(replica.status, ReplicaScanStatus::Requested)
        });
        if let Some(replica) = replica {
            replica.status = status;
        }
    }

    /// Hedges a slow read: queries one more primary and stops waiting for fallbacks.
    pub fn on_hedge(&mut self) {
        self.hedge_count += 1;
        for replica in self.replicas.iter_mut().filter(|replica| !replica.is_primary) {
            if matches!(replica.status, ReplicaScanStatus::Requested) {
                replica.status = ReplicaScanStatus::Failed;
            }
        }
    }

    /// Returns whether the quorum is met, pending or unattainable.
    pub fn quorum_status(&self) -> QuorumStatus {
        let count_replicas = |predicate: fn(&ScanReplica) -> bool| {
            self.replicas.iter().filter(|replica| predicate(replica)).count()
        };
        let responded_count = count_replicas(|replica| {
            replica.is_primary && matches!(replica.status, ReplicaScanStatus::Rows(_))
        });
        let in_flight_count = count_replicas(|replica| {
            replica.is_primary && matches!(replica.status, ReplicaScanStatus::Requested)
        });
        let pending_fallback_count = count_replicas(|replica| {
            !replica.is_primary && matches!(replica.status, ReplicaScanStatus::Requested)
        });
        match responded_count >= self.read_quorum {
            true if pending_fallback_count == 0 => QuorumStatus::Met,
            true => QuorumStatus::Waiting,
            false if in_flight_count == 0 => QuorumStatus::Unmet(responded_count as u32),
            false => QuorumStatus::Waiting,
        }
    }

    /// Returns the first replica in query order that returned rows, if any.
    pub fn source_node(&self) -> Option<NodeId> {
        let mut replicas = self.replicas.iter();
        let replica = replicas.find(|replica| matches!(replica.status, ReplicaScanStatus::Rows(_)));
        replica.map(|replica| replica.node)
    }

    /// Merges the replicas' rows by item key, stopping at the last key that every response covers.
    pub fn join(self, reverse: bool) -> RangeReadResult {
        let comes_before = |left_key: &ItemKey, right_key: &ItemKey| {
            if reverse { left_key > right_key } else { left_key < right_key }
        };
        let mut result = RangeReadResult::default();
        let mut is_first_response = true;
        let hashes_only = self.hash_only;
        for replica in self.replicas {
            let ReplicaScanStatus::Rows(ScanResponse { rows, done }) = replica.status else {
                continue;
            };
            let replica_last_key = rows.last().filter(|_| !done).map(|row| row.key.clone());
            result.last_key = match (result.last_key, replica_last_key) {
                (Some(left_key), Some(right_key)) => {
                    let is_left_shorter =
                        comes_before(&left_key, &right_key) != is_planted(PlantedBug::ShortRead);
                    Some(if is_left_shorter { left_key } else { right_key })
                }
                // One of the two responses covers the entire range.
                (_, _) if !is_first_response && is_planted(PlantedBug::ShortRead) => None,
                (left_key, right_key) => left_key.or(right_key),
            };
            if !replica.hash_only || hashes_only && is_first_response {
                result.rows = merge_sorted_rows(result.rows, rows, comes_before);
            }
            is_first_response = false;
        }
        if let Some(last_key) = &result.last_key {
            let is_covered = |row: &JoinedRow| !comes_before(last_key, &row.key);
            let covered_len = result.rows.partition_point(is_covered);
            result.rows.truncate(covered_len);
        }
        result
    }
}

/// Returns whether two responses have the same keys and hashes in the range that both cover.
fn common_prefix_matches(left: &ScanResponse, right: &ScanResponse) -> bool {
    let is_same = |(left, right): (&ScanRow, &ScanRow)| {
        left.key == right.key && left.state_hash == right.state_hash
    };
    let common_len = left.rows.len().min(right.rows.len());
    let may_have_more = |batch: &ScanResponse| batch.rows.len() > common_len || !batch.done;
    // Report a mismatch if one replica reached the end of the range with fewer rows than the other.
    let lengths_are_consistent =
        left.rows.len() == right.rows.len() || may_have_more(left) && may_have_more(right);
    lengths_are_consistent && left.rows.iter().zip(&right.rows).all(is_same)
}

/// Returns whether a response is sorted, within the range and makes progress, so that a faulty peer
/// cannot make a scan loop.
fn is_valid_response(range: &KeyRange, reverse: bool, response: &ScanResponse) -> bool {
    let rows = &response.rows;
    let in_order = rows
        .is_sorted_by(|left, next| if reverse { left.key > next.key } else { left.key < next.key });
    let in_range = rows.iter().all(|row| range.contains(&row.key));
    in_order && in_range && (response.done || !rows.is_empty())
}

/// Merges two lists of rows that are sorted by item key. Rows with the same key have their sibling
/// sets combined.
fn merge_sorted_rows(
    existing_rows: Vec<JoinedRow>,
    incoming: Vec<ScanRow>,
    comes_before: impl Fn(&ItemKey, &ItemKey) -> bool,
) -> Vec<JoinedRow> {
    let incoming = incoming.into_iter().map(|row| JoinedRow {
        key: row.key,
        state_hash: Some(row.state_hash),
        set: row.set,
        visible_until_us: row.visible_until_us,
    });
    if existing_rows.is_empty() {
        return incoming.collect();
    }
    let mut merged_rows = Vec::with_capacity(existing_rows.len());
    let mut incoming = incoming.peekable();
    for mut row in existing_rows {
        while let Some(incoming_row) =
            incoming.next_if(|incoming_row| comes_before(&incoming_row.key, &row.key))
        {
            merged_rows.push(incoming_row);
        }
        if let Some(incoming_row) = incoming.next_if(|incoming_row| incoming_row.key == row.key)
            && incoming_row.state_hash != row.state_hash
            && let (Some(set), Some(incoming)) = (&mut row.set, &incoming_row.set)
        {
            set.sync(incoming);
            row.state_hash = None;
            row.visible_until_us = set.visible_until_us();
        }
        merged_rows.push(row);
    }
    merged_rows.extend(incoming);
    merged_rows
}

#[cfg(test)]
mod tests;
