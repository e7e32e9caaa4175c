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
//! | `compression` | gzip and deflate bodies |
//! | `operations` | dispatch by operation name |
//! | `error` | error types and messages |
//! | `retries` | errors of writes that an SDK has retried |
//! | `params`, `reply` | request parameters and response JSON |
//! | `parse_budget` | the memory limit for parsing a request |
//! | `canonical_json` | normalizes a transaction for its idempotency token |
//! | `expression` | parses expressions and legacy parameters into `kinfold_attributes` syntax trees |
//! | `context`, `keys` | table lookup, authorization, mapping of keys to partitions |
//! | `reads`, `writes`, `batches`, `transactions` | item operations |
//! | `query`, `key_condition`, `pages` | `Query`, `Scan` and pagination |
//! | `cost` | consumed capacity |
//! | `rate_limits` | admission of batches and transactions |
//! | `tables` | table operations |
//! | `streams` | DynamoDB Streams, backed by the table's change history |
//! | `partiql` | PartiQL statements |
//!
//! Guarantees: a request that fails validation has no effect. A write that an SDK retries is
//! applied only once, unless its deduplication record was evicted.
//! Requests wait for a leader election instead of failing immediately.

mod batches;
mod canonical_json;
mod compression;
mod context;
mod cost;
mod error;
mod expression;
mod key_condition;
mod keys;
mod operations;
mod pages;
mod params;
mod parse_budget;
mod partiql;
mod query;
mod rate_limits;
mod reads;
mod reply;
mod retries;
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
    throttled_calls: rate_limits::ThrottledCalls,
    /// Whether the node has been ready at least once since startup.
    is_started: AtomicBool,
}

/// Returns the node's DynamoDB request handler.
pub fn handler(node: &Arc<Node>) -> Arc<dyn DynamoDbHandler> {
    Arc::new(DynamoDbService {
        request_ids: wire::RequestIdGenerator::new(node),
        node: node.clone(),
        table_stats: TableStatsCache::default(),
        signing_keys: signature::SigningKeyCache::default(),
        throttled_calls: rate_limits::ThrottledCalls::default(),
        is_started: AtomicBool::new(false),
    })
}

/// Starts the node's background job for streams.
pub fn start_jobs(node: &Arc<Node>, runner: &mut kinfold_jobs::Runner) {
    streams::job::start(node, runner);
}

/// Returns the DynamoDB error message for an invalid attribute value.
pub fn error_message(attribute_error: kinfold_attributes::AttributeError) -> String {
    error::Error::from(attribute_error).message
}

/// Validates a `CreateTable` request without executing it, and returns the table's keys and indexes.
///
/// # Errors
///
/// Returns the message with which a node would reject the request.
pub fn validate_create_table(
    body: &[u8],
) -> Result<kinfold_attributes::schema::ItemSchema, String> {
    let parsed =
        params::Params::parse(body).and_then(|request| tables::create::parse_request(&request, 0));
    parsed.map(|(_, schema)| schema.shape).map_err(|error| error.message)
}
