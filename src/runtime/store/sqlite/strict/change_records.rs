//! Stores the change records of strict tables that have a change feed:
//!
//! ```text
//! notes(table_id, partition, at, at_us, fate, version, key)
//! ```
//!
//! Records are ordered by `at`, the Raft group's version at the change. `fate` is the kind of
//! change, and `version` is the item's version.
//!
//! Guarantees: a record is written in the commit that applies its log entry. A superseded record is
//! kept until its retention period ends.

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::changes::ChangeRetention;
use kinfold_strict::request::Version;
use kinfold_strict::storage::{ChangeKind, ChangeRecord, TrackedTables};
use rusqlite::{Connection, OptionalExtension, Row};

use super::raft_log::RaftLogStore;

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS notes(
        table_id INTEGER NOT NULL,
        partition INTEGER NOT NULL,
        at INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        fate INTEGER NOT NULL,
        version INTEGER NOT NULL,
        key BLOB NOT NULL,
        PRIMARY KEY(table_id, partition, at)) WITHOUT ROWID;
";

/// Retention of change records whose table's setting is unknown: the maximum that a table can
/// configure.
const MAX_RETENTION_US: u64 = 30 * 24 * 3_600 * 1_000_000;
/// Number of Raft groups checked for expired change records per call, which takes the writer a
/// millisecond or two.
const EXPIRY_GROUPS_PER_STEP: usize = 32;
/// Number of full batches after which a call ends. They take the writer a few milliseconds, and hold
/// more records than a commit of client writes typically adds.
const MAX_FULL_BATCHES_PER_STEP: usize = 4;
const RECORD_BATCH_SIZE: u32 = 1_000;

const CHANGE_KIND_PUT: i64 = 0;
const CHANGE_KIND_DELETED: i64 = 1;
const CHANGE_KIND_EXPIRED: i64 = 2;

/// Inserts change records for a Raft group.
pub fn write<'n>(
    connection: &Connection,
    group: Partition,
    records: impl IntoIterator<Item = &'n ChangeRecord>,
) -> rusqlite::Result<()> {
    for record in records {
        let mut insert = connection.prepare_cached(
            "INSERT OR REPLACE INTO notes(table_id, partition, at, at_us, fate, version, key)
             VALUES(?1, ?2, ?3, ?4, ?5, ?6, ?7)",
        )?;
        let deletion_version = record.source_version.unwrap_or(record.version);
        let (kind, version) = match record.kind {
            ChangeKind::Written(version) => (CHANGE_KIND_PUT, version),
            ChangeKind::Deleted => (CHANGE_KIND_DELETED, deletion_version),
            ChangeKind::Expired => (CHANGE_KIND_EXPIRED, deletion_version),
        };
        insert.execute((
            record.key.table().0.cast_signed(),
            group.0,
            record.version.0.cast_signed(),
            record.changed_at_us.cast_signed(),
            kind,
            version.0.cast_signed(),
            record.key.as_bytes(),
        ))?;
    }
    Ok(())
}

/// Decodes a change record. Returns `None` if its key is malformed, since no client could address
/// that item.
fn decode_record(row: &Row<'_>) -> rusqlite::Result<Option<ChangeRecord>> {
    let get_u64 = |column| Ok::<_, rusqlite::Error>(row.get::<_, i64>(column)?.cast_unsigned());
    let item_version = Version(get_u64(3)?);
    let kind = match row.get(2)? {
        CHANGE_KIND_DELETED => ChangeKind::Deleted,
        CHANGE_KIND_EXPIRED => ChangeKind::Expired,
        _ => ChangeKind::Written(item_version),
    };
    let key = ItemKey::decode(row.get_ref(4)?.as_blob()?);
    let (change_version, changed_at_us) = (Version(get_u64(0)?), get_u64(1)?);
    let is_deletion = !matches!(kind, ChangeKind::Written(_));
    let source_version = (is_deletion && item_version != change_version).then_some(item_version);
    Ok(key.map(|key| ChangeRecord {
        key,
        version: change_version,
        changed_at_us,
        kind,
        source_version,
    }))
}

/// Returns up to `limit` of a table's change records with item versions above `after`, and whether
/// the last record was reached.
pub fn read(
    connection: &Connection,
    group: Partition,
    (table, after): (TableId, Version),
    limit: u32,
) -> rusqlite::Result<(Vec<ChangeRecord>, bool)> {
    let mut select = connection.prepare_cached(
        "SELECT at, at_us, fate, version, key FROM notes
         WHERE table_id = ?1 AND partition = ?2 AND at > ?3 ORDER BY at LIMIT ?4",
    )?;
    let params = (table.0.cast_signed(), group.0, after.0.cast_signed(), limit);
    let rows = select.query_map(params, decode_record)?;
    let records: Vec<Option<ChangeRecord>> = rows.collect::<rusqlite::Result<_>>()?;
    let reached_end = records.len() < limit as usize;
    Ok((records.into_iter().flatten().collect(), reached_end))
}

/// Flag bit that marks a Raft snapshot cursor as pointing into the change records. The other bits
/// hold the table id and the item version of the last record sent.
const CHANGE_RECORD_CURSOR_BASE: u128 = 1 << 127;
const VERSION_BITS: u32 = 56;

/// Returns the next page of change records for a snapshot transfer, and the cursor to resume from
/// (`None` at the end). Change records are sent after the deduplication table.
pub fn read_snapshot_page(
    connection: &Connection,
    group: Partition,
    change_feeds: &TrackedTables,
    after: u128,
) -> rusqlite::Result<(Vec<ChangeRecord>, Option<u128>)> {
    let cursor = after & !CHANGE_RECORD_CURSOR_BASE;
    let table = TableId((cursor >> VERSION_BITS) as u64);
    let version = Version((cursor as u64) & ((1 << VERSION_BITS) - 1));
    for table_id in change_feeds.range(table..).map(|(table, _)| *table) {
        let after = if table_id == table { version } else { Version(0) };
        let (records, _) = read(connection, group, (table_id, after), RECORD_BATCH_SIZE)?;
        if let Some(last_record) = records.last() {
            let cursor = u128::from(table_id.0) << VERSION_BITS | u128::from(last_record.version.0);
            return Ok((records, Some(CHANGE_RECORD_CURSOR_BASE | cursor)));
        }
    }
    Ok((Vec::new(), None))
}

/// Returns whether a snapshot cursor refers to change records rather than to the deduplication
/// table.
pub fn is_change_record_cursor(after: u128) -> bool {
    after >= CHANGE_RECORD_CURSOR_BASE
}

/// Returns the snapshot cursor before the first change record, or `None` if no table has a change
/// feed.
pub fn first_cursor(change_feeds: &TrackedTables) -> Option<u128> {
    (!change_feeds.is_empty()).then_some(CHANGE_RECORD_CURSOR_BASE)
}

/// Returns the last of a table's oldest `records` that was written before `cutoff_us`. A record
/// from a clock that was ahead expires together with the records that follow it.
fn last_expired<'r>(
    connection: &Connection,
    group: Partition,
    records: &'r [ChangeRecord],
    (cutoff_us, now_us): (u64, u64),
) -> rusqlite::Result<Option<&'r ChangeRecord>> {
    if let Some(last) = records.last().filter(|last| last.changed_at_us > now_us) {
        let mut select_next = connection.prepare_cached(
            "SELECT at_us FROM notes WHERE table_id = ?1 AND partition = ?2 AND at > ?3
             AND at_us <= ?4 ORDER BY at LIMIT 1",
        )?;
        let table = last.key.table().0.cast_signed();
        let params = (table, group.0, last.version.0.cast_signed(), now_us.cast_signed());
        let next_us: Option<i64> = select_next.query_row(params, |row| row.get(0)).optional()?;
        if next_us.is_some_and(|next_us| next_us.cast_unsigned() < cutoff_us) {
            return Ok(Some(last));
        }
    }
    Ok(records.iter().rfind(|record| record.changed_at_us < cutoff_us))
}

/// Deletes change records past their table's retention period in some Raft groups, and advances
/// `next_group`. Stays at a group until its backlog is deleted. Returns whether it found a backlog.
pub fn expire_records(
    connection: &Connection,
    logs: &mut RaftLogStore,
    next_group: &mut u32,
    retention: &ChangeRetention,
) -> rusqlite::Result<bool> {
    let mut full_batch_count = 0;
    for _ in 0..EXPIRY_GROUPS_PER_STEP {
        let group_with_feeds = logs
            .groups
            .range(Partition(*next_group)..)
            .find(|(_, group_log)| !group_log.group_record.state.tracked_tables.is_empty())
            .map(|(group, _)| *group);
        let Some(group) = group_with_feeds else {
            *next_group = 0;
            break;
        };
        let was_full = expire_batch(connection, logs, group, retention)?;
        *next_group = if was_full { group.0 } else { group.0 + 1 };
        full_batch_count += usize::from(was_full);
        if full_batch_count == MAX_FULL_BATCHES_PER_STEP {
            break;
        }
    }
    Ok(full_batch_count > 0)
}

/// Deletes one batch of expired change records of each table in a Raft group. Returns whether any
/// batch was full, so that more may have expired.
fn expire_batch(
    connection: &Connection,
    logs: &mut RaftLogStore,
    group: Partition,
    retention: &ChangeRetention,
) -> rusqlite::Result<bool> {
    let Some(group_log) = logs.groups.get_mut(&group) else {
        return Ok(false);
    };
    let (mut deleted_any, mut was_full) = (false, false);
    for (table, feed_start) in &mut group_log.group_record.state.tracked_tables {
        let configured_table = retention
            .retention_us_by_table
            .iter()
            .find(|(configured_table, _)| configured_table == table);
        let retention_us =
            configured_table.map_or(MAX_RETENTION_US, |(_, retention_us)| *retention_us);
        let cutoff_us = retention.now_us.saturating_sub(retention_us);
        let (records, reached_end) =
            read(connection, group, (*table, Version(0)), RECORD_BATCH_SIZE)?;
        let times_us = (cutoff_us, retention.now_us);
        let Some(last_in_batch) = last_expired(connection, group, &records, times_us)? else {
            continue;
        };
        connection
            .prepare_cached(
                "DELETE FROM notes WHERE table_id = ?1 AND partition = ?2 AND at <= ?3",
            )?
            .execute((table.0.cast_signed(), group.0, last_in_batch.version.0.cast_signed()))?;
        *feed_start = last_in_batch.version.max(*feed_start);
        deleted_any = true;
        was_full |= !reached_end
            && records.last().is_some_and(|last| last.version == last_in_batch.version);
    }
    if deleted_any {
        logs.persist_metadata(connection, group, &mut Vec::new())?;
    }
    Ok(was_full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_records_expire_with_their_successors() {
        let connection = Connection::open_in_memory().expect("a database");
        connection.execute_batch(SCHEMA).expect("the schema");
        let records =
            [(1, 900), (2, 901), (3, 10), (4, 30)].map(|(version, changed_at_us)| ChangeRecord {
                key: ItemKey::new(TableId(1), b"a", None),
                version: Version(version),
                changed_at_us,
                kind: ChangeKind::Deleted,
                source_version: None,
            });
        write(&connection, Partition(0), &records).expect("a write");
        for (count, cutoff_us, expected) in [(4, 20, Some(3)), (1, 20, Some(1)), (1, 5, None)] {
            let last = last_expired(&connection, Partition(0), &records[..count], (cutoff_us, 40));
            assert_eq!(last.expect("a read").map(|record| record.version.0), expected);
        }
    }
}
