//! The state machine of a sloppy quorum write with hinted handoff (Dynamo, sections 4.5 and 4.6).
//!
//! Once the coordinator has stored a write, this state machine replicates it to the other
//! primaries. There is one *replica set* per active layout and value of `n`. Every primary gets
//! the write, and each set needs its quorum (all of its nodes, for an older set that is smaller).
//!
//! If a primary is down, fails or exceeds the hedge delay, the next fallback stores the write with
//! a hint. If no fallback is left, the coordinator stores the hint itself. The fallback of a primary
//! whose disk is full does not count towards the quorum, because reads still go to that primary.
//!
//! Guarantees: the write succeeds only when every replica set has its quorum of durable
//! acknowledgements. Regardless of the outcome, each primary either acknowledges the write or has a
//! durable hint on a node that stored it.

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::MAX_REPLICATION_FACTOR;
use kinfold_cluster::membership::MAX_LAYOUTS;

use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of replica sets per write: one for each active layout and value of `n`.
pub const MAX_REPLICA_SETS: usize = MAX_LAYOUTS * MAX_REPLICATION_FACTOR as usize;
const _: () = assert!(MAX_REPLICA_SETS <= u128::BITS as usize);

/// A set of primaries, and the number of them that must acknowledge a write.
#[derive(Clone, Debug)]
pub struct ReplicaSet {
    pub primaries: Vec<NodeId>,
    pub quorum: usize,
}

/// A bit mask with one bit per replica set.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct ReplicaSetMask(u128);

impl ReplicaSetMask {
    fn with_replica_set(self, set_index: usize) -> Self {
        ReplicaSetMask(self.0 | 1 << set_index)
    }

    fn union(self, other: ReplicaSetMask) -> Self {
        ReplicaSetMask(self.0 | other.0)
    }

    fn contains(self, set_index: usize) -> bool {
        self.0 & (1 << set_index) != 0
    }
}

/// The progress of replicating a write to one primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ReplicaWriteStatus {
    /// The write was sent to the primary, but is not acknowledged yet. If `hedged`, the write was
    /// also sent to a fallback.
    Sent { hedged: bool },
    /// The primary acknowledged the write.
    Acked,
    /// The write was sent to this fallback node with a hint, but is not acknowledged yet.
    SentToFallback(NodeId),
    /// A fallback stored the write with a hint.
    HintedOnFallback,
    /// The coordinator itself stores the hint for this primary.
    HintedLocally,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ReplicaWrite {
    primary: NodeId,
    /// The replica sets that this primary belongs to.
    replica_sets: ReplicaSetMask,
    /// Those in which its fallback counts.
    fallback_sets: ReplicaSetMask,
    status: ReplicaWriteStatus,
    /// The fallback that also got the write because the primary was slow.
    hedge_fallback: Option<NodeId>,
}

/// Returns one entry per distinct primary in the replica sets, with a placeholder status.
fn replica_writes_for(replica_sets: &[ReplicaSet]) -> Vec<ReplicaWrite> {
    let mut replicas: Vec<ReplicaWrite> =
        Vec::with_capacity(replica_sets.first().map_or(0, |set| set.primaries.len()));
    for (set_index, ReplicaSet { primaries, .. }) in replica_sets.iter().enumerate() {
        for &primary in primaries {
            match replicas.iter_mut().find(|replica| replica.primary == primary) {
                Some(replica) => {
                    replica.replica_sets = replica.replica_sets.with_replica_set(set_index);
                    replica.fallback_sets = replica.replica_sets;
                }
                None => replicas.push(ReplicaWrite {
                    primary,
                    replica_sets: ReplicaSetMask::default().with_replica_set(set_index),
                    fallback_sets: ReplicaSetMask::default().with_replica_set(set_index),
                    status: ReplicaWriteStatus::HintedLocally,
                    hedge_fallback: None,
                }),
            }
        }
    }
    replicas
}

/// An action that the coordinator of a quorum write must perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PutAction {
    /// Send the write to `node`. If `hint_for` is set, `node` is a fallback and also stores a hint
    /// for that primary.
    Store { node: NodeId, hint_for: Option<NodeId> },
    /// Store a hint for this primary on the coordinator.
    StoreLocalHint { primary: NodeId },
    /// Acknowledge the write to the client, because every replica set has its quorum.
    RespondSuccess,
    /// Fail the write, because the quorum is unreachable or the write timed out. `acks` is the
    /// number of write acknowledgements in the replica set that has the fewest.
    QuorumUnmet { acks: u32 },
}

/// The coordinator's state for one quorum write.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct QuorumWrite {
    replicas: Vec<ReplicaWrite>,
    /// The quorum size of each replica set.
    required_acks: Vec<usize>,
    /// Fallback nodes that are considered up and have not been assigned to this write yet, in
    /// preference list order.
    fallbacks: std::collections::VecDeque<NodeId>,
    /// The fallback nodes assigned to this write, each with the replica sets in whose quorum the
    /// node counts.
    active_fallbacks: Vec<(NodeId, ReplicaSetMask)>,
    /// The nodes that acknowledged the write, and the replica sets that they count towards.
    acked_nodes: Vec<(NodeId, ReplicaSetMask)>,
    /// Nodes that have not responded yet.
    pending_nodes: Vec<NodeId>,
    strict_quorum: bool,
    has_responded: bool,
    is_finished: bool,
}

impl QuorumWrite {
    /// Plans a write coordinated by `me`. Also returns the primaries for which a hint must be
    /// stored in the same transaction as the local write.
    ///
    /// `replica_sets` lists the primaries of each active layout, newest first.
    /// `fallback_candidates` is in preference order; any primaries in it are skipped.
    pub fn new(
        replica_sets: &[ReplicaSet],
        fallback_candidates: impl IntoIterator<Item = NodeId>,
        strict_quorum: bool,
        me: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> (Self, Vec<NodeId>) {
        assert!(replica_sets.len() <= MAX_REPLICA_SETS, "too many replica sets");
        let replicas = replica_writes_for(replica_sets);
        let mut fallbacks = std::collections::VecDeque::new();
        for node in fallback_candidates {
            let is_primary = replicas.iter().any(|replica| replica.primary == node);
            if !is_primary && !fallbacks.contains(&node) && (node == me || is_up(node)) {
                fallbacks.push_back(node);
            }
        }
        // For an outgoing partition layout, cap the write quorum at that layout's number of
        // primaries. The newest layout always requires W acknowledgements.
        let quorum_size = |(set_index, set): (usize, &ReplicaSet)| match set_index {
            0 => set.quorum,
            _ => set.quorum.min(set.primaries.len()),
        };
        let mut quorum_write = QuorumWrite {
            required_acks: replica_sets.iter().enumerate().map(quorum_size).collect(),
            fallbacks,
            active_fallbacks: Vec::new(),
            acked_nodes: Vec::with_capacity(replicas.len()),
            pending_nodes: Vec::with_capacity(replicas.len()),
            strict_quorum,
            has_responded: false,
            is_finished: false,
            replicas,
        };
        // In a sloppy quorum, the coordinator also acts as a fallback. A primary of one set does so
        // for another only during an outage, because readers of that set would miss its copy.
        let is_primary = quorum_write.replicas.iter().any(|replica| replica.primary == me);
        let quorum_membership = quorum_write
            .replicas
            .iter()
            .filter(|replica| {
                replica.primary == me || !strict_quorum && (!is_primary || !is_up(replica.primary))
            })
            .fold(ReplicaSetMask::default(), |mask, replica| mask.union(replica.replica_sets));
        quorum_write.acked_nodes.push((me, quorum_membership));
        let local_hints = quorum_write.assign_targets(me, is_up);
        (quorum_write, local_hints)
    }

    /// Assigns a fallback to each primary that is down. Returns the primaries that need a hint on
    /// the coordinator.
    fn assign_targets(&mut self, me: NodeId, is_up: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let is_primary = self.replicas.iter().any(|replica| replica.primary == me);
        let mut local_hints = Vec::new();
        let mut is_fallback = false;
        for index in 0..self.replicas.len() {
            let primary = self.replicas[index].primary;
            self.replicas[index].status = if primary == me {
                ReplicaWriteStatus::Acked
            } else if is_up(primary) {
                ReplicaWriteStatus::Sent { hedged: false }
            } else {
                match self.fallbacks.pop_front() {
                    Some(node) if node != me => {
                        self.assign_fallback(node, index);
                        ReplicaWriteStatus::SentToFallback(node)
                    }
                    other => {
                        is_fallback |= other.is_some();
                        local_hints.push(primary);
                        ReplicaWriteStatus::HintedLocally
                    }
                }
            };
        }
        self.fallbacks.retain(|&node| node != me);
        // Store a hint for every primary if the coordinator is neither a primary nor a fallback,
        // for example because the primaries have just recovered. Hinted handoff then removes the
        // coordinator's copy of the row.
        if !is_primary && !is_fallback && local_hints.is_empty() {
            local_hints.extend(self.replicas.iter().map(|replica| replica.primary));
        }
        local_hints
    }

    /// Makes an acknowledgement from the fallback `node` count towards the same quorums as one from
    /// the primary at `index`.
    fn assign_fallback(&mut self, node: NodeId, index: usize) {
        self.active_fallbacks.push((node, self.replicas[index].fallback_sets));
    }

    /// Starts replication once the local write is durable.
    pub fn on_stored(&mut self) -> Vec<PutAction> {
        let mut actions = Vec::new();
        for replica in &self.replicas {
            match replica.status {
                ReplicaWriteStatus::Sent { .. } => {
                    self.pending_nodes.push(replica.primary);
                    actions.push(PutAction::Store { node: replica.primary, hint_for: None });
                }
                ReplicaWriteStatus::SentToFallback(node) => {
                    self.pending_nodes.push(node);
                    actions.push(PutAction::Store { node, hint_for: Some(replica.primary) });
                }
                ReplicaWriteStatus::Acked
                | ReplicaWriteStatus::HintedOnFallback
                | ReplicaWriteStatus::HintedLocally => {}
            }
        }
        // Too few nodes seem up for a quorum. Also try the primaries that seem down: the failure
        // detector may be stale, and an extra write is harmless.
        if self.is_quorum_unreachable() {
            for replica in &self.replicas {
                if !matches!(
                    replica.status,
                    ReplicaWriteStatus::Acked | ReplicaWriteStatus::Sent { .. }
                ) {
                    self.pending_nodes.push(replica.primary);
                    actions.push(PutAction::Store { node: replica.primary, hint_for: None });
                }
            }
        }
        self.check_quorum(&mut actions);
        actions
    }

    /// Returns whether no more replica responses are outstanding.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Handles a node's acknowledgement that the write is durable.
    pub fn on_ack(&mut self, node: NodeId) -> Vec<PutAction> {
        let mut actions = Vec::new();
        self.pending_nodes.retain(|&pending_node| pending_node != node);
        for replica in &mut self.replicas {
            if replica.primary == node {
                replica.status = ReplicaWriteStatus::Acked;
            } else if replica.status == ReplicaWriteStatus::SentToFallback(node) {
                replica.status = ReplicaWriteStatus::HintedOnFallback;
            } else if replica.hedge_fallback == Some(node)
                && replica.status == (ReplicaWriteStatus::Sent { hedged: true })
            {
                // The primary has not responded, but its fallback has stored a hint.
                replica.status = ReplicaWriteStatus::HintedOnFallback;
            }
        }
        if !self.acked_nodes.iter().any(|(acked_node, _)| *acked_node == node) {
            self.acked_nodes.push((node, self.quorum_membership(node)));
        }
        self.check_quorum(&mut actions);
        actions
    }

    /// Handles a node that was unreachable or failed to store the write.
    pub fn on_failure(&mut self, node: NodeId) -> Vec<PutAction> {
        let mut actions = Vec::new();
        if !self.pending_nodes.contains(&node) {
            return actions;
        }
        self.pending_nodes.retain(|&pending_node| pending_node != node);
        for index in 0..self.replicas.len() {
            let replica = &self.replicas[index];
            let needs_fallback = match replica.status {
                ReplicaWriteStatus::Sent { hedged } => {
                    if replica.primary == node && hedged {
                        // The primary failed after the write was hedged, so rely on the fallback
                        // that already got the write.
                        let hedge_fallback =
                            replica.hedge_fallback.expect("a hedged write has a fallback");
                        self.replicas[index].status =
                            ReplicaWriteStatus::SentToFallback(hedge_fallback);
                        // Pick another fallback node if the one that received the hedged write has
                        // already failed.
                        !self.pending_nodes.contains(&hedge_fallback)
                    } else {
                        replica.primary == node
                    }
                }
                ReplicaWriteStatus::SentToFallback(fallback) => fallback == node,
                _ => false,
            };
            if needs_fallback {
                self.fail_over(index, &mut actions);
            }
        }
        self.check_quorum(&mut actions);
        actions
    }

    /// Handles a node that has no space for the write.
    pub fn on_disk_full(&mut self, node: NodeId) -> Vec<PutAction> {
        let primary = self.replicas.iter_mut().find(|replica| replica.primary == node);
        if let Some(primary) = primary.filter(|_| !is_planted(PlantedBug::FullPrimaryReplaced)) {
            primary.fallback_sets = ReplicaSetMask::default();
        }
        self.on_failure(node)
    }

    /// Sends a failed replica write to the next fallback, or stores a local hint if none is left.
    fn fail_over(&mut self, index: usize, actions: &mut Vec<PutAction>) {
        let primary = self.replicas[index].primary;
        match self.fallbacks.pop_front() {
            Some(node) => {
                self.assign_fallback(node, index);
                self.replicas[index].status = ReplicaWriteStatus::SentToFallback(node);
                self.pending_nodes.push(node);
                actions.push(PutAction::Store { node, hint_for: Some(primary) });
            }
            None => {
                self.replicas[index].status = ReplicaWriteStatus::HintedLocally;
                actions.push(PutAction::StoreLocalHint { primary });
                if !self.strict_quorum {
                    // The coordinator, which acknowledged first, is now this primary's fallback.
                    let (_, local_sets) = &mut self.acked_nodes[0];
                    *local_sets = local_sets.union(self.replicas[index].fallback_sets);
                }
            }
        }
    }

    /// Hedges the write to one fallback for each primary that has not responded.
    pub fn on_hedge(&mut self) -> Vec<PutAction> {
        let mut actions = Vec::new();
        if self.is_finished {
            return actions;
        }
        for index in 0..self.replicas.len() {
            if self.replicas[index].status == (ReplicaWriteStatus::Sent { hedged: false }) {
                let Some(node) = self.fallbacks.pop_front() else {
                    break;
                };
                self.assign_fallback(node, index);
                let replica = &mut self.replicas[index];
                replica.status = ReplicaWriteStatus::Sent { hedged: true };
                replica.hedge_fallback = Some(node);
                self.pending_nodes.push(node);
                actions.push(PutAction::Store { node, hint_for: Some(replica.primary) });
            }
        }
        actions
    }

    /// Stores a local hint for every replica write that is unacknowledged at the deadline. Late
    /// acknowledgements are harmless.
    pub fn on_timeout(&mut self) -> Vec<PutAction> {
        let mut actions = Vec::new();
        if self.is_finished {
            return actions;
        }
        for replica in &mut self.replicas {
            if matches!(
                replica.status,
                ReplicaWriteStatus::Sent { .. } | ReplicaWriteStatus::SentToFallback(_)
            ) {
                replica.status = ReplicaWriteStatus::HintedLocally;
                if is_planted(PlantedBug::SlowPrimaryUnhinted) {
                    continue;
                }
                actions.push(PutAction::StoreLocalHint { primary: replica.primary });
            }
        }
        self.pending_nodes.clear();
        self.check_quorum(&mut actions);
        actions
    }

    /// Returns the replica sets that an acknowledgement from `node` counts towards.
    fn quorum_membership(&self, node: NodeId) -> ReplicaSetMask {
        if let Some(replica) = self.replicas.iter().find(|replica| replica.primary == node) {
            return replica.replica_sets;
        }
        let active_fallbacks =
            self.active_fallbacks.iter().filter(|(fallback_node, _)| *fallback_node == node);
        if self.strict_quorum && !is_planted(PlantedBug::StrictQuorumCountsFallbacks) {
            ReplicaSetMask::default()
        } else {
            active_fallbacks.fold(ReplicaSetMask::default(), |combined_mask, (_, replica_sets)| {
                combined_mask.union(*replica_sets)
            })
        }
    }

    /// Returns the numbers of received and outstanding acknowledgements for a replica set.
    fn ack_counts(&self, set_index: usize) -> (usize, usize) {
        let is_in_set =
            |(_, replica_sets): &&(NodeId, ReplicaSetMask)| replica_sets.contains(set_index);
        let counts_towards_quorum =
            |node: &&NodeId| self.quorum_membership(**node).contains(set_index);
        (
            self.acked_nodes.iter().filter(is_in_set).count(),
            self.pending_nodes.iter().filter(counts_towards_quorum).count(),
        )
    }

    /// Returns whether a replica set would miss its quorum even if all outstanding writes
    /// succeeded.
    fn is_quorum_unreachable(&self) -> bool {
        self.required_acks.iter().enumerate().any(|(set_index, &quorum_size)| {
            let (ack_count, pending_count) = self.ack_counts(set_index);
            ack_count + pending_count < quorum_size
        })
    }

    fn check_quorum(&mut self, actions: &mut Vec<PutAction>) {
        if !self.has_responded {
            let planted_extra_ack = usize::from(is_planted(PlantedBug::WriteQuorumOffByOne));
            let has_quorum = |(set_index, quorum_size): (usize, &usize)| {
                self.ack_counts(set_index).0 + planted_extra_ack >= *quorum_size
            };
            if self.required_acks.iter().enumerate().all(has_quorum) {
                self.has_responded = true;
                actions.push(PutAction::RespondSuccess);
            } else if self.is_quorum_unreachable() {
                self.has_responded = true;
                let ack_count =
                    (0..self.required_acks.len()).map(|set_index| self.ack_counts(set_index).0);
                let acks = ack_count.min().unwrap_or(0) as u32;
                actions.push(PutAction::QuorumUnmet { acks });
            }
        }
        self.is_finished = self.pending_nodes.is_empty();
    }
}

#[cfg(test)]
mod tests;
