//! Checks the definitions of a file's tables and indexes.
//!
//! SQLite stores them as SQL text without a checksum, and its integrity check accepts any text that
//! parses. After a flipped bit in a column's name, every statement that uses the column would fail.

use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::file;
use crate::sqlite::strict::{change_records, expiry, raft_log, unlinked_rows};
use crate::sqlite::write_path::change_log;
use crate::sqlite::{evicted_keys, leaf_storage};

/// The statements that create every table that a file may have. They are compared with those that
/// earlier releases stored, so changing one needs a migration.
pub(super) const SCHEMAS: [&str; 8] = [
    file::SCHEMA,
    change_log::SCHEMA,
    evicted_keys::SCHEMA,
    leaf_storage::SCHEMA,
    change_records::SCHEMA,
    expiry::SCHEMA,
    raft_log::SCHEMA,
    unlinked_rows::SCHEMA,
];

/// A row of `sqlite_schema`.
pub struct Definition {
    row_id: i64,
    /// `table`, `index` or `trigger`.
    kind: String,
    /// The name of the table, index or trigger.
    pub name: String,
    table: String,
    sql: String,
}

impl Definition {
    fn has_same_sql(&self, other: &Definition) -> bool {
        self.sql.split_ascii_whitespace().eq(other.sql.split_ascii_whitespace())
    }

    fn is_equivalent(&self, other: &Definition) -> bool {
        (&self.kind, &self.name, &self.table) == (&other.kind, &other.name, &other.table)
            && self.has_same_sql(other)
    }
}

fn read_definitions(connection: &Connection) -> rusqlite::Result<Vec<Definition>> {
    let sql = "SELECT rowid, type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL";
    let mut select = connection.prepare(sql)?;
    let definitions = select.query_map([], |row| {
        let text = |column: usize| -> rusqlite::Result<String> {
            let bytes = row.get_ref(column)?.as_bytes().unwrap_or_default();
            Ok(String::from_utf8_lossy(bytes).into_owned())
        };
        let (kind, name, table, sql) = (text(1)?, text(2)?, text(3)?, text(4)?);
        Ok(Definition { row_id: row.get(0)?, kind, name, table, sql })
    })?;
    definitions.collect()
}

/// Returns the correct form of each damaged definition. Ignores definitions that kinfold does not
/// know, such as those of a later release.
pub fn find_damaged(connection: &Connection) -> rusqlite::Result<Vec<Definition>> {
    let reference = Connection::open_in_memory()?;
    reference.execute_batch(&SCHEMAS.join(";"))?;
    let stored_definitions = read_definitions(connection)?;

    let mut damaged = Vec::new();
    for correct in read_definitions(&reference)? {
        // Either the name or the text identifies a definition, whichever is intact.
        let stored = (stored_definitions.iter().find(|stored| stored.has_same_sql(&correct)))
            .or_else(|| stored_definitions.iter().find(|stored| stored.name == correct.name));
        if let Some(stored) = stored.filter(|stored| !stored.is_equivalent(&correct)) {
            damaged.push(Definition { row_id: stored.row_id, ..correct });
        }
    }
    Ok(damaged)
}

/// Makes this connection use the correct definitions instead of damaged ones. The file does not
/// change, because the transaction that replaces them is never committed.
pub fn override_damaged(connection: &Connection) -> rusqlite::Result<()> {
    let damaged = find_damaged(connection)?;
    if damaged.is_empty() {
        return Ok(());
    }
    connection.execute_batch("PRAGMA cache_spill = OFF; BEGIN")?;
    for Definition { row_id, kind, name, table, sql } in damaged {
        connection.execute(
            "UPDATE sqlite_schema SET type = ?2, name = ?3, tbl_name = ?4, sql = ?5 WHERE rowid = ?1",
            (row_id, kind, name, table, sql),
        )?;
    }
    // This reloads the schema, but also turns the setting off.
    connection.execute_batch("PRAGMA writable_schema = RESET")?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true).map(drop)
}
