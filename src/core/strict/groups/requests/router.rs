//! Routes client requests to Raft leaders, and retries them.
//!
//! The receiving node sends a request to the presumed leader. If that node has lost leadership,
//! times out or goes down, the request is retried on another node with the same request id, until
//! the client's deadline.
//!
//! Guarantees: each client gets exactly one response. A rejection is final only if it is for the
//! latest attempt, because an earlier rejection says nothing about a later attempt. A write is
//! reported as not applied only if every attempt is known to have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use kinfold_causality::pending::PendingMap;

use crate::groups::context::{GroupContext, PendingRequest, RequestSender, size_bytes};
use crate::groups::local_groups::LocalGroups;
use crate::groups::membership::bootstrap_driver::BootstrapDriver;
use crate::groups::membership::layout::{candidate_nodes, primaries};
use crate::groups::messages::MemberReply;
use crate::groups::{ControlMessage, Effect};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Rejection, Request, RequestKind, Response, StallCause, WriteOutcome};
use crate::transactions::coordinator::StepId;

/// How long a node waits for a reply before it wakes the group and tries another member, in
/// milliseconds. Roughly the time until an election starts. Doubles with each attempt.
const INITIAL_ATTEMPT_TIMEOUT_MS: u64 = 500;
/// An unanswered write is not resent during the last 1/4 of its timeout. The rejection of such a
/// late attempt might not arrive in time, which would leave the outcome unknown.
const RESEND_CUTOFF_DIVISOR: u64 = 4;
/// The delay before a retry when no leader is known, in milliseconds.
const RETRY_DELAY_MS: u64 = 20;
/// How many leader redirects are followed without a delay. More redirects indicate a loop, which
/// lasts until the members learn of a new leader.
const MAX_REDIRECTS: u32 = 3;
/// The limit on the total size of pending client requests. Further requests are rejected
/// immediately, but an idle node accepts a request of any size.
pub const MAX_PENDING_BYTES: usize = 256 << 20;

/// The source of a routed request, to which the response is delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestOrigin {
    Client(u64),
    /// A peer that cannot reach the leader and uses this node as a relay.
    Node(RequestSender),
    /// A local Raft group that sent an internal request, identified by job id.
    Internal(u64),
    /// A local transaction coordinator, identified by its id.
    Coordinator(u64, StepId),
}

/// A request that awaits a response from its group's leader, with its retry state.
#[derive(Debug)]
struct RoutedRequest {
    origin: RequestOrigin,
    request: Arc<Request>,
    deadline_ms: u64,
    /// The time from which an unanswered write is no longer resent.
    resend_cutoff_ms: u64,
    /// When the current attempt times out or the next retry is due.
    timer_due_ms: u64,
    attempt_timeout_ms: u64,
    sent_to: Option<NodeId>,
    /// The node that failed the last attempt, which the next attempt avoids.
    failed_node: Option<NodeId>,
    /// The nodes that replied `NotLeader` without naming a leader, and so may not host the Raft
    /// group.
    non_members: Vec<NodeId>,
    /// True if the current target was asked to relay the request to the leader.
    should_relay: bool,
    /// The number of redirects followed since the last retry delay.
    redirect_count: u32,
    /// True if an earlier attempt may have been executed, and no further reply to it is expected.
    may_have_applied: bool,
    /// The target and RPC id of each earlier attempt of a write that has had no reply, for example
    /// because it waits for a contended item. Short, because the attempt timeout doubles.
    unanswered_attempts: Vec<(NodeId, u64)>,
}

/// The parts of a node that the router needs to find a leader and send requests to it.
pub(crate) struct RouterEnv<'a> {
    pub ctx: &'a mut GroupContext,
    pub groups: &'a mut LocalGroups,
    pub bootstrap: &'a BootstrapDriver,
}

impl RouterEnv<'_> {
    /// Returns the replicas in this node's zone for a stale read, and none for a request that needs
    /// the leader.
    fn nearby_replicas(&self, request: &Request) -> Vec<NodeId> {
        if !matches!(request.kind, RequestKind::GetStale) {
            return Vec::new();
        }
        let replicas = primaries(self.bootstrap.state(), request.partition).iter().copied();
        replicas.filter(|node| self.ctx.topology.local_zone.contains(node)).collect()
    }
}

/// The requests that this node is routing to group leaders.
#[derive(Debug)]
pub(crate) struct RequestRouter {
    /// The pending requests, by the RPC id of their latest attempt.
    requests: PendingMap<u64, RoutedRequest>,
    /// Maps each unanswered earlier attempt to the RPC id of its request's latest attempt.
    latest_rpc_ids: BTreeMap<(NodeId, u64), u64>,
    /// A lower bound on the time of the next timeout or retry of any pending request.
    earliest_timer_ms: u64,
    last_rpc_id: u64,
    pending_bytes: usize,
    /// The node to try first for each Raft group. For a group that this node does not host, that is
    /// the last known leader. For a hosted group, it is the peer that last relayed a request
    /// successfully.
    leader_cache: BTreeMap<Partition, NodeId>,
}

impl RequestRouter {
    /// Creates a router. `first_rpc_id` must start a range of ids that no earlier incarnation of
    /// this process used.
    pub fn new(first_rpc_id: u64) -> Self {
        RequestRouter {
            requests: PendingMap::new(),
            latest_rpc_ids: BTreeMap::new(),
            earliest_timer_ms: u64::MAX,
            last_rpc_id: first_rpc_id,
            pending_bytes: 0,
            leader_cache: BTreeMap::new(),
        }
    }

    pub fn has_pending_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Stores a request under a new RPC id, which distinguishes its reply from earlier ones.
    fn insert(&mut self, routed_request: RoutedRequest) -> u64 {
        self.last_rpc_id += 1;
        self.insert_with_id(self.last_rpc_id, routed_request);
        self.last_rpc_id
    }

    fn insert_with_id(&mut self, rpc_id: u64, routed_request: RoutedRequest) {
        self.earliest_timer_ms = self.earliest_timer_ms.min(routed_request.timer_due_ms);
        for attempt in &routed_request.unanswered_attempts {
            self.latest_rpc_ids.insert(*attempt, rpc_id);
        }
        self.requests.insert(rpc_id, routed_request);
    }

    fn remove(&mut self, rpc_id: u64) -> Option<RoutedRequest> {
        let routed_request = self.requests.remove(&rpc_id)?;
        for attempt in &routed_request.unanswered_attempts {
            self.latest_rpc_ids.remove(attempt);
        }
        Some(routed_request)
    }

    /// Returns the RPC ids of the requests with an expired timer, earliest first.
    fn due_requests(&mut self, now_ms: u64) -> Vec<u64> {
        if now_ms < self.earliest_timer_ms {
            return Vec::new();
        }
        let entries = self.requests.iter();
        let entries =
            entries.map(|(rpc_id, routed_request)| (routed_request.timer_due_ms, *rpc_id));
        let (mut expired_timers, future_timers): (Vec<_>, Vec<_>) =
            entries.partition(|(due_ms, _)| *due_ms <= now_ms);
        expired_timers.sort_unstable();
        self.earliest_timer_ms =
            future_timers.iter().map(|(due_ms, _)| *due_ms).min().unwrap_or(u64::MAX);
        expired_timers.into_iter().map(|(_, rpc_id)| rpc_id).collect()
    }

    /// Returns the RPC ids of the requests whose current attempt went to `node`.
    fn requests_sent_to(&self, node: NodeId) -> Vec<u64> {
        let sent_to = |routed_request: &RoutedRequest| routed_request.sent_to == Some(node);
        let entries = self.requests.iter();
        let sent_to = entries.filter(|(_, routed_request)| sent_to(routed_request));
        sorted_rpc_ids(sent_to.map(|(rpc_id, _)| *rpc_id))
    }

    /// Returns the node to try first for a partition, or `None` if none is cached.
    pub fn cached_leader(&self, partition: Partition) -> Option<NodeId> {
        self.leader_cache.get(&partition).copied()
    }

    /// Starts routing a request, or rejects it if too many bytes are pending.
    pub fn start_request(
        &mut self,
        env: &mut RouterEnv<'_>,
        origin: RequestOrigin,
        mut request: Arc<Request>,
        timeout_ms: u64,
    ) {
        if request.attempt.is_first && request.attempt.sent_us == 0 {
            Arc::make_mut(&mut request).attempt.sent_us = env.ctx.cluster_time_us;
        }
        let now_ms = env.ctx.now_ms();
        let mut routed_request = RoutedRequest {
            origin,
            deadline_ms: now_ms + timeout_ms,
            resend_cutoff_ms: now_ms + timeout_ms - timeout_ms / RESEND_CUTOFF_DIVISOR,
            timer_due_ms: 0,
            attempt_timeout_ms: INITIAL_ATTEMPT_TIMEOUT_MS
                + env.ctx.topology.max_latency_allowance_ms(),
            sent_to: None,
            failed_node: None,
            non_members: Vec::new(),
            should_relay: false,
            redirect_count: 0,
            may_have_applied: false,
            unanswered_attempts: Vec::new(),
            request,
        };
        routed_request.may_have_applied = !routed_request.request.attempt.is_first
            && !routed_request.is_read()
            && !is_planted(PlantedBug::RetryIgnoresEarlierAttempt);
        let bytes = size_bytes(&routed_request.request);
        if self.pending_bytes > 0 && self.pending_bytes + bytes > MAX_PENDING_BYTES {
            return deliver_response(env, origin, Response::Rejected(Rejection::Overloaded));
        }
        self.pending_bytes += bytes;
        self.route(env, routed_request, None);
    }

    /// Sends a request to `leader_hint`, or else to the most likely leader.
    fn route(
        &mut self,
        env: &mut RouterEnv<'_>,
        routed_request: RoutedRequest,
        leader_hint: Option<NodeId>,
    ) {
        let to = leader_hint.or_else(|| self.choose_target(env, &routed_request));
        let relay = self.relay_for(env, &routed_request).filter(|_| to == Some(env.ctx.me.node));
        match relay {
            Some(relay) => self.send_attempt(env, routed_request, Some(relay), true),
            None => self.send_attempt(env, routed_request, to, false),
        }
    }

    /// Returns the peer that last relayed a request to this group's leader. Returns `None` if this
    /// node knows the leader itself, or if the request cannot use that peer.
    fn relay_for(&self, env: &RouterEnv<'_>, routed_request: &RoutedRequest) -> Option<NodeId> {
        let partition = routed_request.request.partition;
        let relay = *self.leader_cache.get(&partition)?;
        let group = env.groups.running.get(&partition)?;
        let is_eligible =
            routed_request.failed_node != Some(relay) && !env.ctx.down_nodes.contains(&relay);
        let is_needed = group.core.raft.leader().is_none() && routed_request.may_relay();
        (is_eligible && is_needed).then_some(relay)
    }

    /// Sends one attempt to `to`, or schedules a retry if there is no target. With `should_relay`,
    /// a target that is not the leader forwards the request.
    fn send_attempt(
        &mut self,
        env: &mut RouterEnv<'_>,
        mut routed_request: RoutedRequest,
        to: Option<NodeId>,
        should_relay: bool,
    ) {
        let now_ms = env.ctx.now_ms();
        let remaining_ms = routed_request.deadline_ms.saturating_sub(now_ms);
        let Some(to) = to.filter(|_| env.ctx.bootstrap_id != 0) else {
            routed_request.timer_due_ms =
                routed_request.deadline_ms.min(now_ms + routed_request.attempt_timeout_ms);
            self.insert(routed_request);
            return;
        };
        routed_request.sent_to = Some(to);
        routed_request.should_relay = should_relay;
        routed_request.timer_due_ms = now_ms + routed_request.attempt_timeout_ms.min(remaining_ms);
        let mut request = routed_request.request.clone();
        if routed_request.is_outcome_unknown() && request.attempt.is_first {
            Arc::make_mut(&mut request).attempt.is_first = false;
        }
        // Give the target a shorter timeout, so that the target's error arrives before this node's
        // deadline.
        let timeout_ms = remaining_ms - remaining_ms / 10;
        let rpc_id = self.insert(routed_request);
        if to != env.ctx.me.node {
            let forwarded = crate::groups::ForwardedRequest {
                rpc_id,
                derivations: env.ctx.derivations_for(&request),
                request,
                timeout_ms,
                should_relay,
            };
            return env.ctx.forward_request(to, forwarded);
        }
        let pending = PendingRequest {
            sender: RequestSender { node: to, rpc_id },
            deadline_ms: now_ms + timeout_ms,
            request,
            _permit: None,
            turn: None,
        };
        env.groups.serve(env.ctx, pending);
    }

    /// Returns the most likely leader for a request, or the nearest replica for a stale read.
    /// Returns `None` if no candidate is known.
    fn choose_target(
        &self,
        env: &mut RouterEnv<'_>,
        routed_request: &RoutedRequest,
    ) -> Option<NodeId> {
        let me = env.ctx.me.node;
        let partition = routed_request.request.partition;
        let is_eligible = |node: &NodeId, down_nodes: &BTreeSet<NodeId>| {
            !down_nodes.contains(node) && routed_request.failed_node != Some(*node)
        };
        let is_stale = matches!(routed_request.request.kind, RequestKind::GetStale);
        if is_stale && env.groups.can_serve_stale_read(env.ctx.me, partition) {
            return Some(me);
        }
        let group = env.groups.get_or_start(env.ctx, partition);
        if let Some(group) = group.filter(|group| !is_stale && !group.core.raft.is_removed()) {
            // Without a responsive leader, queue the request on the local member until one is
            // elected.
            let leader = group.core.raft.leader().map(|leader| leader.node);
            let leader = leader.filter(|node| is_eligible(node, &env.ctx.down_nodes));
            return Some(leader.unwrap_or(me));
        }
        let cached_leader = self.leader_cache.get(&partition).copied();
        let mut candidates = env.nearby_replicas(&routed_request.request);
        candidates.extend(cached_leader);
        candidates.extend(candidate_nodes(env.bootstrap.state(), partition));
        candidates.retain(|node| *node != me);
        if !routed_request.is_read() {
            // Probe suspected nodes instead of sending them a write, whose outcome would be unknown.
            let is_exhausted = |node: &NodeId| {
                !is_eligible(node, &env.ctx.down_nodes) || routed_request.non_members.contains(node)
            };
            let should_probe = candidates.iter().all(is_exhausted);
            candidates.retain(|node| {
                let is_down = env.ctx.down_nodes.contains(node);
                if is_down && should_probe {
                    env.ctx.send_hello(*node);
                }
                !is_down
            });
        }
        let may_be_member = |node: &&NodeId| !routed_request.non_members.contains(node);
        candidates
            .iter()
            .filter(may_be_member)
            .find(|node| is_eligible(node, &env.ctx.down_nodes))
            .or_else(|| candidates.iter().find(|node| routed_request.failed_node != Some(**node)))
            .or_else(|| candidates.first())
            .copied()
    }

    /// Handles the reply to a routed request.
    pub fn on_reply(
        &mut self,
        env: &mut RouterEnv<'_>,
        from: NodeId,
        rpc_id: u64,
        reply: MemberReply,
    ) {
        let Some(mut routed_request) = self.remove(rpc_id) else {
            return self.on_earlier_attempt_reply(env, (from, rpc_id), reply);
        };
        if routed_request.sent_to != Some(from) {
            self.insert_with_id(rpc_id, routed_request);
            return env.ctx.report_invalid_message(from, "the response does not match its request");
        }
        match reply {
            MemberReply::Response(response)
                if !response.matches_request(&routed_request.request.kind) =>
            {
                // Treat a response of the wrong kind as lost, and retry: the request may have been
                // executed.
                routed_request.mark_response_lost(rpc_id);
                routed_request.timer_due_ms =
                    routed_request.deadline_ms.min(env.ctx.now_ms() + RETRY_DELAY_MS);
                self.insert(routed_request);
                env.ctx.report_invalid_message(from, "the response does not match its request");
            }
            MemberReply::Response(response) => {
                let partition = routed_request.request.partition;
                if from != env.ctx.me.node
                    && (routed_request.should_relay || !env.groups.contains(partition))
                    && !env.nearby_replicas(&routed_request.request).contains(&from)
                {
                    self.leader_cache.insert(partition, from);
                }
                self.finish_request(env, routed_request, response);
            }
            MemberReply::NoLeader => {
                routed_request.sent_to = None;
                self.time_out_request(env, routed_request);
            }
            MemberReply::NotLeader { leader, may_have_applied } => {
                routed_request.sent_to = None;
                routed_request.failed_node = None;
                routed_request.may_have_applied |= may_have_applied;
                routed_request.redirect_count += 1;
                if leader.is_none() && from != env.ctx.me.node {
                    // Once every candidate has been tried, start over, because the membership may
                    // have changed.
                    if routed_request.non_members.contains(&from) {
                        routed_request.non_members.clear();
                    }
                    routed_request.non_members.push(from);
                }
                if leader.is_some() && routed_request.redirect_count <= MAX_REDIRECTS {
                    return self.route(env, routed_request, leader);
                }
                routed_request.timer_due_ms =
                    routed_request.deadline_ms.min(env.ctx.now_ms() + RETRY_DELAY_MS);
                self.insert(routed_request);
            }
        }
    }

    /// Handles the reply to an attempt that has since been resent. A committed write completes the
    /// request, and a definite failure rules the attempt out. Other replies are ignored.
    fn on_earlier_attempt_reply(
        &mut self,
        env: &mut RouterEnv<'_>,
        attempt: (NodeId, u64),
        reply: MemberReply,
    ) {
        let Some(&rpc_id) = self.latest_rpc_ids.get(&attempt) else {
            return;
        };
        let Some(mut routed_request) = self.remove(rpc_id) else {
            return;
        };
        let has_failed = match reply {
            MemberReply::Response(response)
                if is_successful_write(&response)
                    && response.matches_request(&routed_request.request.kind) =>
            {
                return self.finish_request(env, routed_request, response);
            }
            MemberReply::Response(Response::Rejected(rejection)) => {
                !rejection.may_have_applied() && rejection != Rejection::DedupRecordExpired
            }
            MemberReply::Response(_) => false,
            MemberReply::NotLeader { may_have_applied, .. } => !may_have_applied,
            MemberReply::NoLeader => true,
        };
        routed_request.may_have_applied |= !has_failed;
        routed_request.unanswered_attempts.retain(|other| *other != attempt);
        self.insert_with_id(rpc_id, routed_request);
    }

    /// Schedules a retry, preferably on another node, for a request that the transport could not
    /// send.
    pub fn on_request_undelivered(&mut self, env: &mut RouterEnv<'_>, to: NodeId, rpc_id: u64) {
        if let Some(mut routed_request) = self.remove(rpc_id) {
            routed_request.sent_to = None;
            routed_request.failed_node = Some(to);
            routed_request.timer_due_ms =
                routed_request.deadline_ms.min(env.ctx.now_ms() + RETRY_DELAY_MS);
            self.insert(routed_request);
        }
    }

    /// Resends to other nodes all requests that are in flight to the failed `node`.
    pub fn reroute_from(&mut self, env: &mut RouterEnv<'_>, node: NodeId) {
        for rpc_id in self.requests_sent_to(node) {
            if let Some(mut routed_request) = self.remove(rpc_id) {
                routed_request.mark_response_lost(rpc_id);
                self.route(env, routed_request, None);
            }
        }
    }

    /// Retries all pending requests, once the groups have been bootstrapped or reloaded.
    pub fn retry_all_requests(&mut self, env: &mut RouterEnv<'_>) {
        let entries = self.requests.iter();
        for rpc_id in sorted_rpc_ids(entries.map(|(rpc_id, _)| *rpc_id)) {
            if let Some(mut routed_request) = self.remove(rpc_id) {
                routed_request.mark_response_lost(rpc_id);
                routed_request.failed_node = None;
                self.route(env, routed_request, None);
            }
        }
    }

    /// Retries or fails the requests whose timers have expired.
    pub fn tick(&mut self, env: &mut RouterEnv<'_>) {
        let now_ms = env.ctx.now_ms();
        for rpc_id in self.due_requests(now_ms) {
            let Some(mut routed_request) = self.remove(rpc_id) else {
                continue;
            };
            if routed_request.deadline_ms <= now_ms {
                self.time_out_request(env, routed_request);
                continue;
            }
            routed_request.redirect_count = 0;
            if routed_request.sent_to.is_none() {
                self.route(env, routed_request, None);
                continue;
            }
            // Wake the group, which may need an election since the attempt timed out.
            let partition = routed_request.request.partition;
            wake(env, partition);
            routed_request.attempt_timeout_ms *= 2;
            // For a request queued on the local Raft member, keep waiting or use a relay. If this
            // node has left the group, the queued request was discarded and is resent below.
            if routed_request.sent_to == Some(env.ctx.me.node) && env.groups.contains(partition) {
                self.try_relay(env, rpc_id, routed_request);
                continue;
            }
            if !routed_request.is_read() && now_ms >= routed_request.resend_cutoff_ms {
                routed_request.timer_due_ms = routed_request.deadline_ms;
                self.insert_with_id(rpc_id, routed_request);
                continue;
            }
            routed_request.mark_response_lost(rpc_id);
            self.route(env, routed_request, None);
        }
    }

    /// Handles the timeout of a request sent to the local Raft member. A request that only waits
    /// for a leader is relayed through a peer, which may reach a leader that this node cannot.
    fn try_relay(
        &mut self,
        env: &mut RouterEnv<'_>,
        rpc_id: u64,
        mut routed_request: RoutedRequest,
    ) {
        let me = env.ctx.me.node;
        let sender = RequestSender { node: me, rpc_id };
        let down_nodes = env.ctx.down_nodes.clone();
        let group = env.groups.running.get_mut(&routed_request.request.partition);
        let relay_node = group.and_then(|group| {
            let relay_node =
                group.core.nodes().find(|node| *node != me && !down_nodes.contains(node));
            // A relay reports the failure of a resent write as an unknown outcome.
            let would_obscure_outcome = !routed_request.unanswered_attempts.is_empty()
                && !group.core.has_live_quorum(env.ctx);
            relay_node.filter(|_| {
                routed_request.may_relay()
                    && !group.core.is_leader
                    && !would_obscure_outcome
                    && group.core.unpark(sender).is_some()
            })
        });
        if relay_node.is_some() {
            return self.send_attempt(env, routed_request, relay_node, true);
        }
        routed_request.timer_due_ms =
            routed_request.deadline_ms.min(env.ctx.now_ms() + routed_request.attempt_timeout_ms);
        self.insert_with_id(rpc_id, routed_request);
    }

    /// Fails a request whose client deadline has passed.
    fn time_out_request(&mut self, env: &mut RouterEnv<'_>, mut routed_request: RoutedRequest) {
        routed_request.may_have_applied |=
            routed_request.sent_to.is_some() && !routed_request.is_read();
        let reason = match env.bootstrap.not_ready_reason(env.ctx) {
            Some(rejection) => rejection,
            None => {
                Rejection::QuorumUnmet { may_have_applied: routed_request.is_outcome_unknown() }
            }
        };
        self.finish_request(env, routed_request, Response::Rejected(reason));
    }

    fn finish_request(
        &mut self,
        env: &mut RouterEnv<'_>,
        routed_request: RoutedRequest,
        mut response: Response,
    ) {
        self.pending_bytes -= size_bytes(&routed_request.request);
        if routed_request.is_outcome_unknown()
            && let Response::Rejected(rejection) = &mut response
            && matches!(
                rejection,
                Rejection::Overloaded
                    | Rejection::NotReady(_)
                    | Rejection::QuorumUnmet { .. }
                    | Rejection::Storage(_)
                    | Rejection::ModuleFailed(_)
                    | Rejection::Quarantined(_)
                    | Rejection::TransactionConflict
            )
        {
            // Report the outcome as unknown: these errors imply that nothing was written, but an
            // earlier attempt may have been applied.
            let is_operation = routed_request.request.kind.operation().is_some();
            *rejection = match (&*rejection, routed_request.origin) {
                (Rejection::ModuleFailed(reason), RequestOrigin::Client(_)) if is_operation => {
                    Rejection::ModuleFailedOnRetry(reason.clone())
                }
                _ => routed_request.unknown_outcome(rejection.stall_cause()),
            };
        }
        deliver_response(env, routed_request.origin, response);
    }
}

/// Returns true if the response reports a successful write or transaction.
fn is_successful_write(response: &Response) -> bool {
    match response {
        Response::Written { outcome, .. } => {
            !outcome.is_rejection() && *outcome != WriteOutcome::NotFound
        }
        Response::Transaction { is_committed, .. } => *is_committed,
        _ => false,
    }
}

/// Sorts RPC ids, so that processing order does not depend on the map's iteration order.
fn sorted_rpc_ids(rpc_ids: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut rpc_ids: Vec<u64> = rpc_ids.collect();
    rpc_ids.sort_unstable();
    rpc_ids
}

impl RoutedRequest {
    fn is_read(&self) -> bool {
        self.request.kind.is_read()
    }

    /// Returns true if the request may be relayed through another node. Only the originating node
    /// uses relays, which prevents loops.
    fn may_relay(&self) -> bool {
        !matches!(self.origin, RequestOrigin::Node(_)) && self.request.kind != RequestKind::GetStale
    }

    /// Returns true if an earlier attempt may have been executed, or may still be.
    fn is_outcome_unknown(&self) -> bool {
        self.may_have_applied || !self.unanswered_attempts.is_empty()
    }

    /// Returns the rejection for an unknown outcome, with its cause if the origin can use it.
    fn unknown_outcome(&self, cause: Option<StallCause>) -> Rejection {
        let cause = cause.filter(|cause| match (self.origin, cause) {
            (RequestOrigin::Node(_) | RequestOrigin::Internal(_), _) => false,
            (_, StallCause::DiskFull) => true,
            // Reporting contention invites a retry, which is safe only if it is deduplicated.
            (_, StallCause::Contention) => !self.request.attempt.is_first,
        });
        cause.map_or(Rejection::QuorumUnmet { may_have_applied: true }, Rejection::Indeterminate)
    }

    /// Abandons the current attempt, which the unresponsive target may still execute.
    fn mark_response_lost(&mut self, rpc_id: u64) {
        self.failed_node = self.sent_to.take();
        if !self.is_read() {
            self.unanswered_attempts.extend(self.failed_node.map(|node| (node, rpc_id)));
        }
    }
}

/// Wakes all members of a group, so that they elect a leader if there is none.
fn wake(env: &mut RouterEnv<'_>, partition: Partition) {
    let group = env.groups.get_or_start(env.ctx, partition);
    let members: Vec<NodeId> = match group {
        Some(group) => group.core.nodes().collect(),
        None => candidate_nodes(env.bootstrap.state(), partition),
    };
    for node in members {
        env.ctx.send_control(node, partition, ControlMessage::Wake);
    }
}

fn deliver_response(env: &mut RouterEnv<'_>, origin: RequestOrigin, response: Response) {
    match origin {
        RequestOrigin::Client(client_request_id) => {
            let respond = Effect::Respond { client_request_id, response };
            env.ctx.effects.push(respond);
        }
        RequestOrigin::Node(sender) => env.ctx.respond(sender, response),
        // Queue these responses, because their handlers may send further requests immediately.
        RequestOrigin::Internal(_) | RequestOrigin::Coordinator(..) => {
            env.ctx.internal.push_response(origin, response)
        }
    }
}
