//! Deterministic simulation testing: runs clusters of the server's state machines on a simulated
//! network, disks and clocks.
//!
//! A [`Simulation`] holds several nodes, each a [`Machine`] with a [`MemoryStore`], and one event
//! queue in virtual time. Messages go through the real wire codec and can be delayed, lost,
//! duplicated and reordered. Links can fail in one direction or stall. Nodes can crash at any
//! event, pause or slow down, and restart with or without data loss.
//!
//! Guarantees: the same seed and the same calls produce the same sequence of events, which
//! [`Simulation::trace_hash`] verifies.
//!
//! - Environment: `network`, `disk`, `clocks`, `module_runner` and `admission`.
//! - Inputs: `faults` injects faults, `workload` runs clients, and `strict` adds a strict table.
//! - Verification: `check` compares the client history with the protocol's invariants.
//! - Search: `explore` runs seeds and shrinks failures. `seeds` lists the seeds that every build
//!   runs.
//! - Passive observers: `audit`, `coverage`, `detection` and `trace`.
//! - `module_simulation` tests a user's merge module in a simulated cluster.
//!
//! [`MemoryStore`]: crate::store::memory::MemoryStore

use kinfold_base::clock;
use kinfold_protocol::{self as protocol, format};
use kinfold_reconcile as reconcile;
use kinfold_store as store;

mod asking;
mod audit;
pub mod backup;
mod change_readers;
mod check;
mod clocks;
pub mod coverage;
pub mod detection;
mod disk;
mod expiry;
pub mod explore;
pub mod faults;
mod guests;
pub mod history;
mod identity;
mod kinds;
mod lists;
pub mod members;
#[cfg(test)]
mod model;
#[cfg(test)]
mod mutants;
mod network;
pub mod plan;
mod play;
mod publish;
#[cfg(test)]
mod repair;
pub mod seeds;
pub mod settings;
mod strict;
pub mod tables;
mod trace;
#[cfg(test)]
mod transcripts;
pub mod trial;
mod violation;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;

use self::asking::Patience;
use self::audit::StoreAudit;
use self::clocks::NodeClock;
use self::coverage::Coverage;
use self::detection::{Detection, End};
use self::disk::{Disk, set_of};
use self::guests::{Modules, Scene};
use self::members::Standing;
use self::network::{Frame, Network};
use self::play::Doom;
pub use self::settings::{CALM_UPKEEP, HECTIC_UPKEEP, NO_UPKEEP, Settings};
pub use self::tables::{RAW_TABLE, UNION_TABLE};
use self::trace::Tracer;
pub use self::violation::Violation;
use crate::clock::Dice;
use crate::protocol::catalog::{Applied, Digest};
use crate::protocol::changes::Changes;
use crate::protocol::dot::Dot;
use crate::protocol::effect::{
    Address, GuestReply, Input, JobId, Page, RequestId, StoreError, StoreReply, StoreRequest,
};
use crate::protocol::id::{ItemKey, NodeId, Partition, Position, TableId};
use crate::protocol::machine::{Machine, PublishRefused};
use crate::protocol::membership::{Identity, Pace};
use crate::protocol::message::{ItemRequest, Message, Refusal, Response};
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::request::Response as StrictResponse;
use crate::protocol::time::Now;
use crate::store::Store;

/// An entry in the simulation's event queue.
enum Event {
    Tick {
        node: usize,
        life: u64,
    },
    Deliver(Frame),
    Undelivered {
        node: usize,
        life: u64,
        to: NodeId,
        message: Box<Message>,
        /// Whether delivery failed because the negotiated wire version cannot encode the message.
        unsaid: bool,
    },
    /// The connection to a crashed peer is reset.
    Disconnected {
        node: usize,
        life: u64,
        peer: NodeId,
    },
    /// A node's store commits its next queued write.
    Commit {
        node: usize,
        life: u64,
    },
    /// A node's store executes a read.
    ReadNow {
        node: usize,
        life: u64,
        job: JobId,
        request: Box<StoreRequest>,
    },
    Stored {
        node: usize,
        life: u64,
        job: JobId,
        reply: Box<Result<StoreReply, StoreError>>,
    },
    Guest {
        node: usize,
        life: u64,
        job: JobId,
        reply: GuestReply,
    },
    /// A node that was not admitted to the cluster tries to start again.
    Knock {
        node: usize,
        life: u64,
    },
    /// A resumed node receives a client request that arrived while it was paused.
    Asked {
        node: usize,
        life: u64,
        request: RequestId,
        item: Box<ItemRequest>,
        asked_ms: u64,
    },
    /// A client request for a strict table reaches a node.
    AskedStrict {
        node: usize,
        life: u64,
        input: Box<Input>,
        asked_ms: u64,
    },
    /// A node finishes writing a received module to disk.
    Kept {
        node: usize,
        life: u64,
        digest: Digest,
    },
}

/// The durable and volatile state of one simulated node.
struct SimNode {
    identity: Identity,
    disk: Disk,
    clock: NodeClock,
    modules: Modules,
    /// The node's state machine, or `None` while the node is down.
    machine: Option<Machine>,
    /// Incremented at each start. Events addressed to earlier incarnations are dropped.
    life: u64,
    started_ms: u64,
    /// When and how the node last crashed.
    end: Option<End>,
    /// Factor by which all of the node's delays are multiplied.
    slowness: u64,
    /// Events buffered while the node is paused. `None` if it is not paused.
    paused: Option<Vec<Event>>,
    /// Start time of the node's latest pause.
    paused_ms: u64,
    /// A pending crash that interrupts the node in the middle of a future event.
    doomed: Option<Doom>,
    standing: Standing,
}

/// A simulated cluster: its nodes, network, event queue and observers.
pub struct World {
    settings: Settings,
    pub now_ms: u64,
    /// Pending events, ordered by virtual time and then by scheduling order.
    events: BTreeMap<(u64, u64), Event>,
    planned: u64,
    /// Number of events processed so far.
    pub happened: u64,
    dice: Dice,
    nodes: Vec<SimNode>,
    by_address: BTreeMap<Address, usize>,
    network: Network,
    /// Responses to item requests that the test has not consumed yet.
    pub responses: BTreeMap<RequestId, Response>,
    /// Results of catalog changes that the test has not consumed yet.
    pub outcomes: BTreeMap<RequestId, Result<Applied, PublishRefused>>,
    /// Scan responses that the test has not consumed yet.
    pages: BTreeMap<RequestId, Result<Page, Refusal>>,
    /// Change feed responses that the test has not consumed yet.
    changes: BTreeMap<RequestId, Result<Changes, Refusal>>,
    /// Strict table responses that the test has not consumed yet.
    strict_responses: BTreeMap<RequestId, StrictResponse>,
    /// Partition and key of each item in the strict table. Empty if the run has no strict table.
    strict_places: Vec<(Partition, ItemKey)>,
    /// Number of times that a node discarded its outdated strict table data.
    strict_set_aside: u64,
    next_request: u64,
    patience: Patience,
    /// The value written under each dot, for checking that dots are unique.
    pub minted: BTreeMap<Dot, Option<Bytes>>,
    /// Tables in which clients write each value only once, so that a value identifies its write.
    registers: BTreeSet<TableId>,
    dots: BTreeMap<Bytes, Dot>,
    /// Total number of row changes across all stores.
    pub row_writes: u64,
    /// The first invariant violation, which ends the run.
    pub violation: Option<Violation>,
    pub detection: Detection,
    /// The checks that this run evaluated, and the exemptions that it needed.
    coverage: Coverage,
    audit: StoreAudit,
    /// Whether running nodes periodically repeat their admission check. Set if faults can give a
    /// node a wrong identity.
    may_be_mistaken: bool,
    scene: Scene,
    tracer: Option<Tracer>,
    trace: DefaultHasher,
}

fn address(node: usize) -> Address {
    format!("10.0.0.{}:1", node + 1).into()
}

/// Number of nodes that every node lists as gossip seeds.
const SEEDS: usize = 3;

impl World {
    /// Creates a cluster and starts all its nodes.
    pub fn new(seed: u64, settings: Settings) -> Self {
        let scene = match settings.follows {
            true => Scene::followed(),
            false => Scene::default(),
        };
        World::of(seed, settings, scene)
    }

    /// Creates and starts a cluster with custom tables and modules.
    fn of(seed: u64, settings: Settings, scene: Scene) -> Self {
        let mut world = World {
            settings,
            now_ms: 0,
            events: BTreeMap::new(),
            planned: 0,
            happened: 0,
            dice: Dice::from_seed(seed),
            nodes: Vec::new(),
            by_address: BTreeMap::new(),
            network: Network::default(),
            responses: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            pages: BTreeMap::new(),
            changes: BTreeMap::new(),
            strict_responses: BTreeMap::new(),
            strict_places: Vec::new(),
            strict_set_aside: 0,
            next_request: 0,
            patience: Patience::default(),
            minted: BTreeMap::new(),
            registers: BTreeSet::new(),
            dots: BTreeMap::new(),
            row_writes: 0,
            violation: None,
            detection: Detection::default(),
            coverage: Coverage::default(),
            audit: StoreAudit::default(),
            may_be_mistaken: false,
            scene,
            tracer: None,
            trace: DefaultHasher::new(),
        };
        for _ in 0..settings.nodes {
            world.add();
        }
        for node in 0..settings.nodes {
            world.start(node);
        }
        world
    }

    /// Starts recording a per-item event trace.
    pub fn keep_story(&mut self) {
        self.tracer = Some(Tracer::default());
    }

    /// Adds a stopped node and returns its index. When started, it joins through the seed nodes.
    pub fn add(&mut self) -> usize {
        let node = self.nodes.len();
        let name = format!("n{node}");
        let identity = Identity {
            node: NodeId::of(&name),
            name: name.into(),
            address: address(node),
            weight_milli: 1000,
            zone: "z".into(),
            wire_version: format::NEWEST,
            seeds: (0..self.settings.nodes.min(SEEDS)).map(address).collect(),
            partitions: self.settings.partitions,
            replicas: 3,
        };
        self.by_address.insert(address(node), node);
        let disk = Disk::new(self.dice.next_u64());
        self.nodes.push(SimNode {
            identity,
            disk,
            clock: NodeClock::default(),
            modules: Modules::default(),
            machine: None,
            life: 0,
            started_ms: 0,
            end: None,
            slowness: 1,
            paused: None,
            paused_ms: 0,
            doomed: None,
            standing: Standing::Member,
        });
        node
    }

    fn now(&self, node: usize) -> Now {
        self.nodes[node].clock.now(self.now_ms)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.dice.next_u64() % bound.max(1)
    }

    /// Returns the factor by which a node's delays are multiplied.
    fn slowness(&self, node: usize) -> u64 {
        self.nodes[node].slowness
    }

    fn plan(&mut self, in_ms: u64, event: Event) {
        self.planned += 1;
        self.events.insert((self.now_ms + in_ms, self.planned), event);
    }

    /// Records an invariant violation. Only the first is kept, because later ones are usually its
    /// consequences.
    fn violated(&mut self, invariant: u8, item: Option<&ItemKey>, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            let what = what();
            self.tell(item, || format!("VIOLATED: {what}"));
            self.violation =
                Some(Violation { invariant, item: item.cloned(), at_ms: self.now_ms, what });
        }
    }

    /// Appends an event to the trace, if tracing is enabled.
    fn tell(&mut self, item: Option<&ItemKey>, text: impl FnOnce() -> String) {
        if let Some(tracer) = &mut self.tracer {
            tracer.tell(self.now_ms, item, text());
        }
    }

    /// Returns the most recent trace lines for an item and for the cluster. Empty if tracing is
    /// disabled.
    pub fn story(&self, item: Option<&ItemKey>) -> Vec<String> {
        let tracer = self.tracer.as_ref();
        tracer.map_or_else(Vec::new, |tracer| tracer.story(item))
    }

    /// Starts a new incarnation of a node from its stored state, if it passes the admission check.
    pub fn start(&mut self, node: usize) {
        assert!(self.nodes[node].machine.is_none(), "the node is up");
        let Some(persisted) = self.admit(node) else {
            return;
        };
        let seed = self.dice.next_u64();
        let now = self.now(node);
        let pace = Pace::new(self.settings.gossip_interval_ms);
        // Add the current members to the seed list, as an operator would, because the original
        // seeds may have left.
        let members: Vec<_> = self.members().into_iter().map(address).collect();
        let seeds = &mut self.nodes[node].identity.seeds;
        let missing = members.into_iter().filter(|seed| !seeds.contains(seed));
        let missing: Vec<_> = missing.collect();
        seeds.extend(missing);
        let sim = &mut self.nodes[node];
        sim.life += 1;
        sim.started_ms = self.now_ms;
        // Every third incarnation uses the 0.1 wire version, so that restarts exercise upgrades,
        // downgrades and mixed-version clusters.
        let is_first = (node as u64 + sim.life).is_multiple_of(3);
        sim.identity.wire_version =
            if self.settings.mixes_releases && is_first { format::FIRST } else { format::NEWEST };
        let life = sim.life;
        let mut dice = Dice::from_seed(seed);
        let (mut machine, mut effects) = Machine::new(
            sim.identity.clone(),
            pace,
            persisted,
            sim.disk.store.incarnation(),
            now,
            Box::new(move || dice.next_u64()),
        );
        machine.set_upkeep(self.settings.upkeep);
        let kept = sim.disk.store.strict().expect("memory is readable");
        effects.extend(machine.keep_strict(kept));
        // Every node's config file defines the same tables.
        let propose = self.scene.tables.clone();
        let (_, more) = machine.change_catalog(now, |catalog| propose(catalog));
        effects.extend(more);
        let sim = &mut self.nodes[node];
        self.registers = tables::registers(machine.tables());
        sim.machine = Some(machine);
        self.note_start(node);
        self.trouble_node(node);
        self.forget_opinions(node);
        let name = self.name(node);
        self.tell(None, || format!("{name} starts"));
        let tick_ms = self.settings.tick_ms;
        self.plan(tick_ms, Event::Tick { node, life });
        self.carry_out(node, effects);
        self.show_shelf(node);
    }

    /// Crashes a node immediately. Uncommitted writes are lost.
    pub fn crash(&mut self, node: usize) {
        self.end(node, false);
    }

    /// Terminates a node's process. If `silent`, its host drops packets instead of refusing
    /// connections.
    fn end(&mut self, node: usize, silent: bool) {
        let at_ms = self.now_ms;
        let sim = &mut self.nodes[node];
        sim.machine = None;
        sim.disk.queue.clear();
        sim.paused = None;
        sim.doomed = None;
        sim.end = Some(End { at_ms, silent });
        self.note(&[1, node as u8]);
        let name = self.name(node);
        self.tell(None, || {
            let how = if silent { " in silence" } else { "" };
            format!("{name} ends{how}")
        });
        if !silent {
            self.break_connections(node);
        }
    }

    /// Erases a node's disk. The node must be down.
    pub fn wipe(&mut self, node: usize) {
        assert!(self.nodes[node].machine.is_none(), "the node is up");
        let incarnation = self.dice.next_u64();
        self.nodes[node].disk = Disk::new(incarnation);
    }

    /// Returns true if the node is running or paused.
    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].machine.is_some()
    }

    /// Cuts a link in one direction.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.network.cut(from, to);
    }

    /// Restores all cut links. Does not restart nodes or stop random message loss.
    pub fn mend(&mut self) {
        self.network.mend_all();
    }

    /// Restores all cut links, disables background message loss and duplication, and restarts
    /// crashed nodes.
    pub fn heal(&mut self) {
        self.network.mend_all();
        self.settings.loss = 0;
        self.settings.duplication = 0;
        self.start_all();
    }

    /// Cancels scheduled crashes and starts every member that is down.
    fn start_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.nodes[node].doomed = None;
            let returns = matches!(self.nodes[node].standing, Standing::Member | Standing::Leaving);
            if returns && !self.is_up(node) {
                self.start(node);
            }
        }
    }

    /// Returns the number of nodes, including those that are down.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the protocol-level id of the node at this index.
    pub fn node_id(&self, node: usize) -> NodeId {
        self.nodes[node].identity.node
    }

    /// Returns a node's name for the trace, or an empty string if tracing is disabled.
    fn name(&self, node: usize) -> String {
        if self.tracer.is_some() { format!("n{node}") } else { String::new() }
    }

    /// Returns true if the simulation has no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns an item's sibling set in a node's store. Empty if the row is missing or unreadable.
    pub fn stored(&self, node: usize, table: &str, key: &[u8]) -> SiblingSet {
        let machine = self.nodes.iter().find_map(|sim| sim.machine.as_ref());
        let found = machine.and_then(|machine| {
            let ring = machine.ring()?;
            let id = machine.tables().get(table)?.id;
            let partition = ring.partition(Position::of(table, key));
            let key = ItemKey::new(id, key, None);
            set_of(&self.nodes[node].disk.store, partition, &key).ok()
        });
        found.unwrap_or_default()
    }

    /// Processes events until virtual time has advanced by `duration_ms`.
    pub fn run(&mut self, for_ms: u64) {
        let until_ms = self.now_ms + for_ms;
        while let Some(entry) = self.events.first_entry() {
            let at_ms = entry.key().0;
            if at_ms > until_ms {
                break;
            }
            let event = entry.remove();
            self.now_ms = at_ms;
            self.happen(event);
        }
        self.now_ms = until_ms;
    }

    /// Runs until `done` returns true. Returns false on timeout.
    pub fn run_until(&mut self, at_most_ms: u64, done: impl Fn(&World) -> bool) -> bool {
        let until_ms = self.now_ms + at_most_ms;
        while self.now_ms < until_ms {
            if done(self) {
                return true;
            }
            self.run(self.settings.tick_ms);
        }
        done(self)
    }

    fn note(&mut self, bytes: &[u8]) {
        self.trace.write_u64(self.now_ms);
        self.trace.write(bytes);
    }

    /// Returns a hash of all messages and responses so far, for checking determinism.
    pub fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }
}
