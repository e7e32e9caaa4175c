//! Opens a store, and closes it in order.
//!
//! Promises: one process at a time opens a directory; missing, foreign or newer files are refused
//! by name, and never replaced by new ones; only a file that is damaged beyond repair is replaced
//! (repair.rs), and the store then says so and has a fresh incarnation; a store whose making was
//! interrupted is made again; the mark of a clean end is durable before the first change and after
//! the last.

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

/// How many files a store may have: each costs a thread and, with every reader, a page cache.
pub const MAX_FILES: u32 = 64;

/// How many files a new store gets at most by default; with more files, writers wait mainly for
/// syncs to the same disk.
const MAX_DEFAULT_FILES: usize = 8;

/// How many changes may wait for one file before further ones are refused: a few batches, so that
/// the last one waits for a few syncs.
pub const MAX_QUEUED_CHANGES: usize = 4096;

/// How many bytes of changes may wait for one file.
pub const MAX_QUEUED_CHANGE_BYTES: usize = 64 * 1024 * 1024;

/// How many reads may wait: at some microseconds each, far less than a timeout.
pub const MAX_QUEUED_READS: usize = 16 * 1024;

/// What a commit survives once it is answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Loss of power: the store syncs every commit to the disk.
    #[default]
    Commit,
    /// The end of the process: the operating system has the commit and writes it out in its own
    /// time.
    Os,
}

/// Called with the reason when a file takes no more changes; see writer.rs.
pub type OnFailedCommit = Arc<dyn Fn(&StoreError) + Send + Sync>;

/// How to open a store.
#[derive(Clone)]
pub struct Options {
    /// The directory that holds the files; made if it does not exist.
    pub data_dir: PathBuf,
    /// How many files a new store has, `1..=MAX_FILES`; by default one for every two cores, at most
    /// eight. A store keeps this number for life.
    pub files: Option<u32>,
    pub durability: Durability,
    /// A freshly drawn random number: the incarnation if the store is new or needs another one.
    pub fresh_incarnation: u64,
    /// Per file.
    pub max_queued_changes: usize,
    /// Per file.
    pub max_queued_change_bytes: usize,
    pub max_queued_reads: usize,
    /// Per file: how many rows the index may lack, see unfiled.rs.
    pub max_unfiled_rows: usize,
    /// Changes that would make a file larger are answered
    /// [`StoreError::Full`].
    pub max_file_bytes: Option<u64>,
    /// Called on a thread of the store when a sync failed, before any client is answered. A server
    /// whose supervisor is to start it again ends the process here.
    pub on_failed_commit: Option<OnFailedCommit>,
}

impl Options {
    /// The usual options.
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

/// Why a store was not opened.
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

/// What to do about an error that came from the disk and not from the data.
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

/// The values of `store.state` in file 0.
mod state {
    /// The files are still being made: the store has never held an item.
    pub const MAKING: u64 = 0;
    /// Closed in order.
    pub const CLEAN: u64 = 1;
    /// Open; every commit is synced.
    pub const OPEN_COMMIT: u64 = 2;
    /// Open; a power cut may lose commits.
    pub const OPEN_OS: u64 = 3;
}

/// Makes the directory if need be, and locks it.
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
    // If a power cut lost the directory's entry, the store would be lost, too. SQLite syncs the
    // entries inside the directory.
    if made && let Some(parent) = dir.canonicalize().map_err(failed)?.parent() {
        sync_folder(parent).map_err(|source| OpenError::io(parent, source))?;
    }
    Ok(lock)
}

/// All files, ready to serve.
pub struct Opened {
    pub files: Vec<(Database, Loaded)>,
    /// Whether the store has lost items that it once held, which the peers must send again.
    pub replaced: bool,
}

/// Opens every file. Files that are damaged beyond repair are replaced by empty ones, see
/// repair.rs.
///
/// Making a store begins and ends with file 0. So an interrupted making is recognized, and the
/// store is made again: it has held no item yet.
pub fn open_files(options: &Options) -> Result<Opened, OpenError> {
    let dir = &options.data_dir;
    let by_name = repair::files_by_name(dir);
    let mut found = Vec::new();
    for file in 0..by_name.unwrap_or(0) {
        found.push(repair::examine(options, file)?);
    }
    // A store whose only file is empty was interrupted at the very start of its making.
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
        // Only file 0 has the numbers of the store as a whole.
        let numbers = if file == 0 { &numbers } else { &numbers[..3] };
        let (connection, loaded) = match found {
            Found::Sound { connection, loaded, .. } => (connection, *loaded),
            _ => {
                let connection = make(dir, file, options.max_file_bytes, numbers)?;
                let bounds = Bounds { max_rows: options.max_unfiled_rows };
                (connection, Loaded::nothing(bounds))
            }
        };
        // Earlier releases wrote this number into file 0 alone, so that it was lost with that file.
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

/// Whether a file has lost commits that it had promised to keep, and which files must be replaced,
/// with the reasons.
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
                // Under a durability that may lose commits anyway, the peers restore what was lost.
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

/// What the files say about the store.
struct StoreFiles {
    store: u64,
    files: u32,
    /// The state in file 0.
    state: u64,
}

/// Makes file 0, and with it the store.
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

/// Finds out which files the store has: from file 0, or from another file if file 0 is lost. The
/// last resort are the files' names, since an earlier release made stores whose other files do not
/// have the number.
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

/// Checks that every sound file belongs to this store and has the name that its number asks for.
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

/// Takes a fresh incarnation, and then sets the damaged files aside.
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

/// One file for every two cores: the other core serves requests.
fn default_files() -> u32 {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, MAX_DEFAULT_FILES) as u32
}

/// The number that file 0 gets once the peers have sent the missing items again.
pub const REFILLED: (&str, u64) = ("replaced", 0);

/// Notes durably that the store is open, and under which durability. Returns its incarnation.
pub fn wake(first: &Connection, options: &Options) -> rusqlite::Result<u64> {
    let transaction = first.unchecked_transaction()?;
    let recorded = file::number(first, "incarnation")?;
    // Commits may have been lost if the last run did not sync them and did not end in order. The
    // durability of this run does not matter.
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

/// Empties the logs of all files, and then marks the end as clean: everything that the mark vouches
/// for is synced first.
pub fn rest(connections: &[Database]) -> rusqlite::Result<()> {
    for connection in connections {
        file::checkpoint(connection, true)?;
    }
    let first = &connections[0];
    file::set_durability(first, Durability::Commit)?;
    file::set_number(first, "state", state::CLEAN)?;
    file::checkpoint(first, true).map(drop)
}
