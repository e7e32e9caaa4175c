//! Tracks corruption detected at runtime.
//!
//! A row with a bad checksum is logged once and repaired from another replica. Corrupt SQLite pages
//! cannot be repaired in place, so the store creates the empty marker file `items-NN.suspect`,
//! which triggers an integrity check and a salvage at the next startup.
//!
//! Guarantees: a file is marked only once, before its corruption is reported to any caller.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::effect::{ReadErrors, StoreError};
use rusqlite::{Connection, ErrorCode, ffi};

use super::vfs::{nonblocking_reads, read_errors};
use super::{file, repair};
use crate::row::RowDecodeError;
use crate::sqlite::{SharedStoreState, file_for_partition};

/// Maximum number of corrupt rows tracked for repair, and to suppress duplicate log lines. Further
/// rows are logged on every access, and wait for the scrub.
const MAX_TRACKED_ROWS: usize = 1024;

/// The database files and rows found corrupt since the store was opened.
pub struct CorruptionTracker {
    data_dir: PathBuf,
    /// Per database file: whether it has been marked for an integrity check.
    needs_integrity_check: Vec<AtomicBool>,
    reported_rows: Mutex<BTreeSet<(Partition, ItemKey)>>,
    failed_read_count: AtomicU64,
    has_bad_pages: AtomicBool,
}

impl CorruptionTracker {
    /// Creates an empty tracker for `file_count` database files.
    pub fn new(data_dir: &Path, file_count: usize) -> Self {
        CorruptionTracker {
            data_dir: data_dir.to_owned(),
            needs_integrity_check: (0..file_count).map(|_| AtomicBool::new(false)).collect(),
            reported_rows: Mutex::default(),
            failed_read_count: AtomicU64::new(0),
            has_bad_pages: AtomicBool::new(false),
        }
    }

    fn reported_rows(&self) -> MutexGuard<'_, BTreeSet<(Partition, ItemKey)>> {
        self.reported_rows.lock().expect("no code panics under this lock")
    }

    /// Tracks an unreadable row if capacity allows. Returns false if the row was already tracked.
    fn is_first_report(&self, partition: Partition, key: &ItemKey) -> bool {
        let mut reported_rows = self.reported_rows();
        if reported_rows.len() < MAX_TRACKED_ROWS {
            reported_rows.insert((partition, key.clone()))
        } else {
            !reported_rows.contains(&(partition, key.clone()))
        }
    }
}

/// Returns whether the SQLite error indicates a corrupt file, as opposed to an I/O failure.
pub fn is_corruption(error: &rusqlite::Error) -> bool {
    use rusqlite::Error::{FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType};
    // SQLite does not notice a flipped bit in the type of a stored value.
    matches!(
        error,
        FromSqlConversionFailure(..) | IntegralValueOutOfRange(..) | InvalidColumnType(..)
    ) || matches!(
        error.sqlite_error_code(),
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
    )
}

impl SharedStoreState {
    pub fn file_count(&self) -> usize {
        self.corruption_tracker.needs_integrity_check.len()
    }

    /// Returns whether a database file is marked for an integrity check.
    pub fn is_suspect(&self, file: u32) -> bool {
        self.corruption_tracker.needs_integrity_check[file as usize].load(Ordering::SeqCst)
    }

    /// Returns the reads that the disk has failed.
    pub fn read_errors(&self) -> ReadErrors {
        let CorruptionTracker { failed_read_count, has_bad_pages, .. } = &self.corruption_tracker;
        ReadErrors {
            count: failed_read_count.load(Ordering::SeqCst),
            has_bad_pages: has_bad_pages.load(Ordering::SeqCst),
        }
    }

    /// Records that a file has [bad pages](read_errors), and logs that once.
    pub fn record_bad_page(&self, file: u32) {
        let tracker = &self.corruption_tracker;
        if !tracker.has_bad_pages.swap(true, Ordering::SeqCst) {
            tracing::error!(
                path = %file::path(&tracker.data_dir, file).display(),
                "the disk keeps returning an I/O error for a page; its rows are fetched from other replicas, and kept if there are none. See `kinfold cluster status`"
            );
        }
    }

    /// Records a row that failed to decode, because it is corrupt or was written by a newer
    /// release.
    pub fn record_unreadable_row(
        &self,
        partition: Partition,
        key: &ItemKey,
        decode_error: &RowDecodeError,
    ) {
        if !decode_error.is_newer_format() {
            self.record_corrupt_row(partition, key, decode_error);
        } else if self.corruption_tracker.is_first_report(partition, key) {
            tracing::warn!(
                partition = partition.0,
                ?key,
                "cannot decode stored row: {decode_error}"
            );
        }
    }

    /// Counts a corrupt row, invalidates its cached state hash, and logs it on first detection.
    pub fn record_corrupt_row(
        &self,
        partition: Partition,
        key: &ItemKey,
        corruption: &dyn Display,
    ) {
        self.count_corrupt_row();
        self.state_hash_cache.set(partition, key, None);
        if self.corruption_tracker.is_first_report(partition, key) {
            tracing::error!(partition = partition.0, ?key, damage = %corruption, "a stored row is corrupt");
        }
    }

    /// Records that a row is intact, and logs the repair if it was known to be corrupt.
    pub fn record_repaired_row(&self, partition: Partition, key: &ItemKey) {
        if self.corruption_tracker.reported_rows().remove(&(partition, key.clone())) {
            tracing::info!(partition = partition.0, ?key, "repaired a corrupt row");
        }
    }

    /// Returns the keys of the partition's rows that were unreadable when they were last read.
    pub fn unreadable_keys(&self, partition: Partition) -> Vec<ItemKey> {
        let rows = self.corruption_tracker.reported_rows();
        rows.iter().filter(|row| row.0 == partition).map(|(_, key)| key.clone()).collect()
    }

    /// Stops tracking a row that no longer exists or needs no repair.
    pub fn forget_unreadable_row(&self, partition: Partition, key: ItemKey) {
        self.corruption_tracker.reported_rows().remove(&(partition, key));
    }

    /// Returns whether an item's index entry points to no row, or to that of another item. If so,
    /// also schedules an integrity check, which finds the item's own row again.
    pub fn is_wrong_row(
        &self,
        connection: &Connection,
        (partition, key): (Partition, &ItemKey),
        id: i64,
    ) -> rusqlite::Result<bool> {
        let is_wrong = !connection
            .prepare_cached("SELECT 1 FROM items WHERE id = ?1 AND partition = ?2 AND key = ?3")?
            .exists((id, partition.0, key.as_bytes()))?;
        if is_wrong {
            let file = file_for_partition(partition, self.file_count());
            self.schedule_integrity_check(file, "an index entry points to a missing or wrong row");
        }
        Ok(is_wrong)
    }

    /// Converts a SQLite error to a [`StoreError`]. If the error indicates corruption, also
    /// schedules an integrity check of the file.
    pub fn handle_sqlite_error(&self, file: u32, error: &rusqlite::Error) -> StoreError {
        self.mark_suspect_if_corrupt(file, error);
        file::to_store_error(error)
    }

    /// Marks the database file for an integrity check if the error indicates corruption, and counts a
    /// failed read.
    pub fn mark_suspect_if_corrupt(&self, file: u32, error: &rusqlite::Error) {
        if is_corruption(error) {
            self.schedule_integrity_check(file, &error.to_string());
        } else if !nonblocking_reads::has_missed()
            && error.sqlite_error().is_some_and(|error| {
                matches!(
                    error.extended_code.get(),
                    ffi::SQLITE_IOERR_READ | ffi::SQLITE_IOERR_CORRUPTFS
                )
            })
        {
            self.corruption_tracker.failed_read_count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Marks the database file for an integrity check at the next startup and logs `reason`, once
    /// per file.
    pub fn schedule_integrity_check(&self, file: u32, reason: &str) {
        if read_errors::take_bad_page() {
            self.record_bad_page(file);
        }
        let tracker = &self.corruption_tracker;
        if tracker.needs_integrity_check[file as usize].swap(true, Ordering::SeqCst) {
            return;
        }
        let path = file::path(&tracker.data_dir, file);
        let marker_path = file::suspect_marker_path(&tracker.data_dir, file);
        let mark_result = repair::mark_suspect(&tracker.data_dir, file);
        tracing::error!(
            path = %path.display(),
            damage = reason,
            "a database file is corrupt; readable rows are still served. Restart this node, which checks the file and copies its readable rows into a new one"
        );
        if let Err(error) = mark_result {
            tracing::error!(
                mark = %marker_path.display(),
                %error,
                "failed to create the suspect marker; create it manually before restarting"
            );
        }
    }
}
