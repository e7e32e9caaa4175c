//! Replaces unrecoverably corrupt database files at startup. The corrupt file is quarantined
//! (renamed), and its empty replacement is rebuilt from peers.
//!
//! Guarantees: only corruption leads to quarantine, and nothing is deleted. I/O errors, a full disk
//! and permission errors abort startup instead. A new incarnation is persisted before any file is
//! quarantined, so that lost dots are never reused. An interrupted replacement resumes at the next
//! startup. The store is incomplete until `SqliteStore::mark_rebuilt` is called.
//!
//! A file is quarantined if:
//! - SQLite reports on open that it is corrupt or not a database;
//! - its unindexed rows have invalid keys;
//! - it is empty although it held items; or
//! - it fails the integrity check, which runs if the file is marked as suspect or its WAL lost
//!   commits.
//!
//! A missing file may be on an unmounted disk, so it aborts startup unless its suspect marker
//! exists.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kinfold_base::shared_file::sync_dir;
use rusqlite::Connection;

use super::corruption::is_corruption;
use super::file::{self, Database, SchemaStatus};
use super::{page_cache, vacuum, wal};
use crate::leaf_index::LeafIndex;
use crate::sqlite::strict::unlinked_rows;
use crate::sqlite::unindexed::{
    self, FileCorruption, INDEXED_BELOW_PROPERTY, RecoveredIndexState, UnindexedLimits,
};
use crate::sqlite::{MAX_FILES, OpenError, StoreOptions, leaf_storage};

/// The condition of a database file at startup.
pub enum FileStatus {
    /// The database file does not exist.
    Missing,
    /// The database file has zero length or no tables.
    Empty,
    /// The database file is usable. `lost_commits` is set if WAL corruption dropped commits.
    Intact {
        connection: Database,
        lost_commits: bool,
        /// The rows that are not in the on-disk key index yet.
        unindexed_rows: Box<RecoveredIndexState>,
        leaf_index: Box<LeafIndex>,
    },
    /// The database file is unrecoverably corrupt, for the given reason.
    Corrupt(String),
}

impl FileStatus {
    /// Returns the connection, or `None` unless the file is intact.
    pub fn connection(&self) -> Option<&Connection> {
        match self {
            FileStatus::Intact { connection, .. } => Some(connection),
            _ => None,
        }
    }
}

/// Returns the paths of a database, its WAL and its WAL index, in that order.
fn database_paths(path: &Path) -> [PathBuf; 3] {
    ["", "-wal", "-shm"].map(|suffix| with_suffix(path, suffix))
}

fn quarantine_suffix(incarnation: u64) -> String {
    format!(".damaged-{incarnation:016x}")
}

/// Appends `suffix` to the file name of `path`.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Opens a database file and returns its status. Runs an integrity check if a marker file requests
/// one or if the WAL is corrupt.
pub fn inspect_file(options: &StoreOptions, file: u32) -> Result<FileStatus, OpenError> {
    let dir = &options.data_dir;
    let path = file::path(dir, file);
    let io_error = |source| OpenError::io(&path, source);
    match fs::metadata(&path) {
        Ok(metadata) if metadata.len() == 0 => return Ok(FileStatus::Empty),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(FileStatus::Missing),
        Err(error) => return Err(io_error(error)),
    }
    vacuum::remove_partial_copy(&path).map_err(io_error)?;
    let wal_path = with_suffix(&path, "-wal");
    // After an unclean shutdown (non-empty WAL), evict the files from the OS page cache, which may
    // hold pages that never reached the disk. Pages missing from the database file are still in the
    // WAL and will be checkpointed again.
    if fs::metadata(&wal_path).is_ok_and(|wal_path| wal_path.len() > 0) {
        for file_path in [&path, &wal_path] {
            page_cache::evict(file_path).map_err(|source| OpenError::io(file_path, source))?;
        }
    }
    let wal_corruption = wal::find_corruption(&wal_path).map_err(io_error)?;
    if let Some(corruption) = wal_corruption {
        // Save a copy of the corrupt WAL, because SQLite replays the valid prefix and then
        // overwrites the file.
        let quarantine_path = with_suffix(&wal_path, &quarantine_suffix(options.fresh_incarnation));
        fs::copy(&wal_path, &quarantine_path).map_err(io_error)?;
        tracing::error!(
            path = %path.display(),
            aside = %quarantine_path.display(),
            damage = corruption,
            "corrupt WAL: commits were lost; a copy of the WAL was saved"
        );
    }
    let lost_commits = wal_corruption.is_some();
    let (connection, schema_status) = match file::open_writer(&path, options.max_file_bytes) {
        Ok(opened_database) => opened_database,
        Err(OpenError::Sqlite { source, .. }) if is_corruption(&source) => {
            return Ok(FileStatus::Corrupt(source.to_string()));
        }
        Err(error) => return Err(error),
    };
    if let SchemaStatus::Empty = schema_status {
        return Ok(FileStatus::Empty);
    }
    let needs_integrity_check = lost_commits || file::suspect_marker_path(dir, file).exists();
    let check_and_load = || -> rusqlite::Result<Result<_, FileCorruption>> {
        if needs_integrity_check {
            tracing::warn!(path = %path.display(), "running a full integrity check");
            if let Some(corruption) = check_integrity(&connection)? {
                return Ok(Err(FileCorruption::IntegrityCheck(corruption)));
            }
        }
        let limits = UnindexedLimits { max_rows: options.max_unindexed_rows };
        // This comes first, because it discards stale records of the indexing progress too.
        let leaf_index = leaf_storage::open(&connection, options.max_buffered_leaves)?;
        Ok(unindexed::load(&connection, limits)?.map(|rows| (rows, leaf_index)))
    };
    match check_and_load() {
        Ok(Ok((unindexed_rows, leaf_index))) => Ok(FileStatus::Intact {
            connection,
            lost_commits,
            unindexed_rows: Box::new(unindexed_rows),
            leaf_index: Box::new(leaf_index),
        }),
        Ok(Err(corruption)) => Ok(FileStatus::Corrupt(corruption.to_string())),
        Err(error) if is_corruption(&error) => Ok(FileStatus::Corrupt(error.to_string())),
        Err(error) => Err(OpenError::sqlite_error(&path, error)),
    }
}

/// Runs SQLite's integrity check and compares the key index with the rows. Returns the first
/// problem, or `None` if there is none.
fn check_integrity(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let first_error =
        connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0))?;
    if first_error != "ok" {
        return Ok(Some(first_error));
    }
    let has_bad_index_entry = connection
        .prepare(
            "SELECT 1 FROM places p LEFT JOIN items i ON i.id = p.id
             WHERE i.id IS NULL OR i.partition <> p.partition OR i.key <> p.key",
        )?
        .exists([])?;
    if has_bad_index_entry {
        return Ok(Some("an index entry points to a missing or wrong row".into()));
    }
    let indexed_below = file::get_property(connection, INDEXED_BELOW_PROPERTY)?.unwrap_or(1);
    let has_missing_index_entry = connection
        .prepare(&format!(
            "SELECT 1 FROM items i WHERE i.id < ?1 AND NOT {} AND NOT EXISTS
                 (SELECT 1 FROM places p WHERE p.partition = i.partition AND p.key = i.key)",
            unlinked_rows::may_be_unlinked_sql(connection)?
        ))?
        .exists([indexed_below.cast_signed()])?;
    Ok(has_missing_index_entry.then(|| "a row is missing from the index".into()))
}

/// Infers the number of database files from the file and marker names in `dir`. Returns `None` if
/// there are none.
pub fn file_count_from_names(dir: &Path) -> Option<u32> {
    let files = (0..MAX_FILES).rev();
    let mut existing_files = files.filter(|file| {
        file::path(dir, *file).exists() || file::suspect_marker_path(dir, *file).exists()
    });
    existing_files.next().map(|last_index| last_index + 1)
}

/// Durably marks a database file for an integrity check at the next startup.
pub fn mark_suspect(dir: &Path, file: u32) -> io::Result<()> {
    File::create(file::suspect_marker_path(dir, file))?.sync_all()?;
    sync_dir(dir)
}

/// Removes the marker files that request integrity checks. Called once every database file has been
/// verified or replaced.
pub fn clear_suspect_markers(dir: &Path, file_count: u32) -> Result<(), OpenError> {
    for file in 0..file_count {
        let marker_path = file::suspect_marker_path(dir, file);
        match fs::remove_file(&marker_path) {
            Ok(()) => tracing::info!(mark = %marker_path.display(), "removed suspect marker"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(OpenError::io(&marker_path, error)),
        }
    }
    sync_dir(dir).map_err(|error| OpenError::io(dir, error))
}

/// Renames a corrupt database and its WAL files to take them out of use. Call [`mark_suspect`]
/// first, so that the next startup can finish the replacement after a crash.
pub fn quarantine_file(
    dir: &Path,
    file: u32,
    incarnation: u64,
    corruption_reason: &str,
) -> Result<(), OpenError> {
    let path = file::path(dir, file);
    let quarantine_path = with_suffix(&path, &quarantine_suffix(incarnation));
    // Rename the database file first: after a crash, orphaned WAL and shared-memory files are
    // recognized as leftovers.
    for (from, to) in database_paths(&path).iter().zip(database_paths(&quarantine_path)) {
        match fs::rename(from, to) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(OpenError::io(from, error)),
        }
    }
    sync_dir(dir).map_err(|error| OpenError::io(dir, error))?;
    tracing::error!(
        path = %path.display(),
        aside = %quarantine_path.display(),
        damage = corruption_reason,
        "a database file is beyond repair and was quarantined; delete it once the node is rebuilt from peers"
    );
    Ok(())
}
