//! Drives the bootstrap state machine: persists its state, sends its messages, and starts the
//! resulting groups.

use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

use super::bootstrap::{
    self, Bootstrap, BootstrapDecision, BootstrapEnv, OutgoingMessages, TargetLayout,
};
use crate::entry::Member;
use crate::groups::context::Job;
use crate::groups::group::RaftGroup;
use crate::groups::{Message, NodeId, RaftGroups};
use crate::request::Rejection;
use crate::storage::{StorageResult, StrictStoreRequest};

/// How many messages are buffered until this node learns the bootstrap decision, which takes
/// milliseconds. Each may carry a value or two. Excess messages are dropped, and their senders
/// retry.
const MAX_EARLY_MESSAGES: usize = 64;

/// How often a node sends its bootstrap decision to a peer with a different bootstrap id, in
/// milliseconds.
const MISMATCH_NOTIFY_INTERVAL_MS: u64 = 1_000;
/// How long a bootstrap id mismatch must last before it is logged, in milliseconds. A shorter one
/// may be a missed message.
const MISMATCH_GRACE_MS: u64 = 10_000;

/// A peer whose bootstrap id differs from this node's.
#[derive(Debug)]
pub(crate) struct MismatchedPeer {
    since_ms: u64,
    /// When this node last sent its bootstrap decision to the peer.
    last_notified_ms: Option<u64>,
    is_reported: bool,
}

impl RaftGroups {
    /// Handles a change of the cluster layout.
    pub(crate) fn on_layout_changed(&mut self, target_layout: TargetLayout, is_first_seed: bool) {
        self.ctx.partitions = target_layout.primaries.len() as u32;
        self.bootstrap.set_target_layout(self.ctx.now_ms(), target_layout);
        self.ctx.needs_membership_check = true;
        self.recover_if_cloned(is_first_seed);
        self.tick_bootstrap();
    }

    /// Starts a bootstrap Paxos round if one is due.
    pub(crate) fn tick_bootstrap(&mut self) {
        let now_ms = self.ctx.now_ms();
        let has_unapplied_bootstrap = self.has_unapplied_bootstrap()
            && self.pending_bootstrap_writes == 0
            && self.reload_due_ms.is_none();
        if self.bootstrap.is_due(now_ms, has_unapplied_bootstrap) {
            self.with_bootstrap(|bootstrap, rng, messages| {
                bootstrap.start_round(now_ms, rng, messages)
            });
        }
    }

    /// Returns true if the running groups predate the latest known bootstrap decision.
    fn has_unapplied_bootstrap(&self) -> bool {
        let decision = self.bootstrap.decision();
        decision.is_some_and(|decision| decision.id != self.ctx.bootstrap_id)
    }

    /// Handles a message from a bootstrapped peer before this node knows the bootstrap decision.
    /// Schedules an immediate Paxos round to learn the decision, and buffers the rest of the
    /// message.
    pub(crate) fn on_early_message(&mut self, from: NodeId, mut message: Message) {
        let now_ms = self.ctx.now_ms();
        self.on_bootstrap_messages(from, std::mem::take(&mut message.bootstrap));
        self.with_bootstrap(|bootstrap, _, _| bootstrap.expedite_round(now_ms));
        if self.early_messages.len() < MAX_EARLY_MESSAGES {
            self.early_messages.push((now_ms, from, message));
        }
    }

    /// Runs `callback` on the bootstrap state machine, and sends the resulting messages once its
    /// state is durable.
    pub(crate) fn with_bootstrap(
        &mut self,
        callback: impl FnOnce(&mut Bootstrap, &mut dyn FnMut() -> u64, &mut OutgoingMessages),
    ) {
        let mut messages = OutgoingMessages::new();
        callback(&mut self.bootstrap, &mut self.ctx.rng, &mut messages);
        let record = self.bootstrap.encode_record();
        let is_current = |decision: &BootstrapDecision| decision.id == self.ctx.bootstrap_id;
        let is_applied =
            self.bootstrap.decision().is_none_or(is_current) || self.reload_due_ms.is_some();
        if record == self.last_bootstrap_record && self.pending_bootstrap_writes == 0 && is_applied
        {
            return self.ctx.send_bootstrap_messages(messages);
        }
        if record == self.last_bootstrap_record && messages.is_empty() {
            return;
        }
        self.last_bootstrap_record = record.clone();
        self.pending_bootstrap_writes += 1;
        let decision = self.bootstrap.decision();
        let request = StrictStoreRequest::SaveBootstrap {
            bootstrap_record: record,
            groups: decision.map_or_else(Vec::new, |decision| decision.groups_of(self.ctx.me)),
            version_offset: decision.map_or(0, |decision| self.version_offset(decision)),
        };
        self.ctx.submit_to_store(request, Job::SaveBootstrap(messages));
    }

    /// Returns the offset between log indexes and item versions for newly bootstrapped groups.
    fn version_offset(&self, decision: &BootstrapDecision) -> u64 {
        if is_planted(PlantedBug::ItemVersionRegresses) {
            return self.ctx.now.wall_us;
        }
        decision.version_offset
    }

    pub(crate) fn on_bootstrap_messages(
        &mut self,
        from: NodeId,
        messages: Vec<bootstrap::BootstrapMessage>,
    ) {
        for message in messages {
            let message = match message {
                bootstrap::BootstrapMessage::StatusRequest { check_id } => {
                    self.on_status_request(from, check_id);
                    continue;
                }
                bootstrap::BootstrapMessage::StatusResponse {
                    check_id,
                    bootstrap_id,
                    store_id,
                    reports,
                } => {
                    let is_current = bootstrap_id == self.ctx.bootstrap_id;
                    let reports = if is_current { reports } else { Vec::new() };
                    self.on_status_response(Member { node: from, store_id }, check_id, reports);
                    continue;
                }
                message => message,
            };
            let wants_reports = message.requests_reports();
            if wants_reports && (self.is_resetting() || self.has_unapplied_bootstrap()) {
                // Ignore the request: the local replicas are being reconfigured, so a report of
                // their state would be stale.
                continue;
            }
            let env = BootstrapEnv {
                now_us: self.ctx.time_us,
                now_ms: self.ctx.now_ms(),
                proposal_id: (self.ctx.rng)().max(1),
                reports: if wants_reports { self.replica_reports() } else { Vec::new() },
            };
            self.with_bootstrap(|bootstrap, _, messages| {
                bootstrap.on_message(from, message, env, messages)
            });
        }
    }

    /// Handles the completion or failure of writing the bootstrap record.
    pub(crate) fn on_bootstrap_persisted(
        &mut self,
        messages: OutgoingMessages,
        reply: StorageResult,
    ) {
        self.pending_bootstrap_writes -= 1;
        if let Err(error) = reply {
            // Force the next message or Paxos round to write the record again.
            self.last_bootstrap_record.clear();
            return self.ctx.report_store_error(&error);
        }
        self.ctx.send_bootstrap_messages(messages);
        let Some(decision) = self.bootstrap.decision() else {
            return;
        };
        if self.ctx.bootstrap_id == decision.id
            || self.pending_bootstrap_writes > 0
            || self.reload_due_ms.is_some()
        {
            return;
        }
        if self.ctx.bootstrap_id != 0 || decision.previous_id != 0 {
            return self.reload_groups();
        }
        let version_offset = self.version_offset(decision);
        for (partition, members) in decision.groups_of(self.ctx.me) {
            let stored = RaftGroup::initial_state(partition, members, version_offset);
            self.dormant_groups.entry(partition).or_insert(stored);
        }
        self.start_groups();
    }

    /// Activates the latest bootstrap decision, and processes the messages and requests that were
    /// waiting for it.
    pub(super) fn start_groups(&mut self) {
        self.ctx.set_bootstrap(self.bootstrap.decision());
        for (received_ms, from, mut message) in std::mem::take(&mut self.early_messages) {
            message.reduce_timeouts(self.ctx.now_ms() - received_ms);
            self.on_peer(from, message);
        }
        self.retry_all_requests();
    }

    /// Handles a message from a peer with a different bootstrap id.
    pub(crate) fn on_bootstrap_mismatch(&mut self, from: NodeId, bootstrap_id: u64) {
        if bootstrap_id == 0 {
            return;
        }
        let now_ms = self.ctx.now_ms();
        let peer = self.mismatched_peers.entry(from).or_insert(MismatchedPeer {
            since_ms: now_ms,
            last_notified_ms: None,
            is_reported: false,
        });
        if peer.last_notified_ms.is_some_and(|ms| now_ms < ms + MISMATCH_NOTIFY_INTERVAL_MS) {
            return;
        }
        peer.last_notified_ms = Some(now_ms);
        let is_past_grace = now_ms > peer.since_ms + MISMATCH_GRACE_MS;
        let should_report =
            is_past_grace && !std::mem::replace(&mut peer.is_reported, is_past_grace);
        // Send this node's bootstrap decision to the peer, which may have missed a forced
        // reconfiguration.
        if let Some(decision) = self.bootstrap.decision().cloned() {
            let decided = bootstrap::BootstrapMessage::Decided { decision };
            self.ctx.send_bootstrap_messages(vec![(from, decided)]);
        }
        if should_report {
            self.ctx.log_fault(format!(
                "node {from} has strict tables from a different bootstrap; ignoring its messages"
            ));
        }
    }

    /// Returns the reason why strict tables are unavailable, or `None` once the groups are
    /// bootstrapped.
    pub fn not_ready_reason(&self) -> Option<Rejection> {
        if self.ctx.bootstrap_id != 0 {
            return None;
        }
        if let Some(corruption) = &self.bootstrap_error {
            return Some(Rejection::NotReady(format!(
                "failed to read the bootstrap state of strict tables ({corruption}); give the \
                 node an empty data directory, and it is rebuilt from its peers"
            )));
        }
        let (promise_count, node_count) = self.bootstrap.progress();
        Some(Rejection::NotReady(format!(
            "strict tables are bootstrapped when all nodes of the cluster have agreed to it, and \
             {promise_count} of {node_count} have; start the others, or remove them from the cluster"
        )))
    }
}
