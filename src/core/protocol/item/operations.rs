//! Applies CRDT operations: a quorum read, a module call on the local row joined with the result,
//! and a compare-and-swap.
//!
//! A retry of an applied operation returns the item's current state. See
//! [`idempotency`](kinfold_causality::idempotency) for how retries are detected.

use std::sync::Arc;

use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::Expiry;
use kinfold_causality::idempotency::{IdempotencyRecord, IdempotencyStatus};
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};
use kinfold_causality::siblings::SiblingSet;

use super::rendering::{STATE_CONTENT_TYPE, merged_expiry};
use super::validation::PlannedOperation;
use super::write::sync_local_row;
use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::editing::DocumentEdit;
use crate::effect::{ModuleRequest, ModuleResponse, Operation, StoreError, StoreRequest};
use crate::io::{Io, Job};
use crate::message::{ItemOperation, Rejection, Response};
use crate::replica::{
    MintParams, Row, mint_operation_dot, plan_deduplicated_operation, plan_operation,
};
use crate::write_validation::has_rules;

impl ItemCoordinator {
    /// Locks the item and starts a CRDT operation's quorum read. With R = 1, reads only the local
    /// row, unless the local replica is still being rebuilt.
    pub(super) fn start_operation(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if !self.lock_item(io, id) {
            return;
        }
        match self.requests.get(&id) {
            Some(pending_request)
                if pending_request.item.r > 1
                    || pending_request.table.replicas.is_copying()
                    || !io.cluster.has_complete_replica(
                        pending_request.item.table,
                        pending_request.item.partition,
                    ) =>
            {
                self.start_quorum_read(io, id);
            }
            Some(_) => self.load_row(io, id, SiblingSet::new()),
            None => {}
        }
    }

    /// Reads the local row for an operation. `quorum_state` is the result of the quorum read.
    pub(super) fn load_row(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        quorum_state: SiblingSet,
    ) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.start_job(RequestStage::LoadingRow { quorum_state });
        let (partition, key) = (pending_request.item.partition, pending_request.item.key.clone());
        let request = StoreRequest::read(partition, key, pending_request.item.idempotency, false);
        io.store(Job::CoordinatorRead(id), request);
    }

    pub(super) fn on_operation_row(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        base_row: Row,
    ) {
        if !self.check_deadline(io, id) {
            return;
        }
        let mint_params = io.mint_params();
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.module_deduplicates = pending_request.document_edit().is_none()
            && io.cluster.deduplicates_operations(&pending_request.table);
        pending_request.has_pending_job = false;
        let RequestStage::LoadingRow { quorum_state } =
            std::mem::replace(&mut pending_request.stage, RequestStage::AwaitingReplicas)
        else {
            return;
        };
        let Some(module) = pending_request.table.module.clone() else {
            let definition = &pending_request.table.definition;
            let name = definition.reconciler.as_deref().unwrap_or("none");
            let rejection = Rejection::NotReady(format!("reconciler {name} is not loaded yet"));
            return self.reject(io, id, rejection);
        };
        let (ItemOperation::ApplyOperation { operation: body }
        | ItemOperation::Edit(DocumentEdit { body, .. })) = &pending_request.item.operation
        else {
            return;
        };
        let mut joined_row = base_row.clone();
        joined_row.set.sync(&quorum_state);
        let idempotency_status = pending_request
            .item
            .idempotency
            .map(|idempotency| idempotency.status_in(joined_row.set.context()));
        if idempotency_status == Some(IdempotencyStatus::KeyReused) {
            return self.reject(io, id, Rejection::KeyReused);
        }
        if idempotency_status == Some(IdempotencyStatus::AlreadyApplied) {
            return self.handle_duplicate_operation(io, id, joined_row.set);
        }
        let max_actors = pending_request.table.definition.max_actors as usize;
        let grace_us = io.repair_settings.tombstone_grace_ms.saturating_mul(1_000);
        let purge_horizon_us = io.now.wall_us.saturating_sub(grace_us);
        let expires = pending_request.operation_expiry(io, &joined_row.set);
        let created_at_us = expires.map_or(0, |expiry| expiry.created_at_us);
        let edit_base = pending_request.document_edit().map(|edit| {
            edit.resolve_base(joined_row.set.context(), created_at_us, max_actors, purge_horizon_us)
        });
        let edit_base = match edit_base.transpose() {
            Ok(edit_base) => edit_base,
            Err(rejection) => return self.reject(io, id, rejection),
        };
        let (planned_row, dot, written_at_us) =
            prepare_operation(joined_row, expires, mint_params, io.cluster_time_us());
        let passes_operation_id =
            pending_request.module_deduplicates && !is_planted(PlantedBug::OperationIdsOmitted);
        let request = ModuleRequest {
            operation: Some(Operation {
                body: body.clone(),
                edit_base,
                dot,
                written_at_us,
                operation_id: pending_request
                    .item
                    .idempotency
                    .filter(|_| passes_operation_id)
                    .map(IdempotencyRecord::operation_id),
            }),
            render: true,
            ..pending_request.module_request(&module, &planned_row.set)
        };
        pending_request.start_job(RequestStage::ApplyingOperation {
            base_row,
            planned_row,
            dot_and_timestamp: (dot, written_at_us),
            expires,
        });
        io.run_module(Job::CoordinatorModuleCall(id), request);
    }

    /// Handles a retry of an applied operation: replicates the state to W nodes, and then responds
    /// with the current state.
    pub(super) fn handle_duplicate_operation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        set: SiblingSet,
    ) {
        if !self.plan_operation_replication(io, id) {
            return;
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        match pending_request
            .document_edit()
            .filter(|edit| edit.minimal_response)
            .zip(pending_request.item.idempotency)
        {
            Some((edit, idempotency)) => {
                let context = edit.context_after_retry(idempotency, set.context());
                pending_request.success_response = Some(Response::Written { context });
            }
            None => pending_request.is_duplicate = true,
        }
        pending_request.quorum_read = None;
        sync_local_row(io, id, pending_request, set);
    }

    pub(super) fn plan_operation_replication(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
    ) -> bool {
        // Select the target replicas only now, since nodes may have gone up or down while the
        // module ran.
        if self.plan_replication(io, id) {
            return true;
        }
        self.fail_write(io, id, StoreError::Io("the ring is not known any more".to_owned()));
        false
    }

    /// Stores the module's result of an operation, or rejects the request if the module failed.
    pub(super) fn on_operation_applied(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        base_row: Row,
        planned_row: Row,
        (dot_and_timestamp, expires): ((Dot, u64), Option<Expiry>),
        reply: ModuleResponse,
    ) {
        let (state, view) = match reply {
            ModuleResponse::Done { value: Some(state), view: Some(view) } => (state, view),
            reply => {
                return self.reject(io, id, to_rejection(reply));
            }
        };
        let Some(pending_request) = self.requests.get(&id) else {
            return;
        };
        let max_actors = pending_request.table.definition.max_actors as usize;
        let state = (state, Arc::from(STATE_CONTENT_TYPE));
        let row = match pending_request.item.idempotency {
            Some(idempotency) if pending_request.module_deduplicates => {
                plan_deduplicated_operation(
                    planned_row,
                    dot_and_timestamp,
                    state,
                    expires,
                    idempotency,
                    max_actors,
                )
            }
            idempotency => plan_operation(
                planned_row,
                dot_and_timestamp,
                state,
                expires,
                idempotency,
                max_actors,
            ),
        };
        let validation = has_rules(&pending_request.table).then(|| view.clone());
        let response = match pending_request.document_edit().filter(|edit| edit.minimal_response) {
            Some(edit) => Response::Written { context: edit.context_after(dot_and_timestamp) },
            None => pending_request.view_response(&row.set, view),
        };
        let operation = PlannedOperation { base_row, row, response };
        match validation {
            Some(view) => {
                let new = Some((view.body, view.content_type));
                let expires_at_us = expires.map(|expiry| expiry.at_us);
                self.start_validation(io, id, new, expires_at_us, Some(Box::new(operation)));
            }
            None => self.store_operation(io, id, operation),
        }
    }

    /// Stores the result of an operation by compare-and-swap.
    pub(super) fn store_operation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        operation: PlannedOperation,
    ) {
        let PlannedOperation { base_row, row, response } = operation;
        if self.plan_operation_replication(io, id) {
            let stage = RequestStage::StoringOperation { row: row.clone(), response };
            self.compare_and_swap(io, id, base_row, row, stage);
        }
    }
}

impl PendingRequest {
    fn document_edit(&self) -> Option<&DocumentEdit> {
        match &self.item.operation {
            ItemOperation::Edit(edit) => Some(edit),
            _ => None,
        }
    }

    /// Returns the item's expiry after a CRDT operation. Uses the request's TTL if set, then the
    /// table's default TTL, and otherwise keeps the current expiry. Returns `None` if no expiry
    /// metadata is needed.
    fn operation_expiry(&self, io: &Io<'_>, set: &SiblingSet) -> Option<Expiry> {
        let now_us = io.cluster_time_us();
        let creates_item = set.is_absent() || set.is_expired(now_us);
        let current_expiry = merged_expiry(&self.table, set).filter(|_| !creates_item);
        let at_us = self.expires_at_us(io).or(current_expiry.map(|expiry| expiry.at_us));
        let had_ttl =
            set.is_expired(now_us) || set.expires_at_us().is_some() || set.created_at_us() > 0;
        if at_us.is_none() && !had_ttl {
            return None;
        }
        let created_at_us = if creates_item { now_us } else { set.created_at_us() };
        Some(Expiry::new(at_us, created_at_us))
    }
}

/// Returns the row to apply an operation to, with the operation's dot and timestamp. The row of an
/// expired item has no versions.
///
/// Data types assume that an actor's state includes its earlier operations, unless a client removed
/// them. An actor therefore ends when the item expires: a concurrent write may have extended the
/// TTL, and a merge with it would drop those operations.
fn prepare_operation(
    mut row: Row,
    expires: Option<Expiry>,
    mut mint_params: MintParams,
    now_us: u64,
) -> (Row, Dot, u64) {
    if row.set.is_expired(now_us) {
        row = Row { last_minted: None, set: row.set.without_versions() };
    }
    // With a slow clock, every operation would otherwise seem to precede the item's creation.
    mint_params.now_us = mint_params.now_us.max(expires.map_or(0, |expiry| expiry.created_at_us));
    let (row, dot, written_at_us) = mint_operation_dot(row, &mint_params);
    if row.set.context().last_write_us(dot.actor) < row.set.created_at_us() {
        // Another node has re-created the item since this actor's last write.
        return mint_operation_dot(Row { last_minted: None, ..row }, &mint_params);
    }
    (row, dot, written_at_us)
}

/// Converts an unsuccessful module response into the client's rejection.
fn to_rejection(reply: ModuleResponse) -> Rejection {
    let reconcile_failure = |reason: &str| Rejection::ReconcileFailed(reason.to_owned());
    match reply {
        ModuleResponse::BadOperation { reason, .. } => Rejection::BadOperation(reason),
        ModuleResponse::Failed(reason, _) | ModuleResponse::Rejected(reason) => {
            Rejection::ReconcileFailed(reason)
        }
        ModuleResponse::Missing => {
            Rejection::NotReady("the table's reconciler has not arrived here yet".to_owned())
        }
        ModuleResponse::Overloaded => Rejection::Overloaded,
        ModuleResponse::Quarantined(reason) => Rejection::Quarantined(reason),
        ModuleResponse::Unresolved => {
            reconcile_failure("the reconciler declines to merge the siblings")
        }
        ModuleResponse::Done { .. } => {
            reconcile_failure("the reconciler returned no state for the operation")
        }
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::{Actor, Epoch};
    use kinfold_causality::id::NodeId;

    use super::*;

    /// Applies an operation with a TTL of 10 µs on a node whose clock is slow. Returns its actor.
    fn apply(row: &mut Row, node: u64, created_at_us: u64, now_us: u64) -> Actor {
        let expires = Some(Expiry::new(Some(now_us + 10), created_at_us));
        let params = MintParams {
            node: NodeId(node),
            incarnation: 1,
            now_us: 1,
            fresh_epoch: Epoch(now_us),
        };
        let (planned, dot, written_at_us) = prepare_operation(row.clone(), expires, params, now_us);
        *row = plan_operation(planned, (dot, written_at_us), Default::default(), expires, None, 20);
        dot.actor
    }

    #[test]
    fn actor_ends_when_the_item_expires_whichever_node_recreates_it() {
        let mut row = Row::default();
        let first = apply(&mut row, 1, 100, 100);
        assert_eq!(apply(&mut row, 1, 100, 101), first);
        let second = apply(&mut row, 1, 200, 200);
        assert_ne!(second, first);

        let mut peer = Row { last_minted: None, set: row.set.clone() };
        apply(&mut peer, 2, 300, 300);
        row.set.sync(&peer.set);
        let third = apply(&mut row, 1, 300, 301);
        assert_ne!(third, second);
        assert_eq!(apply(&mut row, 1, 300, 302), third);
    }
}
