//! The interface between the node state machine and its runtime.
//!
//! Each step consumes an [`Input`] and returns [`Effect`]s. The state machine never blocks: the
//! result of a store or module effect arrives as a later input with the same job id.
//!
//! # Order
//!
//! The state machines rely on these guarantees, however many threads the runtime has:
//!
//! - **Store requests** are submitted in the order in which they were emitted, across steps. A Raft
//!   commit depends on the previous one, and a metadata record replaces the previous one. Only reads
//!   of a single row may be delayed: they need to see just the writes that were acknowledged.
//! - **Results.** Each store or module effect has exactly one. Results for one partition arrive in
//!   the order in which the store executed them, so Merkle trees never apply a stale change. Other
//!   results arrive in any order.
//! - **Messages** are passed to the network in the order in which they were emitted. Safety does
//!   not depend on this, because the network can lose, delay, duplicate or reorder them. But a Raft
//!   follower rejects entries that overtake earlier ones, and the leader must send them again.
//! - **Responses** follow all earlier ordered effects, so a client finds the table that it has just
//!   created. They can overtake each other.
//!
//! [`Effect::is_ordered`] lists the ordered effects. The order never implies durability: a message
//! or response that promises it is emitted only after the store's result.

mod file_scan;
mod leaf_index;
mod module_calls;
mod reply_size;
mod store_requests;
mod typed_replies;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::merkle::MerkleHash;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::access::limits::{BucketId, Usage};
use kinfold_cluster::catalog::{CatalogChange, ChangeOutcome, Digest};
use kinfold_strict::entry::Entry;
use kinfold_strict::storage::{StrictStoreReply, StrictStoreRequest};
use serde::{Deserialize, Serialize};

pub use self::file_scan::{ALL_ROW_IDS, FilePage, FileRow, FileScan};
pub use self::leaf_index::{
    BucketSet, DueKind, DuePage, DuePosition, DueQuery, DueTimes, ScrubProgress, ScrubReport,
    TableTree, TreePage,
};
pub use self::module_calls::{
    ModuleCost, ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, Operation,
    OperationFault, RenderedView, ResourceLimit, SchemaCheck, SyncCall, ValidatedWrite,
};
pub(crate) use self::typed_replies::{LeafBatch, RowBatch, RowOrHash, SessionRead};
use crate::changes::{
    self, ChangeFeedPage, ChangeFeedRequest, ChangeLogEntry, ChangeLogPosition, ChangeRetention,
    LogSyncPoint,
};
use crate::cluster::publisher::PublishError;
use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::format::row::RowDecodeError;
use crate::message::{ItemRequest, Message, MessageId, Rejection, Response};
use crate::relay::RelayMessage;
use crate::replica::{Mutation, MutationOutcome, Row};
use crate::scan::{self, BucketFilter, KeyRange, StoreScan};
use crate::strict_tables::StrictItemRequest;
use crate::trees::ReplicationFactor;

/// Correlates a store or module effect with its result.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct JobId(pub u64);

impl From<JobId> for u64 {
    fn from(job: JobId) -> u64 {
        job.0
    }
}

/// Correlates a client request with its response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId(pub u64);

impl From<RequestId> for u64 {
    fn from(request: RequestId) -> u64 {
        request.0
    }
}

pub use kinfold_cluster::membership::Address;

/// An event that the runtime delivers to the node state machine.
#[derive(Debug)]
pub enum Input {
    /// A client request for an item in an eventual table.
    Client { request: RequestId, item: ItemRequest },
    /// A message arrived from a peer whose handshake was accepted.
    Peer { from: NodeId, message: Message },
    /// A message was definitely not sent, because the peer was unreachable or its send queue was
    /// full. `to` is [`NodeId::UNSPECIFIED`] for a message to a seed address.
    Undelivered { to: NodeId, message: Message, overloaded: bool },
    /// The connection to a peer failed. Messages in flight may or may not have arrived.
    Disconnected { peer: NodeId },
    /// The store completed a request.
    StoreResult { job: JobId, reply: StoreResult },
    /// A WASM module call completed.
    ModuleResult { job: JobId, reply: ModuleResponse, cost: ModuleCost },
    /// These modules are durable and ready to run on this node.
    ModulesLoaded { digests: Vec<Digest> },
    /// These modules deduplicate retried operations. The runtime sends this before `ModulesLoaded`.
    DeduplicatingModules { digests: Vec<Digest> },
    /// A periodic tick that fires due timers.
    Tick,
    /// Rate limit usage by local clients since the last report, to broadcast to the other members.
    LocalUsage { usage: Vec<(BucketId, Usage)> },
    /// An operator requests a catalog change, to be made durable on a majority.
    PublishCatalogChange { request: RequestId, change: CatalogChange, timeout_ms: u64 },
    /// A fetched module could not be written to disk, and must be fetched again.
    ModuleSaveFailed { digest: Digest },
    /// A request for one page of a table scan.
    ScanPage { request: RequestId, params: ScanPageRequest },
    /// A request for the Merkle bucket hashes of a partition.
    BucketHashes { request: RequestId, params: BucketHashRequest },
    /// A request for one page of a table's change feed.
    Changes { request: RequestId, params: ChangeFeedRequest },
    /// A client request for an item in a strict table.
    Strict { request: RequestId, item: Box<StrictItemRequest> },
}

impl Input {
    /// Marks a client request as timed out, because it was queued for too long.
    pub fn mark_timed_out(&mut self) {
        match self {
            Input::Client { item, .. } => item.timeout_ms = 0,
            Input::Strict { item, .. } => item.timeout_ms = 0,
            _ => {}
        }
    }
}

/// An action that the node state machine requests from its runtime.
#[derive(Debug)]
pub enum Effect {
    /// Sends a message to a peer at its last known address.
    Send { to: NodeId, address: Address, message: Message },
    /// Sends a message to a seed whose node id is unknown.
    SendToSeed { address: Address, message: Message },
    /// Submits a request to the local store.
    Store { job: JobId, request: StoreRequest },
    /// Calls a WASM module.
    RunModule { job: JobId, request: ModuleRequest },
    /// Validates a value on another thread. The result is an [`Input::ModuleResult`].
    CheckSchema { job: JobId, check: SchemaCheck },
    /// Passes a peer's message about an item to the API that serves the item's live clients.
    Relayed { from: NodeId, message: RelayMessage },
    /// Reports to that API that the local row of an item with subscribers has changed.
    ItemChanged { key: ItemKey },
    /// Responds to a client.
    Respond { request: RequestId, response: Response },
    /// Sends a module's bytes to the peer that requested them, if this node has them.
    ServeModule { to: NodeId, address: Address, digest: Digest },
    /// Writes a fetched module to disk.
    SaveModule { digest: Digest, bytes: Bytes },
    /// Tables or reconcilers changed, so the runtime must refresh its caches.
    CatalogChanged,
    /// Members joined, left or changed their address.
    MembersChanged,
    /// Persists a new store incarnation, because gossip showed that this node has lost state.
    RenewIncarnation { incarnation: u64 },
    /// Wakes the clients that wait for the entries that a local Raft group has just committed.
    StrictEntriesCommitted { group: Partition, entries: Vec<Arc<Entry>> },
    /// Reports a problem to the operator.
    ReportFault { text: String },
    /// Returns the result of a catalog change to the operator.
    CatalogChangeResult { request: RequestId, outcome: Result<ChangeOutcome, PublishError> },
    /// Allows the runtime to unload a module that no reconciler uses.
    EvictModule { digest: Digest },
    /// Sends a peer this node's diagnostics, in response to its request `id`.
    ServeDiagnostics { to: NodeId, address: Address, id: MessageId, query: DiagnosticsRequest },
    /// Returns a peer's diagnostics, or `None` if the request was lost or rejected.
    Diagnostics { request: RequestId, response: Option<DiagnosticsResponse> },
    /// Reports the rate limit usage of another node's clients.
    RemoteUsage { usage: Vec<(BucketId, Usage)> },
    /// Responds to a scan request.
    ScanPage { request: RequestId, page: Result<ScanPage, Rejection> },
    /// Responds to a request for Merkle bucket hashes.
    BucketHashes { request: RequestId, hashes: Result<BucketHashes, Rejection> },
    /// Responds to a change feed request.
    Changes { request: RequestId, changes: Result<ChangeFeedPage, Rejection> },
    /// Responds to a client request on a strict table.
    Strict { request: RequestId, response: Box<kinfold_strict::request::Response> },
}

impl Effect {
    /// Returns true if the runtime must execute this effect before any that was emitted later.
    pub fn is_ordered(&self) -> bool {
        match self {
            Effect::Store { request, .. } => !matches!(
                request,
                StoreRequest::Read { .. }
                    | StoreRequest::ReadStateHash { .. }
                    | StoreRequest::ReadForDedup { .. }
                    | StoreRequest::Strict(StrictStoreRequest::Read { .. })
            ),
            Effect::Send { .. }
            | Effect::SendToSeed { .. }
            | Effect::CatalogChanged
            | Effect::MembersChanged
            | Effect::RenewIncarnation { .. }
            | Effect::StrictEntriesCommitted { .. }
            | Effect::EvictModule { .. } => true,
            Effect::RunModule { .. }
            | Effect::CheckSchema { .. }
            | Effect::Relayed { .. }
            | Effect::ItemChanged { .. }
            | Effect::Respond { .. }
            | Effect::ServeModule { .. }
            | Effect::SaveModule { .. }
            | Effect::ReportFault { .. }
            | Effect::CatalogChangeResult { .. }
            | Effect::ServeDiagnostics { .. }
            | Effect::Diagnostics { .. }
            | Effect::RemoteUsage { .. }
            | Effect::ScanPage { .. }
            | Effect::BucketHashes { .. }
            | Effect::Changes { .. }
            | Effect::Strict { .. } => false,
        }
    }
}

/// A request for the Merkle bucket hashes of a partition, used by incremental backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BucketHashRequest {
    /// The table whose Merkle tree is read. All tables with the same replication factor share that
    /// tree.
    pub table: TableId,
    pub partition: Partition,
    /// Number of primaries that must agree on each hash.
    pub r: u32,
    pub timeout_ms: u64,
}

/// The hash of each bucket in a partition's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketHashes {
    pub hashes: Vec<MerkleHash>,
    /// Buckets whose hashes differ between primaries.
    pub divergent_buckets: BTreeSet<u32>,
}

/// A position in a table scan, which proceeds by partition and then by key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanPosition {
    pub partition: Partition,
    /// Exclusive start key in scan order; `None` for the start of the partition.
    pub after: Option<ItemKey>,
}

/// A request for one page of a table scan or range query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanPageRequest {
    pub table: TableId,
    pub position: ScanPosition,
    /// The last partition to scan, inclusive.
    pub last_partition: Partition,
    /// The key range to scan in each partition.
    pub range: KeyRange,
    /// Restricts the scan to these Merkle buckets; `None` scans all.
    pub buckets: Option<BucketFilter>,
    /// Whether to scan each partition in descending key order.
    pub reverse: bool,
    /// Maximum number of items on the page; at least 1.
    pub limit: u32,
    /// Whether to return siblings without merging them.
    pub raw: bool,
    /// Whether to return only state hashes. Requires `raw` in eventual tables.
    pub hash_only: bool,
    /// Whether to include deleted and expired items. Requires `raw`.
    pub include_deleted: bool,
    /// Read quorum per partition, in `1..=n`.
    pub r: u32,
    /// Whether to exclude fallback nodes.
    pub strict_quorum: bool,
    /// Whether the scan has lower priority than client requests.
    pub low_priority: bool,
    pub timeout_ms: u64,
}

/// One page of scan results.
#[derive(Clone, PartialEq, Debug)]
pub struct ScanPage {
    pub items: Vec<PageItem>,
    /// The start of the next page; `None` if the scan is complete.
    pub next_position: Option<ScanPosition>,
    /// Number of rows scanned, including tombstones.
    pub rows_scanned: u64,
    /// The last node that the page was read from.
    pub source_node: Option<NodeId>,
}

/// An item in a scan or change feed page.
#[derive(Clone, PartialEq, Debug)]
pub struct PageItem {
    pub key: ItemKey,
    /// Timestamp of the item's latest write, in microseconds since the Unix epoch.
    pub written_at_us: u64,
    pub state_hash: StateHash,
    /// The response that a GET would return. Has no siblings in a hash-only scan.
    pub response: Response,
    /// Whether the item has expired.
    pub is_expired: bool,
}

/// Identifies a hint by store file and sequence number. Rewriting a hint assigns a new id, so
/// deleting a delivered hint never removes a newer one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HintId {
    pub file: u32,
    pub sequence: i64,
}

/// A stored hint: an item that this node must hand off to another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    pub id: HintId,
    pub partition: Partition,
    pub key: ItemKey,
    /// The item's current row; `None` if it was removed, which makes the hint obsolete.
    pub row: Option<Row>,
}

/// A request from the state machine to the local store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreRequest {
    /// Reads one row.
    Read { partition: Partition, key: ItemKey },
    /// Applies a mutation with [`crate::replica::apply`]. If it succeeds, the same transaction
    /// stores a hint for each node in `hints`.
    Update { partition: Partition, key: ItemKey, mutation: Mutation, hints: Vec<NodeId> },
    /// Like `Update` without hints, for many rows. A row that fails does not affect the others.
    UpdateMany { partition: Partition, rows: Vec<(ItemKey, Mutation)> },
    /// Stores hints for an existing item.
    AddHints { partition: Partition, key: ItemKey, hints: Vec<NodeId> },
    /// Reads up to `limit` hints for `target`, oldest first, with their rows.
    ReadHints { target: NodeId, limit: usize },
    /// Deletes delivered hints. All must be in one store file ([`HintId::file`]), so that the
    /// request is a single ordered transaction.
    ///
    /// A fallback node passes the state hash that it delivered. The hint is then deleted only if
    /// the row is unchanged, and otherwise stays for redelivery. Deleting the item's last hint also
    /// deletes the fallback's row.
    DropHints { hints: Vec<(HintId, Partition, ItemKey, Option<StateHash>)> },
    /// Counts the stored hints per target node.
    CountHints,
    /// Writes a named node metadata record, such as the membership record.
    PutMeta { name: &'static str, bytes: Bytes },
    /// Scans up to `limit` rows after the key `after`, and returns their Merkle leaves in key
    /// order.
    ///
    /// Ordered with writes: the result reflects exactly the partition's previously completed
    /// writes. Rows are read in full to detect corruption. Large rows reduce the batch, but it is
    /// empty only at the end. If `table` is set, the batch ends with the first row of another table.
    ScanLeaves {
        partition: Partition,
        after: Option<ItemKey>,
        table: Option<TableId>,
        limit: usize,
    },
    /// Returns the Merkle tree of the partition's first table whose id is at least `from`.
    ///
    /// Ordered with writes, like `ScanLeaves`. Until the store has recovered its leaf index, it
    /// indexes up to `max_rows` more rows instead.
    LoadTree { partition: Partition, from: TableId, max_rows: usize },
    /// Verifies the next `max_rows` rows of a store file. The store keeps the position.
    Scrub { file: u32, max_rows: usize },
    /// Returns up to `limit` Merkle leaves that follow the key `after` in these buckets, in key
    /// order, skipping corrupt rows. Reads only their rows, unless they are a large part of the
    /// partition.
    ReadBucketLeaves { buckets: BucketSet, after: Option<ItemKey>, limit: usize },
    /// Splits each bucket into 16, and returns their hashes. Child `k` of bucket `b` is bucket
    /// `b + k * width` at 16 times the width. Reads no rows, and fails as corrupt while the leaf
    /// index is being rebuilt.
    ReadChildHashes(BucketSet),
    /// Returns the Merkle leaves of these rows in request order, skipping missing and corrupt ones.
    ReadLeaves { partition: Partition, keys: Vec<ItemKey> },
    /// Returns the rows that expire or became tombstones by some time. Fails like `ReadChildHashes`.
    ReadDueRows(DueQuery),
    /// Reads these rows, skipping missing and corrupt ones, until their values exceed `max_bytes`.
    ReadMany { partition: Partition, keys: Vec<ItemKey>, max_bytes: usize },
    /// Scans the rows of a partition in key order.
    Scan { partition: Partition, scan: StoreScan },
    /// Scans the rows of several partitions in storage order.
    ScanFile(FileScan),
    /// Deletes rows whose state hash still matches, after a handoff or for tombstone GC. If `hints`
    /// is set, also deletes the hints of rows that were deleted or absent.
    DeleteRows { partition: Partition, items: Vec<(ItemKey, StateHash)>, hints: bool },
    /// Deletes these rows and their hints if they are still corrupt. Used when no replica has the
    /// item, or when the row is not needed.
    DeleteCorruptRows { partition: Partition, keys: Vec<ItemKey> },
    /// Counts the hints for items in this partition. Ordered with writes.
    CountPartitionHints { partition: Partition },
    /// Reads only a row's state hash, for a digest read. Still verifies the row's checksum.
    ReadStateHash { partition: Partition, key: ItemKey },
    /// Sets which tables have a change log, and prunes a batch of old entries. Later changes are
    /// logged in the same commit as their row.
    SetChangeRetention(ChangeRetention),
    /// Deletes a batch of the strict tables' expired change records, and returns a count of 1 if there
    /// is a backlog. A table that is not listed gets the longest possible retention.
    ExpireChangeRecords {
        /// The current time, in microseconds since the Unix epoch.
        now_us: u64,
        /// Retention per table, in microseconds.
        retention_us_by_table: Vec<(TableId, u64)>,
    },
    /// Reads the change log of some partitions of a table, starting after a position.
    ReadChanges {
        params: changes::ChangeLogRead,
        /// The table's replication factor. Selects the recorded mappings from a peer's change log
        /// positions to local positions.
        replication_factor: ReplicationFactor,
        /// Limit on the total value size. At least one item is returned if there is any.
        max_bytes: usize,
    },
    /// Records the pairs of peer and local change log positions at which both replicas of a
    /// partition were equal.
    RecordSyncPoints {
        /// The id of the peer's change log.
        peer_log_id: u64,
        /// The index of the time interval in which these log position pairs were recorded. The
        /// store keeps only the last few pairs per interval.
        period_index: u64,
        sync_points: Vec<LogSyncPoint>,
    },
    /// Reads a row and looks up idempotency keys, to detect retried writes. If an idempotency
    /// key was used before, the returned causal context includes it, even after
    /// [eviction](kinfold_causality::evicted_keys). Otherwise, `hash_only` limits the reply to the
    /// state hash.
    ReadForDedup {
        partition: Partition,
        key: ItemKey,
        keys: Arc<[IdempotencyRecord]>,
        hash_only: bool,
    },
    /// Deletes a batch of expired [evicted idempotency keys](kinfold_causality::evicted_keys), and returns the
    /// number of store files that have more. `starts_period` begins the next retention period.
    ExpireIdempotencyKeys { starts_period: bool },
    /// Reads or writes the Raft state and items of strict tables.
    Strict(StrictStoreRequest),
}

/// The store's response to a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreReply {
    /// The row and its stored state hash, or `None` if there is no row.
    Row(Option<(Row, StateHash)>),
    /// The mutation's outcome and the resulting Merkle leaf change. The leaf change is `None` if
    /// the row's state hash is unchanged.
    Updated(MutationOutcome, Option<LeafChange>),
    /// The reply to `UpdateMany`: the Merkle leaf changes, and the error of the first row that failed.
    UpdatedMany(Vec<LeafChange>, Option<StoreError>),
    Hints(Vec<Hint>),
    HintCounts(Vec<(NodeId, u64)>),
    /// A count. For `CountPartitionHints`, the number of hints. For `ExpireIdempotencyKeys`, the
    /// number of store files that still have expired idempotency keys. For `ExpireChangeRecords`, 1 if
    /// there is a backlog.
    Count(u64),
    /// Merkle leaves in key order. `done` is true if there are no more.
    MerkleLeaves {
        leaves: Vec<MerkleLeaf>,
        done: bool,
    },
    /// The reply to `LoadTree`.
    Tree(TreePage),
    /// The reply to `Scrub`.
    Scrubbed(ScrubReport),
    /// The hashes of each requested bucket's children.
    ChildHashes(Vec<Vec<MerkleHash>>),
    /// The reply to `ReadDueRows`.
    DueRows(DuePage),
    /// Rows in key order or request order. `done` is true if there are no more.
    Rows {
        rows: Vec<(ItemKey, SiblingSet)>,
        done: bool,
    },
    /// The reply to `ScanFile`.
    FileRows(FilePage),
    /// A contiguous batch of scanned rows.
    ScanBatch(scan::ScanResponse),
    /// The Merkle leaf changes for the rows that were deleted.
    RowsDeleted(Vec<LeafChange>),
    Done,
    /// A row's state hash, or `None` if there is no row.
    StateHash(Option<StateHash>),
    /// The reply to `SetChangeRetention`.
    RetentionApplied {
        /// The current change log position. Earlier store replies have reported all changes up to
        /// that position.
        position: ChangeLogPosition,
        /// Whether another request may find more entries to prune.
        has_backlog: bool,
    },
    /// A batch of changes, or `None` if the changes after the requested position are not retained.
    Changes(Option<changes::ChangeBatch>),
    /// The reply to a strict table request.
    Strict(StrictStoreReply),
}

/// The result of a store request. `T` is the reply type of a specific request, or [`StoreReply`]
/// for any request.
pub type StoreResult<T = StoreReply> = Result<T, StoreError>;

/// The metadata of one row in a Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MerkleLeaf {
    pub key: ItemKey,
    /// The row's state hash; `None` if the row is corrupt.
    pub hash: Option<StateHash>,
    /// If the item has only tombstones, its deletion time in microseconds since the Unix epoch.
    pub deleted_at_us: Option<u64>,
    /// The item's expiry times.
    pub expiry: kinfold_causality::expiry::ItemExpiry,
    pub placement: RowPlacement,
}

/// Where a row lies in its store file. It differs between replicas, and serves only to order writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RowPlacement {
    /// Rows with similar ids share pages.
    pub row_id: u64,
    /// The row's approximate size without its key, or 0 if it is corrupt.
    pub size_bytes: usize,
}

/// A change to a row's state hash, for updating the Merkle tree. The changes of an item can be
/// applied in any order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeafChange {
    pub partition: Partition,
    pub key: ItemKey,
    /// The old state hash; `None` if the row was absent or corrupt.
    pub old_hash: Option<StateHash>,
    /// The new state hash; `None` if the row was deleted.
    pub new_hash: Option<StateHash>,
    /// The due times of the new state.
    pub due_times: DueTimes,
    /// Whether a corrupt row was replaced, which invalidates its previous Merkle leaf.
    pub replaced_corrupt_row: bool,
    /// The change log entry, if the table has a change feed.
    pub log_entry: Option<ChangeLogEntry>,
}

/// The reads that a store's disk has failed since the store was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadErrors {
    pub count: u64,
    /// Whether a page keeps failing while others are readable. Its rows then read as corrupt.
    pub has_bad_pages: bool,
}

/// A failed store request. Must never be treated as an absent row.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum StoreError {
    #[error("the store's queue is full; try again shortly")]
    Overloaded,
    #[error("the disk is full; reads continue, writes resume when space is available")]
    Full,
    #[error("a stored row fails its checksum: {0}")]
    Corrupt(String),
    #[error("the store failed: {0}")]
    Io(String),
    /// The node is stopping, which is not a fault. The request may have been executed. Peers receive
    /// this as [`StoreError::Io`].
    #[error("the store is closed, because the node is stopping")]
    #[serde(skip)]
    Closed,
}

impl StoreError {
    /// Returns the error for a row that exists but cannot be decoded.
    pub fn unreadable(key: &ItemKey, error: &RowDecodeError) -> Self {
        let text = format!("{key:?}: {error}");
        // Report a row from a newer release as an I/O error: the row is intact, and reporting
        // corruption would let repair overwrite it.
        if error.is_newer_format() { StoreError::Io(text) } else { StoreError::Corrupt(text) }
    }
}
