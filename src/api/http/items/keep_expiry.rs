//! Prepares a write to an eventual table that has `expires=keep`.
//!
//! The coordinator of an operation reads the item, and keeps its expiry itself. That of a put does not,
//! and may lack the item, so the expiry comes from a read quorum before the put.

use kinfold_base::clock::Stopwatch;
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::message::{ItemRequest, Response};
use kinfold_protocol::resolve_kept_expiry;

/// Returns whether a write needs [`read_and_write`].
pub fn needs_read(write: &ItemRequest) -> bool {
    write.expires == RequestedExpiry::Keep && !write.operation.is_operation()
}

/// Reads the item's expiry time, and executes the write with it. Both share the write's timeout.
pub async fn read_and_write(node: &Node, table: &Table, write: ItemRequest) -> Response {
    let stopwatch = Stopwatch::start();
    let set = match node.requests.execute_item(write.to_stored_state_read()).await {
        Response::Siblings { set, .. } => set,
        Response::Rejected(rejection) => return Response::Rejected(rejection),
        other => unreachable!("unexpected response to a read of the stored state: {other:?}"),
    };
    let expires = match resolve_kept_expiry(table, &set, &write, node.cluster.agreed_time_us()) {
        Ok(expires) => expires,
        Err(rejection) => return Response::Rejected(rejection),
    };
    let timeout_ms = write.timeout_ms.saturating_sub(stopwatch.elapsed_ns() / 1_000_000);
    node.requests.execute_item(ItemRequest { expires, timeout_ms, ..write }).await
}
