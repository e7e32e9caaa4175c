//! The protocol, without any I/O: Dynamo as this store interprets it.
//!
//! Nothing here does I/O, asks for the time, makes random numbers or starts threads. A
//! [`machine::Machine`] is a whole node: it takes inputs and returns effects, and the shell that
//! runs it carries those out. The sources are *Dynamo* (DeCandia et al., SOSP 2007), dotted version
//! vectors (Preguiça, Baquero, Almeida, Fonte, Gonçalves, 2010) and delta-state CRDTs (Almeida,
//! Shoker, Baquero, 2016).
//!
//! # In prose
//!
//! The hash of its table and partition key puts an item into one of a fixed number of partitions
//! ([`id`], [`ring`]). A [`layout`] says which nodes hold each partition. The [`preference`] list
//! continues around the ring from there, so that other nodes can stand in for a node that is away.
//! The first n nodes of the list are the item's *owners*, also called primaries.
//!
//! Every write gets a unique name, its [`dot`]. A causal [`context`] says which writes a client, a
//! replica or a write has seen. An item is a set of [`siblings`] with the context of all writes
//! that were ever seen of it. Two replicas of an item are joined by keeping the versions that both
//! hold, and those that one holds and the other has not seen. The join needs no order and no clock,
//! and may be repeated.
//!
//! A client's token is such a context. Its write replaces what the token covers and nothing else.
//! So a write that did not see another one becomes its sibling. A deletion is a version like any
//! other, a tombstone.
//!
//! A write ([`put`]) is answered when w nodes have stored it durably. A read ([`get`]) is answered
//! when the states of r nodes are known; then it repairs the owners that differ. When an owner is
//! away, another node stands in: it stores the write with a [`hint`], and delivers it when the
//! owner is back. Each node decides for itself which nodes are away ([`detector`]).
//!
//! A merge is a view: the table's module may fold what a client reads, but the result is not
//! written back. Only a write that would leave more siblings than the table wants has them folded
//! first, and an operation on a data type stores its result. So a bad module can be rolled back
//! without a trace, and reads cause no writes.
//!
//! Replicas compare their [`trees`] regularly and exchange what differs ([`exchange`]). A node that
//! joins or lost its disk is filled in the same way before its copy counts. A node that holds items
//! of other owners hands them over, and forgets them when every owner has them. A deletion is
//! forgotten when every owner holds it and no node has anything older under way, never because of
//! its age alone.
//!
//! [`membership`] spreads members, layout and the [`catalog`] of tables and modules by
//! gossip.
//!
//! # Promises
//!
//! The ten invariants against which tests check the code:
//!
//! 1. A write that was acknowledged is in the state that replicas converge to, or
//!    some write or fold that had seen it has replaced it.
//! 2. When faults are over and all work is done, the n replicas of an item are equal
//!    byte for byte, and no hint and no stray is left.
//! 3. What was replaced or deleted does not come back, except through truncation
//!    (`max_actors`).
//! 4. No value appears that no client wrote and no module made.
//! 5. No dot is minted twice, whatever crashes, is restored, or has a wrong clock.
//! 6. Reading what has converged writes nothing.
//! 7. What a node acknowledged survives `kill -9`, and power loss under the default
//!    durability.
//! 8. A node that cannot do its work says so. Data that it failed to read never counts
//!    as absent.
//! 9. The same inputs and the same seed give the same run in the simulation.
//! 10. No write begins to count after the time that its client gave it.
//!
//! # Not promised
//!
//! - Consistency beyond that: no order between items, no compare-and-set, no
//!   transaction. Two clients may both succeed.
//! - That a read sees the latest write when r + w ≤ n, or when a sloppy quorum was
//!   made of other nodes.
//! - That a write that was refused for its quorum is not stored.
//! - Protection from peers that lie.
//!
//! # Which file holds what
//!
//! What an item is and what nodes agree on have crates of their own, whose modules are also
//! available from here.
//!
//! | | |
//! | --- | --- |
//! | what an item is (`src/causality/`) | [`id`], [`dot`], [`context`], [`siblings`], [`replica`], [`once`], [`expiry`], [`restored`]; [`range`] of items |
//! | which nodes hold it (`src/cluster/`) | [`ring`], [`layout`], [`preference`] |
//! | which nodes there are (`src/cluster/`) | [`membership`], [`detector`], [`catalog`] |
//! | what clients may do (`src/cluster/`) | [`access`] |
//! | coordination | [`put`], [`get`], [`hint`], [`scan`] for several items |
//! | agreement of copies | [`merkle`], [`trees`], [`exchange`] |
//! | what changed, and in what order | [`changes`] |
//! | what is stored and sent, by version | [`mod@format`] |
//! | messages and requests | [`message`] between nodes, [`questions`] of each feature, [`effect`] between machine and shell, [`time`] |
//! | how nodes agree on one order of writes (`src/strict/`) | [`strict`] |
//! | maps of few entries, and of work in hand | [`sorted`], [`pending`] |
//! | all of it, as one node | [`machine`], which says what its parts are |
//! | deliberately broken variants | [`sabotage`], for tests that must notice |

pub mod changes;
mod cluster;
mod counters;
pub mod editing;
pub mod effect;
pub mod exchange;
pub mod format;
pub mod get;
pub mod groups;
pub mod hint;
mod io;
mod item;
pub use item::show::told;
pub mod machine;
pub mod message;
mod pages;
pub mod put;
pub mod questions;
mod repair;
pub mod replica;
pub mod scan;
pub mod trees;

pub use kinfold_causality::samples;
pub use kinfold_causality::{
    context, dot, expiry, id, merkle, older, once, pending, range, restored, sabotage, siblings,
    sorted, time,
};
pub use kinfold_cluster::{access, catalog, detector, layout, membership, preference, ring};
pub use kinfold_strict as strict;
