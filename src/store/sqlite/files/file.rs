//! One SQLite file: its schema, the settings of connections to it, and the meaning of its errors.
//!
//! Schema 2 of `items-NN.db`:
//!
//! ```text
//! items(id, partition, key, row)        rows, see row.rs; an id is never given twice
//! places(partition, key, id)            the index of their keys; it lacks the newest
//!                                       rows, see unfiled.rs
//! hints(sequence, target, partition, key)
//!                                       an item held for another node; adding
//!                                       one again gives it a new sequence
//! meta(name, bytes)                     the node's records; file 0 only
//! store(name, number)                   what the store knows of itself
//! ```
//!
//! Items lie in a rowid table in the order in which they came: for 1 KB values that is several
//! times cheaper than `WITHOUT ROWID`, whose inner pages carry whole rows. The index is a table of its own, because SQLite would update an index of its own
//! with every row.
//!
//! Schema 1 had `items_by_key`, an SQLite index on (partition, key), in its place.
//!
//! 64-bit unsigned numbers are stored as the signed ones with the same bits.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, ffi};

use super::vfs::{log_writes, paced};
use crate::held::Held;
use crate::protocol::effect::StoreError;
use crate::sqlite::{Durability, OpenError};

/// The schema that this code writes; older ones are migrated at open.
pub const SCHEMA_VERSION: i64 = 2;
/// The same schema in a file that has rows which 0.1 cannot read. Because of this number 0.1
/// refuses the file; otherwise it would take those rows for damaged.
pub const WITH_NEWER_ROWS: i64 = 3;
/// The same schema in file 0 of a store with strict tables. Because of this number 0.2 refuses the
/// store; otherwise it would take no part in their groups.
pub const WITH_STRICT_TABLES: i64 = 4;

/// Marks a database as one of kinfold's: `knfd`.
const APPLICATION_ID: i64 = 0x6b6e_6664;

/// Four rows of 1 KB fit a page, and an update rewrites a page. Most file systems and disks have
/// pages of this size, too.
pub const PAGE_BYTES: u64 = 4096;

/// The permissions of a new file, less the process's umask: the same as SQLite's.
const MODE: u32 = 0o644;

/// Page cache of a writer: the inner pages of a table and index of some ten
/// million rows.
const WRITER_CACHE_KIB: i64 = 4 * 1024;

/// Page cache of each reader of each file. Small, because a reader's cache is
/// void after every commit; the system's page cache serves what it misses.
pub const READER_CACHE_KIB: i64 = 2 * 1024;

/// To which size the log file is cut after a checkpoint.
const MAX_LOG_BYTES: u64 = 64 * 1024 * 1024;

/// How long to wait for a lock on a file that another program holds: only a tool that was started
/// on the file can hold one.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

const SCHEMA: &str = "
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

/// Migrates schema 1 to schema 2.
const MIGRATION: &str = "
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

/// The name of a file of the store.
pub fn path(data_dir: &Path, file: u32) -> PathBuf {
    data_dir.join(format!("items-{file:02}.db"))
}

/// Where SQLite keeps the log of a file of the store.
pub fn log_path(data_dir: &Path, file: u32) -> PathBuf {
    data_dir.join(format!("items-{file:02}.db-wal"))
}

/// The file that marks a file of the store as suspect, see suspicion.rs.
pub fn mark_path(data_dir: &Path, file: u32) -> PathBuf {
    data_dir.join(format!("items-{file:02}.suspect"))
}

/// A connection to a file of the store. Each connection holds the process's only descriptor of the
/// file, so that the descriptor is not closed while another connection needs its locks
/// (base/held.rs).
pub struct Database {
    /// Closed first.
    connection: Connection,
    held: Held,
}

impl Database {
    /// Connects to an existing file by calling `open`.
    pub fn connect(
        path: &Path,
        open: impl FnOnce() -> rusqlite::Result<Connection>,
    ) -> Result<Self, OpenError> {
        let held = Held::open(path).map_err(|source| OpenError::io(path, source))?;
        Database::with(held, path, open)
    }

    fn with(
        held: Held,
        path: &Path,
        open: impl FnOnce() -> rusqlite::Result<Connection>,
    ) -> Result<Self, OpenError> {
        let connection = open().map_err(|source| OpenError::sqlite(path, source))?;
        Ok(Database { connection, held })
    }

    /// The descriptor, for operations that SQLite does not offer.
    pub fn held(&self) -> &Held {
        &self.held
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

/// The state of a file when it is opened.
pub enum Kind {
    /// The file is empty.
    Empty,
    /// A kinfold file of this schema.
    Ours,
    /// A kinfold file of an earlier schema.
    Older,
}

/// Opens the only connection that writes to a file. It makes the file if need be, and migrates a
/// file of an earlier schema.
///
/// The connection syncs every commit, whatever the store's durability: see [`set_durability`].
pub fn open_writer(path: &Path, max_bytes: Option<u64>) -> Result<(Database, Kind), OpenError> {
    let sqlite = |source| OpenError::sqlite(path, source);
    let held = Held::open_or_make(path, MODE).map_err(|source| OpenError::io(path, source))?;
    let connect = || log_writes::LAYER.connect(path, OpenFlags::default());
    let connection = Database::with(held, path, connect)?;
    // This comes before the first read: another program that has just read the file may be emptying
    // its log.
    set_up(&connection).map_err(sqlite)?;
    let mut kind = kind(&connection, path)?;
    connection
        .execute_batch(&format!(
            "PRAGMA page_size = {PAGE_BYTES};
             PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             PRAGMA wal_autocheckpoint = 0;
             PRAGMA journal_size_limit = {MAX_LOG_BYTES};
             PRAGMA cache_size = -{WRITER_CACHE_KIB};
             PRAGMA cache_spill = OFF;
             PRAGMA cell_size_check = ON;
             PRAGMA trusted_schema = OFF;"
        ))
        .map_err(sqlite)?;
    if let Some(max_bytes) = max_bytes {
        let pages = (max_bytes / PAGE_BYTES).max(1);
        connection.execute_batch(&format!("PRAGMA max_page_count = {pages}")).map_err(sqlite)?;
    }
    if let Kind::Older = kind {
        migrate(&connection, path).map_err(sqlite)?;
        kind = Kind::Ours;
    }
    Ok((connection, kind))
}

/// Opens a connection that only reads, to a file that is open for writing, with a page
/// cache of at most this size.
pub fn open_reader(path: &Path, cache_kib: i64) -> Result<Database, OpenError> {
    let sqlite = |source| OpenError::sqlite(path, source);
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Database::connect(path, || Connection::open_with_flags(path, flags))?;
    set_up(&connection).map_err(sqlite)?;
    connection
        .execute_batch(&format!(
            "PRAGMA cache_size = -{cache_kib};
             PRAGMA cell_size_check = ON;
             PRAGMA trusted_schema = OFF;"
        ))
        .map_err(sqlite)?;
    Ok(connection)
}

/// Opens a connection that moves a file's log into the database while another connection writes.
pub fn open_mover(path: &Path) -> Result<Database, OpenError> {
    let sqlite = |source| OpenError::sqlite(path, source);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Database::connect(path, || paced::LAYER.connect(path, flags))?;
    connection
        .execute_batch(
            "PRAGMA synchronous = FULL;
             PRAGMA wal_autocheckpoint = 0;
             PRAGMA trusted_schema = OFF;",
        )
        .map_err(sqlite)?;
    Ok(connection)
}

/// Settings for every connection that runs the same statements again and again.
fn set_up(connection: &Connection) -> rusqlite::Result<()> {
    connection.busy_timeout(BUSY_TIMEOUT)?;
    // Each statement keeps one plan. Otherwise SQLite would compile a join anew whenever other
    // values are bound to it, which costs more than the join.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map(drop)
}

fn kind(connection: &Connection, path: &Path) -> Result<Kind, OpenError> {
    let number = |sql: &str| -> Result<i64, OpenError> {
        connection
            .query_row(sql, [], |row| row.get(0))
            .map_err(|source| OpenError::sqlite(path, source))
    };
    let version = number("PRAGMA user_version")?;
    match number("PRAGMA application_id")? {
        APPLICATION_ID if version > WITH_STRICT_TABLES => Err(OpenError::Newer {
            path: path.to_owned(),
            found: version,
            known: WITH_STRICT_TABLES,
        }),
        APPLICATION_ID if version < SCHEMA_VERSION => Ok(Kind::Older),
        APPLICATION_ID => Ok(Kind::Ours),
        0 if number("SELECT count(*) FROM sqlite_schema")? == 0 => Ok(Kind::Empty),
        _ => Err(OpenError::NotOurs { path: path.to_owned() }),
    }
}

/// Migrates a file of schema 1, in one transaction.
fn migrate(connection: &Connection, path: &Path) -> rusqlite::Result<()> {
    tracing::warn!(
        path = %path.display(),
        "the index of a file is made anew, as this release has it; this takes some seconds for \
         each million items"
    );
    // The index of a large file does not fit the cache.
    connection.execute_batch("PRAGMA cache_spill = ON")?;
    let transaction = connection.unchecked_transaction()?;
    transaction.execute_batch(MIGRATION)?;
    transaction.commit()?;
    checkpoint(connection, true)?;
    connection.execute_batch("PRAGMA cache_spill = OFF")
}

/// Makes the tables and the first numbers of an empty file, in one transaction.
pub fn create(connection: &Connection, numbers: &[(&str, u64)]) -> rusqlite::Result<()> {
    let transaction = connection.unchecked_transaction()?;
    transaction.execute_batch(SCHEMA)?;
    transaction.execute_batch(&format!(
        "PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {SCHEMA_VERSION};"
    ))?;
    for (name, value) in numbers {
        set_number(&transaction, name, *value)?;
    }
    transaction.commit()
}

/// Notes that a file has what releases before this schema cannot read, in the transaction that
/// writes the first of it.
pub fn raise_schema(connection: &Connection, schema: i64) -> rusqlite::Result<()> {
    match self::schema(connection)? {
        found if found >= schema => Ok(()),
        _ => connection.pragma_update(None, "user_version", schema),
    }
}

/// The schema of a file.
pub fn schema(connection: &Connection) -> rusqlite::Result<i64> {
    let mut schema = connection.prepare_cached("PRAGMA user_version")?;
    schema.query_row([], |row| row.get(0))
}

/// Sets whether every commit is synced.
pub fn set_durability(connection: &Connection, durability: Durability) -> rusqlite::Result<()> {
    connection.execute_batch(match durability {
        Durability::Commit => "PRAGMA synchronous = FULL",
        Durability::Os => "PRAGMA synchronous = NORMAL",
    })
}

/// Reads a number from the table `store`.
pub fn number(connection: &Connection, name: &str) -> rusqlite::Result<Option<u64>> {
    connection
        .query_row("SELECT number FROM store WHERE name = ?1", [name], |row| row.get::<_, i64>(0))
        .optional()
        .map(|number| number.map(i64::cast_unsigned))
}

/// Stores a number in the table `store`.
pub fn set_number(connection: &Connection, name: &str, value: u64) -> rusqlite::Result<()> {
    connection
        .execute(
            "INSERT INTO store(name, number) VALUES(?1, ?2)
             ON CONFLICT(name) DO UPDATE SET number = excluded.number",
            (name, value.cast_signed()),
        )
        .map(drop)
}

/// The result of a checkpoint.
pub struct Checkpoint {
    /// Pages that still wait in the log for the next one.
    pub left_pages: u64,
}

/// Moves the log's pages into the database file. With `cut` it waits for readers and empties the
/// log, too.
pub fn checkpoint(connection: &Connection, cut: bool) -> rusqlite::Result<Checkpoint> {
    let sql =
        if cut { "PRAGMA wal_checkpoint(TRUNCATE)" } else { "PRAGMA wal_checkpoint(PASSIVE)" };
    connection.query_row(sql, [], |row| {
        let (logged, moved): (i64, i64) = (row.get(1)?, row.get(2)?);
        Ok(Checkpoint { left_pages: (logged - moved).max(0).cast_unsigned() })
    })
}

/// Does the same while other connections read. With `patience` it waits for readers and empties the
/// log, but waits no longer than this; pages that readers still need are left for the next
/// checkpoint.
pub fn checkpoint_within(
    connection: &Connection,
    patience: Option<Duration>,
) -> rusqlite::Result<Checkpoint> {
    let Some(patience) = patience else {
        return checkpoint(connection, false);
    };
    connection.busy_timeout(patience)?;
    let done = checkpoint(connection, true);
    connection.busy_timeout(BUSY_TIMEOUT)?;
    done
}

/// Translates an error of SQLite for the store's callers.
pub fn meaning(error: &rusqlite::Error) -> StoreError {
    // The index of the log grows with the log. SQLite reports an I/O error when there is no room
    // for that.
    let extended = error.sqlite_error().map(|error| error.extended_code);
    if extended == Some(ffi::SQLITE_IOERR_SHMSIZE) {
        return StoreError::Full;
    }
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => StoreError::Full,
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            StoreError::Corrupt(error.to_string())
        }
        // Nothing was changed when SQLite did not get a lock.
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => StoreError::Overloaded,
        _ => StoreError::Io(error.to_string()),
    }
}

/// Whether the error says that the disk did not take a sync. Pages that the system still has in
/// memory may then be lost, although a second sync would succeed.
pub fn is_failed_sync(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|error| {
        matches!(error.extended_code, ffi::SQLITE_IOERR_FSYNC | ffi::SQLITE_IOERR_DIR_FSYNC)
    })
}
