//! Creates or replaces a replication.
//!
//! Guarantees: every table is validated before the first one is created. A request that fails later
//! may leave empty tables and their modules, and can be retried. A table that is already replicated
//! keeps its progress, unless it is an eventual table that has failed.

use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::ChangeOutcome;
use kinfold_node::{AdminError, Node};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::definition::{Definitions, Mode, Replication, TableEntry, entries};
use super::description::TableDescription;
use super::destination::TablePlan;
use super::source::{Source, SourceConfig, SourceError, SourceTable};
use super::source_key::SourceKey;
use super::{CHANGE_TIMEOUT_MS, Error, Replicator, invalid};

/// Maximum number of replications into one cluster. Their definitions share one item.
pub(crate) const MAX_REPLICATIONS: usize = 64;

/// A replication as a client requests it. Neither the URLs nor the tables may be empty.
pub struct ReplicationRequest {
    pub source: SourceConfig,
    pub tables: Vec<String>,
}

/// The client on whose behalf a replication changes the catalog.
pub trait Requester: Sync {
    /// Returns whether the client may change a table's definition.
    fn may_define(&self, table: &str) -> bool;

    /// Logs the result of a change to a table.
    fn log_change(&self, node: &Node, change: &str, result: &Result<ChangeOutcome, AdminError>);
}

/// Stores the replication `name`. Returns the new definitions, and whether it was created.
pub async fn put(
    replicator: &Replicator,
    node: &Node,
    requester: &dyn Requester,
    name: &str,
    request: ReplicationRequest,
) -> Result<(Arc<Definitions>, bool), Error> {
    (replicator.connector)(request.source.clone()).map_err(invalid)?;
    let cluster = node.replication.cluster_id()?.to_string();
    let key = encrypt_key(replicator, &request)?;
    let (source, descriptions) = describe_tables(replicator, &request, &cluster).await?;
    let _guard = lock_tables(node).await?;
    let definitions = replicator.definitions(node).await?;
    let old = definitions.get(name);
    let mut new = Replication {
        from: request.source.urls,
        ca: request.source.ca,
        key,
        source_cluster: descriptions[0].cluster.clone(),
        source_partitions: descriptions[0].partitions,
        paused: false,
        tables: table_entries(replicator, node, old, &request.tables, &descriptions),
        cluster: Some(cluster),
        is_inherited: false,
    };
    check_conflicts(node, &definitions, name, &new)?;
    let mut plans = Vec::new();
    for (index, (entry, description)) in new.tables.iter().zip(&descriptions).enumerate() {
        if old.and_then(|old| old.table(&entry.name)) != Some(entry) {
            // A table that another replication has created was not restored.
            if !entries(&definitions).any(|other| {
                other.name == entry.name && other.has_created_table && !other.is_dropped(node)
            }) {
                check_not_restored(node, old, entry, description).await?;
            }
            let plan = TablePlan::new(node, requester, &*source, &entry.name, description).await;
            plans.push((index, plan.map_err(|error| error.for_table(&entry.name))?));
        }
    }
    // Create no table unless the Raft group of the definitions is available.
    replicator.load(node).await?;
    for (_, plan) in &plans {
        plan.install_modules(node).await?;
    }
    let result = async {
        for (index, plan) in &plans {
            new.tables[*index].generation = plan.apply(node, requester, name).await?;
            new.tables[*index].timeline = node.cluster.timeline().id;
        }
        replicator.update(node, |definitions| commit(node, definitions, name, old, &new)).await
    };
    let result = result.await;
    if result.as_ref().is_err_and(|error| !error.may_be_stored())
        && let Ok((definitions, _)) = replicator.load(node).await
    {
        for (_, plan) in &plans {
            // A concurrent request may have added the same table.
            if !entries(&definitions)
                .any(|entry| entry.name == plan.name && !entry.is_dropped(node))
            {
                plan.revert_standby(node, requester).await;
            }
        }
    }
    Ok((result?, old.is_none()))
}

/// Acquires this node's lock for table changes.
pub(crate) async fn lock_tables(node: &Node) -> Result<OwnedMutexGuard<()>, AdminError> {
    let lock = timeout(
        Duration::from_millis(CHANGE_TIMEOUT_MS),
        node.admin.table_edit_lock().lock_owned(),
    );
    lock.await.map_err(|_| {
        AdminError::Busy("other table changes are in progress on this node; retry the request")
    })
}

/// Rejects a table that was dropped and filled again, unless the source has a new table too. The
/// source's later writes and deletes would undo a restore.
async fn check_not_restored(
    node: &Node,
    old: Option<&Replication>,
    entry: &TableEntry,
    source: &TableDescription,
) -> Result<(), Error> {
    let name = &entry.name;
    let old =
        old.filter(|old| old.source_cluster == source.cluster).and_then(|old| old.table(name));
    if old.is_some_and(|old| old.is_dropped(node) && old.source_generation == source.generation)
        && let Some(table) = entry.local_table(node).filter(|_| entry.mode == Mode::Active)
        && node.scans.may_hold_items(table.id).await
    {
        return Err(invalid(format_args!(
            "table {name}: it was dropped and has items again, and the source's writes and deletes \
             would undo a restore. To keep this site's items, first run `kinfold replication \
             resync` with `--table {name}` at the source. To merge both sites, first remove the \
             table from this replication"
        )));
    }
    Ok(())
}

fn encrypt_key(
    replicator: &Replicator,
    request: &ReplicationRequest,
) -> Result<Option<SourceKey>, Error> {
    let Some(key) = &request.source.key else { return Ok(None) };
    let secrets = replicator.secrets.as_ref().ok_or_else(|| {
        invalid("key: this cluster has no secret to encrypt the key with; create one with `kinfold access init`, and set access.secret_file on every node")
    })?;
    Ok(Some(SourceKey::encrypt(key, &secrets.get())))
}

fn unusable_source(table: &str, error: &SourceError) -> Error {
    let advice = match error {
        SourceError::Rejected { status: 401 | 403, .. } => {
            format!("; `key` must be a key of the source that allows read,observe:{table}")
        }
        _ if error.code() == "no_such_path" => "; check the URL, and upgrade the source".to_owned(),
        _ => String::new(),
    };
    invalid(format_args!("table {table}: {error}{advice}"))
}

/// Describes the requested tables. Some URLs may be unreachable, but the others must belong to one
/// cluster that is not this one. Also returns a client for the reachable URLs.
pub(crate) async fn describe_tables(
    replicator: &Replicator,
    request: &ReplicationRequest,
    cluster: &str,
) -> Result<(Arc<dyn Source>, Vec<TableDescription>), Error> {
    let connect = |urls| {
        (replicator.connector)(SourceConfig { urls, ..request.source.clone() }).map_err(invalid)
    };
    let mut probes = JoinSet::new();
    for url in &request.source.urls {
        let client = connect(vec![url.clone()])?;
        let (url, table) = (url.clone(), SourceTable::named(&request.tables[0]));
        probes.spawn(async move { (url, client.describe(&table).await) });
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
    let (source, mut descriptions) = (connect(urls)?, Vec::new());
    for table in &request.tables {
        let description = source.describe(&SourceTable::named(table)).await;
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
    replicator: &Replicator,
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
    let standby =
        names.iter().zip(sources).filter_map(continuing).find(|entry| entry.mode == Mode::Standby);
    let standby_worker_id = standby.map_or_else(|| replicator.new_id(), |entry| entry.worker_id);
    let entries = names.iter().zip(sources).map(|(name, source)| {
        continuing((name, source)).unwrap_or_else(|| {
            TableEntry::new(node, name, source, replicator.new_id(), standby_worker_id)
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
) -> Result<(), Error> {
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
                     empty; run `kinfold replication resync`, or promote it by force"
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
) -> Result<(), Error> {
    let ids = |replication: &Replication| -> Vec<u64> {
        replication.tables.iter().map(|entry| entry.id).collect()
    };
    if definitions.get(name).map(ids) != old.map(ids) {
        let detail = "the replication was changed concurrently; retry the request";
        return Err(AdminError::Busy(detail).into());
    }
    check_conflicts(node, definitions, name, new)?;
    let mut new = new.clone();
    if let Some(current) = definitions.get(name) {
        new.paused = current.paused;
        let is_inherited = current.is_inherited;
        for entry in &mut new.tables {
            if let Some(current) =
                current.table(&entry.name).filter(|current| current.id == entry.id)
            {
                new.is_inherited = is_inherited;
                let failure = current.failure.clone().filter(|_| entry.failure.is_none());
                *entry = TableEntry { failure, ..current.clone() };
            }
        }
    }
    definitions.insert(name.to_owned(), new);
    Ok(())
}
