//! The leader's replication state for each follower, and quorum computation.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::entry::{Entry, Index, Member, Members, Term};
use super::super::sabotage::{Variant, broken};
use super::election::ELECTION_MS;
use super::log;

/// The limit on unacknowledged entry bytes per follower. Enough to saturate a fast disk, and small
/// compared with the network's buffers.
const FLYING_BYTES: usize = 1024 * 1024;

/// The limit on unacknowledged AppendEntries messages per follower. Further entries are batched.
const FLYING_MESSAGES: usize = 32;

/// The leader's replication state for one follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Progress {
    pub member: Member,
    /// The follower has persisted the leader's log up to this index.
    pub matched: Index,
    /// The index of the next entry to send.
    pub next: Index,
    /// Index and term of the last entry that was sent.
    sent: (Index, Term),
    /// True while the leader searches for the point where the logs diverge, sending one message at
    /// a time.
    probing: bool,
    /// The `prev_log` index of the last message that carried entries.
    asked: Index,
    /// The last index and byte size of each unacknowledged message.
    flying: VecDeque<(Index, usize)>,
    flying_bytes: usize,
    /// The highest match index at which the follower reported having full state. An index rather
    /// than a flag, because responses can be reordered.
    pub filled: Index,
    /// The follower may have compacted the entries before this index.
    pub floor: Index,
    /// When the follower last responded.
    pub heard_ms: u64,
    /// The latest ReadIndex round sent to the follower.
    pub told: u64,
    pub answered: u64,
    /// True if a message was sent to the follower since the last heartbeat.
    pub spoken: bool,
    /// The compacted index that the follower needs, and when the leader requested a snapshot for
    /// it.
    pub lost: Option<(Index, u64)>,
    /// Since when every response of the follower has rejected entries that it acknowledged earlier.
    pub denies_ms: Option<u64>,
}

impl Progress {
    /// Creates the progress of a follower whose log is unknown. `last` is the leader's last index.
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

    /// Returns true if flow control allows sending more entries.
    pub fn has_room(&self) -> bool {
        if self.probing {
            return self.flying.is_empty();
        }
        self.flying.len() < FLYING_MESSAGES && self.flying_bytes < FLYING_BYTES
    }

    /// Returns the index and term of the entry before `next_index`, or `None` if that entry is not
    /// in memory.
    pub fn before(&self, log: &log::Log) -> Option<(Index, Term)> {
        let before = self.next - 1;
        if before == 0 || self.sent.0 == before {
            return Some((before, if before == 0 { 0 } else { self.sent.1 }));
        }
        log.term(before).map(|term| (before, term))
    }

    /// Records the index and term of the entry before `next_index`.
    pub fn is_after(&mut self, before: (Index, Term)) {
        self.sent = before;
    }

    /// Marks entries that start at `next_index` as in flight.
    pub fn on_sent(&mut self, entries: &[Arc<Entry>]) {
        let Some(last) = entries.last() else { return };
        self.asked = self.next - 1;
        let bytes = entries.iter().map(|entry| log::bytes(entry)).sum();
        self.flying.push_back((last.index, bytes));
        self.flying_bytes += bytes;
        self.sent = (last.index, last.term);
        self.next = last.index + 1;
    }

    /// Records that the follower has acknowledged the log up to `match_index`.
    pub fn on_matched(&mut self, matched: Index) {
        self.matched = self.matched.max(matched);
        self.next = self.next.max(self.matched + 1);
        while let Some((_, bytes)) = self.flying.pop_front_if(|(last, _)| *last <= matched) {
            self.flying_bytes -= bytes;
            self.probing = false;
        }
    }

    /// Records a response, and returns true if the follower has lost acknowledged entries, through
    /// a lost fsync or a restored disk. Rejections must persist for an election timeout, because a
    /// single one may be delayed or follow a restart.
    pub fn has_forgotten(&mut self, matched: Index, refuses: bool, now_ms: u64) -> bool {
        let denies = refuses && matched < self.matched;
        self.denies_ms = denies.then(|| self.denies_ms.unwrap_or(now_ms));
        let has_lasted = |since_ms| now_ms >= since_ms + ELECTION_MS;
        self.denies_ms.is_some_and(has_lasted) && !broken(Variant::ForgetterIgnored)
    }

    /// Lowers the match index of a learner, which may have left the group, discarded its log and
    /// rejoined.
    pub fn may_lack(&mut self, matched: Index) {
        self.matched = self.matched.min(matched);
        self.filled = self.filled.min(matched);
    }

    /// Rewinds `next_index` after the follower rejected the entry at `rejected_index`.
    /// `compaction_index` is the first entry that the leader still has.
    pub fn on_refused(&mut self, refused: Index, matched: Index, floor: Index) {
        let is_awaited = refused == self.asked || refused == self.next - 1;
        if refused <= self.matched || self.probing && !is_awaited {
            // The rejection is a stale response to an earlier message.
            return;
        }
        // A restarted follower does not know its commit index and may report too little. If it was
        // a member when the log was compacted, it has the entry at the compaction index, so probe
        // there first.
        let skips = matched < floor && floor < refused;
        let has = if skips { floor } else { matched };
        self.next = has.max(self.matched) + 1;
        self.sent = (0, 0);
        self.probing = true;
        self.flying.clear();
        self.flying_bytes = 0;
    }
}

/// Returns the highest value that a quorum has reached. Joint consensus requires majorities of both
/// the old and the new voters (thesis §4.3).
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
