//! Keeps transactions whole in the backups of standby tables.
//!
//! A standby applies a transaction group by group, and records the source's transaction id in its
//! history. A restore includes each transaction that had begun to apply by the restore time. A run
//! therefore makes the standby finish those transactions before the scan.
//!
//! The initial copy and nodes of release 0.4 record no ids. For each history, the file stores the
//! time of the last such change.
//!
//! Guarantees: a restore to an earlier time fails. The restore of a whole run warns instead,
//! because the run may have the only copy of some writes.

use kinfold_api::siblings::rfc3339;
use kinfold_base::logging;
use kinfold_cluster::catalog::SettingsLog;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::request::{ChangedItem, ItemAfterChange};
use serde_json::{Map, Value};

use crate::BackupError;
use crate::cluster_client::{ClusterClient, TableInfo};
use crate::commit::TableBackup;
use crate::file::BackupFile;

/// Makes each standby among `tables` apply the rest of its last cut. Returns those that did, and
/// warns about the other standbys.
pub fn apply_last_cuts<'t>(
    cluster_client: &ClusterClient,
    tables: impl IntoIterator<Item = &'t TableInfo>,
) -> Vec<&'t TableInfo> {
    let mut complete = Vec::new();
    for table in tables.into_iter().filter(|table| table.definition.standby.is_some()) {
        let reason = match cluster_client.apply_last_cut(&table.name) {
            Ok(true) => {
                complete.push(table);
                continue;
            }
            Ok(false) => "it is still copying or has lost changes".to_owned(),
            Err(error) => error.to_string(),
        };
        logging::print_to_stderr(&format!(
            "kinfold: warning: the backup of the standby {} may have partial transactions: {reason}",
            table.name
        ));
    }
    complete
}

fn is_standby(settings: &Map<String, Value>) -> bool {
    settings.get("standby").is_some_and(Value::is_string)
}

/// Returns true if a standby wrote this history row without knowing its transaction.
pub fn lacks_origin(row: &ChangedItem, settings: &SettingsLog) -> bool {
    matches!(&row.new_state, ItemAfterChange::Item(item) if !HistoryRecord::has_known_origin(&item.value))
        && is_standby(&settings.settings_at(row.changed_at_us))
}

fn metadata_key(table: &str, history: KeyPrefix) -> String {
    format!("consistent since: {table} {:016x}", u64::from_be_bytes(history.0))
}

/// Returns the time from which a standby's history has whole transactions, or `None` if only
/// releases before 0.5 have backed it up.
pub fn consistent_since_us(
    file: &BackupFile<'_>,
    table: &str,
    history: KeyPrefix,
) -> Result<Option<u64>, BackupError> {
    Ok(file.metadata(&metadata_key(table, history))?.and_then(|text| text.parse().ok()))
}

/// Raises [`consistent_since_us`] to at least `since_us`.
pub fn raise_consistent_since(
    file: &BackupFile<'_>,
    table: &str,
    history: KeyPrefix,
    since_us: u64,
) -> Result<(), BackupError> {
    let since_us = since_us.max(consistent_since_us(file, table, history)?.unwrap_or(0));
    file.set_metadata(&metadata_key(table, history), &since_us.to_string())
}

/// Returns why restoring `backup` could split a transaction, or `None` if it cannot.
pub fn inconsistency(
    file: &BackupFile<'_>,
    table: &str,
    backup: &TableBackup,
) -> Result<Option<String>, BackupError> {
    let Some(point) = backup.restore_point.as_ref().filter(|_| is_standby(&backup.settings()))
    else {
        return Ok(None);
    };
    let since_us = consistent_since_us(file, table, point.window.key_prefix)?.unwrap_or(u64::MAX);
    if since_us <= point.at_us {
        return Ok(None);
    }
    let alternative = if point.window.contains(since_us) {
        format!("--at {} or later", rfc3339(since_us))
    } else {
        "a new backup".to_owned()
    };
    Ok(Some(format!(
        "the table was a standby that may have had partial transactions, as during its initial \
         copy or with release 0.4; for whole transactions, use {alternative}, or a backup of the \
         source"
    )))
}

/// Fails if the table that a restore would write to or replace is a standby.
pub fn reject_as_target(table: &TableInfo) -> Result<(), BackupError> {
    let Some(replication) = &table.definition.standby else { return Ok(()) };
    Err(BackupError::Unsupported(format!(
        "nothing was restored, because {} is a standby of the replication {replication}; restore \
         at the source, or use --table and --as to restore under another name",
        table.name
    )))
}
