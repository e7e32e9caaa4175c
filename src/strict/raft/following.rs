//! What a member makes of its leader's messages.

use std::sync::Arc;

use super::super::entry::{Entry, Index, Member, Term};
use super::{Body, Deed, Raft, Role};

/// What a member knows of its leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Following {
    pub leader: Option<Member>,
    /// When the leader was last heard of.
    pub heard_ms: u64,
    /// Whether the leader said that nothing is under way. Then its silence means nothing.
    pub rests: bool,
    /// The log is the leader's up to this entry, beside what is committed.
    agreed: Index,
    /// The last entry that the leader knows to be on disk here.
    told: Index,
    /// The leader's last round of confirmations.
    round: u64,
    /// Whether the leader waits for an answer, and the entry that it wrongly expected here.
    is_due: bool,
    refused: Option<Index>,
}

impl Following {
    /// Has the leader told anew what is here.
    pub fn owe_answer(&mut self) {
        self.is_due = true;
    }
}

impl Raft {
    /// The leader of this term sends entries, or shows that it is there.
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
        // Entries are answered when they are on disk, unless they are there already.
        let is_asked = if has_entries { is_saved } else { !rest };
        following.is_due |= agreed.is_none() || round > following.round || is_asked;
        following.round = following.round.max(round);
        if following.rests {
            self.deadline_ms = None;
        } else {
            self.wait_for_leader();
        }
    }

    /// Makes the log the leader's, as far as these entries say. Returns the last entry that is the
    /// same on both, or none if the one before these is not.
    fn take_entries(&mut self, before: (Index, Term), entries: Vec<Arc<Entry>>) -> Option<Index> {
        let committed = self.log.committed();
        // What is committed is the same on all members.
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

    /// Tells the leader what is on disk here, if it waits for that.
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
