//! Raft safety invariants, checked by both the simulation and the model checker.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::log;
use crate::entry::{Command, Entry, Index, Member, Term};

/// A global view of a group's history, against which the invariants are checked.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Promises {
    committed: Vec<Arc<Entry>>,
    leaders: BTreeMap<Term, Member>,
    answered: Index,
    /// The first invariant violation, if any.
    pub wrong: Option<String>,
}

impl Promises {
    pub fn check(&mut self, holds: bool, text: impl FnOnce() -> String) {
        if !holds && self.wrong.is_none() {
            self.wrong = Some(text());
        }
    }

    /// Checks that each term has at most one leader (Election Safety).
    pub fn on_leader(&mut self, term: Term, member: Member) {
        let leader = *self.leaders.entry(term).or_insert(member);
        self.check(leader == member, || format!("{leader:?} and {member:?} lead in term {term}"));
    }

    /// Checks that all members apply the same entry at each index (State Machine Safety).
    pub fn on_applied(&mut self, member: Member, entry: &Arc<Entry>) {
        let place = entry.index as usize - 1;
        if place == self.committed.len() {
            self.committed.push(entry.clone());
        }
        if let Command::Members(members) = &entry.command {
            let logs = members.voters.iter().filter(|it| members.logs.contains(it));
            let have_items = members.logs.is_empty() || 2 * logs.count() < members.voters.len();
            self.check(have_items, || format!("no majority of {members:?} has items"));
        }
        let known = self.committed.get(place).cloned();
        self.check(known.as_ref() == Some(entry), || {
            format!("{member:?} has {entry:?} where {known:?} was committed")
        });
    }

    /// Checks that every newly promoted voter, except a witness, is among `full_replicas`.
    pub fn on_voters(&mut self, entry: &Entry, whole: &[Member]) {
        let is_first = entry.index as usize > self.committed.len();
        let Command::Members(members) = &entry.command else {
            return;
        };
        let is_new =
            |voter: &&Member| !members.outgoing.contains(voter) && !members.logs.contains(voter);
        let mut new = members.voters.iter().filter(is_new);
        if is_first && !members.outgoing.is_empty() {
            let empty = new.find(|voter| !whole.contains(voter)).copied();
            self.check(empty.is_none(), || format!("{empty:?} has a vote and lacks items"));
        }
    }

    /// Returns the size of the committed entries after `applied` that are missing from a log. The
    /// log may hold uncommitted entries of an earlier leader at those indexes.
    pub fn lacking_bytes<'e>(
        &self,
        applied: Index,
        log: impl Iterator<Item = &'e Entry> + Clone,
    ) -> usize {
        let after = self.committed.iter().skip(applied as usize);
        let is_missing = |entry: &&Arc<Entry>| {
            let place = (entry.term, entry.index);
            !log.clone().any(|has| (has.term, has.index) == place)
        };
        let missing = after.filter(is_missing);
        missing.map(|entry| log::bytes(entry)).sum()
    }

    /// Records that the write at this index was acknowledged to a client.
    pub fn on_answered(&mut self, index: Index) {
        self.answered = self.answered.max(index);
    }

    /// Checks that a read at `index` observes every write acknowledged before it began.
    pub fn on_read(&mut self, member: Member, index: Index, answered: Index) {
        self.check(index >= answered, || {
            format!("{member:?} reads {index} after {answered} was answered")
        });
    }

    /// Returns the highest index that any member has applied.
    pub fn committed(&self) -> Index {
        self.committed.len() as Index
    }

    /// Returns the index of the latest write acknowledged to a client.
    pub fn answered(&self) -> Index {
        self.answered
    }

    /// Returns the number of terms that had a leader.
    pub fn leaders(&self) -> usize {
        self.leaders.len()
    }
}
