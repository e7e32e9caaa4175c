//! The part of a group member that features build on: proposals, store reads and responses.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, NodeId, Partition};

use super::context::{GroupContext, Job, PendingRequest, RequestSender};
use super::group::leader_reads::LeaderRead;
use super::group::send_responses;
use super::messages::{ControlMessage, MemberReply};
use super::requests::dedup_horizon::DedupHorizon;
use super::requests::overlay::WriteOverlay;
use super::requests::response_queue::{PendingResponse, ReadRound, ResponseQueue};
use crate::entry::{Command, Index, Term};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::raft::{Action, Raft};
use crate::request::{Item, RangeScan, RangeScanPage, Rejection, Response, Version};
use crate::storage::{GroupState, StrictStoreRequest};

/// A member's Raft instance, replicated state and in-flight requests.
#[derive(Debug)]
pub(crate) struct GroupCore {
    pub id: Partition,
    pub raft: Raft,
    pub overlay: WriteOverlay,
    pub responses: ResponseQueue,
    /// Requests that wait for a leader, or for backpressure to ease.
    pub parked_requests: Vec<PendingRequest>,
    /// The leadership epoch, incremented on every leadership change. Identifies asynchronous work
    /// that was started before the change.
    pub leadership_epoch: u64,
    /// The index of the last committed entry.
    pub commit_index: Index,
    /// The index of the last entry that this member proposed as leader.
    pub last_proposed_index: Index,
    /// The index of the last proposed entry that a full disk would reject.
    pub last_value_index: Index,
    /// No committed entry after this index drops a table or purges its items. After a restart or a
    /// snapshot, this is only an upper bound.
    pub last_drop_index: Index,
    /// True if this member is the leader. Stays true during a leadership transfer, when it cannot
    /// serve.
    pub is_leader: bool,
    /// The replicated state as of the last committed entry.
    pub state: GroupState,
    /// Like [`GroupState::dedup_horizon_us`], but including the entries that this leader has proposed.
    pub dedup_horizon: DedupHorizon,
    pub actions: Vec<Action>,
    /// The index and term of the last entry that the store has applied.
    pub store_applied_position: (Index, Term),
}

impl GroupCore {
    /// Proposes a command. Returns its log index, or `None` if Raft rejects the proposal.
    pub fn propose(&mut self, now_ms: u64, command: Command) -> Option<Index> {
        self.last_proposed_index = self.raft.propose(now_ms, command, &mut self.actions)?;
        Some(self.last_proposed_index)
    }

    /// Returns true if the voters that are not suspected form a quorum.
    pub fn has_live_quorum(&self, ctx: &GroupContext) -> bool {
        ctx.down_nodes.is_empty() || self.raft.is_quorum(|node| !ctx.down_nodes.contains(&node))
    }

    /// Returns true if a quorum is up, but too few of its voters have disk space for new values.
    pub fn is_out_of_space(&self, ctx: &GroupContext) -> bool {
        let is_up = |node| !ctx.down_nodes.contains(&node);
        let is_full = |node| {
            if node == ctx.me.node {
                ctx.full_disks.is_local_disk_full()
            } else {
                ctx.full_disks.is_peer_full(node, ctx.now_ms())
            }
        };
        !self.raft.is_quorum(|node| is_up(node) && !is_full(node)) && self.raft.is_quorum(is_up)
    }

    /// Returns true if the log is waiting for disk space, so that not even a deletion can commit.
    pub fn is_log_stalled(&self, ctx: &GroupContext) -> bool {
        (ctx.full_disks.is_group_failing(self.id) || self.last_value_index > self.commit_index)
            && self.is_out_of_space(ctx)
    }

    /// Keeps flow control from withholding a table's deletion from followers whose disks are full.
    pub fn unblock_full_followers(&mut self, ctx: &GroupContext) {
        let now_ms = ctx.now_ms();
        let is_full = |node| ctx.full_disks.is_peer_full(node, now_ms);
        self.raft.reopen_windows(is_full);

        // Wait for the end of the purge, so that the snapshot does not contain the table's items.
        let dropped_tables = &self.state.dropped_tables;
        if !dropped_tables.is_empty() && dropped_tables.next_to_purge().is_none() {
            self.raft.snapshot_blocked_followers(
                now_ms,
                self.last_drop_index,
                is_full,
                &mut self.actions,
            );
        }
    }

    /// Submits a store read. Until its reply has been handled, newer writes stay in memory so that
    /// they can be merged into the result.
    pub fn submit_read(
        &mut self,
        ctx: &mut GroupContext,
        read_request: StrictStoreRequest,
        read: LeaderRead,
    ) {
        let job = Job::LeaderRead { group: self.id, leadership_epoch: self.leadership_epoch, read };
        self.overlay.begin_read(ctx.submit_to_store(read_request, job));
    }

    /// Sends a response once log entry `index` is committed and ReadIndex round `round` is
    /// confirmed. Pass 0 for either to skip that wait.
    pub fn respond_after(
        &mut self,
        ctx: &mut GroupContext,
        index: Index,
        round: ReadRound,
        pending_response: PendingResponse,
    ) {
        let mut released_responses = Vec::new();
        self.responses.add(index, round, pending_response, &mut released_responses);
        send_responses(ctx, released_responses);
    }

    /// Returns the item version of the next proposed write.
    pub fn next_version(&self) -> Version {
        self.overlay.version(self.raft.next_index())
    }

    pub fn park_request(&mut self, ctx: &mut GroupContext, pending_request: PendingRequest) {
        ctx.deadlines.insert((pending_request.deadline_ms, self.id));
        self.parked_requests.push(pending_request);
    }

    /// Asks the preferred leader to campaign. Campaigns locally instead if the preferred leader is
    /// this node or is down.
    pub fn request_election(&mut self, ctx: &mut GroupContext) {
        let preferred_leader: Option<NodeId> =
            self.raft.members().voters.first().map(|preferred_leader| preferred_leader.node);
        match preferred_leader.filter(|preferred_leader| {
            *preferred_leader != ctx.me.node && !ctx.down_nodes.contains(preferred_leader)
        }) {
            Some(preferred_leader) => {
                ctx.send_control(preferred_leader, self.id, ControlMessage::Campaign)
            }
            None => self.raft.campaign(ctx.now_ms(), &mut self.actions),
        }
    }

    /// Queues a response that needs no log entry. The response is sent once `observed_index` is
    /// committed and ReadIndex has confirmed leadership.
    pub fn respond_when_confirmed(
        &mut self,
        ctx: &mut GroupContext,
        sender: RequestSender,
        observed_index: Index,
        response: Response,
    ) {
        let mut read_round = self.responses.next_round();
        if is_planted(PlantedBug::RejectionSkipsReadIndex) {
            read_round = 0;
        }
        // Hold a `DedupRecordExpired` rejection until all proposals are committed: it may result
        // from an uncommitted expiry of deduplication records.
        let required_index = match response {
            Response::Rejected(Rejection::DedupRecordExpired) => self.last_proposed_index,
            Response::Written { ref outcome, .. }
                if is_planted(PlantedBug::RejectionPrecedesCommit) && outcome.is_rejection() =>
            {
                0
            }
            _ => observed_index,
        };
        let pending_response = PendingResponse { sender, response, is_logged: false };
        self.respond_after(ctx, required_index, read_round, pending_response);
    }

    /// Proposes to expire the deduplication records of requests first sent before this time.
    pub fn propose_dedup_expiry(&mut self, now_ms: u64, before_us: u64) {
        let command = Command::ExpireResponses { before_us };
        if self.propose(now_ms, command).is_some() {
            self.dedup_horizon.advance(now_ms, before_us);
        }
    }

    /// Merges recently committed writes, which the store may not have applied yet, into a page read
    /// from the store.
    pub fn merge_committed_writes(
        &self,
        scan: &RangeScan,
        stored_page: RangeScanPage,
    ) -> RangeScanPage {
        let stored_items = stored_page.items.into_iter().collect();
        self.merge_overlay(
            scan,
            &stored_items,
            stored_page.resume_after.as_ref(),
            self.commit_index,
        )
    }

    /// Merges the recent in-memory writes up to log index `up_to` into the items read from the
    /// store.
    pub fn merge_overlay(
        &self,
        scan: &RangeScan,
        stored_items: &BTreeMap<ItemKey, Item>,
        resume_after: Option<&ItemKey>,
        up_to: Index,
    ) -> RangeScanPage {
        let mut items = stored_items.clone();
        let is_beyond_page = |key: &ItemKey| {
            resume_after.is_some_and(|resume_after| {
                if scan.reverse { key < resume_after } else { key > resume_after }
            })
        };
        let overlay_items = if is_planted(PlantedBug::StaleStoreReadUsed) {
            Vec::new()
        } else {
            self.overlay.items(&scan.range, up_to)
        };
        // Skip item keys beyond the end of the store's page: those items belong to the next page.
        for (key, (_, new_state)) in
            overlay_items.into_iter().filter(|(key, _)| !is_beyond_page(key))
        {
            match new_state {
                Some(item) => items.insert(key, item),
                None => items.remove(&key),
            };
        }
        let resume_after = resume_after.cloned();
        if scan.reverse {
            RangeScanPage::new(scan, items.into_iter().rev(), resume_after)
        } else {
            RangeScanPage::new(scan, items.into_iter(), resume_after)
        }
    }

    /// Returns the nodes of all members.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.raft.members().all_members().map(|member| member.node)
    }

    /// Removes a parked request. Returns `None` if the request is not parked, for example because
    /// it is being processed.
    pub fn unpark(&mut self, sender: RequestSender) -> Option<PendingRequest> {
        let position = self.parked_requests.iter().position(|pending| pending.sender == sender)?;
        Some(self.parked_requests.swap_remove(position))
    }

    pub fn respond_after_next_round(
        &mut self,
        ctx: &mut GroupContext,
        pending_response: PendingResponse,
    ) {
        let round = self.responses.next_round();
        self.respond_after(ctx, 0, round, pending_response);
    }

    /// Redirects a request to the leader, or parks it until a leader can serve it.
    pub fn redirect_or_park(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let leader = self.raft.leader().map(|leader| leader.node);
        match leader {
            Some(node) if node == ctx.me.node => {}
            Some(node) if !ctx.down_nodes.contains(&node) => {
                let reply = MemberReply::NotLeader { leader, may_have_applied: false };
                return ctx.reply(pending.sender, reply);
            }
            // Do not request another election: the first waiting request has already triggered one.
            _ if !self.parked_requests.is_empty() => {}
            Some(node) => self.raft.on_node_down(ctx.now_ms(), node, &mut self.actions),
            None => self.request_election(ctx),
        }
        self.park_request(ctx, pending);
    }

    /// Picks the live replica to fetch from: first the leader, then each other member in turn.
    /// Returns `None` if all are down.
    pub fn choose_source_replica(
        &self,
        ctx: &GroupContext,
        failed_attempts: usize,
    ) -> Option<NodeId> {
        let is_eligible = |node: &NodeId| *node != ctx.me.node && !ctx.down_nodes.contains(node);
        let leader = self.raft.leader().map(|leader| leader.node);
        let mut candidates: Vec<NodeId> = leader.into_iter().chain(self.nodes()).collect();
        candidates.retain(is_eligible);
        let count = candidates.len().max(1);
        candidates.get(failed_attempts % count).copied()
    }
}
