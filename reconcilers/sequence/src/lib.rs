//! A sequence CRDT for collaborative editing. Its elements are the characters of a [`Text`] or the
//! JSON values of a [`List`].
//!
//! The algorithm is the replicated growable array (RGA) of Roh, Jeon, Kim and Lee (*Replicated
//! abstract data types*, 2011). A new element gets an id greater than all ids known to its node,
//! and goes directly after its predecessor, before older elements inserted there. Two states can
//! therefore be merged by id alone, without storing references to neighbours. Deleted elements
//! remain as tombstones.
//!
//! | module | contents |
//! | --- | --- |
//! | `run` | runs of adjacent elements, with the edits that inserted and deleted them |
//! | `state` | encoding, joining and rendering of states |
//! | `draft` | positional edits relative to the version that a client read, their deduplication, and separators between words |
//! | `diff` | diffs between two versions of a document |
//! | `change` | parsing edits and applying operations |
//! | `array` | parsing the JSON arrays of lists |
//! | `save` | applying full documents |
//! | `entry` | the identity and merging of list entries |
//! | `embedded` | texts inside another data type |
//! | `types` | the two data types |
//!
//! The merge laws hold because a state is a grow-only set of elements, each with a grow-only set of
//! deletions and content that may have been discarded (purged). A merge takes the union, content
//! purged on either side stays purged, and the encoding is canonical.

#![forbid(unsafe_code)]

mod array;
mod change;
mod diff;
mod draft;
pub mod embedded;
mod entry;
mod run;
mod save;
mod state;
#[cfg(test)]
mod tests;
mod types;

pub use types::{List, Sequence, Text};
