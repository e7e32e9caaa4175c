//! Raft consensus for one group, as a state machine that is independent of items.
//!
//! [`Raft`] takes the events of one member and returns [`Action`]s for its runtime, which is
//! [`groups`](super::groups). Chapters 3 and 4 and sections 6.4 (ReadIndex), 9.6 (pre-vote) and
//! 10.2 of Ongaro's thesis are the specification, with two differences:
//!
//! - **Idle groups quiesce.** When all members have all entries and no request is pending, the
//!   leader announces quiescence and all timers stop. The runtime wakes a group with
//!   [`Raft::on_node_down`] when it suspects the leader's node, or with [`Raft::wake`] when a
//!   request has waited too long.
//! - **The state machine holds messages back until their state is durable.** A message that depends
//!   on a vote or an entry is emitted only after [`Raft::on_persisted`]. The leader replicates
//!   entries in parallel with its own disk write.
//!
//! Guarantees: each term has at most one leader. Committed entries are identical on all members,
//! and [`Action::Apply`] delivers them exactly once, in order. A read confirmed by ReadIndex sees
//! every write acknowledged before the read began.
//!
//! | module | contents |
//! | --- | --- |
//! | `log` | the in-memory tail of the log |
//! | `election` | election timeouts, pre-vote, voting, failure detector events |
//! | `follower` | handling of AppendEntries |
//! | `leader` | replication, commitment, ReadIndex, quiescence |
//! | `progress` | per-follower replication state, quorums |
//! | `membership` | membership changes, leadership transfer |
//! | `tests` | model checking, randomized runs, planted bugs |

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

/// The maximum number of bytes that the runtime should read for [`Action::FetchEntries`].
pub const FETCH_BYTES: usize = 512 * 1024;

/// The limit on uncommitted entries, in bytes. Provides backpressure when the leader cannot reach a
/// majority.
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

    /// Returns true for AppendEntries, which only a leader sends, and only to current or newly
    /// added members.
    pub fn is_of_leader(&self) -> bool {
        matches!(self.body, Body::Append { .. })
    }

    /// Returns true for a vote or pre-vote request.
    pub fn asks_for_vote(&self) -> bool {
        matches!(self.body, Body::Ask { .. })
    }

    /// Returns the sender's current term if the message is an AppendEntries response, and `None`
    /// otherwise.
    pub fn followed_term(&self) -> Option<Term> {
        matches!(self.body, Body::Appended { .. }).then_some(self.term)
    }
}

/// An effect that the Raft state machine requests from its runtime. Actions must be executed in
/// order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Deed {
    /// Persist the hard state and entries atomically, then call [`Raft::on_persisted`] with
    /// `write_id`. Ids increase. Several writes may be in flight, and must reach the disk in order.
    Save { number: u64, vote: Option<Vote>, append: Vec<Arc<Entry>> },
    /// Send a message. The network may drop, duplicate or reorder it.
    Send { to: Member, message: Message },
    /// Apply these newly committed entries.
    Apply { entries: Vec<Arc<Entry>> },
    /// This member is the leader and has applied every committed entry, so it may serve requests.
    Lead { term: Term },
    /// This member has stepped down, or its known leader has changed. Its pending proposals may or
    /// may not be committed.
    Follow { leader: Option<Member> },
    /// A ReadIndex round has completed (thesis §6.4): this member was the leader at some point
    /// after [`Raft::request_read_index`] returned `read_round`. All entries committed by then are
    /// at or below `index`, and were already emitted in [`Action::Apply`]. Completes all lower
    /// rounds too. Rounds still pending at [`Action::BecameFollower`] never complete.
    Confirmed { round: u64, index: Index },
    /// A follower needs entries that are no longer in memory. Read up to [`MAX_FETCH_BYTES`] from
    /// this index, and call [`Raft::on_entries`].
    Fetch { from: Index },
    /// This follower needs compacted entries. Its runtime must fetch a snapshot and call
    /// [`Raft::install_snapshot`]. Repeated while the follower remains behind.
    Behind { member: Member },
}

/// A Raft message between two members of a group.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The sender's term. Pre-vote messages carry the term that the election would have.
    term: Term,
    body: Body,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
enum Body {
    /// Sent by the leader to replicate entries, or without entries as a heartbeat (thesis §3.5).
    Append {
        /// The index and term of the entry that precedes `entries`.
        before: (Index, Term),
        entries: Vec<Arc<Entry>>,
        committed: Index,
        /// The receiver may compact its log before this index.
        common: Index,
        /// The leader's latest ReadIndex round.
        round: u64,
        /// No entries are in flight, so a follower that has caught up may quiesce.
        rest: bool,
    },
    /// Sent by a follower in response to `AppendEntries`.
    Appended {
        /// The follower has persisted the leader's log up to this index.
        matched: Index,
        /// The index of `prev_log`, if the follower rejected the request because it lacks that
        /// entry.
        refused: Option<Index>,
        round: u64,
        /// True if the follower has all items and could lead. Without them a voter keeps its vote,
        /// but a learner is not promoted.
        whole: bool,
        /// The follower may have compacted the entries before this index.
        floor: Index,
    },
    /// Sent by a candidate or pre-candidate to all other voters (thesis §3.4).
    Ask {
        last: (Index, Term),
        /// True for a pre-vote, which changes no term or vote (thesis §9.6).
        trial: bool,
        /// True if the election is a leadership transfer, so voters take part even though they have
        /// a live leader (thesis §4.2.3).
        urged: bool,
    },
    /// Sent by a voter in response to `RequestVote`.
    Answer { trial: bool, granted: bool },
    /// Sent by the leader to transfer leadership: the receiver starts an election immediately
    /// (thesis §3.10).
    Stand,
    /// Sent by any member to request a heartbeat from the leader, or to inform the receiver of a
    /// newer term.
    Knock,
    /// Sent to a former member: it is removed as of the committed entry `as_of`, and must stop
    /// campaigning.
    Dismissed { member: Member, by: (Index, Term) },
}

/// A member's Raft role.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Role {
    /// Follows a leader, or waits for one to be elected.
    Follower(Following),
    /// Collects pre-votes before incrementing its term (thesis §9.6).
    Trial {
        granted: Vec<Member>,
    },
    /// Collects votes for its current term.
    Candidate {
        granted: Vec<Member>,
    },
    Leader(Box<Leading>),
}

/// Tracks in-flight disk writes, and the messages that must wait until the hard state is durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Writes {
    /// The id of the last disk write requested from the runtime.
    asked: u64,
    /// The id of the last completed disk write.
    done: u64,
    /// The id of the last disk write that included the hard state.
    vote: u64,
    held: Vec<(u64, Member, Message)>,
}

/// The Raft state machine of one member of one group.
///
/// Methods take the monotonic time in milliseconds, and append the effects that the runtime must
/// execute to `actions`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    me: Member,
    vote: Vote,
    /// True if the term or vote has changed since the last persist request.
    is_vote_new: bool,
    log: Log,
    role: Role,
    writes: Writes,
    /// The nodes that the failure detector suspects.
    down: Vec<NodeId>,
    now_ms: u64,
    /// When the election timeout expires or, on a leader, the next heartbeat is due.
    deadline_ms: Option<u64>,
    /// The state of the random number generator for election timeouts.
    dice: u64,
    /// The number of elections started since the last contact with a leader.
    tries: u32,
    /// True if a request is waiting for a leader, so this member campaigns even if a majority seems
    /// down.
    is_wanted: bool,
    /// The committed entry as of which this member was reported to be removed from the group.
    dismissed: Option<(Index, Term)>,
    /// True if the local replica has all items of the group.
    is_whole: bool,
    /// True if the node is shutting down.
    retires: bool,
}

impl Raft {
    /// Restores a member from its stored state. `rng` is a random seed.
    ///
    /// A node learns that it has joined a group when it receives a message for that group. It then
    /// creates a member with empty [`membership`](StoredGroup::members), log and hard state.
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

    /// Returns when [`Raft::tick`] is next due, or `None` if no timer is running. Any other call
    /// may change the deadline.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    /// Advances the clock, and fires the heartbeat or election timer if it is due.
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

    /// Handles a Raft message. `from` is the node and store id that the sender reports. Messages
    /// meant for an earlier store id of this node may be dropped or passed in, because responses
    /// are attributed to the current member only.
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
                // Inform the stale sender of the current term.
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

    /// Handles the completion of the [`Action::Persist`] with this id and of all earlier ones.
    pub fn on_saved(&mut self, now_ms: u64, number: u64, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        self.writes.done = self.writes.done.max(number);
        self.log.on_saved(number);
        self.release(deeds);
        self.settle(deeds);
    }

    /// Handles the result of [`Action::FetchEntries`]. `entries` is empty if index `from` has been
    /// compacted. If the read failed, skip this call; the leader retries.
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

    /// Returns the index that the next proposal will get. Callers need it in advance, because the
    /// entry contains the item version derived from it.
    pub fn next_index(&self) -> Index {
        self.log.last().0 + 1
    }

    /// Returns the index and term of the last log entry.
    pub fn last(&self) -> (Index, Term) {
        self.log.last()
    }

    /// Appends a command to the log and returns its index. Returns `None` if this member [cannot
    /// serve](Raft::can_serve) or has too many uncommitted bytes.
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

    /// Requests a ReadIndex round to confirm leadership before a read or rejection (thesis §6.4).
    /// [`Action::ReadReady`] follows, possibly immediately, with the returned round or a higher
    /// one. Returns `None` if this member cannot serve.
    pub fn confirm(&mut self, now_ms: u64, deeds: &mut Vec<Deed>) -> Option<u64> {
        self.now_ms = now_ms;
        if !self.serves() {
            return None;
        }
        let round = self.ask_for_round()?;
        self.settle(deeds);
        Some(round)
    }

    /// Returns the current leader, or `None` if this member knows of none.
    pub fn leader(&self) -> Option<Member> {
        match &self.role {
            Role::Follower(following) => following.leader,
            Role::Trial { .. } | Role::Candidate { .. } => None,
            Role::Leader(_) => Some(self.me),
        }
    }

    /// Returns true if this member is a leader with full state that accepts proposals and reads:
    /// from [`Action::BecameLeader`] until [`Action::BecameFollower`] or
    /// [`Raft::transfer_leadership`].
    pub fn serves(&self) -> bool {
        let has_items = self.is_whole || broken(Variant::UnfilledServes);
        matches!(&self.role, Role::Leader(leading) if leading.serves() && has_items)
    }

    /// Returns the latest membership in the log, committed or not.
    pub fn members(&self) -> &Members {
        &self.log.members().1
    }

    /// Returns whether this member is a witness (log-only voter), or `None` if it is not in the
    /// membership yet.
    pub fn keeps_log_alone(&self) -> Option<bool> {
        let members = self.members();
        let is_member = members.all().any(|member| member == self.me);
        is_member.then(|| members.keeps_log_alone(self.me))
    }

    /// Returns true if this member is the leader and `member` is a caught-up voter that could take
    /// over immediately.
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

    /// Returns the committed index before which the store may compact the log, once it has applied
    /// all entries from [`Action::Apply`]. A follower that needs earlier entries gets a snapshot.
    pub fn trim_before(&self) -> Index {
        self.log.floor()
    }

    /// Returns the current term and vote, which may not be durable yet.
    pub fn vote(&self) -> Vote {
        self.vote
    }

    /// Returns true if this member was notified of its removal and has had no contact with a leader
    /// since.
    pub fn is_dismissed(&self) -> bool {
        self.dismissed.is_some()
    }

    /// Returns the last entry known to be committed. A member that leaves the group must persist it
    /// with its hard state, or it could later vote for a candidate that does not know of the
    /// removal.
    pub fn reached(&self) -> (Index, Term) {
        let known = self.log.committed();
        let known = (known, self.log.term(known).unwrap_or_default());
        known.max(self.dismissed.unwrap_or_default())
    }

    /// Sets whether the local replica has all items of the group. Without them, a member must not
    /// serve and is not promoted to voter.
    pub fn set_whole(&mut self, now_ms: u64, is_whole: bool, deeds: &mut Vec<Deed>) {
        self.now_ms = now_ms;
        self.is_whole = is_whole;
        if let Role::Follower(following) = &mut self.role {
            following.owe_answer();
        }
        self.settle(deeds);
    }

    /// Marks the node as shutting down, so that it is not chosen for a leadership transfer.
    pub fn retire(&mut self) {
        self.retires = true;
    }

    /// Returns true if the log contains this committed entry, or has committed past it.
    pub fn has(&self, (index, term): (Index, Term)) -> bool {
        index <= self.log.committed() || self.log.term(index) == Some(term)
    }

    /// Moves the log to a snapshot taken at the committed entry `applied`, with the membership at
    /// that entry (thesis §5.1). Returns the write id for [`Raft::on_persisted`], and whether later
    /// entries are retained. Returns `None` and changes nothing if this member is the leader or has
    /// applied later entries.
    pub fn skip_to(&mut self, applied: (Index, Term), members: &Members) -> Option<(u64, bool)> {
        if matches!(self.role, Role::Leader(_)) || applied.0 < self.log.applied() {
            return None;
        }
        self.writes.asked += 1;
        let number = self.writes.asked;
        let keeps = self.log.skip_to(applied, members, number);
        Some((number, keeps))
    }

    /// Returns true if this member has no running timer, in-flight disk write or held message.
    pub fn is_quiet(&self) -> bool {
        self.deadline_ms.is_none() && !self.log.is_writing() && self.writes.held.is_empty()
    }

    /// Returns the member to which a message is attributed. A node that lost its disk is a
    /// different member than before.
    fn recognise(&self, from: Member) -> Member {
        let mut members = self.members().all();
        let namesake = members.find(|member| member.node == from.node);
        match namesake {
            Some(member) if broken(Variant::WipedMemberCounts) => member,
            _ => from,
        }
    }

    /// Advances the state machine after any event: counts votes, persists, commits, applies and
    /// sends messages, based only on the current state.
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

    /// Requests one disk write for the changed hard state and all new entries.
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

    /// Emits newly committed entries to the runtime.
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

    /// Sends a message once the current hard state and all earlier writes are durable.
    fn send_saved(&mut self, to: Member, body: Body, deeds: &mut Vec<Deed>) {
        let term = self.vote.term;
        let message = Message { term, body };
        let after = if self.is_vote_new { self.writes.asked + 1 } else { self.writes.vote };
        self.writes.held.push((after, to, message));
        self.release(deeds);
    }

    fn is_vote_saved(&self) -> bool {
        !self.is_vote_new && self.writes.vote <= self.writes.done
    }

    /// Sends the held messages whose disk writes have completed.
    fn release(&mut self, deeds: &mut Vec<Deed>) {
        let done = self.writes.done;
        let ready = |(after, _, _): &mut (u64, Member, Message)| *after <= done;
        for (_, to, message) in self.writes.held.extract_if(.., ready) {
            deeds.push(Deed::Send { to, message });
        }
    }
}
