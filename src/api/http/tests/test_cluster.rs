//! An in-memory cluster with jobs, default tables and a manual clock, for tests over real sockets.
//!
//! Guarantees: the clock only advances when a test advances it, so nothing times out on its own. A
//! single node is ready immediately.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use kinfold_base::clock::ManualClock;
use kinfold_cluster::catalog::{QuorumSize, TableDefinition};
use kinfold_memory_cluster::{MemoryCluster, Setup};
pub use kinfold_memory_cluster::{START_TIME_MS, modules};
use kinfold_node::Node;
use kinfold_protocol::effect::Input;

/// The clock advances by this many milliseconds between checks of a wait condition.
const CLOCK_STEP_MS: u64 = 20;
/// Maximum number of times that `advance_until` advances the test clock before it panics.
const MAX_CLOCK_STEPS: u32 = 10_000;

/// A cluster whose first node serves the test's HTTP requests.
pub struct TestCluster {
    cluster: MemoryCluster,
    pub clock: ManualClock,
}

impl Deref for TestCluster {
    type Target = MemoryCluster;

    fn deref(&self) -> &MemoryCluster {
        &self.cluster
    }
}

/// Returns the tables that every test cluster starts with.
fn default_tables() -> BTreeMap<String, TableDefinition> {
    let base_definition = || TableDefinition {
        r: QuorumSize::Count(1),
        w: QuorumSize::Count(1),
        max_value_bytes: 1000,
        ..TableDefinition::default()
    };
    let with_reconciler = |reconciler: &str| TableDefinition {
        reconciler: Some(reconciler.into()),
        ..base_definition()
    };
    let sort_key_table = TableDefinition { sort_keys: true, ..base_definition() };
    let two_sibling_table = TableDefinition { max_siblings: 2, ..base_definition() };
    BTreeMap::from(
        [
            ("raw", base_definition()),
            ("folded", with_reconciler("lines")),
            ("counters", with_reconciler("sum")),
            ("sorted", sort_key_table),
            ("few", two_sibling_table),
        ]
        .map(|(name, definition)| (name.to_owned(), definition)),
    )
}

impl TestCluster {
    /// Starts a single-node cluster and waits until it is ready.
    pub async fn new() -> Self {
        TestCluster::with_nodes(&["a"]).await
    }

    /// Starts a cluster with these node names and waits until all nodes are ready.
    pub async fn with_nodes(names: &[&'static str]) -> Self {
        let cluster = TestCluster::start_isolated(names);
        cluster.set_partitioned(false);
        cluster
            .advance_until(|node| {
                let members = node.cluster.view().members;
                let primaries = members.iter().filter(|member| member.partition_count > 0);
                primaries.count() == names.len() && node.readiness.check_for_load_balancer().is_ok()
            })
            .await;
        let node = &cluster.nodes[0];
        let built_in = modules::built_in_modules();
        node.admin.propose_built_ins(built_in).await.expect("modules");
        for (name, definition) in default_tables() {
            node.admin.propose_table(&name, definition).await.expect("a table");
        }
        cluster.advance_until(|node| node.tables().len() == default_tables().len()).await;
        cluster
    }

    /// Starts nodes that are partitioned from each other and have not formed a cluster yet.
    pub fn start_isolated(names: &[&'static str]) -> Self {
        let clock = ManualClock::default();
        clock.advance_ms(START_TIME_MS);
        let cluster = MemoryCluster::new(Setup {
            names: names.to_vec(),
            partitions: 256,
            latency: Duration::ZERO,
            clock: Arc::new(clock.clone()),
            on_start: Box::new(|node| Box::new(kinfold_jobs::maintenance::start(node, None))),
            ..Setup::default()
        });
        cluster.set_partitioned(true);
        TestCluster { cluster, clock }
    }

    /// Returns a table's definition from the first node's catalog, or `None` if there is no such
    /// table.
    pub fn definition(&self, table: &str) -> Option<TableDefinition> {
        let tables = self.nodes[0].tables();
        tables.get(table).map(|table| table.definition.clone())
    }

    /// Advances the clock until `condition` is true for every node. Panics after `MAX_CLOCK_STEPS`
    /// steps.
    pub async fn advance_until(&self, condition: impl Fn(&Node) -> bool) {
        for _ in 0..MAX_CLOCK_STEPS {
            if self.nodes.iter().all(|node| condition(node)) {
                return;
            }
            self.clock.advance_ms(CLOCK_STEP_MS);
            for node in &self.nodes {
                node.driver.step(Input::Tick);
                // Yield so that in-flight peer messages and store replies are delivered.
                tokio::task::yield_now().await;
            }
        }
        panic!("condition not met after {MAX_CLOCK_STEPS} steps");
    }
}
