//! A cluster of real nodes in one process, with in-memory stores and an in-memory network.
//!
//! By default the nodes follow Tokio's clock, so a test with `#[tokio::test(start_paused = true)]`
//! runs in virtual time, and [`enter_simulation`] makes it repeatable. The modules are native Rust
//! fakes, see [`modules`].

mod message_trace;
pub mod modules;
mod simulation;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kinfold_base::clock::{Clock, Now, SeededRng};
use kinfold_base::simulated;
use kinfold_causality::format;
use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::{CatalogChange, TableDefinition};
use kinfold_cluster::membership::{GossipTiming, MembershipRecord, NodeIdentity};
use kinfold_node::{Node, NodeServices};
use kinfold_protocol::effect::{Address, Input, StoreRequest};
use kinfold_protocol::jobs::JobStatus;
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine};
use kinfold_protocol::message::Message;
use kinfold_store::Store;
use kinfold_store::memory::{MemoryStore, STRICT_FILE_INDEX, StoreSnapshot};
use kinfold_store::startup::Startup;
use kinfold_transport::Transport;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub use self::message_trace::MessageTrace;
use self::modules::FakeModules;
pub use self::simulation::{enter_simulation, paused_runtime};

/// The initial time of the clocks, in milliseconds since the Unix epoch.
pub const START_TIME_MS: u64 = 1_700_000_000_000;
/// Time limit of [`wait_until`], which exceeds every timeout and retry interval of a node.
const WAIT_TIMEOUT: Duration = Duration::from_secs(900);

/// Checks `condition` every millisecond until it holds. Panics with `description` on timeout.
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(timeout(WAIT_TIMEOUT, wait).await.is_ok(), "timed out waiting until {description}");
}

/// Tokio's clock, with a wall-clock time that can be stepped.
#[derive(Clone)]
pub struct VirtualClock {
    started_at: Instant,
    wall_offset_ms: Arc<AtomicI64>,
}

impl VirtualClock {
    /// Moves the wall-clock time forward or back.
    pub fn step_ms(&self, delta_ms: i64) {
        self.wall_offset_ms.fetch_add(delta_ms, Ordering::Relaxed);
    }
}

impl Default for VirtualClock {
    fn default() -> Self {
        VirtualClock { started_at: Instant::now(), wall_offset_ms: Arc::default() }
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> Now {
        let monotonic_ms = self.started_at.elapsed().as_millis() as u64 + 1;
        let offset_ms = self.wall_offset_ms.load(Ordering::Relaxed);
        Now {
            wall_us: (START_TIME_MS + monotonic_ms).saturating_add_signed(offset_ms) * 1_000,
            monotonic_ms,
        }
    }
}

/// Starts what runs beside a node, such as its jobs. The result is dropped when the node is killed.
pub type OnStart = Box<dyn Fn(&Arc<Node>) -> Box<dyn Any + Send + Sync> + Send + Sync>;

/// The configuration of a cluster.
pub struct Setup {
    pub names: Vec<&'static str>,
    pub partitions: u32,
    /// The delay of each message.
    pub latency: Duration,
    pub seed: u64,
    pub clock: Arc<dyn Clock>,
    pub on_start: OnStart,
    /// Records every message that a node sends, even if it is lost.
    pub message_trace: Option<MessageTrace>,
}

impl Default for Setup {
    fn default() -> Self {
        Setup {
            names: vec!["a", "b", "c"],
            partitions: 4,
            latency: Duration::from_millis(2),
            seed: 0,
            clock: Arc::new(VirtualClock::default()),
            on_start: Box::new(|_| Box::new(())),
            message_trace: None,
        }
    }
}

#[derive(Default)]
struct Network {
    /// The queue of each running node, with the time at which each message was sent.
    inboxes: Mutex<BTreeMap<Address, mpsc::UnboundedSender<(Instant, Input)>>>,
    is_partitioned: AtomicBool,
}

/// One process's connection to the network.
struct Endpoint {
    network: Arc<Network>,
    node: NodeId,
    is_killed: AtomicBool,
    message_trace: Option<MessageTrace>,
}

impl Transport for Endpoint {
    fn send(&self, _: NodeId, address: &Address, message: Message) {
        self.send_to_address(address, message);
    }

    fn send_to_address(&self, address: &Address, message: Message) {
        if let Some(trace) = &self.message_trace {
            let bytes = format::encode(&message, format::NEWEST).expect("the newest format");
            trace.record((self.node, address, bytes));
        }
        if !self.is_killed.load(Ordering::Relaxed)
            && !self.network.is_partitioned.load(Ordering::Relaxed)
            && let Some(inbox) = self.network.inboxes.lock().unwrap().get(address)
        {
            drop(inbox.send((Instant::now(), Input::Peer { from: self.node, message })));
        }
    }
}

/// What a node keeps on disk, and what it loses when it is killed.
struct Host {
    store: Arc<MemoryStore>,
    modules: Arc<FakeModules>,
    process: Option<(Arc<Endpoint>, Box<dyn Any + Send + Sync>)>,
}

impl Host {
    fn membership(&self) -> Option<MembershipRecord> {
        let bytes = self.store.read_metadata(MEMBERSHIP_RECORD).expect("a readable store")?;
        Some(Machine::decode_membership_record(&bytes).expect("a valid record"))
    }
}

/// A copy of a node's disk.
pub struct DiskSnapshot(StoreSnapshot);

/// A cluster whose nodes can be killed and restarted.
pub struct MemoryCluster {
    /// The latest process of each node, in the order of [`Setup::names`].
    pub nodes: Vec<Arc<Node>>,
    hosts: Vec<Host>,
    network: Arc<Network>,
    rng: SeededRng,
    setup: Setup,
}

fn address(name: &str) -> Address {
    format!("{name}:8101").into()
}

impl MemoryCluster {
    fn without_nodes(setup: Setup) -> Self {
        let (rng, network) = (SeededRng::from_seed(setup.seed), Arc::default());
        MemoryCluster { nodes: Vec::new(), hosts: Vec::new(), network, rng, setup }
    }

    /// Starts the nodes, which have not formed a cluster yet.
    pub fn new(setup: Setup) -> Self {
        let mut cluster = MemoryCluster::without_nodes(setup);
        cluster.setup.names.clone().into_iter().for_each(|name| cluster.add_node(name));
        cluster
    }

    /// Starts copies of this cluster's disks as `--as-new-cluster NAME` does. `setup` must have the
    /// same node names. The copies add to this cluster's message trace.
    pub fn fork(&self, name: &str, setup: Setup) -> Self {
        let message_trace = self.setup.message_trace.clone();
        let mut clone = MemoryCluster::without_nodes(Setup { message_trace, ..setup });
        for (index, host) in self.hosts.iter().enumerate() {
            let store = Arc::new(MemoryStore::new(0));
            store.restore(host.store.snapshot());
            clone.hosts.push(Host { store, modules: host.modules.clone(), process: None });
            let mut membership = host.membership().expect("the node has started");
            assert!(membership.fork_cluster(name), "the node belongs to no cluster");
            let node = clone.start_process(index, Some(membership));
            clone.nodes.push(node);
        }
        clone
    }

    /// Starts a node with an empty disk.
    pub fn add_node(&mut self, name: &'static str) {
        if !self.setup.names.contains(&name) {
            self.setup.names.push(name);
        }
        let store = Arc::new(MemoryStore::new(self.rng.next_u64()));
        self.hosts.push(Host { store, modules: Arc::default(), process: None });
        let node = self.start_process(self.nodes.len(), None);
        self.nodes.push(node);
    }

    /// Starts a simulated cluster with the built-in modules, and waits until it is ready.
    pub async fn start(setup: Setup) -> Self {
        assert!(simulated::is_active(), "call `enter_simulation` first");
        let cluster = MemoryCluster::new(setup);
        wait_until("the cluster is ready", async || cluster.is_ready()).await;
        cluster.nodes[0]
            .admin
            .propose_built_ins(modules::built_in_modules())
            .await
            .expect("modules");
        cluster
    }

    /// Returns whether every node is ready, and sees all nodes as serving members.
    pub fn is_ready(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.readiness.check_for_load_balancer().is_ok()
                && node.cluster.serving_members().len() == self.nodes.len()
        })
    }

    /// Creates or replaces a table, and waits until all nodes have the change.
    pub async fn set_table(&self, name: &str, definition: TableDefinition) {
        let node = &self.nodes[0];
        let base = node.catalog().table(name).cloned().map(Box::new);
        let change =
            CatalogChange::SetTable { name: name.into(), definition, base, file_edit: None };
        node.admin.publish_catalog_change(change, 60_000).await.expect("the change is valid");
        let is_known = async || self.nodes.iter().all(|other| other.tables() == node.tables());
        wait_until("all nodes have the table", is_known).await;
    }

    /// Waits until a job has a status that satisfies `condition`. Returns its node and the status.
    pub async fn wait_for_job(
        &self,
        name: &str,
        condition: impl Fn(&JobStatus) -> bool,
    ) -> (usize, JobStatus) {
        let find = || {
            let nodes = self.nodes.iter().enumerate();
            nodes.filter(|(_, node)| !node.readiness.is_shutting_down()).find_map(
                |(index, node)| {
                    let mut jobs = node.diagnostics.local_jobs().into_iter();
                    Some((index, jobs.find(|job| job.name == name && condition(job))?))
                },
            )
        };
        wait_until(&format!("{name} has the expected status"), async || find().is_some()).await;
        find().expect("a job")
    }

    /// Partitions all nodes from each other, or heals the partition.
    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.network.is_partitioned.store(is_partitioned, Ordering::Relaxed);
    }

    /// Crashes a node. Nothing that its remaining tasks do reaches the network or its disk.
    pub fn kill(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let (endpoint, _) = host.process.take().expect("the node is running");
        endpoint.is_killed.store(true, Ordering::Relaxed);
        self.network.inboxes.lock().unwrap().remove(&address(self.setup.names[index]));
        let disk = MemoryStore::new(0);
        disk.restore(host.store.snapshot());
        host.store = Arc::new(disk);
        self.nodes[index].begin_shutdown();
    }

    /// Replaces a killed node's disk with an empty one.
    pub fn wipe(&mut self, index: usize) {
        self.hosts[index].store = Arc::new(MemoryStore::new(self.rng.next_u64()));
    }

    /// Starts a killed node from its disk.
    pub fn restart(&mut self, index: usize) {
        assert!(self.hosts[index].process.is_none(), "the node is running");
        self.nodes[index] = self.start_process(index, self.hosts[index].membership());
    }

    /// Copies a node's disk.
    pub fn snapshot(&self, index: usize) -> DiskSnapshot {
        DiskSnapshot(self.hosts[index].store.snapshot())
    }

    /// Replaces a killed node's disk with an earlier copy.
    pub fn roll_back(&mut self, index: usize, snapshot: DiskSnapshot) {
        self.hosts[index].store.restore(snapshot.0);
    }

    /// Restarts each node that has detected a rollback of its Raft state, without that state. The
    /// server does this every second.
    pub fn restart_outdated_nodes(&mut self) {
        for index in 0..self.nodes.len() {
            if self.hosts[index].process.is_none()
                || !self.nodes[index].members.is_strict_outdated()
            {
                continue;
            }
            self.kill(index);
            let mut disk = self.snapshot(index);
            let empty = MemoryStore::new(self.rng.next_u64()).snapshot();
            disk.0.restore_file(STRICT_FILE_INDEX, &empty);
            self.roll_back(index, disk);
            let mut membership = self.hosts[index].membership();
            membership.iter_mut().for_each(MembershipRecord::mark_data_lost);
            self.nodes[index] = self.start_process(index, membership);
        }
    }

    fn start_process(&mut self, index: usize, membership: Option<MembershipRecord>) -> Arc<Node> {
        let (Setup { names, clock, latency, .. }, host) = (&self.setup, &mut self.hosts[index]);
        let (name, store, latency) = (names[index], host.store.clone(), *latency);
        let identity = NodeIdentity {
            node: NodeId::from_name(name),
            name: name.into(),
            address: address(name),
            weight_milli: 1000,
            zone: format!("zone of {name}").into(),
            wire_version: format::NEWEST,
            seeds: names.iter().copied().map(address).collect(),
            partitions: self.setup.partitions,
            replicas: 3,
        };
        let endpoint = Arc::new(Endpoint {
            network: self.network.clone(),
            node: identity.node,
            is_killed: false.into(),
            message_trace: self.setup.message_trace.clone(),
        });
        let startup = Startup {
            identity,
            timing: GossipTiming::default(),
            membership,
            bootstrap_options: Default::default(),
            repair_settings: Default::default(),
            rng: SeededRng::from_seed(self.rng.next_u64()),
        };
        let (machine, effects) = startup.recover(&*store, clock.now()).expect("a readable store");
        let bytes = machine.encode_membership_record().into();
        store.submit(StoreRequest::PutMeta { name: MEMBERSHIP_RECORD, bytes }, Box::new(drop));
        let services = NodeServices {
            clock: clock.clone(),
            store,
            module_runner: host.modules.clone(),
            modules: host.modules.clone(),
            metrics: Arc::default(),
        };
        let node = Node::new(name.into(), machine, services);
        let (inbox, mut messages) = mpsc::unbounded_channel();
        self.network.inboxes.lock().unwrap().insert(address(name), inbox);
        let receiver = Arc::downgrade(&node);
        tokio::spawn(async move {
            while let Some((sent_at, input)) = messages.recv().await {
                if sent_at.elapsed() < latency {
                    sleep_until(sent_at + latency).await;
                }
                let Some(node) = receiver.upgrade() else { return };
                node.driver.step(input);
            }
        });
        node.start(endpoint.clone(), effects, |_| {});
        host.process = Some((endpoint, (self.setup.on_start)(&node)));
        node
    }
}
