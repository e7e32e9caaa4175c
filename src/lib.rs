//! kinfold: a Dynamo-style key-value store that resolves write conflicts with WebAssembly modules.
//!
//! The design separates decisions from I/O. The protocol consists of pure state machines with no
//! I/O, clocks, randomness or threads. Two runtimes execute the same state machines: the server
//! ([`node`], on SQLite, wasmtime and TCP) and the deterministic [`simulation`]. [`protocol`]
//! documents the protocol's guarantees and their limits.
//!
//! ```text
//! main → cli → server → api → node → store, reconcile, transport → protocol
//! ```
//!
//! No component depends on one to its left, and a test enforces this. Only [`server`] and
//! [`simulation`] refer to concrete implementations of the store, module and transport traits.
//! [`mod@bench`] is outside this chain and only uses the client API. `docs/architecture.md`
//! describes the directory layout.
//!
//! # Write path
//!
//! 1. [`server`] accepts the connection. [`api`] routes the PUT, assigns a request id, validates
//!    the table, key, quorum and body, and decodes the causal context. The result is an
//!    [`ItemRequest`](protocol::message::ItemRequest).
//! 2. [`node::Node::execute_item`] passes the request to the [state machine](protocol::machine) as
//!    an [`Input`](protocol::effect::Input). The state machine returns
//!    [`Effect`](protocol::effect::Effect)s, which the node executes: peer messages, store
//!    requests, module calls and client responses. Their results become new inputs.
//! 3. If this node is not among the first N reachable nodes of the item's preference list
//!    ([`protocol::preference`]), it forwards the request to one that is.
//! 4. The coordinator's [`store`] assigns a dot and writes the value in one transaction.
//!    [`protocol::replica`] adds the new sibling and removes those that the client's causal context
//!    covers. Concurrent writes share one group commit and fsync.
//! 5. If the row would exceed the table's sibling limit, the store reports that instead. The
//!    table's module then merges the siblings ([`reconcile`]), and the result is stored unless the
//!    row has changed in the meantime.
//! 6. [`protocol::put`] chooses the replicas and fallback nodes, and counts their acknowledgements.
//!    A fallback node stores the write with a hint. [`transport`] delivers the messages.
//! 7. After W durable acknowledgements, the client gets 204 and a causal context that covers its
//!    previous context and its own write. Replication continues in the background: a hint is
//!    recorded for each primary that did not acknowledge, and [`protocol::hint`] schedules hinted
//!    handoff.
//!
//! # Read path
//!
//! 1. A GET reaches the state machine in the same way. Any node can coordinate it.
//! 2. [`protocol::get`] requests the full state from one replica, preferably the coordinator
//!    itself, and a hash from the other N − 1. If a hash differs, it fetches that replica's state
//!    too.
//! 3. Once R states are known, they are joined ([`protocol::siblings::SiblingSet::sync`]).
//! 4. A single sibling is returned as is. Multiple siblings are merged by the table's module on a
//!    worker thread. The merged value is not stored.
//! 5. [`api`] responds with 200, or with 300 and the siblings if no module merged them.
//! 6. Read repair: the coordinator waits for late responses and sends the joined state to each
//!    primary that differs.
//!
//! # Tables and modules
//!
//! Table definitions and module digests are registers in [`protocol::catalog`], which is replicated
//! by the gossip of [`protocol::membership`]. Nodes fetch a module's bytes from peers by digest and
//! store them in [`reconcile::registry`].

pub mod bench;
pub mod cli;
pub mod config;
pub mod server;

pub use kinfold_api as api;
pub use kinfold_base::{clock, logging, secret, signing, text};
pub use kinfold_node::{self as node, metrics};
pub use kinfold_protocol::catalog::{table_changes, table_spec};
pub use kinfold_protocol::{self as protocol, format};
pub use kinfold_reconcile as reconcile;
pub use kinfold_simulation as simulation;
pub use kinfold_store as store;
pub use kinfold_transport as transport;
