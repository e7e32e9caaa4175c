//! Store startup and clean shutdown.
//!
//! Guarantees:
//! - Only one process opens a data directory at a time.
//! - A file that is missing, belongs to another store or has a newer schema causes an error that
//!   names it.
//! - Only a corrupt file is replaced. A store that may lack rows or commits reports the loss, and gets
//!   a new incarnation.
//! - Interrupted store creation is completed at the next startup.
//! - The clean-shutdown flag is durably cleared before the first write and set after the last.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kinfold_base::shared_file::sync_dir;
use kinfold_protocol::effect::StoreError;
use rusqlite::{Connection, ErrorCode};

use super::corruption::is_corruption;
use super::file::{self, Database, SchemaStatus};
use super::generations::{self, Stamp};
use super::repair::{self, Corruption, FileStatus, Loss, SALVAGED_PROPERTY};
use super::{peek, vfs};
use crate::leaf_index::{self, LeafIndex};
use crate::sqlite::leaf_storage;
use crate::sqlite::strict::{StoreKind, raft_log};
use crate::sqlite::unindexed::{self, RecoveredIndexState, UnindexedLimits};
use crate::sqlite::write_path::writer::CHECKPOINT_THRESHOLD_PAGES;

/// Maximum number of database files. Each costs a writer thread and one page cache per reader.
pub const MAX_FILES: u32 = 64;

/// Upper bound on the default number of database files. Beyond it, writers mostly contend for
/// fsyncs on the same disk.
const MAX_DEFAULT_FILES: usize = 8;

/// Capacity of each file's write queue; further writes are rejected. It holds a few batches, which
/// limits queueing delay to a few fsyncs.
pub const MAX_QUEUED_WRITES: usize = 4096;

/// Capacity of each file's write queue in bytes.
pub const MAX_QUEUED_WRITE_BYTES: usize = 64 * 1024 * 1024;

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
pub type FailedCommitCallback = Arc<dyn Fn(&StoreError) + Send + Sync>;

/// Options for opening a SQLite store.
#[derive(Clone)]
pub struct StoreOptions {
    /// Directory of the database files. Created if it does not exist.
    pub data_dir: PathBuf,
    /// Number of database files in a new store, `1..=MAX_FILES`. Defaults to one per two cores, at
    /// most eight. Cannot be changed after creation.
    pub file_count: Option<u32>,
    pub durability: Durability,
    /// A new random number, used as the incarnation if the store is new or may have lost data.
    pub fresh_incarnation: u64,
    /// Maximum number of queued writes per database file.
    pub max_queued_writes: usize,
    /// Maximum total size of the queued writes per database file.
    pub max_queued_write_bytes: usize,
    pub max_queued_reads: usize,
    /// Maximum number of rows per database file that are not yet in the on-disk key index.
    pub max_unindexed_rows: usize,
    /// Maximum number of entries per database file that the leaf index buffers in memory.
    pub max_buffered_leaves: usize,
    /// WAL size, in pages, that triggers a checkpoint. A file also keeps at most this many free pages.
    pub checkpoint_pages: u64,
    /// Size limit of each database file. Writes that would exceed it fail with
    /// [`StoreError::Full`].
    pub max_file_bytes: Option<u64>,
    /// Called on a store thread when an fsync fails, before any client gets a response. A server
    /// can exit here to be restarted by its supervisor.
    pub on_failed_commit: Option<FailedCommitCallback>,
}

impl StoreOptions {
    /// Returns the default options for the given data directory.
    pub fn new(data_dir: impl Into<PathBuf>, fresh_incarnation: u64) -> Self {
        StoreOptions {
            data_dir: data_dir.into(),
            file_count: None,
            durability: Durability::Commit,
            fresh_incarnation,
            max_queued_writes: MAX_QUEUED_WRITES,
            max_queued_write_bytes: MAX_QUEUED_WRITE_BYTES,
            max_queued_reads: MAX_QUEUED_READS,
            max_unindexed_rows: unindexed::MAX_UNINDEXED_ROWS,
            max_buffered_leaves: leaf_index::MAX_BUFFERED_ENTRIES,
            checkpoint_pages: CHECKPOINT_THRESHOLD_PAGES,
            max_file_bytes: None,
            on_failed_commit: None,
        }
    }
}

/// An error that prevents the store from opening.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use {path}: {source}; check the disk and its permissions, then start again")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is in use by another process")]
    InUse { path: PathBuf },
    #[error("{path}: {source}{}", remedy(source))]
    Sqlite { path: PathBuf, source: rusqlite::Error },
    #[error("{path} is not a kinfold database")]
    NotKinfoldDatabase { path: PathBuf },
    #[error(
        "{path} was written by a later release (schema {found}; this one knows {known}); start that release"
    )]
    NewerSchema { path: PathBuf, found: i64, known: i64 },
    #[error(
        "{path} is missing, and with it the items that it held: mount or restore it. If it is \
         lost, create an empty file {mark}, and the database is recreated and rebuilt from peers"
    )]
    MissingFile { path: PathBuf, mark: PathBuf },
    #[error("{path} belongs to another store than the files beside it")]
    WrongStore { path: PathBuf },
    #[error(
        "{path} is corrupt, and salvaging its rows needs {} MiB of free disk space; free that space, \
         then start again. If other replicas have its data, you can instead delete the file and \
         create the empty file {}",
        needed_bytes.div_ceil(1 << 20), path.with_extension("suspect").display()
    )]
    NoSpaceToSalvage { path: PathBuf, needed_bytes: u64 },
    #[error(
        "{path} is corrupt, its Raft state is unreadable, and no other node is known to have its \
         strict tables; nothing was changed. Restore the file from a disk snapshot, or start with an \
         empty data directory and restore a backup"
    )]
    RaftStateLost { path: PathBuf },
    #[error("a store has 1 to {MAX_FILES} files, not {0}")]
    InvalidFileCount(u32),
}

/// Returns the remedy to append to a disk or permission error, or an empty string for other errors.
fn remedy(error: &rusqlite::Error) -> &'static str {
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => "; nothing was changed: free disk space, then start again",
        Some(
            ErrorCode::SystemIoFailure
            | ErrorCode::CannotOpen
            | ErrorCode::ReadOnly
            | ErrorCode::PermissionDenied,
        ) => {
            "; nothing was changed: check the disk, its mount options and the file's owner, then \
             start again"
        }
        _ if is_corruption(error) => {
            "; the file is corrupt: free as much disk space as it takes, so that it can be salvaged, then start again"
        }
        _ => "",
    }
}

impl OpenError {
    pub fn sqlite_error(path: &Path, source: rusqlite::Error) -> Self {
        OpenError::Sqlite { path: path.to_owned(), source }
    }

    pub fn io(path: &Path, source: io::Error) -> Self {
        OpenError::Io { path: path.to_owned(), source }
    }
}

/// Lifecycle states of the store, persisted as the `state` property of the first database file.
mod state {
    /// The database files are still being created, so the store has never held an item.
    pub const CREATING: u64 = 0;
    /// The store was shut down cleanly.
    pub const CLEAN_SHUTDOWN: u64 = 1;
    /// The store is open and fsyncs every commit.
    pub const OPEN_WITH_FSYNC: u64 = 2;
    /// The store is open and does not fsync commits, so power loss may lose some.
    pub const OPEN_WITHOUT_FSYNC: u64 = 3;
}

/// Locks the data directory, creating it if necessary.
pub fn lock_data_dir(dir: &Path) -> Result<File, OpenError> {
    let io_error = |source| OpenError::io(dir, source);
    let is_new_dir = !dir.exists();
    std::fs::create_dir_all(dir).map_err(io_error)?;
    let path = dir.join("lock");
    let lock_file = File::create(&path).map_err(|source| OpenError::io(&path, source))?;
    match lock_file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(OpenError::InUse { path: dir.into() }),
        Err(TryLockError::Error(source)) => return Err(OpenError::io(&path, source)),
    }
    // Fsync the parent, or power loss could drop the new directory and the store with it. SQLite
    // fsyncs the data directory itself.
    if is_new_dir && let Some(parent) = dir.canonicalize().map_err(io_error)?.parent() {
        sync_dir(parent).map_err(|source| OpenError::io(parent, source))?;
    }
    Ok(lock_file)
}

/// The store's database files, opened and validated.
pub struct OpenedFiles {
    pub files: Vec<(Database, RecoveredIndexState, LeafIndex)>,
    /// Whether the store has lost items and must be rebuilt from peers.
    pub needs_rebuild: bool,
    /// The files that are in use although they are corrupt.
    pub corrupt_files: Vec<(u32, Corruption)>,
    /// The [generation](generations) of all files.
    pub generation: u64,
}

/// Opens all database files, replacing corrupt ones.
///
/// Store creation starts and ends with a write to file 0, so an interrupted creation is detected.
/// Repeating it is safe because the store has no items yet.
pub fn open_files(options: &StoreOptions, kind: StoreKind) -> Result<OpenedFiles, OpenError> {
    let dir = &options.data_dir;
    let file_count = repair::file_count_from_names(dir);
    record_missing_wals(dir, file_count.unwrap_or(0))?;
    let mut file_status = Vec::new();
    for file in 0..file_count.unwrap_or(0) {
        file_status.push(repair::inspect_file(options, file, kind)?);
    }
    // Create a new store if there are no files, or only one empty file left by an interrupted
    // creation. With a marker, that file is the unfinished replacement of a corrupt one.
    if matches!(file_status[..], [] | [FileStatus::Empty])
        && !file::suspect_marker_path(dir, 0).exists()
    {
        create_first_file(options)?;
        file_status = vec![repair::inspect_file(options, 0, kind)?];
    }
    let manifest = read_manifest(options, &file_status)?;
    file_status.resize_with(manifest.file_count as usize, || FileStatus::Missing);
    check_file_identities(dir, &manifest, &file_status)?;
    let (loss, files_to_replace) = assess_data_loss(dir, &manifest, &file_status)?;
    if loss > Loss::None {
        record_loss(options, kind, &file_status[0], loss)?;
    }
    for (file, reason) in &files_to_replace {
        file_status[*file as usize] = FileStatus::Missing;
        repair::mark_suspect(dir, *file).map_err(|source| OpenError::io(dir, source))?;
        repair::quarantine_file(dir, *file, options.fresh_incarnation, reason)?;
    }
    let (mut files, mut corrupt_files) = (Vec::new(), Vec::new());
    for (file_status, file) in file_status.into_iter().zip(0u32..) {
        let properties = [
            ("store", manifest.store_id),
            ("file", u64::from(file)),
            ("files", u64::from(manifest.file_count)),
            ("incarnation", options.fresh_incarnation),
            ("state", state::OPEN_WITH_FSYNC),
            ("replaced", 1),
        ];
        // Store-wide properties are stored only in file 0.
        let properties = if file == 0 { &properties } else { &properties[..3] };
        let sqlite_error = |source| OpenError::sqlite_error(&file::path(dir, file), source);
        let (connection, index_state, leaf_index) = match file_status {
            FileStatus::Intact { connection, corruption, unindexed_rows, leaf_index, .. } => {
                corrupt_files.extend(corruption.map(|reason| (file, reason)));
                finish_salvage(&connection, properties).map_err(sqlite_error)?;
                (connection, *unindexed_rows, *leaf_index)
            }
            _ => {
                let connection = create_file(dir, file, options.max_file_bytes, properties)?;
                let limits = UnindexedLimits { max_rows: options.max_unindexed_rows };
                let leaf_index = leaf_storage::open(&connection, options.max_buffered_leaves);
                (connection, RecoveredIndexState::empty(limits), leaf_index.map_err(sqlite_error)?)
            }
        };
        // Record the file count in every database file that lacks it. Earlier releases stored the
        // count only in the first file, which could be lost.
        if file::get_property(&connection, "files").map_err(sqlite_error)?.is_none() {
            file::set_property(&connection, "files", u64::from(manifest.file_count))
                .map_err(sqlite_error)?;
        }
        files.push((connection, index_state, leaf_index));
    }
    let first_file_path = file::path(dir, 0);
    let sqlite_error = |source| OpenError::sqlite_error(&first_file_path, source);
    let needs_rebuild =
        file::get_property(&files[0].0, "replaced").map_err(sqlite_error)? == Some(1);
    let generation =
        generations::stamp_all(files.iter().map(|file| &file.0)).map_err(sqlite_error)?;
    repair::clear_suspect_markers(dir, manifest.file_count)?;
    Ok(OpenedFiles { files, needs_rebuild, corrupt_files, generation })
}

/// Finds the WALs that another program has deleted since the store was last open.
fn record_missing_wals(dir: &Path, file_count: u32) -> Result<(), OpenError> {
    // A file that is being replaced has no WAL. The `sqlite3` shell deletes one too, after a
    // checkpoint, but that cannot be distinguished from an incomplete copy.
    let lacks_wal = |file: &u32| {
        file::path(dir, *file).exists()
            && !file::wal_path(dir, *file).exists()
            && !file::suspect_marker_path(dir, *file).exists()
    };
    let files = Vec::from_iter((0..file_count).filter(lacks_wal));
    let must_have_wals = |connection: &Connection| {
        Ok(file::get_property(connection, "state")? == Some(state::OPEN_WITH_FSYNC)
            && file::get_property(connection, KEEPS_WAL_PROPERTY)?.is_some())
    };
    if !files.is_empty() && peek::peek(dir, 0, must_have_wals)? == Some(true) {
        files.into_iter().try_for_each(|file| repair::record_missing_wal(dir, file))?;
    }
    Ok(())
}

/// Returns the connection to an intact file, unless it was salvaged without the properties that
/// identify it.
fn identified_file(file_status: &FileStatus) -> Option<&Connection> {
    file_status.connection().filter(|connection| {
        !matches!(Loss::of_salvage(connection), Ok(Some(_)))
            || file::get_property(connection, "store") != Ok(None)
    })
}

/// Makes a salvaged file an ordinary one, by adding those of a new file's `properties` that it has
/// lost. Call it once its loss is recorded. Does nothing to other files.
fn finish_salvage(connection: &Connection, properties: &[(&str, u64)]) -> rusqlite::Result<()> {
    if Loss::of_salvage(connection)?.is_none() {
        return Ok(());
    }
    let transaction = connection.unchecked_transaction()?;
    for (name, value) in properties.iter().filter(|(name, _)| *name != "replaced") {
        if file::get_property(connection, name)?.is_none() {
            file::set_property(connection, name, *value)?;
        }
    }
    file::delete_property(connection, SALVAGED_PROPERTY)?;
    transaction.commit()
}

/// Assesses the database files at startup. Returns (what the store has lost, the files that must be
/// replaced and why).
fn assess_data_loss(
    dir: &Path,
    manifest: &StoreManifest,
    file_status: &[FileStatus],
) -> Result<(Loss, Vec<(u32, String)>), OpenError> {
    // If the store ran without fsync, lost commits are expected, and anti-entropy restores them.
    let was_durable = manifest.lifecycle_state != state::OPEN_WITHOUT_FSYNC;
    let (mut loss, mut stamps, mut files_to_replace) = (Loss::None, Vec::new(), Vec::new());
    for (file_status, file) in file_status.iter().zip(0u32..) {
        let sqlite_error = |source| OpenError::sqlite_error(&file::path(dir, file), source);
        let reason = match file_status {
            FileStatus::Intact { connection, lost_commits, .. } => {
                if *lost_commits && was_durable {
                    loss = Loss::Rows;
                }
                loss =
                    loss.max(Loss::of_salvage(connection).map_err(sqlite_error)?.unwrap_or(loss));
                if was_durable && identified_file(file_status).is_some() {
                    stamps.push(Stamp::read(connection).map_err(sqlite_error)?);
                }
                continue;
            }
            FileStatus::Missing | FileStatus::Empty
                if manifest.lifecycle_state == state::CREATING =>
            {
                continue;
            }
            FileStatus::Missing if !file::suspect_marker_path(dir, file).exists() => {
                return Err(OpenError::MissingFile {
                    path: file::path(dir, file),
                    mark: file::suspect_marker_path(dir, file),
                });
            }
            FileStatus::Missing => "the file was already quarantined".to_owned(),
            FileStatus::Empty => "the file is empty".to_owned(),
            FileStatus::Corrupt(reason) => reason.clone(),
        };
        files_to_replace.push((file, reason));
    }
    let has_outdated_file = generations::missed_time_us(&stamps).is_some();
    if has_outdated_file {
        tracing::error!(
            data_dir = %dir.display(),
            "a database file is older than the others, as if it had been restored on its own"
        );
    }
    if has_outdated_file || !files_to_replace.is_empty() {
        loss = Loss::Rows;
    }
    Ok((loss, files_to_replace))
}

/// The store's id, file count and lifecycle state, as recorded in its database files.
struct StoreManifest {
    store_id: u64,
    file_count: u32,
    /// The store's lifecycle state (being created, open or cleanly shut down), as recorded in the
    /// first database file.
    lifecycle_state: u64,
}

/// Starts creating a new store by creating database file 0.
fn create_first_file(options: &StoreOptions) -> Result<(), OpenError> {
    let file_count = options.file_count.unwrap_or_else(default_file_count);
    if !(1..=MAX_FILES).contains(&file_count) {
        return Err(OpenError::InvalidFileCount(file_count));
    }
    let properties = [
        ("store", options.fresh_incarnation),
        ("file", 0),
        ("files", u64::from(file_count)),
        ("incarnation", options.fresh_incarnation),
        ("state", state::CREATING),
    ];
    create_file(&options.data_dir, 0, options.max_file_bytes, &properties).map(drop)
}

fn create_file(
    dir: &Path,
    file: u32,
    max_bytes: Option<u64>,
    properties: &[(&str, u64)],
) -> Result<Database, OpenError> {
    let path = file::path(dir, file);
    let (connection, schema_status) = file::open_writer(&path, max_bytes)?;
    assert!(matches!(schema_status, SchemaStatus::Empty), "a new database file must be empty");
    file::create_schema(&connection, properties)
        .map_err(|source| OpenError::sqlite_error(&path, source))?;
    Ok(connection)
}

/// Reads the manifest from file 0, or from another intact file if file 0 is lost. Falls back to the
/// file names for the file count, which earlier releases stored only in file 0.
fn read_manifest(
    options: &StoreOptions,
    file_status: &[FileStatus],
) -> Result<StoreManifest, OpenError> {
    let dir = &options.data_dir;
    let mut candidates = file_status.iter().zip(0u32..);
    let Some((connection, file)) =
        candidates.find_map(|(file_status, file)| Some((identified_file(file_status)?, file)))
    else {
        return Ok(StoreManifest {
            store_id: options.fresh_incarnation,
            file_count: file_status.len() as u32,
            lifecycle_state: state::OPEN_WITH_FSYNC,
        });
    };
    let path = file::path(dir, file);
    let property = |name| {
        let property = file::get_property(connection, name);
        property.map_err(|source| OpenError::sqlite_error(&path, source))
    };
    let wrong_store_error = || OpenError::WrongStore { path: path.clone() };
    let store_id =
        property("store")?.ok_or_else(|| OpenError::NotKinfoldDatabase { path: path.clone() })?;
    let file_count = match property("files")? {
        None if file > 0 => file_status.len() as u32,
        stored_file_count => stored_file_count
            .and_then(|stored_file_count| u32::try_from(stored_file_count).ok())
            .filter(|stored_file_count| (1..=MAX_FILES).contains(stored_file_count))
            .ok_or_else(wrong_store_error)?,
    };
    if options.file_count.is_some_and(|configured_count| configured_count != file_count) {
        tracing::warn!(
            files = file_count,
            "ignoring the configured file count: it is fixed at creation"
        );
    }
    let lifecycle_state = match file {
        0 => property("state")?.ok_or_else(wrong_store_error)?,
        _ => state::OPEN_WITH_FSYNC,
    };
    Ok(StoreManifest { store_id, file_count, lifecycle_state })
}

/// Checks that every intact database file has this store's id and records the same file number as
/// in its name.
fn check_file_identities(
    dir: &Path,
    manifest: &StoreManifest,
    file_status: &[FileStatus],
) -> Result<(), OpenError> {
    for (file_status, file) in file_status.iter().zip(0u32..) {
        let Some(connection) = identified_file(file_status) else {
            continue;
        };
        let path = file::path(dir, file);
        let property = |name| {
            let property = file::get_property(connection, name);
            property.map_err(|source| OpenError::sqlite_error(&path, source))
        };
        let identity_matches = property("store")? == Some(manifest.store_id)
            && property("file")? == Some(u64::from(file));
        if !identity_matches {
            return Err(OpenError::WrongStore { path });
        }
    }
    Ok(())
}

/// Persists a loss in file 0, with a new incarnation. If that file is not intact, its replacement
/// records the loss instead.
fn record_loss(
    options: &StoreOptions,
    kind: StoreKind,
    first_file: &FileStatus,
    loss: Loss,
) -> Result<(), OpenError> {
    let Some(connection) = first_file.connection() else {
        return Ok(());
    };
    let record = || {
        let transaction = connection.unchecked_transaction()?;
        // A new incarnation makes a strict store a new Raft member, which only peers could admit.
        if kind == StoreKind::Main || raft_log::has_peers(connection)? {
            file::set_property(connection, "incarnation", options.fresh_incarnation)?;
        }
        if loss == Loss::Rows {
            file::set_property(connection, "replaced", 1)?;
        }
        transaction.commit()
    };
    record().map_err(|source| OpenError::sqlite_error(&file::path(&options.data_dir, 0), source))
}

/// Returns one database file per two cores, which leaves half of the cores for serving requests.
fn default_file_count() -> u32 {
    (kinfold_base::cores::core_count() / 2).clamp(1, MAX_DEFAULT_FILES) as u32
}

/// The store property that exists while the store is open. Release 0.6 and earlier lack it, and can
/// close their WALs without a clean shutdown.
const KEEPS_WAL_PROPERTY: &str = "keeps_wal";

/// The (name, value) of the store property that records a completed rebuild from peers.
pub const REBUILT_PROPERTY: (&str, u64) = ("replaced", 0);

/// Durably records that the store is open and in which durability mode. Returns the store's
/// incarnation.
pub fn record_startup(
    first_file_connection: &Connection,
    options: &StoreOptions,
) -> rusqlite::Result<u64> {
    let transaction = first_file_connection.unchecked_transaction()?;
    let stored_incarnation = file::get_property(first_file_connection, "incarnation")?;
    // Commits may be lost if the previous run did not fsync and did not shut down cleanly. The
    // current durability setting is irrelevant.
    let may_have_lost_commits =
        file::get_property(first_file_connection, "state")? == Some(state::OPEN_WITHOUT_FSYNC);
    let incarnation = match stored_incarnation {
        Some(incarnation) if !may_have_lost_commits => incarnation,
        _ => options.fresh_incarnation,
    };
    file::set_property(first_file_connection, "incarnation", incarnation)?;
    let open_state = match options.durability {
        Durability::Commit => state::OPEN_WITH_FSYNC,
        Durability::Os => state::OPEN_WITHOUT_FSYNC,
    };
    file::set_property(first_file_connection, "state", open_state)?;
    let is_new_state = file::get_property(first_file_connection, KEEPS_WAL_PROPERTY)?.is_none();
    file::set_property(first_file_connection, KEEPS_WAL_PROPERTY, 1)?;
    transaction.commit()?;
    // The state must be readable without the WAL.
    match is_new_state.then(|| file::checkpoint(first_file_connection, false)) {
        Some(Err(error)) if file::to_store_error(&error) != StoreError::Full => Err(error),
        _ => Ok(incarnation),
    }
}

/// Checkpoints and truncates every WAL, then sets the clean-shutdown flag, so that all data is
/// durable before the flag is.
pub fn record_clean_shutdown(connections: &[Database]) -> rusqlite::Result<()> {
    generations::stamp_all(connections.iter())?;
    for connection in connections {
        file::checkpoint(connection, true)?;
    }
    let first_file_connection = &connections[0];
    file::set_durability(first_file_connection, Durability::Commit)?;
    file::set_property(first_file_connection, "state", state::CLEAN_SHUTDOWN)?;
    file::delete_property(first_file_connection, KEEPS_WAL_PROPERTY)?;
    file::checkpoint(first_file_connection, true)?;
    connections.iter().for_each(|connection| vfs::set_persistent_wal(connection, false));
    Ok(())
}
