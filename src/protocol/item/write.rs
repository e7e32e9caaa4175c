//! Drives quorum writes: the coordinator mints a dot, stores the write locally, and then replicates
//! it.
//!
//! Guarantees: a write is replicated only after it is durable on the coordinator. A failed store
//! request writes nothing, and a node does not coordinate an item that it cannot read. The returned
//! context token covers only the client's context and its own write.

use std::sync::Arc;

use super::super::context::Context;
use super::super::effect::{StoreError, StoreReply, StoreRequest, Stored};
use super::super::id::NodeId;
use super::super::io::{Asked, Errand, Io, Job};
use super::super::message::{Ask, Message, MessageId, Refusal, Response};
use super::super::once::Once;
use super::super::put::{Put, PutAction};
use super::super::replica::{Draft, Mutation, Outcome, Written};
use super::super::ring::Ring;
use super::super::sabotage::{Variant, broken};
use super::super::siblings::SiblingSet;
use super::{Items, Slot, SlotId, Stage};

impl Items {
    /// Selects the write's targets: the primaries in every active layout, so that any read quorum
    /// overlaps. Returns false if no layout is known.
    pub(super) fn plan_put(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let Some(slot) = self.slots.get(&id) else {
            return false;
        };
        if io.cluster.writing_rings().is_empty() {
            return false;
        }
        let (partition, w) = (slot.item.partition, slot.item.w as usize);
        let n = slot.table.definition.n as usize;
        // Skip removed nodes. The next node in the preference list takes the replica, without a
        // hint.
        let members = |ring: &'_ Arc<Ring>| {
            let preference = ring.preference(partition).iter().copied();
            let members = preference.filter(|node| !io.cluster.membership.is_removed(*node));
            members.collect::<Vec<NodeId>>()
        };
        let mut groups: Vec<Vec<NodeId>> = io.cluster.writing_rings().iter().map(members).collect();
        let mut others = Vec::new();
        for group in &mut groups {
            others.extend(group.split_off(n.min(group.len())));
        }
        let (put, hints_here) =
            Put::new(&groups, others, w, slot.item.strict, io.me, |node| io.cluster.is_up(node));
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.put = Some(Box::new(put));
            slot.hints_here = hints_here;
        }
        true
    }

    /// Submits the write to the local store, which either applies it or reports that a merge is
    /// needed first.
    pub(super) fn start_write(&mut self, io: &mut Io<'_>, id: SlotId) {
        if !self.is_awaited(io, id) || !self.plan_put(io, id) {
            return;
        }
        let minting = io.fresh_minting();
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let Some(draft) = slot.draft(io) else { return };
        let mut limits = slot.table.limits();
        if slot.unfolded {
            limits.fold_above = None;
        }
        slot.work(Stage::Storing);
        let request = StoreRequest::Update {
            partition: slot.item.partition,
            key: slot.item.key.clone(),
            mutation: Mutation::Write { draft, minting, limits },
            hints: slot.hints_here.clone(),
        };
        io.store(Job::SlotStore(id), request);
    }

    /// Merges a restored item into the local row. Its versions already have dots, so none is
    /// minted.
    pub(super) fn start_restore(&mut self, io: &mut Io<'_>, id: SlotId) {
        if !self.plan_put(io, id) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let Ask::Restore { set } = &slot.item.ask else {
            return;
        };
        let set = set.clone();
        slot.result = Some(Response::Written { context: set.context().clone() });
        remember(io, id, slot, set);
    }

    /// Continues a request with the outcome of its local row update.
    pub fn on_slot_stored(&mut self, io: &mut Io<'_>, id: SlotId, reply: Stored) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.working = false;
        let outcome = match reply {
            Ok(StoreReply::Updated(outcome, _)) => outcome,
            Ok(other) => unreachable!("a change is answered by its outcome, not {other:?}"),
            Err(error) => return self.fail_write(io, id, error),
        };
        match (outcome, std::mem::replace(&mut slot.stage, Stage::Open)) {
            (Outcome::Written(written), Stage::Storing) => {
                let context = slot.token(&written);
                slot.result = Some(Response::Written { context });
                self.replicate(io, id, written.delta);
            }
            (Outcome::WantsFold(row), Stage::Storing) => self.fold_write(io, id, row),
            (Outcome::Synced { .. }, Stage::Remembering { set }) => self.replicate(io, id, set),
            (Outcome::KeyReused, Stage::Storing) => {
                self.refuse(io, id, Refusal::KeyReused);
            }
            (Outcome::TooManySiblings(siblings), Stage::Storing) => {
                let refusal = Refusal::TooManySiblings { siblings: siblings as u32 };
                self.refuse(io, id, refusal);
            }
            (Outcome::Replaced, Stage::Swapping { written, row }) => {
                let context = slot.token(&written);
                slot.result = Some(Response::Written { context });
                self.replicate(io, id, row.set);
            }
            (Outcome::Replaced, Stage::SwappingOperation { row, response }) => {
                slot.result = Some(response);
                self.replicate(io, id, row.set);
            }
            (Outcome::Conflict(row), stage) => {
                io.counters.swap_conflicts += 1;
                self.on_conflict(io, id, row, &stage);
            }
            (outcome, stage) => unreachable!("{outcome:?} does not answer {stage:?}"),
        }
    }

    /// Sends a locally durable write to the other replicas.
    fn replicate(&mut self, io: &mut Io<'_>, id: SlotId, delta: SiblingSet) {
        self.release_item(io, id);
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.delta = Some(delta);
        let hints_here = std::mem::take(&mut slot.hints_here);
        let actions = slot.put.as_deref_mut().map(Put::on_stored).unwrap_or_default();
        if !hints_here.is_empty() {
            io.errand(Errand::HintsNoted(hints_here));
        }
        self.do_put(io, id, actions);
    }

    fn do_put(&mut self, io: &mut Io<'_>, id: SlotId, actions: Vec<PutAction>) {
        for action in actions {
            let Some(slot) = self.slots.get_mut(&id) else {
                return;
            };
            let partition = slot.item.partition;
            let key = slot.item.key.clone();
            match action {
                PutAction::Store { node, hint_for } => {
                    let Some(set) = slot.delta.clone() else {
                        continue;
                    };
                    let write = |id| Message::Write { id, partition, key, set, hint_for };
                    self.ask(io, node, Asked::Write(id), id, write);
                }
                PutAction::HintHere { primary } => {
                    let Some(set) = slot.delta.clone() else {
                        continue;
                    };
                    // Store the write again with the hint. If this node is a fallback, it may have
                    // handed off and deleted the row already, and a hint without a row delivers
                    // nothing.
                    let max_actors = io.cluster.max_actors(&key);
                    let hints = vec![primary];
                    let request = StoreRequest::sync(partition, key, set, max_actors, hints);
                    io.store(Job::SlotHint(primary), request);
                }
                PutAction::Answer => {
                    io.counters.quorum_met += 1;
                    if slot.answered {
                        continue;
                    }
                    let wants_item = matches!(slot.item.ask, Ask::Put { representation: true, .. });
                    if wants_item || slot.sent_again {
                        self.start_get(io, id);
                    } else if let Some(result) = slot.result.clone() {
                        self.answer(io, id, result);
                    }
                }
                PutAction::Unmet { got } => {
                    io.counters.quorum_unmet += 1;
                    let unmet = Refusal::unmet(slot.item.w, got, true);
                    self.answer(io, id, Response::Refused(unmet));
                }
            }
        }
        self.retire(io, id);
    }

    /// Handles a replica's acknowledgement or rejection of a write.
    pub fn on_write_answer(
        &mut self,
        io: &mut Io<'_>,
        slot: SlotId,
        id: MessageId,
        from: NodeId,
        answer: Result<(), Refusal>,
    ) {
        match answer {
            Ok(()) => {
                self.forget_message(slot, id);
                self.with_put(io, slot, |put| put.on_ack(from));
            }
            Err(_) => self.on_write_lost(io, slot, id, from),
        }
    }

    /// Handles a failed or lost replica write.
    pub fn on_write_lost(&mut self, io: &mut Io<'_>, slot: SlotId, id: MessageId, node: NodeId) {
        self.forget_message(slot, id);
        self.with_put(io, slot, |put| put.on_failure(node));
    }

    pub(super) fn with_put(
        &mut self,
        io: &mut Io<'_>,
        id: SlotId,
        step: impl FnOnce(&mut Put) -> Vec<PutAction>,
    ) {
        if let Some(put) = self.slots.get_mut(&id).and_then(|slot| slot.put.as_mut()) {
            let actions = step(put);
            self.do_put(io, id, actions);
        }
    }

    /// Handles a local store failure, in which nothing was written: forwards the request if
    /// possible, and otherwise rejects it.
    pub(super) fn fail_write(&mut self, io: &mut Io<'_>, id: SlotId, error: StoreError) {
        self.release_item(io, id);
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.put = None;
        slot.get = None;
        slot.hints_here.clear();
        slot.stage = Stage::Open;
        slot.working = false;
        let refusal = match error {
            StoreError::Overloaded => Refusal::Overloaded,
            // Another primary may have an intact row and free space, so forward the request.
            StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::Full
                if slot.unfit.is_none() && !slot.answered && slot.origin.is_client() =>
            {
                slot.unfit = Some(error);
                return self.begin(io, id);
            }
            error => Refusal::Storage(error),
        };
        self.refuse(io, id, refusal);
    }
}

impl Slot {
    /// Returns the causal context that the client sent, or an empty one.
    pub(super) fn client(&self) -> Context {
        match &self.item.ask {
            Ask::Put { client, .. } | Ask::Delete { client: Some(client) } => client.clone(),
            _ => Context::new(),
        }
    }

    /// Returns the write's expiry time from the request or else the table's TTL, in microseconds
    /// since the Unix epoch. Returns `None` if neither sets one.
    pub(super) fn ends_us(&self, io: &Io<'_>) -> Option<u64> {
        self.item.ends_us.or_else(|| {
            let after_ms = self.table.definition.expire_after?;
            let now_us = match io.shared_us() {
                0 => io.now.wall_us,
                shared_us => shared_us,
            };
            Some(now_us.saturating_add(after_ms.saturating_mul(1_000)))
        })
    }

    /// Builds the write to store. Returns `None` unless the request is a put, or a delete with a
    /// context.
    pub(super) fn draft(&self, io: &Io<'_>) -> Option<Draft> {
        let now_us = io.shared_us();
        match &self.item.ask {
            Ask::Put { client, value, content_type, .. } => Some(Draft {
                client: client.clone(),
                value: Some(value.clone()),
                content_type: content_type.clone(),
                once: self.item.once,
                ends_us: self.ends_us(io),
                now_us,
                #[cfg(feature = "next-release")]
                next_release: self.table.definition.next_release.clone(),
            }),
            Ask::Delete { client: Some(client) } => Some(Draft {
                client: client.clone(),
                value: None,
                content_type: Arc::from(""),
                once: self.item.once,
                ends_us: None,
                now_us,
                #[cfg(feature = "next-release")]
                next_release: None,
            }),
            _ => None,
        }
    }

    /// Returns the client's context plus its own write. It must never cover a concurrent sibling.
    fn token(&self, written: &Written) -> Context {
        let mut context = self.client();
        let Written { dot, delta } = written;
        for name in [Some(*dot), self.item.once.map(Once::dot)].into_iter().flatten() {
            context.add(name, delta.context().newest_of(name.actor));
        }
        if broken(Variant::TokenCoversUnseen) {
            for counter in 1..written.dot.counter {
                let actor = written.dot.actor;
                context.add(crate::dot::Dot { actor, counter }, 0);
            }
        }
        context
    }
}

/// Merges `set` into the local row, after which it is replicated.
pub(super) fn remember(io: &mut Io<'_>, id: SlotId, slot: &mut Slot, set: SiblingSet) {
    let request = StoreRequest::sync(
        slot.item.partition,
        slot.item.key.clone(),
        set.clone(),
        slot.table.definition.max_actors as usize,
        slot.hints_here.clone(),
    );
    slot.work(Stage::Remembering { set });
    io.store(Job::SlotStore(id), request);
}
