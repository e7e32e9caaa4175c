//! Forwards requests: a write, a delete or an operation is coordinated by a node that holds its
//! item.
//!
//! Promises: a request is forwarded to a second node only if the first one certainly did nothing; a
//! forward that the network repeats is carried out once; a forward that arrives after its client's
//! time is not carried out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::super::effect::StoreError;
use super::super::id::NodeId;
use super::super::io::{Asked, Io};
use super::super::message::{Ask, ItemRequest, Message, MessageId, Refusal, Response};
use super::super::sabotage::{Variant, broken};
use super::{Items, Origin, Slot, SlotId, Stage};

/// How many forwarded requests this node remembers, so that it carries out only once what the
/// network repeats. Repetitions come within milliseconds, and this number covers at least a second.
const MAX_FORWARDS_REMEMBERED: usize = 65_536;

/// How long this node forwards nothing to a node that refused a request as not ready: a stopping
/// node is gone by then, and a starting one is ready.
const PASS_OVER_MS: u64 = 1_000;

/// How long a node may be silent about a forwarded write before this node asks another one, too.
/// This applies to writes with a key, which count once. The time is longer than the asked node
/// waits for its own replicas before stand-ins take over.
const FORWARD_HEDGE_MS: u64 = 500;

/// The forwarded requests that this node took, and the nodes to which it forwards nothing for a
/// while.
#[derive(Default)]
pub(super) struct Forwards {
    taken: BTreeSet<(NodeId, MessageId)>,
    in_order: VecDeque<(NodeId, MessageId)>,
    passed_over_until_ms: BTreeMap<NodeId, u64>,
}

impl Forwards {
    /// Whether a forwarded request arrives for the first time. If it were carried out twice, it
    /// would be two writes.
    fn is_first(&mut self, from: NodeId, id: MessageId) -> bool {
        if !self.taken.insert((from, id)) && !broken(Variant::ForwardTwice) {
            return false;
        }
        self.in_order.push_back((from, id));
        if self.in_order.len() > MAX_FORWARDS_REMEMBERED
            && let Some(oldest) = self.in_order.pop_front()
        {
            self.taken.remove(&oldest);
        }
        true
    }
}

impl Items {
    /// A node forwards a client's request to this one.
    pub fn on_forwarded(
        &mut self,
        io: &mut Io<'_>,
        from: NodeId,
        id: MessageId,
        item: ItemRequest,
    ) {
        if self.forwards.is_first(from, id) {
            self.on_request(io, Origin::Peer { node: from, id }, item);
        }
    }

    /// Whether this node coordinates the write; forwards it if not.
    pub(super) fn coordinates(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let Some(slot) = self.slots.get(&id) else {
            return false;
        };
        // The sender of a forwarded request chose this node. Passing it on again could go round in
        // circles.
        if matches!(slot.origin, Origin::Peer { .. }) {
            return true;
        }
        // Dots are minted by nodes that hold the item: a node that is still being filled would mint
        // beside siblings that it does not have.
        let Some(ring) = io.cluster.reading_ring() else {
            return false;
        };
        let preference = ring.preference(slot.item.partition);
        let n = (slot.table.definition.n as usize).min(preference.len());
        let usable = if slot.item.strict { &preference[..n] } else { preference };
        let reachable: Vec<NodeId> =
            usable.iter().copied().filter(|&node| io.cluster.is_up(node)).take(n).collect();
        // All attempts of one operation go to one node, where the second waits for the first. This
        // is not needed if the module recognises operations by name.
        let meets = slot.item.once.is_some()
            && match slot.item.ask {
                Ask::Operate { .. } => !io.cluster.counts_once(&slot.table),
                Ask::Edit(_) => true,
                _ => false,
            };
        let is_mine = match reachable.first() {
            Some(first) if meets && slot.forwarded_to.is_empty() => *first == io.me,
            _ => reachable.contains(&io.me),
        };
        if is_mine && slot.unfit.is_none() {
            return true;
        }
        let untried = |node: &NodeId| *node != io.me && !slot.forwarded_to.contains(node);
        let now_ms = io.now.monotonic_ms;
        let ready = |node: &NodeId| {
            let until_ms = self.forwards.passed_over_until_ms.get(node);
            until_ms.is_none_or(|until_ms| now_ms >= *until_ms)
        };
        let candidates = || reachable.iter().chain(usable).copied().filter(untried);
        let chosen = candidates().find(ready).or_else(|| candidates().next());
        let Some(node) = chosen else {
            let refusal = match &slot.unfit {
                None if usable.contains(&io.me) => return true,
                None if slot.met_full_disk => Refusal::Storage(StoreError::Full),
                None => Refusal::unmet(slot.item.w, 0, slot.may_be_done),
                Some(error) => Refusal::Storage(error.clone()),
            };
            self.refuse(io, id, refusal);
            return false;
        };
        self.forward(io, id, node);
        false
    }

    /// Asks another node to carry out a request.
    fn forward(&mut self, io: &mut Io<'_>, id: SlotId, node: NodeId) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        io.counters.forwarded += 1;
        slot.forwarded_to.push(node);
        slot.forwarded_ms = io.now.monotonic_ms;
        slot.stage = Stage::Forwarded;
        let mut item = Box::new(slot.item.clone());
        // The other node gives up before this one does, so that its reasons arrive in time.
        let left_ms = slot.deadline_ms.saturating_sub(io.now.monotonic_ms);
        item.timeout_ms = (left_ms * 9 / 10).max(1);
        let forward = |id| Message::Forward { id, item };
        self.ask(io, node, Asked::Forward(id), id, forward);
    }

    /// Whether the request counts as one write even if several nodes carry it out.
    fn is_one_anywhere(&self, io: &Io<'_>, id: SlotId) -> bool {
        self.slots.get(&id).is_some_and(|slot| {
            slot.item.once.is_some()
                && match slot.item.ask {
                    Ask::Put { .. } | Ask::Delete { client: Some(_) } => true,
                    Ask::Operate { .. } => io.cluster.counts_once(&slot.table),
                    _ => false,
                }
        })
    }

    /// The node that got a forwarded write is silent. If the write counts once on any nodes, this
    /// asks another owner, too, and sets the time to check again.
    pub(super) fn hedge_forward(&mut self, io: &mut Io<'_>, id: SlotId) {
        if !self.is_one_anywhere(io, id) {
            return;
        }
        let now_ms = io.now.monotonic_ms;
        let (Some(slot), Some(ring)) = (self.slots.get_mut(&id), io.cluster.reading_ring()) else {
            return;
        };
        if !matches!(slot.stage, Stage::Forwarded) {
            return;
        }
        let due_ms = slot.forwarded_ms + FORWARD_HEDGE_MS;
        if now_ms < due_ms {
            slot.timer_ms = due_ms.min(slot.deadline_ms);
            return;
        }
        let owners = ring.preference(slot.item.partition);
        let n = (slot.table.definition.n as usize).min(owners.len());
        let usable = if slot.item.strict { &owners[..n] } else { owners };
        let is_up = |node: &NodeId| io.cluster.is_up(*node);
        let mut reachable = usable.iter().copied().filter(is_up).take(n);
        let untried = |node: &NodeId| *node != io.me && !slot.forwarded_to.contains(node);
        if let Some(node) = reachable.find(untried) {
            slot.timer_ms = (now_ms + FORWARD_HEDGE_MS).min(slot.deadline_ms);
            self.forward(io, id, node);
        }
    }

    /// The node that a request was forwarded to has answered.
    pub fn on_forward_answer(
        &mut self,
        io: &mut Io<'_>,
        slot: SlotId,
        id: MessageId,
        from: NodeId,
        response: Response,
    ) {
        let is_full = matches!(response, Response::Refused(Refusal::Storage(StoreError::Full)));
        if is_full || matches!(response, Response::Refused(Refusal::NotReady(_))) {
            // The node did nothing and says so, so this one tries another.
            if let Some(slot) = self.slots.get_mut(&slot) {
                slot.met_full_disk |= is_full;
            }
            let until_ms = io.now.monotonic_ms + PASS_OVER_MS;
            self.forwards.passed_over_until_ms.insert(from, until_ms);
            return self.on_forward_lost(io, slot, id, true);
        }
        self.forget_message(slot, id);
        if let (Some(state), Response::Refused(Refusal::QuorumUnmet { may_be_stored, .. })) =
            (self.slots.get_mut(&slot), &response)
            && !state.awaited.is_empty()
        {
            // Another node still works on the request, and may reach more replicas.
            state.may_be_done |= may_be_stored;
            return;
        }
        self.answer(io, slot, response);
        self.retire(io, slot);
    }

    /// The forwarded request will not be answered. `undelivered`: the other node certainly did
    /// nothing.
    pub fn on_forward_lost(
        &mut self,
        io: &mut Io<'_>,
        slot: SlotId,
        id: MessageId,
        undelivered: bool,
    ) {
        self.forget_message(slot, id);
        let is_one = self.is_one_anywhere(io, slot);
        let Some(state) = self.slots.get_mut(&slot) else {
            return;
        };
        state.may_be_done |= !undelivered;
        let is_at_it = !matches!(state.stage, Stage::Forwarded) || !state.awaited.is_empty();
        if is_one && !state.answered && is_at_it {
            // Another node carries it out, or this one does.
            return;
        }
        let retries = undelivered || is_one || broken(Variant::ForwardRetriedBlindly);
        if retries && !state.answered {
            state.stage = Stage::Open;
            self.begin(io, slot);
        } else {
            // The node may have carried it out: doing it again elsewhere would make a second write.
            let unmet = Refusal::unmet(state.item.w, 0, true);
            self.refuse(io, slot, unmet);
        }
    }
}

impl Slot {
    /// One node's failure must not pass for "nothing is stored" while another one may have the write.
    pub(super) fn after_forwards(&self, response: Response) -> Response {
        let is_awaited = matches!(self.stage, Stage::Forwarded) && !self.awaited.is_empty();
        match response {
            Response::Refused(refusal) if self.may_be_done || is_awaited => {
                Response::Refused(match refusal {
                    Refusal::QuorumUnmet { needed, got, .. } => Refusal::unmet(needed, got, true),
                    Refusal::Overloaded
                    | Refusal::NotReady(_)
                    | Refusal::Storage(_)
                    | Refusal::ReconcileFailed(_)
                    | Refusal::Quarantined(_) => Refusal::unmet(self.item.w, 0, true),
                    // Every node refuses these.
                    refusal => refusal,
                })
            }
            response => response,
        }
    }
}
