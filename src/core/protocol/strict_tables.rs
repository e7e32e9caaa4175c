//! Connects strict (linearizable) tables to the node: passes events to the node's [`RaftGroups`]
//! and executes the resulting effects.
//!
//! Guarantees:
//!
//! - A node without strict tables does no Raft work.
//! - Each client request gets exactly one response.

pub mod conversions;
pub mod derivations;
mod operations;
mod page_reads;
pub mod promotion;
pub mod system_tables;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::pending::PendingMap;
use kinfold_causality::random::Rng;
use kinfold_cluster::membership::{DiskHealth, MemberStatus};
use kinfold_cluster::ring::Ring;
use kinfold_strict::derived::hidden_table_id;
use kinfold_strict::groups::{
    CheckCursors, Effect as GroupEffect, Event, GroupMetrics, Message as GroupMessage, RaftGroups,
    Topology, UnderReplicated,
};
use kinfold_strict::request::{
    Rejection, Request, RequestAttempt, RequestKind, Response, StrictRequestId,
};
use kinfold_strict::standby::timeline::Timeline;
use kinfold_strict::storage::{
    StorageError, StorageResult, StoredNode, StrictStoreReply, StrictStoreRequest,
};
use kinfold_strict::validation::{ValidationResult, WriteRules};

use self::page_reads::{PageRead, PageReads};
use self::system_tables::SystemTable;
use crate::effect::{
    Effect, ModuleResponse, RequestId, StoreError, StoreReply, StoreRequest, StoreResult,
};
use crate::io::{Io, Job};
use crate::message::{Message, MessageId};
use crate::write_validation::{CheckStep, TableRules, WriteChecks};

/// Tick interval for the Raft groups while they are idle.
const IDLE_TICK_MS: u64 = 100;
/// Interval between updates of the Raft groups' topology. Gossip measures latency about as often.
const TOPOLOGY_INTERVAL_MS: u64 = 500;

/// The reason that clients are given once the node's Raft state is known to be rolled back.
const ROLLED_BACK_REASON: &str = "the node's data directory is an older copy, and it is about to \
                                  get strict tables from the others; use another node";

/// A client request for an item in a strict table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StrictItemRequest {
    pub partition: Partition,
    pub key: ItemKey,
    pub kind: RequestKind,
    /// The client's request id for deduplication. The node generates one if this is `None`.
    pub attempt: Option<RequestAttempt>,
    /// Time remaining until the client's deadline.
    pub timeout_ms: u64,
}

/// The result of starting a cluster-wide status query of the Raft groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictStatusQuery {
    /// The cluster has no strict tables.
    NoStrictTables,
    /// Strict tables are not available yet, for this reason.
    NotReady(String),
    /// The query was sent. Its result will be available under this id.
    Pending(u64),
}

/// The node component that drives the Raft groups of strict tables.
#[derive(Default)]
pub(super) struct StrictTables {
    /// The Raft state loaded at startup, held until the groups start.
    persisted_state: Option<StoredNode>,
    /// This node's Raft groups, or `None` until a strict table needs them.
    groups: Option<Box<RaftGroups>>,
    /// Whether the groups started from state that an earlier process persisted.
    is_loaded_from_disk: bool,
    /// Whether this process bootstrapped the groups as the only node of its layout.
    has_bootstrapped_alone: bool,
    /// The users' tables that this process was asked to write as the only node of its layout.
    tables_written_alone: BTreeSet<TableId>,
    /// Whether the persisted Raft state turned out to be rolled back. The node then stops
    /// participating in Raft.
    is_state_rolled_back: bool,
    /// Whether the node was ready for traffic before it had Raft groups. If so, it has nothing to
    /// catch up on, and creating the first strict table must not make it unready.
    was_ready_without_groups: bool,
    /// Peers that were reported to the Raft groups as down.
    suspected_peers: BTreeSet<NodeId>,
    /// The ring last passed to the Raft groups, and whether this node's status was `Up` then.
    last_sent_ring: Option<(Arc<Ring>, bool)>,
    last_tick_ms: u64,
    next_topology_update_ms: u64,
    /// The client requests that await a response, and whether each is a write. Bounded by the
    /// API's concurrency limit.
    pending_requests: PendingMap<u64, bool>,
    /// The validations that await a result, by the Raft groups' job id. Bounded by the runtime's queues.
    validations: BTreeMap<u64, Box<WriteChecks>>,
    page_reads: PageReads,
    /// The bytes of all snapshot pages that this node has received since startup.
    snapshot_bytes_received: u64,
    /// The positions of the background checks at startup.
    saved_check_cursors: CheckCursors,
    /// Buffer for the Raft groups' effects, reused to avoid allocation. Empty between calls.
    effects: Vec<GroupEffect>,
}

impl StrictTables {
    /// Loads the persisted Raft state, and starts the groups if needed.
    pub fn load(&mut self, io: &mut Io<'_>, persisted_state: StoredNode) {
        let has_raft_state =
            persisted_state.bootstrap_record.is_some() || !persisted_state.groups.is_empty();
        self.persisted_state = Some(persisted_state);
        self.is_loaded_from_disk = has_raft_state;
        if has_raft_state { self.start_groups(io) } else { self.on_tables_changed(io) }
    }

    /// Sets the positions at which the scrub and the replica audit start.
    pub fn resume_checks(&mut self, cursors: CheckCursors) {
        self.saved_check_cursors = cursors;
    }

    /// Returns the current positions of the scrub and the replica audit.
    pub fn check_cursors(&self) -> CheckCursors {
        let groups = self.groups.as_deref();
        groups.map_or_else(|| self.saved_check_cursors.clone(), RaftGroups::check_cursors)
    }

    /// Returns the bytes of all snapshot pages that this node has received since startup.
    pub fn snapshot_bytes_received(&self) -> u64 {
        self.snapshot_bytes_received
    }

    /// See [`RaftGroups::remaining_snapshot_bytes`].
    pub fn remaining_snapshot_bytes(&mut self) -> Option<u64> {
        self.groups.as_mut()?.remaining_snapshot_bytes()
    }

    /// Starts the Raft groups when the first strict table appears, and updates their index and
    /// history settings.
    pub fn on_tables_changed(&mut self, io: &mut Io<'_>) {
        // The catalog can change before `load`, in the machine's first tick. Groups that started then
        // would bootstrap again, and overwrite the stored ones.
        if self.persisted_state.is_some() && io.cluster.membership.catalog().has_strict_tables() {
            return self.start_groups(io);
        }
        self.update_table_settings(io);
    }

    /// Passes the tables' index, history, TTL and validation settings to the Raft groups.
    fn update_table_settings(&mut self, io: &mut Io<'_>) {
        let tables = io.cluster.tables().values();
        let schemas =
            tables.clone().filter_map(|table| Some((table.id, table.definition.schema.clone()?)));
        let schemas = Event::SetSchemas(schemas.collect());
        let rules =
            tables.clone().filter(|table| table.definition.is_strict()).filter_map(|table| {
                Some((table.id, Arc::new(TableRules::of(table)?) as Arc<dyn WriteRules>))
            });
        self.deliver_event(io, Event::SetWriteRules(rules.collect()));
        let mut known_tables: BTreeSet<TableId> = tables.clone().map(|table| table.id).collect();
        known_tables.extend(io.cluster.membership.catalog().dropped_table_ids());
        known_tables.extend(SystemTable::ALL.map(SystemTable::id));
        // A standby stores its redo log in its hidden table.
        known_tables.extend(tables.clone().map(|table| hidden_table_id(table.id)));
        self.deliver_event(io, Event::SetKnownTables(known_tables));
        let standbys = tables.clone().filter(|table| table.definition.standby.is_some());
        self.deliver_event(io, Event::SetStandbyTables(standbys.map(|table| table.id).collect()));
        let table_derivations =
            tables.filter_map(|table| derivations::for_table(table).map(Arc::new));
        let table_derivations: Vec<_> = table_derivations.collect();
        self.deliver_event(io, schemas);
        if !table_derivations.is_empty() {
            self.deliver_event(io, Event::SetDerivations(table_derivations));
        }
    }

    /// Stops participating in Raft if gossip shows that this node's disk was rolled back, since the
    /// node may have lost votes and log entries, or have bootstrapped a second set of groups. Keeps
    /// stored groups if the replication factor is 1.
    pub fn on_incarnation_renewed(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let is_replicated = membership.layout().is_some_and(|layout| layout.replicas() > 1);
        let has_unsafe_state =
            self.is_loaded_from_disk && is_replicated || self.has_bootstrapped_alone;
        if has_unsafe_state && membership.was_data_dir_rolled_back() {
            self.stop_after_rollback(io);
        }
    }

    /// Stops the Raft groups, and responds to the requests in flight. Other replicas may still
    /// commit the writes.
    pub fn stop_after_rollback(&mut self, io: &mut Io<'_>) {
        self.is_state_rolled_back = true;
        self.groups = None;
        for (request_id, is_write) in std::mem::take(&mut self.pending_requests).iter() {
            let rejection = if *is_write {
                Rejection::QuorumUnmet { may_have_applied: true }
            } else {
                Rejection::NotReady(ROLLED_BACK_REASON.to_owned())
            };
            respond(io, RequestId(*request_id), Response::Rejected(rejection));
        }
    }

    /// Returns the tables whose writes may be only in this node's Raft state.
    pub fn tables_written_alone(&self) -> &BTreeSet<TableId> {
        &self.tables_written_alone
    }

    /// Returns whether the node must discard its Raft state and restart.
    pub fn is_outdated(&self) -> bool {
        self.is_state_rolled_back
    }

    /// Starts the Raft groups, unless they are running or their stored state is outdated.
    fn start_groups(&mut self, io: &mut Io<'_>) {
        if self.groups.is_some() || self.is_state_rolled_back {
            return;
        }
        let persisted_state = self.persisted_state.take().unwrap_or_default();
        let mut rng = Rng((io.rng)());
        let rng = move || rng.next_u64();
        let mut groups = RaftGroups::new(io.me, persisted_state, io.now, Box::new(rng));
        groups.resume_checks(self.saved_check_cursors.clone());
        self.groups = Some(Box::new(groups));
        let cluster = io.cluster;
        let members = cluster.membership.members().map(|member| member.node);
        let peers = members.filter(|node| *node != cluster.membership.local_member().node);
        for node in peers.filter(|node| !cluster.is_up(*node)) {
            self.on_peer_down(io, node);
        }
        self.update_table_settings(io);
        self.update_placement(io);
    }

    /// Passes the desired replica placement to the Raft groups, if it changed.
    fn update_placement(&mut self, io: &mut Io<'_>) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        // A node without Raft state bootstraps among the nodes of its first layout. With an old one, that
        // may be this node alone, although the cluster has groups.
        let may_bootstrap = !self.is_loaded_from_disk && self.last_sent_ring.is_none();
        if may_bootstrap && io.cluster.membership.may_have_stale_view() {
            return;
        }
        let is_up = io.cluster.membership.local_member().status == MemberStatus::Up;
        let is_unchanged = |last_sent_ring: &(Arc<Ring>, bool)| {
            Arc::ptr_eq(&last_sent_ring.0, ring) && last_sent_ring.1 == is_up
        };
        if self.last_sent_ring.as_ref().is_some_and(is_unchanged) {
            return;
        }
        self.last_sent_ring = Some((ring.clone(), is_up));
        self.has_bootstrapped_alone |= may_bootstrap && is_only_node(io);
        let layout = ring.layout();
        let replication_factor = layout.replicas() as usize;
        let primaries = (0..layout.partitions()).map(|partition| {
            let partition = Partition(partition);
            (partition, ring.primaries(partition, replication_factor).to_vec())
        });
        let mut nodes: BTreeSet<NodeId> = layout.nodes().iter().copied().collect();
        let members = io.cluster.membership.members();
        let leaving_members = members.filter(|member| member.status == MemberStatus::Leaving);
        nodes.extend(leaving_members.map(|member| member.node));
        // Include this node even if it has no partitions, since it still serves clients.
        nodes.extend(is_up.then_some(io.me));
        let layout_event = Event::LayoutChanged {
            primaries: primaries.collect(),
            nodes: nodes.into_iter().collect(),
            cluster: io.cluster.membership.cluster().map_or(0, |cluster| cluster.0),
            is_first_seed: io.cluster.membership.is_first_seed(),
        };
        self.deliver_event(io, layout_event);
        // Report removed nodes as down, because the failure detector may stop tracking a node
        // before suspecting it.
        let members = io.cluster.membership.members();
        let removed_members = members.filter(|member| member.status == MemberStatus::Removed);
        for node in removed_members.map(|member| member.node).collect::<Vec<_>>() {
            self.on_peer_down(io, node);
        }
    }

    /// Delivers an event to the Raft groups and executes their effects.
    fn deliver_event(&mut self, io: &mut Io<'_>, event: Event) {
        // Iterate instead of recursing: each result can start the next of many queued module calls.
        let mut results = self.step_groups(io, event);
        while !results.is_empty() {
            results = results.into_iter().flat_map(|event| self.step_groups(io, event)).collect();
        }
    }

    /// Executes the effects of one event. Returns the results of requests that ended immediately.
    fn step_groups(&mut self, io: &mut Io<'_>, event: Event) -> Vec<Event> {
        let Some(groups) = &mut self.groups else {
            return Vec::new();
        };
        groups.pause_snapshots_until(io.budget.received.ready_at_ms());
        groups.set_has_unrecorded_loss(!io.data_loss.is_saved());
        groups.step(io.now, event, &mut self.effects);
        let mut output = Vec::new();
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            match effect {
                GroupEffect::Send { to, message } => {
                    let id = MessageId(io.next_id());
                    let message = Box::new(message);
                    io.send(to, Message::Strict { id, message });
                }
                GroupEffect::Store {
                    job,
                    request: StrictStoreRequest::ReadSnapshotPage { group, from, max_bytes },
                } => {
                    if !self.page_reads.submit(io, PageRead { job, group, from, max_bytes }) {
                        let reply = Err(StorageError::Failed(StoreError::Overloaded.to_string()));
                        output.push(Event::StoreReply { job, reply });
                    }
                }
                GroupEffect::Store { job, request } => {
                    io.store(Job::Strict(job), StoreRequest::Strict(request));
                }
                GroupEffect::RunOperation { job, call } => {
                    let immediate_result = operations::submit_operation(io, job, *call);
                    output.extend(
                        immediate_result
                            .map(|output| Event::OperationFinished { job, result: output }),
                    );
                }
                GroupEffect::RunValidator { job, key, change } => {
                    let step = match io.cluster.table(key.table()) {
                        Some(table) => {
                            WriteChecks::start(table, key, *change, None, io.now.wall_us)
                        }
                        None => {
                            CheckStep::Finished(ValidationResult::Failed(Rejection::TableDropped))
                        }
                    };
                    output.extend(self.continue_validation(io, job, step));
                }
                GroupEffect::Respond { client_request_id, response } => {
                    self.pending_requests.remove(&client_request_id);
                    respond(io, RequestId(client_request_id), response);
                }
                GroupEffect::Committed { group, entries } => {
                    io.effects.push(Effect::StrictEntriesCommitted { group, entries });
                }
                GroupEffect::SnapshotPageReceived { item_count, bytes } => {
                    let now_ms = io.now.monotonic_ms;
                    self.snapshot_bytes_received += bytes;
                    io.budget.charge_received_rows(item_count, bytes, now_ms);
                }
                GroupEffect::ItemLost { key } => {
                    io.counters.rows_unrecoverable += 1;
                    io.report_lost_item(key);
                }
                GroupEffect::UnknownItemsLost => {
                    let tables = io.cluster.tables().values();
                    let tables = tables.filter(|table| table.definition.is_strict());
                    io.report_lost_tables(tables.map(|table| table.id));
                }
                GroupEffect::Fault { text } => io.effects.push(Effect::ReportFault { text }),
            }
        }
        self.effects = effects;
        output
    }

    /// Starts the next check of a write, or returns the event that reports the result.
    fn continue_validation(&mut self, io: &mut Io<'_>, job: u64, step: CheckStep) -> Option<Event> {
        match step {
            CheckStep::Call(checks, call) => {
                self.validations.insert(job, checks);
                io.run_check(Job::StrictModuleCall(job), call);
                None
            }
            CheckStep::Finished(result) => Some(Event::ValidationFinished { job, result }),
        }
    }

    /// Passes the result of a WASM module call to the Raft groups.
    pub fn on_module_response(&mut self, io: &mut Io<'_>, job_id: u64, reply: ModuleResponse) {
        if let Some(checks) = self.validations.remove(&job_id) {
            if let Some(event) = self.continue_validation(io, job_id, checks.on_response(reply)) {
                self.deliver_event(io, event);
            }
            return;
        }
        let operation_result = operations::to_operation_result(reply);
        self.deliver_event(io, Event::OperationFinished { job: job_id, result: operation_result });
    }

    /// Passes a client request to the Raft groups, or rejects it if the node is not ready.
    pub fn on_client_request(
        &mut self,
        io: &mut Io<'_>,
        request_id: RequestId,
        item_request: StrictItemRequest,
    ) {
        match &item_request.kind {
            RequestKind::Transact(_) => io.counters.strict_transactions += 1,
            kind if kind.is_read() => io.counters.strict_reads += 1,
            _ => io.counters.strict_writes += 1,
        }
        let readiness = io.cluster.readiness(io.now.monotonic_ms);
        let rejection_reason = match readiness {
            Err(reason) => Some(reason.to_string()),
            Ok(()) if self.is_state_rolled_back => Some(ROLLED_BACK_REASON.to_owned()),
            Ok(()) if item_request.timeout_ms == 0 => Some(
                "the request arrived after its deadline, or was queued while the node was \
                 paused; nothing was done, so retry it"
                    .to_owned(),
            ),
            Ok(()) => None,
        };
        if let Some(reason) = rejection_reason {
            return respond(io, request_id, Response::Rejected(Rejection::NotReady(reason)));
        }
        self.start_groups(io);
        let attempt = item_request.attempt.unwrap_or_else(|| generate_attempt(io));
        let target = (&item_request.key, &item_request.kind);
        if promotion::is_forgotten(io.cluster, target, &attempt, io.cluster_time_us()) {
            return respond(io, request_id, Response::Rejected(Rejection::DedupRecordExpired));
        }
        let is_write = !item_request.kind.is_read();
        self.pending_requests.insert(request_id.0, is_write);
        let table = item_request.key.table();
        if is_write && is_only_node(io) && io.cluster.table(table).is_some() {
            self.tables_written_alone.insert(table);
        }
        let group_request = Request {
            partition: item_request.partition,
            key: item_request.key,
            kind: item_request.kind,
            attempt,
        };
        let event = Event::Client {
            client_request_id: request_id.0,
            request: Arc::new(group_request),
            timeout_ms: item_request.timeout_ms,
        };
        self.deliver_event(io, event);
    }

    /// Handles a message from a peer's Raft groups.
    pub fn on_message(&mut self, io: &mut Io<'_>, from: NodeId, message: GroupMessage) {
        let membership = &io.cluster.membership;
        let is_member = membership.can_participate() && membership.cluster().is_some();
        // An unknown sender shows that this node's layout is outdated, so it must not bootstrap with it.
        if is_member && (self.groups.is_some() || membership.member(from).is_some()) {
            self.start_groups(io);
            self.deliver_event(io, Event::Peer { from, message });
        }
    }

    /// Notifies the Raft groups that a message was never sent.
    pub fn on_undelivered(&mut self, io: &mut Io<'_>, to: NodeId, message: GroupMessage) {
        self.deliver_event(io, Event::Undelivered { to, message });
    }

    /// Passes a store result to the Raft groups.
    pub fn on_stored(&mut self, io: &mut Io<'_>, job_id: u64, reply: StoreResult) {
        let reply: StorageResult = match reply {
            Ok(reply) => Ok(StoreReply::into_payload(reply)),
            Err(corruption @ StoreError::Corrupt(_)) => {
                Ok(StrictStoreReply::Unreadable(corruption.to_string()))
            }
            Err(StoreError::Full) => Err(StorageError::Full),
            Err(StoreError::Closed) => Err(StorageError::Closed),
            Err(StoreError::Io(cause)) => Err(StorageError::Failed(cause)),
            Err(error) => Err(StorageError::Failed(error.to_string())),
        };
        self.page_reads.on_reply(io, job_id, &reply);
        self.deliver_event(io, Event::StoreReply { job: job_id, reply });
    }

    /// Notifies the Raft groups that a peer is suspected or disconnected.
    pub fn on_peer_down(&mut self, io: &mut Io<'_>, node: NodeId) {
        // Never report this node itself as down. Its id can appear here when a duplicate process
        // with the same id disconnects.
        if self.groups.is_some() && node != io.me && self.suspected_peers.insert(node) {
            self.deliver_event(io, Event::NodeDown { node });
        }
    }

    /// Clears the suspicion of a peer after receiving a message from it.
    pub fn on_peer_alive(&mut self, io: &mut Io<'_>, node: NodeId) {
        if self.suspected_peers.remove(&node) {
            self.deliver_event(io, Event::NodeUp { node });
        }
    }

    /// Ticks the Raft groups, at a lower rate while they are idle.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        self.check_readiness(io);
        if io.now.monotonic_ms >= self.next_topology_update_ms {
            self.update_topology(io);
        }
        self.page_reads.tick(io);
        let Some(groups) = &self.groups else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        if groups.is_busy() || now_ms >= self.last_tick_ms + IDLE_TICK_MS {
            self.last_tick_ms = now_ms;
            self.update_placement(io);
            self.deliver_event(io, Event::Tick);
        }
    }

    /// Passes the nodes' zones, network latencies and disk states to the Raft groups, and reports which
    /// peers were removed.
    pub fn update_topology(&mut self, io: &Io<'_>) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        self.next_topology_update_ms = io.now.monotonic_ms + TOPOLOGY_INTERVAL_MS;
        let membership = &io.cluster.membership;
        let nodes = || membership.members().map(|member| member.node);
        let has_zones = !nodes().all(|node| membership.is_in_local_zone(node));
        let local_zone = nodes().filter(|node| has_zones && membership.is_in_local_zone(*node));
        let latency_allowances_ms = nodes()
            .map(|node| (node, membership.latency_allowance_ms(node)))
            .filter(|(node, allowance_ms)| *allowance_ms > 0 && membership.is_up(*node))
            .collect();
        let failing_peers = nodes().filter(|node| {
            *node != io.me && membership.disk_health(*node) == DiskHealth::ReadErrors
        });
        let failing_disks = failing_peers.chain(io.has_read_errors().then_some(io.me)).collect();
        groups.set_topology(Topology {
            local_zone: local_zone.collect(),
            latency_allowances_ms,
            failing_disks,
        });
        groups.remove_clock_readings(|node| membership.is_removed(node));
    }

    /// Starts a readiness check if one is due. Waits until the node is otherwise ready, because its
    /// catalog and layout may be stale before that.
    fn check_readiness(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_due = !self.was_ready_without_groups
            && self.groups.as_ref().is_none_or(|groups| groups.is_readiness_check_due(now_ms));
        if !is_due || io.cluster.traffic_readiness(now_ms).is_err() {
            return;
        }
        if self.groups.is_some() {
            self.update_placement(io);
            self.deliver_event(io, Event::CheckReadiness);
        } else {
            self.was_ready_without_groups = !io.cluster.membership.catalog().has_strict_tables();
        }
    }

    /// Returns whether this node's replicas have caught up since startup, or it had none.
    pub fn has_caught_up(&self) -> bool {
        !self.is_state_rolled_back
            && (self.was_ready_without_groups
                || self.groups.as_deref().is_none_or(RaftGroups::has_caught_up))
    }

    /// See [`RaftGroups::tracked_tables`].
    pub fn tracked_tables(&self) -> BTreeSet<TableId> {
        self.groups.as_deref().map(RaftGroups::tracked_tables).unwrap_or_default()
    }

    /// Returns the gauges of the Raft groups, which are zero without strict tables.
    pub fn metrics(&self) -> GroupMetrics {
        self.groups.as_deref().map(RaftGroups::metrics).unwrap_or_default()
    }

    /// Signals the end of an input batch, so that all reads in the batch share one Raft ReadIndex
    /// round.
    pub fn flush_batch(&mut self, io: &mut Io<'_>) {
        self.deliver_event(io, Event::Idle);
    }

    /// Returns whether any reads are waiting for [`StrictTables::flush_batch`].
    pub fn has_batched_reads(&self) -> bool {
        self.groups.as_deref().is_some_and(RaftGroups::has_batched_reads)
    }

    /// Starts transferring Raft leadership to other nodes before shutdown.
    pub fn transfer_leadership(&mut self, io: &mut Io<'_>) {
        self.deliver_event(io, Event::Stopping);
    }

    /// Returns the ids of the oldest and newest running transaction coordinators, or `None` if none
    /// is running. Ids increase, and a coordinator runs until it has resolved its write intents.
    pub fn running_coordinator_ids(&self) -> Option<std::ops::RangeInclusive<u64>> {
        self.groups.as_ref()?.running_coordinator_ids()
    }

    /// Returns whether no Raft group still needs this node as its leader.
    pub fn may_stop(&self) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.may_stop())
    }

    /// Returns whether no Raft group still needs this node, so that it can be decommissioned.
    pub fn may_leave(&self) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.may_leave())
    }

    /// Starts a cluster-wide status query of the Raft groups.
    pub fn start_status_query(&mut self, io: &mut Io<'_>) -> StrictStatusQuery {
        if !io.cluster.membership.catalog().has_strict_tables() {
            return StrictStatusQuery::NoStrictTables;
        }
        let reason = self.groups.as_ref().and_then(|groups| groups.not_ready_reason());
        if let Some(Rejection::NotReady(reason)) = reason {
            return StrictStatusQuery::NotReady(reason);
        }
        self.deliver_event(io, Event::CheckStatus);
        let groups = self.groups.as_ref();
        groups.map_or(StrictStatusQuery::NoStrictTables, |groups| {
            StrictStatusQuery::Pending(groups.last_status_check())
        })
    }

    /// Returns the under-replicated partitions that a status query found, or `None` while it is
    /// running.
    pub fn status_result(&self, query_id: u64) -> Option<&[UnderReplicated]> {
        self.groups.as_ref().and_then(|groups| groups.under_replicated(query_id))
    }

    /// Starts a forced reconfiguration of the Raft groups that lost their quorum when `lost_nodes`
    /// failed permanently. Passing `None` cancels the reconfiguration.
    pub fn force_reconfiguration(&mut self, io: &mut Io<'_>, lost_nodes: Option<Vec<NodeId>>) {
        self.deliver_event(io, Event::Recover { lost_nodes });
    }

    /// Returns the timeline of the Raft groups, or `None` before their bootstrap.
    pub fn timeline(&self) -> Option<Timeline> {
        self.groups.as_ref()?.timeline()
    }

    /// Returns the partitions that were forcibly reconfigured, or `None` while recovery is in
    /// progress.
    pub fn recovered_partitions(&self) -> Option<Vec<Partition>> {
        let groups = self.groups.as_ref();
        groups.map_or(Some(Vec::new()), |groups| groups.recovered_partitions())
    }

    /// Returns whether the Raft groups are bootstrapped and can accept requests.
    pub fn has_groups(&self) -> bool {
        let groups = self.groups.as_ref();
        groups.is_some_and(|groups| groups.not_ready_reason().is_none())
    }

    /// Returns the number of this node's Raft groups that have no leader.
    pub fn leaderless_group_count(&self) -> u64 {
        let groups = self.groups.as_ref();
        groups.map_or(0, |groups| groups.leaderless_group_count() as u64)
    }

    /// Returns the number of row mismatches found between this node and other replicas.
    pub fn mismatched_row_count(&self) -> u64 {
        self.groups.as_deref().map_or(0, RaftGroups::mismatched_row_count)
    }

    /// Returns the partition's Raft leader, or `None` if it is unknown.
    pub fn leader(&self, partition: Partition) -> Option<NodeId> {
        self.groups.as_ref()?.leader(partition)
    }

    /// Returns the number of client requests that await a response.
    pub fn pending_count(&self) -> usize {
        self.pending_requests.len()
    }
}

/// Generates a request id for a write that has none. The id starts with a timestamp, so that
/// inserts into the deduplication table are sequential.
fn generate_attempt(io: &mut Io<'_>) -> RequestAttempt {
    let request_id = u128::from(io.now.wall_us) << 64 | u128::from((io.rng)());
    RequestAttempt {
        request_id: StrictRequestId(request_id.to_be_bytes()),
        digest: 0,
        // Zero makes the Raft groups substitute the current time.
        sent_us: 0,
        is_first: true,
    }
}

/// Returns whether the newest layout has no other node than this one.
fn is_only_node(io: &Io<'_>) -> bool {
    io.cluster.ring().is_some_and(|ring| ring.layout().nodes() == [io.me])
}

fn respond(io: &mut Io<'_>, request_id: RequestId, response: Response) {
    match &response {
        Response::Rejected(Rejection::QuorumUnmet { .. }) => {
            io.counters.strict_quorum_failures += 1
        }
        Response::Rejected(Rejection::TransactionConflict) => io.counters.strict_conflicts += 1,
        Response::Rejected(_) => io.counters.strict_other_rejections += 1,
        _ => {}
    }
    let response = Box::new(response);
    io.effects.push(Effect::Strict { request: request_id, response });
}
