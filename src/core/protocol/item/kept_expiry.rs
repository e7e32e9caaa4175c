//! Finds the expiry for a write with `expires=keep`.
//!
//! Guarantees: such a write gets the expiry time that the item has in the given state. If the version
//! that its client read has expired or was deleted, and may have had a TTL, the write is rejected: it
//! would bring that value back with a new TTL, or with none. Only editable types detect a delete after
//! which the item was created again.

use std::sync::Arc;

use kinfold_causality::context::Context;
use kinfold_causality::expiry::{NEVER_EXPIRES_US, RequestedExpiry};
use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_causality::lifecycle::{KeptExpiry, Lifecycle};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;

use super::rendering::unknown_cluster_time;
use crate::editing::newest_missing_write_us;
use crate::message::{ItemRequest, Rejection};

/// Returns what a write with the context `read` keeps of an item in this table.
pub(super) fn kept_expiry(table: &Table, item: &Lifecycle<'_>, read: &Context) -> KeptExpiry {
    let max_actors = table.definition.max_actors as usize;
    if newest_missing_write_us(read, item.context(), max_actors).is_some() {
        return KeptExpiry::Unknown;
    }
    item.kept_expiry(read, table.definition.expire_after.is_some(), table.is_editable())
}

/// Returns the expiry of a put with `expires=keep`, given the item's state at a read quorum. `now_us` is
/// the cluster's time, or 0 if that is unknown.
pub fn resolve_kept_expiry(
    table: &Table,
    set: &SiblingSet,
    put: &ItemRequest,
    now_us: u64,
) -> Result<RequestedExpiry, Rejection> {
    let item = table.lifecycle(set, now_us);
    if item.needs_cluster_time() {
        return Err(unknown_cluster_time());
    }
    let is_duplicate = (put.idempotency)
        .is_some_and(|key| key.status_in(set.context()) == IdempotencyStatus::AlreadyApplied);
    let read = put.operation.client_context().cloned().unwrap_or_default();
    Ok(match kept_expiry(table, &item, &read) {
        KeptExpiry::At(_) if table.lifecycle_rules().is_upgraded => {
            RequestedExpiry::Kept(Arc::new(item.kept_lineage()))
        }
        // Most items have no TTL, and need no expiry metadata.
        KeptExpiry::At(NEVER_EXPIRES_US) if table.definition.expire_after.is_none() => {
            RequestedExpiry::Default
        }
        KeptExpiry::At(at_us) => RequestedExpiry::At(at_us),
        KeptExpiry::Unknown if !is_duplicate => return Err(Rejection::VersionTooOld),
        KeptExpiry::Unknown | KeptExpiry::NewItem => RequestedExpiry::Default,
    })
}
