//! Leader election: timeouts, pre-vote, voting and failure detector events.
//!
//! A member that loses contact with its leader first runs a pre-vote (thesis §9.6), so a poorly
//! connected member cannot disrupt the group. Voters ignore the request while they hear from a
//! leader (§4.2.3). Quiescent voters also ignore it unless they suspect the leader's node, and
//! probe the leader instead.

use kinfold_causality::id::NodeId;

use super::follower::FollowerState;
use super::progress::quorum_value;
use super::{Action, Message, MessageBody, Raft, Role};
use crate::entry::{Index, Member, Term};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::storage::HardState;

/// The minimum election timeout, chosen to be far above a busy node's response time. Followers pick
/// a random timeout of up to twice this value to avoid split votes (thesis §3.4).
///
/// A leader also steps down after this long without contact with a majority.
pub const ELECTION_TIMEOUT_MS: u64 = 1000;

/// The maximum random election delay when the group is known to have no leader. Longer than a
/// message plus a disk write, so that split votes are rare.
const FAST_ELECTION_TIMEOUT_MS: u64 = 150;

/// How long a member lets a candidate that it supports finish its election. Covers the vote request,
/// the vote and the winner's first message, each with a disk write.
const CANDIDATE_GRACE_MS: u64 = 3 * FAST_ELECTION_TIMEOUT_MS;

/// After this many failed elections, a member campaigns again only when a request arrives or a node
/// recovers, since it may have been removed without knowing.
const MAX_ELECTION_ATTEMPTS: u32 = 8;

impl Raft {
    /// Sets the first election deadline after startup.
    pub(super) fn init_election_timer(&mut self) {
        let voters = &self.members().voters;
        if *voters == [self.me] {
            self.deadline_ms = Some(self.now_ms);
        } else if self.hard_state.voted_for == Some(self.me) {
            // Campaign early: this member was probably the leader before the restart, and idle
            // followers run no election timer.
            self.schedule_fast_election();
        } else {
            self.reset_election_timer();
        }
    }

    /// Restarts the election timer with a random timeout.
    pub(super) fn reset_election_timer(&mut self) {
        let timeout_ms = ELECTION_TIMEOUT_MS + self.rng.below(ELECTION_TIMEOUT_MS);
        self.deadline_ms = self.can_campaign().then_some(self.now_ms + timeout_ms);
    }

    /// Shortens the election timer, for when the group is known to need a leader.
    fn schedule_fast_election(&mut self) {
        // Delay the election if this member's replica is incomplete: as leader, the member could
        // not serve requests and would have to transfer leadership.
        let delay_ms = if self.has_full_state { 0 } else { FAST_ELECTION_TIMEOUT_MS };
        let fast_deadline_ms = self.now_ms + delay_ms + self.rng.below(FAST_ELECTION_TIMEOUT_MS);
        let earliest_deadline_ms =
            self.deadline_ms.map_or(fast_deadline_ms, |deadline| deadline.min(fast_deadline_ms));
        self.deadline_ms = self.can_campaign().then_some(earliest_deadline_ms);
    }

    /// Returns true if this member is a voter. A removed voter may campaign until its removal is
    /// committed, because it may be the only member with that entry (thesis §4.2.2).
    fn can_campaign(&self) -> bool {
        self.removed_as_of.is_none() && self.log.has_voter(self.me)
    }

    /// Returns true if the voters on the nodes that satisfy `includes` form a quorum.
    pub fn is_quorum(&self, includes: impl Fn(NodeId) -> bool) -> bool {
        quorum_value(self.members(), |member| u64::from(includes(member.node))) > 0
    }

    pub(super) fn is_down(&self, member: Member) -> bool {
        self.down_nodes.contains(&member.node)
    }

    /// Changes role, and notifies the runtime if the known leader changes as a result.
    pub(super) fn become_role(&mut self, role: Role, actions: &mut Vec<Action>) {
        let previous_leader = self.leader();
        self.role = role;
        let leader = self.leader();
        if leader != previous_leader && leader != Some(self.me) {
            actions.push(Action::BecameFollower { leader });
        }
    }

    /// Abandons any pre-vote and defers campaigns, which would depose the winner of the election in
    /// progress: members grant pre-votes until they hear from the new leader.
    fn yield_to_candidate(&mut self, actions: &mut Vec<Action>) {
        let mut follower = FollowerState::default();
        follower.campaign_after_ms = self.now_ms + CANDIDATE_GRACE_MS;
        self.become_role(Role::Follower(follower), actions);
    }

    /// Becomes a follower in a higher term seen in a message (thesis §3.3).
    pub(super) fn enter_term(&mut self, term: Term, actions: &mut Vec<Action>) {
        assert!(term > self.hard_state.term, "term {term} cannot follow {}", self.hard_state.term);
        let was_leader = matches!(self.role, Role::Leader(_));
        let has_successor = matches!(&self.role, Role::Leader(leader_state)
            if leader_state.transfer.as_ref().is_some_and(|transfer| transfer.timeout_now_sent));
        self.hard_state = HardState { term, voted_for: None };
        self.is_hard_state_dirty = true;
        self.become_role(Role::Follower(FollowerState::default()), actions);
        if has_successor {
            // The target's vote request waits for its disk, so another message can overtake it.
            self.yield_to_candidate(actions);
            self.deadline_ms = self.can_campaign().then_some(self.now_ms + CANDIDATE_GRACE_MS);
        } else if was_leader {
            // Campaign again soon: no new leader is known yet, and the deposed leader has the most
            // up-to-date log.
            self.deadline_ms = None;
            self.schedule_fast_election();
        } else if self.deadline_ms.is_none() {
            self.reset_election_timer();
        }
    }

    /// Starts a pre-vote, or stops the election timer if an election is unlikely to succeed and no
    /// request is waiting.
    pub(super) fn on_election_timeout(&mut self, actions: &mut Vec<Action>) {
        let is_up = |member| u64::from(member == self.me || !self.is_down(member));
        let has_majority = quorum_value(self.members(), is_up) > 0;
        let can_win = has_majority && self.election_attempts < MAX_ELECTION_ATTEMPTS;
        if self.can_campaign() && (can_win || self.needs_leader) {
            self.needs_leader = false;
            self.election_attempts += 1;
            self.start_pre_vote(actions);
        } else {
            // Stop the election timer. The runtime restarts the timer when a node recovers or a
            // request is waiting.
            self.become_role(Role::Follower(FollowerState::default()), actions);
            self.deadline_ms = None;
        }
    }

    /// Becomes a pre-candidate and requests pre-votes (thesis §9.6).
    fn start_pre_vote(&mut self, actions: &mut Vec<Action>) {
        let votes = Vec::new();
        self.become_role(Role::PreCandidate { votes }, actions);
        self.reset_election_timer();
        let message = Message {
            term: self.hard_state.term + 1,
            body: MessageBody::RequestVote {
                last_log: self.log.last_index_and_term(),
                pre_vote: true,
                transfer: false,
            },
        };
        for to in self.other_voters() {
            let message = message.clone();
            actions.push(Action::Send { to, message });
        }
    }

    /// Increments the term and requests votes (thesis §3.4). `transfer` marks a leadership
    /// transfer.
    pub(super) fn start_election(&mut self, transfer: bool, actions: &mut Vec<Action>) {
        if !self.can_campaign() {
            return;
        }
        self.hard_state = HardState { term: self.hard_state.term + 1, voted_for: Some(self.me) };
        self.is_hard_state_dirty = true;
        let votes = Vec::new();
        self.become_role(Role::Candidate { votes }, actions);
        self.reset_election_timer();
        for to in self.other_voters() {
            let request = MessageBody::RequestVote {
                last_log: self.log.last_index_and_term(),
                pre_vote: false,
                transfer,
            };
            self.send_after_persist(to, request, actions);
        }
    }

    fn other_voters(&self) -> Vec<Member> {
        let members = self.members();
        let mut other_voters = members.voters.clone();
        other_voters.extend(&members.outgoing_voters);
        if is_planted(PlantedBug::VoteCountsTwice) {
            other_voters.extend(&members.learners);
        }
        other_voters.sort_unstable();
        other_voters.dedup();
        other_voters.retain(|member| *member != self.me);
        other_voters
    }

    /// Promotes a pre-candidate or candidate that has a quorum. A candidate's own vote counts only
    /// once it is durable, unless it [has no peers](Raft::start_serving).
    pub(super) fn tally_votes(&mut self, actions: &mut Vec<Action>) {
        let has_majority = |granted_votes: &[Member]| {
            let has_voted =
                |member| u64::from(member == self.me || granted_votes.contains(&member));
            quorum_value(self.members(), has_voted) > 0
        };
        match &self.role {
            Role::PreCandidate { votes } if has_majority(votes) => {
                self.start_election(false, actions)
            }
            Role::Candidate { votes }
                if (self.is_hard_state_persisted() || self.log.has_only(self.me))
                    && has_majority(votes) =>
            {
                self.become_leader(actions);
            }
            _ => {}
        }
    }

    /// Returns true if this member believes that a leader other than the candidate is alive (thesis
    /// §4.2.3).
    fn has_other_live_leader(&self, candidate: Member) -> bool {
        match &self.role {
            Role::Follower(follower) => {
                let other_leader = follower.leader.filter(|leader| *leader != candidate);
                let has_recent_contact =
                    self.now_ms < follower.last_contact_ms + ELECTION_TIMEOUT_MS;
                other_leader.is_some_and(|leader| !self.is_down(leader))
                    && (follower.is_quiescent || has_recent_contact)
            }
            Role::PreCandidate { .. } | Role::Candidate { .. } => false,
            Role::Leader(_) => true,
        }
    }

    /// Handles a vote or pre-vote request. Only a candidate with an up-to-date log gets the vote
    /// (thesis §3.6.1).
    pub(super) fn on_request_vote(
        &mut self,
        from: Member,
        term: Term,
        last_log: (Index, Term),
        (pre_vote, transfer): (bool, bool),
        actions: &mut Vec<Action>,
    ) {
        if self.log.is_removed_member(from, last_log) {
            let as_of = self.last_known_committed();
            return self.send(from, MessageBody::Removed { member: from, as_of }, actions);
        }
        if !transfer && self.has_other_live_leader(from) {
            return self.on_probe_leader(from, actions);
        }
        if term < self.hard_state.term || pre_vote && term == self.hard_state.term {
            // Inform the stale candidate of the current term.
            return self.send(from, MessageBody::ProbeLeader, actions);
        }
        let (index, last_term) = self.log.last_index_and_term();
        let is_up_to_date = (last_log.1, last_log.0) >= (last_term, index);
        // A leader that requests votes for a later term has stepped down. Its request for the
        // current term is a delayed message from the election that it won.
        let has_resigned = |leader| leader == from && term > self.hard_state.term;
        if !is_up_to_date && self.leader().is_none_or(has_resigned) {
            // The candidate's log is behind the local log, so start an election on this member,
            // even if `MAX_ELECTION_ATTEMPTS` has been reached.
            self.needs_leader = true;
            self.schedule_fast_election();
        }
        if pre_vote {
            if is_up_to_date {
                let body = MessageBody::VoteResponse { pre_vote, granted: true };
                let message = Message { term, body };
                actions.push(Action::Send { to: from, message });
            }
            return;
        }
        if term > self.hard_state.term {
            self.enter_term(term, actions);
        }
        if is_up_to_date {
            self.vote_for(from, actions);
        }
    }

    /// Grants the vote to the candidate, unless this member has voted for another in this term.
    fn vote_for(&mut self, candidate: Member, actions: &mut Vec<Action>) {
        let granted = *self.hard_state.voted_for.get_or_insert(candidate) == candidate;
        let pre_vote = false;
        if granted {
            if self.leader().is_none() {
                self.yield_to_candidate(actions);
            }
            self.is_hard_state_dirty = true;
            self.reset_election_timer();
            self.send_after_persist(
                candidate,
                MessageBody::VoteResponse { pre_vote, granted },
                actions,
            );
        } else {
            self.send(candidate, MessageBody::VoteResponse { pre_vote, granted }, actions);
        }
    }

    /// Handles a vote or pre-vote response.
    pub(super) fn on_vote_response(&mut self, from: Member, is_pre_vote: bool, is_granted: bool) {
        match &mut self.role {
            Role::PreCandidate { votes } if is_pre_vote && is_granted => votes.push(from),
            Role::Candidate { votes } if !is_pre_vote && is_granted => votes.push(from),
            // The vote may be split, so retry soon.
            Role::Candidate { .. } if !is_pre_vote => self.schedule_fast_election(),
            _ => {}
        }
    }

    /// Handles a leader probe. A leader responds with a heartbeat; a quiescent follower wakes up
    /// and probes its own leader.
    pub(super) fn on_probe_leader(&mut self, from: Member, actions: &mut Vec<Action>) {
        if matches!(self.role, Role::Leader(_)) {
            return self.respond_to_probe(from, actions);
        }
        if let Some(leader) = self.unquiesce_follower() {
            self.send(leader, MessageBody::ProbeLeader, actions);
        }
    }

    /// Wakes a quiescent follower, starts its election timer and returns its leader. Returns `None`
    /// for any other member.
    pub(super) fn unquiesce_follower(&mut self) -> Option<Member> {
        let Role::Follower(follower) = &mut self.role else {
            return None;
        };
        if !std::mem::take(&mut follower.is_quiescent) {
            return None;
        }
        follower.last_contact_ms = self.now_ms;
        let leader = follower.leader;
        self.reset_election_timer();
        leader
    }

    /// Handles a removal notice, unless a later entry has added this member again.
    pub(super) fn on_removed(&mut self, member: Member, as_of: (Index, Term)) {
        let (membership_index, members) = self.log.members();
        let was_added_again =
            *membership_index > as_of.0 && members.all_members().any(|other| other == self.me);
        if member == self.me && !was_added_again && !matches!(self.role, Role::Leader(_)) {
            self.removed_as_of = Some(as_of);
            self.deadline_ms = None;
        }
    }

    /// Starts a pre-vote immediately unless a leader is known, for example on the preferred leader
    /// after bootstrap. A candidate does not restart, since that would discard the votes in flight.
    /// A member that has just voted first gives its candidate time to win.
    pub fn campaign(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        let is_candidate = matches!(self.role, Role::Candidate { .. });
        if self.leader().is_some() || !self.can_campaign() || is_candidate {
            return;
        }
        if let Role::Follower(FollowerState { campaign_after_ms, .. }) = self.role
            && now_ms < campaign_after_ms
        {
            self.needs_leader = true;
            self.deadline_ms = self.deadline_ms.into_iter().chain([campaign_after_ms]).min();
        } else {
            self.start_pre_vote(actions);
            self.advance(actions);
        }
    }

    /// Records that the failure detector suspects `node`. If that node hosts the leader, an
    /// election starts after a short random delay. For an idle group, the runtime may defer this
    /// call until the next request.
    pub fn on_node_down(&mut self, now_ms: u64, node: NodeId, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        if !self.down_nodes.contains(&node) {
            self.down_nodes.push(node);
        }
        let hosts_leader = self.leader().is_some_and(|leader| leader.node == node);
        if hosts_leader && !matches!(self.role, Role::Leader(_)) {
            self.become_role(Role::Follower(FollowerState::default()), actions);
            self.schedule_fast_election();
        }
    }

    /// Marks a node as reachable again. If this member is the leader, replication to that node
    /// resumes.
    pub fn on_node_up(&mut self, now_ms: u64, node: NodeId, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        self.down_nodes.retain(|other| *other != node);
        self.election_attempts = 0;
        if matches!(self.role, Role::Leader(_)) {
            self.unquiesce();
            let on_node = |member: &Member| member.node == node;
            let on_node: Vec<Member> = self.members().all_members().filter(on_node).collect();
            for member in on_node {
                self.respond_to_probe(member, actions);
            }
        } else if self.leader().is_none() && self.deadline_ms.is_none() {
            self.schedule_fast_election();
        }
    }

    /// Wakes the group after a request has had no response for an election timeout. All members
    /// then verify that there is a leader, regardless of the failure detector.
    pub fn wake(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        self.needs_leader = true;
        self.election_attempts = 0;
        self.removed_as_of = None;
        if matches!(self.role, Role::Leader(_)) {
            self.unquiesce();
            self.on_heartbeat_timer(actions);
        } else if self.unquiesce_follower().is_some() {
            for to in self.other_voters() {
                self.send(to, MessageBody::ProbeLeader, actions);
            }
        } else if self.leader().is_none() && self.deadline_ms.is_none() {
            self.schedule_fast_election();
        }
        self.advance(actions);
    }
}
