//! Backs up and restores a cluster's access keys.
//!
//! Guarantees: the file contains only the hashes of secrets. A restore does not change keys that
//! the cluster already has.

use serde_json::Value;

use crate::BackupError;
use crate::clocks::ClusterClock;
use crate::file::File;
use crate::item::time_us;
use crate::restore::Report;
use crate::source::Source;

/// Writes the access keys to the staging file.
pub fn note(new: &File<'_>, keys: &[Value]) -> Result<(), BackupError> {
    for key in keys {
        let id = key["id"].as_str().unwrap_or_default();
        let noted = new.connection.execute(
            "INSERT OR REPLACE INTO access_keys (id, key) VALUES (?1, ?2)",
            (id, key.to_string()),
        );
        new.read(noted)?;
    }
    Ok(())
}

/// Restores the access keys. A rejection, such as a missing permission, is recorded in the report
/// and does not fail the restore.
pub fn bring(
    file: &File<'_>,
    source: &Source,
    clock: ClusterClock,
    report: &mut Report,
) -> Result<(), BackupError> {
    let keys = || -> rusqlite::Result<Vec<String>> {
        let mut keys = file.connection.prepare("SELECT key FROM access_keys ORDER BY id")?;
        keys.query_map([], |row| row.get(0))?.collect()
    };
    for key in file.read(keys())? {
        let key: Value = serde_json::from_str(&key).unwrap_or_default();
        // Skip expired keys.
        let ends_us = key["expires"].as_str().and_then(time_us);
        if ends_us.is_some_and(|ends_us| ends_us <= clock.now_us()) {
            continue;
        }
        match source.bring_key(&key) {
            Ok(()) => report.keys += 1,
            Err(BackupError::Refused { problem, .. }) => {
                report.keys_refused = Some(problem.to_string());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
