//! Quorum reads of a partition's Merkle bucket hashes. Incremental backups use them to skip
//! unchanged buckets.
//!
//! This node sends its bucket hashes to other primaries, which report the ones that differ. Every
//! hash not marked as divergent is shared by at least R primaries, so a backup that later sees the
//! same hash has missed none of their writes.
//!
//! Only a primary whose trees are built can serve the request. Other nodes reject it, and the
//! backup scans the partition instead.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::NodeId;
use kinfold_causality::merkle::{FANOUT, MerkleHash};

use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult,
    MAX_BRANCHES_PER_MESSAGE,
};
use crate::effect::{BucketHashRequest, BucketHashes, Effect, RequestId};
use crate::io::Io;
use crate::message::Rejection;
use crate::trees::MerkleTrees;

/// Maximum concurrent bucket hash queries per node; more are rejected. Each holds at most 64 KiB.
const MAX_CONCURRENT_QUERIES: usize = 256;

struct PendingHashQuery {
    request_id: RequestId,
    hashes: Vec<MerkleHash>,
    divergent_buckets: BTreeSet<u32>,
    pending_responses: usize,
    read_quorum: u32,
    deadline_ms: u64,
}

/// The bucket hash queries in progress on this node.
#[derive(Default)]
pub(crate) struct BucketHashQueries(BTreeMap<u64, PendingHashQuery>);

fn respond(io: &mut Io<'_>, request_id: RequestId, hashes: Result<BucketHashes, Rejection>) {
    io.effects.push(Effect::BucketHashes { request: request_id, hashes });
}

impl BucketHashQueries {
    /// Starts comparing the partition's bucket hashes with R - 1 other primaries.
    pub fn on_request(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        request_id: RequestId,
        params: &BucketHashRequest,
    ) {
        let replication_factor = io.cluster.replication_factor_of(params.table);
        let preference_list = io.cluster.read_ring().map_or(&[][..], |ring| {
            let partition_exists = params.partition.0 < ring.layout().partitions();
            if partition_exists { ring.preference_list(params.partition) } else { &[] }
        });
        let primaries =
            &preference_list[..preference_list.len().min(usize::from(replication_factor))];
        // Callers group tables by `n`, which does not identify a tree while it changes.
        let can_serve = primaries.contains(&io.me)
            && !io.cluster.membership.is_n_changing()
            && io.cluster.has_complete_replica(params.table, params.partition);
        let hashes =
            trees.bucket_hashes(params.partition, replication_factor).filter(|_| can_serve);
        let Some(hashes) = hashes.filter(|_| self.0.len() < MAX_CONCURRENT_QUERIES) else {
            let reason = "no checksums are available for this partition; read its items".to_owned();
            return respond(io, request_id, Err(Rejection::NotReady(reason)));
        };
        let peers: Vec<NodeId> = primaries
            .iter()
            .copied()
            .filter(|node| *node != io.me && io.cluster.membership.is_up_and_fully_synced(*node))
            .take(params.r.saturating_sub(1) as usize)
            .collect();
        if peers.len() + 1 < params.r as usize {
            let rejection = Rejection::quorum_unmet(params.r, peers.len() as u32 + 1, false);
            return respond(io, request_id, Err(rejection));
        }
        let tree_nodes: Vec<(u32, Vec<MerkleHash>)> = hashes
            .chunks(FANOUT as usize)
            .zip(0..)
            .map(|(children, index)| (index, children.to_vec()))
            .collect();
        let query_id = io.next_id();
        let mut pending_responses = 0;
        for node in peers {
            for chunk in tree_nodes.chunks(MAX_BRANCHES_PER_MESSAGE) {
                let params = AntiEntropyRequest::CompareBranches {
                    partition: params.partition,
                    class: replication_factor,
                    level: trees.depth() - 1,
                    nodes: chunk.to_vec(),
                };
                io.send_request(node, AntiEntropyCaller::BucketHashes(query_id), params);
                pending_responses += 1;
            }
        }
        let query = PendingHashQuery {
            request_id,
            hashes,
            divergent_buckets: BTreeSet::new(),
            pending_responses,
            read_quorum: params.r,
            deadline_ms: io.now.monotonic_ms + params.timeout_ms,
        };
        self.0.insert(query_id, query);
        self.finish_if_complete(io, query_id);
    }

    /// Records the Merkle buckets whose hashes differ between the responding primary and this node.
    pub fn on_response(&mut self, io: &mut Io<'_>, query_id: u64, response: AntiEntropyResult) {
        let Some(query) = self.0.get_mut(&query_id) else {
            return;
        };
        match response {
            Ok(AntiEntropyResponse::DifferingBranches(differing_buckets)) => {
                query.divergent_buckets.extend(differing_buckets);
                query.pending_responses -= 1;
                self.finish_if_complete(io, query_id);
            }
            _ => self.on_lost(io, query_id),
        }
    }

    /// Fails the query because a primary did not respond.
    pub fn on_lost(&mut self, io: &mut Io<'_>, query_id: u64) {
        if let Some(query) = self.0.remove(&query_id) {
            let rejection =
                Rejection::quorum_unmet(query.read_quorum, query.read_quorum - 1, false);
            respond(io, query.request_id, Err(rejection));
        }
    }

    /// Fails queries whose deadline has passed.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let timed_out_queries = self.0.iter().filter(|(_, query)| now_ms >= query.deadline_ms);
        let timed_out_queries: Vec<u64> =
            timed_out_queries.map(|(query_id, _)| *query_id).collect();
        for query_id in timed_out_queries {
            self.on_lost(io, query_id);
        }
    }

    fn finish_if_complete(&mut self, io: &mut Io<'_>, query_id: u64) {
        if self.0.get(&query_id).is_none_or(|query| query.pending_responses > 0) {
            return;
        }
        if let Some(PendingHashQuery { request_id, hashes, divergent_buckets, .. }) =
            self.0.remove(&query_id)
        {
            respond(io, request_id, Ok(BucketHashes { hashes, divergent_buckets }));
        }
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{ItemKey, Partition, TableId};
    use kinfold_causality::siblings::StateHash;

    use super::*;
    use crate::effect::LeafChange;
    use crate::io::tests::test_node::TestNode;

    /// Returns the response that the query emitted as an effect.
    fn take_response(test_node: &mut TestNode) -> Result<BucketHashes, Rejection> {
        let effects = std::mem::take(&mut test_node.node_state.effects);
        let mut responses = effects.into_iter().filter_map(|effect| match effect {
            Effect::BucketHashes { hashes, .. } => Some(hashes),
            _ => None,
        });
        responses.next().expect("a response was emitted")
    }

    #[test]
    fn query_is_rejected_before_trees_are_built() {
        let (mut test_node, mut queries) = (TestNode::new(), BucketHashQueries::default());
        let trees = MerkleTrees::default();
        let params =
            BucketHashRequest { table: TableId(1), partition: Partition(0), r: 1, timeout_ms: 100 };
        queries.on_request(&mut test_node.io(), &trees, RequestId(1), &params);
        assert!(matches!(take_response(&mut test_node), Err(Rejection::NotReady(_))));
    }

    #[test]
    fn buckets_that_differ_on_a_peer_are_marked_divergent() {
        let (mut test_node, mut queries) = (TestNode::new(), BucketHashQueries::default());
        let new_query = |pending_responses| PendingHashQuery {
            request_id: RequestId(1),
            hashes: vec![MerkleHash(7); 16],
            divergent_buckets: BTreeSet::new(),
            pending_responses,
            read_quorum: 2,
            deadline_ms: u64::MAX,
        };
        queries.0.insert(5, new_query(2));
        queries.on_response(
            &mut test_node.io(),
            5,
            Ok(AntiEntropyResponse::DifferingBranches(vec![3])),
        );
        queries.on_response(
            &mut test_node.io(),
            5,
            Ok(AntiEntropyResponse::DifferingBranches(vec![])),
        );
        let hashes = take_response(&mut test_node).expect("the query succeeds");
        assert_eq!((hashes.hashes.len(), hashes.divergent_buckets), (16, BTreeSet::from([3])));
        queries.0.insert(6, new_query(1));
        queries.on_lost(&mut test_node.io(), 6);
        assert!(take_response(&mut test_node).is_err());
    }

    #[test]
    fn item_change_affects_exactly_one_bucket() {
        let mut trees = MerkleTrees::with_one_partition();
        let key = ItemKey::new(TableId(1), b"a", None);
        let old_hashes = trees.bucket_hashes(Partition(0), 3).expect("known");
        let change = LeafChange {
            partition: Partition(0),
            key,
            old_hash: None,
            new_hash: Some(StateHash([1; 16])),
            due_times: Default::default(),
            replaced_corrupt_row: false,
            log_entry: None,
        };
        trees.on_change(&change, 3);
        let new_hashes = trees.bucket_hashes(Partition(0), 3).expect("known");
        let differing_buckets = old_hashes.iter().zip(&new_hashes).filter(|(old, new)| old != new);
        assert_eq!(differing_buckets.count(), 1);
    }
}
