//! The store of one member, as the promises of [`storage`](crate::storage) describe it.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::entry::{Command, Entry, Index, Member, Members, Term};
use crate::id::Partition;
use crate::storage::{Lack, Saved, Vote};

/// What a member asks its store to do in one commit.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Write {
    /// The number to call back with.
    pub number: Option<u64>,
    /// The member has the items as of this entry, and keeps its log after it or not.
    pub copied: Option<((Index, Term), Members, bool)>,
    /// Whether its items are whole from now on, if that changes.
    pub whole: Option<bool>,
    pub vote: Option<Vote>,
    pub append: Vec<Arc<Entry>>,
    pub apply: Vec<Arc<Entry>>,
    pub trim_before: Index,
}

/// What is on the disk, and what is on its way there.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Disk {
    pub vote: Vote,
    pub applied: (Index, Term),
    pub members: Members,
    pub log: VecDeque<Arc<Entry>>,
    pub first: Index,
    /// Whether it has all items.
    pub whole: bool,
    pub waiting: VecDeque<Write>,
}

impl Disk {
    /// The store of a member of a new group, or of a node that holds nothing.
    pub fn new(voters: Vec<Member>) -> Self {
        let members = Members { voters, ..Members::default() };
        Disk {
            vote: Vote::default(),
            applied: (0, 0),
            members,
            log: VecDeque::new(),
            first: 1,
            whole: true,
            waiting: VecDeque::new(),
        }
    }

    /// Does the first write that waits, and returns the number to call back with.
    pub fn write(&mut self) -> Option<u64> {
        let write = self.waiting.pop_front()?;
        if let Some((applied, members, keeps)) = write.copied {
            self.log.retain(|entry| keeps && entry.index > applied.0);
            self.first = applied.0 + 1;
            self.applied = applied;
            self.members = members;
        }
        self.whole = write.whole.unwrap_or(self.whole);
        self.vote = write.vote.unwrap_or(self.vote);
        if let Some(first) = write.append.first() {
            while self.log.pop_back_if(|it| it.index >= first.index).is_some() {}
            self.log.extend(write.append);
        }
        for entry in write.apply {
            self.applied = (entry.index, entry.term);
            if let Command::Members(members) = &entry.command {
                self.members = members.clone();
            }
        }
        self.trim(write.trim_before.min(self.applied.0));
        write.number
    }

    fn trim(&mut self, before: Index) {
        while self.log.pop_front_if(|it| it.index < before).is_some() {}
        self.first = self.first.max(before);
    }

    /// Loses power. Some of the writes that wait may have been done, in their order.
    pub fn crash(&mut self, done: usize) {
        for _ in 0..done.min(self.waiting.len()) {
            self.write();
        }
        self.waiting.clear();
    }

    /// Entries from this index on, as [`StrictRequest::Entries`](crate::storage::StrictRequest)
    /// returns them.
    pub fn read(&self, from: Index, limit: usize) -> Vec<Entry> {
        if from < self.first {
            return Vec::new();
        }
        let entries = self.log.iter().filter(|entry| entry.index >= from);
        entries.take(limit).map(|it| Entry::clone(it)).collect()
    }

    /// The group is over for this member: only its vote stays, and how far it knew the log.
    pub fn leave(&mut self, reached: (Index, Term)) {
        self.crash(usize::MAX);
        *self = Disk {
            vote: self.vote,
            applied: reached,
            first: reached.0 + 1,
            whole: false,
            ..Disk::new(Vec::new())
        };
    }

    /// What a member gets when it starts.
    pub fn saved(&self) -> Saved {
        let tail = self.log.iter().filter(|it| it.index > self.applied.0);
        Saved {
            group: Partition(0),
            vote: self.vote,
            members: self.members.clone(),
            offset: 0,
            forgotten_us: 0,
            applied: self.applied,
            tail: tail.map(|entry| Entry::clone(entry)).collect(),
            first: self.first,
            lack: (!self.whole).then_some(Lack::Everything),
            followed: Default::default(),
            adopted: Default::default(),
            ended: Default::default(),
        }
    }
}
