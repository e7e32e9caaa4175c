//! Consistent and point-in-time restore of strict tables, from the change history in a backup.
//!
//! A backup run scans a table page by page, so the items are not a consistent snapshot. Before the
//! scan, the run takes a *cut*: the end of the history in each Raft group. After the scan, it fetches
//! the history. A restore undoes every change after the cut, and so depends on no clock.
//!
//! A point-in-time restore instead undoes every change after the requested time, which must be in the
//! run's recovery window. A transaction's time is the time of its earliest record. In both cases,
//! undoing a change also undoes all later changes to the same item and the rest of its transaction.
//!
//! ```text
//! history     one row per change: item key, time, transaction id and previous item state
//! ```
//!
//! Guarantees: transactions are restored atomically, also across several tables that are restored
//! to the same cut or time.

use kinfold_api::history_records::HistoryWatermark;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::format::backup_stream;
use kinfold_protocol::strict_tables::conversions;
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::request::{ChangeBatch, ChangedItem, ItemAfterChange, Version};
use rusqlite::{Connection, params};

use crate::clocks::ClusterClock;
use crate::cluster_client::{ClusterClient, TableInfo};
use crate::commit::TableBackup;
use crate::file::BackupFile;
use crate::restore_point::RestorePoint;
use crate::verify::{self, for_each_row};
use crate::windows::{self, RecoveryWindow};
use crate::{BackupError, standby};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS history (
        id INTEGER PRIMARY KEY, table_name TEXT NOT NULL, item_key BLOB NOT NULL, place INTEGER NOT NULL,
        at_us INTEGER NOT NULL, transaction_id BLOB, old BLOB, UNIQUE (table_name, item_key, place));
    CREATE INDEX IF NOT EXISTS history_by_transaction ON history (transaction_id)
        WHERE transaction_id IS NOT NULL;";

/// SQL that selects the changes after the time `?1`.
const AFTER_TIME_SQL: &str = "
    SELECT id FROM history AS one WHERE at_us > ?1 AND NOT EXISTS (
        SELECT 1 FROM history WHERE transaction_id = one.transaction_id AND at_us <= ?1)";
/// SQL that selects the changes after the cut of the run that started at `?1`.
const AFTER_CUT_SQL: &str = "SELECT id FROM late_changes WHERE until_us = ?1 AND id IS NOT NULL";

/// Returns SQL that finds the earliest change to undo for each item of table `?2`, given the SQL for
/// the changes that are too late. That change's history record holds the state to restore.
fn rewind_sql(late_changes_sql: &str) -> String {
    format!(
        "WITH RECURSIVE undone (id) AS (
        {late_changes_sql}
        UNION SELECT (
            SELECT id FROM history
            WHERE table_name = one.table_name AND item_key = one.item_key AND place > one.place
            ORDER BY place LIMIT 1) FROM undone JOIN history AS one USING (id)
        UNION SELECT other.id FROM undone JOIN history AS one USING (id)
            JOIN history AS other ON other.transaction_id = one.transaction_id)
    INSERT INTO temp.rewound
    SELECT item_key, id, min(place) FROM history WHERE id IN undone AND table_name = ?2 GROUP BY item_key")
}

/// Maximum number of times that a fetch restarts because records were trimmed. A backup that reads
/// more slowly than the cluster trims must fail instead of looping.
const MAX_FETCH_RESTARTS: u32 = 8;

/// Sequence number and timestamps of a backup run.
#[derive(Clone, Copy)]
pub struct BackupRunInfo<'a> {
    pub run_number: i64,
    pub started_us: u64,
    pub clock: ClusterClock,
    /// The standby tables that had applied their last cut before the scan.
    pub complete_standbys: &'a [&'a TableInfo],
}

/// Appends a table's new history records to the backup, after the run has scanned the table's
/// items. `cut` was fetched before the scan.
pub fn fetch_history(
    file: &BackupFile<'_>,
    cluster_client: &ClusterClient,
    (table, cut): (&TableInfo, &HistoryWatermark),
    run: BackupRunInfo<'_>,
) -> Result<(), BackupError> {
    let (name, key_prefix) = (&table.name, cut.key_prefix);
    let retention_us = table.definition.history.unwrap_or(0) * 1_000;
    file.execute(&format!("{SCHEMA}{}", windows::SCHEMA))?;
    let earlier_windows = windows::load(file, name)?;
    let history_bounds = fetch_watermark(cluster_client, name, cut, run.started_us)?;
    let mut previous = earlier_windows.last().filter(|window| window.key_prefix == key_prefix);
    let mut cursors = previous.map_or_else(
        || vec![Version(0); history_bounds.end_positions.len()],
        |window| window.cursors.clone(),
    );
    let settings_log =
        table.definition.history.map(|_| cluster_client.settings_log(name)).transpose()?;
    let standby_log = settings_log.as_ref().filter(|log| log.mentions("standby"));
    let mut consistent_since_us = initial_consistent_since_us(file, table, run, previous)?;
    let mut restarts = 0;
    loop {
        let pending_cursors = cursors
            .iter()
            .zip(&history_bounds.end_positions)
            .map(|(cursor, end)| Some(*cursor).filter(|value| value < end));
        let pending_cursors: Vec<Option<Version>> = pending_cursors.collect();
        if pending_cursors.iter().all(Option::is_none) {
            break;
        }
        let batches = match cluster_client.history_records(name, &pending_cursors) {
            // The history has a gap, so start a new window at the oldest remaining records.
            Err(BackupError::Rejected { problem, .. })
                if problem.code == "cursor_expired" && restarts < MAX_FETCH_RESTARTS =>
            {
                (previous, restarts) = (None, restarts + 1);
                for (cursor, pending) in cursors.iter_mut().zip(&pending_cursors) {
                    if pending.is_some() {
                        *cursor = Version(0);
                    }
                }
                continue;
            }
            batches => batches?,
        };
        if let Some(log) = standby_log {
            let changes = batches.iter().flat_map(|(_, batch)| &batch.changes);
            let unknown = changes.filter(|row| standby::lacks_origin(row, log));
            consistent_since_us =
                unknown.map(|row| row.changed_at_us).fold(consistent_since_us, u64::max);
        }
        insert_records(file, name, batches, &mut cursors, (cut, run.started_us))?;
    }
    if table.definition.history.is_some() {
        standby::raise_consistent_since(file, name, key_prefix, consistent_since_us)?;
    }
    // Check completeness last, because the cluster may have trimmed records during the fetch.
    let watermark = fetch_watermark(cluster_client, name, cut, run.started_us)?;
    let now_us = run.clock.now_us();
    let trimmed_until_us = now_us.saturating_sub(retention_us);
    let window = RecoveryWindow {
        run_number: run.run_number,
        since_us: match table.definition.history {
            Some(_) => {
                windows::window_start_us(previous, watermark.complete_since_us, trimmed_until_us)
            }
            None => run.started_us,
        },
        until_us: run.started_us,
        key_prefix,
        cursors,
        retention_us,
        settings_log,
        is_legacy: false,
    };
    let transaction = file.with_path_context(file.connection.unchecked_transaction())?;
    // Persist the corrections to the windows of release 0.3: they depend on runs that get pruned.
    if earlier_windows.iter().any(|window| window.is_legacy) {
        earlier_windows.iter().try_for_each(|window| window.save(file, name))?;
    }
    window.save(file, name)?;
    let mark_cut = "INSERT INTO late_changes VALUES (?1, ?2, NULL)";
    file.with_path_context(file.connection.execute(mark_cut, (name, run.started_us as i64)))?;
    file.with_path_context(transaction.commit())
}

/// Fetches the current end of a table's history. Fails unless that has every change since `cut`.
fn fetch_watermark(
    cluster_client: &ClusterClient,
    table: &str,
    cut: &HistoryWatermark,
    started_us: u64,
) -> Result<HistoryWatermark, BackupError> {
    let is_complete = |watermark: &HistoryWatermark| {
        watermark.key_prefix == cut.key_prefix
            && watermark.complete_since_us <= cut.complete_since_us.max(started_us)
    };
    let watermark = match cluster_client.fetch_history_watermark(table) {
        Err(BackupError::Rejected { problem, .. }) if problem.code == "no_changes_kept" => None,
        result => Some(result?),
    };
    watermark.filter(is_complete).ok_or_else(|| BackupError::HistoryInterrupted(table.to_owned()))
}

/// Returns the time before which a standby may have partial transactions, whatever the run fetches.
fn initial_consistent_since_us(
    file: &BackupFile<'_>,
    table: &TableInfo,
    run: BackupRunInfo<'_>,
    previous: Option<&RecoveryWindow>,
) -> Result<u64, BackupError> {
    let is_complete = run.complete_standbys.iter().any(|standby| standby.name == table.name);
    if table.definition.standby.is_some() && !is_complete {
        return Ok(run.clock.now_us());
    }
    let Some(previous) = previous else { return Ok(0) };
    // Release 0.4 did not examine the records that it fetched.
    Ok(standby::consistent_since_us(file, &table.name, previous.key_prefix)?
        .unwrap_or(run.started_us))
}

/// Inserts the history records of one response and advances the cursor of each Raft group. Lists
/// those after the cut as late changes of the run that started at `started_us`.
fn insert_records(
    file: &BackupFile<'_>,
    table: &str,
    batches_by_group: Vec<(Partition, ChangeBatch)>,
    cursors: &mut [Version],
    (cut, started_us): (&HistoryWatermark, u64),
) -> Result<(), BackupError> {
    let sql_transaction = file.with_path_context(file.connection.unchecked_transaction())?;
    let sql = "INSERT OR IGNORE INTO history VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6)";
    let mut insert_statement = file.with_path_context(file.connection.prepare_cached(sql))?;
    let sql = "INSERT INTO late_changes SELECT ?1, ?2, id FROM history
               WHERE table_name = ?1 AND item_key = ?3 AND place = ?4";
    let mut mark_late = file.with_path_context(file.connection.prepare_cached(sql))?;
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
            if cut.end_positions.get(group.0 as usize).is_some_and(|end| version > *end) {
                let row = params![table, started_us as i64, key.as_bytes(), version.0 as i64];
                file.with_path_context(mark_late.execute(row))?;
            }
        }
        if let Some(cursor) = cursors.get_mut(group.0 as usize) {
            *cursor = new_cursor.max(*cursor);
        }
    }
    file.with_path_context(sql_transaction.commit())
}

/// Fills `temp.rewound` for a restore of the table. Returns false if no change is undone.
fn prepare_rewind(
    file: &BackupFile<'_>,
    table: &str,
    table_backup: &TableBackup,
) -> Result<bool, BackupError> {
    file.execute(
        "CREATE TEMP TABLE IF NOT EXISTS rewound (item_key BLOB PRIMARY KEY, id INTEGER, place INTEGER);
         DELETE FROM temp.rewound;",
    )?;
    let Some(point) = &table_backup.restore_point else { return Ok(false) };
    file.with_path_context(find_changes_to_undo(&file.connection, table, point))
}

/// Returns whether a restore undoes a change of an item with this partition key.
pub fn is_rewound(
    file: &BackupFile<'_>,
    table: &str,
    table_backup: &TableBackup,
    partition_key: &[u8],
) -> Result<bool, BackupError> {
    prepare_rewind(file, table, table_backup)?;
    let query = || -> rusqlite::Result<Vec<Vec<u8>>> {
        let mut statement = file.connection.prepare("SELECT item_key FROM temp.rewound")?;
        statement.query_map([], |row| row.get(0))?.collect()
    };
    let mut keys =
        file.with_path_context(query())?.into_iter().filter_map(|key| ItemKey::decode(&key));
    Ok(keys.any(|key| *key.partition_key() == *partition_key))
}

/// Fills `temp.rewound` with the earliest change to undo for each item. Returns false if there is
/// none.
fn find_changes_to_undo(
    connection: &Connection,
    table: &str,
    point: &RestorePoint,
) -> rusqlite::Result<bool> {
    let sql = rewind_sql(if point.is_cut { AFTER_CUT_SQL } else { AFTER_TIME_SQL });
    let mut count = connection.execute(&sql, params![point.at_us as i64, table])?;
    let mut delete = connection.prepare("DELETE FROM temp.rewound WHERE item_key = ?1")?;
    let mut select = connection.prepare("SELECT item_key, place FROM temp.rewound")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let (key, position): (Vec<u8>, i64) = (row.get(0)?, row.get(1)?);
        if ItemKey::decode(&key).is_some_and(|key| !point.window.has_record(table, &key, position))
        {
            count -= delete.execute([key])?;
        }
    }
    Ok(count > 0)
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
    let has_rewound_items = prepare_rewind(file, table, table_backup)?;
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
        let connection = Connection::open_in_memory().expect("open in-memory database");
        let create_table_sql = "CREATE TEMP TABLE rewound (item_key, id, place)";
        connection.execute_batch(&format!("{SCHEMA}{create_table_sql}")).expect("tables");
        for ((table, item, at_us, transaction), index) in changes.iter().zip(0..) {
            let insert_sql = "INSERT INTO history VALUES (?1, ?2, ?3, ?1, ?4, ?5, NULL)";
            connection
                .execute(insert_sql, params![index, table, item, at_us, transaction])
                .expect("a row");
        }
        connection
            .execute(&rewind_sql(AFTER_TIME_SQL), params![at_us, "t"])
            .expect("run rewind query");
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
