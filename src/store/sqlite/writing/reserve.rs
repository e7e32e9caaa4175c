//! Keeps some room on the disk for changes that make room.
//!
//! A deletion has to be written before any space is freed, and so has the removal of a table. On a
//! disk that is full to the last byte nothing could ever get smaller, so values are refused a
//! little earlier. Promises: while no other program fills the disk, deletions, the node's own
//! records and the reaping of deleted items find most of this room ([`MAX_BYTES`]), and the log can
//! be moved into the database; values are accepted again as soon as there is room on the disk, or
//! within the file once enough of it was freed.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::change::Change;
use crate::protocol::replica::Mutation;

/// How much room is kept: this part of the disk,
const SHARE: u64 = 16;
/// and no more than this, some ten thousand deletions between two checkpoints.
const MAX_BYTES: u64 = 64 << 20;
/// How much is written at most before the disk is checked again, since other programs fill it, too.
const MAX_UNSEEN_BYTES: u64 = 8 << 20;

/// The disk, which all writers of a store share.
pub struct Disk {
    folder: PathBuf,
    /// How many bytes the logs hold, by which the databases may grow.
    logged: AtomicU64,
}

/// How much room there is for values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// Room for this many bytes, until the disk is checked again.
    Left(u64),
    /// No room, as long as the logs hold this much.
    Spent,
}

impl Disk {
    /// The disk that holds this folder.
    pub fn new(folder: &Path) -> Self {
        Disk { folder: folder.to_owned(), logged: AtomicU64::new(0) }
    }

    /// Notes that the size of a writer's log has changed.
    pub fn note_logged(&self, before: u64, now: u64) {
        self.logged.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Checks how much room there is, with `inside` bytes free within the file.
    pub fn look(&self, inside: u64) -> Room {
        // If the system does not tell the free space, SQLite reports when the disk is full.
        let disk = rustix::fs::statvfs(&self.folder);
        let Some(disk) = disk.ok().filter(|disk| disk.f_blocks > 0) else {
            return Room::Left(MAX_UNSEEN_BYTES);
        };
        let logged = self.logged.load(Ordering::Relaxed);
        let (free, size) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
        room(free, size, logged, inside)
    }
}

/// How much room there is on a disk of this size.
fn room(free: u64, size: u64, logged: u64, inside: u64) -> Room {
    let reserve = (size / SHARE).min(MAX_BYTES);
    // Rows that fit into the file lengthen only the log, which is emptied again.
    let (floor, grows) = match inside > reserve {
        true => (reserve / 2, logged.saturating_sub(inside)),
        false => (reserve, logged),
    };
    // Rows are written to the log first, and then to the database as well.
    let left = free.saturating_sub(floor + grows) / 4;
    match left >= reserve / 64 && left > 0 {
        true => Room::Left(left.min(MAX_UNSEEN_BYTES)),
        false => Room::Spent,
    }
}

/// Whether a change adds values, for which there may be no room. All others make room, or are few.
pub fn brings_values(change: &Change) -> bool {
    let has_values = |set: &crate::protocol::siblings::SiblingSet| {
        set.siblings().any(|(_, version)| version.value.is_some())
    };
    let mutation = match change {
        Change::Update { mutation, .. } => mutation,
        Change::Strict(change) => return change.brings_values(),
        _ => return false,
    };
    match mutation {
        Mutation::Write { draft, .. } => draft.value.is_some(),
        Mutation::Sync { set, .. } | Mutation::Mend { set, .. } => has_values(set),
        Mutation::Replace { row, .. } | Mutation::Join { made: row, .. } => has_values(&row.set),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn values_end_before_the_disk_does_and_fit_into_the_file_again() {
        let disk = |free, logged, inside| room(free * MIB, 160 * MIB, logged * MIB, inside * MIB);
        assert_eq!(disk(100, 0, 0), Room::Left(MAX_UNSEEN_BYTES));
        assert_eq!(disk(18, 0, 0), Room::Left(2 * MIB));
        assert_eq!(disk(18, 8, 0), Room::Spent, "the log needs it");
        assert_eq!(disk(10, 0, 0), Room::Spent);
        assert_eq!(disk(10, 0, 2), Room::Spent);
        assert_eq!(disk(9, 8, 20), Room::Left(MIB), "it fits into the file");
        assert_eq!(disk(5, 0, 20), Room::Spent);
        // Of a large disk only a small part is kept.
        let large = 1 << 40;
        assert_ne!(room(MAX_BYTES + 4 * MIB, large, 0, 0), Room::Spent);
        assert_eq!(room(MAX_BYTES, large, 0, 0), Room::Spent);
    }
}
