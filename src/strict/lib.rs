//! Strict tables, without any I/O: how nodes agree on one value for each item.
//!
//! The items of all strict tables in one partition of the ring belong to one *group*. A group has
//! *members*, mostly three, of which one is the *leader*. The leader decides each request on the
//! newest state, and writes what came out into the group's *log*. An entry of the log counts as
//! soon as a majority of the members has it on disk. Every member applies these entries in their
//! order, so all hold the same items. This is Raft (Ongaro, *Consensus: Bridging Theory and
//! Practice*, 2014), with the thesis's names for most things.
//!
//! As everywhere in the protocol, machines decide and shells act: nothing here does I/O, asks for
//! the time or makes random numbers.
//!
//! | file | what is in it |
//! | --- | --- |
//! | [`entry`] | what a log holds: members, writes, remembered answers |
//! | [`request`] | what clients ask of an item, and what they are told |
//! | [`storage`] | what a node keeps on disk for its groups, and how it asks for that |
//! | [`apply`] | applies a committed log entry to the state of a group |
//! | [`raft`] | the agreement of one group, which knows nothing of items |
//! | [`judge`] | what a request makes of an item's present state |
//! | `edits` | the same for writes of the DynamoDB API |
//! | [`transactions`] | writes to items of several groups, all or none |
//! | [`derived`] | histories and indexes: rows that follow from writes |
//! | [`groups`] | all groups of a node: it takes clients' requests and peers' messages |
//! | [`well_formed`] | validates what peers send, and matches responses to requests |
//! | [`in_memory`] | rows, lists and change records, for in-memory stores |
//! | [`history`] | for tests and the simulator: whether one order explains what clients saw of an item |
//!
//! # Promises
//!
//! 1. Every answer, refusals included, is true at one moment between request and answer; these
//!    moments are in one order for everybody.
//! 2. What was answered as done survives the loss of a minority of the members' disks, and power
//!    loss on all of them.
//! 3. A request is carried out once, however often and wherever it is sent again under its name.
//!    Once its answer is forgotten, it is refused instead.
//! 4. The versions of an item only rise.

pub mod apply;
pub mod derived;
mod edits;
pub mod entry;
pub mod groups;
pub mod history;
pub mod in_memory;
pub mod judge;
pub mod raft;
pub mod request;
pub mod storage;
#[cfg(test)]
mod tests;
pub mod transactions;
pub mod well_formed;

pub use kinfold_causality::{format, id, pending, range, sabotage, time};
