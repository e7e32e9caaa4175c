//! One cluster, and the commands that the operator runs against it.
//!
//! A replication has the name of its source site, which is also its only URL.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kinfold_base::clock::SeededRng;
use kinfold_cluster::catalog::{CatalogChange, ChangeOutcome, TableDefinition};
use kinfold_jobs::maintenance;
use kinfold_memory_cluster::{MemoryCluster, OnStart, Setup, VirtualClock};
use kinfold_node::{AdminError, Node};
use kinfold_replication::memory_source::{Link, Server, Servers};
use kinfold_replication::setup::{self, ReplicationRequest, Requester};
use kinfold_replication::source::SourceConfig;
use kinfold_replication::{Error, Replicator, resync, settings, standby, successor};
use serde_json::Value;
use tokio::time::Instant;

use crate::items;
use crate::plan::Random;
use crate::world::retry;

const NODE_NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// Timeout of a change to the catalog, as in the API.
const CHANGE_TIMEOUT_MS: u64 = 10_000;

/// The links over which a site pulls, by the name of their source.
pub type Links = BTreeMap<&'static str, Link>;

/// A client with all permissions.
struct Administrator;

impl Requester for Administrator {
    fn may_define(&self, _: &str) -> bool {
        true
    }

    fn log_change(&self, _: &Node, _: &str, _: &Result<ChangeOutcome, AdminError>) {}
}

/// What a node reports about one table of a replication.
#[derive(Clone, Debug)]
pub struct TableStatus {
    pub source: String,
    pub table: String,
    pub state: String,
    pub lag: Duration,
    pub error: String,
    pub has_differences: bool,
}

impl TableStatus {
    fn from_json(source: &str, json: &Value) -> Self {
        let text = |field: &str| json[field].as_str().unwrap_or_default().to_owned();
        TableStatus {
            source: source.to_owned(),
            table: text("name"),
            state: text("state"),
            lag: Duration::from_millis(json["lag_ms"].as_u64().expect("a status has a lag")),
            error: text("error"),
            has_differences: json["differences"].as_array().is_some_and(|list| !list.is_empty()),
        }
    }

    /// Returns whether the status claims that all writes before `time` have arrived.
    pub fn has_reached(&self, time: Instant) -> bool {
        self.state == "following" && self.lag < time.elapsed()
    }
}

/// Returns the status of all tables that are replicated into a node's cluster.
pub async fn statuses(Server { node, replicator }: &Server) -> Result<Vec<TableStatus>> {
    let mut statuses = Vec::new();
    for (name, replication) in replicator.definitions(node).await?.iter() {
        let status = serde_json::json!(replicator.status(node, name, replication));
        let tables = status["tables"].as_array().expect("a status has tables");
        statuses.extend(tables.iter().map(|table| TableStatus::from_json(name, table)));
    }
    Ok(statuses)
}

/// Starts a node's jobs and its replicator.
fn start_jobs(servers: Servers, links: Links, seed: u64) -> OnStart {
    let seeds = Mutex::new(SeededRng::from_seed(seed));
    Box::new(move |node| {
        let (links, client) = (links.clone(), Arc::downgrade(node));
        let connector = Box::new(move |config: SourceConfig| {
            Ok(links[config.urls[0].as_str()].connect(client.clone(), &config))
        });
        let seed = seeds.lock().unwrap().next_u64();
        let replicator = Replicator::with_seed(node, None, connector, seed);
        let mut runner = maintenance::start(node, None);
        replicator.start(node, &mut runner);
        servers.register(node, &replicator);
        Box::new(runner)
    })
}

/// A cluster whose nodes share a clock.
pub struct Site {
    pub name: &'static str,
    pub size: usize,
    pub cluster: RefCell<MemoryCluster>,
    pub clock: VirtualClock,
    pub servers: Servers,
    pub links: Links,
    /// Whether the site has lost data, and has not had the time to detect that.
    pub is_recovering: Cell<bool>,
    random: Random,
}

impl fmt::Display for Site {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}

impl PartialEq for Site {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Site {
    /// Chooses a configuration from `seed`, and passes it to `start`.
    pub fn new(
        name: &'static str,
        size: usize,
        servers: Servers,
        links: Links,
        seed: u64,
        start: impl FnOnce(Setup) -> MemoryCluster,
    ) -> Self {
        let random = Random::new(seed);
        let clock = VirtualClock::default();
        let cluster = RefCell::new(start(Setup {
            names: NODE_NAMES[..size].to_vec(),
            partitions: random.pick(&[2, 4, 8]),
            latency: Duration::from_millis(random.pick(&[1, 2, 10])),
            seed: random.next_u64(),
            clock: Arc::new(clock.clone()),
            on_start: start_jobs(servers.clone(), links.clone(), random.next_u64()),
            message_trace: None,
        }));
        Site { name, size, cluster, clock, servers, links, is_recovering: false.into(), random }
    }

    /// Starts a clone with `--as-new-cluster`, which can reach the sources of this site.
    pub fn fork(&self) -> Site {
        let cluster = self.cluster.borrow();
        let (partitions, _) =
            cluster.nodes[0].cluster.partition_and_replica_counts().expect("a layout");
        let clock = Arc::new(self.clock.clone());
        let start = |setup| cluster.fork("rehearsal", Setup { partitions, clock, ..setup });
        let seed = self.random.next_u64();
        Site::new("the clone", self.size, Servers::default(), self.links.clone(), seed, start)
    }

    /// Picks a node that is ready, as a load balancer does.
    pub fn server(&self) -> Result<Server> {
        let mut servers = self.servers.running();
        servers.retain(|server| server.node.readiness.check().is_ok());
        ensure!(!servers.is_empty(), "no node of {self} is ready");
        Ok(self.random.pick(&servers))
    }

    /// Crashes nodes.
    pub fn kill(&self, nodes: impl IntoIterator<Item = usize>) {
        nodes.into_iter().for_each(|index| self.cluster.borrow_mut().kill(index));
    }

    /// Starts crashed nodes.
    pub fn restart(&self, nodes: impl IntoIterator<Item = usize>) {
        nodes.into_iter().for_each(|index| self.cluster.borrow_mut().restart(index));
    }

    /// Waits until all nodes are ready, and all Raft groups are fully replicated.
    pub async fn wait_until_healthy(&self) -> Result<()> {
        retry(async || {
            let status = self.server()?.node.diagnostics.strict_status().await.unwrap_or_default();
            let is_replicated = status.under_replicated_partitions.partitions.is_empty();
            ensure!(
                is_replicated && status.not_ready_reason.is_none(),
                "{self} is degraded: {status:?}"
            );
            for Server { node, .. } in self.servers.running() {
                node.readiness
                    .check_for_load_balancer()
                    .with_context(|| format!("node {} of {self} is not ready", node.name()))?;
            }
            ensure!(
                self.cluster.borrow().is_ready(),
                "the nodes of {self} do not all see each other"
            );
            Ok(())
        })
        .await
    }

    /// Returns the number of nodes that accept writes to a table.
    pub fn writable_nodes(&self, table: &str) -> usize {
        self.servers
            .running()
            .iter()
            .filter(|server| items::is_writable(&server.node, table))
            .count()
    }

    /// Returns the status of all replicated tables, as one node reports it.
    pub async fn statuses(&self) -> Result<Vec<TableStatus>> {
        statuses(&self.server()?).await
    }

    /// Publishes a change, and waits until all running nodes have it.
    async fn publish(&self, change: CatalogChange) -> Result<()> {
        retry(async || {
            let node = self.server()?.node;
            match node.admin.publish_catalog_change(change.clone(), CHANGE_TIMEOUT_MS).await {
                Ok(_) | Err(AdminError::NoSuchTable) => Ok(()),
                Err(error) => Err(error).with_context(|| format!("{self} rejects {change:?}")),
            }
        })
        .await?;
        retry(async || {
            let tables = self.server()?.node.tables();
            let is_known =
                self.servers.running().iter().all(|server| server.node.tables() == tables);
            ensure!(is_known, "the nodes of {self} have different tables");
            Ok(())
        })
        .await
    }

    /// Runs `table set` for a new table.
    pub async fn create_table(&self, name: &str, definition: TableDefinition) -> Result<()> {
        self.publish(CatalogChange::SetTable {
            name: name.into(),
            definition,
            base: None,
            file_edit: None,
        })
        .await
    }

    /// Runs `table set` for an existing table.
    pub async fn edit_table(
        &self,
        name: &str,
        edit: impl FnOnce(&mut TableDefinition),
    ) -> Result<()> {
        let mut definition = self.definition(name)?;
        let base = Some(Box::new(definition.clone()));
        edit(&mut definition);
        self.publish(CatalogChange::SetTable {
            name: name.into(),
            definition,
            base,
            file_edit: None,
        })
        .await
    }

    /// Returns a table's definition.
    pub fn definition(&self, table: &str) -> Result<TableDefinition> {
        Ok(items::table(&self.server()?.node, table)?.definition.clone())
    }

    /// Runs `table delete`, and succeeds if the table does not exist.
    pub async fn delete_table(&self, name: &str) -> Result<()> {
        self.publish(CatalogChange::DeleteTable { name: name.into() }).await
    }

    /// Runs `replication add`.
    pub async fn add_replication(&self, source: &str, tables: &[&str]) -> Result<()> {
        let add = retry(async || {
            let Server { node, replicator } = self.server()?;
            let request = ReplicationRequest {
                source: SourceConfig { urls: vec![source.to_owned()], ..SourceConfig::default() },
                tables: tables.iter().map(|table| (*table).to_owned()).collect(),
            };
            setup::put(&replicator, &node, &Administrator, source, request).await?;
            replicator.wait_for_propagation(&node).await;
            Ok(())
        });
        add.await.with_context(|| format!("{self} rejects the replication from {source}"))
    }

    /// Runs `replication pause` or `replication resume`.
    pub async fn set_paused(&self, source: &str, is_paused: bool) -> Result<()> {
        let Server { node, replicator } = self.server()?;
        let update = replicator.update(&node, |definitions| {
            definitions.get_mut(source).expect("all sites are linked").paused = is_paused;
            Ok::<(), Error>(())
        });
        update.await?;
        replicator.wait_for_propagation(&node).await;
        Ok(())
    }

    /// Runs `replication resync`.
    pub async fn resync(&self, source: &str, tables: &[String], is_confirmed: bool) -> Result<()> {
        let Server { node, replicator } = self.server()?;
        resync::resync(&replicator, &node, &Administrator, source, tables, is_confirmed).await?;
        replicator.wait_for_propagation(&node).await;
        Ok(())
    }

    /// Runs `replication sync-settings`.
    pub async fn sync_settings(&self, source: &str) -> Result<()> {
        let Server { node, replicator } = self.server()?;
        Ok(settings::sync(&replicator, &node, &Administrator, source).await.map(drop)?)
    }

    /// Runs `table set --read-only false`.
    pub async fn make_writable(&self, table: &str) -> Result<()> {
        self.edit_table(table, |table| table.read_only = false).await?;
        Ok(successor::clear(&self.server()?.node, table).await?)
    }

    /// Runs `replication promote`.
    pub async fn promote(&self, source: &str, force: bool) -> Result<()> {
        let Server { node, replicator } = self.server()?;
        let (definitions, _) = replicator.load(&node).await?;
        let replication = definitions.get(source).context("the replication does not exist")?;
        standby::promote(&replicator, &node, source, replication, force).await?;
        replicator.wait_for_propagation(&node).await;
        ensure!(!node.readiness.is_shutting_down(), "the node crashed");
        Ok(())
    }
}
