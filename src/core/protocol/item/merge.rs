//! Merges siblings through the table's module, for reads ([`rendering`](super::rendering)) and for
//! writes that exceed the sibling threshold.
//!
//! Modules run outside the store's writer, with optimistic concurrency control: read the row, call
//! the module, then store the result unless it conflicts. Writes that wait for the item's lock are
//! merged in one call; see [`group_commit`](super::group_commit).
//!
//! Guarantees: only a write stores a merge result, and a module failure affects only its own
//! request.

use std::sync::Arc;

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
use crate::replica::{MintParams, Row, plan_merge, plan_write};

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
        let threshold = request.table.limits().merge_threshold;
        let needs_merge = threshold.is_some_and(|limit| planned_row.set.len() > limit.max(1));
        let Some(module) = request.table.module.as_ref().filter(|_| needs_merge) else {
            self.store_quorum_state(io, id);
            return self.store_members_unmerged(io, id);
        };
        let call = request.module_request(module, &planned_row.set);
        request.start_job(RequestStage::MergingForWrite { planned_row });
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
            let (set, max_actors) = (group.row.set.clone(), io.cluster.max_actors(&key));
            let sync = StoreRequest::sync(partition, key, set, max_actors, Vec::new());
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
            RequestStage::MergingForWrite { planned_row } => {
                let ModuleResponse::Done { value, .. } = reply else {
                    return self.store_members_unmerged(io, id);
                };
                let content_type = match &value {
                    Some(value) => merged_content_type(&module_siblings(&planned_row.set), value),
                    None => Arc::from(""),
                };
                let max_actors = pending_request.table.definition.max_actors as usize;
                let expires = merged_expiry(&pending_request.table, &planned_row.set);
                let value = (value, content_type);
                (pending_request.group_mut().row, _) =
                    plan_merge(planned_row, value, expires, &io.mint_params(), max_actors);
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
