//! Merges siblings through the table's module, for reads ([`rendering`](super::rendering)) and for
//! writes that exceed the sibling threshold.
//!
//! Modules run outside the store's writer, with optimistic concurrency control: read the row, call
//! the module, then store the result unless it conflicts. Writes that wait for the item's lock are
//! merged in one call; see [`group_commit`](super::group_commit).
//!
//! A write whose [key lookup](super::idempotency_lookup) has failed may be a stale retry, which
//! replication removes only while it is a sibling of its own. Its group therefore merges only the
//! oldest siblings, as many as it takes to stay within the item's limits.
//!
//! Guarantees: only a write stores a merge result, and a module failure affects only its own
//! request.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::catalog::ModuleInfo;

use super::rendering::{
    RenderStep, merged_content_type, merged_expiry, merged_response, module_request,
    module_siblings, render_item,
};
use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::effect::{ModuleCost, ModuleRequest, ModuleResponse, RenderedView, StoreRequest};
use crate::io::{Io, Job};
use crate::message::{Response, ValueResponse};
use crate::replica::{MintParams, Row, SiblingLimits, plan_merge, plan_write};

/// Maximum total size of the values that a group leaves unmerged, unless the newest is larger. Every
/// write stores and replicates them again.
const MAX_UNMERGED_BYTES: usize = 4 << 20;

/// Returns the newest siblings with an idempotency key that fit beside the merge of the others.
fn possible_retries(set: &SiblingSet, max_siblings: usize) -> Vec<Dot> {
    let keyed = set.siblings().filter(|(_, version)| version.idempotency_dot().is_some());
    let mut keyed = Vec::from_iter(keyed);
    keyed.sort_by_key(|(dot, version)| Reverse((version.written_at_us, *dot)));
    let (mut dots, mut bytes) = (Vec::new(), 0);
    for (dot, version) in keyed {
        bytes += version.value.as_ref().map_or(0, Bytes::len);
        if !dots.is_empty() && (dots.len() + 1 >= max_siblings || bytes > MAX_UNMERGED_BYTES) {
            break;
        }
        dots.push(dot);
    }
    dots
}

/// Returns the siblings that a merge consumes.
fn merge_inputs(set: &SiblingSet, unmerged: &[Dot]) -> SiblingSet {
    let mut inputs = set.clone();
    inputs.remove(unmerged);
    inputs
}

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
            RenderStep::Respond(response) => {
                io.unmerged_items.remove(&pending_request.item.key);
                self.respond_once(io, id, response);
            }
            RenderStep::Merge(set, request) => {
                pending_request.start_job(RequestStage::MergingForRead { set });
                io.counters.read_merges += 1;
                io.run_module(Job::CoordinatorModuleCall(id), *request);
            }
        }
    }

    /// Merges the writes of a group with the existing siblings, if together they exceed the table's
    /// sibling threshold.
    pub(super) fn merge_writes(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        // The store responds to retries, once it has seen their keys.
        let retries = self.take_repeated_keys(id);
        if !retries.is_empty() {
            self.store_quorum_state(io, id);
        }
        for (member, ..) in retries {
            self.store_unmerged(io, member);
        }

        let Some(planned_row) = self.plan_writes(io, id) else {
            return self.remove_request(io, id);
        };
        let Some(request) = self.requests.get_mut(&id) else { return };
        let SiblingLimits { merge_threshold, max_siblings, .. } = request.table.limits();
        let needs_merge = merge_threshold.is_some_and(|limit| planned_row.set.len() > limit.max(1));
        let unmerged = if request.group_mut().has_abandoned_read {
            possible_retries(&planned_row.set, max_siblings)
        } else {
            Vec::new()
        };
        let Some(module) = request.table.module.as_ref().filter(|_| needs_merge) else {
            self.store_quorum_state(io, id);
            return self.store_members_unmerged(io, id);
        };
        let inputs = merge_inputs(&planned_row.set, &unmerged);
        if inputs.len() < 2 {
            request.group_mut().row = planned_row;
            return self.commit_group(io, id);
        }
        let call = request.module_request(module, &inputs);
        request.start_job(RequestStage::MergingForWrite { planned_row, unmerged });
        io.counters.write_merges += 1;
        io.run_module(Job::CoordinatorModuleCall(id), call);
    }

    /// Returns a group's row with the write of each member as a sibling, or `None` if no member is
    /// left.
    fn plan_writes(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> Option<Row> {
        let group = self.requests.get_mut(&id)?.group_mut();
        let (mut row, mut members) = (group.row.clone(), std::mem::take(&mut group.waiting));
        // A retry may have completed elsewhere since the lookup, and a later write must win.
        let now_us = group.started_at_us;
        members.retain(|member| self.check_deadline(io, *member));
        let mut applied_keys = Vec::new();
        for member in &members {
            let member = self.requests.get_mut(member).expect("its deadline was just checked");
            let write = member.client_write(io).expect("only puts and deletes are merged");
            let applied_write;
            (row, applied_write) =
                plan_write(row, &write, &MintParams { now_us, ..io.mint_params() });
            let context = member.response_context(&applied_write);
            member.success_response = Some(Response::Written { context });
            applied_keys.extend(write.idempotency.map(|key| (key, row.set.newest_us())));
        }
        let group = self.requests.get_mut(&id)?.group_mut();
        group.planned = members.into();
        group.applied_keys = applied_keys;
        (!group.planned.is_empty()).then_some(row)
    }

    /// Merges what a group has read from other replicas into the local row.
    fn store_quorum_state(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let (partition, key) = (request.item.partition, request.item.key.clone());
        let group = request.group_mut();
        if group.row != group.base_row {
            let (set, limits) = (group.row.set.clone(), io.cluster.context_limits(&key));
            let sync = StoreRequest::sync(partition, key, set, limits, Vec::new());
            io.store(Job::LocalReadRepair, sync);
        }
    }

    /// Ends a group, and stores each of its writes separately.
    pub(super) fn store_members_unmerged(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        for member in self.take_members(id) {
            self.store_unmerged(io, member);
        }
        self.remove_request(io, id);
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
                let now_ms = io.now.monotonic_ms;
                io.unmerged_items.on_merge(&pending_request.item.key, &reply, now_ms);
                let response =
                    merged_response(&pending_request.table, set, reply, io.cluster_time_us());
                self.respond_once(io, id, response);
                self.remove_if_finished(io, id);
            }
            RequestStage::MergingForWrite { planned_row, unmerged } => {
                let ModuleResponse::Done { value, .. } = reply else {
                    return self.store_members_unmerged(io, id);
                };
                let inputs = merge_inputs(&planned_row.set, &unmerged);
                let content_type = match &value {
                    Some(value) => merged_content_type(&module_siblings(&inputs), value),
                    None => Arc::from(""),
                };
                let limits = io.cluster.context_limits(&pending_request.item.key);
                let expires = merged_expiry(&pending_request.table, &inputs);
                let value = (value, content_type);
                (pending_request.group_mut().row, _) =
                    plan_merge(planned_row, &unmerged, value, expires, &io.mint_params(), limits);
                self.commit_group(io, id);
            }
            RequestStage::ApplyingOperation(operation) => {
                self.on_operation_applied(io, id, *operation, reply)
            }
            stage => unreachable!("unexpected module response in stage {stage:?}"),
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
