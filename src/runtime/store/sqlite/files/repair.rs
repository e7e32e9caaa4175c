//! Replaces corrupt database files at startup. The readable rows are [salvaged](super::salvage) into
//! a new file, and the corrupt one is quarantined (renamed). If nothing is readable, the new file is
//! empty.
//!
//! Guarantees: only corruption leads to quarantine, and nothing is deleted. I/O errors, a full disk
//! and permission errors abort startup instead. An interrupted replacement resumes at the next
//! startup. If unknown rows may be missing, the store gets a new incarnation, and is incomplete until
//! `SqliteStore::mark_rebuilt` is called.
//!
//! A file with [bad pages](read_errors) may have the last copy of their rows. It stays in use if it
//! can be loaded and its copy would lack rows, unless it has Raft groups with peers.
//!
//! A file is quarantined if:
//! - SQLite reports on open that it is corrupt or not a database;
//! - the [definition](definitions) of a table is damaged;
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

use kinfold_base::shared_file::{SharedFile, sync_dir};
use rusqlite::Connection;

use super::corruption::is_corruption;
use super::file::{self, Database, SchemaStatus};
use super::salvage::{Damage, Source, wrong_type_condition};
use super::tables::LossClass;
use super::vfs::read_errors;
use super::{definitions, page_cache, system, vacuum, wal};
use crate::leaf_index::LeafIndex;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sqlite::strict::salvage::{Verdict, repair_copy};
use crate::sqlite::strict::{StoreKind, raft_log, unlinked_rows};
use crate::sqlite::unindexed::{
    self, FileCorruption, INDEXED_BELOW_PROPERTY, RecoveredIndexState, UnindexedLimits,
};
use crate::sqlite::{MAX_FILES, OpenError, StoreOptions, leaf_storage};

/// Suffix of a salvaged copy while it is being written.
const PARTIAL_SUFFIX: &str = ".salvaging";
/// Suffix of a complete salvaged copy, until it has replaced the corrupt file.
const SALVAGED_SUFFIX: &str = ".salvaged";
/// Extension of the marker that records a corrupt WAL until the store has recorded its loss. An
/// interrupted startup may leave no other evidence.
const LOST_COMMITS_EXTENSION: &str = "lost-commits";
/// The store property of a salvaged file that holds its [`Loss`], until startup has dealt with that.
pub const SALVAGED_PROPERTY: &str = "salvaged";

/// What a usable file has lost, in order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Loss {
    /// Nothing, except rows that read as corrupt.
    None,
    /// Its change log, so positions in that log are invalid.
    ChangeLog,
    /// Rows or commits, which now read as absent or outdated.
    Rows,
}

impl Loss {
    /// Returns what the file lost when it was salvaged, or `None` if it was not just salvaged.
    pub fn of_salvage(connection: &Connection) -> rusqlite::Result<Option<Loss>> {
        let decode =
            |number| [Loss::None, Loss::ChangeLog].into_iter().find(|l| *l as u64 == number);
        let number = file::get_property(connection, SALVAGED_PROPERTY)?;
        Ok(number.map(|number| decode(number).unwrap_or(Loss::Rows)))
    }
}

/// The damage of a file that stays in use.
pub struct Corruption {
    pub reason: String,
    pub has_bad_pages: bool,
}

/// The result of an attempt to salvage a file.
enum Salvage {
    Written,
    /// The file must be replaced by an empty one.
    Impossible,
    /// No copy was kept, because it lacks rows that may be intact in the file.
    Incomplete,
}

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
        /// The corruption that remains, because a salvaged copy did not fit or would lack rows.
        corruption: Option<Corruption>,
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

/// Opens a database file and returns its status. Salvages the file if it is corrupt, and runs an
/// integrity check first if a marker file requests one or if the WAL is corrupt.
pub fn inspect_file(
    options: &StoreOptions,
    file: u32,
    kind: StoreKind,
) -> Result<FileStatus, OpenError> {
    install_salvaged_copy(options, file, "its salvage was interrupted")?;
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
    let had_wal = wal_path.exists();
    // After an unclean shutdown (non-empty WAL), evict the files from the OS page cache, which may
    // hold pages that never reached the disk. Pages missing from the database file are still in the
    // WAL and will be checkpointed again.
    if fs::metadata(&wal_path).is_ok_and(|wal_path| wal_path.len() > 0)
        && !is_planted(PlantedBug::PageCacheTrusted)
    {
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
        File::open(&quarantine_path).and_then(|copy| copy.sync_all()).map_err(io_error)?;
        create_marker(&path, LOST_COMMITS_EXTENSION).map_err(io_error)?;
        tracing::error!(
            path = %path.display(),
            aside = %quarantine_path.display(),
            damage = corruption,
            "corrupt WAL: commits were lost; a copy of the WAL was saved"
        );
    }
    let lost_commits =
        path.with_extension(LOST_COMMITS_EXTENSION).try_exists().map_err(io_error)?;
    let needs_check = lost_commits || file::suspect_marker_path(dir, file).exists();
    let load = |needs_check| {
        read_errors::without_failures(|| load_file(options, &path, lost_commits, needs_check))
            .map_err(io_error)?
    };
    read_errors::take_bad_page();
    let reason = match load(needs_check)? {
        FileStatus::Corrupt(reason) if !is_planted(PlantedBug::CorruptFileNotSalvaged) => reason,
        status => return Ok(status),
    };

    tracing::warn!(path = %path.display(), damage = reason, "salvaging a corrupt database file");
    let has_bad_pages = read_errors::take_bad_page();
    let keeps_rows = has_bad_pages && load(false)?.connection().is_some();
    let result = write_salvaged_copy(options, &path, kind, lost_commits, keeps_rows);
    read_errors::take_bad_page();
    remove_if_present(&with_suffix(&path, PARTIAL_SUFFIX))?;
    if !had_wal && fs::metadata(&wal_path).is_ok_and(|wal| wal.len() == 0) {
        // Reading the file has created these.
        database_paths(&path)[1..].iter().try_for_each(|path| remove_if_present(path))?;
    }
    let keep = |reason| {
        let mut status = load(false)?;
        if let FileStatus::Intact { corruption, .. } = &mut status {
            *corruption = Some(Corruption { reason, has_bad_pages });
        }
        Ok(status)
    };
    match result {
        Ok(Salvage::Written) => {
            install_salvaged_copy(options, file, &reason).and_then(|()| load(false))
        }
        Ok(Salvage::Impossible) => Ok(FileStatus::Corrupt(reason)),
        Ok(Salvage::Incomplete) => keep(reason),
        // Serving most of the rows is better than serving none.
        Err(error @ OpenError::NoSpaceToSalvage { .. }) => match keep(reason)? {
            status @ FileStatus::Intact { .. } => {
                tracing::error!("{error}");
                Ok(status)
            }
            _ => Err(error),
        },
        Err(error) => Err(error),
    }
}

/// Durably records that a file's WAL was deleted, with the commits in it.
pub fn record_missing_wal(dir: &Path, file: u32) -> Result<(), OpenError> {
    let path = file::wal_path(dir, file);
    tracing::error!(path = %path.display(), "the WAL is missing after a crash: commits may be lost, unless the sqlite3 shell has merged it into the database since");
    create_marker(&file::path(dir, file), LOST_COMMITS_EXTENSION)
        .map_err(|source| OpenError::io(&path, source))
}

/// Opens a file that is not empty, and loads its indexes.
fn load_file(
    options: &StoreOptions,
    path: &Path,
    lost_commits: bool,
    needs_integrity_check: bool,
) -> Result<FileStatus, OpenError> {
    let (connection, schema_status) = match file::open_writer(path, options.max_file_bytes) {
        Ok(opened_database) => opened_database,
        Err(OpenError::Sqlite { source, .. }) if is_corruption(&source) => {
            return Ok(FileStatus::Corrupt(source.to_string()));
        }
        Err(error) => return Err(error),
    };
    if let SchemaStatus::Empty = schema_status {
        return Ok(FileStatus::Empty);
    }
    let check_and_load = || -> rusqlite::Result<Result<_, FileCorruption>> {
        if let Some(definition) = definitions::find_damaged(&connection)?.pop() {
            return Ok(Err(FileCorruption::Definition(definition.name)));
        }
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
            corruption: None,
            unindexed_rows: Box::new(unindexed_rows),
            leaf_index: Box::new(leaf_index),
        }),
        Ok(Err(corruption)) => Ok(FileStatus::Corrupt(corruption.to_string())),
        Err(error) if is_corruption(&error) => Ok(FileStatus::Corrupt(error.to_string())),
        Err(error) => Err(OpenError::sqlite_error(path, error)),
    }
}

/// Writes a complete, durable copy of a corrupt file's readable contents beside it. With
/// `keeps_rows`, that must have every row that may be the last copy.
fn write_salvaged_copy(
    options: &StoreOptions,
    path: &Path,
    kind: StoreKind,
    lost_commits: bool,
    keeps_rows: bool,
) -> Result<Salvage, OpenError> {
    let io_error = |source| OpenError::io(path, source);
    let needed_bytes = fs::metadata(path).map_err(io_error)?.len();
    let no_space_error = || OpenError::NoSpaceToSalvage { path: path.to_owned(), needed_bytes };
    let sqlite_error = |source: rusqlite::Error| match source.sqlite_error_code() {
        Some(rusqlite::ErrorCode::DiskFull) => no_space_error(),
        _ => OpenError::sqlite_error(path, source),
    };
    let source = read_errors::without_failures(|| Source::open(path)).map_err(io_error)?;
    let Some(source) = source.map_err(sqlite_error)? else {
        return Ok(Salvage::Impossible);
    };
    let partial_path = with_suffix(path, PARTIAL_SUFFIX);
    remove_if_present(&partial_path)?;
    let disk = system::disk_space(&options.data_dir).ok().filter(|disk| disk.size_bytes > 0);
    if disk.is_some_and(|disk| disk.free_bytes < needed_bytes) {
        return Err(no_space_error());
    }

    let descriptor =
        SharedFile::open_or_create(&partial_path, file::FILE_MODE).map_err(io_error)?;
    let copy = Connection::open(&partial_path).map_err(sqlite_error)?;
    let damage = read_errors::without_failures(|| source.copy_to(&copy));
    let damage = damage.map_err(io_error)?.map_err(sqlite_error)?;
    if keeps_rows
        && (damage.unreadable_rows > 0 || damage.has_unknown_keys)
        && (kind == StoreKind::Main || !raft_log::has_peers(&copy).map_err(sqlite_error)?)
    {
        return Ok(Salvage::Incomplete);
    }
    let loss = match kind {
        StoreKind::Main => repair_main_copy(&copy, &damage).map_err(sqlite_error)?,
        StoreKind::Strict => match repair_copy(&copy, &damage).map_err(sqlite_error)? {
            Verdict::Keep { has_lost_items: true } => Loss::Rows,
            Verdict::Keep { has_lost_items: false } => Loss::None,
            Verdict::Discard => return Ok(Salvage::Impossible),
            Verdict::Unusable => return Err(OpenError::RaftStateLost { path: path.to_owned() }),
        },
    };
    let loss = if lost_commits { Loss::Rows } else { loss };
    file::set_property(&copy, SALVAGED_PROPERTY, loss as u64).map_err(sqlite_error)?;
    drop((copy, source));

    if !is_planted(PlantedBug::SalvagedCopyNotSynced) {
        descriptor.sync_all().map_err(io_error)?;
    }
    fs::rename(&partial_path, with_suffix(path, SALVAGED_SUFFIX)).map_err(io_error)?;
    tracing::warn!(
        path = %path.display(),
        unreadable_rows = damage.unreadable_rows,
        may_lack_other_rows = damage.has_unknown_keys,
        "salvaged the readable rows"
    );
    Ok(Salvage::Written)
}

/// Empties the change log of a salvaged copy if it has gaps, and returns what the copy has lost.
fn repair_main_copy(copy: &Connection, damage: &Damage) -> rusqlite::Result<Loss> {
    let has_lost_change_log = damage.affects(&[LossClass::ChangeLog, LossClass::Properties]);
    if has_lost_change_log {
        copy.execute_batch(
            "DROP TABLE IF EXISTS changes; DROP TABLE IF EXISTS turns; DROP TABLE IF EXISTS agreed",
        )?;
    }
    Ok(if damage.has_unknown_keys || damage.affects(&[LossClass::Metadata]) {
        Loss::Rows
    } else if has_lost_change_log {
        Loss::ChangeLog
    } else {
        Loss::None
    })
}

/// Replaces a corrupt file by its salvaged copy, if there is one.
fn install_salvaged_copy(options: &StoreOptions, file: u32, reason: &str) -> Result<(), OpenError> {
    let dir = &options.data_dir;
    let path = file::path(dir, file);
    let io_error = |source| OpenError::io(&path, source);
    let copy_path = with_suffix(&path, SALVAGED_SUFFIX);
    if !copy_path.try_exists().map_err(io_error)? {
        return Ok(());
    }
    mark_suspect(dir, file).map_err(io_error)?;
    quarantine_file(dir, file, options.fresh_incarnation, reason)?;
    fs::rename(copy_path, &path).and_then(|()| sync_dir(dir)).map_err(io_error)
}

fn remove_if_present(path: &Path) -> Result<(), OpenError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(OpenError::io(path, error)),
        _ => Ok(()),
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
    let mut tables = connection.prepare("SELECT name FROM sqlite_schema WHERE type = 'table'")?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        let has_wrong_type = wrong_type_condition(connection, &table)?;
        if connection
            .prepare(&format!("SELECT 1 FROM \"{table}\" WHERE {has_wrong_type}"))?
            .exists([])?
        {
            return Ok(Some(format!("a value in the table {table} has the wrong type")));
        }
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
                 (SELECT 1 FROM places p
                  WHERE p.partition = i.partition AND p.key = i.key AND p.id = i.id)",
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
    mark_path_suspect(&file::path(dir, file))
}

/// Like [`mark_suspect`], for the database file at `path`.
pub fn mark_path_suspect(path: &Path) -> io::Result<()> {
    create_marker(path, "suspect")
}

fn create_marker(path: &Path, extension: &str) -> io::Result<()> {
    File::create(path.with_extension(extension))?.sync_all()?;
    sync_dir(path.parent().expect("a database file is in a directory"))
}

/// Removes the marker files that request integrity checks. Called once every database file has been
/// verified or replaced.
pub fn clear_suspect_markers(dir: &Path, file_count: u32) -> Result<(), OpenError> {
    for file in 0..file_count {
        let marker_path = file::suspect_marker_path(dir, file);
        remove_if_present(&marker_path.with_extension(LOST_COMMITS_EXTENSION))?;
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
    let is_present = path.try_exists().map_err(|error| OpenError::io(&path, error))?;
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
    if !is_present {
        // An operator, an archive or an interrupted quarantine has already moved it.
        tracing::warn!(path = %path.display(), "replacing a missing database file with an empty one");
        return Ok(());
    }
    tracing::error!(
        path = %path.display(),
        aside = %quarantine_path.display(),
        damage = corruption_reason,
        "a corrupt database file was quarantined; delete it once `kinfold cluster status` shows neither data loss nor under-replicated partitions"
    );
    Ok(())
}
