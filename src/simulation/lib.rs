//! The simulator: whole clusters of the machines that the server runs, on a simulated network,
//! disks and clocks, from a seed.
//!
//! A [`World`] holds some nodes, each a [`Machine`] over a [`MemoryStore`], and one queue of events
//! in virtual time. Messages pass through the wire's codec and may be delayed, lost, repeated and
//! reordered; links fail one way or hold messages back; nodes crash at any event, pause, are slow,
//! and come back with what their disk holds, or with less. Promises: the same seed and the same
//! calls give the same run, event for event ([`World::trace_hash`] shows it).
//!
//! `network.rs`, `disk.rs`, `clocks.rs` and `guests.rs` simulate what nodes run on, `identity.rs`
//! decides which may start, `faults.rs` causes faults, `workload.rs` runs clients, `check.rs`
//! checks the invariants of the protocol against what clients saw, `explore.rs` plays seeds and
//! reduces failures, and `seeds.rs` lists those that every build plays. `audit.rs`, `coverage.rs`,
//! `detection.rs` and `trace.rs` only observe. `strict.rs` adds a strict table, and `trial/` has such
//! a cluster fold with a user's module.
//!
//! [`MemoryStore`]: crate::store::memory::MemoryStore

// The crates on which the simulator builds.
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

/// An event that will happen.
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
        /// Whether the peer is up, but its release cannot express the message.
        unsaid: bool,
    },
    /// The connection to a killed process breaks.
    Disconnected {
        node: usize,
        life: u64,
        peer: NodeId,
    },
    /// The store of a node makes its next change.
    Commit {
        node: usize,
        life: u64,
    },
    /// The store of a node reads.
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
    /// A node that was not admitted tries again.
    Knock {
        node: usize,
        life: u64,
    },
    /// A paused process goes on and finds a client's request in its sockets.
    Asked {
        node: usize,
        life: u64,
        request: RequestId,
        item: Box<ItemRequest>,
        asked_ms: u64,
    },
    /// A client's request for a strict table reaches a node.
    AskedStrict {
        node: usize,
        life: u64,
        input: Box<Input>,
        asked_ms: u64,
    },
    /// A module that arrived is on disk.
    Kept {
        node: usize,
        life: u64,
        digest: Digest,
    },
}

/// One node: what survives a crash, and what does not.
struct SimNode {
    identity: Identity,
    disk: Disk,
    clock: NodeClock,
    modules: Modules,
    /// None while it is down.
    machine: Option<Machine>,
    /// The number of this life: events of earlier lives have no effect.
    life: u64,
    started_ms: u64,
    /// How its last life ended.
    end: Option<End>,
    /// How many times slower than normal everything is that the node does.
    slowness: u64,
    /// While the node is paused: the events that wait for it.
    paused: Option<Vec<Event>>,
    /// When it was last paused.
    paused_ms: u64,
    /// After this many events its process ends, before it has completed the last one.
    doomed: Option<Doom>,
    standing: Standing,
}

/// A cluster, and everything that happens to it.
pub struct World {
    settings: Settings,
    pub now_ms: u64,
    /// By virtual time, then by the order in which events were planned.
    events: BTreeMap<(u64, u64), Event>,
    planned: u64,
    /// How many events have happened.
    pub happened: u64,
    dice: Dice,
    nodes: Vec<SimNode>,
    by_address: BTreeMap<Address, usize>,
    network: Network,
    /// The answers to clients, until the test takes them.
    pub responses: BTreeMap<RequestId, Response>,
    /// The answers to operators, in the same way.
    pub outcomes: BTreeMap<RequestId, Result<Applied, PublishRefused>>,
    /// The pages for clients, in the same way.
    pages: BTreeMap<RequestId, Result<Page, Refusal>>,
    /// The answers to readers of changes, in the same way.
    changes: BTreeMap<RequestId, Result<Changes, Refusal>>,
    /// The answers to clients of the strict table, in the same way.
    strict_responses: BTreeMap<RequestId, StrictResponse>,
    /// Where the items of the strict table are; empty if there is none.
    strict_places: Vec<(Partition, ItemKey)>,
    /// How often nodes have set their strict items aside.
    strict_set_aside: u64,
    next_request: u64,
    patience: Patience,
    /// Every minted dot, and the value of its write.
    pub minted: BTreeMap<Dot, Option<Bytes>>,
    /// The tables in which every value is written once, and the dot of each such value.
    registers: BTreeSet<TableId>,
    dots: BTreeMap<Bytes, Dot>,
    /// How many changes stores made to rows.
    pub row_writes: u64,
    /// The first violation; the run ends with it.
    pub violation: Option<Violation>,
    pub detection: Detection,
    /// The checks that this run evaluated, and the exemptions that it needed.
    coverage: Coverage,
    audit: StoreAudit,
    /// Whether nodes may have wrong identities, and check for that.
    may_be_mistaken: bool,
    scene: Scene,
    tracer: Option<Tracer>,
    trace: DefaultHasher,
}

fn address(node: usize) -> Address {
    format!("10.0.0.{}:1", node + 1).into()
}

/// How many of the nodes are seeds for all.
const SEEDS: usize = 3;

impl World {
    /// A cluster whose nodes all start at once.
    pub fn new(seed: u64, settings: Settings) -> Self {
        let scene = match settings.follows {
            true => Scene::followed(),
            false => Scene::default(),
        };
        World::of(seed, settings, scene)
    }

    /// A cluster with tables and modules of its own.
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

    /// Keeps the events of each item from here on.
    pub fn keep_story(&mut self) {
        self.tracer = Some(Tracer::default());
    }

    /// Adds a node that is not started yet. It has the first nodes as seeds, and will ask them to
    /// join.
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

    /// How many times slower than normal a node is.
    fn slowness(&self, node: usize) -> u64 {
        self.nodes[node].slowness
    }

    fn plan(&mut self, in_ms: u64, event: Event) {
        self.planned += 1;
        self.events.insert((self.now_ms + in_ms, self.planned), event);
    }

    /// An invariant does not hold. Only the first violation counts, because others follow from it.
    fn violated(&mut self, invariant: u8, item: Option<&ItemKey>, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            let what = what();
            self.tell(item, || format!("VIOLATED: {what}"));
            self.violation =
                Some(Violation { invariant, item: item.cloned(), at_ms: self.now_ms, what });
        }
    }

    /// Adds to the story of the run, if it is kept.
    fn tell(&mut self, item: Option<&ItemKey>, text: impl FnOnce() -> String) {
        if let Some(tracer) = &mut self.tracer {
            tracer.tell(self.now_ms, item, text());
        }
    }

    /// The last events of an item and of the cluster, as lines; none if no story was kept.
    pub fn story(&self, item: Option<&ItemKey>) -> Vec<String> {
        let tracer = self.tracer.as_ref();
        tracer.map_or_else(Vec::new, |tracer| tracer.story(item))
    }

    /// A node begins a life with what its store holds.
    pub fn start(&mut self, node: usize) {
        assert!(self.nodes[node].machine.is_none(), "the node is up");
        let Some(persisted) = self.admit(node) else {
            return;
        };
        let seed = self.dice.next_u64();
        let now = self.now(node);
        let pace = Pace::new(self.settings.gossip_interval_ms);
        // Seeds that left the cluster are of no use: operators keep the list up to date.
        let members: Vec<_> = self.members().into_iter().map(address).collect();
        let seeds = &mut self.nodes[node].identity.seeds;
        let missing = members.into_iter().filter(|seed| !seeds.contains(seed));
        let missing: Vec<_> = missing.collect();
        seeds.extend(missing);
        let sim = &mut self.nodes[node];
        sim.life += 1;
        sim.started_ms = self.now_ms;
        // Each start may be an upgrade or a downgrade: a third of all lives speak like 0.1, so that
        // every cluster has mixed releases at some time.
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

    /// A node stops at once. What its store had not committed is lost.
    pub fn crash(&mut self, node: usize) {
        self.end(node, false);
    }

    /// A node's process ends. Its machine then refuses connections, or is silent.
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

    /// Destroys the content of a node's disk; the node must be down.
    pub fn wipe(&mut self, node: usize) {
        assert!(self.nodes[node].machine.is_none(), "the node is up");
        let incarnation = self.dice.next_u64();
        self.nodes[node].disk = Disk::new(incarnation);
    }

    /// Whether a node runs.
    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].machine.is_some()
    }

    /// Cuts a link in one direction.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.network.cut(from, to);
    }

    /// Restores every link that was cut, and nothing else.
    pub fn mend(&mut self) {
        self.network.mend_all();
    }

    /// Starts every node that is down, and ends all faults of the network.
    pub fn heal(&mut self) {
        self.network.mend_all();
        self.settings.loss = 0;
        self.settings.duplication = 0;
        self.start_all();
    }

    /// Starts every node that is down.
    fn start_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.nodes[node].doomed = None;
            let returns = matches!(self.nodes[node].standing, Standing::Member | Standing::Leaving);
            if returns && !self.is_up(node) {
                self.start(node);
            }
        }
    }

    /// How many nodes there are, up or down.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The id of a node in the protocol.
    pub fn node_id(&self, node: usize) -> NodeId {
        self.nodes[node].identity.node
    }

    /// The name of a node for people.
    fn name(&self, node: usize) -> String {
        if self.tracer.is_some() { format!("n{node}") } else { String::new() }
    }

    /// Whether the world is empty; it never is.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The state of an item in a node's store.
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

    /// Plays events until the virtual time is this much later.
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

    /// Plays on until `done` holds, at most this long. Returns whether it held.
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

    /// A hash over every message and answer so far, in their order.
    pub fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }
}
