//! Forwards writes, deletes and operations to a coordinator that is a replica of the item.
//!
//! Guarantees: a request that is not idempotent is retried on another node only if the first
//! definitely did not apply it. Duplicated forwards are applied once, and forwards that arrive
//! after the client's deadline are not applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::super::effect::StoreError;
use super::super::id::NodeId;
use super::super::io::{Asked, Io};
use super::super::message::{Ask, ItemRequest, Message, MessageId, Refusal, Response};
use super::super::sabotage::{Variant, broken};
use super::{Items, Origin, Slot, SlotId, Stage};

/// Number of forwarded request ids kept to detect network duplicates. Duplicates arrive within
/// milliseconds, and this covers at least a second.
const MAX_FORWARDS_REMEMBERED: usize = 65_536;

/// How long to avoid forwarding to a node that reported it was not ready. By then it has finished
/// stopping or starting.
const PASS_OVER_MS: u64 = 1_000;

/// Delay before a forwarded idempotent write is hedged to another coordinator. Longer than the
/// coordinator's own delay for hedging to fallbacks.
const FORWARD_HEDGE_MS: u64 = 500;

/// The ids of recently received forwards, and the backoff for nodes that rejected one.
#[derive(Default)]
pub(super) struct Forwards {
    taken: BTreeSet<(NodeId, MessageId)>,
    in_order: VecDeque<(NodeId, MessageId)>,
    passed_over_until_ms: BTreeMap<NodeId, u64>,
}

impl Forwards {
    /// Records a forwarded request's id. Returns false for a duplicate, which must not be applied
    /// again.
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
    /// Handles a client request that a peer forwarded.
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

    /// Returns true if this node coordinates the write. Otherwise forwards or rejects it.
    pub(super) fn coordinates(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let Some(slot) = self.slots.get(&id) else {
            return false;
        };
        // Never forward a request twice, to avoid loops.
        if matches!(slot.origin, Origin::Peer { .. }) {
            return true;
        }
        // Use the read ring: a node that is still receiving its data would mint dots without
        // knowing the existing siblings.
        let Some(ring) = io.cluster.reading_ring() else {
            return false;
        };
        let preference = ring.preference(slot.item.partition);
        let n = (slot.table.definition.n as usize).min(preference.len());
        let usable = if slot.item.strict { &preference[..n] } else { preference };
        let reachable: Vec<NodeId> =
            usable.iter().copied().filter(|&node| io.cluster.is_up(node)).take(n).collect();
        // Route all attempts of an operation to one node, which serializes and deduplicates them.
        // Not needed if the module deduplicates.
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

    /// Forwards a request to `node`.
    fn forward(&mut self, io: &mut Io<'_>, id: SlotId, node: NodeId) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        io.counters.forwarded += 1;
        slot.forwarded_to.push(node);
        slot.forwarded_ms = io.now.monotonic_ms;
        slot.stage = Stage::Forwarded;
        let mut item = Box::new(slot.item.clone());
        // Give the coordinator a shorter timeout, so that its error arrives before the local
        // deadline.
        let left_ms = slot.deadline_ms.saturating_sub(io.now.monotonic_ms);
        item.timeout_ms = (left_ms * 9 / 10).max(1);
        let forward = |id| Message::Forward { id, item };
        self.ask(io, node, Asked::Forward(id), id, forward);
    }

    /// Returns whether the request is deduplicated even if several coordinators apply it.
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

    /// Hedges a slow forwarded write to another coordinator, if it is idempotent, and schedules the
    /// next hedge.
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

    /// Handles the coordinator's response to a forwarded request.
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
            // The coordinator did not apply the request, so try another.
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
            // Wait for the other hedged attempt, which may still reach a quorum.
            state.may_be_done |= may_be_stored;
            return;
        }
        self.answer(io, slot, response);
        self.retire(io, slot);
    }

    /// Retries or fails a forwarded request that will get no response. `undelivered` means that it
    /// was definitely not applied.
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
            // Another attempt is still in progress, locally or on a peer.
            return;
        }
        let retries = undelivered || is_one || broken(Variant::ForwardRetriedBlindly);
        if retries && !state.answered {
            state.stage = Stage::Open;
            self.begin(io, slot);
        } else {
            // The write may have been applied, so a retry could duplicate it.
            let unmet = Refusal::unmet(state.item.w, 0, true);
            self.refuse(io, slot, unmet);
        }
    }
}

impl Slot {
    /// Turns a node-specific failure into "may be stored" if another coordinator may have applied
    /// the write.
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
                    // Other rejections are the same on every node.
                    refusal => refusal,
                })
            }
            response => response,
        }
    }
}
