//! Reads a store's metadata records without side effects, so that a node can check that the data
//! directory belongs to it before opening the store.
//!
//! Guarantees: no file is created, modified or deleted, including SQLite's WAL and shared-memory
//! files. A store that another process has open is rejected, and so is one that cannot be read.
//! Corruption is handled later, when the store is opened.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::generations::{self, Stamp};
use super::vfs::read_errors;
use super::{file, repair};
use crate::sqlite::OpenError;

/// The characters of a path that must be percent-encoded in a `file:` URI.
const URI_ESCAPE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-');

/// Returns the node's metadata records by name. The map is empty if the store does not exist or is
/// corrupt.
///
/// # Errors
///
/// Fails if another process has the store open, or if a read fails.
pub fn peek_metadata(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, OpenError> {
    let lock = File::open(dir.join("lock"));
    if let Ok(lock) = &lock
        && let Err(TryLockError::WouldBlock) = lock.try_lock()
    {
        return Err(OpenError::InUse { path: dir.into() });
    }
    let records = peek(dir, 0, |connection| {
        let mut statement = connection.prepare("SELECT name, bytes FROM meta")?;
        statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    });
    Ok(records?.unwrap_or_default())
}

/// Returns by how many microseconds the oldest database file is behind the others, because it was
/// replaced by an older copy. Returns 0 if no file is known to be behind.
///
/// # Errors
///
/// Fails if a read fails.
pub fn peek_missed_time_us(dir: &Path) -> Result<u64, OpenError> {
    let files = 0..repair::file_count_from_names(dir).filter(|count| *count > 1).unwrap_or(0);
    let stamps = files.filter_map(|file| peek(dir, file, Stamp::read).transpose());
    Ok(generations::missed_time_us(&stamps.collect::<Result<Vec<_>, _>>()?).unwrap_or_default())
}

/// Runs `read` on a database file. Returns `None` if the file is missing, empty or corrupt.
pub(super) fn peek<T>(
    dir: &Path,
    file: u32,
    read: impl Fn(&Connection) -> rusqlite::Result<T>,
) -> Result<Option<T>, OpenError> {
    let path = file::path(dir, file);
    if !fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
        return Ok(None);
    }
    read_errors::install();
    let attempt = |exclusive| read(&connect(dir, file, exclusive)?);
    let result = read_errors::without_failures(|| match attempt(true) {
        // Another process, such as `sqlite3`, is reading the file. Retry without the exclusive
        // lock.
        Err(error) if is_busy(&error) => attempt(false),
        result => result,
    });
    // A locked or unreadable store must not be reported as empty, or the node would start with a
    // new identity.
    match result.map_err(|source| OpenError::io(&path, source))? {
        Err(error) if is_busy(&error) => Err(OpenError::sqlite_error(&path, error)),
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "cannot read the store's metadata before opening it");
            Ok(None)
        }
        Ok(value) => Ok(Some(value)),
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
}

/// Connects to a database file. With `exclusive`, locks the database exclusively if it has a WAL.
fn connect(dir: &Path, file: u32, exclusive: bool) -> rusqlite::Result<Connection> {
    let path = file::path(dir, file);
    if fs::metadata(file::wal_path(dir, file)).is_ok_and(|wal| wal.len() > 0) {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        // The latest commits are in the WAL. Disable the checkpoint on close, so that the files
        // stay unmodified.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection.busy_timeout(if exclusive { Duration::ZERO } else { file::BUSY_TIMEOUT })?;
        if exclusive {
            // In exclusive locking mode, SQLite keeps the WAL index in memory and creates no `-shm`
            // file.
            connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
        }
        Ok(connection)
    } else {
        let encoded_path = percent_encode(path.as_os_str().as_bytes(), URI_ESCAPE_SET);
        let uri = format!("file:{encoded_path}?immutable=1");
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
            | OpenFlags::SQLITE_OPEN_URI
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags(uri, flags)
    }
}
