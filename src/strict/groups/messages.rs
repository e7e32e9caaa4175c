//! Messages between the Raft groups of two nodes.
//!
//! Guarantees: everything that one step produces for a peer is sent in a single message.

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

/// A batch of everything that a node's Raft groups send to one peer in one step.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Message {
    /// The sender's bootstrap id, or 0 before the bootstrap. Nodes with different ids ignore each
    /// other's group traffic.
    pub(super) founding: u64,
    /// The sender's store id, see [`Member::store_id`].
    pub(super) life: u64,
    /// The sender's wall clock, in microseconds since the Unix epoch.
    pub(super) wall_us: u64,
    pub(super) founding_talk: Vec<founding::Message>,
    pub(super) raft: Vec<(Partition, raft::Message)>,
    /// Snapshot transfer and row repair messages, by group.
    pub(super) talk: Vec<(Partition, Talk)>,
    /// True if the receiver should reply, so that the sender learns its store id.
    pub(super) greets: bool,
    pub(super) calls: Vec<(Partition, Call)>,
    pub(super) asks: Vec<Ask>,
    /// Replies to forwarded requests, by RPC id.
    pub(super) replies: Vec<(u64, Reply)>,
    pub(super) polls: polls::Said,
}

/// A message for snapshot transfer, replica audit or row repair.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Talk {
    /// Sent by the leader when the receiver needs compacted entries. `applied` is the leader's
    /// applied position. A witness fetches only the group state.
    Behind { applied: (Index, Term), keeps_log: bool },
    /// Sent by a snapshot receiver or an auditing leader to request a page that is at least as
    /// recent as index `applied`.
    Ask { number: u64, from: Mark, applied: Index },
    /// Sent in response to `PageRequest`, with the same id.
    Page { number: u64, page: Box<Page> },
    /// Sent by a replica with a corrupt row to request the item as of index `applied` or later.
    AskRow { number: u64, key: ItemKey, applied: Index },
    /// Sent in response to `RowRequest`, with the same id.
    Row { number: u64, row: Row },
}

/// A client request that one node forwards to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in super::super) struct Ask {
    pub(super) question: u64,
    pub(super) request: Arc<Request>,
    /// The client's remaining time. A duration rather than a deadline, because clocks differ
    /// between nodes.
    pub(super) timeout_ms: u64,
    /// True if the sender cannot reach the leader, so the receiver should relay the request instead
    /// of redirecting it.
    pub(super) relays: bool,
    /// The sender's history and index definitions for the request's tables.
    pub(super) derivations: Vec<Arc<Derivation>>,
}

/// A one-way instruction from any node to a group member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in super::super) enum Call {
    /// Sent to the preferred leader of a leaderless group: start an election unless a leader is
    /// known.
    Lead,
    /// Sent to all members after a request timed out: leave quiescence, and elect a leader if there
    /// is none.
    Wake,
    /// Sent to the leader by a node whose deduplication tables are too large: expire the records of
    /// requests first sent before this time, in microseconds since the Unix epoch.
    Forget { before_us: u64 },
}

/// A group member's reply to a routed client request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in super::super) enum Reply {
    Told(Response),
    /// The member is not, or no longer, the leader. If `may_have_applied` is set, the request is in
    /// its log and may still commit.
    Elsewhere {
        leader: Option<NodeId>,
        may_be_done: bool,
    },
    /// No leader was available before the deadline. The request was not executed.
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

    /// Returns true if the sender knows a bootstrap decision.
    pub fn is_founded(&self) -> bool {
        self.founding != 0
    }

    /// Returns true if the message carries forwarded client requests.
    pub fn is_awaited(&self) -> bool {
        !self.asks.is_empty()
    }

    /// Subtracts queueing or transit time from the timeouts of the forwarded requests.
    pub fn spend(&mut self, by_ms: u64) {
        for ask in &mut self.asks {
            ask.timeout_ms = ask.timeout_ms.saturating_sub(by_ms);
        }
    }
}
