//! Prepares a write to an eventual table that has `expires=keep`.
//!
//! The coordinator of an operation reads the item, and keeps its expiry itself. That of a put does not,
//! and may lack the item, so the expiry comes from a read quorum before the put.

use kinfold_base::clock::Stopwatch;
use kinfold_causality::expiry::{KEEP_EXPIRY_US, NEVER_EXPIRES_US};
use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::KeptExpiry;
use kinfold_protocol::message::{ItemRequest, Rejection, Response};

/// Returns whether a write needs [`read_and_write`].
pub fn needs_read(write: &ItemRequest) -> bool {
    write.expires_at_us == Some(KEEP_EXPIRY_US) && !write.operation.is_operation()
}

/// Reads the item's expiry time, and executes the write with it. Both share the write's timeout.
pub async fn read_and_write(node: &Node, table: &Table, write: ItemRequest) -> Response {
    let stopwatch = Stopwatch::start();
    let set = match node.requests.execute_item(write.to_stored_state_read()).await {
        Response::Siblings { set, .. } => set,
        Response::Rejected(rejection) => return Response::Rejected(rejection),
        other => unreachable!("unexpected response to a read of the stored state: {other:?}"),
    };
    let read = write.operation.client_context().cloned().unwrap_or_default();
    let is_duplicate = (write.idempotency)
        .is_some_and(|key| key.status_in(set.context()) == IdempotencyStatus::AlreadyApplied);
    let expires_at_us = match KeptExpiry::of(table, &set, &read, node.cluster.cluster_time_us()) {
        // Most items have no TTL, and need no expiry metadata.
        KeptExpiry::At(NEVER_EXPIRES_US) if table.definition.expire_after.is_none() => None,
        KeptExpiry::At(at_us) => Some(at_us),
        KeptExpiry::Unknown if !is_duplicate => {
            return Response::Rejected(Rejection::VersionTooOld);
        }
        KeptExpiry::Unknown | KeptExpiry::NewItem => None,
    };
    let timeout_ms = write.timeout_ms.saturating_sub(stopwatch.elapsed_ns() / 1_000_000);
    node.requests.execute_item(ItemRequest { expires_at_us, timeout_ms, ..write }).await
}
