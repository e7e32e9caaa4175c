//! Applies committed log entries to the replicated state of a group.
//!
//! [`GroupState::apply`] is the only code that changes that state. Running groups, both stores, recovery
//! and the simulated store of the tests call it, so replicas cannot disagree on what an entry means.

use std::sync::Arc;

use crate::entry::{Command, Entry, TableDrop, Write};
use crate::request::Version;
use crate::storage::{GroupState, MissingState, StoredGroup};

/// What the store must persist after a Raft log entry is applied. The applied index and the item
/// version offset are always persisted, so they are not listed here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyEffect<'e> {
    /// The entry requires no further changes in the store.
    Nothing,
    /// The entry changed the rarely updated metadata in [`GroupState`], such as the membership.
    Metadata,
    /// The store must persist the items and deduplication records of these writes. The writes have
    /// consecutive item versions, starting at the `Version` field.
    Writes(&'e [Arc<Write>], Version),
    /// The store persists the group's metadata, and deletes the listed items and the change records
    /// of the dropped table.
    Drop(&'e TableDrop),
}

impl<'e> ApplyEffect<'e> {
    /// Returns each write of the applied entry with the item version assigned to the write.
    pub fn writes(self) -> impl Iterator<Item = (&'e Arc<Write>, Version)> {
        let (writes, first_version) = match self {
            ApplyEffect::Nothing | ApplyEffect::Metadata | ApplyEffect::Drop(_) => (&[][..], 0),
            ApplyEffect::Writes(writes, first_version) => (writes, first_version.0),
        };
        writes.iter().zip((first_version..).map(Version))
    }

    /// Returns true if the store has to persist the group's metadata.
    pub fn changes_metadata(self) -> bool {
        match self {
            ApplyEffect::Metadata | ApplyEffect::Drop(_) => true,
            ApplyEffect::Nothing | ApplyEffect::Writes(..) => false,
        }
    }
}

impl GroupState {
    /// Applies the next committed entry. An entry that was already applied is ignored, and a gap
    /// causes a panic.
    ///
    /// `missing_state` describes the data that this replica does not have. A witness, or a replica
    /// that is deleting its rows before a snapshot transfer, tracks the group state but stores no
    /// writes.
    pub fn apply<'e>(
        &mut self,
        entry: &'e Entry,
        missing_state: Option<&MissingState>,
    ) -> ApplyEffect<'e> {
        if entry.index <= self.applied.0 {
            return ApplyEffect::Nothing;
        }
        assert_eq!(entry.index, self.applied.0 + 1, "entries must be applied without gaps");
        self.applied = (entry.index, entry.term);
        let version = Version(entry.index + self.version_offset);
        match &entry.command {
            Command::Noop => ApplyEffect::Nothing,
            Command::Write(_) | Command::WriteBatch(_) => {
                self.version_offset += entry.command.version_offset_increment();
                if matches!(missing_state, Some(MissingState::Everything)) {
                    ApplyEffect::Nothing
                } else {
                    ApplyEffect::Writes(entry.command.writes(), version)
                }
            }
            Command::SetMembership(members) => {
                self.members = members.clone();
                ApplyEffect::Metadata
            }
            Command::ExpireResponses { before_us } => {
                self.dedup_horizon_us = self.dedup_horizon_us.max(*before_us);
                ApplyEffect::Metadata
            }
            Command::TrackChanges(table) => {
                self.tracked_tables.entry(*table).or_insert(version);
                ApplyEffect::Metadata
            }
            Command::BumpVersions { offset } => {
                self.version_offset = *offset;
                ApplyEffect::Metadata
            }
            Command::SetDerivation(active) => {
                self.derivations.insert(active.derivation.table, active.clone());
                ApplyEffect::Metadata
            }
            Command::DropTable(table_drop) => {
                self.tracked_tables.remove(&table_drop.table);
                self.derivations.remove(&table_drop.table);
                self.dropped_tables.record_drop(table_drop);
                ApplyEffect::Drop(table_drop)
            }
        }
    }
}

impl StoredGroup {
    /// Returns the replicated state as of the last applied entry.
    pub fn state(&self) -> GroupState {
        GroupState {
            members: self.members.clone(),
            version_offset: self.version_offset,
            dedup_horizon_us: self.dedup_horizon_us,
            applied: self.applied,
            tracked_tables: self.tracked_tables.clone(),
            dropped_tables: self.dropped_tables.clone(),
            derivations: self.derivations.clone(),
        }
    }
}
