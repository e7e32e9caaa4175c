//! Plans one CRDT operation, with its module call: the row and the response that result.
//!
//! See [`idempotency`](kinfold_causality::idempotency) for how retries are detected.

use bytes::Bytes;
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::{Expiry, ExpiryChange, RequestedExpiry};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::lifecycle::{ConflictRule, KeptExpiry, Lifecycle};
use kinfold_causality::siblings::Version;
use kinfold_causality::tombstone::TombstoneRecord;

use super::change::Change;
use super::envelope::Target;
use super::kept_expiry::kept_expiry;
use super::rendering::{STATE_CONTENT_TYPE, module_request, read_request};
use super::{deletes, validation};
use crate::editing::documents::{self, WriteWarning};
use crate::editing::preconditions::{WriteFacts, WriteKind};
use crate::editing::removal_scope::Removal;
use crate::editing::{self, DocumentEdit, EditBase, decimals, operation_arrays};
use crate::effect::{self, ModuleRequest, ModuleResponse, OperationFault};
use crate::format::operation_body::{VERSION_TOO_OLD, inseparable_writes};
use crate::io::Io;
use crate::message::{ItemOperation, Rejection, Response, ValueResponse};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{MintParams, OperationKey, Row, mint_operation_dot, plan_operation};
use crate::write_validation::{CheckStep, has_rules};

/// An operation that the module is applying.
pub(super) struct RunningOperation {
    row: Row,
    dot: Dot,
    /// The version that results, but for its value.
    version: Version,
    /// Whether the operation must keep an expiry that the item no longer has.
    is_expiry_unknown: bool,
    /// Whether the operation is a delete whose client has read the whole item.
    leaves_tombstone: bool,
    is_deduplicated_by_module: bool,
    facts: WriteFacts,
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
    /// Removes elements that the client read. It travels as an edit of a type that has none.
    Remove(&'a DocumentEdit),
    /// Clears what the client of a delete has read, or without a context everything.
    Delete(Option<&'a Context>),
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
            ItemOperation::Edit(removal) => {
                (OperationKind::Remove(removal), removal.minimal_response)
            }
            _ => return None,
        };
        Some(Operation { kind, returns_view: !minimal_response, change, target })
    }

    /// Returns the operation that stands for a delete which [needs a clear](deletes::needs_clear).
    pub fn clear_for_delete(change: &'a Change, target: &'a Target) -> Self {
        Operation {
            kind: OperationKind::Delete(deletes::read_of(change)),
            returns_view: false,
            change,
            target,
        }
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
        let item = table.lifecycle(&row.set, io.cluster_time_us());
        self.check_incarnation(&item)?;
        let facts = WriteFacts {
            kind: self.write_kind(),
            item_exists: item.exists(),
            has_idempotency_key: self.change.idempotency.is_some(),
            has_read_quorum: !is_partial,
        };
        facts.check_request(table)?;
        let (new_expiry_us, is_expiry_unknown) = self.new_expiry_us(io, &item);
        let expires = item.expiry_of_operation(new_expiry_us);
        let created_at_us = expires.map_or(0, |expiry| expiry.created_at_us);
        let (body, edit_base) = self.module_input(io, (&item, created_at_us), is_partial)?;

        // See `mint_dot` for why an expiry ends the actor.
        let resumes_actor = !item.has_expired() && !self.follows_unseen_additions(io, row);
        let base = Row {
            last_minted: row.last_minted.filter(|_| resumes_actor),
            set: item.base_of_write(),
        };
        let (base, dot, written_at_us) = mint_dot(base, created_at_us, mint_params);
        let lineage = item.lineage_of_operation(new_expiry_us, (dot, written_at_us));
        // The previous release needs its own record of the change.
        let change = lineage.is_none().then(|| {
            let has_default_ttl = table.definition.expire_after.is_some();
            ExpiryChange::of_operation(
                &base.set,
                (written_at_us, new_expiry_us.is_some()),
                has_default_ttl,
            )
        });
        let expires = expires.map(|expiry| Expiry { change: change.flatten(), ..expiry });
        let is_deduplicated_by_module = self.is_deduplicated_by_module(io);
        // An id makes the insertions of a write its own, whereas a replacement says what the arrays are.
        let needs_id = is_deduplicated_by_module
            || table.has_documents() && facts.kind != WriteKind::Replacement;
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
            ..module_request(table, key, module, &base.set)
        };
        let has_decimals = table.has_documents() && decimals::applies_to(&call);
        let content_type =
            if has_decimals { decimals::STATE_CONTENT_TYPE } else { STATE_CONTENT_TYPE };
        let leaves_tombstone = matches!(self.kind, OperationKind::Delete(read)
            if !item.exists() || read.is_none_or(|read| !editing::has_unseen_writes(read, item.context())));
        let running = RunningOperation {
            row: base,
            dot,
            version: Version {
                expires,
                lineage,
                ..Version::new(None, content_type.into(), written_at_us)
            },
            is_expiry_unknown,
            leaves_tombstone,
            is_deduplicated_by_module,
            facts,
        };
        Ok((call, running))
    }

    /// Returns the operation as the module receives it, and what an edit refers to. `created_at_us` is
    /// the [creation time](Expiry::created_at_us) of the resulting version.
    fn module_input(
        &self,
        io: &Io<'_>,
        (item, created_at_us): (&Lifecycle<'_>, u64),
        is_partial: bool,
    ) -> Result<(Bytes, Option<EditBase>), Rejection> {
        let (table, context) = (&self.target.table, item.context());
        let max_actors = table.definition.max_actors as usize;
        let grace_us = io.repair_settings.tombstone_grace_ms.saturating_mul(1_000);
        let purge_horizon_us = io.timestamp_us().saturating_sub(grace_us);
        let resolve = |edit: &DocumentEdit| {
            edit.resolve_base(context, created_at_us, max_actors, purge_horizon_us)
        };
        let document_base = |edit: Option<&DocumentEdit>| {
            let limits = (max_actors, table.item_format_version());
            let mut base = documents::resolve_base(edit, item, limits, resolve)?;
            base.document.may_be_duplicate = is_partial && self.change.idempotency.is_some();
            Ok::<_, Rejection>(Some(base))
        };
        let scope = |removal: &DocumentEdit, is_clear: bool| {
            // A counter cannot subtract the additions that it has yet to receive.
            let needs_writes = !is_clear || table.has_built_in(&["pn-counter"]);
            removal.resolve_removal(context, (max_actors, purge_horizon_us), needs_writes)
        };
        let replacement;
        let kind = match self.kind {
            OperationKind::Edit(edit) if edit.is_replacement && item.exists() => {
                replacement = DocumentEdit { client_context: context.clone(), ..edit.clone() };
                OperationKind::Edit(&replacement)
            }
            kind => kind,
        };
        Ok(match kind {
            OperationKind::Apply { body, .. } if table.has_documents() => {
                (body.clone(), document_base(None)?)
            }
            OperationKind::Edit(edit) if table.has_documents() => {
                (edit.body.clone(), document_base(Some(edit))?)
            }
            OperationKind::Apply { body, .. } => {
                operation_arrays::check_supported(table, body)?;
                (body.clone(), None)
            }
            OperationKind::Edit(edit) => (edit.body.clone(), Some(resolve(edit)?)),
            OperationKind::Remove(removal)
                if Removal::of(&removal.body) == Some(Removal::Everything) =>
            {
                (scope(removal, true)?.encode_clear(), None)
            }
            OperationKind::Remove(removal) => {
                (scope(removal, false)?.encode_with(&removal.body), None)
            }
            OperationKind::Delete(read) => {
                // A counter that is deleted has no later additions to keep.
                let client_context = read.filter(|_| item.exists()).unwrap_or(context).clone();
                (
                    scope(&DocumentEdit { client_context, ..DocumentEdit::default() }, true)?
                        .encode_clear(),
                    None,
                )
            }
        })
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
                (state, view, report)
            }
            reply => return Err(to_rejection(reply)),
        };
        // The module's rejection comes first, because a client retries this one. Where deletes win, that
        // retry would create the item again.
        if running.is_expiry_unknown {
            return Err(Rejection::VersionTooOld);
        }
        let Target { table, key, .. } = self.target;
        running.facts.check_report(table, &report)?;
        if let OperationKind::Delete(read) = self.kind {
            return Ok(self.finish_delete(io, (running, state), read));
        }
        let (limits, operation_key) = (io.cluster.context_limits(key), self.key(&running));
        let RunningOperation { row, dot, version, facts, .. } = running;
        let (dot_and_timestamp, expires) = ((dot, version.written_at_us), version.expires);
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
        let is_from_current = matches!(facts.kind, WriteKind::BlindPut | WriteKind::Replacement);
        let has_all = |copy: &Context| is_from_current || creates_item(copy);
        let client_copy = self
            .client_copy()
            .map(|copy| if has_all(&copy) { row.set.context().clone() } else { copy });

        let unseen_actors = client_copy.as_ref().filter(|_| table.has_documents()).map(|copy| {
            documents::unseen_actors_of_full_context(copy, row.set.context(), limits.max_actors)
        });
        let version = Version { value: Some(state), ..version };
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
            (None, Some(copy))
                if copy.is_empty()
                    && table.has_documents()
                    && facts.kind == WriteKind::Operation =>
            {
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
        let response =
            response.with_warnings(Vec::from_iter(report.kept_field.map(WriteWarning::FieldKept)));
        let applied_key = self.change.idempotency.map(|key| (key, dot_and_timestamp.1));
        Ok((PlannedOperation { row, applied_key, response }, first_check))
    }

    /// Like [`Self::finish`] for a delete, whose module has returned the cleared `state`.
    fn finish_delete(
        &self,
        io: &Io<'_>,
        (running, state): (RunningOperation, Bytes),
        read: Option<&Context>,
    ) -> (PlannedOperation, Option<CheckStep>) {
        let (operation_key, limits) =
            (self.key(&running), io.cluster.context_limits(&self.target.key));
        let RunningOperation { row, dot, version, leaves_tombstone, .. } = running;
        let written_at_us = version.written_at_us;
        let version = if leaves_tombstone {
            // The metadata shows a later write with `expires=keep` that the item had a TTL.
            let expires = version.expires.map(|expiry| Expiry::new(None, expiry.created_at_us));
            Version {
                expires,
                ..Version::new(None, TombstoneRecord::EmptiedState(state).encode(), written_at_us)
            }
        } else {
            Version { value: Some(state), ..version }
        };
        let row = plan_operation(row, (dot, version), operation_key, limits);
        // The client has not seen what remains.
        let context = read.filter(|_| !leaves_tombstone).unwrap_or(row.set.context()).clone();
        let applied_key = self.change.idempotency.map(|key| (key, written_at_us));
        let first_check = has_rules(&self.target.table)
            .then(|| validation::first_step(io, self.target, None, None, None));
        (
            PlannedOperation { row, applied_key, response: Response::Written { context } },
            first_check,
        )
    }

    fn key(&self, running: &RunningOperation) -> OperationKey {
        match self.change.idempotency {
            None => OperationKey::None,
            // Two tombstones would each take the other for the first attempt, and drop themselves.
            Some(key) if running.is_deduplicated_by_module && !running.leaves_tombstone => {
                OperationKey::CheckedByModule(key)
            }
            Some(key) => OperationKey::CheckedByReplicas(key),
        }
    }

    fn write_kind(&self) -> WriteKind {
        match self.kind {
            OperationKind::Edit(edit) if edit.is_replacement => WriteKind::Replacement,
            OperationKind::Edit(edit) if !edit.is_full_document => WriteKind::Operation,
            OperationKind::Edit(edit) if edit.client_context.is_empty() => WriteKind::BlindPut,
            OperationKind::Edit(_) => WriteKind::Save,
            _ => WriteKind::Operation,
        }
    }

    /// Fails if the operation is for an earlier incarnation, or must not create the item.
    fn check_incarnation(&self, item: &Lifecycle<'_>) -> Result<(), Rejection> {
        let (expected, is_patch_without_context) = match self.kind {
            OperationKind::Apply { incarnation, .. } => (incarnation, true),
            OperationKind::Edit(edit) => {
                (None, !edit.is_full_document && edit.client_context.is_empty())
            }
            OperationKind::Remove(_) | OperationKind::Delete(_) => (None, false),
        };
        if expected.is_some_and(|expected| expected < item.incarnation()) {
            let reason = "the item was deleted or has expired; read it again";
            return Err(Rejection::NotReady(reason.to_owned()));
        }
        // A purged item looks like one that never existed.
        let deletes_win =
            self.target.table.lifecycle_rules().conflict_rule == ConflictRule::DeleteWins;
        let may_create = !deletes_win
            || !is_patch_without_context
            || is_planted(PlantedBug::PatchCreatesPurgedItem);
        if item.exists() || may_create { Ok(()) } else { Err(Rejection::ItemDeleted) }
    }

    /// Returns whether this is a cart's `set` whose client has not seen all writes of this node. The
    /// state has no place for a `set` after the additions that it keeps, unless it has another actor.
    fn follows_unseen_additions(&self, io: &Io<'_>, row: &Row) -> bool {
        let (OperationKind::Remove(removal), Some(last_minted)) = (self.kind, row.last_minted)
        else {
            return false;
        };
        !removal.client_context.covers(last_minted.dot(io.me))
            && Removal::of(&removal.body) == Some(Removal::Quantity)
    }

    /// Returns whether the operation's result must be rendered.
    fn needs_view(&self) -> bool {
        self.returns_view
            || has_rules(&self.target.table) && !matches!(self.kind, OperationKind::Delete(_))
    }

    /// Returns the context of the copy that the client of an editable item keeps, or `None` if the
    /// response has a view or the item is not editable.
    fn client_copy(&self) -> Option<Context> {
        (self.target.table.is_editable() && !self.returns_view).then(|| match self.kind {
            OperationKind::Edit(edit) => edit.client_context.clone(),
            _ => Context::default(),
        })
    }

    /// Like [`Self::client_copy`], after a retry of an operation that the item already has.
    pub fn context_after_retry(&self, key: IdempotencyRecord, item: &Context) -> Option<Context> {
        let copy = self.client_copy()?;
        Some(match self.write_kind() {
            // The version that the first attempt has replaced is no longer known.
            WriteKind::Replacement => ClientBase::Lost.to_context(),
            _ => editing::context_after_retry(copy, key, item),
        })
    }

    /// Returns the expiry that the operation sets, or `None` if it keeps the item's or needs none. Also
    /// returns whether it would bring back what its client has read without the TTL that this had.
    fn new_expiry_us(&self, io: &Io<'_>, item: &Lifecycle<'_>) -> (Option<u64>, bool) {
        let table = &self.target.table;
        let kept = || {
            let read = self.change.operation.client_context().cloned().unwrap_or_default();
            kept_expiry(table, item, &read)
        };
        let expiry_us = self.change.expiry_us(io, table);
        match (self.kind, &self.change.expires) {
            (OperationKind::Delete(_), _) => (None, false),
            (_, RequestedExpiry::Keep) => match kept() {
                KeptExpiry::At(_) => (None, false),
                kept => (expiry_us, kept == KeptExpiry::Unknown),
            },
            // An edit keeps the TTL of an existing document, unless the request or the table sets another.
            (OperationKind::Edit(_), _) if table.has_documents() && expiry_us.is_none() => {
                (None, !item.exists() && kept() == KeptExpiry::Unknown)
            }
            _ => (expiry_us, false),
        }
    }
}

/// Returns the row to apply an operation to, with the operation's dot and timestamp.
///
/// Data types assume that an actor's state includes its earlier operations, unless a client removed
/// them. An actor therefore ends when the item expires: a concurrent write may have extended the
/// TTL, and a merge with it would drop those operations.
fn mint_dot(row: Row, created_at_us: u64, mut mint_params: MintParams) -> (Row, Dot, u64) {
    // After the clocks were ahead, every operation would otherwise seem to precede the item's creation.
    mint_params.now_us = mint_params.now_us.max(created_at_us);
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
            OperationFault::Malformed | OperationFault::Other => {
                match inseparable_writes(&reason) {
                    Some(explanation) => Rejection::PatchConflict(explanation.to_owned()),
                    None if reason == VERSION_TOO_OLD => Rejection::VersionTooOld,
                    None => Rejection::BadOperation(reason),
                }
            }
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
        let item = Lifecycle::new(Default::default(), &row.set, now_us);
        let base = Row {
            last_minted: row.last_minted.filter(|_| !item.has_expired()),
            set: item.base_of_write(),
        };
        let (planned, dot, written_at_us) = mint_dot(base, created_at_us, params);
        let version =
            Version { expires, ..Version::new(Some(Bytes::new()), "".into(), written_at_us) };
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
