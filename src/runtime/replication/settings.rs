//! Compares the settings of replicated tables with the source's, and copies them.
//!
//! Settings that describe a site stay local: N/R/W, rate limits, the retention of the change feed,
//! DynamoDB streams and deletion protection.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_cluster::catalog::{Table, TableDefinition};
use kinfold_node::Node;
use serde::{Deserialize, Serialize};

use super::definition::{Replication, TableEntry};
use super::description::{TableDescription, is_gone};
use super::destination::TablePlan;
use super::setup::{Requester, lock_tables};
use super::worker::{Worker, WorkerSpec};
use super::{Error, Replicator, WorkerError, comparison};

/// The names of the settings that differ, by table.
pub type Differences = BTreeMap<String, Vec<String>>;

/// The settings that make a table delete items.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Ttl {
    pub expire_after: Option<u64>,
    /// The TTL attribute of a DynamoDB table.
    pub attribute: Option<String>,
}

impl Ttl {
    pub(crate) fn of(table: &TableDefinition) -> Self {
        let attribute = table.schema.as_ref().and_then(|schema| schema.shape.expires_by.clone());
        Ttl { expire_after: table.expire_after, attribute }
    }

    pub(crate) fn apply(self, table: &mut TableDefinition, now_us: u64) {
        table.expire_after = self.expire_after;
        if let Some(schema) = table.schema.as_mut().map(Arc::make_mut)
            && schema.shape.expires_by != self.attribute
        {
            (schema.shape.expires_by, schema.expiry_changed_us) = (self.attribute, now_us);
        }
    }
}

/// Returns `local` with the source's settings, except for its modules.
pub(crate) fn copy(
    local: &TableDefinition,
    source: &TableDefinition,
    now_us: u64,
) -> TableDefinition {
    let mut copy = TableDefinition {
        max_value_bytes: source.max_value_bytes,
        max_siblings: source.max_siblings,
        max_actors: source.max_actors,
        check_values: source.check_values,
        history: source.history.or(local.history),
        indexes: source.indexes.clone(),
        json_schema: source.json_schema.clone(),
        ..local.clone()
    };
    if local.reconciler == source.reconciler {
        copy.reconciler_options.clone_from(&source.reconciler_options);
    }
    Ttl::of(source).apply(&mut copy, now_us);
    let (Some(mut schema), Some(source)) = (copy.schema.clone(), &source.schema) else {
        return copy;
    };
    Arc::make_mut(&mut schema).shape.indexes = source.shape.indexes.clone();
    copy.with_schema(schema)
}

/// Returns the names of the settings that [`sync`] would change.
pub(crate) fn differences(table: &Table, source: &TableDescription) -> Vec<String> {
    let (local, copy) = (&table.definition, &copy(&table.definition, &source.definition, 0));
    let projections = |table: &TableDefinition| -> BTreeMap<_, _> {
        let indexes = table.schema.iter().flat_map(|schema| &schema.shape.indexes);
        indexes.map(|index| (index.name.clone(), index.shows.clone())).collect()
    };
    let settings = [
        ("expire_after", local.expire_after != copy.expire_after),
        ("ttl", Ttl::of(local).attribute != Ttl::of(copy).attribute),
        ("indexes", local.indexes != copy.indexes || projections(local) != projections(copy)),
        ("history", local.history != copy.history),
        ("json_schema", local.json_schema != copy.json_schema),
        ("validator", source.has_other_validator(table)),
        ("check_values", local.check_values != copy.check_values),
        ("reconciler", source.module_difference(table).is_some()),
        ("reconciler_options", local.reconciler_options != source.definition.reconciler_options),
        ("max_value_bytes", local.max_value_bytes != copy.max_value_bytes),
        ("max_siblings", local.max_siblings != copy.max_siblings),
        ("max_actors", local.max_actors != copy.max_actors),
    ];
    settings.iter().filter(|(_, differs)| *differs).map(|(name, _)| name.to_string()).collect()
}

/// Describes the tables that still exist at both sites, and updates their status.
async fn describe_tables(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    name: &str,
) -> Result<Vec<(Worker, TableDescription)>, Error> {
    let replication: Replication = replicator.load_replication(node, name).await?;
    let entries: Vec<&TableEntry> =
        replication.tables.iter().filter(|entry| !entry.is_dropped(node)).collect();
    let mut tables = Vec::new();
    for entry in entries {
        let spec = WorkerSpec::new(replicator, node, name, &replication, &[entry])
            .ok_or_else(Error::missing_tables)?;
        let worker = Worker::new(replicator, node, spec);
        match comparison::refresh(&worker, &worker.tables[0]).await {
            Err(WorkerError::Source(error)) if is_gone(&error) => {}
            result => tables.push((worker, result?.0)),
        }
    }
    Ok(tables)
}

fn differences_of(tables: &[(Worker, TableDescription)]) -> Differences {
    let tables = tables.iter().map(|(worker, source)| (&worker.tables[0].local, source));
    tables.map(|(local, source)| (local.name.to_string(), differences(local, source))).collect()
}

/// Compares the settings of a replication's tables with those that the source has now.
pub async fn compare(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    name: &str,
) -> Result<Differences, Error> {
    Ok(differences_of(&describe_tables(replicator, node, name).await?))
}

/// Copies the source's settings and modules, and returns what differed. Validates all tables before
/// it changes the first one.
pub async fn sync(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    requester: &dyn Requester,
    name: &str,
) -> Result<Differences, Error> {
    let tables = describe_tables(replicator, node, name).await?;
    let (differences, mut plans) = (differences_of(&tables), Vec::new());
    for (worker, source) in &tables {
        let table = &worker.tables[0].local;
        if !differences[&*table.name].is_empty() {
            let client = worker.source().map_err(WorkerError::from)?;
            let plan = TablePlan::copy_settings(node, requester, client, table, source).await;
            plans.push(plan.map_err(|error| error.for_table(&table.name))?);
        }
    }
    let guard = lock_tables(node).await?;
    for plan in &plans {
        plan.install_modules(node).await?;
        plan.apply_settings(node, requester).await.map_err(|error| error.for_table(&plan.name))?;
    }
    drop(guard);
    // A paused replication has no worker that would update the status.
    let _best_effort = describe_tables(replicator, node, name).await;
    Ok(differences)
}
