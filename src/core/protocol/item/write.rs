//! Drives quorum writes: the coordinator mints a dot, stores the write locally, and then replicates
//! it.
//!
//! Guarantees: a write is replicated only after it is durable on the coordinator. A failed store
//! request writes nothing, and a node does not coordinate an item that it cannot read. The returned
//! context token covers only the client's context and its own write.

use std::sync::Arc;

use kinfold_causality::context::Context;
use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::SiblingSet;

use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestStage};
use crate::effect::{StoreError, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job, PendingRpc};
use crate::message::{ItemOperation, Message, MessageId, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::put::{PutAction, QuorumWrite, ReplicaSet};
use crate::replica::{AppliedWrite, ClientWrite, Mutation, MutationOutcome, SiblingLimits};

impl ItemCoordinator {
    /// Selects the primaries of every active layout and `n` as the write's targets, so that every
    /// read quorum intersects the write quorum. Returns false if no layout is known.
    pub(super) fn plan_replication(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(pending_request) = self.requests.get(&id) else {
            return false;
        };
        if io.cluster.write_rings().is_empty() {
            return false;
        }
        let (partition, w) = (pending_request.item.partition, pending_request.item.w);
        let table = io.cluster.table(pending_request.item.table).unwrap_or(&pending_request.table);
        let (mut replica_sets, mut fallbacks) = (Vec::new(), Vec::new());
        for ring in io.cluster.write_rings() {
            for count in table.replicas.written() {
                // `w` exceeds `n` if the forwarding node has another version of the table.
                let (count, quorum) = if count == table.definition.n {
                    (count.max(w), w)
                } else {
                    (count, table.replicas.quorum_among(count, w))
                };
                // Skip removed nodes. The next node in the preference list becomes a regular
                // replica and stores no hint.
                let nodes = ring.preference_list(partition).iter().copied();
                let mut nodes = nodes.filter(|node| !io.cluster.membership.is_removed(*node));
                let primaries = nodes.by_ref().take(count as usize).collect();
                replica_sets.push(ReplicaSet { primaries, quorum: quorum as usize });
                fallbacks.extend(nodes);
            }
        }
        let (quorum_write, local_hints) = QuorumWrite::new(
            &replica_sets,
            fallbacks,
            pending_request.item.strict_quorum,
            io.me,
            |node| io.cluster.is_up(node),
        );
        if let Some(pending_request) = self.requests.get_mut(&id) {
            pending_request.quorum_write = Some(Box::new(quorum_write));
            pending_request.hint_targets = local_hints;
        }
        true
    }

    /// Plans the replication of a module's result. Fails the write and returns false if no layout is
    /// known.
    pub(super) fn plan_replication_or_fail(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
    ) -> bool {
        if self.plan_replication(io, id) {
            return true;
        }
        self.fail_write(io, id, StoreError::Io("the ring is not known any more".to_owned()));
        false
    }

    /// Submits the write to the local store. The store either applies the write or reports that the
    /// item's siblings must be merged first.
    pub(super) fn start_write(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if !self.check_deadline(io, id) || !self.plan_replication(io, id) {
            return;
        }
        let mint_params = io.mint_params();
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        let Some(client_write) = pending_request.client_write(io) else { return };
        let context = io.cluster.context_limits(&pending_request.item.key);
        let mut limits = SiblingLimits { context, ..pending_request.table.limits() };
        if pending_request.skips_merge {
            limits.merge_threshold = None;
        }
        // A write without a context adds a sibling to an item that is being merged already.
        if limits.merge_threshold.is_some()
            && client_write.client_context.is_empty()
            && self.item_locks.contains_key(&pending_request.item.key)
        {
            return self.start_group(io, id);
        }
        pending_request.start_job(RequestStage::WritingLocally);
        let request = StoreRequest::Update {
            partition: pending_request.item.partition,
            key: pending_request.item.key.clone(),
            mutation: Mutation::Write { write: client_write, mint_params, limits },
            hints: pending_request.hint_targets.clone(),
        };
        io.store(Job::CoordinatorWrite(id), request);
    }

    /// Merges an item restored from a backup into the local row. The item's siblings already have
    /// dots (write ids), so no new dot is minted.
    pub(super) fn start_restore(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if !self.plan_replication(io, id) {
            return;
        }
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        let ItemOperation::Restore { set: restored_siblings } = &pending_request.item.operation
        else {
            return;
        };
        let restored_siblings = restored_siblings.clone();
        pending_request.success_response =
            Some(Response::Written { context: restored_siblings.context().clone() });
        sync_local_row(io, id, pending_request, restored_siblings);
    }

    /// Continues a pending client request after the local store has finished updating the item's
    /// row.
    pub fn on_local_write(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        reply: StoreResult<MutationOutcome>,
    ) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.has_pending_job = false;
        let outcome = match reply {
            Ok(outcome) => outcome,
            Err(error) => return self.fail_write(io, id, error),
        };
        match (
            outcome,
            std::mem::replace(&mut pending_request.stage, RequestStage::AwaitingReplicas),
        ) {
            (MutationOutcome::Written(applied_write), RequestStage::WritingLocally) => {
                let context = pending_request.response_context(&applied_write);
                pending_request.success_response = Some(Response::Written { context });
                self.replicate(io, id, applied_write.delta);
            }
            (MutationOutcome::NeedsMerge(_), RequestStage::WritingLocally) => {
                self.start_group(io, id)
            }
            (MutationOutcome::Synced { .. }, RequestStage::SyncingLocalRow { set }) => {
                self.replicate(io, id, set)
            }
            (MutationOutcome::KeyReused, RequestStage::WritingLocally) => {
                self.reject(io, id, Rejection::KeyReused);
            }
            (MutationOutcome::TooManySiblings(siblings), RequestStage::WritingLocally) => {
                let rejection = Rejection::TooManySiblings { siblings: siblings as u32 };
                self.reject(io, id, rejection);
            }
            (MutationOutcome::Replaced, RequestStage::StoringGroup) => self.on_group_stored(io, id),
            (MutationOutcome::Conflict(_), RequestStage::StoringGroup) => {
                io.counters.cas_conflicts += 1;
                self.on_conflict(io, id);
            }
            (outcome, stage) => unreachable!("unexpected outcome {outcome:?} in stage {stage:?}"),
        }
    }

    /// Sends a locally durable write to the other replicas.
    pub(super) fn replicate(&mut self, io: &mut Io<'_>, id: PendingRequestId, delta: SiblingSet) {
        self.unlock_item(io, id);
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        pending_request.delta = Some(delta);
        let local_hints = std::mem::take(&mut pending_request.hint_targets);
        let actions = pending_request
            .quorum_write
            .as_deref_mut()
            .map(QuorumWrite::on_stored)
            .unwrap_or_default();
        if !local_hints.is_empty() {
            io.queue_event(InternalEvent::HintsStored(local_hints));
        }
        self.execute_write_actions(io, id, actions);
    }

    fn execute_write_actions(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        actions: Vec<PutAction>,
    ) {
        for action in actions {
            let Some(pending_request) = self.requests.get_mut(&id) else {
                return;
            };
            let partition = pending_request.item.partition;
            let key = pending_request.item.key.clone();
            match action {
                PutAction::Store { node, hint_for } => {
                    let Some(set) = pending_request.delta.clone() else {
                        continue;
                    };
                    let build_message = |id| Message::Write { id, partition, key, set, hint_for };
                    self.send_rpc(io, node, PendingRpc::Write(id), id, build_message);
                }
                PutAction::StoreLocalHint { primary } => {
                    let Some(set) = pending_request.delta.clone() else {
                        continue;
                    };
                    // Store the write again with the hint. If this node is a fallback, it may have
                    // handed off and deleted the row already, and a hint without a row delivers
                    // nothing.
                    let limits = io.cluster.context_limits(&key);
                    let hints = vec![primary];
                    let request = StoreRequest::sync(partition, key, set, limits, hints);
                    io.store(Job::CoordinatorHint(primary), request);
                }
                PutAction::RespondSuccess if pending_request.group.is_some() => {
                    self.complete_members(io, id)
                }
                PutAction::RespondSuccess => self.on_write_quorum(io, id),
                PutAction::QuorumUnmet { acks } => {
                    io.counters.quorum_unmet += 1;
                    let rejection = Rejection::quorum_unmet(pending_request.item.w, acks, true);
                    self.respond_once(io, id, Response::Rejected(rejection));
                }
            }
        }
        self.remove_if_finished(io, id);
    }

    /// Responds to a write that has reached its quorum, or starts the read for its response.
    pub(super) fn on_write_quorum(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        io.counters.quorum_met += 1;
        let Some(request) = self.requests.get(&id).filter(|request| !request.has_responded) else {
            return;
        };
        let returns_item =
            matches!(request.item.operation, ItemOperation::Put { return_item: true, .. });
        if returns_item || request.is_duplicate {
            self.start_quorum_read(io, id);
        } else if let Some(success_response) = request.success_response.clone() {
            self.respond_once(io, id, success_response);
        }
    }

    /// Handles a replica's acknowledgement or rejection of a write.
    pub fn on_write_response(
        &mut self,
        io: &mut Io<'_>,
        request_id: PendingRequestId,
        message_id: MessageId,
        from: NodeId,
        response: Result<(), Rejection>,
    ) {
        match response {
            Ok(()) => {
                self.clear_pending_rpc(request_id, message_id);
                self.step_quorum_write(io, request_id, |quorum_write| quorum_write.on_ack(from));
            }
            Err(_) => self.on_write_lost(io, request_id, message_id, from),
        }
    }

    /// Handles a failed or lost replica write.
    pub fn on_write_lost(
        &mut self,
        io: &mut Io<'_>,
        request_id: PendingRequestId,
        message_id: MessageId,
        node: NodeId,
    ) {
        self.clear_pending_rpc(request_id, message_id);
        self.step_quorum_write(io, request_id, |quorum_write| quorum_write.on_failure(node));
    }

    pub(super) fn step_quorum_write(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        transition: impl FnOnce(&mut QuorumWrite) -> Vec<PutAction>,
    ) {
        if let Some(quorum_write) = self
            .requests
            .get_mut(&id)
            .and_then(|pending_request| pending_request.quorum_write.as_mut())
        {
            let actions = transition(quorum_write);
            self.execute_write_actions(io, id, actions);
        }
    }

    /// Handles a local store failure in which nothing was written. Forwards the request to another
    /// replica if possible, and otherwise rejects the request.
    pub(super) fn fail_write(&mut self, io: &mut Io<'_>, id: PendingRequestId, error: StoreError) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if pending_request.group.is_some() {
            return self.fail_group(io, id, &error);
        }
        pending_request.quorum_write = None;
        pending_request.quorum_read = None;
        pending_request.hint_targets.clear();
        pending_request.stage = RequestStage::AwaitingReplicas;
        pending_request.has_pending_job = false;
        let rejection = match error {
            // Another primary may have an intact row and free space, so forward the request.
            StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::Full | StoreError::Closed
                if pending_request.local_store_error.is_none()
                    && !pending_request.has_responded
                    && pending_request.origin.is_client() =>
            {
                pending_request.local_store_error = Some(error);
                return self.start_request(io, id);
            }
            error => error.into(),
        };
        self.reject(io, id, rejection);
    }
}

impl PendingRequest {
    /// Returns the causal context that the client sent, or an empty one.
    pub(super) fn client_context(&self) -> Context {
        match &self.item.operation {
            ItemOperation::Put { client_context, .. }
            | ItemOperation::Delete { client_context: Some(client_context) } => {
                client_context.clone()
            }
            _ => Context::new(),
        }
    }

    /// Returns the write's expiry time from the request or else the table's TTL, in microseconds
    /// since the Unix epoch. Returns `None` if neither sets one.
    pub(super) fn expires_at_us(&self, io: &Io<'_>) -> Option<u64> {
        self.item.expires_at_us.or_else(|| {
            let ttl_ms = self.table.definition.expire_after?;
            Some(io.ttl_start_us().saturating_add(ttl_ms.saturating_mul(1_000)))
        })
    }

    /// Builds the write to store. Returns `None` unless the request is a put, or a delete with a
    /// context.
    pub(super) fn client_write(&self, io: &Io<'_>) -> Option<ClientWrite> {
        let now_us = io.cluster_time_us();
        match &self.item.operation {
            ItemOperation::Put { client_context, value, content_type, .. } => Some(ClientWrite {
                client_context: client_context.clone(),
                value: Some(value.clone()),
                content_type: content_type.clone(),
                idempotency: self.item.idempotency,
                expires_at_us: self.expires_at_us(io),
                now_us,
                #[cfg(feature = "next-release")]
                next_release: self.table.definition.next_release.clone(),
            }),
            ItemOperation::Delete { client_context: Some(client_context) } => Some(ClientWrite {
                client_context: client_context.clone(),
                value: None,
                content_type: Arc::from(""),
                idempotency: self.item.idempotency,
                expires_at_us: None,
                now_us,
                #[cfg(feature = "next-release")]
                next_release: None,
            }),
            _ => None,
        }
    }

    /// Returns the causal context for a write's response: the client's context plus this write. The
    /// result must never cover a concurrent sibling.
    pub(super) fn response_context(&self, applied_write: &AppliedWrite) -> Context {
        let mut context = self.client_context();
        let AppliedWrite { dot, delta } = applied_write;
        for covered_dot in
            [Some(*dot), self.item.idempotency.map(IdempotencyRecord::dot)].into_iter().flatten()
        {
            context.add(covered_dot, delta.context().last_write_us(covered_dot.actor));
        }
        if is_planted(PlantedBug::TokenCoversUnseen) {
            for counter in 1..applied_write.dot.counter {
                let actor = applied_write.dot.actor;
                context.add(kinfold_causality::dot::Dot { actor, counter }, 0);
            }
        }
        context
    }
}

/// Submits a store request that merges `sibling_set` into the local row. `sibling_set` is
/// replicated once that request completes.
pub(super) fn sync_local_row(
    io: &mut Io<'_>,
    id: PendingRequestId,
    pending_request: &mut PendingRequest,
    sibling_set: SiblingSet,
) {
    let request = StoreRequest::sync(
        pending_request.item.partition,
        pending_request.item.key.clone(),
        sibling_set.clone(),
        io.cluster.context_limits(&pending_request.item.key),
        pending_request.hint_targets.clone(),
    );
    pending_request.start_job(RequestStage::SyncingLocalRow { set: sibling_set });
    io.store(Job::CoordinatorWrite(id), request);
}
