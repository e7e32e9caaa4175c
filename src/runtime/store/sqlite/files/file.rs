//! Schema, connection settings and error mapping of one SQLite database file.
//!
//! Schema 2 of `items-NN.db`:
//!
//! ```text
//! items(id, partition, key, row)           encoded rows; ids are never reused
//! places(partition, key, id)               key index; the newest rows are indexed lazily
//! hints(sequence, target, partition, key)  hinted handoff; re-adding assigns a new sequence
//! meta(name, bytes)                        the node's metadata records; file 0 only
//! store(name, number)                      integer properties of the store itself
//! ```
//!
//! Items are stored in a rowid table in insertion order. For 1 KB values that is several times
//! cheaper than `WITHOUT ROWID`, whose interior pages hold entire rows. The key index is a separate
//! table, because SQLite would update a native index on every insert.
//!
//! The change log and the [leaf index](crate::sqlite::leaf_storage) add tables of their own.
//!
//! Schema 1 used the native index `items_by_key` on (partition, key) instead.
//!
//! A `u64` is stored as the `i64` with the same bits.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kinfold_base::shared_file::SharedFile;
use kinfold_protocol::effect::StoreError;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, TransactionBehavior, ffi};

use super::corruption::is_corruption;
use super::vfs::{self, checkpoint_pacing, read_errors, wal_buffer};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sqlite::{Durability, OpenError};

/// Schema version of newly created files. Older files are migrated when opened.
pub const SCHEMA_VERSION: i64 = 2;
/// Schema version of the first database file in a store with strict tables, which means that the
/// strict store must exist. This and version 3, which earlier releases set, have the same SQL tables.
pub const SCHEMA_VERSION_STRICT_TABLES: i64 = 4;
/// A flag that releases 0.7 and 0.8 add to the schema version. It is ignored.
const FORMAT_9_ROWS_FLAG: i64 = 8;

/// SQLite `application_id` of kinfold's databases: ASCII `knfd`.
const APPLICATION_ID: i64 = 0x6b6e_6664;

/// SQLite page size. A page holds four 1 KB rows, and an update rewrites a full page. Matches the
/// block size of most file systems and disks.
pub const PAGE_BYTES: u64 = 4096;

/// Permissions of a new database file before the umask, matching SQLite's default.
pub const FILE_MODE: u32 = 0o644;

/// Page cache size of a writer connection: enough for the interior B-tree pages of about ten
/// million rows.
const WRITER_CACHE_KIB: i64 = 4 * 1024;

/// Page cache size of a reader connection. It is small because every commit invalidates it; the OS
/// page cache serves the misses.
pub const READER_CACHE_KIB: i64 = 512;

/// Size to which the WAL file is truncated after a checkpoint.
const MAX_WAL_BYTES: u64 = 64 * 1024 * 1024;

/// Timeout for acquiring a database file lock. Only an external tool such as `sqlite3` can hold a
/// conflicting lock.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of prepared statements that a connection caches: more than the store has in regular use.
const CACHED_STATEMENTS: usize = 48;

pub const SCHEMA: &str = "
    CREATE TABLE items(
        id INTEGER PRIMARY KEY,
        partition INTEGER NOT NULL,
        key BLOB NOT NULL,
        row BLOB NOT NULL);
    CREATE TABLE places(
        partition INTEGER NOT NULL,
        key BLOB NOT NULL,
        id INTEGER NOT NULL,
        PRIMARY KEY(partition, key)) WITHOUT ROWID;
    CREATE TABLE hints(
        sequence INTEGER PRIMARY KEY AUTOINCREMENT,
        target INTEGER NOT NULL,
        partition INTEGER NOT NULL,
        key BLOB NOT NULL,
        UNIQUE(partition, key, target));
    CREATE INDEX hints_by_target ON hints(target);
    CREATE TABLE meta(name TEXT PRIMARY KEY, bytes BLOB NOT NULL) WITHOUT ROWID;
    CREATE TABLE store(name TEXT PRIMARY KEY, number INTEGER NOT NULL) WITHOUT ROWID;
";

/// SQL that migrates schema 1 to schema 2 by replacing the native key index with a table.
const MIGRATION_V1_TO_V2: &str = "
    CREATE TABLE places(
        partition INTEGER NOT NULL,
        key BLOB NOT NULL,
        id INTEGER NOT NULL,
        PRIMARY KEY(partition, key)) WITHOUT ROWID;
    INSERT OR IGNORE INTO places SELECT partition, key, id FROM items INDEXED BY items_by_key
        ORDER BY partition, key;
    DROP INDEX items_by_key;
    INSERT INTO store(name, number)
        SELECT 'filed_below', ifnull(max(id), 0) + 1 FROM items;
    PRAGMA user_version = 2;
";

/// Returns the path of the database file with the given index.
pub fn path(data_dir: &Path, file: u32) -> PathBuf {
    data_dir.join(format!("items-{file:02}.db"))
}

/// Returns the path of a database file's WAL.
pub fn wal_path(data_dir: &Path, file: u32) -> PathBuf {
    data_dir.join(format!("items-{file:02}.db-wal"))
}

/// Returns the path of the marker file that requests an integrity check of a database file at the
/// next startup.
pub fn suspect_marker_path(data_dir: &Path, file: u32) -> PathBuf {
    data_dir.join(format!("items-{file:02}.suspect"))
}

/// A SQLite connection with a reference to the process's shared descriptor of the database file.
/// The reference keeps the descriptor open, because closing it would release the POSIX locks of all
/// connections.
pub struct Database {
    /// Declared first, so that the connection is closed before the file descriptor.
    connection: Connection,
    descriptor: SharedFile,
}

impl Database {
    /// Connects to an existing file by calling `open`.
    pub fn connect(
        path: &Path,
        open: impl FnOnce() -> rusqlite::Result<Connection>,
    ) -> Result<Self, OpenError> {
        let descriptor =
            SharedFile::descriptors(path).map_err(|source| OpenError::io(path, source))?;
        Database::with_descriptor(descriptor, path, open)
    }

    fn with_descriptor(
        descriptor: SharedFile,
        path: &Path,
        open: impl FnOnce() -> rusqlite::Result<Connection>,
    ) -> Result<Self, OpenError> {
        read_errors::install();
        let connection = open().map_err(|source| OpenError::sqlite_error(path, source))?;
        Ok(Database { connection, descriptor })
    }

    /// Returns the file descriptor, for system calls that SQLite does not expose.
    pub fn descriptor(&self) -> &SharedFile {
        &self.descriptor
    }
}

impl Deref for Database {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl DerefMut for Database {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }
}

/// The schema found in a database file when it is opened.
pub enum SchemaStatus {
    /// The database has no tables yet.
    Empty,
    /// A kinfold database with the current schema.
    Current,
    /// A kinfold database with an older schema, which needs migration.
    Outdated,
}

/// Opens the single write connection to a database file, creating the file or migrating its schema
/// if necessary.
///
/// The connection fsyncs every commit until [`set_durability`] changes that.
pub fn open_writer(
    path: &Path,
    max_bytes: Option<u64>,
) -> Result<(Database, SchemaStatus), OpenError> {
    let sqlite_error = |source| OpenError::sqlite_error(path, source);
    let descriptor = SharedFile::open_or_create(path, FILE_MODE)
        .map_err(|source| OpenError::io(path, source))?;
    let connect = || wal_buffer::VFS_SHIM.connect(path, OpenFlags::default());
    let mut connection = Database::with_descriptor(descriptor, path, connect)?;
    // Only a clean shutdown deletes the WAL, so that a missing one shows lost commits.
    vfs::set_persistent_wal(&connection, true);
    // A transaction that has already read does not wait for the write lock, which even an external
    // reader takes briefly.
    connection.set_transaction_behavior(TransactionBehavior::Immediate);
    // Set the busy timeout before the first read: an external reader may be checkpointing the WAL
    // as it closes.
    configure_connection(&connection).map_err(sqlite_error)?;
    let mut status = schema_status(&connection, path)?;
    if let SchemaStatus::Empty = status {
        // Enabling the WAL writes the first page.
        set_page_layout(&connection).map_err(sqlite_error)?;
    }
    // This statement commits after it has returned a row, so `execute_batch` would miss its failure.
    connection.pragma(None, "journal_mode", "WAL", |_| Ok(())).map_err(sqlite_error)?;
    connection
        .execute_batch(&format!(
            "PRAGMA synchronous = FULL;
             PRAGMA wal_autocheckpoint = 0;
             PRAGMA journal_size_limit = {MAX_WAL_BYTES};
             PRAGMA cache_size = -{WRITER_CACHE_KIB};
             PRAGMA cache_spill = OFF;
             PRAGMA cell_size_check = ON;
             PRAGMA trusted_schema = OFF;"
        ))
        .map_err(sqlite_error)?;
    if let Some(max_bytes) = max_bytes {
        let max_pages = (max_bytes / PAGE_BYTES).max(1);
        connection
            .execute_batch(&format!("PRAGMA max_page_count = {max_pages}"))
            .map_err(sqlite_error)?;
    }
    if let SchemaStatus::Outdated = status {
        migrate(&connection, path).map_err(sqlite_error)?;
        status = SchemaStatus::Current;
    }
    Ok((connection, status))
}

/// Applies the settings that are fixed once the first page of a new database is written.
pub fn set_page_layout(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL;"
    ))
}

/// Opens a read-only connection with a page cache of at most `cache_kib`. The file must already be
/// open for writing.
pub fn open_reader(path: &Path, cache_kib: i64) -> Result<Database, OpenError> {
    let sqlite_error = |source| OpenError::sqlite_error(path, source);
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Database::connect(path, || Connection::open_with_flags(path, flags))?;
    configure_connection(&connection).map_err(sqlite_error)?;
    connection
        .execute_batch(&format!(
            "PRAGMA cache_size = -{cache_kib};
             PRAGMA cell_size_check = ON;
             PRAGMA trusted_schema = OFF;"
        ))
        .map_err(sqlite_error)?;
    Ok(connection)
}

/// Opens a connection that checkpoints the WAL concurrently with the writer.
pub fn open_checkpointer(path: &Path) -> Result<Database, OpenError> {
    let sqlite_error = |source| OpenError::sqlite_error(path, source);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Database::connect(path, || checkpoint_pacing::VFS_SHIM.connect(path, flags))?;
    keep_wal_on_close(&connection);
    connection
        .execute_batch(
            "PRAGMA synchronous = FULL;
             PRAGMA wal_autocheckpoint = 0;
             PRAGMA trusted_schema = OFF;",
        )
        .map_err(sqlite_error)?;
    Ok(connection)
}

/// Keeps the connection from checkpointing and deleting the WAL when it is closed. After a failed
/// fsync, that would rely on pages that are only in the OS page cache.
pub fn keep_wal_on_close(connection: &Connection) {
    let result = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    result.expect("the bundled SQLite has this setting");
}

/// Applies the settings common to reader and writer connections, which reuse prepared statements.
fn configure_connection(connection: &Connection) -> rusqlite::Result<()> {
    connection.busy_timeout(BUSY_TIMEOUT)?;
    connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
    // Enable the query planner stability guarantee. Otherwise SQLite recompiles a join whenever its
    // parameters change, which costs more than running it.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map(drop)
}

/// Identifies a database's schema. Fails if the file belongs to another program or a later release.
pub fn schema_status(connection: &Connection, path: &Path) -> Result<SchemaStatus, OpenError> {
    let query_integer = |sql: &str| -> Result<i64, OpenError> {
        connection
            .query_row(sql, [], |row| row.get(0))
            .map_err(|source| OpenError::sqlite_error(path, source))
    };
    let version = query_integer("PRAGMA user_version")? & !FORMAT_9_ROWS_FLAG;
    match query_integer("PRAGMA application_id")? {
        APPLICATION_ID if version > SCHEMA_VERSION_STRICT_TABLES => Err(OpenError::NewerSchema {
            path: path.to_owned(),
            found: version,
            known: SCHEMA_VERSION_STRICT_TABLES,
        }),
        APPLICATION_ID if version < SCHEMA_VERSION => Ok(SchemaStatus::Outdated),
        APPLICATION_ID => Ok(SchemaStatus::Current),
        0 if query_integer("SELECT count(*) FROM sqlite_schema")? == 0 => Ok(SchemaStatus::Empty),
        _ => Err(OpenError::NotKinfoldDatabase { path: path.to_owned() }),
    }
}

/// Migrates a database from schema 1 to schema 2 in one transaction.
fn migrate(connection: &Connection, path: &Path) -> rusqlite::Result<()> {
    tracing::warn!(
        path = %path.display(),
        "migrating the key index to the current schema; this takes a few seconds per million items"
    );
    // Allow cache spills, because the key index of a large database does not fit in the page cache.
    connection.execute_batch("PRAGMA cache_spill = ON")?;
    let transaction = connection.unchecked_transaction()?;
    transaction.execute_batch(MIGRATION_V1_TO_V2)?;
    transaction.commit()?;
    checkpoint(connection, true)?;
    connection.execute_batch("PRAGMA cache_spill = OFF")
}

/// Creates the tables and initial properties of an empty database in one transaction.
pub fn create_schema(connection: &Connection, properties: &[(&str, u64)]) -> rusqlite::Result<()> {
    let transaction = connection.unchecked_transaction()?;
    transaction.execute_batch(SCHEMA)?;
    transaction.execute_batch(&format!(
        "PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {SCHEMA_VERSION};"
    ))?;
    for (name, value) in properties {
        set_property(&transaction, name, *value)?;
    }
    transaction.commit()
}

/// Raises the schema version to at least `version`.
pub fn raise_schema_version(connection: &Connection, version: i64) -> rusqlite::Result<()> {
    if schema_version(connection)? >= version {
        return Ok(());
    }
    connection.pragma_update(None, "user_version", version)
}

/// Returns the database's schema version.
pub fn schema_version(connection: &Connection) -> rusqlite::Result<i64> {
    let mut statement = connection.prepare_cached("PRAGMA user_version")?;
    Ok(statement.query_row([], |row| row.get::<_, i64>(0))? & !FORMAT_9_ROWS_FLAG)
}

/// Returns the number of pages on the database's freelist.
pub fn free_pages(connection: &Connection) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached("PRAGMA freelist_count")?;
    statement.query_row([], |row| row.get::<_, u32>(0)).map(u64::from)
}

/// Returns whether the file supports incremental vacuum. Files created before release 0.4 do not.
pub fn can_shrink(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(None, "auto_vacuum", |row| row.get(0))
}

/// Sets whether the connection fsyncs every commit.
pub fn set_durability(connection: &Connection, durability: Durability) -> rusqlite::Result<()> {
    connection.execute_batch(match durability {
        Durability::Commit if !is_planted(PlantedBug::CommitSkipsFsync) => {
            "PRAGMA synchronous = FULL"
        }
        _ => "PRAGMA synchronous = NORMAL",
    })
}

/// Reads an integer property from the `store` table. Returns `None` if it is not set.
pub fn get_property(connection: &Connection, name: &str) -> rusqlite::Result<Option<u64>> {
    connection
        .query_row("SELECT number FROM store WHERE name = ?1", [name], |row| row.get::<_, i64>(0))
        .optional()
        .map(|number| number.map(i64::cast_unsigned))
}

/// Writes an integer property to the `store` table.
pub fn set_property(connection: &Connection, name: &str, value: u64) -> rusqlite::Result<()> {
    connection
        .execute(
            "INSERT INTO store(name, number) VALUES(?1, ?2)
             ON CONFLICT(name) DO UPDATE SET number = excluded.number",
            (name, value.cast_signed()),
        )
        .map(drop)
}

/// Removes a property from the `store` table, if it is set.
pub fn delete_property(connection: &Connection, name: &str) -> rusqlite::Result<()> {
    connection.execute("DELETE FROM store WHERE name = ?1", [name]).map(drop)
}

/// The result of a WAL checkpoint.
pub struct CheckpointResult {
    /// Number of WAL pages left for the next checkpoint.
    pub remaining_pages: u64,
}

/// Checkpoints the WAL into the database file. With `truncate`, also waits for readers and
/// truncates the WAL.
pub fn checkpoint(connection: &Connection, truncate: bool) -> rusqlite::Result<CheckpointResult> {
    let sql =
        if truncate { "PRAGMA wal_checkpoint(TRUNCATE)" } else { "PRAGMA wal_checkpoint(PASSIVE)" };
    connection.query_row(sql, [], |row| {
        let (wal_pages, checkpointed_pages): (i64, i64) = (row.get(1)?, row.get(2)?);
        Ok(CheckpointResult {
            remaining_pages: (wal_pages - checkpointed_pages).max(0).cast_unsigned(),
        })
    })
}

/// Checkpoints the WAL concurrently with readers. With a `timeout`, waits up to that long for
/// readers and truncates the WAL. Pages that readers still need remain for the next checkpoint.
pub fn checkpoint_with_timeout(
    connection: &Connection,
    timeout: Option<Duration>,
) -> rusqlite::Result<CheckpointResult> {
    let Some(timeout) = timeout else {
        return checkpoint(connection, false);
    };
    connection.busy_timeout(timeout)?;
    let result = checkpoint(connection, true);
    connection.busy_timeout(BUSY_TIMEOUT)?;
    result
}

/// Converts a SQLite error to a [`StoreError`].
pub fn to_store_error(error: &rusqlite::Error) -> StoreError {
    // Report a failure to grow the WAL index (`-shm` file) as a full disk. SQLite classifies it as
    // an I/O error.
    let extended_code = error.sqlite_error().map(|error| error.extended_code.get());
    if extended_code == Some(ffi::SQLITE_IOERR_SHMSIZE) {
        return StoreError::Full;
    }
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => StoreError::Full,
        _ if is_corruption(error) => StoreError::Corrupt(error.to_string()),
        // Report lock contention as overload, so that the caller retries. Nothing was modified.
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => StoreError::Overloaded,
        _ => StoreError::Io(error.to_string()),
    }
}

/// Returns whether the error is an fsync failure. After such a failure, dirty pages may be lost
/// even if a second fsync succeeds.
pub fn is_fsync_failure(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|error| {
        matches!(error.extended_code.get(), ffi::SQLITE_IOERR_FSYNC | ffi::SQLITE_IOERR_DIR_FSYNC)
    })
}
