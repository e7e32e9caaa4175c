//! The API of Amazon DynamoDB, on strict tables. `docs/dynamodb.md` says what its clients see.
//!
//! A request is checked and parsed at the node that receives it. A write then goes to the leader of its item as
//! an [edit](kinfold_attributes::edit), where its condition and update meet the newest state.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `wire.rs`, `signature.rs` | HTTP: what makes a request one of this API, who sent it, and the form of answers |
//! | `operations.rs` | the list of operations |
//! | `error.rs` | all errors, with their texts |
//! | `members.rs`, `reply.rs` | the JSON of requests, and of answers |
//! | `expression/` | expressions and the legacy parameters, as the trees of `kinfold_attributes` |
//! | `context.rs`, `keys.rs` | what all operations need: tables, rights, the places of items |
//! | `reads.rs`, `writes.rs`, `batches.rs`, `transactions.rs` | operations on items |
//! | `query.rs`, `pages.rs` | `Query` and `Scan`, and how their pages are read |
//! | `cost.rs` | consumed capacity |
//! | `tables/` | operations on tables |
//! | `streams.rs` | streams, from a table's history |
//! | `partiql/` | statements |
//!
//! Promises: a request that is refused as invalid has changed nothing; a write that an SDK sends again is
//! carried out once; a change of leaders is waited for.

mod batches;
mod context;
mod cost;
mod error;
mod expression;
mod keys;
mod members;
mod operations;
mod pages;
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

use kinfold_api::dynamodb::DynamoDb;
use kinfold_node::Node;

use self::tables::counts::Counts;

/// What a node keeps for this API between requests.
struct Service {
    node: Arc<Node>,
    counts: Counts,
    ids: wire::RequestIds,
    signing_keys: signature::SigningKeys,
    /// Whether the node has been ready.
    is_started: AtomicBool,
    /// How long a request waits for that, in milliseconds.
    start_ms: u64,
}

/// Begins to serve this API on a node.
pub fn start(node: &Arc<Node>) -> DynamoDb {
    tokio::spawn(tables::expiry::follow(Arc::downgrade(node)));
    serve(node, context::PATIENCE_MS)
}

/// Serves it on a node that is never ready, because another one takes its place. Each request is refused after half
/// a second, so that the next attempt of an SDK has a chance to reach that one.
pub fn in_waiting_room(node: &Arc<Node>) -> DynamoDb {
    serve(node, 500)
}

fn serve(node: &Arc<Node>, start_ms: u64) -> DynamoDb {
    let service = Arc::new(Service {
        start_ms,
        ids: wire::RequestIds::new(node),
        node: node.clone(),
        counts: Counts::default(),
        signing_keys: signature::SigningKeys::default(),
        is_started: AtomicBool::new(false),
    });
    Arc::new(move |gate, call| {
        let service = service.clone();
        Box::pin(async move { wire::answer(&service, gate, call).await })
    })
}

/// What clients are told of a value that is refused.
pub fn in_words(fault: kinfold_attributes::Fault) -> String {
    error::Error::from(fault).message
}
