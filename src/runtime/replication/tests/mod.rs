//! Runs the real replication between two in-memory clusters, in virtual time.

mod barrier;
mod formats;
mod promotion;
mod workers;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::{ChangeOutcome, TableDefinition};
use kinfold_jobs::Runner;
use kinfold_memory_cluster::{MemoryCluster, OnStart, Setup, enter_simulation, wait_until};
use kinfold_node::{AdminError, Node};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_strict::request::{Condition, ExpiryPolicy, RequestKind, Response as StrictResponse};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::Replicator;
use crate::definition::Replication;
use crate::memory_source::{Link, Servers};
use crate::setup::{self, ReplicationRequest, Requester};
use crate::source::SourceConfig;

/// The name of the replication.
const NAME: &str = "east";
const STRICT: &str = "accounts";
const EVENTUAL: &str = "notes";

struct Administrator;

impl Requester for Administrator {
    fn may_define(&self, _: &str) -> bool {
        true
    }

    fn log_change(&self, _: &Node, _: &str, _: &Result<ChangeOutcome, AdminError>) {}
}

/// Runs a replicator on each node, which reaches its source through `link`.
fn start_replicators(servers: Servers, link: Link, seed: u64) -> OnStart {
    let seeds = Mutex::new(SeededRng::from_seed(seed));
    Box::new(move |node| {
        let seed = seeds.lock().unwrap().next_u64();
        let (link, client) = (link.clone(), Arc::downgrade(node));
        let connector = Box::new(move |config| Ok(link.connect(client.clone(), &config)));
        let replicator = Replicator::with_seed(node, None, connector, seed);
        let mut runner = Runner::new(node);
        replicator.start(node, &mut runner);
        servers.register(node, &replicator);
        Box::new(runner)
    })
}

/// A source of one node, and a destination of three.
struct Sites {
    source: MemoryCluster,
    destination: MemoryCluster,
    link: Link,
    /// The nodes of the destination.
    servers: Servers,
    table: &'static str,
    /// The source has the items with the keys below this number.
    item_count: u32,
}

impl Sites {
    /// Creates `table` at the source with a few items, and starts to replicate it.
    async fn start(table: &'static str, seed: u64) -> Self {
        let source_servers = Servers::default();
        let link = Link::new(source_servers.clone(), Duration::from_millis(10));
        let on_start = start_replicators(source_servers, link.clone(), !seed);
        let source = Setup {
            names: vec!["source"],
            partitions: 2,
            seed: !seed,
            on_start,
            ..Setup::default()
        };
        let clock = source.clock.clone();
        let source = MemoryCluster::start(source).await;
        let servers = Servers::default();
        let on_start = start_replicators(servers.clone(), link.clone(), seed);
        let destination =
            MemoryCluster::start(Setup { seed, clock, on_start, ..Setup::default() }).await;
        let mut sites = Sites { source, destination, link, servers, table, item_count: 0 };

        let settings = match table {
            STRICT => json!({"consistency": "strict", "history": "1h"}),
            _ => json!({"changes": "1h", "r": 1, "w": 1}),
        };
        let definition = TableDefinition::from_json(settings.as_object().unwrap().clone()).unwrap();
        sites.source.set_table(table, definition).await;
        for _ in 0..10 {
            sites.write().await;
        }

        let source = SourceConfig { urls: vec!["source".to_owned()], ..SourceConfig::default() };
        let request = ReplicationRequest { source, tables: vec![table.to_owned()] };
        let (node, replicator) = sites.node(0);
        setup::put(&replicator, &node, &Administrator, NAME, request).await.expect("a replication");
        sites
    }

    /// Returns a destination node and its replicator.
    fn node(&self, index: usize) -> (Arc<Node>, Arc<Replicator>) {
        let node = &self.destination.nodes[index];
        let mut servers = self.servers.running().into_iter();
        let server =
            servers.find(|server| server.node.name() == node.name()).expect("it is running");
        (server.node, server.replicator)
    }

    /// Returns the replication as a node has cached it, or `None` before its first read.
    fn replication(&self, index: usize) -> Option<Replication> {
        self.node(index).1.cached_definitions().0.get(NAME).cloned()
    }

    /// Returns the status that a node reports, or null before its first read.
    fn status(&self, index: usize) -> Value {
        let (node, replicator) = self.node(index);
        let replication = self.replication(index);
        replication.map_or(Value::Null, |stored| json!(replicator.status(&node, NAME, &stored)))
    }

    /// Writes one more item at the source.
    async fn write(&mut self) {
        let (node, key) = (&self.source.nodes[0], self.item_count.to_string());
        let (value, content_type) = (key.clone().into(), "text/plain".into());
        if self.table == STRICT {
            let (expiry, condition) = (ExpiryPolicy::Never, Condition::None);
            let put = RequestKind::Put { value, content_type, expiry, condition };
            execute_strict(node, &key, put).await;
        } else {
            let client_context = Default::default();
            let put =
                ItemOperation::Put { client_context, value, content_type, return_item: false };
            assert!(matches!(execute_eventual(node, &key, put).await, Response::Written { .. }));
        }
        self.item_count += 1;
    }

    /// Waits until a node reports that it has applied all writes so far, and verifies that.
    async fn wait_caught_up(&self, index: usize) {
        let since = tokio::time::Instant::now();
        wait_until("the replication catches up", async || {
            sleep(Duration::from_millis(50)).await;
            let status = self.status(index);
            status["state"] == "following"
                && status["lag_ms"].as_u64() < Some(since.elapsed().as_millis() as u64)
        })
        .await;
        self.assert_has_all_items(index).await;
    }

    async fn assert_has_all_items(&self, index: usize) {
        let node = &self.destination.nodes[index];
        for key in (0..self.item_count).map(|number| number.to_string()) {
            if self.table == STRICT {
                let response = execute_strict(node, &key, RequestKind::Get).await;
                assert!(matches!(response, StrictResponse::Item(Some(item)) if item.value == key));
            } else {
                let response =
                    execute_eventual(node, &key, ItemOperation::Get { raw: false }).await;
                assert!(
                    matches!(&response, Response::Value(item) if item.value == key),
                    "{response:?}"
                );
            }
        }
    }
}

async fn execute_strict(node: &Node, key: &str, kind: RequestKind) -> StrictResponse {
    let (table, strict) = (&node.tables()[STRICT], node.strict());
    let request = strict.item_request(table, &ItemKey::new(table.id, key.as_bytes(), None), kind);
    strict.request_all(vec![request], Some).await.expect("a quorum").remove(0)
}

async fn execute_eventual(node: &Node, key: &str, operation: ItemOperation) -> Response {
    let table = node.tables()[EVENTUAL].id;
    let request = ItemRequest {
        table,
        partition: node.cluster.partition(EVENTUAL, key.as_bytes()),
        key: ItemKey::new(table, key.as_bytes(), None),
        operation,
        r: node.cluster.serving_members().len() as u32,
        w: 1,
        strict_quorum: false,
        timeout_ms: 10_000,
        idempotency: None,
        expires: Default::default(),
    };
    node.requests.execute_items(vec![request]).await.remove(0)
}
