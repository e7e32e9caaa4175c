//! The backup file, an SQLite database, and its schema.
//!
//! ```text
//! items           items as of the latest completed run; the table that users query
//! earlier_items   item versions replaced or deleted since a retained earlier run
//! backups         one row per run
//! tables          table definitions per run; owners_read = 0 marks a dropped table
//! modules         the module versions that were current or pinned in some run
//! access_keys     permissions and hashes of secrets, never the secrets themselves
//! stored          per item: checksum, state hash, and siblings if the value alone is not enough
//! places          item keys in the order in which nodes scan a table
//! sums            the latest run's bucket hashes, and the buckets that the next run must read
//! notes           metadata: the cluster, the tables that the checksums cover, the retention period
//! ```
//!
//! The `history` and `windows` modules add tables for the consistent restore of strict tables.
//!
//! Guarantees:
//! - A file that is not a backup, or has a newer format, is rejected and left unchanged.
//! - The backup is a single file (no WAL mode) that only its owner can read.
//! - If a run is killed while writing, the next process to open the file rolls it back to the
//!   previous backup.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use kinfold_base::shared_file::SharedFile;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension};

use crate::BackupError;

/// SQLite application id of a backup file: `KFB1` in ASCII.
const APPLICATION_ID: i64 = 0x4b46_4231;
/// Offset of the application id in the SQLite header, a 4-byte big-endian integer
/// (<https://sqlite.org/fileformat2.html>).
const APPLICATION_ID_OFFSET: u64 = 68;
/// Backup format version that this release writes.
const FORMAT_VERSION: i64 = 1;
/// Page cache size per connection. With a smaller cache, a transaction that changes 1% of a million
/// items would spill pages before it commits, with an fsync each time.
pub const CACHE_KIB: i64 = 32 * 1024;
/// Page cache size for sequential scans, which read each page once.
const SCAN_CACHE_KIB: i64 = 2 * 1024;

/// SQLite busy timeout: how long a reader waits for a backup run that is writing, and vice versa.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// Column names of the `items` table, in schema order.
pub const ITEM_COLUMNS: &str = "table_name, partition_key, sort_key, value, content_type, written_at, \
                           expires, siblings, conflict, partition_key_bytes, sort_key_bytes, \
                           value_bytes, backup, id";

/// Column definitions shared by the `items` and `earlier_items` tables.
const ITEM_COLUMN_DEFINITIONS: &str = "
    table_name TEXT NOT NULL, partition_key TEXT, sort_key TEXT,
    value TEXT, content_type TEXT,
    written_at TEXT NOT NULL, expires TEXT,
    siblings INTEGER NOT NULL, conflict TEXT,
    partition_key_bytes BLOB, sort_key_bytes BLOB, value_bytes BLOB,
    backup INTEGER NOT NULL, id INTEGER PRIMARY KEY";

const SCHEMA: &str = "
    CREATE VIEW json_items AS
        SELECT table_name, partition_key, sort_key,
            CASE WHEN json_valid(value) THEN value END AS value, written_at
        FROM items;
    CREATE TABLE backups (
        backup INTEGER PRIMARY KEY, begun_at TEXT NOT NULL, finished_at TEXT NOT NULL,
        release TEXT NOT NULL, cluster TEXT NOT NULL, items INTEGER NOT NULL,
        checksum BLOB NOT NULL);
    CREATE TABLE tables (
        backup INTEGER NOT NULL, table_name TEXT NOT NULL, definition TEXT NOT NULL, module TEXT,
        owners_read INTEGER NOT NULL, items INTEGER NOT NULL, PRIMARY KEY (backup, table_name));
    CREATE TABLE modules (digest TEXT PRIMARY KEY, name TEXT NOT NULL, module BLOB NOT NULL);
    CREATE TABLE access_keys (id TEXT PRIMARY KEY, key TEXT NOT NULL);
    CREATE TABLE stored (
        id INTEGER PRIMARY KEY, checksum BLOB NOT NULL, state BLOB NOT NULL, row BLOB);
    CREATE TABLE places (
        table_name TEXT NOT NULL, place INTEGER NOT NULL, item_key BLOB NOT NULL,
        id INTEGER NOT NULL, PRIMARY KEY (table_name, place, item_key)) WITHOUT ROWID;
    CREATE TABLE sums (
        copies INTEGER NOT NULL, partition INTEGER NOT NULL, sums BLOB NOT NULL,
        PRIMARY KEY (copies, partition)) WITHOUT ROWID;
    CREATE TABLE notes (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
";

/// SQL that creates the index on item keys. Executed at the end of the first backup, so that the
/// bulk load does not have to maintain the index.
pub const CREATE_INDEX_SQL: &str =
    "CREATE INDEX items_by_key ON items (partition_key, table_name, sort_key);";

/// Returns true if the SQLite header has the application id of a backup.
fn has_backup_header(file: &SharedFile) -> bool {
    let mut application_id_bytes = [0; 4];
    let result = file.read_exact_at(&mut application_id_bytes, APPLICATION_ID_OFFSET);
    result.is_ok() && i64::from(u32::from_be_bytes(application_id_bytes)) == APPLICATION_ID
}

/// Makes SQLite roll back the unfinished transaction (hot journal) of a killed backup process, if
/// any. A read-only connection cannot perform the rollback.
fn roll_back_hot_journal(path: &Path) {
    let mut journal_path = path.as_os_str().to_owned();
    journal_path.push("-journal");
    if !Path::new(&journal_path).exists() {
        return;
    }
    // Run a query on a writable connection to trigger the rollback. Ignore errors: the caller's
    // next read then fails too and reports the cause.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    if let Ok(connection) = Connection::open_with_flags(path, flags) {
        let result = connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()));
        result.unwrap_or_default();
    }
}

/// Returns true if the error means that the staging file is unusable, rather than locked by another
/// process.
fn is_staging_file_unusable(error: &BackupError) -> bool {
    match error {
        BackupError::NotABackup(_) | BackupError::NewerFormat { .. } => true,
        BackupError::File { source, .. } => source.kind() == io::ErrorKind::PermissionDenied,
        BackupError::Sqlite { source, .. } => matches!(
            source.sqlite_error_code(),
            Some(
                // Count permission errors as unusable too: a backup run under another user, such as
                // root, may have left the staging file.
                ErrorCode::CannotOpen
                    | ErrorCode::PermissionDenied
                    | ErrorCode::ReadOnly
                    | ErrorCode::DatabaseCorrupt
                    | ErrorCode::Unknown
            )
        ),
        _ => false,
    }
}

/// Deletes a staging file and its rollback journal.
pub fn remove_staging_file(path: &Path) -> Result<(), BackupError> {
    let mut journal_path = path.as_os_str().to_owned();
    journal_path.push("-journal");
    // Delete the database first. Otherwise a crash in between would leave a half-written database
    // without its journal.
    for path in [path, Path::new(&journal_path)] {
        match std::fs::remove_file(path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(BackupError::File { path: path.to_owned(), source });
            }
            _ => {}
        }
    }
    Ok(())
}

/// An open backup or staging file, with its path for error messages.
pub struct BackupFile<'p> {
    /// The SQLite connection. Declared first so that it is dropped before the file handle.
    pub connection: Connection,
    /// Shared file handle that keeps SQLite's POSIX locks intact. Closing a separate descriptor for
    /// the same file would release those locks.
    _file_handle: SharedFile,
    pub path: &'p Path,
}

impl<'p> BackupFile<'p> {
    /// Opens a backup. A read-only connection sees one snapshot until it is closed, and blocks
    /// backup runs from committing.
    pub fn open(path: &'p Path, writable: bool) -> Result<Self, BackupError> {
        let access_mode = if writable {
            OpenFlags::SQLITE_OPEN_READ_WRITE
        } else {
            OpenFlags::SQLITE_OPEN_READ_ONLY
        };
        // Open the file first for a precise error: SQLite reports a missing file only as "cannot
        // open".
        let file_handle = SharedFile::descriptors(path).and_then(|file| {
            if file.metadata()?.is_dir() {
                Err(io::ErrorKind::IsADirectory.into())
            } else {
                Ok(file)
            }
        });
        let file_handle =
            file_handle.map_err(|source| BackupError::File { path: path.to_owned(), source })?;
        if !writable && has_backup_header(&file_handle) {
            roll_back_hot_journal(path);
        }
        let flags = access_mode | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags);
        let connection = connection.map_err(|source| BackupError::sqlite(path, source))?;
        let file = BackupFile { connection, _file_handle: file_handle, path };
        file.with_path_context(file.connection.busy_timeout(BUSY_TIMEOUT))?;
        if !writable {
            // Begin a deferred transaction, so that all reads see one snapshot. The first read
            // takes SQLite's shared lock.
            file.execute("BEGIN")?;
        }
        file.check_format()?;
        file.execute(&format!("PRAGMA cache_size = -{CACHE_KIB}; PRAGMA secure_delete = ON"))?;
        Ok(file)
    }

    /// Shrinks the page cache before a sequential scan, which never revisits a page.
    pub fn use_scan_cache(&self) -> Result<(), BackupError> {
        self.execute(&format!("PRAGMA cache_size = -{SCAN_CACHE_KIB}"))
    }

    fn query_i64(&self, sql: &str) -> Result<i64, BackupError> {
        self.with_path_context(self.connection.query_row(sql, [], |row| row.get(0)))
    }

    /// Fails unless the file is a backup in a supported format.
    fn check_format(&self) -> Result<(), BackupError> {
        let path = self.path.to_owned();
        let format_version = self.query_i64("PRAGMA user_version")?;
        match self.query_i64("PRAGMA application_id")? {
            APPLICATION_ID if format_version <= FORMAT_VERSION => Ok(()),
            APPLICATION_ID => Err(BackupError::NewerFormat {
                path,
                found: format_version,
                supported: FORMAT_VERSION,
            }),
            _ => Err(BackupError::NotABackup(path)),
        }
    }

    /// Opens or creates the staging file of a backup run, with an exclusive lock. An unusable
    /// staging file from an interrupted run is deleted, which only loses that run's progress.
    pub fn open_staging(path: &'p Path) -> Result<Self, BackupError> {
        match BackupFile::try_open_staging(path) {
            Err(error) if is_staging_file_unusable(&error) => {
                remove_staging_file(path)?;
                BackupFile::try_open_staging(path)
            }
            result => result,
        }
    }

    fn try_open_staging(path: &'p Path) -> Result<Self, BackupError> {
        let file_handle = SharedFile::open_or_create(path, 0o600)
            .map_err(|source| BackupError::File { path: path.to_owned(), source })?;
        let connection = Connection::open(path);
        let connection = connection.map_err(|source| BackupError::sqlite(path, source))?;
        let file = BackupFile { connection, _file_handle: file_handle, path };
        // Fail immediately if the staging file is locked: a concurrent backup run holds the lock
        // for its whole duration.
        file.with_path_context(file.connection.busy_timeout(Duration::ZERO))?;
        file.set_temp_directory()?;
        file.execute("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")?;
        // Treat a database without tables as new: a backup run that was killed right after it
        // started leaves such a file.
        let is_new_file = file.query_i64("SELECT count(*) FROM sqlite_schema")? == 0;
        if !is_new_file {
            file.check_format()?;
        }
        if is_new_file {
            file.execute(&format!(
                "CREATE TABLE items ({ITEM_COLUMN_DEFINITIONS});
                 CREATE TABLE earlier_items ({ITEM_COLUMN_DEFINITIONS}, until_backup INTEGER NOT NULL);"
            ))?;
            file.execute(SCHEMA)?;
            file.execute(
                "CREATE TABLE gone (
                    id INTEGER PRIMARY KEY, table_name TEXT NOT NULL, place INTEGER NOT NULL,
                    item_key BLOB NOT NULL);
                 CREATE TABLE replaced (id INTEGER PRIMARY KEY);
                 CREATE TABLE progress (
                    table_name TEXT NOT NULL, segment INTEGER NOT NULL, cursor TEXT,
                    place INTEGER, item_key BLOB, PRIMARY KEY (table_name, segment)) WITHOUT ROWID;",
            )?;
            file.execute(&format!(
                "PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {FORMAT_VERSION};"
            ))?;
        }
        file.execute("COMMIT")?;
        // The backup file inherits `secure_delete` when it is attached to this connection.
        file.execute(&format!("PRAGMA cache_size = -{CACHE_KIB}; PRAGMA secure_delete = ON"))?;
        Ok(file)
    }

    /// Puts SQLite's temporary files next to the backup, because the default directory may be full
    /// or read-only.
    fn set_temp_directory(&self) -> Result<(), BackupError> {
        let dir = self.path.parent().map(Path::to_string_lossy);
        let dir = dir.filter(|dir| !dir.is_empty());
        let dir = dir.as_deref().unwrap_or(".").replace('\'', "''");
        self.execute(&format!("PRAGMA temp_store_directory = '{dir}'"))
    }

    /// Executes a batch of SQL statements.
    pub fn execute(&self, sql: &str) -> Result<(), BackupError> {
        self.connection.execute_batch(sql).map_err(|source| BackupError::sqlite(self.path, source))
    }

    /// Returns a value from the `notes` metadata table, or `None` if it is not set.
    pub fn metadata(&self, name: &str) -> Result<Option<String>, BackupError> {
        let value =
            self.connection
                .query_row("SELECT value FROM notes WHERE name = ?1", [name], |row| row.get(0));
        self.with_path_context(value.optional())
    }

    /// Sets a value in the `notes` metadata table.
    pub fn set_metadata(&self, name: &str, value: &str) -> Result<(), BackupError> {
        self.with_path_context(set_metadata(&self.connection, "main", name, value))
    }

    /// Converts an SQLite error to a `BackupError` that includes the file's path.
    pub fn with_path_context<T>(&self, result: rusqlite::Result<T>) -> Result<T, BackupError> {
        result.map_err(|source| BackupError::sqlite(self.path, source))
    }
}

/// Sets a value in the `notes` metadata table of the attached database `schema`.
pub fn set_metadata(
    connection: &Connection,
    schema: &str,
    name: &str,
    value: &str,
) -> rusqlite::Result<()> {
    let sql = format!("INSERT OR REPLACE INTO {schema}.notes (name, value) VALUES (?1, ?2)");
    connection.execute(&sql, (name, value)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_rolls_back_transaction_of_killed_run() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path_of = |name: &str| dir.path().join(name);
        let (path, killed_path) = (path_of("all.backup"), path_of("killed.backup"));
        let file = BackupFile::open_staging(&path).expect("a new file");
        file.set_metadata("state", "before").expect("set metadata");
        drop(file);
        let file = BackupFile::open(&path, true).expect("open backup");
        // A one-page cache makes SQLite spill changes to the file before the commit.
        file.execute("PRAGMA cache_size = 1; PRAGMA cache_spill = 1; BEGIN")
            .expect("begin transaction");
        for number in 0..2_000 {
            file.set_metadata(&format!("note {number}"), "after").expect("set metadata");
        }
        file.set_metadata("state", "after").expect("set metadata");
        // Copying the database and journal mid-transaction simulates a killed process.
        for suffix in ["", "-journal"] {
            let name = |name: &str| path_of(&format!("{name}{suffix}"));
            std::fs::copy(name("all.backup"), name("killed.backup")).expect("copied");
        }
        drop(file);
        let file = BackupFile::open(&killed_path, false).expect("open backup");
        assert_eq!(file.metadata("state").expect("read"), Some("before".to_owned()));
        assert_eq!(file.metadata("note 0").expect("read"), None);
    }

    #[test]
    fn concurrent_run_fails_immediately_with_busy() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("all.backup.partial");
        let locked_file = BackupFile::open_staging(&path).expect("a new file");
        let second_open_result = BackupFile::open_staging(&path);
        assert!(matches!(second_open_result, Err(BackupError::Busy(_))));
        drop(locked_file);
        // Simulate a second backup run that opens the staging file just before the first run
        // renames or deletes the file.
        let reopened_file = BackupFile::open_staging(&path).expect("file is unlocked");
        std::fs::remove_file(&path).expect("remove file");
        assert!(matches!(reopened_file.set_metadata("a", "b"), Err(BackupError::Busy(_))));
    }
}
