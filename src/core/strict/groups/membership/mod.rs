//! Creation, placement and repair of the replicas of each Raft group.
//!
//! | module | contents |
//! | --- | --- |
//! | `layout` | reconciliation of memberships with the cluster layout |
//! | `leader_load` | leadership transfers away from an overloaded node |
//! | `witness` | witnesses that replace members that are down |
//! | `snapshot`, `snapshot_meter` | snapshot transfer, and its progress |
//! | `row_repair` | repair of corrupt rows from other replicas |
//! | `bootstrap`, `bootstrap_driver` | the Paxos decision that creates all groups, and its execution |
//! | `recovery` | forced reconfiguration after the permanent loss of a majority |
//! | `status`, `status_check` | reports of under-replicated and leaderless partitions, and their collection |
//! | `readiness` | whether this node has caught up since it started |
//!
//! This file dispatches the node's events that involve several of these modules.

pub(super) mod bootstrap;
pub(super) mod bootstrap_driver;
pub(super) mod layout;
pub(super) mod leader_load;
mod readiness;
pub(super) mod recovery;
pub(super) mod row_repair;
pub(super) mod snapshot;
pub(super) mod snapshot_meter;
pub(super) mod status;
pub(super) mod status_check;
pub(super) mod witness;

use kinfold_causality::id::{NodeId, Partition};

use crate::entry::Member;
use crate::groups::RaftGroups;
use crate::groups::group::RaftGroup;
use crate::groups::local_groups::LocalGroups;
use crate::groups::messages::Message;
use crate::groups::requests::router::RequestRouter;
use crate::request::Rejection;
use crate::standby::timeline::Timeline;
use crate::storage::StorageResult;
use bootstrap::{BootstrapEnv, OutgoingMessages, TargetLayout};
use status::UnderReplicated;
use status_check::{StatusChecks, StatusEnv};

impl RaftGroups {
    /// Returns true if no group depends on this node, so that it can be decommissioned.
    pub fn may_leave(&self) -> bool {
        // A full or failing disk may be unable to delete the replica of a removed member.
        let is_disk_bad = self.ctx.full_disks.is_local_disk_full() || self.ctx.has_read_errors();
        let mut running = self.groups.running.values();
        let has_groups = !self.groups.dormant.is_empty()
            || running
                .any(|group| !is_disk_bad || !group.is_leaving() && !group.core.raft.is_removed());
        let awaits_recovery =
            self.recovery.cloned_groups().next().is_some() || self.recovery.is_resetting();
        !has_groups && !awaits_recovery && !self.layout.is_joining()
    }

    /// Handles a change of the cluster layout.
    pub(super) fn on_layout_changed(&mut self, target_layout: TargetLayout, is_first_seed: bool) {
        self.ctx.partition_count = target_layout.primaries.len() as u32;
        self.bootstrap.state_mut().set_target_layout(self.ctx.now_ms(), target_layout);
        self.ctx.needs_membership_check = true;
        self.recover_if_cloned(is_first_seed);
        self.bootstrap.tick(&mut self.ctx, &self.recovery);
    }

    /// Handles a message from a bootstrapped peer before this node knows the bootstrap decision.
    /// Schedules an immediate Paxos round to learn the decision, and buffers the rest of the
    /// message.
    pub(super) fn on_early_message(&mut self, from: NodeId, mut message: Message) {
        let now_ms = self.ctx.now_ms();
        self.on_bootstrap_messages(from, std::mem::take(&mut message.bootstrap));
        self.bootstrap.update(&mut self.ctx, &self.recovery, |bootstrap, _, _| {
            bootstrap.expedite_round(now_ms)
        });
        self.bootstrap.buffer_early_message(now_ms, from, message);
    }

    pub(super) fn on_bootstrap_messages(
        &mut self,
        from: NodeId,
        messages: Vec<bootstrap::BootstrapMessage>,
    ) {
        for message in messages {
            let message = match message {
                bootstrap::BootstrapMessage::StatusRequest { check_id } => {
                    self.with_status(|_, env| status_check::on_status_request(env, from, check_id));
                    continue;
                }
                bootstrap::BootstrapMessage::StatusResponse {
                    check_id,
                    bootstrap_id,
                    store_id,
                    reports,
                } => {
                    let from = Member { node: from, store_id };
                    self.with_status(|checks, env| {
                        checks.on_response(env, from, check_id, bootstrap_id, reports)
                    });
                    continue;
                }
                message => message,
            };
            let wants_reports = message.requests_reports();
            if wants_reports
                && (self.recovery.is_resetting()
                    || self.bootstrap.has_unapplied_bootstrap(&self.ctx))
            {
                // Ignore the request: the local replicas are being reconfigured, so a report of
                // their state would be stale.
                continue;
            }
            let env = BootstrapEnv {
                now_us: self.ctx.cluster_time_us,
                now_ms: self.ctx.now_ms(),
                proposal_id: (self.ctx.rng)().max(1),
                highest_version_offset: self.groups.highest_version_offset(),
                reports: if wants_reports {
                    status::replica_reports(&self.groups, &self.recovery, self.ctx.now_ms())
                } else {
                    Vec::new()
                },
            };
            self.bootstrap.update(&mut self.ctx, &self.recovery, |bootstrap, _, messages| {
                bootstrap.on_message(from, message, env, messages)
            });
        }
    }

    /// Activates the latest bootstrap decision, and processes the messages and requests that were
    /// waiting for it.
    fn start_groups(&mut self) {
        self.ctx.set_bootstrap(self.bootstrap.state().decision());
        for (received_ms, from, mut message) in self.bootstrap.take_early_messages() {
            message.reduce_timeouts(self.ctx.now_ms() - received_ms);
            self.on_peer(from, message);
        }
        self.with_router(RequestRouter::retry_all_requests);
    }

    /// Handles the completion or failure of writing the bootstrap record.
    pub(super) fn on_bootstrap_persisted(
        &mut self,
        messages: OutgoingMessages,
        reply: StorageResult,
    ) {
        let Some(decision) =
            self.bootstrap.on_persisted(&mut self.ctx, &self.recovery, messages, reply)
        else {
            return;
        };
        if self.ctx.bootstrap_id != 0 || decision.previous_id != 0 {
            return self.recovery.reload_groups(&mut self.ctx, &mut self.groups);
        }
        let version_offset = bootstrap_driver::version_offset(&self.ctx, decision);
        for (partition, members) in decision.groups_of(self.ctx.me) {
            let stored = RaftGroup::initial_state(partition, members, version_offset);
            self.groups.dormant.entry(partition).or_insert(stored);
        }
        self.start_groups();
    }

    /// Starts a forced reconfiguration without the permanently lost nodes, or cancels it for
    /// `None`.
    pub(super) fn on_recover(&mut self, lost_nodes: Option<Vec<NodeId>>) {
        let now_ms = self.ctx.now_ms();
        if lost_nodes.is_some() {
            self.recovery.begin(self.bootstrap.state().decision());
        }
        self.bootstrap.state_mut().recover(now_ms, lost_nodes);
        self.bootstrap.tick(&mut self.ctx, &self.recovery);
    }

    /// Stops the groups if this node's disk was cloned from another cluster. The first seed node
    /// then starts a forced reconfiguration, and repeats it whenever nodes join.
    fn recover_if_cloned(&mut self, is_first_seed: bool) {
        if self.bootstrap.state_mut().fork_if_cloned() {
            // Stop the groups from the copied disk: they must send no messages until the forced
            // reconfiguration has replaced their members.
            self.groups = LocalGroups::default();
            self.ctx.reset();
            self.bootstrap.update(&mut self.ctx, &self.recovery, |_, _, _| {});
        }
        let decision = self.bootstrap.state().decision();
        let is_clone = decision.is_some_and(|decision| decision.is_clone);
        if is_first_seed && is_clone && !self.bootstrap.state().is_recovering() {
            self.on_recover(Some(Vec::new()));
        }
    }

    /// Returns the timeline of the Raft groups, or `None` before their bootstrap.
    pub fn timeline(&self) -> Option<Timeline> {
        let decision = self.bootstrap.state().decision()?;
        let id = decision.resets.iter().map(|reset| reset.min_version().0).max().unwrap_or(0);
        Some(Timeline { id, is_clone: decision.is_clone })
    }

    /// Returns the partitions that were reset since [`Event::Recover`](crate::groups::Event::Recover), or
    /// `None` while the recovery is in progress.
    pub fn recovered_partitions(&self) -> Option<Vec<Partition>> {
        if self.bootstrap.state().is_recovering() || self.recovery.is_resetting() {
            return None;
        }
        Some(self.recovery.newly_reset(self.bootstrap.state().decision()))
    }

    /// Restarts the groups from the state that the store has reloaded.
    pub(super) fn on_groups_reloaded(&mut self, reply: StorageResult) {
        let RaftGroups { recovery, ctx, groups, layout, bootstrap, .. } = self;
        if recovery.on_groups_reloaded(ctx, groups, layout, bootstrap.state(), reply) {
            self.start_groups();
            self.recovery.advance_resets(&mut self.ctx, &mut self.groups);
        }
    }

    /// Handles the completion or failure of a reset's store commit.
    pub(super) fn on_reset_committed(&mut self, group: Partition, reply: StorageResult) {
        let RaftGroups { recovery, ctx, groups, layout, bootstrap, .. } = self;
        recovery.on_reset_committed(ctx, groups, layout, bootstrap.state_mut(), group, reply);
    }

    /// Returns the reason why strict tables are unavailable, or `None` once the groups are
    /// bootstrapped.
    pub fn not_ready_reason(&self) -> Option<Rejection> {
        self.bootstrap.not_ready_reason(&self.ctx)
    }

    /// Runs `callback` on the status checks and the state that they need.
    pub(super) fn with_status(
        &mut self,
        callback: impl FnOnce(&mut StatusChecks, &mut StatusEnv<'_>),
    ) {
        let RaftGroups { status_checks, ctx, groups, recovery, bootstrap, .. } = self;
        let bootstrap = bootstrap.state();
        callback(status_checks, &mut StatusEnv { ctx, groups, recovery, bootstrap })
    }

    /// Returns the id of the status check that [`Event::CheckStatus`](crate::groups::Event::CheckStatus)
    /// started or joined.
    pub fn last_status_check(&self) -> u64 {
        self.status_checks.last_started_id()
    }

    /// Returns the under-replicated partitions found by status check `check_id` or a later check,
    /// or `None` while that check is running.
    pub fn under_replicated(&self, check_id: u64) -> Option<&[UnderReplicated]> {
        self.status_checks.result(check_id)
    }

    /// Returns true once this node has been a caught-up voter in each of its groups that can make
    /// progress, so that a rollout may stop the next node.
    pub fn has_caught_up(&self) -> bool {
        self.status_checks.readiness().is_ready()
    }

    /// Returns true if [`Event::CheckReadiness`](crate::groups::Event::CheckReadiness) is due.
    pub fn is_readiness_check_due(&self, now_ms: u64) -> bool {
        self.status_checks.readiness().is_check_due(now_ms)
    }

    /// Counts this node's unavailable groups: those without a live quorum, or in which a request
    /// recently timed out waiting for a leader. An idle group with a quorum does not count, since
    /// it elects a leader on demand.
    pub fn leaderless_group_count(&self) -> usize {
        status::leaderless_group_count(&self.ctx, &self.groups, &self.layout)
    }
}
