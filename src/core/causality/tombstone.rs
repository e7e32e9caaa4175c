//! What a tombstone records about the item that it has deleted.

use bytes::Bytes;

use crate::incarnation::ItemIncarnation;

/// The part of a delete that its causal context cannot express.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TombstoneRecord {
    /// The delete only supersedes the versions that its client has read.
    None,
    /// The delete is for this incarnation, and has no effect on a later one.
    Incarnation(ItemIncarnation),
    /// A state of the table's data type that has seen what the client read, and contains none of it.
    /// Merging it with a concurrent version removes those contents.
    EmptiedState(Bytes),
}
