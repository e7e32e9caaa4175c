//! Multi-Raft: the state machine for all Raft groups of a node. It takes client requests and peer
//! messages, and emits network and store effects.
//!
//! # The write path
//!
//! The node that receives a request forwards it to the leader of the item's group. After a leader
//! change it retries with the same request id, until the client's deadline. The leader serializes
//! the requests for each item. It reads the item and the deduplication record from its in-flight
//! entries or from the store, calls [`evaluate`](crate::evaluate), and proposes the result. It
//! responds once the entry is committed. The store applies the entry later, in a batch.
//!
//! # Structure
//!
//! | module | contents |
//! | --- | --- |
//! | `requests/` | routing, reads, writes, scans and deduplication |
//! | `membership/` | bootstrap, placement, snapshots, repair and recovery |
//! | `features/` | TTL, dropped tables, change feed, indexes, transactions and background checks |
//! | `group_core` | the part of a member that features use to propose, read and respond |
//! | `group` | one group member, which executes Raft's actions and dispatches events to features |
//! | `local_groups` | the running and dormant members of a node |
//! | `commits` | pipelining and retry of store commits |
//! | `log_retention` | how much log is kept for a member that lags |
//! | `apply_batch` | batching of committed writes across groups |
//! | `full_disks` | which nodes are out of disk space |
//! | `topology` | zones and network latencies of peers |
//! | `clocks` | cluster time |
//! | `store_replies` | dispatch of store replies |
//! | `messages` | messages between nodes |
//! | `metrics` | gauges for leadership, lag and store faults |
//! | `context` | state shared by all groups: store jobs and outgoing messages |
//! | `tests` | simulation of whole nodes in virtual time |
//!
//! A feature keeps its state in a struct with private fields, and takes the member's `GroupCore`
//! and the node's `GroupContext` as arguments; see `features/outbox.rs`. A feature that needs more
//! takes a struct of references, such as `Proposer`. `RaftGroup` and [`RaftGroups`] own the
//! features and dispatch events to them.
//!
//! A new kind of log entry needs the crate's `entry.rs`, `apply.rs` and `groups/group.rs`, and the
//! feature that proposes it. A new check before client writes needs `evaluate.rs`, a rejection in
//! `request.rs`, and its inputs in `evaluation_context` in `requests/mod.rs`.
//!
//! # Bootstrap
//!
//! The groups are created with the first strict table, by a single Paxos decision. *Every* node of
//! the layout must take part in both phases, so no two nodes can learn different decisions. Each
//! node persists its Paxos state before responding.

mod apply_batch;
mod clocks;
mod commits;
mod context;
mod features;
mod full_disks;
mod group;
mod group_core;
mod local_groups;
mod log_retention;
mod membership;
mod messages;
mod metrics;
pub(crate) mod requests;
mod store_replies;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_attributes::schema::Schema;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::time::Now;
use serde::{Deserialize, Serialize};

use crate::derived::Derivation;
use crate::entry::{Entry, Member};
use crate::evaluate::{OperationResult, VersionedOperationResult};
use crate::raft::Raft;
use crate::request::{Rejection, Request, RequestKind, Response};
use crate::storage::{StorageResult, StoredNode, StrictStoreRequest};
use crate::validation::{ValidationResult, ValueChange, WriteRules};
use clocks::ClusterClock;
pub use context::MAX_FORWARDED_BYTES;
use context::{GroupContext, Job, PendingRequest, RequestSender};
use features::audit::ReplicaAudit;
use features::coordinators::Coordinators;
use features::drop_table::PurgeScheduler;
use features::scrub::{CheckCursor, ScrubProgress};
use group::RaftGroup;
use local_groups::LocalGroups;
use membership::bootstrap::TargetLayout;
use membership::bootstrap_driver::BootstrapDriver;
use membership::layout::{self, PlacementState};
use membership::recovery::Recovery;
pub use membership::snapshot::{
    MAX_BUFFERED_BYTES as MAX_SNAPSHOT_BUFFER_BYTES, MAX_CONCURRENT_SNAPSHOTS,
};
pub use membership::status::{Degradation, StoreFault, UnderReplicated};
use membership::status_check::StatusChecks;
pub use messages::Message;
use messages::{ControlMessage, ForwardedRequest};
pub use metrics::GroupMetrics;
use metrics::LagSampler;
use requests::dedup::DedupLimiter;
use requests::operations::PendingValidation;
pub use requests::operations::{OperationCall, StateUpdate};
pub use requests::overlay::MAX_OVERLAY_BYTES;
use requests::read_index;
pub use requests::router::MAX_PENDING_BYTES;
use requests::router::{RequestOrigin, RequestRouter, RouterEnv};
pub use topology::Topology;

/// An input to the state machine of a node's Raft groups.
#[derive(Debug)]
pub enum Event {
    /// A client request arrived. The client waits for `timeout_ms`.
    Client { client_request_id: u64, request: Arc<Request>, timeout_ms: u64 },
    /// A message arrived from the Raft groups of another node.
    Peer { from: NodeId, message: Message },
    /// The transport could not send a message, so the peer certainly did not receive it.
    Undelivered { to: NodeId, message: Message },
    /// The store has completed a request.
    StoreReply { job: u64, reply: StorageResult },
    /// A data type module has run an operation, or failed to.
    OperationFinished { job: u64, result: OperationResult },
    /// A table's modules have validated a write, or failed to.
    ValidationFinished { job: u64, result: ValidationResult },
    /// A peer stopped responding, or its connection broke.
    NodeDown { node: NodeId },
    /// A suspected peer is responding again.
    NodeUp { node: NodeId },
    /// Sent by the runtime whenever the partition layout changes, once strict tables exist.
    ///
    /// `primaries` lists the nodes that should hold each partition, preferred leader first. `nodes`
    /// includes nodes that are leaving the cluster, because they may be the only ones to know that
    /// Raft groups were already created.
    LayoutChanged {
        primaries: Vec<(Partition, Vec<NodeId>)>,
        nodes: Vec<NodeId>,
        cluster: u64,
        /// True if this node is the first seed, which initiates the recovery of a cloned cluster.
        is_first_seed: bool,
    },
    /// The catalog's definitions for tables that have or had a history or indexes. The runtime
    /// sends them before any request for these tables.
    SetDerivations(Vec<Arc<Derivation>>),
    /// The schemas of all DynamoDB tables, sent whenever the catalog changes.
    SetSchemas(BTreeMap<TableId, Arc<Schema>>),
    /// The standby tables, sent whenever the catalog changes.
    SetStandbyTables(BTreeSet<TableId>),
    /// The rules of all tables that validate writes, sent whenever the catalog changes.
    SetWriteRules(BTreeMap<TableId, Arc<dyn WriteRules>>),
    /// The existing, dropped and system tables, sent whenever the catalog changes. Writes to other
    /// tables are retried until their definitions arrive.
    SetKnownTables(BTreeSet<TableId>),
    /// Starts a replication status check, see [`RaftGroups::under_replicated`].
    CheckStatus,
    /// Starts a status check that updates [`RaftGroups::has_caught_up`]. Sent whenever
    /// [`RaftGroups::is_readiness_check_due`], once the node knows the current layout.
    CheckReadiness,
    /// Declares nodes permanently lost, and forces a reconfiguration of the groups that have no
    /// quorum without them. `None` cancels the recovery. [`RaftGroups::recovered_partitions`]
    /// returns the result.
    Recover { lost_nodes: Option<Vec<NodeId>> },
    /// The node is shutting down, so its leaders transfer leadership.
    Stopping,
    /// The event queue is empty, so the accumulated reads are confirmed in one ReadIndex batch.
    /// Needed only while [`RaftGroups::has_batched_reads`].
    Idle,
    /// A timer tick: every 10 ms while [`RaftGroups::is_busy`], and otherwise at least every 100
    /// ms.
    Tick,
}

/// An effect that a node's Raft groups request from the runtime.
#[derive(Debug)]
pub enum Effect {
    /// Send a message to a peer. Each handled event produces at most one message per peer, which
    /// carries the traffic of all Raft groups.
    Send { to: NodeId, message: Message },
    /// Submit a store request, and return its reply with this job id.
    Store { job: u64, request: StrictStoreRequest },
    /// Run an operation in the table's data type module, and return its result with this job id.
    RunOperation { job: u64, call: Box<OperationCall> },
    /// Validate a write in the table's modules, and return the result with this job id.
    RunValidator { job: u64, key: ItemKey, change: Box<ValueChange> },
    /// Send a response to a client.
    Respond { client_request_id: u64, response: Response },
    /// Wake the clients that wait for these newly committed entries. The store may not have applied
    /// them yet, but reads through the group see them.
    Committed { group: Partition, entries: Vec<Arc<Entry>> },
    /// Charge a received snapshot page to the node's transfer rate.
    SnapshotPageReceived { item_count: usize, bytes: u64 },
    /// Record the loss of an item whose every copy is corrupt. The leader deletes the item once
    /// [that record is durable](RaftGroups::set_has_unrecorded_loss).
    ItemLost { key: ItemKey },
    /// Record that any strict table may have lost items, because no replica of a group is complete.
    /// The group serves requests again once that record is durable.
    UnknownItemsLost,
    /// Log a problem for the operator.
    Fault { text: String },
}

/// The positions of the scrub and of the replica audit. The runtime keeps them across restarts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CheckCursors {
    scrub: CheckCursor,
    audit: CheckCursor,
}

/// The state machine for all Raft groups of a node.
#[derive(Debug)]
pub struct RaftGroups {
    ctx: GroupContext,
    clocks: ClusterClock,
    bootstrap: BootstrapDriver,
    groups: LocalGroups,
    recovery: Recovery,
    layout: PlacementState,
    router: RequestRouter,
    coordinators: Coordinators,
    status_checks: StatusChecks,
    lag_sampler: LagSampler,
    scrub: ScrubProgress,
    audit: ReplicaAudit,
    /// The Raft groups that this node led when shutdown began, each with its count of leadership
    /// changes (epoch) at that time.
    shutdown_transfers: Option<Vec<(Partition, u64)>>,
    dedup_limiter: DedupLimiter,
}

impl RaftGroups {
    /// Restores a node's groups from the stored state.
    pub fn new(
        me: NodeId,
        stored_node: StoredNode,
        now: Now,
        mut rng: Box<dyn FnMut() -> u64 + Send>,
    ) -> Self {
        let me = Member { node: me, store_id: stored_node.store_id };
        let bootstrap = BootstrapDriver::new(me, stored_node.bootstrap_record.as_ref());
        // Clear the top bit, so that incrementing the id cannot overflow.
        let first_rpc_id = rng() >> 1;
        let mut ctx = GroupContext::new(me, now, rng);
        ctx.set_bootstrap(bootstrap.state().decision());
        let mut clocks = ClusterClock::default();
        clocks.observe(now, me.node, now.wall_us);
        let groups = stored_node.groups.into_iter();
        let mut dormant_groups = groups.map(|stored| (stored.group, stored)).collect();
        let recovery = Recovery::new(me, bootstrap.state().decision(), &mut dormant_groups);
        ctx.purge_scheduler = PurgeScheduler::new(dormant_groups.values());
        RaftGroups {
            layout: PlacementState::new(&mut dormant_groups),
            clocks,
            bootstrap,
            groups: LocalGroups { running: BTreeMap::new(), dormant: dormant_groups },
            recovery,
            router: RequestRouter::new(first_rpc_id),
            coordinators: Coordinators::default(),
            status_checks: StatusChecks::default(),
            lag_sampler: LagSampler::default(),
            scrub: ScrubProgress::default(),
            audit: ReplicaAudit::default(),
            shutdown_transfers: None,
            dedup_limiter: DedupLimiter::new(requests::dedup::MAX_DEDUP_BYTES),
            ctx,
        }
    }

    /// Handles one event, and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Now, event: Event, effects: &mut Vec<Effect>) {
        if self.bootstrap.is_corrupt() && !matches!(event, Event::Client { .. } | Event::Tick) {
            return;
        }
        self.ctx.now = now;
        self.ctx.term_changes.begin_step();
        if matches!(event, Event::Tick) {
            self.clocks.observe(now, self.ctx.me.node, now.wall_us);
        }
        self.ctx.cluster_time_us = self.clocks.now_us(now);
        std::mem::swap(&mut self.ctx.effects, effects);
        match event {
            Event::Client { client_request_id, request, timeout_ms } => {
                self.on_client_request(client_request_id, request, timeout_ms)
            }
            Event::Peer { from, message } => self.on_peer(from, message),
            Event::Undelivered { to, message } => {
                for request in message.requests {
                    self.with_router(|router, env| {
                        router.on_request_undelivered(env, to, request.rpc_id)
                    });
                }
                read_index::fail_probes_to(&mut self.ctx, &mut self.groups, to);
            }
            Event::StoreReply { job, reply } => self.on_store_reply(job, reply),
            Event::OperationFinished { job, result } => self.on_operation_finished(job, result),
            Event::ValidationFinished { job, result } => self.on_validation_finished(job, result),
            Event::NodeDown { node } => self.on_node_down(node),
            Event::NodeUp { node } => self.on_node_up(node),
            Event::LayoutChanged { primaries, nodes, cluster, is_first_seed } => {
                let target_layout = TargetLayout { primaries, nodes, cluster };
                self.on_layout_changed(target_layout, is_first_seed);
            }
            Event::SetDerivations(derivations) => {
                derivations.into_iter().for_each(|derivation| self.ctx.learn_derivation(derivation))
            }
            Event::SetWriteRules(rules) => self.ctx.write_rules = rules,
            Event::SetKnownTables(tables) => self.ctx.known_tables = Some(tables),
            Event::SetSchemas(schemas) => self.ctx.ttl_settings.schemas = schemas,
            Event::SetStandbyTables(tables) => self.ctx.ttl_settings.standby_tables = tables,
            Event::CheckStatus => self.with_status(StatusChecks::start),
            Event::CheckReadiness => self.with_status(StatusChecks::start_for_readiness),
            Event::Recover { lost_nodes } => self.on_recover(lost_nodes),
            Event::Stopping => self.on_stopping(),
            Event::Idle => self.ctx.send_read_index_probes(),
            Event::Tick => self.on_tick(),
        }
        self.layout.remove_left_groups(&mut self.ctx, &mut self.groups);
        self.drain_local_messages();
        if self.ctx.apply_batch.is_due(now.monotonic_ms) || self.ctx.is_stopping {
            for partition in self.ctx.apply_batch.take_groups() {
                self.with_group(partition, RaftGroup::apply_deferred_writes);
            }
        }
        self.ctx.flush();
        std::mem::swap(&mut self.ctx.effects, effects);
    }

    /// Returns the positions of the background checks.
    pub fn check_cursors(&self) -> CheckCursors {
        CheckCursors { scrub: self.scrub.cursor.clone(), audit: self.audit.cursor.clone() }
    }

    /// Continues the background checks of an earlier process. Call it before the first event.
    pub fn resume_checks(&mut self, cursors: CheckCursors) {
        (self.scrub.cursor, self.audit.cursor) = (cursors.scrub, cursors.audit);
    }

    /// Sets whether a reported loss, such as [`Effect::ItemLost`], has yet to be durably recorded. The
    /// runtime calls this before each step.
    pub fn set_has_unrecorded_loss(&mut self, has_unrecorded_loss: bool) {
        self.ctx.has_unrecorded_loss = has_unrecorded_loss;
    }

    /// Updates the zones, network latencies and disk states of the nodes.
    pub fn set_topology(&mut self, topology: Topology) {
        self.ctx.needs_membership_check |=
            topology.failing_disks != self.ctx.topology.failing_disks;
        self.ctx.topology = topology;
    }

    /// Excludes the peers for which `is_removed` holds from the cluster time. Call it periodically,
    /// because a late message adds its sender again.
    pub fn remove_clock_readings(&mut self, is_removed: impl Fn(NodeId) -> bool) {
        let me = self.ctx.me.node;
        self.clocks.remove_readings(|node| node != me && is_removed(node));
    }

    /// Processes the messages and replies that this node addressed to itself, until none remain.
    fn drain_local_messages(&mut self) {
        loop {
            while let Some((rpc_id, reply)) = self.ctx.local_replies.pop() {
                self.with_router(|router, env| {
                    router.on_reply(env, env.ctx.me.node, rpc_id, reply)
                });
            }
            if self.with_coordinators(Coordinators::process_internal_requests) {
                continue;
            }
            let Some(message) = self.ctx.take_loopback_message() else {
                return;
            };
            self.on_bootstrap_messages(self.ctx.me.node, message.bootstrap);
            self.on_control_messages(message.controls);
        }
    }

    /// Runs `callback` on a partition's group. Returns false if this node is not a member.
    fn with_group(
        &mut self,
        partition: Partition,
        callback: impl FnOnce(&mut RaftGroup, &mut GroupContext),
    ) -> bool {
        self.groups.with_group(&mut self.ctx, partition, callback)
    }

    /// Runs `callback` on the request router and the state that it needs.
    fn with_router(&mut self, callback: impl FnOnce(&mut RequestRouter, &mut RouterEnv<'_>)) {
        let RaftGroups { router, ctx, groups, bootstrap, .. } = self;
        callback(router, &mut RouterEnv { ctx, groups, bootstrap })
    }

    /// Runs `callback` on the transaction coordinators and the router that sends their requests.
    fn with_coordinators<T>(
        &mut self,
        callback: impl FnOnce(&mut Coordinators, &mut RequestRouter, &mut RouterEnv<'_>) -> T,
    ) -> T {
        let RaftGroups { coordinators, router, ctx, groups, bootstrap, .. } = self;
        callback(coordinators, router, &mut RouterEnv { ctx, groups, bootstrap })
    }

    /// Passes the result of a module call to the group that requested it.
    fn on_operation_finished(&mut self, job: u64, result: OperationResult) {
        if let Some(Job::RunOperation { leadership_epoch, base_version, loaded_request }) =
            self.ctx.jobs.remove(&job)
        {
            let partition = loaded_request.pending_request.request.partition;
            let module_run = VersionedOperationResult { base_version, result };
            self.with_group(partition, |group, ctx| {
                group.on_module_result(ctx, leadership_epoch, *loaded_request, Some(&module_run));
            });
        }
    }

    /// Passes the result of a validation to the group that requested it.
    fn on_validation_finished(&mut self, job: u64, result: ValidationResult) {
        if let Some(Job::RunValidator(pending)) = self.ctx.jobs.remove(&job) {
            let PendingValidation { leadership_epoch, mut loaded_request, module_run, change } =
                *pending;
            loaded_request.validation_result = Some(Box::new((change, result)));
            self.with_group(loaded_request.pending_request.request.partition, |group, ctx| {
                group.on_module_result(ctx, leadership_epoch, loaded_request, module_run.as_ref());
            });
        }
    }

    /// Returns the last known leader of a partition, or `None` if this node knows of none.
    pub fn leader(&self, partition: Partition) -> Option<NodeId> {
        let group = self.groups.running.get(&partition);
        let leader = group.and_then(|group| group.core.raft.leader());
        let leader = leader.map(|leader| leader.node);
        leader.or_else(|| self.router.cached_leader(partition))
    }

    /// Returns the tables for which any of this node's groups stores change records.
    pub fn tracked_tables(&self) -> BTreeSet<TableId> {
        let running = self.groups.running.values().map(|group| &group.core.state.tracked_tables);
        let dormant = self.groups.dormant.values().map(|group| &group.tracked_tables);
        running.chain(dormant).flat_map(|tables| tables.keys().copied()).collect()
    }

    /// Starts a client request, through a coordinator if it is a transaction.
    fn on_client_request(&mut self, client: u64, request: Arc<Request>, timeout_ms: u64) {
        if self.ctx.bootstrap_id == 0 {
            // A client is waiting, so start the bootstrap without further delay.
            let now_ms = self.ctx.now_ms();
            self.bootstrap.update(&mut self.ctx, &self.recovery, |bootstrap, _, _| {
                bootstrap.expedite_round(now_ms)
            });
            self.bootstrap.tick(&mut self.ctx, &self.recovery);
        }
        match request.kind {
            RequestKind::Transact(_) => {
                let request = Arc::unwrap_or_clone(request);
                self.with_coordinators(|coordinators, router, env| {
                    coordinators.start_transaction(router, env, client, request, timeout_ms)
                })
            }
            _ => self.with_router(|router, env| {
                router.start_request(env, RequestOrigin::Client(client), request, timeout_ms)
            }),
        }
    }

    fn on_peer(&mut self, from: NodeId, message: Message) {
        if self.ctx.bootstrap_id == 0 && message.bootstrap_id != 0 {
            return self.on_early_message(from, message);
        }
        let Message {
            bootstrap_id,
            store_id,
            wall_us,
            bootstrap,
            raft,
            snapshot,
            hello,
            controls,
            requests,
            replies,
            read_index,
            is_disk_full,
            leader_rate,
        } = message;
        self.clocks.observe(self.ctx.now, from, wall_us);
        self.on_bootstrap_messages(from, bootstrap);
        if bootstrap_id != self.ctx.bootstrap_id {
            return self.bootstrap.on_bootstrap_id_mismatch(&mut self.ctx, from, bootstrap_id);
        }
        self.bootstrap.clear_mismatch(from);
        self.ctx.full_disks.on_peer_report(from, is_disk_full, self.ctx.now.monotonic_ms);
        self.ctx.leader_load.on_peer_report(from, leader_rate, self.ctx.now.monotonic_ms);
        let from = Member { node: from, store_id };
        self.layout.record_store_id(&mut self.ctx, from);
        if hello {
            layout::on_hello(&mut self.ctx, &mut self.groups, from.node);
        }
        for (partition, message) in raft {
            if !self.groups.contains(partition)
                && !self.layout.join(
                    &mut self.ctx,
                    &mut self.groups,
                    self.bootstrap.state(),
                    partition,
                    &message,
                )
            {
                continue;
            }
            self.with_group(partition, |group, ctx| {
                group.on_message(ctx, from, message, read_index.term_changes);
            });
        }
        read_index::on_header(&mut self.ctx, &mut self.groups, from.node, read_index);
        for (partition, snapshot) in snapshot {
            self.with_group(partition, |group, ctx| {
                group.on_snapshot_message(ctx, from.node, snapshot);
            });
        }
        self.on_control_messages(controls);
        for forwarded in requests {
            self.on_forwarded_request(from.node, forwarded);
        }
        for (rpc_id, reply) in replies {
            self.with_router(|router, env| router.on_reply(env, from.node, rpc_id, reply));
        }
    }

    fn on_control_messages(&mut self, controls: Vec<(Partition, ControlMessage)>) {
        for (partition, control) in controls {
            self.with_group(partition, |group, ctx| {
                if group.is_leaving() {
                    return;
                }
                match control {
                    ControlMessage::Campaign => group.with_raft(ctx, Raft::campaign),
                    ControlMessage::Wake => group.with_raft(ctx, Raft::wake),
                    ControlMessage::ExpireResponses { before_us } => {
                        requests::dedup::expire_before(group, ctx, before_us)
                    }
                }
            });
        }
    }

    /// Handles a request forwarded by another node.
    fn on_forwarded_request(&mut self, from: NodeId, forwarded: ForwardedRequest) {
        let sender = RequestSender { node: from, rpc_id: forwarded.rpc_id };
        if !forwarded.request.kind.is_read() && !self.ctx.is_first_delivery(sender) {
            return;
        }
        for derivation in forwarded.derivations {
            self.ctx.learn_derivation(derivation);
        }
        if forwarded.should_relay {
            return self.with_router(|router, env| {
                router.start_request(
                    env,
                    RequestOrigin::Node(sender),
                    forwarded.request,
                    forwarded.timeout_ms,
                )
            });
        }
        let permit = self.ctx.try_acquire_permit(&forwarded.request);
        if permit.is_none() {
            let response = Response::Rejected(Rejection::Overloaded);
            return self.ctx.respond(sender, response);
        }
        let pending = PendingRequest {
            sender,
            request: forwarded.request,
            deadline_ms: self.ctx.now_ms() + forwarded.timeout_ms,
            _permit: permit,
            turn: None,
        };
        self.groups.serve(&mut self.ctx, pending);
    }

    fn on_node_down(&mut self, node: NodeId) {
        self.ctx.down_nodes.insert(node);
        let now_ms = self.ctx.now_ms();
        self.layout.record_liveness(node, false, now_ms);
        self.ctx.needs_membership_check = true;
        for group in self.groups.running.values_mut() {
            group.on_node_down(&mut self.ctx, node);
        }
        read_index::fail_probes_to(&mut self.ctx, &mut self.groups, node);
        self.with_router(|router, env| router.reroute_from(env, node));
        self.with_status(StatusChecks::try_finish);
    }

    fn on_node_up(&mut self, node: NodeId) {
        self.ctx.down_nodes.remove(&node);
        let now_ms = self.ctx.now_ms();
        self.layout.record_liveness(node, true, now_ms);
        self.ctx.needs_membership_check = true;
        for group in self.groups.running.values_mut() {
            group.on_node_up(&mut self.ctx, node);
        }
    }

    fn on_stopping(&mut self) {
        let mut shutdown_transfers = Vec::new();
        self.ctx.is_stopping = true;
        for group in self.groups.running.values_mut() {
            group.core.raft.begin_shutdown();
            if group.core.is_leader && group.core.raft.members().voters.len() > 1 {
                shutdown_transfers.push((group.core.id, group.core.leadership_epoch));
                group.with_raft(&mut self.ctx, |raft, now_ms, actions| {
                    raft.transfer_leadership(now_ms, None, actions);
                });
            }
        }
        self.shutdown_transfers = Some(shutdown_transfers);
    }

    fn on_tick(&mut self) {
        let now_ms = self.ctx.now_ms();
        self.ctx.dedup_expiry_limit_us = self.clocks.sample_expiry_limit_us(self.ctx.now);
        for node in self.clocks.take_due_polls(self.ctx.now) {
            self.ctx.poll_clock(node);
        }
        self.bootstrap.tick(&mut self.ctx, &self.recovery);
        self.recovery.advance_resets(&mut self.ctx, &mut self.groups);
        // Take the due timers out of the set first, so that each fires at most once per tick. A
        // group whose new deadline is already due runs on the next tick.
        let future_deadlines = self.ctx.deadlines.split_off(&(now_ms + 1, Partition(0)));
        for (due_ms, partition) in std::mem::replace(&mut self.ctx.deadlines, future_deadlines) {
            self.with_group(partition, |group, ctx| group.on_deadline(ctx, due_ms));
        }
        read_index::time_out_probes(&mut self.ctx, &mut self.groups);
        // Deliver the groups' rejections first. They state a cause and a definite outcome, unlike
        // a timeout of the same request in the router.
        self.drain_local_messages();
        self.with_router(RequestRouter::tick);
        self.with_coordinators(Coordinators::tick);

        features::expiry::tick(&mut self.ctx);
        self.lag_sampler.tick(now_ms, &self.groups);
        self.scrub.tick(&mut self.ctx, &self.groups);
        self.audit.tick(&mut self.ctx, &mut self.groups);
        features::drop_table::tick(&mut self.ctx, &mut self.groups);
        self.dedup_limiter.tick(&mut self.ctx, &mut self.groups.running);
        self.with_status(StatusChecks::try_finish);
        membership::leader_load::tick(&mut self.ctx, &mut self.groups);
        self.layout.reconcile(&mut self.ctx, &mut self.groups, self.bootstrap.state());
    }

    /// Returns true if work is in progress that needs frequent ticks.
    pub fn is_busy(&self) -> bool {
        let needs_bootstrap = self.ctx.bootstrap_id == 0 && self.bootstrap.state().is_participant();
        let is_bootstrapping = needs_bootstrap
            || self.bootstrap.state().is_in_progress()
            || self.recovery.is_resetting();
        let has_requests =
            self.router.has_pending_requests() || self.ctx.read_index.has_probes_in_flight();
        let has_work = has_requests || self.coordinators.is_busy();
        let has_timers = !self.ctx.deadlines.is_empty() || !self.ctx.apply_batch.is_empty();
        is_bootstrapping || has_work || has_timers
    }

    /// Returns true if reads are waiting for [`Event::Idle`] to start their ReadIndex batch.
    pub fn has_batched_reads(&self) -> bool {
        self.ctx.read_index.has_batched_reads()
    }

    /// Returns true once every leadership transfer started by [`Event::Stopping`] has completed or
    /// been aborted.
    pub fn may_stop(&self) -> bool {
        let has_finished = |(partition, epoch): &(Partition, u64)| {
            let group = self.groups.running.get(partition);
            group.is_none_or(|group| group.core.leadership_epoch != *epoch)
        };
        (self.shutdown_transfers.as_ref())
            .is_some_and(|shutdown_transfers| shutdown_transfers.iter().all(has_finished))
    }

    /// Returns the ids of the oldest and newest running transaction coordinators, or `None` if none
    /// is running. Ids increase, and a coordinator runs until it has resolved its write intents.
    pub fn running_coordinator_ids(&self) -> Option<std::ops::RangeInclusive<u64>> {
        self.coordinators.running_ids()
    }

    /// Returns how many rows the audit has found to differ between this node and another replica.
    pub fn mismatched_row_count(&self) -> u64 {
        self.audit.mismatch_count()
    }
}

#[cfg(test)]
pub(crate) mod tests;
