//! Replaces replicated tables with new copies from the source.
//!
//! Guarantees: a table is dropped only with confirmation, and only after the source has shown that
//! it can provide the copy. An interrupted request leaves failed tables, and can be repeated.

use std::sync::Arc;

use kinfold_node::{AdminError, Node};

use super::definition::{Definitions, Failure, Mode, Replication, TableEntry};
use super::description::TableDescription;
use super::destination::TablePlan;
use super::setup::{ReplicationRequest, Requester, describe_tables, lock_tables};
use super::worker::{Worker, WorkerSpec};
use super::{Error, Replicator, invalid, standby};

/// Returns the advice for a standby of the replication `name` that cannot continue.
pub(crate) fn standby_remedy(name: &str) -> String {
    format!(
        "the standby has stopped, and may have the only copy of some writes: save them with \
         `kinfold backup`, and then run `kinfold replication resync {name}` to copy the source again"
    )
}

/// Drops `tables` and starts to copy them again. Without `tables`, selects the standbys that have
/// failed. Returns the new definitions.
pub async fn resync(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    requester: &dyn Requester,
    name: &str,
    tables: &[String],
    is_confirmed: bool,
) -> Result<Arc<Definitions>, Error> {
    let old = replicator.load_replication(node, name).await?;
    let selected = select(node, &old, tables)?;
    let request = ReplicationRequest {
        source: replicator.source_config(&old, 0).map_err(invalid)?,
        tables: selected.iter().map(|entry| entry.name.clone()).collect(),
    };
    let cluster = node.replication.cluster_id()?.to_string();
    let (client, sources) = describe_tables(replicator, &request, &cluster).await?;
    let (source_cluster, source_partitions) = (&sources[0].cluster, sources[0].partitions);
    let needs_old_source = |entry: &&TableEntry| {
        !selected.contains(entry) && (entry.mode == Mode::Standby || entry.failure.is_none())
    };
    if *source_cluster != old.source_cluster
        && let Some(entry) = old.tables.iter().find(needs_old_source)
    {
        return Err(Error::Conflict(format!(
            "the source URLs now belong to another cluster; resynchronize {} too",
            entry.name
        )));
    }
    let mut plans = Vec::new();
    for (entry, source) in selected.iter().zip(&sources) {
        check_replaceable(node, name, entry, source)?;
        let plan = TablePlan::replace(node, requester, &*client, &entry.name, source).await;
        plans.push(plan.map_err(|error| error.for_table(&entry.name))?);
    }
    if !is_confirmed && plans.iter().any(TablePlan::drops_table) {
        return Err(Error::NeedsConfirm(format!(
            "a resync deletes this cluster's copy of {}, including any writes that the source \
             lacks; nothing was changed. Save them with `kinfold backup`, and then add \
             ?confirm={name}",
            request.tables.join(", ")
        )));
    }

    stop(replicator, node, name, &old, &selected).await?;
    let _guard = lock_tables(node).await?;
    let mut entries = Vec::new();
    for ((plan, source), old) in plans.iter().zip(&sources).zip(&selected) {
        plan.install_modules(node).await?;
        let generation = plan.apply(node, requester, name).await?;
        let new = TableEntry::new(node, &plan.name, source, replicator.new_id(), old.worker_id);
        entries.push(TableEntry { generation, has_created_table: true, ..new });
    }
    replicator
        .update(node, |definitions| {
            let changed =
                || AdminError::Busy("the replication was changed concurrently; retry the request");
            let replication = definitions.get_mut(name).ok_or_else(changed)?;
            for (old, new) in selected.iter().zip(&entries) {
                let current = replication.tables.iter_mut().find(|entry| entry.id == old.id);
                *current.ok_or_else(changed)? = new.clone();
            }
            replication.source_cluster.clone_from(source_cluster);
            (replication.source_partitions, replication.paused) = (source_partitions, false);
            Ok(())
        })
        .await
}

fn select<'a>(
    node: &Node,
    replication: &'a Replication,
    names: &[String],
) -> Result<Vec<&'a TableEntry>, Error> {
    if let Some(name) = names.iter().find(|name| replication.table(name).is_none()) {
        return Err(invalid(format_args!("the replication has no table {name}")));
    }
    let is_selected = |entry: &&TableEntry| {
        let has_failed = entry.failure.is_some()
            || entry.comparison.superseded.is_some()
            || entry.is_dropped(node);
        names.contains(&entry.name) || names.is_empty() && entry.mode == Mode::Standby && has_failed
    };
    let selected: Vec<_> = replication.tables.iter().filter(is_selected).collect();
    if selected.is_empty() {
        let detail = "no standby table has failed; to copy any other table again, name it";
        return Err(Error::Conflict(detail.to_owned()));
    }
    Ok(selected)
}

fn check_replaceable(
    node: &Node,
    replication: &str,
    entry: &TableEntry,
    source: &TableDescription,
) -> Result<(), Error> {
    let (catalog, name) = (node.catalog(), &entry.name);
    let local = catalog.table(name);
    let reason = if let Some(cluster) = &source.successor {
        format!(
            "the standby in cluster {cluster} has taken over from the source; replicate from there, \
             or run `kinfold table set {name} --read-only false` at the source"
        )
    } else if source.definition.is_strict() != (entry.mode == Mode::Standby) {
        "the source table has another consistency; delete this one, and add the replication again"
            .to_owned()
    } else if local
        .is_some_and(|table| table.is_strict() && table.standby.as_deref() != Some(replication))
    {
        "it is no longer a standby, and may have writes of its own; back it up and delete it first"
            .to_owned()
    } else if local.is_some_and(|table| table.is_deletion_protected()) {
        format!("it is protected; run `kinfold table set {name} --deletion-protection false` first")
    } else {
        return Ok(());
    };
    Err(Error::Conflict(format!("the table {name} cannot be copied again: {reason}")))
}

/// Stops the replication of the tables, and prevents their promotion.
async fn stop(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    name: &str,
    replication: &Replication,
    selected: &[&TableEntry],
) -> Result<(), Error> {
    let ids: Vec<u64> = selected.iter().map(|entry| entry.id).collect();
    replicator
        .edit_entries(node, &ids, &|entry| {
            let reason = format!(
                "a resync has not finished; run `kinfold replication resync {name} --table {}`",
                entry.name
            );
            entry.failure.get_or_insert(Failure { reason, gap_at_us: None });
        })
        .await?;
    let standbys = replication.standby_tables(node);
    if standbys.iter().any(|entry| ids.contains(&entry.id)) {
        let spec = WorkerSpec::new(replicator, node, name, replication, &standbys)
            .ok_or_else(Error::missing_tables)?;
        standby::forget_tables(&Worker::new(replicator, node, spec), &ids).await?;
    }
    Ok(())
}
