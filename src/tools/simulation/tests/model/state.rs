//! States, messages and actions of the replication model.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};

use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::effect::HintId;
use kinfold_protocol::put::QuorumWrite;
use kinfold_protocol::replica::{AppliedWrite, ClientWrite, Row};

use super::ghost::{GhostHistory, WriteMask};
use super::node::{HashedSiblingSet, ModelNode, NODES};
use super::tombstone_gc::GcProposal;
use super::{CrashKind, InvariantResults, ModelBounds};

/// A client's causal context, and the writes that the client has actually observed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct ClientSession {
    pub causal_context: Context,
    pub observed_writes: WriteMask,
}

/// A write that its coordinator is replicating.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingPut {
    pub coordinator: usize,
    pub quorum_write: QuorumWrite,
    pub delta: Arc<HashedSiblingSet>,
    /// Index of the client's write in the checker's ground-truth history.
    pub write_index: usize,
    /// Writes acknowledged when the quorum is reached: the client's write and any merge result.
    pub acked_writes: WriteMask,
    /// Writes that the delta's causal context covers.
    pub covered_writes: WriteMask,
    pub is_hedged: bool,
}

/// A write that is waiting for its siblings to be merged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingMerge {
    pub coordinator: usize,
    /// The row that the merge is based on.
    pub base_row: Row,
    pub client_write: ClientWrite,
    pub supersedes: WriteMask,
    pub session: Option<usize>,
    pub quorum_write: QuorumWrite,
    pub local_hints: Vec<NodeId>,
    /// Result of the merge, not yet stored: the new row, the client's write as applied, and the dot
    /// of the merged sibling.
    pub planned_result: Option<(Row, AppliedWrite, Dot)>,
}

/// Reason for sending a state or delta: replication, hinted handoff or anti-entropy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub enum SendReason {
    Write(usize),
    Hint(HintId, StateHash),
    AntiEntropy,
}

/// A message in the model's network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ModelMessage {
    Store {
        from: usize,
        to: usize,
        set: Arc<HashedSiblingSet>,
        covered_writes: WriteMask,
        hint_for: Option<NodeId>,
        reason: SendReason,
        /// Whether the message must arrive before the next round of the GC vote.
        delays_gc: bool,
    },
    /// Sent by the target of a hinted handoff after it has stored the state.
    HintAck { from: usize, to: usize, hint: HintId, delivered_hash: StateHash },
    /// Sent to each primary after a successful tombstone GC vote. The primary deletes its row if
    /// the row's hash still matches.
    PurgeTombstone { to: usize, expected_hash: StateHash },
}

/// The global state of the replication model.
#[derive(Clone, Debug)]
pub struct ModelState {
    pub nodes: [ModelNode; NODES],
    pub pending_puts: Vec<PendingPut>,
    pub pending_merges: Vec<PendingMerge>,
    pub network: Vec<ModelMessage>,
    pub sessions: Vec<ClientSession>,
    pub ghost_history: GhostHistory,
    pub gc_proposal: Option<GcProposal>,
    /// Index of the node that was backed up, and its state at that time.
    pub backup: Option<(usize, ModelNode)>,
    pub writes_left: u32,
    pub duplicates_left: u32,
    pub losses_left: u32,
    pub syncs_left: u32,
    pub crashes_left: u32,
    pub gc_rounds_left: u32,
    pub expirations_left: u32,
    pub has_crashed: bool,
    /// Number of rows deleted by tombstone GC.
    pub purged_rows: u32,
    /// Lazily computed results of the invariant checks.
    pub cached_invariants: OnceLock<InvariantResults>,
}

/// A transition of the replication model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ModelAction {
    Read {
        session: usize,
        node: usize,
    },
    /// A client writes with its session's causal context, or blindly if `session` is `None`.
    Write {
        session: Option<usize>,
        node: usize,
        delete: bool,
        down: &'static [usize],
    },
    /// A merge completes, and its result is stored if the row is unchanged.
    FinishMerge(usize),
    /// A message is delivered. If `duplicate` is set, a copy stays in flight.
    Deliver {
        message: usize,
        acked: bool,
        duplicate: bool,
    },
    /// A message is lost. If it replicates a write, the coordinator gets a failure.
    Lose(usize),
    Hedge(usize),
    TimeOut(usize),
    SendHint {
        from: usize,
        to: usize,
    },
    AntiEntropy {
        from: usize,
        to: usize,
    },
    Crash(CrashKind, usize),
    TakeBackup(usize),
    /// A primary proposes tombstone GC, with the members voting in `order`.
    ProposeGc {
        node: usize,
        order: [usize; NODES],
    },
    /// The next member votes for the GC proposal.
    VoteOnGc,
    CommitGc,
    /// The item's TTL expires, as agreed by a majority of primaries that hold the same siblings as
    /// the given primary.
    Expire(usize),
}

impl ModelState {
    /// Creates the initial state, with empty stores and full action budgets.
    pub fn new(bounds: &ModelBounds) -> Self {
        ModelState {
            nodes: std::array::from_fn(|_| ModelNode::new()),
            pending_puts: Vec::new(),
            pending_merges: Vec::new(),
            network: Vec::new(),
            sessions: vec![ClientSession::default(); bounds.sessions],
            ghost_history: GhostHistory::default(),
            gc_proposal: None,
            backup: None,
            writes_left: bounds.writes,
            duplicates_left: bounds.duplicates,
            losses_left: bounds.losses,
            syncs_left: bounds.anti_entropy_syncs,
            crashes_left: bounds.max_crashes,
            gc_rounds_left: bounds.gc_rounds,
            expirations_left: bounds.max_expirations,
            has_crashed: false,
            purged_rows: 0,
            cached_invariants: OnceLock::new(),
        }
    }
}

impl PartialEq for ModelState {
    fn eq(&self, other: &ModelState) -> bool {
        let fingerprint = |state: &ModelState| {
            let mut hasher = DefaultHasher::new();
            state.hash(&mut hasher);
            hasher.finish()
        };
        self.nodes == other.nodes
            && self.network == other.network
            && fingerprint(self) == fingerprint(other)
    }
}

// Hash only the fields that distinguish model states. Omit each pending write's delta, which
// follows from the write, and ignore the order of in-flight messages.
impl Hash for ModelState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.nodes.hash(hasher);
        for pending in &self.pending_puts {
            (pending.coordinator, &pending.quorum_write, pending.write_index, pending.is_hedged)
                .hash(hasher);
        }
        for merge in &self.pending_merges {
            (merge.coordinator, merge.session, merge.supersedes, &merge.quorum_write).hash(hasher);
            (merge.base_row.set.hash(), merge.client_write.value.is_none()).hash(hasher);
        }
        let mut messages: Vec<_> = self.network.iter().map(ModelMessage::canonical_key).collect();
        messages.sort_unstable();
        messages.hash(hasher);
        (&self.sessions, &self.ghost_history, &self.gc_proposal, &self.backup).hash(hasher);
        let budgets = (self.writes_left, self.duplicates_left, self.syncs_left);
        (budgets, self.crashes_left, self.gc_rounds_left, self.has_crashed).hash(hasher);
        (self.losses_left, self.purged_rows, self.expirations_left).hash(hasher);
    }
}

/// Canonical form of a message: kind, sender, receiver, reason, hint target, covered writes and
/// state hash.
type MessageKey = (u8, usize, usize, Option<SendReason>, Option<NodeId>, WriteMask, StateHash);

impl ModelMessage {
    fn canonical_key(&self) -> MessageKey {
        match self {
            ModelMessage::Store { from, to, set, covered_writes, hint_for, reason, delays_gc } => {
                let reason = Some(*reason);
                (u8::from(*delays_gc), *from, *to, reason, *hint_for, *covered_writes, set.hash)
            }
            ModelMessage::HintAck { from, to, hint, delivered_hash } => {
                let reason = Some(SendReason::Hint(*hint, *delivered_hash));
                (2, *from, *to, reason, None, WriteMask::default(), *delivered_hash)
            }
            ModelMessage::PurgeTombstone { to, expected_hash } => {
                (3, 0, *to, None, None, WriteMask::default(), *expected_hash)
            }
        }
    }
}
