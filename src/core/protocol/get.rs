//! The state machine of a quorum read (Dynamo, section 4.5; modelled on `riak_kv_get_core`).
//!
//! The coordinator queries the first N reachable nodes of the preference list: one for the full
//! state, and the others for a hash (digest reads). It responds once the joined state includes R
//! replicas. It then waits for the remaining responses, and read-repairs every primary that
//! differs.
//!
//! Guarantees: the result is the join of at least R replicas, unless the owner
//! [ends the read early](QuorumRead::respond_now). A failed read never counts as an
//! absent item, and neither does an empty fallback. Replicas that agree cause no writes.

use kinfold_causality::context::Context;
use kinfold_causality::evicted_keys::{key_gap, keys_of_siblings};
use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::{IdempotencyRecord, MAX_IDEMPOTENCY_KEYS};
use kinfold_causality::siblings::{SiblingSet, StateHash};

use crate::message::ReadResponse;
use crate::planted_bugs::{PlantedBug, is_planted};

/// The progress of a quorum read on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplicaReadStatus {
    NotRequested,
    /// A request for the hash or the full state is in flight.
    Requested {
        hash_only: bool,
    },
    /// The replica returned this state hash.
    HashReceived(StateHash),
    /// The replica returned its full state, which has this hash and has been merged into the read
    /// result.
    StateMerged(StateHash),
    /// The replica's hash matched none of the full states received so far, so the replica's full
    /// state was requested.
    FullStateRequested(StateHash),
    /// The node is a fallback that does not have the item.
    EmptyFallback,
    /// The node could not be reached, or could not read its store.
    Failed,
}

struct Replica {
    node: NodeId,
    is_primary: bool,
    /// Whether the failure detector considered the node up when the read started.
    is_up: bool,
    status: ReplicaReadStatus,
}

impl Replica {
    fn is_in_flight(&self) -> bool {
        matches!(
            self.status,
            ReplicaReadStatus::Requested { .. } | ReplicaReadStatus::FullStateRequested(_)
        )
    }
}

/// An action that the coordinator of a quorum read must perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GetAction {
    /// Request a replica's state, or only its hash.
    ReadReplica { node: NodeId, hash_only: bool },
    /// The quorum is met: respond with this state and its hash.
    Respond { set: SiblingSet, hash: StateHash },
    /// Fail the read, because fewer than R replicas responded.
    QuorumUnmet { responses: u32 },
    /// Read repair: send the joined state to a stale primary.
    Repair { node: NodeId, set: SiblingSet },
}

/// The coordinator's state for one quorum read.
pub struct QuorumRead {
    replicas: Vec<Replica>,
    r: usize,
    n: usize,
    /// Whether a fallback that has the item counts towards R.
    counts_fallbacks: bool,
    joined_state: SiblingSet,
    /// Cached hash of `joined_state`, since hashing costs more than joining equal states. Undefined
    /// while `joined_state` is empty.
    joined_hash: StateHash,
    /// The largest [`key_gap`] between the states, or `None` if they are equal.
    key_gap: Option<usize>,
    has_responded: bool,
    is_finished: bool,
}

impl QuorumRead {
    /// Starts a quorum read. The first `n` nodes of `preference_list` are the primaries. Reads the
    /// full state from the local replica if possible, to save a transfer. `is_up` queries the
    /// failure detector.
    pub fn new(
        preference_list: &[NodeId],
        n: usize,
        r: usize,
        strict_quorum: bool,
        local_node: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> (Self, Vec<GetAction>) {
        let candidate_count =
            if strict_quorum { n.min(preference_list.len()) } else { preference_list.len() };
        let mut replicas: Vec<Replica> = preference_list[..candidate_count]
            .iter()
            .enumerate()
            .map(|(index, &node)| Replica {
                node,
                is_primary: index < n,
                is_up: node == local_node || is_up(node),
                status: ReplicaReadStatus::NotRequested,
            })
            .collect();
        let live_count = replicas.iter().filter(|replica| replica.is_up).count();
        if live_count < replicas.len() {
            // Try nodes that seem down last, but do try them: the failure detector may be stale.
            replicas.sort_by_key(|replica| !replica.is_up);
        }
        let mut quorum_read = QuorumRead {
            replicas,
            r,
            n,
            counts_fallbacks: true,
            joined_state: SiblingSet::new(),
            joined_hash: StateHash([0; 16]),
            key_gap: None,
            has_responded: false,
            is_finished: false,
        };
        let initial_read_count =
            quorum_read.n.min(live_count.max(quorum_read.r)).min(quorum_read.replicas.len());
        let full_read_index = quorum_read.replicas[..initial_read_count]
            .iter()
            .position(|replica| replica.node == local_node)
            .unwrap_or(0);
        let mut actions = Vec::with_capacity(initial_read_count);
        for index in 0..initial_read_count {
            quorum_read.read_replica(index, index != full_read_index, &mut actions);
        }
        // Check right away whether the read has failed, since there are fewer than R candidate
        // nodes.
        if initial_read_count < r {
            quorum_read.advance(&mut actions);
        }
        (quorum_read, actions)
    }

    fn read_replica(&mut self, index: usize, hash_only: bool, actions: &mut Vec<GetAction>) {
        let replica = &mut self.replicas[index];
        replica.status = match replica.status {
            ReplicaReadStatus::HashReceived(hash) => ReplicaReadStatus::FullStateRequested(hash),
            _ => ReplicaReadStatus::Requested { hash_only },
        };
        actions.push(GetAction::ReadReplica { node: replica.node, hash_only });
    }

    /// Makes only primaries count towards R, so that two majorities intersect.
    pub fn count_only_primaries(&mut self) {
        self.counts_fallbacks = false;
    }

    /// Returns the nodes whose state the result includes, in the order of preference, and whether each
    /// is a primary.
    pub fn responders(&self) -> impl Iterator<Item = (NodeId, bool)> {
        let has_responded = |replica: &&Replica| {
            self.is_joined(replica) || replica.status == ReplicaReadStatus::EmptyFallback
        };
        self.replicas.iter().filter(has_responded).map(|replica| (replica.node, replica.is_primary))
    }

    /// Returns whether fewer than `r` primaries have responded or still can. A fallback that is merely
    /// faster than a live primary does not count as an outage.
    pub fn lacks_primaries(&self) -> bool {
        let is_available = |replica: &&Replica| {
            self.is_joined(replica) || replica.is_up && replica.status != ReplicaReadStatus::Failed
        };
        self.replicas.iter().filter(|replica| replica.is_primary).filter(is_available).count()
            < self.r
    }

    /// Returns the primaries whose state the result lacks, and the fallbacks that have yet to respond.
    pub fn missing_nodes(&self) -> impl Iterator<Item = NodeId> {
        let is_missing = |replica: &&Replica| {
            !self.is_joined(replica) && (replica.is_primary || replica.is_in_flight())
        };
        self.replicas.iter().filter(is_missing).map(|replica| replica.node)
    }

    /// Returns whether the read would have its quorum if the fallbacks with the item counted.
    pub fn has_quorum_with_fallbacks(&self) -> bool {
        self.replicas.iter().filter(|replica| self.is_joined(replica)).count() >= self.r
    }

    /// Returns whether a node has returned a trace of the item.
    pub fn has_found_item(&self) -> bool {
        !self.joined_state.is_empty()
    }

    /// Returns whether the read has its result, or has failed.
    pub fn has_responded(&self) -> bool {
        self.has_responded
    }

    /// Queries every primary that has not been asked, because it seems down.
    pub fn query_all_primaries(&mut self) -> Vec<GetAction> {
        let mut actions = Vec::new();
        while let Some(index) = self.next_unqueried_index(false) {
            self.read_replica(index, false, &mut actions);
        }
        actions
    }

    /// Responds with the state of the nodes that have responded, however few.
    pub fn respond_now(&mut self) -> GetAction {
        self.has_responded = true;
        let hash = if self.joined_state.is_empty() { StateHash::EMPTY } else { self.joined_hash };
        GetAction::Respond { set: self.joined_state.clone(), hash }
    }

    /// Returns whether the read, including read repair, is finished.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the writes whose values later responses may omit, or `None` before the first state.
    pub fn known_writes(&self) -> Option<Context> {
        let mut known = self.joined_state.context().clone();
        known.retain(|actor| !actor.is_idempotency_key());
        (!known.is_empty()).then_some(known)
    }

    /// Returns the keys of the siblings that may be duplicates, which a replica would have dropped
    /// from the joined state if it had not evicted their keys.
    pub fn suspect_keys(&self) -> impl Iterator<Item = IdempotencyRecord> {
        // A stale attempt is new, but its replica is far behind. One from before an outage is old.
        let min_newer_keys = self
            .key_gap
            .map(|gap| if gap >= MAX_IDEMPOTENCY_KEYS / 2 { 0 } else { MAX_IDEMPOTENCY_KEYS });
        min_newer_keys.into_iter().flat_map(|count| keys_of_siblings(&self.joined_state, count))
    }

    /// Handles a replica's response.
    pub fn on_response(&mut self, node: NodeId, response: ReadResponse) -> Vec<GetAction> {
        let hash = match &response {
            ReadResponse::State(set) => set.hash(),
            ReadResponse::Hash { hash, .. } => *hash,
        };
        self.on_response_with_hash(node, response, hash)
    }

    /// Handles a response whose state hash is already known, as it is for a row from the local
    /// store.
    pub fn on_response_with_hash(
        &mut self,
        node: NodeId,
        response: ReadResponse,
        hash: StateHash,
    ) -> Vec<GetAction> {
        debug_assert!(
            !matches!(&response, ReadResponse::State(set) if set.hash() != hash),
            "the hash must match the state"
        );
        let mut actions = Vec::new();
        let Some(replica) = self.replicas.iter_mut().find(|replica| replica.node == node) else {
            return actions;
        };
        match (response, replica.status) {
            // Ignore duplicate and late responses.
            (
                _,
                ReplicaReadStatus::NotRequested
                | ReplicaReadStatus::StateMerged(_)
                | ReplicaReadStatus::EmptyFallback,
            )
            | (
                ReadResponse::Hash { .. },
                ReplicaReadStatus::HashReceived(_) | ReplicaReadStatus::FullStateRequested(_),
            ) => return actions,
            (ReadResponse::State(set), _)
                if set.is_empty()
                    && !replica.is_primary
                    && !is_planted(PlantedBug::EmptyFallbackCounts) =>
            {
                replica.status = ReplicaReadStatus::EmptyFallback;
            }
            (ReadResponse::Hash { is_empty: true, .. }, _)
                if !replica.is_primary && !is_planted(PlantedBug::EmptyFallbackCounts) =>
            {
                replica.status = ReplicaReadStatus::EmptyFallback;
            }
            (ReadResponse::State(set), _) => {
                replica.status = ReplicaReadStatus::StateMerged(hash);
                if self.joined_state.is_empty() {
                    self.joined_state = set;
                    self.joined_hash = hash;
                } else if hash != self.joined_hash {
                    self.key_gap = self.key_gap.max(Some(key_gap(&self.joined_state, &set)));
                    if self.joined_state.sync(&set) {
                        self.joined_hash = self.joined_state.hash();
                    }
                }
            }
            (ReadResponse::Hash { .. }, _) => {
                replica.status = ReplicaReadStatus::HashReceived(hash)
            }
        }
        self.advance(&mut actions);
        actions
    }

    /// Handles a replica that is unreachable or failed to read.
    pub fn on_failure(&mut self, node: NodeId) -> Vec<GetAction> {
        let mut actions = Vec::new();
        if let Some(replica) = self.replicas.iter_mut().find(|replica| replica.node == node)
            && replica.is_in_flight()
        {
            replica.status = ReplicaReadStatus::Failed;
            self.advance(&mut actions);
        }
        actions
    }

    /// Hedges a slow read by querying one more node. If only hashes have arrived so far, also
    /// requests the full state from a replica that returned a hash.
    pub fn on_hedge(&mut self) -> Vec<GetAction> {
        let mut actions = Vec::new();
        if self.has_responded || self.is_finished {
            return actions;
        }
        if !self
            .replicas
            .iter()
            .any(|replica| matches!(replica.status, ReplicaReadStatus::StateMerged(_)))
            && let Some(index) = self
                .replicas
                .iter()
                .position(|replica| matches!(replica.status, ReplicaReadStatus::HashReceived(_)))
        {
            self.read_replica(index, false, &mut actions);
        }
        if let Some(index) = self.next_unqueried_index(true) {
            self.read_replica(index, false, &mut actions);
        }
        actions
    }

    /// Fails all outstanding replica reads at the deadline, and repairs the replicas known to be
    /// stale.
    pub fn on_timeout(&mut self) -> Vec<GetAction> {
        let mut actions = Vec::new();
        for replica in &mut self.replicas {
            if replica.is_in_flight() {
                replica.status = ReplicaReadStatus::Failed;
            }
        }
        if !self.has_responded && !self.is_finished {
            self.has_responded = true;
            actions.push(GetAction::QuorumUnmet { responses: self.quorum_count() as u32 });
        }
        self.finish(&mut actions);
        actions
    }

    fn next_unqueried_index(&self, includes_fallbacks: bool) -> Option<usize> {
        self.replicas.iter().position(|replica| {
            replica.status == ReplicaReadStatus::NotRequested
                && (replica.is_primary || includes_fallbacks)
        })
    }

    /// Returns whether a full replica state with this hash has been merged into the read result.
    fn has_merged_state(&self, hash: StateHash) -> bool {
        self.replicas.iter().any(|replica| replica.status == ReplicaReadStatus::StateMerged(hash))
    }

    /// Returns whether the read result includes the state of a primary, or of a fallback with the item.
    fn is_joined(&self, replica: &Replica) -> bool {
        match replica.status {
            ReplicaReadStatus::StateMerged(_) => true,
            ReplicaReadStatus::HashReceived(hash) => {
                self.has_merged_state(hash) || is_planted(PlantedBug::MismatchedDigestCounts)
            }
            _ => false,
        }
    }

    /// Returns the number of replicas that count towards R.
    fn quorum_count(&self) -> usize {
        let may_count = |replica: &&Replica| replica.is_primary || self.counts_fallbacks;
        self.replicas.iter().filter(may_count).filter(|replica| self.is_joined(replica)).count()
    }

    fn in_flight_count(&self) -> usize {
        self.replicas.iter().filter(|replica| replica.is_in_flight()).count()
    }

    /// Returns the number of replicas whose hash matches no full state received so far. Once a full
    /// state arrives, each of these replicas either counts towards R or is asked for its own full
    /// state.
    fn unmatched_hash_count(&self) -> usize {
        let is_unmatched = |replica: &&Replica| match replica.status {
            ReplicaReadStatus::HashReceived(hash) => {
                !self.has_merged_state(hash) && !is_planted(PlantedBug::MismatchedDigestCounts)
            }
            _ => false,
        };
        self.replicas.iter().filter(is_unmatched).count()
    }

    fn advance(&mut self, actions: &mut Vec<GetAction>) {
        if self.is_finished {
            return;
        }
        let has_full_state = self
            .replicas
            .iter()
            .any(|replica| matches!(replica.status, ReplicaReadStatus::StateMerged(_)));
        let is_state_in_flight = self.replicas.iter().any(|replica| {
            matches!(
                replica.status,
                ReplicaReadStatus::Requested { hash_only: false }
                    | ReplicaReadStatus::FullStateRequested(_)
            )
        });
        // Request the full state from each replica whose hash matches no state received so far. If
        // no full state has arrived yet, ask only one replica.
        if has_full_state || !is_state_in_flight {
            for index in 0..self.replicas.len() {
                if let ReplicaReadStatus::HashReceived(hash) = self.replicas[index].status
                    && !self.has_merged_state(hash)
                {
                    self.read_replica(index, false, actions);
                    if !has_full_state {
                        break;
                    }
                }
            }
        }
        if !self.has_responded {
            if self.quorum_count() >= self.r {
                actions.push(self.respond_now());
            } else {
                self.query_more_replicas(actions);
            }
        }
        if self.in_flight_count() == 0 {
            self.finish(actions);
        }
    }

    /// Queries more nodes until the read quorum R is attainable. Fails the read if no node is left
    /// to query and no request is in flight.
    fn query_more_replicas(&mut self, actions: &mut Vec<GetAction>) {
        loop {
            if self.quorum_count() + self.in_flight_count() + self.unmatched_hash_count() >= self.r
            {
                return;
            }
            // A write goes to the first N reachable nodes, so later fallbacks would add nothing.
            let needs_fallbacks = self.responders().count() < self.n;
            let Some(index) = self.next_unqueried_index(needs_fallbacks) else { break };
            self.read_replica(index, false, actions);
        }
        if self.in_flight_count() == 0 {
            self.has_responded = true;
            actions.push(GetAction::QuorumUnmet { responses: self.quorum_count() as u32 });
        }
    }

    fn finish(&mut self, actions: &mut Vec<GetAction>) {
        if self.is_finished {
            return;
        }
        self.is_finished = true;
        if self.joined_state.is_empty() {
            return;
        }
        let joined_hash = self.joined_hash;
        for replica in self.replicas.iter().filter(|replica| replica.is_primary) {
            let is_stale = match replica.status {
                ReplicaReadStatus::StateMerged(hash) | ReplicaReadStatus::HashReceived(hash) => {
                    hash != joined_hash
                }
                _ => false,
            };
            if is_stale {
                actions
                    .push(GetAction::Repair { node: replica.node, set: self.joined_state.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::siblings::Version;

    use super::*;

    fn state(counters: &[u64]) -> SiblingSet {
        let mut set = SiblingSet::new();
        for &counter in counters {
            let actor = Actor { node: NodeId(9), epoch: Epoch(1) };
            let version =
                Version::new(Some(bytes::Bytes::from_static(b"v")), "text/plain".into(), counter);
            set.put(&Context::new(), Dot { actor, counter }, version);
        }
        set
    }

    fn hash_response(set: &SiblingSet) -> ReadResponse {
        ReadResponse::Hash { hash: set.hash(), is_empty: set.is_empty() }
    }

    fn respond_action(set: &SiblingSet) -> GetAction {
        GetAction::Respond { set: set.clone(), hash: set.hash() }
    }

    fn read_replica(node: u64, hash_only: bool) -> GetAction {
        GetAction::ReadReplica { node: NodeId(node), hash_only }
    }

    /// Starts a read coordinated by node 1, the first of three primaries.
    fn start_read(
        node_count: u64,
        r: usize,
        strict_quorum: bool,
        down_nodes: &[u64],
    ) -> (QuorumRead, Vec<GetAction>) {
        let preference_list: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        QuorumRead::new(&preference_list, 3, r, strict_quorum, NodeId(1), |node| {
            !down_nodes.contains(&node.0)
        })
    }

    #[test]
    fn matching_hashes_meet_quorum_without_read_repair() {
        let set = state(&[1]);
        let (mut quorum_read, actions) = start_read(3, 2, false, &[]);
        assert_eq!(actions, [read_replica(1, false), read_replica(2, true), read_replica(3, true)]);
        assert_eq!(quorum_read.on_response(NodeId(2), hash_response(&set)), []);
        assert_eq!(
            quorum_read.on_response(NodeId(1), ReadResponse::State(set.clone())),
            [respond_action(&set)]
        );
        assert_eq!(quorum_read.on_response(NodeId(3), hash_response(&set)), []);
        assert!(quorum_read.is_finished());
    }

    #[test]
    fn mismatched_hash_counts_only_after_full_read() {
        let (old_state, new_state) = (state(&[1]), state(&[1, 2]));
        let (mut quorum_read, _) = start_read(3, 2, false, &[]);
        assert_eq!(quorum_read.on_response(NodeId(1), ReadResponse::State(old_state.clone())), []);
        assert_eq!(
            quorum_read.on_response(NodeId(2), hash_response(&new_state)),
            [read_replica(2, false)]
        );
        assert_eq!(
            quorum_read.on_response(NodeId(2), ReadResponse::State(new_state.clone())),
            [respond_action(&new_state)]
        );
        // The last response triggers read repair of both stale replicas.
        let repair_action = |node| GetAction::Repair { node: NodeId(node), set: new_state.clone() };
        assert_eq!(
            quorum_read.on_response(NodeId(3), hash_response(&old_state)),
            [repair_action(1), repair_action(3)]
        );
    }

    #[test]
    fn hashes_alone_do_not_meet_quorum() {
        let set = state(&[1]);
        let (mut quorum_read, _) = start_read(3, 2, false, &[]);
        assert_eq!(quorum_read.on_response(NodeId(2), hash_response(&set)), []);
        assert_eq!(quorum_read.on_response(NodeId(3), hash_response(&set)), []);
        // The full read fails, so the state is requested from another replica.
        assert_eq!(quorum_read.on_failure(NodeId(1)), [read_replica(2, false)]);
        assert_eq!(
            quorum_read.on_response(NodeId(2), ReadResponse::State(set.clone())),
            [respond_action(&set)]
        );
    }

    #[test]
    fn empty_fallback_does_not_count_towards_quorum() {
        let (mut quorum_read, actions) = start_read(5, 2, false, &[2, 3]);
        assert_eq!(actions, [read_replica(1, false), read_replica(4, true), read_replica(5, true)]);
        let empty_state = SiblingSet::new();
        assert_eq!(
            quorum_read.on_response(NodeId(1), ReadResponse::State(empty_state.clone())),
            []
        );
        assert_eq!(quorum_read.on_response(NodeId(4), hash_response(&empty_state)), []);
        // A fallback's empty full state does not count towards R, so the read tries the primaries
        // that seem down.
        let actions = quorum_read.on_response(NodeId(5), ReadResponse::State(empty_state));
        assert_eq!(actions, [read_replica(2, false)]);
        assert_eq!(quorum_read.on_failure(NodeId(2)), [read_replica(3, false)]);
        assert_eq!(quorum_read.on_failure(NodeId(3)), [GetAction::QuorumUnmet { responses: 1 }]);
    }

    #[test]
    fn fallback_with_data_counts_towards_quorum() {
        let set = state(&[1]);
        let (mut quorum_read, _) = start_read(4, 2, false, &[2]);
        quorum_read.on_response(NodeId(1), ReadResponse::State(set.clone()));
        assert_eq!(quorum_read.on_response(NodeId(4), hash_response(&set)), [respond_action(&set)]);
    }

    #[test]
    fn failed_read_is_not_treated_as_absent() {
        let (mut quorum_read, _) = start_read(3, 3, false, &[]);
        let empty_state = SiblingSet::new();
        quorum_read.on_response(NodeId(1), ReadResponse::State(empty_state.clone()));
        quorum_read.on_response(NodeId(2), hash_response(&empty_state));
        assert_eq!(quorum_read.on_failure(NodeId(3)), [GetAction::QuorumUnmet { responses: 2 }]);
    }

    #[test]
    fn strict_quorum_reads_only_primaries() {
        let (mut quorum_read, actions) = start_read(5, 2, true, &[2]);
        assert_eq!(actions, [read_replica(1, false), read_replica(3, true)]);
        assert_eq!(quorum_read.on_failure(NodeId(3)), [read_replica(2, false)]);
        assert_eq!(quorum_read.on_failure(NodeId(2)), []);
    }

    #[test]
    fn early_hashes_do_not_trigger_extra_reads() {
        let set = state(&[1]);
        let (mut quorum_read, actions) = start_read(5, 2, false, &[]);
        assert_eq!(actions, [read_replica(1, false), read_replica(2, true), read_replica(3, true)]);
        assert_eq!(quorum_read.on_response(NodeId(2), hash_response(&set)), []);
        assert_eq!(quorum_read.on_response(NodeId(3), hash_response(&set)), []);
        // When the full read fails, it is retried on a replica that sent a hash, not on a new node.
        assert_eq!(quorum_read.on_failure(NodeId(1)), [read_replica(2, false)]);
        assert_eq!(
            quorum_read.on_response(NodeId(2), ReadResponse::State(set.clone())),
            [respond_action(&set)]
        );
    }

    #[test]
    fn hedge_requests_full_state_if_none_arrived() {
        let set = state(&[1]);
        let (mut quorum_read, _) = start_read(4, 2, false, &[]);
        assert_eq!(quorum_read.on_response(NodeId(2), hash_response(&set)), []);
        assert_eq!(quorum_read.on_hedge(), [read_replica(2, false), read_replica(4, false)]);
        assert_eq!(quorum_read.on_response(NodeId(2), ReadResponse::State(set.clone())), []);
        assert_eq!(quorum_read.on_response(NodeId(3), hash_response(&set)), [respond_action(&set)]);
    }

    #[test]
    fn timeout_fails_read_and_ignores_late_responses() {
        let (mut quorum_read, _) = start_read(3, 3, false, &[]);
        quorum_read.on_response(NodeId(1), ReadResponse::State(state(&[1])));
        assert_eq!(quorum_read.on_timeout(), [GetAction::QuorumUnmet { responses: 1 }]);
        assert!(quorum_read.is_finished());
        assert_eq!(quorum_read.on_response(NodeId(2), hash_response(&state(&[1]))), []);
    }
}
