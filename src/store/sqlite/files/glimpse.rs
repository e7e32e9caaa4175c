//! Reads a store's records without leaving a trace, for a node that does not know yet whether the
//! directory is its own.
//!
//! Promises: no file is made, changed or deleted, not even SQLite's own files beside the database;
//! a store that another process has open is refused, as when it is opened. If the records cannot be
//! read, the later opening of the store reports why.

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

/// The characters of a path that may stand unescaped in a `file:` URI.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-');

/// The node's records, by name; none where there is no store, or none that can be read.
///
/// # Errors
/// When another process has it open.
pub fn records(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, OpenError> {
    let lock = File::open(dir.join("lock"));
    if let Ok(lock) = &lock
        && let Err(TryLockError::WouldBlock) = lock.try_lock()
    {
        return Err(OpenError::InUse { path: dir.into() });
    }
    let path = file::path(dir, 0);
    if !fs::metadata(&path).is_ok_and(|found| found.len() > 0) {
        return Ok(BTreeMap::new());
    }
    let read = match read(dir, &path, true) {
        // Another program is reading the file, perhaps `sqlite3`.
        Err(error) if is_busy(&error) => read(dir, &path, false),
        read => read,
    };
    match read {
        // If this passed for a store without records, the node would begin anew.
        Err(error) if is_busy(&error) => Err(OpenError::sqlite(&path, error)),
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "its records cannot be read yet");
            Ok(BTreeMap::new())
        }
        Ok(records) => Ok(records),
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
}

/// Reads the records, alone or beside other readers.
fn read(dir: &Path, path: &Path, alone: bool) -> rusqlite::Result<BTreeMap<String, Vec<u8>>> {
    let has_log = fs::metadata(file::log_path(dir, 0)).is_ok_and(|log| log.len() > 0);
    let connection = if has_log {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        // The latest commits are in the log, which stays as it is.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection.busy_timeout(if alone { Duration::ZERO } else { file::BUSY_TIMEOUT })?;
        if alone {
            // In this mode SQLite keeps the index of the log in memory, and makes no file for it.
            connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
        }
        connection
    } else {
        let encoded = percent_encode(path.as_os_str().as_bytes(), ESCAPED);
        let uri = format!("file:{encoded}?immutable=1");
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
            | OpenFlags::SQLITE_OPEN_URI
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags(uri, flags)?
    };
    let mut statement = connection.prepare("SELECT name, bytes FROM meta")?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect()
}
