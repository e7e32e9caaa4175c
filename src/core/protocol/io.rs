//! The context passed to every component of the node state machine: node id, time, RNG, id
//! allocation, effect output and tracking of pending requests.
//!
//! Components never call each other. They queue an [`InternalEvent`], which the [state
//! machine](crate::machine) dispatches before the step ends.
//!
//! Guarantees: each response reaches the requesting component once, and internal events are
//! dispatched in FIFO order.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};

use kinfold_causality::cluster_clock::ClusterClock;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Epoch;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::pending::PendingMap;
use kinfold_causality::siblings::SiblingSet;
use kinfold_causality::time::Now;
use kinfold_cluster::membership::DiskHealth;

use crate::anti_entropy::{RootComparison, SyncTarget};
use crate::changes::LogSyncPoint;
use crate::cluster::ClusterView;
use crate::counters::Counters;
use crate::data_loss::DataLossLog;
use crate::effect::{
    DueKind, Effect, JobId, ModuleRequest, ReadErrors, RequestId, StoreError, StoreRequest,
};
use crate::hint::DeliveredHint;
use crate::item::claims::ClaimReport;
use crate::item::{DelayedRead, PendingRequestId};
use crate::message::{Message, MessageId, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::repair::RepairSettings;
use crate::repair::anti_entropy_rounds::SessionId;
use crate::repair::budget::BackgroundBudget;
use crate::repair::ingest::{RowSource, RowsByPartition};
use crate::replica::MintParams;
use crate::replica::large_rows::LargeRows;
use crate::rpc::{RegisteredRpc, RpcCaller};
use crate::trees::ReplicationFactor;
use crate::unmerged_items::UnmergedItems;
use crate::write_validation::CheckCall;

/// The random number generator that the runtime injects.
pub type RandomSource = Box<dyn FnMut() -> u64 + Send>;

/// The purpose of an outstanding request to a peer, used to route its response.
#[derive(Clone, Debug)]
pub(super) enum PendingRpc {
    /// A replica read for a client request.
    Read(PendingRequestId),
    /// A replica write for a client request.
    Write(PendingRequestId),
    /// A row that a group has proposed to a replica.
    Proposal(PendingRequestId),
    /// A client request that was forwarded to another coordinator.
    Forward(PendingRequestId),
    /// A hint delivery.
    Hint(DeliveredHint),
    /// A read repair write. The response is ignored, but a failure indicates the peer's health.
    ReadRepair,
    /// A read of a primary's state of an item whose misplaced row is too large to hand off.
    OversizedRow(Partition, ItemKey),
    /// A read of a peer's copy of a row that is corrupt on this node.
    CorruptRow,
    /// A generic peer request; see [`rpc`](crate::rpc).
    PeerRequest(RpcCaller),
}

/// The purpose of an outstanding store or module request, used to route its result.
#[derive(Clone, Debug)]
pub(super) enum Job {
    /// Reads the local row for a client request.
    CoordinatorRead(PendingRequestId),
    /// Reads the local row that a group will update.
    LoadRow(PendingRequestId),
    /// Updates the local row for a client request.
    CoordinatorWrite(PendingRequestId),
    /// Calls a module for a client request.
    CoordinatorModuleCall(PendingRequestId),
    /// Merges the siblings of an item in a scan page: page id and item index.
    ScanMerge(u64, usize),
    /// Merges the siblings of an item in a change feed page: consumer id and item index.
    ChangeFeedMerge(u64, usize),
    /// Stores a hint for a primary that did not acknowledge a write.
    CoordinatorHint(NodeId),
    PeerRead {
        from: NodeId,
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        claim_report: ClaimReport,
        /// The writes whose values the coordinator does not need.
        known: Option<Box<Context>>,
    },
    PeerWrite {
        from: NodeId,
        id: MessageId,
        partition: Partition,
        hint_for: Option<NodeId>,
        /// Hashes of the write's idempotency keys that are claimed on this node.
        claimed_keys: Vec<u64>,
    },
    /// Read-repairs the local row.
    LocalReadRepair,
    /// Loads a Merkle tree from the store.
    LoadTree,
    /// Scrubs some rows of a store file.
    Scrub,
    /// Reads, replaces or deletes a corrupt row.
    CorruptRow,
    /// Saves the record of lost data.
    SaveDataLoss,
    /// Lists the rows of dropped tables.
    FindDroppedRows,
    /// Deletes the rows of dropped tables.
    DeleteDroppedRows,
    /// Lists the rows that have expired, or the tombstones that are old enough for a vote.
    ReadDueRows(DueKind),
    /// Reads leaves or rows for an anti-entropy session.
    Session(SessionId),
    /// Stores the batch of rows with this id, which were received from a peer.
    IngestRows(u64),
    /// Saves the positions of background work.
    SaveCursors,
    /// Reads rows or leaves to serve a peer's request.
    ServePeerRequest(u64),
    /// A store request for transferring rows that belong on other nodes. Holds an id that matches
    /// the result to the transfer.
    MisplacedHandoff(u64),
    /// Lists or deletes such rows in storage order.
    MisplacedFilePass,
    /// Reads or deletes a batch of expired items.
    ExpiryBatch(u64),
    HintBatch(NodeId),
    HintDrop,
    HintCount,
    /// Persists this revision of the membership record.
    PersistMembership {
        revision: u64,
    },
    PersistOrigin,
    Lease,
    /// Updates the store's change log retention.
    SetChangeRetention,
    /// Deletes expired change records of strict tables.
    ExpireChangeRecords,
    /// Records a peer's change log positions, for change feed failover.
    RecordSyncPoints,
    /// Deletes expired idempotency keys.
    ExpireIdempotencyKeys,
    /// A store request from the Raft groups. Holds the job id that the Raft layer assigned.
    Strict(u64),
    /// A WASM module call from the Raft groups. Holds the job id that the Raft layer assigned.
    StrictModuleCall(u64),
}

/// An event that one component of the node queues for another.
#[derive(Debug)]
pub(super) enum InternalEvent {
    /// A request could not be sent, because the recipient's address is unknown or its row is oversized.
    Unsendable(MessageId),
    /// A message from this node to itself, so that the local replica is queried in the same way as
    /// remote ones.
    Loopback(Message),
    /// A queued request has acquired its item lock.
    Resume(PendingRequestId),
    /// A local read must wait for the operations that this node has begun.
    ReadAfterOperations(Box<DelayedRead>),
    /// A peer did not respond before the request's deadline.
    PeerTimedOut(NodeId),
    /// The store has new hints for these nodes.
    HintsStored(Vec<NodeId>),
    /// A row in this partition was unreadable or may have been repaired, so its Merkle trees must
    /// be loaded again.
    ReloadTrees(Partition),
    /// These rows were corrupt when the partition's Merkle trees were loaded.
    CorruptRowsFound(Partition, Vec<ItemKey>),
    /// A full disk prevents this partition's leaf index, so its due rows are unknown.
    IndexBlocked(Partition),
    /// Rows received from a peer must be stored.
    IngestRows(RowSource, Partition, Vec<(ItemKey, SiblingSet)>),
    /// Like `IngestRows`, for rows of several partitions that the transfer rate has been charged for.
    IngestPartitions(RowSource, RowsByPartition),
    /// The queued rows from this source are no longer needed.
    CancelIngest(RowSource),
    /// This many rows that a peer sent are stored, unless there is an error.
    RowsIngested(RowSource, usize, Option<StoreError>),
    /// Requests a high-priority comparison of these Merkle trees with the peer's, to rebuild this
    /// node's replicas.
    CompareTrees(NodeId, Vec<(Partition, ReplicationFactor)>),
    /// Syncing a Merkle tree with a peer has ended. Holds the time as of which the tree is in sync,
    /// or `None` if the sync failed.
    TreeSyncFinished(SyncTarget, Option<u64>),
    /// Anti-entropy found change log positions at which the local and a peer's replicas were equal.
    /// Holds the id of the peer's log and those positions.
    RecordSyncPoints(u64, Vec<LogSyncPoint>),
}

/// How long the node keeps treating its disk as full after a write failed for lack of space. The
/// delay gives peers time to resend the failed writes.
const DISK_FULL_COOLDOWN_MS: u64 = 30_000;
/// How long a failed read counts, unless it has found a bad page. Limits how often leaders move.
const READ_ERROR_COOLDOWN_MS: u64 = 30_000;

/// The mutable node-wide state that all components share.
pub(super) struct NodeState {
    pub me: NodeId,
    pub now: Now,
    /// The cluster clock, which determines item expiry.
    pub clock: ClusterClock,
    pub rng: RandomSource,
    /// The store's incarnation number mixed with a per-process random number. After this value
    /// changes, writes use new version vector actors instead of continuing the old counters.
    pub incarnation: u64,
    /// Whether the node is shutting down. It then rejects forwarded requests, so that senders retry
    /// elsewhere.
    pub is_draining: bool,
    /// When a write last failed because the disk was full.
    pub disk_full_at_ms: Option<u64>,
    /// The store's latest report of failed reads, and when that last changed.
    pub read_errors: (ReadErrors, u64),
    pub repair_settings: RepairSettings,
    /// The time budget that throttles background work.
    pub budget: BackgroundBudget,
    pub counters: Counters,
    pub data_loss: DataLossLog,
    pub large_rows: LargeRows,
    /// The items whose changes emit [`Effect::ItemChanged`].
    pub subscribed_items: BTreeSet<ItemKey>,
    pub unmerged_items: UnmergedItems,
    pub effects: Vec<Effect>,
    internal_events: VecDeque<InternalEvent>,
    pending_rpcs: PendingMap<MessageId, (NodeId, PendingRpc)>,
    jobs: PendingMap<JobId, Job>,
    last_id: u64,
}

impl NodeState {
    /// Creates the state of a starting node.
    pub fn new(me: NodeId, now: Now, incarnation: u64, first_id: u64, rng: RandomSource) -> Self {
        NodeState {
            me,
            now,
            clock: ClusterClock::default(),
            rng,
            incarnation,
            is_draining: false,
            disk_full_at_ms: None,
            read_errors: Default::default(),
            repair_settings: RepairSettings::default(),
            budget: BackgroundBudget::default(),
            counters: Counters::default(),
            data_loss: DataLossLog::default(),
            large_rows: LargeRows::default(),
            subscribed_items: BTreeSet::new(),
            unmerged_items: UnmergedItems::default(),
            effects: Vec::new(),
            internal_events: VecDeque::new(),
            pending_rpcs: PendingMap::new(),
            jobs: PendingMap::new(),
            last_id: first_id,
        }
    }

    /// Returns the state of the disk. A full disk takes precedence, because placement depends on it.
    pub fn disk_health(&self) -> DiskHealth {
        if self.is_disk_full() {
            DiskHealth::Full
        } else if self.has_read_errors() {
            DiskHealth::ReadErrors
        } else {
            DiskHealth::Fine
        }
    }

    /// Returns whether rows that read as corrupt may be intact on the disk.
    pub fn has_read_errors(&self) -> bool {
        let (errors, changed_ms) = self.read_errors;
        errors.has_bad_pages
            || errors.count > 0 && self.now.monotonic_ms < changed_ms + READ_ERROR_COOLDOWN_MS
    }

    /// Returns whether a write recently failed because the disk was full. Other primaries resend
    /// the missed writes once there is space.
    pub fn is_disk_full(&self) -> bool {
        self.disk_full_at_ms.is_some_and(|disk_full_at_ms| {
            self.now.monotonic_ms < disk_full_at_ms + DISK_FULL_COOLDOWN_MS
        })
    }

    /// Allocates an id that is unique within this process.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the cluster time that determines expiry, in microseconds since the Unix epoch, or 0
    /// if it is unknown.
    pub fn cluster_time_us(&self) -> u64 {
        if is_planted(PlantedBug::ExpiryByLocalClock) {
            self.now.wall_us
        } else {
            self.clock.time_us(self.now)
        }
    }

    /// Returns the inputs for generating a dot (write id), including a new random actor epoch.
    pub fn mint_params(&mut self) -> MintParams {
        MintParams {
            node: self.me,
            incarnation: self.incarnation,
            now_us: if is_planted(PlantedBug::WriteStampedByLocalClock) {
                self.now.wall_us
            } else {
                self.timestamp_us()
            },
            fresh_epoch: Epoch((self.rng)()),
        }
    }

    /// Submits a request to the local store. `job` determines which component receives the result.
    pub fn store(&mut self, job: Job, request: StoreRequest) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(Effect::Store { job: id, request });
    }

    /// Returns the time of a write: the cluster time, or the local time while that is unknown.
    pub fn timestamp_us(&self) -> u64 {
        match self.cluster_time_us() {
            0 => self.now.wall_us,
            cluster_time_us => cluster_time_us,
        }
    }

    /// Submits a WASM module call. `job` determines which component receives the result.
    pub fn run_module(&mut self, job: Job, request: ModuleRequest) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(Effect::RunModule { job: id, request });
    }

    /// Submits one step of a write's validation. Its result arrives like that of a module call.
    pub fn run_check(&mut self, job: Job, call: CheckCall) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(match call {
            CheckCall::Schema(check) => Effect::CheckSchema { job: id, check },
            CheckCall::Module(request) => Effect::RunModule { job: id, request: *request },
        });
    }

    /// Returns whether any pending job matches `predicate`.
    pub fn has_pending_job(&self, predicate: impl Fn(&Job) -> bool) -> bool {
        self.jobs.values().any(predicate)
    }

    /// Removes and returns the pending job with this id, if any.
    pub fn take_job(&mut self, id: JobId) -> Option<Job> {
        self.jobs.remove(&id)
    }

    /// Removes a pending peer request and returns its target and purpose, or `None` if the id is
    /// unknown.
    pub fn take_pending_rpc(&mut self, id: MessageId) -> Option<(NodeId, PendingRpc)> {
        self.pending_rpcs.remove(&id)
    }

    /// Returns the target of a peer request, or `None` if it is no longer pending.
    pub fn pending_rpc_target(&self, id: MessageId) -> Option<NodeId> {
        self.pending_rpcs.get(&id).map(|(node, _)| *node)
    }

    /// Returns the sorted ids of all pending requests to `peer`.
    pub fn pending_rpcs_to(&self, peer: NodeId) -> Vec<MessageId> {
        let is_to_peer = |(_, (node, _)): &(&MessageId, &(NodeId, PendingRpc))| *node == peer;
        let mut ids: Vec<MessageId> =
            self.pending_rpcs.iter().filter(is_to_peer).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Records the time of a Merkle root comparison, unless none of the trees could be compared.
    pub fn record_root_comparison(&mut self, comparisons: &[RootComparison]) {
        let unknown = [RootComparison::Unknown, RootComparison::NoIndex];
        if comparisons.iter().any(|comparison| !unknown.contains(comparison)) {
            self.counters.last_compared_ms = self.now.monotonic_ms;
        }
    }

    /// Queues an event for another component, to be dispatched before the state machine handles its
    /// next input.
    pub fn queue_event(&mut self, event: InternalEvent) {
        self.internal_events.push_back(event);
    }

    /// Dequeues the oldest internal event, if any.
    pub fn next_internal_event(&mut self) -> Option<InternalEvent> {
        self.internal_events.pop_front()
    }

    /// Responds to a client.
    pub fn respond(&mut self, request: RequestId, response: Response) {
        self.effects.push(Effect::Respond { request, response });
    }
}

/// The context for a call to a component: mutable node state and a read-only cluster view.
pub(super) struct Io<'a> {
    node_state: &'a mut NodeState,
    pub cluster: &'a ClusterView,
}

impl<'a> Io<'a> {
    /// Borrows the node state and cluster view for one call.
    pub fn new(node_state: &'a mut NodeState, cluster: &'a ClusterView) -> Self {
        Io { node_state, cluster }
    }

    /// Sends a message. Returns false if the recipient's address is unknown, or if the message is a
    /// write of an oversized row.
    pub fn send(&mut self, to: NodeId, message: Message) -> bool {
        if to == self.me {
            self.queue_event(InternalEvent::Loopback(message));
            return true;
        }
        let Some(address) = self.cluster.membership.address(to).cloned() else {
            return false;
        };
        let size_check = match &message {
            Message::Write { key, set, .. } => self.check_row_size(to, key, set),
            Message::Propose { key, set, .. } => self.check_row_size(to, key, set),
            _ => Ok(()),
        };
        if size_check.is_err() {
            return false;
        }
        self.effects.push(Effect::Send { to, address, message });
        true
    }

    /// Sends a message with a new id, and registers `caller` to receive the response.
    pub fn send_rpc(
        &mut self,
        node: NodeId,
        caller: PendingRpc,
        build_message: impl FnOnce(MessageId) -> Message,
    ) -> MessageId {
        let id = MessageId(self.next_id());
        self.pending_rpcs.insert(id, (node, caller));
        if !self.send(node, build_message(id)) {
            self.queue_event(InternalEvent::Unsendable(id));
        }
        id
    }
}

impl Io<'_> {
    /// Reloads the partition's Merkle trees if the store has reported corruption. That excludes
    /// corrupt rows, so that anti-entropy replaces them, and rebuilds a corrupt leaf index.
    pub fn reload_trees_if_corrupt(&mut self, partition: Partition, error: &StoreError) {
        if matches!(error, StoreError::Corrupt(_)) {
            self.queue_event(InternalEvent::ReloadTrees(partition));
        }
    }

    /// Sends a typed request to a peer or to this node, on behalf of `caller`.
    pub fn send_request<Q: RegisteredRpc>(
        &mut self,
        node: NodeId,
        caller: Q::Caller,
        request: Q,
    ) -> MessageId {
        let (request, rpc_caller) = request.wrap_request(caller);
        self.send_rpc(node, PendingRpc::PeerRequest(rpc_caller), |id| Message::PeerRequest {
            id,
            request: request.into(),
        })
    }

    /// Sends the response to a typed peer request.
    pub fn send_response<Q: RegisteredRpc>(
        &mut self,
        (node, id): (NodeId, MessageId),
        response: Result<Q::Response, Rejection>,
    ) {
        let response = Q::wrap_response(response);
        self.send(node, Message::PeerResponse { id, response });
    }
}

impl Deref for Io<'_> {
    type Target = NodeState;

    fn deref(&self) -> &NodeState {
        self.node_state
    }
}

impl DerefMut for Io<'_> {
    fn deref_mut(&mut self) -> &mut NodeState {
        self.node_state
    }
}

#[cfg(test)]
pub(crate) mod tests {
    pub(crate) mod test_node;
}
