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
//! describes the directory layout.
//!
//! # Write path
//!
//! 1. [`server`] accepts the connection. [`kinfold_api`] routes the PUT, assigns a request id, validates
//!    the table, key, quorum and body, and decodes the causal context. The result is an
//!    [`ItemRequest`](kinfold_protocol::message::ItemRequest).
//! 2. [`kinfold_node::Requests::execute_item`] passes the request to the [state machine](kinfold_protocol::machine) as
//!    an [`Input`](kinfold_protocol::effect::Input). The state machine returns
//!    [`Effect`](kinfold_protocol::effect::Effect)s, which the node executes: peer messages, store
//!    requests, module calls and client responses. Their results become new inputs.
//! 3. If this node is not among the first N reachable nodes of the item's preference list
//!    ([`kinfold_cluster::preference`]), it forwards the request to one that is.
//! 4. The coordinator's [`kinfold_store`] assigns a dot and writes the value in one transaction.
//!    [`kinfold_protocol::replica`] adds the new sibling and removes those that the client's causal context
//!    covers. Concurrent writes share one group commit and fsync.
//! 5. If the row would exceed the table's sibling limit, the store reports that instead. The
//!    table's module then merges the siblings ([`kinfold_reconcile`]), and the result is stored unless the
//!    row has changed in the meantime.
//! 6. [`kinfold_protocol::put`] chooses the replicas and fallback nodes, and counts their acknowledgements.
//!    A fallback node stores the write with a hint. [`kinfold_transport`] delivers the messages.
//! 7. After W durable acknowledgements, the client gets 204 and a causal context that covers its
//!    previous context and its own write. Replication continues in the background: a hint is
//!    recorded for each primary that did not acknowledge, and [`kinfold_protocol::hint`] schedules hinted
//!    handoff.
//!
//! # Read path
//!
//! 1. A GET reaches the state machine in the same way. Any node can coordinate it.
//! 2. [`kinfold_protocol::get`] requests the full state from one replica, preferably the coordinator
//!    itself, and a hash from the other N − 1. If a hash differs, it fetches that replica's state
//!    too.
//! 3. Once R states are known, they are joined ([`kinfold_causality::siblings::SiblingSet::sync`]).
//! 4. A single sibling is returned as is. Multiple siblings are merged by the table's module on a
//!    worker thread. The merged value is not stored.
//! 5. [`kinfold_api`] responds with 200, or with 300 and the siblings if no module merged them.
//! 6. Read repair: the coordinator waits for late responses and sends the joined state to each
//!    primary that differs.
//!
//! # Tables and modules
//!
//! Table definitions and module digests are registers in [`kinfold_cluster::catalog`], which is replicated
//! by the gossip of [`kinfold_cluster::membership`]. Nodes fetch a module's bytes from peers by digest and
//! store them in [`kinfold_reconcile::registry`].

pub mod cli;
pub mod config;
pub mod server;
