//! Applies committed log entries to the replicated state of a group.
//!
//! [`State::apply`] is the only code that changes that state. Running groups, both stores, recovery
//! and the simulated store of the tests call it, so replicas cannot disagree on what an entry means.

use std::sync::Arc;

use super::entry::{Command, Dropped, Entry, Write};
use super::request::Version;
use super::storage::{Lack, Saved, State};

/// The changes that a store must persist for an applied entry, besides the applied index and the
/// version offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied<'e> {
    /// The entry requires no further changes in the store.
    Nothing,
    /// The entry changed the rarely updated metadata in [`GroupState`], such as the membership.
    Metadata,
    /// The store persists the items and deduplication records of these writes. The writes have
    /// consecutive versions, starting at the given one.
    Writes(&'e [Arc<Write>], Version),
    /// The store persists the group's metadata, and deletes the listed items and the change records
    /// of the dropped table.
    Drop(&'e Dropped),
}

impl<'e> Applied<'e> {
    /// Returns the writes with their versions.
    pub fn writes(self) -> impl Iterator<Item = (&'e Arc<Write>, Version)> {
        let (writes, first) = match self {
            Applied::Nothing | Applied::Metadata | Applied::Drop(_) => (&[][..], 0),
            Applied::Writes(writes, first) => (writes, first.0),
        };
        writes.iter().zip((first..).map(Version))
    }

    /// Returns true if the store has to persist the group's metadata.
    pub fn changes_metadata(self) -> bool {
        match self {
            Applied::Metadata | Applied::Drop(_) => true,
            Applied::Nothing | Applied::Writes(..) => false,
        }
    }
}

impl State {
    /// Applies the next committed entry. An entry that was already applied is ignored.
    ///
    /// `missing` describes the data that this replica does not have. A witness, or a replica that
    /// is deleting its rows before a snapshot transfer, tracks the state but stores no writes.
    pub fn apply<'e>(&mut self, entry: &'e Entry, lack: Option<&Lack>) -> Applied<'e> {
        if entry.index <= self.applied.0 {
            return Applied::Nothing;
        }
        self.applied = (entry.index, entry.term);
        let version = Version(entry.index + self.offset);
        match &entry.command {
            Command::Begin => Applied::Nothing,
            Command::Write(_) | Command::Together(_) => {
                self.offset += entry.command.raises();
                if matches!(lack, Some(Lack::Everything)) {
                    Applied::Nothing
                } else {
                    Applied::Writes(entry.command.writes(), version)
                }
            }
            Command::Members(members) => {
                self.members = members.clone();
                Applied::Metadata
            }
            Command::Forget { before_us } => {
                self.forgotten_us = self.forgotten_us.max(*before_us);
                Applied::Metadata
            }
            Command::Follow(table) => {
                self.followed.entry(*table).or_insert(version);
                Applied::Metadata
            }
            Command::Raise { offset } => {
                self.offset = *offset;
                Applied::Metadata
            }
            Command::Adopt(adopted) => {
                self.adopted.insert(adopted.derivation.table, adopted.clone());
                Applied::Metadata
            }
            Command::Drop(dropped) => {
                self.followed.remove(&dropped.table);
                self.adopted.remove(&dropped.table);
                self.ended.take(dropped);
                Applied::Drop(dropped)
            }
        }
    }
}

impl Saved {
    /// Returns the replicated state as of the last applied entry.
    pub fn state(&self) -> State {
        State {
            members: self.members.clone(),
            offset: self.offset,
            forgotten_us: self.forgotten_us,
            applied: self.applied,
            followed: self.followed.clone(),
            ended: self.ended.clone(),
            adopted: self.adopted.clone(),
        }
    }
}
