//! A simulated store for one Raft member, with the guarantees described in
//! [`storage`](crate::storage).

use std::collections::VecDeque;
use std::sync::Arc;

use kinfold_causality::id::Partition;

use crate::entry::{Command, Entry, Index, Member, Membership, Term};
use crate::storage::{HardState, MissingState, StoredGroup};

/// One atomic write to the simulated disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct DiskWrite {
    /// The id to report to Raft when the write completes.
    pub write_id: Option<u64>,
    /// A snapshot to install: its log position, its membership, and whether later log entries are
    /// retained.
    pub snapshot: Option<((Index, Term), Membership, bool)>,
    /// Sets whether the replica holds all of its partition's items. `None` leaves the flag
    /// unchanged.
    pub has_full_state: Option<bool>,
    pub hard_state: Option<HardState>,
    pub entries_to_append: Vec<Arc<Entry>>,
    pub entries_to_apply: Vec<Arc<Entry>>,
    pub compact_before: Index,
}

/// A member's durable state and its queue of pending writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SimulatedDisk {
    pub hard_state: HardState,
    pub last_applied: (Index, Term),
    pub members: Membership,
    pub log: VecDeque<Arc<Entry>>,
    pub first_index: Index,
    /// True if the replica has all items.
    pub has_full_state: bool,
    pub pending_writes: VecDeque<DiskWrite>,
}

impl SimulatedDisk {
    /// Creates the disk of an initial member, or of a non-member if `voters` is empty.
    pub fn new(voters: Vec<Member>) -> Self {
        let members = Membership { voters, ..Membership::default() };
        SimulatedDisk {
            hard_state: HardState::default(),
            last_applied: (0, 0),
            members,
            log: VecDeque::new(),
            first_index: 1,
            has_full_state: true,
            pending_writes: VecDeque::new(),
        }
    }

    /// Completes the oldest pending disk write and returns its id. Returns `None` if that write has
    /// no id or no write is pending.
    pub fn complete_next_write(&mut self) -> Option<u64> {
        let write = self.pending_writes.pop_front()?;
        if let Some((snapshot_position, members, keeps_log_tail)) = write.snapshot {
            self.log.retain(|entry| keeps_log_tail && entry.index > snapshot_position.0);
            self.first_index = snapshot_position.0 + 1;
            self.last_applied = snapshot_position;
            self.members = members;
        }
        self.has_full_state = write.has_full_state.unwrap_or(self.has_full_state);
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        if let Some(first_new_entry) = write.entries_to_append.first() {
            while self.log.pop_back_if(|entry| entry.index >= first_new_entry.index).is_some() {}
            self.log.extend(write.entries_to_append);
        }
        for entry in write.entries_to_apply {
            self.last_applied = (entry.index, entry.term);
            if let Command::SetMembership(members) = &entry.command {
                self.members = members.clone();
            }
        }
        self.compact(write.compact_before.min(self.last_applied.0));
        write.write_id
    }

    fn compact(&mut self, first_retained_index: Index) {
        while self.log.pop_front_if(|entry| entry.index < first_retained_index).is_some() {}
        self.first_index = self.first_index.max(first_retained_index);
    }

    /// Simulates power loss: the first `completed_writes` pending writes survive, and the rest are
    /// lost.
    pub fn crash(&mut self, completed_writes: usize) {
        for _ in 0..completed_writes.min(self.pending_writes.len()) {
            self.complete_next_write();
        }
        self.pending_writes.clear();
    }

    /// Reads entries from index `from`. Like the real store, returns none if that index is
    /// compacted.
    pub fn read(&self, from: Index, limit: usize) -> Vec<Entry> {
        if from < self.first_index {
            return Vec::new();
        }
        let entries = self.log.iter().filter(|entry| entry.index >= from);
        entries.take(limit).map(|entry| Entry::clone(entry)).collect()
    }

    /// Deletes the replica, keeping only the hard state and the last known committed position.
    pub fn leave_group(&mut self, last_committed: (Index, Term)) {
        self.crash(usize::MAX);
        *self = SimulatedDisk {
            hard_state: self.hard_state,
            last_applied: last_committed,
            first_index: last_committed.0 + 1,
            has_full_state: false,
            ..SimulatedDisk::new(Vec::new())
        };
    }

    /// Returns the state from which the member restarts.
    pub fn stored_group(&self) -> StoredGroup {
        let tail = self.log.iter().filter(|entry| entry.index > self.last_applied.0);
        StoredGroup {
            group: Partition(0),
            hard_state: self.hard_state,
            members: self.members.clone(),
            version_offset: 0,
            dedup_horizon_us: 0,
            applied: self.last_applied,
            unapplied_entries: tail.map(|entry| Entry::clone(entry)).collect(),
            first_index: self.first_index,
            missing_state: (!self.has_full_state).then_some(MissingState::Everything),
            tracked_tables: Default::default(),
            derivations: Default::default(),
            dropped_tables: Default::default(),
        }
    }
}
