//! Real nodes over stores in memory, in one process.
//!
//! Promises: their clock moves only when a test moves it, so nothing times out by itself; a node
//! alone is ready at once. Its modules are in plain Rust, see [`modules`].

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

/// When the nodes are made, in milliseconds since 1970.
pub const BEGIN_MS: u64 = 1_700_000_000_000;
/// How far the clock moves at a time while nodes find each other.
const STEP_MS: u64 = 20;
/// In how many such steps they must have done so.
const MAX_STEPS: u32 = 10_000;

/// Connects the nodes of a world.
struct Wires {
    ends: Mutex<BTreeMap<Address, Weak<Node>>>,
    are_cut: AtomicBool,
}

/// A node's end of the wires.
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
            // The node that sends is in the middle of a step.
            tokio::spawn(async move { to.step(Input::Peer { from, message }) });
        }
    }
}

/// Some nodes of a cluster.
pub struct World {
    /// The first one serves the tests' requests.
    pub nodes: Vec<Arc<Node>>,
    /// The metrics of the first node.
    pub metrics: Arc<Metrics>,
    pub clock: ManualClock,
    wires: Arc<Wires>,
}

/// The tables that every world has.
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
    /// A node alone, which is ready.
    pub async fn new() -> Self {
        World::of(&["a"]).await
    }

    /// The nodes of a cluster, once all of them are ready.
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

    /// Nodes that have only just been made: they know of no cluster, and the wires between them are
    /// cut.
    pub fn starting(names: &[&str]) -> Self {
        let clock = ManualClock::default();
        clock.advance_ms(BEGIN_MS);
        let wires = Arc::new(Wires { ends: Mutex::default(), are_cut: AtomicBool::new(true) });
        let made = names.iter().map(|name| start(name, names, &clock, &wires));
        let (nodes, mut metrics): (_, Vec<_>) = made.unzip();
        World { nodes, metrics: metrics.swap_remove(0), clock, wires }
    }

    /// A table's definition, as the first node knows it.
    pub fn definition(&self, table: &str) -> Option<TableDefinition> {
        let tables = self.nodes[0].tables();
        tables.get(table).map(|table| table.definition.clone())
    }

    /// Cuts all wires between the nodes, or mends them.
    pub fn cut(&self, are_cut: bool) {
        self.wires.are_cut.store(are_cut, Ordering::Relaxed);
    }

    /// Lets time pass until this holds for every node.
    pub async fn pass_until(&self, holds: impl Fn(&Node) -> bool) {
        for _ in 0..MAX_STEPS {
            if self.nodes.iter().all(|node| holds(node)) {
                return;
            }
            self.clock.advance_ms(STEP_MS);
            for node in &self.nodes {
                node.step(Input::Tick);
                // What nodes say to each other, and what their stores answer, is on its way.
                tokio::task::yield_now().await;
            }
        }
        panic!("{MAX_STEPS} steps, and nothing came of it");
    }
}

/// Makes one of these nodes and lets it look for the others.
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
