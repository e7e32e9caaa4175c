//! Notes damage while the store runs: the store logs it once, and leaves a mark for the next start.
//!
//! A row with a wrong checksum is mended with a peer's replica (`Mutation::Mend`). Damage to
//! SQLite's own pages cannot be mended row by row: the store marks the file by an empty file beside
//! it, `items-NN.suspect`, and checks it when it is opened next (open.rs). Promises: a file is
//! marked before the damage is reported to any caller, and marked only once.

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

/// How many damaged rows are remembered, so that each is logged once. Further ones are logged each
/// time.
const MAX_REMEMBERED: usize = 1024;

/// The known damage.
pub struct Suspicion {
    data_dir: PathBuf,
    /// By file.
    marked: Vec<AtomicBool>,
    rows: Mutex<BTreeSet<(Partition, ItemKey)>>,
}

impl Suspicion {
    /// Begins without known damage, for this many files.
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

    /// Whether this row was not reported before, as far as the store remembers.
    fn meets_first(&self, partition: Partition, key: &ItemKey) -> bool {
        let mut rows = self.rows();
        if rows.len() < MAX_REMEMBERED {
            rows.insert((partition, key.clone()))
        } else {
            !rows.contains(&(partition, key.clone()))
        }
    }
}

/// Whether the error says that the file itself is damaged, and not only that it could not be read.
pub fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

impl Shared {
    pub fn files(&self) -> usize {
        self.suspicion.marked.len()
    }

    /// Notes a row whose bytes this release cannot read: it is damaged, or from a newer release.
    pub fn note_unreadable(&self, partition: Partition, key: &ItemKey, damage: &Damage) {
        if !damage.is_newer() {
            self.note_damage(partition, key, damage);
        } else if self.suspicion.meets_first(partition, key) {
            tracing::warn!(partition = partition.0, ?key, "a stored row is not read: {damage}");
        }
    }

    /// Counts a damaged row, and logs it the first time.
    pub fn note_damage(&self, partition: Partition, key: &ItemKey, damage: &dyn Display) {
        self.count_damage();
        self.states.set(partition, key, None);
        if self.suspicion.meets_first(partition, key) {
            tracing::error!(partition = partition.0, ?key, %damage, "a stored row is damaged");
        }
    }

    /// Notes that a row is sound, whatever it was before.
    pub fn note_mended(&self, partition: Partition, key: &ItemKey) {
        if self.suspicion.rows().remove(&(partition, key.clone())) {
            tracing::info!(partition = partition.0, ?key, "a damaged row is mended");
        }
    }

    /// Translates an error of SQLite for the store's callers. Marks the file if the error says that
    /// it is damaged.
    pub fn meaning(&self, file: u32, error: &rusqlite::Error) -> StoreError {
        self.suspect(file, error);
        file::meaning(error)
    }

    /// Marks the file if the error says that it is damaged.
    pub fn suspect(&self, file: u32, error: &rusqlite::Error) {
        if is_damage(error) {
            self.suspect_text(file, &error.to_string());
        }
    }

    /// Marks the file as damaged, and logs this text.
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
