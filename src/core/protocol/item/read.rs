//! Drives quorum reads: queries replicas, joins their responses and performs read repair.
//!
//! A replica that cannot respond counts as failed, never as empty.

use kinfold_causality::context::Context;
use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::{ItemCoordinator, PendingRequestId, RequestStage};
use crate::cluster::read_quorum;
use crate::editing;
use crate::effect::{StoreRequest, StoreResult};
use crate::get::{GetAction, QuorumRead};
use crate::io::{Io, Job, PendingRpc};
use crate::message::{ItemOperation, Message, MessageId, ReadResponse, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::Row;

impl ItemCoordinator {
    pub(super) fn start_quorum_read(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let (Some(ring), Some(pending_request)) = (io.cluster.read_ring(), self.requests.get(&id))
        else {
            return;
        };
        let preference_list = ring.preference_list(pending_request.item.partition);
        let (n, r) = read_quorum(&pending_request.table, preference_list, pending_request.item.r);
        let is_local_only = pending_request.item.reads_stored_state()
            && r == 1
            && preference_list[..n].contains(&io.me)
            && io
                .cluster
                .has_complete_replica(pending_request.item.table, pending_request.item.partition);
        let local_node = [io.me];
        let (preference_list, n) =
            if is_local_only { (&local_node[..], 1) } else { (preference_list, n) };
        let (quorum_read, actions) = QuorumRead::new(
            &io.cluster.local_zone_first(preference_list, n),
            n,
            r,
            pending_request.item.strict_quorum,
            io.me,
            |node| io.cluster.is_up(node),
        );
        if let Some(pending_request) = self.requests.get_mut(&id) {
            pending_request.quorum_read = Some(quorum_read);
            if pending_request.group.is_some() {
                self.unlock_if_delaying(io, id);
            }
        }
        self.execute_read_actions(io, id, actions);
    }

    fn execute_read_actions(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        actions: Vec<GetAction>,
    ) {
        let mut is_rebuilding = false;
        for action in actions {
            let Some(pending_request) = self.requests.get_mut(&id) else {
                return;
            };
            let partition = pending_request.item.partition;
            let key = pending_request.item.key.clone();
            let (quorum_size, may_be_stored) =
                (pending_request.item.r, pending_request.success_response.is_some());
            let is_group = pending_request.group.is_some();
            if let GetAction::ReadReplica { node, .. } = &action {
                pending_request.trace_request(*node);
            }
            match action {
                // Treat the local read as failed while the replica is being rebuilt, so that a row
                // not yet transferred does not count as absent.
                GetAction::ReadReplica { node, .. }
                    if node == io.me
                        && !io.cluster.has_complete_replica(key.table(), partition) =>
                {
                    is_rebuilding = true;
                }
                GetAction::ReadReplica { node, .. } if node == io.me => {
                    let keys = pending_request.keys_to_look_up();
                    let request = StoreRequest::read(partition, key, keys, false);
                    io.store(Job::CoordinatorRead(id), request);
                }
                GetAction::ReadReplica { node, hash_only } => {
                    let build_message = pending_request.read_message(io, hash_only);
                    self.send_rpc(io, node, PendingRpc::Read(id), id, build_message);
                }
                GetAction::Respond { set, hash } => self.on_read_quorum(io, id, set, hash),
                GetAction::QuorumUnmet { .. } if self.abandon_optional_read(io, id) => {}
                GetAction::QuorumUnmet { responses } => {
                    io.counters.quorum_unmet += 1;
                    let rejection = Rejection::quorum_unmet(quorum_size, responses, may_be_stored);
                    self.respond_once(io, id, Response::Rejected(rejection));
                }
                // A group replicates the joined state with its own write.
                GetAction::Repair { .. } if is_group => {}
                GetAction::Repair { node, set } => {
                    io.counters.read_repairs += 1;
                    self.read_repair(io, node, id, set);
                }
            }
        }
        if is_rebuilding {
            let local_node = io.me;
            self.trace_failure(id, local_node);
            self.step_quorum_read(io, id, |quorum_read| quorum_read.on_failure(local_node));
        }
        self.remove_if_finished(io, id);
    }

    fn read_repair(
        &mut self,
        io: &mut Io<'_>,
        node: NodeId,
        id: PendingRequestId,
        set: SiblingSet,
    ) {
        let Some(pending_request) = self.requests.get(&id) else {
            return;
        };
        if is_planted(PlantedBug::ReadRepairSkipped) {
            return;
        }
        let (partition, key) = (pending_request.item.partition, pending_request.item.key.clone());
        if node == io.me {
            let limits = io.cluster.context_limits(&key);
            let request = StoreRequest::sync(partition, key, set, limits, Vec::new());
            io.store(Job::LocalReadRepair, request);
        } else {
            io.send_rpc(node, PendingRpc::ReadRepair, |id| Message::Write {
                id,
                partition,
                key,
                set,
                hint_for: None,
            });
        }
    }

    /// Handles the result of reading the local row.
    pub fn on_local_read(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        reply: StoreResult<Option<(Row, StateHash)>>,
    ) {
        self.report_if_corrupt(io, id, &reply);
        match reply {
            Ok(row) if matches!(self.stage(id), Some(RequestStage::LoadingRow)) => {
                let row = row.map(|(row, _)| row);
                self.on_row_loaded(io, id, row.unwrap_or_default());
            }
            Ok(row) => {
                let local_node = io.me;
                let (set, hash) = match row {
                    Some((row, state_hash)) => (row.set, state_hash),
                    None => (SiblingSet::new(), StateHash::EMPTY),
                };
                let response = ReadResponse::State(set);
                self.trace_response(id, local_node, &response);
                self.step_quorum_read(io, id, |quorum_read| {
                    quorum_read.on_response_with_hash(local_node, response, hash)
                });
            }
            Err(error) if matches!(self.stage(id), Some(RequestStage::LoadingRow)) => {
                self.fail_write(io, id, error);
            }
            Err(_) if is_planted(PlantedBug::FailedReadIsAbsent) => {
                let (local_node, empty_response) = (io.me, ReadResponse::State(SiblingSet::new()));
                self.step_quorum_read(io, id, |quorum_read| {
                    quorum_read.on_response(local_node, empty_response)
                });
            }
            Err(_) => {
                let local_node = io.me;
                self.trace_failure(id, local_node);
                self.step_quorum_read(io, id, |quorum_read| quorum_read.on_failure(local_node));
            }
        }
    }

    /// Has anti-entropy repair the row if it is corrupt.
    pub(super) fn report_if_corrupt<T>(
        &self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        reply: &StoreResult<T>,
    ) {
        if let (Err(error), Some(pending_request)) = (reply, self.requests.get(&id)) {
            io.reload_trees_if_corrupt(pending_request.item.partition, error);
        }
    }

    /// Handles a replica's read response.
    pub fn on_read_response(
        &mut self,
        io: &mut Io<'_>,
        request_id: PendingRequestId,
        id: MessageId,
        from: NodeId,
        response: Result<ReadResponse, Rejection>,
    ) {
        match response {
            Ok(ReadResponse::State(set)) if !set.is_well_formed() => {
                self.on_read_lost(io, request_id, id, from);
            }
            Ok(response) => {
                self.clear_pending_rpc(request_id, id);
                self.trace_response(request_id, from, &response);
                self.step_quorum_read(io, request_id, |quorum_read| {
                    quorum_read.on_response(from, response)
                });
            }
            Err(_) => self.on_read_lost(io, request_id, id, from),
        }
    }

    /// Handles a failed or lost replica read.
    pub fn on_read_lost(
        &mut self,
        io: &mut Io<'_>,
        request_id: PendingRequestId,
        id: MessageId,
        node: NodeId,
    ) {
        self.clear_pending_rpc(request_id, id);
        self.trace_failure(request_id, node);
        self.step_quorum_read(io, request_id, |quorum_read| quorum_read.on_failure(node));
    }

    pub(super) fn step_quorum_read(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        step: impl FnOnce(&mut QuorumRead) -> Vec<GetAction>,
    ) {
        if let Some(quorum_read) = self
            .requests
            .get_mut(&id)
            .and_then(|pending_request| pending_request.quorum_read.as_mut())
        {
            let actions = step(quorum_read);
            self.execute_read_actions(io, id, actions);
        }
    }

    /// Continues a request with the joined state of R replicas.
    fn on_read_quorum(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        set: SiblingSet,
        hash: StateHash,
    ) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        if pending_request.group.is_some() {
            return self.load_row(io, id, set);
        }
        // A write that reads the item for its response is stored, even if the item cannot be
        // rendered. Its rejection must not make a client or a forwarding node apply it again.
        pending_request.may_be_applied |=
            pending_request.success_response.is_some() || pending_request.is_duplicate;
        match &pending_request.item.operation {
            ItemOperation::Get { raw: true } => {
                let is_absent =
                    set.is_empty() || pending_request.table.has_expired(&set, io.cluster_time_us());
                let response = if is_absent && !pending_request.item.reads_stored_state() {
                    let context = (!set.is_empty()).then(|| set.context().clone());
                    Response::Absent { context }
                } else {
                    Response::Siblings { set, reason: None, raw: true }
                };
                io.counters.quorum_met += 1;
                self.respond_once(io, id, response);
            }
            ItemOperation::Get { raw: false }
            | ItemOperation::Put { .. }
            | ItemOperation::Explain => {
                pending_request.trace_joined_state(&set);
                io.counters.quorum_met += 1;
                self.respond_with_item(io, id, set, hash);
            }
            // An edit's version also contains the concurrent edits that it was merged with.
            ItemOperation::Delete { client_context: Some(client_context) } => {
                if !set.is_absent() && editing::has_unseen_writes(client_context, set.context()) {
                    pending_request.item.operation =
                        ItemOperation::Delete { client_context: Some(Context::new()) };
                }
                self.start_request(io, id);
            }
            ItemOperation::Delete { client_context: None } => {
                pending_request.stage = RequestStage::AwaitingReplicas;
                let idempotency = pending_request.item.idempotency;
                let is_duplicate = idempotency.is_some_and(|idempotency| {
                    idempotency.status_in(set.context()) == IdempotencyStatus::AlreadyApplied
                });
                let is_absent = set.is_absent()
                    || pending_request.table.has_expired(&set, io.cluster_time_us());
                if is_absent && !is_duplicate {
                    let context = (!set.is_empty()).then(|| set.context().clone());
                    self.respond_once(io, id, Response::Absent { context });
                } else {
                    // Give a retried delete an empty causal context, so that it does not remove
                    // writes made since the first attempt.
                    let client_context =
                        if is_duplicate { Context::new() } else { set.context().clone() };
                    pending_request.item.operation =
                        ItemOperation::Delete { client_context: Some(client_context) };
                    self.start_request(io, id);
                }
            }
            // Restores do not perform a quorum read.
            ItemOperation::Restore { .. } => {}
            // Only the retry of an applied operation reads outside a group.
            ItemOperation::ApplyOperation { minimal_response: true, .. } => {
                self.respond_once(io, id, Response::Written { context: set.context().clone() })
            }
            ItemOperation::ApplyOperation { .. } | ItemOperation::Edit(_) => {
                self.respond_with_item(io, id, set, hash)
            }
        }
    }
}
