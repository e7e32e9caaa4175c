//! The Raft follower: handles AppendEntries and acknowledges persisted entries.

use std::sync::Arc;

use super::super::entry::{Entry, Index, Member, Term};
use super::{Body, Deed, Raft, Role};

/// The volatile state of a Raft follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Following {
    pub leader: Option<Member>,
    /// When the last message from the leader arrived.
    pub heard_ms: u64,
    /// True if the leader has announced quiescence, so that missing heartbeats are expected.
    pub rests: bool,
    /// The local log is known to match the leader's up to this index, or up to the commit index if
    /// that is higher.
    agreed: Index,
    /// The last persisted index reported to the leader.
    told: Index,
    /// The latest ReadIndex round received from the leader.
    round: u64,
    /// True if the leader is waiting for an AppendEntries response.
    is_due: bool,
    refused: Option<Index>,
}

impl Following {
    /// Schedules an AppendEntries response, so that the leader learns this follower's current
    /// state.
    pub fn owe_answer(&mut self) {
        self.is_due = true;
    }
}

impl Raft {
    /// Handles entries or a heartbeat from the leader of the current term (thesis §3.5).
    pub(super) fn on_append(&mut self, from: Member, body: Body, deeds: &mut Vec<Deed>) {
        let Body::Append { before, entries, committed, common, round, rest } = body else {
            return;
        };
        if self.leader() != Some(from) {
            let leader = Some(from);
            let following = Following { leader, ..Following::default() };
            self.become_role(Role::Follower(following), deeds);
        }
        self.is_wanted = false;
        self.tries = 0;
        self.dismissed = None;
        let has_entries = !entries.is_empty();
        let agreed = self.take_entries(before, entries);
        if let Some(agreed) = agreed {
            self.log.commit(committed.min(agreed));
            self.log.raise_floor(common);
        }
        let has_all = agreed == Some(self.log.last().0) && self.log.committed() == committed;
        let is_saved = agreed.is_some_and(|agreed| agreed <= self.log.saved());
        let now_ms = self.now_ms;
        let Role::Follower(following) = &mut self.role else {
            return;
        };
        following.heard_ms = now_ms;
        following.rests = rest && has_all;
        following.agreed = following.agreed.max(agreed.unwrap_or(0));
        following.refused = agreed.is_none().then_some(before.0);
        // New entries are acknowledged after they are persisted, and duplicates immediately.
        let is_asked = if has_entries { is_saved } else { !rest };
        following.is_due |= agreed.is_none() || round > following.round || is_asked;
        following.round = following.round.max(round);
        if following.rests {
            self.deadline_ms = None;
        } else {
            self.wait_for_leader();
        }
    }

    /// Appends the leader's entries, truncating any conflicting suffix. Returns the last matching
    /// index, or `None` if the consistency check on `prev_log` fails (thesis §3.5).
    fn take_entries(&mut self, before: (Index, Term), entries: Vec<Arc<Entry>>) -> Option<Index> {
        let committed = self.log.committed();
        // Committed entries are identical on all members and need no consistency check.
        if before.0 > committed && self.log.term(before.0) != Some(before.1) {
            return None;
        }
        let agreed = entries.last().map_or(before.0, |entry| entry.index);
        for entry in entries {
            if entry.index <= committed {
                continue;
            }
            match self.log.term(entry.index) {
                Some(term) if term == entry.term => continue,
                Some(_) => self.log.truncate(entry.index),
                None => {}
            }
            self.log.push(entry);
        }
        Some(agreed)
    }

    /// Sends an AppendEntries response if one is due or more entries have become durable.
    pub(super) fn acknowledge(&mut self, deeds: &mut Vec<Deed>) {
        let is_vote_saved = self.is_vote_saved();
        let Role::Follower(following) = &mut self.role else {
            return;
        };
        let Some(leader) = following.leader.filter(|_| is_vote_saved) else {
            return;
        };
        let agreed = following.agreed.max(self.log.committed());
        let matched = agreed.min(self.log.saved());
        if !following.is_due && matched <= following.told {
            return;
        }
        following.is_due = false;
        following.told = matched;
        let answer = Body::Appended {
            matched,
            refused: following.refused.take(),
            round: following.round,
            whole: self.is_whole && !self.retires,
            floor: self.log.floor(),
        };
        self.send(leader, answer, deeds);
    }
}
