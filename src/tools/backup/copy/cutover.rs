//! Cutover from the source table to the target table at the end of a table copy.
//!
//! Guarantees:
//! - Before the final changes are copied, every node has persisted that the source table is
//!   read-only, so no node accepts a write later, even after downtime.
//! - The target table is opened to clients only once both tables are equal.
//! - If the cutover fails before that, the source table becomes writable again.

use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use serde_json::json;

use super::copier::ItemCopier;
use super::{ChangeFeedReader, CopyPlan, fail_as_unsupported};
use crate::cluster_client::{ClusterClient, TableInfo};
use crate::{BackupError, ProgressCallback};

/// Timeout for each of the two waits in a cutover: for all nodes to persist the source table's
/// read-only setting, and for hinted handoff to drain.
const CUTOVER_STEP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of comparison passes. Each pass copies the items that still differ.
const MAX_COMPARE_PASSES: u32 = 5;

/// Fails if the table receives writes from another cluster, which a cutover cannot block.
pub fn check_not_replicated(
    cluster_client: &ClusterClient,
    table: &TableInfo,
) -> Result<(), BackupError> {
    let name = &table.name;
    if let Some(replication) = &table.definition.standby {
        return fail_as_unsupported(format!(
            "cannot switch {name}, because it is a standby; switch it at the source, or run \
             `kinfold replication promote {replication}` first"
        ));
    }
    if cluster_client.is_replicated(name)? {
        return fail_as_unsupported(format!(
            "cannot switch {name}, because it is replicated from another cluster, whose writes \
             would not reach the new table. Run `kinfold table set {name} --read-only true` at the \
             other sites, and `kinfold replication verify NAME` here. Then unlink the table at \
             every site with `kinfold replication remove NAME`, or by repeating `replication add` \
             without it, and rerun this command. `kinfold replication list` shows the names"
        ));
    }
    Ok(())
}

/// Checks that all nodes are up, then waits for hinted handoff to drain. A node that is down during
/// the cutover could accept writes to the source table after it recovers.
pub fn check_all_nodes_up(
    cluster_clients: &[ClusterClient],
    table: &str,
) -> Result<(), BackupError> {
    let members = cluster_clients[0].members()?;
    let down_nodes = members.iter().filter(|member| !member.is_up);
    let down_nodes: Vec<&str> = down_nodes.map(|member| &*member.name).collect();
    if down_nodes.is_empty() {
        wait_for_hints(cluster_clients)
    } else {
        Err(BackupError::NodesDown { table: table.to_owned(), nodes: down_nodes.join(", ") })
    }
}

/// Waits until none of the given nodes has pending hints.
fn wait_for_hints(cluster_clients: &[ClusterClient]) -> Result<(), BackupError> {
    let stopwatch = Stopwatch::start();
    for cluster_client in cluster_clients {
        while cluster_client.members()?.iter().any(|member| member.pending_hints > 0) {
            if stopwatch.elapsed_ns() > CUTOVER_STEP_TIMEOUT.as_nanos() as u64 {
                return Err(BackupError::HandoffPending);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Blocks writes to the source table, copies the remaining changes with read quorum `r` and opens
/// the target table to clients.
pub fn cut_over(
    plan: &CopyPlan,
    copier: &ItemCopier<'_>,
    r: u32,
    feed_reader: &mut ChangeFeedReader,
    on_progress: ProgressCallback<'_>,
) -> Result<(), BackupError> {
    let cluster_client = feed_reader.cluster_client.clone();
    // Repeat the checks, because the cluster may have changed since the table copy started.
    check_not_replicated(&cluster_client, copier.source_table)?;
    check_all_nodes_up(&copier.cluster_clients, &plan.from)?;
    let copier = copier.for_cutover(r);
    let result = block_writes(&cluster_client, plan, &copier.cluster_clients)
        .and_then(|()| feed_reader.drain(&copier, on_progress))
        .and_then(|()| sync_until_equal(&copier, plan, on_progress))
        .and_then(|()| raise_versions(&copier, plan))
        .and_then(|()| check_writes_blocked(&cluster_client, plan));
    if let Err(error) = result {
        return Err(BackupError::SwitchoverFailed {
            table: plan.from.clone(),
            accepts_writes: unblock_writes(&cluster_client, plan, copier.run_id()),
            source: Box::new(error),
        });
    }
    // Open the target table to clients. If this request fails, the source table stays read-only,
    // because the request may still have taken effect.
    cluster_client.patch_table(&plan.to, &json!({"restoring": null}))?;
    Ok(())
}

/// Makes the source table read-only and waits until every node has persisted the read-only setting.
fn block_writes(
    cluster_client: &ClusterClient,
    plan: &CopyPlan,
    cluster_clients: &[ClusterClient],
) -> Result<(), BackupError> {
    let stopwatch = Stopwatch::start();
    let is_before_deadline = || stopwatch.elapsed_ns() < CUTOVER_STEP_TIMEOUT.as_nanos() as u64;
    loop {
        let response = cluster_client.patch_table(&plan.from, &json!({ "moved_to": plan.to }))?;
        let unconfirmed_nodes = response["unconfirmed"].as_array().cloned();
        match unconfirmed_nodes {
            Some(nodes) if nodes.is_empty() => break,
            Some(_) if is_before_deadline() => std::thread::sleep(POLL_INTERVAL),
            nodes => {
                let nodes = nodes.unwrap_or_default();
                let names: Vec<&str> = nodes.iter().filter_map(|name| name.as_str()).collect();
                return Err(BackupError::NodesDown {
                    table: plan.from.clone(),
                    nodes: names.join(", "),
                });
            }
        }
    }
    wait_for_hints(cluster_clients)
}

/// Makes the source table writable again. Returns false if that fails, or if another copy run has
/// taken over and needs the table read-only.
fn unblock_writes(cluster_client: &ClusterClient, plan: &CopyPlan, run_id: &str) -> bool {
    let Ok(tables) = cluster_client.tables() else {
        return false;
    };
    let target_table = tables.iter().find(|table| table.name == plan.to);
    let is_superseded = target_table
        .is_some_and(|target_table| target_table.definition.restoring.as_deref() != Some(run_id));
    let patch = json!({"moved_to": null});
    !is_superseded && cluster_client.patch_table(&plan.from, &patch).is_ok()
}

/// Fails if another client made the source table writable again during the cutover.
fn check_writes_blocked(
    cluster_client: &ClusterClient,
    plan: &CopyPlan,
) -> Result<(), BackupError> {
    let tables = cluster_client.tables()?;
    let source_table = tables.iter().find(|table| table.name == plan.from);
    let moved_to =
        source_table.and_then(|source_table| source_table.definition.moved_to.as_deref());
    if moved_to == Some(&*plan.to) {
        Ok(())
    } else {
        fail_as_unsupported(format!("{} was made writable again during the cutover", plan.from))
    }
}

/// Makes the target table continue above a strict source's versions, including those of deleted
/// items. An item's Raft group depends on the name of its table.
fn raise_versions(copier: &ItemCopier<'_>, plan: &CopyPlan) -> Result<(), BackupError> {
    let cluster_client = &copier.cluster_clients[0];
    if copier.source_table.definition.is_strict() {
        cluster_client.raise_versions(&plan.to, cluster_client.highest_version(&plan.from)?)?;
    }
    Ok(())
}

/// Repeats the compare-and-copy pass until the two tables are equal.
fn sync_until_equal(
    copier: &ItemCopier<'_>,
    plan: &CopyPlan,
    on_progress: ProgressCallback<'_>,
) -> Result<(), BackupError> {
    for _ in 0..MAX_COMPARE_PASSES {
        let mismatches = copier.copy_differences(on_progress)?;
        copier.check_conflicts()?;
        if mismatches == 0 {
            return Ok(());
        }
    }
    fail_as_unsupported(format!(
        "{} and {} still differ after several attempts, although writes are blocked",
        plan.from, plan.to
    ))
}
