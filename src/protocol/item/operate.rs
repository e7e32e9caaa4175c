//! Applies CRDT operations: a quorum read, a module call on the local row joined with the result,
//! and a compare-and-swap.
//!
//! A retry of an applied operation returns the item's current state. See
//! [`idempotency`](super::super::idempotency) for how retries are detected.

use std::sync::Arc;

use super::super::dot::Dot;
use super::super::editing::Edit;
use super::super::effect::{GuestReply, GuestRequest, Operation, StoreError, StoreRequest};
use super::super::expiry::{Expiry, NEVER_US};
use super::super::io::{Io, Job};
use super::super::message::{Ask, Refusal, Response};
use super::super::once::{Once, Recall};
use super::super::replica::{Row, plan_event, plan_named_operation, plan_operation};
use super::super::sabotage::{Variant, broken};
use super::super::siblings::SiblingSet;
use super::show::{STATE_TYPE, folded_expiry};
use super::write::remember;
use super::{Items, Slot, SlotId, Stage};

impl Items {
    /// Locks the item and starts an operation's quorum read. With R = 1, reads only the local row
    /// if this replica is complete.
    pub(super) fn start_operation(&mut self, io: &mut Io<'_>, id: SlotId) {
        if !self.take_item(io, id) {
            return;
        }
        match self.slots.get(&id) {
            Some(slot) if slot.item.r > 1 || !io.cluster.is_filled(slot.item.partition) => {
                self.start_get(io, id);
            }
            Some(_) => self.load_row(io, id, SiblingSet::new()),
            None => {}
        }
    }

    /// Reads the local row for an operation. `quorum_state` is the result of the quorum read.
    pub(super) fn load_row(&mut self, io: &mut Io<'_>, id: SlotId, read: SiblingSet) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.work(Stage::LoadingRow { read });
        let (partition, key) = (slot.item.partition, slot.item.key.clone());
        let request = StoreRequest::read(partition, key, slot.item.once, false);
        io.store(Job::SlotRead(id), request);
    }

    pub(super) fn on_operation_row(&mut self, io: &mut Io<'_>, id: SlotId, base: Row) {
        if !self.is_awaited(io, id) {
            return;
        }
        let minting = io.fresh_minting();
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.counts_once = slot.edit().is_none() && io.cluster.counts_once(&slot.table);
        slot.working = false;
        let Stage::LoadingRow { read } = std::mem::replace(&mut slot.stage, Stage::Open) else {
            return;
        };
        let Some(module) = slot.table.module.clone() else {
            let definition = &slot.table.definition;
            let name = definition.reconciler.as_deref().unwrap_or("none");
            let refusal = Refusal::NotReady(format!("its reconciler {name} is not here yet"));
            return self.refuse(io, id, refusal);
        };
        let (Ask::Operate { operation: body } | Ask::Edit(Edit { body, .. })) = &slot.item.ask
        else {
            return;
        };
        let mut joined = base.clone();
        joined.set.sync(&read);
        let recall = slot.item.once.map(|once| once.recall(joined.set.context()));
        if recall == Some(Recall::Reused) {
            return self.refuse(io, id, Refusal::KeyReused);
        }
        if recall == Some(Recall::Done) {
            return self.show_again(io, id, joined.set);
        }
        let max_actors = slot.table.definition.max_actors as usize;
        let basis = slot.edit().map(|it| it.basis(joined.set.context(), max_actors));
        let basis = match basis.transpose() {
            Ok(basis) => basis,
            Err(refusal) => return self.refuse(io, id, refusal),
        };
        let expires = slot.operation_expiry(io, &joined.set);
        if joined.set.has_ended(io.shared_us()) {
            // The item has expired, so apply the operation to an empty state.
            joined.set = joined.set.without_versions();
        }
        let (planned, dot, written_at_us) = plan_event(joined, &minting);
        let is_named = slot.counts_once && !broken(Variant::OperationsUnnamed);
        let request = GuestRequest {
            operation: Some(Operation {
                body: body.clone(),
                basis,
                dot,
                written_at_us,
                name: slot.item.once.filter(|_| is_named).map(Once::name),
            }),
            render: true,
            ..slot.guest_request(&module, &planned.set)
        };
        slot.work(Stage::Applying { base, planned, event: (dot, written_at_us), expires });
        io.run_guest(Job::SlotGuest(id), request);
    }

    /// Handles a retry of an applied operation: replicates the state to W nodes, and then responds
    /// with the current state.
    pub(super) fn show_again(&mut self, io: &mut Io<'_>, id: SlotId, set: SiblingSet) {
        if !self.plan_operation_put(io, id) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        match slot.edit().filter(|edit| edit.is_brief).zip(slot.item.once) {
            Some((edit, once)) => {
                let context = edit.context_after_repeat(once, set.context());
                slot.result = Some(Response::Written { context });
            }
            None => slot.sent_again = true,
        }
        slot.get = None;
        remember(io, id, slot, set);
    }

    pub(super) fn plan_operation_put(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        // Plan replication now, since liveness may have changed while the module ran.
        if self.plan_put(io, id) {
            return true;
        }
        self.fail_write(io, id, StoreError::Io("the ring is not known any more".to_owned()));
        false
    }

    /// Stores the module's result of an operation, or rejects the request if the module failed.
    pub(super) fn on_applied(
        &mut self,
        io: &mut Io<'_>,
        id: SlotId,
        base: Row,
        planned: Row,
        (event, expires): ((Dot, u64), Option<Expiry>),
        reply: GuestReply,
    ) {
        let (state, view) = match reply {
            GuestReply::Done { value: Some(state), view: Some(view) } => (state, view),
            reply => {
                return self.refuse(io, id, refusal(reply));
            }
        };
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        let max_actors = slot.table.definition.max_actors as usize;
        let state = (state, Arc::from(STATE_TYPE));
        let row = match slot.item.once {
            Some(once) if slot.counts_once => {
                plan_named_operation(planned, event, state, expires, once, max_actors)
            }
            once => plan_operation(planned, event, state, expires, once, max_actors),
        };
        let response = match slot.edit().filter(|edit| edit.is_brief) {
            Some(edit) => Response::Written { context: edit.context_after(event) },
            None => slot.view_response(&row.set, view),
        };
        if self.plan_operation_put(io, id) {
            let stage = Stage::SwappingOperation { row: row.clone(), response };
            self.swap(io, id, base, row, stage);
        }
    }
}

impl Slot {
    fn edit(&self) -> Option<&Edit> {
        match &self.item.ask {
            Ask::Edit(edit) => Some(edit),
            _ => None,
        }
    }

    /// Returns the item's expiry after an operation: from the request, else from the table's TTL,
    /// else unchanged. Returns `None` if no expiry metadata is needed.
    fn operation_expiry(&self, io: &Io<'_>, set: &SiblingSet) -> Option<Expiry> {
        let now_us = io.shared_us();
        let begins = set.is_absent() || set.has_ended(now_us);
        let kept = folded_expiry(&self.table, set).filter(|_| !begins);
        let at_us = self.ends_us(io).or(kept.map(|expiry| expiry.at_us));
        if at_us.is_none() && set.ends_us().is_none() && set.since_us() == 0 {
            return None;
        }
        let since_us = if begins { now_us } else { set.since_us() };
        Some(Expiry { at_us: at_us.unwrap_or(NEVER_US), since_us })
    }
}

/// Converts an unsuccessful module response into the client's rejection.
fn refusal(reply: GuestReply) -> Refusal {
    let failed = |why: &str| Refusal::ReconcileFailed(why.to_owned());
    match reply {
        GuestReply::BadOperation { why, .. } => Refusal::BadOperation(why),
        GuestReply::Failed(reason) | GuestReply::Refused(reason) => {
            Refusal::ReconcileFailed(reason)
        }
        GuestReply::Missing => {
            Refusal::NotReady("the table's reconciler has not arrived here yet".to_owned())
        }
        GuestReply::Overloaded => Refusal::Overloaded,
        GuestReply::Quarantined(reason) => Refusal::Quarantined(reason),
        GuestReply::Unresolved => failed("the reconciler declines to fold the siblings"),
        GuestReply::Done { .. } => failed("the reconciler gave no state for the operation"),
    }
}
