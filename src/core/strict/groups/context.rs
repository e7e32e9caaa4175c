//! The state shared by all Raft groups of a node: clocks, random numbers, store jobs and outgoing
//! messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::pending::PendingMap;
use kinfold_causality::time::Now;

use super::apply_batch::ApplyBatch;
use super::features::coordinators::InternalQueues;
use super::features::drop_table::PurgeScheduler;
use super::features::expiry::{ExpirySweep, TtlSettings};
use super::features::intents::InternalRequest;
use super::features::outbox::OutboxLoad;
use super::full_disks::FullDisks;
use super::group::leader_reads::LeaderRead;
use super::membership::bootstrap::{self, BootstrapDecision};
use super::membership::leader_load::LeaderLoad;
use super::membership::snapshot::SnapshotSlots;
use super::membership::snapshot_meter::SnapshotMeter;
use super::messages::{MemberReply, SnapshotMessage};
use super::requests::operations::{LoadedRequest, OperationCall, PendingValidation};
use super::requests::read_index::{ReadIndexBatcher, TermChangeCounter};
use super::requests::wait_queue::Turn;
use super::{ControlMessage, Effect, ForwardedRequest, Message, Topology};
use crate::derived::Derivation;
use crate::entry::{DedupRecord, Index, Member};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::raft;
use crate::request::{self, Item, Request, RequestKind, Response, Version};
use crate::storage::{Commit, StorageError, StrictStoreReply, StrictStoreRequest};
use crate::validation::WriteRules;

/// How many forwarded requests a node remembers to detect network duplicates. Duplicates arrive
/// within milliseconds, and this covers at least a second.
const MAX_SEEN_RPCS: usize = 65_536;
/// The size limit of the forwarded requests that are waiting for the store or a leader. Further
/// requests are rejected immediately, but a single request may have any size.
pub const MAX_FORWARDED_BYTES: usize = 256 << 20;
/// The size charged per request in addition to its key and value, for buffers and the response.
/// Limits the pending requests to 8,192, as for eventual tables.
const REQUEST_OVERHEAD_BYTES: usize = 32 << 10;
/// The minimum interval between log lines about store failures, in milliseconds. All groups hit the
/// same failure repeatedly.
const STORE_ERROR_LOG_INTERVAL_MS: u64 = 10_000;
/// The minimum interval between log lines about invalid messages, which a peer may keep resending.
const INVALID_MESSAGE_LOG_INTERVAL_MS: u64 = 60_000;
/// The id of the ReadIndex probes that only poll a peer's clock. No read waits for it.
const CLOCK_PROBE_ID: u64 = u64::MAX;

/// Returns the estimated memory use of a request, in bytes.
pub(super) fn size_bytes(request: &Request) -> usize {
    let payload_bytes = match &request.kind {
        request::RequestKind::Put { value: payload_bytes, .. }
        | request::RequestKind::DynamoDbWrite(payload_bytes) => payload_bytes.len(),
        request::RequestKind::ApplyOperation { operation, .. } => operation.len(),
        request::RequestKind::Restore { item, .. } => item.value.len(),
        request::RequestKind::Replicate(batch) => {
            batch.changes.iter().map(|change| change.size_bytes()).sum()
        }
        // Range reads are charged for the maximum size of their response.
        request::RequestKind::Scan(scan) => scan.max_bytes as usize,
        request::RequestKind::IndexTask(task) => task.size_bytes(),
        request::RequestKind::ReadChanges(query) | request::RequestKind::ReadHistory(_, query) => {
            query.max_bytes as usize
        }
        request::RequestKind::TransactionStep(step) => step.value_bytes(),
        // Count no payload for these requests. A transaction's parts are counted when they are sent
        // to their leaders.
        request::RequestKind::Transact(_)
        | request::RequestKind::Get
        | request::RequestKind::GetStale
        | request::RequestKind::ReadHistoryEnds
        | request::RequestKind::Check { .. }
        | request::RequestKind::Delete { .. }
        | request::RequestKind::Migrate { .. }
        | request::RequestKind::DropTable => 0,
    };
    REQUEST_OVERHEAD_BYTES + payload_bytes + request.key.as_bytes().len()
}

/// Reserves memory for a forwarded request, and releases it when dropped.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The reply address of a request: the sending node, which may be this one, and its RPC id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RequestSender {
    pub node: NodeId,
    pub rpc_id: u64,
}

/// A request that a group member is processing.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub sender: RequestSender,
    pub request: Arc<Request>,
    /// The client's deadline, on this node's monotonic clock.
    pub deadline_ms: u64,
    /// The memory reservation of a forwarded request. `None` for local requests, whose memory the
    /// request router accounts for.
    pub _permit: Option<MemoryPermit>,
    /// Set while the request is at the head of its item's wait queue.
    pub turn: Option<Turn>,
}

/// An outstanding store request, module call or internal request, with the state needed to handle
/// its result.
#[derive(Debug)]
pub(crate) enum Job {
    /// Writes the Paxos state of the Raft groups' bootstrap. The given messages are sent once that
    /// state is durable.
    SaveBootstrap(bootstrap::OutgoingMessages),
    Commit(Partition, Box<PendingCommit>),
    /// Reads from the store for a group's leader.
    LeaderRead {
        group: Partition,
        leadership_epoch: u64,
        read: LeaderRead,
    },
    /// Reads the item at this position of a single-group transaction.
    ReadTransactionPart {
        group: Partition,
        table: TableId,
        transaction_id: u64,
        position: usize,
    },
    /// Reads an item from the local replica for a client that accepts stale data.
    StaleRead(PendingRequest),
    FetchEntries {
        group: Partition,
        from: Index,
    },
    /// Deletes expired deduplication records, and change records of dropped tables.
    CollectGarbage,
    /// Estimates a group's size, which determines how much of its log is retained.
    EstimateSize(Partition),
    /// Queries the store for expired items.
    FindExpired,
    /// Checks a batch of rows for corruption in the background.
    Scrub(Partition),
    /// Reads the leader's page of rows for the replica consistency check with this id.
    Audit(Partition, u64),
    /// Calls the table's module to apply an operation to version `base_version` of an item.
    RunOperation {
        leadership_epoch: u64,
        base_version: Option<Version>,
        loaded_request: Box<LoadedRequest>,
    },
    /// Calls the table's modules to validate a write.
    RunValidator(Box<PendingValidation>),
    /// Lists the local items to delete before a snapshot is installed. The `u64` is a request id,
    /// used to ignore stale replies.
    ListKeysToDelete(Partition, u64),
    /// Reads a snapshot or audit page that another member has requested.
    ReadSnapshotPage {
        group: Partition,
        to: NodeId,
        rpc_id: u64,
        /// Whether the local replica was incomplete when the read began.
        is_partial: bool,
    },
    /// Scans a Raft group for corrupt rows. The `u64` is a request id, used to ignore stale
    /// replies.
    FindCorruptRows(Partition, u64),
    WriteRepairedRow(Partition, u64),
    /// Reads an item for a replica whose own row is corrupt.
    ReadRowForPeer {
        group: Partition,
        key: ItemKey,
        to: RequestSender,
        /// Whether the local replica was incomplete when the read began.
        is_partial: bool,
    },
    /// Like `ReadRowForPeer`, on a partial replica that is recent enough to supply the rows it has.
    ReadPartialRow {
        group: Partition,
        to: RequestSender,
    },
    /// Creates a group in the store so that this node can join it.
    Join(Partition),
    /// Reloads all groups from the store after a new bootstrap decision.
    ReloadGroups,
    /// Persists a step of a group's forced reconfiguration.
    ResetGroup(Partition),
    /// A request from this group to another, about a transaction or an outbox delivery.
    InternalRequest(Partition, InternalRequest),
}

/// A store commit, with the ids needed to handle its completion.
#[derive(Clone, Debug)]
pub(crate) struct PendingCommit {
    pub commit: Commit,
    /// The write id to pass to Raft once the commit is durable.
    pub raft_write_id: Option<u64>,
    /// The id of the snapshot transfer step that waits for this disk write. Meaningful only if the
    /// write contains snapshot data.
    pub snapshot_step_id: u64,
}

pub(crate) struct GroupContext {
    pub me: Member,
    pub now: Now,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub cluster_time_us: u64,
    /// The deduplication records of requests first sent before this time are old enough to expire,
    /// even if the clocks have just been stepped. It is 0 while that time is unknown.
    pub dedup_expiry_limit_us: u64,
    /// When the groups were last loaded from the store.
    pub loaded_ms: u64,
    /// The id of the Paxos decision that created or last reconfigured the Raft groups, or 0 before
    /// the groups exist.
    pub bootstrap_id: u64,
    /// The minimum item version of each group that was forcibly reconfigured.
    min_versions: BTreeMap<Partition, Version>,
    /// The number of partitions in the cluster, or 0 until the layout is known.
    pub partition_count: u32,
    /// The latest history and index definitions that this node has learned, by table.
    pub known_derivations: BTreeMap<TableId, Arc<Derivation>>,
    pub rng: Box<dyn FnMut() -> u64 + Send>,
    pub effects: Vec<Effect>,
    /// The message to send to each peer once the current event has been handled.
    outgoing_messages: Vec<(NodeId, Message)>,
    pub read_index: ReadIndexBatcher,
    pub term_changes: TermChangeCounter,
    last_job_id: u64,
    pub jobs: PendingMap<u64, Job>,
    /// Replies to requests that this node sent to its own members, by RPC id.
    pub local_replies: Vec<(u64, MemberReply)>,
    /// The timer deadlines of all groups, earliest first.
    pub deadlines: BTreeSet<(u64, Partition)>,
    /// The groups whose committed writes have not been submitted to the store yet.
    pub apply_batch: ApplyBatch,
    /// The background search for expired items.
    pub expiry_sweep: ExpirySweep,
    pub ttl_settings: TtlSettings,
    /// The rules of the tables that validate writes.
    pub write_rules: BTreeMap<TableId, Arc<dyn WriteRules>>,
    /// The tables whose rules this node knows, or `None` if it runs without a catalog.
    pub known_tables: Option<BTreeSet<TableId>>,
    /// The groups that still hold data of dropped tables.
    pub purge_scheduler: PurgeScheduler,
    /// The recent rate of global index updates in the groups that this node leads.
    pub outbox_load: OutboxLoad,
    /// The nodes that the failure detector suspects.
    pub down_nodes: BTreeSet<NodeId>,
    /// The zones and network latencies of the peers.
    pub topology: Topology,
    /// The nodes that are out of disk space.
    pub full_disks: FullDisks,
    /// The request rates by which leaders are placed.
    pub leader_load: LeaderLoad,
    /// The groups that hold one of this node's snapshot transfer slots.
    pub snapshot_slots: SnapshotSlots,
    pub snapshot_meter: SnapshotMeter,
    /// No snapshot page is requested before this time.
    pub snapshots_paused_until_ms: u64,
    /// True while the node's record of a reported loss is not durable.
    pub has_unrecorded_loss: bool,
    /// The size of the store, as of the latest scrub batch.
    pub store_bytes: u64,
    /// The groups that this node has left and has yet to remove from memory.
    pub departed_groups: Vec<Partition>,
    /// When any local group last committed a write.
    pub last_write_ms: Option<u64>,
    /// True if the node is shutting down.
    pub is_stopping: bool,
    /// True if some group's membership may differ from the layout.
    pub needs_membership_check: bool,
    /// The most recent forwarded writes, used to drop network duplicates.
    seen_rpcs: BTreeSet<RequestSender>,
    seen_rpc_order: VecDeque<RequestSender>,
    /// The total size of the forwarded requests being processed.
    forwarded_bytes: Arc<AtomicUsize>,
    /// The earliest time at which another store failure is logged.
    next_store_error_log_ms: u64,
    /// The number of peer messages that were rejected because no correct node sends them.
    pub invalid_message_count: u64,
    /// The earliest time at which another such message is logged.
    next_invalid_message_log_ms: u64,
    pub internal: InternalQueues,
}

impl GroupContext {
    /// Returns whether this node's disk has read errors, so that its corrupt rows may be intact.
    pub fn has_read_errors(&self) -> bool {
        self.topology.failing_disks.contains(&self.me.node)
    }

    /// Asks the runtime to record a loss. The caller must keep the evidence of the loss, such as a
    /// corrupt row, while [`Self::awaits_loss_record`], so that a restart finds the loss again.
    pub fn report_loss(&mut self, loss: Effect) {
        self.has_unrecorded_loss = true;
        self.effects.push(loss);
    }

    /// Returns whether a restart could still forget a reported loss.
    pub fn awaits_loss_record(&self) -> bool {
        self.has_unrecorded_loss && !is_planted(PlantedBug::LossRecordNotAwaited)
    }

    pub fn new(me: Member, now: Now, mut rng: Box<dyn FnMut() -> u64 + Send>) -> Self {
        GroupContext {
            me,
            now,
            cluster_time_us: now.wall_us,
            dedup_expiry_limit_us: 0,
            loaded_ms: now.monotonic_ms,
            bootstrap_id: 0,
            min_versions: BTreeMap::new(),
            partition_count: 0,
            known_derivations: BTreeMap::new(),
            read_index: ReadIndexBatcher::new(rng()),
            term_changes: TermChangeCounter::new(rng()),
            rng,
            effects: Vec::new(),
            outgoing_messages: Vec::new(),
            last_job_id: 0,
            jobs: PendingMap::new(),
            local_replies: Vec::new(),
            deadlines: BTreeSet::new(),
            apply_batch: ApplyBatch::default(),
            expiry_sweep: ExpirySweep::default(),
            ttl_settings: TtlSettings::default(),
            write_rules: BTreeMap::new(),
            known_tables: None,
            purge_scheduler: PurgeScheduler::default(),
            outbox_load: OutboxLoad::default(),
            down_nodes: BTreeSet::new(),
            topology: Topology::default(),
            full_disks: FullDisks::default(),
            leader_load: LeaderLoad::default(),
            snapshot_slots: SnapshotSlots::default(),
            snapshot_meter: SnapshotMeter::default(),
            snapshots_paused_until_ms: 0,
            has_unrecorded_loss: false,
            store_bytes: 0,
            departed_groups: Vec::new(),
            last_write_ms: None,
            is_stopping: false,
            needs_membership_check: true,
            seen_rpcs: BTreeSet::new(),
            seen_rpc_order: VecDeque::new(),
            forwarded_bytes: Arc::default(),
            next_store_error_log_ms: 0,
            invalid_message_count: 0,
            next_invalid_message_log_ms: 0,
            internal: InternalQueues::default(),
        }
    }

    /// Copies two values from `decision`, which created or last reconfigured the Raft groups: its
    /// id, which outgoing messages carry, and each reconfigured group's [`Self::min_version`]. Also
    /// schedules a membership check. `decision` is `None` before the groups exist.
    pub fn set_bootstrap(&mut self, decision: Option<&BootstrapDecision>) {
        self.bootstrap_id = decision.map_or(0, |decision| decision.id);
        let reset = decision.into_iter().flat_map(|decision| &decision.resets);
        self.min_versions = reset.map(|reset| (reset.group, reset.min_version())).collect();
        self.needs_membership_check = true;
    }

    /// Returns the minimum version of a table's items in a group, which is 0 unless the group was
    /// forcibly reconfigured.
    ///
    /// A standby has no minimum until its promotion. Its source assigns the versions, and a minimum
    /// would give successive values of an item the same version.
    pub fn min_version(&self, group: Partition, table: TableId) -> Version {
        match self.min_versions.get(&group) {
            Some(version) if !self.ttl_settings.standby_tables.contains(&table) => *version,
            _ => Version(0),
        }
    }

    /// Cancels all timers and jobs except bootstrap writes, before the groups are reloaded.
    pub fn reset(&mut self) {
        self.bootstrap_id = 0;
        self.loaded_ms = self.now_ms();
        let cancelled_jobs = self.jobs.iter();
        let cancelled_jobs =
            cancelled_jobs.filter(|(_, job)| !matches!(job, Job::SaveBootstrap(_)));
        for job_id in cancelled_jobs.map(|(job_id, _)| *job_id).collect::<Vec<u64>>() {
            self.jobs.remove(&job_id);
        }
        self.deadlines.clear();
        self.apply_batch = ApplyBatch::default();
        self.snapshot_slots = SnapshotSlots::default();
        self.departed_groups.clear();
        self.read_index = ReadIndexBatcher::new((self.rng)());
        self.expiry_sweep = ExpirySweep::default();
        self.purge_scheduler = PurgeScheduler::default();
    }

    pub fn now_ms(&self) -> u64 {
        self.now.monotonic_ms
    }

    /// Submits a store request, and returns its job id.
    pub fn submit_to_store(&mut self, request: StrictStoreRequest, job: Job) -> u64 {
        let job = self.register_job(job);
        self.effects.push(Effect::Store { job, request });
        job
    }

    /// Registers an outstanding job, and returns its id.
    pub fn register_job(&mut self, job: Job) -> u64 {
        self.last_job_id += 1;
        self.jobs.insert(self.last_job_id, job);
        self.last_job_id
    }

    /// Queues a request to another group's leader, and registers the job that handles the response.
    pub fn send_internal_request(&mut self, response_job: Job, request: Request, timeout_ms: u64) {
        let job_id = self.register_job(response_job);
        self.internal.push_request(job_id, request, timeout_ms);
    }

    /// Returns the id of the most recently registered job.
    pub fn last_job_id(&self) -> u64 {
        self.last_job_id
    }

    fn message_to(&mut self, to: NodeId) -> &mut Message {
        let existing_position = self.outgoing_messages.iter().position(|(node, _)| *node == to);
        let position = existing_position.unwrap_or_else(|| {
            self.outgoing_messages.push((to, Message::default()));
            self.outgoing_messages.len() - 1
        });
        &mut self.outgoing_messages[position].1
    }

    pub fn send_raft(&mut self, to: NodeId, group: Partition, message: raft::Message) {
        self.message_to(to).raft.push((group, message));
    }

    pub fn send_snapshot_message(
        &mut self,
        to: NodeId,
        group: Partition,
        message: SnapshotMessage,
    ) {
        self.message_to(to).snapshot.push((group, message));
    }

    /// Asks a peer to reply, so that this node learns the peer's store id.
    pub fn send_hello(&mut self, to: NodeId) {
        self.message_to(to).hello = true;
    }

    /// Responds to a peer's hello by queuing a possibly empty message, since every message carries
    /// this node's store id.
    pub fn reply_to_hello(&mut self, to: NodeId) {
        self.message_to(to);
    }

    /// Asks a live peer for a message, which carries its time. Unlike a hello, a ReadIndex probe
    /// without reads wakes no groups.
    pub fn poll_clock(&mut self, to: NodeId) {
        if !self.down_nodes.contains(&to) {
            self.message_to(to).read_index.probe_id = CLOCK_PROBE_ID;
        }
    }

    /// Acknowledges a peer's ReadIndex probe.
    pub fn acknowledge_probe(&mut self, to: NodeId, probe_id: u64) {
        self.message_to(to).read_index.acked_probe_id = probe_id;
    }

    pub fn send_bootstrap_messages(&mut self, messages: bootstrap::OutgoingMessages) {
        for (to, message) in messages {
            self.message_to(to).bootstrap.push(message);
        }
    }

    /// Reserves memory for a forwarded request. Returns `None` if the node is overloaded.
    pub fn try_acquire_permit(&self, request: &Request) -> Option<MemoryPermit> {
        let bytes = size_bytes(request);
        let reserved_bytes = self.forwarded_bytes.load(Ordering::Relaxed);
        if reserved_bytes > 0 && reserved_bytes + bytes > MAX_FORWARDED_BYTES {
            return None;
        }
        self.forwarded_bytes.fetch_add(bytes, Ordering::Relaxed);
        let used_bytes = self.forwarded_bytes.clone();
        Some(MemoryPermit { used_bytes, bytes })
    }

    pub fn forward_request(&mut self, to: NodeId, request: ForwardedRequest) {
        self.message_to(to).requests.push(request);
    }

    /// Queues a control message for a group's member on node `to`.
    pub fn send_control(&mut self, to: NodeId, group: Partition, control: ControlMessage) {
        self.message_to(to).controls.push((group, control));
    }

    pub fn reply(&mut self, to: RequestSender, reply: MemberReply) {
        if to.node == self.me.node {
            self.local_replies.push((to.rpc_id, reply));
            return;
        }
        self.message_to(to.node).replies.push((to.rpc_id, reply));
    }

    /// Records a forwarded request, and returns false if the request is a network duplicate.
    /// Without this check, one copy could be rejected and the other executed, while the client sees
    /// only the rejection.
    pub fn is_first_delivery(&mut self, sender: RequestSender) -> bool {
        if !self.seen_rpcs.insert(sender) {
            return is_planted(PlantedBug::DuplicateRequestAccepted);
        }
        self.seen_rpc_order.push_back(sender);
        if self.seen_rpc_order.len() > MAX_SEEN_RPCS
            && let Some(oldest_rpc) = self.seen_rpc_order.pop_front()
        {
            self.seen_rpcs.remove(&oldest_rpc);
        }
        true
    }

    pub fn respond(&mut self, to: RequestSender, response: Response) {
        self.reply(to, MemberReply::Response(response));
    }

    /// Removes and returns the message that this node has addressed to itself, if any.
    pub fn take_loopback_message(&mut self) -> Option<Message> {
        let position = self.outgoing_messages.iter().position(|(node, _)| *node == self.me.node)?;
        Some(self.outgoing_messages.swap_remove(position).1)
    }

    /// Sends a ReadIndex probe to each peer for which reads are waiting.
    pub fn send_read_index_probes(&mut self) {
        let mut probes = Vec::new();
        let now_ms = self.now_ms();
        self.read_index.start_probes(now_ms, |node, probe_id| probes.push((node, probe_id)));
        for (node, probe_id) in probes {
            self.message_to(node).read_index.probe_id = probe_id;
        }
    }

    /// Emits the messages queued while handling the current event, one per peer.
    pub fn flush(&mut self) {
        for peer in self.full_disks.take_due_notifications(self.now.monotonic_ms) {
            if !self.down_nodes.contains(&peer) {
                self.message_to(peer);
            }
        }
        for (to, mut message) in self.outgoing_messages.drain(..) {
            message.read_index.term_changes = self.term_changes.reported_count();
            message.bootstrap_id = self.bootstrap_id;
            message.store_id = self.me.store_id;
            message.wall_us = self.now.wall_us;
            message.is_disk_full = self.full_disks.is_local_disk_full();
            message.leader_rate = Some(self.leader_load.own_rate());
            self.effects.push(Effect::Send { to, message });
        }
    }

    /// Logs a store failure, at most once per [`STORE_ERROR_LOG_INTERVAL_MS`].
    pub fn report_store_error(&mut self, error: &StorageError) {
        let now_ms = self.now_ms();
        if now_ms >= self.next_store_error_log_ms {
            self.next_store_error_log_ms = now_ms + STORE_ERROR_LOG_INTERVAL_MS;
            self.log_store_fault(
                "store write for strict tables failed, retrying every second",
                error,
            );
        }
    }

    /// Counts a rejected peer message, and logs it at most once per
    /// [`INVALID_MESSAGE_LOG_INTERVAL_MS`].
    pub fn report_invalid_message(&mut self, from: NodeId, reason: impl fmt::Display) {
        self.invalid_message_count += 1;
        let now_ms = self.now_ms();
        if now_ms >= self.next_invalid_message_log_ms {
            self.next_invalid_message_log_ms = now_ms + INVALID_MESSAGE_LOG_INTERVAL_MS;
            self.log_fault(format!(
                "rejected an invalid message from node {from}: {reason}. Replicas may have \
                 diverged. If a node was cloned, restored or lost synced writes, empty its data \
                 directory; otherwise please report this bug"
            ));
        }
    }

    /// Logs that an action failed in the store, unless the store is merely closed.
    pub fn log_store_fault(&mut self, consequence: &str, error: &StorageError) {
        if *error != StorageError::Closed {
            self.log_fault(format!("{consequence}: {error}"));
        }
    }

    pub fn log_fault(&mut self, text: String) {
        self.effects.push(Effect::Fault { text });
    }

    /// Records a table's history and index definitions, from the catalog or from a peer, if their
    /// revision is higher than the known revision.
    pub fn learn_derivation(&mut self, derivation: Arc<Derivation>) {
        let known_derivation = self.known_derivations.get(&derivation.table);
        if known_derivation
            .is_none_or(|known_derivation| known_derivation.revision < derivation.revision)
        {
            self.known_derivations.insert(derivation.table, derivation);
        }
    }

    /// Returns the history and index definitions of the tables that a request accesses, to be
    /// forwarded with the request.
    pub fn derivations_for(&self, request: &Request) -> Vec<Arc<Derivation>> {
        if self.known_derivations.is_empty()
            || request.kind == RequestKind::Get
            || is_planted(PlantedBug::RequestOmitsDerivation)
        {
            return Vec::new();
        }
        let mut tables = vec![request.key.table()];
        if let RequestKind::Transact(transaction) = &request.kind {
            tables.extend(transaction.parts.iter().map(|part| part.key.table()));
            tables.sort_unstable();
            tables.dedup();
        }
        let derivations = tables.iter().filter_map(|table| self.known_derivations.get(table));
        derivations.cloned().collect()
    }

    /// Emits the effect that validates a write in the table's modules.
    pub fn call_validator(&mut self, pending: PendingValidation) {
        let key = pending.loaded_request.pending_request.request.key.clone();
        let change = Box::new(pending.change.clone());
        let job = self.register_job(Job::RunValidator(Box::new(pending)));
        self.effects.push(Effect::RunValidator { job, key, change });
    }

    /// Emits the effect that runs an operation in the table's module.
    pub fn call_module(&mut self, call: OperationCall, job: Job) {
        let job = self.register_job(job);
        let call = Box::new(call);
        self.effects.push(Effect::RunOperation { job, call });
    }
}

impl fmt::Debug for GroupContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupContext")
            .field("me", &self.me)
            .field("now", &self.now)
            .field("jobs", &self.jobs)
            .finish_non_exhaustive()
    }
}

impl StrictStoreReply {
    /// Extracts the item and the deduplication record from the reply to a read.
    pub(super) fn into_item(self) -> (Option<Item>, Option<DedupRecord>) {
        match self {
            StrictStoreReply::Item { item, dedup_record } => (item, dedup_record),
            _ => (None, None),
        }
    }
}
