//! Applies the CRDT operations of a [group](super::group_commit), with one module call each, to the
//! local row joined with a quorum read.
//!
//! A retry of an applied operation returns the item's current state. See
//! [`idempotency`](kinfold_causality::idempotency) for how retries are detected.

use std::sync::Arc;

use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::{EXPIRY_CHANGE_FORMAT_VERSION, Expiry, ExpiryChange};
use kinfold_causality::idempotency::{IdempotencyRecord, IdempotencyStatus};
use kinfold_causality::incarnation::{INCARNATION_FORMAT_VERSION, ItemIncarnation};
use kinfold_causality::siblings::SiblingSet;

use super::group_commit::Group;
use super::rendering::{STATE_CONTENT_TYPE, merged_expiry, read_request};
use super::write::sync_local_row;
use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::editing::{self, DocumentEdit};
use crate::effect::{ModuleRequest, ModuleResponse, Operation};
use crate::io::{Io, Job};
use crate::message::{ItemOperation, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{
    LastMintedDot, MintParams, Row, mint_operation_dot, plan_deduplicated_operation, plan_operation,
};
use crate::write_validation::has_rules;

/// How long a group keeps starting module calls. It then commits what it has, so that slow
/// operations do not make the earlier ones miss their deadlines.
const MAX_APPLY_MS: u64 = 50;
/// The built-in data type whose items have connected clients.
const YJS: &str = "yjs";

/// The operation of a group's first waiting member, while the module applies it.
#[derive(Debug)]
pub(super) struct RunningOperation {
    row: Row,
    retry_dot: Option<LastMintedDot>,
    dot_and_timestamp: (Dot, u64),
    /// The item's expiry after the operation.
    expires: Option<Expiry>,
}

/// The result of an operation, which its group stores if the view is valid.
#[derive(Debug)]
pub(super) struct PlannedOperation {
    row: Row,
    retry_dot: Option<LastMintedDot>,
    applied_key: Option<(IdempotencyRecord, u64)>,
    response: Response,
}

impl ItemCoordinator {
    /// Starts the quorum read for a group of operations. With R = 1, reads only the local row,
    /// unless the local replica is incomplete or there are keys to [claim](super::retries).
    pub(super) fn read_for_operations(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let is_complete = !request.table.replicas.is_copying()
            && io.cluster.has_complete_replica(request.item.table, request.item.partition);
        if request.item.r > 1 || request.claims_keys() || !is_complete {
            if is_complete && request.is_read_optional() {
                request.stage = RequestStage::ReadingIfAvailable;
            }
            self.start_quorum_read(io, id);
        } else {
            self.load_row(io, id, SiblingSet::new());
        }
    }

    /// Removes the retries of applied operations from a group, and starts to apply the others.
    pub(super) fn apply_operations(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        for (member, status, set) in self.take_repeated_keys(id) {
            if status == IdempotencyStatus::KeyReused {
                self.reject(io, member, Rejection::KeyReused);
            } else {
                self.handle_duplicate_operation(io, member, set);
            }
        }
        let Some(request) = self.requests.get_mut(&id) else { return };
        let key = request.item.key.clone();
        let group = request.group_mut();
        group.retry_dot = self.retry_actors.resume(&key, io.me, group.row.set.context());
        self.apply_next_operation(io, id);
    }

    /// Calls the module for a group's first waiting member, or commits the group.
    fn apply_next_operation(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let group = request.group_mut();
        let has_time = io.now.monotonic_ms < group.loaded_at_ms + MAX_APPLY_MS;
        let Some(member) = group.waiting.front().copied().filter(|_| has_time) else {
            return self.commit_group(io, id);
        };
        let is_in_time = self.check_deadline(io, member);
        let (Some(request), Some(member), true) =
            (self.requests.get(&id), self.requests.get(&member), is_in_time)
        else {
            return self.skip_operation(io, id);
        };
        let group = request.group.as_deref().expect("only a group applies operations");
        match member.operation_call(io, group) {
            Ok((call, operation)) => {
                let Some(request) = self.requests.get_mut(&id) else { return };
                request.start_job(RequestStage::ApplyingOperation(Box::new(operation)));
                io.run_module(Job::CoordinatorModuleCall(id), call);
            }
            Err(rejection) => self.finish_operation(io, id, Err(rejection)),
        }
    }

    /// Continues a group without its first waiting member, which has timed out.
    fn skip_operation(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.group_mut().waiting.pop_front();
            self.apply_next_operation(io, id);
        }
    }

    /// Handles a retry of an applied operation: replicates the state to W nodes, and then responds
    /// with the current state.
    fn handle_duplicate_operation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        set: SiblingSet,
    ) {
        if !self.plan_replication_or_fail(io, id) {
            return;
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        match pending_request.client_copy().zip(pending_request.item.idempotency) {
            Some((copy, idempotency)) => {
                let context = editing::context_after_retry(copy, idempotency, set.context());
                pending_request.success_response = Some(Response::Written { context });
            }
            None => pending_request.is_duplicate = true,
        }
        sync_local_row(io, id, pending_request, set);
    }

    /// Validates the module's result for a group's first waiting member.
    pub(super) fn on_operation_applied(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        operation: RunningOperation,
        reply: ModuleResponse,
    ) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let group = request.group_mut();
        let module_deduplicates = group.module_deduplicates;
        let member = group.waiting.front().copied();
        let Some(member) = member.and_then(|member| self.requests.get(&member)) else {
            return self.skip_operation(io, id);
        };
        let (state, view) = match reply {
            ModuleResponse::Done { value: Some(state), view }
                if view.is_some() || !member.needs_view() =>
            {
                ((state, Arc::from(STATE_CONTENT_TYPE)), view)
            }
            reply => return self.finish_operation(io, id, Err(to_rejection(reply))),
        };

        let RunningOperation { row, retry_dot, dot_and_timestamp, expires } = operation;
        let previous_view = (member.table.module.as_ref())
            .filter(|_| member.table.definition.json_schema.is_some() && !row.set.is_absent())
            .map(|module| {
                Box::new(read_request(&member.table, &member.item.key, module, &row.set))
            });
        // A client that creates an item has missed none of its contents.
        let creates_item = |copy: &Context| copy.is_empty() && row.set.is_absent();
        let client_copy = (member.client_copy())
            .map(|copy| if creates_item(&copy) { row.set.context().clone() } else { copy });
        let limits = io.cluster.context_limits(&member.item.key);
        let row = match member.item.idempotency {
            Some(key) if module_deduplicates => {
                plan_deduplicated_operation(row, dot_and_timestamp, state, expires, key, limits)
            }
            key => plan_operation(row, dot_and_timestamp, state, expires, key, limits),
        };
        let view_to_validate = view.clone().filter(|_| has_rules(&member.table));
        let response = match (view.filter(|_| member.returns_view()), client_copy) {
            (Some(view), _) => member.view_response(&row.set, view),
            (None, Some(copy)) => Response::Written {
                context: editing::context_after(copy, dot_and_timestamp, row.set.context()),
            },
            (None, None) => Response::Written { context: row.set.context().clone() },
        };
        let applied_key = member.item.idempotency.map(|key| (key, dot_and_timestamp.1));
        let operation = PlannedOperation { row, retry_dot, applied_key, response };

        match view_to_validate {
            Some(view) => {
                let new = Some((view.body, view.content_type));
                let expires_at_us = expires.map(|expiry| expiry.at_us);
                let operation = Some(Box::new(operation));
                self.start_validation(io, id, (new, expires_at_us), previous_view, operation);
            }
            None => self.finish_operation(io, id, Ok(operation)),
        }
    }

    /// Records the outcome for a group's first waiting member, and continues with the next.
    pub(super) fn finish_operation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        outcome: Result<PlannedOperation, Rejection>,
    ) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let group = request.group_mut();
        let Some(member) = group.waiting.pop_front() else {
            // The whole group has timed out.
            return self.commit_group(io, id);
        };
        let response = match outcome {
            Ok(operation) => {
                group.row = operation.row;
                group.retry_dot = operation.retry_dot;
                group.applied_keys.extend(operation.applied_key);
                operation.response
            }
            Err(rejection) if group.planned.is_empty() => {
                self.reject(io, member, rejection);
                return self.apply_next_operation(io, id);
            }
            // The rejection may depend on earlier operations, so it waits for their commit.
            Err(rejection) => Response::Rejected(rejection),
        };
        group.planned.push(member);
        if let Some(member) = self.requests.get_mut(&member) {
            member.success_response = Some(response);
        }
        self.apply_next_operation(io, id);
    }
}

impl PendingRequest {
    /// Returns whether this is an operation whose retries the table's module detects; see
    /// [`ClusterView::deduplicates_operations`](crate::cluster::ClusterView::deduplicates_operations).
    pub(super) fn is_deduplicated_by_module(&self, io: &Io<'_>) -> bool {
        self.item.operation.is_operation()
            && self.document_edit().is_none()
            && io.cluster.deduplicates_operations(&self.table)
    }

    /// Builds the module call that applies this request's operation to the row of its group.
    fn operation_call(
        &self,
        io: &mut Io<'_>,
        group: &Group,
    ) -> Result<(ModuleRequest, RunningOperation), Rejection> {
        let (ItemOperation::ApplyOperation { operation: body, .. }
        | ItemOperation::Edit(DocumentEdit { body, .. })) = &self.item.operation
        else {
            unreachable!("operations are not grouped with other writes");
        };
        let Some(module) = &self.table.module else {
            let name = self.table.definition.reconciler.as_deref().unwrap_or("none");
            return Err(Rejection::NotReady(format!("reconciler {name} is not loaded yet")));
        };
        let max_actors = self.table.definition.max_actors as usize;
        let grace_us = io.repair_settings.tombstone_grace_ms.saturating_mul(1_000);
        let purge_horizon_us = io.now.wall_us.saturating_sub(grace_us);
        let expires = self.operation_expiry(io, &group.row.set);
        let created_at_us = expires.map_or(0, |expiry| expiry.created_at_us);
        let edit_base = self.document_edit().map(|edit| {
            edit.resolve_base(group.row.set.context(), created_at_us, max_actors, purge_horizon_us)
        });
        let edit_base = edit_base.transpose()?;
        let body = match &self.item.operation {
            ItemOperation::Edit(clear) if !self.table.is_editable() => {
                clear.resolve_clear(group.row.set.context(), max_actors, purge_horizon_us)?.encode()
            }
            _ => body.clone(),
        };

        // Mint the dot, for a contested key under the retry actor.
        let key = self.item.idempotency.filter(|_| group.module_deduplicates);
        let is_contested = key.is_some_and(|key| group.contested_keys.contains(&key.key_hash()))
            && !is_planted(PlantedBug::ContestedRetryUsesMainActor);
        let (mut row, mut other_dot) = (group.row.clone(), group.retry_dot);
        self.enter_incarnation(io, &mut row.set)?;
        if is_contested {
            std::mem::swap(&mut row.last_minted, &mut other_dot);
        }
        let (mut row, dot, written_at_us) =
            prepare_operation(row, expires, io.mint_params(), io.cluster_time_us());
        if is_contested {
            std::mem::swap(&mut row.last_minted, &mut other_dot);
        }

        let change = self.expiry_change(io, &row.set, written_at_us);
        let expires = expires.map(|expiry| Expiry { change, ..expiry });
        let operation_id = key
            .filter(|_| !is_planted(PlantedBug::OperationIdsOmitted))
            .map(IdempotencyRecord::operation_id);
        let call = ModuleRequest {
            operation: Some(Operation { body, edit_base, dot, written_at_us, operation_id }),
            render: self.needs_view(),
            ..self.module_request(module, &row.set)
        };
        let dot_and_timestamp = (dot, written_at_us);
        Ok((call, RunningOperation { row, retry_dot: other_dot, dot_and_timestamp, expires }))
    }

    /// Records the incarnation of a Yjs document. Fails if the operation is for an earlier one.
    fn enter_incarnation(&self, io: &Io<'_>, set: &mut SiblingSet) -> Result<(), Rejection> {
        let expected = match self.item.operation {
            ItemOperation::ApplyOperation { incarnation, .. } => incarnation,
            _ => None,
        };
        let is_built_in = self.table.module.as_ref().is_some_and(|module| module.built_in);
        let is_yjs = is_built_in && self.table.definition.reconciler.as_deref() == Some(YJS);
        if expected.is_none() && !is_yjs {
            return Ok(());
        }
        let incarnation = ItemIncarnation::of(set, io.cluster_time_us());
        if expected.is_some_and(|expected| expected < incarnation) {
            let reason = "the item was deleted or has expired; read it again";
            return Err(Rejection::NotReady(reason.to_owned()));
        }
        if io.cluster.membership.all_support_format(INCARNATION_FORMAT_VERSION) {
            incarnation.record_in(set);
        }
        Ok(())
    }

    /// Returns whether the client wants the item's value in the response to its operation.
    fn returns_view(&self) -> bool {
        !matches!(
            self.item.operation,
            ItemOperation::ApplyOperation { minimal_response: true, .. }
                | ItemOperation::Edit(DocumentEdit { minimal_response: true, .. })
        )
    }

    /// Returns whether the operation's result must be rendered.
    fn needs_view(&self) -> bool {
        self.returns_view() || has_rules(&self.table)
    }

    /// Returns the edit of an editable type, or `None` for any other request, including a `clear`.
    fn document_edit(&self) -> Option<&DocumentEdit> {
        match &self.item.operation {
            ItemOperation::Edit(edit) if self.table.is_editable() => Some(edit),
            _ => None,
        }
    }

    /// Returns the context of the copy that the client of an editable item keeps, or `None` if the
    /// response has a view or the item is not editable.
    fn client_copy(&self) -> Option<Context> {
        (self.table.is_editable() && !self.returns_view()).then(|| {
            self.document_edit().map(|edit| edit.client_context.clone()).unwrap_or_default()
        })
    }

    /// Returns the record of the change that determines the expiry after an operation at
    /// `written_at_us`. It is needed only where some operations keep the expiry.
    fn expiry_change(
        &self,
        io: &Io<'_>,
        set: &SiblingSet,
        written_at_us: u64,
    ) -> Option<ExpiryChange> {
        let has_default_ttl = self.table.definition.expire_after.is_some();
        if self.item.expires_at_us.is_none() && !has_default_ttl {
            return merged_expiry(&self.table, set)?.change;
        }
        let needs_record = set.has_expiry_changes()
            || !has_default_ttl
                && io.cluster.membership.all_support_format(EXPIRY_CHANGE_FORMAT_VERSION);
        needs_record.then(|| ExpiryChange::replacing(set, written_at_us))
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
    use kinfold_causality::context::ContextLimits;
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
        *row = plan_operation(
            planned,
            (dot, written_at_us),
            Default::default(),
            expires,
            None,
            ContextLimits::NONE,
        );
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
