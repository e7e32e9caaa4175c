//! Compares a table with the source's description, and stores the result for the status.
//!
//! The result is durable, because a forced promotion needs it after the source is lost.

use kinfold_node::Node;
use serde::{Deserialize, Serialize};

use super::WorkerError;
use super::definition::{TableEntry, entries};
use super::description::TableDescription;
use super::destination::suitable_n;
use super::settings::{self, Ttl};
use super::worker::{ReplicatedTable, Worker};

/// How a table differed from the source when they were last compared.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Comparison {
    /// The names of the settings that differ.
    pub settings: Vec<String>,
    /// The source's TTL, if this table has another one that could delete items.
    pub source_ttl: Option<Ttl>,
    /// Why one of the two tables no longer gets the clients' writes, with a remedy. The table has
    /// failed for as long as this is set.
    pub superseded: Option<String>,
    pub warning: Option<String>,
    /// See [`TableDescription::data_format`]. `None` if that was never found out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_format: Option<u32>,
}

impl Comparison {
    /// Returns the warning for the status of the replication `name`, or `None`.
    pub(crate) fn status_warning(&self, name: &str) -> Option<String> {
        let settings = (!self.settings.is_empty()).then(|| format!(
            "these settings differ from the source: {}; `kinfold replication sync-settings {name}` \
             copies the source's",
            self.settings.join(", ")
        ));
        let warnings: Vec<String> = settings.into_iter().chain(self.warning.clone()).collect();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}

/// Returns the source's current description of a table, and stores the comparison with it.
pub async fn refresh(
    worker: &Worker,
    table: &ReplicatedTable,
) -> Result<(TableDescription, Comparison), WorkerError> {
    let stored = worker.entry(table).map(|entry| entry.comparison).unwrap_or_default();
    let source = worker.describe(table).await?;
    let [local_ttl, source_ttl] = [&table.local.definition, &source.definition].map(Ttl::of);
    let new = Comparison {
        settings: settings::differences(&table.local, &source),
        source_ttl: (local_ttl != Ttl::default() && local_ttl != source_ttl).then_some(source_ttl),
        superseded: superseded(worker, table, &source).await?,
        warning: warning(&worker.node, table, &source),
        source_format: source.data_format.or(stored.source_format),
    };
    if new != stored {
        let edit = |entry: &mut TableEntry| {
            // A concurrent comparison may have had a later description.
            if entry.comparison == stored {
                entry.comparison = new.clone();
            }
        };
        let definitions = worker.replicator.edit_entries(&worker.node, &[table.id], &edit).await?;
        let has_other = |entry: &TableEntry| entry.id == table.id && entry.comparison != new;
        if entries(&definitions).any(has_other) {
            return Err(WorkerError::retry(
                "the table's settings changed during a comparison; retry",
            ));
        }
    }
    Ok((source, new))
}

async fn superseded(
    worker: &Worker,
    table: &ReplicatedTable,
    source: &TableDescription,
) -> Result<Option<String>, WorkerError> {
    let name = &table.local.name;
    match (&source.definition.moved_to, &table.local.definition.moved_to) {
        (Some(target), _) if source.definition.is_strict() => {
            return Ok(Some(format!(
                "the source has moved the table to {target}, which now gets its writes; delete this \
             standby table, and add the replication again with {target} instead"
            )));
        }
        (Some(target), None) | (None, Some(target)) => {
            return Ok(Some(format!(
                "only one site has moved the table to {target}, which does not get the other site's \
             writes; send all clients to that site, copy the writes that {target} lacks, and add \
             the replication again with {target} instead"
            )));
        }
        _ => {}
    }
    let Some(successor) = &source.successor else { return Ok(None) };
    if *successor != worker.cluster_id()? {
        return Ok(Some(format!(
            "the standby in cluster {successor} has taken over from the source; delete this standby \
             table, and add a replication from that cluster. If that cluster is lost, run \
             `kinfold table set {name} --read-only false` at the source"
        )));
    }
    if super::standby::is_promoting(worker).await? {
        return Ok(None);
    }
    // The promotion may have ended since the first description.
    if worker.describe(table).await?.read_only_version != source.read_only_version {
        return Err(WorkerError::Fenced);
    }
    Ok(Some(format!(
        "this cluster took over from the source, but was then rolled back or lost the table, so \
         neither site has the later writes; to make the source the primary again, run \
         `kinfold table set {name} --read-only false` there"
    )))
}

fn warning(node: &Node, table: &ReplicatedTable, source: &TableDescription) -> Option<String> {
    let (name, local) = (&table.local.name, &table.local.definition);
    if local.is_strict() {
        return None;
    }
    let n = suitable_n(node, source);
    (local.n < n).then(|| {
        format!(
            "n is {}, although this cluster has nodes for more replicas; run \
         `kinfold table set {name} --n {n}`",
            local.n
        )
    })
}
