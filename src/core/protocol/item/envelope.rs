//! What reads, writes and groups have in common: an id, an item, a deadline and requests to peers.

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;

use crate::effect::{RequestId, StoreRequest};
use crate::io::{InternalEvent, Io, PendingRpc};
use crate::message::{ItemRequest, Message, MessageId, Rejection, Response};

/// Delay before a read is hedged to another replica. Well above normal read latency, which is a few
/// milliseconds.
pub(super) const READ_HEDGE_MS: u64 = 50;
/// Delay before a write is hedged to a fallback. Longer than for reads, because replicas wait for
/// the disk.
pub(super) const WRITE_HEDGE_MS: u64 = 200;
/// How long a write's replication continues after the client's request has timed out.
const REPLICATION_GRACE_MS: u64 = 10_000;

/// The type of a state machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    Read,
    Write,
    Group,
}

/// The id of a read, a write or a group. Ids are ordered by the time of their creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PendingRequestId {
    pub(super) number: u64,
    pub(super) kind: Kind,
}

impl From<PendingRequestId> for u64 {
    fn from(id: PendingRequestId) -> u64 {
        id.number
    }
}

/// The client or forwarding peer that receives a request's response.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Client(RequestId),
    Peer { node: NodeId, id: MessageId },
}

impl Origin {
    pub fn is_client(self) -> bool {
        matches!(self, Origin::Client(_))
    }

    pub fn respond(self, io: &mut Io<'_>, response: Response) {
        match self {
            Origin::Client(request) => io.respond(request, response),
            Origin::Peer { node, id } => {
                io.send(node, Message::ForwardResponse { id, response: Box::new(response) });
            }
        }
    }
}

/// An item, and the quorums with which it is read and written.
#[derive(Clone)]
pub(super) struct Target {
    pub table: Arc<Table>,
    pub partition: Partition,
    pub key: ItemKey,
    pub r: u32,
    pub w: u32,
    pub strict_quorum: bool,
}

impl Target {
    /// Returns whether the read of an operation or a delete may end even though a primary is only slow.
    /// That read decides what the write removes,
    /// so it is optional only where the quorums promise no read-your-writes.
    pub fn is_read_optional(&self) -> bool {
        let definition = &self.table.definition;
        let table_w = definition.w.resolve(definition.n).unwrap_or(definition.n);
        self.r > self.w && self.r + self.w.max(table_w) <= definition.n
    }

    /// Builds the store request that joins `set` with the local row, and adds `hints`.
    pub fn sync_request(&self, io: &Io<'_>, set: SiblingSet, hints: Vec<NodeId>) -> StoreRequest {
        let limits = io.cluster.context_limits(&self.key);
        StoreRequest::sync(self.partition, self.key.clone(), set, limits, hints)
    }
}

/// Counts a request that has missed its quorum, and returns its rejection.
pub(super) fn quorum_unmet(
    io: &mut Io<'_>,
    needed: u32,
    got: u32,
    may_be_stored: bool,
) -> Rejection {
    io.counters.quorum_unmet += 1;
    Rejection::quorum_unmet(needed, got, may_be_stored)
}

/// What a due timer means.
pub(super) enum Timeout {
    /// Network latency explains why responses are outstanding.
    NotYet,
    /// Responses are slow, so another node should be tried.
    Hedge,
    Deadline,
}

/// The part of its state that every machine has.
pub(super) struct Envelope {
    pub id: PendingRequestId,
    pub target: Target,
    pub started_ms: u64,
    pub deadline_ms: u64,
    /// When the machine gets its next [`Event::Timer`](super::Event::Timer).
    pub timer_ms: u64,
    first_timer_ms: u64,
    /// The requests that were sent to peers, oldest first; about one per replica.
    rpcs: Vec<MessageId>,
    /// When the latest of them was sent, or else when the machine started.
    last_rpc_at_ms: u64,
}

impl Envelope {
    fn new(io: &mut Io<'_>, kind: Kind, target: Target, started_ms: u64, deadline_ms: u64) -> Self {
        let id = PendingRequestId { number: io.next_id(), kind };
        let (rpcs, last_rpc_at_ms) = (Vec::new(), io.now.monotonic_ms);
        let hedge_delay_ms = if kind == Kind::Read { READ_HEDGE_MS } else { WRITE_HEDGE_MS };
        let timer_ms = deadline_ms.min(last_rpc_at_ms + hedge_delay_ms);
        let first_timer_ms = timer_ms;
        Envelope {
            id,
            target,
            started_ms,
            deadline_ms,
            timer_ms,
            first_timer_ms,
            rpcs,
            last_rpc_at_ms,
        }
    }

    pub fn for_request(io: &mut Io<'_>, kind: Kind, table: Arc<Table>, item: &ItemRequest) -> Self {
        let ItemRequest { partition, r, w, strict_quorum, .. } = *item;
        let target = Target { table, partition, key: item.key.clone(), r, w, strict_quorum };
        let now_ms = io.now.monotonic_ms;
        Envelope::new(io, kind, target, now_ms, now_ms + item.timeout_ms)
    }

    /// Creates an envelope with the earliest start and the latest deadline of a group's members.
    pub fn for_group<'a>(io: &mut Io<'_>, mut members: impl Iterator<Item = &'a Envelope>) -> Self {
        let first = members.next().expect("a group has a member");
        let (started_ms, deadline_ms) = members
            .fold((first.started_ms, first.deadline_ms), |(start, end), member| {
                (start.min(member.started_ms), end.max(member.deadline_ms))
            });
        Envelope::new(io, Kind::Group, first.target.clone(), started_ms, deadline_ms)
    }

    pub fn is_past_deadline(&self, io: &Io<'_>) -> bool {
        io.now.monotonic_ms >= self.deadline_ms
    }

    /// Returns whether the hedge delay has passed, so that only the deadline remains.
    pub fn has_hedged(&self) -> bool {
        self.timer_ms == self.deadline_ms
    }

    /// Sends a request to a peer. Its response or its loss becomes an event of this machine.
    pub fn send_rpc(
        &mut self,
        io: &mut Io<'_>,
        node: NodeId,
        purpose: fn(PendingRequestId) -> PendingRpc,
        message: impl FnOnce(MessageId) -> Message,
    ) {
        self.rpcs.push(io.send_rpc(node, purpose(self.id), message));
        self.last_rpc_at_ms = io.now.monotonic_ms;
    }

    /// Cancels the requests to which peers have not responded.
    pub fn cancel_rpcs(&self, io: &mut Io<'_>) {
        for id in &self.rpcs {
            io.take_pending_rpc(*id);
        }
    }

    /// Classifies a due timer, and schedules the next one. A hedge is due `hedge_delay_ms` after the
    /// latest request to a peer, plus the latency of `round_trips`.
    pub fn on_timer(&mut self, io: &mut Io<'_>, hedge_delay_ms: u64, round_trips: u64) -> Timeout {
        if self.is_past_deadline(io) {
            for id in &self.rpcs {
                if let Some(node) = io.pending_rpc_target(*id) {
                    io.queue_event(InternalEvent::PeerTimedOut(node));
                }
            }
            return Timeout::Deadline;
        }
        let n = self.target.table.replicas.read() as usize;
        let allowance_ms = round_trips * io.cluster.latency_allowance_ms(self.target.partition, n);
        let hedge_at_ms = self.last_rpc_at_ms + hedge_delay_ms + allowance_ms;
        if allowance_ms > 0 && io.now.monotonic_ms < hedge_at_ms {
            self.set_timer(hedge_at_ms);
            Timeout::NotYet
        } else {
            self.set_timer(self.deadline_ms);
            Timeout::Hedge
        }
    }

    /// Schedules the next timer, at the deadline at the latest.
    pub fn set_timer(&mut self, at_ms: u64) {
        self.timer_ms = at_ms.min(self.deadline_ms);
    }

    /// Schedules the hedge of a write's next phase, if an earlier phase has used or moved the timer.
    pub fn rearm_hedge(&mut self, io: &Io<'_>) {
        if self.timer_ms != self.first_timer_ms {
            self.set_timer(io.now.monotonic_ms + WRITE_HEDGE_MS);
        }
    }

    /// Keeps the machine alive for a store or module call that has outlasted the deadline, because a
    /// write that commits locally must still be replicated.
    pub fn extend_deadline(&mut self, io: &Io<'_>) {
        self.deadline_ms = io.now.monotonic_ms + REPLICATION_GRACE_MS;
        self.timer_ms = self.deadline_ms;
    }
}
