//! Dispatches store replies and internal responses to the table features of a group member.

use crate::derived::IndexTask;
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::features::intents::InternalRequest;
use crate::groups::features::{change_feed, history_reads, single_group};
use crate::groups::group::RaftGroup;
use crate::groups::requests::reject;
use crate::groups::requests::response_queue::PendingResponse;
use crate::request::{Rejection, RequestKind, Response};
use crate::storage::{StorageResult, StrictStoreReply};
use crate::transactions::participant;

impl RaftGroup {
    /// Handles the store's reply to a change feed or history read.
    pub(super) fn on_changes_read(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        reply: StrictStoreReply,
    ) {
        match (reply, &pending.request.kind) {
            (StrictStoreReply::Changes(Some(stored)), RequestKind::ReadChanges(query)) => {
                let table = pending.request.key.table();
                let batch = change_feed::merge_overlay_changes(&self.core, table, query, stored);
                ctx.respond(pending.sender, Response::Changes(batch));
            }
            (reply, RequestKind::ReadHistory(..)) => {
                history_reads::on_store_reply(self.trimmer_and_proposer(), ctx, pending, reply)
            }
            (StrictStoreReply::Changes(None), _) => reject(ctx, &pending, Rejection::CursorExpired),
            _ => {}
        }
    }

    /// Executes a table-level index task. Returns any other request to the caller.
    pub(super) fn run_index_task(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
    ) -> Option<PendingRequest> {
        let request = &pending.request;
        let (RequestKind::IndexTask(task), table) = (&request.kind, request.key.table()) else {
            return Some(pending);
        };
        let is_logged = match &**task {
            IndexTask::RepairEntry { .. } | IndexTask::DeliverOutbox { .. } => {
                return Some(pending);
            }
            IndexTask::SetDerivation { built_index } => {
                self.derivations.propose_latest_definitions(&mut self.core, &self.purge, ctx, table)
                    && self.derivations.mark_index_built(&mut self.core, ctx, table, *built_index)
            }
            IndexTask::RemoveRows { keys, revision } => {
                let active_derivation = self.derivations.derivation(&self.core, table);
                let is_outdated = active_derivation.is_some_and(|active_derivation| {
                    active_derivation.derivation.revision > *revision
                });
                is_outdated || self.proposer().propose_deletes(ctx, keys)
            }
        };
        if !is_logged {
            self.core.park_request(ctx, pending);
            return None;
        }
        let active_derivation = self.derivations.derivation(&self.core, table);
        let built =
            active_derivation.iter().flat_map(|active_derivation| &active_derivation.built_indexes);
        // Respond without a ReadIndex round: an index that is committed as built stays built, even
        // under a new leader.
        let pending_response = PendingResponse {
            sender: pending.sender,
            response: Response::BuiltIndexes(built.copied().collect()),
            is_logged: false,
        };
        self.core.respond_after(ctx, self.core.last_proposed_index, 0, pending_response);
        None
    }

    /// Sends a page of outbox records that the store has read, or ends the pass if the read failed.
    pub(super) fn on_outbox_page_read(&mut self, ctx: &mut GroupContext, reply: StorageResult) {
        match reply {
            Ok(StrictStoreReply::ScanPage(stored_page)) if ctx.partition_count > 0 => {
                self.outbox.send_page(&self.core, ctx, stored_page);
                self.finish_outbox_page(ctx);
            }
            other => {
                if let Ok(StrictStoreReply::Unreadable(_)) = other {
                    self.on_corruption(ctx, None);
                }
                self.outbox.end_pass(ctx.now_ms(), true);
            }
        }
    }

    /// Deletes the acknowledged outbox records once all destinations of a page have responded.
    fn finish_outbox_page(&mut self, ctx: &mut GroupContext) {
        if let Some(keys) = self.outbox.take_acknowledged_keys() {
            let is_removed = self.proposer().propose_deletes(ctx, &keys);
            self.outbox.continue_pass(&mut self.core, ctx, is_removed);
        }
    }

    /// Handles the response to an internal request.
    pub fn on_internal_response(
        &mut self,
        ctx: &mut GroupContext,
        internal_request: InternalRequest,
        response: Response,
    ) {
        match internal_request {
            InternalRequest::StatusForRead { leadership_epoch, pending_request, .. }
                if leadership_epoch != self.core.leadership_epoch =>
            {
                self.dispatch_request(ctx, pending_request)
            }
            InternalRequest::StatusForRead {
                read_round,
                pending_request,
                intent,
                group_version,
                ..
            } => match response {
                Response::TransactionStatus(decision) => {
                    let item = participant::visible_item(*intent, decision.as_deref());
                    self.read_index.respond_to_read(
                        &mut self.core,
                        ctx,
                        pending_request,
                        read_round,
                        (item, group_version),
                    );
                }
                rejection => ctx.respond(pending_request.sender, rejection),
            },
            InternalRequest::StatusForScan { scan_id, txn } => {
                self.intents.on_scan_intent_status(&mut self.core, ctx, scan_id, &txn, response)
            }
            InternalRequest::StatusForCleanup { key, txn } => {
                self.intents.on_blocking_intent_status(&self.core, ctx, key, txn, &response)
            }
            InternalRequest::DeliverOutbox { leadership_epoch, .. }
                if leadership_epoch != self.core.leadership_epoch => {}
            InternalRequest::DeliverOutbox { to, .. } => {
                self.outbox.on_response(to, &response);
                self.finish_outbox_page(ctx);
            }
            InternalRequest::ResolveIntent { key } => {
                // Retry the first waiter. If it encounters another intent, it waits again.
                self.intents.on_write(&key);
            }
        }
        self.execute_actions(ctx);
    }

    /// Records one item read from the store, and evaluates the transaction after the last one.
    pub fn on_transaction_part_read(
        &mut self,
        ctx: &mut GroupContext,
        (first_job, position): (u64, usize),
        reply: StorageResult,
    ) {
        let Some((state, read_jobs)) = self.transactions.on_part_read((first_job, position), reply)
        else {
            return;
        };
        if let Some(pending) = single_group::finish(&mut self.proposer(), ctx, state) {
            self.dispatch_request(ctx, pending);
        }
        read_jobs.into_iter().for_each(|read| self.core.overlay.end_read(read));
        self.execute_actions(ctx);
    }
}
