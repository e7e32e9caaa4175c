//! Strict tables: linearizable key-value storage replicated with Raft, written as state machines
//! without I/O.
//!
//! Each partition of the ring has one *Raft group*, usually of three members, which holds the items
//! of all strict tables in that partition. The leader evaluates each request against the latest
//! state and appends the result, not the request, to the log. An entry is committed once a majority
//! has persisted it. Every member applies committed entries in log order, so all replicas hold the
//! same items. "The thesis" in this crate is Ongaro, *Consensus: Bridging Theory and Practice*
//! (2014).
//!
//! The state machines take events and return effects, which the node's runtime executes. The
//! runtime also supplies the time and all random numbers, so tests can run the code
//! deterministically.
//!
//! | module | contents |
//! | --- | --- |
//! | [`entry`] | log entries: membership, writes, deduplication records |
//! | [`request`] | client requests and responses |
//! | [`storage`] | persistent state and the interface to the store |
//! | [`apply`] | application of committed entries to a group's state |
//! | [`raft`] | Raft consensus for one group, independent of items |
//! | [`evaluate`] | evaluation of a request against an item's current state |
//! | `edits` | evaluation of DynamoDB API writes |
//! | `migration` | evaluation of the migration of an item to a new module version |
//! | [`transactions`] | atomic transactions across groups |
//! | [`validation`] | validation of writes by a schema or a module |
//! | [`derived`] | table histories and secondary indexes |
//! | [`standby`] | replication to a standby in another cluster |
//! | [`groups`] | multi-Raft: all groups of a node, driven by client requests and peer messages |
//! | [`well_formed`] | validation of peer messages, and matching of responses to requests |
//! | [`in_memory`] | rows, scans and change records for in-memory stores |
//! | [`linearizability`] | linearizability checker for tests and the simulator |
//!
//! # Guarantees
//!
//! 1. All responses, including rejections, are linearizable.
//! 2. An acknowledged write survives the loss of a minority of the members' disks, and power loss
//!    on all members.
//! 3. A request is executed at most once, however often and through whichever node it is retried
//!    with the same request id. Retries are rejected once its deduplication record has expired.
//! 4. The versions of an item increase monotonically.

pub mod apply;
pub mod derived;
mod edits;
pub mod entry;
pub mod evaluate;
pub mod groups;
pub mod in_memory;
pub mod linearizability;
mod migration;
pub mod planted_bugs;
pub mod raft;
pub mod request;
pub mod standby;
pub mod storage;
#[cfg(test)]
mod tests;
pub mod transactions;
pub mod validation;
pub mod well_formed;
