//! Turns a sibling set into a client response, for both GETs and scans.
//!
//! Rendering never modifies the item. If the module fails or declines to merge, the siblings are
//! returned with the reason. If this node cannot run the module, the read is rejected instead:
//! clients treat a conflict as final, but retry a rejection.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::format::token;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::lifecycle::Lifecycle;
use kinfold_causality::siblings::{SiblingSet, StateHash, Version};
use kinfold_cluster::catalog::{LawCheckResult, ModuleInfo, Table};

use crate::editing::deletion::expand_tombstones;
use crate::editing::{DocumentEdit, decimals};
use crate::effect::{ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, Operation};
use crate::message::{Rejection, Response, ValueResponse};
use crate::planted_bugs::{PlantedBug, is_planted};

/// The media type of a CRDT's internal state, which clients never see.
pub(crate) const STATE_CONTENT_TYPE: &str = "application/octet-stream";

/// Returns the siblings as input for a merge module, sorted by [`Version::effective_dot`].
pub fn module_siblings(set: &SiblingSet) -> Vec<ModuleSibling> {
    let mut siblings: Vec<ModuleSibling> = set
        .siblings()
        .map(|(dot, version)| ModuleSibling {
            dot: version.effective_dot(dot),
            version: version.clone(),
        })
        .collect();
    siblings.sort_by_key(|sibling| sibling.dot);
    siblings
}

/// Chooses the media type of a merged value, since modules return only bytes. Takes the type of the
/// newest sibling whose bytes equal the merged value, or else of the newest non-tombstone sibling.
pub fn merged_content_type(siblings: &[ModuleSibling], value: &Bytes) -> Arc<str> {
    let newest_content_type = |predicate: &dyn Fn(&Version) -> bool| {
        siblings
            .iter()
            .filter(|sibling| predicate(&sibling.version))
            .max_by_key(|sibling| (sibling.version.written_at_us, sibling.dot))
            .map(|sibling| sibling.version.content_type.clone())
    };
    newest_content_type(&|version| version.value.as_ref() == Some(value))
        .or_else(|| newest_content_type(&|version| version.value.is_some()))
        .unwrap_or_else(|| Arc::from(STATE_CONTENT_TYPE))
}

/// The next step in building the response for an item.
pub(crate) enum RenderStep {
    /// The response is ready.
    Respond(Response),
    /// Run this module request, and pass its result to [`merged_response`].
    Merge(SiblingSet, Box<ModuleRequest>),
}

/// Returns the response for a sibling set, or the module request needed to merge it. `hash` is the
/// set's state hash. An item that has expired at `now_us` is absent.
pub(crate) fn render_item(
    table: &Table,
    key: &ItemKey,
    set: SiblingSet,
    hash: StateHash,
    now_us: u64,
) -> RenderStep {
    let item = table.lifecycle(&set, now_us);
    if item.needs_cluster_time() {
        return RenderStep::Respond(Response::Rejected(unknown_cluster_time()));
    }
    if !item.exists() {
        return RenderStep::Respond(absent_response(table, &set, item));
    }
    if let Err(rejection) = ensure_reconciler_known(table)
        && may_need_module(&set)
    {
        return RenderStep::Respond(Response::Rejected(rejection));
    }
    plan_rendering(table, key, set, hash)
}

/// Returns the rejection of a request for an item with a TTL, on a node that lacks the cluster's time.
pub(crate) fn unknown_cluster_time() -> Rejection {
    Rejection::NotReady(
        "the item has a TTL, and the node lacks the cluster's time until a peer responds; retry, \
         or use another node"
            .to_owned(),
    )
}

/// Returns the response for an item that does not exist.
pub(super) fn absent_response(table: &Table, set: &SiblingSet, item: Lifecycle<'_>) -> Response {
    let context = (!set.is_empty()).then(|| item.absence_context(read_context(table, set)));
    Response::Absent { context }
}

/// Fails if the table names a reconciler that is not in this node's catalog.
pub fn ensure_reconciler_known(table: &Table) -> Result<(), Rejection> {
    unknown_reconciler_reason(table).map_or(Ok(()), |reason| Err(Rejection::NotReady(reason)))
}

fn unknown_reconciler_reason(table: &Table) -> Option<String> {
    let name = table.definition.reconciler.as_ref().filter(|_| table.module.is_none())?;
    Some(if table.reconciler_deleted {
        format!("the reconciler {name} was deleted; upload it again, or give the table another")
    } else {
        format!("the reconciler {name} is not known on this node yet")
    })
}

/// Returns whether the item has a conflict, or a value that could be a data type's internal state.
fn may_need_module(set: &SiblingSet) -> bool {
    !set.is_absent() && (set.len() > 1 || has_state_content_type(set))
}

fn has_state_content_type(set: &SiblingSet) -> bool {
    set.siblings().any(|(_, version)| {
        [STATE_CONTENT_TYPE, decimals::STATE_CONTENT_TYPE].contains(&&*version.content_type)
    })
}

/// Returns whether the table has a data type, or a reconciler whose kind this node does not know.
pub fn may_hold_states(table: &Table) -> bool {
    table.is_data_type() || (table.definition.reconciler.is_some() && table.module.is_none())
}

/// Returns whether these siblings must be treated as a data type's internal states. If the
/// table's reconciler is unknown, their content type decides.
pub fn holds_states(table: &Table, set: &SiblingSet) -> bool {
    let has_values = set.siblings().any(|(_, version)| !version.is_tombstone());
    has_values && (table.is_data_type() || (may_hold_states(table) && has_state_content_type(set)))
}

/// Like [`render_item`] for an item that exists, but returns the stored values if the table's
/// reconciler is unknown.
fn plan_rendering(table: &Table, key: &ItemKey, set: SiblingSet, hash: StateHash) -> RenderStep {
    let is_data_type = table.is_data_type();
    // Without a reconciler, return identical siblings as one value: they most likely come from a
    // retry.
    let has_reconciler = table.definition.reconciler.is_some();
    if (set.len() == 1 && !is_data_type) || (!has_reconciler && are_siblings_identical(&set)) {
        return RenderStep::Respond(value_response(set, hash));
    }
    let Some(module) = &table.module else {
        let reason = unknown_reconciler_reason(table);
        return RenderStep::Respond(Response::Siblings { set, reason, raw: false });
    };
    let request = read_request(table, key, module, &set);
    RenderStep::Merge(set, Box::new(request))
}

/// Builds the module request that merges and renders these siblings for a read.
pub fn read_request(
    table: &Table,
    key: &ItemKey,
    module: &ModuleInfo,
    set: &SiblingSet,
) -> ModuleRequest {
    let request = module_request(table, key, module, set);
    ModuleRequest {
        render: table.is_data_type(),
        max_output_bytes: request.max_read_bytes(),
        ..request
    }
}

/// Returns the read response for a sibling set, ignoring expiry. Calls `run_module` if a merge is
/// needed. Never returns a rejection: without the module, tools such as backups keep the siblings.
pub fn render_with_module(
    table: &Table,
    key: &ItemKey,
    set: SiblingSet,
    run_module: impl FnOnce(&ModuleRequest) -> ModuleResponse,
) -> Response {
    let (item, hash) = (table.lifecycle(&set, 0), set.hash());
    if !item.exists() {
        return absent_response(table, &set, item);
    }
    match plan_rendering(table, key, set, hash) {
        RenderStep::Respond(response) => response,
        RenderStep::Merge(set, request) => {
            match merged_response(table, set.clone(), run_module(&request), 0) {
                Response::Rejected(rejection) => {
                    Response::Siblings { set, reason: Some(rejection.to_string()), raw: false }
                }
                response => response,
            }
        }
    }
}

/// Builds a module request that clears the writes in `read`, to find out whether that is still possible.
/// Its result must not be stored.
pub fn trial_clear_request(
    table: &Table,
    (key, set): (&ItemKey, &SiblingSet),
    read: &Context,
) -> Option<ModuleRequest> {
    let clear = DocumentEdit { client_context: read.clone(), ..DocumentEdit::default() };
    let scope = clear.resolve_removal(
        set.context(),
        (table.definition.max_actors as usize, u64::MAX),
        false,
    );
    let operation = Operation {
        body: scope.ok()?.encode_clear(),
        edit_base: None,
        dot: Dot { actor: Actor { node: NodeId::UNSPECIFIED, epoch: Epoch(1) }, counter: 1 },
        written_at_us: set.newest_us(),
        operation_id: None,
    };
    let request = module_request(table, key, table.module.as_ref()?, set);
    Some(ModuleRequest { operation: Some(operation), ..request })
}

/// Builds the module request to merge these siblings.
pub(crate) fn module_request(
    table: &Table,
    key: &ItemKey,
    module: &ModuleInfo,
    set: &SiblingSet,
) -> ModuleRequest {
    let mut siblings = module_siblings(set);
    expand_tombstones(table, set.context(), &mut siblings);
    ModuleRequest {
        digest: module.digest,
        table: table.name.clone(),
        options: table.definition.reconciler_options.clone(),
        key: key.clone(),
        siblings,
        operation: None,
        task: ModuleTask::Merge,
        render: false,
        max_output_bytes: table.definition.max_value_bytes,
        fallback_digests: table.fallback_modules.clone(),
        is_fallback_module: false,
        is_associative: matches!(
            module.law_check,
            LawCheckResult::BuiltIn | LawCheckResult::NoCounterexample { .. }
        ),
    }
}

/// Returns the context for a client that has read these siblings. Edits and `clear` need all of it.
fn read_context(table: &Table, set: &SiblingSet) -> Context {
    let shortened = if table.is_data_type() { None } else { token::shortened_context(set) };
    shortened.unwrap_or_else(|| set.context().clone())
}

/// Returns whether all siblings are values with the same bytes and content type.
fn are_siblings_identical(set: &SiblingSet) -> bool {
    let mut versions = set.siblings().map(|(_, version)| version);
    let first_sibling = versions.next();
    first_sibling.is_some_and(|first_sibling| {
        let matches_first_sibling = |other: &Version| {
            other.value == first_sibling.value && other.content_type == first_sibling.content_type
        };
        !first_sibling.is_tombstone() && versions.all(matches_first_sibling)
    })
}

/// Builds the response for a set that has a single distinct value.
fn value_response(set: SiblingSet, hash: StateHash) -> Response {
    let sibling_count = set.len() as u32;
    let (expires_at_us, written_at_us) = (set.expires_at_us(), Some(set.newest_us()));
    let shortened_context = token::shortened_context(&set);
    let (context, mut versions) = set.into_parts();
    let context = shortened_context.unwrap_or(context);
    let version = versions.next().expect("the set has a sibling");
    Response::Value(ValueResponse {
        value: version.value.unwrap_or_default(),
        content_type: version.content_type,
        context,
        siblings: sibling_count,
        hash,
        merged_by: None,
        expires_at_us,
        written_at_us,
        conflicts: 0,
    })
}

/// Builds the response from a merge result. If the merge failed, returns the siblings and the
/// reason. If the module did not run, returns a retryable rejection.
pub(crate) fn merged_response(
    table: &Table,
    set: SiblingSet,
    reply: ModuleResponse,
    now_us: u64,
) -> Response {
    let item = table.lifecycle(&set, now_us);
    let sibling_count = set.len() as u32;
    let merged_by = match (&table.definition.reconciler, &table.module) {
        (Some(name), Some(module)) if sibling_count > 1 => Some((name.clone(), module.digest)),
        _ => None,
    };
    let reason = match reply {
        ModuleResponse::Done { value: None, .. } => {
            return Response::Absent { context: Some(read_context(table, &set)) };
        }
        // The item has expired during the merge.
        ModuleResponse::Done { .. } if !item.exists() => return absent_response(table, &set, item),
        ModuleResponse::Done { value: Some(value), view, .. } => {
            let conflicts = view.as_ref().map_or(0, |view| view.conflicts);
            let (value, content_type) = match view {
                Some(view) => (view.body, view.content_type),
                None => {
                    let content_type = merged_content_type(&module_siblings(&set), &value);
                    (value, content_type)
                }
            };
            return Response::Value(ValueResponse {
                value,
                content_type,
                context: read_context(table, &set),
                siblings: sibling_count,
                hash: set.hash(),
                merged_by,
                expires_at_us: item.expires_at_us(),
                written_at_us: Some(set.newest_us()),
                conflicts,
            });
        }
        ModuleResponse::Unresolved => "the reconciler declines to merge the siblings".to_owned(),
        ModuleResponse::Missing if is_planted(PlantedBug::ReadyWithoutModule) => {
            "the reconciler's module has not arrived".to_owned()
        }
        ModuleResponse::Missing => {
            let stored = if table.is_data_type() {
                "states with states=true"
            } else {
                "values with siblings=true"
            };
            return Response::Rejected(Rejection::NotReady(format!(
                "the reconciler's module has not arrived or is still compiling; retry, or read the \
                 stored {stored}"
            )));
        }
        ModuleResponse::Failed(reason, _)
        | ModuleResponse::Rejected(reason)
        | ModuleResponse::BadOperation { reason, .. } => reason,
        ModuleResponse::Overloaded => return Response::Rejected(Rejection::Overloaded),
        ModuleResponse::Quarantined(reason) => {
            format!("the reconciler is quarantined on this node: {reason}")
        }
    };
    Response::Siblings { set, reason: Some(reason), raw: false }
}
