//! Recreates a backed-up table in a cluster. The table stays closed to clients until its items are
//! loaded.

use serde_json::{Map, Value, json};

use crate::cluster_client::{
    ClusterClient, ClusterInfo, SegmentRequest, TableInfo as ExistingTable, parse_definition,
};
use crate::commit::TableBackup;
use crate::file::BackupFile;
use crate::resolver::ReconcilerModule;
use crate::{BackupError, modules, verify};

/// Value of the `restoring` setting while an empty table is about to be dropped and recreated. It
/// matches no run id, so no restore writes to the table.
pub const PENDING_RECREATION: &str = "closed, to be made anew";

/// Returns the majority quorum for replication factor `n`, capped by the cluster size.
pub fn majority_quorum(n: u32, cluster: &ClusterInfo) -> u32 {
    n.min(cluster.node_count) / 2 + 1
}

/// Builds a majority-quorum scan of a segment that returns keys and state hashes only.
pub fn key_scan_request<'a>(
    cluster: &ClusterInfo,
    table: &'a str,
    n: u32,
    segment: (u32, u32),
) -> SegmentRequest<'a> {
    SegmentRequest {
        table,
        segment,
        read_quorum: majority_quorum(n, cluster),
        hashes_only: true,
        skips_unreadable: false,
        buckets: None,
    }
}

/// Returns true if the table has no items.
pub fn is_table_empty(
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    existing_table: &ExistingTable,
) -> Result<bool, BackupError> {
    let request =
        key_scan_request(cluster, &existing_table.name, existing_table.definition.n, (1, 1));
    let mut cursor = None;
    loop {
        let (records, next_cursor, _) = cluster_client.scan_page(&request, cursor.as_deref())?;
        if !records.is_empty() || next_cursor.is_none() {
            return Ok(records.is_empty());
        }
        cursor = next_cursor;
    }
}

/// Drops an empty table, whose tombstones would otherwise conflict with the restored items. Client
/// access is blocked before the final emptiness check, so that no client write is lost.
pub fn drop_empty_table(
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    existing_table: &ExistingTable,
) -> Result<(), BackupError> {
    cluster_client.patch_table(&existing_table.name, &json!({"restoring": PENDING_RECREATION}))?;
    if !is_table_empty(cluster_client, cluster, existing_table)? {
        cluster_client.patch_table(&existing_table.name, &json!({"restoring": null}))?;
        return Err(BackupError::Unsupported(format!(
            "the table {} was not restored, because a client is writing to it",
            existing_table.name
        )));
    }
    cluster_client.delete_table(&existing_table.name)
}

/// Describes a table to create for a restore.
pub struct TableSpec<'a> {
    pub name: &'a str,
    /// The table's metadata from the backup.
    pub backup: &'a TableBackup,
    /// Id of the restore run that will load the table.
    pub run_id: &'a str,
    /// Whether this is the only table being restored.
    pub is_single_table_restore: bool,
    /// Whether to disable DynamoDB TTL, which would set the expiry times of the items again.
    pub never_expires: bool,
}

/// Creates a table for a restore with client access blocked, and uploads the table's modules if
/// the cluster lacks them.
pub fn create_table(
    file: &BackupFile<'_>,
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    spec: &TableSpec<'_>,
) -> Result<(), BackupError> {
    let mut table_settings = spec.backup.settings();
    if let Some((_, n)) = reduced_replication(&table_settings, cluster)? {
        table_settings.insert("n".to_owned(), json!(n));
        for quorum in ["r", "w"] {
            // Remove a numeric quorum, which may exceed the cluster size. A symbolic quorum such as
            // "quorum" or "all" always fits.
            if table_settings.get(quorum).is_some_and(Value::is_number) {
                table_settings.remove(quorum);
            }
        }
    }
    if let Some(name) = table_settings.get("validator").and_then(Value::as_str)
        && let Some(digest) = &spec.backup.validator_module
        && let Some(module) = verify::load_module(file, digest)?
    {
        upload_if_missing(cluster_client, &ReconcilerModule { name: name.to_owned(), ..module })?;
    }
    let module = spec.backup.module.as_ref();
    let module = module.map(|digest| verify::load_module(file, digest)).transpose()?;
    let reconciler = table_settings.get("reconciler").and_then(Value::as_str);
    match module.flatten().zip(reconciler.map(str::to_owned)) {
        // The table used this reconciler only between two backups, so rely on the cluster's module.
        None if spec.backup.has_past_settings() => {}
        // Create the table without a reconciler: the table had none, or its reconciler was deleted
        // before the backup.
        None => {
            table_settings.remove("reconciler");
            table_settings.remove("reconciler_digest");
            table_settings.remove("reconciler_options");
        }
        // Do not pin a built-in reconciler's digest: every node has that reconciler, with the same
        // merge behaviour.
        Some((module, name)) if modules::is_built_in_as(&module, &name) => {
            table_settings.remove("reconciler_digest");
        }
        Some((module, name)) => {
            // Use the reconciler name from the table definition, because the backup may store the
            // same module under another name.
            let module = ReconcilerModule { name, ..module };
            let is_current_module = upload_if_missing(cluster_client, &module)?;
            if !is_current_module {
                table_settings.insert("reconciler_digest".to_owned(), json!(module.digest));
            }
        }
    }
    if spec.never_expires
        && let Some(schema) = table_settings.get_mut("schema")
    {
        schema["shape"]["expires_by"] = Value::Null;
        schema["expiry_changed_us"] = json!(0);
    }
    if spec.is_single_table_restore {
        // Clear the `moved_to` redirect in a single-table restore, so that the restored table is
        // writable even if another table had replaced the original.
        table_settings.remove("moved_to");
    }
    table_settings.insert("restoring".to_owned(), json!(spec.run_id));
    cluster_client.put_table(spec.name, &table_settings)
}

/// Uploads a module unless the cluster has it. Returns false if another version is current.
fn upload_if_missing(
    cluster_client: &ClusterClient,
    module: &ReconcilerModule,
) -> Result<bool, BackupError> {
    let digests = cluster_client.module_digests(&module.name)?;
    if digests.as_ref().is_none_or(|(_, all_digests)| !all_digests.contains(&module.digest)) {
        cluster_client.add_module(module)?;
    }
    Ok(digests.is_none_or(|(current_digest, _)| current_digest == module.digest))
}

/// Returns the original and the reduced replication factor if the cluster is too small for the
/// table's quorums, otherwise `None`.
pub fn reduced_replication(
    json: &Map<String, Value>,
    cluster: &ClusterInfo,
) -> Result<Option<(u32, u32)>, BackupError> {
    let definition = parse_definition(json)?;
    let n = definition.n;
    let quorum_size = [definition.r, definition.w].map(|quorum| quorum.resolve(n).unwrap_or(n));
    let has_enough_nodes = quorum_size.iter().all(|quorum_size| *quorum_size <= cluster.node_count);
    // Never reduce the replication of a strict table: it adapts to the number of nodes and adds
    // replicas when nodes join.
    let has_enough_nodes = has_enough_nodes || definition.is_strict();
    Ok((!has_enough_nodes).then_some((n, cluster.node_count)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replication_is_reduced_only_if_quorums_exceed_cluster_size() {
        let reduced_replication_for = |table: Value, node_count: u32| {
            let cluster = ClusterInfo { node_count, ..ClusterInfo::default() };
            let json = table.as_object().expect("an object").clone();
            reduced_replication(&json, &cluster).expect("a definition")
        };
        assert_eq!(reduced_replication_for(json!({"n": 3}), 3), None);
        assert_eq!(reduced_replication_for(json!({"n": 3}), 2), None, "two are a majority");
        assert_eq!(reduced_replication_for(json!({"n": 3}), 1), Some((3, 1)));
        assert_eq!(reduced_replication_for(json!({"n": 3, "r": 1, "w": 1}), 1), None);
        assert_eq!(reduced_replication_for(json!({"n": 3, "w": "all"}), 2), Some((3, 2)));
    }
}
