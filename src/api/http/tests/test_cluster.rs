//! An in-process test cluster of real nodes with in-memory stores.
//!
//! Guarantees: the clock only advances when a test advances it, so nothing times out on its own. A
//! single node is ready immediately. The merge modules are native Rust fakes, see [`modules`].

pub mod modules;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use kinfold_base::clock::{Clock, ManualClock, SeededRng};
use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::{QuorumSize, TableDefinition};
use kinfold_cluster::membership::{GossipTiming, NodeIdentity};
use kinfold_node::metrics::Metrics;
use kinfold_node::{Node, NodeServices};
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::machine::Machine;
use kinfold_protocol::message::Message;
use kinfold_store::memory::MemoryStore;
use kinfold_transport::Transport;

use self::modules::FakeModules;

/// The initial time of the test clock, in milliseconds since the Unix epoch.
pub const START_TIME_MS: u64 = 1_700_000_000_000;
/// The clock advances by this many milliseconds between checks of a wait condition.
const CLOCK_STEP_MS: u64 = 20;
/// Maximum number of times that `advance_until` advances the test clock before it panics.
const MAX_CLOCK_STEPS: u32 = 10_000;

/// An in-memory network between the nodes of a test cluster.
struct TestNetwork {
    nodes_by_address: Mutex<BTreeMap<Address, Weak<Node>>>,
    is_partitioned: AtomicBool,
}

/// One node's connection to the test network.
struct TestTransport {
    network: Arc<TestNetwork>,
    node: NodeId,
}

impl Transport for TestTransport {
    fn send(&self, _: NodeId, address: &Address, message: Message) {
        self.send_to_address(address, message);
    }

    fn send_to_address(&self, address: &Address, message: Message) {
        let to = self.network.nodes_by_address.lock().unwrap().get(address).cloned();
        let (from, is_partitioned) =
            (self.node, self.network.is_partitioned.load(Ordering::Relaxed));
        if let Some(to) = to.and_then(|to| to.upgrade()).filter(|_| !is_partitioned) {
            // Deliver the message from a new task, because the sending node is still processing a
            // state machine input.
            tokio::spawn(async move { to.step(Input::Peer { from, message }) });
        }
    }
}

/// An in-process cluster with a manual clock.
pub struct TestCluster {
    /// The cluster's nodes. The first one serves the test's HTTP requests.
    pub nodes: Vec<Arc<Node>>,
    /// The metrics of the first node.
    pub metrics: Arc<Metrics>,
    pub clock: ManualClock,
    network: Arc<TestNetwork>,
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
    pub async fn with_nodes(names: &[&str]) -> Self {
        let cluster = TestCluster::start_isolated(names);
        cluster.set_partitioned(false);
        cluster
            .advance_until(|node| {
                let members = node.cluster_view().members;
                let primaries = members.iter().filter(|member| member.partition_count > 0);
                primaries.count() == names.len() && node.load_balancer_readiness().is_ok()
            })
            .await;
        let node = &cluster.nodes[0];
        let built_in = modules::built_in_modules();
        node.propose_built_ins(built_in).await.expect("modules");
        node.apply_config_tables(default_tables()).await.expect("tables");
        cluster.advance_until(|node| node.tables().len() == default_tables().len()).await;
        cluster
    }

    /// Starts nodes that are partitioned from each other and have not formed a cluster yet.
    pub fn start_isolated(names: &[&str]) -> Self {
        let clock = ManualClock::default();
        clock.advance_ms(START_TIME_MS);
        let network = Arc::new(TestNetwork {
            nodes_by_address: Mutex::default(),
            is_partitioned: AtomicBool::new(true),
        });
        let started = names.iter().map(|name| start_node(name, names, &clock, &network));
        let (nodes, mut metrics): (_, Vec<_>) = started.unzip();
        TestCluster { nodes, metrics: metrics.swap_remove(0), clock, network }
    }

    /// Returns a table's definition from the first node's catalog, or `None` if there is no such
    /// table.
    pub fn definition(&self, table: &str) -> Option<TableDefinition> {
        let tables = self.nodes[0].tables();
        tables.get(table).map(|table| table.definition.clone())
    }

    /// Partitions all nodes from each other, or heals the partition.
    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.network.is_partitioned.store(is_partitioned, Ordering::Relaxed);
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
                node.step(Input::Tick);
                // Yield so that in-flight peer messages and store replies are delivered.
                tokio::task::yield_now().await;
            }
        }
        panic!("condition not met after {MAX_CLOCK_STEPS} steps");
    }
}

/// Starts the node `name`, with all of `names` as its seed nodes.
fn start_node(
    name: &str,
    names: &[&str],
    clock: &ManualClock,
    network: &Arc<TestNetwork>,
) -> (Arc<Node>, Arc<Metrics>) {
    let address = |name: &str| Address::from(format!("{name}:8101"));
    let identity = NodeIdentity {
        node: NodeId::from_name(name),
        name: name.into(),
        address: address(name),
        weight_milli: 1000,
        zone: format!("zone of {name}").into(),
        wire_version: kinfold_protocol::format::NEWEST,
        seeds: names.iter().copied().map(address).collect(),
        partitions: 256,
        replicas: 3,
    };
    let (node, listen_address) = (identity.node, identity.address.clone());
    let mut rng = SeededRng::from_seed(node.0);
    let incarnation = rng.next_u64();
    let (machine, initial_outputs) = Machine::new(
        identity,
        GossipTiming::default(),
        None,
        incarnation,
        clock.now(),
        Box::new(move || rng.next_u64()),
    );
    let (fake_modules, metrics) = (Arc::new(FakeModules::default()), Arc::new(Metrics::new()));
    let services = NodeServices {
        clock: Arc::new(clock.clone()),
        store: Arc::new(MemoryStore::new(incarnation)),
        module_runner: fake_modules.clone(),
        modules: fake_modules,
        metrics: metrics.clone(),
    };
    let endpoint = TestTransport { network: network.clone(), node };
    let node = Node::new(name.into(), machine, services);
    node.start(Arc::new(endpoint), initial_outputs, |_| {});
    let endpoint = Arc::downgrade(&node);
    network.nodes_by_address.lock().unwrap().insert(listen_address, endpoint);
    (node, metrics)
}
