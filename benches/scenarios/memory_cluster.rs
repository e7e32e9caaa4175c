//! A cluster of protocol state machines in memory, without sockets, disks or modules.
//!
//! Messages are delivered instantly and unencoded, stores reply immediately, time advances only in
//! [`MemoryCluster::advance_until`], and runs are deterministic.

use std::collections::VecDeque;
use std::sync::Arc;

use kinfold_base::clock::SeededRng;
use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::membership::{GossipTiming, NodeIdentity};
use kinfold_protocol::effect::{Effect, Input, RequestId};
use kinfold_protocol::machine::Machine;
use kinfold_protocol::message::{ItemRequest, Response};
use kinfold_store::Store;
use kinfold_store::memory::MemoryStore;

use super::items::ItemCluster;

/// Number of ring partitions; the same as the production default.
pub const PARTITIONS: u32 = 256;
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
pub struct MemoryCluster {
    nodes: Vec<Node>,
    now_ms: u64,
    responses: Vec<Response>,
    request_count: u64,
}

/// Creates the state machine of the node at `seeds[number]`, with no stored state.
pub fn new_machine(
    number: usize,
    seeds: &[Arc<str>],
    incarnation: u64,
    now: Now,
) -> (Machine, Vec<Effect>) {
    let name = format!("n{number}");
    let identity = NodeIdentity {
        node: NodeId::from_name(&name),
        name: name.into(),
        address: seeds[number].clone(),
        weight_milli: 1000,
        zone: format!("z{number}").into(),
        wire_version: kinfold_protocol::format::NEWEST,
        seeds: seeds.to_vec(),
        partitions: PARTITIONS,
        replicas: 3,
    };
    let mut rng = SeededRng::from_seed(number as u64);
    let random = Box::new(move || rng.next_u64());
    Machine::new(identity, GossipTiming::default(), None, incarnation, now, random)
}

impl ItemCluster for MemoryCluster {
    fn start() -> Self {
        let mut cluster =
            MemoryCluster { nodes: Vec::new(), now_ms: 1, responses: Vec::new(), request_count: 0 };
        let seeds = ["0", "1", "2"].map(Arc::from);
        for number in 0..seeds.len() {
            let store = MemoryStore::new(number as u64 + 1);
            let (machine, effects) =
                new_machine(number, &seeds, store.incarnation(), cluster.now());
            let id = NodeId::from_name(&format!("n{number}"));
            cluster.nodes.push(Node { id, machine, store });
            cluster.apply_effects(number, effects);
        }
        let is_ready = |node: &Node| {
            let layout = node.machine.read_ring().map(|ring| ring.layout().clone());
            layout.is_some_and(|layout| layout.nodes().len() == 3)
                && node.machine.readiness().is_ok()
                && node.machine.write_rings().len() == 1
        };
        cluster.advance_until(60_000, |cluster| cluster.nodes.iter().all(is_ready));
        let now = cluster.now();
        let (_, effects) = cluster.nodes[0].machine.change_catalog(now, |catalog| {
            catalog.propose_table(TABLE, TableDefinition::default())
        });
        cluster.apply_effects(0, effects);
        let is_idle = |node: &Node| {
            let machine = &node.machine;
            machine.tables().contains_key(TABLE)
                && machine.trees().all_built()
                && machine.is_repair_idle()
        };
        cluster.advance_until(120_000, |cluster| cluster.nodes.iter().all(is_idle));
        cluster
    }

    fn execute(&mut self, item: ItemRequest) -> Response {
        self.request_count += 1;
        let request = RequestId(self.request_count);
        let now = self.now();
        let effects = self.nodes[0].machine.step(now, Input::Client { request, item });
        self.apply_effects(0, effects);
        assert_eq!(self.responses.len(), 1, "expected exactly one immediate response");
        self.responses.pop().expect("one response")
    }
}

impl MemoryCluster {
    /// Returns the current virtual time.
    fn now(&self) -> Now {
        Now { wall_us: 1_700_000_000_000_000 + self.now_ms * 1000, monotonic_ms: self.now_ms }
    }

    /// Advances virtual time until `condition` holds.
    ///
    /// # Panics
    ///
    /// Panics if the condition does not hold within `timeout_ms`.
    fn advance_until(&mut self, timeout_ms: u64, condition: impl Fn(&MemoryCluster) -> bool) {
        let start_ms = self.now_ms;
        while !condition(self) {
            self.now_ms += TICK_MS;
            for node in 0..self.nodes.len() {
                let now = self.now();
                let effects = self.nodes[node].machine.step(now, Input::Tick);
                self.apply_effects(node, effects);
            }
            assert!(self.now_ms < start_ms + timeout_ms, "condition not met after {timeout_ms} ms");
        }
    }

    fn apply_effects(&mut self, node: usize, effects: Vec<Effect>) {
        let mut queue: VecDeque<(usize, Effect)> =
            effects.into_iter().map(|effect| (node, effect)).collect();
        while let Some((node, effect)) = queue.pop_front() {
            let (target, input) = match effect {
                Effect::Send { address, message, .. } | Effect::SendToSeed { address, message } => {
                    let from = self.nodes[node].id;
                    let to: usize = address.parse().expect("a number");
                    if to < self.nodes.len() {
                        (to, Input::Peer { from, message })
                    } else {
                        let undelivered = Input::Undelivered {
                            to: NodeId::UNSPECIFIED,
                            message,
                            overloaded: false,
                        };
                        (node, undelivered)
                    }
                }
                Effect::Store { job, request } => {
                    let reply = Arc::new(std::sync::Mutex::new(None));
                    let reply_slot = reply.clone();
                    let on_reply = move |response| {
                        *reply_slot.lock().expect("lock is not poisoned") = Some(response)
                    };
                    self.nodes[node].store.submit(request, Box::new(on_reply));
                    let reply = reply.lock().expect("lock is not poisoned").take();
                    let reply = reply.expect("the in-memory store replies immediately");
                    (node, Input::StoreResult { job, reply })
                }
                Effect::Respond { response, .. } => {
                    self.responses.push(response);
                    continue;
                }
                _ => continue,
            };
            let now = self.now();
            let new_effects = self.nodes[target].machine.step(now, input);
            queue.extend(new_effects.into_iter().map(|effect| (target, effect)));
        }
    }
}
