//! Forwards writes, deletes and operations to a coordinator that is a replica of the item.
//!
//! Guarantees: a request that is not idempotent is retried on another node only if the first
//! definitely did not apply it. Duplicated forwards are applied once, and forwards that arrive
//! after the client's deadline are not applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::NodeId;

use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestOrigin, RequestStage};
use crate::effect::StoreError;
use crate::io::{Io, PendingRpc};
use crate::message::{ItemOperation, ItemRequest, Message, MessageId, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Number of request ids that a node remembers, to detect a forwarded request that the network
/// delivered twice. Enough for at least a second of traffic, while duplicates arrive within
/// milliseconds.
const FORWARD_DEDUP_CAPACITY: usize = 65_536;

/// How long to avoid forwarding requests to a node that reported being not ready, to give that node
/// time to finish starting or stopping.
const NOT_READY_BACKOFF_MS: u64 = 1_000;

/// Delay before a forwarded idempotent write is hedged to another coordinator. Longer than the
/// coordinator's own delay for hedging to fallbacks.
pub(super) const FORWARD_HEDGE_MS: u64 = 500;

/// State for request forwarding. Remembers the ids of requests that peers forwarded here, to drop
/// duplicates. Also tracks which peers to avoid temporarily when forwarding.
#[derive(Default)]
pub(super) struct ForwardingState {
    received_ids: BTreeSet<(NodeId, MessageId)>,
    arrival_order: VecDeque<(NodeId, MessageId)>,
    backoff_until_ms: BTreeMap<NodeId, u64>,
}

impl ForwardingState {
    /// Records a forwarded request's id. Returns false for a duplicate, which must not be applied
    /// again.
    fn record_if_new(&mut self, from: NodeId, id: MessageId) -> bool {
        if !self.received_ids.insert((from, id)) && !is_planted(PlantedBug::DuplicateForwardApplied)
        {
            return false;
        }
        self.arrival_order.push_back((from, id));
        if self.arrival_order.len() > FORWARD_DEDUP_CAPACITY
            && let Some(oldest_id) = self.arrival_order.pop_front()
        {
            self.received_ids.remove(&oldest_id);
        }
        true
    }
}

impl ItemCoordinator {
    /// Handles a client request that a peer forwarded.
    pub fn on_forwarded_request(
        &mut self,
        io: &mut Io<'_>,
        from: NodeId,
        id: MessageId,
        item: ItemRequest,
    ) {
        if self.forwarding_state.record_if_new(from, id) {
            self.on_request(io, RequestOrigin::Peer { node: from, id }, item);
        }
    }

    /// Returns true if this node coordinates the write. Otherwise forwards or rejects it.
    pub(super) fn coordinate_or_forward(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        let Some(pending_request) = self.requests.get(&id) else {
            return false;
        };
        // Coordinate a request from a peer locally: forwarding it again could cause a loop.
        if matches!(pending_request.origin, RequestOrigin::Peer { .. }) {
            return true;
        }
        // Choose the coordinator from the ring that reads use. A new replica that is still
        // receiving its data would write without knowing the item's existing siblings.
        let Some(ring) = io.cluster.read_ring() else {
            return false;
        };
        let preference_list = ring.preference_list(pending_request.item.partition);
        let n = (pending_request.table.replicas.read() as usize).min(preference_list.len());
        // Route every retry of a CRDT operation to the same coordinator, so that the coordinator
        // can detect duplicates. Skip this if the table's module detects duplicates itself.
        let needs_single_coordinator = pending_request.item.idempotency.is_some()
            && pending_request.item.operation.is_operation()
            && !pending_request.is_deduplicated_by_module(io);
        let preference_list = if needs_single_coordinator {
            preference_list.into()
        } else {
            io.cluster.local_zone_first(preference_list, n)
        };
        let eligible_nodes = if pending_request.item.strict_quorum {
            &preference_list[..n]
        } else {
            &preference_list[..]
        };
        let reachable_nodes: Vec<NodeId> =
            eligible_nodes.iter().copied().filter(|&node| io.cluster.is_up(node)).take(n).collect();
        let is_local_coordinator = match reachable_nodes.first() {
            Some(first_reachable_node)
                if needs_single_coordinator && pending_request.forwarded_to.is_empty() =>
            {
                *first_reachable_node == io.me
            }
            _ => reachable_nodes.contains(&io.me),
        };
        if is_local_coordinator && pending_request.local_store_error.is_none() {
            return true;
        }
        let is_untried =
            |node: &NodeId| *node != io.me && !pending_request.forwarded_to.contains(node);
        let now_ms = io.now.monotonic_ms;
        let is_ready = |node: &NodeId| {
            let backoff_until_ms = self.forwarding_state.backoff_until_ms.get(node);
            backoff_until_ms.is_none_or(|backoff_until_ms| now_ms >= *backoff_until_ms)
        };
        let candidates =
            || reachable_nodes.iter().chain(eligible_nodes).copied().filter(is_untried);
        let chosen_node = candidates().find(is_ready).or_else(|| candidates().next());
        let Some(node) = chosen_node else {
            let rejection = match &pending_request.local_store_error {
                None if eligible_nodes.contains(&io.me) => return true,
                None if pending_request.peer_disk_full => Rejection::Storage(StoreError::Full),
                None => Rejection::quorum_unmet(
                    pending_request.item.w,
                    0,
                    pending_request.may_be_applied,
                ),
                Some(error) => Rejection::Storage(error.clone()),
            };
            self.reject(io, id, rejection);
            return false;
        };
        self.forward(io, id, node);
        false
    }

    /// Forwards a request to `node`.
    fn forward(&mut self, io: &mut Io<'_>, id: PendingRequestId, node: NodeId) {
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return;
        };
        io.counters.forwarded += 1;
        pending_request.forwarded_to.push(node);
        pending_request.forwarded_at_ms = io.now.monotonic_ms;
        pending_request.stage = RequestStage::Forwarded;
        let mut item = Box::new(pending_request.item.clone());
        // Give the coordinator a shorter timeout, so that its error arrives before the local
        // deadline.
        let remaining_ms = pending_request.deadline_ms.saturating_sub(io.now.monotonic_ms);
        item.timeout_ms = (remaining_ms * 9 / 10).max(1);
        let forward = |id| Message::Forward { id, item };
        self.send_rpc(io, node, PendingRpc::Forward(id), id, forward);
    }

    /// Returns whether the request is deduplicated even if several coordinators apply it.
    fn is_idempotent(&self, io: &Io<'_>, id: PendingRequestId) -> bool {
        self.requests.get(&id).is_some_and(|pending_request| {
            pending_request.item.idempotency.is_some()
                && match pending_request.item.operation {
                    ItemOperation::Put { .. }
                    | ItemOperation::Delete { client_context: Some(_) } => true,
                    _ => pending_request.is_deduplicated_by_module(io),
                }
        })
    }

    /// Hedges a slow forwarded write to another coordinator, if it is idempotent, and schedules the
    /// next hedge.
    pub(super) fn hedge_forward(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if !self.is_idempotent(io, id) {
            return;
        }
        let now_ms = io.now.monotonic_ms;
        let (Some(pending_request), Some(ring)) =
            (self.requests.get_mut(&id), io.cluster.read_ring())
        else {
            return;
        };
        if !matches!(pending_request.stage, RequestStage::Forwarded) {
            return;
        }
        let hedge_at_ms = pending_request.forwarded_at_ms + FORWARD_HEDGE_MS;
        if now_ms < hedge_at_ms {
            pending_request.next_timer_at_ms = hedge_at_ms.min(pending_request.deadline_ms);
            return;
        }
        let preference_list = ring.preference_list(pending_request.item.partition);
        let n = (pending_request.table.replicas.read() as usize).min(preference_list.len());
        let eligible_nodes = if pending_request.item.strict_quorum {
            &preference_list[..n]
        } else {
            preference_list
        };
        let is_up = |node: &NodeId| io.cluster.is_up(*node);
        let mut reachable_nodes = eligible_nodes.iter().copied().filter(is_up).take(n);
        let is_untried =
            |node: &NodeId| *node != io.me && !pending_request.forwarded_to.contains(node);
        if let Some(node) = reachable_nodes.find(is_untried) {
            pending_request.next_timer_at_ms =
                (now_ms + FORWARD_HEDGE_MS).min(pending_request.deadline_ms);
            self.forward(io, id, node);
        }
    }

    /// Handles the coordinator's response to a forwarded request.
    pub fn on_forward_response(
        &mut self,
        io: &mut Io<'_>,
        request_id: PendingRequestId,
        id: MessageId,
        from: NodeId,
        response: Response,
    ) {
        let is_disk_full =
            matches!(response, Response::Rejected(Rejection::Storage(StoreError::Full)));
        if is_disk_full || matches!(response, Response::Rejected(Rejection::NotReady(_))) {
            // The coordinator did not apply the request, so try another.
            if let Some(request_id) = self.requests.get_mut(&request_id) {
                request_id.peer_disk_full |= is_disk_full;
            }
            let backoff_until_ms = io.now.monotonic_ms + NOT_READY_BACKOFF_MS;
            self.forwarding_state.backoff_until_ms.insert(from, backoff_until_ms);
            return self.on_forward_lost(io, request_id, id, true);
        }
        self.clear_pending_rpc(request_id, id);
        if let (
            Some(pending_request),
            Response::Rejected(Rejection::QuorumUnmet { may_be_stored, .. }),
        ) = (self.requests.get_mut(&request_id), &response)
            && !pending_request.pending_rpcs.is_empty()
        {
            // Wait for the other hedged attempt, which may still reach a quorum.
            pending_request.may_be_applied |= may_be_stored;
            return;
        }
        self.respond_once(io, request_id, response);
        self.remove_if_finished(io, request_id);
    }

    /// Retries or fails a forwarded request that will get no response. `is_definitely_unapplied` is
    /// true if the peer cannot have applied the request.
    pub fn on_forward_lost(
        &mut self,
        io: &mut Io<'_>,
        request_id: PendingRequestId,
        id: MessageId,
        is_definitely_unapplied: bool,
    ) {
        self.clear_pending_rpc(request_id, id);
        let is_idempotent = self.is_idempotent(io, request_id);
        let Some(pending_request) = self.requests.get_mut(&request_id) else {
            return;
        };
        pending_request.may_be_applied |= !is_definitely_unapplied;
        let has_other_attempt = !matches!(pending_request.stage, RequestStage::Forwarded)
            || !pending_request.pending_rpcs.is_empty();
        if is_idempotent && !pending_request.has_responded && has_other_attempt {
            // Do not retry: another attempt is still in progress, locally or on a peer.
            return;
        }
        let can_retry = is_definitely_unapplied
            || is_idempotent
            || is_planted(PlantedBug::ForwardRetriedBlindly);
        if can_retry && !pending_request.has_responded {
            pending_request.stage = RequestStage::AwaitingReplicas;
            self.start_request(io, request_id);
        } else {
            // Fail the request instead of retrying: the write may have been applied, and a retry
            // could duplicate it.
            let rejection = Rejection::quorum_unmet(pending_request.item.w, 0, true);
            self.reject(io, request_id, rejection);
        }
    }
}

impl PendingRequest {
    /// Replaces a node-specific error, such as overload, with a quorum error that says the write
    /// may have been stored. Does so only if some coordinator may have applied the write.
    pub(super) fn mark_if_indeterminate(&self, response: Response) -> Response {
        let has_pending_forward =
            matches!(self.stage, RequestStage::Forwarded) && !self.pending_rpcs.is_empty();
        match response {
            Response::Rejected(rejection) if self.may_be_applied || has_pending_forward => {
                Response::Rejected(match rejection {
                    Rejection::QuorumUnmet { needed, got, .. } => {
                        Rejection::quorum_unmet(needed, got, true)
                    }
                    Rejection::Overloaded
                    | Rejection::MergeTimedOut
                    | Rejection::NotReady(_)
                    | Rejection::Storage(_)
                    | Rejection::ReconcileFailed(_)
                    | Rejection::Quarantined(_) => Rejection::quorum_unmet(self.item.w, 0, true),
                    // Pass other rejections through unchanged: every coordinator would have
                    // rejected the request in the same way.
                    rejection => rejection,
                })
            }
            response => response,
        }
    }
}
