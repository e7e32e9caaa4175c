//! The file of a backup, and its tables.
//!
//! ```text
//! items           as of the newest whole run; what people query
//! earlier_items   what was replaced or deleted since an earlier run that is kept
//! backups         the runs
//! tables          the tables as the latest run that read them found them; one that no owner was
//!                 asked about is gone from the cluster
//! modules         the reconcilers' modules
//! access_keys     who may do what, with the hashes of secrets and not the secrets
//! stored          of each item a checksum, the hash of its state, and its siblings where its
//!                 value does not say all
//! places          the items in the order in which nodes go through a table
//! sums            what the partitions of the cluster added up to when the newest run began, by
//!                 which the next one finds what changed
//! notes           the cluster, whose tables the sums are good for, and how long earlier states
//!                 are kept
//! ```
//!
//! Strict tables with a history have two more, see `history.rs`.
//!
//! Promises: only a backup is opened, and a file of a newer format is refused and not changed. The
//! file is not in WAL mode, so it is one file, and only its owner may read it. If a run was killed
//! while it changed the file, the next program that opens the file finds the backup from before
//! that run.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension};

use crate::BackupError;
use crate::held::Held;

/// `KFB1`.
const APPLICATION_ID: i64 = 0x4b46_4231;
/// Where the header of a database has the application's id: four bytes, the highest first
/// (<https://sqlite.org/fileformat2.html>).
const APPLICATION_ID_AT: u64 = 68;
/// The format that this release writes.
const FORMAT: i64 = 1;
/// How much of a file a connection caches. With less, a transaction that changes one percent of a
/// million items would write pages before its end, and wait for the disk each time.
pub const CACHE_KIB: i64 = 32 * 1024;
/// The same where each page is read once.
const SCAN_CACHE_KIB: i64 = 2 * 1024;

/// How long a reader of the file waits for a run that changes it, and a run for a reader.
pub const OTHERS: Duration = Duration::from_secs(30);

/// The columns of `items`, in their order.
pub const COLUMNS: &str = "table_name, partition_key, sort_key, value, content_type, written_at, \
                           expires, siblings, conflict, partition_key_bytes, sort_key_bytes, \
                           value_bytes, backup, id";

/// The same with their types.
const TYPED: &str = "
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

/// The index is made at the end of the first run, so that its cost is paid only once.
pub const INDEX: &str = "CREATE INDEX items_by_key ON items (partition_key, table_name, sort_key);";

/// Whether the file's header says that it is a backup.
fn is_ours(file: &Held) -> bool {
    let mut id = [0; 4];
    let read = file.read_exact_at(&mut id, APPLICATION_ID_AT);
    read.is_ok() && i64::from(u32::from_be_bytes(id)) == APPLICATION_ID
}

/// Has SQLite undo the half-written changes of a killed run, if there are any: then a journal lies
/// beside the file, and a connection that may only read cannot undo them.
fn roll_back(path: &Path) {
    let mut journal = path.as_os_str().to_owned();
    journal.push("-journal");
    if !Path::new(&journal).exists() {
        return;
    }
    // If this fails, the later read fails as well and gives the reason.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    if let Ok(connection) = Connection::open_with_flags(path, flags) {
        let looked = connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()));
        looked.unwrap_or_default();
    }
}

/// Whether a run's collecting file cannot be used, and no other process is using it.
fn is_unusable(error: &BackupError) -> bool {
    match error {
        BackupError::NotOurs(_) | BackupError::Newer { .. } => true,
        BackupError::File { source, .. } => source.kind() == io::ErrorKind::PermissionDenied,
        BackupError::Sqlite { source, .. } => matches!(
            source.sqlite_error_code(),
            Some(
                // Another user's run may have left the file, such as one of root's.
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

/// Deletes a run's collecting file.
pub fn throw_away(path: &Path) -> Result<(), BackupError> {
    let mut journal = path.as_os_str().to_owned();
    journal.push("-journal");
    // In the other order, a crash in between would leave a database that seems whole.
    for path in [path, Path::new(&journal)] {
        match std::fs::remove_file(path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(BackupError::File { path: path.to_owned(), source });
            }
            _ => {}
        }
    }
    Ok(())
}

/// A database, and its path for errors.
pub struct File<'p> {
    /// Dropped first.
    pub connection: Connection,
    /// Without this, a second opening of the file in this process would take this connection's
    /// locks away.
    _held: Held,
    pub path: &'p Path,
}

impl<'p> File<'p> {
    /// Opens a backup. A connection that only reads sees one state of the file until it is closed,
    /// and runs wait for that.
    pub fn open(path: &'p Path, writes: bool) -> Result<Self, BackupError> {
        let kind = match writes {
            true => OpenFlags::SQLITE_OPEN_READ_WRITE,
            false => OpenFlags::SQLITE_OPEN_READ_ONLY,
        };
        // SQLite itself only reports that it cannot open a file that does not exist.
        let held = Held::open(path).and_then(|file| match file.metadata()?.is_dir() {
            true => Err(io::ErrorKind::IsADirectory.into()),
            false => Ok(file),
        });
        let held = held.map_err(|source| BackupError::File { path: path.to_owned(), source })?;
        if !writes && is_ours(&held) {
            roll_back(path);
        }
        let flags = kind | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags);
        let connection = connection.map_err(|source| BackupError::sqlite(path, source))?;
        let file = File { connection, _held: held, path };
        file.read(file.connection.busy_timeout(OTHERS))?;
        if !writes {
            // The transaction begins with the first read.
            file.run("BEGIN")?;
        }
        file.check()?;
        file.run(&format!("PRAGMA cache_size = -{CACHE_KIB}"))?;
        Ok(file)
    }

    /// Says that the file will be read from its beginning to its end, so that no page is kept for
    /// another look.
    pub fn read_through(&self) -> Result<(), BackupError> {
        self.run(&format!("PRAGMA cache_size = -{SCAN_CACHE_KIB}"))
    }

    fn number(&self, sql: &str) -> Result<i64, BackupError> {
        self.read(self.connection.query_row(sql, [], |row| row.get(0)))
    }

    /// Checks that the file is a backup of a known format.
    fn check(&self) -> Result<(), BackupError> {
        let path = self.path.to_owned();
        let found = self.number("PRAGMA user_version")?;
        match self.number("PRAGMA application_id")? {
            APPLICATION_ID if found <= FORMAT => Ok(()),
            APPLICATION_ID => Err(BackupError::Newer { path, found, known: FORMAT }),
            _ => Err(BackupError::NotOurs(path)),
        }
    }

    /// Opens the collecting file of a run, and makes it if need be. Only one process may have it
    /// open. What an earlier run left there only saves time: if it cannot be used, it is deleted.
    pub fn collect(path: &'p Path) -> Result<Self, BackupError> {
        match File::collect_in(path) {
            Err(error) if is_unusable(&error) => {
                throw_away(path)?;
                File::collect_in(path)
            }
            opened => opened,
        }
    }

    fn collect_in(path: &'p Path) -> Result<Self, BackupError> {
        let held = Held::open_or_make(path, 0o600)
            .map_err(|source| BackupError::File { path: path.to_owned(), source })?;
        let connection = Connection::open(path);
        let connection = connection.map_err(|source| BackupError::sqlite(path, source))?;
        let file = File { connection, _held: held, path };
        // Another run keeps the file open for long, or is about to end.
        file.read(file.connection.busy_timeout(Duration::ZERO))?;
        file.keep_together()?;
        file.run("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")?;
        // A run that was killed as it began has left an empty database.
        let is_new = file.number("SELECT count(*) FROM sqlite_schema")? == 0;
        if !is_new {
            file.check()?;
        }
        if is_new {
            file.run(&format!(
                "CREATE TABLE items ({TYPED});
                 CREATE TABLE earlier_items ({TYPED}, until_backup INTEGER NOT NULL);"
            ))?;
            file.run(SCHEMA)?;
            file.run(
                "CREATE TABLE gone (
                    id INTEGER PRIMARY KEY, table_name TEXT NOT NULL, place INTEGER NOT NULL,
                    item_key BLOB NOT NULL);
                 CREATE TABLE replaced (id INTEGER PRIMARY KEY);
                 CREATE TABLE progress (
                    table_name TEXT NOT NULL, segment INTEGER NOT NULL, cursor TEXT,
                    place INTEGER, item_key BLOB, PRIMARY KEY (table_name, segment)) WITHOUT ROWID;",
            )?;
            file.run(&format!(
                "PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {FORMAT};"
            ))?;
        }
        file.run("COMMIT")?;
        file.run(&format!("PRAGMA cache_size = -{CACHE_KIB}"))?;
        Ok(file)
    }

    /// Lets SQLite put its temporary files beside the backup: elsewhere there may be no room, or no
    /// permission to write.
    fn keep_together(&self) -> Result<(), BackupError> {
        let folder = self.path.parent().map(Path::to_string_lossy);
        let folder = folder.filter(|folder| !folder.is_empty());
        let folder = folder.as_deref().unwrap_or(".").replace('\'', "''");
        self.run(&format!("PRAGMA temp_store_directory = '{folder}'"))
    }

    /// Runs statements.
    pub fn run(&self, sql: &str) -> Result<(), BackupError> {
        self.connection.execute_batch(sql).map_err(|source| BackupError::sqlite(self.path, source))
    }

    /// The value of a note.
    pub fn note(&self, name: &str) -> Result<Option<String>, BackupError> {
        let found =
            self.connection
                .query_row("SELECT value FROM notes WHERE name = ?1", [name], |row| row.get(0));
        self.read(found.optional())
    }

    /// Sets a note.
    pub fn set_note(&self, name: &str, value: &str) -> Result<(), BackupError> {
        self.read(set_note(&self.connection, "main", name, value))
    }

    /// Adds the file's path to an error of SQLite.
    pub fn read<T>(&self, result: rusqlite::Result<T>) -> Result<T, BackupError> {
        result.map_err(|source| BackupError::sqlite(self.path, source))
    }
}

/// Sets a note in one of the files that a connection has attached.
pub fn set_note(
    connection: &Connection,
    file: &str,
    name: &str,
    value: &str,
) -> rusqlite::Result<()> {
    let sql = format!("INSERT OR REPLACE INTO {file}.notes (name, value) VALUES (?1, ?2)");
    connection.execute(&sql, (name, value)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_killed_run_left_half_written_is_undone() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| dir.path().join(name);
        let (path, killed) = (at("all.backup"), at("killed.backup"));
        let file = File::collect(&path).expect("a new file");
        file.set_note("state", "before").expect("noted");
        drop(file);
        let file = File::open(&path, true).expect("it opens");
        // With these settings SQLite writes changes at once, long before the end of the
        // transaction.
        file.run("PRAGMA cache_size = 1; PRAGMA cache_spill = 1; BEGIN").expect("begun");
        for number in 0..2_000 {
            file.set_note(&format!("note {number}"), "after").expect("noted");
        }
        file.set_note("state", "after").expect("noted");
        // These are the files after a kill.
        for end in ["", "-journal"] {
            let name = |name: &str| at(&format!("{name}{end}"));
            std::fs::copy(name("all.backup"), name("killed.backup")).expect("copied");
        }
        drop(file);
        let file = File::open(&killed, false).expect("it opens");
        assert_eq!(file.note("state").expect("read"), Some("before".to_owned()));
        assert_eq!(file.note("note 0").expect("read"), None);
    }

    #[test]
    fn who_comes_second_is_told_at_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("all.backup.partial");
        let first = File::collect(&path).expect("a new file");
        let second = File::collect(&path);
        assert!(matches!(second, Err(BackupError::Busy(_))));
        drop(first);
        // The first run has ended, and its file has been renamed or deleted.
        let late = File::collect(&path).expect("it is free");
        std::fs::remove_file(&path).expect("it goes");
        assert!(matches!(late.set_note("a", "b"), Err(BackupError::Busy(_))));
    }
}
