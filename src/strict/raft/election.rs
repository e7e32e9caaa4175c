//! Leader election: timeouts, pre-vote, voting and failure detector events.
//!
//! A member that loses contact with its leader first runs a pre-vote (thesis §9.6), so a poorly
//! connected member cannot disrupt the group. Voters ignore the request while they hear from a
//! leader (§4.2.3). Quiescent voters also ignore it unless they suspect the leader's node, and
//! probe the leader instead.

use super::super::entry::{Index, Member, Term};
use super::super::id::NodeId;
use super::super::sabotage::{Variant, broken};
use super::super::storage::Vote;
use super::following::Following;
use super::progress::reached;
use super::{Body, Deed, Message, Raft, Role};

/// The minimum election timeout, and how long a leader waits for a majority before stepping down.
/// Followers randomize up to twice this value to avoid split votes (thesis §3.4). Far above the
/// response time of a busy node.
pub const ELECTION_MS: u64 = 1000;

/// The maximum random election delay when the group is known to have no leader. Longer than a
/// message plus a disk write, so that split votes are rare.
const SOON_MS: u64 = 150;

/// After this many failed elections, a member campaigns again only when a request arrives or a node
/// recovers, since it may have been removed without knowing.
const TRIES: u32 = 8;

impl Raft {
    /// Sets the first election deadline after startup.
    pub(super) fn wait_for_first_leader(&mut self) {
        let voters = &self.members().voters;
        if *voters == [self.me] {
            self.deadline_ms = Some(self.now_ms);
        } else if self.vote.given_to == Some(self.me) {
            // This member was probably the leader before the restart, and quiescent followers still
            // rely on it.
            self.stand_soon();
        } else {
            self.wait_for_leader();
        }
    }

    /// Restarts the election timer with a random timeout.
    pub(super) fn wait_for_leader(&mut self) {
        let wait = ELECTION_MS + self.roll(ELECTION_MS);
        self.deadline_ms = self.may_stand().then_some(self.now_ms + wait);
    }

    /// Shortens the election timer, for when the group is known to need a leader.
    fn stand_soon(&mut self) {
        // A member without full state campaigns later, because as leader it could only transfer
        // leadership.
        let pause = if self.is_whole { 0 } else { SOON_MS };
        let soon = self.now_ms + pause + self.roll(SOON_MS);
        let earliest = self.deadline_ms.map_or(soon, |deadline| deadline.min(soon));
        self.deadline_ms = self.may_stand().then_some(earliest);
    }

    /// Returns a random number below `bound` (SplitMix64).
    fn roll(&mut self, below: u64) -> u64 {
        self.dice = self.dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.dice;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below
    }

    /// Returns true if this member is a voter. A removed voter may campaign until its removal is
    /// committed, because it may be the only member with that entry (thesis §4.2.2).
    fn may_stand(&self) -> bool {
        self.dismissed.is_none() && self.log.has_voter(self.me)
    }

    pub(super) fn is_down(&self, member: Member) -> bool {
        self.down.contains(&member.node)
    }

    /// Changes role, and notifies the runtime if the known leader changes as a result.
    pub(super) fn become_role(&mut self, role: Role, deeds: &mut Vec<Deed>) {
        let before = self.leader();
        self.role = role;
        let leader = self.leader();
        if leader != before && leader != Some(self.me) {
            deeds.push(Deed::Follow { leader });
        }
    }

    /// Becomes a follower in a higher term seen in a message (thesis §3.3).
    pub(super) fn enter(&mut self, term: Term, deeds: &mut Vec<Deed>) {
        let led = matches!(self.role, Role::Leader(_));
        self.vote = Vote { term, given_to: None };
        self.is_vote_new = true;
        self.become_role(Role::Follower(Following::default()), deeds);
        if led {
            // No new leader is known yet, and the deposed leader has the most up-to-date log.
            self.deadline_ms = None;
            self.stand_soon();
        } else if self.deadline_ms.is_none() {
            self.wait_for_leader();
        }
    }

    /// Starts a pre-vote, or stops the election timer if an election is unlikely to succeed and no
    /// request is waiting.
    pub(super) fn on_silence(&mut self, deeds: &mut Vec<Deed>) {
        let is_up = |member| u64::from(member == self.me || !self.is_down(member));
        let has_majority = reached(self.members(), is_up) > 0;
        let is_hopeful = has_majority && self.tries < TRIES;
        if self.may_stand() && (is_hopeful || self.is_wanted) {
            self.is_wanted = false;
            self.tries += 1;
            self.try_election(deeds);
        } else {
            // The runtime restarts the timer when a node recovers or a request is waiting.
            self.become_role(Role::Follower(Following::default()), deeds);
            self.deadline_ms = None;
        }
    }

    /// Becomes a pre-candidate and requests pre-votes (thesis §9.6).
    fn try_election(&mut self, deeds: &mut Vec<Deed>) {
        let granted = Vec::new();
        self.become_role(Role::Trial { granted }, deeds);
        self.wait_for_leader();
        let message = Message {
            term: self.vote.term + 1,
            body: Body::Ask { last: self.log.last(), trial: true, urged: false },
        };
        for to in self.other_voters() {
            let message = message.clone();
            deeds.push(Deed::Send { to, message });
        }
    }

    /// Increments the term and requests votes (thesis §3.4). `transfer` marks a leadership
    /// transfer.
    pub(super) fn stand(&mut self, urged: bool, deeds: &mut Vec<Deed>) {
        if !self.may_stand() {
            return;
        }
        self.vote = Vote { term: self.vote.term + 1, given_to: Some(self.me) };
        self.is_vote_new = true;
        let granted = Vec::new();
        self.become_role(Role::Candidate { granted }, deeds);
        self.wait_for_leader();
        for to in self.other_voters() {
            let ask = Body::Ask { last: self.log.last(), trial: false, urged };
            self.send_saved(to, ask, deeds);
        }
    }

    fn other_voters(&self) -> Vec<Member> {
        let members = self.members();
        let mut others = members.voters.clone();
        others.extend(&members.outgoing);
        if broken(Variant::VoteCountsTwice) {
            others.extend(&members.learners);
        }
        others.sort_unstable();
        others.dedup();
        others.retain(|member| *member != self.me);
        others
    }

    /// Promotes a pre-candidate or candidate that has a quorum. A candidate's own vote counts only
    /// once it is durable.
    pub(super) fn win(&mut self, deeds: &mut Vec<Deed>) {
        let has_majority = |granted: &[Member]| {
            let is_for = |member| u64::from(member == self.me || granted.contains(&member));
            reached(self.members(), is_for) > 0
        };
        match &self.role {
            Role::Trial { granted } if has_majority(granted) => self.stand(false, deeds),
            Role::Candidate { granted } if self.is_vote_saved() && has_majority(granted) => {
                self.lead(deeds);
            }
            _ => {}
        }
    }

    /// Returns true if this member believes that a leader other than the candidate is alive (thesis
    /// §4.2.3).
    fn trusts_another(&self, candidate: Member) -> bool {
        match &self.role {
            Role::Follower(following) => {
                let other = following.leader.filter(|leader| *leader != candidate);
                let is_recent = self.now_ms < following.heard_ms + ELECTION_MS;
                other.is_some_and(|leader| !self.is_down(leader)) && (following.rests || is_recent)
            }
            Role::Trial { .. } | Role::Candidate { .. } => false,
            Role::Leader(_) => true,
        }
    }

    /// Handles a vote or pre-vote request. Only a candidate with an up-to-date log gets the vote
    /// (thesis §3.6.1).
    pub(super) fn on_ask(
        &mut self,
        from: Member,
        term: Term,
        last: (Index, Term),
        (trial, urged): (bool, bool),
        deeds: &mut Vec<Deed>,
    ) {
        if self.log.has_left(from, last) {
            let by = self.reached();
            return self.send(from, Body::Dismissed { member: from, by }, deeds);
        }
        if !urged && self.trusts_another(from) {
            return self.on_knock(from, deeds);
        }
        if term < self.vote.term || trial && term == self.vote.term {
            // Inform the stale candidate of the current term.
            return self.send(from, Body::Knock, deeds);
        }
        let (index, newest) = self.log.last();
        let has_all = (last.1, last.0) >= (newest, index);
        if !has_all && self.leader().is_none_or(|leader| leader == from) {
            // The candidate's log is behind, so campaign instead, even after too many failed
            // elections.
            self.is_wanted = true;
            self.stand_soon();
        }
        if trial {
            if has_all {
                let body = Body::Answer { trial, granted: true };
                let message = Message { term, body };
                deeds.push(Deed::Send { to: from, message });
            }
            return;
        }
        if term > self.vote.term {
            self.enter(term, deeds);
        }
        if has_all {
            self.vote_for(from, deeds);
        }
    }

    /// Grants the vote to the candidate, unless this member has voted for another in this term.
    fn vote_for(&mut self, candidate: Member, deeds: &mut Vec<Deed>) {
        let granted = *self.vote.given_to.get_or_insert(candidate) == candidate;
        let trial = false;
        if granted {
            self.is_vote_new = true;
            self.wait_for_leader();
            self.send_saved(candidate, Body::Answer { trial, granted }, deeds);
        } else {
            self.send(candidate, Body::Answer { trial, granted }, deeds);
        }
    }

    /// Handles a vote or pre-vote response.
    pub(super) fn on_answer(&mut self, from: Member, is_trial: bool, is_granted: bool) {
        match &mut self.role {
            Role::Trial { granted } if is_trial && is_granted => granted.push(from),
            Role::Candidate { granted } if !is_trial && is_granted => granted.push(from),
            // The vote may be split, so retry soon.
            Role::Candidate { .. } if !is_trial => self.stand_soon(),
            _ => {}
        }
    }

    /// Handles a leader probe. A leader responds with a heartbeat; a quiescent follower wakes up
    /// and probes its own leader.
    pub(super) fn on_knock(&mut self, from: Member, deeds: &mut Vec<Deed>) {
        if matches!(self.role, Role::Leader(_)) {
            return self.show_itself(from, deeds);
        }
        if let Some(leader) = self.doubt() {
            self.send(leader, Body::Knock, deeds);
        }
    }

    /// Wakes a quiescent follower, starts its election timer and returns its leader. Returns `None`
    /// for any other member.
    fn doubt(&mut self) -> Option<Member> {
        let Role::Follower(following) = &mut self.role else {
            return None;
        };
        if !std::mem::take(&mut following.rests) {
            return None;
        }
        following.heard_ms = self.now_ms;
        let leader = following.leader;
        self.wait_for_leader();
        leader
    }

    /// Handles a removal notice, unless a later entry has added this member again.
    pub(super) fn on_dismissed(&mut self, member: Member, by: (Index, Term)) {
        let (index, members) = self.log.members();
        let is_back = *index > by.0 && members.all().any(|other| other == self.me);
        if member == self.me && !is_back && !matches!(self.role, Role::Leader(_)) {
            self.dismissed = Some(by);
            self.deadline_ms = None;
        }
    }

    /// Starts a pre-vote immediately unless a leader is known, for example on the preferred leader
    /// after bootstrap. A candidate does not restart, since that would discard the votes in flight.
    pub fn campaign(&mut self, now_ms: u64, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        let stands = matches!(self.role, Role::Candidate { .. });
        if self.leader().is_none() && self.may_stand() && !stands {
            self.try_election(deeds);
            self.settle(deeds);
        }
    }

    /// Marks a node as suspected. If it hosts the leader, an election starts after a short random
    /// delay. The runtime may defer this call for idle groups until they are used.
    pub fn suspect(&mut self, now_ms: u64, node: NodeId, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        if !self.down.contains(&node) {
            self.down.push(node);
        }
        let follows = self.leader().is_some_and(|leader| leader.node == node);
        if follows && !matches!(self.role, Role::Leader(_)) {
            self.become_role(Role::Follower(Following::default()), deeds);
            self.stand_soon();
        }
    }

    /// Marks a node as reachable again. A leader resumes replication to it.
    pub fn back(&mut self, now_ms: u64, node: NodeId, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        self.down.retain(|other| *other != node);
        self.tries = 0;
        if matches!(self.role, Role::Leader(_)) {
            self.stay_awake();
            let returned = |member: &Member| member.node == node;
            let returned: Vec<Member> = self.members().all().filter(returned).collect();
            for member in returned {
                self.show_itself(member, deeds);
            }
        } else if self.leader().is_none() && self.deadline_ms.is_none() {
            self.stand_soon();
        }
    }

    /// Wakes the group after a request has had no response for an election timeout. All members
    /// then verify that there is a leader, regardless of the failure detector.
    pub fn wake(&mut self, now_ms: u64, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        self.is_wanted = true;
        self.tries = 0;
        self.dismissed = None;
        if matches!(self.role, Role::Leader(_)) {
            self.stay_awake();
            self.beat(deeds);
        } else if self.doubt().is_some() {
            for to in self.other_voters() {
                self.send(to, Body::Knock, deeds);
            }
        } else if self.leader().is_none() && self.deadline_ms.is_none() {
            self.stand_soon();
        }
        self.settle(deeds);
    }
}
