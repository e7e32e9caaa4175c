//! Reserves disk space for the writes that free space.
//!
//! Deleting an item or dropping a table requires a write, so a completely full disk could never
//! recover. Writes that add values are therefore rejected slightly earlier.
//!
//! Guarantees: unless another process fills the disk, most of the reserve (up to
//! [`MAX_RESERVE_BYTES`]) remains for deletions, metadata and tombstone GC, and the WAL can be
//! checkpointed. Values are accepted again as soon as there is free space on the disk, or enough
//! free pages in the database file.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::change::Change;
use crate::protocol::replica::Mutation;

/// The reserve for deletions is 1/16 of the disk size, up to `MAX_RESERVE_BYTES`.
const SHARE: u64 = 16;
/// Maximum disk space reserved for deletions: enough for about ten thousand between two
/// checkpoints.
const MAX_BYTES: u64 = 64 << 20;
/// Maximum number of bytes written before free space is checked again, since other processes also
/// use the disk.
const MAX_UNSEEN_BYTES: u64 = 8 << 20;

/// Tracks the disk space available to all writers of a store.
pub struct Disk {
    folder: PathBuf,
    /// Total size of the pages in all WALs, by which checkpoints may grow the databases.
    logged: AtomicU64,
}

/// The disk space available to writes that add values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// This many bytes may be written before free space is checked again.
    Left(u64),
    /// No values may be written until space is freed or the WALs are checkpointed.
    Spent,
}

impl Disk {
    /// Creates a monitor for the file system that contains `dir`.
    pub fn new(folder: &Path) -> Self {
        Disk { folder: folder.to_owned(), logged: AtomicU64::new(0) }
    }

    /// Records a change in the size of one writer's WAL.
    pub fn note_logged(&self, before: u64, now: u64) {
        self.logged.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Computes the write budget from the free disk space and the free pages in the database file.
    pub fn look(&self, inside: u64) -> Room {
        // If free space is unknown, allow writes and rely on SQLite's disk-full error.
        let disk = rustix::fs::statvfs(&self.folder);
        let Some(disk) = disk.ok().filter(|disk| disk.f_blocks > 0) else {
            return Room::Left(MAX_UNSEEN_BYTES);
        };
        let logged = self.logged.load(Ordering::Relaxed);
        let (free, size) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
        room(free, size, logged, inside)
    }
}

/// Computes the write budget after subtracting the reserve and the growth expected from
/// checkpoints.
fn room(free: u64, size: u64, logged: u64, inside: u64) -> Room {
    let reserve = (size / SHARE).min(MAX_BYTES);
    // Rows that fit into free pages grow only the WAL, and only temporarily, so half the reserve
    // suffices.
    let (floor, grows) = match inside > reserve {
        true => (reserve / 2, logged.saturating_sub(inside)),
        false => (reserve, logged),
    };
    // Allow for write amplification: each row is written to the WAL and then to the database.
    let left = free.saturating_sub(floor + grows) / 4;
    match left >= reserve / 64 && left > 0 {
        true => Room::Left(left.min(MAX_UNSEEN_BYTES)),
        false => Room::Spent,
    }
}

/// Returns whether a write adds values and so needs disk budget. Other writes free space or are
/// rare.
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
        // On a large disk, the reserve is capped at `MAX_RESERVE_BYTES`.
        let large = 1 << 40;
        assert_ne!(room(MAX_BYTES + 4 * MIB, large, 0, 0), Room::Spent);
        assert_eq!(room(MAX_BYTES, large, 0, 0), Room::Spent);
    }
}
