//! Deterministic simulation of a cluster in virtual time, with fault injection in nodes, stores,
//! clocks and the network. The seed determines the run.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::event_queue::EventQueue;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::random::Rng;
use kinfold_causality::time::Now;

use super::clients::{Clients, ScenarioEvent};
use super::malformed::Mutator;
use super::store::SimulatedStore;
use crate::evaluate::OperationResult;
use crate::groups::{Effect, Event, Message, OperationCall, RaftGroups, StateUpdate};
use crate::request::{Request, Response, StrictRequestId};
use crate::storage::{StorageResult, StrictStoreRequest};
use crate::validation::ValidationResult;

/// Wall clock time at which simulations start, in microseconds since the Unix epoch.
pub const START_TIME_US: u64 = 1_700_000_000_000_000;

/// Cluster size, workload and fault rates of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct SimulationConfig {
    pub nodes: usize,
    pub replicas: usize,
    pub partitions: u32,
    pub item_count: u32,
    pub clients: usize,
    /// Messages dropped per thousand sent.
    pub loss_per_mille: u64,
    pub duplication_per_mille: u64,
    /// Maximum network delay.
    pub max_delay_ms: u64,
    /// Maximum latency of a store read.
    pub max_read_latency_ms: u64,
    /// Time between injected faults; 0 disables them.
    pub fault_interval_ms: u64,
    /// Maximum clock skew.
    pub max_skew_ms: u64,
    /// Maximum time that a client waits before a retry.
    pub max_retry_delay_ms: u64,
    /// Maximum time that a client idles between requests.
    pub max_think_time_ms: u64,
    /// Maximum duration of an injected fault.
    pub max_fault_duration_ms: u64,
    /// Whether nodes join and leave the cluster.
    pub changes_membership: bool,
    /// Whether disks are wiped or restored from old disk images. If set, random layouts keep at
    /// least three nodes.
    pub loses_disks: bool,
    /// Whether stored rows are corrupted.
    pub corrupts_rows: bool,
}

impl SimulationConfig {
    /// Three nodes without faults.
    pub const NO_FAULTS: SimulationConfig = SimulationConfig {
        nodes: 3,
        replicas: 3,
        partitions: 2,
        item_count: 3,
        clients: 5,
        loss_per_mille: 0,
        duplication_per_mille: 0,
        max_delay_ms: 3,
        max_read_latency_ms: 3,
        fault_interval_ms: 0,
        max_skew_ms: 0,
        max_retry_delay_ms: 100,
        max_think_time_ms: 40,
        max_fault_duration_ms: 1_000,
        changes_membership: false,
        loses_disks: false,
        corrupts_rows: false,
    };

    /// Four nodes with injected faults, clock skew, and message loss, duplication and delay.
    pub const WITH_FAULTS: SimulationConfig = SimulationConfig {
        nodes: 4,
        clients: 8,
        loss_per_mille: 20,
        duplication_per_mille: 50,
        max_delay_ms: 12,
        max_read_latency_ms: 25,
        fault_interval_ms: 400,
        max_skew_ms: 3_000,
        ..SimulationConfig::NO_FAULTS
    };
}

/// Simulates a counter module that adds the operand to the state and rejects a negative result.
fn apply_counter_operation(call: &OperationCall, state_bytes: Option<usize>) -> OperationResult {
    let parse_number = |bytes: &Bytes| -> i64 {
        let text = std::str::from_utf8(bytes).expect("value is UTF-8");
        text.parse().expect("value is an integer")
    };
    let operand = match &call.update {
        StateUpdate::Apply(operation) => parse_number(operation),
        StateUpdate::Migrate { .. } => 0,
    };
    let sum = call.state.as_ref().map_or(0, |(state, _)| parse_number(state)) + operand;
    if sum < 0 {
        OperationResult::Rejected { reason: "that would be below zero".into(), is_invalid: false }
    } else {
        OperationResult::Item {
            value: sum.to_string().into(),
            content_type: "text/plain".into(),
            state: state_bytes.map(|width| format!("{sum:0width$}").into()),
        }
    }
}

pub fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

#[derive(Debug)]
pub struct SimulatedNode {
    pub groups: Option<RaftGroups>,
    pub store: SimulatedStore,
    /// Incremented at each start and crash. Events scheduled for an earlier incarnation are
    /// dropped.
    incarnation: u64,
    skew_ms: u64,
    paused_until_ms: u64,
    /// Peers that this node's failure detector considers down.
    suspected_peers: BTreeSet<usize>,
    /// A snapshot of the node's disk, for simulating a restore.
    pub disk_snapshot: Option<SimulatedStore>,
}

#[derive(Debug)]
pub enum NodeEvent {
    MessageArrived {
        from: usize,
        sent_ms: u64,
        bytes: Vec<u8>,
    },
    /// The transport reports that a message was never sent.
    MessageUndelivered {
        to: usize,
        bytes: Vec<u8>,
    },
    StoreReadDone {
        job: u64,
        request: Box<StrictStoreRequest>,
        /// The read's result if the simulator executed the read on submission, or `None` to execute
        /// the read when this event fires.
        result: Option<StorageResult>,
    },
    ModuleDone {
        job: u64,
        output: OperationResult,
    },
    ValidatorDone {
        job: u64,
        result: ValidationResult,
    },
    FsyncDone,
    Tick,
    FailureDetectorTick,
}

pub struct TestCluster {
    pub config: SimulationConfig,
    pub rng: Rng,
    pub now_ms: u64,
    /// Incremented at every event. Orders the operations in client histories.
    pub logical_time: u64,
    event_queue: EventQueue<(usize, u64, NodeEvent)>,
    /// Pending client and fault-injection actions, ordered by time.
    scheduled_actions: EventQueue<ScenarioEvent>,
    pub nodes: Vec<SimulatedNode>,
    /// The nodes that partitions are assigned to.
    pub layout_nodes: Vec<usize>,
    /// All cluster members, including those without partitions.
    pub members: Vec<usize>,
    pub cluster_id: u64,
    /// Directed links `(from, to)` that drop all messages.
    pub blocked_links: BTreeSet<(usize, usize)>,
    pub clients: Clients,
    /// Responses to requests that the test sent directly, not through a simulated client.
    pub responses: BTreeMap<u64, Response>,
    pub message_count: u64,
    /// The number of entries in each store commit that appended to a log, on any node.
    pub append_sizes: Vec<usize>,
    /// The shortest and longest duration of an operation in the module.
    pub operation_latency_ms: (u64, u64),
    /// The width to which the module pads the counter's state, or `None` if it stores only a value.
    pub state_bytes: Option<usize>,
    pub logged_faults: Vec<String>,
    /// Whether the test made replicas diverge on purpose. Otherwise a divergence report fails the
    /// test.
    pub allows_divergence: bool,
    /// The items that leaders have reported as lost.
    pub lost_items: Vec<ItemKey>,
    /// How often leaders have reported a possible loss of unknown items.
    pub unknown_loss_count: usize,
    /// Whether the nodes can write their records of those losses.
    pub can_record_losses: bool,
    /// Mutates messages in flight, if set.
    pub mutator: Option<Mutator>,
    pub trace: Option<Vec<String>>,
}

impl TestCluster {
    pub fn new(config: SimulationConfig, seed: u64) -> Self {
        let mut rng = Rng(seed);
        let nodes = (0..config.nodes).map(|_| SimulatedNode {
            groups: None,
            store: SimulatedStore::new(rng.next_u64()),
            incarnation: 0,
            skew_ms: rng.below(config.max_skew_ms + 1),
            paused_until_ms: 0,
            suspected_peers: BTreeSet::new(),
            disk_snapshot: None,
        });
        let nodes = nodes.collect();
        let mut cluster = TestCluster {
            clients: Clients::new(&config),
            config,
            rng,
            now_ms: 1,
            logical_time: 0,
            event_queue: EventQueue::default(),
            scheduled_actions: EventQueue::default(),
            nodes,
            layout_nodes: (0..config.nodes).collect(),
            members: (0..config.nodes).collect(),
            cluster_id: 1,
            blocked_links: BTreeSet::new(),
            responses: BTreeMap::new(),
            message_count: 0,
            append_sizes: Vec::new(),
            operation_latency_ms: (0, 4),
            state_bytes: None,
            logged_faults: Vec::new(),
            allows_divergence: false,
            lost_items: Vec::new(),
            unknown_loss_count: 0,
            can_record_losses: true,
            mutator: None,
            trace: std::env::var_os("KINFOLD_TRACE").map(|_| Vec::new()),
        };
        for node in 0..config.nodes {
            cluster.start(node);
        }
        cluster
    }

    pub fn log_trace(&mut self, describe: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{} ms: {}", self.now_ms, describe()));
        }
    }

    pub fn now(&self, node: usize) -> Now {
        let skew_ms = self.nodes[node].skew_ms;
        Now { wall_us: START_TIME_US + (self.now_ms + skew_ms) * 1_000, monotonic_ms: self.now_ms }
    }

    pub fn schedule_event(&mut self, delay_ms: u64, node: usize, event: NodeEvent) {
        self.logical_time += 1;
        let incarnation = self.nodes[node].incarnation;
        self.event_queue.push(self.now_ms + delay_ms, (node, incarnation, event));
    }

    pub fn schedule_action(&mut self, delay_ms: u64, action: ScenarioEvent) {
        self.logical_time += 1;
        self.scheduled_actions.push(self.now_ms + delay_ms, action);
    }

    /// Steps the wall clocks of all nodes forward.
    pub fn advance_wall_clocks(&mut self, ahead_ms: u64) {
        for node in &mut self.nodes {
            node.skew_ms += ahead_ms;
        }
    }

    /// Undoes [`Self::advance_wall_clocks`].
    pub fn rewind_wall_clocks(&mut self, back_ms: u64) {
        self.nodes.iter_mut().for_each(|node| node.skew_ms -= back_ms);
    }

    /// Starts a node's process.
    pub fn start(&mut self, node: usize) {
        let now = self.now(node);
        let mut rng = Rng(self.rng.next_u64());
        let stored_node = self.nodes[node].store.stored_node();
        let mut groups =
            RaftGroups::new(node_id(node), stored_node, now, Box::new(move || rng.next_u64()));
        groups.audit.interval_ms = 100;
        self.nodes[node].groups = Some(groups);
        self.nodes[node].incarnation += 1;
        self.nodes[node].suspected_peers.clear();
        self.log_trace(|| format!("node {node} starts"));
        self.send_layout(node);
        self.schedule_event(1, node, NodeEvent::Tick);
        self.schedule_event(50, node, NodeEvent::FailureDetectorTick);
    }

    /// Returns the nodes that the layout assigns a partition to.
    pub fn primaries(&self, partition: u32) -> Vec<NodeId> {
        let count = self.layout_nodes.len();
        let node_for_replica =
            |replica: usize| self.layout_nodes[(partition as usize + replica) % count];
        let replicas = 0..self.config.replicas.min(count);
        replicas.map(|replica| node_id(node_for_replica(replica))).collect()
    }

    /// Sends the current layout to a node.
    pub fn send_layout(&mut self, node: usize) {
        let partitions = 0..self.config.partitions;
        let layout_event = Event::LayoutChanged {
            primaries: partitions
                .map(|partition| (Partition(partition), self.primaries(partition)))
                .collect(),
            nodes: self.members.iter().copied().map(node_id).collect(),
            cluster: self.cluster_id,
            is_first_seed: node == 0,
        };
        self.step(node, layout_event);
    }

    /// Kills a node's process without a clean shutdown.
    pub fn crash(&mut self, node: usize) {
        self.log_trace(|| format!("node {node} crashes"));
        self.nodes[node].groups = None;
        self.nodes[node].incarnation += 1;
        self.nodes[node].paused_until_ms = 0;
        self.nodes[node].store.crash(&mut self.rng);
    }

    pub fn pause(&mut self, node: usize, duration_ms: u64) {
        self.nodes[node].paused_until_ms = self.now_ms + duration_ms;
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].groups.is_some()
    }

    /// Delivers an event to a node and executes the resulting effects.
    pub fn step(&mut self, node: usize, event: Event) {
        let now = self.now(node);
        let Some(groups) = &mut self.nodes[node].groups else {
            return;
        };
        if self.can_record_losses {
            groups.set_has_unrecorded_loss(false);
        }
        let mut effects = Vec::new();
        groups.step(now, event, &mut effects);
        if groups.has_batched_reads() {
            groups.step(now, Event::Idle, &mut effects);
        }
        self.execute_effects(node, effects);
    }

    pub fn random_request_id(&mut self) -> StrictRequestId {
        StrictRequestId(u128::from(self.rng.next_u64()).to_be_bytes())
    }

    /// Sends a client request to a node. `id` identifies the response.
    pub fn submit(&mut self, node: usize, id: u64, request: Request, timeout_ms: u64) {
        let request = request.into();
        self.step(node, Event::Client { client_request_id: id, request, timeout_ms });
    }

    /// Runs until the response to a submitted request arrives. Panics on timeout.
    pub fn await_response(&mut self, id: u64, timeout_ms: u64) -> Response {
        for _ in 0..timeout_ms {
            if let Some(response) = self.responses.remove(&id) {
                return response;
            }
            self.run_until(self.now_ms + 1);
        }
        panic!("no response before the deadline");
    }

    /// Executes the effects that a node's Raft groups emitted.
    pub fn execute_effects(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                // Drop messages to nodes that do not exist, which a mutated message can name.
                Effect::Send { to, .. }
                    if self.mutator.is_some()
                        && !(0..self.config.nodes).any(|index| node_id(index) == to) => {}
                Effect::Send { to, message } => self.send(node, to.0 as usize - 1, &message),
                Effect::Store { job, request } => self.submit_store_request(node, job, request),
                Effect::RunOperation { job, call } => {
                    let (min_ms, max_ms) = self.operation_latency_ms;
                    let delay_ms = min_ms + self.rng.below(max_ms - min_ms + 1);
                    let output = if self.mutator.is_some() {
                        OperationResult::Rejected { reason: "no".into(), is_invalid: false }
                    } else {
                        apply_counter_operation(&call, self.state_bytes)
                    };
                    self.schedule_event(delay_ms, node, NodeEvent::ModuleDone { job, output });
                }
                Effect::RunValidator { job, change, .. } => {
                    let (delay_ms, result) =
                        (self.rng.below(5), super::validation::validate(&change));
                    self.schedule_event(delay_ms, node, NodeEvent::ValidatorDone { job, result });
                }
                Effect::Respond { client_request_id, response } => {
                    self.on_response(client_request_id, response)
                }
                Effect::Committed { .. } | Effect::SnapshotPageReceived { .. } => {}
                Effect::ItemLost { key } => self.lost_items.push(key),
                Effect::UnknownItemsLost => self.unknown_loss_count += 1,
                Effect::Fault { text } => {
                    self.log_trace(|| format!("node {node} reports: {text}"));
                    assert!(self.allows_divergence || !text.contains("items differ"), "{text}");
                    assert!(self.mutator.is_some() || !text.contains("invalid message"), "{text}");
                    self.logged_faults.push(text);
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: &Message) {
        assert_ne!(from, to, "a node must not send network messages to itself");
        assert!(
            self.mutator.is_some() || message.is_well_formed(),
            "a correct node's message is rejected: {message:?}"
        );
        self.message_count += 1;
        if self.message_count > 10_000 + 5 * self.now_ms {
            if self.mutator.is_some() {
                // Drop the message instead of failing the test: nodes that received mutated
                // messages may never converge.
                return;
            }
            let trace = self.trace.take().unwrap_or_default();
            let trace_tail = &trace[trace.len().saturating_sub(50)..];
            panic!("message storm:\n{}", trace_tail.join("\n"));
        }
        let bytes = postcard::to_vec(message).expect("message serializes");
        // Check the message size: a leader sends at most 256 KiB of log entries per message, plus
        // overhead.
        assert!(bytes.len() < 300_000, "a message has {} bytes: {message:?}", bytes.len());
        self.log_trace(|| format!("{from} -> {to}: {message:?}"));
        if !self.is_up(to) && self.rng.chance(500) {
            return self.schedule_event(1, from, NodeEvent::MessageUndelivered { to, bytes });
        }
        let is_duplicated = self.rng.chance(self.config.duplication_per_mille);
        for _ in 0..=u8::from(is_duplicated) {
            if self.rng.chance(self.config.loss_per_mille)
                || self.blocked_links.contains(&(from, to))
            {
                continue;
            }
            let arrival =
                NodeEvent::MessageArrived { from, sent_ms: self.now_ms, bytes: bytes.clone() };
            let delay_factor = if is_duplicated { 20 } else { 1 };
            let delay_ms = self.rng.between(1, self.config.max_delay_ms * delay_factor);
            self.schedule_event(delay_ms, to, arrival);
        }
    }

    fn submit_store_request(&mut self, node: usize, job: u64, request: StrictStoreRequest) {
        let is_read = matches!(
            request,
            StrictStoreRequest::Read { .. }
                | StrictStoreRequest::ReadEntries { .. }
                | StrictStoreRequest::ReadSnapshotPage { .. }
                | StrictStoreRequest::ListKeys { .. }
                | StrictStoreRequest::FindCorruptRows { .. }
                | StrictStoreRequest::Scan { .. }
                | StrictStoreRequest::ReadChanges { .. }
        );
        let fixed_delay_ms = match request {
            StrictStoreRequest::NextExpiries { .. } | StrictStoreRequest::EstimateSize { .. } => {
                Some(1)
            }
            StrictStoreRequest::Read { .. } | StrictStoreRequest::Scan { .. } => {
                self.nodes[node].store.next_read_reply_ms.take()
            }
            _ => None,
        };
        if let Some(delay_ms) = fixed_delay_ms {
            let result = Some(self.nodes[node].store.read(&request));
            let read_done_event =
                NodeEvent::StoreReadDone { job, request: Box::new(request), result };
            return self.schedule_event(delay_ms, node, read_done_event);
        }
        if is_read {
            let reads_immediately = self.rng.chance(500);
            let result = reads_immediately.then(|| self.nodes[node].store.read(&request));
            let mut delay_ms = self.rng.below(self.config.max_read_latency_ms + 1);
            if let StrictStoreRequest::ReadSnapshotPage { .. } = request {
                delay_ms += self.nodes[node].store.page_read_ms;
            }
            let read_done_event =
                NodeEvent::StoreReadDone { job, request: Box::new(request), result };
            return self.schedule_event(delay_ms, node, read_done_event);
        }
        if let StrictStoreRequest::Commit(commit) = &request
            && !commit.entries_to_append.is_empty()
        {
            self.append_sizes.push(commit.entries_to_append.len());
        }
        let is_urgent = self.nodes[node].store.submit(job, request);
        let delay_ms = self.rng.between(1, if is_urgent { 4 } else { 20 });
        self.schedule_event(delay_ms, node, NodeEvent::FsyncDone);
    }

    /// Processes events and actions until virtual time reaches `until_ms`.
    pub fn run_until(&mut self, until_ms: u64) {
        loop {
            let due_ms = [self.event_queue.next_due_ms(), self.scheduled_actions.next_due_ms()];
            let next_ms = due_ms.into_iter().flatten().min();
            let Some(next_ms) = next_ms.filter(|next_ms| *next_ms <= until_ms) else {
                break;
            };
            self.now_ms = self.now_ms.max(next_ms);
            self.logical_time += 1;
            if let Some((_, action)) = self.scheduled_actions.pop_due(next_ms) {
                self.handle_scenario_event(action);
                continue;
            }
            let (_, (node, incarnation, event)) =
                self.event_queue.pop_due(next_ms).expect("an event is queued");
            let paused_until_ms = self.nodes[node].paused_until_ms;
            if self.nodes[node].incarnation != incarnation {
                continue;
            }
            if paused_until_ms > self.now_ms {
                self.schedule_event(paused_until_ms - self.now_ms, node, event);
                continue;
            }
            self.handle_event(node, event);
        }
        self.now_ms = self.now_ms.max(until_ms);
    }

    fn handle_event(&mut self, node: usize, event: NodeEvent) {
        let decode = |bytes: &[u8]| -> Message {
            postcard::from_bytes(bytes).expect("message deserializes")
        };
        match event {
            NodeEvent::MessageArrived { from, sent_ms, bytes } => {
                let mut message = decode(&bytes);
                if let Some(mutator) = &mut self.mutator {
                    message = mutator.mutate(message);
                }
                message.reduce_timeouts(self.now_ms - sent_ms);
                let from = node_id(from);
                self.step(node, Event::Peer { from, message });
            }
            NodeEvent::MessageUndelivered { to, bytes } => {
                let (to, message) = (node_id(to), decode(&bytes));
                self.step(node, Event::Undelivered { to, message });
            }
            NodeEvent::StoreReadDone { job, request, result } => {
                let reply = result.unwrap_or_else(|| self.nodes[node].store.read(&request));
                self.step(node, Event::StoreReply { job, reply });
            }
            NodeEvent::ValidatorDone { job, result } => {
                self.step(node, Event::ValidationFinished { job, result })
            }
            NodeEvent::ModuleDone { job, output } => {
                self.step(node, Event::OperationFinished { job, result: output })
            }
            NodeEvent::FsyncDone => {
                for (job, reply) in self.nodes[node].store.sync(usize::MAX) {
                    self.step(node, Event::StoreReply { job, reply });
                }
            }
            NodeEvent::Tick => {
                self.step(node, Event::Tick);
                let groups = self.nodes[node].groups.as_ref();
                let is_busy = groups.is_some_and(RaftGroups::is_busy);
                self.schedule_event(if is_busy { 10 } else { 100 }, node, NodeEvent::Tick);
            }
            NodeEvent::FailureDetectorTick => self.run_failure_detector(node),
        }
    }

    /// Simulates a node's failure detector: reports peers that became unreachable or recovered.
    fn run_failure_detector(&mut self, node: usize) {
        for peer in (0..self.config.nodes).filter(|peer| *peer != node) {
            let is_reachable = self.is_up(peer) && !self.blocked_links.contains(&(peer, node));
            let is_reachable = is_reachable && self.nodes[peer].paused_until_ms <= self.now_ms;
            let suspected_peers = &mut self.nodes[node].suspected_peers;
            if is_reachable && suspected_peers.remove(&peer) {
                self.step(node, Event::NodeUp { node: node_id(peer) });
            } else if !is_reachable && suspected_peers.insert(peer) {
                self.step(node, Event::NodeDown { node: node_id(peer) });
            }
        }
        let delay_ms = self.rng.between(100, 300);
        self.schedule_event(delay_ms, node, NodeEvent::FailureDetectorTick);
    }
}
