//! What the groups of two nodes say to each other.
//!
//! Promises: all that a node has for another one in one step goes in one message.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::super::derived::Derivation;
use super::super::entry::{Index, Term};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::raft;
use super::super::request::{Request, Response};
use super::super::storage::{Mark, Page};
use super::super::well_formed::in_range;
use super::mending::Row;
use super::{founding, polls};

/// What the groups of two nodes say to each other: everything of one step in one message.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Message {
    /// The id of the founding that the sender knows, or 0. Nodes with different ones have nothing to
    /// say to each other.
    pub(super) founding: u64,
    /// The life of the sender's store, see [`Member::life`].
    pub(super) life: u64,
    /// What time it is for the sender, in microseconds since the Unix epoch.
    pub(super) wall_us: u64,
    pub(super) founding_talk: Vec<founding::Message>,
    pub(super) raft: Vec<(Partition, raft::Message)>,
    /// What members say about copies of their items.
    pub(super) talk: Vec<(Partition, Talk)>,
    /// Whether the receiver should say something, so that the sender learns of its life.
    pub(super) greets: bool,
    pub(super) calls: Vec<(Partition, Call)>,
    pub(super) asks: Vec<Ask>,
    /// Replies to questions, by their numbers.
    pub(super) replies: Vec<(u64, Reply)>,
    pub(super) polls: polls::Said,
}

/// What members say to each other about copies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Talk {
    /// The leader's log does not reach back to what the receiver lacks. The leader has applied this
    /// entry. The receiver shall have the items, or the log alone.
    Behind { applied: (Index, Term), keeps_log: bool },
    /// Asks for a page that is not older than this entry.
    Ask { number: u64, from: Mark, applied: Index },
    /// The answer, with the same number.
    Page { number: u64, page: Box<Page> },
    /// The sender cannot read this item, and asks for it as it is after this entry or a later one.
    AskRow { number: u64, key: ItemKey, applied: Index },
    /// The answer, with the same number.
    Row { number: u64, row: Row },
}

/// A client's request, as one node puts it to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in super::super) struct Ask {
    pub(super) question: u64,
    pub(super) request: Arc<Request>,
    /// How long the client still waits. Only this travels, since clocks differ.
    pub(super) timeout_ms: u64,
    /// Whether the receiver shall ask the leader if it is another node: the sender does not reach
    /// it.
    pub(super) relays: bool,
    /// What the request's tables derive, as far as the sender knows.
    pub(super) derivations: Vec<Arc<Derivation>>,
}

/// What a node wants of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in super::super) enum Call {
    /// Stand for election, unless there is a leader.
    Lead,
    /// See to it that there is a leader.
    Wake,
    /// Have the group forget its answers to what was first sent before this time, in microseconds
    /// since the Unix epoch: this node has too many.
    Forget { before_us: u64 },
}

/// What a member says to a client's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in super::super) enum Reply {
    Told(Response),
    /// This member does not lead, or leads no more. With `may_be_done`, the request is in its log.
    Elsewhere {
        leader: Option<NodeId>,
        may_be_done: bool,
    },
    /// Nobody led while the client waited, and nothing was done.
    NoLeader,
}

impl Talk {
    fn is_well_formed(&self) -> bool {
        match self {
            Talk::Behind { applied, .. } => in_range(&[applied.0, applied.1]),
            Talk::Ask { applied, .. } | Talk::AskRow { applied, .. } => in_range(&[*applied]),
            Talk::Page { page, .. } => in_range(&[page.until]) && page.state.is_well_formed(),
            Talk::Row { .. } => true,
        }
    }
}

impl Message {
    /// Returns true if the message passes the checks of [`well_formed`](crate::well_formed). Only such
    /// messages may be given to [`Groups::step`](super::Groups::step).
    pub fn is_well_formed(&self) -> bool {
        let is_valid = |ask: &Ask| in_range(&[ask.timeout_ms]) && ask.request.ask.is_well_formed();
        in_range(&[self.wall_us])
            && self.founding_talk.iter().all(founding::Message::is_well_formed)
            && self.raft.iter().all(|(_, raft)| raft.is_well_formed())
            && self.talk.iter().all(|(_, talk)| talk.is_well_formed())
            && self.asks.iter().all(is_valid)
    }

    /// Whether its sender knows that groups were founded.
    pub fn is_founded(&self) -> bool {
        self.founding != 0
    }

    /// Whether it brings requests of clients, who wait.
    pub fn is_awaited(&self) -> bool {
        !self.asks.is_empty()
    }

    /// Takes the time that the message waited or travelled off its clients' time.
    pub fn spend(&mut self, by_ms: u64) {
        for ask in &mut self.asks {
            ask.timeout_ms = ask.timeout_ms.saturating_sub(by_ms);
        }
    }
}
