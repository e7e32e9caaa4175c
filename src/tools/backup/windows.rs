//! Recovery windows: the time ranges to which a backup run's items can be rewound.
//!
//! Each run records one window per strict table. The window ends at the start of the run, and reaches
//! back as far as the file has every change, if the table has its own history. A gap in the history starts a new window and
//! leaves the windows of earlier runs intact.
//!
//! ```text
//! histories          per table and run: the window, and the history cursors for the next run
//! late_changes       per window: the history records after the run's cut, and one row without any
//! history_settings   per window: the table's settings log; release 0.3 does not write this table
//! ```

use kinfold_causality::id::{ItemKey, RingPosition};
use kinfold_cluster::catalog::SettingsLog;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::request::Version;
use rusqlite::{Connection, Row, params};
use serde_json::json;

use crate::BackupError;
use crate::cluster_client::{TableInfo, parse_definition};
use crate::file::BackupFile;

/// SQL that creates this module's tables.
pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS histories (
        table_name TEXT NOT NULL, backup INTEGER NOT NULL, since_us INTEGER NOT NULL,
        until_us INTEGER NOT NULL, shelf BLOB NOT NULL, places TEXT NOT NULL,
        PRIMARY KEY (table_name, backup));
    CREATE TABLE IF NOT EXISTS history_settings (
        table_name TEXT NOT NULL, until_us INTEGER NOT NULL, log TEXT NOT NULL,
        PRIMARY KEY (table_name, until_us));
    CREATE TABLE IF NOT EXISTS late_changes (
        table_name TEXT NOT NULL, until_us INTEGER NOT NULL, id INTEGER);
    CREATE INDEX IF NOT EXISTS late_changes_by_run ON late_changes (until_us, table_name);";

/// How long history records are kept beyond the oldest restorable time, in microseconds. Covers
/// clock skew and the few seconds over which one transaction's records are written.
pub const RETENTION_MARGIN_US: u64 = 30_000_000;

/// The recovery window of one table in one backup run.
#[derive(Clone, Debug)]
pub struct RecoveryWindow {
    pub run_number: i64,
    /// The earliest restorable time. The window is empty if this is after `until_us`.
    pub since_us: u64,
    pub until_us: u64,
    /// Identifies the history. Changes when the table is recreated or its history is re-enabled.
    pub key_prefix: KeyPrefix,
    /// The position up to which the run fetched the history of each Raft group.
    pub cursors: Vec<Version>,
    /// The table's `history` setting during the run, or 0 if only the run held a history.
    pub retention_us: u64,
    /// `None` if the history was held, or the command or the node was of release 0.3.
    pub settings_log: Option<SettingsLog>,
    /// Whether release 0.3 wrote the window.
    pub is_legacy: bool,
}

impl RecoveryWindow {
    /// Returns whether the table had no history of its own, so that the window has only the run's cut.
    pub fn is_held(&self) -> bool {
        self.retention_us == 0
    }

    /// Returns whether the run recorded its cut, as releases before 0.9 did not.
    pub fn has_cut(&self, file: &BackupFile<'_>, table: &str) -> Result<bool, BackupError> {
        let query = || -> rusqlite::Result<bool> {
            let sql = "SELECT 1 FROM late_changes WHERE until_us = ?1 AND table_name = ?2";
            Ok(file.connection.table_exists(None, "late_changes")?
                && file.connection.prepare(sql)?.exists((self.until_us as i64, table))?)
        };
        file.with_path_context(query())
    }

    /// Returns whether the table can be restored to `at_us` from this window's run.
    pub fn contains(&self, at_us: u64) -> bool {
        (self.since_us..=self.until_us).contains(&at_us)
    }

    /// Returns whether the history record at `position` had been fetched by the end of the run.
    /// Later records may follow a gap, or belong to a recreated table.
    pub fn has_record(&self, table: &str, key: &ItemKey, position: i64) -> bool {
        was_fetched(&self.cursors, table, key, position)
    }

    /// Writes the window to the file.
    pub fn save(&self, file: &BackupFile<'_>, table: &str) -> Result<(), BackupError> {
        let (since_us, until_us) = (self.since_us as i64, self.until_us as i64);
        let cursors = json!(self.cursors).to_string();
        file.with_path_context(file.connection.execute(
            "INSERT OR REPLACE INTO histories VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
            params![table, self.run_number, since_us, until_us, self.key_prefix.0, cursors],
        ))?;
        let result = file.connection.execute(
            "INSERT OR REPLACE INTO history_settings VALUES (?1, ?2, ?3)",
            params![table, until_us, json!(self.settings_log).to_string()],
        );
        file.with_path_context(result).map(drop)
    }

    /// Parses a row of the query in [`load`]. Returns `None` if its cursors are corrupt.
    fn from_row(row: &Row<'_>) -> rusqlite::Result<Option<Self>> {
        let settings = serde_json::from_str(&row.get::<_, String>(5)?).unwrap_or_default();
        let retention_ms = parse_definition(&settings).ok().and_then(|table| table.history);
        let log: Option<String> = row.get(6)?;
        let window = RecoveryWindow {
            run_number: row.get(0)?,
            since_us: row.get::<_, i64>(1)?.cast_unsigned(),
            until_us: row.get::<_, i64>(2)?.cast_unsigned(),
            key_prefix: KeyPrefix(row.get(3)?),
            cursors: serde_json::from_str(&row.get::<_, String>(4)?).unwrap_or_default(),
            retention_us: retention_ms.unwrap_or_default() * 1_000,
            is_legacy: log.is_none(),
            settings_log: log.and_then(|log| serde_json::from_str(&log).ok()),
        };
        Ok(Some(window).filter(|window| !window.cursors.is_empty()))
    }
}

fn was_fetched(cursors: &[Version], table: &str, key: &ItemKey, position: i64) -> bool {
    let group = RingPosition::from_key(table, &key.partition_key()).partition(cursors.len() as u32);
    position.cast_unsigned() <= cursors[group.0 as usize].0
}

/// Returns a table's windows in the completed runs, oldest first.
pub fn load(file: &BackupFile<'_>, table: &str) -> Result<Vec<RecoveryWindow>, BackupError> {
    let query = || -> rusqlite::Result<Vec<RecoveryWindow>> {
        if !file.connection.table_exists(None, "histories")? {
            return Ok(Vec::new());
        }
        let log = if file.connection.table_exists(None, "history_settings")? {
            "(SELECT log FROM history_settings WHERE table_name = ?1 AND until_us = histories.until_us)"
        } else {
            "NULL"
        };
        let mut statement = file.connection.prepare(&format!(
            "SELECT backup, since_us, until_us, shelf, places, definition, {log}
             FROM histories JOIN tables USING (table_name, backup) JOIN backups USING (backup)
             WHERE table_name = ?1 ORDER BY backup"
        ))?;
        let rows = statement.query_map([table], RecoveryWindow::from_row)?;
        rows.filter_map(Result::transpose).collect()
    };
    let mut windows = file.with_path_context(query())?;
    narrow_legacy_windows(&mut windows);
    Ok(windows)
}

/// Removes the times that release 0.3 wrongly left in the windows.
fn narrow_legacy_windows(windows: &mut [RecoveryWindow]) {
    // Release 0.3 deletes old records without updating the windows of earlier runs.
    let mut trimmed_until_us = 0;
    for window in windows.iter_mut().rev() {
        if window.is_legacy {
            trimmed_until_us = trimmed_until_us.max(window.since_us);
        }
        window.since_us = window.since_us.max(trimmed_until_us);
    }
    // It also overlooks a gap if the retention was raised after the previous run.
    let mut previous: Option<&RecoveryWindow> = None;
    for window in windows {
        if let Some(previous) = previous.filter(|_| window.is_legacy) {
            let retained_since_us = window.until_us.saturating_sub(previous.retention_us);
            let has_gap = retained_since_us > previous.until_us;
            let since_us = if has_gap { retained_since_us } else { previous.since_us };
            window.since_us = window.since_us.max(since_us);
        }
        previous = Some(window);
    }
}

/// Deletes the windows that an interrupted attempt of this run has left.
pub fn discard_uncommitted(file: &BackupFile<'_>, run_number: i64) -> Result<(), BackupError> {
    if file.with_path_context(file.connection.table_exists(None, "histories"))? {
        file.execute(&format!("DELETE FROM histories WHERE backup >= {run_number}"))?;
    }
    Ok(())
}

/// Copies a dropped table's latest window to run `run_number`, which has the same items. The window
/// then stays in the file for as long as those items do.
pub fn carry_forward(
    connection: &Connection,
    schema: &str,
    table: &str,
    run_number: i64,
) -> rusqlite::Result<()> {
    if !connection.table_exists(Some(schema), "histories")? {
        return Ok(());
    }
    let sql = format!(
        "INSERT OR REPLACE INTO {schema}.histories
         SELECT table_name, ?2, since_us, until_us, shelf, places FROM {schema}.histories
         WHERE table_name = ?1 AND backup >= (SELECT ifnull(max(backup), 0) FROM {schema}.tables
             WHERE table_name = ?1 AND owners_read > 0)
         ORDER BY backup DESC LIMIT 1"
    );
    connection.execute(&sql, (table, run_number)).map(drop)
}

/// Deletes the records of the histories that only pruned runs had, and returns their number. They
/// may be more recent than the margin of a later history, which does not need them.
fn delete_ended_histories(connection: &Connection, schema: &str) -> rusqlite::Result<u64> {
    let mut ended = connection.prepare(&format!(
        "SELECT table_name, places FROM {schema}.histories AS ended WHERE NOT EXISTS (
             SELECT 1 FROM {schema}.histories JOIN {schema}.tables USING (table_name, backup)
             WHERE table_name = ended.table_name AND (shelf = ended.shelf OR backup <= ended.backup))"
    ))?;
    let mut records = connection.prepare(&format!(
        "SELECT id, item_key, place FROM {schema}.history WHERE table_name = ?1"
    ))?;
    let mut ids: Vec<i64> = Vec::new();
    for window in ended.query_map([], |row| <(String, String)>::try_from(row))? {
        let (table, cursors) = window?;
        let cursors: Vec<Version> = serde_json::from_str(&cursors).unwrap_or_default();
        for record in records.query_map([&table], |row| <(i64, Vec<u8>, i64)>::try_from(row))? {
            let (id, key, position) = record?;
            let key = ItemKey::decode(&key).filter(|_| !cursors.is_empty());
            ids.extend(key.filter(|key| was_fetched(&cursors, &table, key, position)).map(|_| id));
        }
    }
    let mut delete = connection.prepare(&format!("DELETE FROM {schema}.history WHERE id = ?1"))?;
    ids.iter().map(|id| Ok(delete.execute([id])? as u64)).sum()
}

/// Removes the restore points that are older than both `keep_since_us` and the table's history
/// retention. Then deletes the windows of pruned runs, and the records that no window needs. Returns
/// the number of deleted records.
pub fn prune(
    connection: &Connection,
    schema: &str,
    tables: &[TableInfo],
    keep_since_us: u64,
) -> rusqlite::Result<u64> {
    if !connection.table_exists(Some(schema), "histories")? {
        return Ok(0);
    }
    let mut narrow = connection.prepare(&format!(
        "UPDATE {schema}.histories SET since_us = max(since_us, min(?2, until_us - ?3))
         WHERE table_name = ?1"
    ))?;
    for table in tables {
        if let Some(retention_ms) = table.definition.history {
            narrow.execute((&table.name, keep_since_us as i64, retention_ms as i64 * 1_000))?;
        }
    }
    let ended_count = delete_ended_histories(connection, schema)?;
    connection.execute_batch(&format!(
        "DELETE FROM {schema}.histories WHERE (table_name, backup) NOT IN
             (SELECT table_name, backup FROM {schema}.tables);
         WITH needed AS MATERIALIZED (
             SELECT table_name, min(min(since_us, until_us)) - {RETENTION_MARGIN_US} AS since_us
             FROM {schema}.histories GROUP BY table_name)
         DELETE FROM {schema}.history WHERE id IN (
             SELECT id FROM {schema}.history LEFT JOIN needed USING (table_name)
             WHERE since_us IS NULL OR at_us < since_us);"
    ))?;
    let deleted_count = ended_count + connection.changes();
    for table in ["history_settings", "late_changes"] {
        if connection.table_exists(Some(schema), table)? {
            connection.execute_batch(&format!(
                "DELETE FROM {schema}.{table} WHERE (table_name, until_us) NOT IN
                     (SELECT table_name, until_us FROM {schema}.histories)"
            ))?;
        }
    }
    Ok(deleted_count)
}

/// Returns the start of a new window, given the previous window of the same history.
///
/// The cluster still had every record after `complete_since_us`. `trimmed_until_us` is the time up
/// to which the current retention lets the cluster trim records.
pub fn window_start_us(
    previous: Option<&RecoveryWindow>,
    complete_since_us: u64,
    trimmed_until_us: u64,
) -> u64 {
    let since_us = complete_since_us.max(trimmed_until_us + RETENTION_MARGIN_US);
    let contiguous =
        previous.filter(|previous| complete_since_us + RETENTION_MARGIN_US <= previous.until_us);
    contiguous.map_or(since_us, |previous| previous.since_us.min(since_us))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_US: u64 = 60_000_000;

    /// Builds a window of release 0.3 from its start, end and retention in minutes.
    fn window((since, until, retention): (u64, u64, u64)) -> RecoveryWindow {
        RecoveryWindow {
            run_number: 1,
            since_us: since * MINUTE_US,
            until_us: until * MINUTE_US,
            key_prefix: KeyPrefix([0; 8]),
            cursors: vec![Version(0)],
            retention_us: retention * MINUTE_US,
            settings_log: None,
            is_legacy: true,
        }
    }

    #[test]
    fn raised_retention_does_not_bridge_a_gap() {
        let previous = window((5, 10, 1));
        assert_eq!(window_start_us(Some(&previous), 9 * MINUTE_US, 0), 5 * MINUTE_US);
        assert_eq!(window_start_us(Some(&previous), 12 * MINUTE_US, 0), 12 * MINUTE_US);
    }

    #[test]
    fn legacy_windows_exclude_gaps_and_deleted_records() {
        for (stored, expected_starts) in [
            ([(9, 10, 1), (9, 20, 100), (9, 30, 100)], [9, 19, 19]),
            ([(1, 10, 15), (5, 20, 15), (15, 30, 15)], [15, 15, 15]),
        ] {
            let mut windows = stored.map(window);
            narrow_legacy_windows(&mut windows);
            assert_eq!(windows.map(|window| window.since_us / MINUTE_US), expected_starts);
        }
    }
}
