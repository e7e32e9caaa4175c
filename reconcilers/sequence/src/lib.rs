//! A sequence that several people edit: the letters of a [`Text`], the values of a [`List`].
//!
//! It is the replicated growable array of Roh, Jeon, Kim and Lee (*Replicated abstract data types*,
//! 2011). Each unit has an id that is greater than all that its node had, and stands right behind the
//! unit after which it was typed, before older ones that were typed there. So the order of two states
//! follows from their ids alone, and a state names no neighbours. A deleted unit keeps its place.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `run.rs` | units that follow each other, with the edits that made and deleted them |
//! | `state.rs` | the bytes of a state; how two are joined, and what a client sees of one |
//! | `draft.rs` | a state as one client saw it, and that client's changes by position |
//! | `diff.rs` | the changes that lead from one copy to another |
//! | `change.rs` | operations and whole copies, as clients send them |
//! | `types.rs` | the two data types |
//!
//! Why it is lawful: a state is a set of units. Each has a set of edits that deleted it, and a content
//! that may have been forgotten. The fold unites the sets and keeps forgotten what either side has
//! forgotten, an edit only adds to them, and equal sets are written as equal bytes.

#![forbid(unsafe_code)]

mod change;
mod diff;
mod draft;
mod run;
mod state;
#[cfg(test)]
mod tests;
mod types;

pub use types::{List, Sequence, Text};
