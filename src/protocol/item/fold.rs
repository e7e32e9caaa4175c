//! Merges siblings through the table's module, for reads ([`rendering`](super::rendering)) and for
//! writes that exceed the sibling threshold.
//!
//! Modules run outside the store's writer, with optimistic concurrency control: read the row, call
//! the module, then compare-and-swap. A per-item lock serializes such updates on this node, so
//! conflicts come only from other coordinators.
//!
//! Guarantees: only a write stores a merge result, and a module failure affects only its own
//! request.

use std::sync::Arc;

use super::super::catalog::ModuleInfo;
use super::super::effect::{GuestCost, GuestReply, GuestRequest, StoreRequest, View};
use super::super::io::{Io, Job};
use super::super::message::{Refusal, Response, ValueResponse};
use super::super::once::Recall;
use super::super::replica::{Mutation, Row, plan_fold, plan_write};
use super::super::siblings::{SiblingSet, StateHash};
use super::show::{Shown, folded, folded_expiry, folded_type, guest_request, guest_siblings, show};
use super::{Items, Slot, SlotId, Stage};

/// Maximum compare-and-swap attempts for a merge or an operation that conflicts with other
/// coordinators. After that, the write or the operation's result is stored as a sibling.
const MAX_FOLD_ATTEMPTS: u32 = 8;
/// Maximum attempts before an operation is rejected. Each conflict means that another write
/// succeeded, and the request usually times out first.
const MAX_OPERATION_ATTEMPTS: u32 = 256;

impl Items {
    /// Responds with the result of a read, first merging its siblings through the module if needed.
    /// `hash` is the state hash of `set`.
    pub(super) fn show(&mut self, io: &mut Io<'_>, id: SlotId, set: SiblingSet, hash: StateHash) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let now_us = io.shared_us();
        match show(&slot.table, &slot.item.key, set, hash, now_us) {
            Shown::Told(response) => self.answer(io, id, response),
            Shown::Fold(set, request) => {
                slot.work(Stage::FoldingRead { set });
                io.counters.folds_of_reads += 1;
                io.run_guest(Job::SlotGuest(id), *request);
            }
        }
    }

    /// Merges a write with the existing siblings, because it would exceed the table's sibling
    /// threshold.
    pub(super) fn fold_write(&mut self, io: &mut Io<'_>, id: SlotId, base: Row) {
        if !self.is_awaited(io, id) || !self.take_item(io, id) {
            return;
        }
        if self.asks_for_key(io, id, &base) {
            return;
        }
        let minting = io.fresh_minting();
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let (Some(draft), Some(module)) = (slot.draft(io), slot.table.module.clone()) else {
            return self.store_unfolded(io, id);
        };
        if draft.once.is_some_and(|once| once.recall(base.set.context()) != Recall::New) {
            // The idempotency key has since arrived from a peer. Let the store detect the
            // duplicate.
            return self.store_unfolded(io, id);
        }
        let (planned, written) = plan_write(base.clone(), &draft, &minting);
        let request = slot.guest_request(&module, &planned.set);
        slot.work(Stage::FoldingWrite { base, planned, written, minting });
        io.counters.folds_of_writes += 1;
        io.run_guest(Job::SlotGuest(id), request);
    }

    /// Stores the write as another sibling. Write availability takes priority over the sibling
    /// threshold.
    pub(super) fn store_unfolded(&mut self, io: &mut Io<'_>, id: SlotId) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.unfolded = true;
            self.start_write(io, id);
        }
    }

    /// Continues a request with the result of its module call.
    pub fn on_guest(&mut self, io: &mut Io<'_>, id: SlotId, reply: GuestReply, cost: GuestCost) {
        if matches!(
            reply,
            GuestReply::Failed(_)
                | GuestReply::Missing
                | GuestReply::Overloaded
                | GuestReply::Quarantined(_)
        ) {
            io.counters.failed_folds += 1;
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.working = false;
        match std::mem::replace(&mut slot.stage, Stage::Open) {
            Stage::Checking => match reply {
                GuestReply::Refused(reason) => {
                    self.refuse(io, id, Refusal::ValueRefused(reason));
                }
                _ => self.start_write(io, id),
            },
            Stage::FoldingRead { set } => {
                slot.note_fold(&reply, cost);
                let response = folded(&slot.table, set, reply, io.shared_us());
                self.answer(io, id, response);
                self.retire(io, id);
            }
            Stage::FoldingWrite { base, planned, written, minting } => match reply {
                GuestReply::Done { value, .. } => {
                    let siblings = guest_siblings(&planned.set);
                    let content_type = match &value {
                        Some(value) => folded_type(&siblings, value),
                        None => Arc::from(""),
                    };
                    let max_actors = slot.table.definition.max_actors as usize;
                    let expires = folded_expiry(&slot.table, &planned.set);
                    let value = (value, content_type);
                    let (row, _) = plan_fold(planned, value, expires, &minting, max_actors);
                    self.swap(io, id, base, row.clone(), Stage::Swapping { written, row });
                }
                _ => self.store_unfolded(io, id),
            },
            Stage::Applying { base, planned, event, expires } => {
                self.on_applied(io, id, base, planned, (event, expires), reply)
            }
            stage => unreachable!("no guest works for {stage:?}"),
        }
    }

    /// Replaces the stored row with `row`, provided that it still equals `base`.
    pub(super) fn swap(&mut self, io: &mut Io<'_>, id: SlotId, base: Row, row: Row, stage: Stage) {
        if !self.is_awaited(io, id) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        // Continuous writes from peers could starve an operation. After enough conflicts, join its
        // result with the current row instead. It supersedes only what it saw, and a later merge
        // combines the siblings.
        let is_operation = matches!(stage, Stage::SwappingOperation { .. });
        let mutation = if is_operation && slot.attempts + 1 >= MAX_FOLD_ATTEMPTS {
            Mutation::Join {
                minted: base.minted,
                made: row,
                max_actors: slot.table.definition.max_actors as usize,
            }
        } else {
            Mutation::Replace { expected: base.set.hash(), row }
        };
        slot.work(stage);
        let request = StoreRequest::Update {
            partition: slot.item.partition,
            key: slot.item.key.clone(),
            mutation,
            hints: slot.hints_here.clone(),
        };
        io.store(Job::SlotStore(id), request);
    }

    /// Retries a merge or an operation after its compare-and-swap failed. `row` is the current row.
    pub(super) fn on_conflict(&mut self, io: &mut Io<'_>, id: SlotId, row: Row, stage: &Stage) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        slot.attempts += 1;
        let attempts = slot.attempts;
        match stage {
            Stage::Swapping { .. } if attempts >= MAX_FOLD_ATTEMPTS => self.store_unfolded(io, id),
            Stage::Swapping { .. } => self.fold_write(io, id, row),
            _ if attempts >= MAX_OPERATION_ATTEMPTS => {
                self.refuse(io, id, Refusal::Overloaded);
            }
            _ => {
                // Restart the operation from its quorum read.
                slot.get = None;
                self.start_operation(io, id);
            }
        }
    }
}

impl Slot {
    /// Enters a stage that waits for the store or a module.
    pub(super) fn work(&mut self, stage: Stage) {
        self.stage = stage;
        self.working = true;
    }

    /// Builds the module request to merge these siblings.
    pub(super) fn guest_request(&self, module: &ModuleInfo, set: &SiblingSet) -> GuestRequest {
        guest_request(&self.table, &self.item.key, module, set)
    }

    /// Builds an operation's response from the rendered CRDT state.
    pub(super) fn view_response(&self, set: &SiblingSet, view: View) -> Response {
        Response::Value(ValueResponse {
            value: view.body,
            content_type: view.content_type,
            context: set.context().clone(),
            siblings: 1,
            hash: set.hash(),
            folded_by: None,
            ends_us: set.ends_us(),
            written_at_us: Some(set.newest_us()),
        })
    }
}
