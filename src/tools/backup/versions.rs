//! Keeps the versions of strict tables increasing across a restore.
//!
//! The restored items are not enough for that. A released lock has no item, and a point-in-time
//! restore omits later versions. A backup therefore records the cluster's highest version.

use crate::BackupError;
use crate::clocks::ClusterClock;
use crate::cluster_client::{ClusterClient, ClusterInfo};
use crate::file::BackupFile;

/// Metadata key of the highest version that the cluster had issued at any backup run.
const HIGHEST_VERSION_KEY: &str = "highest version";
/// How many versions another cluster skips for the writes after the backup: more than a Raft group
/// writes in days. Needed only if versions are ahead of the clock, as after a promotion.
const LOST_VERSION_GAP: u64 = 1 << 36;

/// Records the cluster's highest version. `table` is any strict table of the run.
pub fn save_highest(
    file: &BackupFile<'_>,
    cluster_client: &ClusterClient,
    table: &str,
) -> Result<(), BackupError> {
    let version = cluster_client.highest_version(table)?.max(load_highest(file)?.unwrap_or(0));
    file.set_metadata(HIGHEST_VERSION_KEY, &version.to_string())
}

/// Returns the highest recorded version, if any. Releases before 0.5 record only history cursors.
fn load_highest(file: &BackupFile<'_>) -> Result<Option<u64>, BackupError> {
    let recorded = file.metadata(HIGHEST_VERSION_KEY)?.and_then(|text| text.parse().ok());
    if !file.with_path_context(file.connection.table_exists(None, "histories"))? {
        return Ok(recorded);
    }
    let sql = "SELECT max(value) FROM histories, json_each(places) WHERE json_valid(places)";
    let cursor: Option<i64> =
        file.with_path_context(file.connection.query_row(sql, [], |row| row.get(0)))?;
    Ok(recorded.max(cursor.map(i64::cast_unsigned)))
}

/// Returns whether the file holds backups of `cluster`.
pub fn is_backup_of(file: &BackupFile<'_>, cluster: &ClusterInfo) -> Result<bool, BackupError> {
    Ok(file.metadata("cluster")?.as_ref() == Some(&cluster.id))
}

/// Makes later writes to the strict table `table` get higher versions than the backup's cluster had
/// issued.
pub fn raise_above_backup(
    file: &BackupFile<'_>,
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    clock: ClusterClock,
    table: &str,
) -> Result<(), BackupError> {
    let Some(mut version) = load_highest(file)? else { return Ok(()) };
    if !is_backup_of(file, cluster)? {
        let now_us = clock.now_us();
        version = if version > now_us { version.saturating_add(LOST_VERSION_GAP) } else { now_us };
    }
    cluster_client.raise_versions(table, version)
}
