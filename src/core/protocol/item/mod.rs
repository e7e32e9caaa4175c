//! Coordinates single-item requests on eventual tables. `docs/tour.md` follows one through the code.
//!
//! Three state machines do the work. Each has its own [`Envelope`], and takes [`Event`]s:
//!
//! | machine | serves | may also change |
//! | --- | --- | --- |
//! | [`Read`] | a get or an explain, on the node that receives it | nothing |
//! | [`Write`] | a put, delete, restore or operation, which it stores or forwards | nothing |
//! | [`Group`] | the writes that share one commit of a locked item | its members, and the lock |
//!
//! Guarantees: each request gets exactly one response. A write that its coordinator has stored is
//! replicated regardless of that response, and every replica that does not acknowledge it gets a
//! hint. Anti-entropy spreads a proposal that only other replicas have stored. No item data is
//! cached between requests.

mod attempt;
mod change;
pub(crate) mod claims;
mod contention;
mod deferred;
mod delayed_reads;
mod deletes;
mod ended_actors;
mod envelope;
mod explain;
mod group_commit;
pub(crate) mod kept_expiry;
mod locks;
mod operations;
mod outcomes;
mod partial_read;
mod read;
pub(super) mod rendering;
mod replica_read;
mod replication;
mod requests;
mod validation;
mod write;

use std::collections::VecDeque;
use std::sync::Arc;

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::pending::PendingMap;
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::catalog::Table;

pub(crate) use self::attempt::Verdict;
use self::change::Change;
use self::claims::{ClaimReport, KeyClaims};
use self::deferred::DeferredRequest;
pub(crate) use self::delayed_reads::DelayedRead;
use self::delayed_reads::DelayedReads;
pub(crate) use self::envelope::PendingRequestId;
use self::envelope::{Envelope, Kind, Origin};
use self::group_commit::{Group, GroupContext, RetryState};
use self::read::Read;
pub(crate) use self::replication::WriteOutcome;
use self::requests::Requests;
use self::write::forward::ReceivedForwards;
use self::write::{Next, Write};
use crate::editing::DocumentEdit;

use crate::effect::{ModuleCost, ModuleResponse, StoreResult};
use crate::io::Io;
use crate::message::{ItemOperation, ItemRequest, MessageId, ReadResponse, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{MutationOutcome, Row};

/// Maximum in-flight requests per node. Each takes a few kilobytes plus its value, so this bounds
/// memory, not throughput. At either limit, the node [evicts](ItemCoordinator::evict_answered) the
/// requests that only wait for a slow replica, and otherwise rejects new ones immediately.
pub const MAX_IN_FLIGHT_REQUESTS: usize = 8_192;
/// Maximum total size of the payloads of in-flight writes, and of the states that answered reads keep
/// for read repair. An idle node admits a request of any size.
pub const MAX_IN_FLIGHT_BYTES: usize = 256 << 20;

/// An input of a read, a write or a group.
#[derive(Debug)]
pub(crate) enum Event {
    /// The local store has responded to a quorum read.
    LocalRead(StoreResult<Option<(Row, StateHash)>>),
    /// The local store has read the row that a group will update.
    RowLoaded(StoreResult<Option<(Row, StateHash)>>),
    /// The local store has updated the item's row.
    LocalWrite(StoreResult<MutationOutcome>),
    /// A module call or a validation step has returned.
    Module(ModuleResponse, ModuleCost),
    /// A replica has responded to a read, or failed if `response` is `None`.
    ReplicaRead { from: NodeId, response: Option<ReadResponse>, claim_report: ClaimReport },
    /// A replica has acknowledged a write, or failed.
    ReplicaWrite { from: NodeId, outcome: WriteOutcome },
    /// A replica has responded to a proposal, or failed.
    Verdict { from: NodeId, verdict: Verdict },
    /// Another coordinator has responded to a forwarded write.
    ForwardResponse { from: NodeId, response: Box<Response> },
    /// A forwarded write will get no response.
    ForwardLost { was_never_sent: bool },
    /// The item's lock was passed on to this write or group.
    LockAcquired,
    /// The hedge delay or the deadline has passed.
    Timer,
    /// The request has responded, and must stop waiting for slow replicas, as at its deadline.
    Evicted,
    /// The process was paused, so the clients of waiting writes may have timed out.
    ProcessPause,
}

impl Event {
    /// Asserts that the event may arrive after its machine has ended. Jobs and timers are not
    /// cancelled at that point, but requests to peers are.
    fn assert_may_be_late(&self) {
        let is_from_peer = matches!(
            self,
            Event::ReplicaRead { .. }
                | Event::ReplicaWrite { .. }
                | Event::Verdict { .. }
                | Event::ForwardResponse { .. }
                | Event::ForwardLost { .. }
        );
        assert!(!is_from_peer, "a request to a peer has outlived its sender: {self:?}");
    }
}

/// Admits this node's item requests, and passes each event to its state machine.
#[derive(Default)]
pub(super) struct ItemCoordinator {
    requests: Requests,
    groups: PendingMap<PendingRequestId, Box<Group>>,
    /// Requests that wait until this node may serve clients.
    deferred_requests: VecDeque<DeferredRequest>,
    delayed_reads: DelayedReads,
    received_forwards: ReceivedForwards,
    retries: RetryState,
    /// Whether answered requests were evicted since the last tick. That visits all requests.
    has_evicted: bool,
}

impl ItemCoordinator {
    /// Returns the number of in-flight and deferred requests, and of groups.
    pub fn len(&self) -> usize {
        let Requests { reads, writes, .. } = &self.requests;
        reads.len() + writes.len() + self.groups.len() + self.deferred_requests.len()
    }

    /// Returns the number of requests that have not been responded to.
    pub fn pending_count(&self) -> usize {
        self.deferred_requests.len()
            + self.requests.reads.values().filter(|read| !read.has_responded()).count()
            + self.requests.writes.values().filter(|write| !write.has_responded()).count()
    }

    /// Returns whether an in-flight request on this partition started at or before `cutoff_ms`.
    pub fn has_request_started_by(&self, partition: Partition, cutoff_ms: u64) -> bool {
        let reads = self.requests.reads.values().map(|read| read.envelope());
        let writes = self.requests.writes.values().map(|write| write.envelope());
        let mut envelopes =
            reads.chain(writes).chain(self.groups.values().map(|group| group.envelope()));
        envelopes.any(|envelope| {
            envelope.target.partition == partition && envelope.started_ms <= cutoff_ms
        })
    }

    /// Returns the idempotency keys that coordinators have claimed on this replica.
    pub fn key_claims(&mut self) -> &mut KeyClaims {
        &mut self.retries.key_claims
    }

    /// Records that the store has changed an item's row.
    pub fn on_row_changed(&mut self, key: &ItemKey) {
        self.requests.shared.locks.on_row_changed(key);
    }

    /// Reads a local row, once the operations on it that this node has begun are stored.
    pub fn read_after_operations(&mut self, io: &mut Io<'_>, read: DelayedRead) {
        let groups = self.groups.values().filter(|group| {
            group.envelope().target.key == read.key
                && !group.has_committed()
                && !is_planted(PlantedBug::RemovalCheckOvertakesOperation)
        });
        let groups = groups.map(|group| group.envelope().id).collect();
        self.delayed_reads.add(io, read, groups);
    }

    /// Resumes deferred requests, and fires due hedge and deadline timers.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        assert!(self.len() > 0 || self.requests.payload_bytes == 0, "payload bytes have leaked");
        self.has_evicted = false;
        self.resume_deferred(io);
        self.requests.shared.contention.tick(io);
        while let Some(&(at_ms, id)) = self.requests.timers.first()
            && at_ms <= io.now.monotonic_ms
        {
            self.requests.timers.pop_first();
            // Let a group time out before its member, because it knows how many replicas responded.
            let group = self.requests.writes.get(&id).and_then(|write| write.group());
            if let Some(group) = group.and_then(|group| self.envelope(group))
                && group.is_past_deadline(io)
            {
                let timer = (group.timer_ms, group.id);
                self.requests.timers.remove(&timer);
                self.on_timer(io, timer.1);
            }
            self.on_timer(io, id);
        }
    }

    fn on_timer(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        self.on_event(io, id, Event::Timer);
        if let Some(timer_ms) = self.envelope(id).map(|envelope| envelope.timer_ms) {
            self.requests.timers.insert((timer_ms, id));
        }
    }

    fn envelope(&self, id: PendingRequestId) -> Option<&Envelope> {
        match id.kind {
            Kind::Read => self.requests.reads.get(&id).map(|read| read.envelope()),
            Kind::Write => self.requests.writes.get(&id).map(|write| write.envelope()),
            Kind::Group => self.groups.get(&id).map(|group| group.envelope()),
        }
    }

    /// Rejects all writes that have not been submitted to a store, after a process pause.
    pub fn on_process_pause(&mut self, io: &mut Io<'_>) {
        if is_planted(PlantedBug::ProcessPauseIgnored) {
            return;
        }
        let writes = self.requests.writes.iter().map(|(id, _)| *id);
        let mut ids = Vec::from_iter(writes.chain(self.groups.iter().map(|(id, _)| *id)));
        ids.sort_unstable();
        for id in ids {
            self.on_event(io, id, Event::ProcessPause);
        }
        self.reject_deferred_writes(io);
    }

    /// Handles a client request that a peer forwarded.
    pub fn on_forwarded_request(
        &mut self,
        io: &mut Io<'_>,
        from: NodeId,
        id: MessageId,
        item: ItemRequest,
    ) {
        if self.received_forwards.record_if_new(from, id) {
            self.on_request(io, Origin::Peer { node: from, id }, item);
        }
    }

    /// Returns whether another request of this size can be admitted. An idle node admits any size.
    fn has_capacity_for(&self, bytes: usize) -> bool {
        let is_within_byte_limit = self.requests.payload_bytes + bytes <= MAX_IN_FLIGHT_BYTES;
        self.len() < MAX_IN_FLIGHT_REQUESTS && (is_within_byte_limit || self.len() == 0)
    }

    /// Ends the requests that have responded, and have waited for the remaining replicas beyond their
    /// hedge delay. Reads forgo the repair of those replicas, and writes store hints for them.
    fn evict_answered(&mut self, io: &mut Io<'_>) {
        if std::mem::replace(&mut self.has_evicted, true) {
            return;
        }
        let reads = self.requests.reads.values().filter(|read| read.has_responded());
        let writes = self.requests.writes.values().filter(|write| write.is_only_replicating());
        let groups = self.groups.values().filter(|group| group.is_only_replicating());
        let envelopes = (reads.map(|read| read.envelope()))
            .chain(writes.map(|write| write.envelope()))
            .chain(groups.map(|group| group.envelope()));
        let mut ids = Vec::from_iter(envelopes.filter(|it| it.has_hedged()).map(|it| it.id));
        ids.sort_unstable();
        for id in ids {
            self.on_event(io, id, Event::Evicted);
        }
    }

    /// Performs admission control. Returns the request's table, or the rejection.
    fn admit_request(
        &self,
        io: &Io<'_>,
        origin: Origin,
        item: &ItemRequest,
    ) -> Result<Arc<Table>, Rejection> {
        if item.timeout_ms == 0 {
            let reason = "the request arrived after its deadline, and nothing was done";
            return Err(Rejection::NotReady(reason.to_owned()));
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

    fn on_request(&mut self, io: &mut Io<'_>, origin: Origin, mut item: ItemRequest) {
        if !self.has_capacity_for(item.operation.size_bytes()) {
            self.evict_answered(io);
        }
        let table = match self.admit_request(io, origin, &item) {
            Ok(table) => table,
            Err(rejection) => return origin.respond(io, Response::Rejected(rejection)),
        };
        match &mut item.operation {
            // The client read a 404, so there is nothing to delete. A tombstone could remove an item
            // that another client has created since.
            ItemOperation::Delete { client_context: Some(read) }
                if ClientBase::of(read) == ClientBase::Absent =>
            {
                return origin.respond(io, Response::Written { context: read.clone() });
            }
            ItemOperation::Delete { client_context: Some(read) }
            | ItemOperation::Edit(DocumentEdit { client_context: read, .. })
                if ClientBase::of(read) == ClientBase::Lost =>
            {
                return origin.respond(io, Response::Rejected(Rejection::VersionTooOld));
            }
            // Except for editable types, the context of a 404 means the same as the empty one. Replace it,
            // so that rows do not store its placeholder dot.
            ItemOperation::Put { client_context: read, .. }
            | ItemOperation::Edit(DocumentEdit { client_context: read, .. })
                if ClientBase::of(read) == ClientBase::Absent && !table.is_editable() =>
            {
                *read = Context::new();
            }
            _ => {}
        }
        let kind = if item.operation.is_read() { Kind::Read } else { Kind::Write };
        let envelope = Envelope::for_request(io, kind, table, &item);
        let id = envelope.id;
        if kind == Kind::Read {
            let read = Read::start(io, envelope, origin, &item);
            return self.requests.add_read(io, read);
        }
        let change = Change::new(item, &envelope.target.table);
        if self.requests.add_write(io, Write::new(envelope, origin, change)) == Next::JoinGroup {
            self.start_group(io, id);
        }
    }

    /// Passes an event to its state machine, and removes the machine if it has ended.
    pub fn on_event(&mut self, io: &mut Io<'_>, id: PendingRequestId, event: Event) {
        match &event {
            Event::Module(
                ModuleResponse::Failed(..)
                | ModuleResponse::Missing
                | ModuleResponse::Overloaded
                | ModuleResponse::Quarantined(_),
                _,
            ) => io.counters.failed_merges += 1,
            Event::LocalRead(Err(error)) | Event::RowLoaded(Err(error)) => {
                if let Some(envelope) = self.envelope(id) {
                    io.reload_trees_if_corrupt(envelope.target.partition, error);
                }
            }
            _ => {}
        }
        match id.kind {
            Kind::Read => self.requests.on_read_event(io, id, event),
            Kind::Write => {
                if self.requests.on_write_event(io, id, event) == Next::JoinGroup {
                    self.start_group(io, id);
                }
            }
            Kind::Group => {
                let Some(group) = self.groups.get_mut(&id) else {
                    return event.assert_may_be_late();
                };
                let cx = &mut GroupContext {
                    io,
                    requests: &mut self.requests,
                    retries: &mut self.retries,
                };
                let timer_ms = group.envelope().timer_ms;
                group.on_event(cx, event);
                cx.requests.move_timer(timer_ms, group.envelope());
                if group.has_committed() {
                    self.delayed_reads.on_committed(cx.io, id);
                }
                if group.has_ended() {
                    self.groups.remove(&id).expect("it was just found").close(cx);
                }
            }
        }
    }

    /// Starts a group with the write `first` and those queued behind it, or queues that write if the
    /// item is locked.
    fn start_group(&mut self, io: &mut Io<'_>, first: PendingRequestId) {
        let Some(members) = self.requests.lock_and_gather(io, first) else { return };
        let envelopes = members.iter().map(|id| self.requests.expect_write(*id).envelope());
        let envelope = Envelope::for_group(io, envelopes);
        let id = envelope.id;
        let cx = &mut GroupContext { io, requests: &mut self.requests, retries: &mut self.retries };
        let group = Group::start(cx, envelope, members);
        cx.requests.timers.insert((group.envelope().timer_ms, id));
        if group.has_ended() {
            group.close(cx);
        } else {
            self.groups.insert(id, group);
        }
    }
}
