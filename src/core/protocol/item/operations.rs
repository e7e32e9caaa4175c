//! Plans one CRDT operation, with its module call, or one delete without a context: the row and the
//! response that result.
//!
//! See [`idempotency`](kinfold_causality::idempotency) for how retries are detected.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::{Expiry, ExpiryChange};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::siblings::{SiblingSet, Version};

use super::change::Change;
use super::envelope::Target;
use super::kept_expiry::KeptExpiry;
use super::rendering::{STATE_CONTENT_TYPE, merged_expiry, module_request, read_request};
use super::validation;
use crate::editing::documents::{self, WriteReport, WriteWarning};
use crate::editing::{self, DocumentEdit, decimals, deletion};
use crate::effect::{self, ModuleRequest, ModuleResponse, OperationFault};
use crate::io::Io;
use crate::message::{ItemOperation, Rejection, Response, ValueResponse};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{
    MintParams, OperationKey, Row, mint_operation_dot, plan_operation, plan_write,
};
use crate::write_validation::{CheckStep, has_rules};

/// An operation that the module is applying.
pub(super) struct RunningOperation {
    row: Row,
    dot_and_timestamp: (Dot, u64),
    /// The item's expiry after the operation.
    expires: Option<Expiry>,
    /// Whether the operation must keep an expiry that the item no longer has.
    is_expiry_unknown: bool,
    state_content_type: &'static str,
    is_deduplicated_by_module: bool,
}

/// The result of an operation, which its group stores if the view is valid.
pub(super) struct PlannedOperation {
    pub row: Row,
    pub applied_key: Option<(IdempotencyRecord, u64)>,
    pub response: Response,
}

#[derive(Clone, Copy)]
enum OperationKind<'a> {
    /// Applies to the current state, unless the item has a later incarnation.
    Apply { body: &'a Bytes, incarnation: Option<ItemIncarnation> },
    /// Changes a text, list or document, relative to the version that the client read.
    Edit(&'a DocumentEdit),
    /// Removes the elements that the client read. It travels as an edit of a type that has none.
    Clear(&'a DocumentEdit),
}

/// A write that a data type's module applies to the item's state.
pub(super) struct Operation<'a> {
    kind: OperationKind<'a>,
    /// Whether the client wants the item's value in the response.
    returns_view: bool,
    change: &'a Change,
    target: &'a Target,
}

impl<'a> Operation<'a> {
    /// Returns `None` for a put, a delete or a restore.
    pub fn new(change: &'a Change, target: &'a Target) -> Option<Self> {
        let (kind, minimal_response) = match &change.operation {
            ItemOperation::ApplyOperation { operation: body, minimal_response, incarnation } => {
                (OperationKind::Apply { body, incarnation: *incarnation }, *minimal_response)
            }
            ItemOperation::Edit(edit) if target.table.is_editable() => {
                (OperationKind::Edit(edit), edit.minimal_response)
            }
            ItemOperation::Edit(clear) => (OperationKind::Clear(clear), clear.minimal_response),
            _ => return None,
        };
        Some(Operation { kind, returns_view: !minimal_response, change, target })
    }

    /// Returns whether the table's module detects this operation's retries; see
    /// [`ClusterView::deduplicates_operations`](crate::cluster::ClusterView::deduplicates_operations).
    pub fn is_deduplicated_by_module(&self, io: &Io<'_>) -> bool {
        !matches!(self.kind, OperationKind::Edit(_))
            && io.cluster.deduplicates_operations(&self.target.table)
    }

    /// Builds the module call that applies the operation to `row`, which may be from a partial read.
    pub fn start(
        &self,
        io: &Io<'_>,
        (row, is_partial): (&Row, bool),
        mint_params: MintParams,
    ) -> Result<(ModuleRequest, RunningOperation), Rejection> {
        let Target { table, key, .. } = self.target;
        let Some(module) = &table.module else {
            let name = table.definition.reconciler.as_deref().unwrap_or("none");
            return Err(Rejection::NotReady(format!("reconciler {name} is not loaded yet")));
        };
        let max_actors = table.definition.max_actors as usize;
        let grace_us = io.repair_settings.tombstone_grace_ms.saturating_mul(1_000);
        let purge_horizon_us = io.now.wall_us.saturating_sub(grace_us);
        let kept_expiry = self.kept_expiry(io, &row.set);
        let is_gone = row.set.is_absent() || row.set.is_expired(io.cluster_time_us());
        let is_expiry_unknown = kept_expiry == Some(KeptExpiry::Unknown)
            || is_gone && self.would_drop_expiry(io, &row.set);
        let keeps_expiry = matches!(kept_expiry, Some(KeptExpiry::At(_)));
        let expires = self.operation_expiry(io, &row.set, keeps_expiry);
        let (context, created_at_us) =
            (row.set.context(), expires.map_or(0, |expiry| expiry.created_at_us));
        let resolve = |edit: &DocumentEdit| {
            edit.resolve_base(context, created_at_us, max_actors, purge_horizon_us)
        };
        let document_base = |edit| {
            let item = (context, self.incarnation(io, &row.set), is_gone);
            let limits = (max_actors, io.cluster.membership.item_format_version(table));
            let mut base = documents::resolve_base(edit, item, limits, resolve)?;
            base.document.may_be_duplicate = is_partial && self.change.idempotency.is_some();
            Ok::<_, Rejection>(Some(base))
        };
        let (body, edit_base) = match self.kind {
            OperationKind::Apply { body, .. } if table.has_documents() => {
                (body.clone(), document_base(None)?)
            }
            OperationKind::Edit(edit) if table.has_documents() => {
                (edit.body.clone(), document_base(Some(edit))?)
            }
            OperationKind::Apply { body, .. } => (body.clone(), None),
            OperationKind::Edit(edit) => (edit.body.clone(), Some(resolve(edit)?)),
            OperationKind::Clear(clear) => {
                (clear.resolve_clear(context, max_actors, purge_horizon_us)?.encode(), None)
            }
        };

        // The next incarnation hides the tombstone from the module, so the values must go with it.
        let has_lost_to_delete = deletion::has_lost_to_delete(table, &row.set);
        let mut row = row.clone();
        self.enter_incarnation(io, &mut row.set)?;
        let (mut row, dot, written_at_us) =
            prepare_operation(row, expires, mint_params, io.cluster_time_us());
        if has_lost_to_delete {
            row.set = row.set.without_versions();
        }
        let change = self.expiry_change(&row.set, written_at_us, keeps_expiry);
        let expires = expires.map(|expiry| Expiry { change, ..expiry });
        let is_deduplicated_by_module = self.is_deduplicated_by_module(io);
        let needs_id = is_deduplicated_by_module || table.has_documents();
        let operation_id = (self.change.idempotency)
            .filter(|_| needs_id && !is_planted(PlantedBug::OperationIdsOmitted))
            .map(IdempotencyRecord::operation_id);
        let call = ModuleRequest {
            operation: Some(effect::Operation {
                body,
                edit_base,
                dot,
                written_at_us,
                operation_id,
            }),
            render: self.needs_view(),
            ..module_request(table, key, module, &row.set)
        };
        let has_decimals = table.has_documents() && decimals::applies_to(&call);
        let running = RunningOperation {
            row,
            dot_and_timestamp: (dot, written_at_us),
            expires,
            is_expiry_unknown,
            state_content_type: if has_decimals {
                decimals::STATE_CONTENT_TYPE
            } else {
                STATE_CONTENT_TYPE
            },
            is_deduplicated_by_module,
        };
        Ok((call, running))
    }

    /// Builds the row and the response from the module's reply. Also returns the first step of their
    /// validation, if the table has rules.
    pub fn finish(
        &self,
        io: &Io<'_>,
        running: RunningOperation,
        reply: ModuleResponse,
    ) -> Result<(PlannedOperation, Option<CheckStep>), Rejection> {
        let (state, view, report) = match reply {
            ModuleResponse::Done { value: Some(state), view, report }
                if view.is_some() || !self.needs_view() =>
            {
                let report = report.map(|report| *report).unwrap_or_default();
                ((state, Arc::from(running.state_content_type)), view, report)
            }
            reply => return Err(to_rejection(reply)),
        };
        // The module's rejection comes first, because a client retries this one. Where deletes win, that
        // retry would create the item again.
        if running.is_expiry_unknown {
            return Err(Rejection::VersionTooOld);
        }
        let Target { table, key, .. } = self.target;
        let RunningOperation { row, dot_and_timestamp, expires, is_deduplicated_by_module, .. } =
            running;
        let first_check = view.as_ref().filter(|_| has_rules(table)).map(|view| {
            let previous_view = (table.module.as_ref())
                .filter(|_| table.definition.json_schema.is_some() && !row.set.is_absent())
                .map(|module| Box::new(read_request(table, key, module, &row.set)));
            let new = Some((view.body.clone(), view.content_type.clone()));
            validation::first_step(
                io,
                self.target,
                new,
                expires.map(|expiry| expiry.at_us),
                previous_view,
            )
        });
        // A client that creates an item has missed none of its contents.
        let creates_item = |copy: &Context| {
            matches!(ClientBase::of(copy), ClientBase::None | ClientBase::Absent)
                && row.set.is_absent()
        };
        let has_all = |copy: &Context| creates_item(copy) || report.is_copy_complete;
        let client_copy = self
            .client_copy()
            .map(|copy| if has_all(&copy) { row.set.context().clone() } else { copy });
        let limits = io.cluster.context_limits(key);
        let unseen_actors = client_copy.as_ref().filter(|_| table.has_documents()).map(|copy| {
            documents::unseen_actors_of_full_context(copy, row.set.context(), limits.max_actors)
        });
        let operation_key = match self.change.idempotency {
            None => OperationKey::None,
            Some(key) if is_deduplicated_by_module => OperationKey::CheckedByModule(key),
            Some(key) => OperationKey::CheckedByReplicas(key),
        };
        let ((dot, written_at_us), (state, content_type)) = (dot_and_timestamp, state);
        let version = Version { expires, ..Version::new(Some(state), content_type, written_at_us) };
        let row = plan_operation(row, (dot, version), operation_key, limits);
        let set = &row.set;
        let response = match (view.filter(|_| self.returns_view), client_copy) {
            (Some(view), _) => Response::Value(ValueResponse {
                value: view.body,
                content_type: view.content_type,
                context: set.context().clone(),
                siblings: 1,
                hash: set.hash(),
                merged_by: None,
                expires_at_us: set.expires_at_us(),
                written_at_us: Some(set.newest_us()),
                conflicts: view.conflicts,
            }),
            // A patch without a context leaves its client with no copy of the document.
            (None, Some(copy)) if copy.is_empty() && table.has_documents() && !self.is_put() => {
                Response::Written { context: copy }
            }
            (None, Some(copy)) => {
                // If this write has truncated one of those, the client must read again.
                let is_overstated = unseen_actors
                    .into_iter()
                    .flatten()
                    .any(|actor| set.context().max_counter(actor) == 0);
                let context = editing::context_after(copy, dot_and_timestamp, set.context());
                Response::Written { context: if is_overstated { Context::new() } else { context } }
            }
            (None, None) => Response::Written { context: set.context().clone() },
        };
        let response = response.with_warnings(self.warnings(report));
        let applied_key = self.change.idempotency.map(|key| (key, dot_and_timestamp.1));
        Ok((PlannedOperation { row, applied_key, response }, first_check))
    }

    fn is_put(&self) -> bool {
        matches!(self.kind, OperationKind::Edit(edit) if edit.is_full_document)
    }

    /// Returns the warnings that follow from a document type's report.
    fn warnings(&self, report: WriteReport) -> Vec<WriteWarning> {
        let is_sum_unsafe =
            report.changes_sum && self.is_put() && self.change.idempotency.is_none();
        let mut warnings = Vec::from_iter(report.kept_field.map(WriteWarning::FieldKept));
        warnings.extend(is_sum_unsafe.then_some(WriteWarning::SumWithoutKey));
        warnings
    }

    /// Returns the incarnation to which the operation belongs.
    fn incarnation(&self, io: &Io<'_>, set: &SiblingSet) -> ItemIncarnation {
        // An expiry leaves no tombstone, whose timestamp would separate a read before it from one after it.
        let follows_expiry =
            self.target.table.has_documents() && set.is_expired(io.cluster_time_us());
        if follows_expiry {
            ItemIncarnation::after(&set.context().after_expiry())
        } else {
            ItemIncarnation::of(set, io.cluster_time_us())
        }
    }

    /// Records the item's incarnation, if its table has them. Fails if the operation is for an earlier one.
    fn enter_incarnation(&self, io: &Io<'_>, set: &mut SiblingSet) -> Result<(), Rejection> {
        let expected = match self.kind {
            OperationKind::Apply { incarnation, .. } => incarnation,
            _ => None,
        };
        if expected.is_none() && !self.target.table.has_incarnations() {
            return Ok(());
        }
        let incarnation = self.incarnation(io, set);
        if expected.is_some_and(|expected| expected < incarnation) {
            let reason = "the item was deleted or has expired; read it again";
            return Err(Rejection::NotReady(reason.to_owned()));
        }
        set.record_incarnation(incarnation);
        Ok(())
    }

    /// Returns whether the operation's result must be rendered.
    fn needs_view(&self) -> bool {
        self.returns_view || has_rules(&self.target.table)
    }

    /// Returns the context of the copy that the client of an editable item keeps, or `None` if the
    /// response has a view or the item is not editable.
    pub fn client_copy(&self) -> Option<Context> {
        (self.target.table.is_editable() && !self.returns_view).then(|| match self.kind {
            OperationKind::Edit(edit) => edit.client_context.clone(),
            _ => Context::default(),
        })
    }

    /// Returns what the operation keeps of the item's expiry, or `None` without `expires=keep`.
    fn kept_expiry(&self, io: &Io<'_>, set: &SiblingSet) -> Option<KeptExpiry> {
        self.change.keeps_expiry().then(|| {
            let read = self.change.operation.client_context().cloned().unwrap_or_default();
            KeptExpiry::of(&self.target.table, set, &read, io.cluster_time_us())
        })
    }

    /// Returns whether an edit would restore a document without the TTL that it had. The edit of an existing
    /// one keeps that, unless the request or the table sets another.
    fn would_drop_expiry(&self, io: &Io<'_>, set: &SiblingSet) -> bool {
        let table = &self.target.table;
        let OperationKind::Edit(edit) = self.kind else { return false };
        table.has_documents()
            && self.change.expiry_us(io, table).is_none()
            && KeptExpiry::of(table, set, &edit.client_context, io.cluster_time_us())
                == KeptExpiry::Unknown
    }

    /// Returns the record of the change that determines the expiry after an operation at
    /// `written_at_us`. It is needed only where some operations keep the expiry.
    fn expiry_change(
        &self,
        set: &SiblingSet,
        written_at_us: u64,
        keeps_expiry: bool,
    ) -> Option<ExpiryChange> {
        let has_default_ttl = self.target.table.definition.expire_after.is_some();
        if keeps_expiry || self.change.requested_expiry_us().is_none() && !has_default_ttl {
            return merged_expiry(&self.target.table, set)?.change;
        }
        let needs_record = set.has_expiry_changes() || !has_default_ttl;
        needs_record.then(|| ExpiryChange::replacing(set, written_at_us))
    }

    /// Returns the item's expiry after a CRDT operation. Unless it `keeps_expiry`, uses the request's
    /// TTL if set, then the table's default TTL, and otherwise the current expiry. Returns `None` if no
    /// expiry metadata is needed.
    fn operation_expiry(
        &self,
        io: &Io<'_>,
        set: &SiblingSet,
        keeps_expiry: bool,
    ) -> Option<Expiry> {
        let now_us = io.cluster_time_us();
        let creates_item = set.is_absent()
            || set.is_expired(now_us)
            || deletion::has_lost_to_delete(&self.target.table, set);
        let current_expiry = merged_expiry(&self.target.table, set).filter(|_| !creates_item);
        let at_us = self
            .change
            .expiry_us(io, &self.target.table)
            .filter(|_| !keeps_expiry)
            .or(current_expiry.map(|expiry| expiry.at_us));
        let had_ttl =
            set.is_expired(now_us) || set.expires_at_us().is_some() || set.created_at_us() > 0;
        if at_us.is_none() && !had_ttl {
            return None;
        }
        let created_at_us = if creates_item { now_us } else { set.created_at_us() };
        Some(Expiry::new(at_us, created_at_us))
    }
}

/// Plans a delete of everything in `row`. Returns it with the first step of its validation, if the table
/// has rules, or else the response for an absent item.
#[expect(clippy::result_large_err, reason = "the planned row is larger")]
pub(super) fn plan_delete(
    io: &Io<'_>,
    (change, target): (&Change, &Target),
    row: &Row,
    mint_params: MintParams,
) -> Result<(PlannedOperation, Option<CheckStep>), Response> {
    let (table, set) = (&target.table, &row.set);
    if set.is_absent() || table.has_expired(set, io.cluster_time_us()) {
        return Err(Response::Absent { context: (!set.is_empty()).then(|| set.context().clone()) });
    }
    let delete = change.client_write(io, table, set.context().clone());
    let (mut row, _) = plan_write(row.clone(), &delete, &mint_params);
    let applied_key = change.idempotency.map(|key| (key, row.set.newest_us()));
    row.set.truncate(io.cluster.context_limits(&target.key));
    let response = Response::Written { context: row.set.context().clone() };
    let first_check =
        has_rules(table).then(|| validation::first_step(io, target, None, None, None));
    Ok((PlannedOperation { row, applied_key, response }, first_check))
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
        ModuleResponse::BadOperation { reason, fault } => match fault {
            OperationFault::Malformed | OperationFault::Other => Rejection::BadOperation(reason),
            OperationFault::Conflict => Rejection::PatchConflict(reason),
            OperationFault::Unprocessable => Rejection::ValueRejected(reason),
            OperationFault::VersionTooOld => Rejection::VersionTooOld,
            OperationFault::Deleted => Rejection::ItemDeleted,
        },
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
        let version =
            Version { expires, ..Version::new(Some(Bytes::new()), Arc::default(), written_at_us) };
        *row = plan_operation(planned, (dot, version), OperationKey::None, ContextLimits::NONE);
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
