//! What clients ask, what nodes say to one another, and why a request is refused.
//!
//! Promises: messages are one-way and self-contained; an answer names the message that it answers,
//! and nothing else pairs them, so loss, repetition and reordering are ordinary. Variants are only
//! ever added at the end of an enum, because their place is their number on the wire. Every new
//! message begins with its id, so that a peer that cannot read the rest can name it.
//! [`mod@crate::format`] says how a message changes.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::access::limits::{ShareId, Usage};
use super::catalog::{Catalog, Digest};
use super::context::Context;
use super::dot::Dot;
use super::editing::Edit;
use super::effect::{Address, GuestCost, StoreError};
use super::id::{ClusterId, ItemKey, NodeId, Partition, TableId};
use super::membership::{GossipMessage, News, Summary};
use super::once::Once;
use super::questions::{Answer, Question};
use super::replica::MAX_SET_BYTES;
use super::sabotage::{Variant, broken};
use super::siblings::{SiblingSet, StateHash};
use super::strict::groups;
use crate::format;

/// A number that pairs a message with its answer. A node uses each number once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct MessageId(pub u64);

impl From<MessageId> for u64 {
    fn from(message: MessageId) -> u64 {
        message.0
    }
}

/// A client's request for one item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ItemRequest {
    pub table: TableId,
    pub partition: Partition,
    pub key: ItemKey,
    pub ask: Ask,
    /// How many replicas must answer a read, 1..=n.
    pub r: u32,
    /// How many replicas must store a write, 1..=n.
    pub w: u32,
    /// Whether only owners count, and no stand-ins.
    pub strict: bool,
    /// How long the client is willing to wait. In a message between nodes: how much of that time is
    /// left, 0 when it is over.
    pub timeout_ms: u64,
    /// The key that the client gave to a write. A write that is sent again with its key is the same
    /// write.
    #[serde(
        skip_serializing_if = "format::needs::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub once: Option<Once>,
    /// When the written value ends, in microseconds since the Unix epoch, or
    /// [`NEVER_US`](super::expiry::NEVER_US). With none, the table's settings decide.
    #[serde(
        skip_serializing_if = "format::needs::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub ends_us: Option<u64>,
}

/// What a client can ask for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Reads the item. With `raw` the client gets the siblings as they are, even if the table has a
    /// reconciler.
    Get { raw: bool },
    /// Writes a value. With `representation` the response is what a read would give.
    Put { client: Context, value: Bytes, content_type: Arc<str>, representation: bool },
    /// Deletes the versions that the context covers; without a context, those that a quorum read
    /// finds.
    Delete { client: Option<Context> },
    /// Applies an operation to a data type.
    Operate { operation: Bytes },
    /// Reads the item, and reports how the answer came about.
    Explain,
    /// Stores what a backup holds of the item, see [`restored`](super::restored). Repeating it
    /// changes nothing.
    Restore {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        set: SiblingSet,
    },
    /// Changes a version of a data type that the client has read.
    Edit(#[serde(serialize_with = "format::only_since::<5, _, _>")] Edit),
}

impl Ask {
    /// How many bytes of values or operations the request brings. The node holds them until the
    /// request is done.
    pub fn size_bytes(&self) -> usize {
        match self {
            Ask::Put { value, .. } => value.len(),
            Ask::Operate { operation } => operation.len(),
            Ask::Edit(edit) => edit.body.len(),
            Ask::Restore { set } => set.room_bytes(),
            Ask::Get { .. } | Ask::Delete { .. } | Ask::Explain => 0,
        }
    }

    /// Whether the request changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, Ask::Get { .. } | Ask::Explain)
    }
}

/// A node's response to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    Value(ValueResponse),
    /// More than one sibling: no module folded them, or the client asked for `raw`.
    Siblings {
        set: SiblingSet,
        /// Why the table's module did not fold them; none where the table names no module.
        reason: Option<String>,
        /// Whether the client asked for the siblings as they are.
        raw: bool,
    },
    /// The item is not there. The context is present if the item was deleted.
    Absent {
        context: Option<Context>,
    },
    /// Enough replicas stored the write. The context covers what the client had seen, and this
    /// write.
    Written {
        context: Context,
    },
    Refused(Refusal),
    /// What a read would have answered, and how that came about.
    Explained(Box<Explanation>),
}

/// How the answer to a read came about.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Explanation {
    /// The response that a plain read would have given.
    #[serde(deserialize_with = "crate::strict::well_formed::nested")]
    pub told: Response,
    /// The join of the replicas' states, from which the answer was made. Empty when the item is not
    /// there, or when too few replicas answered.
    pub set: SiblingSet,
    /// The replicas that the coordinator asked, in that order.
    pub witnesses: Vec<Witness>,
    /// The table's reconciler and its module's digest, as the coordinator knows them.
    pub module: Option<(Arc<str>, Digest)>,
    /// What the module did; none when it was not called.
    pub fold: Option<FoldReport>,
}

/// A replica that was asked for its state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Witness {
    pub node: NodeId,
    /// Whether it is an owner of the item.
    pub primary: bool,
    pub saw: Saw,
}

/// What a replica had answered by the time the read was answered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Saw {
    /// No answer: enough other replicas had answered before, or the time was over.
    Silent,
    /// It could not be reached, or could not read its store.
    Failed,
    /// It has never stored the item.
    Nothing,
    /// It holds this state, with these versions.
    State { hash: StateHash, siblings: Vec<Dot> },
}

/// What a module did for a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FoldReport {
    pub outcome: FoldOutcome,
    pub cost: GuestCost,
}

/// How a module's work ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FoldOutcome {
    /// It returned a value, or rendered one.
    Done,
    /// It found that the item is deleted.
    Deleted,
    /// It cannot decide.
    Unresolved,
    /// It trapped, met a limit, or gave an error.
    Failed,
    /// This node does not have the module yet.
    Missing,
    /// The module was not run, because too many folds were waiting.
    Overloaded,
    /// The module was not run, because it has failed before.
    Quarantined,
}

/// One value, as it was read or folded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ValueResponse {
    pub value: Bytes,
    pub content_type: Arc<str>,
    /// Covers everything that was read.
    pub context: Context,
    /// How many siblings went into the value.
    pub siblings: u32,
    /// The state that was read, for the entity tag.
    pub hash: StateHash,
    /// The module that made this value from the siblings.
    pub folded_by: Option<(Arc<str>, Digest)>,
    /// When the value ends, in microseconds since the Unix epoch; none if it does not end.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub ends_us: Option<u64>,
    /// When the item was last written, in microseconds since the Unix epoch; none if the response
    /// comes from a node of 0.1.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub written_at_us: Option<u64>,
}

/// Why a request was not carried out.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    #[error("no table has this name; PUT /v1/tables/{{table}} makes one")]
    NoSuchTable,
    #[error(
        "{got} of the {needed} replicas needed answered in time{}",
        if *.may_be_stored { "; the write may still be stored, so read before writing it again" } else { "" }
    )]
    QuorumUnmet { needed: u32, got: u32, may_be_stored: bool },
    #[error("this node has more work than it can queue; try again after a moment")]
    Overloaded,
    #[error("this node is not ready: {0}")]
    NotReady(String),
    #[error(
        "the item would have {siblings} siblings, more than the table's max_siblings, or than \
         {} MiB in all; GET it and PUT the merged value with the context that came with it",
        MAX_SET_BYTES >> 20
    )]
    TooManySiblings { siblings: u32 },
    #[error("the reconciler refuses the operation: {0}")]
    BadOperation(String),
    #[error("the reconciler could not fold the item, and nothing was written: {0}")]
    ReconcileFailed(String),
    #[error("{0}")]
    Storage(StoreError),
    #[error("the reconciler is quarantined on this node, and nothing was written: {0}")]
    Quarantined(String),
    /// Only a table that checks its values refuses so, and 0.1 has no such tables.
    #[error("the table's reconciler refuses the value, and nothing was written: {0}")]
    ValueRefused(String),
    /// Only a client that sent an `Idempotency-Key` gets this, so no node of 0.1 receives it.
    #[error(
        "this Idempotency-Key came with another request for the item before, and nothing was \
         written; take a new key for each write, and the old one only to send it again"
    )]
    KeyReused,
    /// Only readers of changes get this, which 0.1 does not know.
    #[error(
        "what follows the cursor is not kept any more; take a fresh cursor by a request without \
         one, list the table, then follow from that cursor"
    )]
    ChangesGone,
    /// A node gives this to its own clients only, so no node of 0.2 receives it.
    #[error(
        "the replicas answered, but the table's reconciler is still folding the item's siblings; try \
         again in a moment, or give the request more time with timeout_ms"
    )]
    StillFolding,
}

impl Refusal {
    /// Only `got` of the `needed` replicas answered.
    pub fn unmet(needed: u32, got: u32, may_be_stored: bool) -> Self {
        Refusal::QuorumUnmet { needed, got, may_be_stored }
    }
}

/// What nodes say to one another.
///
/// Large and rare parts are boxed: a message is moved a dozen times on its way, and each move
/// copies as many bytes as the largest variant has.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Message {
    /// The coordinator of a read or write asks a replica for the state of an item, or with
    /// `hash_only` for the hash of that state.
    Read {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        hash_only: bool,
        /// The write for which the coordinator reads. If the item has seen the write's key before,
        /// the context in the answer names it.
        #[serde(
            skip_serializing_if = "format::before::<5, _>",
            deserialize_with = "format::since::<5, _, _>"
        )]
        once: Option<Once>,
    },
    /// A replica answers a `Read`, or says why it cannot.
    ReadAnswer {
        id: MessageId,
        answer: Result<ReadAnswer, Refusal>,
    },
    /// A node sends a state that the receiver joins into its copy of the item and stores durably:
    /// the coordinator of a write, one that repairs a replica after a read, or a stand-in that
    /// delivers a hint. `set` is the new version alone or the whole state.
    Write {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        set: SiblingSet,
        /// The owner for which the receiver stores this as a stand-in; none when the receiver
        /// stores it for itself.
        hint_for: Option<NodeId>,
    },
    /// A replica answers a `Write` once the state is on its disk, or says why it is not.
    WriteAnswer {
        id: MessageId,
        answer: Result<(), Refusal>,
    },
    /// A node that cannot coordinate a client's write itself hands it to an owner of the item.
    Forward {
        id: MessageId,
        item: Box<ItemRequest>,
    },
    /// The node that got a `Forward` returns the response for the client.
    ForwardAnswer {
        id: MessageId,
        response: Box<Response>,
    },
    /// The failure detector asks a peer for a sign of life. The peer replies with a `ProbeAnswer`
    /// under the same id.
    Probe {
        id: MessageId,
    },
    ProbeAnswer {
        id: MessageId,
    },
    /// Gossip, first leg: a member sends a summary of what it knows to another one. A node without
    /// a cluster sends the same to its seeds to find one.
    GossipSummary(Box<Summary>),
    /// Gossip, second and third leg: the receiver of a summary, and then its sender, send what the
    /// other one lacks.
    GossipNews(Box<News>),
    /// A node that lacks a module asks a peer that may have it for its bytes.
    FetchModule {
        digest: Digest,
    },
    /// The peer answers a `FetchModule`. `bytes` is none if it does not have the module.
    Module {
        digest: Digest,
        bytes: Option<Bytes>,
    },
    /// A node asks an owner, a member or itself a [`Question`] of one of the features. Members that
    /// do not know this message get the form that `format/earlier.rs` describes.
    Ask {
        #[serde(serialize_with = "format::only_since::<5, _, _>")]
        id: MessageId,
        question: Box<Question>,
    },
    /// The node that was asked answers the question that came with this id.
    Answer {
        #[serde(serialize_with = "format::only_since::<5, _, _>")]
        id: MessageId,
        answer: Answer,
    },
    /// First round of a change to the catalog: the node that makes the change asks each member to
    /// hold these modules durably. The member fetches missing ones from the sender, then answers
    /// with `Accepted`. See `protocol/cluster/publisher.rs`.
    Offer {
        id: MessageId,
        digests: Vec<Digest>,
    },
    /// Second round of such a change: the node sends the changed part of the catalog. The receiver
    /// takes it over and answers with `Accepted` once it is on its disk.
    Adopt {
        id: MessageId,
        catalog: Box<Catalog>,
    },
    /// A member has done what the `Offer` or `Adopt` with this id asked for.
    Accepted {
        id: MessageId,
    },
    /// A node of an older release cannot read a message, and tells its sender so. It has done
    /// nothing of what the message asked. `id` is that message's id.
    NotUnderstood {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        id: MessageId,
        /// The number of the variant of the message that could not be read.
        kind: u32,
        /// What the operator should do, in words for the log of the receiver.
        why: String,
    },
    /// A node tells every member that is up how much its own clients have used of what the limits
    /// of access keys count, since it last did so.
    Used {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        id: MessageId,
        used: Vec<(ShareId, Usage)>,
    },
    /// The groups of strict tables of one node talk to those of another.
    Strict {
        #[serde(serialize_with = "format::only_since::<5, _, _>")]
        id: MessageId,
        message: Box<groups::Message>,
    },
}

impl Message {
    /// The id under which the sender waits for an answer, if the machine has to report a lost
    /// message to the waiting part. The senders of all other messages repeat them by themselves.
    pub(super) fn awaits(&self) -> Option<MessageId> {
        match self {
            Message::Read { id, .. }
            | Message::Write { id, .. }
            | Message::Forward { id, .. }
            | Message::Ask { id, .. } => Some(*id),
            Message::ReadAnswer { .. }
            | Message::WriteAnswer { .. }
            | Message::ForwardAnswer { .. }
            | Message::Probe { .. }
            | Message::ProbeAnswer { .. }
            | Message::GossipSummary(_)
            | Message::GossipNews(_)
            | Message::FetchModule { .. }
            | Message::Module { .. }
            | Message::Answer { .. }
            | Message::Offer { .. }
            | Message::Adopt { .. }
            | Message::Accepted { .. }
            | Message::NotUnderstood { .. }
            | Message::Used { .. }
            | Message::Strict { .. } => None,
        }
    }

    /// How many milliseconds are left of the time of the client whose request this is; none for a
    /// message that does not lose its use with time.
    pub fn time_left_ms(&self) -> Option<u64> {
        match self {
            Message::Forward { item, .. } => Some(item.timeout_ms),
            // The other things in it keep their use, however late it is.
            Message::Strict { message, .. } => message.is_awaited().then_some(u64::MAX),
            _ => None,
        }
    }

    /// Takes the time that the message waited or travelled off its client's time.
    pub fn spend(&mut self, by_ms: u64) {
        if broken(Variant::TimeStandsStill) {
            return;
        }
        match self {
            Message::Forward { item, .. } => {
                item.timeout_ms = item.timeout_ms.saturating_sub(by_ms);
            }
            Message::Strict { message, .. } => message.spend(by_ms),
            _ => {}
        }
    }
}

impl From<GossipMessage> for Message {
    fn from(message: GossipMessage) -> Self {
        match message {
            GossipMessage::Summary(summary) => Message::GossipSummary(summary),
            GossipMessage::News(news) => Message::GossipNews(news),
        }
    }
}

/// What a replica answers to a `Read`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReadAnswer {
    /// The whole state; empty when the replica has never stored the item.
    State(SiblingSet),
    /// The hash of the state, and whether the state is empty.
    Hash { hash: StateHash, is_empty: bool },
}

/// What a node says about itself in a handshake, with the address that it named.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Introduction {
    pub node: NodeId,
    pub name: Arc<str>,
    pub address: Address,
    pub cluster: Option<ClusterId>,
}
