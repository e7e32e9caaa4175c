//! Converts a [`StoreReply`] to the payload type of the request that it answers.
//!
//! All replies reach the state machine through one input, so they share an enum. They are narrowed
//! when they are routed, and each handler takes only the payload of its own request.

use kinfold_causality::id::ItemKey;
use kinfold_causality::merkle::MerkleHash;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_strict::storage::StrictStoreReply;

use super::{
    DuePage, FilePage, Hint, LeafChange, MerkleLeaf, ScrubReport, StoreError, StoreReply, TreePage,
};
use crate::changes::{ChangeBatch, ChangeLogPosition};
use crate::replica::{MutationOutcome, Row};
use crate::scan::ScanResponse;

/// The payload of the reply to one kind of store request.
pub(crate) trait ReplyPayload {
    /// Extracts the payload. Panics if the store sent the reply to a different kind of request.
    fn from_reply(reply: StoreReply) -> Self;
}

impl StoreReply {
    /// Returns the payload. Panics if the store sent the reply to a different kind of request.
    pub(crate) fn into_payload<T: ReplyPayload>(self) -> T {
        T::from_reply(self)
    }
}

/// A batch of Merkle leaves. `done` is true if there are no more.
pub(crate) struct LeafBatch {
    pub leaves: Vec<MerkleLeaf>,
    pub done: bool,
}

/// A batch of rows. `done` is true if there are no more.
pub(crate) struct RowBatch {
    pub rows: Vec<(ItemKey, SiblingSet)>,
    pub done: bool,
}

/// The reply to a replica read, which requests either the row or only its state hash.
pub(crate) enum RowOrHash {
    Row(Option<(Row, StateHash)>),
    Hash(Option<StateHash>),
}

/// The reply to a read by an anti-entropy session.
pub(crate) enum SessionRead {
    ChildHashes(Vec<Vec<MerkleHash>>),
    Leaves(LeafBatch),
    Rows(RowBatch),
}

/// Implements [`ReplyPayload`] for each type, given the replies that carry it.
macro_rules! reply_payloads {
    ($($payload:ty { $($reply:pat => $value:expr),+ $(,)? })+) => {$(
        impl ReplyPayload for $payload {
            #[inline]
            fn from_reply(reply: StoreReply) -> Self {
                match reply {
                    $($reply => $value,)+
                    other => unreachable!("expected {}, got {other:?}", stringify!($payload)),
                }
            }
        }
    )+};
}

reply_payloads! {
    Option<(Row, StateHash)> { StoreReply::Row(row) => row }
    MutationOutcome { StoreReply::Updated(outcome, _) => outcome }
    Option<StoreError> { StoreReply::UpdatedMany(_, first_error) => first_error }
    Vec<Hint> { StoreReply::Hints(hints) => hints }
    u64 { StoreReply::Count(count) => count }
    LeafBatch { StoreReply::MerkleLeaves { leaves, done } => Self { leaves, done } }
    RowBatch { StoreReply::Rows { rows, done } => Self { rows, done } }
    TreePage { StoreReply::Tree(page) => page }
    ScrubReport { StoreReply::Scrubbed(report) => report }
    FilePage { StoreReply::FileRows(page) => page }
    DuePage { StoreReply::DueRows(page) => page }
    Vec<Vec<MerkleHash>> { StoreReply::ChildHashes(hashes) => hashes }
    ScanResponse { StoreReply::ScanBatch(batch) => batch }
    Vec<LeafChange> { StoreReply::RowsDeleted(changes) => changes }
    (ChangeLogPosition, bool) {
        StoreReply::RetentionApplied { position, has_backlog } => (position, has_backlog),
    }
    Option<ChangeBatch> { StoreReply::Changes(batch) => batch }
    StrictStoreReply { StoreReply::Strict(reply) => reply }
    RowOrHash {
        StoreReply::Row(row) => Self::Row(row),
        StoreReply::StateHash(hash) => Self::Hash(hash),
    }
    SessionRead {
        StoreReply::ChildHashes(hashes) => Self::ChildHashes(hashes),
        StoreReply::MerkleLeaves { leaves, done } => Self::Leaves(LeafBatch { leaves, done }),
        StoreReply::Rows { rows, done } => Self::Rows(RowBatch { rows, done }),
    }
}
