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
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use kinfold_protocol::replica::Mutation;

use super::write_op::WriteOp;
use crate::sqlite::files::system;
use crate::sqlite::strict::StoreKind;
use crate::sqlite::strict::writes::StrictWrite;

/// The reserve for deletions is 1/16 of the disk size, up to `MAX_RESERVE_BYTES`.
const RESERVE_DIVISOR: u64 = 16;
/// Maximum disk space reserved for deletions: enough for about ten thousand deletions between two
/// checkpoints.
const MAX_RESERVE_BYTES: u64 = 64 << 20;
/// The minimum reserve of the strict store, up to a quarter of the disk. It must also fit a batch of
/// applied log entries, twice, and the WAL's preallocated space.
const MIN_STRICT_RESERVE_BYTES: u64 = 8 << 20;
/// Maximum number of bytes written before free space is checked again, since other processes also
/// use the disk.
const MAX_BYTES_BETWEEN_CHECKS: u64 = 8 << 20;
/// Time without disk-full errors before recovery is logged. Avoids flapping when small transactions
/// fit but large ones do not.
const DISK_FULL_RECOVERY_DELAY: Duration = Duration::from_secs(10);

/// Returns the space that the main store reserves on a disk of this size.
pub fn reserve_bytes(disk_size_bytes: u64) -> u64 {
    (disk_size_bytes / RESERVE_DIVISOR).min(MAX_RESERVE_BYTES)
}

/// Tracks the disk space available to all writers of a store.
pub struct DiskSpaceMonitor {
    dir: PathBuf,
    kind: StoreKind,
    /// Total size of the pages in all WALs. Checkpoints may grow the database files by up to this
    /// amount.
    wal_bytes: AtomicU64,
    /// Size of the Raft log entries whose items remain to be written. Those writes cannot be rejected.
    unapplied_bytes: AtomicU64,
    /// Time of the last disk-full error, or `None` once the disk has recovered.
    since_last_full: Mutex<Option<Stopwatch>>,
}

/// The disk space available to writes that add values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteBudget {
    /// This many bytes may be written before free space is checked again.
    Available(u64),
    /// No values may be written until space is freed or the WALs are checkpointed.
    Exhausted,
}

impl WriteBudget {
    /// Returns one writer's share. All writers spend theirs at once, and must leave the reserve intact.
    pub fn per_writer(self, writer_count: u32) -> Self {
        match self {
            WriteBudget::Available(bytes) => {
                WriteBudget::Available(bytes.div_ceil(writer_count.into()))
            }
            WriteBudget::Exhausted => WriteBudget::Exhausted,
        }
    }
}

impl DiskSpaceMonitor {
    /// Creates a monitor for the file system that contains `dir`.
    pub fn new(dir: &Path, kind: StoreKind) -> Self {
        DiskSpaceMonitor {
            dir: dir.to_owned(),
            kind,
            wal_bytes: AtomicU64::new(0),
            unapplied_bytes: AtomicU64::new(0),
            since_last_full: Mutex::default(),
        }
    }

    /// Logs that the disk is full, unless a writer has already done so.
    pub fn report_full(&self, reason: &dyn std::fmt::Display) {
        let mut since_last_full =
            self.since_last_full.lock().unwrap_or_else(PoisonError::into_inner);
        if since_last_full.replace(Stopwatch::start()).is_none() {
            tracing::error!(
                error = %reason,
                "the disk is full: this node rejects writes until space is freed; deletions are accepted while any space remains"
            );
        }
    }

    /// Logs the recovery of a full disk if a commit has succeeded long enough after the last error.
    pub fn report_commit(&self) {
        let mut since_last_full =
            self.since_last_full.lock().unwrap_or_else(PoisonError::into_inner);
        let has_recovered = |since: &mut Stopwatch| {
            Duration::from_nanos(since.elapsed_ns()) >= DISK_FULL_RECOVERY_DELAY
        };
        if since_last_full.take_if(has_recovered).is_some() {
            tracing::info!("disk space is available again");
        }
    }

    /// Records a change in the size of one writer's WAL.
    pub fn update_wal_bytes(&self, old_bytes: u64, new_bytes: u64) {
        self.wal_bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
    }

    /// Records a change in the size of the unapplied log entries. Call it from one thread only.
    pub fn add_unapplied_bytes(&self, bytes: i64) {
        let total = self.unapplied_bytes.load(Ordering::Relaxed).saturating_add_signed(bytes);
        self.unapplied_bytes.store(total.min(MAX_RESERVE_BYTES), Ordering::Relaxed);
    }

    /// Returns the space that accepted writes will still take. Overwritten log entries are never
    /// applied, so those count for at most the reserve.
    fn pending_bytes(&self, reserve_bytes: u64) -> u64 {
        let unapplied_bytes = self.unapplied_bytes.load(Ordering::Relaxed);
        self.wal_bytes.load(Ordering::Relaxed) + 2 * unapplied_bytes.min(reserve_bytes)
    }

    /// Returns the free disk space and the size of the reserve, or `None` if they are unknown.
    fn free_and_reserve_bytes(&self, kind: StoreKind) -> Option<(u64, u64)> {
        let stats = system::disk_space(&self.dir).ok().filter(|stats| stats.size_bytes > 0)?;
        let disk_size_bytes = stats.size_bytes;
        let min_reserve_bytes = match kind {
            StoreKind::Main => 0,
            StoreKind::Strict => MIN_STRICT_RESERVE_BYTES.min(disk_size_bytes / 4),
        };
        Some((stats.free_bytes, reserve_bytes(disk_size_bytes).max(min_reserve_bytes)))
    }

    /// Returns the total size of the pages in all WALs.
    #[cfg(test)]
    pub fn wal_bytes(&self) -> u64 {
        self.wal_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free disk space, or 0 if it is unknown.
    pub fn free_bytes(&self) -> u64 {
        system::disk_space(&self.dir).map_or(0, |stats| stats.free_bytes)
    }

    /// Returns whether free disk space is close to the reserve, or below it.
    pub fn is_nearly_full(&self) -> bool {
        self.check_budget(0) != WriteBudget::Available(MAX_BYTES_BETWEEN_CHECKS)
    }

    /// Returns whether a transaction of this size and its checkpoint leave half of the reserve. If they
    /// filled the disk, the WAL could not be emptied, and not even a deletion would commit.
    pub fn can_fit(&self, bytes: u64) -> bool {
        self.can_fit_within(self.kind, bytes)
    }

    /// Does the same for a write that may use the reserve. On a small disk, eventual tables can take
    /// part of the strict store's larger reserve, so this leaves only half of theirs.
    pub fn can_fit_in_reserve(&self, bytes: u64) -> bool {
        self.can_fit_within(StoreKind::Main, bytes)
    }

    fn can_fit_within(&self, kind: StoreKind, bytes: u64) -> bool {
        self.free_and_reserve_bytes(kind).is_none_or(|(free_bytes, reserve_bytes)| {
            free_bytes >= reserve_bytes / 2 + self.pending_bytes(reserve_bytes) + 2 * bytes
        })
    }

    /// Computes the write budget from the free disk space and the free pages in the database file.
    pub fn check_budget(&self, free_page_bytes: u64) -> WriteBudget {
        // If free space is unknown, allow writes and rely on SQLite's disk-full error.
        let Some((free_bytes, reserve_bytes)) = self.free_and_reserve_bytes(self.kind) else {
            return WriteBudget::Available(MAX_BYTES_BETWEEN_CHECKS);
        };
        write_budget(free_bytes, reserve_bytes, self.pending_bytes(reserve_bytes), free_page_bytes)
    }
}

/// Computes how many bytes may be written, given the free disk space minus the space reserved for
/// deletions and the space needed to checkpoint the WALs.
fn write_budget(
    free_bytes: u64,
    reserve_bytes: u64,
    wal_bytes: u64,
    free_page_bytes: u64,
) -> WriteBudget {
    // Halve the required free disk space if the database file's free pages exceed the space
    // reserved for deletions. New rows reuse those pages, so only the WAL grows.
    let (min_free_bytes, pending_growth_bytes) = if free_page_bytes > reserve_bytes {
        (reserve_bytes / 2, wal_bytes.saturating_sub(free_page_bytes))
    } else {
        (reserve_bytes, wal_bytes)
    };
    // Allow for write amplification: each row is written to the WAL and then to the database.
    let budget_bytes = free_bytes.saturating_sub(min_free_bytes + pending_growth_bytes) / 4;
    if budget_bytes >= reserve_bytes / 64 && budget_bytes > 0 {
        WriteBudget::Available(budget_bytes.min(MAX_BYTES_BETWEEN_CHECKS))
    } else {
        WriteBudget::Exhausted
    }
}

/// Returns whether a write stores item values and so must be rejected when disk space is low. Other
/// writes free space or are rare.
pub fn adds_values(write_op: &WriteOp) -> bool {
    let has_values = |set: &kinfold_causality::siblings::SiblingSet| {
        set.siblings().any(|(_, version)| version.value.is_some())
    };
    let adds_value = |mutation: &Mutation| match mutation {
        Mutation::Write { write, .. } => write.value.is_some(),
        _ => mutation.incoming_set().is_some_and(has_values),
    };
    match write_op {
        WriteOp::Update { mutation, .. } => adds_value(mutation),
        WriteOp::UpdateMany { rows, .. } => rows.iter().any(|(_, mutation)| adds_value(mutation)),
        WriteOp::Strict(write_op) => write_op.adds_values(),
        _ => false,
    }
}

/// Estimates the bytes that a write stores, including the items of the log entries that it appends.
pub fn stored_bytes(write_op: &WriteOp) -> u64 {
    let item_bytes = match write_op {
        WriteOp::Strict(write) => write.unapplied_bytes().max(0).cast_unsigned(),
        _ => 0,
    };
    write_op.size_bytes() as u64 + item_bytes
}

/// Returns whether a write's values may use the reserve, because a write that frees space waits for it.
pub fn may_use_reserve(write_op: &WriteOp) -> bool {
    matches!(write_op, WriteOp::Strict(StrictWrite::Commit { commit, .. }) if commit.may_use_reserve)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn all_writers_together_leave_the_reserve() {
        for writer_count in 1..=8 {
            let budget = write_budget(MAX_RESERVE_BYTES + 32 * MIB, MAX_RESERVE_BYTES, 0, 0);
            let WriteBudget::Available(bytes) = budget.per_writer(writer_count) else {
                panic!("the disk has space")
            };
            // Each byte is written to a WAL, and then to its database.
            assert!(2 * bytes * u64::from(writer_count) <= 32 * MIB, "{writer_count} writers");
        }
    }

    #[test]
    fn budget_preserves_reserve_and_accounts_for_free_pages() {
        let budget_for = |free_mib, wal_mib, free_page_mib| {
            write_budget(free_mib * MIB, 10 * MIB, wal_mib * MIB, free_page_mib * MIB)
        };
        assert_eq!(budget_for(100, 0, 0), WriteBudget::Available(MAX_BYTES_BETWEEN_CHECKS));
        assert_eq!(budget_for(18, 0, 0), WriteBudget::Available(2 * MIB));
        assert_eq!(budget_for(18, 8, 0), WriteBudget::Exhausted, "the checkpoint needs the space");
        assert_eq!(budget_for(10, 0, 0), WriteBudget::Exhausted);
        assert_eq!(budget_for(10, 0, 2), WriteBudget::Exhausted);
        assert_eq!(budget_for(9, 8, 20), WriteBudget::Available(MIB), "free pages are reused");
        assert_eq!(budget_for(5, 0, 20), WriteBudget::Exhausted);
        assert_ne!(
            write_budget(MAX_RESERVE_BYTES + 4 * MIB, MAX_RESERVE_BYTES, 0, 0),
            WriteBudget::Exhausted
        );
        assert_eq!(
            write_budget(MAX_RESERVE_BYTES, MAX_RESERVE_BYTES, 0, 0),
            WriteBudget::Exhausted
        );
    }
}
