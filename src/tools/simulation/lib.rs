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
//! - Environment: `network`, `disk`, `clocks`, `module_runner` and `admission`. With `storage`, a
//!   test replaces the in-memory store with SQLite.
//! - Inputs: `faults` injects faults, `workload` runs clients, and `strict` adds a strict table.
//!   `setup` and `limits` vary the configuration, and `operator` follows the manual's procedures.
//! - Verification: `check` compares the client history with the protocol's invariants, and
//!   `rebuild_check` inspects a wiped node when it reports that it is synced.
//! - Search: `explore` runs seeds and shrinks failures. `seeds` lists the seeds that every build
//!   runs.
//! - Passive observers: `audit`, `coverage`, `detection` and `trace`.
//! - `replication` links several clusters.
//! - `module_simulation` tests a user's merge module in a simulated cluster.
//!
//! [`MemoryStore`]: kinfold_store::memory::MemoryStore

mod admission;
mod audit;
pub mod backup;
mod change_feed;
mod check;
mod client_requests;
mod clocks;
pub mod coverage;
pub mod detection;
mod disk;
mod event_loop;
mod expiry;
pub mod explore;
mod fault_kinds;
pub mod faults;
pub mod history;
mod limits;
pub mod members;
mod module_runner;
pub mod module_simulation;
mod network;
mod operator;
pub mod plan;
pub mod planted_bugs;
mod publish;
mod random;
mod rebuild_check;
mod replication;
mod scans;
pub mod seeds;
pub mod settings;
pub mod setup;
pub mod storage;
mod strict;
pub mod tables;
mod trace;
mod tree_check;
mod violation;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_causality::dot::Dot;
use kinfold_causality::event_queue::EventQueue;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::{ChangeOutcome, Digest};
use kinfold_cluster::membership::{GossipTiming, NodeIdentity};
use kinfold_protocol::changes::ChangeFeedPage;
use kinfold_protocol::data_loss::DataLoss;
use kinfold_protocol::effect::{
    Address, Effect, Input, JobId, ModuleRequest, ModuleResponse, RequestId, ScanPage,
    StoreRequest, StoreResult,
};
use kinfold_protocol::machine::{Machine, PublishError};
use kinfold_protocol::message::{ItemRequest, Rejection, Response};
use kinfold_reconcile::native::NativeModuleRunner;
use kinfold_store::startup::Startup;
use kinfold_strict::request::Response as StrictResponse;

use self::audit::StoreAudit;
pub use self::check::wait_for_convergence;
use self::client_requests::WriteDeadlines;
use self::clocks::NodeClock;
use self::coverage::Coverage;
use self::detection::{CrashRecord, FailureDetectorStats};
pub use self::disk::Durability;
use self::disk::{SimDisk, read_sibling_set};
use self::event_loop::ScheduledCrash;
use self::members::NodeRole;
use self::module_runner::{ModuleBehavior, Scenario};
use self::network::{Frame, Network};
pub use self::operator::Procedure;
use self::rebuild_check::LostRow;
pub use self::settings::{FAST_REPAIR, NO_REPAIR, NORMAL_REPAIR, SimSettings};
use self::storage::StorageFactory;
pub use self::tables::{RAW_TABLE, UNION_TABLE};
use self::trace::Tracer;
pub use self::violation::Violation;

/// An event for one incarnation of a node. It is dropped if the node has restarted since.
struct NodeEvent {
    node: usize,
    incarnation: u64,
    event: SimEvent,
}

/// What happens at a node.
enum SimEvent {
    Tick,
    Deliver(Frame),
    /// The store or the transport passes a result to the node's state machine.
    Input(Box<Input>),
    /// A node's store commits its next queued write.
    Commit,
    /// A node's store executes a read.
    StoreRead(JobId, Box<StoreRequest>),
    /// The threads of a node's [`storage::Storage`] run.
    StorageStep,
    ModuleCompleted(JobId, ModuleResponse),
    /// A node that was not admitted to the cluster tries to start again.
    RetryAdmission,
    /// A resumed node receives a client request that arrived while it was paused.
    ClientRequest {
        request: RequestId,
        item: Box<ItemRequest>,
        sent_at_ms: u64,
    },
    /// A client request for a strict table reaches a node.
    StrictClientRequest {
        input: Box<Input>,
        sent_at_ms: u64,
    },
    /// A node finishes writing a received module to disk.
    ModulePersisted(Digest),
}

/// The durable and volatile state of one simulated node.
struct SimNode {
    identity: NodeIdentity,
    disk: SimDisk,
    clock: NodeClock,
    module_behavior: ModuleBehavior,
    /// The node's state machine, or `None` while the node is down.
    machine: Option<Machine>,
    /// Counter that is incremented each time the node starts. Events addressed to earlier
    /// incarnations of the node are dropped.
    incarnation: u64,
    started_ms: u64,
    /// When and how the node last crashed.
    last_crash: Option<CrashRecord>,
    /// Factor by which all of the node's delays are multiplied.
    slowdown_factor: u64,
    /// Extra time that the node takes to compile a module.
    compile_delay_ms: u64,
    /// Events buffered while the node is paused. `None` if it is not paused.
    paused_events: Option<Vec<NodeEvent>>,
    /// Start time of the node's latest pause.
    paused_at_ms: u64,
    /// A scheduled crash that will interrupt the node while it is processing an event.
    scheduled_crash: Option<ScheduledCrash>,
    role: NodeRole,
    /// The rows that the node must fetch before it reports that it is rebuilt.
    lost_rows: Vec<LostRow>,
}

/// A simulated cluster: its nodes, network, event queue and observers.
pub struct Simulation {
    settings: SimSettings,
    pub now_ms: u64,
    events: EventQueue<NodeEvent>,
    /// Number of events processed so far.
    pub events_processed: u64,
    rng: SeededRng,
    nodes: Vec<SimNode>,
    node_by_address: BTreeMap<Address, usize>,
    network: Network,
    /// Responses to item requests that the test has not consumed yet.
    pub responses: BTreeMap<RequestId, Response>,
    /// Results of catalog changes that the test has not consumed yet.
    pub publish_outcomes: BTreeMap<RequestId, Result<ChangeOutcome, PublishError>>,
    /// Scan responses that the test has not consumed yet.
    scan_responses: BTreeMap<RequestId, Result<ScanPage, Rejection>>,
    /// Change feed responses that the test has not consumed yet.
    change_feed_responses: BTreeMap<RequestId, Result<ChangeFeedPage, Rejection>>,
    /// Strict table responses that the test has not consumed yet.
    pub strict_responses: BTreeMap<RequestId, StrictResponse>,
    /// Partition and key of each item in the strict table. Empty if the run has no strict table.
    strict_items: Vec<(Partition, ItemKey)>,
    /// Number of times that a node discarded its outdated strict table data.
    strict_store_resets: u64,
    /// The losses that the operator has acknowledged, so that their nodes could leave.
    pub acknowledged_losses: Vec<DataLoss>,
    last_request_id: u64,
    write_deadlines: WriteDeadlines,
    /// The value written under each dot (a write's actor and counter), for checking that no two
    /// writes share a dot.
    pub value_by_dot: BTreeMap<Dot, Option<Bytes>>,
    /// Tables in which clients write each value only once, so that a value identifies its write.
    register_tables: BTreeSet<TableId>,
    dot_by_value: BTreeMap<Bytes, Dot>,
    /// Total number of row changes across all stores.
    pub row_writes: u64,
    /// The first invariant violation, which ends the run.
    pub violation: Option<Violation>,
    pub failure_detector_stats: FailureDetectorStats,
    /// Records which invariant checks this run evaluated, and which failures were waived as
    /// documented limitations.
    coverage: Coverage,
    audit: StoreAudit,
    /// Whether running nodes periodically ask their peers to confirm their cluster membership.
    /// Enabled when the simulation injects node identity faults, such as cloned nodes.
    rechecks_admission: bool,
    scenario: Scenario,
    /// Creates the nodes' storage. `None` selects the in-memory store.
    storage_factory: Option<StorageFactory>,
    /// Executes module calls, unless the scenario has a module under test.
    execute_module: fn(&ModuleRequest) -> ModuleResponse,
    tracer: Option<Tracer>,
    trace_hasher: DefaultHasher,
}

fn address(node: usize) -> Address {
    format!("10.0.0.{}:1", node + 1).into()
}

impl Simulation {
    /// Creates a cluster and starts all its nodes.
    pub fn new(seed: u64, settings: SimSettings) -> Self {
        Simulation::with_storage(seed, settings, None)
    }

    /// Creates and starts a cluster on the given storage, or on in-memory stores if it is `None`.
    pub fn with_storage(seed: u64, settings: SimSettings, storage: Option<StorageFactory>) -> Self {
        let scenario = if settings.site_count > 1 {
            Scenario::replicated()
        } else if settings.change_feeds {
            Scenario::with_change_feeds()
        } else {
            Scenario::default()
        };
        Simulation::create(seed, settings, scenario, storage)
    }

    /// Creates and starts a cluster with custom tables and modules.
    fn with_scenario(seed: u64, settings: SimSettings, scenario: Scenario) -> Self {
        Simulation::create(seed, settings, scenario, None)
    }

    fn create(
        seed: u64,
        settings: SimSettings,
        scenario: Scenario,
        storage_factory: Option<StorageFactory>,
    ) -> Self {
        let mut sim = Simulation {
            settings,
            now_ms: 0,
            events: EventQueue::default(),
            events_processed: 0,
            rng: SeededRng::from_seed(seed),
            nodes: Vec::new(),
            node_by_address: BTreeMap::new(),
            network: Network::default(),
            responses: BTreeMap::new(),
            publish_outcomes: BTreeMap::new(),
            scan_responses: BTreeMap::new(),
            change_feed_responses: BTreeMap::new(),
            strict_responses: BTreeMap::new(),
            strict_items: Vec::new(),
            strict_store_resets: 0,
            acknowledged_losses: Vec::new(),
            last_request_id: 0,
            write_deadlines: WriteDeadlines::default(),
            value_by_dot: BTreeMap::new(),
            register_tables: BTreeSet::new(),
            dot_by_value: BTreeMap::new(),
            row_writes: 0,
            violation: None,
            failure_detector_stats: FailureDetectorStats::default(),
            coverage: Coverage::default(),
            audit: StoreAudit::default(),
            rechecks_admission: false,
            scenario,
            storage_factory,
            execute_module: NativeModuleRunner::execute,
            tracer: None,
            trace_hasher: DefaultHasher::new(),
        };
        for _ in 0..settings.node_count {
            sim.add_node();
        }
        sim.start_nodes((0..settings.node_count).collect());
        sim
    }

    /// Starts recording a per-item event trace.
    pub fn enable_tracing(&mut self) {
        self.tracer = Some(Tracer::default());
    }

    /// Adds a stopped node and returns its index. When started, it joins through the seed nodes.
    pub fn add_node(&mut self) -> usize {
        let node = self.nodes.len();
        let name = format!("n{node}");
        let identity = NodeIdentity {
            node: NodeId::from_name(&name),
            name: name.into(),
            address: address(node),
            weight_milli: 1000,
            zone: "z".repeat(1 + node % self.settings.zone_count).into(),
            wire_version: kinfold_protocol::format::NEWEST,
            seeds: self.settings.setup.seeds(node, self.settings.node_count),
            partitions: self.settings.partitions,
            replicas: 3,
        };
        self.node_by_address.insert(address(node), node);
        let disk = self.new_disk(node);
        self.nodes.push(SimNode {
            identity,
            disk,
            clock: NodeClock::default(),
            module_behavior: ModuleBehavior::default(),
            machine: None,
            incarnation: 0,
            started_ms: 0,
            last_crash: None,
            slowdown_factor: 1,
            compile_delay_ms: 0,
            paused_events: None,
            paused_at_ms: 0,
            scheduled_crash: None,
            role: NodeRole::Member,
            lost_rows: Vec::new(),
        });
        node
    }

    fn now(&self, node: usize) -> Now {
        self.nodes[node].clock.now(self.now_ms)
    }

    /// Calls a node's state machine, and executes the effects. Returns `None` if the node is down.
    pub fn update_machine<T>(
        &mut self,
        node: usize,
        update: impl FnOnce(&mut Machine, Now) -> (T, Vec<Effect>),
    ) -> Option<T> {
        let now = self.now(node);
        let (result, effects) = update(self.nodes[node].machine.as_mut()?, now);
        self.execute_effects(node, effects);
        Some(result)
    }

    /// Returns the factor by which a node's delays are multiplied.
    fn slowdown_factor(&self, node: usize) -> u64 {
        self.nodes[node].slowdown_factor
    }

    /// Schedules an event for a node's current incarnation.
    fn schedule(&mut self, delay_ms: u64, node: usize, event: SimEvent) {
        let incarnation = self.nodes[node].incarnation;
        self.events.push(self.now_ms + delay_ms, NodeEvent { node, incarnation, event });
    }

    fn next_request_id(&mut self) -> RequestId {
        self.last_request_id += 1;
        RequestId(self.last_request_id)
    }

    /// Creates an invariant violation at the current time.
    fn new_violation(&self, invariant: u8, item: Option<&ItemKey>, message: String) -> Violation {
        Violation { invariant, item: item.cloned(), at_ms: self.now_ms, message }
    }

    /// Records an invariant violation. Only the first is kept, because later ones are usually its
    /// consequences.
    fn report_violation(
        &mut self,
        invariant: u8,
        item: Option<&ItemKey>,
        message: impl FnOnce() -> String,
    ) {
        if self.violation.is_none() {
            let message = message();
            self.trace_event(item, || format!("VIOLATED: {message}"));
            self.violation = Some(self.new_violation(invariant, item, message));
        }
    }

    /// Appends an event to the trace, if tracing is enabled.
    pub fn trace_event(&mut self, item: Option<&ItemKey>, text: impl FnOnce() -> String) {
        if let Some(tracer) = &mut self.tracer {
            tracer.record(self.now_ms, item, text());
        }
    }

    /// Returns the most recent trace lines for an item and for the cluster. Empty if tracing is
    /// disabled.
    pub fn trace_lines(&self, item: Option<&ItemKey>) -> Vec<String> {
        let tracer = self.tracer.as_ref();
        tracer.map_or_else(Vec::new, |tracer| tracer.trace_lines(item))
    }

    /// Starts a stopped node from its on-disk state. The node stays down if it fails the admission
    /// check, in which peers verify the node's identity.
    pub fn start(&mut self, node: usize) {
        assert!(self.nodes[node].machine.is_none(), "the node is up");
        if let Err(error) = self.try_start(node) {
            self.on_failed_start(node, &error);
        }
    }

    fn try_start(&mut self, node: usize) -> StoreResult<()> {
        self.update_seeds(node);
        let Some(persisted_membership) = self.admit_starting_node(node)? else {
            return Ok(());
        };
        if self.storage_factory.is_none() {
            self.restart_store(node);
        }
        let seed = self.rng.next_u64();
        let now = self.now(node);
        let gossip_timing = GossipTiming::new(self.settings.gossip_interval_ms);
        let sim_node = &mut self.nodes[node];
        sim_node.incarnation += 1;
        sim_node.started_ms = self.now_ms;
        let startup = Startup {
            identity: sim_node.identity.clone(),
            timing: gossip_timing,
            // `persist_incarnation` loads the stored ones.
            bootstrap_options: Default::default(),
            membership: persisted_membership,
            repair_settings: self.settings.repair,
            rng: SeededRng::from_seed(seed),
        };
        let (mut machine, mut effects) =
            startup.recover(&self.nodes[node].disk, now).map_err(|error| error.source)?;
        if self.declares_tables(node) {
            let define_tables = self.scenario.define_tables.clone();
            effects.extend(machine.change_catalog(now, |catalog| define_tables(catalog)).1);
            self.register_tables = tables::register_table_ids(machine.tables());
        }
        if self.settings.change_feeds && self.settings.site_count <= 1 {
            // The server reports this once it has found that the cluster has no replications.
            machine.set_tombstone_holds(BTreeMap::new());
        }
        self.nodes[node].machine = Some(machine);
        self.persist_incarnation(node)?;
        self.record_node_fault(node);
        self.reset_liveness_view(node);
        let name = self.trace_name(node);
        self.trace_event(None, || format!("{name} starts"));
        let tick_ms = self.settings.tick_ms;
        self.schedule(tick_ms, node, SimEvent::Tick);
        self.execute_effects(node, effects);
        self.report_stored_modules(node);
        Ok(())
    }

    /// Crashes a node immediately. Uncommitted writes are lost.
    pub fn crash(&mut self, node: usize) {
        self.terminate(node, false);
    }

    /// Terminates a node's process. If `drops_packets`, its host has lost power, and drops packets
    /// instead of refusing connections.
    pub fn terminate(&mut self, node: usize, drops_packets: bool) {
        let at_ms = self.now_ms;
        let sim_node = &mut self.nodes[node];
        sim_node.machine = None;
        sim_node.disk.stop(drops_packets);
        sim_node.paused_events = None;
        sim_node.scheduled_crash = None;
        sim_node.last_crash = Some(CrashRecord { at_ms, drops_packets });
        self.hash_event(&[1, node as u8]);
        let name = self.trace_name(node);
        self.trace_event(None, || {
            let suffix = if drops_packets { " silently" } else { "" };
            format!("{name} crashes{suffix}")
        });
        if !drops_packets {
            self.break_connections(node);
        }
    }

    /// Erases a node's disk. The node must be down.
    pub fn wipe_disk(&mut self, node: usize) {
        assert!(self.nodes[node].machine.is_none(), "the node is up");
        self.nodes[node].disk = self.new_disk(node);
    }

    /// Returns true if the node is running or paused.
    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].machine.is_some()
    }

    /// Cuts a link in one direction.
    #[cfg(test)]
    pub fn cut_link(&mut self, from: usize, to: usize) {
        self.network.cut_link(from, to);
    }

    /// Restores all cut links. Does not restart nodes or stop random message loss.
    #[cfg(test)]
    pub fn restore_links(&mut self) {
        self.network.restore_all_links();
    }

    /// Restores all cut links, disables background message loss and duplication, and restarts
    /// crashed nodes.
    pub fn heal(&mut self) {
        self.network.restore_all_links();
        self.settings.loss_percent = 0;
        self.settings.duplication_percent = 0;
        self.start_all();
    }

    /// Cancels scheduled crashes and starts every member that is down.
    fn start_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.nodes[node].scheduled_crash = None;
            let should_restart =
                matches!(self.nodes[node].role, NodeRole::Member | NodeRole::Leaving);
            if should_restart && !self.is_up(node) {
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
    fn trace_name(&self, node: usize) -> String {
        if self.tracer.is_some() { format!("n{node}") } else { String::new() }
    }

    /// Returns true if the simulation has no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns an item's sibling set in a node's store. Empty if the row is missing or unreadable.
    pub fn stored_state(&self, node: usize, table: &str, key: &[u8]) -> SiblingSet {
        let state = self.locate_item(table, key).and_then(|(partition, key)| {
            read_sibling_set(&self.nodes[node].disk, partition, &key).ok()
        });
        state.unwrap_or_default()
    }

    /// Processes events until virtual time has advanced by `duration_ms`.
    pub fn run(&mut self, duration_ms: u64) {
        let until_ms = self.now_ms + duration_ms;
        while let Some((at_ms, event)) = self.events.pop_due(until_ms) {
            self.now_ms = at_ms;
            self.dispatch(event);
        }
        self.now_ms = until_ms;
    }

    /// Runs until `done` returns true. Returns false on timeout.
    pub fn run_until(&mut self, timeout_ms: u64, done: impl Fn(&Simulation) -> bool) -> bool {
        let start_ms = self.now_ms;
        let until_ms = start_ms + timeout_ms;
        while self.now_ms < until_ms {
            if done(self) {
                return true;
            }
            // Inspecting real storage is slow, so poll it less often the longer the wait lasts.
            let backoff_ms =
                if self.storage_factory.is_some() { (self.now_ms - start_ms) / 4 } else { 0 };
            self.run(self.settings.tick_ms.max(backoff_ms));
        }
        done(self)
    }

    fn hash_event(&mut self, bytes: &[u8]) {
        self.trace_hasher.write_u64(self.now_ms);
        self.trace_hasher.write(bytes);
    }

    /// Returns a hash of all messages and responses so far, for checking determinism.
    pub fn trace_hash(&self) -> u64 {
        self.trace_hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    mod acknowledged_writes;
    mod ageing;
    mod availability;
    mod change_of_n;
    mod disk_errors;
    mod hot_items;
    mod hung_replica;
    mod incomplete_node;
    mod item_cluster;
    mod lifecycle;
    mod maintenance_costs;
    pub(crate) mod model;
    mod one_fault;
    mod planted_bugs;
    mod rebuild;
    mod repair;
    mod round_trips;
    mod transcripts;
    mod transfers;
    mod unavailable_modules;
    mod zones;
}
