//! Bootstrap: a single, permanent decision that creates all Raft groups.
//!
//! This is single-decree Paxos (Lamport, *Paxos Made Simple*, 2001), except that both phases
//! require *every* node of the layout. While nodes join, they may know layouts of different sizes.
//! Majorities of two such layouts need not intersect, but the full layouts do, unless all nodes are
//! replaced at once. A later proposer learns the decision, or completes an accepted proposal.
//!
//! After the permanent loss of a group's majority, the surviving nodes use the same protocol to
//! decide a forced reconfiguration (see the `recovery` module). Each such decision names its
//! predecessor and has its own ballots.
//!
//! Guarantees: despite crashes, no two nodes ever learn different decisions with the same
//! predecessor. A node persists its promises and accepted proposals before it responds.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::id::{NodeId, Partition};
use serde::{Deserialize, Serialize};

use super::recovery::GroupReset;
use super::status::ReplicaReport;
use crate::entry::{Member, Membership};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::well_formed::{MAX_MEMBERS, are_within_peer_limit};

/// How long a Paxos proposer waits before starting a new round, in milliseconds; a round takes a
/// few fsyncs per node. Also staggers the nodes' first proposals, in order of node id.
const ROUND_TIMEOUT_MS: u64 = 500;

/// The value that the bootstrap Paxos decides: the initial or forced membership of the Raft groups.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapDecision {
    /// The random bootstrap id, which every message between groups carries.
    pub id: u64,
    /// The id of the preceding decision, or 0 for the initial bootstrap.
    pub previous_id: u64,
    /// The id of the cluster that the decision belongs to.
    pub cluster: u64,
    /// True if the cluster was cloned from another cluster's disks. The disk copies may date from
    /// different times, so every group needs a forced reconfiguration.
    pub is_clone: bool,
    /// The offset between log indexes and item versions. Based on the Unix time in microseconds, so
    /// that new item versions exceed those of any earlier bootstrap.
    pub version_offset: u64,
    /// The members that took part in the decision.
    pub members: Vec<Member>,
    /// The voters of each created group, as indexes into `members` with the preferred leader first.
    /// Sorted by partition.
    pub groups: Vec<(Partition, Vec<u16>)>,
    /// The groups that this or an earlier decision forcibly reconfigured, sorted by partition.
    pub resets: Vec<GroupReset>,
}

/// A Paxos ballot. Later rounds have higher ballots.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub(crate) struct Ballot {
    /// The id of the bootstrap decision that precedes this ballot's Paxos instance. Only ballots
    /// with the same `previous_id` are compared.
    pub previous_id: u64,
    pub number: u64,
    pub proposer: u64,
}

/// A node's durable Paxos state for the bootstrap.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BootstrapRecord {
    /// The latest decision that this node has learned.
    pub last_decision: Option<BootstrapDecision>,
    /// The highest promised ballot. The node rejects lower ones.
    pub promised: Ballot,
    /// The proposal accepted since `last_decision`, if any.
    pub accepted: Option<(Ballot, BootstrapDecision)>,
}

/// A message of the bootstrap Paxos or of a replication status check.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) enum BootstrapMessage {
    Prepare {
        ballot: Ballot,
    },
    Promise {
        ballot: Ballot,
        store_id: u64,
        accepted: Option<(Ballot, BootstrapDecision)>,
        /// The state of the sender's replicas of existing groups.
        reports: Vec<ReplicaReport>,
    },
    Accept {
        ballot: Ballot,
        decision: BootstrapDecision,
    },
    Accepted {
        ballot: Ballot,
    },
    /// Sent by an acceptor that has already promised this higher ballot.
    BallotRejected {
        promised: Ballot,
    },
    Decided {
        decision: BootstrapDecision,
    },
    /// Sent by a node that runs a status check, to request the state of the receiver's replicas.
    StatusRequest {
        check_id: u64,
    },
    /// Sent in response to `StatusRequest`, with the same id.
    StatusResponse {
        check_id: u64,
        /// The sender's bootstrap id, or 0 before the bootstrap.
        bootstrap_id: u64,
        store_id: u64,
        reports: Vec<ReplicaReport>,
    },
}

impl BootstrapMessage {
    /// Returns true if all ballots, proposals and group reports in the message are within bounds.
    pub fn is_well_formed(&self) -> bool {
        self.ballot().is_none_or(|ballot| are_within_peer_limit(&[ballot.number]))
            && match self {
                BootstrapMessage::Promise { accepted, reports, .. } => {
                    accepted.iter().all(|(_, decision)| decision.is_well_formed())
                        && reports.iter().all(ReplicaReport::is_well_formed)
                }
                BootstrapMessage::Accept { decision, .. }
                | BootstrapMessage::Decided { decision } => decision.is_well_formed(),
                BootstrapMessage::StatusResponse { reports, .. } => {
                    reports.iter().all(ReplicaReport::is_well_formed)
                }
                BootstrapMessage::Prepare { .. }
                | BootstrapMessage::Accepted { .. }
                | BootstrapMessage::BallotRejected { .. }
                | BootstrapMessage::StatusRequest { .. } => true,
            }
    }

    /// Returns the message's ballot, or `None` if it is not part of a Paxos round.
    fn ballot(&self) -> Option<Ballot> {
        match self {
            BootstrapMessage::Prepare { ballot }
            | BootstrapMessage::Promise { ballot, .. }
            | BootstrapMessage::Accept { ballot, .. }
            | BootstrapMessage::Accepted { ballot }
            | BootstrapMessage::BallotRejected { promised: ballot } => Some(*ballot),
            BootstrapMessage::Decided { .. }
            | BootstrapMessage::StatusRequest { .. }
            | BootstrapMessage::StatusResponse { .. } => None,
        }
    }

    /// Returns true for the `Prepare` of a forced reconfiguration, whose response must include
    /// replica reports.
    pub fn requests_reports(&self) -> bool {
        matches!(self, BootstrapMessage::Prepare { ballot } if ballot.previous_id != 0)
    }
}

/// The desired placement of partitions, see [`Event::LayoutChanged`](crate::groups::Event::LayoutChanged).
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct TargetLayout {
    pub primaries: Vec<(Partition, Vec<NodeId>)>,
    pub nodes: Vec<NodeId>,
    pub cluster: u64,
}

/// The proposer's state for one Paxos round.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct PaxosRound {
    ballot: Ballot,
    /// The nodes that must all take part in the round.
    nodes: Vec<NodeId>,
    promises: BTreeMap<Member, Vec<ReplicaReport>>,
    /// The accepted proposal with the highest ballot among the promises.
    highest_accepted_proposal: Option<(Ballot, BootstrapDecision)>,
    proposed_decision: Option<BootstrapDecision>,
    accepted_by: BTreeSet<NodeId>,
}

impl PaxosRound {
    fn broadcast(&self, message: &BootstrapMessage) -> OutgoingMessages {
        let nodes = self.nodes.iter();
        nodes.map(|node| (*node, message.clone())).collect()
    }

    fn all_promised(&self) -> bool {
        let has_promised = |node: &NodeId| self.promises.keys().any(|member| member.node == *node);
        self.nodes.iter().all(has_promised)
    }
}

/// The inputs that the bootstrap state machine needs to handle a message.
pub(crate) struct BootstrapEnv {
    /// The current time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The monotonic clock, in milliseconds.
    pub now_ms: u64,
    /// A random bootstrap id, used if this node makes a new proposal.
    pub proposal_id: u64,
    /// The highest version offset of the local replicas. The promotion of a standby raises the
    /// offsets of all groups far above the time.
    pub highest_version_offset: u64,
    /// The state of the local replicas, if the message [requests
    /// it](BootstrapMessage::requests_reports).
    pub reports: Vec<ReplicaReport>,
}

/// Bootstrap messages with their recipients. They must not be sent before the bootstrap record is
/// durable.
pub(crate) type OutgoingMessages = Vec<(NodeId, BootstrapMessage)>;

/// A node's bootstrap state machine: Paxos proposer, acceptor and learner.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Bootstrap {
    me: Member,
    record: BootstrapRecord,
    target_layout: TargetLayout,
    round: Option<PaxosRound>,
    /// The permanently lost nodes, while this node is proposing a forced reconfiguration.
    lost_nodes: Option<Vec<NodeId>>,
    /// When this node starts a Paxos round, unless a decision is reached first.
    next_round_ms: u64,
    highest_ballot: u64,
}

impl Bootstrap {
    /// Restores the state machine from its stored record. Fails if the record cannot be decoded,
    /// because an acceptor that lost its state could allow a second decision.
    pub fn new(me: Member, stored_record: Option<&Bytes>) -> Result<Self, String> {
        let record = match stored_record {
            None => BootstrapRecord::default(),
            Some(bytes) => postcard::from_bytes(bytes).map_err(|error| error.to_string())?,
        };
        Ok(Bootstrap { record, ..Bootstrap::empty(me) })
    }

    /// Creates the state machine of a node that knows of no bootstrap.
    pub fn empty(me: Member) -> Self {
        Bootstrap {
            me,
            record: BootstrapRecord::default(),
            target_layout: TargetLayout::default(),
            round: None,
            lost_nodes: None,
            next_round_ms: 0,
            highest_ballot: 0,
        }
    }

    /// Returns the latest known decision on the initial members of the Raft groups, or `None`
    /// before the bootstrap.
    pub fn decision(&self) -> Option<&BootstrapDecision> {
        self.record.last_decision.as_ref()
    }

    /// Returns the id of the latest decision, or 0 before the bootstrap.
    fn last_decision_id(&self) -> u64 {
        self.decision().map_or(0, |decision| decision.id)
    }

    /// Encodes the durable Paxos state for the store.
    pub fn encode_record(&self) -> Bytes {
        let bytes = postcard::to_vec(&self.record).expect("a bootstrap record encodes into memory");
        bytes.into()
    }

    /// Returns true if the cluster has strict tables and its layout includes this node.
    pub fn is_participant(&self) -> bool {
        self.target_layout.nodes.contains(&self.me.node)
    }

    /// Returns true if a bootstrap or forced reconfiguration is still undecided, as far as this
    /// node knows.
    pub fn is_in_progress(&self) -> bool {
        let has_pending_proposal = self.lost_nodes.is_some() || self.record.accepted.is_some();
        self.is_participant() && (self.record.last_decision.is_none() || has_pending_proposal)
    }

    /// Returns true if [`Bootstrap::start_round`] is due. `has_unapplied_decision` means that the
    /// groups do not reflect the latest decision yet.
    pub fn is_due(&self, now_ms: u64, has_unapplied_decision: bool) -> bool {
        (self.is_in_progress() || has_unapplied_decision) && now_ms >= self.next_round_ms
    }

    /// Returns how many nodes have promised in the current round, and the total number of nodes.
    pub fn progress(&self) -> (usize, usize) {
        let round = self.round.as_ref();
        let promise_count = round.map_or(0, |round| round.promises.len());
        (promise_count, self.target_layout.nodes.len())
    }

    /// Returns the desired placement of partitions.
    pub fn target_layout(&self) -> &TargetLayout {
        &self.target_layout
    }

    /// Sets the desired placement, and restarts the Paxos round if the set of nodes has changed.
    pub fn set_target_layout(&mut self, now_ms: u64, target_layout: TargetLayout) {
        if self.target_layout.nodes != target_layout.nodes {
            // Abandon the current round, because the new nodes must take part too.
            self.round = None;
            let nodes_with_lower_id =
                target_layout.nodes.iter().filter(|node| **node < self.me.node);
            self.next_round_ms = now_ms + ROUND_TIMEOUT_MS * nodes_with_lower_id.count() as u64;
        }
        self.target_layout = target_layout;
    }

    /// Checks whether this node's disk was copied from another cluster, and returns true if so. In
    /// that case, derives a new bootstrap decision deterministically, so that all copied nodes
    /// agree without communicating.
    pub fn fork_if_cloned(&mut self) -> bool {
        let cluster = self.target_layout.cluster;
        let last_decision =
            self.record.last_decision.take_if(|last_decision| last_decision.cluster != cluster);
        let Some(last_decision) = last_decision else {
            return false;
        };
        self.record = BootstrapRecord::default();
        self.learn_decision(BootstrapDecision {
            id: (last_decision.id.rotate_left(17) ^ cluster).max(1),
            previous_id: last_decision.id,
            cluster,
            is_clone: true,
            groups: Vec::new(),
            resets: Vec::new(),
            ..last_decision
        });
        true
    }

    /// Starts a forced reconfiguration of the Raft groups without the permanently lost nodes.
    /// Passing `None` cancels the reconfiguration.
    pub fn recover(&mut self, now_ms: u64, lost_nodes: Option<Vec<NodeId>>) {
        self.lost_nodes = lost_nodes;
        self.round = None;
        self.next_round_ms = now_ms;
    }

    /// Returns true while this node is proposing a forced reconfiguration.
    pub fn is_recovering(&self) -> bool {
        self.lost_nodes.is_some()
    }

    /// Makes the next Paxos round due immediately, unless one is running.
    pub fn expedite_round(&mut self, now_ms: u64) {
        if self.round.is_none() {
            self.next_round_ms = now_ms;
        }
    }

    /// Returns the nodes that must take part in the next round, or `None` if there is nothing to
    /// decide.
    fn participants(&self) -> Option<Vec<NodeId>> {
        let nodes = self.target_layout.nodes.iter().copied();
        match (&self.lost_nodes, &self.record.accepted) {
            _ if self.record.last_decision.is_none() => Some(nodes.collect()),
            (Some(lost_nodes), _) => {
                Some(nodes.filter(|node| !lost_nodes.contains(node)).collect())
            }
            // Complete the accepted proposal, which other nodes may already consider decided.
            (None, Some((_, decision))) => {
                let members = decision.members.iter();
                Some(members.map(|member| member.node).collect())
            }
            (None, None) => None,
        }
    }

    /// Starts a Paxos round with a new ballot, if there is anything to decide.
    pub fn start_round(
        &mut self,
        now_ms: u64,
        rng: &mut dyn FnMut() -> u64,
        outgoing_messages: &mut OutgoingMessages,
    ) {
        self.next_round_ms = now_ms + ROUND_TIMEOUT_MS + rng() % ROUND_TIMEOUT_MS;
        let Some(nodes) = self.participants() else {
            return;
        };
        self.highest_ballot = self.highest_ballot.max(self.record.promised.number) + 1;
        let ballot = Ballot {
            previous_id: self.last_decision_id(),
            number: self.highest_ballot,
            proposer: self.me.node.0,
        };
        let round = PaxosRound {
            ballot,
            nodes,
            promises: BTreeMap::new(),
            highest_accepted_proposal: None,
            proposed_decision: None,
            accepted_by: BTreeSet::new(),
        };
        outgoing_messages.extend(round.broadcast(&BootstrapMessage::Prepare { ballot }));
        self.round = Some(round);
    }

    /// Handles a Paxos message from a peer or from this node itself.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: BootstrapMessage,
        env: BootstrapEnv,
        outgoing_messages: &mut OutgoingMessages,
    ) {
        let is_outdated = |ballot: Ballot| ballot.previous_id != self.last_decision_id();
        if message.ballot().is_some_and(is_outdated) {
            let is_request = matches!(
                message,
                BootstrapMessage::Prepare { .. } | BootstrapMessage::Accept { .. }
            );
            let decision = self.decision().filter(|_| is_request).cloned();
            outgoing_messages
                .extend(decision.map(|decision| (from, BootstrapMessage::Decided { decision })));
            return;
        }
        match message {
            BootstrapMessage::Prepare { ballot } if ballot >= self.record.promised => {
                self.record.promised = ballot;
                let promise = BootstrapMessage::Promise {
                    ballot,
                    store_id: self.me.store_id,
                    accepted: self.record.accepted.clone(),
                    reports: env.reports,
                };
                outgoing_messages.push((from, promise));
            }
            BootstrapMessage::Accept { ballot, decision } if ballot >= self.record.promised => {
                self.record.promised = ballot;
                self.record.accepted = Some((ballot, decision));
                // Give the proposer time to finish before competing with it.
                self.next_round_ms = self.next_round_ms.max(env.now_ms + ROUND_TIMEOUT_MS);
                outgoing_messages.push((from, BootstrapMessage::Accepted { ballot }));
            }
            BootstrapMessage::Prepare { .. } | BootstrapMessage::Accept { .. } => {
                let promised = self.record.promised;
                outgoing_messages.push((from, BootstrapMessage::BallotRejected { promised }));
            }
            BootstrapMessage::Promise { ballot, store_id, accepted, reports } => {
                let member = Member { node: from, store_id };
                let round = self.round.as_mut();
                let round = round
                    .filter(|round| round.ballot == ballot && round.proposed_decision.is_none());
                if let Some(round) = round {
                    round.promises.retain(|other, _| other.node != from);
                    round.promises.insert(member, reports);
                    if !is_planted(PlantedBug::BootstrapIgnoresAcceptedProposal) {
                        round.highest_accepted_proposal =
                            round.highest_accepted_proposal.take().max(accepted);
                    }
                    self.propose(&env, outgoing_messages);
                }
            }
            BootstrapMessage::Accepted { ballot } => {
                self.on_accepted(ballot, from, outgoing_messages)
            }
            BootstrapMessage::BallotRejected { promised } => {
                self.highest_ballot = self.highest_ballot.max(promised.number)
            }
            BootstrapMessage::Decided { decision } => self.learn_decision(decision),
            // Status messages do not affect the Paxos state.
            BootstrapMessage::StatusRequest { .. } | BootstrapMessage::StatusResponse { .. } => {}
        }
    }

    /// Starts phase 2 of Paxos once all nodes have promised.
    fn propose(&mut self, env: &BootstrapEnv, outgoing_messages: &mut OutgoingMessages) {
        let Some(round) = self.round.as_mut().filter(|round| round.all_promised()) else {
            return;
        };
        let (promises, target_layout) = (&round.promises, &self.target_layout);
        let decision = match (&round.highest_accepted_proposal, &self.record.last_decision) {
            (Some((_, decision)), _) => Some(decision.clone()),
            (None, None) => Some(BootstrapDecision::new(env, promises, target_layout)),
            (None, Some(last_decision)) => {
                last_decision.plan_recovery(env, promises, &target_layout.primaries)
            }
        };
        let Some(decision) = decision else {
            // Every group still has a quorum, so no reconfiguration is needed.
            self.recover(self.next_round_ms, None);
            return;
        };
        round.proposed_decision = Some(decision.clone());
        let ballot = round.ballot;
        outgoing_messages.extend(round.broadcast(&BootstrapMessage::Accept { ballot, decision }));
    }

    fn on_accepted(
        &mut self,
        ballot: Ballot,
        from: NodeId,
        outgoing_messages: &mut OutgoingMessages,
    ) {
        let round = self.round.as_mut();
        let Some(round) = round.filter(|round| round.ballot == ballot) else {
            return;
        };
        round.accepted_by.insert(from);
        let accepted_by = &round.accepted_by;
        if round.nodes.iter().all(|node| accepted_by.contains(node))
            && let Some(decision) = round.proposed_decision.clone()
        {
            outgoing_messages
                .extend(round.broadcast(&BootstrapMessage::Decided { decision: decision.clone() }));
            self.learn_decision(decision);
        }
    }

    /// Adopts a Paxos decision if it directly follows the last known decision, or if no decision is
    /// known.
    ///
    /// As an exception, a node started with `--as-new-cluster` may skip decisions, because its new
    /// cluster may have been reconfigured several times already.
    fn learn_decision(&mut self, decision: BootstrapDecision) {
        let is_clone_catching_up = |last_decision: &BootstrapDecision| {
            let is_later_decision =
                decision.cluster == last_decision.cluster && !decision.resets.is_empty();
            last_decision.is_clone && last_decision.resets.is_empty() && is_later_decision
        };
        let is_successor = |last_decision: &BootstrapDecision| {
            decision.previous_id == last_decision.id || is_clone_catching_up(last_decision)
        };
        if !self.decision().is_none_or(is_successor) {
            return;
        }
        self.record = BootstrapRecord {
            promised: Ballot { previous_id: decision.id, ..Ballot::default() },
            last_decision: Some(decision),
            accepted: None,
        };
        self.round = None;
        self.highest_ballot = 0;
    }
}

impl BootstrapDecision {
    fn is_well_formed(&self) -> bool {
        // Reject id 0, which is reserved for "no bootstrap yet".
        self.id != 0
            && are_within_peer_limit(&[self.version_offset])
            && self.groups.iter().all(|(_, voters)| voters.len() <= MAX_MEMBERS)
            && self.resets.iter().all(GroupReset::is_well_formed)
    }

    fn new(
        env: &BootstrapEnv,
        promises: &BTreeMap<Member, Vec<ReplicaReport>>,
        target_layout: &TargetLayout,
    ) -> Self {
        let members: Vec<Member> = promises.keys().copied().collect();
        let member_index = |node: &NodeId| members.iter().position(|member| member.node == *node);
        let member_indexes = |nodes: &Vec<NodeId>| {
            let member_indexes = nodes.iter().filter_map(member_index);
            member_indexes.filter_map(|member_index| u16::try_from(member_index).ok()).collect()
        };
        let mut groups: Vec<_> = (target_layout.primaries.iter())
            .map(|(group, nodes)| (*group, member_indexes(nodes)))
            .collect();
        groups.sort_unstable();
        BootstrapDecision {
            id: env.proposal_id,
            previous_id: 0,
            cluster: target_layout.cluster,
            is_clone: false,
            version_offset: env.now_us,
            groups,
            members,
            resets: Vec::new(),
        }
    }

    /// Returns the initial members of a partition, preferred leader first.
    pub fn members(&self, group: Partition) -> impl Iterator<Item = Member> + Clone {
        let index = (self.groups).binary_search_by_key(&group, |(partition, _)| *partition);
        let positions = index.map_or(&[][..], |index| &self.groups[index].1);
        positions.iter().filter_map(|position| self.members.get(usize::from(*position))).copied()
    }

    /// Returns the groups that the decision assigns to this member, with their memberships.
    pub fn groups_of(&self, member: Member) -> Vec<(Partition, Membership)> {
        let memberships = self.groups.iter().map(|(group, _)| {
            let members =
                Membership { voters: self.members(*group).collect(), ..Membership::default() };
            (*group, members)
        });
        memberships.filter(|(_, members)| members.voters.contains(&member)).collect()
    }
}
