//! Multi-Raft: the state machine for all Raft groups of a node. It takes client requests and peer
//! messages, and emits network and store effects.
//!
//! # The write path
//!
//! The node that receives a request forwards it to the leader of the item's group. After a leader
//! change it retries with the same request id, until the client's deadline. The leader serializes
//! the requests for each item. It reads the item and the deduplication record from its in-flight
//! entries or from the store, calls [`evaluate`](crate::evaluate), and proposes the result. It
//! responds once the entry is committed.
//!
//! # Structure
//!
//! | module | contents |
//! | --- | --- |
//! | `requests/` | routing, reads, writes, scans and deduplication |
//! | `membership/` | bootstrap, placement, snapshots, repair and recovery |
//! | `features/` | TTL, dropped tables, change feed, indexes, transactions and background checks |
//! | `group_core` | the part of a member that features use to propose, read and respond |
//! | `group` | one group member, which executes Raft's actions |
//! | `commits` | pipelining and retry of store commits |
//! | `clocks` | cluster time |
//! | `store_replies` | dispatch of store replies |
//! | `messages` | messages between nodes |
//! | `context` | state shared by all groups: store jobs and outgoing messages |
//! | `tests` | simulation of whole nodes in virtual time |
//!
//! A feature keeps its state in a struct with private fields, and takes the member's `GroupCore`
//! and the node's `GroupContext` as arguments; see `features/outbox.rs`. Request handling,
//! transactions and most membership code are methods of `RaftGroup` and [`RaftGroups`].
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

mod clocks;
mod commits;
mod context;
mod features;
mod group;
mod group_core;
mod membership;
mod messages;
pub(crate) mod requests;
mod store_replies;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{NodeId, Partition};
use kinfold_causality::time::Now;

use crate::derived::Derivation;
use crate::entry::Member;
use crate::evaluate::OperationResult;
use crate::raft::Raft;
use crate::request::{Rejection, Request, Response};
use crate::storage::{StorageResult, StoredGroup, StoredNode, StrictStoreRequest};
use clocks::ClusterClock;
use context::{GroupContext, Job, PendingRequest, RequestSender};
use features::audit::ReplicaAudit;
use features::coordinators::Coordinators;
use features::drop_table::PurgeScheduler;
use features::scrub::ScrubProgress;
use group::{LocalGroups, RaftGroup};
use membership::bootstrap::{Bootstrap, TargetLayout};
use membership::bootstrap_driver::MismatchedPeer;
use membership::layout::PlacementState;
use membership::recovery::{GroupReset, PendingReset};
use membership::status::StatusChecks;
pub use membership::status::UnderReplicated;
pub use messages::Message;
use messages::{ControlMessage, ForwardedRequest, MemberReply};
use requests::dedup::DedupLimiter;
pub use requests::operations::OperationCall;
use requests::router::{RequestOrigin, RequestRouter};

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
    /// A peer stopped responding, or its connection broke.
    NodeDown { node: NodeId },
    /// A suspected peer is responding again.
    NodeUp { node: NodeId },
    /// Sent by the runtime on every layout change once strict tables exist. `primaries` lists the
    /// nodes that should hold each partition, preferred leader first. `nodes` includes leaving
    /// nodes, which may know of a bootstrap that the other nodes missed.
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
    /// Starts a replication status check, see [`RaftGroups::under_replicated`].
    CheckStatus,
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
    RunOperation { job: u64, run: Box<OperationCall> },
    /// Send a response to a client.
    Respond { client_request_id: u64, response: Response },
    /// Log a problem for the operator.
    Fault { text: String },
}

/// The state machine for all Raft groups of a node.
#[derive(Debug)]
pub struct RaftGroups {
    /// The error from decoding the stored bootstrap record. If set, the node stays passive, since
    /// it could otherwise take part in a second bootstrap.
    bootstrap_error: Option<String>,
    ctx: GroupContext,
    clocks: ClusterClock,
    bootstrap: Bootstrap,
    /// Peers whose bootstrap id differs from this node's.
    mismatched_peers: BTreeMap<NodeId, MismatchedPeer>,
    /// Messages received before this node learned the bootstrap decision, with their arrival times.
    early_messages: Vec<(u64, NodeId, Message)>,
    /// The bootstrap record most recently submitted to the store.
    last_bootstrap_record: Bytes,
    pending_bootstrap_writes: usize,
    /// Groups that have not been used since startup, and so have no running Raft instance.
    dormant_groups: BTreeMap<Partition, StoredGroup>,
    groups: BTreeMap<Partition, RaftGroup>,
    /// Groups whose forced reconfiguration is not yet persisted.
    pending_resets: BTreeMap<Partition, PendingReset>,
    /// Groups cloned from another cluster's disk. They stay inactive until a forced
    /// reconfiguration.
    cloned_groups: BTreeMap<Partition, StoredGroup>,
    /// When to retry reloading the groups from the store. `None` unless a reload is pending.
    reload_due_ms: Option<u64>,
    /// The forced reconfigurations that preceded the latest recovery request.
    earlier_resets: Vec<GroupReset>,
    layout: PlacementState,
    router: RequestRouter,
    coordinators: Coordinators,
    status_checks: StatusChecks,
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
        let (bootstrap, bootstrap_error) =
            match Bootstrap::new(me, stored_node.bootstrap_record.as_ref()) {
                Ok(bootstrap) => (bootstrap, None),
                Err(error) => (Bootstrap::empty(me), Some(error)),
            };
        // Clear the top bit, so that incrementing the id cannot overflow.
        let first_rpc_id = rng() >> 1;
        let mut ctx = GroupContext::new(me, now, rng);
        ctx.set_bootstrap(bootstrap.decision());
        let mut clocks = ClusterClock::default();
        clocks.observe(now, me.node, now.wall_us);
        let groups = stored_node.groups.into_iter();
        let mut dormant_groups = groups.map(|stored| (stored.group, stored)).collect();
        let (pending_resets, cloned_groups) = membership::recovery::extract_outdated_groups(
            me,
            bootstrap.decision(),
            &mut dormant_groups,
        );
        ctx.purges = PurgeScheduler::new(dormant_groups.values());
        RaftGroups {
            layout: PlacementState::new(&mut dormant_groups),
            dormant_groups,
            bootstrap_error,
            clocks,
            mismatched_peers: BTreeMap::new(),
            pending_resets,
            cloned_groups,
            reload_due_ms: None,
            earlier_resets: Vec::new(),
            early_messages: Vec::new(),
            last_bootstrap_record: bootstrap.encode_record(),
            pending_bootstrap_writes: 0,
            bootstrap,
            groups: BTreeMap::new(),
            router: RequestRouter::new(first_rpc_id),
            coordinators: Coordinators::default(),
            status_checks: StatusChecks::default(),
            scrub: ScrubProgress::default(),
            audit: ReplicaAudit::default(),
            shutdown_transfers: None,
            dedup_limiter: DedupLimiter::new(requests::dedup::MAX_DEDUP_BYTES),
            ctx,
        }
    }

    /// Handles one event, and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Now, event: Event, effects: &mut Vec<Effect>) {
        if self.bootstrap_error.is_some() && !matches!(event, Event::Client { .. } | Event::Tick) {
            return;
        }
        self.ctx.now = now;
        self.ctx.term_changes.begin_step();
        if matches!(event, Event::Tick) {
            self.clocks.observe(now, self.ctx.me.node, now.wall_us);
        }
        self.ctx.time_us = self.clocks.now_us(now);
        std::mem::swap(&mut self.ctx.effects, effects);
        match event {
            Event::Client { client_request_id, request: incoming, timeout_ms } => {
                self.on_client_request(client_request_id, incoming, timeout_ms)
            }
            Event::Peer { from, message } => self.on_peer(from, message),
            Event::Undelivered { to, message } => {
                for incoming in message.requests {
                    self.on_request_undelivered(to, incoming.rpc_id);
                }
                self.fail_probes_to(to);
            }
            Event::StoreReply { job, reply } => self.on_store_reply(job, reply),
            Event::OperationFinished { job, result } => self.on_operation_finished(job, result),
            Event::NodeDown { node } => self.on_node_down(node),
            Event::NodeUp { node } => self.on_node_up(node),
            Event::LayoutChanged { primaries, nodes, cluster, is_first_seed } => {
                let target_layout = TargetLayout { primaries, nodes, cluster };
                self.on_layout_changed(target_layout, is_first_seed);
            }
            Event::SetDerivations(derivations) => {
                derivations.into_iter().for_each(|derivation| self.ctx.learn_derivation(derivation))
            }
            Event::CheckStatus => self.start_status_check(),
            Event::Recover { lost_nodes } => self.on_recover(lost_nodes),
            Event::Stopping => self.on_stopping(),
            Event::Idle => self.ctx.send_read_index_probes(),
            Event::Tick => self.on_tick(),
        }
        self.remove_left_groups();
        self.drain_local_messages();
        self.ctx.flush();
        std::mem::swap(&mut self.ctx.effects, effects);
    }

    /// Processes the messages and replies that this node addressed to itself, until none remain.
    fn drain_local_messages(&mut self) {
        loop {
            while let Some((rpc_id, reply)) = self.ctx.local_replies.pop() {
                self.on_reply(self.ctx.me.node, rpc_id, reply);
            }
            if self.process_internal_requests() {
                continue;
            }
            let Some(message) = self.ctx.take_loopback_message() else {
                return;
            };
            self.on_bootstrap_messages(self.ctx.me.node, message.bootstrap);
            self.on_control_messages(message.controls);
        }
    }

    /// Returns the group of a partition, starting it on first use. Returns `None` if this node is
    /// not a member.
    fn group(&mut self, partition: Partition) -> Option<&mut RaftGroup> {
        if let Some(stored) = self.dormant_groups.remove(&partition) {
            let group = RaftGroup::new(&mut self.ctx, &stored);
            self.groups.insert(partition, group);
        }
        self.groups.get_mut(&partition)
    }

    fn is_member(&self, partition: Partition) -> bool {
        self.groups.contains_key(&partition) || self.dormant_groups.contains_key(&partition)
    }

    /// Runs `callback` on a partition's group. Returns false if this node is not a member.
    fn with_group(
        &mut self,
        partition: Partition,
        callback: impl FnOnce(&mut RaftGroup, &mut GroupContext),
    ) -> bool {
        if !self.dormant_groups.is_empty() {
            self.group(partition);
        }
        let group = self.groups.get_mut(&partition);
        group.map(|group| callback(group, &mut self.ctx)).is_some()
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
        } = message;
        self.clocks.observe(self.ctx.now, from, wall_us);
        self.on_bootstrap_messages(from, bootstrap);
        if bootstrap_id != self.ctx.bootstrap_id {
            return self.on_bootstrap_mismatch(from, bootstrap_id);
        }
        self.mismatched_peers.remove(&from);
        let from = Member { node: from, store_id };
        self.record_store_id(from);
        if hello {
            self.on_hello(from.node);
        }
        for (partition, message) in raft {
            if !self.is_member(partition) && !self.join(partition, &message) {
                continue;
            }
            self.with_group(partition, |group, ctx| {
                group.on_message(ctx, from, message, read_index.term_changes);
            });
        }
        self.on_read_index_header(from.node, read_index);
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
            self.on_reply(from.node, rpc_id, reply);
        }
    }

    fn on_control_messages(&mut self, controls: Vec<(Partition, ControlMessage)>) {
        for (partition, control) in controls {
            self.with_group(partition, |group, ctx| {
                if group.is_leaving {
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
            return self.start_request(
                RequestOrigin::Node(sender),
                forwarded.request,
                forwarded.timeout_ms,
            );
        }
        let permit = self.ctx.try_acquire_permit(&forwarded.request);
        if permit.is_none() {
            let response = Response::Rejected(Rejection::Overloaded);
            return self.ctx.respond(sender, response);
        }
        self.serve(PendingRequest {
            sender,
            request: forwarded.request,
            deadline_ms: self.ctx.now_ms() + forwarded.timeout_ms,
            _permit: permit,
        });
    }

    /// Passes a request to the local member of its group, or redirects the sender if there is none.
    fn serve(&mut self, pending: PendingRequest) {
        let partition = pending.request.partition;
        let sender = pending.sender;
        if matches!(pending.request.kind, crate::request::RequestKind::GetStale) {
            let read = StrictStoreRequest::Read {
                group: partition,
                key: pending.request.key.clone(),
                request_id: None,
            };
            if self.can_serve_stale_read(partition) {
                self.ctx.submit_to_store(read, Job::StaleRead(pending));
                return;
            }
        } else if self.with_group(partition, |group, ctx| group.serve(ctx, pending)) {
            return;
        }
        let reply = MemberReply::NotLeader { leader: None, may_have_applied: false };
        self.ctx.reply(sender, reply);
    }

    /// Returns true if this node is a voter with a complete, possibly stale, replica of the
    /// partition.
    fn can_serve_stale_read(&self, partition: Partition) -> bool {
        let me = self.ctx.me;
        let group = self.groups.get(&partition);
        let is_readable = |group: &RaftGroup| {
            group.has_full_state()
                && !group.is_leaving
                && group.core.raft.members().voters.contains(&me)
        };
        let dormant = self.dormant_groups.get(&partition);
        let is_stored_readable =
            |stored: &StoredGroup| stored.missing.is_none() && stored.members.voters.contains(&me);
        group.is_some_and(is_readable) || dormant.is_some_and(is_stored_readable)
    }

    fn on_node_down(&mut self, node: NodeId) {
        self.ctx.down_nodes.insert(node);
        let now_ms = self.ctx.now_ms();
        self.layout.record_liveness(node, false, now_ms);
        self.ctx.needs_membership_check = true;
        for group in self.groups.values_mut() {
            group.on_node_down(&mut self.ctx, node);
        }
        self.fail_probes_to(node);
        self.reroute_from(node);
        self.try_finish_status_check();
    }

    fn on_node_up(&mut self, node: NodeId) {
        self.ctx.down_nodes.remove(&node);
        let now_ms = self.ctx.now_ms();
        self.layout.record_liveness(node, true, now_ms);
        self.ctx.needs_membership_check = true;
        for group in self.groups.values_mut() {
            group.with_raft(&mut self.ctx, |raft, now_ms, actions| {
                raft.on_node_up(now_ms, node, actions);
            });
        }
    }

    fn on_stopping(&mut self) {
        let mut shutdown_transfers = Vec::new();
        self.ctx.is_stopping = true;
        for group in self.groups.values_mut() {
            group.core.raft.begin_shutdown();
            if group.core.is_leader && group.core.raft.members().voters.len() > 1 {
                shutdown_transfers.push((group.core.id, group.core.epoch));
                group.with_raft(&mut self.ctx, |raft, now_ms, actions| {
                    raft.transfer_leadership(now_ms, None, actions);
                });
            }
        }
        self.shutdown_transfers = Some(shutdown_transfers);
    }

    fn on_tick(&mut self) {
        let now_ms = self.ctx.now_ms();
        self.tick_bootstrap();
        self.advance_resets();
        // Each deadline fires once. A group that is still due afterwards, for example while waiting
        // for the store before a retry, runs on the next tick.
        let future_deadlines = self.ctx.deadlines.split_off(&(now_ms + 1, Partition(0)));
        for (due_ms, partition) in std::mem::replace(&mut self.ctx.deadlines, future_deadlines) {
            self.with_group(partition, |group, ctx| group.on_deadline(ctx, due_ms));
        }
        self.time_out_probes();
        self.tick_router();
        self.tick_coordinators();
        let mut groups =
            LocalGroups { running: &mut self.groups, dormant: &mut self.dormant_groups };
        features::expiry::tick(&mut self.ctx);
        self.scrub.tick(&mut self.ctx, &groups);
        self.audit.tick(&mut self.ctx, groups.running);
        features::drop_table::tick(&mut self.ctx, &mut groups);
        self.dedup_limiter.tick(&mut self.ctx, groups.running);
        self.try_finish_status_check();
        self.reconcile_layout();
    }

    /// Returns true if work is in progress that needs frequent ticks.
    pub fn is_busy(&self) -> bool {
        let needs_bootstrap = self.ctx.bootstrap_id == 0 && self.bootstrap.is_participant();
        let is_bootstrapping =
            needs_bootstrap || self.bootstrap.is_in_progress() || self.is_resetting();
        let has_requests = self.router.is_busy() || self.ctx.read_index.is_busy();
        let has_work = has_requests || self.coordinators.is_busy();
        is_bootstrapping || has_work || !self.ctx.deadlines.is_empty()
    }

    /// Returns true if reads are waiting for [`Event::Idle`] to start their ReadIndex batch.
    pub fn has_batched_reads(&self) -> bool {
        self.ctx.read_index.has_batched_reads()
    }

    /// Returns true once every leadership transfer started by [`Event::Stopping`] has completed or
    /// been aborted.
    pub fn may_stop(&self) -> bool {
        let has_finished = |(partition, epoch): &(Partition, u64)| {
            let group = self.groups.get(partition);
            group.is_none_or(|group| group.core.epoch != *epoch)
        };
        (self.shutdown_transfers.as_ref())
            .is_some_and(|shutdown_transfers| shutdown_transfers.iter().all(has_finished))
    }

    /// Returns how many rows the audit has found to differ between this node and another replica.
    pub fn rows_differing(&self) -> u64 {
        self.audit.mismatch_count()
    }
}

#[cfg(test)]
pub(crate) mod tests;
