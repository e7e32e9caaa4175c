//! The log of changed items: it is written with the rows, and old entries are deleted a few at a
//! time.
//!
//! A file numbers the changes of all tables that keep them. It has these tables for that:
//!
//! ```text
//! changes(table_id, sequence, item, partition, state, key)
//!                                       a change: where the row lies, and the first bytes of the
//!                                       hash of its state
//! turns(table_id, at_us, sequence)      the table's last change at some times. All changes after
//!                                       the first one are kept; its time is 0 where there was
//!                                       nothing before
//! agreed(partition, class, log, theirs, mine, period)
//!                                       where another store's log was when both held the same
//! ```
//!
//! Promises: a change is written by the commit that makes it; a number is never given twice in the
//! life of a store's log; other tables pay nothing.

use rusqlite::{Connection, OptionalExtension};

use super::tools::{Statements, Tools};
use crate::protocol::changes::{Agreed, Retention};
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::siblings::StateHash;
use crate::sqlite::files::file;
use crate::{PLACES_A_TURN, TURNS};

/// How many changes are deleted at a time: this takes the file's writer some milliseconds.
const MAX_FORGOTTEN: i64 = 4_096;

/// The name of a number in the file: the last number of a change, or a greater one.
const LAST_CHANGE: &str = "last_change";

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS changes(
        table_id INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        item INTEGER NOT NULL,
        partition INTEGER NOT NULL,
        state INTEGER NOT NULL,
        key BLOB NOT NULL,
        PRIMARY KEY(table_id, sequence)) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS turns(
        table_id INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        PRIMARY KEY(table_id, at_us)) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS agreed(
        partition INTEGER NOT NULL,
        class INTEGER NOT NULL,
        log INTEGER NOT NULL,
        theirs INTEGER NOT NULL,
        mine INTEGER NOT NULL,
        period INTEGER NOT NULL,
        PRIMARY KEY(partition, class, log, theirs)) WITHOUT ROWID;
";

/// The short form of a state's hash in the log.
pub fn brief(state: StateHash) -> i64 {
    let mut first = [0; 8];
    first.copy_from_slice(&state.0[..8]);
    i64::from_le_bytes(first)
}

/// The tables that have changes in the log.
fn tables(connection: &Connection) -> rusqlite::Result<Vec<i64>> {
    let mut next =
        connection.prepare_cached("SELECT min(table_id) FROM changes WHERE table_id > ?1")?;
    let mut tables = Vec::new();
    let mut after = i64::MIN;
    while let Some(table) = next.query_row([after], |row| row.get::<_, Option<i64>>(0))? {
        tables.push(table);
        after = table;
    }
    Ok(tables)
}

/// Makes the log's tables where a file lacks them, and returns the last number of a change.
pub fn open(connection: &Connection) -> rusqlite::Result<u64> {
    connection.execute_batch(SCHEMA)?;
    let mut head = file::number(connection, LAST_CHANGE)?.unwrap_or_default();
    let mut last = connection.prepare("SELECT max(sequence) FROM changes WHERE table_id = ?1")?;
    for table in tables(connection)? {
        let last = last.query_row([table], |row| row.get::<_, i64>(0))?;
        head = head.max(last.cast_unsigned());
    }
    Ok(head)
}

/// Sets the tables whose changes are kept, and deletes some of the old ones. Returns the last
/// number.
pub fn keep(tools: &mut Tools<'_>, retention: &Retention) -> rusqlite::Result<u64> {
    let connection = tools.statements.connection;
    if tools.kept.is_empty() && !retention.tables.is_empty() {
        // A release that does not know the log would leave gaps in it.
        file::raise_schema(connection, file::WITH_NEWER_ROWS)?;
    }
    tools.kept = retention.tables.iter().map(|(table, _)| *table).collect();
    let begun = |table: i64| -> rusqlite::Result<Vec<i64>> {
        let mut turns = connection
            .prepare_cached("SELECT at_us FROM turns WHERE table_id = ?1 ORDER BY at_us")?;
        turns.query_map([table], |row| row.get(0))?.collect()
    };
    let now_us = retention.now_us.cast_signed();
    // A file that never had a row has missed no change.
    let is_fresh =
        tools.last_change == 0 && !connection.prepare("SELECT 1 FROM items")?.exists([])?;
    let begun_us = if is_fresh { 0 } else { now_us };
    if retention.begins && tools.last_change < retention.now_us {
        tools.last_change = retention.now_us;
        file::set_number(connection, LAST_CHANGE, tools.last_change)?;
    }
    for (table, for_us) in &retention.tables {
        let (table, for_us) = (table.0.cast_signed(), for_us.cast_signed());
        let turns = begun(table)?;
        match turns.last() {
            None => {
                // A reader that read the table's changes in an earlier period of keeping them is
                // behind this number.
                tools.last_change += 1;
                file::set_number(connection, LAST_CHANGE, tools.last_change)?;
                connection
                    .prepare_cached(
                        "INSERT INTO turns(table_id, at_us, sequence) VALUES(?1, ?2, ?3)",
                    )?
                    .execute((table, begun_us, tools.last_change.cast_signed()))?;
            }
            // This is the table's last change and not the file's: a reader that has all changes of
            // this table misses nothing when other tables change.
            Some(last_us) if now_us >= last_us + for_us / TURNS as i64 => {
                connection
                    .prepare_cached(
                        "INSERT INTO turns(table_id, at_us, sequence) SELECT ?1, ?2, max(
                             (SELECT max(sequence) FROM turns WHERE table_id = ?1),
                             ifnull((SELECT max(sequence) FROM changes WHERE table_id = ?1), 0))",
                    )?
                    .execute((table, now_us))?;
            }
            Some(_) => {}
        }
        let over = turns.iter().rfind(|at_us| **at_us + for_us <= now_us);
        if let Some(at_us) = over.filter(|at_us| **at_us > turns[0]) {
            connection
                .prepare_cached("DELETE FROM turns WHERE table_id = ?1 AND at_us < ?2")?
                .execute((table, at_us))?;
        }
        let floor = floor(connection, table)?.map_or(0, |(_, sequence)| sequence);
        forget(tools, table, floor)?;
    }
    forget_others(tools)?;
    Ok(tools.last_change)
}

/// Forgets the changes of all tables that do not keep them any more.
fn forget_others(tools: &mut Tools<'_>) -> rusqlite::Result<()> {
    let connection = tools.statements.connection;
    let is_kept = |table: &i64| tools.kept.contains(&TableId(table.cast_unsigned()));
    let mut ended = connection.prepare_cached("SELECT DISTINCT table_id FROM turns")?;
    let ended: Vec<i64> =
        ended.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    for table in ended.iter().filter(|table| !is_kept(table)) {
        connection.prepare_cached("DELETE FROM turns WHERE table_id = ?1")?.execute([table])?;
    }
    let mut left = tables(connection)?;
    left.retain(|table| !is_kept(table));
    left.into_iter().try_for_each(|table| forget(tools, table, i64::MAX))
}

/// Since when all changes of a table are kept, in microseconds since the Unix epoch, and after
/// which number.
pub fn floor(connection: &Connection, table: i64) -> rusqlite::Result<Option<(i64, i64)>> {
    connection
        .prepare_cached(
            "SELECT at_us, sequence FROM turns WHERE table_id = ?1 ORDER BY at_us LIMIT 1",
        )?
        .query_row([table], |row| Ok((row.get(0)?, row.get(1)?)))
        .optional()
}

/// Deletes the first changes up to a number.
fn forget(tools: &mut Tools<'_>, table: i64, up_to: i64) -> rusqlite::Result<()> {
    let connection = tools.statements.connection;
    let first = connection
        .prepare_cached("SELECT min(sequence) FROM changes WHERE table_id = ?1")?
        .query_row([table], |row| row.get::<_, Option<i64>>(0))?;
    if first.is_none_or(|first| first > up_to) {
        return Ok(());
    }
    // The change with the greatest number may be deleted with them, so that number is stored.
    file::set_number(connection, LAST_CHANGE, tools.last_change)?;
    connection
        .prepare_cached(
            "DELETE FROM changes WHERE table_id = ?1 AND sequence <= min(?2, ifnull(
                 (SELECT sequence FROM changes WHERE table_id = ?1 ORDER BY sequence
                  LIMIT 1 OFFSET ?3), ?2))",
        )?
        .execute((table, up_to, MAX_FORGOTTEN))
        .map(drop)
}

/// Writes a change to the log.
pub fn log(
    statements: &mut Statements<'_>,
    sequence: u64,
    item: i64,
    (partition, key, state): (Partition, &ItemKey, StateHash),
) -> rusqlite::Result<()> {
    let table = key.table().0.cast_signed();
    statements.log.get()?.execute((
        table,
        sequence.cast_signed(),
        item,
        partition.0,
        brief(state),
        key.as_bytes(),
    ))?;
    Ok(())
}

/// Notes where another log was when both stores held the same in these partitions.
pub fn note_agreed(
    connection: &Connection,
    log: u64,
    period: u64,
    agreed: &[Agreed],
) -> rusqlite::Result<()> {
    let mut note = connection.prepare_cached(
        "INSERT OR REPLACE INTO agreed(partition, class, log, theirs, mine, period)
         VALUES(?1, ?2, ?3, ?4, ?5, ?6)",
    )?;
    let mut thin = connection.prepare_cached(
        "DELETE FROM agreed WHERE partition = ?1 AND class = ?2 AND log = ?3 AND period = ?4
             AND theirs <= (SELECT theirs FROM agreed
                 WHERE partition = ?1 AND class = ?2 AND log = ?3 AND period = ?4
                 ORDER BY theirs DESC LIMIT 1 OFFSET ?5)",
    )?;
    let (log, period) = (log.cast_signed(), period.cast_signed());
    for agreed in agreed {
        let Agreed { partition, class, theirs, mine } = agreed;
        let (theirs, mine) = (theirs.cast_signed(), mine.cast_signed());
        note.execute((partition.0, class, log, theirs, mine, period))?;
        thin.execute((partition.0, class, log, period, PLACES_A_TURN as i64))?;
    }
    connection
        .prepare_cached("DELETE FROM agreed WHERE period < ?1")?
        .execute([period - TURNS as i64 - 1])
        .map(drop)
}
