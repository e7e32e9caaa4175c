//! kinfold: a Dynamo-style key-value store that resolves write conflicts with WebAssembly modules.
//!
//! The design separates decisions from I/O. The protocol consists of pure state machines with no
//! I/O, clocks, randomness or threads. Two runtimes execute the same state machines: the server
//! ([`kinfold_node`], on SQLite, wasmtime and TCP) and the deterministic [`kinfold_simulation`]. [`kinfold_protocol`]
//! documents the protocol's guarantees and their limits.
//!
//! ```text
//! main → cli → server → api → node → store, reconcile, transport → protocol
//! ```
//!
//! No component depends on one to its left, and a test enforces this. Only [`server`] and
//! [`kinfold_simulation`] refer to concrete implementations of the store, module and transport traits.
//! [`kinfold_bench`] is outside this chain and only uses the client API. `docs/architecture.md`
//! describes the directory layout, and `docs/tour.md` follows a PUT and a GET through the code.
//!
//! # Tables and modules
//!
//! Table definitions and module digests are registers in [`kinfold_cluster::catalog`], which is replicated
//! by the gossip of [`kinfold_cluster::membership`]. Nodes fetch a module's bytes from peers by digest and
//! store them in [`kinfold_reconcile::registry`].

pub mod cli;
pub mod config;
pub mod server;

// Only the benchmarks use it, but a dev-dependency cannot be optional.
#[cfg(feature = "criterion")]
use criterion as _;
// Only enables a feature; see `[workspace.dependencies]` in Cargo.toml.
use getrandom as _;
