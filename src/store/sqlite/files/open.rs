//! Store startup and clean shutdown.
//!
//! Guarantees:
//! - Only one process opens a data directory at a time.
//! - A file that is missing, belongs to another store or has a newer schema causes an error that
//!   names it.
//! - Only an unrecoverably corrupt file is replaced. The store then reports the loss and gets a new
//!   incarnation.
//! - Interrupted store creation is completed at the next startup.
//! - The clean-shutdown flag is durably cleared before the first write and set after the last.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use rusqlite::{Connection, ErrorCode};

use super::file::{self, Database, Kind};
use super::repair::{self, Found};
use crate::held::sync_folder;
use crate::protocol::effect::StoreError;
use crate::sqlite::unfiled::{self, Bounds, Loaded};

/// Maximum number of database files. Each costs a writer thread and one page cache per reader.
pub const MAX_FILES: u32 = 64;

/// Upper bound on the default number of database files. Beyond it, writers mostly contend for
/// fsyncs on the same disk.
const MAX_DEFAULT_FILES: usize = 8;

/// Capacity of each file's write queue; further writes are rejected. It holds a few batches, which
/// limits queueing delay to a few fsyncs.
pub const MAX_QUEUED_CHANGES: usize = 4096;

/// Capacity of each file's write queue in bytes.
pub const MAX_QUEUED_CHANGE_BYTES: usize = 64 * 1024 * 1024;

/// Capacity of the read queue. At a few microseconds per read, a full queue drains well within a
/// request timeout.
pub const MAX_QUEUED_READS: usize = 16 * 1024;

/// The failures that an acknowledged commit survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Commits survive power loss: each is fsynced before it is acknowledged.
    #[default]
    Commit,
    /// Commits survive a process crash only: the OS writes them to disk asynchronously.
    Os,
}

/// Callback invoked with the error when a commit failure makes a database file reject all further
/// writes.
pub type OnFailedCommit = Arc<dyn Fn(&StoreError) + Send + Sync>;

/// Options for opening a SQLite store.
#[derive(Clone)]
pub struct Options {
    /// Directory of the database files. Created if it does not exist.
    pub data_dir: PathBuf,
    /// Number of database files in a new store, `1..=MAX_FILES`. Defaults to one per two cores, at
    /// most eight. Cannot be changed after creation.
    pub files: Option<u32>,
    pub durability: Durability,
    /// A new random number, used as the incarnation if the store is new or may have lost data.
    pub fresh_incarnation: u64,
    /// Maximum number of queued writes per database file.
    pub max_queued_changes: usize,
    /// Maximum total size of the queued writes per database file.
    pub max_queued_change_bytes: usize,
    pub max_queued_reads: usize,
    /// Maximum number of rows per database file that are not yet in the on-disk key index.
    pub max_unfiled_rows: usize,
    /// Size limit of each database file. Writes that would exceed it fail with
    /// [`StoreError::Full`].
    pub max_file_bytes: Option<u64>,
    /// Called on a store thread when an fsync fails, before any client gets a response. A server
    /// can exit here to be restarted by its supervisor.
    pub on_failed_commit: Option<OnFailedCommit>,
}

impl Options {
    /// Returns the default options for the given data directory.
    pub fn new(data_dir: impl Into<PathBuf>, fresh_incarnation: u64) -> Self {
        Options {
            data_dir: data_dir.into(),
            files: None,
            durability: Durability::Commit,
            fresh_incarnation,
            max_queued_changes: MAX_QUEUED_CHANGES,
            max_queued_change_bytes: MAX_QUEUED_CHANGE_BYTES,
            max_queued_reads: MAX_QUEUED_READS,
            max_unfiled_rows: unfiled::MAX_ROWS,
            max_file_bytes: None,
            on_failed_commit: None,
        }
    }
}

/// An error that prevents the store from opening.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use {path}: {source}; see to the disk and its permissions, then start again")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is in use by another process")]
    InUse { path: PathBuf },
    #[error("{path}: {source}{}", advice(source))]
    Sqlite { path: PathBuf, source: rusqlite::Error },
    #[error("{path} is a database of something else")]
    NotOurs { path: PathBuf },
    #[error(
        "{path} was written by a later release (schema {found}; this one knows {known}); start that release"
    )]
    Newer { path: PathBuf, found: i64, known: i64 },
    #[error(
        "{path} is missing, and with it the items that it held: mount or restore it. If it is \
         lost, make an empty file {mark}, and it is begun anew for the peers to fill"
    )]
    Missing { path: PathBuf, mark: PathBuf },
    #[error("{path} belongs to another store than the files beside it")]
    Foreign { path: PathBuf },
    #[error("a store has 1 to {MAX_FILES} files, not {0}")]
    FileCount(u32),
}

/// Returns the remedy to append to a disk or permission error, or an empty string for other errors.
fn advice(error: &rusqlite::Error) -> &'static str {
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => "; nothing was changed: make room, then start again",
        Some(
            ErrorCode::SystemIoFailure
            | ErrorCode::CannotOpen
            | ErrorCode::ReadOnly
            | ErrorCode::PermissionDenied,
        ) => {
            "; nothing was changed: see to the disk, how it is mounted and to whom the file \
             belongs, then start again"
        }
        _ => "",
    }
}

impl OpenError {
    pub fn sqlite(path: &Path, source: rusqlite::Error) -> Self {
        OpenError::Sqlite { path: path.to_owned(), source }
    }

    pub fn io(path: &Path, source: io::Error) -> Self {
        OpenError::Io { path: path.to_owned(), source }
    }
}

/// Lifecycle states of the store, persisted as the `state` property of file 0.
mod state {
    /// The database files are still being created, so the store has never held an item.
    pub const MAKING: u64 = 0;
    /// The store was shut down cleanly.
    pub const CLEAN: u64 = 1;
    /// The store is open and fsyncs every commit.
    pub const OPEN_COMMIT: u64 = 2;
    /// The store is open and does not fsync commits, so power loss may lose some.
    pub const OPEN_OS: u64 = 3;
}

/// Locks the data directory, creating it if necessary.
pub fn lock(dir: &Path) -> Result<File, OpenError> {
    let failed = |source| OpenError::io(dir, source);
    let made = !dir.exists();
    std::fs::create_dir_all(dir).map_err(failed)?;
    let path = dir.join("lock");
    let lock = File::create(&path).map_err(|source| OpenError::io(&path, source))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(OpenError::InUse { path: dir.into() }),
        Err(TryLockError::Error(source)) => return Err(OpenError::io(&path, source)),
    }
    // Fsync the parent, or power loss could drop the new directory and the store with it. SQLite
    // fsyncs the data directory itself.
    if made && let Some(parent) = dir.canonicalize().map_err(failed)?.parent() {
        sync_folder(parent).map_err(|source| OpenError::io(parent, source))?;
    }
    Ok(lock)
}

/// The store's database files, opened and validated.
pub struct Opened {
    pub files: Vec<(Database, Loaded)>,
    /// Whether the store has lost items and must be rebuilt from peers.
    pub replaced: bool,
}

/// Opens all database files, replacing unrecoverably corrupt ones with empty files.
///
/// Store creation starts and ends with a write to file 0, so an interrupted creation is detected.
/// Repeating it is safe because the store has no items yet.
pub fn open_files(options: &Options) -> Result<Opened, OpenError> {
    let dir = &options.data_dir;
    let by_name = repair::files_by_name(dir);
    let mut found = Vec::new();
    for file in 0..by_name.unwrap_or(0) {
        found.push(repair::examine(options, file)?);
    }
    // A single empty file means that store creation was interrupted at the very start.
    if matches!(found[..], [] | [Found::Empty]) {
        make_first(options)?;
        found = vec![repair::examine(options, 0)?];
    }
    let plan = plan(options, &found)?;
    found.resize_with(plan.files as usize, || Found::Missing);
    check_names(dir, &plan, &found)?;
    let (forgot, replace) = losses(dir, &plan, &found)?;
    if forgot || !replace.is_empty() {
        replace_files(options, &mut found, &replace)?;
    }
    let mut files = Vec::new();
    for (found, file) in found.into_iter().zip(0u32..) {
        let numbers = [
            ("store", plan.store),
            ("file", u64::from(file)),
            ("files", u64::from(plan.files)),
            ("incarnation", options.fresh_incarnation),
            ("state", state::OPEN_COMMIT),
            ("replaced", 1),
        ];
        // Store-wide properties are stored only in file 0.
        let numbers = if file == 0 { &numbers } else { &numbers[..3] };
        let (connection, loaded) = match found {
            Found::Sound { connection, loaded, .. } => (connection, *loaded),
            _ => {
                let connection = make(dir, file, options.max_file_bytes, numbers)?;
                let bounds = Bounds { max_rows: options.max_unfiled_rows };
                (connection, Loaded::nothing(bounds))
            }
        };
        // Backfill the file count. Earlier releases stored it only in file 0, so it was lost with
        // that file.
        let sqlite = |source| OpenError::sqlite(&file::path(dir, file), source);
        if file::number(&connection, "files").map_err(sqlite)?.is_none() {
            file::set_number(&connection, "files", u64::from(plan.files)).map_err(sqlite)?;
        }
        files.push((connection, loaded));
    }
    let first = file::path(dir, 0);
    let sqlite = |source| OpenError::sqlite(&first, source);
    let replaced = file::number(&files[0].0, "replaced").map_err(sqlite)? == Some(1);
    repair::unmark(dir, plan.files)?;
    Ok(Opened { files, replaced })
}

/// Returns whether any file lost commits that were acknowledged as durable, and the files to
/// replace, each with a reason.
fn losses(
    dir: &Path,
    plan: &StoreFiles,
    found: &[Found],
) -> Result<(bool, Vec<(u32, String)>), OpenError> {
    let mut forgot = false;
    let mut replace = Vec::new();
    for (found, file) in found.iter().zip(0u32..) {
        let damage = match found {
            Found::Sound { lost, .. } => {
                // Without fsync, lost commits are expected, and anti-entropy restores them from
                // peers.
                forgot |= *lost && plan.state != state::OPEN_OS;
                continue;
            }
            Found::Missing | Found::Empty if plan.state == state::MAKING => continue,
            Found::Missing if !file::mark_path(dir, file).exists() => {
                return Err(OpenError::Missing {
                    path: file::path(dir, file),
                    mark: file::mark_path(dir, file),
                });
            }
            Found::Missing => "it was set aside before".to_owned(),
            Found::Empty => "it is empty".to_owned(),
            Found::Damaged(damage) => damage.clone(),
        };
        replace.push((file, damage));
    }
    Ok((forgot, replace))
}

/// The store's id, file count and lifecycle state, as recorded in its database files.
struct StoreFiles {
    store: u64,
    files: u32,
    /// The lifecycle state recorded in file 0.
    state: u64,
}

/// Starts creating a new store by creating database file 0.
fn make_first(options: &Options) -> Result<(), OpenError> {
    let files = options.files.unwrap_or_else(default_files);
    if !(1..=MAX_FILES).contains(&files) {
        return Err(OpenError::FileCount(files));
    }
    let numbers = [
        ("store", options.fresh_incarnation),
        ("file", 0),
        ("files", u64::from(files)),
        ("incarnation", options.fresh_incarnation),
        ("state", state::MAKING),
    ];
    make(&options.data_dir, 0, options.max_file_bytes, &numbers).map(drop)
}

fn make(
    dir: &Path,
    file: u32,
    max_bytes: Option<u64>,
    numbers: &[(&str, u64)],
) -> Result<Database, OpenError> {
    let path = file::path(dir, file);
    let (connection, kind) = file::open_writer(&path, max_bytes)?;
    assert!(matches!(kind, Kind::Empty), "a file is made where none is");
    file::create(&connection, numbers).map_err(|source| OpenError::sqlite(&path, source))?;
    Ok(connection)
}

/// Reads the manifest from file 0, or from another intact file if file 0 is lost. Falls back to the
/// file names for the file count, which earlier releases stored only in file 0.
fn plan(options: &Options, found: &[Found]) -> Result<StoreFiles, OpenError> {
    let dir = &options.data_dir;
    let mut sound = found.iter().zip(0u32..);
    let Some((connection, file)) =
        sound.find_map(|(found, file)| Some((found.connection()?, file)))
    else {
        return Ok(StoreFiles {
            store: options.fresh_incarnation,
            files: found.len() as u32,
            state: state::OPEN_COMMIT,
        });
    };
    let path = file::path(dir, file);
    let number = |name| {
        let number = file::number(connection, name);
        number.map_err(|source| OpenError::sqlite(&path, source))
    };
    let foreign = || OpenError::Foreign { path: path.clone() };
    let store = number("store")?.ok_or_else(|| OpenError::NotOurs { path: path.clone() })?;
    let files = match number("files")? {
        None if file > 0 => found.len() as u32,
        files => files
            .and_then(|files| u32::try_from(files).ok())
            .filter(|files| (1..=MAX_FILES).contains(files))
            .ok_or_else(foreign)?,
    };
    if options.files.is_some_and(|wanted| wanted != files) {
        tracing::warn!(files, "the store was made with this many files and keeps them");
    }
    let state = match file {
        0 => number("state")?.ok_or_else(foreign)?,
        _ => state::OPEN_COMMIT,
    };
    Ok(StoreFiles { store, files, state })
}

/// Checks that every intact file has this store's id, and that its recorded index matches its file
/// name.
fn check_names(dir: &Path, plan: &StoreFiles, found: &[Found]) -> Result<(), OpenError> {
    for (found, file) in found.iter().zip(0u32..) {
        let Some(connection) = found.connection() else {
            continue;
        };
        let path = file::path(dir, file);
        let number = |name| {
            let number = file::number(connection, name);
            number.map_err(|source| OpenError::sqlite(&path, source))
        };
        let named =
            number("store")? == Some(plan.store) && number("file")? == Some(u64::from(file));
        if !named {
            return Err(OpenError::Foreign { path });
        }
    }
    Ok(())
}

/// Persists a new incarnation, then quarantines the corrupt files.
fn replace_files(
    options: &Options,
    found: &mut [Found],
    replace: &[(u32, String)],
) -> Result<(), OpenError> {
    let dir = &options.data_dir;
    for (file, _) in replace {
        repair::mark(dir, *file).map_err(|source| OpenError::io(dir, source))?;
    }
    if let Some(first) = found[0].connection() {
        let fresh = || {
            let transaction = first.unchecked_transaction()?;
            file::set_number(first, "incarnation", options.fresh_incarnation)?;
            file::set_number(first, "replaced", 1)?;
            transaction.commit()
        };
        fresh().map_err(|source| OpenError::sqlite(&file::path(dir, 0), source))?;
    }
    for (file, damage) in replace {
        found[*file as usize] = Found::Missing;
        repair::set_aside(dir, *file, options.fresh_incarnation, damage)?;
    }
    Ok(())
}

/// Returns one database file per two cores, which leaves half of the cores for serving requests.
fn default_files() -> u32 {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, MAX_DEFAULT_FILES) as u32
}

/// The property name and value written to file 0 once the store has been rebuilt from peers.
pub const REFILLED: (&str, u64) = ("replaced", 0);

/// Durably records that the store is open and in which durability mode. Returns the store's
/// incarnation.
pub fn wake(first: &Connection, options: &Options) -> rusqlite::Result<u64> {
    let transaction = first.unchecked_transaction()?;
    let recorded = file::number(first, "incarnation")?;
    // Commits may be lost if the previous run did not fsync and did not shut down cleanly. The
    // current durability setting is irrelevant.
    let forgetful = file::number(first, "state")? == Some(state::OPEN_OS);
    let incarnation = match recorded {
        Some(incarnation) if !forgetful => incarnation,
        _ => options.fresh_incarnation,
    };
    file::set_number(first, "incarnation", incarnation)?;
    let open = match options.durability {
        Durability::Commit => state::OPEN_COMMIT,
        Durability::Os => state::OPEN_OS,
    };
    file::set_number(first, "state", open)?;
    transaction.commit()?;
    Ok(incarnation)
}

/// Checkpoints and truncates every WAL, then sets the clean-shutdown flag, so that all data is
/// durable before the flag is.
pub fn rest(connections: &[Database]) -> rusqlite::Result<()> {
    for connection in connections {
        file::checkpoint(connection, true)?;
    }
    let first = &connections[0];
    file::set_durability(first, Durability::Commit)?;
    file::set_number(first, "state", state::CLEAN)?;
    file::checkpoint(first, true).map(drop)
}
