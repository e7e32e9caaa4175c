//! Drives the bootstrap state machine: persists its state, sends its messages, and reports when the
//! resulting groups can start.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_causality::id::NodeId;

use super::bootstrap::{self, Bootstrap, BootstrapDecision, OutgoingMessages};
use crate::entry::Member;
use crate::groups::Message;
use crate::groups::context::{GroupContext, Job};
use crate::groups::membership::recovery::Recovery;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::Rejection;
use crate::storage::{StorageResult, StrictStoreRequest};

/// Maximum number of peer messages buffered while this node waits to learn that the Raft groups
/// were bootstrapped, which takes milliseconds. Kept small because messages carry item values.
/// Excess messages are dropped, and their senders retry.
const MAX_PRE_BOOTSTRAP_MESSAGES: usize = 64;

/// How often a node sends its bootstrap decision to a peer with a different bootstrap id, in
/// milliseconds.
const MISMATCH_NOTIFY_INTERVAL_MS: u64 = 1_000;
/// How long a peer's bootstrap id must differ from this node's before the mismatch is logged, in
/// milliseconds. A brief mismatch can result from a lost message.
const MISMATCH_GRACE_MS: u64 = 10_000;

/// A peer whose bootstrap id differs from this node's.
#[derive(Debug)]
struct MismatchedPeer {
    since_ms: u64,
    /// When this node last sent its bootstrap decision to the peer.
    last_notified_ms: Option<u64>,
    is_reported: bool,
}

/// A node's bootstrap state machine, with the state of its persistence and messaging.
#[derive(Debug)]
pub(crate) struct BootstrapDriver {
    bootstrap: Bootstrap,
    /// The error from decoding the stored bootstrap record. If set, the node stays passive, since
    /// it could otherwise take part in a second bootstrap.
    bootstrap_error: Option<String>,
    /// Peers whose bootstrap id differs from this node's.
    mismatched_peers: BTreeMap<NodeId, MismatchedPeer>,
    /// Messages received before this node learned the bootstrap decision, with their arrival times.
    early_messages: Vec<(u64, NodeId, Message)>,
    /// The bootstrap record most recently submitted to the store.
    last_bootstrap_record: Bytes,
    pending_bootstrap_writes: usize,
}

impl BootstrapDriver {
    /// Restores the bootstrap state from the stored record, if there is one.
    pub fn new(me: Member, record: Option<&Bytes>) -> Self {
        let (bootstrap, bootstrap_error) = match Bootstrap::new(me, record) {
            Ok(bootstrap) => (bootstrap, None),
            Err(error) => (Bootstrap::empty(me), Some(error)),
        };
        BootstrapDriver {
            last_bootstrap_record: bootstrap.encode_record(),
            bootstrap,
            bootstrap_error,
            mismatched_peers: BTreeMap::new(),
            early_messages: Vec::new(),
            pending_bootstrap_writes: 0,
        }
    }

    /// Returns the bootstrap state machine.
    pub fn state(&self) -> &Bootstrap {
        &self.bootstrap
    }

    /// Returns the state machine for a change that is not persisted until the next [`Self::update`].
    pub(super) fn state_mut(&mut self) -> &mut Bootstrap {
        &mut self.bootstrap
    }

    /// Returns true if the stored bootstrap record could not be decoded.
    pub fn is_corrupt(&self) -> bool {
        self.bootstrap_error.is_some()
    }

    /// Buffers a message until the bootstrap decision is known, or drops it if the buffer is full.
    pub(super) fn buffer_early_message(&mut self, now_ms: u64, from: NodeId, message: Message) {
        if self.early_messages.len() < MAX_PRE_BOOTSTRAP_MESSAGES {
            self.early_messages.push((now_ms, from, message));
        }
    }

    /// Removes and returns the buffered messages, with their arrival times and senders.
    pub(super) fn take_early_messages(&mut self) -> Vec<(u64, NodeId, Message)> {
        std::mem::take(&mut self.early_messages)
    }

    /// Records that a peer has the same bootstrap id as this node.
    pub fn clear_mismatch(&mut self, peer: NodeId) {
        self.mismatched_peers.remove(&peer);
    }

    /// Starts a bootstrap Paxos round if one is due.
    pub fn tick(&mut self, ctx: &mut GroupContext, recovery: &Recovery) {
        let now_ms = ctx.now_ms();
        let has_unapplied_bootstrap = self.has_unapplied_bootstrap(ctx)
            && self.pending_bootstrap_writes == 0
            && !recovery.is_reloading();
        if self.bootstrap.is_due(now_ms, has_unapplied_bootstrap) {
            self.update(ctx, recovery, |bootstrap, rng, messages| {
                bootstrap.start_round(now_ms, rng, messages)
            });
        }
    }

    /// Returns true if the running groups predate the latest known bootstrap decision.
    pub fn has_unapplied_bootstrap(&self, ctx: &GroupContext) -> bool {
        let decision = self.bootstrap.decision();
        decision.is_some_and(|decision| decision.id != ctx.bootstrap_id)
    }

    /// Runs `callback` on the bootstrap state machine, and sends the resulting messages once its
    /// state is durable.
    pub fn update(
        &mut self,
        ctx: &mut GroupContext,
        recovery: &Recovery,
        callback: impl FnOnce(&mut Bootstrap, &mut dyn FnMut() -> u64, &mut OutgoingMessages),
    ) {
        let mut messages = OutgoingMessages::new();
        callback(&mut self.bootstrap, &mut ctx.rng, &mut messages);
        let record = self.bootstrap.encode_record();
        let is_current = |decision: &BootstrapDecision| decision.id == ctx.bootstrap_id;
        let is_applied =
            self.bootstrap.decision().is_none_or(is_current) || recovery.is_reloading();
        if record == self.last_bootstrap_record && self.pending_bootstrap_writes == 0 && is_applied
        {
            return ctx.send_bootstrap_messages(messages);
        }
        if record == self.last_bootstrap_record && messages.is_empty() {
            return;
        }
        self.last_bootstrap_record = record.clone();
        self.pending_bootstrap_writes += 1;
        let decision = self.bootstrap.decision();
        let request = StrictStoreRequest::SaveBootstrap {
            bootstrap_record: record,
            groups: decision.map_or_else(Vec::new, |decision| decision.groups_of(ctx.me)),
            version_offset: decision.map_or(0, |decision| version_offset(ctx, decision)),
        };
        ctx.submit_to_store(request, Job::SaveBootstrap(messages));
    }

    /// Handles a message from a peer with a different bootstrap id.
    pub fn on_bootstrap_id_mismatch(
        &mut self,
        ctx: &mut GroupContext,
        from: NodeId,
        bootstrap_id: u64,
    ) {
        if bootstrap_id == 0 {
            return;
        }
        let now_ms = ctx.now_ms();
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
            ctx.send_bootstrap_messages(vec![(from, decided)]);
        }
        if should_report {
            ctx.log_fault(format!(
                "node {from} has strict tables from a different bootstrap; ignoring its messages. \
                 Back up the node whose strict tables you give up, and restart it with an empty \
                 data directory"
            ));
        }
    }

    /// Returns the reason why strict tables are unavailable, or `None` once the groups are
    /// bootstrapped.
    pub fn not_ready_reason(&self, ctx: &GroupContext) -> Option<Rejection> {
        if ctx.bootstrap_id != 0 {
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

    /// Handles the completion or failure of writing the bootstrap record. Returns the decision if it
    /// is durable and the groups must now be started or reloaded.
    pub fn on_persisted(
        &mut self,
        ctx: &mut GroupContext,
        recovery: &Recovery,
        messages: OutgoingMessages,
        reply: StorageResult,
    ) -> Option<&BootstrapDecision> {
        self.pending_bootstrap_writes -= 1;
        if let Err(error) = reply {
            // Force the next message or Paxos round to write the record again.
            self.last_bootstrap_record.clear();
            ctx.report_store_error(&error);
            return None;
        }
        ctx.send_bootstrap_messages(messages);
        let is_ready = self.pending_bootstrap_writes == 0 && !recovery.is_reloading();
        self.bootstrap.decision().filter(|decision| is_ready && decision.id != ctx.bootstrap_id)
    }
}

/// Returns the offset between log indexes and item versions for newly bootstrapped groups.
pub(super) fn version_offset(ctx: &GroupContext, decision: &BootstrapDecision) -> u64 {
    if is_planted(PlantedBug::ItemVersionRegresses) {
        return ctx.now.wall_us;
    }
    decision.version_offset
}
