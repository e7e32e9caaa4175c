//! The local member of one Raft group: executes the actions of the Raft state machine.
//!
//! The submodules dispatch events to the features. Features cannot access the private fields.

mod features;
pub(super) mod leader_reads;
mod replica;
mod requests;

use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};

use super::Effect;
use super::commits::CommitPipeline;
use super::context::{GroupContext, Job, PendingCommit};
use super::features::audit::PageComparison;
use super::features::change_feed;
use super::features::derived::PendingDerivations;
use super::features::drop_table::GroupPurge;
use super::features::expiry::LeaseTracker;
use super::features::history_ends::HistoryEnds;
use super::features::history_trim::HistoryTrimmer;
use super::features::intents::IntentTracker;
use super::features::outbox::OutboxDelivery;
use super::features::single_group::SingleGroupTransactions;
use super::group_core::GroupCore;
use super::log_retention::LogRetention;
use super::membership::row_repair::RowRepairer;
use super::membership::snapshot::SnapshotReceiver;
use super::messages::{MemberReply, SnapshotMessage};
use super::requests::dedup::DedupUsage;
use super::requests::dedup_horizon::DedupHorizon;
use super::requests::group_commit::GroupCommit;
use super::requests::operations::OperationQueues;
use super::requests::overlay::WriteOverlay;
use super::requests::proposer::Proposer;
use super::requests::read_index::{GroupReadIndex, TermChangeCount};
use super::requests::response_queue::{PendingResponse, ResponseQueue};
use crate::entry::{Command, Entry, Member, Membership, Term};
use crate::raft::{self, Action, Raft};
use crate::storage::{
    DroppedTables, MissingState, StorageError, StorageResult, StoredGroup, StrictStoreRequest,
    TrackedTables,
};

/// A group used within this many milliseconds holds an election as soon as its leader seems down.
/// Other groups wait for a request.
const RECENT_USE_WINDOW_MS: u64 = 5 * 60 * 1_000;

#[derive(Debug)]
pub(crate) struct RaftGroup {
    pub core: GroupCore,
    pub dedup_usage: DedupUsage,
    /// The requests that this member has received as the leader in the current window of
    /// [`leader_load`](super::membership::leader_load).
    pub served_count: u64,
    last_used_ms: u64,
    /// When a request last timed out while waiting for a leader.
    last_leaderless_ms: Option<u64>,
    /// This member's Raft term when the node-wide count of term changes was last updated. Used to
    /// detect the next term change.
    last_counted_term: Term,
    leases: LeaseTracker,
    /// The deadline that is registered for this group in the shared timer set.
    deadline_ms: Option<u64>,
    commits: CommitPipeline,
    log_retention: LogRetention,
    /// The page comparison in progress, if the replica audit is checking this group.
    pub audit_comparison: Option<Box<PageComparison>>,
    read_index: GroupReadIndex,
    operations: OperationQueues,
    group_commit: GroupCommit,
    transactions: SingleGroupTransactions,
    row_repair: RowRepairer,
    snapshot: SnapshotReceiver,
    intents: IntentTracker,
    pub purge: GroupPurge,
    derivations: PendingDerivations,
    trimmer: HistoryTrimmer,
    history_ends: HistoryEnds,
    outbox: OutboxDelivery,
}

impl RaftGroup {
    pub fn new(ctx: &mut GroupContext, stored_group: &StoredGroup) -> Self {
        let rng_seed = (ctx.rng)();
        let mut raft = Raft::new(ctx.me, stored_group, ctx.now_ms(), rng_seed);
        if ctx.is_stopping {
            raft.begin_shutdown();
        }
        let core = GroupCore {
            id: stored_group.group,
            raft,
            overlay: WriteOverlay::new(stored_group.version_offset),
            responses: ResponseQueue::default(),
            parked_requests: Vec::new(),
            // Start at an unused leadership epoch, so that late store replies for an earlier
            // instance of this group are recognized as stale.
            leadership_epoch: ctx.last_job_id(),
            commit_index: stored_group.applied.0,
            last_proposed_index: 0,
            last_value_index: 0,
            last_drop_index: stored_group.applied.0,
            is_leader: false,
            state: stored_group.state(),
            dedup_horizon: DedupHorizon::new(stored_group.dedup_horizon_us, ctx.loaded_ms),
            actions: Vec::new(),
            store_applied_position: stored_group.applied,
        };
        RaftGroup {
            core,
            dedup_usage: DedupUsage::at_startup(stored_group, ctx.cluster_time_us),
            served_count: 0,
            last_used_ms: ctx.now_ms(),
            last_leaderless_ms: None,
            last_counted_term: stored_group.hard_state.term,
            leases: LeaseTracker::default(),
            deadline_ms: None,
            commits: CommitPipeline::starting_after(ctx.last_job_id(), stored_group.first_index),
            log_retention: LogRetention::default(),
            audit_comparison: None,
            read_index: GroupReadIndex::default(),
            operations: OperationQueues::default(),
            group_commit: GroupCommit::default(),
            transactions: SingleGroupTransactions::default(),
            row_repair: RowRepairer::default(),
            snapshot: SnapshotReceiver::new(stored_group),
            intents: IntentTracker::default(),
            purge: GroupPurge::default(),
            derivations: PendingDerivations::default(),
            trimmer: HistoryTrimmer::default(),
            history_ends: HistoryEnds::default(),
            outbox: OutboxDelivery::default(),
        }
    }

    /// Returns the stored state of a newly created group with an empty log.
    pub fn initial_state(
        group: Partition,
        members: Membership,
        version_offset: u64,
    ) -> StoredGroup {
        StoredGroup {
            group,
            hard_state: Default::default(),
            version_offset,
            dedup_horizon_us: 0,
            applied: (0, 0),
            unapplied_entries: Vec::new(),
            first_index: 1,
            missing_state: members.voters.is_empty().then_some(MissingState::Everything),
            members,
            tracked_tables: TrackedTables::new(),
            dropped_tables: DroppedTables::default(),
            derivations: Default::default(),
        }
    }

    /// Returns when this member last received a request or a message.
    pub fn last_used_ms(&self) -> u64 {
        self.last_used_ms
    }

    /// Returns when a request last timed out while waiting for a leader, if any has.
    pub fn last_leaderless_ms(&self) -> Option<u64> {
        self.last_leaderless_ms
    }

    /// Returns true if the group has no store commit that is deferred, in flight or awaiting a retry.
    pub fn is_store_idle(&self) -> bool {
        self.commits.is_idle()
    }

    /// Submits the committed writes that this member has deferred.
    pub fn apply_deferred_writes(&mut self, ctx: &mut GroupContext) {
        self.commits.flush_deferred(&self.core, ctx);
    }

    fn proposer(&mut self) -> Proposer<'_> {
        self.trimmer_and_proposer().1
    }

    fn trimmer_and_proposer(&mut self) -> (&mut HistoryTrimmer, Proposer<'_>) {
        let RaftGroup { core, leases, intents, derivations, purge, commits, trimmer, .. } = self;
        (trimmer, Proposer { core, leases, intents, derivations, purge, commits })
    }

    /// Runs `callback` on the Raft state machine, and executes the resulting actions.
    pub fn with_raft<T>(
        &mut self,
        ctx: &mut GroupContext,
        callback: impl FnOnce(&mut Raft, u64, &mut Vec<Action>) -> T,
    ) -> T {
        let result = callback(&mut self.core.raft, ctx.now_ms(), &mut self.core.actions);
        self.execute_actions(ctx);
        result
    }

    /// Executes all pending Raft actions, including any that they trigger, and submits the store
    /// changes as one commit.
    pub fn execute_actions(&mut self, ctx: &mut GroupContext) {
        while !self.core.actions.is_empty()
            || self.core.responses.needs_round()
            || self.serve_waiters(ctx)
            || self.group_commit.release_if_due(&mut self.core, &self.operations, ctx.now_ms())
        {
            // Take the queued Raft actions; any new actions run in the next iteration. The vector
            // is dropped instead of reused, because it would be out of the CPU cache by this
            // group's next event.
            for action in std::mem::take(&mut self.core.actions) {
                self.execute_action(ctx, action);
            }
            if self.core.responses.needs_round() {
                let read_round =
                    self.core.raft.request_read_index(ctx.now_ms(), &mut self.core.actions);
                self.core.responses.start_round(read_round);
            }
        }
        let term = self.core.raft.hard_state().term;
        if term != self.last_counted_term {
            assert!(
                term > self.last_counted_term,
                "the term of group {} decreased",
                self.core.id.0
            );
            self.last_counted_term = term;
            ctx.term_changes.on_term_change();
        }
        self.commits.flush(&self.core, ctx);
        self.schedule_deadline(ctx);
    }

    fn execute_action(&mut self, ctx: &mut GroupContext, action: Action) {
        match action {
            Action::Persist { write_id, hard_state, append } => {
                self.commits.queue_raft_write(&self.core, ctx, write_id, hard_state, append)
            }
            Action::Send { to, message } => ctx.send_raft(to.node, self.core.id, message),
            Action::Apply { entries } => self.apply_committed_entries(ctx, entries),
            Action::BecameLeader { .. } => self.on_became_leader(ctx),
            Action::BecameFollower { leader } => self.on_became_follower(ctx, leader),
            Action::ReadReady { read_round, .. } => {
                let mut released_responses = Vec::new();
                self.core.responses.on_confirmed(read_round, &mut released_responses);
                send_responses(ctx, released_responses);
            }
            Action::ReportViolation { from, violation } => {
                let group = self.core.id.0;
                ctx.report_invalid_message(
                    from.node,
                    format_args!("in Raft group {group}, {violation}"),
                );
            }
            Action::FetchEntries { from } => {
                let group = self.core.id;
                let request = StrictStoreRequest::ReadEntries {
                    group,
                    from,
                    max_bytes: raft::MAX_FETCH_BYTES,
                };
                ctx.submit_to_store(request, Job::FetchEntries { group, from });
            }
            // No member can send a snapshot, but another leader may be able to send the entries.
            Action::NeedsSnapshot { .. } if self.snapshot.should_merge(&self.core) => {
                let GroupCore { raft, actions, .. } = &mut self.core;
                if let Some(voter) = raft.voter_with_older_entries() {
                    raft.transfer_leadership(ctx.now_ms(), Some(voter), actions);
                }
            }
            // Transfer leadership now: this leader's replica is incomplete, so it cannot send a
            // snapshot. Waiting for the term's first commit could block forever on the lagging
            // follower.
            Action::NeedsSnapshot { .. } if self.snapshot.is_active() => {
                self.core.raft.transfer_leadership(ctx.now_ms(), None, &mut self.core.actions);
            }
            Action::NeedsSnapshot { member } => {
                let applied = self.core.store_applied_position;
                let is_witness = self.core.raft.members().is_witness(member);
                let message = SnapshotMessage::NeedsSnapshot { applied, is_witness };
                ctx.send_snapshot_message(member.node, self.core.id, message);
            }
        }
    }

    /// Applies committed entries to the in-memory state, queues them for the store, and releases
    /// the responses that waited for them.
    fn apply_committed_entries(&mut self, ctx: &mut GroupContext, entries: Vec<Arc<Entry>>) {
        let Some(last_entry) = entries.last() else {
            return;
        };
        assert_eq!(
            entries[0].index,
            self.core.commit_index + 1,
            "group {} must commit each entry once, in order",
            self.core.id.0
        );
        self.core.commit_index = last_entry.index;
        for entry in &entries {
            if let Some(audit_comparison) = &mut self.audit_comparison {
                audit_comparison.on_committed(entry);
            }
            self.row_repair.on_committed(&entry.command);
            self.core.state.apply(entry, None);
            // Update the volatile state that depends on the entry: caches and scheduled work.
            match &entry.command {
                Command::Write(_) | Command::WriteBatch(_) => {
                    ctx.last_write_ms = Some(ctx.now_ms());
                    for write in entry.command.writes() {
                        (write.record_to_store().iter())
                            .for_each(|record| self.dedup_usage.add(record));
                    }
                    self.history_ends.on_committed(entry.command.writes());
                    self.outbox.on_committed(&self.core, ctx, entry.command.writes());
                    self.core
                        .overlay
                        .reserve_versions(entry.index, entry.command.version_offset_increment());
                }
                Command::ExpireResponses { before_us } => {
                    self.core.dedup_horizon.advance(ctx.now_ms(), *before_us);
                    self.dedup_usage.expire_before(*before_us);
                }
                Command::SetMembership(_) => ctx.needs_membership_check = true,
                Command::BumpVersions { offset: version_offset } => {
                    self.core.overlay.set_version_offset(entry.index, *version_offset)
                }
                Command::DropTable(table_drop) => {
                    self.core.last_drop_index = entry.index;
                    ctx.known_derivations.remove(&table_drop.table);
                    ctx.purge_scheduler.schedule_purge(self.core.id);
                }
                Command::Noop | Command::TrackChanges(_) | Command::SetDerivation(_) => {}
            }
        }
        self.core.overlay.commit(&entries);
        change_feed::announce_changes(&mut self.core, &entries);
        self.log_retention.on_committed(&mut self.core, ctx);
        let group = self.core.id;
        if self.snapshot.is_active() {
            let entries_to_apply = self.snapshot.on_committed(&self.core, entries.clone());
            self.commits.queue_for_apply(group, entries_to_apply);
        } else {
            self.commits.defer_or_apply(ctx, group, &entries);
        }
        ctx.effects.push(Effect::Committed { group, entries });
        let mut released_responses = Vec::new();
        self.core.responses.on_committed(self.core.commit_index, &mut released_responses);
        send_responses(ctx, released_responses);
        self.resume_parked(ctx);
        self.transfer_if_disk_full(ctx);
    }

    /// Transfers leadership if this member's disk is full and the others can commit without it.
    /// Otherwise no successor could be elected, and the attempt would interrupt reads.
    fn transfer_if_disk_full(&mut self, ctx: &GroupContext) {
        if ctx.full_disks.is_group_failing(self.core.id)
            && self.core.raft.can_serve()
            && !self.core.is_out_of_space(ctx)
        {
            self.core.raft.transfer_leadership(ctx.now_ms(), None, &mut self.core.actions);
        }
    }

    fn on_became_leader(&mut self, ctx: &mut GroupContext) {
        ctx.needs_membership_check = true;
        if !self.has_full_state() {
            if self.snapshot.should_merge(&self.core) {
                return;
            }
            // Transfer leadership: a leader that lacks some of the group's items cannot serve
            // requests.
            return self.core.raft.transfer_leadership(ctx.now_ms(), None, &mut self.core.actions);
        }
        self.core.leadership_epoch += 1;
        self.read_index = GroupReadIndex::default();
        self.history_ends = HistoryEnds::default();
        self.purge.reset();
        self.outbox = OutboxDelivery::default();
        // Scan the outbox of global index updates only if the group has history or index
        // definitions.
        if !self.core.state.derivations.is_empty() {
            self.outbox.schedule(ctx.now_ms());
        }
        // Transfer leadership away if this node became leader while shutting down, for example
        // because a member with an incomplete replica handed leadership back.
        let must_transfer = ctx.is_stopping && !self.core.is_leader;
        if self.core.is_leader {
            // The leadership transfer was aborted, so resume the pending ReadIndex rounds.
            self.core.responses.retry_round();
        } else {
            self.core.is_leader = true;
            self.core.dedup_horizon.revert_to(self.core.state.dedup_horizon_us);
            self.core.overlay.on_became_leader();
            self.leases.on_became_leader(ctx.now_ms());
        }
        self.serve_parked(ctx);
        if must_transfer {
            self.core.raft.transfer_leadership(ctx.now_ms(), None, &mut self.core.actions);
        }
    }

    /// Handles the loss of leadership or a change of leader. Pending requests are redirected, and
    /// their senders retry on the new leader.
    fn on_became_follower(&mut self, ctx: &mut GroupContext, leader: Option<Member>) {
        self.core.leadership_epoch += 1;
        self.core.is_leader = false;
        self.purge.reset();
        // Forget the uncommitted proposals: the new leader may overwrite them with a shorter log.
        self.core.last_proposed_index = self.core.commit_index;
        self.core.last_value_index = 0;
        self.derivations = PendingDerivations::default();
        self.trimmer = HistoryTrimmer::default();
        self.history_ends = HistoryEnds::default();
        self.outbox = OutboxDelivery::default();
        self.core.overlay.on_became_follower(self.core.commit_index);
        self.core.parked_requests.extend(self.intents.drain());
        let leader = leader.map(|leader| leader.node);
        for pending_response in self.core.responses.drain() {
            let reply =
                MemberReply::NotLeader { leader, may_have_applied: pending_response.is_logged };
            ctx.reply(pending_response.sender, reply);
        }
        self.row_repair.redirect_waiters(ctx, leader);
        if leader.is_some() {
            // Redirect the waiting requests to the new leader, even if the failure detector
            // suspects its node: the leader has just sent a message.
            for pending_request in std::mem::take(&mut self.core.parked_requests) {
                let reply = MemberReply::NotLeader { leader, may_have_applied: false };
                ctx.reply(pending_request.sender, reply);
            }
        }
    }

    /// Runs all of the group's timers after its registered deadline has passed.
    pub fn on_deadline(&mut self, ctx: &mut GroupContext, due_ms: u64) {
        self.deadline_ms = self.deadline_ms.filter(|scheduled_ms| *scheduled_ms != due_ms);
        self.with_snapshot(|snapshot, env| snapshot.abandon_failed_commits(env, ctx));
        self.commits.retry(&self.core, ctx);
        self.core.unblock_full_followers(ctx);
        self.fail_stalled_writes(ctx);
        self.time_out_parked(ctx);
        self.intents.tick(&self.core, ctx);
        self.outbox.tick(&mut self.core, ctx);
        self.advance_snapshot(ctx);
        self.advance_row_repair(ctx);
        self.with_raft(ctx, |raft, now_ms, actions| raft.tick(now_ms, actions));
    }

    /// Registers a timer for the group's earliest deadline. An existing timer that fires sooner is
    /// kept, because an early wakeup is cheap.
    fn schedule_deadline(&mut self, ctx: &mut GroupContext) {
        let deadlines = [
            self.core.raft.next_deadline_ms(),
            self.commits.due_ms(),
            self.group_commit.due_ms(),
            self.snapshot.due_ms(),
            self.row_repair.due_ms(),
            self.intents.due_ms(),
            self.outbox.due_ms(),
        ];
        let Some(earliest_ms) = deadlines.into_iter().flatten().min() else {
            return;
        };
        if self.deadline_ms.is_none_or(|scheduled_ms| earliest_ms < scheduled_ms) {
            // Keep the old timer if it may also be the deadline of a waiting request.
            if let Some(scheduled_ms) = self.deadline_ms
                && self.core.parked_requests.is_empty()
                && self.intents.waiters.is_empty()
            {
                ctx.deadlines.remove(&(scheduled_ms, self.core.id));
            }
            ctx.deadlines.insert((earliest_ms, self.core.id));
            self.deadline_ms = Some(earliest_ms);
        }
    }

    /// Handles a Raft message. `term_changes` is the term change counter of the sender's node.
    pub fn on_message(
        &mut self,
        ctx: &mut GroupContext,
        from: Member,
        message: raft::Message,
        term_changes: TermChangeCount,
    ) {
        if self.is_leaving() {
            return;
        }
        self.last_used_ms = ctx.now_ms();
        let acknowledged_term = message.acknowledged_term();
        self.core.raft.on_message(ctx.now_ms(), from, message, &mut self.core.actions);
        if acknowledged_term == Some(self.core.raft.hard_state().term) && term_changes != 0 {
            self.read_index.record_leadership_ack(ctx, from, term_changes);
        }
        self.advance_snapshot(ctx);
        self.execute_actions(ctx);
    }

    /// Reports a suspected node to Raft. An idle group ignores the failure of its leader until the
    /// group gets a request.
    pub fn on_node_down(&mut self, ctx: &mut GroupContext, node: NodeId) {
        let hosts_leader = self.core.raft.leader().is_some_and(|leader| leader.node == node);
        let was_recently_used = ctx.now_ms() < self.last_used_ms + RECENT_USE_WINDOW_MS;
        if !hosts_leader || was_recently_used || !self.core.parked_requests.is_empty() {
            self.with_raft(ctx, |raft, now_ms, actions| {
                raft.on_node_down(now_ms, node, actions);
            });
        }
    }

    /// Reports a recovered node to Raft, and resumes the writes that waited for a quorum.
    pub fn on_node_up(&mut self, ctx: &mut GroupContext, node: NodeId) {
        self.core.raft.on_node_up(ctx.now_ms(), node, &mut self.core.actions);
        self.resume_parked(ctx);
        self.execute_actions(ctx);
    }

    /// Handles the completion or failure of a store commit.
    pub fn on_store_commit(
        &mut self,
        ctx: &mut GroupContext,
        pending_commit: Box<PendingCommit>,
        reply: StorageResult,
    ) {
        if let Err(error) = reply {
            if error == StorageError::Full {
                ctx.full_disks.on_commit_failed(self.core.id, ctx.now_ms());
            }
            let is_first_failure = self.commits.on_failure(ctx, pending_commit, error);
            if ctx.full_disks.is_group_failing(self.core.id) {
                // With uncommitted entries, wait until a commit shows that the followers have space.
                if self.core.last_proposed_index <= self.core.commit_index {
                    self.transfer_if_disk_full(ctx);
                }
            } else if is_first_failure {
                self.core.raft.transfer_leadership(ctx.now_ms(), None, &mut self.core.actions);
            }
            return self.execute_actions(ctx);
        }
        self.commits.on_success(ctx.now_ms());
        ctx.full_disks.on_commit_stored(self.core.id);
        if let Some(update) = &pending_commit.commit.snapshot_update {
            if let Some((state, _)) = &update.state {
                self.core.store_applied_position = state.applied;
            }
            let expiries = update.items.iter().filter_map(|(_, item)| item.expires_at_us);
            expiries.for_each(|expires_at_us| ctx.expiry_sweep.record_expiry(expires_at_us));
        }
        if let Some(last_entry) = pending_commit.commit.entries_to_apply.last() {
            self.core.store_applied_position =
                self.core.store_applied_position.max((last_entry.index, last_entry.term));
            self.core.overlay.on_applied(last_entry.index, ctx.last_job_id());
            let expiries = pending_commit
                .commit
                .entries_to_apply
                .iter()
                .filter_map(|entry| entry.earliest_expiry_us());
            expiries.for_each(|expires_at_us| ctx.expiry_sweep.record_expiry(expires_at_us));
            self.resume_parked(ctx);
        }
        if let Some(write_id) = pending_commit.raft_write_id {
            self.core.raft.on_persisted(ctx.now_ms(), write_id, &mut self.core.actions);
        }
        if pending_commit.commit.snapshot_update.is_some() {
            let step_id = pending_commit.snapshot_step_id;
            let is_complete =
                self.with_snapshot(|snapshot, env| snapshot.on_update_stored(env, ctx, step_id));
            if is_complete && self.core.raft.can_serve() {
                self.on_became_leader(ctx);
            }
        }
        self.execute_actions(ctx);
    }
}

/// Sends responses that have been released from the response queue.
pub(super) fn send_responses(ctx: &mut GroupContext, released_responses: Vec<PendingResponse>) {
    for pending_response in released_responses {
        ctx.respond(pending_response.sender, pending_response.response);
    }
}
