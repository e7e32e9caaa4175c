//! Forwards writes, deletes and operations to a coordinator that is a replica of the item.
//!
//! Guarantees: a request that is not idempotent is retried on another node only if the first
//! definitely did not apply it. Duplicated forwards are applied once, and forwards that arrive
//! after the client's deadline are not applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::NodeId;
use kinfold_cluster::membership::DiskHealth;

use super::{Next, SharedState, Stage, Write};
use crate::effect::StoreError;
use crate::io::{Io, PendingRpc};
use crate::item::envelope::Target;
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

/// The ids of the requests that peers have recently forwarded here.
#[derive(Default)]
pub(in crate::item) struct ReceivedForwards {
    received_ids: BTreeSet<(NodeId, MessageId)>,
    arrival_order: VecDeque<(NodeId, MessageId)>,
}

impl ReceivedForwards {
    /// Records a forwarded request's id. Returns false for a duplicate, which must not be applied
    /// again.
    pub fn record_if_new(&mut self, from: NodeId, id: MessageId) -> bool {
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

/// Until when to avoid each coordinator that has declined a write.
#[derive(Default)]
pub(in crate::item) struct ForwardBackoff(BTreeMap<NodeId, u64>);

impl ForwardBackoff {
    /// Returns whether a node is likely to accept a write.
    fn is_ready(&self, io: &Io<'_>, node: NodeId) -> bool {
        self.0.get(&node).is_none_or(|until_ms| io.now.monotonic_ms >= *until_ms)
            && io.cluster.membership.disk_health(node) != DiskHealth::ReadErrors
    }

    pub fn on_response(&mut self, io: &Io<'_>, from: NodeId, response: &Response) {
        if is_declined(response) {
            self.0.insert(from, io.now.monotonic_ms + NOT_READY_BACKOFF_MS);
        }
    }
}

/// Returns whether a coordinator has not applied a write that another one may accept.
fn is_declined(response: &Response) -> bool {
    matches!(
        response,
        Response::Rejected(Rejection::NotReady(_) | Rejection::Storage(StoreError::Full))
    )
}

/// What a write has learned from its attempts to find a coordinator.
#[derive(Default)]
pub(super) struct Routing {
    forwarded_to: Vec<NodeId>,
    /// How many of them have yet to respond.
    pending_count: usize,
    /// When the write was last forwarded.
    forwarded_at_ms: u64,
    /// Whether a coordinator may have applied the write without responding, or the write is stored
    /// and only its response remains to be rendered.
    pub may_be_applied: bool,
    /// The store error that prevents this node from coordinating the write.
    pub local_error: Option<StoreError>,
    /// Whether a coordinator has declined because its disk was full.
    has_met_full_disk: bool,
}

impl Routing {
    fn is_untried(&self, io: &Io<'_>, node: NodeId) -> bool {
        node != io.me && !self.forwarded_to.contains(&node)
    }
}

/// Returns the nodes of a preference list that may coordinate, and the first `n` of those that are up.
fn candidates<'a>(
    io: &Io<'_>,
    target: &Target,
    preference_list: &'a [NodeId],
) -> (&'a [NodeId], Vec<NodeId>) {
    let n = (target.table.replicas.read() as usize).min(preference_list.len());
    let eligible_nodes = if target.strict_quorum { &preference_list[..n] } else { preference_list };
    let live_nodes = eligible_nodes.iter().copied().filter(|&node| io.cluster.is_up(node));
    (eligible_nodes, live_nodes.take(n).collect())
}

impl Write {
    /// Forwards or rejects the write. Returns `None` if this node coordinates it.
    pub(super) fn route(&mut self, io: &mut Io<'_>, shared: &SharedState) -> Option<Next> {
        // Coordinate a request from a peer locally: forwarding it again could cause a loop.
        if !self.has_waiting_client() {
            return None;
        }
        // Choose the coordinator from the ring that reads use. A new replica that is still
        // receiving its data would write without knowing the item's existing siblings.
        let Some(ring) = io.cluster.read_ring() else { return Some(Next::Wait) };
        let (target, routing) = (&self.envelope.target, &self.routing);
        let preference_list = ring.preference_list(target.partition);
        if let Some(node) = self.contended_coordinator(io, shared, preference_list) {
            self.forward(io, node);
            return Some(Next::Wait);
        }
        // With small quorums, only a single coordinator or the module can detect an operation's retry.
        let needs_single_coordinator = self.change.idempotency.is_some()
            && self.change.operation.is_operation()
            && !self.is_exactly_once()
            && !self.is_deduplicated_by_module(io);
        let preference_list = if needs_single_coordinator {
            preference_list.into()
        } else {
            let n = (target.table.replicas.read() as usize).min(preference_list.len());
            io.cluster.local_zone_first(preference_list, n)
        };
        let (eligible_nodes, reachable_nodes) = candidates(io, target, &preference_list);
        // Reads still go to a primary with a full disk or a bad page, and would miss a write that a
        // fallback took in its place.
        let is_unwritable = routing.has_met_full_disk
            || matches!(routing.local_error, Some(StoreError::Full | StoreError::Corrupt(_)));
        let may_fall_back = !is_unwritable || is_planted(PlantedBug::FullPrimaryReplaced);
        let eligible_nodes = if may_fall_back { eligible_nodes } else { &reachable_nodes };
        let is_local_coordinator = if needs_single_coordinator && routing.forwarded_to.is_empty() {
            reachable_nodes.first() == Some(&io.me)
        } else {
            reachable_nodes.contains(&io.me)
        };
        if is_local_coordinator && routing.local_error.is_none() {
            return None;
        }
        let is_ready = |node: &NodeId| shared.backoff.is_ready(io, *node);
        let choose = |nodes: &[NodeId]| {
            let untried = || nodes.iter().copied().filter(|&node| routing.is_untried(io, node));
            untried().find(is_ready).or_else(|| untried().next())
        };
        // A primary in backoff comes before a fallback, because only it can say that it is full.
        let Some(node) = choose(&reachable_nodes).or_else(|| choose(eligible_nodes)) else {
            let rejection = match &routing.local_error {
                None if eligible_nodes.contains(&io.me) => return None,
                None if routing.has_met_full_disk => Rejection::Storage(StoreError::Full),
                None => Rejection::quorum_unmet(target.w, 0, false),
                Some(error) => Rejection::Storage(error.clone()),
            };
            return Some(self.reject(io, rejection));
        };
        self.forward(io, node);
        Some(Next::Wait)
    }

    /// Returns the first nearby primary, if it is another node and the item is
    /// [contended](crate::item::contention). A write that could not be retried elsewhere, or that
    /// needs no other replica, stays here.
    fn contended_coordinator(
        &self,
        io: &Io<'_>,
        shared: &SharedState,
        preference_list: &[NodeId],
    ) -> Option<NodeId> {
        let target = &self.envelope.target;
        if !shared.contention.contains(&target.key)
            || !self.routing.forwarded_to.is_empty()
            || target.w == 1
            || !self.is_idempotent(io)
        {
            return None;
        }
        let mut primaries = preference_list.iter().take(target.table.replicas.read() as usize);
        let first = primaries.find(|&&node| {
            io.cluster.is_up(node)
                && shared.backoff.is_ready(io, node)
                && io.cluster.membership.latency_allowance_ms(node) == 0
        });
        first.copied().filter(|node| *node != io.me)
    }

    fn forward(&mut self, io: &mut Io<'_>, node: NodeId) {
        io.counters.forwarded += 1;
        self.routing.forwarded_to.push(node);
        self.routing.pending_count += 1;
        self.routing.forwarded_at_ms = io.now.monotonic_ms;
        self.stage = Stage::Forwarded;
        // Give the coordinator a shorter timeout, so that its error arrives before the local
        // deadline.
        let remaining_ms = self.envelope.deadline_ms.saturating_sub(io.now.monotonic_ms);
        let Target { ref table, partition, ref key, r, w, strict_quorum } = self.envelope.target;
        let item = Box::new(ItemRequest {
            table: table.id,
            partition,
            key: key.clone(),
            operation: self.change.operation.clone(),
            r,
            w,
            strict_quorum,
            timeout_ms: (remaining_ms * 9 / 10).max(1),
            idempotency: self.change.idempotency,
            expires: self.change.expires.clone(),
        });
        self.envelope.send_rpc(io, node, PendingRpc::Forward, |id| Message::Forward { id, item });
    }

    /// Returns whether the write is deduplicated even if several coordinators apply it.
    fn is_idempotent(&self, io: &Io<'_>) -> bool {
        self.change.idempotency.is_some()
            && match self.change.operation {
                ItemOperation::Put { .. } | ItemOperation::Delete { client_context: Some(_) } => {
                    true
                }
                // An attempt that finds no item must be able to record that.
                ItemOperation::Delete { client_context: None } => self.is_exactly_once(),
                ItemOperation::Restore { .. } => false,
                _ => self.is_proposed() || self.is_deduplicated_by_module(io),
            }
    }

    /// Hedges a slow forwarded write to another coordinator, if it is idempotent, and schedules the
    /// next hedge.
    pub(super) fn hedge_forward(&mut self, io: &mut Io<'_>) {
        let Some(ring) = io.cluster.read_ring().filter(|_| self.is_idempotent(io)) else { return };
        let (now_ms, hedge_at_ms) =
            (io.now.monotonic_ms, self.routing.forwarded_at_ms + FORWARD_HEDGE_MS);
        if now_ms < hedge_at_ms {
            return self.envelope.set_timer(hedge_at_ms);
        }
        let target = &self.envelope.target;
        let (_, reachable_nodes) = candidates(io, target, ring.preference_list(target.partition));
        if let Some(&node) = reachable_nodes.iter().find(|&&node| self.routing.is_untried(io, node))
        {
            self.envelope.set_timer(now_ms + FORWARD_HEDGE_MS);
            self.forward(io, node);
        }
    }

    pub(super) fn on_forward_response(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        response: Response,
    ) -> Next {
        match response {
            _ if is_declined(&response) => {
                self.routing.has_met_full_disk |=
                    matches!(response, Response::Rejected(Rejection::Storage(_)));
                return self.on_forward_lost(io, shared, true);
            }
            // Wait for the other hedged attempt, which may still reach a quorum.
            Response::Rejected(Rejection::QuorumUnmet { may_be_stored, .. })
                if self.routing.pending_count > 1 =>
            {
                self.routing.pending_count -= 1;
                self.routing.may_be_applied |= may_be_stored;
            }
            response => {
                self.routing.pending_count -= 1;
                self.respond_once(io, response);
            }
        }
        Next::Wait
    }

    /// Retries or fails a forwarded write that will get no response. `is_unapplied` is true if the
    /// peer cannot have applied it.
    pub(super) fn on_forward_lost(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        is_unapplied: bool,
    ) -> Next {
        self.routing.pending_count -= 1;
        self.routing.may_be_applied |= !is_unapplied;
        let is_idempotent = self.is_idempotent(io);
        let has_other_attempt = !matches!(self.stage, Stage::Forwarded)
            || is_idempotent && self.routing.pending_count > 0;
        if has_other_attempt || self.has_responded() {
            return Next::Wait;
        }
        if is_unapplied || is_idempotent || is_planted(PlantedBug::ForwardRetriedBlindly) {
            self.stage = Stage::Idle;
            self.start(io, shared)
        } else {
            // The write may have been applied, and a retry could duplicate it.
            self.reject(io, Rejection::quorum_unmet(self.envelope.target.w, 0, true))
        }
    }

    /// Replaces a node-specific error, such as overload, with a quorum error that says the write
    /// may have been stored. Does so only if some coordinator may have applied the write.
    pub(super) fn mark_if_indeterminate(&self, response: Response) -> Response {
        match response {
            Response::Rejected(rejection)
                if self.routing.may_be_applied || self.routing.pending_count > 0 =>
            {
                Response::Rejected(match rejection {
                    Rejection::QuorumUnmet { needed, got, .. } => {
                        Rejection::quorum_unmet(needed, got, true)
                    }
                    Rejection::Overloaded
                    | Rejection::MergeTimedOut
                    | Rejection::NotReady(_)
                    | Rejection::Storage(_)
                    | Rejection::ReconcileFailed(_)
                    | Rejection::Quarantined(_) => {
                        Rejection::quorum_unmet(self.envelope.target.w, 0, true)
                    }
                    // Pass other rejections through unchanged: every coordinator would have
                    // rejected the request in the same way.
                    rejection => rejection,
                })
            }
            response => response,
        }
    }
}
