//! The leader's replication state for each follower, and quorum computation.

use std::collections::VecDeque;
use std::sync::Arc;

use super::election::ELECTION_TIMEOUT_MS;
use super::log;
use crate::entry::{Entry, Index, Member, Membership, Term};
use crate::planted_bugs::{PlantedBug, is_planted};

/// The limit on unacknowledged entry bytes per follower. Enough to saturate a fast disk, and small
/// compared with the network's buffers.
const MAX_IN_FLIGHT_BYTES: usize = 1024 * 1024;

/// The limit on unacknowledged AppendEntries messages per follower. Further entries are batched.
const MAX_IN_FLIGHT_MESSAGES: usize = 32;

/// The minimum interval between two snapshot requests for the same follower.
const SNAPSHOT_RETRY_MS: u64 = 5000;

/// The leader's replication state for one follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct FollowerProgress {
    pub member: Member,
    /// The follower has persisted the leader's log up to this index.
    pub match_index: Index,
    /// The index of the next entry to send.
    pub next_index: Index,
    /// Index and term of the last entry that was sent.
    last_sent_entry: (Index, Term),
    /// True while the leader searches for the point where the logs diverge, sending one message at
    /// a time.
    is_probing: bool,
    /// The `prev_log` index of the last message that carried entries.
    last_sent_prev_log_index: Index,
    /// The entry that the follower last rejected. Its log may match at any earlier index.
    rejected_index: Index,
    /// The last index and byte size of each unacknowledged message.
    in_flight_appends: VecDeque<(Index, usize)>,
    in_flight_bytes: usize,
    /// The highest match index at which the follower reported a complete replica (all items of the
    /// group). Stored as an index instead of a flag, to tolerate reordered responses.
    pub full_state_index: Index,
    /// The follower may have compacted the entries before this index.
    pub compaction_index: Index,
    /// When the follower last responded.
    pub last_contact_ms: u64,
    /// The latest ReadIndex round sent to the follower.
    pub sent_read_round: u64,
    pub acknowledged_read_round: u64,
    /// True if a message was sent to the follower since the last heartbeat.
    pub sent_since_heartbeat: bool,
    /// Set when the follower needs a snapshot: the follower's next log index, and the time at which
    /// the leader requested the snapshot.
    pub snapshot_request: Option<(Index, u64)>,
    /// When the follower started reporting a shorter log than it had acknowledged. `None` if the
    /// latest response showed no such loss.
    pub regressed_since_ms: Option<u64>,
}

impl FollowerProgress {
    /// Creates the replication state of a follower whose log position is not known yet.
    pub fn new(member: Member, leader_last_index: Index, now_ms: u64) -> Self {
        FollowerProgress {
            member,
            match_index: 0,
            next_index: leader_last_index + 1,
            last_sent_entry: (0, 0),
            is_probing: true,
            last_sent_prev_log_index: 0,
            rejected_index: 0,
            in_flight_appends: VecDeque::new(),
            in_flight_bytes: 0,
            full_state_index: 0,
            compaction_index: 0,
            last_contact_ms: now_ms,
            sent_read_round: 0,
            acknowledged_read_round: 0,
            sent_since_heartbeat: false,
            snapshot_request: None,
            regressed_since_ms: None,
        }
    }

    /// Returns true if flow control allows sending more entries.
    pub fn can_send(&self) -> bool {
        if self.is_probing {
            return self.in_flight_appends.is_empty();
        }
        self.in_flight_appends.len() < MAX_IN_FLIGHT_MESSAGES
            && self.in_flight_bytes < MAX_IN_FLIGHT_BYTES
    }

    /// Returns true if the follower has made no progress since the leader requested a snapshot.
    pub fn needs_snapshot(&self) -> bool {
        self.snapshot_request.is_some_and(|(next_index, _)| next_index == self.next_index)
    }

    /// Returns true unless the leader has requested a snapshot for the follower recently.
    pub fn may_request_snapshot(&self, now_ms: u64) -> bool {
        self.snapshot_request.is_none_or(|(_, since_ms)| now_ms >= since_ms + SNAPSHOT_RETRY_MS)
    }

    /// Returns true if the follower has reported all items, and the log can bring them up to date.
    pub fn is_complete(&self) -> bool {
        self.full_state_index > 0 && !self.needs_snapshot()
    }

    /// Counts the unacknowledged messages as one, so that only their size limits further appends.
    /// Always admits one more message if none of their entries is committed: the quorum may need
    /// this follower, and the leader holds those entries in memory anyway.
    pub fn reopen_window(&mut self, commit_index: Index) {
        if let Some(&(last_index, _)) = self.in_flight_appends.back() {
            if self.match_index >= commit_index {
                self.in_flight_bytes = self.in_flight_bytes.min(MAX_IN_FLIGHT_BYTES - 1);
            }
            self.in_flight_appends = [(last_index, self.in_flight_bytes)].into();
            self.is_probing = false;
        }
    }

    /// Returns the index and term of the entry before `next_index`, or `None` if that entry is not
    /// in memory.
    pub fn prev_log(&self, log: &log::RaftLog) -> Option<(Index, Term)> {
        let prev_index = self.next_index - 1;
        if prev_index == 0 || self.last_sent_entry.0 == prev_index {
            return Some((prev_index, if prev_index == 0 { 0 } else { self.last_sent_entry.1 }));
        }
        log.term(prev_index).map(|term| (prev_index, term))
    }

    /// Records the index and term of the entry before `next_index`.
    pub fn set_prev_log(&mut self, prev_log: (Index, Term)) {
        self.last_sent_entry = prev_log;
    }

    /// Marks entries that start at `next_index` as in flight.
    pub fn on_sent(&mut self, entries: &[Arc<Entry>]) {
        let Some(last_entry) = entries.last() else { return };
        self.last_sent_prev_log_index = self.next_index - 1;
        let bytes = entries.iter().map(|entry| log::entry_size_bytes(entry)).sum();
        self.in_flight_appends.push_back((last_entry.index, bytes));
        self.in_flight_bytes += bytes;
        self.last_sent_entry = (last_entry.index, last_entry.term);
        self.next_index = last_entry.index + 1;
    }

    /// Records that the follower has acknowledged the log up to `match_index`.
    pub fn on_matched(&mut self, match_index: Index) {
        self.match_index = self.match_index.max(match_index);
        self.next_index = self.next_index.max(self.match_index + 1);
        while let Some((_, bytes)) =
            self.in_flight_appends.pop_front_if(|(last_index, _)| *last_index <= match_index)
        {
            self.in_flight_bytes -= bytes;
            self.is_probing = false;
        }
    }

    /// Records an AppendEntries response, and returns true if the follower has lost entries that it
    /// had acknowledged, for example after a disk restore. The follower must keep rejecting for an
    /// election timeout, because a single rejection may be a delayed message or follow a restart.
    pub fn detect_lost_entries(
        &mut self,
        match_index: Index,
        is_rejection: bool,
        now_ms: u64,
    ) -> bool {
        let has_regressed = is_rejection && match_index < self.match_index;
        self.regressed_since_ms = has_regressed.then(|| self.regressed_since_ms.unwrap_or(now_ms));
        let election_timeout_elapsed_since = |since_ms| now_ms >= since_ms + ELECTION_TIMEOUT_MS;
        self.regressed_since_ms.is_some_and(election_timeout_elapsed_since)
            && !is_planted(PlantedBug::FollowerLogLossIgnored)
    }

    /// Lowers the match index of a learner, which may have left the group, discarded its log and
    /// rejoined.
    pub fn lower_match_index(&mut self, match_index: Index) {
        self.match_index = self.match_index.min(match_index);
        self.full_state_index = self.full_state_index.min(match_index);
    }

    /// Rewinds `next_index` after the follower rejected the entry at `rejected_index`.
    /// `compaction_index` is the first entry that the leader still has.
    pub fn on_rejected(
        &mut self,
        rejected_index: Index,
        match_index: Index,
        compaction_index: Index,
    ) {
        let responds_to_latest_append = rejected_index == self.last_sent_prev_log_index
            || rejected_index == self.next_index - 1;
        if rejected_index <= self.match_index || self.is_probing && !responds_to_latest_append {
            // Ignore a stale rejection, which responds to an earlier message.
            return;
        }
        // Probe at the leader's compaction index before falling back to a snapshot. A restarted
        // follower may under-report its match index and still have that entry.
        let should_probe_compaction_index =
            match_index < compaction_index && compaction_index < rejected_index;
        let probe_index =
            if should_probe_compaction_index { compaction_index } else { match_index };
        self.rejected_index = rejected_index;
        self.start_probe(probe_index.max(self.match_index));
    }

    /// Probes at `compaction_index` after compaction has removed the next entry to send. Returns
    /// false if the follower needs a snapshot, because it has rejected no entry after that index.
    pub fn probe_after_compaction(&mut self, compaction_index: Index) -> bool {
        let may_match = (self.next_index..self.rejected_index).contains(&compaction_index);
        if may_match {
            self.start_probe(compaction_index);
        }
        may_match
    }

    /// Forgets the messages in flight, and continues after the entry at `index`.
    fn start_probe(&mut self, index: Index) {
        self.next_index = index + 1;
        self.last_sent_entry = (0, 0);
        self.is_probing = true;
        self.in_flight_appends.clear();
        self.in_flight_bytes = 0;
    }
}

/// Returns the highest value that a quorum has reached. Joint consensus requires majorities of both
/// the old and the new voters (thesis §4.3).
pub fn quorum_value(members: &Membership, value_of: impl Fn(Member) -> u64) -> u64 {
    let value_of = |member| {
        if is_planted(PlantedBug::VoteCountsTwice) && members.witnesses.contains(&member) {
            (members.learners.iter().map(|learner| value_of(*learner)))
                .fold(value_of(member), u64::max)
        } else {
            value_of(member)
        }
    };
    let new_voters_value = majority_value(&members.voters, &value_of);
    if members.outgoing_voters.is_empty() || is_planted(PlantedBug::JointQuorumIgnoresOldVoters) {
        return new_voters_value;
    }
    new_voters_value.min(majority_value(&members.outgoing_voters, &value_of))
}

fn majority_value(voters: &[Member], value_of: &impl Fn(Member) -> u64) -> u64 {
    let has_majority = |threshold: &u64| {
        let voters_at_threshold = voters.iter().filter(|voter| value_of(**voter) >= *threshold);
        voters_at_threshold.count() > voters.len() / 2
    };
    let values = voters.iter().map(|voter| value_of(*voter));
    values.filter(has_majority).max().unwrap_or(0)
}
