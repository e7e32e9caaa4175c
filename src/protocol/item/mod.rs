//! Coordinates single-item requests on eventual tables.
//!
//! A read is coordinated by the node that receives it ([`read`]). A write, delete or operation is
//! coordinated by one of the first N reachable nodes in the preference list, so that only replicas
//! mint dots; other nodes [`forward`] it. [`write`] replicates writes, [`merge`] merges siblings
//! through modules, [`operations`] applies CRDT operations, and [`explain`] traces reads.
//!
//! Guarantees: each request gets exactly one response. A write that was stored anywhere is
//! replicated regardless of that response, and every replica that does not acknowledge it gets a
//! hint. No item data is cached between requests.

mod checking;
mod early;
mod explain;
mod fold;
mod forward;
mod late;
mod operate;
mod read;
mod recall;
pub(super) mod show;
mod timers;
mod turns;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use self::early::Early;
use self::forward::Forwards;
use self::recall::Absence;
use self::timers::{Line, Timers};
use super::catalog::Table;
use super::dot::Dot;
use super::effect::{RequestId, StoreError};
use super::expiry::Expiry;
use super::get::Get;
use super::id::{ItemKey, NodeId, Partition};
use super::io::{Asked, Errand, Io};
use super::message::{Ask, ItemRequest, Message, MessageId, Refusal, Response};
use super::pending::Pending;
use super::put::Put;
use super::replica::{Minting, Row, Written};
use super::siblings::SiblingSet;

/// Maximum in-flight requests per node; more are rejected immediately. Each takes a few kilobytes
/// plus its value, so this bounds memory, not throughput.
pub const MAX_REQUESTS: usize = 8_192;
/// Maximum total payload of in-flight requests; more are rejected, except that an idle node accepts
/// any size. A write is retained until every replica has responded or been replaced by a fallback,
/// so one slow replica can exhaust this limit.
pub const MAX_REQUEST_BYTES: usize = 256 << 20;
/// Delay before a read is hedged to another replica. Dynamo's p99.9 latency was ten times its mean,
/// and kinfold's is a few milliseconds.
const READ_HEDGE_MS: u64 = 50;
/// Delay before a write is hedged to a fallback. Longer than for reads, because replicas wait for
/// the disk.
const WRITE_HEDGE_MS: u64 = 200;
/// How long a write's replication continues after the client's request has timed out.
const GRACE_MS: u64 = 10_000;
/// The first format version that supports idempotency keys.
const KEYS_SINCE: u32 = 4;

/// The id of a request that this node is coordinating or forwarding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SlotId(u64);

impl From<SlotId> for u64 {
    fn from(slot: SlotId) -> u64 {
        slot.0
    }
}

/// The client or forwarding peer that receives a request's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    Client(RequestId),
    Peer { node: NodeId, id: MessageId },
}

impl Origin {
    fn is_client(self) -> bool {
        matches!(self, Origin::Client(_))
    }
}

/// The processing stage of an item request.
#[derive(Debug)]
enum Stage {
    /// The request waits only for replicas, if for anything.
    Open,
    /// The request was forwarded to another coordinator.
    Forwarded,
    /// The request is queued behind others on the same item.
    Queued,
    /// The module is merging or rendering the result of a read.
    FoldingRead { set: SiblingSet },
    /// Other primaries are being queried for the write's idempotency key, before a merge.
    AskingForKey,
    /// The module is validating the value.
    Checking,
    /// The local store is minting a dot and applying the write.
    Storing,
    /// The module is merging the write with the existing siblings.
    FoldingWrite { base: Row, planned: Row, written: Written, minting: Minting },
    /// The store is replacing the row with the merge result by compare-and-swap.
    Swapping { written: Written, row: Row },
    /// The store is reading the row that an operation applies to.
    LoadingRow { read: SiblingSet },
    /// The module is applying the operation.
    Applying {
        base: Row,
        planned: Row,
        event: (Dot, u64),
        /// The item's expiry after the operation.
        expires: Option<Expiry>,
    },
    /// The store is merging `set` into the local row: a restored item, or the quorum's state for a
    /// retried operation.
    Remembering { set: SiblingSet },
    /// The store is replacing the row with the operation's result by compare-and-swap.
    SwappingOperation { row: Row, response: Response },
}

/// The state of an in-flight item request.
struct Slot {
    origin: Origin,
    item: ItemRequest,
    table: Arc<Table>,
    deadline_ms: u64,
    timer_ms: u64,
    stage: Stage,
    answered: bool,
    /// The response for the client if the write succeeds.
    result: Option<Response>,
    /// The state to replicate: only the new version, or the full sibling set.
    delta: Option<SiblingSet>,
    get: Option<Get>,
    /// Boxed to keep this struct under the allocator's 1 KiB fast path; reads do not use it.
    put: Option<Box<Put>>,
    /// The primaries for which a hint is stored in the same transaction as the local write.
    hints_here: Vec<NodeId>,
    /// Ids of outstanding peer requests, oldest first; about one per replica.
    awaited: Vec<MessageId>,
    /// The nodes to which this node forwarded the request.
    forwarded_to: Vec<NodeId>,
    /// When the request was last forwarded.
    forwarded_ms: u64,
    /// Whether a node that the request was forwarded to may have applied it without responding.
    may_be_done: bool,
    /// Whether the table's module deduplicates the operation; see
    /// [`ClusterView::deduplicates_operations`].
    ///
    /// [`ClusterView::deduplicates_operations`]: super::cluster::ClusterView::deduplicates_operations
    counts_once: bool,
    attempts: u32,
    begun_ms: u64,
    holds_item: bool,
    /// Whether to store the write as a sibling, because merging failed or is unnecessary.
    unfolded: bool,
    /// The store error that prevents this node from coordinating the request.
    unfit: Option<StoreError>,
    /// Whether the value was already submitted to the module for validation.
    checked: bool,
    /// Whether other primaries were already queried for the idempotency key.
    asked_for_key: bool,
    /// Whether the request is a retry of an operation that was already applied.
    sent_again: bool,
    /// Whether a node rejected the forwarded request because its disk was full.
    met_full_disk: bool,
    /// Whether a store or module request is in flight.
    working: bool,
    /// Payload size, counted against `MAX_IN_FLIGHT_BYTES`.
    bytes: usize,
    /// The trace of an explain request.
    notebook: Option<Box<explain::Notebook>>,
}

/// Tracks and coordinates this node's in-flight item requests.
#[derive(Default)]
pub(super) struct Items {
    slots: Pending<SlotId, Box<Slot>>,
    /// Requests that wait until this node may serve clients.
    early: VecDeque<Early>,
    /// Total payload size of `requests` and `deferred`.
    bytes: usize,
    timers: Timers,
    /// Items locked by a merge or an operation, each with its queue of waiting requests.
    busy: BTreeMap<ItemKey, VecDeque<SlotId>>,
    forwards: Forwards,
    absence: Absence,
}

impl Items {
    /// Returns the number of in-flight and deferred requests.
    pub fn len(&self) -> usize {
        self.slots.len() + self.early.len()
    }

    /// Returns the number of requests that have not been responded to.
    pub fn unanswered(&self) -> usize {
        let slots = self.slots.values();
        self.early.len() + slots.filter(|slot| !slot.answered).count()
    }

    /// Returns whether an in-flight request on this partition started at or before `cutoff_ms`.
    pub fn has_since(&self, partition: Partition, begun_by_ms: u64) -> bool {
        let mut slots = self.slots.values();
        slots.any(|slot| slot.item.partition == partition && slot.begun_ms <= begun_by_ms)
    }

    /// Returns whether another request of this size can be admitted. An idle node admits any size.
    fn has_room_for(&self, bytes: usize) -> bool {
        let is_small = self.bytes + bytes <= MAX_REQUEST_BYTES;
        self.len() < MAX_REQUESTS && (is_small || self.len() == 0)
    }

    /// Resumes deferred requests, and fires due hedge and deadline timers.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        self.absence.tick(io);
        self.on_early(io);
        while let Some(slot) = self.timers.take_due(io.now.monotonic_ms) {
            self.on_timer(io, slot);
        }
    }

    /// Performs admission control. Returns the request's table, or the rejection.
    fn admit(
        &self,
        io: &Io<'_>,
        origin: Origin,
        item: &ItemRequest,
    ) -> Result<Arc<Table>, Refusal> {
        if item.timeout_ms == 0 {
            return Err(late::came_late());
        }
        let table = io.cluster.table(item.table).ok_or(Refusal::NoSuchTable)?;
        if io.draining && !origin.is_client() {
            return Err(Refusal::NotReady("it is shutting down".to_owned()));
        }
        let readiness = io.cluster.readiness(io.now.monotonic_ms);
        readiness.map_err(Refusal::NotReady)?;
        if !io.cluster.has_partition(item.partition) {
            return Err(Refusal::NotReady("the layout has no such partition".to_owned()));
        }
        match self.has_room_for(item.ask.size_bytes()) {
            true => Ok(table.clone()),
            false => Err(Refusal::Overloaded),
        }
    }

    fn on_request(&mut self, io: &mut Io<'_>, origin: Origin, mut item: ItemRequest) {
        let table = match self.admit(io, origin, &item) {
            Ok(table) => table,
            Err(refusal) => return self.turn_away(io, origin, refusal),
        };
        if item.once.is_some() && !io.cluster.membership.all_speak(KEYS_SINCE) {
            item.once = None;
        }
        let bytes = item.ask.size_bytes();
        self.bytes += bytes;
        let id = SlotId(io.next_id());
        let now_ms = io.now.monotonic_ms;
        let deadline_ms = now_ms + item.timeout_ms;
        let (line, hedge_ms) = match item.ask {
            Ask::Get { .. } | Ask::Explain => (Line::ReadHedge, READ_HEDGE_MS),
            _ => (Line::WriteHedge, WRITE_HEDGE_MS),
        };
        let timer_ms = now_ms + hedge_ms;
        let notebook = matches!(item.ask, Ask::Explain).then(Box::default);
        let slot = Box::new(Slot {
            origin,
            item,
            table,
            deadline_ms,
            timer_ms: timer_ms.min(deadline_ms),
            stage: Stage::Open,
            answered: false,
            result: None,
            delta: None,
            get: None,
            put: None,
            hints_here: Vec::new(),
            awaited: Vec::new(),
            forwarded_to: Vec::new(),
            forwarded_ms: 0,
            may_be_done: false,
            counts_once: false,
            attempts: 0,
            begun_ms: now_ms,
            holds_item: false,
            unfolded: false,
            unfit: None,
            checked: false,
            asked_for_key: false,
            sent_again: false,
            met_full_disk: false,
            working: false,
            bytes,
            notebook,
        });
        if timer_ms <= deadline_ms {
            let slots = &self.slots;
            let has_ended = |slot| slots.get(&slot).is_none();
            self.timers.stand(line, (timer_ms, id), has_ended);
        } else {
            self.timers.set((deadline_ms, id));
        }
        self.slots.insert(id, slot);
        self.begin(io, id);
    }

    /// Starts or restarts a request. A delete without a context comes here again after its quorum
    /// read.
    fn begin(&mut self, io: &mut Io<'_>, id: SlotId) {
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        if !slot.item.ask.is_read() && !self.is_awaited(io, id) {
            return;
        }
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        match &slot.item.ask {
            Ask::Get { .. } | Ask::Delete { client: None } | Ask::Explain => self.start_get(io, id),
            Ask::Put { .. } | Ask::Delete { client: Some(_) } => {
                if self.coordinates(io, id) && !self.checks_value(io, id) {
                    self.start_write(io, id);
                }
            }
            Ask::Operate { .. } | Ask::Edit(_) => {
                if self.coordinates(io, id) {
                    self.start_operation(io, id);
                }
            }
            Ask::Restore { .. } => {
                if self.coordinates(io, id) {
                    self.start_restore(io, id);
                }
            }
        }
    }

    fn on_timer(&mut self, io: &mut Io<'_>, id: SlotId) {
        let now_ms = io.now.monotonic_ms;
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if now_ms < slot.deadline_ms {
            slot.timer_ms = slot.deadline_ms;
            self.hedge_forward(io, id);
            let Some(slot) = self.slots.get(&id) else {
                return;
            };
            self.timers.set((slot.timer_ms, id));
            io.counters.hedged += 1;
            if self.asks_no_longer(io, id) {
                return;
            }
            self.with_get(io, id, Get::on_hedge);
            // Hedge a write only after the local store has committed it.
            if self.slots.get(&id).is_some_and(|slot| slot.delta.is_some()) {
                self.with_put(io, id, Put::on_hedge);
            }
            return;
        }
        // The deadline has passed: treat peers that have not responded as failed.
        let silent: Vec<NodeId> =
            slot.awaited.iter().filter_map(|message| io.awaited_node(*message)).collect();
        let answered = slot.answered;
        let stored = slot.delta.is_some();
        let writes = !slot.item.ask.is_read();
        let needed = if writes { slot.item.w } else { slot.item.r };
        for node in silent {
            io.errand(Errand::Silent(node));
        }
        self.with_get(io, id, Get::on_timeout);
        if stored {
            self.with_put(io, id, Put::on_timeout);
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if !slot.answered && !answered {
            let may_be_stored =
                writes && (slot.working || stored || matches!(slot.stage, Stage::Forwarded));
            let folds = matches!(slot.stage, Stage::FoldingRead { .. });
            let refusal = match folds && slot.origin.is_client() {
                true => Refusal::StillFolding,
                false => {
                    io.counters.quorum_unmet += 1;
                    Refusal::unmet(needed, 0, may_be_stored)
                }
            };
            self.refuse(io, id, refusal);
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if slot.working {
            // Keep the request while a local job is pending, since a committed write must still be
            // replicated.
            slot.deadline_ms = now_ms + GRACE_MS;
            slot.timer_ms = slot.deadline_ms;
            self.timers.set((slot.timer_ms, id));
        } else {
            self.abandon(io, id);
        }
    }

    /// Sends the response, unless one was already sent.
    fn answer(&mut self, io: &mut Io<'_>, id: SlotId, response: Response) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if !slot.answered {
            slot.answered = true;
            let origin = slot.origin;
            let response = match slot.notebook {
                Some(_) => self.explained(io, id, response),
                None if slot.forwarded_to.is_empty() => response,
                None => slot.after_forwards(response),
            };
            self.respond(io, origin, response);
        }
    }

    /// Rejects a request, and removes it if it has no work in flight.
    fn refuse(&mut self, io: &mut Io<'_>, id: SlotId, refusal: Refusal) {
        self.answer(io, id, Response::Refused(refusal));
        self.retire(io, id);
    }

    /// Rejects a request that was never admitted.
    fn turn_away(&self, io: &mut Io<'_>, origin: Origin, refusal: Refusal) {
        self.respond(io, origin, Response::Refused(refusal));
    }

    fn respond(&self, io: &mut Io<'_>, origin: Origin, response: Response) {
        match origin {
            Origin::Client(request) => io.respond(request, response),
            Origin::Peer { node, id } => {
                let response = Box::new(response);
                io.send(node, Message::ForwardAnswer { id, response });
            }
        }
    }

    /// Removes a request if it has been responded to and has no work in flight.
    fn retire(&mut self, io: &mut Io<'_>, id: SlotId) {
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        let done = slot.answered
            && !slot.working
            && slot.get.as_ref().is_none_or(Get::is_finished)
            && (slot.delta.is_none() || slot.put.as_deref().is_none_or(Put::is_finished));
        if done {
            self.abandon(io, id);
        }
    }

    fn abandon(&mut self, io: &mut Io<'_>, id: SlotId) {
        self.release_item(io, id);
        if let Some(slot) = self.slots.remove(&id) {
            self.bytes -= slot.bytes;
            self.timers.forget((slot.timer_ms, id));
            for message in slot.awaited {
                io.take_asked(message);
            }
        }
    }

    /// Sends a message to a peer, and records that request `id` awaits the response.
    fn ask(
        &mut self,
        io: &mut Io<'_>,
        node: NodeId,
        of: Asked,
        id: SlotId,
        message: impl FnOnce(MessageId) -> Message,
    ) {
        let message = io.ask(node, of, message);
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.awaited.push(message);
        }
    }

    fn forget_message(&mut self, slot: SlotId, id: MessageId) {
        if let Some(slot) = self.slots.get_mut(&slot) {
            slot.awaited.retain(|awaited| *awaited != id);
        }
    }

    fn stage(&self, id: SlotId) -> Option<&Stage> {
        self.slots.get(&id).map(|slot| &slot.stage)
    }
}
