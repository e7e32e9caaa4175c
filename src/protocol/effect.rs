//! What machines ask of their shell, and what the shell brings back.
//!
//! A machine is stepped with an [`Input`] and answers with [`Effect`]s. It never waits: the answer
//! of a store or a guest comes back as another input, under the number of the effect. Promises of
//! the shell: it answers every store and guest effect exactly once; answers about one partition
//! come in the order in which the store did the work, so that the Merkle trees, which follow its
//! changes, never take an older state for a newer one; all other answers come in any order; a
//! message may be lost, delayed, repeated or reordered.

mod asking;
mod extent;
mod guests;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::guests::{GuestCost, GuestReply, GuestRequest, GuestSibling, Operation, View};
use super::access::limits::{ShareId, Usage};
use super::catalog::{Applied, CatalogChange, Digest};
use super::changes::{self, Agreed, Changes, ChangesAsk, Logged, Reached, Retention};
use super::cluster::publisher::PublishRefused;
use super::format::row::Damage;
use super::groups::StrictItem;
use super::id::{ItemKey, NodeId, Partition, TableId};
use super::merkle::Sum;
use super::message::{ItemRequest, Message, Refusal, Response};
use super::once::Once;
use super::replica::{Mutation, Outcome, Row};
use super::scan::{self, Buckets, KeyRange, Scan};
use super::siblings::{SiblingSet, StateHash};
use super::strict;
use super::strict::storage::{StrictReply, StrictRequest};
use super::trees::Class;

/// A number that pairs a store or guest effect with its answer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct JobId(pub u64);

impl From<JobId> for u64 {
    fn from(job: JobId) -> u64 {
        job.0
    }
}

/// A number that pairs a client's request with its response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId(pub u64);

impl From<RequestId> for u64 {
    fn from(request: RequestId) -> u64 {
        request.0
    }
}

pub use kinfold_cluster::membership::Address;

/// What happens to a machine.
#[derive(Debug)]
pub enum Input {
    /// A client asks something of this node.
    Client { request: RequestId, item: ItemRequest },
    /// A message arrived from a peer whose handshake was accepted.
    Peer { from: NodeId, message: Message },
    /// The shell never handed these messages to the network, because the peer could not be reached
    /// or its queue was full. So what they asked did not happen. `to` is [`NodeId::NOBODY`] for a
    /// contact.
    Undelivered { to: NodeId, message: Message, overloaded: bool },
    /// The connection to the peer broke: what was sent on it may or may not have arrived.
    Disconnected { peer: NodeId },
    /// A store effect is done.
    Stored { job: JobId, reply: Stored },
    /// A guest effect is done.
    Guest { job: JobId, reply: GuestReply, cost: GuestCost },
    /// This node holds these modules.
    ModulesHeld { digests: Vec<Digest> },
    /// These modules recognise an operation that a client sends again. The shell says so before it
    /// says that they are held.
    ModulesCountOnce { digests: Vec<Digest> },
    /// Time passed; timers that are due fire.
    Tick,
    /// How much this node's clients have used since the last such input. The machine tells the
    /// other members.
    Used { used: Vec<(ShareId, Usage)> },
    /// An operator asks for a change of the catalog that is durable on a majority.
    Publish { request: RequestId, change: CatalogChange, timeout_ms: u64 },
    /// A module that arrived could not be written to disk. The machine fetches it again.
    ModuleNotKept { digest: Digest },
    /// The shell asks for a page of a table's items.
    Page { request: RequestId, ask: PageAsk },
    /// The shell asks for the sums of a partition's rows.
    Sums { request: RequestId, ask: SumsAsk },
    /// The shell asks which items of a table changed.
    Changes { request: RequestId, ask: ChangesAsk },
    /// A client asks something of an item in a strict table.
    Strict { request: RequestId, item: Box<StrictItem> },
}

impl Input {
    /// The input waited for so long that its client may have given up.
    pub fn expire(&mut self) {
        match self {
            Input::Client { item, .. } => item.timeout_ms = 0,
            Input::Strict { item, .. } => item.timeout_ms = 0,
            _ => {}
        }
    }
}

/// What a machine asks of its shell.
#[derive(Debug)]
pub enum Effect {
    /// Hand the message to the network. `address` is the last one at which the peer listened.
    Send { to: NodeId, address: Address, message: Message },
    /// As `Send`, to a seed that is known by its address only.
    Contact { address: Address, message: Message },
    /// Read or change what this node stores.
    Store { job: JobId, request: StoreRequest },
    /// Run a guest.
    Guest { job: JobId, request: GuestRequest },
    /// Answer a client.
    Respond { request: RequestId, response: Response },
    /// A peer asks for the bytes of a module: send them if they are here.
    ServeModule { to: NodeId, address: Address, digest: Digest },
    /// The bytes of a module that this node lacked have arrived: write them to disk.
    KeepModule { digest: Digest, bytes: Bytes },
    /// Tables or reconcilers changed: shells that cache them must read them again.
    CatalogChanged,
    /// Members came, left or changed their address.
    MembersChanged,
    /// Peers remember deeds of this node that its own memory lacks: the store takes this
    /// incarnation, durably.
    RenewIncarnation { incarnation: u64 },
    /// Show this text to an operator.
    Fault { text: String },
    /// Tell the operator what became of the change.
    Published { request: RequestId, outcome: Result<Applied, PublishRefused> },
    /// No reconciler uses this module any more: the shell may drop what it keeps of it in memory.
    ForgetModule { digest: Digest },
    /// How much the clients of another node have used of what the limits count.
    UsedElsewhere { used: Vec<(ShareId, Usage)> },
    /// The page that the shell asked for, or why there is none.
    Page { request: RequestId, page: Result<Page, Refusal> },
    /// The sums that the shell asked for, or why there are none.
    Sums { request: RequestId, sums: Result<Sums, Refusal> },
    /// The changes that the shell asked for, or why there are none.
    Changes { request: RequestId, changes: Result<Changes, Refusal> },
    /// Answer a client that asked something of a strict table.
    Strict { request: RequestId, response: Box<strict::request::Response> },
}

/// A question for the sums of a partition; see `protocol/pages/sums.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SumsAsk {
    /// The sums also cover other tables with as many copies.
    pub table: TableId,
    pub partition: Partition,
    /// How many owners must agree.
    pub r: u32,
    pub timeout_ms: u64,
}

/// The sums of a partition's rows, one for each bucket of its Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sums {
    pub sums: Vec<Sum>,
    /// Buckets about which the owners do not agree.
    pub unsure: BTreeSet<u32>,
}

/// Where a page begins: partitions come one after the other, and in each of them items in
/// the order of their keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Place {
    pub partition: Partition,
    /// After this key, in the order of the page; none: where the partition begins.
    pub after: Option<ItemKey>,
}

/// Which items a page holds; see `protocol/pages/page.rs`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageAsk {
    pub table: TableId,
    pub place: Place,
    /// The last partition that the page covers.
    pub last: Partition,
    /// The wanted keys of each partition.
    pub range: KeyRange,
    /// Only items in these buckets of the partition's trees; none: all items.
    pub buckets: Option<Buckets>,
    /// Whether the page goes through each partition from its end.
    pub reverse: bool,
    /// How many items it holds at most, at least 1.
    pub limit: u32,
    /// Whether the page shows siblings as they are, without folding them.
    pub raw: bool,
    /// Whether the hashes of states are enough; in eventual tables this requires `raw`.
    pub brief: bool,
    /// Whether the page also has deleted and expired items; this requires `raw`.
    pub deleted: bool,
    /// How many of a partition's owners must answer, 1..=n.
    pub r: u32,
    /// Whether stand-ins are left out.
    pub strict: bool,
    /// Whether the requests of clients go before this page.
    pub background: bool,
    pub timeout_ms: u64,
}

/// A page of items.
#[derive(Clone, PartialEq, Debug)]
pub struct Page {
    pub items: Vec<PageItem>,
    /// The place from which the next page goes on; none when nothing follows.
    pub next: Option<Place>,
    /// How many rows the page went through, deleted items included.
    pub rows: u64,
    /// The last node that was read for the page.
    pub from: Option<NodeId>,
}

/// An item on a page.
#[derive(Clone, PartialEq, Debug)]
pub struct PageItem {
    pub key: ItemKey,
    /// When the latest of its versions was written, in microseconds since the Unix epoch.
    pub written_at_us: u64,
    pub state: StateHash,
    /// What a read would have answered; without siblings where the hash of the state was enough.
    pub response: Response,
    /// Whether the item is gone because it expired.
    pub expired: bool,
}

/// The file in which a hint lies, and its place there. A hint that is written again gets another
/// id, so deleting a hint never deletes a later one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HintId {
    pub file: u32,
    pub sequence: i64,
}

/// A hint as the store returns it: this node holds the item for another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    pub id: HintId,
    pub partition: Partition,
    pub key: ItemKey,
    /// The item's present row; none when the row is gone, so that the hint has no purpose any more.
    pub row: Option<Row>,
}

/// What a machine asks of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreRequest {
    /// Reads one row.
    Read { partition: Partition, key: ItemKey },
    /// Changes one row by [`super::replica::apply`]. If the change took effect (`Written`,
    /// `Synced`, `Replaced`), the same transaction notes the hints: this node also holds the item
    /// for these nodes.
    Update { partition: Partition, key: ItemKey, mutation: Mutation, hints: Vec<NodeId> },
    /// Notes hints for an item that is stored already.
    AddHints { partition: Partition, key: ItemKey, hints: Vec<NodeId> },
    /// Up to `limit` hints for the node, oldest first, with their rows.
    Hints { target: NodeId, limit: usize },
    /// Forgets delivered hints, all of one file ([`HintId::file`]): the store does what concerns
    /// one file in one transaction, and answers it in its turn.
    ///
    /// A node that is no owner of the item gives a hash. Then the hint goes only if the row's state
    /// still has this hash; otherwise it stays, and the item's present state is delivered again.
    /// With the item's last hint the row goes, too: a stand-in that has handed over everything
    /// keeps nothing.
    DropHints { hints: Vec<(HintId, Partition, ItemKey, Option<StateHash>)> },
    /// How many hints are held for each node.
    CountHints,
    /// Writes a named record of the node itself (membership, catalog, layout).
    PutMeta { name: &'static str, bytes: Bytes },
    /// The leaves of a partition, made from its rows: up to `limit` of them after this key, in the
    /// order of keys. This takes its turn among the changes: it covers every change of the
    /// partition that was answered before, and none that is answered later. The store reads every
    /// row whole, so that damage shows. Large rows make for fewer leaves, but there is at least one
    /// unless the end is reached.
    Derive { partition: Partition, after: Option<ItemKey>, limit: usize },
    /// The leaves that lie in these buckets of the partition's trees, of which there are `width`
    /// (see `merkle.rs`), in the order of keys; damaged rows are left out. There are at most
    /// `limit` of them. When there are more, asking again returns the same ones, so the limit only
    /// guards memory and should never be reached. The store goes through all keys of the partition:
    /// for 4,096 items that takes some 3 ms of a processor, for 400,000 some 300 ms, and three
    /// times that in a debug build.
    Leaves { partition: Partition, buckets: Vec<u32>, width: u32, limit: usize },
    /// Reads those of these rows that exist and are sound, until they exceed `max_bytes` of values.
    ReadMany { partition: Partition, keys: Vec<ItemKey>, max_bytes: usize },
    /// Rows of a partition, in the order of keys.
    Scan { partition: Partition, scan: Scan },
    /// Forgets rows whose state still has this hash: strays that their owners hold, and reaped
    /// tombstones. With `hints`, also forgets all hints that name these items, if the row went or
    /// did not exist.
    Forget { partition: Partition, items: Vec<(ItemKey, StateHash)>, hints: bool },
    /// Forgets these rows if they cannot be read, and all hints that name them. Every owner was
    /// asked before, and what they had is stored.
    ForgetDamaged { partition: Partition, keys: Vec<ItemKey> },
    /// Counts the hints that name an item of this partition. This takes its turn among the changes.
    CountHintsOf { partition: Partition },
    /// Reads only the hash of one row's state, for a coordinator that does not need the value. The
    /// store verifies the row's checksum all the same.
    ReadState { partition: Partition, key: ItemKey },
    /// Keeps the changes of these tables from this request on, and forgets old ones, a few at a
    /// time. Every change that is submitted later is kept by the same commit as its row.
    KeepChanges(Retention),
    /// What changed in these partitions of a table after a place, in the order of the store's logs.
    Changes {
        ask: changes::Ask,
        /// The table's class. Owners agree about all tables of one class together.
        class: Class,
        /// The answer ends after this many bytes of values, but not before the first item.
        max_bytes: usize,
    },
    /// Notes how far another store's log had come when both stores held the same.
    NoteAgreed {
        /// The other log.
        log: u64,
        /// The store keeps the last few of the notes of one period.
        period: u64,
        agreed: Vec<Agreed>,
    },
    /// Reads one row for an attempt of a write. If the item has seen the write's key before, the
    /// context in the answer names it, even if it is one of the [older](super::older) keys. If it
    /// has not, and with `brief`, the store reads only the hash of the state.
    Recall { partition: Partition, key: ItemKey, once: Once, brief: bool },
    /// Forgets expired [older keys](super::older), a few at a time, and answers how many files hold
    /// more of them. With `turn`, the next period begins for which keys are kept.
    AgeKeys { turn: bool },
    /// Reads or changes what the node keeps for strict tables.
    Strict(StrictRequest),
}

/// What the store answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreReply {
    /// The row, and the hash of its state: stores keep it with the row.
    Row(Option<(Row, StateHash)>),
    /// What became of the change, and how the row's leaf changed. The leaf's change is none when
    /// the leaf is the same; the row itself may differ in its memory of minting.
    Updated(Outcome, Option<LeafChange>),
    Hints(Vec<Hint>),
    HintCounts(Vec<(NodeId, u64)>),
    /// A number of hints or files.
    Count(u64),
    /// Leaves, in the order of keys. `done` when no more follow.
    Leaves {
        leaves: Vec<Leaf>,
        done: bool,
    },
    /// Rows, in the order of keys or as they were asked for. `done` when no more
    /// follow.
    Rows {
        rows: Vec<(ItemKey, SiblingSet)>,
        done: bool,
    },
    /// The rows of a gapless scan.
    Stretch(scan::Rows),
    /// The store has done what was asked, and these rows went.
    Dropped(Vec<LeafChange>),
    Done,
    /// The hash of a row's state; none when there is no row.
    State(Option<StateHash>),
    /// How far the log had come: what the store answered before covers all changes up to there.
    Kept(Reached),
    /// Changes; none when the store does not keep what follows the place, or never did.
    Changes(Option<changes::Stretch>),
    /// To a request for strict tables.
    Strict(StrictReply),
}

/// The result of a request to the store.
pub type Stored = Result<StoreReply, StoreError>;

/// A row as the Merkle trees see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leaf {
    pub key: ItemKey,
    /// The hash of its state; none when the row is damaged.
    pub hash: Option<StateHash>,
    /// For an item of which only tombstones are left: when the latest of them was written, in
    /// microseconds since the Unix epoch.
    pub deleted_us: Option<u64>,
    /// When the item ends by itself.
    pub ends: super::expiry::Ends,
}

/// How a change altered a row's leaf. The changes of one item, added up in any order, lead from its
/// first hash to its last.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeafChange {
    pub partition: Partition,
    pub key: ItemKey,
    /// None when there was no row, or none that could be read.
    pub before: Option<StateHash>,
    /// None when the row went.
    pub after: Option<StateHash>,
    /// Whether a damaged row was replaced, so that what the trees knew of it before is void.
    pub mended: bool,
    /// The change's place in the log, if the table's changes are kept.
    pub logged: Option<Logged>,
}

/// Why the store could not answer. The machine must never take this for "absent".
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum StoreError {
    #[error("the store's queue is full; try again shortly")]
    Overloaded,
    #[error("the disk is full; reads go on, writes resume when there is room")]
    Full,
    #[error("a stored row fails its checksum: {0}")]
    Corrupt(String),
    #[error("the store failed: {0}")]
    Io(String),
}

impl StoreError {
    /// The error for a row that exists and cannot be read.
    pub fn unreadable(key: &ItemKey, damage: &Damage) -> Self {
        let text = format!("{key:?}: {damage}");
        // A row that a newer release wrote is sound, and must not be replaced.
        if damage.is_newer() { StoreError::Io(text) } else { StoreError::Corrupt(text) }
    }
}
