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

use rusqlite::Connection;

use super::cached;
use super::file::{self, Database, Kind};
use super::log;
use super::suspicion::is_damage;
use crate::held::sync_folder;
use crate::sqlite::unfiled::{self, Bounds, FILED_BELOW, Loaded};
use crate::sqlite::{MAX_FILES, OpenError, Options};

/// The condition of a database file at startup.
pub enum Found {
    /// The database file does not exist.
    Missing,
    /// The database file has zero length or no tables.
    Empty,
    /// The database file is usable. `lost_commits` is set if WAL corruption dropped commits.
    Sound {
        connection: Database,
        lost: bool,
        /// The rows that are not in the on-disk key index yet.
        loaded: Box<Loaded>,
    },
    /// The database file is unrecoverably corrupt, for the given reason.
    Damaged(String),
}

impl Found {
    /// Returns the connection, or `None` unless the file is intact.
    pub fn connection(&self) -> Option<&Connection> {
        match self {
            Found::Sound { connection, .. } => Some(connection),
            _ => None,
        }
    }
}

/// Returns the paths of a database, its WAL and its WAL index, in that order.
fn parts(path: &Path) -> [PathBuf; 3] {
    ["", "-wal", "-shm"].map(|suffix| with_suffix(path, suffix))
}

fn aside_suffix(incarnation: u64) -> String {
    format!(".damaged-{incarnation:016x}")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Opens a database file and returns its status. Runs an integrity check if the file is marked as
/// suspect or its WAL is corrupt.
pub fn examine(options: &Options, file: u32) -> Result<Found, OpenError> {
    let dir = &options.data_dir;
    let path = file::path(dir, file);
    let io_error = |source| OpenError::io(&path, source);
    match fs::metadata(&path) {
        Ok(found) if found.len() == 0 => return Ok(Found::Empty),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Missing),
        Err(error) => return Err(io_error(error)),
    }
    let log = with_suffix(&path, "-wal");
    // A non-empty WAL means an unclean shutdown, so cached pages may not be on disk. Any pages
    // missing from the database file are still in the WAL and will be checkpointed again.
    if fs::metadata(&log).is_ok_and(|log| log.len() > 0) {
        for part in [&path, &log] {
            cached::forget(part).map_err(|source| OpenError::io(part, source))?;
        }
    }
    let log_damage = log::damage(&log).map_err(io_error)?;
    if let Some(damage) = log_damage {
        // Keep a copy, because SQLite replays the valid prefix of the WAL and then overwrites the
        // file.
        let aside = with_suffix(&log, &aside_suffix(options.fresh_incarnation));
        fs::copy(&log, &aside).map_err(io_error)?;
        tracing::error!(
            path = %path.display(),
            aside = %aside.display(),
            damage,
            "the log of a file is damaged, and commits are lost with it; a copy is kept"
        );
    }
    let lost = log_damage.is_some();
    let (connection, kind) = match file::open_writer(&path, options.max_file_bytes) {
        Ok(opened) => opened,
        Err(OpenError::Sqlite { source, .. }) if is_damage(&source) => {
            return Ok(Found::Damaged(source.to_string()));
        }
        Err(error) => return Err(error),
    };
    if let Kind::Empty = kind {
        return Ok(Found::Empty);
    }
    let is_suspect = lost || file::mark_path(dir, file).exists();
    let look = || -> rusqlite::Result<Result<Loaded, String>> {
        if is_suspect {
            tracing::warn!(path = %path.display(), "a file is checked; this reads all of it");
            if let Some(damage) = check(&connection)? {
                return Ok(Err(damage));
            }
        }
        let bounds = Bounds { max_rows: options.max_unfiled_rows };
        unfiled::load(&connection, bounds)
    };
    match look() {
        Ok(Ok(loaded)) => Ok(Found::Sound { connection, lost, loaded: Box::new(loaded) }),
        Ok(Err(damage)) => Ok(Found::Damaged(damage)),
        Err(error) if is_damage(&error) => Ok(Found::Damaged(error.to_string())),
        Err(error) => Err(OpenError::sqlite(&path, error)),
    }
}

/// Runs SQLite's integrity check and compares the key index with the rows. Returns the first
/// problem, or `None` if there is none.
fn check(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let first =
        connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0))?;
    if first != "ok" {
        return Ok(Some(first));
    }
    let led_astray = connection
        .prepare(
            "SELECT 1 FROM places p LEFT JOIN items i ON i.id = p.id
             WHERE i.id IS NULL OR i.partition <> p.partition OR i.key <> p.key",
        )?
        .exists([])?;
    if led_astray {
        return Ok(Some("the index leads to a row that is not the item's".into()));
    }
    let filed_below = file::number(connection, FILED_BELOW)?.unwrap_or(1);
    let is_lacking = connection
        .prepare(
            "SELECT 1 FROM items i WHERE i.id < ?1 AND NOT EXISTS
                 (SELECT 1 FROM places p WHERE p.partition = i.partition AND p.key = i.key)",
        )?
        .exists([filed_below.cast_signed()])?;
    Ok(is_lacking.then(|| "a row is missing from the index".into()))
}

/// Infers the number of database files from the file and marker names in `dir`. Returns `None` if
/// there are none.
pub fn files_by_name(dir: &Path) -> Option<u32> {
    let files = (0..MAX_FILES).rev();
    let mut there = files
        .filter(|file| file::path(dir, *file).exists() || file::mark_path(dir, *file).exists());
    there.next().map(|last| last + 1)
}

/// Durably marks a database file for an integrity check at the next startup.
pub fn mark(dir: &Path, file: u32) -> io::Result<()> {
    File::create(file::mark_path(dir, file))?.sync_all()?;
    sync_folder(dir)
}

/// Removes all suspect markers. Called once every file has been verified or replaced.
pub fn unmark(dir: &Path, files: u32) -> Result<(), OpenError> {
    for file in 0..files {
        let mark = file::mark_path(dir, file);
        match fs::remove_file(&mark) {
            Ok(()) => tracing::info!(mark = %mark.display(), "a file is suspect no longer"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(OpenError::io(&mark, error)),
        }
    }
    sync_folder(dir).map_err(|error| OpenError::io(dir, error))
}

/// Renames a corrupt database and its WAL files. The file must already be marked as suspect, so
/// that the next startup can resume after a crash here.
pub fn set_aside(dir: &Path, file: u32, incarnation: u64, damage: &str) -> Result<(), OpenError> {
    let path = file::path(dir, file);
    let aside = with_suffix(&path, &aside_suffix(incarnation));
    // Rename the database first: WAL and shared-memory files without it are recognized as
    // leftovers.
    for (from, to) in parts(&path).iter().zip(parts(&aside)) {
        match fs::rename(from, to) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(OpenError::io(from, error)),
        }
    }
    sync_folder(dir).map_err(|error| OpenError::io(dir, error))?;
    tracing::error!(
        path = %path.display(),
        aside = %aside.display(),
        damage,
        "a file of the store is beyond repair. It is set aside, and an empty one takes its place \
         for the peers to fill; delete it when the node is whole again"
    );
    Ok(())
}
