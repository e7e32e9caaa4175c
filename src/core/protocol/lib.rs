//! kinfold's Dynamo-style replication protocol, as a deterministic state machine.
//!
//! This crate does no I/O, reads no clock, has no source of randomness and starts no threads. A
//! [`machine::Machine`] is an entire node: it consumes inputs and returns effects, which the
//! runtime executes. The design follows *Dynamo* (DeCandia et al., SOSP 2007), dotted version
//! vectors (Preguiça, Baquero, Almeida, Fonte, Gonçalves, 2010) and delta-state CRDTs (Almeida,
//! Shoker, Baquero, 2016).
//!
//! # Design
//!
//! **Partitioning.** The hash of the table name and partition key maps an item to one of a fixed
//! number of partitions ([`kinfold_causality::id`], [`kinfold_cluster::ring`]). A [`kinfold_cluster::layout`] assigns partitions to nodes. The first N
//! nodes of a partition's [`kinfold_cluster::preference`] list are its *primaries*, and the rest are *fallbacks*.
//! Tables with the same N form a *replication class*, and share one Merkle tree per partition.
//!
//! **Causality.** Every write has a unique id, its [`kinfold_causality::dot`], and a causal [`kinfold_causality::context`] is a set of
//! dots. An item is a set of [`kinfold_causality::siblings`] with a context of all its known writes. Joining two
//! replicas keeps the versions that both have, and those that one has and the other has not seen.
//! The join is commutative and idempotent, and uses no clock. A client's write supersedes exactly
//! the versions that its context token covers, so concurrent writes become siblings. A delete
//! writes a tombstone.
//!
//! **Quorums.** A write ([`put`]) succeeds once W nodes have stored it durably. A read ([`get`])
//! returns the join of R replicas, and then performs read repair. If a primary is down, a fallback
//! stores the write with a [`hint`] and delivers it later (hinted handoff). Each node runs its own
//! failure [`kinfold_cluster::detector`].
//!
//! **Conflict resolution.** A table's WASM module merges siblings on read, without writing the
//! result back, so a faulty module can be rolled back safely. A merge is stored only by a write
//! that would exceed the table's sibling threshold, or by a CRDT operation.
//!
//! **Repair.** Replicas periodically compare their Merkle [`trees`] and sync the differences
//! ([`anti_entropy`]). The same mechanism rebuilds a new or wiped node before it counts towards
//! read quorums. A node hands off misplaced items, and deletes them once all primaries have them. A
//! tombstone is purged only when all primaries have it and no older write is in flight, never by
//! age alone.
//!
//! **Membership.** [`kinfold_cluster::membership`] gossips the member list, the layout and the [`kinfold_cluster::catalog`] of tables
//! and modules.
//!
//! # Invariants
//!
//! The tests check these ten invariants:
//!
//! 1. An acknowledged write is in the converged state, unless a causally later write or merge has
//!    superseded it.
//! 2. Once faults stop and repair finishes, an item's N replicas are byte-identical, and no hints
//!    or misplaced rows remain.
//! 3. A superseded or deleted value is never resurrected, except through context truncation
//!    (`max_actors`).
//! 4. Every value was written by a client or produced by a module.
//! 5. No dot is minted twice, despite crashes, restores and clock errors.
//! 6. Reading a converged item causes no writes.
//! 7. An acknowledged write survives `kill -9` and, with the default durability, power loss.
//! 8. A node reports its failures. A failed read is never treated as an absent item.
//! 9. The simulation is deterministic for the same inputs and seed.
//! 10. No write is timestamped and submitted to a store after its client's deadline.
//!
//! # Limits of eventual tables
//!
//! - There is no ordering across items, no compare-and-set and no transactions. Conflicting writes
//!   can both succeed.
//! - A read can miss the latest write if R + W ≤ N, or if a sloppy quorum used fallbacks.
//! - A write that missed its quorum may still be stored.
//! - Byzantine faults are not tolerated.
//!
//! # Modules
//!
//! The item model, cluster metadata and Raft are separate crates, re-exported here.
//!
//! | topic | modules |
//! | --- | --- |
//! | item model | [`kinfold_causality::id`], [`kinfold_causality::dot`], [`kinfold_causality::context`], [`kinfold_causality::siblings`], [`replica`], [`kinfold_causality::idempotency`], [`kinfold_causality::expiry`], [`kinfold_causality::restore`], [`kinfold_causality::range`] |
//! | placement | [`kinfold_cluster::ring`], [`kinfold_cluster::layout`], [`kinfold_cluster::preference`] |
//! | cluster metadata | [`kinfold_cluster::membership`], [`kinfold_cluster::detector`], [`kinfold_cluster::catalog`] |
//! | access control | [`kinfold_cluster::access`] |
//! | request coordination | [`put`], [`get`], [`hint`], [`scan`] |
//! | anti-entropy | [`kinfold_causality::merkle`], [`trees`], [`anti_entropy`] |
//! | change feed | [`changes`] |
//! | replication between clusters | [`replication`] |
//! | storage and wire formats | [`mod@format`] |
//! | peer messages | [`message`], [`rpc`] |
//! | diagnostics from all nodes | [`diagnostics`], [`module_logs`], [`module_violations`], [`hot_keys`], [`config_reports`] |
//! | runtime interface | [`effect`], [`kinfold_causality::time`] |
//! | strict tables (Raft) | [`kinfold_strict`] |
//! | collections | [`kinfold_causality::sorted_map`], [`kinfold_causality::pending`] |
//! | the node state machine and its components | [`machine`] |
//! | planted bugs for testing | [`kinfold_causality::planted_bugs`] |

pub mod anti_entropy;
pub mod changes;
mod cluster;
pub mod config_reports;
mod counters;
pub mod data_loss;
pub mod diagnostics;
pub mod editing;
pub mod effect;
pub mod format;
pub mod get;
pub mod hint;
pub mod hot_keys;
mod io;
mod item;
pub mod jobs;
pub mod strict_tables;
pub use cluster::ReadinessError;
pub use item::MAX_IN_FLIGHT_BYTES;
pub use item::kept_expiry::resolve_kept_expiry;
pub use item::rendering::{
    ensure_reconciler_known, holds_states, may_hold_states, merged_content_type, read_request,
    render_with_module, trial_clear_request,
};
pub use pages::change_feed::fetcher::MAX_IN_FLIGHT_BYTES as MAX_FEED_FETCH_BYTES;
pub use pages::page::MAX_BUFFERED_BYTES as MAX_BUFFERED_PAGE_BYTES;
pub use repair::removal_window::MAX_WINDOW_BYTES as MAX_REMOVAL_WINDOW_BYTES;
pub mod machine;
pub mod message;
pub mod module_logs;
pub mod module_violations;
mod pages;
pub mod planted_bugs;
pub mod put;
pub mod relay;
mod repair;
pub mod replica;
pub mod replication;
pub mod replication_reports;
pub mod rpc;
pub mod scan;
pub mod storage_reports;
pub mod trees;
mod unmerged_items;
mod write_validation;
