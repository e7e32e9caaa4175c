//! The change log behind the change feed of eventual tables. Records are written with their rows
//! and expired in small batches.
//!
//! Each database file has one sequence for all tables, and three SQL tables:
//!
//! ```text
//! changes(table_id, sequence, item, partition, state, key)
//!     one change: the row id and a prefix of the row's state hash
//! turns(table_id, at_us, sequence)
//!     time index: the table's latest sequence number, sampled periodically. All changes
//!     after the oldest entry are retained; its time is 0 if the file was empty then
//! agreed(partition, class, log, theirs, mine, period)
//!     sync points: a peer's and the local sequence number when both replicas were equal
//! ```
//!
//! Guarantees: a record is written in the same commit as its change. Sequence numbers are never
//! reused within a store incarnation. Tables without a change feed have no overhead.

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::changes::{ChangeLogPosition, ChangeRetention, LogSyncPoint};
use kinfold_protocol::effect::StoreReply;
use rusqlite::{Connection, OptionalExtension};

use super::statements::{PreparedStatements, WriterState};
use crate::sqlite::files::file;
use crate::{RETENTION_PERIODS, SYNC_POINTS_PER_PERIOD};

/// Number of expired change records deleted per batch, which takes the writer a few milliseconds.
const EXPIRY_BATCH_SIZE: i64 = 4_096;

/// Name of the store property that preserves the change log's highest sequence number when records
/// are deleted.
const LAST_SEQUENCE_PROPERTY: &str = "last_change";

pub const SCHEMA: &str = "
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
pub fn hash_prefix(state_hash: StateHash) -> i64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&state_hash.0[..8]);
    i64::from_le_bytes(prefix)
}

/// Returns the ids of the tables that have records in the change log.
fn logged_tables(connection: &Connection) -> rusqlite::Result<Vec<i64>> {
    let mut select_next =
        connection.prepare_cached("SELECT min(table_id) FROM changes WHERE table_id > ?1")?;
    let mut tables = Vec::new();
    let mut last_table_id = i64::MIN;
    while let Some(table) =
        select_next.query_row([last_table_id], |row| row.get::<_, Option<i64>>(0))?
    {
        tables.push(table);
        last_table_id = table;
    }
    Ok(tables)
}

/// Creates the change log's tables if necessary, and returns the latest sequence number.
pub fn open(connection: &Connection) -> rusqlite::Result<u64> {
    connection.execute_batch(SCHEMA)?;
    let mut last_sequence =
        file::get_property(connection, LAST_SEQUENCE_PROPERTY)?.unwrap_or_default();
    for table in logged_tables(connection)? {
        let table = TableId(table.cast_unsigned());
        last_sequence = last_sequence.max(newest_sequence(connection, table)?);
    }
    Ok(last_sequence)
}

/// Sets which tables have a change feed, and deletes a batch of expired records. Returns the reply
/// for this file, whose position has one sequence number and no log id.
pub fn apply_retention(
    writer: &mut WriterState<'_>,
    retention: &ChangeRetention,
) -> rusqlite::Result<StoreReply> {
    let connection = writer.statements.connection;
    writer.change_feed_tables =
        retention.retention_us_by_table.iter().map(|(table, _)| *table).collect();
    let read_period_start_times = |table: i64| -> rusqlite::Result<Vec<i64>> {
        let mut period_start_times = connection
            .prepare_cached("SELECT at_us FROM turns WHERE table_id = ?1 ORDER BY at_us")?;
        period_start_times.query_map([table], |row| row.get(0))?.collect()
    };
    let now_us = retention.now_us.cast_signed();
    // If the file has never had a row, its change log is complete from time 0.
    let is_new_file = writer.last_change_sequence == 0
        && !connection.prepare("SELECT 1 FROM items")?.exists([])?;
    let start_us = if is_new_file { 0 } else { now_us };
    if retention.advances_sequence {
        writer.last_change_sequence = retention.advance_sequence(writer.last_change_sequence);
        file::set_property(connection, LAST_SEQUENCE_PROPERTY, writer.last_change_sequence)?;
    }
    let mut has_backlog = false;
    for (table, retention_us) in &retention.retention_us_by_table {
        let (table, retention_us) = (table.0.cast_signed(), retention_us.cast_signed());
        // Remove the samples from a clock that was ahead, which would prevent new ones. If even the
        // oldest sample is in the future, it is more likely that the clock is behind now.
        connection
            .prepare_cached(
                "DELETE FROM turns WHERE table_id = ?1 AND at_us > ?2 + ?3
                     AND (SELECT min(at_us) FROM turns WHERE table_id = ?1) <= ?2",
            )?
            .execute((table, now_us, retention_us / RETENTION_PERIODS as i64))?;
        let period_start_times = read_period_start_times(table)?;
        match period_start_times.last() {
            None => {
                // Skip a sequence number, so that cursors issued before the change feed was
                // re-enabled are rejected as expired.
                writer.last_change_sequence += 1;
                file::set_property(
                    connection,
                    LAST_SEQUENCE_PROPERTY,
                    writer.last_change_sequence,
                )?;
                connection
                    .prepare_cached(
                        "INSERT INTO turns(table_id, at_us, sequence) VALUES(?1, ?2, ?3)",
                    )?
                    .execute((table, start_us, writer.last_change_sequence.cast_signed()))?;
            }
            // Record the table's latest sequence number, not the file's, so that writes to other
            // tables do not expire an up-to-date cursor.
            Some(last_period_start_us)
                if now_us >= last_period_start_us + retention_us / RETENTION_PERIODS as i64 =>
            {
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
        let newest_expired_period =
            period_start_times.iter().rfind(|at_us| **at_us + retention_us <= now_us);
        if let Some(at_us) = newest_expired_period.filter(|at_us| **at_us > period_start_times[0]) {
            connection
                .prepare_cached("DELETE FROM turns WHERE table_id = ?1 AND at_us < ?2")?
                .execute((table, at_us))?;
        }
        let truncated_through =
            retention_start(connection, table)?.map_or(0, |(_, sequence)| sequence);
        has_backlog |= delete_changes(writer, table, truncated_through)?;
    }
    has_backlog |= delete_disabled_feeds(writer)?;
    let last_read_sequences = vec![writer.last_change_sequence];
    let position = ChangeLogPosition { log_id: 0, last_read_sequences };
    Ok(StoreReply::RetentionApplied { position, has_backlog })
}

/// Cleans up after disabled change feeds: deletes each such table's retention timestamps and one
/// batch of its change records. Returns whether more records may remain.
fn delete_disabled_feeds(writer: &mut WriterState<'_>) -> rusqlite::Result<bool> {
    let connection = writer.statements.connection;
    let has_feed =
        |table: &i64| writer.change_feed_tables.contains(&TableId(table.cast_unsigned()));
    let mut tables_with_retention =
        connection.prepare_cached("SELECT DISTINCT table_id FROM turns")?;
    let tables_with_retention: Vec<i64> =
        tables_with_retention.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    for table in tables_with_retention.iter().filter(|table| !has_feed(table)) {
        connection.prepare_cached("DELETE FROM turns WHERE table_id = ?1")?.execute([table])?;
    }
    let mut disabled_tables = logged_tables(connection)?;
    disabled_tables.retain(|table| !has_feed(table));
    let mut has_backlog = false;
    for table in disabled_tables {
        has_backlog |= delete_changes(writer, table, i64::MAX)?;
    }
    Ok(has_backlog)
}

/// Returns the time (Unix microseconds) and sequence number after which all of a table's changes
/// are retained, or `None` if it has no change feed.
pub fn retention_start(
    connection: &Connection,
    table: i64,
) -> rusqlite::Result<Option<(i64, i64)>> {
    connection
        .prepare_cached(
            "SELECT at_us, sequence FROM turns WHERE table_id = ?1 ORDER BY at_us LIMIT 1",
        )?
        .query_row([table], |row| Ok((row.get(0)?, row.get(1)?)))
        .optional()
}

/// Returns the sequence number of a table's newest change record, or 0 if it has none.
pub fn newest_sequence(connection: &Connection, table: TableId) -> rusqlite::Result<u64> {
    connection
        .prepare_cached("SELECT max(sequence) FROM changes WHERE table_id = ?1")?
        .query_row([table.0.cast_signed()], |row| row.get::<_, Option<i64>>(0))
        .map(|sequence| sequence.unwrap_or(0).cast_unsigned())
}

/// Deletes one batch of a table's oldest change records, with sequence numbers of at most `up_to`.
/// Returns whether the batch was full, so that more may remain.
fn delete_changes(writer: &mut WriterState<'_>, table: i64, up_to: i64) -> rusqlite::Result<bool> {
    let connection = writer.statements.connection;
    let first_sequence = connection
        .prepare_cached("SELECT min(sequence) FROM changes WHERE table_id = ?1")?
        .query_row([table], |row| row.get::<_, Option<i64>>(0))?;
    if first_sequence.is_none_or(|first_sequence| first_sequence > up_to) {
        return Ok(false);
    }
    // Persist the latest sequence number first, because the record that holds it may be deleted.
    file::set_property(connection, LAST_SEQUENCE_PROPERTY, writer.last_change_sequence)?;
    connection
        .prepare_cached(
            "DELETE FROM changes WHERE table_id = ?1 AND sequence <= min(?2, ifnull(
                 (SELECT sequence FROM changes WHERE table_id = ?1 ORDER BY sequence
                  LIMIT 1 OFFSET ?3), ?2))",
        )?
        .execute((table, up_to, EXPIRY_BATCH_SIZE))
        .map(|deleted_count| deleted_count >= EXPIRY_BATCH_SIZE as usize)
}

/// Appends a record to the change log.
pub fn append(
    statements: &mut PreparedStatements<'_>,
    sequence: u64,
    row_id: i64,
    (partition, key, state_hash): (Partition, &ItemKey, StateHash),
) -> rusqlite::Result<()> {
    let table = key.table().0.cast_signed();
    statements.insert_change.get()?.execute((
        table,
        sequence.cast_signed(),
        row_id,
        partition.0,
        hash_prefix(state_hash),
        key.as_bytes(),
    ))?;
    Ok(())
}

/// Stores sync points (pairs of peer and local change log positions at which two replicas held the
/// same data), and prunes old ones.
pub fn record_sync_points(
    connection: &Connection,
    peer_log_id: u64,
    period_index: u64,
    sync_points: &[LogSyncPoint],
) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached(
        "INSERT OR REPLACE INTO agreed(partition, class, log, theirs, mine, period)
         VALUES(?1, ?2, ?3, ?4, ?5, ?6)",
    )?;
    let mut prune_statement = connection.prepare_cached(
        "DELETE FROM agreed WHERE partition = ?1 AND class = ?2 AND log = ?3 AND period = ?4
             AND theirs <= (SELECT theirs FROM agreed
                 WHERE partition = ?1 AND class = ?2 AND log = ?3 AND period = ?4
                 ORDER BY theirs DESC LIMIT 1 OFFSET ?5)",
    )?;
    let (peer_log_id, period_index) = (peer_log_id.cast_signed(), period_index.cast_signed());
    for sync_points in sync_points {
        let LogSyncPoint { partition, class: replication_factor, peer_sequence, local_sequence } =
            sync_points;
        let (peer_sequence, local_sequence) =
            (peer_sequence.cast_signed(), local_sequence.cast_signed());
        insert.execute((
            partition.0,
            replication_factor,
            peer_log_id,
            peer_sequence,
            local_sequence,
            period_index,
        ))?;
        prune_statement.execute((
            partition.0,
            replication_factor,
            peer_log_id,
            period_index,
            SYNC_POINTS_PER_PERIOD as i64,
        ))?;
    }
    connection
        .prepare_cached("DELETE FROM agreed WHERE period < ?1")?
        .execute([period_index - RETENTION_PERIODS as i64 - 1])
        .map(drop)
}
