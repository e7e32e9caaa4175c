//! Replication status for operators: which partitions are under-replicated or unavailable.
//!
//! The status is computed on demand from the replica reports of all nodes, so it has no cost until
//! it is requested.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition};
use serde::{Deserialize, Serialize};

use super::bootstrap::{Bootstrap, BootstrapMessage, OutgoingMessages};
use crate::entry::{Command, Index, Member, Membership, Term};
use crate::groups::context::GroupContext;
use crate::groups::group::RaftGroup;
use crate::groups::local_groups::LocalGroups;
use crate::groups::membership::layout::PlacementState;
use crate::groups::membership::recovery::Recovery;
use crate::storage::StoredGroup;
use crate::well_formed::{MAX_MEMBERS, are_within_peer_limit};

/// How long a replication status check waits for live peers, in milliseconds. Short, because peers
/// respond from memory.
const STATUS_TIMEOUT_MS: u64 = 1_000;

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
}

/// A partition whose Raft group has fewer full replicas than the layout requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnderReplicated {
    pub partition: Partition,
    /// True if enough members are up to serve reads and writes.
    pub is_available: bool,
    /// The unreachable nodes that should hold a replica.
    pub down_nodes: Vec<NodeId>,
    /// The reachable nodes without a full replica: they are receiving a snapshot or have lost their
    /// data.
    pub incomplete_nodes: Vec<NodeId>,
}

/// The state of the running status check, and the result of the last one.
#[derive(Debug, Default)]
pub(crate) struct StatusChecks {
    /// The id of the most recently started status check.
    last_started_id: u64,
    last_finished_id: u64,
    deadline_ms: u64,
    pending_nodes: BTreeSet<NodeId>,
    reports_by_member: BTreeMap<Member, Vec<ReplicaReport>>,
    under_replicated: Vec<UnderReplicated>,
}

impl ReplicaReport {
    /// Validates the log position and the membership that a peer reported.
    pub(crate) fn is_well_formed(&self) -> bool {
        let member_lists = [&self.voters, &self.outgoing_voters, &self.witnesses];
        are_within_peer_limit(&[self.last_log.0, self.last_log.1])
            && member_lists.iter().all(|member_list| member_list.len() <= MAX_MEMBERS)
    }

    fn from_group(group: &RaftGroup) -> Self {
        let (index, term) = group.core.raft.last_log();
        let members = group.core.raft.members();
        ReplicaReport {
            group: group.core.id,
            last_log: (term, index),
            voters: members.voters.clone(),
            outgoing_voters: members.outgoing_voters.clone(),
            witnesses: members.witnesses.clone(),
            has_full_state: group.has_full_state(),
        }
    }

    fn from_stored(stored_group: &StoredGroup) -> Self {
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
        }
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

/// Compares a partition's reported replicas with its primaries. Returns `None` if it is fully
/// replicated. `initial_nodes` held the partition at bootstrap.
fn assess_partition(
    partition: Partition,
    primaries: &[NodeId],
    initial_nodes: impl Iterator<Item = NodeId>,
    reports_by_member: &BTreeMap<Member, Vec<ReplicaReport>>,
) -> Option<UnderReplicated> {
    let replicas = replicas_of(partition, reports_by_member);
    let latest_report = newest_report(&replicas);
    let is_available = is_group_available(&replicas);
    let voters = latest_report.map_or(&[][..], |latest_report| &latest_report.voters);
    // Count a replica only if its member is a voter in every membership that may be in effect. This
    // excludes a rebuilt replica whose promotion has not reached a quorum.
    let membership_reports = possible_memberships(&replicas);
    let is_full_voter =
        |member: &Member| membership_reports.iter().all(|report| report.is_full_voter(member));
    let has_replica = |node: &NodeId| {
        let mut replicas = replicas.iter().filter(|(_, report)| report.has_full_state);
        replicas.any(|(member, _)| member.node == *node && is_full_voter(member))
    };
    let replica_count = voters.iter().filter(|voter| has_replica(&voter.node)).count();
    if is_available && replica_count >= primaries.len() {
        return None;
    }
    let missing_nodes: BTreeSet<NodeId> = match latest_report {
        _ if is_available => primaries.iter().copied().collect(),
        Some(latest_report) => {
            let members = latest_report.voters.iter().chain(&latest_report.outgoing_voters);
            members.map(|member| member.node).collect()
        }
        None => initial_nodes.chain(primaries.iter().copied()).collect(),
    };
    let has_reported = |node: &NodeId| reports_by_member.keys().any(|member| member.node == *node);
    // Do not report witnesses (log-only voters) as missing replicas: they are not expected to have
    // items.
    let witnesses = latest_report.map_or(&[][..], |latest_report| &latest_report.witnesses);
    let is_witness =
        |node: &NodeId| witnesses.iter().any(|witness| witness.node == *node) && has_reported(node);
    let missing_nodes = missing_nodes.into_iter();
    let missing_nodes = missing_nodes.filter(|node| !has_replica(node) && !is_witness(node));
    let (incomplete_nodes, down_nodes) = missing_nodes.partition(has_reported);
    Some(UnderReplicated { partition, is_available, down_nodes, incomplete_nodes })
}

/// The parts of a node that a status check needs.
pub(crate) struct StatusEnv<'a> {
    pub ctx: &'a mut GroupContext,
    pub groups: &'a LocalGroups,
    pub recovery: &'a Recovery,
    pub bootstrap: &'a Bootstrap,
}

impl StatusChecks {
    /// Requests replica reports from all live peers, unless a status check is already running.
    pub(crate) fn start(&mut self, env: &mut StatusEnv<'_>) {
        if self.last_started_id > self.last_finished_id {
            return;
        }
        let me = env.ctx.me.node;
        let nodes = env.bootstrap.target_layout().nodes.iter();
        let live_peers = nodes.filter(|node| **node != me && !env.ctx.down_nodes.contains(node));
        self.pending_nodes = live_peers.copied().collect();
        self.last_started_id += 1;
        self.deadline_ms = env.ctx.now_ms() + STATUS_TIMEOUT_MS;
        self.reports_by_member.clear();
        let check_id = self.last_started_id;
        let request_for = |node: &NodeId| (*node, BootstrapMessage::StatusRequest { check_id });
        let messages: OutgoingMessages = self.pending_nodes.iter().map(request_for).collect();
        env.ctx.send_bootstrap_messages(messages);
        self.try_finish(env);
    }

    /// Records a peer's replica reports for the running status check.
    pub(super) fn on_response(
        &mut self,
        env: &mut StatusEnv<'_>,
        from: Member,
        check_id: u64,
        reports: Vec<ReplicaReport>,
    ) {
        if check_id == self.last_started_id && self.pending_nodes.remove(&from.node) {
            self.reports_by_member.insert(from, reports);
            self.try_finish(env);
        }
    }

    /// Completes the status check once all live peers have responded or the deadline has passed.
    pub(crate) fn try_finish(&mut self, env: &mut StatusEnv<'_>) {
        let down_nodes = &env.ctx.down_nodes;
        let has_timed_out = env.ctx.now.monotonic_ms >= self.deadline_ms;
        let is_complete =
            has_timed_out || self.pending_nodes.iter().all(|node| down_nodes.contains(node));
        if self.last_started_id == self.last_finished_id || !is_complete {
            return;
        }
        let mut reports_by_member = std::mem::take(&mut self.reports_by_member);
        reports_by_member.insert(env.ctx.me, replica_reports(env.groups, env.recovery));
        let decision = env.bootstrap.decision();
        let under_replicated = env.bootstrap.target_layout().primaries.iter();
        let under_replicated = under_replicated.filter_map(|(partition, primaries)| {
            let initial_nodes = decision.into_iter();
            let initial_nodes = initial_nodes.flat_map(|decision| decision.members(*partition));
            let initial_nodes = initial_nodes.map(|member| member.node);
            assess_partition(*partition, primaries, initial_nodes, &reports_by_member)
        });
        self.under_replicated = under_replicated.collect();
        self.last_finished_id = self.last_started_id;
    }

    /// Returns the id of the most recently started replica status check.
    pub(super) fn last_started_id(&self) -> u64 {
        self.last_started_id
    }

    /// Returns the result of check `check_id` or a later check, or `None` while that check is running.
    pub(super) fn result(&self, check_id: u64) -> Option<&[UnderReplicated]> {
        (self.last_finished_id >= check_id).then_some(&self.under_replicated[..])
    }
}

/// Responds to a peer's status request with the local replica reports.
pub(super) fn on_status_request(env: &mut StatusEnv<'_>, from: NodeId, check_id: u64) {
    let response = BootstrapMessage::StatusResponse {
        check_id,
        bootstrap_id: env.ctx.bootstrap_id,
        store_id: env.ctx.me.store_id,
        reports: replica_reports(env.groups, env.recovery),
    };
    env.ctx.send_bootstrap_messages(vec![(from, response)]);
}

/// Returns a report for each local replica, sorted by partition.
pub(super) fn replica_reports(groups: &LocalGroups, recovery: &Recovery) -> Vec<ReplicaReport> {
    let running_groups = groups.running.values();
    let running_groups =
        running_groups.filter(|group| !group.is_leaving() && !group.core.raft.is_removed());
    let dormant = groups.dormant.values().map(ReplicaReport::from_stored);
    // Cloned replicas report no voters, so that they never form a quorum.
    let cloned_reports = recovery.cloned_groups().map(|stored_group| ReplicaReport {
        voters: Vec::new(),
        outgoing_voters: Vec::new(),
        ..ReplicaReport::from_stored(stored_group)
    });
    let reports = running_groups.map(ReplicaReport::from_group).chain(dormant);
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
