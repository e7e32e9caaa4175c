//! Coordinates single-item requests on eventual tables.
//!
//! A read is coordinated by the node that receives it ([`read`]). A write, delete or operation is
//! coordinated by one of the first N reachable nodes in the preference list, so that only replicas
//! mint dots; other nodes [`forward`] it. [`write`] replicates writes, [`merge`] merges siblings
//! through modules, [`operations`] applies CRDT operations, [`group_commit`] lets both share their
//! I/O, and [`explain`] traces reads.
//!
//! Guarantees: each request gets exactly one response. A write that was stored anywhere is
//! replicated regardless of that response, and every replica that does not acknowledge it gets a
//! hint. No item data is cached between requests.

mod deadlines;
mod deferred;
mod explain;
mod forward;
mod group_commit;
mod idempotency_lookup;
mod locks;
mod merge;
mod operations;
mod optional_reads;
mod read;
pub(super) mod rendering;
mod retries;
mod timers;
mod validation;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kinfold_causality::dot::Dot;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::pending::PendingMap;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;

use self::deferred::DeferredRequest;
use self::forward::{FORWARD_HEDGE_MS, ForwardingState};
use self::group_commit::Group;
use self::idempotency_lookup::OutageTracker;
use self::locks::ItemLock;
use self::operations::{PlannedOperation, RunningOperation};
use self::retries::{KeyClaims, RetryActors};
use self::timers::{HedgeQueue, RequestTimers};
use crate::effect::{RequestId, StoreError};
use crate::get::QuorumRead;
use crate::io::{InternalEvent, Io, PendingRpc};
use crate::message::{ItemOperation, ItemRequest, Message, MessageId, Rejection, Response};
use crate::put::QuorumWrite;
use crate::replica::Row;
use crate::write_validation::WriteChecks;

/// Maximum in-flight requests per node; more are rejected immediately. Each takes a few kilobytes
/// plus its value, so this bounds memory, not throughput.
pub const MAX_IN_FLIGHT_REQUESTS: usize = 8_192;
/// Maximum total payload size of in-flight requests. Requests beyond the limit are rejected, unless
/// the node is idle. One slow replica can exhaust the limit, because a write stays in memory until
/// every replica has responded or been replaced by a fallback.
pub const MAX_IN_FLIGHT_BYTES: usize = 256 << 20;
/// Delay before a read is hedged to another replica. Well above normal read latency, which is a few
/// milliseconds.
const READ_HEDGE_MS: u64 = 50;
/// Delay before a write is hedged to a fallback. Longer than for reads, because replicas wait for
/// the disk.
const WRITE_HEDGE_MS: u64 = 200;
/// How long a write's replication continues after the client's request has timed out.
const REPLICATION_GRACE_MS: u64 = 10_000;
/// The first format version that supports idempotency keys.
const IDEMPOTENCY_MIN_VERSION: u32 = 4;

/// The id of a request that this node is coordinating or forwarding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PendingRequestId(u64);

impl From<PendingRequestId> for u64 {
    fn from(id: PendingRequestId) -> u64 {
        id.0
    }
}

/// The client or forwarding peer that receives a request's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestOrigin {
    Client(RequestId),
    Peer {
        node: NodeId,
        id: MessageId,
    },
    /// The request runs a group commit, whose members respond.
    Group,
}

impl RequestOrigin {
    fn is_client(self) -> bool {
        matches!(self, RequestOrigin::Client(_))
    }
}

/// The processing stage of an item request.
#[derive(Debug)]
enum RequestStage {
    /// The request has no local work in progress, but may be waiting for responses from replicas.
    AwaitingReplicas,
    /// The request was forwarded to another coordinator.
    Forwarded,
    /// The request is queued behind others on the same item.
    AwaitingItemLock,
    /// The request is a member of a group commit. Once that `is_submitted`, the store may have it.
    InGroup { group: PendingRequestId, is_submitted: bool },
    /// The module is merging or rendering the result of a read.
    MergingForRead { set: SiblingSet },
    /// A group or a delete reads `r` replicas, and continues with fewer if that is slow or fails.
    ReadingIfAvailable,
    /// A module is validating a put, a delete, or the result of `operation`.
    Validating { checks: Box<WriteChecks>, operation: Option<Box<PlannedOperation>> },
    /// The local store is assigning the write a dot (write id) and storing it.
    WritingLocally,
    /// The store is reading the row that a group updates.
    LoadingRow,
    /// The module is merging a group's writes with the existing siblings, except `unmerged`.
    MergingForWrite { planned_row: Row, unmerged: Vec<Dot> },
    /// The module is applying one operation of a group.
    ApplyingOperation(Box<RunningOperation>),
    /// The store is merging `set` into the local row. `set` is an item restored from a backup, or
    /// the quorum read result for a retried operation.
    SyncingLocalRow { set: SiblingSet },
    /// The store is writing a group's row.
    StoringGroup,
}

/// The state of an in-flight item request.
struct PendingRequest {
    origin: RequestOrigin,
    item: ItemRequest,
    table: Arc<Table>,
    deadline_ms: u64,
    next_timer_at_ms: u64,
    stage: RequestStage,
    has_responded: bool,
    /// The response for the client if the write succeeds.
    success_response: Option<Response>,
    /// The state to replicate: only the new sibling, or the full sibling set.
    delta: Option<SiblingSet>,
    quorum_read: Option<QuorumRead>,
    /// The state of the quorum write; `None` for a read. Boxed to keep `PendingRequest` within the
    /// allocator's 1 KiB fast path.
    quorum_write: Option<Box<QuorumWrite>>,
    /// The primaries for which a hint is stored in the same transaction as the local write.
    hint_targets: Vec<NodeId>,
    /// Ids of outstanding peer requests, oldest first; about one per replica.
    pending_rpcs: Vec<MessageId>,
    /// The nodes to which this node forwarded the request.
    forwarded_to: Vec<NodeId>,
    /// When the request was last forwarded.
    forwarded_at_ms: u64,
    /// When the latest peer request was sent, or else when the request started.
    last_rpc_at_ms: u64,
    /// Whether a node that the request was forwarded to may have applied it without responding, or
    /// the write is stored and only its response remains to be rendered.
    may_be_applied: bool,
    /// The state of the group commit that this request runs; `None` for a client's request.
    group: Option<Box<Group>>,
    cas_attempts: u32,
    started_ms: u64,
    /// Whether to store the write as a sibling, because merging failed or is unnecessary.
    skips_merge: bool,
    /// The store error that prevents this node from coordinating the request.
    local_store_error: Option<StoreError>,
    /// Whether the request is a retry of an operation that was already applied.
    is_duplicate: bool,
    /// Whether a node rejected the forwarded request because its disk was full.
    peer_disk_full: bool,
    /// Whether a store or module request is in flight.
    has_pending_job: bool,
    /// Payload size, counted against `MAX_IN_FLIGHT_BYTES`.
    payload_bytes: usize,
    /// The replica responses and merge result recorded for a diagnostic (explain) read; `None` for
    /// other requests.
    trace: Option<Box<explain::ReadTrace>>,
}

impl PendingRequest {
    fn new(io: &Io<'_>, origin: RequestOrigin, item: ItemRequest, table: Arc<Table>) -> Box<Self> {
        let now_ms = io.now.monotonic_ms;
        let deadline_ms = now_ms + item.timeout_ms;
        let trace = matches!(item.operation, ItemOperation::Explain).then(Box::default);
        Box::new(PendingRequest {
            origin,
            item,
            table,
            deadline_ms,
            next_timer_at_ms: deadline_ms,
            stage: RequestStage::AwaitingReplicas,
            has_responded: false,
            success_response: None,
            delta: None,
            quorum_read: None,
            quorum_write: None,
            hint_targets: Vec::new(),
            pending_rpcs: Vec::new(),
            forwarded_to: Vec::new(),
            forwarded_at_ms: 0,
            last_rpc_at_ms: now_ms,
            may_be_applied: false,
            group: None,
            cas_attempts: 0,
            started_ms: now_ms,
            skips_merge: false,
            local_store_error: None,
            is_duplicate: false,
            peer_disk_full: false,
            has_pending_job: false,
            payload_bytes: 0,
            trace,
        })
    }

    /// Returns a later time for hedging, if network latency explains why responses are still
    /// outstanding. Returns `None` if the fixed hedge delay applies or that time has passed.
    fn postponed_hedge_ms(&self, io: &Io<'_>) -> Option<u64> {
        let n = self.table.replicas.read() as usize;
        let allowance_ms = io.cluster.latency_allowance_ms(self.item.partition, n);
        let delay_ms = match self.stage {
            // Allow for the coordinator's own requests to the replicas too.
            RequestStage::Forwarded => FORWARD_HEDGE_MS + allowance_ms,
            _ if self.item.operation.is_read() => READ_HEDGE_MS,
            _ => WRITE_HEDGE_MS,
        };
        let hedge_at_ms = self.last_rpc_at_ms + delay_ms + allowance_ms;
        (allowance_ms > 0 && io.now.monotonic_ms < hedge_at_ms).then_some(hedge_at_ms)
    }
}

/// Tracks and coordinates this node's in-flight item requests.
#[derive(Default)]
pub(super) struct ItemCoordinator {
    requests: PendingMap<PendingRequestId, Box<PendingRequest>>,
    /// Requests that wait until this node may serve clients.
    deferred_requests: VecDeque<DeferredRequest>,
    /// Total payload size of all in-flight and deferred requests.
    payload_bytes: usize,
    timers: RequestTimers,
    /// Items locked by a merge or an operation, each with its queue of waiting requests.
    item_locks: BTreeMap<ItemKey, ItemLock>,
    forwarding_state: ForwardingState,
    outage_tracker: OutageTracker,
    pub key_claims: KeyClaims,
    retry_actors: RetryActors,
}

impl ItemCoordinator {
    /// Returns the number of in-flight and deferred requests.
    pub fn len(&self) -> usize {
        self.requests.len() + self.deferred_requests.len()
    }

    /// Returns the number of requests that have not been responded to.
    pub fn pending_count(&self) -> usize {
        let requests = self.requests.values().filter(|request| request.group.is_none());
        self.deferred_requests.len()
            + requests.filter(|pending_request| !pending_request.has_responded).count()
    }

    /// Returns whether an in-flight request on this partition started at or before `cutoff_ms`.
    pub fn has_request_started_by(&self, partition: Partition, cutoff_ms: u64) -> bool {
        let mut requests = self.requests.values();
        requests.any(|pending_request| {
            pending_request.item.partition == partition && pending_request.started_ms <= cutoff_ms
        })
    }

    /// Returns whether another request of this size can be admitted. An idle node admits any size.
    fn has_capacity_for(&self, bytes: usize) -> bool {
        let is_within_byte_limit = self.payload_bytes + bytes <= MAX_IN_FLIGHT_BYTES;
        self.len() < MAX_IN_FLIGHT_REQUESTS && (is_within_byte_limit || self.len() == 0)
    }

    /// Resumes deferred requests, and fires due hedge and deadline timers.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        self.outage_tracker.tick(io);
        self.resume_deferred(io);
        while let Some(request_id) = self.timers.take_due(io.now.monotonic_ms) {
            self.on_timer(io, request_id);
        }
    }

    /// Performs admission control. Returns the request's table, or the rejection.
    fn admit_request(
        &self,
        io: &Io<'_>,
        origin: RequestOrigin,
        item: &ItemRequest,
    ) -> Result<Arc<Table>, Rejection> {
        if item.timeout_ms == 0 {
            return Err(deadlines::deadline_exceeded());
        }
        let table = io.cluster.table(item.table).ok_or_else(|| {
            if origin.is_client() || io.cluster.is_dropped(item.table) {
                Rejection::NoSuchTable
            } else {
                // The forwarding node knows the table, and must try another coordinator.
                Rejection::NotReady("the node has not received the table yet".to_owned())
            }
        })?;
        if io.is_draining && !origin.is_client() {
            return Err(Rejection::NotReady("the node is shutting down".to_owned()));
        }
        let readiness = io.cluster.readiness(io.now.monotonic_ms);
        readiness.map_err(|reason| Rejection::NotReady(reason.to_string()))?;
        if !io.cluster.has_partition(item.partition) {
            return Err(Rejection::NotReady("the layout has no such partition".to_owned()));
        }
        if self.has_capacity_for(item.operation.size_bytes()) {
            Ok(table.clone())
        } else {
            Err(Rejection::Overloaded)
        }
    }

    fn on_request(&mut self, io: &mut Io<'_>, origin: RequestOrigin, mut item: ItemRequest) {
        let table = match self.admit_request(io, origin, &item) {
            Ok(table) => table,
            Err(rejection) => return self.reject_unadmitted(io, origin, rejection),
        };
        if item.idempotency.is_some()
            && !io.cluster.membership.all_support_format(IDEMPOTENCY_MIN_VERSION)
        {
            item.idempotency = None;
        }
        let id = PendingRequestId(io.next_id());
        let mut pending_request = PendingRequest::new(io, origin, item, table);
        pending_request.payload_bytes = pending_request.item.operation.size_bytes();
        self.payload_bytes += pending_request.payload_bytes;
        self.insert_request(io, id, pending_request);
        self.start_request(io, id);
    }

    /// Tracks a new request, and sets its first timer.
    fn insert_request(
        &mut self,
        io: &Io<'_>,
        id: PendingRequestId,
        mut pending_request: Box<PendingRequest>,
    ) {
        let (hedge_queue, hedge_delay_ms) = if pending_request.item.operation.is_read() {
            (HedgeQueue::ReadHedge, READ_HEDGE_MS)
        } else {
            (HedgeQueue::WriteHedge, WRITE_HEDGE_MS)
        };
        let timer_ms = io.now.monotonic_ms + hedge_delay_ms;
        let deadline_ms = pending_request.deadline_ms;
        pending_request.next_timer_at_ms = timer_ms.min(deadline_ms);
        if timer_ms <= deadline_ms {
            let requests = &self.requests;
            let is_finished = |pending_request| requests.get(&pending_request).is_none();
            self.timers.set_hedge(hedge_queue, (timer_ms, id), is_finished);
        } else {
            self.timers.set((deadline_ms, id));
        }
        self.requests.insert(id, pending_request);
    }

    /// Starts or restarts processing of a request. Called twice for a delete without a causal
    /// context, or of an editable item: first to read the item's context, then to write the tombstone.
    fn start_request(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(pending_request) = self.requests.get(&id) else {
            return;
        };
        if !pending_request.item.operation.is_read() && !self.check_deadline(io, id) {
            return;
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        match &pending_request.item.operation {
            ItemOperation::Get { .. } | ItemOperation::Explain => self.start_quorum_read(io, id),
            ItemOperation::Delete { client_context: None } => {
                if pending_request.is_read_optional() {
                    pending_request.stage = RequestStage::ReadingIfAvailable;
                }
                self.start_quorum_read(io, id)
            }
            ItemOperation::Delete { .. }
                if pending_request.table.is_editable()
                    && pending_request.origin.is_client()
                    && pending_request.quorum_read.is_none() =>
            {
                self.read_from_write_quorum(io, id)
            }
            ItemOperation::Put { .. } | ItemOperation::Delete { client_context: Some(_) } => {
                if self.coordinate_or_forward(io, id) {
                    self.validate_write(io, id);
                }
            }
            ItemOperation::ApplyOperation { .. } | ItemOperation::Edit(_) => {
                if self.coordinate_or_forward(io, id) {
                    self.start_group(io, id);
                }
            }
            ItemOperation::Restore { .. } => {
                if self.coordinate_or_forward(io, id) {
                    self.start_restore(io, id);
                }
            }
        }
    }

    fn on_timer(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let now_ms = io.now.monotonic_ms;
        // Let a group time out before its member, because it knows how many replicas responded.
        if let Some(&RequestStage::InGroup { group, .. }) = self.stage(id)
            && let Some(request) = self.requests.get(&group)
            && !request.has_responded
            && now_ms >= request.deadline_ms
        {
            self.timers.cancel((request.next_timer_at_ms, group));
            self.on_timer(io, group);
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if now_ms < pending_request.deadline_ms {
            if let Some(hedge_at_ms) = pending_request.postponed_hedge_ms(io) {
                pending_request.next_timer_at_ms = hedge_at_ms.min(pending_request.deadline_ms);
                return self.timers.set((pending_request.next_timer_at_ms, id));
            }
            pending_request.next_timer_at_ms = pending_request.deadline_ms;
            self.hedge_forward(io, id);
            let Some(pending_request) = self.requests.get(&id) else {
                return;
            };
            self.timers.set((pending_request.next_timer_at_ms, id));
            io.counters.hedged +=
                u64::from(!matches!(pending_request.stage, RequestStage::InGroup { .. }));
            if self.abandon_optional_read(io, id) {
                return;
            }
            self.step_quorum_read(io, id, QuorumRead::on_hedge);
            // Hedge a write only after the local store has committed it.
            if self.requests.get(&id).is_some_and(|pending_request| pending_request.delta.is_some())
            {
                self.step_quorum_write(io, id, QuorumWrite::on_hedge);
            }
            return;
        }
        // The deadline has passed: treat peers that have not responded as failed.
        let unresponsive_nodes: Vec<NodeId> = pending_request
            .pending_rpcs
            .iter()
            .filter_map(|message_id| io.pending_rpc_target(*message_id))
            .collect();
        let has_responded = pending_request.has_responded;
        let is_stored_locally = pending_request.delta.is_some();
        let is_write = !pending_request.item.operation.is_read();
        let quorum_size = if is_write { pending_request.item.w } else { pending_request.item.r };
        for node in unresponsive_nodes {
            io.queue_event(InternalEvent::PeerTimedOut(node));
        }
        self.step_quorum_read(io, id, QuorumRead::on_timeout);
        if is_stored_locally {
            self.step_quorum_write(io, id, QuorumWrite::on_timeout);
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if !pending_request.has_responded && !has_responded {
            let may_be_stored =
                is_write && (pending_request.has_pending_job || pending_request.may_be_stored());
            let is_merging = matches!(pending_request.stage, RequestStage::MergingForRead { .. });
            let rejection = if is_merging && pending_request.origin.is_client() {
                Rejection::MergeTimedOut
            } else {
                io.counters.quorum_unmet += 1;
                Rejection::quorum_unmet(quorum_size, 0, may_be_stored)
            };
            self.reject(io, id, rejection);
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if pending_request.has_pending_job {
            // Extend the request's deadline while a store or module call is pending, because a
            // write that commits locally must still be replicated.
            pending_request.deadline_ms = now_ms + REPLICATION_GRACE_MS;
            pending_request.next_timer_at_ms = pending_request.deadline_ms;
            self.timers.set((pending_request.next_timer_at_ms, id));
        } else {
            self.remove_request(io, id);
        }
    }

    /// Sends the response, unless one was already sent.
    fn respond_once(&mut self, io: &mut Io<'_>, id: PendingRequestId, response: Response) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if !pending_request.has_responded {
            pending_request.has_responded = true;
            if pending_request.group.is_some() {
                return self.respond_to_members(io, id, &response);
            }
            let origin = pending_request.origin;
            let response = match pending_request.trace {
                Some(_) => self.attach_explanation(io, id, response),
                None => pending_request.mark_if_indeterminate(response),
            };
            self.respond(io, origin, response);
        }
    }

    /// Rejects a request, and removes it if it has no work in flight.
    fn reject(&mut self, io: &mut Io<'_>, id: PendingRequestId, rejection: Rejection) {
        self.respond_once(io, id, Response::Rejected(rejection));
        self.remove_if_finished(io, id);
    }

    /// Rejects a request that was never admitted.
    fn reject_unadmitted(&self, io: &mut Io<'_>, origin: RequestOrigin, rejection: Rejection) {
        self.respond(io, origin, Response::Rejected(rejection));
    }

    fn respond(&self, io: &mut Io<'_>, origin: RequestOrigin, response: Response) {
        match origin {
            RequestOrigin::Client(request) => io.respond(request, response),
            RequestOrigin::Peer { node, id } => {
                let response = Box::new(response);
                io.send(node, Message::ForwardResponse { id, response });
            }
            RequestOrigin::Group => unreachable!("a group responds through its members"),
        }
    }

    /// Removes a request if it has been responded to and has no work in flight.
    fn remove_if_finished(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(pending_request) = self.requests.get(&id) else {
            return;
        };
        let is_finished = pending_request.has_responded
            && !pending_request.has_pending_job
            && pending_request.quorum_read.as_ref().is_none_or(QuorumRead::is_finished)
            && (pending_request.delta.is_none()
                || pending_request.quorum_write.as_deref().is_none_or(QuorumWrite::is_finished));
        if is_finished {
            self.remove_request(io, id);
        }
    }

    fn remove_request(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        self.unlock_item(io, id);
        if let Some(pending_request) = self.requests.remove(&id) {
            self.payload_bytes -= pending_request.payload_bytes;
            self.timers.cancel((pending_request.next_timer_at_ms, id));
            for message_id in pending_request.pending_rpcs {
                io.take_pending_rpc(message_id);
            }
        }
    }

    /// Sends a message to a peer, and records that request `id` awaits the response.
    fn send_rpc(
        &mut self,
        io: &mut Io<'_>,
        node: NodeId,
        caller: PendingRpc,
        id: PendingRequestId,
        message: impl FnOnce(MessageId) -> Message,
    ) {
        let message = io.send_rpc(node, caller, message);
        if let Some(pending_request) = self.requests.get_mut(&id) {
            pending_request.pending_rpcs.push(message);
            pending_request.last_rpc_at_ms = io.now.monotonic_ms;
        }
    }

    fn clear_pending_rpc(&mut self, pending_request: PendingRequestId, id: MessageId) {
        if let Some(pending_request) = self.requests.get_mut(&pending_request) {
            pending_request.pending_rpcs.retain(|rpc_id| *rpc_id != id);
        }
    }

    fn stage(&self, id: PendingRequestId) -> Option<&RequestStage> {
        self.requests.get(&id).map(|pending_request| &pending_request.stage)
    }
}
