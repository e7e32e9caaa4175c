//! Client requests: each is carried from its first step to its last.
//!
//! The node that receives a read coordinates it ([`read`]). One of the first N reachable nodes of
//! the item's preference list coordinates a write, a delete or an operation, so that dots are
//! minted by nodes that hold the item; any other node forwards the request to one of them
//! ([`forward`]). [`write`] brings a write to its replicas, [`fold`] has modules work for a
//! request, [`operate`] changes data types, and [`explain`] reports how an answer came about.
//!
//! Promises: each request gets one answer; a write that was stored on any node goes on to its
//! replicas whatever its client was told; a hint names every replica that did not acknowledge it.
//! The node holds no item's data between requests: rows live in the store.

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

/// How many requests a node has in hand at most; it refuses more at once. With some kilobytes and a
/// value each, this bounds memory rather than throughput.
pub const MAX_REQUESTS: usize = 8_192;
/// How many bytes of values and operations the requests in hand hold at most. The node refuses more
/// at once, but an idle node takes a request of any size. It holds a write until the last replica
/// has answered or was replaced, so a slow replica can make it hold this much.
pub const MAX_REQUEST_BYTES: usize = 256 << 20;
/// How long a replica of a read may take before the coordinator asks another one. Dynamo's p99.9
/// was ten times its mean; this store's is a few milliseconds.
const READ_HEDGE_MS: u64 = 50;
/// How long a replica of a write may take before a stand-in gets the write, too: longer, because
/// the replica waits for a disk.
const WRITE_HEDGE_MS: u64 = 200;
/// How long work goes on for a write after its client was told that the time is over.
const GRACE_MS: u64 = 10_000;
/// The format version since which nodes know the keys of writes.
const KEYS_SINCE: u32 = 4;

/// The id of a request that this node has in hand.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SlotId(u64);

impl From<SlotId> for u64 {
    fn from(slot: SlotId) -> u64 {
        slot.0
    }
}

/// Where the answer goes.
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

/// What a request waits for, besides replicas.
#[derive(Debug)]
enum Stage {
    /// The request waits only for replicas, or for nothing.
    Open,
    /// Another node carries it out.
    Forwarded,
    /// Other requests on the item have their turns first.
    Queued,
    /// The module folds or renders what was read.
    FoldingRead { set: SiblingSet },
    /// Other owners say whether they know the write that is to be folded.
    AskingForKey,
    /// The module says whether it accepts the value.
    Checking,
    /// The store mints a dot and writes.
    Storing,
    /// The module folds what the write would leave.
    FoldingWrite { base: Row, planned: Row, written: Written, minting: Minting },
    /// The store swaps in the folded row.
    Swapping { written: Written, row: Row },
    /// The store reads the row that an operation is for.
    LoadingRow { read: SiblingSet },
    /// The module applies the operation.
    Applying {
        base: Row,
        planned: Row,
        event: (Dot, u64),
        /// When the item ends after the operation.
        expires: Option<Expiry>,
    },
    /// The store joins this with its row: what other owners know of an operation that the client
    /// repeats, or what a backup holds of the item.
    Remembering { set: SiblingSet },
    /// The store swaps in the row that the operation made.
    SwappingOperation { row: Row, response: Response },
}

/// One request in hand.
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
    /// What the replicas get of the write: the new version alone or the whole state.
    delta: Option<SiblingSet>,
    get: Option<Get>,
    /// It is boxed, since reads have none: it would make a slot larger than the kilobyte up to
    /// which allocators are quick.
    put: Option<Box<Put>>,
    /// The owners for which the coordinator notes a hint in the same transaction as the write.
    hints_here: Vec<NodeId>,
    /// The messages whose answers the request waits for, the oldest first: about as many as there
    /// are replicas.
    awaited: Vec<MessageId>,
    /// The nodes to which this node forwarded the request.
    forwarded_to: Vec<NodeId>,
    /// When it last forwarded the request.
    forwarded_ms: u64,
    /// Whether one of them may have carried it out without answering.
    may_be_done: bool,
    /// Whether the table's module recognises the operation by name, see [`Cluster::counts_once`].
    ///
    /// [`Cluster::counts_once`]: super::cluster::Cluster::counts_once
    counts_once: bool,
    attempts: u32,
    begun_ms: u64,
    /// Whether the request has the item's turn, see `turns.rs`.
    holds_item: bool,
    /// Whether to store the siblings as they are, because folding failed or is of no use.
    unfolded: bool,
    /// Why this node cannot coordinate the item itself.
    unfit: Option<StoreError>,
    /// Whether the table's module was asked about the value.
    checked: bool,
    /// Whether other owners were asked for the write's key.
    asked_for_key: bool,
    /// Whether the operation was carried out before, and the client repeats it.
    sent_again: bool,
    /// Whether a node to which it was forwarded had no room for it.
    met_full_disk: bool,
    /// Whether the store or a module works for it.
    working: bool,
    /// How many bytes it counts for in `Items::bytes`.
    bytes: usize,
    /// Where an explained read notes what happens.
    notebook: Option<Box<explain::Notebook>>,
}

/// The requests that this node has in hand.
#[derive(Default)]
pub(super) struct Items {
    slots: Pending<SlotId, Box<Slot>>,
    /// Requests that wait until this node may serve clients.
    early: VecDeque<Early>,
    /// The bytes of values and operations in `slots` and `early`.
    bytes: usize,
    timers: Timers,
    /// The items that a fold or an operation works on, with the requests that wait for their turns.
    busy: BTreeMap<ItemKey, VecDeque<SlotId>>,
    forwards: Forwards,
    absence: Absence,
}

impl Items {
    /// How many requests are in hand.
    pub fn len(&self) -> usize {
        self.slots.len() + self.early.len()
    }

    /// How many of them have not been answered yet.
    pub fn unanswered(&self) -> usize {
        let slots = self.slots.values();
        self.early.len() + slots.filter(|slot| !slot.answered).count()
    }

    /// Whether a request about this partition began at this time or before.
    pub fn has_since(&self, partition: Partition, begun_by_ms: u64) -> bool {
        let mut slots = self.slots.values();
        slots.any(|slot| slot.item.partition == partition && slot.begun_ms <= begun_by_ms)
    }

    /// Whether the node may take one more request of this size. An idle node takes one of any size.
    fn has_room_for(&self, bytes: usize) -> bool {
        let is_small = self.bytes + bytes <= MAX_REQUEST_BYTES;
        self.len() < MAX_REQUESTS && (is_small || self.len() == 0)
    }

    /// Time passed: checks the requests that have waited long enough.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        self.absence.tick(io);
        self.on_early(io);
        while let Some(slot) = self.timers.take_due(io.now.monotonic_ms) {
            self.on_timer(io, slot);
        }
    }

    /// Returns the table of a request that this node can carry out now, or the refusal.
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

    /// Begins a request, or the write of a delete once the node knows what the delete covers.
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
            // A write that waits for this node's own store has no replica to hedge yet.
            if self.slots.get(&id).is_some_and(|slot| slot.delta.is_some()) {
                self.with_put(io, id, Put::on_hedge);
            }
            return;
        }
        // Peers that did not answer in all this time count as failed.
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
            // The store or the module has not answered. What the store wrote must still reach the
            // replicas.
            slot.deadline_ms = now_ms + GRACE_MS;
            slot.timer_ms = slot.deadline_ms;
            self.timers.set((slot.timer_ms, id));
        } else {
            self.abandon(io, id);
        }
    }

    /// Answers the client, once.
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

    /// Refuses a request. The request ends once no more work for it is under way.
    fn refuse(&mut self, io: &mut Io<'_>, id: SlotId, refusal: Refusal) {
        self.answer(io, id, Response::Refused(refusal));
        self.retire(io, id);
    }

    /// Refuses a request that the node does not take in hand.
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

    /// Forgets a request if no more work for it is under way.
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

    /// Asks a peer on behalf of a request, which waits for the answer.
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
