//! What clients ask of an item in a strict table, and what they are told.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::derived::{Chore, Shelf};
use super::id::{ItemKey, Partition};
use super::range::KeyRange;
use super::transactions::{Decision, Step, Transaction, claim};

/// The name of a request, the same for every attempt: made of the client's `Idempotency-Key` and
/// the item, or drawn by the node that received the request. Drawn names begin with the time, so
/// that stores append them instead of inserting them anywhere.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Name(pub [u8; 16]);

/// The version of an item: a whole number below 2^53 that rises with every change, also after the
/// item was deleted.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Version(pub u64);

/// A request for one item.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Request {
    pub partition: Partition,
    pub key: ItemKey,
    pub ask: Ask,
    pub attempt: Attempt,
}

/// Which request this is, and which attempt of it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub name: Name,
    /// A hash of what is asked, see [`Answer::digest`](super::entry::Answer::digest).
    pub digest: u64,
    /// When the first attempt was sent, in microseconds since the Unix epoch, by the cluster's
    /// time; 0 if nobody says. It must not lie in the future: an answer is kept for some minutes
    /// from then.
    pub sent_us: u64,
    /// Whether it is known that no attempt was sent before. The refusal of such a request costs no
    /// write and is not remembered.
    pub is_first: bool,
}

impl Attempt {
    /// For what may be done any number of times.
    pub const UNNAMED: Attempt =
        Attempt { name: Name([0; 16]), digest: 0, sent_us: 0, is_first: true };
}

/// What a client can ask.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Reads the item as it is now.
    Get,
    /// Reads what the asked member has applied: perhaps old, never taken back.
    GetStale,
    Put {
        value: Bytes,
        content_type: Arc<str>,
        ends: Ends,
        condition: Condition,
    },
    Delete {
        condition: Condition,
    },
    /// Has the table's data type carry out an operation on the present state.
    Operate {
        operation: Bytes,
        ends: Ends,
        condition: Condition,
    },
    /// Lists items as they are at one moment. The request's key only says which table they are in.
    List(Listing),
    /// Asks which items of a table changed. The request's key only says which table that is.
    Follow(Following),
    /// Brings an item of a backup into a table that is being restored. With `keeps_version` it has
    /// the version that it had, else a new one.
    Restore {
        item: Box<Item>,
        keeps_version: bool,
    },
    /// Looks whether this is so, as a part of a transaction.
    Check {
        condition: Condition,
    },
    /// Does all of this at one moment, or nothing. The request's key is that of the first item.
    Transact(Box<Transaction>),
    /// What the coordinator of a transaction asks, or who meets its claims.
    Step(Box<Step>),
    /// The table of the request's key was deleted: the group takes no requests for it any more, and
    /// lets go of its items.
    Drop,
    /// Reads the history on this shelf. The request's key only says which table that is. Each change of the
    /// answer has the row of a [`Record`](super::derived::history::Record).
    History(Shelf, Following),
    /// Work on histories and indexes.
    Chore(Box<Chore>),
    /// A write of the DynamoDB API, as [`Edit::write`](kinfold_attributes::edit::Edit::write) gives it.
    Edit(Bytes),
}

impl Ask {
    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        match self {
            Ask::Get | Ask::GetStale | Ask::List(_) | Ask::Follow(_) | Ask::History(..) => true,
            Ask::Transact(transaction) => transaction.is_picture(),
            Ask::Step(step) => step.is_read(),
            _ => false,
        }
    }

    /// The operation that the table's data type has to carry out.
    pub fn operation(&self) -> Option<&Bytes> {
        match self {
            Ask::Operate { operation, .. } => Some(operation),
            Ask::Step(step) => match &**step {
                Step::Claim { ask, .. } => ask.operation(),
                _ => None,
            },
            _ => None,
        }
    }

    /// What must be so for it to be carried out.
    pub fn condition(&self) -> &Condition {
        match self {
            Ask::Put { condition, .. }
            | Ask::Delete { condition }
            | Ask::Check { condition }
            | Ask::Operate { condition, .. } => condition,
            _ => &Condition::None,
        }
    }
}

/// Which items of a partition a client wants to see.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Listing {
    pub range: KeyRange,
    /// Whether the list begins at the end of the range and goes back.
    pub reverse: bool,
    /// How many items it has at most, at least 1.
    pub limit: u32,
    /// It ends after this many bytes, but not before the first item.
    pub max_bytes: u32,
    pub part: Part,
    /// Whether the requests of clients go before it.
    pub background: bool,
}

/// Which parts of items a list has.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Part {
    /// All but their values.
    Heads,
    /// All that clients see.
    Values,
    /// Also what data types work on.
    States,
}

impl Part {
    /// What a list has of this item. The leader still has to see what a claim says.
    pub fn of(self, item: Item) -> Item {
        if claim::is_claimed(&item) {
            return item;
        }
        Item {
            state: item.state.filter(|_| self == Part::States),
            value: match self {
                Part::Heads => Bytes::new(),
                Part::Values | Part::States => item.value,
            },
            ..item
        }
    }
}

/// Some items, in the order of the list.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Listed {
    pub items: Vec<(ItemKey, Item)>,
    /// The key up to which the list went; none if it went through the whole range.
    pub reached: Option<ItemKey>,
}

impl Listed {
    /// As many of these items as the list may have. They were read up to the key `reached`.
    pub fn new(
        listing: &Listing,
        items: impl Iterator<Item = (ItemKey, Item)>,
        reached: Option<ItemKey>,
    ) -> Self {
        let mut listed = Listed { items: Vec::new(), reached };
        let mut bytes = 0;
        for (key, mut item) in items {
            let is_full =
                listed.items.len() >= listing.limit as usize || bytes >= listing.max_bytes as usize;
            if let (true, Some((last, _))) = (is_full, listed.items.last()) {
                listed.reached = Some(last.clone());
                break;
            }
            item = listing.part.of(item);
            bytes += size_bytes(&key, &item);
            listed.items.push((key, item));
        }
        listed
    }
}

/// About how many bytes an item takes in a list.
pub fn size_bytes(key: &ItemKey, item: &Item) -> usize {
    const OVERHEAD_BYTES: usize = 100;
    let state = item.state.as_ref().map_or(0, Bytes::len);
    OVERHEAD_BYTES + key.as_bytes().len() + item.value.len() + state
}

/// What a reader of changes wants to know of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Following {
    pub begin: Begin,
    /// How many items the answer has at most, at least 1.
    pub limit: u32,
    /// It ends after this many bytes, but not before the first item.
    pub max_bytes: u32,
}

/// Where a reader of changes begins.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Begin {
    /// With changes that are made after the request.
    Now,
    /// With the oldest change that the group has noted.
    Start,
    /// Behind this place, see [`Followed::reached`].
    After(Version),
}

/// Items that changed, each as it is now, in the order of their last changes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Followed {
    pub changes: Vec<Changed>,
    /// All changes up to this version of the group are told.
    pub reached: Version,
    /// Whether there are no more.
    pub done: bool,
}

impl Followed {
    /// Says that nothing has changed after this version.
    pub fn nothing_since(reached: Version) -> Self {
        Followed { changes: Vec::new(), reached, done: true }
    }
}

/// An item that changed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Changed {
    pub key: ItemKey,
    /// The version that the group gave its last change. A restored item may have another one.
    pub at: Version,
    /// When that was, in microseconds since the Unix epoch.
    pub at_us: u64,
    pub left: Left,
}

/// What a change left of an item.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Left {
    Item(Box<Item>),
    /// It was deleted.
    Nothing,
    /// Its time is over.
    Ended,
}

/// When an item ends that is written.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Ends {
    Never,
    /// At this time, in microseconds since the Unix epoch.
    At(u64),
    /// This many microseconds after the leader writes it: whoever holds a lock counts from before.
    After(u64),
    /// When it would have ended without the write; a new one does not end.
    Unchanged,
}

impl Ends {
    /// The end of an item that is written at this time, in microseconds since the Unix epoch.
    pub fn of(self, now_us: u64, before: Option<&Item>) -> Option<u64> {
        match self {
            Ends::Never => None,
            Ends::Unchanged => before?.ends_us,
            Ends::At(ends_us) => Some(ends_us),
            Ends::After(span_us) => Some(now_us.saturating_add(span_us)),
        }
    }
}

/// What must be so for a write to happen.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing. A deletion of nothing is still refused.
    None,
    /// There is an item (`If-Match: *`).
    Exists,
    /// There is none (`If-None-Match: *`).
    Absent,
    /// The item has one of these versions (`If-Match` with tags, or a context).
    Is(Vec<Version>),
}

/// An item as a strict table holds it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Item {
    pub version: Version,
    pub value: Bytes,
    pub content_type: Arc<str>,
    /// When it ends, in microseconds since the Unix epoch; none if it does not end.
    pub ends_us: Option<u64>,
    /// When it was last written, in microseconds since the Unix epoch.
    pub written_us: u64,
    /// What the table's data type works on, if that is something else than the value. Clients never
    /// see it.
    pub state: Option<Bytes>,
}

/// What became of a write. It is remembered with the request's name.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// It is done, and the item has this version now. After a deletion: the version of the
    /// deletion.
    Done { version: Version },
    /// The condition did not hold; the item had this version, or there was none.
    Unmet { version: Option<Version> },
    /// There was nothing to delete.
    NotFound,
    /// An operation is done, and the item has this version and value now. Longer values than
    /// [`MAX_REMEMBERED_BYTES`] come with the first answer alone, which is `Done`.
    Operated { version: Version, value: Bytes, content_type: Arc<str> },
    /// The table's data type refuses the operation, for this reason. `is_wrong`: whatever the state
    /// is.
    NotOperated { why: Arc<str>, is_wrong: bool },
}

impl Verdict {
    /// Whether it keeps a transaction from happening. That there is nothing to delete does not.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Verdict::Unmet { .. } | Verdict::NotOperated { .. })
    }
}

/// How long the value of an item may be that is remembered as the answer to an operation.
pub const MAX_REMEMBERED_BYTES: usize = 4 << 10;

/// A node's response to a client.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The item that was read, if there is one.
    Item(Option<Item>),
    /// What became of a write. `present` is the item that stood in the way of the condition, or that
    /// an operation made, where it is known: a repetition gets the verdict alone.
    Written {
        verdict: Verdict,
        present: Option<Item>,
    },
    Refused(Refusal),
    /// To [`Ask::List`].
    Listed(Listed),
    /// To [`Ask::Follow`].
    Followed(Followed),
    /// To [`Ask::Transact`]: whether all is done, and the answers to the parts, in their order; none
    /// for those that were not done because of others.
    Transacted {
        is_done: bool,
        #[serde(deserialize_with = "crate::well_formed::nested")]
        answers: Vec<Option<Response>>,
    },
    /// To a [`Step`]: what is decided about the transaction, if anything is.
    Decided(Option<Box<Decision>>),
    /// To [`Step::Look`]: the item, and the group's version at that moment.
    Seen {
        item: Option<Item>,
        at: Version,
    },
    /// To a [`Chore`] that needs no item: the indexes of the table that are built in the group.
    Built(Vec<Shelf>),
}

/// Why a request was not carried out.
#[derive(Clone, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// No majority answered in time. With `may_be_done` the write may still happen.
    #[error(
        "no majority of the item's nodes answered in time{}",
        if *.may_be_done {
            "; the write may still be stored, so send the same again with the same Idempotency-Key"
        } else {
            "; nothing was changed"
        }
    )]
    QuorumUnmet { may_be_done: bool },
    /// The answer to this request is forgotten, so nobody knows whether it was carried out.
    #[error(
        "this request was first sent too long ago, and its outcome is forgotten; nothing was done \
         now: read the item to see what became of it"
    )]
    OutcomeForgotten,
    /// The name belongs to another request.
    #[error(
        "this Idempotency-Key came with another request for the item before, and nothing was \
         written; take a new key for each write, and the old one only to send it again"
    )]
    KeyReused,
    #[error("this node has more work than it can queue; try again after a moment")]
    Overloaded,
    #[error("this node is not ready: {0}")]
    NotReady(String),
    /// The store of the node that leads the item's group failed.
    #[error("the store failed, and nothing was changed: {0}")]
    Storage(String),
    /// The table's data type failed.
    #[error("the table's reconciler failed, and nothing was changed: {0}")]
    Failed(String),
    #[error("the table's reconciler is not run, because it has failed too often: {0}")]
    Quarantined(String),
    /// A reader of changes comes too late.
    #[error("the group has let go of some changes that follow this place")]
    ChangesGone,
    /// Transactions had the items for all of the time.
    #[error("other transactions are using the same items; nothing was changed, so try again")]
    Busy,
    /// The node that sent the request has not heard of that yet.
    #[error("the table was deleted")]
    TableGone,
    /// An index or the history does not take the value.
    #[error("{0}; nothing was changed: shorten it, or change the table")]
    ValueRefused(String),
}
