//! What must hold for every group, whatever happens to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::log;
use crate::entry::{Command, Entry, Index, Member, Term};

/// What happened in a group, as somebody sees it who sees all members.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Promises {
    committed: Vec<Arc<Entry>>,
    leaders: BTreeMap<Term, Member>,
    answered: Index,
    /// The first thing that went wrong.
    pub wrong: Option<String>,
}

impl Promises {
    pub fn check(&mut self, holds: bool, text: impl FnOnce() -> String) {
        if !holds && self.wrong.is_none() {
            self.wrong = Some(text());
        }
    }

    /// Each term has one leader.
    pub fn on_leader(&mut self, term: Term, member: Member) {
        let leader = *self.leaders.entry(term).or_insert(member);
        self.check(leader == member, || format!("{leader:?} and {member:?} lead in term {term}"));
    }

    /// Members apply the same entries.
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

    /// Newcomers get a vote only when they have all items: these members do.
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

    /// How many bytes those committed entries after `applied` have that a log lacks. It may have
    /// others in their places, which a leader of before did not bring to a majority.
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

    /// A client heard that the write with this index is done.
    pub fn on_answered(&mut self, index: Index) {
        self.answered = self.answered.max(index);
    }

    /// A read that began when writes up to `answered` were answered sees them.
    pub fn on_read(&mut self, member: Member, index: Index, answered: Index) {
        self.check(index >= answered, || {
            format!("{member:?} reads {index} after {answered} was answered")
        });
    }

    /// How many entries are committed.
    pub fn committed(&self) -> Index {
        self.committed.len() as Index
    }

    /// The last write that was answered.
    pub fn answered(&self) -> Index {
        self.answered
    }

    /// How many terms had a leader.
    pub fn leaders(&self) -> usize {
        self.leaders.len()
    }
}
