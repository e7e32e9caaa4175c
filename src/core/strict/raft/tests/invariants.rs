//! Raft safety invariants, checked by both the simulation and the model checker.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::entry::{Command, Entry, Index, Member, Term};
use crate::raft::log;

/// A global view of a group's history, against which the invariants are checked.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct InvariantChecker {
    committed_entries: Vec<Arc<Entry>>,
    leaders: BTreeMap<Term, Member>,
    acknowledged_index: Index,
    /// The first invariant violation, if any.
    pub violation: Option<String>,
}

impl InvariantChecker {
    pub fn check(&mut self, invariant_holds: bool, message: impl FnOnce() -> String) {
        if !invariant_holds && self.violation.is_none() {
            self.violation = Some(message());
        }
    }

    /// Checks that each term has at most one leader (Election Safety).
    pub fn on_leader(&mut self, term: Term, member: Member) {
        let leader = *self.leaders.entry(term).or_insert(member);
        self.check(leader == member, || format!("{leader:?} and {member:?} lead in term {term}"));
    }

    /// Checks that all members apply the same entry at each index (State Machine Safety).
    pub fn on_applied(&mut self, member: Member, entry: &Arc<Entry>) {
        let position = entry.index as usize - 1;
        if position == self.committed_entries.len() {
            self.committed_entries.push(entry.clone());
        }
        if let Command::SetMembership(members) = &entry.command {
            let witnesses = members.voters.iter().filter(|voter| members.witnesses.contains(voter));
            let has_full_replica_majority =
                members.witnesses.is_empty() || 2 * witnesses.count() < members.voters.len();
            self.check(has_full_replica_majority, || {
                format!("no majority of {members:?} has items")
            });
        }
        let expected = self.committed_entries.get(position).cloned();
        self.check(expected.as_ref() == Some(entry), || {
            format!("{member:?} has {entry:?} where {expected:?} was committed")
        });
    }

    /// Checks that every newly promoted voter, except a witness, is among `full_replicas`.
    pub fn check_new_voters(&mut self, entry: &Entry, full_replicas: &[Member]) {
        let is_newly_committed = entry.index as usize > self.committed_entries.len();
        let Command::SetMembership(members) = &entry.command else {
            return;
        };
        let is_new_full_voter = |voter: &&Member| {
            !members.outgoing_voters.contains(voter) && !members.witnesses.contains(voter)
        };
        let mut new_voters = members.voters.iter().filter(is_new_full_voter);
        if is_newly_committed && !members.outgoing_voters.is_empty() {
            let voter_without_items =
                new_voters.find(|voter| !full_replicas.contains(voter)).copied();
            self.check(voter_without_items.is_none(), || {
                format!("{voter_without_items:?} has a vote and lacks items")
            });
        }
    }

    /// Returns the total size of the committed entries after `applied_index` that `log` lacks. An
    /// entry with the same index but another term counts as missing.
    pub fn missing_bytes<'e>(
        &self,
        applied_index: Index,
        log: impl Iterator<Item = &'e Entry> + Clone,
    ) -> usize {
        let later_entries = self.committed_entries.iter().skip(applied_index as usize);
        let is_missing = |entry: &&Arc<Entry>| {
            let position = (entry.term, entry.index);
            !log.clone().any(|log_entry| (log_entry.term, log_entry.index) == position)
        };
        let missing_entries = later_entries.filter(is_missing);
        missing_entries.map(|entry| log::entry_size_bytes(entry)).sum()
    }

    /// Records that the write at this index was acknowledged to a client.
    pub fn on_acknowledged(&mut self, index: Index) {
        self.acknowledged_index = self.acknowledged_index.max(index);
    }

    /// Checks that a read at `index` observes every write acknowledged before it began.
    pub fn on_read(&mut self, member: Member, index: Index, acknowledged_index: Index) {
        self.check(index >= acknowledged_index, || {
            format!("{member:?} reads {index} after {acknowledged_index} was answered")
        });
    }

    /// Returns the highest index that any member has applied.
    pub fn commit_index(&self) -> Index {
        self.committed_entries.len() as Index
    }

    /// Returns the index of the latest write acknowledged to a client.
    pub fn acknowledged_index(&self) -> Index {
        self.acknowledged_index
    }

    /// Returns the number of terms that had a leader.
    pub fn leader_count(&self) -> usize {
        self.leaders.len()
    }
}
