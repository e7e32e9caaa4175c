//! A simulated store for one Raft member, with the guarantees described in
//! [`storage`](crate::storage).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::entry::{Command, Entry, Index, Member, Members, Term};
use crate::id::Partition;
use crate::storage::{Lack, Saved, Vote};

/// One atomic write to the simulated disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Write {
    /// The id to report to Raft when the write completes.
    pub number: Option<u64>,
    /// A snapshot to install: its log position, its membership, and whether later log entries are
    /// retained.
    pub copied: Option<((Index, Term), Members, bool)>,
    /// Sets whether the replica has full state. `None` leaves it unchanged.
    pub whole: Option<bool>,
    pub vote: Option<Vote>,
    pub append: Vec<Arc<Entry>>,
    pub apply: Vec<Arc<Entry>>,
    pub trim_before: Index,
}

/// A member's durable state and its queue of pending writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Disk {
    pub vote: Vote,
    pub applied: (Index, Term),
    pub members: Members,
    pub log: VecDeque<Arc<Entry>>,
    pub first: Index,
    /// True if the replica has all items.
    pub whole: bool,
    pub waiting: VecDeque<Write>,
}

impl Disk {
    /// Creates the disk of an initial member, or of a non-member if `voters` is empty.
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

    /// Completes the oldest pending write. Returns its id, or `None` if it has none or no write is
    /// pending.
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

    /// Simulates power loss: the first `completed_writes` pending writes survive, and the rest are
    /// lost.
    pub fn crash(&mut self, done: usize) {
        for _ in 0..done.min(self.waiting.len()) {
            self.write();
        }
        self.waiting.clear();
    }

    /// Reads entries from index `from`. Like the real store, returns none if that index is
    /// compacted.
    pub fn read(&self, from: Index, limit: usize) -> Vec<Entry> {
        if from < self.first {
            return Vec::new();
        }
        let entries = self.log.iter().filter(|entry| entry.index >= from);
        entries.take(limit).map(|it| Entry::clone(it)).collect()
    }

    /// Deletes the replica, keeping only the hard state and the last known committed position.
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

    /// Returns the state from which the member restarts.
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
