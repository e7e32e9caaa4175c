//! The agreement of one group: Raft, as a machine that knows nothing of items.
//!
//! [`Raft`] takes what happens to a member of a group, and returns [`Deed`]s for its shell, which is
//! [`groups`](super::groups). Chapters 3, 4, 6.4, 9.6 and 10.2 of the thesis are the specification.
//! What differs:
//!
//! - **A quiet group does nothing.** When every member has every entry and nothing is asked, the
//!   leader sends a last message that says so, and then nobody has a timer. The shell wakes a group
//!   with [`Raft::suspect`] when the leader's node seems down, or with [`Raft::wake`] when a request
//!   has waited for too long.
//! - **Messages wait for the disk by themselves.** A message that relies on a vote or an entry is
//!   returned only after [`Raft::on_saved`] said that it is on disk. Entries travel to the others
//!   while the leader writes its own copy.
//!
//! Promises: one leader at most for each term; committed entries are the same on all members, and
//! come exactly once, in their order, from [`Deed::Apply`]; a read that was confirmed saw every
//! write that was answered before it was asked.

//!
//! | file | what is in it |
//! | --- | --- |
//! | `log.rs` | the newest part of the log, in memory |
//! | `election.rs` | who leads: time, votes, nodes that seem down, handing over |
//! | `following.rs` | what a member makes of its leader's messages |
//! | `leading.rs` | how a leader brings its log to the others, commits, and falls quiet |
//! | `progress.rs` | what a leader knows of each other member; majorities |
//! | `members.rs` | how a group changes its members |
//! | `tests/` | a model that tries every order of events, random runs, and broken variants |

mod election;
mod following;
mod leading;
mod log;
mod members;
mod progress;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::following::Following;
use self::leading::Leading;
use self::log::Log;
pub use self::log::bytes as size_bytes;
use super::entry::{Command, Entry, Index, Member, Members, Term};
use super::id::NodeId;
use super::sabotage::{Variant, broken};
use super::storage::{Saved, Vote};
use super::well_formed::in_range;

/// How many bytes a shell should read for [`Deed::Fetch`].
pub const FETCH_BYTES: usize = 512 * 1024;

/// How many bytes of entries may wait to be committed: a leader that hears no majority takes no more.
const WAITING_BYTES: usize = 16 * 1024 * 1024;

impl Message {
    /// Returns true if all indexes and terms are within bounds, and any entries are consecutive.
    pub(crate) fn is_well_formed(&self) -> bool {
        in_range(&[self.term])
            && match &self.body {
                Body::Append { before, entries, committed, common, .. } => {
                    let follows = |(entry, index): (&Arc<Entry>, Index)| {
                        entry.index == index && entry.is_well_formed()
                    };
                    in_range(&[before.0, before.1, *committed, *common])
                        && entries.iter().zip(before.0 + 1..).all(follows)
                }
                Body::Appended { matched, refused, floor, .. } => {
                    in_range(&[*matched, refused.unwrap_or(0), *floor])
                }
                Body::Ask { last: (index, term), .. }
                | Body::Dismissed { by: (index, term), .. } => in_range(&[*index, *term]),
                Body::Answer { .. } | Body::Stand | Body::Knock => true,
            }
    }

    /// Whether only a leader says this: to members, and to those that it has just made members.
    pub fn is_of_leader(&self) -> bool {
        matches!(self.body, Body::Append { .. })
    }

    /// Whether the sender asks for a vote, or what the answer would be.
    pub fn asks_for_vote(&self) -> bool {
        matches!(self.body, Body::Ask { .. })
    }

    /// The term in which the sender follows the receiver, if it says so: it is in that term now.
    pub fn followed_term(&self) -> Option<Term> {
        matches!(self.body, Body::Appended { .. }).then_some(self.term)
    }
}

/// What a member asks of its shell, to be carried out in this order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Deed {
    /// Write this to disk in one commit, and call [`Raft::on_saved`] with the number afterwards.
    /// Numbers rise. Several may be under way at once; they are written in their order.
    Save { number: u64, vote: Option<Vote>, append: Vec<Arc<Entry>> },
    /// Hand this to the network, which may lose, repeat or reorder it.
    Send { to: Member, message: Message },
    /// These entries are committed. Their outcome counts from now on.
    Apply { entries: Vec<Arc<Entry>> },
    /// This member is the leader, and its state has every committed entry: it may serve.
    Lead { term: Term },
    /// This member is no leader any more, or follows another one than before. What it proposed may
    /// still be committed, or not.
    Follow { leader: Option<Member> },
    /// It was the leader at some moment after [`Raft::confirm`] returned this round, and everything
    /// committed by then is among the entries up to this index. They were all given to
    /// [`Deed::Apply`] before. Rounds that no such deed names are confirmed with the next higher
    /// one; after [`Deed::Follow`] those that still wait never are.
    Confirmed { round: u64, index: Index },
    /// A member lacks entries that are only on disk: read them from this index on, up to
    /// [`FETCH_BYTES`], and call [`Raft::on_entries`].
    Fetch { from: Index },
    /// The log does not reach back to what this member lacks: it needs the group's items. Its shell
    /// copies them, and calls [`Raft::skip_to`] there. The deed comes again if it did not help.
    Behind { member: Member },
}

/// What members of a group say to each other.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The sender's term. A trial of an election names the term that the election would have.
    term: Term,
    body: Body,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
enum Body {
    /// A leader's entries, or none: then it only shows that it is there.
    Append {
        /// Index and term of the entry before these.
        before: (Index, Term),
        entries: Vec<Arc<Entry>>,
        committed: Index,
        /// Every member has the log up to this entry.
        common: Index,
        /// The newest round of confirmations.
        round: u64,
        /// Nothing is under way: who has everything may rest.
        rest: bool,
    },
    /// The answer to `Append`.
    Appended {
        /// The sender has the leader's log up to this entry on disk.
        matched: Index,
        /// It lacks the entry `before`, which had this index.
        refused: Option<Index>,
        round: u64,
        /// Whether the sender has all items, and could lead. It counts as a voter if not, but does not
        /// become one.
        whole: bool,
        /// Its log may begin only here.
        floor: Index,
    },
    /// Asks for a vote.
    Ask {
        last: (Index, Term),
        /// Whether it only asks what the answer would be.
        trial: bool,
        /// Whether the leader itself wants this election.
        urged: bool,
    },
    /// The answer to `Ask`.
    Answer { trial: bool, granted: bool },
    /// The leader wants the receiver to take over.
    Stand,
    /// Is there a leader?
    Knock,
    /// This is no member any more, as of this committed entry, and need not ask for votes.
    Dismissed { member: Member, by: (Index, Term) },
}

/// What a member is at present.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Role {
    /// It follows a leader, or waits for one.
    Follower(Following),
    /// It asks who would vote for it.
    Trial {
        granted: Vec<Member>,
    },
    /// It asks for votes.
    Candidate {
        granted: Vec<Member>,
    },
    Leader(Box<Leading>),
}

/// Messages that wait until a vote is on disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Writes {
    /// The number of the last write that the shell was asked for.
    asked: u64,
    /// The number of the last one that is done.
    done: u64,
    /// The number of the last one that had a vote.
    vote: u64,
    held: Vec<(u64, Member, Message)>,
}

/// One member of one group.
///
/// Every method takes the present time in milliseconds, which never goes back, and appends to
/// `deeds` what the shell has to do.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    me: Member,
    vote: Vote,
    /// Whether the vote changed since it was last written.
    is_vote_new: bool,
    log: Log,
    role: Role,
    writes: Writes,
    /// The nodes that seem down to the shell.
    down: Vec<NodeId>,
    now_ms: u64,
    /// When something has to happen: an election, or a leader's next beat.
    deadline_ms: Option<u64>,
    /// The state of the random numbers.
    dice: u64,
    /// How many elections were tried since a leader was heard of.
    tries: u32,
    /// Whether somebody waits for this group, so that it must try whatever seems down.
    is_wanted: bool,
    /// The committed entry as of which others said that this member is none any more.
    dismissed: Option<(Index, Term)>,
    /// Whether the shell has all of the group's items.
    is_whole: bool,
    /// Whether its node is about to stop.
    retires: bool,
}

impl Raft {
    /// A member as it starts, with what its store has. `dice` is a random number.
    ///
    /// A node that is new to a group learns of it by a message for a group that it does not hold,
    /// and makes a member without [`members`](Saved::members), log and vote for it.
    pub fn new(me: Member, saved: &Saved, now_ms: u64, dice: u64) -> Self {
        let mut raft = Raft {
            me,
            vote: saved.vote,
            is_vote_new: false,
            log: Log::new(saved),
            role: Role::Follower(Following::default()),
            writes: Writes::default(),
            down: Vec::new(),
            now_ms,
            deadline_ms: None,
            dice,
            tries: 0,
            is_wanted: false,
            dismissed: None,
            is_whole: saved.lack.is_none(),
            retires: false,
        };
        raft.wait_for_first_leader();
        raft
    }

    /// When [`Raft::tick`] wants to be called; none while there is nothing to wait for. Each call of
    /// another method may change it.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    /// Time passed. Costs nothing before the deadline.
    pub fn tick(&mut self, now_ms: u64, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        if self.deadline_ms.is_none_or(|deadline| now_ms < deadline) {
            return;
        }
        match self.role {
            Role::Leader(_) => self.beat(deeds),
            _ => self.on_silence(deeds),
        }
        self.settle(deeds);
    }

    /// A message came. `from` is the sender's node and its life, as the sender says. Messages to an
    /// earlier life of this node may be dropped or given here: the answers count for nobody else.
    pub fn on_message(
        &mut self,
        now_ms: u64,
        from: Member,
        message: Message,
        deeds: &mut Vec<Deed>,
    ) {
        self.now_ms = now_ms;
        let from = self.recognise(from);
        let Message { term, body } = message;
        if let Body::Ask { last, trial, urged } = body {
            self.on_ask(from, term, last, (trial, urged), deeds);
            return self.settle(deeds);
        }
        let is_trial = matches!(body, Body::Answer { trial: true, granted: true });
        if term > self.vote.term && !is_trial {
            self.enter(term, deeds);
        }
        if let Body::Dismissed { member, by } = body {
            self.on_dismissed(member, by);
        } else if term < self.vote.term {
            if matches!(body, Body::Append { .. } | Body::Knock) {
                // The sender learns of this term.
                self.send(from, Body::Knock, deeds);
            }
            return self.settle(deeds);
        }
        match body {
            Body::Append { .. } => self.on_append(from, body, deeds),
            Body::Appended { matched, refused, round, whole, floor } => {
                self.on_appended(from, (matched, refused), round, (whole, floor))
            }
            Body::Answer { trial, granted } => self.on_answer(from, trial, granted),
            Body::Stand => self.stand(true, deeds),
            Body::Knock => self.on_knock(from, deeds),
            Body::Ask { .. } | Body::Dismissed { .. } => {}
        }
        self.settle(deeds);
    }

    /// The [`Deed::Save`] with this number is on disk, and all before it.
    pub fn on_saved(&mut self, now_ms: u64, number: u64, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        self.writes.done = self.writes.done.max(number);
        self.log.on_saved(number);
        self.release(deeds);
        self.settle(deeds);
    }

    /// The answer to [`Deed::Fetch`]: the entries from this index on, or none if the log does not
    /// reach back to it. If the store failed, there is nothing to call: the leader asks again.
    pub fn on_entries(
        &mut self,
        now_ms: u64,
        from: Index,
        entries: Vec<Entry>,
        deeds: &mut Vec<Deed>,
    ) {
        self.now_ms = now_ms;
        self.on_fetched(from, entries, deeds);
        self.settle(deeds);
    }

    /// The index that the next proposal gets, if nothing else comes between: the version of what a
    /// write stores follows from it, and is a part of the entry.
    pub fn next_index(&self) -> Index {
        self.log.last().0 + 1
    }

    /// Index and term of the last entry.
    pub fn last(&self) -> (Index, Term) {
        self.log.last()
    }

    /// Appends a command to the log, and returns its index. None if this member does not serve (see
    /// [`Raft::serves`]), or has more under way than it may.
    pub fn propose(
        &mut self,
        now_ms: u64,
        command: Command,
        deeds: &mut Vec<Deed>,
    ) -> Option<Index> {
        self.now_ms = now_ms;
        if !self.serves() || self.log.bytes() > WAITING_BYTES {
            return None;
        }
        let index = self.append(command);
        self.settle(deeds);
        Some(index)
    }

    /// Asks the others whether this member is still the leader, for reads and refusals. The answer
    /// is [`Deed::Confirmed`] with the returned round or a higher one, perhaps at once. None if it
    /// does not serve.
    pub fn confirm(&mut self, now_ms: u64, deeds: &mut Vec<Deed>) -> Option<u64> {
        self.now_ms = now_ms;
        if !self.serves() {
            return None;
        }
        let round = self.ask_for_round()?;
        self.settle(deeds);
        Some(round)
    }

    /// The leader, as far as this member knows.
    pub fn leader(&self) -> Option<Member> {
        match &self.role {
            Role::Follower(following) => following.leader,
            Role::Trial { .. } | Role::Candidate { .. } => None,
            Role::Leader(_) => Some(self.me),
        }
    }

    /// Whether this member is a leader that takes proposals and reads: from [`Deed::Lead`] until
    /// [`Deed::Follow`] or [`Raft::hand_over`], if it has all items.
    pub fn serves(&self) -> bool {
        let has_items = self.is_whole || broken(Variant::UnfilledServes);
        matches!(&self.role, Role::Leader(leading) if leading.serves() && has_items)
    }

    /// The group's members, by the newest entry about them, committed or not.
    pub fn members(&self) -> &Members {
        &self.log.members().1
    }

    /// Whether this member shall have the log alone, and no items; none if the group does not know it
    /// yet.
    pub fn keeps_log_alone(&self) -> Option<bool> {
        let members = self.members();
        let is_member = members.all().any(|member| member == self.me);
        is_member.then(|| members.keeps_log_alone(self.me))
    }

    /// Whether this voter could lead at once, as far as this leader knows.
    pub fn may_succeed(&self, member: Member) -> bool {
        let Role::Leader(leading) = &self.role else {
            return false;
        };
        let other = leading.find(member);
        other.is_some_and(|other| other.filled >= leading.mark.max(1))
            && self.members().voters.contains(&member)
            && self.members().outgoing.is_empty()
            && leading.successor.is_none()
    }

    /// Nobody needs the log before this index, which is committed, or who does is to get the items
    /// instead: a store that has applied all that [`Deed::Apply`] gave may forget it.
    pub fn trim_before(&self) -> Index {
        self.log.floor()
    }

    /// The vote, as the shell was last asked to write it, or will be at once.
    pub fn vote(&self) -> Vote {
        self.vote
    }

    /// Whether others said that this is no member any more, and it heard of no leader since.
    pub fn is_dismissed(&self) -> bool {
        self.dismissed.is_some()
    }

    /// The last entry of which this member knows that it is committed. Who leaves the group must
    /// remember it beside its vote, or it could vote for somebody who does not know that it left.
    pub fn reached(&self) -> (Index, Term) {
        let known = self.log.committed();
        let known = (known, self.log.term(known).unwrap_or_default());
        known.max(self.dismissed.unwrap_or_default())
    }

    /// The shell has all of the group's items now, or has lost some of them. A member without them
    /// must not serve, and does not get a vote if it has none.
    pub fn set_whole(&mut self, now_ms: u64, is_whole: bool, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        self.is_whole = is_whole;
        if let Role::Follower(following) = &mut self.role {
            following.owe_answer();
        }
        self.settle(deeds);
    }

    /// The node is about to stop: nobody should hand the leadership to it.
    pub fn retire(&mut self) {
        self.retires = true;
    }

    /// Whether the log of this member comes to this committed entry.
    pub fn has(&self, (index, term): (Index, Term)) -> bool {
        index <= self.log.committed() || self.log.term(index) == Some(term)
    }

    /// The shell has the group's items as of this committed entry from another member, with the
    /// members of then. The log goes on from there. Returns the number for [`Raft::on_saved`], and
    /// whether the log has later entries that stay. None if this member is the leader, or has
    /// applied later entries; then nothing changes.
    pub fn skip_to(&mut self, applied: (Index, Term), members: &Members) -> Option<(u64, bool)> {
        if matches!(self.role, Role::Leader(_)) || applied.0 < self.log.applied() {
            return None;
        }
        self.writes.asked += 1;
        let number = self.writes.asked;
        let keeps = self.log.skip_to(applied, members, number);
        Some((number, keeps))
    }

    /// Whether this member waits for nothing, neither a message nor its disk nor a deadline.
    pub fn is_quiet(&self) -> bool {
        self.deadline_ms.is_none() && !self.log.is_writing() && self.writes.held.is_empty()
    }

    /// The sender of a message. A node that lost its disk is another member than before.
    fn recognise(&self, from: Member) -> Member {
        let mut members = self.members().all();
        let namesake = members.find(|member| member.node == from.node);
        match namesake {
            Some(member) if broken(Variant::WipedMemberCounts) => member,
            _ => from,
        }
    }

    /// Does all that follows from what happened. Everything that a member says, writes and counts
    /// follows from its state, here.
    fn settle(&mut self, deeds: &mut Vec<Deed>) {
        loop {
            self.win(deeds);
            self.save(deeds);
            self.count();
            self.apply(deeds);
            if !self.go_on_with_change() {
                break;
            }
        }
        self.replicate(deeds);
        self.acknowledge(deeds);
    }

    /// Asks for one write of all that is new.
    fn save(&mut self, deeds: &mut Vec<Deed>) {
        if !self.is_vote_new && !self.log.is_unwritten() {
            return;
        }
        self.writes.asked += 1;
        let number = self.writes.asked;
        let is_vote_new = std::mem::take(&mut self.is_vote_new);
        if is_vote_new {
            self.writes.vote = number;
        }
        deeds.push(Deed::Save {
            number,
            vote: is_vote_new.then_some(self.vote),
            append: self.log.write(number),
        });
        if broken(Variant::EntryBeforeSync) {
            self.log.on_saved(number);
        }
        if broken(Variant::VoteBeforeSync) {
            self.writes.done = number;
            self.release(deeds);
        }
    }

    /// Gives committed entries to the shell.
    fn apply(&mut self, deeds: &mut Vec<Deed>) {
        let (entries, replaced) = self.log.apply();
        if !entries.is_empty() {
            deeds.push(Deed::Apply { entries });
        }
        self.open(deeds);
        if let Some(replaced) = replaced {
            self.dismiss(&replaced, deeds);
        }
    }

    fn send(&self, to: Member, body: Body, deeds: &mut Vec<Deed>) {
        let term = self.vote.term;
        let message = Message { term, body };
        deeds.push(Deed::Send { to, message });
    }

    /// Sends this as soon as the vote that it relies on is on disk, and all entries before it.
    fn send_saved(&mut self, to: Member, body: Body, deeds: &mut Vec<Deed>) {
        let term = self.vote.term;
        let message = Message { term, body };
        let after = if self.is_vote_new { self.writes.asked + 1 } else { self.writes.vote };
        self.writes.held.push((after, to, message));
        self.release(deeds);
    }

    /// Whether the present vote is on disk.
    fn is_vote_saved(&self) -> bool {
        !self.is_vote_new && self.writes.vote <= self.writes.done
    }

    /// Sends what no longer waits for the disk.
    fn release(&mut self, deeds: &mut Vec<Deed>) {
        let done = self.writes.done;
        let ready = |(after, _, _): &mut (u64, Member, Message)| *after <= done;
        for (_, to, message) in self.writes.held.extract_if(.., ready) {
            deeds.push(Deed::Send { to, message });
        }
    }
}
