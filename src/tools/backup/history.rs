//! Point-in-time restore of strict tables from the change history stored in a backup.
//!
//! A backup run scans a table page by page, so the items are not a consistent snapshot. After the
//! scan, the run fetches the table's history. A restore starts from the items of the latest run and
//! undoes every change after the requested time, which defaults to the start of that run. A
//! transaction's time is the time of its earliest record. Undoing a change also undoes all later
//! changes to the same item and the rest of its transaction, regardless of their timestamps.
//!
//! ```text
//! history     one row per change: item key, time, transaction id and previous item state
//! histories   per table and run: the restorable time range and the cursors for the next run
//! ```
//!
//! Guarantees: transactions are restored atomically, also across several tables that are restored
//! to the same time.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::format::backup_stream;
use kinfold_protocol::strict_tables::conversions;
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::request::{ChangeBatch, ChangedItem, ItemAfterChange, Version};
use rusqlite::{OptionalExtension, params};

use crate::BackupError;
use crate::cluster_client::{ClusterClient, TableInfo};
use crate::commit::TableBackup;
use crate::file::BackupFile;
use crate::verify::{self, for_each_row};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS history (
        id INTEGER PRIMARY KEY, table_name TEXT NOT NULL, item_key BLOB NOT NULL, place INTEGER NOT NULL,
        at_us INTEGER NOT NULL, transaction_id BLOB, old BLOB, UNIQUE (table_name, item_key, place));
    CREATE INDEX IF NOT EXISTS history_by_transaction ON history (transaction_id)
        WHERE transaction_id IS NOT NULL;
    CREATE TABLE IF NOT EXISTS histories (
        table_name TEXT NOT NULL, backup INTEGER NOT NULL, since_us INTEGER NOT NULL,
        until_us INTEGER NOT NULL, shelf BLOB NOT NULL, places TEXT NOT NULL,
        PRIMARY KEY (table_name, backup));";

/// SQL that finds the earliest change to undo for each item of table `?2` that changed after time
/// `?1`. That change's history record holds the item's state at time `?1`.
const REWIND_SQL: &str = "
    WITH RECURSIVE undone (id) AS (
        SELECT id FROM history AS one WHERE at_us > ?1 AND NOT EXISTS (
            SELECT 1 FROM history WHERE transaction_id = one.transaction_id AND at_us <= ?1)
        UNION SELECT (
            SELECT id FROM history
            WHERE table_name = one.table_name AND item_key = one.item_key AND place > one.place
            ORDER BY place LIMIT 1) FROM undone JOIN history AS one USING (id)
        UNION SELECT other.id FROM undone JOIN history AS one USING (id)
            JOIN history AS other ON other.transaction_id = one.transaction_id)
    INSERT INTO temp.rewound
    SELECT item_key, id, min(place) FROM history WHERE id IN undone AND table_name = ?2 GROUP BY item_key";

/// How long history records are kept beyond the oldest restorable time, in microseconds. Covers
/// clock skew and the few seconds over which one transaction's records are written.
const RETENTION_MARGIN_US: i64 = 30_000_000;

/// Sequence number and timestamps of a backup run.
#[derive(Clone, Copy)]
pub struct BackupRunInfo {
    pub run_number: i64,
    pub started_us: u64,
    pub now_us: u64,
}

fn has_history_tables(file: &BackupFile<'_>) -> Result<bool, BackupError> {
    file.with_path_context(file.connection.table_exists(None, "histories"))
}

/// Appends a table's new history records to the backup, after the run has scanned the table's
/// items.
pub fn fetch_history(
    file: &BackupFile<'_>,
    cluster_client: &ClusterClient,
    table: &TableInfo,
    run: BackupRunInfo,
) -> Result<(), BackupError> {
    let (name, connection) = (&table.name, &file.connection);
    let Some(retention_us) =
        table.definition.history.map(|retention_ms| retention_ms as i64 * 1_000)
    else {
        return delete_history(file, name, "", &[]);
    };
    file.execute(SCHEMA)?;
    let history_bounds = cluster_client.fetch_history_watermark(name)?;
    let (started_us, retention_cutoff_us) =
        (run.started_us as i64, run.now_us as i64 - retention_us);
    // Continue from the previous backup run's history cursors only if the cluster still retains
    // every change made since that run.
    let previous_run = connection.query_row(
        "SELECT since_us, places FROM histories WHERE table_name = ?1 AND shelf = ?2 AND until_us > ?3
         ORDER BY backup DESC",
        params![name, history_bounds.key_prefix.0, retention_cutoff_us + RETENTION_MARGIN_US],
        |row| Ok((row.get::<_, i64>(0)?, row.get::<_, String>(1)?)),
    );
    let previous_run = file.with_path_context(previous_run.optional())?;
    let previous_run = previous_run.and_then(|(restorable_since_us, value)| {
        Some((restorable_since_us, serde_json::from_str::<Vec<Version>>(&value).ok()?))
    });
    if previous_run.is_none() {
        delete_history(file, name, "", &[])?;
    }
    let (restorable_since_us, cursors) = previous_run.unzip();
    let mut cursors =
        cursors.unwrap_or_else(|| vec![Version(0); history_bounds.end_positions.len()]);
    loop {
        let pending_cursors = cursors
            .iter()
            .zip(&history_bounds.end_positions)
            .map(|(cursor, end)| Some(*cursor).filter(|value| value < end));
        let pending_cursors: Vec<Option<Version>> = pending_cursors.collect();
        if pending_cursors.iter().all(Option::is_none) {
            break;
        }
        insert_records(
            file,
            name,
            cluster_client.history_records(name, &pending_cursors)?,
            &mut cursors,
        )?;
    }
    // Start the restorable time range at the earliest history record, because the time at which
    // history was enabled is unknown.
    let earliest_record_us = connection.query_row(
        "SELECT min(at_us) FROM history WHERE table_name = ?1",
        [name],
        |row| row.get(0),
    );
    let history_start_us =
        file.with_path_context::<Option<i64>>(earliest_record_us)?.unwrap_or(started_us);
    let restorable_since_us = restorable_since_us
        .unwrap_or(history_start_us)
        .max(retention_cutoff_us + RETENTION_MARGIN_US)
        .min(started_us);
    let cursors = serde_json::to_string(&cursors).expect("numbers");
    let result = connection.execute(
        "INSERT OR REPLACE INTO histories VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
        params![
            name,
            run.run_number,
            restorable_since_us,
            started_us,
            history_bounds.key_prefix.0,
            cursors
        ],
    );
    file.with_path_context(result)?;
    delete_history(file, name, "AND at_us < ?2", &[restorable_since_us - RETENTION_MARGIN_US])
}

/// Deletes a table's history records that match the SQL `condition`, and the restorable ranges that
/// depend on them.
fn delete_history(
    file: &BackupFile<'_>,
    table: &str,
    condition: &str,
    before_us: &[i64],
) -> Result<(), BackupError> {
    if !has_history_tables(file)? {
        return Ok(());
    }
    let values: Vec<&dyn rusqlite::ToSql> =
        [&table as _].into_iter().chain(before_us.iter().map(|time_us| time_us as _)).collect();
    for (sql_table, condition) in
        [("histories", condition.replace("at_us", "until_us")), ("history", condition.to_owned())]
    {
        let sql = format!("DELETE FROM {sql_table} WHERE table_name = ?1 {condition}");
        file.with_path_context(file.connection.execute(&sql, &values[..]))?;
    }
    Ok(())
}

/// Inserts the history records of one response and advances the cursor of each Raft group.
fn insert_records(
    file: &BackupFile<'_>,
    table: &str,
    batches_by_group: Vec<(Partition, ChangeBatch)>,
    cursors: &mut [Version],
) -> Result<(), BackupError> {
    let sql_transaction = file.with_path_context(file.connection.unchecked_transaction())?;
    let sql = "INSERT OR IGNORE INTO history VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6)";
    let mut insert_statement = file.with_path_context(file.connection.prepare_cached(sql))?;
    for (group, ChangeBatch { changes, cursor: new_cursor, .. }) in batches_by_group {
        for ChangedItem { version, changed_at_us, new_state, .. } in changes {
            let record = match new_state {
                ItemAfterChange::Item(row) => HistoryRecord::decode(&row.value),
                _ => None,
            };
            let unreadable_history_error = || {
                BackupError::Unsupported(format!(
                    "the history of {table} was written by another release"
                ))
            };
            let HistoryRecord { key, old: previous_state, transaction, .. } =
                record.ok_or_else(unreadable_history_error)?;
            let (_, partition_key, sort_key) = key.parts();
            let key = ItemKey::new(TableId(0), &partition_key, sort_key.as_deref());
            let previous_state = previous_state
                .as_ref()
                .map(conversions::to_sibling_set)
                .map(|set| backup_stream::encode_row(&key, set.clone(), set.hash()));
            let row = params![
                table,
                key.as_bytes(),
                version.0 as i64,
                changed_at_us as i64,
                transaction.map(|id| id.0),
                previous_state
            ];
            file.with_path_context(insert_statement.execute(row))?;
        }
        if let Some(cursor) = cursors.get_mut(group.0 as usize) {
            *cursor = new_cursor.max(*cursor);
        }
    }
    file.with_path_context(sql_transaction.commit())
}

/// Returns the backup run number and restore time of each table that can be restored to the time
/// `at_us`. If `at_us` is `None` or after the start of the table's latest backup run, that start
/// time is used.
pub fn restore_points(
    file: &BackupFile<'_>,
    at_us: Option<u64>,
) -> Result<BTreeMap<String, (i64, u64)>, BackupError> {
    if !has_history_tables(file)? {
        return Ok(BTreeMap::new());
    }
    let sql = "SELECT table_name, backup, min(until_us, ?1) FROM histories AS one
        WHERE (SELECT max(since_us) FROM histories WHERE table_name = one.table_name) <= max(?1, 0)
        AND backup = (SELECT max(backup) FROM tables WHERE table_name = one.table_name AND owners_read > 0)";
    let query = || -> rusqlite::Result<_> {
        let parse_row = |row: &rusqlite::Row<'_>| {
            Ok((row.get(0)?, (row.get(1)?, row.get::<_, i64>(2)? as u64)))
        };
        let at_us = at_us.map_or(i64::MAX, |at_us| at_us as i64);
        file.connection.prepare(sql)?.query_map([at_us], parse_row)?.collect()
    };
    file.with_path_context(query())
}

/// Calls `visit` for each item of a backed-up table. In a point-in-time restore, each item has its
/// state as of the restore time.
pub fn for_each_item(
    file: &BackupFile<'_>,
    table: &str,
    table_backup: &TableBackup,
    visit: &mut dyn FnMut(ItemKey, SiblingSet) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let connection = &file.connection;
    file.execute(
        "CREATE TEMP TABLE IF NOT EXISTS rewound (item_key BLOB PRIMARY KEY, id INTEGER, place INTEGER);
         DELETE FROM temp.rewound;",
    )?;
    let has_rewound_items = table_backup
        .restore_point_us
        .map(|at_us| connection.execute(REWIND_SQL, params![at_us as i64, table]));
    let has_rewound_items =
        file.with_path_context(has_rewound_items.transpose())?.is_some_and(|items| items > 0);
    let mut changed_item_query = file
        .with_path_context(connection.prepare("SELECT 1 FROM temp.rewound WHERE item_key = ?1"))?;
    for_each_row(file, Some(table), &mut |row| match row {
        verify::CheckedRow::Intact(stored_item)
            if stored_item.existed_in_run(table_backup.run_number) =>
        {
            let key = stored_item.item.key();
            let changed_later = has_rewound_items
                && file.with_path_context(changed_item_query.exists([key.as_bytes()]))?;
            stored_item
                .item
                .sibling_set()
                .filter(|_| !changed_later)
                .map_or(Ok(()), |sibling_set| visit(key, sibling_set))
        }
        _ => Ok(()),
    })?;
    if !has_rewound_items {
        return Ok(());
    }
    let old_states = "SELECT history.item_key, old FROM temp.rewound JOIN history USING (id) WHERE old IS NOT NULL";
    let mut old_states = file.with_path_context(connection.prepare(old_states))?;
    for row in file.with_path_context(
        old_states.query_map([], |row| Ok((row.get::<_, Vec<u8>>(0)?, row.get::<_, Vec<u8>>(1)?))),
    )? {
        let (key, encoded_old_state) = file.with_path_context(row)?;
        let decoded_item = ItemKey::decode(&key)
            .and_then(|key| Some((backup_stream::decode_row(&key, &encoded_old_state).ok()?, key)));
        let corruption_error = || {
            BackupError::Corrupt(format!(
                "the history of {table} is damaged; the table stays closed"
            ))
        };
        let ((sibling_set, _), key) = decoded_item.ok_or_else(corruption_error)?;
        visit(key, sibling_set)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index in `changes` of the first change to undo for each item of table `t`. A
    /// change is (table, item, time, transaction id).
    fn first_undone_changes(changes: &[(&str, &str, i64, Option<&str>)], at_us: i64) -> Vec<i64> {
        let connection = rusqlite::Connection::open_in_memory().expect("open in-memory database");
        let create_table_sql = "CREATE TEMP TABLE rewound (item_key, id, place)";
        connection.execute_batch(&format!("{SCHEMA}{create_table_sql}")).expect("tables");
        for ((table, item, at_us, transaction), index) in changes.iter().zip(0..) {
            let insert_sql = "INSERT INTO history VALUES (?1, ?2, ?3, ?1, ?4, ?5, NULL)";
            connection
                .execute(insert_sql, params![index, table, item, at_us, transaction])
                .expect("a row");
        }
        connection.execute(REWIND_SQL, params![at_us, "t"]).expect("run rewind query");
        let mut query = connection.prepare("SELECT id FROM rewound ORDER BY id").expect("a query");
        let query = query.query_map([], |row| row.get(0)).expect("rows");
        query.collect::<Result<_, _>>().expect("numbers")
    }

    #[test]
    fn transaction_time_is_its_earliest_record_in_any_table() {
        let changes =
            [("other", "a", 10, Some("x")), ("t", "b", 30, Some("x")), ("t", "b", 40, None)];
        assert_eq!(first_undone_changes(&changes, 9), [1]);
        assert_eq!(first_undone_changes(&changes, 20), [2]);
        assert_eq!(first_undone_changes(&changes, 40), [0; 0]);
    }

    #[test]
    fn changes_after_undone_change_are_undone_despite_clock_skew() {
        let changes = [
            ("t", "a", 30, None),
            ("t", "a", 10, Some("x")),
            ("t", "b", 10, Some("x")),
            ("t", "c", 10, None),
        ];
        assert_eq!(first_undone_changes(&changes, 20), [0, 2]);
    }
}
