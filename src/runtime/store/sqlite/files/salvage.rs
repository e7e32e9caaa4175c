//! Copies what is readable in a corrupt database file into a new one.
//!
//! A row that is unreadable, but that the key index lists, becomes an empty *placeholder*. That is
//! an ordinary corrupt row, which the node repairs from another replica or reports as lost. The key
//! index is rebuilt from the rows, and the leaf index is left out.
//!
//! Guarantees: the source is only read. A corrupt page costs the rows on it, and those that SQLite
//! reaches only through it. So does a bad page; any other failed read aborts the copy.

use std::collections::BTreeSet;
use std::path::Path;

use kinfold_causality::id::ItemKey;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, Row, params_from_iter};

use super::corruption::is_corruption;
use super::tables::{LossClass, Table};
use super::{definitions, file};
use crate::row;
use crate::sqlite::strict::{encoding, unlinked_rows};
use crate::sqlite::unindexed::INDEXED_BELOW_PROPERTY;

/// Page cache size of the copy, whose key index is written in random order.
const CACHE_KIB: i64 = 256 * 1024;
/// The search for the end of a corrupt range tries every row id at first, and then skips this
/// fraction of the distance covered. It reaches any id within a few thousand attempts.
const SEARCH_STEP_DIVISOR: i64 = 64;

/// What a copy lacks.
#[derive(Debug, Default)]
pub struct Damage {
    /// The classes of the tables that could not be read completely.
    losses: BTreeSet<LossClass>,
    /// The highest row id that a missing row of `items` may have had.
    last_missing_id: Option<i64>,
    /// Number of placeholders.
    pub unreadable_rows: u64,
    /// Whether items may be missing without a placeholder.
    pub has_unknown_keys: bool,
}

impl Damage {
    /// Returns whether a table of one of these classes could not be read completely.
    pub fn affects(&self, classes: &[LossClass]) -> bool {
        classes.iter().any(|class| self.losses.contains(class))
    }
}

fn loss_class(table: &str) -> Option<LossClass> {
    Table::from_name(table).map(Table::loss_class)
}

/// A table or index in a database's schema.
struct SchemaEntry {
    is_table: bool,
    table: String,
    sql: String,
}

/// A corrupt database whose schema is readable.
pub struct Source {
    connection: Connection,
    schema: Vec<SchemaEntry>,
}

/// Returns `None` instead of an error that comes from the file's contents, rather than its disk.
fn unless_corrupt<T>(result: rusqlite::Result<T>) -> rusqlite::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        // A damaged schema or record causes all kinds of errors, such as "no such column".
        Err(error)
            if is_corruption(&error)
                || matches!(
                    error.sqlite_error_code(),
                    None | Some(ErrorCode::Unknown | ErrorCode::TooBig)
                ) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns an SQL condition for the rows of a table that have a value of another type than its column.
pub fn wrong_type_condition(connection: &Connection, table: &str) -> rusqlite::Result<String> {
    connection.query_row(
            r#"SELECT ifnull(group_concat(format('typeof("%w") NOT IN (%Q, ''null'')', name, lower(type)), ' OR '), '0')
           FROM pragma_table_info(?1) WHERE type IN ('INTEGER', 'BLOB', 'TEXT')"#, [table], |row| row.get(0))
}

impl Source {
    /// Opens a corrupt database. Returns `None` if even its schema is unreadable.
    pub fn open(path: &Path) -> rusqlite::Result<Option<Source>> {
        let open = || {
            let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
            // Lets `override_damaged` edit the schema, and tolerates a truncated file or a malformed schema.
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
            connection.execute_batch("PRAGMA cell_size_check = ON")?;
            unless_corrupt(definitions::override_damaged(&connection))?;
            connection.execute_batch("PRAGMA query_only = ON")?;
            let schema = connection
                .prepare(
                    "SELECT type = 'table', tbl_name, sql FROM sqlite_schema
                     WHERE type IN ('table', 'index') AND name NOT LIKE 'sqlite%' ORDER BY type DESC",
                )?
                .query_map([], |row| {
                    Ok(SchemaEntry { is_table: row.get(0)?, table: row.get(1)?, sql: row.get(2)? })
                })?
                .collect::<rusqlite::Result<Vec<_>>>()?;
            Ok(Source { connection, schema })
        };
        let has_items = |source: &Source| source.schema.iter().any(|entry| entry.table == "items");
        Ok(unless_corrupt(open())?.filter(has_items))
    }

    /// Copies the readable contents into the empty database `target`, and returns what is missing.
    pub fn copy_to(&self, target: &Connection) -> rusqlite::Result<Damage> {
        file::set_page_layout(target)?;
        target.execute_batch(&format!(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -{CACHE_KIB}"
        ))?;
        file::create_schema(target, &[])?;
        file::raise_schema_version(target, file::schema_version(&self.connection)?)?;
        let transaction = target.unchecked_transaction()?;

        let mut damage = Damage::default();
        let entries =
            self.schema.iter().filter(|entry| loss_class(&entry.table) != Some(LossClass::Derived));
        let mut added_tables = BTreeSet::new();
        for SchemaEntry { is_table, table, sql } in entries {
            if !target.table_exists(None, table.as_str())? {
                added_tables.insert(table);
            }
            // If the definition itself is corrupt, opening the store creates the table again.
            if added_tables.contains(table)
                && (unless_corrupt(target.execute_batch(sql))?.is_none()
                    || !target.table_exists(None, table.as_str())?)
            {
                damage.losses.extend(loss_class(table));
                continue;
            }
            if *is_table {
                self.copy_table(target, table, &mut damage)?;
            }
        }

        self.drop_row_with_inflated_id(target)?;
        self.drop_emptied_rows(target)?;
        self.rebuild_key_index(target, &mut damage)?;
        transaction.commit().map(|()| damage)
    }

    fn copy_table(
        &self,
        target: &Connection,
        table: &str,
        damage: &mut Damage,
    ) -> rusqlite::Result<()> {
        let (column_count, is_without_rowid): (u16, bool) =
            target.query_row("SELECT ncol, wr FROM pragma_table_list(?1)", [table], |row| {
                row.try_into()
            })?;
        let parameters = vec!["?"; column_count.into()].join(", ");
        let mut insert =
            target.prepare(&format!("INSERT OR IGNORE INTO {table} VALUES({parameters})"))?;
        let mut has_rejected_rows = false;
        let mut copy_row = |row: &Row<'_>| {
            let values = (0..column_count.into()).map(|column| row.get_ref_unwrap(column));
            let is_valid = table != "items" || item_of(row, 1).is_some();
            let is_copied = is_valid && insert.execute(params_from_iter(values))? > 0;
            has_rejected_rows |= !is_copied;
            Ok(())
        };

        let mut last_missing_id = if is_without_rowid {
            (!self.scan_from_both_ends(table, &mut copy_row)?).then_some(i64::MAX)
        } else {
            self.scan_by_row_id(table, &mut copy_row)?
        };
        let has_wrong_type = wrong_type_condition(target, table)?;
        if target.execute(&format!("DELETE FROM {table} WHERE {has_wrong_type}"), [])? > 0
            || has_rejected_rows
        {
            last_missing_id = Some(i64::MAX);
        }
        damage.losses.extend(last_missing_id.and(loss_class(table)));
        if table == "items" {
            damage.last_missing_id = last_missing_id;
        }
        Ok(())
    }

    /// Visits the results of a query. Returns false if corruption ends it early.
    fn scan(
        &self,
        sql: &str,
        mut visit: impl FnMut(&Row<'_>) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<bool> {
        let Some(mut select) = unless_corrupt(self.connection.prepare(sql))? else {
            return Ok(false);
        };
        let mut rows = select.query([])?;
        loop {
            match unless_corrupt(rows.next())? {
                Some(Some(row)) => visit(row)?,
                end => return Ok(end.is_some()),
            }
        }
    }

    /// Visits the rows of a table that precede its first corrupt page, or follow its last one.
    /// Returns false if it has such a page.
    fn scan_from_both_ends(
        &self,
        table: &str,
        mut visit: impl FnMut(&Row<'_>) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<bool> {
        let is_complete = self.scan(&format!("SELECT * FROM {table} ORDER BY 1"), &mut visit)?;
        if !is_complete {
            self.scan(&format!("SELECT * FROM {table} ORDER BY 1 DESC"), visit)?;
        }
        Ok(is_complete)
    }

    /// Visits the readable rows of a table whose first column is its row id. Returns the highest id
    /// that an unreadable row may have, or `None` if there is no such row.
    fn scan_by_row_id(
        &self,
        table: &str,
        mut visit: impl FnMut(&Row<'_>) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<Option<i64>> {
        let select = |condition: String| format!("SELECT * FROM {table} WHERE rowid {condition}");
        let (mut start_id, mut last_missing_id) = (0_i64, None);
        loop {
            // Read up to the next corrupt page.
            let mut gap_start = start_id;
            let sql = select(format!(">= {start_id} ORDER BY rowid"));
            if self.scan(&sql, |row| {
                gap_start = row.get::<_, i64>(0)?.saturating_add(1).max(start_id);
                visit(row)
            })? {
                return Ok(last_missing_id);
            }

            // Find an id at which reading works again.
            let mut distance = 1_i64;
            start_id = loop {
                let Some(id) = gap_start.checked_add(distance).filter(|id| *id < i64::MAX / 2)
                else {
                    return Ok(Some(i64::MAX));
                };
                if self.scan(&select(format!(">= {id} ORDER BY rowid LIMIT 1")), |_| Ok(()))? {
                    break id;
                }
                distance += 1 + distance / SEARCH_STEP_DIVISOR;
            };

            // Read the rows that the search has skipped.
            let mut gap_end = start_id - 1;
            let sql = select(format!("BETWEEN {gap_start} AND {gap_end} ORDER BY rowid DESC"));
            self.scan(&sql, |row| {
                gap_end = row.get::<_, i64>(0)? - 1;
                visit(row)
            })?;
            last_missing_id = Some(gap_end);
        }
    }

    /// Deletes the first row whose id is higher than the next one's, if its item has another row. A
    /// flipped bit in its id would make it look newer than the repair that has replaced it.
    fn drop_row_with_inflated_id(&self, target: &Connection) -> rusqlite::Result<()> {
        let (mut previous_id, mut inflated_id) = (i64::MIN, None);
        self.scan("SELECT rowid FROM items", |row| {
            let id = row.get(0)?;
            inflated_id = inflated_id.or((id < previous_id).then_some(previous_id));
            previous_id = id;
            Ok(())
        })?;
        let sql = "DELETE FROM items AS i WHERE id = ?1 AND EXISTS
                   (SELECT 1 FROM items o WHERE o.partition = i.partition AND o.key = i.key AND o.id <> i.id)";
        target.execute(sql, [inflated_id]).map(drop)
    }

    /// Deletes the rows that the writer has emptied because it could not delete them. Unlike a
    /// placeholder, such a row has no index entry.
    fn drop_emptied_rows(&self, target: &Connection) -> rusqlite::Result<()> {
        let empty_rows: Vec<(i64, i64, Vec<u8>)> = target
            .prepare("SELECT id, partition, key FROM items WHERE length(row) = 0")?
            .query_map([], |row| row.try_into())?
            .collect::<rusqlite::Result<_>>()?;
        for (id, partition, key) in empty_rows {
            let sql = "SELECT 1 FROM places WHERE partition = ?1 AND key = ?2";
            let is_listed =
                self.connection.prepare(sql).and_then(|mut it| it.exists((partition, key)));
            if unless_corrupt(is_listed)? == Some(false) {
                target.execute("DELETE FROM items WHERE id = ?1", [id])?;
            }
        }
        Ok(())
    }

    /// Indexes the copied rows, and adds a placeholder for each other key in the source's index.
    fn rebuild_key_index(&self, target: &Connection, damage: &mut Damage) -> rusqlite::Result<()> {
        // If an item has two rows, the newer one is the result of a repair. The older one is deleted,
        // because a scan in storage order would bring it back after the item's deletion.
        target.execute_batch(&format!(
            "INSERT OR REPLACE INTO places
             SELECT partition, key, id FROM items i WHERE NOT {} ORDER BY id;
             DELETE FROM items AS i WHERE id <
                 (SELECT id FROM places p WHERE p.partition = i.partition AND p.key = i.key)",
            unlinked_rows::may_be_unlinked_sql(target)?
        ))?;
        let is_index_complete = self.scan_from_both_ends("places", |entry| {
            if let (Some((partition, key)), Ok(id)) = (item_of(entry, 0), entry.get(2)) {
                damage.unreadable_rows +=
                    u64::from(restore_key(&self.connection, target, partition, &key, id)?);
            }
            Ok(())
        })?;

        let indexed_below = file::get_property(target, INDEXED_BELOW_PROPERTY)?.unwrap_or(1);
        damage.has_unknown_keys = damage
            .last_missing_id
            .is_some_and(|id| !is_index_complete || id.cast_unsigned() >= indexed_below);
        let next_id: i64 =
            target.query_row("SELECT ifnull(max(id), 0) + 1 FROM items", [], |row| row.get(0))?;
        file::set_property(
            target,
            INDEXED_BELOW_PROPERTY,
            indexed_below.max(next_id.cast_unsigned()),
        )
    }
}

/// Decodes the partition in column `first`, and the key in the next. Returns `None` if either is
/// invalid.
fn item_of(row: &Row<'_>, first: usize) -> Option<(u32, ItemKey)> {
    let key = ItemKey::decode(row.get_ref(first + 1).ok()?.as_blob().ok()?)?;
    Some((row.get(first).ok()?, key))
}

/// Returns whether a row's checksum matches its key, in the encoding of either table type.
fn is_intact(key: &ItemKey, row: ValueRef<'_>) -> bool {
    let bytes = row.as_blob().unwrap_or_default();
    [row::decode_summary(key, bytes).err(), encoding::decode_item(key, bytes).err()]
        .iter()
        .any(|error| error.as_ref().is_none_or(row::RowDecodeError::is_newer_format))
}

/// Checks the partition of an index entry by the entry's position. Returns `None` at either end of a
/// partition, where a corrupt entry can be in order too.
fn is_partition_correct(
    source: &Connection,
    partition: u32,
    key: &ItemKey,
) -> rusqlite::Result<Option<bool>> {
    let finds = |operator| {
        let sql = format!("SELECT 1 FROM places WHERE partition = ?1 AND key {operator} ?2");
        unless_corrupt(source.prepare(&sql)?.exists((partition, key.as_bytes())))
    };
    Ok(match (finds("<")?, finds("=")?, finds(">")?) {
        (Some(true), Some(true), Some(true)) => Some(true),
        (_, Some(false), _) => Some(false),
        _ => None,
    })
}

/// Stores a row in a second partition too.
fn copy_to_partition(target: &Connection, id: i64, partition: u32) -> rusqlite::Result<()> {
    target.execute(
        "INSERT INTO items(partition, key, row) SELECT ?2, key, row FROM items WHERE id = ?1",
        (id, partition),
    )?;
    target.execute_batch(
        "INSERT INTO places SELECT partition, key, id FROM items WHERE id = last_insert_rowid()",
    )
}

/// Ensures that a key of the source's index is not silently absent from `target`. Returns true if
/// that took a placeholder.
fn restore_key(
    source: &Connection,
    target: &Connection,
    partition: u32,
    key: &ItemKey,
    id: i64,
) -> rusqlite::Result<bool> {
    let item = (partition, key.as_bytes());
    if target
        .prepare_cached("SELECT 1 FROM places WHERE partition = ?1 AND key = ?2")?
        .exists(item)?
    {
        return Ok(false);
    }
    let copied_row = target
        .prepare_cached("SELECT partition, key, row FROM items WHERE id = ?1")?
        .query_row([id], |row| {
            let bytes = row.get_ref(2)?;
            Ok(item_of(row, 0).map(|(partition, key)| (is_intact(&key, bytes), partition, key)))
        })
        .optional()?
        .flatten();
    let has_intact_row = match copied_row {
        // The index entry is the corrupt one.
        Some((true, _, row_key)) if row_key != *key => return Ok(false),
        Some((is_intact, row_partition, row_key)) => {
            // No checksum covers the partition, so either the row's or the entry's may be corrupt.
            if is_intact {
                match is_partition_correct(source, partition, key)? {
                    Some(true) => {}
                    Some(false) => return Ok(false),
                    None => return copy_to_partition(target, id, partition).map(|()| false),
                }
            }
            target.execute(
                "DELETE FROM places WHERE partition = ?1 AND key = ?2 AND id = ?3",
                (row_partition, row_key.as_bytes(), id),
            )?;
            is_intact
        }
        None => false,
    };
    let sql = if has_intact_row {
        "UPDATE items SET partition = ?1 WHERE key = ?2 AND id = ?3"
    } else {
        "INSERT OR REPLACE INTO items(partition, key, id, row) VALUES(?1, ?2, ?3, x'')"
    };
    for sql in [sql, "INSERT INTO places(partition, key, id) VALUES(?1, ?2, ?3)"] {
        target.prepare_cached(sql)?.execute((partition, key.as_bytes(), id))?;
    }
    Ok(!has_intact_row)
}
