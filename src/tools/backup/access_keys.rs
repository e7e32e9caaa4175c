//! Backs up and restores a cluster's access keys.
//!
//! Guarantees: the file contains only the hashes of secrets. A restore does not change keys that
//! the cluster already has.

use std::collections::BTreeMap;
use std::iter;

use serde_json::Value;

use crate::BackupError;
use crate::clocks::ClusterClock;
use crate::cluster_client::ClusterClient;
use crate::file::BackupFile;
use crate::item::parse_time_us;
use crate::restore::RestoreReport;

/// Writes the access keys to the staging file, which holds a backup run's uncommitted data.
pub fn save_access_keys(
    staging_file: &BackupFile<'_>,
    access_keys: &[Value],
) -> Result<(), BackupError> {
    for access_key in access_keys {
        let id = access_key["id"].as_str().unwrap_or_default();
        let result = staging_file.connection.execute(
            "INSERT OR REPLACE INTO access_keys (id, key) VALUES (?1, ?2)",
            (id, access_key.to_string()),
        );
        staging_file.with_path_context(result)?;
    }
    Ok(())
}

/// Restores the access keys. A rejection, such as a missing permission, is recorded in the report
/// and does not fail the restore.
pub fn restore_access_keys(
    file: &BackupFile<'_>,
    cluster_client: &ClusterClient,
    clock: ClusterClock,
    report: &mut RestoreReport,
) -> Result<(), BackupError> {
    let keys = || -> rusqlite::Result<Vec<String>> {
        let mut keys = file.connection.prepare("SELECT key FROM access_keys ORDER BY id")?;
        keys.query_map([], |row| row.get(0))?.collect()
    };
    let keys = file.with_path_context(keys())?;
    let keys = Vec::from_iter(keys.iter().map(|key| serde_json::from_str(key).unwrap_or_default()));
    for access_key in creators_first(&keys) {
        // Skip expired access keys.
        let expires_at_us = access_key["expires"].as_str().and_then(parse_time_us);
        if expires_at_us.is_some_and(|expires_at_us| expires_at_us <= clock.now_us()) {
            continue;
        }
        match cluster_client.restore_access_key(access_key) {
            Ok(true) => report.restored_access_keys += 1,
            Ok(false) => report.skipped_access_keys += 1,
            Err(BackupError::Rejected { problem, .. }) => {
                report.access_key_error = Some(problem.to_string());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Orders access keys so that each follows the key that has created it.
fn creators_first(keys: &[Value]) -> Vec<&Value> {
    let by_id = BTreeMap::from_iter(keys.iter().map(|key| (key["id"].as_str(), key)));
    let mut ordered = Vec::from_iter(keys);
    ordered.sort_by_cached_key(|key| {
        let chain =
            iter::successors(Some(*key), |key| by_id.get(&key["made_by"].as_str()).copied());
        // A damaged file could have a cycle.
        chain.take(keys.len()).count()
    });
    ordered
}
