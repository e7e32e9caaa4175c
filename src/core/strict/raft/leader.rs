//! The Raft leader: log replication, commitment, ReadIndex, heartbeats and quiescence.

use std::sync::Arc;

use kinfold_causality::id::NodeId;

use super::election::ELECTION_TIMEOUT_MS;
use super::follower::FollowerState;
use super::log::RaftLog;
use super::progress::{FollowerProgress, quorum_value};
use super::{Action, Message, MessageBody, Raft, Role};
use crate::entry::{Command, Entry, Index, Member, Membership, Term};
use crate::planted_bugs::{PlantedBug, is_planted};

/// The heartbeat interval of a group that is not quiescent. Followers learn that an entry is
/// committed with the next entry, within two heartbeats, or by [`Raft::announce_commit`].
const HEARTBEAT_INTERVAL_MS: u64 = 100;

/// The maximum size of the entries in one AppendEntries message.
const MAX_APPEND_BYTES: usize = 256 * 1024;

/// The volatile state of a Raft leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct LeaderState {
    pub followers: Vec<FollowerProgress>,
    /// The index of the no-op entry that starts this leader's term.
    pub term_start_index: Index,
    /// True once the leader has committed every entry that an earlier leader may have committed.
    pub knows_all_commits: bool,
    /// True if the leader has announced quiescence to its followers.
    is_quiescent: bool,
    /// The latest ReadIndex round that a read is waiting for.
    requested_read_round: u64,
    pub sent_read_round: u64,
    confirmed_read_round: u64,
    /// The start index and start time of the in-flight read of log entries from disk.
    pending_fetch: Option<(Index, u64)>,
    /// The commit index at the last heartbeat or snapshot request. Learners must reach it before
    /// they are promoted (thesis §4.2.1).
    pub catch_up_index: Index,
    /// The membership that the leader is moving the group to, if any.
    pub target_membership: Option<Membership>,
    /// The leadership transfer in progress, if any.
    pub transfer: Option<LeadershipTransfer>,
    /// True between [`Raft::hold_entries`] and [`Raft::release_entries`].
    pub is_holding_entries: bool,
}

/// A leadership transfer in progress (thesis §3.10).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct LeadershipTransfer {
    pub member: Member,
    /// When the leader aborts the transfer.
    pub deadline_ms: u64,
    /// True once `TimeoutNow` was sent to the target.
    pub timeout_now_sent: bool,
}

impl LeaderState {
    /// Returns true if an entry of this term is committed and no leadership transfer is in
    /// progress.
    pub fn can_serve(&self) -> bool {
        self.knows_all_commits && self.transfer.is_none()
    }

    /// Returns true if every full replica in the target membership has the log up to
    /// `compaction_index`, where the log of a witness (log-only voter) starts. If so, the witness
    /// can bring any full replica up to date.
    pub fn full_replicas_have_log_up_to(
        &self,
        target_membership: &Membership,
        compaction_index: Index,
    ) -> bool {
        let full_replicas = target_membership
            .voters
            .iter()
            .filter(|voter| !target_membership.witnesses.contains(voter));
        let mut followers = full_replicas.filter_map(|voter| self.progress_of(*voter));
        followers.all(|follower| follower.match_index >= compaction_index)
    }

    pub fn progress_of(&self, member: Member) -> Option<&FollowerProgress> {
        self.followers.iter().find(|follower| follower.member == member)
    }

    /// Chooses the smallest set of followers needed to confirm a ReadIndex round, and returns the
    /// highest member id in that set.
    ///
    /// The lowest member ids are chosen, so that the rounds of many groups share one message to the
    /// same peer. If the round is still unconfirmed at the next heartbeat, the other followers
    /// receive it too.
    ///
    /// Returns `None`, meaning all followers, if the membership is changing or a chosen follower is
    /// down or slow.
    fn read_quorum_cutoff(
        &self,
        members: &Membership,
        read_round: u64,
        down_nodes: &[NodeId],
    ) -> Option<Member> {
        if self.followers.iter().all(|follower| follower.sent_read_round == read_round) {
            return None;
        }
        let is_membership_changing =
            !members.outgoing_voters.is_empty() || !members.learners.is_empty();
        let required_followers = members.voters.len() / 2;
        if is_membership_changing
            || required_followers == 0
            || self.followers.len() + 1 != members.voters.len()
        {
            return None;
        }
        let mut followers: Vec<&FollowerProgress> = self.followers.iter().collect();
        followers.sort_unstable_by_key(|follower| follower.member);
        let quorum = &followers[..required_followers];
        let has_pending_response = |follower: &&FollowerProgress| {
            follower.acknowledged_read_round < follower.sent_read_round
                && follower.sent_read_round < read_round
        };
        let is_down = |follower: &&FollowerProgress| down_nodes.contains(&follower.member.node);
        let is_unresponsive =
            quorum.iter().any(|follower| has_pending_response(follower) || is_down(follower));
        (!is_unresponsive).then(|| followers[required_followers - 1].member)
    }
}

/// The fields that the leader includes in every AppendEntries message.
#[derive(Clone, Copy)]
struct AppendHeader {
    term: Term,
    commit_index: Index,
    compaction_index: Index,
    read_round: u64,
    quiesce: bool,
}

impl AppendHeader {
    /// Sends an AppendEntries message, possibly without entries, to a follower.
    fn send(
        self,
        follower: &mut FollowerProgress,
        prev_log: (Index, Term),
        entries: Vec<Arc<Entry>>,
        actions: &mut Vec<Action>,
    ) {
        follower.on_sent(&entries);
        follower.sent_read_round = self.read_round;
        follower.sent_since_heartbeat = true;
        let body = MessageBody::AppendEntries {
            prev_log,
            entries,
            commit_index: self.commit_index,
            compaction_index: self.compaction_index,
            read_round: self.read_round,
            quiesce: self.quiesce,
        };
        let term = self.term;
        actions.push(Action::Send { to: follower.member, message: Message { term, body } });
    }

    /// Sends a follower its missing entries, within the flow control window. Returns the index to
    /// fetch from disk if the next entry is not in memory.
    fn send_entries(
        self,
        follower: &mut FollowerProgress,
        log: &RaftLog,
        actions: &mut Vec<Action>,
    ) -> Option<Index> {
        let first_held_index = log.first_unwritten_index();
        while follower.next_index < first_held_index && follower.can_send() {
            let Some(prev_log) = follower.prev_log(log) else {
                return Some(follower.next_index - 1);
            };
            if !log.is_in_memory(follower.next_index) {
                return Some(follower.next_index);
            }
            let mut entries = log.entries_from(follower.next_index, MAX_APPEND_BYTES);
            entries.retain(|entry| entry.index < first_held_index);
            self.send(follower, prev_log, entries, actions);
        }
        None
    }

    /// Sends an empty AppendEntries message, whose consistency check also detects lost messages.
    fn send_heartbeat(
        self,
        follower: &mut FollowerProgress,
        log: &RaftLog,
        actions: &mut Vec<Action>,
    ) {
        let prev_log = follower.prev_log(log).unwrap_or_default();
        self.send(follower, prev_log, Vec::new(), actions);
    }
}

impl Raft {
    /// Becomes the leader after winning an election, and appends the term's no-op entry.
    pub(super) fn become_leader(&mut self, actions: &mut Vec<Action>) {
        assert_eq!(self.hard_state.voted_for, Some(self.me), "a leader must have voted for itself");
        let leader_state = LeaderState {
            followers: Vec::new(),
            term_start_index: self.log.last_index_and_term().0 + 1,
            knows_all_commits: false,
            is_quiescent: false,
            requested_read_round: 0,
            sent_read_round: 0,
            confirmed_read_round: 0,
            pending_fetch: None,
            catch_up_index: self.log.commit_index(),
            target_membership: None,
            transfer: None,
            is_holding_entries: false,
        };
        self.become_role(Role::Leader(Box::new(leader_state)), actions);
        self.deadline_ms = None;
        self.sync_followers();
        self.append(Command::Noop);
    }

    /// Keeps sending entries to the followers whose disks are full. They acknowledge nothing
    /// until they have received an entry that frees space.
    pub fn reopen_windows(&mut self, is_full: impl Fn(NodeId) -> bool) {
        if let Role::Leader(leader_state) = &mut self.role {
            let followers = leader_state.followers.iter_mut();
            followers
                .filter(|follower| is_full(follower.member.node))
                .for_each(|follower| follower.reopen_window(self.log.commit_index()));
        }
    }

    /// Requests a snapshot for each follower whose disk is full, and that cannot receive the
    /// entry at `index`. A snapshot first frees the replica's space, whereas the backlog may not fit.
    ///
    /// Such a follower discards its replica, so this does nothing unless a quorum of live, complete
    /// replicas has the entry.
    pub fn snapshot_blocked_followers(
        &mut self,
        now_ms: u64,
        index: Index,
        is_full: impl Fn(NodeId) -> bool,
        actions: &mut Vec<Action>,
    ) {
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let members = &self.log.members().1;
        let full_state_index = |member: Member| match leader_state.progress_of(member) {
            Some(follower) if !self.down_nodes.contains(&member.node) => follower.full_state_index,
            None if member == self.me && self.has_full_state => self.log.persisted_index(),
            _ => 0,
        };
        if !members.witnesses.is_empty() || quorum_value(members, full_state_index) < index {
            return;
        }

        for follower in &mut leader_state.followers {
            // A follower that cannot persist this term does not respond, so its log is never probed.
            let is_silent = follower.match_index == 0
                && index > leader_state.term_start_index
                && now_ms >= follower.last_contact_ms + ELECTION_TIMEOUT_MS;
            let is_blocked = is_silent || follower.next_index <= index && !follower.can_send();
            if is_blocked && follower.may_request_snapshot(now_ms) && is_full(follower.member.node)
            {
                follower.snapshot_request = Some((follower.next_index, now_ms));
                actions.push(Action::NeedsSnapshot { member: follower.member });
            }
        }
    }

    /// Appends an entry to the leader's log.
    pub(super) fn append(&mut self, command: Command) -> Index {
        assert!(matches!(self.role, Role::Leader(_)), "only a leader creates entries");
        let index = self.log.last_index_and_term().0 + 1;
        let changes_members = matches!(command, Command::SetMembership(_));
        self.log.push(Arc::new(Entry { term: self.hard_state.term, index, command }));
        if changes_members {
            self.sync_followers();
        }
        self.unquiesce();
        index
    }

    /// Leaves quiescence: the leader sends heartbeats until all followers have caught up again.
    pub(super) fn unquiesce(&mut self) {
        self.start_heartbeat_timer();
        if let Role::Leader(leader_state) = &mut self.role {
            leader_state.is_quiescent = false;
        }
    }

    /// Starts the leader's heartbeat timer unless it is already running.
    fn start_heartbeat_timer(&mut self) {
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        if self.deadline_ms.is_none() {
            for follower in &mut leader_state.followers {
                follower.last_contact_ms = self.now_ms;
            }
            self.deadline_ms = Some(self.now_ms + HEARTBEAT_INTERVAL_MS);
        }
    }

    /// Returns a ReadIndex round that has not been sent yet, creating one if needed. Returns `None`
    /// if this member is not the leader.
    pub(super) fn request_read_round(&mut self) -> Option<u64> {
        self.start_heartbeat_timer();
        let Role::Leader(leader_state) = &mut self.role else {
            return None;
        };
        if leader_state.requested_read_round == leader_state.sent_read_round {
            leader_state.requested_read_round += 1;
        }
        Some(leader_state.requested_read_round)
    }

    /// Commits the entries that a quorum has persisted. An entry of an earlier term is committed
    /// only through an entry of the current term, since another leader could still overwrite it
    /// (thesis §3.6.2, figure 3.7).
    pub(super) fn advance_commit_index(&mut self) {
        let Role::Leader(leader_state) = &self.role else {
            return;
        };
        if self.log.commit_index() == self.log.last_index_and_term().0 {
            return;
        }
        let persisted_index = self.log.persisted_index();
        let match_index = |member| match leader_state.progress_of(member) {
            Some(follower) => follower.match_index,
            None if member == self.me => persisted_index,
            None => 0,
        };
        // Never commit a held entry, whatever followers report: the store must append it first.
        let last_written_index = self.log.first_unwritten_index() - 1;
        let index = quorum_value(self.members(), match_index).min(last_written_index);
        if index > self.log.commit_index()
            && (self.log.term(index) == Some(self.hard_state.term)
                || self.log.has_only(self.me)
                || is_planted(PlantedBug::OldTermCounted))
        {
            self.log.commit(index);
        }
    }

    /// Starts serving once the first entry of the term is committed. Only then does the leader know
    /// all entries that earlier leaders committed (thesis §6.4).
    ///
    /// A member without peers serves at once, so that its items stay readable if its disk rejects
    /// writes: no peer can overwrite its log. It may use its term again after a crash, so it adds no
    /// peer before the term's first entry is durable.
    pub(super) fn start_serving(&mut self, actions: &mut Vec<Action>) {
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let required_index = leader_state.term_start_index - u64::from(self.log.has_only(self.me));
        let is_ready =
            self.log.commit_index() >= required_index || is_planted(PlantedBug::LeaderServesEarly);
        if !leader_state.knows_all_commits && is_ready {
            leader_state.knows_all_commits = true;
            let term = self.hard_state.term;
            actions.push(Action::BecameLeader { term });
        }
    }

    /// Sends each follower its missing entries and any new ReadIndex round.
    pub(super) fn replicate(&mut self, actions: &mut Vec<Action>) {
        self.advance_read_rounds(actions);
        let Some(header) = self.append_header() else {
            return;
        };
        self.log.compact_to(header.compaction_index);
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let now_ms = self.now_ms;
        let quorum_cutoff = leader_state.read_quorum_cutoff(
            &self.log.members().1,
            header.read_round,
            &self.down_nodes,
        );
        for follower in &mut leader_state.followers {
            let fetch_from = header.send_entries(follower, &self.log, actions);
            let awaits_snapshot =
                follower.needs_snapshot() && !follower.may_request_snapshot(now_ms);
            let is_fetching = leader_state
                .pending_fetch
                .is_some_and(|(_, since_ms)| now_ms < since_ms + ELECTION_TIMEOUT_MS);
            if let Some(from) = fetch_from.filter(|_| !awaits_snapshot && !is_fetching) {
                leader_state.pending_fetch = Some((from, now_ms));
                actions.push(Action::FetchEntries { from });
            }
            let is_in_read_quorum = quorum_cutoff
                .is_none_or(|last_quorum_member| follower.member <= last_quorum_member);
            if follower.sent_read_round < header.read_round && is_in_read_quorum {
                header.send_heartbeat(follower, &self.log, actions);
            }
        }
        self.send_timeout_now(actions);
    }

    /// Completes the current ReadIndex round if a quorum has acknowledged it, and starts the next,
    /// which batches all reads that arrived meanwhile.
    fn advance_read_rounds(&mut self, actions: &mut Vec<Action>) {
        let members = &self.log.members().1;
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        while leader_state.requested_read_round > leader_state.confirmed_read_round {
            if leader_state.sent_read_round == leader_state.confirmed_read_round {
                leader_state.sent_read_round = leader_state.requested_read_round;
            }
            let sent_round = leader_state.sent_read_round;
            let acknowledged_round = |member| match leader_state.progress_of(member) {
                Some(follower) => follower.acknowledged_read_round,
                None if member == self.me => sent_round,
                None => 0,
            };
            let is_confirmed = quorum_value(members, acknowledged_round) >= sent_round;
            if !is_confirmed && !is_planted(PlantedBug::ReadIndexSkipped) {
                return;
            }
            leader_state.confirmed_read_round = sent_round;
            actions
                .push(Action::ReadReady { read_round: sent_round, index: self.log.commit_index() });
        }
    }

    fn append_header(&self) -> Option<AppendHeader> {
        let Role::Leader(leader_state) = &self.role else {
            return None;
        };
        let match_index = leader_state.followers.iter().map(|follower| follower.match_index);
        // Compact up to the slowest follower, or further if the log exceeds its retention limit. A
        // follower left behind gets a snapshot.
        let compaction_index = match_index.fold(self.log.persisted_index(), Index::min);
        let mut compaction_index = compaction_index.max(self.log.forced_compaction_index());
        let members = &self.log.members().1;
        if !members.witnesses.is_empty() {
            // Retain every entry that a voter still needs: witnesses (log-only voters) cannot
            // supply a snapshot.
            let has_vote = |follower: &&FollowerProgress| {
                members.voters.contains(&follower.member)
                    || members.outgoing_voters.contains(&follower.member)
            };
            let voters = leader_state.followers.iter().filter(has_vote);
            compaction_index = voters.fold(compaction_index, |compaction_index, follower| {
                compaction_index.min(follower.match_index)
            });
        }
        Some(AppendHeader {
            term: self.hard_state.term,
            commit_index: self.log.commit_index(),
            compaction_index: if is_planted(PlantedBug::LogCompactedEarly) {
                self.log.commit_index()
            } else {
                compaction_index
            },
            read_round: leader_state.sent_read_round,
            quiesce: leader_state.is_quiescent,
        })
    }

    /// Sends the commit index to the live followers that have been sent the whole log. Does nothing
    /// unless this member is the leader and has committed its last entry.
    pub fn announce_commit(&mut self, actions: &mut Vec<Action>) {
        let last_index = self.log.last_index_and_term().0;
        let header = self.append_header().filter(|header| header.commit_index == last_index);
        let (Some(header), Role::Leader(leader_state)) = (header, &mut self.role) else {
            return;
        };
        for follower in &mut leader_state.followers {
            if follower.next_index > last_index && !self.down_nodes.contains(&follower.member.node)
            {
                header.send_heartbeat(follower, &self.log, actions);
            }
        }
    }

    /// Sends a heartbeat to a member, or a removal notice if it no longer belongs to the group.
    pub(super) fn respond_to_probe(&mut self, member: Member, actions: &mut Vec<Action>) {
        let Some(header) = self.append_header() else {
            return;
        };
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let mut followers = leader_state.followers.iter_mut();
        match followers.find(|follower| follower.member == member) {
            Some(follower) => header.send_heartbeat(follower, &self.log, actions),
            None => {
                if self.log.is_removed_member(member, (0, 0)) {
                    let as_of = self.last_known_committed();
                    self.send(member, MessageBody::Removed { member, as_of }, actions);
                }
            }
        }
    }

    /// Updates a follower's progress from its AppendEntries response.
    pub(super) fn on_append_response(
        &mut self,
        from: Member,
        (match_index, rejected_index): (Index, Option<Index>),
        read_round: u64,
        (has_full_state, follower_compaction_index): (bool, Index),
    ) {
        let (compaction_index, last_index) =
            (self.log.compaction_index(), self.log.last_index_and_term().0);
        let learners = &self.log.members().1.learners;
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let mut followers = leader_state.followers.iter_mut();
        let Some(follower) = followers.find(|follower| follower.member == from) else {
            return;
        };
        if follower.detect_lost_entries(match_index, rejected_index.is_some(), self.now_ms) {
            // The follower lost acknowledged entries, so probe its log again as after an election.
            *follower = FollowerProgress::new(from, last_index, self.now_ms);
            return self.unquiesce();
        }
        let may_have_lost_entries = follower.regressed_since_ms.is_some();
        follower.last_contact_ms = self.now_ms;
        follower.acknowledged_read_round = follower.acknowledged_read_round.max(read_round);
        if has_full_state || is_planted(PlantedBug::VoterBeforeSnapshot) {
            follower.full_state_index = follower.full_state_index.max(match_index);
        }
        follower.compaction_index = follower.compaction_index.max(follower_compaction_index);
        follower.on_matched(match_index);
        if let Some(rejected_index) = rejected_index {
            if learners.contains(&from) {
                follower.lower_match_index(match_index);
            }
            follower.on_rejected(rejected_index, match_index, compaction_index);
        }
        if may_have_lost_entries {
            self.unquiesce();
        }
    }

    /// Sends entries fetched from disk to the followers that need them, or requests a snapshot if
    /// the entries were compacted.
    pub(super) fn on_entries_fetched(
        &mut self,
        from_index: Index,
        entries: Vec<Entry>,
        actions: &mut Vec<Action>,
    ) {
        let Some(header) = self.append_header() else {
            return;
        };
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        leader_state.pending_fetch.take_if(|(requested_index, _)| *requested_index == from_index);
        let entries: Vec<Arc<Entry>> = entries.into_iter().map(Arc::new).collect();
        for follower in &mut leader_state.followers {
            let prev_log = follower.prev_log(&self.log);
            let needed_index = follower.next_index - u64::from(prev_log.is_none());
            let is_in_memory = prev_log.is_some() && self.log.is_in_memory(follower.next_index);
            if needed_index != from_index || is_in_memory || !follower.can_send() {
                continue;
            }
            if entries.is_empty() && follower.probe_after_compaction(self.log.compaction_index()) {
                continue;
            }
            match (prev_log, entries.first()) {
                (_, None) => {
                    follower.snapshot_request = Some((follower.next_index, self.now_ms));
                    // A learner with fewer entries could discard its replica after its promotion.
                    leader_state.catch_up_index = self.log.commit_index();
                    let member = follower.member;
                    actions.push(Action::NeedsSnapshot { member });
                }
                (Some(prev_log), _) => header.send(follower, prev_log, entries.clone(), actions),
                (None, Some(first_entry)) => {
                    let prev_log = (first_entry.index, first_entry.term);
                    follower.set_prev_log(prev_log);
                    let remaining_entries = entries[1..].to_vec();
                    header.send(follower, prev_log, remaining_entries, actions);
                }
            }
        }
    }

    /// Returns true if all live followers have caught up and no commit, leadership transfer or
    /// feasible membership change is pending.
    fn can_quiesce(&self, leader_state: &LeaderState) -> bool {
        let last_index = self.log.last_index_and_term().0;
        let is_caught_up = |follower: &FollowerProgress| {
            follower.match_index == last_index && follower.regressed_since_ms.is_none()
                || self.is_down(follower.member)
        };
        let is_up = |member: &Member| !self.is_down(*member);
        let target_membership = leader_state.target_membership.as_ref();
        !target_membership
            .is_some_and(|target_membership| target_membership.voters.iter().all(is_up))
            && leader_state.transfer.is_none()
            && self.has_full_state
            && self.log.commit_index() == last_index
            && self.log.persisted_index() == last_index
            && leader_state.followers.iter().all(is_caught_up)
    }

    /// Handles the heartbeat timer: steps down without a quorum (thesis §6.2), decides whether to
    /// quiesce, and sends heartbeats.
    pub(super) fn on_heartbeat_timer(&mut self, actions: &mut Vec<Action>) {
        self.abort_overdue_transfer(actions);
        let Role::Leader(leader_state) = &self.role else {
            return;
        };
        let now_ms = self.now_ms;
        let has_recent_contact = |member| match leader_state.progress_of(member) {
            Some(follower) => u64::from(now_ms < follower.last_contact_ms + ELECTION_TIMEOUT_MS),
            None => u64::from(member == self.me),
        };
        if quorum_value(self.members(), has_recent_contact) == 0 {
            // Step down: the unreachable majority may already have elected another leader.
            self.become_role(Role::Follower(FollowerState::default()), actions);
            return self.reset_election_timer();
        }
        // Do not quiesce under steady writes: the next AppendEntries message will carry the commit
        // index anyway.
        let has_recent_traffic = !leader_state.is_quiescent
            && leader_state.followers.iter().any(|follower| follower.sent_since_heartbeat);
        let can_quiesce = !has_recent_traffic && self.can_quiesce(leader_state);
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let enters_quiescence = can_quiesce && !leader_state.is_quiescent;
        leader_state.is_quiescent = can_quiesce;
        leader_state.catch_up_index = self.log.commit_index();
        let can_stop_timer =
            can_quiesce && leader_state.requested_read_round == leader_state.confirmed_read_round;
        self.deadline_ms = (!can_stop_timer).then_some(now_ms + HEARTBEAT_INTERVAL_MS);
        self.broadcast_heartbeat(enters_quiescence, actions);
    }

    /// Sends a heartbeat to the followers that got no message in the last interval. A quiescent
    /// leader sends one only to announce quiescence or to complete a ReadIndex round.
    fn broadcast_heartbeat(&mut self, enters_quiescence: bool, actions: &mut Vec<Action>) {
        let Some(header) = self.append_header() else {
            return;
        };
        let Role::Leader(leader_state) = &mut self.role else {
            return;
        };
        let now_ms = self.now_ms;
        let has_pending_read =
            leader_state.requested_read_round > leader_state.confirmed_read_round;
        for follower in &mut leader_state.followers {
            // Send a heartbeat to a silent follower even if it was just sent entries: a slow disk
            // delays the acknowledgement of entries, but not of heartbeats.
            let has_recent_contact = now_ms < follower.last_contact_ms + 3 * HEARTBEAT_INTERVAL_MS;
            let was_sent_recently =
                std::mem::take(&mut follower.sent_since_heartbeat) && has_recent_contact;
            let is_due = if header.quiesce {
                let is_down = self.down_nodes.contains(&follower.member.node);
                enters_quiescence && !is_down
                    || has_pending_read && follower.acknowledged_read_round < header.read_round
            } else {
                !was_sent_recently
            };
            if is_due {
                header.send_heartbeat(follower, &self.log, actions);
                follower.sent_since_heartbeat = false;
            }
        }
    }
}
