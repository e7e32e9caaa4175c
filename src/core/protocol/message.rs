//! Client requests, responses and rejections, and the messages between nodes.
//!
//! Messages are one-way and self-contained. Responses are matched to requests only by id, so loss,
//! duplication and reordering are tolerated.
//!
//! Add new variants only at the end of an enum, because the variant index is the wire tag. A new
//! message must start with its id, so that a peer that cannot decode it can still refer to it. See
//! [`mod@crate::format`] for how to change a message.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_causality::id::{ClusterId, ItemKey, NodeId, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::access::limits::{BucketId, Usage};
use kinfold_cluster::catalog::{Catalog, Digest};
use kinfold_cluster::membership::{GossipDelta, GossipDigest, GossipMessage};
use kinfold_strict::groups;
use serde::{Deserialize, Serialize, Serializer};

pub use crate::cluster::turns::{GrantToken, TurnMessage, TurnRequest};
use crate::data_loss::shared::LossMessage;
use crate::editing::DocumentEdit;
use crate::editing::documents::WriteWarning;
use crate::effect::{Address, ModuleCost, StoreError};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::MAX_SIBLING_SET_BYTES;
use crate::rpc::{PeerRequest, PeerResponse};

/// Maximum number of writes to one item that share a commit. A few groups must fit in the 256
/// operation ids that the built-in data types remember per actor.
pub const MAX_GROUP_SIZE: usize = 32;

/// Correlates a peer request with its response. A node never reuses an id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct MessageId(pub u64);

impl From<MessageId> for u64 {
    fn from(message_id: MessageId) -> u64 {
        message_id.0
    }
}

/// A client's request for one item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ItemRequest {
    pub table: TableId,
    pub partition: Partition,
    pub key: ItemKey,
    pub operation: ItemOperation,
    /// Read quorum, in `1..=n`.
    pub r: u32,
    /// Write quorum, in `1..=n`.
    pub w: u32,
    /// Whether only primaries count towards the quorum, instead of a sloppy quorum with fallbacks.
    pub strict_quorum: bool,
    /// Time remaining until the client's deadline; 0 once it has passed.
    pub timeout_ms: u64,
    /// The idempotency key that deduplicates retries of a write.
    pub idempotency: Option<IdempotencyRecord>,
    /// The expiry of the written value. A put has resolved [`RequestedExpiry::Keep`] already.
    pub expires: RequestedExpiry,
}

impl ItemRequest {
    /// Returns a [read of the stored state](ItemOperation::GetStoredState) of the same item.
    pub fn to_stored_state_read(&self) -> Self {
        ItemRequest {
            key: self.key.clone(),
            operation: ItemOperation::GetStoredState,
            idempotency: None,
            expires: RequestedExpiry::Default,
            ..*self
        }
    }
}

/// The operation that a client requests on an item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ItemOperation {
    /// Reads the item. With `raw`, returns the siblings unmerged even if the table has a
    /// reconciler.
    Get { raw: bool },
    /// Writes a value. With `return_item`, responds with a read of the item after the write.
    Put { client_context: Context, value: Bytes, content_type: Arc<str>, return_item: bool },
    /// Deletes the siblings that the client's causal context covers or, without a context, the
    /// siblings that a quorum read finds.
    Delete { client_context: Option<Context> },
    /// Applies a CRDT operation.
    ApplyOperation {
        operation: Bytes,
        /// Whether the client needs only the context.
        minimal_response: bool,
        /// Rejects the operation if the item has a later incarnation.
        incarnation: Option<ItemIncarnation>,
    },
    /// Reads the item, and reports each replica's state and the merge outcome.
    Explain,
    /// Stores an item from a backup; see [`restore`](kinfold_causality::restore). Idempotent.
    Restore { set: SiblingSet },
    /// Edits a CRDT document, relative to the document state that the client last read.
    Edit(DocumentEdit),
    /// Reads the siblings from every live primary, once each has stored the operations that it has
    /// begun. Every other operation will see the writes that were acknowledged before this request.
    #[serde(skip)]
    GetAfterOperations,
    /// Reads the stored sibling set, even if it is empty or has expired. With R = 1, a primary reads only
    /// its own replica.
    #[serde(skip)]
    GetStoredState,
}

impl ItemOperation {
    /// Returns the payload size, which stays in memory until the request finishes.
    pub fn size_bytes(&self) -> usize {
        match self {
            ItemOperation::Put { value, .. } => value.len(),
            ItemOperation::ApplyOperation { operation, .. } => operation.len(),
            ItemOperation::Edit(edit) => edit.body.len(),
            ItemOperation::Restore { set } => set.max_encoded_bytes(),
            ItemOperation::Get { .. }
            | ItemOperation::GetAfterOperations
            | ItemOperation::GetStoredState
            | ItemOperation::Delete { .. }
            | ItemOperation::Explain => 0,
        }
    }

    /// Returns the context of a put or an edit, unless the coordinator supplies it.
    pub fn client_context(&self) -> Option<&Context> {
        match self {
            ItemOperation::Edit(edit) if edit.is_replacement => None,
            ItemOperation::Put { client_context, .. }
            | ItemOperation::Edit(DocumentEdit { client_context, .. }) => Some(client_context),
            _ => None,
        }
    }

    /// Returns whether a data type's module applies this to the item's state.
    pub fn is_operation(&self) -> bool {
        matches!(self, ItemOperation::ApplyOperation { .. } | ItemOperation::Edit(_))
    }

    /// Returns whether the operation is read-only.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            ItemOperation::Get { .. }
                | ItemOperation::GetAfterOperations
                | ItemOperation::GetStoredState
                | ItemOperation::Explain
        )
    }
}

/// A node's response to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    Value(ValueResponse),
    /// Unmerged siblings: the table has no module, the merge failed, or the client requested `raw`.
    Siblings {
        set: SiblingSet,
        /// Why the module did not merge the siblings; `None` if no merge was attempted.
        reason: Option<String>,
        /// Whether the client requested unmerged siblings.
        raw: bool,
    },
    /// The item does not exist. Includes a causal context if the item was deleted or has expired.
    Absent {
        context: Option<Context>,
    },
    /// The write reached its quorum. `context` is the causal context that the client sent, extended
    /// with this write.
    Written {
        context: Context,
    },
    Rejected(Rejection),
    /// The response to an explain request.
    Explained(Box<Explanation>),
    /// The response to a successful write, with warnings for its client. Sent only between
    /// nodes with format version 10 or later.
    Warned(
        #[serde(deserialize_with = "kinfold_strict::well_formed::nested")] Box<Response>,
        Vec<WriteWarning>,
    ),
}

impl Response {
    /// Adds warnings, if there are any, to the response to a successful write.
    pub fn with_warnings(self, warnings: Vec<WriteWarning>) -> Response {
        if warnings.is_empty() { self } else { Response::Warned(Box::new(self), warnings) }
    }

    /// Separates a response from its warnings.
    pub fn split_warnings(self) -> (Response, Vec<WriteWarning>) {
        match self {
            Response::Warned(response, mut warnings) => {
                warnings.retain(|warning| *warning != WriteWarning::Unused);
                (*response, warnings)
            }
            response => (response, Vec::new()),
        }
    }
}

/// A read's response, with the replica states and the merge that produced it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Explanation {
    /// The response that a plain read would have given.
    #[serde(deserialize_with = "kinfold_strict::well_formed::nested")]
    pub response: Response,
    /// The join of the replicas' states. Empty if the item does not exist or the quorum was not
    /// met.
    pub set: SiblingSet,
    /// The replicas that the coordinator queried, in request order.
    pub replicas: Vec<ReplicaReport>,
    /// The name and module digest of the table's reconciler on the coordinator.
    pub module: Option<(Arc<str>, Digest)>,
    /// The outcome and cost of calling the merge module; `None` if the module was not called.
    pub merge: Option<MergeReport>,
}

/// One replica's state, as reported in the response to an explain request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub node: NodeId,
    /// Whether the node is a primary of the item, not a fallback.
    pub is_primary: bool,
    pub observation: ReplicaObservation,
}

/// The result from one replica at the time the read completed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicaObservation {
    /// The replica had not responded when the quorum was met or the read timed out.
    NoResponse,
    /// The replica was unreachable or failed to read its store.
    Failed,
    /// The replica has never stored the item.
    Empty,
    /// The replica's state hash and the dots of its siblings.
    State { hash: StateHash, siblings: Vec<Dot> },
}

/// The outcome and cost of the merge module call that a read made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MergeReport {
    pub outcome: MergeOutcome,
    pub cost: ModuleCost,
}

/// The outcome of merging siblings through a module.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeOutcome {
    /// The merge module produced a value, by merging siblings or by rendering CRDT state.
    Done,
    /// The module resolved the siblings to a delete.
    Deleted,
    /// The module declined to resolve the conflict.
    Unresolved,
    /// The module trapped, exceeded a limit or returned an error.
    Failed,
    /// This node does not have the module yet.
    Missing,
    /// The module was not run, because the merge queue was full.
    Overloaded,
    /// The module was not run, because it has failed repeatedly.
    Quarantined,
}

/// A read response with a single value, either stored or merged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ValueResponse {
    pub value: Bytes,
    pub content_type: Arc<str>,
    /// The causal context that covers all siblings that were read.
    pub context: Context,
    /// Number of siblings that the value was merged from.
    pub siblings: u32,
    /// The item's state hash, used for the ETag.
    pub hash: StateHash,
    /// The name and digest of the module that merged the siblings, if any.
    pub merged_by: Option<(Arc<str>, Digest)>,
    /// Expiry time in microseconds since the Unix epoch; `None` if the value never expires.
    pub expires_at_us: Option<u64>,
    /// Timestamp of the item's latest write, in microseconds since the Unix epoch.
    pub written_at_us: Option<u64>,
    /// The number of a document's fields that have a conflict.
    pub conflicts: u32,
}

/// The reason why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Rejection {
    #[error("no table has this name; PUT /v1/tables/{{table}} creates one")]
    NoSuchTable,
    #[error(
        "{got} of the {needed} replicas needed responded in time{}",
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
        MAX_SIBLING_SET_BYTES >> 20
    )]
    TooManySiblings { siblings: u32 },
    #[error("the reconciler rejected the operation: {0}")]
    BadOperation(String),
    #[error("the table's module failed, and nothing was written: {0}")]
    ReconcileFailed(String),
    #[error("{0}")]
    Storage(#[serde(serialize_with = "serialize_store_error")] StoreError),
    #[error("the reconciler is quarantined on this node, and nothing was written: {0}")]
    Quarantined(String),
    /// The write failed validation.
    #[error("the write failed validation, and nothing was written: {0}")]
    ValueRejected(String),
    /// The idempotency key was used for a different request.
    #[error(
        "this Idempotency-Key was already used for a different request on the item, and nothing \
         was written; use a new key for each write, and reuse it only for retries"
    )]
    KeyReused,
    /// The changes after the cursor are no longer retained.
    #[error(
        "cursor is too old: the changes after it are no longer retained; get a fresh cursor with \
         a request that has none, scan the table, then resume from that cursor"
    )]
    CursorExpired,
    /// The read met its quorum, but merging the siblings timed out. Never sent to peers.
    #[error(
        "the replicas responded, but the table's reconciler is still merging the item's \
         siblings; try again in a moment, or give the request more time with timeout_ms"
    )]
    MergeTimedOut,
    /// This and the next two are sent only between nodes with format version 9 or later.
    #[error("the change does not apply, and nothing was written: {0}")]
    PatchConflict(String),
    #[error(
        "the change cannot be applied to the version that the Kinfold-Context names, because of \
         later writes, and nothing was written; read the item again and repeat the change"
    )]
    VersionTooOld,
    #[error(
        "the item was deleted, and nothing was written; a PUT without a context creates a new one"
    )]
    ItemDeleted,
    /// A PUT needs a context or an idempotency key.
    #[error("nothing was written: {0}")]
    PreconditionRequired(
        #[serde(serialize_with = "kinfold_causality::format::only_since::<11, _, _>")] String,
    ),
}

impl Rejection {
    /// Returns the rejection for a request to which only `got` of the `needed` replicas responded.
    pub fn quorum_unmet(needed: u32, got: u32, may_be_stored: bool) -> Self {
        Rejection::QuorumUnmet { needed, got, may_be_stored }
    }
}

impl From<StoreError> for Rejection {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Overloaded => Rejection::Overloaded,
            error => Rejection::Storage(error),
        }
    }
}

/// Encodes a closed store as an I/O error, which every release can decode.
fn serialize_store_error<S: Serializer>(
    error: &StoreError,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match error {
        StoreError::Closed => StoreError::Io(error.to_string()).serialize(serializer),
        error => error.serialize(serializer),
    }
}

/// A message between nodes.
///
/// Large, rare payloads are boxed: a message is moved about a dozen times, and each move copies the
/// size of the largest variant.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Message {
    /// Sent by a coordinator to a replica to read an item's state or, with `hash_only`, the hash of
    /// that state.
    Read {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        hash_only: bool,
        /// An idempotency key to look up. If the replica has seen this key, the causal context in
        /// the response includes the key.
        idempotency: Option<IdempotencyRecord>,
    },
    /// Sent by a replica in response to `Read`.
    ReadResponse {
        id: MessageId,
        response: Result<ReadResponse, Rejection>,
    },
    /// Sent for replication, read repair and hinted handoff. The receiver durably merges `set`, a
    /// delta or a full state, into its replica.
    Write {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        set: SiblingSet,
        /// If the receiver is a fallback, the primary for which it must store a hint.
        hint_for: Option<NodeId>,
    },
    /// Sent by a replica once a `Write` is durable or has failed.
    WriteResponse {
        id: MessageId,
        response: Result<(), Rejection>,
    },
    /// Sent to a replica of the item by a node that cannot coordinate a client's write.
    Forward {
        id: MessageId,
        item: Box<ItemRequest>,
    },
    /// Sent by the coordinator of a `Forward`, with the response for the client.
    ForwardResponse {
        id: MessageId,
        response: Box<Response>,
    },
    /// Sent by the failure detector to check liveness. The peer returns a `ProbeResponse` with the
    /// same id.
    Probe {
        id: MessageId,
    },
    ProbeResponse {
        id: MessageId,
    },
    /// Starts a gossip round with a digest of the sender's state. A node that has not joined a
    /// cluster sends this message to its seeds.
    GossipSummary(Box<GossipDigest>),
    /// Sent in the second and third steps of a gossip round, with the state that the other side is
    /// missing.
    GossipUpdate(Box<GossipDelta>),
    /// Sent by a node that is missing a module, to a peer that may have it.
    FetchModule {
        digest: Digest,
    },
    /// Sent in response to `FetchModule`. `bytes` is `None` if the peer does not have the module.
    FetchModuleResponse {
        digest: Digest,
        bytes: Option<Bytes>,
    },
    /// A request from a component such as anti-entropy, sent to a peer or to the local node.
    PeerRequest {
        id: MessageId,
        request: Box<PeerRequest>,
    },
    /// Sent in response to the `PeerRequest` with this id.
    PeerResponse {
        id: MessageId,
        response: PeerResponse,
    },
    /// Sent to all members in phase 1 of a catalog change. The receiver fetches missing modules
    /// from the sender, and returns `CatalogAck` once they are durable.
    OfferModules {
        id: MessageId,
        digests: Vec<Digest>,
    },
    /// Sent to all members in phase 2 of a catalog change. The receiver merges these entries, and
    /// returns `CatalogAck` once they are durable.
    CatalogUpdate {
        id: MessageId,
        catalog: Box<Catalog>,
    },
    /// Sent by a member to acknowledge the `OfferModules` or `CatalogUpdate` with this id.
    CatalogAck {
        id: MessageId,
    },
    /// Sent by a node on an older release that could not decode the message with this id. The
    /// undecodable message had no effect.
    UnsupportedMessage {
        id: MessageId,
        /// The variant tag of the undecodable message.
        kind: u32,
        /// Advice for the operator, which the receiver logs.
        reason: String,
    },
    /// Sent to all live members with the sender's rate limit usage since its last report.
    RateLimitUsage {
        id: MessageId,
        usage: Vec<(BucketId, Usage)>,
    },
    /// Sent between the Raft groups of two nodes.
    Strict {
        id: MessageId,
        message: Box<groups::Message>,
    },
    /// Sent by a coordinator instead of `Read`, to look up or claim the idempotency keys of up to
    /// [`MAX_GROUP_SIZE`] writes.
    GroupRead {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        hash_only: bool,
        keys: Vec<IdempotencyRecord>,
        /// Whether the replica must remember that the sender is about to apply these keys.
        claims_keys: bool,
        /// The writes that the sender has read already. The replica may [omit their
        /// values](SiblingSet::without_values_in).
        known: Option<Box<Context>>,
    },
    /// Sent by a replica instead of `ReadResponse`, if another coordinator has claimed a key of the
    /// `GroupRead`.
    ContestedReadResponse {
        id: MessageId,
        response: Box<ReadResponse>,
        key_hashes: Vec<u64>,
    },
    /// Like a `GroupRead` of the full state, but replaces the claims whose lease has ended.
    TakeOver {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        keys: Vec<IdempotencyRecord>,
    },
    /// Like a `Write` of operations that the coordinator has not stored yet. The replica rejects it if
    /// another attempt has claimed one of their idempotency keys.
    Propose {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        set: Box<SiblingSet>,
        key_hashes: Vec<u64>,
    },
    /// Like a `Read`, but waits until the replica has stored the operations on the item that it is
    /// coordinating.
    ReadAfterOperations {
        id: MessageId,
        partition: Partition,
        key: ItemKey,
        hash_only: bool,
    },
    /// Like a `ContestedReadResponse` to a `TakeOver`, from a replica that has proposed one of the keys
    /// itself and does not know the result. `key_hashes` may be empty.
    InDoubtReadResponse {
        id: MessageId,
        response: Box<ReadResponse>,
        key_hashes: Vec<u64>,
    },
    /// Sent between the coordinator of a catalog change and the members, to order the changes.
    CatalogTurn {
        #[serde(serialize_with = "kinfold_causality::format::only_since::<11, _, _>")]
        id: MessageId,
        message: TurnMessage,
    },
    /// Sent between the members to replicate their reports of lost data.
    LossReports {
        #[serde(serialize_with = "kinfold_causality::format::only_since::<11, _, _>")]
        id: MessageId,
        message: LossMessage,
    },
}

impl Message {
    /// Returns the id of a request whose loss must be reported to the waiting component. Returns
    /// `None` for other messages, whose senders handle retries themselves.
    pub(super) fn pending_request_id(&self) -> Option<MessageId> {
        match self {
            Message::Read { id, .. }
            | Message::GroupRead { id, .. }
            | Message::TakeOver { id, .. }
            | Message::ReadAfterOperations { id, .. }
            | Message::Write { id, .. }
            | Message::Propose { id, .. }
            | Message::Forward { id, .. }
            | Message::PeerRequest { id, .. } => Some(*id),
            Message::ReadResponse { .. }
            | Message::ContestedReadResponse { .. }
            | Message::InDoubtReadResponse { .. }
            | Message::WriteResponse { .. }
            | Message::ForwardResponse { .. }
            | Message::Probe { .. }
            | Message::ProbeResponse { .. }
            | Message::GossipSummary(_)
            | Message::GossipUpdate(_)
            | Message::FetchModule { .. }
            | Message::FetchModuleResponse { .. }
            | Message::PeerResponse { .. }
            | Message::OfferModules { .. }
            | Message::CatalogUpdate { .. }
            | Message::CatalogAck { .. }
            | Message::CatalogTurn { .. }
            | Message::LossReports { .. }
            | Message::UnsupportedMessage { .. }
            | Message::RateLimitUsage { .. }
            | Message::Strict { .. } => None,
        }
    }

    /// Returns the time until the client's deadline, or `None` if the message has no deadline.
    pub fn remaining_timeout_ms(&self) -> Option<u64> {
        match self {
            Message::Forward { item, .. } => Some(item.timeout_ms),
            // Return `u64::MAX` for a Raft batch with client requests, so that the batch is never
            // dropped as expired: its Raft messages stay useful however late they arrive.
            Message::Strict { message, .. } => message.has_client_requests().then_some(u64::MAX),
            _ => None,
        }
    }

    /// Subtracts queueing or transit time from the timeouts of the client requests in the message.
    pub fn deduct_elapsed(&mut self, elapsed_ms: u64) {
        if is_planted(PlantedBug::TransitTimeIgnored) {
            return;
        }
        match self {
            Message::Forward { item, .. } => {
                item.timeout_ms = item.timeout_ms.saturating_sub(elapsed_ms);
            }
            Message::Strict { message, .. } => message.reduce_timeouts(elapsed_ms),
            _ => {}
        }
    }
}

impl From<GossipMessage> for Message {
    fn from(message: GossipMessage) -> Self {
        match message {
            GossipMessage::Digest(summary) => Message::GossipSummary(summary),
            GossipMessage::Delta(update) => Message::GossipUpdate(update),
        }
    }
}

/// A replica's response to a `Read`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReadResponse {
    /// The full state; empty if the replica has never stored the item.
    State(SiblingSet),
    /// The hash of the state, and whether the state is empty.
    Hash { hash: StateHash, is_empty: bool },
}

/// The identity and advertised address that a node sends in a handshake.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HandshakeIdentity {
    pub node: NodeId,
    pub name: Arc<str>,
    pub address: Address,
    pub cluster: Option<ClusterId>,
}
