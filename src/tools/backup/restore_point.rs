//! Selects the backup run, the history and the settings that restore a table to a given time.
//!
//! Guarantees: a table with history is restored to the requested time, or the restore fails. If the
//! settings of that time are uncertain, the restore warns and never applies a later TTL setting.

use std::sync::Arc;

use kinfold_api::siblings::rfc3339;
use kinfold_cluster::catalog::{Digest, TableDefinition, table_changes};
use rusqlite::OptionalExtension;
use serde_json::Value;

use crate::cluster_client::parse_definition;
use crate::commit::{TableBackup, table_backup_as_of};
use crate::file::BackupFile;
use crate::item::parse_time_us;
use crate::windows::{self, RecoveryWindow};
use crate::{BackupError, standby};

/// The state to which a strict table's items are rewound.
pub struct RestorePoint {
    pub at_us: u64,
    /// Whether the target is the cut that the window's run took at about that time.
    pub is_cut: bool,
    /// The window of the run whose items are rewound.
    pub window: RecoveryWindow,
}

/// Returns the table as of `at_us`, or as of its latest backup. `finished_run` is the number and
/// finish time of the latest run that had finished by then. Returns `None` if the file does not
/// show that the table existed.
pub fn select(
    file: &BackupFile<'_>,
    table: &str,
    at_us: Option<u64>,
    finished_run: Option<&(i64, String)>,
) -> Result<Option<TableBackup>, BackupError> {
    let (held_windows, windows): (Vec<_>, Vec<_>) =
        windows::load(file, table)?.into_iter().partition(RecoveryWindow::is_held);
    let previous = table_backup_as_of(file, table, finished_run.map_or(0, |run| run.0))?;
    // The exact finish time of a run selects that run, if the run included the table.
    let finished_us = finished_run
        .filter(|run| previous.as_ref().is_some_and(|backup| run.0 == backup.recorded_in_run))
        .and_then(|run| parse_time_us(&run.1));
    let run_window = previous.as_ref().and_then(|backup| {
        windows
            .iter()
            .chain(&held_windows)
            .find(|window| window.run_number == backup.recorded_in_run)
    });
    let has_cut = run_window.map(|window| window.has_cut(file, table)).transpose()? == Some(true);
    // All tables of a selected run are restored to its cut, whether they have a history or not.
    let selects_cut = has_cut && at_us == finished_us;
    if let Some(at_us) = at_us.filter(|_| !selects_cut)
        && let Some(mut backup) = rewind(file, table, &windows, at_us, previous.as_ref())?
    {
        match standby::inconsistency(file, table, &backup)? {
            Some(reason) if Some(at_us) != finished_us => {
                return Err(BackupError::NoRestorePoint {
                    table: table.to_owned(),
                    at: rfc3339(at_us),
                    reason: format!("{reason}; without --at, the latest backup is restored"),
                    is_dropped: false,
                });
            }
            warning => backup.warnings.extend(warning),
        }
        return Ok(Some(backup));
    }
    let Some(mut backup) = previous else { return Ok(None) };
    if let Some(at_us) = at_us.filter(|at_us| Some(*at_us) != finished_us) {
        let next_window = windows.iter().find(|window| window.until_us >= at_us);
        let had_history = backup.settings().contains_key("history")
            || next_window.is_some_and(|window| {
                let log = window.settings_log.as_ref();
                log.is_none_or(|log| log.settings_at(at_us).contains_key("history"))
            });
        if had_history {
            return Err(BackupError::NoRestorePoint {
                table: table.to_owned(),
                at: rfc3339(at_us),
                reason: describe_gap(&backup, &windows, at_us),
                is_dropped: backup.is_dropped,
            });
        }
        backup.warnings.push(format!(
            "the file has no history of {table} at {}; using the backup of {}, without the \
             changes after it",
            rfc3339(at_us),
            backup.finished_at
        ));
    }
    if let Some(window) = run_window.cloned() {
        let (at_us, is_cut) = (window.until_us, has_cut);
        if !is_cut && window.contains(at_us) {
            backup.finished_at = rfc3339(at_us);
        }
        if is_cut || window.contains(at_us) {
            backup.restore_point = Some(RestorePoint { at_us, is_cut, window });
        }
    }
    backup.warnings.extend(standby::inconsistency(file, table, &backup)?);
    Ok(Some(backup))
}

/// Explains that a time is outside all windows, and names the nearest restore points.
fn describe_gap(previous: &TableBackup, windows: &[RecoveryWindow], at_us: u64) -> String {
    let is_later =
        |window: &&RecoveryWindow| window.since_us > at_us && window.contains(window.until_us);
    let later = match windows.iter().find(is_later) {
        Some(window) => format!("--at {} is the next restore point", rfc3339(window.since_us)),
        None => "if the cluster still has the history, `kinfold backup` adds it".to_owned(),
    };
    format!(
        "the history in the file does not cover that time; --at {} selects the previous backup; \
         {later}",
        previous.finished_at
    )
}

/// Plans a point-in-time restore. Returns `None` if no window contains `at_us`.
fn rewind(
    file: &BackupFile<'_>,
    table: &str,
    windows: &[RecoveryWindow],
    at_us: u64,
    previous: Option<&TableBackup>,
) -> Result<Option<TableBackup>, BackupError> {
    // Take the settings from the nearest run, because the settings log is bounded. Take the items
    // from the latest run, because earlier item versions are retained only with `--keep`.
    let mut matching = windows.iter().filter(|window| window.contains(at_us));
    let Some(nearest) = matching.next() else { return Ok(None) };
    let latest = matching.next_back().unwrap_or(nearest);
    let next = table_backup_as_of(file, table, nearest.run_number)?;
    let Some((next, mut backup)) = next.zip(table_backup_as_of(file, table, latest.run_number)?)
    else {
        return Ok(None);
    };
    let (log, next_definition) =
        (nearest.settings_log.as_ref(), parse_definition(&next.settings())?);
    let mut definition = match log {
        Some(log) => parse_definition(&log.settings_at(at_us))?,
        None => next_definition.clone(),
    };
    if at_us < nearest.until_us && !log.is_some_and(|log| log.covers(at_us)) {
        let is_same_table = |previous: &&TableBackup| {
            windows.iter().any(|window| {
                (window.run_number, window.key_prefix)
                    == (previous.recorded_in_run, nearest.key_prefix)
            })
        };
        let earlier = previous.filter(is_same_table).map(TableBackup::settings);
        let earlier = earlier.as_ref().map(parse_definition).transpose()?;
        backup.warnings = estimate_settings(&mut definition, earlier, at_us);
    }
    if definition.restoring.is_some() {
        return Err(BackupError::NoRestorePoint {
            table: table.to_owned(),
            at: rfc3339(at_us),
            reason: "a restore or copy was still loading the table; choose a later time".to_owned(),
            is_dropped: false,
        });
    }
    let has_same_module = definition.reconciler == next_definition.reconciler
        && definition.reconciler_digest == next_definition.reconciler_digest;
    let module = if has_same_module {
        next.module
    } else {
        find_module(file, definition.reconciler.as_deref(), definition.reconciler_digest)?
    };
    let validator_module = if definition.validator == next_definition.validator {
        next.validator_module
    } else {
        find_module(file, definition.validator.as_deref(), None)?
    };
    Ok(Some(TableBackup {
        module,
        validator_module,
        definition: Value::Object(definition.to_json()).to_string(),
        is_dropped: false,
        finished_at: rfc3339(at_us),
        restore_point: Some(RestorePoint { at_us, is_cut: false, window: latest.clone() }),
        ..backup
    }))
}

/// Estimates the settings at a time that no settings log covers, and returns warnings. On entry,
/// `definition` holds the first known settings after that time. `earlier` holds the last ones
/// before it.
fn estimate_settings(
    definition: &mut TableDefinition,
    earlier: Option<TableDefinition>,
    at_us: u64,
) -> Vec<String> {
    let later_schema = definition.schema.clone();
    let source = match earlier {
        Some(earlier) if earlier == *definition => return Vec::new(),
        Some(earlier) => {
            let changes = table_changes::diff(&earlier, definition);
            let names: Vec<&str> = changes.keys().map(String::as_str).collect();
            *definition = earlier;
            format!("those of the previous backup; check {}", names.join(", "))
        }
        None => "the oldest known settings; check them".to_owned(),
    };
    let mut warnings =
        vec![format!("the file does not record the settings at that time; using {source}")];
    // A DynamoDB schema records the time of the last TTL change.
    if let Some((schema, later)) = definition.schema.as_mut().zip(later_schema) {
        let (schema, is_known) = (Arc::make_mut(schema), later.expiry_changed_us <= at_us);
        schema.shape.expires_by = later.shape.expires_by.clone().filter(|_| is_known);
        schema.expiry_changed_us = later.expiry_changed_us;
        if !is_known {
            warnings.push("TTL is disabled, because its setting changed after that time".into());
        }
    }
    warnings
}

/// Returns the digest of the pinned or else the latest version of a module, if the file has one.
fn find_module(
    file: &BackupFile<'_>,
    name: Option<&str>,
    pinned_digest: Option<Digest>,
) -> Result<Option<String>, BackupError> {
    let pinned_digest = pinned_digest.map(|digest| digest.to_string());
    let digest = file.connection.query_row(
        "SELECT digest FROM modules WHERE digest = ?1 OR (?1 IS NULL AND name = ?2)
         ORDER BY rowid DESC",
        (pinned_digest, name),
        |row| row.get(0),
    );
    file.with_path_context(digest.optional())
}
