//! The Raft follower: handles AppendEntries and acknowledges persisted entries.

use std::sync::Arc;

use super::{Action, MessageBody, Raft, Role};
use crate::entry::{Entry, Index, Member, Term};

/// The volatile state of a Raft follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct FollowerState {
    pub leader: Option<Member>,
    /// When the last message from the leader arrived.
    pub last_contact_ms: u64,
    /// True if the leader has announced quiescence, so that missing heartbeats are expected.
    pub is_quiescent: bool,
    /// Until this time, another member's election is in progress, and [`Raft::campaign`] is deferred.
    pub campaign_after_ms: u64,
    /// The local log is known to match the leader's up to this index, or up to the commit index if
    /// that is higher.
    matching_index: Index,
    /// The last persisted index reported to the leader.
    acknowledged_index: Index,
    /// The latest ReadIndex round received from the leader.
    read_round: u64,
    /// True if the leader is waiting for an AppendEntries response.
    response_due: bool,
    rejected_index: Option<Index>,
}

impl FollowerState {
    /// Schedules an AppendEntries response, so that the leader learns this follower's current
    /// state.
    pub fn schedule_response(&mut self) {
        self.response_due = true;
    }
}

impl Raft {
    /// Handles entries or a heartbeat from the leader of the current term (thesis §3.5).
    pub(super) fn on_append_entries(
        &mut self,
        from: Member,
        body: MessageBody,
        actions: &mut Vec<Action>,
    ) {
        let MessageBody::AppendEntries {
            prev_log,
            entries,
            commit_index,
            compaction_index,
            read_round,
            quiesce,
        } = body
        else {
            return;
        };
        assert!(!matches!(self.role, Role::Leader(_)), "a leader never accepts entries");
        if self.leader() != Some(from) {
            let leader = Some(from);
            let follower = FollowerState { leader, ..FollowerState::default() };
            self.become_role(Role::Follower(follower), actions);
        }
        self.needs_leader = false;
        self.election_attempts = 0;
        self.removed_as_of = None;
        let has_entries = !entries.is_empty();
        let matching_index = self.append_from_leader(prev_log, entries);
        if let Some(matching_index) = matching_index {
            self.log.commit(commit_index.min(matching_index));
            self.log.compact_to(compaction_index);
        }
        let is_caught_up = matching_index == Some(self.log.last_index_and_term().0)
            && self.log.commit_index() == commit_index;
        let is_persisted = matching_index
            .is_some_and(|matching_index| matching_index <= self.log.persisted_index());
        let now_ms = self.now_ms;
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        follower.last_contact_ms = now_ms;
        follower.is_quiescent = quiesce && is_caught_up;
        follower.matching_index = follower.matching_index.max(matching_index.unwrap_or(0));
        follower.rejected_index = matching_index.is_none().then_some(prev_log.0);
        // Respond now if the entries are already persisted; new entries are acknowledged after
        // their disk write. A heartbeat needs a response unless it announces quiescence.
        let expects_response = if has_entries { is_persisted } else { !quiesce };
        follower.response_due |=
            matching_index.is_none() || read_round > follower.read_round || expects_response;
        follower.read_round = follower.read_round.max(read_round);
        if follower.is_quiescent {
            self.deadline_ms = None;
        } else {
            self.reset_election_timer();
        }
    }

    /// Appends the leader's entries, truncating any conflicting suffix. Returns the last matching
    /// index, or `None` if the consistency check on `prev_log` fails (thesis §3.5).
    fn append_from_leader(
        &mut self,
        prev_log: (Index, Term),
        entries: Vec<Arc<Entry>>,
    ) -> Option<Index> {
        let commit_index = self.log.commit_index();
        // Run the consistency check only for an uncommitted `prev_log`: committed entries are
        // identical on all members.
        if prev_log.0 > commit_index && self.log.term(prev_log.0) != Some(prev_log.1) {
            return None;
        }
        let matching_index = entries.last().map_or(prev_log.0, |entry| entry.index);
        for entry in entries {
            if entry.index <= commit_index {
                continue;
            }
            match self.log.term(entry.index) {
                Some(term) if term == entry.term => continue,
                Some(_) => self.log.truncate(entry.index),
                None => {}
            }
            self.log.push(entry);
        }
        Some(matching_index)
    }

    /// Sends an AppendEntries response if one is due or more entries have become durable.
    pub(super) fn send_append_response(&mut self, actions: &mut Vec<Action>) {
        let is_hard_state_persisted = self.is_hard_state_persisted();
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        let Some(leader) = follower.leader.filter(|_| is_hard_state_persisted) else {
            return;
        };
        let matching_index = follower.matching_index.max(self.log.commit_index());
        let match_index = matching_index.min(self.log.persisted_index());
        if !follower.response_due && match_index <= follower.acknowledged_index {
            return;
        }
        follower.response_due = false;
        follower.acknowledged_index = match_index;
        let response = MessageBody::AppendResponse {
            match_index,
            rejected_index: follower.rejected_index.take(),
            read_round: follower.read_round,
            has_full_state: self.has_full_state && !self.is_shutting_down,
            compaction_index: self.log.compaction_index(),
        };
        self.send(leader, response, actions);
    }
}
