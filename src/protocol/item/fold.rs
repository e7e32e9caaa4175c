//! Has reconcilers fold siblings: those that a client reads ([`show`](super::show)), and those that
//! a write would leave.
//!
//! Modules do not run in the store's writer: the node reads the row, the module works, and the
//! store swaps in the result only if the item is still what was read. Changes of one item that need
//! a module take turns on this node, so only another coordinator's write can come between.
//! Promises: a fold changes what is stored only where a write asks for it; a module that fails
//! harms only the request that it worked for.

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

/// How often the node tries a fold or an operation again because its item changed meanwhile. After
/// that it stores the write unfolded, or the operation as a sibling of the other changes. Such
/// changes come from other coordinators only.
const MAX_FOLD_ATTEMPTS: u32 = 8;
/// After how many attempts an operation gives up. Each failed attempt means that another change
/// succeeded, and the client's time usually ends first.
const MAX_OPERATION_ATTEMPTS: u32 = 256;

impl Items {
    /// Shows a client what was read, as it is or folded by the table's module. `hash` is the hash
    /// of its state.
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

    /// A write would leave more siblings than the table wants, so its module folds them first.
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
            // A peer has sent the same write meanwhile, and the store will say so.
            return self.store_unfolded(io, id);
        }
        let (planned, written) = plan_write(base.clone(), &draft, &minting);
        let request = slot.guest_request(&module, &planned.set);
        slot.work(Stage::FoldingWrite { base, planned, written, minting });
        io.counters.folds_of_writes += 1;
        io.run_guest(Job::SlotGuest(id), request);
    }

    /// Stores the write as one more sibling: the client's write matters more than the number of
    /// siblings.
    pub(super) fn store_unfolded(&mut self, io: &mut Io<'_>, id: SlotId) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.unfolded = true;
            self.start_write(io, id);
        }
    }

    /// A module has worked for a request.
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

    /// Asks the store to replace the row that the module saw with this one.
    pub(super) fn swap(&mut self, io: &mut Io<'_>, id: SlotId, base: Row, row: Row, stage: Stage) {
        if !self.is_awaited(io, id) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        // Peers that write the same item without a pause would make an operation begin again for
        // ever. It supersedes only what it saw, so its last attempt may stand beside what came
        // meanwhile: the next fold joins them.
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

    /// The item changed while the module worked: the request begins again with the item's present
    /// row.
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
                // What replicas held when they were asked is in the row, or the operation reads it
                // again with its own quorum.
                slot.get = None;
                self.start_operation(io, id);
            }
        }
    }
}

impl Slot {
    /// Waits for the store or a module.
    pub(super) fn work(&mut self, stage: Stage) {
        self.stage = stage;
        self.working = true;
    }

    /// Has the table's module fold these siblings.
    pub(super) fn guest_request(&self, module: &ModuleInfo, set: &SiblingSet) -> GuestRequest {
        guest_request(&self.table, &self.item.key, module, set)
    }

    /// The response for the client of an operation.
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
