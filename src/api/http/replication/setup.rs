//! Creates or replaces a replication.
//!
//! Guarantees: every table is validated before the first one is created. A request that fails later
//! may leave empty tables and their modules, and can be retried. A table that is already replicated
//! keeps its progress, unless it is an eventual table that has failed.

use std::sync::Arc;

use kinfold_base::clock::SeededRng;
use kinfold_node::Node;
use tokio::task::JoinSet;

use super::definition::{Definitions, Mode, Replication, TableEntry, entries};
use super::description::TableDescription;
use super::destination::TablePlan;
use super::invalid;
use super::request::ReplicationRequest;
use super::source::{SourceClient, SourceError};
use super::source_key::SourceKey;
use crate::problem::{ErrorCode, Problem};
use crate::query::DEFAULT_CHANGE_TIMEOUT_MS;
use crate::{Api, ApiRequest, tables};

/// Maximum number of replications into one cluster. Their definitions share one item.
const MAX_REPLICATIONS: usize = 64;

/// Stores the replication `name`. Returns the new definitions, and whether it was created.
pub async fn put(
    api: &Api,
    call: &ApiRequest<'_>,
    name: &str,
    request: ReplicationRequest,
) -> Result<(Arc<Definitions>, bool), Problem> {
    let (node, replicator) = (&*api.node, &api.replicator);
    let cluster = node.replication_cluster_id()?.to_string();
    let key = encrypt_key(api, &request)?;
    let (source, descriptions) = describe_tables(&request, &cluster).await?;
    let _guard = tables::lock_table_changes(node, DEFAULT_CHANGE_TIMEOUT_MS).await?;
    let definitions = replicator.definitions(node).await?;
    let old = definitions.get(name);
    let mut new = Replication {
        from: request.from,
        ca: request.ca,
        key,
        source_cluster: descriptions[0].cluster.clone(),
        source_partitions: descriptions[0].partitions,
        paused: false,
        tables: table_entries(node, old, &request.tables, &descriptions),
    };
    check_conflicts(node, &definitions, name, &new)?;
    let mut plans = Vec::new();
    for (index, (entry, description)) in new.tables.iter().zip(&descriptions).enumerate() {
        if old.and_then(|old| old.table(&entry.name)) != Some(entry) {
            let plan = TablePlan::new(node, call, &source, &entry.name, description).await;
            plans.push((
                index,
                plan.map_err(|problem| {
                    problem.with_prefix(format_args!("table {}: ", entry.name))
                })?,
            ));
        }
    }
    // Create no table unless the Raft group of the definitions is available.
    replicator.load(node).await?;
    for (_, plan) in &plans {
        plan.install_modules(node).await?;
    }
    let result = async {
        node.require_replication_format().await?;
        for (index, plan) in &plans {
            new.tables[*index].generation = plan.apply(node, call, name).await?;
        }
        replicator.update(node, |definitions| commit(node, definitions, name, old, &new)).await
    };
    let result = result.await;
    if result.as_ref().is_err_and(|problem| !problem.may_be_stored())
        && let Ok((definitions, _)) = replicator.load(node).await
    {
        for (_, plan) in &plans {
            // A concurrent request may have added the same table.
            if !entries(&definitions)
                .any(|entry| entry.name == plan.name && !entry.is_dropped(node))
            {
                plan.revert_standby(node, call).await;
            }
        }
    }
    Ok((result?, old.is_none()))
}

fn encrypt_key(api: &Api, request: &ReplicationRequest) -> Result<Option<SourceKey>, Problem> {
    let Some(key) = &request.key else { return Ok(None) };
    let secrets = api.replicator.secrets.as_ref().ok_or_else(|| {
        invalid("key: this cluster has no secret to encrypt the key with; create one with `kinfold access init`, and set access.secret_file on every node")
    })?;
    Ok(Some(SourceKey::encrypt(key, &secrets.get())))
}

fn unusable_source(table: &str, error: &SourceError) -> Problem {
    let advice = match error {
        SourceError::Rejected { status: 401 | 403, .. } => {
            format!("; `key` must be a key of the source that allows read,observe:{table}")
        }
        _ if error.code() == "no_such_path" => {
            "; the source must run kinfold 0.4 or later".to_owned()
        }
        _ => String::new(),
    };
    invalid(format_args!("table {table}: {error}{advice}"))
}

/// Describes the requested tables. Some URLs may be unreachable, but the others must belong to one
/// cluster that is not this one. Also returns a client for the reachable URLs.
async fn describe_tables(
    request: &ReplicationRequest,
    cluster: &str,
) -> Result<(SourceClient, Vec<TableDescription>), Problem> {
    let mut probes = JoinSet::new();
    for url in &request.from {
        let client = request.client(std::slice::from_ref(url))?;
        let (url, table) = (url.clone(), request.tables[0].clone());
        probes.spawn(async move { (url, TableDescription::fetch(&client, &table, &[]).await) });
    }
    let (mut urls, mut clusters, mut errors) = (Vec::new(), Vec::new(), Vec::new());
    for (url, result) in probes.join_all().await {
        match result {
            Ok(description) if description.cluster == cluster => {
                return Err(invalid(format_args!(
                    "from: {url} belongs to this cluster, which cannot replicate from itself"
                )));
            }
            Ok(description) => {
                urls.push(url);
                clusters.push(description.cluster);
            }
            Err(error) => errors.push(error),
        }
    }
    if urls.is_empty()
        && let Some(error) = errors.iter().min_by_key(|error| error.code().is_empty())
    {
        return Err(unusable_source(&request.tables[0], error));
    }
    let (source, mut descriptions) = (request.client(&urls)?, Vec::new());
    for table in &request.tables {
        let description = TableDescription::fetch(&source, table, &[]).await;
        let description = description.map_err(|error| unusable_source(table, &error))?;
        if clusters.iter().any(|cluster| *cluster != description.cluster) {
            return Err(invalid(
                "from: the URLs belong to different clusters; add one replication for each source",
            ));
        }
        if description.definition.is_strict() && !description.inbound.is_empty() {
            return Err(invalid(format_args!(
                "table {table}: the source table is itself a standby; replicate from its \
                 primary, or promote it first"
            )));
        }
        descriptions.push(description);
    }
    Ok((source, descriptions))
}

/// Returns the entries of the requested tables. Reuses those of `old` that can continue.
fn table_entries(
    node: &Node,
    old: Option<&Replication>,
    names: &[String],
    sources: &[TableDescription],
) -> Vec<TableEntry> {
    let continuing = |(name, source): (&String, &TableDescription)| {
        let entry = old.filter(|old| old.source_cluster == source.cluster)?.table(name)?;
        let is_same_table = entry.source_generation == source.generation && !entry.is_dropped(node);
        // A failed standby keeps its checkpoint, which a forced promotion needs.
        let can_continue = entry.failure.is_none() || entry.mode == Mode::Standby;
        (is_same_table && can_continue).then(|| entry.clone())
    };
    let mut rng = SeededRng::from_system();
    let standby =
        names.iter().zip(sources).filter_map(continuing).find(|entry| entry.mode == Mode::Standby);
    let standby_worker_id = standby.map_or_else(|| rng.next_u64(), |entry| entry.worker_id);
    let entries = names.iter().zip(sources).map(|(name, source)| {
        let (id, is_strict) = (rng.next_u64(), source.definition.is_strict());
        continuing((name, source)).unwrap_or_else(|| TableEntry {
            name: name.clone(),
            id,
            worker_id: if is_strict { standby_worker_id } else { id },
            mode: if is_strict { Mode::Standby } else { Mode::Active },
            generation: node.catalog().generation(name),
            source_generation: source.generation,
            added_us: node.cluster_time_us(),
            source_added_us: source.time_us,
            is_copied: false,
            failure: None,
        })
    });
    entries.collect()
}

/// Rejects a replication that conflicts with another one, or that abandons a standby table.
fn check_conflicts(
    node: &Node,
    definitions: &Definitions,
    name: &str,
    new: &Replication,
) -> Result<(), Problem> {
    if !definitions.contains_key(name) && definitions.len() >= MAX_REPLICATIONS {
        return Err(invalid(format_args!(
            "there are {MAX_REPLICATIONS} replications already; remove one first"
        )));
    }
    for (other_name, other) in definitions {
        for entry in other.tables.iter().filter(|entry| !entry.is_dropped(node)) {
            let is_standby = entry.mode == Mode::Standby;
            let reason = match (other_name == name, new.table(&entry.name)) {
                (true, None) if is_standby => {
                    "promote or delete this standby table before you remove it from the replication"
                        .to_owned()
                }
                (true, Some(new)) if is_standby && new.id != entry.id => {
                    "the standby follows a different source table, and a new standby must be \
                     empty; delete the table first, or promote it by force"
                        .to_owned()
                }
                (false, Some(_)) if is_standby => {
                    format!("the table is already a standby in the replication {other_name}")
                }
                (false, Some(_)) if other.source_cluster == new.source_cluster => {
                    format!(
                        "the replication {other_name} already replicates the table from this source"
                    )
                }
                _ => continue,
            };
            return Err(invalid(format_args!("table {}: {reason}", entry.name)));
        }
    }
    Ok(())
}

/// Replaces `old` with `new`. Keeps what workers and other requests have stored in the meantime.
fn commit(
    node: &Node,
    definitions: &mut Definitions,
    name: &str,
    old: Option<&Replication>,
    new: &Replication,
) -> Result<(), Problem> {
    let ids = |replication: &Replication| -> Vec<u64> {
        replication.tables.iter().map(|entry| entry.id).collect()
    };
    if definitions.get(name).map(ids) != old.map(ids) {
        let detail = "the replication was changed concurrently; retry the request";
        return Err(Problem::new(ErrorCode::Overloaded, detail));
    }
    check_conflicts(node, definitions, name, new)?;
    let mut new = new.clone();
    if let Some(current) = definitions.get(name) {
        new.paused = current.paused;
        for entry in &mut new.tables {
            if let Some(current) =
                current.table(&entry.name).filter(|current| current.id == entry.id)
            {
                let failure = current.failure.clone().filter(|_| entry.failure.is_none());
                *entry = TableEntry { failure, ..current.clone() };
            }
        }
    }
    definitions.insert(name.to_owned(), new);
    Ok(())
}
