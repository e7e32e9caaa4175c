//! A cluster of protocol state machines in memory, without sockets, disks or modules.
//!
//! Messages are delivered instantly and unencoded, stores reply immediately, time advances only in
//! [`MemoryCluster::advance_until`], and runs are deterministic.

use std::collections::VecDeque;
use std::sync::Arc;

use kinfold::clock::Dice;
use kinfold::protocol::catalog::TableDefinition;
use kinfold::protocol::effect::{Effect, Input, RequestId};
use kinfold::protocol::id::NodeId;
use kinfold::protocol::machine::Machine;
use kinfold::protocol::membership::{Identity, Pace};
use kinfold::protocol::message::{ItemRequest, Response};
use kinfold::protocol::time::Now;
use kinfold::store::Store;
use kinfold::store::memory::MemoryStore;

/// Name of the table that the microbenchmarks use.
pub const TABLE: &str = "items";
/// Virtual time between two ticks.
const TICK_MS: u64 = 25;

struct Node {
    id: NodeId,
    machine: Machine,
    store: MemoryStore,
}

/// A fully connected cluster of in-memory nodes.
pub struct World {
    nodes: Vec<Node>,
    now_ms: u64,
    responses: Vec<Response>,
    requests: u64,
}

/// Returns the name, address and zone of the node with this index.
fn identity(number: usize, partitions: u32) -> Identity {
    let name = format!("n{number}");
    Identity {
        node: NodeId::of(&name),
        name: name.into(),
        address: number.to_string().into(),
        weight_milli: 1000,
        zone: format!("z{}", number % 3).into(),
        wire_version: 3,
        seeds: vec!["0".into(), "1".into(), "2".into()],
        partitions,
        replicas: 3,
    }
}

impl World {
    /// Creates three nodes with a three-replica table, and runs until they are ready and idle.
    pub fn of_three(partitions: u32) -> World {
        let mut world = World { nodes: Vec::new(), now_ms: 1, responses: Vec::new(), requests: 0 };
        for number in 0..3 {
            world.start(identity(number, partitions));
        }
        let is_ready = |node: &Node| {
            let layout = node.machine.reading_ring().map(|ring| ring.layout().clone());
            layout.is_some_and(|layout| layout.nodes().len() == 3)
                && node.machine.readiness().is_ok()
                && node.machine.writing_rings().len() == 1
        };
        world.pass_until(60_000, |world| world.nodes.iter().all(is_ready));
        let now = world.now();
        let (_, effects) = world.nodes[0].machine.change_catalog(now, |catalog| {
            catalog.propose_table(TABLE, TableDefinition::default())
        });
        world.carry_out(0, effects);
        let rests = |node: &Node| {
            let machine = &node.machine;
            machine.tables().contains_key(TABLE)
                && machine.trees().all_known()
                && machine.is_at_rest()
        };
        world.pass_until(120_000, |world| world.nodes.iter().all(rests));
        world
    }

    /// Starts a node with no stored state.
    fn start(&mut self, identity: Identity) {
        let number = self.nodes.len();
        let id = identity.node;
        let mut dice = Dice::from_seed(number as u64);
        let (machine, effects) = Machine::new(
            identity,
            Pace::default(),
            None,
            number as u64 + 1,
            self.now(),
            Box::new(move || dice.next_u64()),
        );
        self.nodes.push(Node { id, machine, store: MemoryStore::new(number as u64 + 1) });
        self.carry_out(number, effects);
    }

    /// Returns the current virtual time.
    fn now(&self) -> Now {
        Now { wall_us: 1_700_000_000_000_000 + self.now_ms * 1000, monotonic_ms: self.now_ms }
    }

    /// Executes a client request on a node synchronously and returns the response.
    pub fn ask(&mut self, node: usize, item: ItemRequest) -> Response {
        self.requests += 1;
        let request = RequestId(self.requests);
        let now = self.now();
        let effects = self.nodes[node].machine.step(now, Input::Client { request, item });
        self.carry_out(node, effects);
        assert_eq!(self.responses.len(), 1, "one answer, and at once");
        self.responses.pop().expect("one answer")
    }

    /// Advances virtual time until `condition` holds.
    ///
    /// # Panics
    /// Panics if that takes longer than `timeout_ms`.
    fn pass_until(&mut self, patience_ms: u64, done: impl Fn(&World) -> bool) {
        let begun_ms = self.now_ms;
        while !done(self) {
            self.now_ms += TICK_MS;
            for node in 0..self.nodes.len() {
                let now = self.now();
                let effects = self.nodes[node].machine.step(now, Input::Tick);
                self.carry_out(node, effects);
            }
            assert!(
                self.now_ms < begun_ms + patience_ms,
                "{patience_ms} ms, and nothing came of it"
            );
        }
    }

    fn carry_out(&mut self, node: usize, effects: Vec<Effect>) {
        let mut waiting: VecDeque<(usize, Effect)> =
            effects.into_iter().map(|effect| (node, effect)).collect();
        while let Some((node, effect)) = waiting.pop_front() {
            let (at, input) = match effect {
                Effect::Send { address, message, .. } | Effect::Contact { address, message } => {
                    let from = self.nodes[node].id;
                    let to: usize = address.parse().expect("a number");
                    if to < self.nodes.len() {
                        (to, Input::Peer { from, message })
                    } else {
                        let undelivered =
                            Input::Undelivered { to: NodeId::NOBODY, message, overloaded: false };
                        (node, undelivered)
                    }
                }
                Effect::Store { job, request } => {
                    let reply = Arc::new(std::sync::Mutex::new(None));
                    let kept = reply.clone();
                    let done = move |answer| *kept.lock().expect("sound") = Some(answer);
                    self.nodes[node].store.submit(request, Box::new(done));
                    let reply = reply.lock().expect("sound").take();
                    let reply = reply.expect("a store in memory answers at once");
                    (node, Input::Stored { job, reply })
                }
                Effect::Respond { response, .. } => {
                    self.responses.push(response);
                    continue;
                }
                _ => continue,
            };
            let now = self.now();
            let more = self.nodes[at].machine.step(now, input);
            waiting.extend(more.into_iter().map(|effect| (at, effect)));
        }
    }
}
