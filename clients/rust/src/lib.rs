//! Async Rust client for kinfold.
//!
//! Use [`Client::table`] for typed operations on items. For any other route, pass a raw [`Request`]
//! to [`Client::send`] and get a [`Reply`]. Every call has a timeout.
//!
//! The client pools connections, routes requests to a replica of the item, and hedges slow reads by
//! also sending them to another endpoint. Typed writes carry an idempotency key and are retried
//! (see [`MAX_TRIES`]). A raw write fails over to the next endpoint only if none of it was sent.
//!
//! The [`headers`] and [`path`] modules are shared with the server.

mod access;
mod batch;
mod call;
mod changes;
mod client;
mod cluster_time;
mod data_types;
mod definitions;
mod documents;
mod endpoint;
mod endpoint_health;
mod error;
pub mod headers;
mod hot_keys;
mod index;
mod item;
mod item_json;
mod json;
mod lines;
mod list;
pub mod path;
mod replication;
mod reply;
mod request;
mod retry;
mod retry_policy;
mod ring;
#[doc(hidden)]
pub mod simulated;
mod stored_fields;
mod stored_numbers;
mod table;
mod transactions;
mod update;
mod wall_clock;
mod yjs;

pub use access::Access;
pub use batch::{BatchRequest, BatchResult, batch_len};
pub use call::Call;
pub use changes::{Change, Changes, HistoryRecord};
pub use client::{
    CONNECT_TIMEOUT, Client, DEFAULT_TIMEOUT, MAX_IDLE_CONNECTIONS, MAX_REPLY_BYTES, REUSE_PATIENCE,
};
pub use data_types::{Carts, Counters, Maps, Quantities, Sets};
// The server reuses the connection pool for replication. This is not a stable API.
pub use documents::FieldConflict;
#[doc(hidden)]
pub use endpoint::Endpoint;
pub use endpoint::servers;
pub use error::{ClientError, ErrorKind};
pub use hot_keys::{HotKey, HotKeys};
/// HTTP methods, headers and status codes, for raw requests and responses.
pub use hyper::http;
pub use index::IndexQuery;
pub use item::{Context, Found, Item, Sibling, Value};
/// A node address, for applications that open their own connections. See [`servers`].
pub use kinfold_net::DialTarget;
pub use list::{Entries, Entry, Page};
pub use replication::{ReplicatedTable, Replication, ReplicationSource};
pub use reply::{Problem, Reply};
pub use request::Request;
pub use retry_policy::MAX_TRIES;
pub use table::{Key, Table};
pub use transactions::{PendingResult, Transaction};
pub use yjs::YjsAccess;

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

#[cfg(test)]
mod tests;
