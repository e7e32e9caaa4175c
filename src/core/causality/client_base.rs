//! What the context of a request says about its client's copy of the item.

use crate::context::Context;

/// The version of an item that a client's write refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientBase<'a> {
    /// The client has read nothing. A write to a document refers to the current version.
    None,
    /// The client's read has found no trace of the item, so the write refers to the time before
    /// the item's first write.
    Absent,
    /// The client's last write is stored, but no context describes its copy. A write is rejected.
    Lost,
    /// The client has seen these writes.
    Read(&'a Context),
}
