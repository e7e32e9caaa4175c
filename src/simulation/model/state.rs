//! States, messages and actions of the replication model.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};

use super::ghost::{Ghost, Known};
use super::node::{NODES, Node, Packet};
use super::reaping::Reaping;
use super::{Bounds, Crash, Verdict};
use crate::protocol::context::Context;
use crate::protocol::dot::Dot;
use crate::protocol::effect::HintId;
use crate::protocol::id::NodeId;
use crate::protocol::put::Put;
use crate::protocol::replica::{Draft, Row, Written};
use crate::protocol::siblings::StateHash;

/// A client's causal context and the writes that it has actually observed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Session {
    pub token: Context,
    pub known: Known,
}

/// A write that its coordinator is replicating.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Slot {
    pub at: usize,
    pub put: Put,
    pub delta: Arc<Packet>,
    /// Index of the client's write in the ghost history.
    pub write: usize,
    /// Writes acknowledged when the quorum is reached: the client's write and any merge result.
    pub acks: Known,
    /// Writes that the delta's causal context covers.
    pub carries: Known,
    pub hedged: bool,
}

/// A write that is waiting for its siblings to be merged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Folding {
    pub at: usize,
    /// The row that the merge is based on.
    pub base: Row,
    pub draft: Draft,
    pub covers: Known,
    pub session: Option<usize>,
    pub put: Put,
    pub hints_here: Vec<NodeId>,
    /// The row to store, the client's write and the dot of the merge result.
    pub planned: Option<(Row, Written, Dot)>,
}

/// Reason for sending a state or delta: replication, hinted handoff or anti-entropy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub enum Because {
    Write(usize),
    Hint(HintId, StateHash),
    Exchange,
}

/// A message in the model's network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    Store {
        from: usize,
        to: usize,
        set: Arc<Packet>,
        carries: Known,
        hint_for: Option<NodeId>,
        because: Because,
    },
    /// Sent by the target of a hinted handoff after it has stored the state.
    HintAck { from: usize, to: usize, hint: HintId, delivered: StateHash },
    /// Sent to each primary after a successful GC vote: deletes the row if its hash is still
    /// `expected`.
    Reap { to: usize, expected: StateHash },
}

/// The global state of the replication model.
#[derive(Clone, Debug)]
pub struct State {
    pub nodes: [Node; NODES],
    pub puts: Vec<Slot>,
    pub folds: Vec<Folding>,
    pub network: Vec<Message>,
    pub sessions: Vec<Session>,
    pub ghost: Ghost,
    pub reaping: Option<Reaping>,
    /// Index of the node that was backed up, and its state at that time.
    pub backup: Option<(usize, Node)>,
    pub writes_left: u32,
    pub repeats_left: u32,
    pub losses_left: u32,
    pub exchanges_left: u32,
    pub crashes_left: u32,
    pub reaps_left: u32,
    pub ends_left: u32,
    pub crashed: bool,
    /// Number of rows deleted by tombstone GC.
    pub reaped_rows: u32,
    /// Lazily computed results of the invariant checks.
    pub verdict: OnceLock<Verdict>,
}

/// A transition of the replication model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    Read {
        session: usize,
        at: usize,
    },
    /// A client writes with its session's causal context, or blindly if `session` is `None`.
    Write {
        session: Option<usize>,
        at: usize,
        delete: bool,
        down: &'static [usize],
    },
    /// A merge completes, and its result is stored if the row is unchanged.
    FinishFold(usize),
    /// A message is delivered. If `duplicate` is set, a copy stays in flight.
    Deliver {
        message: usize,
        acked: bool,
        stays: bool,
    },
    /// A message is lost. If it replicates a write, the coordinator gets a failure.
    Lose(usize),
    Hedge(usize),
    GiveUp(usize),
    SendHint {
        from: usize,
        to: usize,
    },
    Exchange {
        from: usize,
        to: usize,
    },
    Crash(Crash, usize),
    Copy(usize),
    /// A primary proposes tombstone GC, with the members voting in `order`.
    BeginReap {
        at: usize,
        order: [usize; NODES],
    },
    /// The next member votes for the GC proposal.
    AskForReap,
    AgreeOnReap,
    /// The state that this primary shares with a majority expires.
    End(usize),
}

impl State {
    /// Creates the initial state, with empty stores and full action budgets.
    pub fn new(bounds: &Bounds) -> Self {
        State {
            nodes: std::array::from_fn(|_| Node::new()),
            puts: Vec::new(),
            folds: Vec::new(),
            network: Vec::new(),
            sessions: vec![Session::default(); bounds.sessions],
            ghost: Ghost::default(),
            reaping: None,
            backup: None,
            writes_left: bounds.writes,
            repeats_left: bounds.repeats,
            losses_left: bounds.losses,
            exchanges_left: bounds.exchanges,
            crashes_left: bounds.crashes,
            reaps_left: bounds.reaps,
            ends_left: bounds.ends,
            crashed: false,
            reaped_rows: 0,
            verdict: OnceLock::new(),
        }
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        let all = |state: &State| {
            let mut hasher = DefaultHasher::new();
            state.hash(&mut hasher);
            hasher.finish()
        };
        self.nodes == other.nodes && self.network == other.network && all(self) == all(other)
    }
}

// Hash only what distinguishes states: a delta is determined by its write, and the order of
// in-flight messages is irrelevant.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.nodes.hash(hasher);
        for slot in &self.puts {
            (slot.at, &slot.put, slot.write, slot.hedged).hash(hasher);
        }
        for fold in &self.folds {
            (fold.at, fold.session, fold.covers, &fold.put).hash(hasher);
            (fold.base.set.hash(), fold.draft.value.is_none()).hash(hasher);
        }
        let mut messages: Vec<_> = self.network.iter().map(Message::identity).collect();
        messages.sort_unstable();
        messages.hash(hasher);
        (&self.sessions, &self.ghost, &self.reaping, &self.backup).hash(hasher);
        let left = (self.writes_left, self.repeats_left, self.exchanges_left);
        (left, self.crashes_left, self.reaps_left, self.crashed).hash(hasher);
        (self.losses_left, self.reaped_rows, self.ends_left).hash(hasher);
    }
}

/// Canonical form of a message: kind, sender, receiver, reason, hint target, covered writes and
/// state hash.
type Identity = (u8, usize, usize, Option<Because>, Option<NodeId>, Known, StateHash);

impl Message {
    fn identity(&self) -> Identity {
        match self {
            Message::Store { from, to, set, carries, hint_for, because } => {
                let because = Some(*because);
                (0, *from, *to, because, *hint_for, *carries, set.hash)
            }
            Message::HintAck { from, to, hint, delivered } => {
                let because = Some(Because::Hint(*hint, *delivered));
                (1, *from, *to, because, None, Known::default(), *delivered)
            }
            Message::Reap { to, expected } => (2, 0, *to, None, None, Known::default(), *expected),
        }
    }
}
