//! Rewrites the database files of a stopped node without their unused space, and enables
//! incremental vacuum, so that files created before release 0.4 shrink from then on.
//!
//! Guarantees: each file is copied and then replaced atomically, so an interruption loses nothing.
//! Rows, schema version, owner and permissions are preserved, so the release that wrote a file can
//! still open it. A corrupt file is rejected, because a copy could hide the loss from the node.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use kinfold_base::shared_file::{SharedFile, sync_dir};
use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::corruption::is_corruption;
use super::file::{self, Database, SchemaStatus};
use super::open::{OpenError, lock_data_dir};
use super::repair::{file_count_from_names, with_suffix};
use super::system;
use super::{page_cache, vfs, wal};
use crate::sqlite::strict::store_dir;

/// Suffix of a database's copy until it replaces the original.
const COPY_SUFFIX: &str = ".vacuum";
const MIB: u64 = 1 << 20;

/// A database file that was rewritten.
#[derive(Debug)]
pub struct VacuumedFile {
    /// The file's path, with symbolic links resolved.
    pub path: PathBuf,
    /// The size of the original.
    pub bytes_before: u64,
    /// The size of the rewritten file.
    pub bytes_after: u64,
    /// True if the original could not shrink in the background.
    pub is_converted: bool,
}

/// The reason that a store could not be vacuumed. No data is lost in any of these cases.
#[derive(Debug, thiserror::Error)]
pub enum VacuumError {
    #[error("{path} is not a data directory: it has no items-00.db; pass the node's data_dir")]
    NoStore { path: PathBuf },
    #[error("{path} is in use; stop the node and any other program that has it open, then retry")]
    InUse { path: PathBuf },
    #[error(
        "not enough disk space to rewrite {path}: {} MiB needed, {} MiB free; the file is unchanged; free some space, then retry",
        needed_bytes.div_ceil(MIB), free_bytes / MIB
    )]
    NoSpace { path: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error(
        "{path} may be corrupt ({reason}) and was not rewritten; to have the node check it, create the empty file {} and start the node",
        path.with_extension("suspect").display()
    )]
    Corrupt { path: PathBuf, reason: String },
    #[error(
        "cannot rewrite {path}: {reason}; no data was lost; check the disk and the file's permissions, then retry"
    )]
    Io { path: PathBuf, reason: String },
    #[error(transparent)]
    Unsupported(OpenError),
}

impl From<OpenError> for VacuumError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::InUse { path } => VacuumError::InUse { path },
            OpenError::Io { path, source } => VacuumError::Io { path, reason: source.to_string() },
            OpenError::Sqlite { path, source } => {
                let reason = source.to_string();
                match source.sqlite_error_code() {
                    Some(ErrorCode::DatabaseBusy) => VacuumError::InUse { path },
                    _ if is_corruption(&source) => VacuumError::Corrupt { path, reason },
                    _ => VacuumError::Io { path, reason },
                }
            }
            other => VacuumError::Unsupported(other),
        }
    }
}

/// Rewrites every database file in a data directory, and calls `on_file` after each one.
///
/// # Errors
///
/// Fails if the node is running, and at the first file that is corrupt or whose copy would not fit.
pub fn vacuum_store(data_dir: &Path, on_file: impl FnMut(VacuumedFile)) -> Result<(), VacuumError> {
    let free_bytes = |path: &Path| Ok(system::disk_space(path)?.free_bytes);
    vacuum_with_free_space(data_dir, free_bytes, on_file)
}

/// Implements [`vacuum_store`]. `free_bytes` returns the free space on a file's disk.
pub fn vacuum_with_free_space(
    data_dir: &Path,
    free_bytes: impl Fn(&Path) -> io::Result<u64>,
    mut on_file: impl FnMut(VacuumedFile),
) -> Result<(), VacuumError> {
    let (mut locks, mut sources) = (Vec::new(), Vec::new());
    for dir in [data_dir.to_owned(), store_dir(data_dir)] {
        let io_error = |source| OpenError::io(&dir, source);
        let first_file = match fs::metadata(file::path(&dir, 0)) {
            Ok(metadata) => metadata,
            Err(error) if !is_absent(&error) => return Err(io_error(error).into()),
            Err(_) if dir == data_dir => return Err(VacuumError::NoStore { path: dir }),
            Err(_) => continue,
        };
        let had_lock_file = dir.join("lock").exists();
        let lock = lock_data_dir(&dir)?;
        if !had_lock_file {
            // The node could not open a lock file that belongs to root.
            fchown(&lock, Some(first_file.uid()), None).map_err(io_error)?;
        }
        locks.push(lock);
        for index in 0..file_count_from_names(&dir).unwrap_or(0) {
            sources.push(SourceFile::open(&dir, index)?);
        }
    }
    // Start with the smallest copy: the space that it frees may let the larger ones fit.
    sources.sort_by_key(|source| source.used_bytes);
    for source in sources {
        let path = source.path.clone();
        let free_bytes = free_bytes(&path).map_err(|error| OpenError::io(&path, error))?;
        // The margin covers the pointer map pages of incremental vacuum, and file system metadata.
        let needed_bytes = source.used_bytes + source.used_bytes / 50 + MIB;
        if free_bytes < needed_bytes {
            return Err(VacuumError::NoSpace { path, needed_bytes, free_bytes });
        }
        // If the cleanup fails too, the node removes the copy when it starts.
        on_file(source.rewrite().inspect_err(|_| drop(remove_partial_copy(&path)))?);
    }
    Ok(())
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Deletes the files that an interrupted vacuum of the database at `path` left behind, if any.
pub fn remove_partial_copy(path: &Path) -> io::Result<()> {
    let copy_path = with_suffix(&path.canonicalize()?, COPY_SUFFIX);
    let paths = ["-journal", "-wal", "-shm", ""].map(|suffix| with_suffix(&copy_path, suffix));
    paths.iter().filter(|path| path.exists()).try_for_each(fs::remove_file)
}

/// An exclusively locked database with an empty WAL.
struct SourceFile {
    path: PathBuf,
    connection: Database,
    /// The size of the pages that hold data.
    used_bytes: u64,
}

impl SourceFile {
    /// Locks a database and checkpoints its WAL, without migrating its schema.
    fn open(dir: &Path, index: u32) -> Result<Self, VacuumError> {
        let path = file::path(dir, index);
        let path = path.canonicalize().map_err(|source| OpenError::io(&path, source))?;
        let io_error = |source| OpenError::io(&path, source);
        let sqlite_error = |source| OpenError::sqlite_error(&path, source);
        let corrupt =
            |reason: &str| VacuumError::Corrupt { path: path.clone(), reason: reason.into() };
        if file::suspect_marker_path(dir, index).exists() {
            return Err(corrupt("an integrity check is pending"));
        }
        let wal_path = with_suffix(&path, "-wal");
        let had_wal = wal_path.exists();
        if had_wal {
            // After a failed fsync, the OS may cache pages that never reached the disk.
            page_cache::evict(&path)
                .and_then(|()| page_cache::evict(&wal_path))
                .map_err(io_error)?;
        }
        if let Some(reason) = wal::find_corruption(&wal_path).map_err(io_error)? {
            return Err(corrupt(reason));
        }
        remove_partial_copy(&path).map_err(io_error)?;
        let connection = connect_exclusively(&path)?;
        // After a crash, the node would take a missing WAL for lost commits.
        vfs::set_persistent_wal(&connection, had_wal);
        if let SchemaStatus::Empty = file::schema_status(&connection, &path)? {
            return Err(corrupt("the file is empty"));
        }
        file::checkpoint(&connection, true).map_err(sqlite_error)?;
        if had_wal {
            wal::sync(&wal_path).map_err(io_error)?;
        }
        let free_bytes = file::free_pages(&connection).map_err(sqlite_error)? * file::PAGE_BYTES;
        let used_bytes = fs::metadata(&path).map_err(io_error)?.len().saturating_sub(free_bytes);
        Ok(SourceFile { path, connection, used_bytes })
    }

    /// Checks the database's integrity, and replaces it with a compact copy.
    fn rewrite(self) -> Result<VacuumedFile, VacuumError> {
        let SourceFile { path, connection, .. } = self;
        let io_error = |source| OpenError::io(&path, source);
        let sqlite_error = |source| OpenError::sqlite_error(&path, source);
        let integrity: String = connection
            .query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))
            .map_err(sqlite_error)?;
        if integrity != "ok" {
            return Err(VacuumError::Corrupt { path, reason: integrity });
        }
        let original = fs::metadata(&path).map_err(io_error)?;
        let copy_path = with_suffix(&path, COPY_SUFFIX);
        let copy = SharedFile::open_or_create(&copy_path, 0o600).map_err(io_error)?;
        fchown(&*copy, Some(original.uid()), Some(original.gid())).map_err(io_error)?;
        copy.set_permissions(original.permissions()).map_err(io_error)?;
        let is_converted = !file::can_shrink(&connection).map_err(sqlite_error)?;
        if is_converted {
            // On an existing database, this setting affects only the output of VACUUM.
            connection.execute_batch("PRAGMA auto_vacuum = INCREMENTAL").map_err(sqlite_error)?;
        }
        connection
            .execute("VACUUM INTO CAST(?1 AS TEXT)", [copy_path.as_os_str().as_bytes()])
            .map_err(sqlite_error)?;
        connect_exclusively(&copy_path)?
            .execute_batch("PRAGMA journal_mode = WAL")
            .map_err(sqlite_error)?;
        copy.sync_all().map_err(io_error)?;
        // Closing deletes the original's WAL, unless it is durably empty. Make that durable first, so
        // that a power loss cannot leave the old WAL beside the new file.
        drop(connection);
        let dir = path.parent().expect("a canonical file path has a parent");
        sync_dir(dir).map_err(io_error)?;
        fs::rename(&copy_path, &path).and_then(|()| sync_dir(dir)).map_err(io_error)?;
        let bytes_after = copy.metadata().map_err(io_error)?.len();
        Ok(VacuumedFile { path, bytes_before: original.len(), bytes_after, is_converted })
    }
}

/// Opens a connection that excludes all others, or fails if there is one.
fn connect_exclusively(path: &Path) -> Result<Database, OpenError> {
    Database::connect(path, || {
        let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.busy_timeout(Duration::ZERO)?;
        connection.execute_batch(
            "PRAGMA locking_mode = EXCLUSIVE;
             PRAGMA synchronous = FULL;
             PRAGMA trusted_schema = OFF;",
        )?;
        Ok(connection)
    })
}
