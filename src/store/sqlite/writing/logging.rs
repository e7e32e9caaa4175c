//! The change log behind the change feed of eventual tables. Records are written with their rows
//! and expired in small batches.
//!
//! Each database file has one sequence for all tables, and three SQL tables:
//!
//! ```text
//! changes(table_id, sequence, item, partition, state, key)
//!     one change: the row id and a prefix of the row's state hash
//! turns(table_id, at_us, sequence)
//!     periodic time markers with the table's latest sequence number. All changes after
//!     the oldest marker are retained; its time is 0 if the file was empty then
//! agreed(partition, class, log, theirs, mine, period)
//!     sync points: a peer's and the local sequence number when both replicas were equal
//! ```
//!
//! Guarantees: a record is written in the same commit as its change. Sequence numbers are never
//! reused within a store incarnation. Tables without a change feed have no overhead.

use rusqlite::{Connection, OptionalExtension};

use super::tools::{Statements, Tools};
use crate::protocol::changes::{Agreed, Retention};
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::siblings::StateHash;
use crate::sqlite::files::file;
use crate::{PLACES_A_TURN, TURNS};

/// Number of expired change records deleted per batch, which takes the writer a few milliseconds.
const MAX_FORGOTTEN: i64 = 4_096;

/// Name of the store property that preserves the change log's highest sequence number when records
/// are deleted.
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

/// Returns the first 64 bits of a state hash, as stored in the change log.
pub fn brief(state: StateHash) -> i64 {
    let mut first = [0; 8];
    first.copy_from_slice(&state.0[..8]);
    i64::from_le_bytes(first)
}

/// Returns the ids of the tables that have records in the change log.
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

/// Creates the change log's tables if necessary, and returns the latest sequence number.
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

/// Sets which tables have a change feed, and deletes a batch of expired records. Returns the latest
/// sequence number.
pub fn keep(tools: &mut Tools<'_>, retention: &Retention) -> rusqlite::Result<u64> {
    let connection = tools.statements.connection;
    if tools.kept.is_empty() && !retention.tables.is_empty() {
        // Lock out releases without a change log, whose writes would leave gaps in it.
        file::raise_schema(connection, file::WITH_NEWER_ROWS)?;
    }
    tools.kept = retention.tables.iter().map(|(table, _)| *table).collect();
    let begun = |table: i64| -> rusqlite::Result<Vec<i64>> {
        let mut turns = connection
            .prepare_cached("SELECT at_us FROM turns WHERE table_id = ?1 ORDER BY at_us")?;
        turns.query_map([table], |row| row.get(0))?.collect()
    };
    let now_us = retention.now_us.cast_signed();
    // If the file has never had a row, its change log is complete from time 0.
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
                // Skip a sequence number, so that cursors from an earlier period in which the feed
                // was enabled count as too old.
                tools.last_change += 1;
                file::set_number(connection, LAST_CHANGE, tools.last_change)?;
                connection
                    .prepare_cached(
                        "INSERT INTO turns(table_id, at_us, sequence) VALUES(?1, ?2, ?3)",
                    )?
                    .execute((table, begun_us, tools.last_change.cast_signed()))?;
            }
            // Record the table's latest sequence number, not the file's, so that writes to other
            // tables do not expire an up-to-date cursor.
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

/// Deletes the time markers and a batch of change records of each table that no longer has a change
/// feed.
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

/// Returns the time (Unix microseconds) and sequence number after which all of a table's changes
/// are retained, or `None` if it has no change feed.
pub fn floor(connection: &Connection, table: i64) -> rusqlite::Result<Option<(i64, i64)>> {
    connection
        .prepare_cached(
            "SELECT at_us, sequence FROM turns WHERE table_id = ?1 ORDER BY at_us LIMIT 1",
        )?
        .query_row([table], |row| Ok((row.get(0)?, row.get(1)?)))
        .optional()
}

/// Deletes one batch of a table's oldest change records, with sequence numbers of at most `up_to`.
fn forget(tools: &mut Tools<'_>, table: i64, up_to: i64) -> rusqlite::Result<()> {
    let connection = tools.statements.connection;
    let first = connection
        .prepare_cached("SELECT min(sequence) FROM changes WHERE table_id = ?1")?
        .query_row([table], |row| row.get::<_, Option<i64>>(0))?;
    if first.is_none_or(|first| first > up_to) {
        return Ok(());
    }
    // Persist the latest sequence number first, because the record that holds it may be deleted.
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

/// Appends a record to the change log.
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

/// Records the peer's and the local change log positions at which partitions were in sync, and
/// prunes old sync points.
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
