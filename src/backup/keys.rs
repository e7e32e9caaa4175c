//! Writes a cluster's access keys to a backup, and restores them from there.
//!
//! Promises: the file has the hashes of their secrets and no secret; a key that the cluster already
//! has stays as it is.

use serde_json::Value;

use crate::BackupError;
use crate::clocks::ClusterClock;
use crate::file::File;
use crate::item::time_us;
use crate::restore::Report;
use crate::source::Source;

/// Writes these access keys to the collecting file.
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

/// Restores the access keys. If the client may not do that, the tables are restored all the same.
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
        // An expired key is of no use.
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
