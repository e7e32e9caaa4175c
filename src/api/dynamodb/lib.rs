//! The Amazon DynamoDB API, implemented on strict tables. `docs/dynamodb.md` describes the
//! behaviour that clients see.
//!
//! The node that receives a request parses and validates it. It sends each write as an
//! [edit](kinfold_attributes::item_write) to the item's Raft leader, which evaluates the condition and
//! the update against the latest state.
//!
//! | module | contents |
//! | --- | --- |
//! | `wire`, `signature` | HTTP request and response format, SigV4 authentication |
//! | `operations` | dispatch by operation name |
//! | `error` | error types and messages |
//! | `params`, `reply` | request parameters and response JSON |
//! | `expression` | parses expressions and legacy parameters into `kinfold_attributes` syntax trees |
//! | `context`, `keys` | table lookup, authorization, mapping of keys to partitions |
//! | `reads`, `writes`, `batches`, `transactions` | item operations |
//! | `query`, `pages` | `Query`, `Scan` and pagination |
//! | `cost` | consumed capacity |
//! | `tables` | table operations |
//! | `streams` | DynamoDB Streams, backed by the table's change history |
//! | `partiql` | PartiQL statements |
//!
//! Guarantees: a request that fails validation has no effect. A write that an SDK retries is
//! applied only once. Requests wait for a leader election instead of failing immediately.

mod batches;
mod context;
mod cost;
mod error;
mod expression;
mod keys;
mod operations;
mod pages;
mod params;
mod partiql;
mod query;
mod reads;
mod reply;
mod signature;
mod streams;
mod tables;
#[cfg(test)]
mod tests;
mod transactions;
mod wire;
mod writes;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kinfold_api::dynamodb::DynamoDbHandler;
use kinfold_node::Node;

use self::tables::counts::TableStatsCache;

/// Per-node state of the DynamoDB API, shared by all requests.
struct DynamoDbService {
    node: Arc<Node>,
    table_stats: TableStatsCache,
    request_ids: wire::RequestIdGenerator,
    signing_keys: signature::SigningKeyCache,
    /// Whether the node has been ready at least once since startup.
    is_started: AtomicBool,
    /// How long a request waits for the node to become ready at startup, in milliseconds.
    startup_wait_ms: u64,
}

/// Starts the background TTL task and returns the node's DynamoDB request handler.
pub fn start(node: &Arc<Node>) -> DynamoDbHandler {
    tokio::spawn(tables::expiry::run_ttl_backfill(Arc::downgrade(node)));
    build_handler(node, context::REQUEST_TIMEOUT_MS)
}

/// Returns the DynamoDB handler for the placeholder node, which answers requests until the real
/// node has started. The handler rejects each request after 500 ms, so that the SDK's retry can
/// reach the real node.
pub fn start_placeholder(node: &Arc<Node>) -> DynamoDbHandler {
    build_handler(node, 500)
}

fn build_handler(node: &Arc<Node>, startup_wait_ms: u64) -> DynamoDbHandler {
    let service = Arc::new(DynamoDbService {
        startup_wait_ms,
        request_ids: wire::RequestIdGenerator::new(node),
        node: node.clone(),
        table_stats: TableStatsCache::default(),
        signing_keys: signature::SigningKeyCache::default(),
        is_started: AtomicBool::new(false),
    });
    Arc::new(move |gate, call| {
        let service = service.clone();
        Box::pin(async move { wire::handle_request(&service, gate, call).await })
    })
}

/// Returns the DynamoDB error message for an invalid attribute value.
pub fn error_message(attribute_error: kinfold_attributes::AttributeError) -> String {
    error::Error::from(attribute_error).message
}
