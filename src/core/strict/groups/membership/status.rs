//! Replication status for operators: which partitions are under-replicated or unavailable.
//!
//! This file defines the replica reports and evaluates them. `status_check` collects them.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition};
use serde::{Deserialize, Serialize};

use crate::entry::{Command, Index, Member, Membership, Term};
use crate::groups::context::GroupContext;
use crate::groups::group::RaftGroup;
use crate::groups::local_groups::LocalGroups;
use crate::groups::membership::layout::PlacementState;
use crate::groups::membership::recovery::Recovery;
use crate::storage::StoredGroup;
use crate::well_formed::{MAX_MEMBERS, are_within_peer_limit};

/// How long a group counts as leaderless after a request timed out waiting for a leader, in
/// milliseconds. Longer than the retry interval of clients.
const LEADERLESS_WINDOW_MS: u64 = 60_000;

/// The state of one member's replica of a group, as reported to other nodes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaReport {
    pub group: Partition,
    /// The term and index of the replica's last log entry.
    pub last_log: (Term, Index),
    /// The voters in the replica's latest membership.
    pub voters: Vec<Member>,
    pub outgoing_voters: Vec<Member>,
    /// The log-only members in the replica's latest membership.
    pub witnesses: Vec<Member>,
    /// True if the replica has all items.
    pub has_full_state: bool,
    /// `None` in reports from release 0.3.
    pub health: Option<ReplicaHealth>,
}

/// A replica's progress, and the state of its store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaHealth {
    pub commit_index: Index,
    /// The index of the last entry that the store has applied.
    pub applied_index: Index,
    /// True if the replica serves as the leader, or leads a group without a complete replica.
    pub is_leader: bool,
    pub store_fault: Option<StoreFault>,
}

/// The reason why a running node cannot persist log entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum StoreFault {
    /// Commits fail because the disk is full.
    DiskFull,
    /// Commits neither complete nor fail.
    Stalled,
    /// Commits fail for another reason, such as an I/O error.
    Failing,
}

/// The reason why a running voter does not count as a healthy replica. `Store` sorts before
/// `Lagging`, because a store fault also causes lag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Degradation {
    /// The replica cannot persist log entries.
    Store(StoreFault),
    /// The replica has not applied the entries that were committed when the status check began.
    Lagging,
}

/// A partition whose Raft group has fewer healthy replicas than the layout requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnderReplicated {
    pub partition: Partition,
    /// True if enough members are up and able to persist writes.
    pub is_available: bool,
    /// The unreachable nodes that should hold a replica.
    pub down_nodes: Vec<NodeId>,
    /// The reachable nodes without a full replica: they are receiving a snapshot or have lost their
    /// data.
    pub incomplete_nodes: Vec<NodeId>,
    /// The reachable voters that are lagging or cannot write to their store.
    pub degraded_nodes: Vec<(NodeId, Degradation)>,
}

impl ReplicaReport {
    /// Validates the log position and the membership that a peer reported.
    pub(crate) fn is_well_formed(&self) -> bool {
        let member_lists = [&self.voters, &self.outgoing_voters, &self.witnesses];
        are_within_peer_limit(&[self.last_log.0, self.last_log.1])
            && member_lists.iter().all(|member_list| member_list.len() <= MAX_MEMBERS)
    }

    fn from_group(group: &RaftGroup, store_fault: Option<StoreFault>) -> Self {
        let (index, term) = group.core.raft.last_log();
        let members = group.core.raft.members();
        ReplicaReport {
            group: group.core.id,
            last_log: (term, index),
            voters: members.voters.clone(),
            outgoing_voters: members.outgoing_voters.clone(),
            witnesses: members.witnesses.clone(),
            has_full_state: group.has_full_state(),
            health: Some(ReplicaHealth {
                commit_index: group.core.commit_index,
                applied_index: group.core.store_applied_position.0,
                is_leader: group.core.is_leader
                    || !group.has_full_state() && group.core.raft.leads_only_incomplete_voters(),
                store_fault,
            }),
        }
    }

    fn from_stored(stored_group: &StoredGroup, store_fault: Option<StoreFault>) -> Self {
        let (index, term) = stored_group
            .unapplied_entries
            .last()
            .map_or(stored_group.applied, |entry| (entry.index, entry.term));
        let members = latest_membership(stored_group);
        ReplicaReport {
            group: stored_group.group,
            last_log: (term, index),
            voters: members.voters.clone(),
            outgoing_voters: members.outgoing_voters.clone(),
            witnesses: members.witnesses.clone(),
            has_full_state: stored_group.missing_state.is_none(),
            health: Some(ReplicaHealth {
                commit_index: stored_group.applied.0,
                applied_index: stored_group.applied.0,
                is_leader: false,
                store_fault,
            }),
        }
    }

    fn store_fault(&self) -> Option<StoreFault> {
        self.health?.store_fault
    }

    /// Returns the replica's applied index. Release 0.3 does not report one, so its last log index
    /// is used instead.
    fn applied_index(&self) -> Index {
        self.health.map_or(self.last_log.1, |health| health.applied_index)
    }

    /// Returns true if the member is a voter, and during joint consensus a voter in both
    /// configurations.
    fn is_full_voter(&self, member: &Member) -> bool {
        let is_outgoing_voter =
            self.outgoing_voters.is_empty() || self.outgoing_voters.contains(member);
        self.voters.contains(member) && is_outgoing_voter
    }

    /// Returns true if the members that satisfy `is_present` form a quorum.
    fn has_quorum(&self, is_present: impl Fn(&Member) -> bool) -> bool {
        is_quorum(&self.voters, &self.outgoing_voters, is_present)
    }
}

/// Returns the latest membership in a stored group's log.
fn latest_membership(stored_group: &StoredGroup) -> &Membership {
    let membership_changes = stored_group.unapplied_entries.iter().rev();
    let mut membership_changes = membership_changes.filter_map(|entry| match &entry.command {
        Command::SetMembership(members) => Some(members),
        _ => None,
    });
    membership_changes.next().unwrap_or(&stored_group.members)
}

fn is_quorum(
    voters: &[Member],
    outgoing_voters: &[Member],
    is_present: impl Fn(&Member) -> bool,
) -> bool {
    let has_majority = |voters: &[Member]| {
        let present_voters = voters.iter().filter(|voter| is_present(voter));
        present_voters.count() * 2 > voters.len()
    };
    has_majority(voters) && (outgoing_voters.is_empty() || has_majority(outgoing_voters))
}

/// A member and its report for one group.
type ReportedReplica<'h> = (&'h Member, &'h ReplicaReport);

/// Returns the members that reported a replica of the group, with their reports.
pub(super) fn replicas_of(
    group: Partition,
    reports_by_member: &BTreeMap<Member, Vec<ReplicaReport>>,
) -> Vec<ReportedReplica<'_>> {
    let find_report = |(member, reports): (_, &'_ Vec<ReplicaReport>)| {
        let position = reports.binary_search_by_key(&group, |report| report.group);
        position.ok().map(|position| (member, position))
    };
    let replicas = reports_by_member.iter().filter_map(find_report);
    replicas.map(|(member, position)| (member, &reports_by_member[member][position])).collect()
}

fn newest_report<'h>(replicas: &[ReportedReplica<'h>]) -> Option<&'h ReplicaReport> {
    let reports = replicas.iter().map(|(_, report)| *report);
    reports.max_by_key(|report| report.last_log)
}

/// Returns the Raft memberships that could be in effect after a leader change. If a quorum has
/// stored the latest membership, only that one is returned; otherwise all reported memberships are.
fn possible_memberships<'h>(replicas: &[ReportedReplica<'h>]) -> Vec<&'h ReplicaReport> {
    let Some(latest_report) = newest_report(replicas) else {
        return Vec::new();
    };
    let matches_latest_membership = |report: &ReplicaReport| {
        report.voters == latest_report.voters
            && report.outgoing_voters == latest_report.outgoing_voters
    };
    let has_latest_membership = |member: &Member| {
        replicas.iter().any(|(other, report)| *other == member && matches_latest_membership(report))
    };
    if latest_report.has_quorum(has_latest_membership) {
        return vec![latest_report];
    }
    let membership_reports = replicas.iter().map(|(_, report)| *report);
    membership_reports.filter(|report| !report.voters.is_empty()).collect()
}

/// Returns true if these replicas form a quorum and at least one has full state.
pub(super) fn is_group_available(replicas: &[ReportedReplica<'_>]) -> bool {
    let is_present = |member: &Member| replicas.iter().any(|(other, _)| *other == member);
    let has_items = replicas.iter().any(|(_, report)| report.has_full_state);
    has_items
        && newest_report(replicas).is_some_and(|latest_report| latest_report.has_quorum(is_present))
}

/// The state of one Raft group, according to the reports of its reachable replicas.
pub(super) struct GroupStatus<'h> {
    pub partition: Partition,
    /// The nodes to which the layout assigns the partition.
    pub primaries: &'h [NodeId],
    /// The log index that a replica must have applied to count as caught up.
    pub target_index: Index,
    replicas: Vec<ReportedReplica<'h>>,
    reports_by_member: &'h BTreeMap<Member, Vec<ReplicaReport>>,
}

impl<'h> GroupStatus<'h> {
    /// Collects the replica reports for one partition. A replica counts as caught up once it has
    /// applied the highest commit index that a voter reported.
    pub fn new(
        partition: Partition,
        primaries: &'h [NodeId],
        reports_by_member: &'h BTreeMap<Member, Vec<ReplicaReport>>,
    ) -> Self {
        let replicas = replicas_of(partition, reports_by_member);
        let last_index = newest_report(&replicas).map_or(0, |report| report.last_log.1);
        let mut status =
            GroupStatus { partition, primaries, target_index: 0, replicas, reports_by_member };
        let commit_indexes = status.reachable_voters().map(|(_, report)| {
            report.health.map_or(report.last_log.1.min(last_index), |health| health.commit_index)
        });
        status.target_index = commit_indexes.max().unwrap_or(0);
        status
    }

    /// Returns the voters of the latest membership.
    pub fn voters(&self) -> &'h [Member] {
        newest_report(&self.replicas).map_or(&[], |report| &report.voters)
    }

    fn reachable_voters(&self) -> impl Iterator<Item = ReportedReplica<'h>> {
        let voters = self.voters();
        self.replicas.iter().copied().filter(move |(member, _)| voters.contains(member))
    }

    /// Returns true if the node responded to the status check.
    pub fn has_reported(&self, node: NodeId) -> bool {
        self.reports_by_member.keys().any(|member| member.node == node)
    }

    /// Returns true if the replicas with a working store form a quorum.
    pub fn is_available(&self) -> bool {
        let mut replicas = self.replicas.clone();
        replicas.retain(|(_, report)| report.store_fault().is_none());
        is_group_available(&replicas)
    }

    /// Returns true if a replica reports being the leader. Also true if a replica runs release 0.3,
    /// whose reports do not say whether it is the leader.
    pub fn may_have_leader(&self) -> bool {
        self.replicas.iter().any(|(_, report)| report.health.is_none_or(|health| health.is_leader))
    }

    /// Returns true if no replica has a more up-to-date log than this node's.
    pub fn has_newest_log(&self, node: NodeId) -> bool {
        let newest_log = newest_report(&self.replicas).map(|report| report.last_log);
        self.replicas
            .iter()
            .any(|(member, report)| member.node == node && Some(report.last_log) == newest_log)
    }

    /// Returns true if the node has all items and is a voter in every membership that may be in
    /// effect. This excludes a rebuilt replica whose promotion has not reached a quorum.
    pub fn has_voting_replica(&self, node: NodeId) -> bool {
        let memberships = possible_memberships(&self.replicas);
        self.replicas.iter().any(|(member, report)| {
            member.node == node
                && report.has_full_state
                && memberships.iter().all(|membership| membership.is_full_voter(member))
        })
    }

    /// Returns true if the node has a voting replica that is not degraded.
    pub fn has_healthy_replica(&self, node: NodeId) -> bool {
        self.has_voting_replica(node) && self.degraded_nodes().all(|(other, _)| other != node)
    }

    /// Returns the degraded voters. Ignores lag in a group without a quorum, where no replica can
    /// catch up.
    fn degraded_nodes(&self) -> impl Iterator<Item = (NodeId, Degradation)> {
        self.reachable_voters().filter_map(|(member, report)| {
            let is_behind = report.has_full_state && report.applied_index() < self.target_index;
            let lag = (is_behind && self.is_available()).then_some(Degradation::Lagging);
            Some((member.node, report.store_fault().map(Degradation::Store).or(lag)?))
        })
    }

    /// Returns the voters that have a working store, but have not applied the target index.
    pub fn lagging_nodes(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.degraded_nodes();
        nodes.filter_map(|(node, cause)| (cause == Degradation::Lagging).then_some(node))
    }

    /// Compares the replicas with the partition's primaries. Returns `None` if the partition is
    /// fully replicated. `initial_nodes` held the partition at bootstrap.
    pub fn under_replicated(
        &self,
        initial_nodes: impl Iterator<Item = NodeId>,
    ) -> Option<UnderReplicated> {
        let is_available = self.is_available();
        let healthy_voters =
            self.voters().iter().filter(|voter| self.has_healthy_replica(voter.node));
        if is_available && healthy_voters.count() >= self.primaries.len() {
            return None;
        }
        let latest_report = newest_report(&self.replicas);
        let expected_nodes: BTreeSet<NodeId> = match latest_report {
            _ if is_available => self.primaries.iter().copied().collect(),
            Some(latest_report) => {
                let members = latest_report.voters.iter().chain(&latest_report.outgoing_voters);
                members.map(|member| member.node).collect()
            }
            None => initial_nodes.chain(self.primaries.iter().copied()).collect(),
        };
        // Do not report witnesses (log-only voters) as missing replicas: they are not expected to
        // have items.
        let witnesses = latest_report.map_or(&[][..], |latest_report| &latest_report.witnesses);
        let is_witness = |node: NodeId| {
            witnesses.iter().any(|witness| witness.node == node) && self.has_reported(node)
        };
        let (incomplete_nodes, down_nodes) = expected_nodes
            .into_iter()
            .filter(|node| !self.has_voting_replica(*node) && !is_witness(*node))
            .partition(|node| self.has_reported(*node));
        Some(UnderReplicated {
            partition: self.partition,
            is_available,
            down_nodes,
            incomplete_nodes,
            degraded_nodes: self.degraded_nodes().collect(),
        })
    }
}

/// Returns a report for each local replica, sorted by partition.
pub(super) fn replica_reports(
    groups: &LocalGroups,
    recovery: &Recovery,
    now_ms: u64,
) -> Vec<ReplicaReport> {
    // All groups share one disk, so a full or stalled disk also affects the idle ones.
    let faults = groups.running.values().filter_map(|group| group.store_fault(now_ms));
    let disk_fault = faults.filter(|fault| *fault != StoreFault::Failing).min();
    let running_groups = groups.running.values();
    let running_groups =
        running_groups.filter(|group| !group.is_leaving() && !group.core.raft.is_removed());
    let dormant =
        groups.dormant.values().map(|stored| ReplicaReport::from_stored(stored, disk_fault));
    // Cloned replicas report no voters, so that they never form a quorum.
    let cloned_reports = recovery.cloned_groups().map(|stored_group| ReplicaReport {
        voters: Vec::new(),
        outgoing_voters: Vec::new(),
        ..ReplicaReport::from_stored(stored_group, disk_fault)
    });
    let reports = running_groups
        .map(|group| ReplicaReport::from_group(group, disk_fault.or(group.store_fault(now_ms))))
        .chain(dormant);
    let mut reports: Vec<ReplicaReport> = reports.chain(cloned_reports).collect();
    reports.sort_unstable_by_key(|report| report.group);
    reports
}

/// Counts the local groups without a live quorum, or with a recent timeout waiting for a leader.
pub(super) fn leaderless_group_count(
    ctx: &GroupContext,
    groups: &LocalGroups,
    layout: &PlacementState,
) -> usize {
    let (me, down_nodes) = (ctx.me, &ctx.down_nodes);
    let is_up = |member: &Member| {
        if member.node == me.node {
            *member == me
        } else {
            !down_nodes.contains(&member.node) && layout.has_current_store_id(member)
        }
    };
    let is_stuck = |group: &RaftGroup| {
        let members = group.core.raft.members();
        let is_recent = |timed_out_ms: u64| ctx.now_ms() < timed_out_ms + LEADERLESS_WINDOW_MS;
        let had_request_timeout =
            group.last_leaderless_ms().is_some_and(is_recent) && group.core.raft.leader().is_none();
        had_request_timeout || !is_quorum(&members.voters, &members.outgoing_voters, is_up)
    };
    let running_groups = groups.running.values();
    let running_groups = running_groups.filter(|group| {
        let is_member = !group.is_leaving() && !group.core.raft.is_removed();
        is_member && !group.core.raft.members().voters.is_empty()
    });
    let dormant = groups.dormant.values().map(latest_membership);
    let dormant = dormant.filter(|members| !members.voters.is_empty());
    let groups_without_quorum =
        dormant.filter(|members| !is_quorum(&members.voters, &members.outgoing_voters, is_up));
    running_groups.filter(|group| is_stuck(group)).count() + groups_without_quorum.count()
}
