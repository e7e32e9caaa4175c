//! Collects the replica reports of all nodes, for the cluster status and for startup readiness.
//!
//! A check runs on demand. Its first round records each group's commit index. Followers always
//! trail a busy leader, so further rounds poll the replicas that have not applied that index, and
//! only those that fail to reach it in time count as lagging.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition};

use super::bootstrap::{Bootstrap, BootstrapMessage};
use super::readiness::StartupReadiness;
use super::recovery::Recovery;
use super::status::{GroupStatus, ReplicaReport, UnderReplicated, replica_reports};
use crate::entry::{Index, Member};
use crate::groups::context::GroupContext;
use crate::groups::local_groups::LocalGroups;
use crate::groups::messages::ControlMessage;

/// How long the first round waits for live peers, in milliseconds. Short, because peers respond
/// from memory.
const RESPONSE_TIMEOUT_MS: u64 = 1_000;
/// How long replicas get to apply the commit indexes of the first round, in milliseconds. A healthy
/// follower needs two heartbeats and a store commit.
const CATCH_UP_TIMEOUT_MS: u64 = 1_000;
/// The interval at which replicas that are behind are polled, in milliseconds: one heartbeat.
const POLL_INTERVAL_MS: u64 = 100;

/// The parts of a node that a status check needs.
pub(crate) struct StatusEnv<'a> {
    pub ctx: &'a mut GroupContext,
    pub groups: &'a LocalGroups,
    pub recovery: &'a Recovery,
    pub bootstrap: &'a Bootstrap,
}

/// The running status check, and the results of earlier ones.
#[derive(Debug, Default)]
pub(crate) struct StatusChecks {
    last_started_id: u64,
    last_finished_id: u64,
    running: Option<RunningCheck>,
    under_replicated: Vec<UnderReplicated>,
    readiness: StartupReadiness,
}

#[derive(Debug, Default)]
struct RunningCheck {
    /// The peers that have not responded yet.
    pending_nodes: BTreeSet<NodeId>,
    /// The latest reports of each member.
    reports_by_member: BTreeMap<Member, Vec<ReplicaReport>>,
    /// True if a peer's reports were ignored because they belong to another bootstrap decision.
    has_ignored_reports: bool,
    round_deadline_ms: u64,
    /// When replicas that are still behind count as lagging, or `None` during the first round.
    catch_up_deadline_ms: Option<u64>,
    /// Each group's commit index in the first round.
    target_indexes: BTreeMap<Partition, Index>,
}

impl StatusChecks {
    /// Requests replica reports from all peers, unless a status check is already running.
    pub(crate) fn start(&mut self, env: &mut StatusEnv<'_>) {
        if self.running.is_some() {
            return;
        }
        // Include suspected peers, without waiting for them: after startup, a peer may be suspected
        // only because it has not sent anything yet.
        let nodes = env.bootstrap.target_layout().nodes.iter().copied();
        let pending_nodes = nodes.filter(|node| *node != env.ctx.me.node).collect();
        self.last_started_id += 1;
        request_reports(env.ctx, &pending_nodes, self.last_started_id);
        let round_deadline_ms = env.ctx.now_ms() + RESPONSE_TIMEOUT_MS;
        self.running =
            Some(RunningCheck { pending_nodes, round_deadline_ms, ..RunningCheck::default() });
        self.try_finish(env);
    }

    /// Starts a status check whose result also updates the node's readiness.
    pub(crate) fn start_for_readiness(&mut self, env: &mut StatusEnv<'_>) {
        self.readiness.begin_check();
        self.start(env);
    }

    /// Records a peer's replica reports for the running status check.
    pub(super) fn on_response(
        &mut self,
        env: &mut StatusEnv<'_>,
        from: Member,
        check_id: u64,
        bootstrap_id: u64,
        mut reports: Vec<ReplicaReport>,
    ) {
        let is_expected = check_id == self.last_started_id
            && env.bootstrap.target_layout().nodes.contains(&from.node);
        let Some(check) = self.running.as_mut().filter(|_| is_expected) else {
            return;
        };
        if bootstrap_id != env.ctx.bootstrap_id {
            check.has_ignored_reports |= !reports.is_empty();
            reports.clear();
        }
        check.pending_nodes.remove(&from.node);
        check.reports_by_member.retain(|member, _| member.node != from.node);
        check.reports_by_member.insert(from, reports);
        self.try_finish(env);
    }

    /// Evaluates the reports if the current round is over, and then either polls the replicas that
    /// are behind or completes the check.
    pub(crate) fn try_finish(&mut self, env: &mut StatusEnv<'_>) {
        let Some(check) = &mut self.running else {
            return;
        };
        let now_ms = env.ctx.now_ms();
        let has_all_responses = check.pending_nodes.is_subset(&env.ctx.down_nodes);
        let is_first_round_complete = check.catch_up_deadline_ms.is_none() && has_all_responses;
        if now_ms < check.round_deadline_ms && !is_first_round_complete {
            return;
        }
        check
            .reports_by_member
            .insert(env.ctx.me, replica_reports(env.groups, env.recovery, now_ms));
        let mut groups = Vec::new();
        for (partition, primaries) in &env.bootstrap.target_layout().primaries {
            let mut group = GroupStatus::new(*partition, primaries, &check.reports_by_member);
            group.target_index =
                *check.target_indexes.entry(*partition).or_insert(group.target_index);
            groups.push(group);
        }
        let lagging_nodes: BTreeSet<NodeId> =
            groups.iter().flat_map(GroupStatus::lagging_nodes).collect();
        let deadline_ms = *check.catch_up_deadline_ms.get_or_insert(now_ms + CATCH_UP_TIMEOUT_MS);
        if !lagging_nodes.is_empty() && now_ms < deadline_ms {
            check.round_deadline_ms = now_ms + POLL_INTERVAL_MS;
            return request_reports(env.ctx, &lagging_nodes, self.last_started_id);
        }
        let has_all_reports = has_all_responses && !check.has_ignored_reports;
        self.readiness.on_status(env.ctx.me.node, now_ms, &groups, has_all_reports);
        self.under_replicated.clear();
        for group in &groups {
            // An idle group has no leader after a restart, and replicates nothing until it is woken.
            let needs_leader =
                self.readiness.is_waiting_for(group.partition) && !group.may_have_leader();
            if group.lagging_nodes().next().is_some() || needs_leader && group.is_available() {
                for voter in group.voters().iter().filter(|voter| group.has_reported(voter.node)) {
                    env.ctx.send_control(voter.node, group.partition, ControlMessage::Wake);
                }
            }
            let decision = env.bootstrap.decision().into_iter();
            let initial_members = decision.flat_map(|decision| decision.members(group.partition));
            self.under_replicated
                .extend(group.under_replicated(initial_members.map(|member| member.node)));
        }
        self.last_finished_id = self.last_started_id;
        self.running = None;
    }

    /// Returns the id of the most recently started status check.
    pub(super) fn last_started_id(&self) -> u64 {
        self.last_started_id
    }

    /// Returns the result of check `check_id` or a later check, or `None` while that check is running.
    pub(super) fn result(&self, check_id: u64) -> Option<&[UnderReplicated]> {
        (self.last_finished_id >= check_id).then_some(&self.under_replicated[..])
    }

    pub(super) fn readiness(&self) -> &StartupReadiness {
        &self.readiness
    }
}

fn request_reports(ctx: &mut GroupContext, nodes: &BTreeSet<NodeId>, check_id: u64) {
    let peers = nodes.iter().filter(|node| **node != ctx.me.node);
    let requests =
        peers.map(|node| (*node, BootstrapMessage::StatusRequest { check_id })).collect();
    ctx.send_bootstrap_messages(requests);
}

/// Responds to a peer's status request with the local replica reports.
pub(super) fn on_status_request(env: &mut StatusEnv<'_>, from: NodeId, check_id: u64) {
    let response = BootstrapMessage::StatusResponse {
        check_id,
        bootstrap_id: env.ctx.bootstrap_id,
        store_id: env.ctx.me.store_id,
        reports: replica_reports(env.groups, env.recovery, env.ctx.now_ms()),
    };
    env.ctx.send_bootstrap_messages(vec![(from, response)]);
}
