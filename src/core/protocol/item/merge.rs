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

use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::catalog::ModuleInfo;

use super::rendering::{
    RenderStep, merged_content_type, merged_expiry, merged_response, module_request,
    module_siblings, render_item,
};
use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::effect::{ModuleCost, ModuleRequest, ModuleResponse, RenderedView, StoreRequest};
use crate::io::{Io, Job};
use crate::message::{Rejection, Response, ValueResponse};
use crate::replica::{Mutation, Row, plan_merge, plan_write};

/// Maximum compare-and-swap attempts for a merge or an operation that conflicts with other
/// coordinators. After that, the write or the operation's result is stored as a sibling.
const MAX_MERGE_ATTEMPTS: u32 = 8;
/// Maximum number of compare-and-swap attempts before a CRDT operation is rejected. Rarely reached,
/// because the request usually times out first.
const MAX_OPERATION_ATTEMPTS: u32 = 256;

impl ItemCoordinator {
    /// Responds with the result of a read, first merging its siblings through the module if needed.
    /// `hash` is the state hash of `set`.
    pub(super) fn respond_with_item(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        set: SiblingSet,
        hash: StateHash,
    ) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        let now_us = io.cluster_time_us();
        match render_item(&pending_request.table, &pending_request.item.key, set, hash, now_us) {
            RenderStep::Respond(response) => self.respond_once(io, id, response),
            RenderStep::Merge(set, request) => {
                pending_request.start_job(RequestStage::MergingForRead { set });
                io.counters.read_merges += 1;
                io.run_module(Job::CoordinatorModuleCall(id), *request);
            }
        }
    }

    /// Merges a write with the existing siblings, because it would exceed the table's sibling
    /// threshold.
    pub(super) fn merge_for_write(&mut self, io: &mut Io<'_>, id: PendingRequestId, base_row: Row) {
        if !self.check_deadline(io, id) || !self.lock_item(io, id) {
            return;
        }
        if self.start_idempotency_lookup(io, id, &base_row) {
            return;
        }
        let mint_params = io.mint_params();
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        let (Some(client_write), Some(module)) =
            (pending_request.client_write(io), pending_request.table.module.clone())
        else {
            return self.store_unmerged(io, id);
        };
        if client_write.idempotency.is_some_and(|idempotency| {
            idempotency.status_in(base_row.set.context()) != IdempotencyStatus::New
        }) {
            // Skip the merge and let the store detect the duplicate: the write's idempotency key
            // has meanwhile arrived from a peer.
            return self.store_unmerged(io, id);
        }
        let (planned_row, applied_write) =
            plan_write(base_row.clone(), &client_write, &mint_params);
        let request = pending_request.module_request(&module, &planned_row.set);
        pending_request.start_job(RequestStage::MergingForWrite {
            base_row,
            planned_row,
            applied_write,
            mint_params,
        });
        io.counters.write_merges += 1;
        io.run_module(Job::CoordinatorModuleCall(id), request);
    }

    /// Stores the write as an additional sibling without merging. Accepting the write takes
    /// priority over keeping the sibling count below the merge threshold.
    pub(super) fn store_unmerged(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if let Some(pending_request) = self.requests.get_mut(&id) {
            pending_request.skips_merge = true;
            self.start_write(io, id);
        }
    }

    /// Continues a request with the result of its module call.
    pub fn on_module_response(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        reply: ModuleResponse,
        cost: ModuleCost,
    ) {
        if matches!(
            reply,
            ModuleResponse::Failed(..)
                | ModuleResponse::Missing
                | ModuleResponse::Overloaded
                | ModuleResponse::Quarantined(_)
        ) {
            io.counters.failed_merges += 1;
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.has_pending_job = false;
        match std::mem::replace(&mut pending_request.stage, RequestStage::AwaitingReplicas) {
            RequestStage::Validating { checks, operation } => {
                self.continue_validation(io, id, checks.on_response(reply), operation)
            }
            RequestStage::MergingForRead { set } => {
                pending_request.trace_merge(&reply, cost);
                let response =
                    merged_response(&pending_request.table, set, reply, io.cluster_time_us());
                self.respond_once(io, id, response);
                self.remove_if_finished(io, id);
            }
            RequestStage::MergingForWrite { base_row, planned_row, applied_write, mint_params } => {
                match reply {
                    ModuleResponse::Done { value, .. } => {
                        let siblings = module_siblings(&planned_row.set);
                        let content_type = match &value {
                            Some(value) => merged_content_type(&siblings, value),
                            None => Arc::from(""),
                        };
                        let max_actors = pending_request.table.definition.max_actors as usize;
                        let expires = merged_expiry(&pending_request.table, &planned_row.set);
                        let value = (value, content_type);
                        let (row, _) =
                            plan_merge(planned_row, value, expires, &mint_params, max_actors);
                        self.compare_and_swap(
                            io,
                            id,
                            base_row,
                            row.clone(),
                            RequestStage::StoringMerge { applied_write, row },
                        );
                    }
                    _ => self.store_unmerged(io, id),
                }
            }
            RequestStage::ApplyingOperation {
                base_row,
                planned_row,
                dot_and_timestamp,
                expires,
            } => self.on_operation_applied(
                io,
                id,
                base_row,
                planned_row,
                (dot_and_timestamp, expires),
                reply,
            ),
            stage => unreachable!("unexpected module response in stage {stage:?}"),
        }
    }

    /// Replaces the stored row with `row`, provided that the stored row still equals `base_row`.
    pub(super) fn compare_and_swap(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        base_row: Row,
        row: Row,
        stage: RequestStage,
    ) {
        if !self.check_deadline(io, id) {
            return;
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        // After `MAX_MERGE_ATTEMPTS` attempts, join the operation's result with the current row
        // instead of using compare-and-swap, so that writes from peers cannot starve the operation.
        // Concurrent writes remain as siblings.
        let is_operation = matches!(stage, RequestStage::StoringOperation { .. });
        let mutation = if is_operation && pending_request.cas_attempts + 1 >= MAX_MERGE_ATTEMPTS {
            Mutation::Join {
                last_minted: base_row.last_minted,
                planned: row,
                max_actors: pending_request.table.definition.max_actors as usize,
            }
        } else {
            Mutation::Replace { expected: base_row.set.hash(), row }
        };
        pending_request.start_job(stage);
        let request = StoreRequest::Update {
            partition: pending_request.item.partition,
            key: pending_request.item.key.clone(),
            mutation,
            hints: pending_request.hint_targets.clone(),
        };
        io.store(Job::CoordinatorWrite(id), request);
    }

    /// Retries a merge or an operation after its compare-and-swap failed. `row` is the current row.
    pub(super) fn on_conflict(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        row: Row,
        stage: &RequestStage,
    ) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.cas_attempts += 1;
        let attempts = pending_request.cas_attempts;
        match stage {
            RequestStage::StoringMerge { .. } if attempts >= MAX_MERGE_ATTEMPTS => {
                self.store_unmerged(io, id)
            }
            RequestStage::StoringMerge { .. } => self.merge_for_write(io, id, row),
            _ if attempts >= MAX_OPERATION_ATTEMPTS => {
                self.reject(io, id, Rejection::Overloaded);
            }
            _ => {
                // Restart the operation from its quorum read.
                pending_request.quorum_read = None;
                self.start_operation(io, id);
            }
        }
    }
}

impl PendingRequest {
    /// Enters a stage that waits for the store or a module.
    pub(super) fn start_job(&mut self, stage: RequestStage) {
        self.stage = stage;
        self.has_pending_job = true;
    }

    /// Builds the module request to merge these siblings.
    pub(super) fn module_request(&self, module: &ModuleInfo, set: &SiblingSet) -> ModuleRequest {
        module_request(&self.table, &self.item.key, module, set)
    }

    /// Builds an operation's response from the rendered CRDT state.
    pub(super) fn view_response(&self, set: &SiblingSet, view: RenderedView) -> Response {
        Response::Value(ValueResponse {
            value: view.body,
            content_type: view.content_type,
            context: set.context().clone(),
            siblings: 1,
            hash: set.hash(),
            merged_by: None,
            expires_at_us: set.expires_at_us(),
            written_at_us: Some(set.newest_us()),
        })
    }
}
