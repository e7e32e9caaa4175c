//! Stores a file's [leaf index](crate::leaf_index) in SQLite.
//!
//! ```text
//! derived(key, value)               records that can be rebuilt from the rows
//! leaf_journal(sequence, entries)   one record per commit that changes rows outside the tail
//! ```
//!
//! Releases before 0.5 ignore these tables, so they can still open the file, but their writes would
//! make the contents stale. Triggers on `items` therefore mark the file when any other program
//! changes a row, and the next startup discards the derived data. The store's own connection has
//! triggers disabled.

use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension};

use super::SharedStoreState;
use super::files::corruption::is_corruption;
use super::files::file;
use crate::leaf_index::storage::{Record, ScannedRow};
use crate::leaf_index::{LeafIndex, RowFacts, RowId, RowStorage, Storage, StorageMut};
use crate::row;

/// The store property that exists if another program has changed a row.
const FOREIGN_WRITE_PROPERTY: &str = "foreign_write";

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS derived(key BLOB NOT NULL UNIQUE, value BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS leaf_journal(sequence INTEGER PRIMARY KEY, entries BLOB NOT NULL);
";

/// Creates the tables if necessary, discards stale derived data, and opens the index.
pub fn open(connection: &Connection, max_buffered_entries: usize) -> rusqlite::Result<LeafIndex> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    let transaction = connection.unchecked_transaction()?;
    connection.execute_batch(SCHEMA)?;
    for event in ["insert", "update", "delete"] {
        connection.execute_batch(&format!(
            "CREATE TRIGGER IF NOT EXISTS foreign_{event} AFTER {event} ON items BEGIN
                 INSERT INTO store(name, number) SELECT '{FOREIGN_WRITE_PROPERTY}', 1
                 WHERE NOT EXISTS (SELECT 1 FROM store WHERE name = '{FOREIGN_WRITE_PROPERTY}');
             END"
        ))?;
    }
    if file::get_property(connection, FOREIGN_WRITE_PROPERTY)?.is_some() {
        tracing::info!(
            path = connection.path(),
            "an earlier release or another program has changed this file; rebuilding its leaf index in the background"
        );
        connection.execute_batch("DELETE FROM derived; DELETE FROM leaf_journal")?;
        file::delete_property(connection, FOREIGN_WRITE_PROPERTY)?;
    }
    let index = LeafIndex::open(&mut FileStorage::new(connection), max_buffered_entries)?;
    transaction.commit().map(|()| index)
}

/// Access to the rows of a database file.
#[derive(Clone, Copy)]
pub struct Rows<'c> {
    /// The connection that reads them, which need not be the one that writes the index.
    pub connection: &'c Connection,
    pub shared: &'c SharedStoreState,
    pub file: u32,
    /// The id of the next inserted row.
    pub next_row_id: RowId,
}

/// A connection to a database file, as the leaf index sees it. Reading rows also needs [`Rows`], as
/// `C`.
pub struct FileStorage<'c, C> {
    connection: &'c Connection,
    context: C,
}

impl<'c> FileStorage<'c, ()> {
    /// Gives access to the records and the journal.
    pub fn new(connection: &'c Connection) -> Self {
        FileStorage { connection, context: () }
    }
}

impl<C> Storage for FileStorage<'_, C> {
    type Error = rusqlite::Error;

    fn first_in(&self, keys: Range<&[u8]>) -> rusqlite::Result<Option<Record>> {
        // The cast turns a corrupt column type into a checksum mismatch.
        self.connection
            .prepare_cached(
                "SELECT key, CAST(ifnull(value, '') AS BLOB) FROM derived
                 WHERE key >= ?1 AND key < ?2 ORDER BY key LIMIT 1",
            )?
            .query_row((keys.start, keys.end), |row| Ok((row.get(0)?, row.get(1)?)))
            .optional()
    }
}

impl<C> StorageMut for FileStorage<'_, C> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> rusqlite::Result<()> {
        let sql = "INSERT INTO derived(key, value) VALUES(?1, ?2)
                   ON CONFLICT(key) DO UPDATE SET value = excluded.value";
        self.connection.prepare_cached(sql)?.execute((key, value)).map(drop)
    }

    fn delete(&mut self, keys: Range<&[u8]>) -> rusqlite::Result<()> {
        let sql = "DELETE FROM derived WHERE key >= ?1 AND key < ?2";
        self.connection.prepare_cached(sql)?.execute((keys.start, keys.end)).map(drop)
    }

    fn append_to_journal(&mut self, record: &[u8]) -> rusqlite::Result<()> {
        let sql = "INSERT INTO leaf_journal(entries) VALUES(?1)";
        self.connection.prepare_cached(sql)?.execute([record]).map(drop)
    }

    fn read_journal(&self) -> rusqlite::Result<Vec<Vec<u8>>> {
        let sql = "SELECT CAST(ifnull(entries, '') AS BLOB) FROM leaf_journal";
        self.connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
    }

    fn clear_journal(&mut self) -> rusqlite::Result<()> {
        self.connection.execute_batch("DELETE FROM leaf_journal")
    }
}

impl<'c> FileStorage<'c, Rows<'c>> {
    /// Gives access to the rows too. Only the file's writer may use it.
    pub fn with_rows(connection: &'c Connection, rows: Rows<'c>) -> Self {
        FileStorage { connection, context: rows }
    }

    /// Decodes a result row with the columns of `items`, and records any corruption.
    fn check_row(&self, id: RowId, columns: &rusqlite::Row<'_>) -> ScannedRow {
        let Rows { shared, file, .. } = self.context;
        let blob = |column| columns.get_ref(column).ok()?.as_blob().ok();
        let item = columns.get(1).ok().map(Partition).zip(blob(2).and_then(ItemKey::decode));
        let Some((partition, key)) = &item else {
            shared.count_corrupt_row();
            shared.schedule_integrity_check(file, &format!("row {id} has an invalid key"));
            return ScannedRow { id, item, facts: None };
        };
        let bytes = blob(3).unwrap_or_default();
        let summary = row::decode_summary(key, bytes)
            .inspect_err(|corruption| shared.record_unreadable_row(*partition, key, corruption));
        let facts = summary.ok().map(|summary| RowFacts::from_summary(summary, bytes.len()));
        ScannedRow { id, item, facts }
    }

    /// Returns whether a row is missing, or fails its checks.
    fn is_corrupt(&self, key: &ItemKey, id: RowId) -> rusqlite::Result<bool> {
        let mut select =
            self.context.connection.prepare_cached("SELECT row FROM items WHERE id = ?1")?;
        let result = select.query_row([id.cast_signed()], |columns| {
            let bytes = columns.get_ref(0)?.as_blob().unwrap_or_default();
            Ok(row::decode_summary(key, bytes).is_err())
        });
        match result.optional() {
            Err(error) if is_corruption(&error) => Ok(true),
            result => result.map(|is_corrupt| is_corrupt.unwrap_or(true)),
        }
    }
}

impl<'c> RowStorage for FileStorage<'c, Rows<'c>> {
    fn read_rows(
        &mut self,
        from: RowId,
        max_rows: usize,
        max_bytes: usize,
    ) -> rusqlite::Result<Vec<ScannedRow>> {
        let Rows { shared, file, .. } = self.context;
        let mut select = self.context.connection.prepare_cached(
            "SELECT id, partition, key, row FROM items WHERE id >= ?1 ORDER BY id",
        )?;
        let (mut rows, mut bytes, mut next_id) = (Vec::new(), 0, from);
        let mut results = select.query([from.cast_signed()])?;
        while rows.len() < max_rows && bytes < max_bytes {
            let corruption = match results.next() {
                Ok(None) => break,
                Ok(Some(columns)) => match RowId::try_from(columns.get::<_, i64>(0)?) {
                    Ok(id) if id >= next_id => {
                        let row = self.check_row(id, columns);
                        bytes += row.facts.map_or(0, |facts| facts.size_bytes);
                        next_id = id + 1;
                        rows.push(row);
                        continue;
                    }
                    _ => "row ids are out of order".to_owned(),
                },
                Err(error) if is_corruption(&error) => error.to_string(),
                Err(error) => return Err(error),
            };
            // The ids on a corrupt page are unknown, so try them one by one.
            shared.count_corrupt_row();
            shared.schedule_integrity_check(file, &corruption);
            if next_id <= self.last_row_id()? {
                rows.push(ScannedRow { id: next_id, item: None, facts: None });
            }
            break;
        }
        Ok(rows)
    }

    fn last_row_id(&self) -> rusqlite::Result<RowId> {
        let mut select =
            self.context.connection.prepare_cached("SELECT ifnull(max(id), 0) FROM items")?;
        match select.query_row([], |row| row.get(0)) {
            Err(error) if is_corruption(&error) => Ok(self.context.next_row_id - 1),
            result => result.map(i64::cast_unsigned),
        }
    }

    fn find_row(&self, partition: Partition, key: &ItemKey) -> rusqlite::Result<Option<RowId>> {
        let Rows { shared, file, .. } = self.context;
        if let Some(id) = shared.unindexed_rows[file as usize].row_id(partition, key) {
            return Ok(Some(id.cast_unsigned()));
        }
        let sql = "SELECT id FROM places WHERE partition = ?1 AND key = ?2";
        let mut select = self.context.connection.prepare_cached(sql)?;
        match select.query_row((partition.0, key.as_bytes()), |row| row.get(0)).optional() {
            Err(error) if is_corruption(&error) => Ok(None),
            result => result.map(|id| id.map(i64::cast_unsigned)),
        }
    }

    fn corrupt_rows(&mut self, partition: Partition) -> rusqlite::Result<Vec<(ItemKey, RowId)>> {
        let shared = self.context.shared;
        let mut rows = Vec::new();
        for key in shared.unreadable_keys(partition) {
            match self.find_row(partition, &key)? {
                Some(id) if self.is_corrupt(&key, id)? => rows.push((key, id)),
                _ => shared.forget_unreadable_row(partition, key),
            }
        }
        Ok(rows)
    }

    fn size_bytes(&self) -> rusqlite::Result<u64> {
        let mut select = self.context.connection.prepare_cached("PRAGMA page_count")?;
        select.query_row([], |row| row.get(0)).map(|pages: u32| u64::from(pages) * file::PAGE_BYTES)
    }

    fn on_unlisted_row(&mut self) {
        let Rows { shared, file, .. } = self.context;
        shared.count_corrupt_row();
        shared.schedule_integrity_check(file, "a row is missing from the key index");
    }

    fn on_large_row(&self, table: TableId, key_hash: u64, size_bytes: u64) {
        self.context.shared.large_rows.record_size(table, key_hash, size_bytes);
    }
}
