//! Microbenchmarks for three in-process nodes with real SQLite stores and peer sockets.
//!
//! One thread runs all nodes, so that counts barely depend on scheduling. Their clock is frozen
//! during a measurement, so no background work runs apart from empty ticks, which are not counted.
//! An operation's cost is the total over all three nodes. The client-facing HTTP layer and the
//! kernel are excluded.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kinfold_base::clock::{Clock, ManualClock};
use kinfold_cluster::catalog::TableDefinition;
use kinfold_node::metrics::Metrics;
use kinfold_node::{NoModules, Node, NodeServices};
use kinfold_protocol::effect::Input;
use kinfold_protocol::message::{ItemRequest, Response};
use kinfold_store::Store;
use kinfold_store::sqlite::{Durability, SqliteStore, StoreOptions};
use kinfold_transport::DeliverFn;
use kinfold_transport::http::{self, HttpTransport};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::Scenario;
use super::items::{self, ItemCluster, SharedFixture};
use super::memory_cluster::{TABLE, new_machine};
use super::sandbox::BuiltIns;

/// Number of nodes. Each holds a replica of every item.
const NODE_COUNT: usize = 3;
const CONCURRENT_GETS: usize = 32;
/// Amount by which the manual clock advances per startup step. Each step also sleeps long enough
/// for every node to tick, even under instrumentation.
const CLOCK_STEP_MS: u64 = 25;
const STEP_SLEEP: Duration = Duration::from_millis(10);
/// Maximum number of clock steps for the cluster to form.
const MAX_STARTUP_STEPS: usize = 10_000;
/// Extra clock steps that let the initial anti-entropy round finish.
const STEPS_UNTIL_IDLE: usize = 200;
/// Real-time limit for a response: generous enough for a busy machine, but prevents a hang.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Accepts peer connections for one node.
async fn listen(listener: TcpListener, transport: Arc<HttpTransport>) {
    loop {
        let (stream, _) = listener.accept().await.expect("accepts");
        stream.set_nodelay(true).expect("a socket");
        let transport = transport.clone();
        let service = service_fn(move |request| {
            let response = transport.accept(request);
            async move { Ok::<_, Infallible>(response) }
        });
        tokio::spawn(
            hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades(),
        );
    }
}

/// Three in-process nodes.
pub struct Cluster {
    runtime: Runtime,
    nodes: Vec<Arc<Node>>,
    stores: Vec<Arc<SqliteStore>>,
    _dir: tempfile::TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stores.iter().for_each(|store| store.close());
    }
}

impl ItemCluster for Cluster {
    fn start() -> Self {
        Cluster::start_with_modules(None)
    }

    /// Executes a request on node 0 and returns at quorum. The third replica's response is
    /// processed during the next request, so every iteration still pays for three responses.
    fn execute(&mut self, request: ItemRequest) -> Response {
        let result =
            async { timeout(RESPONSE_TIMEOUT, self.nodes[0].requests.execute_item(request)).await };
        let result = self.runtime.block_on(result);
        result.expect("request timed out; lost messages are not retried while the clock is frozen")
    }
}

impl Cluster {
    /// Starts the nodes with the table [`TABLE`], and a table named after each module.
    pub fn start_with_modules(built_ins: Option<Arc<BuiltIns>>) -> Self {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let dir = tempfile::tempdir().expect("a directory");
        let clock = Arc::new(ManualClock::default());
        // Start at a realistic wall time, because zero is treated as earlier than any timestamp.
        clock.advance_ms(1_700_000_000_000);
        let (nodes, stores) = runtime.block_on(async {
            let mut listeners = Vec::new();
            for _ in 0..NODE_COUNT {
                listeners.push(TcpListener::bind("127.0.0.1:0").await.expect("a port"));
            }
            let addresses: Vec<Arc<str>> = listeners
                .iter()
                .map(|listener| listener.local_addr().expect("bound").to_string().into())
                .collect();
            listeners
                .into_iter()
                .enumerate()
                .map(|(number, listener)| {
                    let path = dir.path().join(number.to_string());
                    start_node(
                        number,
                        listener,
                        &addresses,
                        path,
                        clock.clone(),
                        built_ins.as_ref(),
                    )
                })
                .unzip::<_, _, Vec<_>, Vec<_>>()
        });
        let cluster = Cluster { runtime, nodes, stores, _dir: dir };
        if let Some(built_ins) = &built_ins {
            for node in &cluster.nodes {
                let proposal = node.admin.propose_built_ins(built_ins.modules.clone());
                cluster.runtime.block_on(proposal).expect("the modules are added");
            }
        }
        cluster.advance_until(&clock, |node| {
            let view = node.cluster.view();
            let members_with_data = view.members.iter().filter(|member| member.partition_count > 0);
            node.readiness.check().is_ok()
                && members_with_data.count() == NODE_COUNT
                && view.read_layout_version == view.layout_version
        });
        cluster.create_table(&clock, TABLE, None);
        for (name, _) in built_ins.iter().flat_map(|built_ins| &built_ins.modules) {
            cluster.create_table(&clock, name, Some(Arc::from(*name)));
        }
        for _ in 0..STEPS_UNTIL_IDLE {
            cluster.step(&clock);
        }
        cluster
    }

    fn create_table(&self, clock: &ManualClock, name: &str, reconciler: Option<Arc<str>>) {
        let definition = TableDefinition { reconciler, ..TableDefinition::default() };
        self.runtime
            .block_on(self.nodes[0].admin.propose_table(name, definition))
            .expect("a table");
        self.advance_until(clock, |node| node.tables().contains_key(name));
    }

    /// Advances the clock until `condition` holds on every node.
    fn advance_until(&self, clock: &ManualClock, condition: impl Fn(&Node) -> bool) {
        for _ in 0..MAX_STARTUP_STEPS {
            if self.nodes.iter().all(|node| condition(node)) {
                return;
            }
            self.step(clock);
        }
        panic!("condition not met after {MAX_STARTUP_STEPS} steps");
    }

    fn step(&self, clock: &ManualClock) {
        clock.advance_ms(CLOCK_STEP_MS);
        self.runtime.block_on(async { tokio::time::sleep(STEP_SLEEP).await });
    }

    /// Runs the get requests concurrently and waits for all of them.
    fn get_all(&self, requests: Vec<ItemRequest>) {
        let all_gets = async {
            let node = &self.nodes[0];
            let task = requests
                .into_iter()
                .map(|request| {
                    let node = node.clone();
                    tokio::spawn(async move { node.requests.execute_item(request).await })
                })
                .collect::<Vec<_>>();
            for task in task {
                let response = timeout(RESPONSE_TIMEOUT, task).await.expect("in time");
                let response = response.expect("the task did not panic");
                assert!(matches!(response, Response::Value(_)), "{response:?}");
            }
        };
        self.runtime.block_on(all_gets);
    }
}

fn start_node(
    number: usize,
    listener: TcpListener,
    addresses: &[Arc<str>],
    path: std::path::PathBuf,
    clock: Arc<ManualClock>,
    built_ins: Option<&Arc<BuiltIns>>,
) -> (Arc<Node>, Arc<SqliteStore>) {
    let name: Arc<str> = format!("n{number}").into();
    let options = StoreOptions {
        durability: Durability::Os,
        file_count: Some(1),
        ..StoreOptions::new(path, number as u64 + 1)
    };
    let store = SqliteStore::open(options).expect("opens");
    let (machine, initial_effects) =
        new_machine(number, addresses, store.incarnation(), clock.now());
    let mut services = NodeServices {
        clock,
        store: store.clone(),
        module_runner: Arc::new(NoModules),
        modules: Arc::new(NoModules),
        metrics: Arc::new(Metrics::new()),
    };
    if let Some(built_ins) = built_ins {
        services.module_runner = built_ins.start_runner(services.clock.clone());
        services.modules = built_ins.clone();
    }
    let node = Node::new(name.clone(), machine, services);
    let receiver = Arc::downgrade(&node);
    let deliver: DeliverFn = Arc::new(move |inputs: &mut Vec<Input>| match receiver.upgrade() {
        Some(node) => node.driver.step_with_inbox(inputs),
        None => inputs.clear(),
    });
    let identity = http::TransportIdentity::new(&name, &addresses[number]);
    let transport = Arc::new(HttpTransport::new(identity.clone(), deliver));
    tokio::spawn(listen(listener, transport.clone()));
    node.start(transport, initial_effects, move |cluster| {
        identity.join_cluster(cluster);
    });
    (node, store)
}

/// Returns scenarios for complete puts and gets on three nodes with n = 3 and r = w = 2.
pub fn scenarios() -> Vec<Scenario> {
    let fixture = SharedFixture::<Cluster>::default();
    let mut scenarios = items::scenarios("node", &fixture);
    let setup = fixture.clone();
    // Also measure concurrent gets, which share per-batch overhead as they do under load.
    scenarios.push(Scenario::new(
        format!("node/{CONCURRENT_GETS} gets at once on three"),
        move || (0..CONCURRENT_GETS).map(|_| setup.borrow_mut().next_get()).collect(),
        move |requests| fixture.borrow().cluster.get_all(requests),
    ));
    scenarios
}
