//! Messages between the Raft groups of two nodes.
//!
//! Guarantees: everything produced for a peer while handling one event is sent in a single message.

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use serde::{Deserialize, Serialize};

use super::membership::bootstrap;
use super::membership::leader_load::Rate;
use super::membership::row_repair::FetchedRow;
use super::requests::read_index;
use crate::derived::Derivation;
use crate::entry::{Index, Term};
use crate::raft;
use crate::request::{Request, Response};
use crate::storage::{SnapshotCursor, SnapshotPage};
use crate::well_formed::are_within_peer_limit;

/// A batch of everything that a node's Raft groups send to one peer while handling one event.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Message {
    /// The sender's bootstrap id, or 0 before the bootstrap. Nodes with different ids ignore each
    /// other's group traffic.
    pub(super) bootstrap_id: u64,
    /// The sender's store id, see [`Member::store_id`](crate::entry::Member::store_id).
    pub(super) store_id: u64,
    /// The sender's wall clock, in microseconds since the Unix epoch.
    pub(super) wall_us: u64,
    pub(super) bootstrap: Vec<bootstrap::BootstrapMessage>,
    pub(super) raft: Vec<(Partition, raft::Message)>,
    /// Snapshot transfer and row repair messages, by group.
    pub(super) snapshot: Vec<(Partition, SnapshotMessage)>,
    /// True if the receiver should reply, so that the sender learns the receiver's store id.
    pub(super) hello: bool,
    pub(super) controls: Vec<(Partition, ControlMessage)>,
    pub(super) requests: Vec<ForwardedRequest>,
    /// Replies to forwarded requests, by RPC id.
    pub(super) replies: Vec<(u64, MemberReply)>,
    pub(super) read_index: read_index::ReadIndexHeader,
    /// True if the sender is out of disk space.
    pub(super) is_disk_full: bool,
    /// The requests per second that the sender has recently served as a leader.
    pub(super) leader_rate: Option<Rate>,
}

/// A message for snapshot transfer, replica audit or row repair.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SnapshotMessage {
    /// Sent by the leader when the receiver needs log entries that were compacted. `applied` is the
    /// index and term that the leader has applied. If `is_witness` is set, the receiver fetches
    /// only metadata and no items.
    NeedsSnapshot { applied: (Index, Term), is_witness: bool },
    /// Sent by a snapshot receiver or an auditing leader to request a page that is at least as
    /// recent as index `applied`.
    PageRequest {
        rpc_id: u64,
        from: SnapshotCursor,
        applied: Index,
        /// Whether an incomplete replica should respond too, because the leader is merging.
        accepts_partial: bool,
    },
    /// Sent in response to `PageRequest`, with the same id.
    PageResponse {
        rpc_id: u64,
        page: Box<SnapshotPage>,
        /// The average size of a group in the sender's store, for the receiver's progress report.
        group_bytes: Option<u64>,
        /// Whether the page may lack rows. Set only if the request accepts that.
        is_partial: bool,
    },
    /// Sent by a replica with a corrupt row to request the item as of index `applied` or later.
    RowRequest { rpc_id: u64, key: ItemKey, applied: Index },
    /// Sent in response to `RowRequest`, with the same id.
    RowResponse {
        rpc_id: u64,
        row: FetchedRow,
        /// Whether an unavailable row is corrupt on the sender, or missing from its partial replica.
        has_no_copy: bool,
    },
}

/// A client request that one node forwards to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedRequest {
    pub(super) rpc_id: u64,
    pub(super) request: Arc<Request>,
    /// The client's remaining time. A duration rather than a deadline, because clocks differ
    /// between nodes.
    pub(super) timeout_ms: u64,
    /// True if the sender cannot reach the leader, so the receiver should relay the request instead
    /// of redirecting it.
    pub(super) should_relay: bool,
    /// The sender's history and index definitions for the request's tables.
    pub(super) derivations: Vec<Arc<Derivation>>,
}

/// A one-way instruction from any node to a group member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ControlMessage {
    /// Sent to the preferred leader of a leaderless group: start an election unless a leader is
    /// known.
    Campaign,
    /// Sent to all members after a request timed out: leave quiescence, and elect a leader if there
    /// is none.
    Wake,
    /// Sent to the leader by a node whose deduplication tables are too large: expire the records of
    /// requests first sent before this time, in microseconds since the Unix epoch.
    ExpireResponses { before_us: u64 },
}

/// A group member's reply to a routed client request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum MemberReply {
    Response(Response),
    /// The member is not, or no longer, the leader. If `may_have_applied` is set, the request is in
    /// its log and may still commit.
    NotLeader {
        leader: Option<NodeId>,
        may_have_applied: bool,
    },
    /// No leader was available before the deadline. The request was not executed.
    NoLeader,
}

impl SnapshotMessage {
    fn is_well_formed(&self) -> bool {
        match self {
            SnapshotMessage::NeedsSnapshot { applied, .. } => {
                are_within_peer_limit(&[applied.0, applied.1])
            }
            SnapshotMessage::PageRequest { applied, .. }
            | SnapshotMessage::RowRequest { applied, .. } => are_within_peer_limit(&[*applied]),
            SnapshotMessage::PageResponse { page, .. } => {
                are_within_peer_limit(&[page.catch_up_index]) && page.state.is_well_formed()
            }
            SnapshotMessage::RowResponse { .. } => true,
        }
    }
}

impl Message {
    /// Returns true if the message passes the checks of [`well_formed`](crate::well_formed). Only such
    /// messages may be given to [`RaftGroups::step`](super::RaftGroups::step).
    pub fn is_well_formed(&self) -> bool {
        let is_valid = |forwarded_request: &ForwardedRequest| {
            are_within_peer_limit(&[forwarded_request.timeout_ms])
                && forwarded_request.request.kind.is_well_formed()
        };
        are_within_peer_limit(&[self.wall_us])
            && self.bootstrap.iter().all(bootstrap::BootstrapMessage::is_well_formed)
            && self.raft.iter().all(|(_, raft)| raft.is_well_formed())
            && self.snapshot.iter().all(|(_, snapshot)| snapshot.is_well_formed())
            && self.requests.iter().all(is_valid)
    }

    /// Returns true if the message carries forwarded client requests.
    pub fn has_client_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Subtracts queueing or transit time from the timeouts of the forwarded requests.
    pub fn reduce_timeouts(&mut self, elapsed_ms: u64) {
        for forwarded_request in &mut self.requests {
            forwarded_request.timeout_ms = forwarded_request.timeout_ms.saturating_sub(elapsed_ms);
        }
    }
}
