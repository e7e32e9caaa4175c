//! Reads a store's metadata records without side effects, so that a node can check that the data
//! directory belongs to it before opening the store.
//!
//! Guarantees: no file is created, modified or deleted, including SQLite's WAL and shared-memory
//! files. A store that another process has open is rejected. Other read errors are reported later,
//! when the store is opened.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::file;
use crate::sqlite::OpenError;

/// The characters of a path that must be percent-encoded in a `file:` URI.
const URI_ESCAPE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-');

/// Returns the node's metadata records by name. The map is empty if the store does not exist or is
/// unreadable.
///
/// # Errors
///
/// Fails if another process has the store open.
pub fn peek_metadata(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, OpenError> {
    let lock = File::open(dir.join("lock"));
    if let Ok(lock) = &lock
        && let Err(TryLockError::WouldBlock) = lock.try_lock()
    {
        return Err(OpenError::InUse { path: dir.into() });
    }
    let path = file::path(dir, 0);
    if !fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
        return Ok(BTreeMap::new());
    }
    let result = match read_metadata(dir, &path, true) {
        // Another process, such as `sqlite3`, is reading the file. Retry without the exclusive
        // lock.
        Err(error) if is_busy(&error) => read_metadata(dir, &path, false),
        result => result,
    };
    match result {
        // A locked store must not be reported as empty, or the node would start with a new
        // identity.
        Err(error) if is_busy(&error) => Err(OpenError::sqlite_error(&path, error)),
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "cannot read the store's metadata before opening it");
            Ok(BTreeMap::new())
        }
        Ok(records) => Ok(records),
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
}

/// Reads the `meta` table. With `exclusive`, locks the database exclusively if it has a WAL.
fn read_metadata(
    dir: &Path,
    path: &Path,
    exclusive: bool,
) -> rusqlite::Result<BTreeMap<String, Vec<u8>>> {
    let has_wal = fs::metadata(file::wal_path(dir, 0)).is_ok_and(|wal| wal.len() > 0);
    let connection = if has_wal {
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
        connection
    } else {
        let encoded_path = percent_encode(path.as_os_str().as_bytes(), URI_ESCAPE_SET);
        let uri = format!("file:{encoded_path}?immutable=1");
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
            | OpenFlags::SQLITE_OPEN_URI
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags(uri, flags)?
    };
    let mut statement = connection.prepare("SELECT name, bytes FROM meta")?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect()
}
