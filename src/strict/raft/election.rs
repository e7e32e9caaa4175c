//! Who leads the group: time, votes, nodes that seem down, and handing over.
//!
//! Who misses its leader first asks whether others would vote for it, so that a member that only
//! hears badly disturbs nobody. Others would not while they hear from a leader, nor while the group
//! rests and its leader's node does not seem down; then they ask the leader whether it is there.

use super::super::entry::{Index, Member, Term};
use super::super::id::NodeId;
use super::super::sabotage::{Variant, broken};
use super::super::storage::Vote;
use super::following::Following;
use super::progress::reached;
use super::{Body, Deed, Message, Raft, Role};

/// How long a member waits at least for its leader, and a leader for a majority. Members wait up to
/// twice as long, so that one of them is first. It is much longer than a busy node takes to answer.
pub const ELECTION_MS: u64 = 1000;

/// Who knows that there is no leader stands within this time: it is longer than a message and a
/// write take, so that mostly one member is first.
const SOON_MS: u64 = 150;

/// After so many elections that led to nothing, only a request or a node that comes back leads to
/// another one: this member may have left the group without knowing it.
const TRIES: u32 = 8;

impl Raft {
    /// The first deadline after a start.
    pub(super) fn wait_for_first_leader(&mut self) {
        let voters = &self.members().voters;
        if *voters == [self.me] {
            self.deadline_ms = Some(self.now_ms);
        } else if self.vote.given_to == Some(self.me) {
            // It probably led the group, and the others still wait for it.
            self.stand_soon();
        } else {
            self.wait_for_leader();
        }
    }

    /// Puts the next election off.
    pub(super) fn wait_for_leader(&mut self) {
        let wait = ELECTION_MS + self.roll(ELECTION_MS);
        self.deadline_ms = self.may_stand().then_some(self.now_ms + wait);
    }

    /// Brings the next election forward.
    fn stand_soon(&mut self) {
        // Who has no items lets others be first: it could only hand over.
        let pause = if self.is_whole { 0 } else { SOON_MS };
        let soon = self.now_ms + pause + self.roll(SOON_MS);
        let earliest = self.deadline_ms.map_or(soon, |deadline| deadline.min(soon));
        self.deadline_ms = self.may_stand().then_some(earliest);
    }

    /// A random number below this one (SplitMix64).
    fn roll(&mut self, below: u64) -> u64 {
        self.dice = self.dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.dice;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below
    }

    /// Who is a voter may stand, and who is to leave as well, until that is committed: it may be the
    /// only one that has the entry about it.
    fn may_stand(&self) -> bool {
        self.dismissed.is_none() && self.log.has_voter(self.me)
    }

    pub(super) fn is_down(&self, member: Member) -> bool {
        self.down.contains(&member.node)
    }

    /// Becomes something else, and tells the shell if that changes the leader.
    pub(super) fn become_role(&mut self, role: Role, deeds: &mut Vec<Deed>) {
        let before = self.leader();
        self.role = role;
        let leader = self.leader();
        if leader != before && leader != Some(self.me) {
            deeds.push(Deed::Follow { leader });
        }
    }

    /// Another member is in a later term.
    pub(super) fn enter(&mut self, term: Term, deeds: &mut Vec<Deed>) {
        let led = matches!(self.role, Role::Leader(_));
        self.vote = Vote { term, given_to: None };
        self.is_vote_new = true;
        self.become_role(Role::Follower(Following::default()), deeds);
        if led {
            // The others know no other leader yet, and it has the newest log.
            self.deadline_ms = None;
            self.stand_soon();
        } else if self.deadline_ms.is_none() {
            self.wait_for_leader();
        }
    }

    /// No leader was heard of for too long, or an election led to nothing.
    pub(super) fn on_silence(&mut self, deeds: &mut Vec<Deed>) {
        let is_up = |member| u64::from(member == self.me || !self.is_down(member));
        let has_majority = reached(self.members(), is_up) > 0;
        let is_hopeful = has_majority && self.tries < TRIES;
        if self.may_stand() && (is_hopeful || self.is_wanted) {
            self.is_wanted = false;
            self.tries += 1;
            self.try_election(deeds);
        } else {
            // The shell says when nodes are back, and when somebody waits.
            self.become_role(Role::Follower(Following::default()), deeds);
            self.deadline_ms = None;
        }
    }

    /// Asks who would vote for this member.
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

    /// Stands for election. `urged` means that the leader itself wants it.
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

    /// Goes on if enough members voted for this one. Its own vote counts when it is on disk.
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

    /// Whether it knows a leader other than the candidate, and has no reason to doubt it.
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

    /// Another member asks for a vote in this term.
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
            // It learns of this term.
            return self.send(from, Body::Knock, deeds);
        }
        let (index, newest) = self.log.last();
        let has_all = (last.1, last.0) >= (newest, index);
        if !has_all && self.leader().is_none_or(|leader| leader == from) {
            // That one cannot win, but this one perhaps can, however often it has tried in vain.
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

    /// Votes for this candidate, unless another one has the vote of this term.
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

    /// Another member votes, or says that it voted for somebody else.
    pub(super) fn on_answer(&mut self, from: Member, is_trial: bool, is_granted: bool) {
        match &mut self.role {
            Role::Trial { granted } if is_trial && is_granted => granted.push(from),
            Role::Candidate { granted } if !is_trial && is_granted => granted.push(from),
            // Perhaps nobody gets a majority.
            Role::Candidate { .. } if !is_trial => self.stand_soon(),
            _ => {}
        }
    }

    /// Another member looks for the leader.
    pub(super) fn on_knock(&mut self, from: Member, deeds: &mut Vec<Deed>) {
        if matches!(self.role, Role::Leader(_)) {
            return self.show_itself(from, deeds);
        }
        if let Some(leader) = self.doubt() {
            self.send(leader, Body::Knock, deeds);
        }
    }

    /// Wakes a resting follower, and returns its leader, which has to show itself now.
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

    /// The group has gone on without this member, unless it was taken in again since then.
    pub(super) fn on_dismissed(&mut self, member: Member, by: (Index, Term)) {
        let (index, members) = self.log.members();
        let is_back = *index > by.0 && members.all().any(|other| other == self.me);
        if member == self.me && !is_back && !matches!(self.role, Role::Leader(_)) {
            self.dismissed = Some(by);
            self.deadline_ms = None;
        }
    }

    /// Stands for election at once, unless there is a leader: for the first preferred owner when a
    /// group was founded. A candidate goes on as it is: starting over would throw away the votes that
    /// are on their way.
    pub fn campaign(&mut self, now_ms: u64, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        let stands = matches!(self.role, Role::Candidate { .. });
        if self.leader().is_none() && self.may_stand() && !stands {
            self.try_election(deeds);
            self.settle(deeds);
        }
    }

    /// This node seems down. If it has the leader, an election begins after a short random time. A
    /// shell may put this off for groups that nobody uses, until somebody does.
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

    /// This node answers again. A leader brings it up to date.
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

    /// A request had no answer for one election timeout: all members see to it that there is a
    /// leader, whatever they think of its node.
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
