//! What a leader knows of each other member, and what majorities are.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::entry::{Entry, Index, Member, Members, Term};
use super::super::sabotage::{Variant, broken};
use super::election::ELECTION_MS;
use super::log;

/// How many bytes of entries may be on their way to a member: enough for a fast disk, and little
/// beside what the network holds anyway.
const FLYING_BYTES: usize = 1024 * 1024;

/// How many messages with entries may be on their way to a member. Further entries travel together.
const FLYING_MESSAGES: usize = 32;

/// What a leader knows of another member.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Progress {
    pub member: Member,
    /// The member has the leader's log up to this entry on disk.
    pub matched: Index,
    /// The entry to send next.
    pub next: Index,
    /// Index and term of the last entry that was sent.
    sent: (Index, Term),
    /// Whether it is unknown where the member's log differs. Then one message goes at a time.
    probing: bool,
    /// The entry before those of the last message.
    asked: Index,
    /// The last entries of messages on their way, and their bytes.
    flying: VecDeque<(Index, usize)>,
    flying_bytes: usize,
    /// The member had all of the group's items when it had the log up to this entry. Messages may
    /// overtake each other, so that alone says whether it has them now.
    pub filled: Index,
    /// The member may have let go of its log before this entry.
    pub floor: Index,
    /// When the member was last heard of.
    pub heard_ms: u64,
    /// The last round of confirmations that the member was told of, and the last that it answered.
    pub told: u64,
    pub answered: u64,
    /// Whether something was sent since the last beat.
    pub spoken: bool,
    /// The entry that the log does not have for it any more, and when the shell was told.
    pub lost: Option<(Index, u64)>,
    /// Since when all its answers deny entries that it had acknowledged.
    pub denies_ms: Option<u64>,
}

impl Progress {
    /// A member of which nothing is known. `last` is the leader's last entry.
    pub fn new(member: Member, last: Index, now_ms: u64) -> Self {
        Progress {
            member,
            matched: 0,
            next: last + 1,
            sent: (0, 0),
            probing: true,
            asked: 0,
            flying: VecDeque::new(),
            flying_bytes: 0,
            filled: 0,
            floor: 0,
            heard_ms: now_ms,
            told: 0,
            answered: 0,
            spoken: false,
            lost: None,
            denies_ms: None,
        }
    }

    /// Whether the member may be sent entries now.
    pub fn has_room(&self) -> bool {
        if self.probing {
            return self.flying.is_empty();
        }
        self.flying.len() < FLYING_MESSAGES && self.flying_bytes < FLYING_BYTES
    }

    /// Index and term of the entry before the next one; none if they are only on disk.
    pub fn before(&self, log: &log::Log) -> Option<(Index, Term)> {
        let before = self.next - 1;
        if before == 0 || self.sent.0 == before {
            return Some((before, if before == 0 { 0 } else { self.sent.1 }));
        }
        log.term(before).map(|term| (before, term))
    }

    /// This is the entry before the next one.
    pub fn is_after(&mut self, before: (Index, Term)) {
        self.sent = before;
    }

    /// These entries are on their way, the first of which is the next one.
    pub fn on_sent(&mut self, entries: &[Arc<Entry>]) {
        let Some(last) = entries.last() else { return };
        self.asked = self.next - 1;
        let bytes = entries.iter().map(|entry| log::bytes(entry)).sum();
        self.flying.push_back((last.index, bytes));
        self.flying_bytes += bytes;
        self.sent = (last.index, last.term);
        self.next = last.index + 1;
    }

    /// The member has the log up to this entry.
    pub fn on_matched(&mut self, matched: Index) {
        self.matched = self.matched.max(matched);
        self.next = self.next.max(self.matched + 1);
        while let Some((_, bytes)) = self.flying.pop_front_if(|(last, _)| *last <= matched) {
            self.flying_bytes -= bytes;
            self.probing = false;
        }
    }

    /// Takes an answer, and says whether the member has forgotten entries: its disk lied, or was put
    /// back. A refusal may only be late, or come after a restart, so they have to last.
    pub fn has_forgotten(&mut self, matched: Index, refuses: bool, now_ms: u64) -> bool {
        let denies = refuses && matched < self.matched;
        self.denies_ms = denies.then(|| self.denies_ms.unwrap_or(now_ms));
        let has_lasted = |since_ms| now_ms >= since_ms + ELECTION_MS;
        self.denies_ms.is_some_and(has_lasted) && !broken(Variant::ForgetterIgnored)
    }

    /// A learner lacks entries. It may have left the group, let go of its log and come back.
    pub fn may_lack(&mut self, matched: Index) {
        self.matched = self.matched.min(matched);
        self.filled = self.filled.min(matched);
    }

    /// The member does not have the entry `refused`, but has the log up to `matched`. `floor` is the
    /// first entry that the leader's log still has.
    pub fn on_refused(&mut self, refused: Index, matched: Index, floor: Index) {
        let is_awaited = refused == self.asked || refused == self.next - 1;
        if refused <= self.matched || self.probing && !is_awaited {
            // It answers an earlier question.
            return;
        }
        // A member that started again does not know how much of its log is committed. Who was a
        // member when the log was trimmed has the floor.
        let skips = matched < floor && floor < refused;
        let has = if skips { floor } else { matched };
        self.next = has.max(self.matched) + 1;
        self.sent = (0, 0);
        self.probing = true;
        self.flying.clear();
        self.flying_bytes = 0;
    }
}

/// The highest value that a majority has reached; during a change, a majority of the old voters and
/// one of the new ones.
pub fn reached(members: &Members, value: impl Fn(Member) -> u64) -> u64 {
    let value = |member| match broken(Variant::VoteCountsTwice) && members.logs.contains(&member) {
        true => {
            (members.learners.iter().map(|absent| value(*absent))).fold(value(member), u64::max)
        }
        false => value(member),
    };
    let new = reached_by(&members.voters, &value);
    if members.outgoing.is_empty() || broken(Variant::NewVotersAlone) {
        return new;
    }
    new.min(reached_by(&members.outgoing, &value))
}

fn reached_by(voters: &[Member], value: &impl Fn(Member) -> u64) -> u64 {
    let has_majority = |least: &u64| {
        let count = voters.iter().filter(|voter| value(**voter) >= *least);
        count.count() > voters.len() / 2
    };
    let values = voters.iter().map(|voter| value(*voter));
    values.filter(has_majority).max().unwrap_or(0)
}
