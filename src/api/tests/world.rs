//! An in-process test cluster of real nodes with in-memory stores.
//!
//! Guarantees: the clock only advances when a test advances it, so nothing times out on its own. A
//! single node is ready immediately. The merge modules are native Rust fakes, see [`modules`].

pub mod modules;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use self::modules::Shelf;
use crate::clock::{Clock, Dice, ManualClock};
use crate::metrics::Metrics;
use crate::node::{Node, Ports};
use crate::protocol::catalog::{QuorumSize, TableDefinition};
use crate::protocol::effect::{Address, Input};
use crate::protocol::id::NodeId;
use crate::protocol::machine::Machine;
use crate::protocol::membership::{Identity, Pace};
use crate::protocol::message::Message;
use kinfold_store::memory::MemoryStore;
use kinfold_transport::Transport;

/// The initial time of the test clock, in milliseconds since the Unix epoch.
pub const BEGIN_MS: u64 = 1_700_000_000_000;
/// The clock advances by this many milliseconds between checks of a wait condition.
const STEP_MS: u64 = 20;
/// A wait fails after this many clock steps.
const MAX_STEPS: u32 = 10_000;

/// An in-memory network between the nodes of a test cluster.
struct Wires {
    ends: Mutex<BTreeMap<Address, Weak<Node>>>,
    are_cut: AtomicBool,
}

/// One node's connection to the test network.
struct End {
    wires: Arc<Wires>,
    node: NodeId,
}

impl Transport for End {
    fn send(&self, _: NodeId, address: &Address, message: Message) {
        self.contact(address, message);
    }

    fn contact(&self, address: &Address, message: Message) {
        let to = self.wires.ends.lock().unwrap().get(address).cloned();
        let (from, is_cut) = (self.node, self.wires.are_cut.load(Ordering::Relaxed));
        if let Some(to) = to.and_then(|to| to.upgrade()).filter(|_| !is_cut) {
            // Deliver asynchronously, because the sender is still inside a state machine step.
            tokio::spawn(async move { to.step(Input::Peer { from, message }) });
        }
    }
}

/// An in-process cluster with a manual clock.
pub struct World {
    /// The cluster's nodes. The first one serves the test's HTTP requests.
    pub nodes: Vec<Arc<Node>>,
    /// The metrics of the first node.
    pub metrics: Arc<Metrics>,
    pub clock: ManualClock,
    wires: Arc<Wires>,
}

/// Returns the tables that every test cluster starts with.
fn tables() -> BTreeMap<String, TableDefinition> {
    let plain = || TableDefinition {
        r: QuorumSize::Count(1),
        w: QuorumSize::Count(1),
        max_value_bytes: 1000,
        ..TableDefinition::default()
    };
    let with =
        |reconciler: &str| TableDefinition { reconciler: Some(reconciler.into()), ..plain() };
    let sorted = TableDefinition { sort_keys: true, ..plain() };
    let few = TableDefinition { max_siblings: 2, ..plain() };
    BTreeMap::from(
        [
            ("raw", plain()),
            ("folded", with("lines")),
            ("counters", with("sum")),
            ("sorted", sorted),
            ("few", few),
        ]
        .map(|(name, definition)| (name.to_owned(), definition)),
    )
}

impl World {
    /// Starts a single-node cluster and waits until it is ready.
    pub async fn new() -> Self {
        World::of(&["a"]).await
    }

    /// Starts a cluster with these node names and waits until all nodes are ready.
    pub async fn of(names: &[&str]) -> Self {
        let world = World::starting(names);
        world.cut(false);
        world
            .pass_until(|node| {
                let members = node.cluster_view().members;
                let owners = members.iter().filter(|member| member.partitions > 0);
                owners.count() == names.len() && node.invitation().is_ok()
            })
            .await;
        let node = &world.nodes[0];
        let built_in = modules::built_in();
        node.propose_built_ins(built_in).await.expect("modules");
        node.apply_config_tables(tables()).await.expect("tables");
        world.pass_until(|node| node.tables().len() == tables().len()).await;
        world
    }

    /// Starts nodes that are partitioned from each other and have not formed a cluster yet.
    pub fn starting(names: &[&str]) -> Self {
        let clock = ManualClock::default();
        clock.advance_ms(BEGIN_MS);
        let wires = Arc::new(Wires { ends: Mutex::default(), are_cut: AtomicBool::new(true) });
        let made = names.iter().map(|name| start(name, names, &clock, &wires));
        let (nodes, mut metrics): (_, Vec<_>) = made.unzip();
        World { nodes, metrics: metrics.swap_remove(0), clock, wires }
    }

    /// Returns a table's definition from the first node's catalog, or `None` if there is no such
    /// table.
    pub fn definition(&self, table: &str) -> Option<TableDefinition> {
        let tables = self.nodes[0].tables();
        tables.get(table).map(|table| table.definition.clone())
    }

    /// Partitions all nodes from each other, or heals the partition.
    pub fn cut(&self, are_cut: bool) {
        self.wires.are_cut.store(are_cut, Ordering::Relaxed);
    }

    /// Advances the clock until `condition` is true for every node. Panics after `MAX_CLOCK_STEPS`
    /// steps.
    pub async fn pass_until(&self, holds: impl Fn(&Node) -> bool) {
        for _ in 0..MAX_STEPS {
            if self.nodes.iter().all(|node| holds(node)) {
                return;
            }
            self.clock.advance_ms(STEP_MS);
            for node in &self.nodes {
                node.step(Input::Tick);
                // Yield so that in-flight peer messages and store replies are delivered.
                tokio::task::yield_now().await;
            }
        }
        panic!("{MAX_STEPS} steps, and nothing came of it");
    }
}

/// Starts the node `name`, with all of `names` as its seed nodes.
fn start(
    name: &str,
    names: &[&str],
    clock: &ManualClock,
    wires: &Arc<Wires>,
) -> (Arc<Node>, Arc<Metrics>) {
    let address = |name: &str| Address::from(format!("{name}:8101"));
    let identity = Identity {
        node: NodeId::of(name),
        name: name.into(),
        address: address(name),
        weight_milli: 1000,
        zone: format!("zone of {name}").into(),
        wire_version: crate::format::NEWEST,
        seeds: names.iter().copied().map(address).collect(),
        partitions: 256,
        replicas: 3,
    };
    let (node, listens_at) = (identity.node, identity.address.clone());
    let mut dice = Dice::from_seed(node.0);
    let incarnation = dice.next_u64();
    let (machine, first) = Machine::new(
        identity,
        Pace::default(),
        None,
        incarnation,
        clock.now(),
        Box::new(move || dice.next_u64()),
    );
    let (shelf, metrics) = (Arc::new(Shelf::default()), Arc::new(Metrics::new()));
    let ports = Ports {
        clock: Arc::new(clock.clone()),
        store: Arc::new(MemoryStore::new(incarnation)),
        guests: shelf.clone(),
        modules: shelf,
        metrics: metrics.clone(),
    };
    let end = End { wires: wires.clone(), node };
    let node = Node::new(name.into(), machine, ports);
    node.start(Arc::new(end), first, |_| {});
    let end = Arc::downgrade(&node);
    wires.ends.lock().unwrap().insert(listens_at, end);
    (node, metrics)
}
