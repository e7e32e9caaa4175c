//! Tracks corruption detected at runtime.
//!
//! A row with a bad checksum is logged once and repaired from another replica. Corrupt SQLite pages
//! cannot be repaired row by row, so the store creates the empty marker file `items-NN.suspect`,
//! which triggers an integrity check at the next startup.
//!
//! Guarantees: a file is marked only once, before its corruption is reported to any caller.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use rusqlite::ErrorCode;

use super::{file, repair};
use crate::protocol::effect::StoreError;
use crate::protocol::id::{ItemKey, Partition};
use crate::row::Damage;
use crate::sqlite::Shared;

/// Maximum number of corrupt rows tracked to suppress duplicate log lines. Further rows are logged
/// on every access.
const MAX_REMEMBERED: usize = 1024;

/// The database files and rows found corrupt since the store was opened.
pub struct Suspicion {
    data_dir: PathBuf,
    /// Per database file: whether it has been marked for an integrity check.
    marked: Vec<AtomicBool>,
    rows: Mutex<BTreeSet<(Partition, ItemKey)>>,
}

impl Suspicion {
    /// Creates an empty tracker for `file_count` database files.
    pub fn new(data_dir: &Path, files: usize) -> Self {
        Suspicion {
            data_dir: data_dir.to_owned(),
            marked: (0..files).map(|_| AtomicBool::new(false)).collect(),
            rows: Mutex::default(),
        }
    }

    fn rows(&self) -> MutexGuard<'_, BTreeSet<(Partition, ItemKey)>> {
        self.rows.lock().expect("no code panics under this lock")
    }

    /// Tracks an unreadable row if capacity allows. Returns false if the row was already tracked.
    fn meets_first(&self, partition: Partition, key: &ItemKey) -> bool {
        let mut rows = self.rows();
        if rows.len() < MAX_REMEMBERED {
            rows.insert((partition, key.clone()))
        } else {
            !rows.contains(&(partition, key.clone()))
        }
    }
}

/// Returns whether the SQLite error indicates a corrupt file, as opposed to an I/O failure.
pub fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

impl Shared {
    pub fn files(&self) -> usize {
        self.suspicion.marked.len()
    }

    /// Records a row that failed to decode, because it is corrupt or was written by a newer
    /// release.
    pub fn note_unreadable(&self, partition: Partition, key: &ItemKey, damage: &Damage) {
        if !damage.is_newer() {
            self.note_damage(partition, key, damage);
        } else if self.suspicion.meets_first(partition, key) {
            tracing::warn!(partition = partition.0, ?key, "a stored row is not read: {damage}");
        }
    }

    /// Counts a corrupt row, invalidates its cached state hash, and logs it on first detection.
    pub fn note_damage(&self, partition: Partition, key: &ItemKey, damage: &dyn Display) {
        self.count_damage();
        self.states.set(partition, key, None);
        if self.suspicion.meets_first(partition, key) {
            tracing::error!(partition = partition.0, ?key, %damage, "a stored row is damaged");
        }
    }

    /// Records that a row is intact, and logs the repair if it was known to be corrupt.
    pub fn note_mended(&self, partition: Partition, key: &ItemKey) {
        if self.suspicion.rows().remove(&(partition, key.clone())) {
            tracing::info!(partition = partition.0, ?key, "a damaged row is mended");
        }
    }

    /// Converts a SQLite error to a [`StoreError`], and marks the file as suspect if the error
    /// indicates corruption.
    pub fn meaning(&self, file: u32, error: &rusqlite::Error) -> StoreError {
        self.suspect(file, error);
        file::meaning(error)
    }

    /// Marks the database file for an integrity check if the error indicates corruption.
    pub fn suspect(&self, file: u32, error: &rusqlite::Error) {
        if is_damage(error) {
            self.suspect_text(file, &error.to_string());
        }
    }

    /// Marks the database file for an integrity check at the next startup and logs `reason`, once
    /// per file.
    pub fn suspect_text(&self, file: u32, text: &str) {
        let suspicion = &self.suspicion;
        if suspicion.marked[file as usize].swap(true, Ordering::SeqCst) {
            return;
        }
        let path = file::path(&suspicion.data_dir, file);
        let mark = file::mark_path(&suspicion.data_dir, file);
        let marked = repair::mark(&suspicion.data_dir, file);
        tracing::error!(
            path = %path.display(),
            damage = text,
            "a file of the store is damaged. What can be read of it is served. At the next start \
             it is checked and, if it is beyond repair, set aside and filled again by the peers: \
             restart this node while the others are well"
        );
        if let Err(error) = marked {
            tracing::error!(
                mark = %mark.display(),
                %error,
                "the damaged file could not be marked; make this file by hand before the restart"
            );
        }
    }
}
