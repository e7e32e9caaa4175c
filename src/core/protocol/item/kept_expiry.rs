//! Finds the expiry time for a write with `expires=keep`.
//!
//! Guarantees: such a write gets the expiry time that the item has in the given state. If the version
//! that its client read has expired or was deleted, and may have had a TTL, the write is rejected: it
//! would bring that value back with a new TTL, or with none. Only editable types detect a delete after
//! which the item was created again.

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::expiry::{NEVER_EXPIRES_US, RequestedExpiry};
use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;

use super::rendering::merged_expiry;
use crate::editing::deletion::has_lost_to_delete;
use crate::message::{ItemRequest, Rejection};

/// The expiry of a write that keeps the item's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeptExpiry {
    /// The item exists, and expires at this time, which may be [`NEVER_EXPIRES_US`].
    At(u64),
    /// The write creates the item, which gets the table's default TTL.
    NewItem,
    /// The client must read the item again.
    Unknown,
}

impl KeptExpiry {
    /// Returns what a write keeps of the item `set` at `now_us`. `read` is the write's context.
    pub fn of(table: &Table, set: &SiblingSet, read: &Context, now_us: u64) -> Self {
        let has_read_writes =
            !matches!(ClientBase::of(read), ClientBase::None | ClientBase::Absent);
        // The read of an expired item returns a context that is one microsecond newer than the item's.
        let (read_us, stored_us) = (read.newest_us(), set.context().newest_us());
        let has_expired = table.has_expired(set, now_us);
        let expires_at_us = merged_expiry(table, set).map_or(NEVER_EXPIRES_US, |it| it.at_us);
        let may_have_expired = has_expired || expires_at_us != NEVER_EXPIRES_US;
        if may_have_expired && read_us == stored_us.saturating_add(1) {
            return KeptExpiry::NewItem;
        }
        let lacks_read_version = read_us > stored_us;
        if lacks_read_version || has_expired && has_read_writes {
            return KeptExpiry::Unknown;
        }
        if has_expired {
            return KeptExpiry::NewItem;
        }
        let is_outdated = has_read_writes && set.siblings().any(|(dot, _)| !read.covers(dot));
        if !is_deleted(table, set) {
            // An edit's timestamp is at least the item's creation time, so a later creation time means
            // a new item. For a put it does not: the two times come from different clocks.
            let is_recreated = table.is_editable() && is_outdated && set.created_at_us() > read_us;
            return if is_recreated { KeptExpiry::Unknown } else { KeptExpiry::At(expires_at_us) };
        }
        let may_have_had_ttl = table.definition.expire_after.is_some()
            || set.siblings().any(|(_, version)| version.expires.is_some());
        if is_outdated && may_have_had_ttl { KeptExpiry::Unknown } else { KeptExpiry::NewItem }
    }
}

/// Returns the expiry of a put with `expires=keep`, given the item's state at a read quorum.
pub fn resolve_kept_expiry(
    table: &Table,
    set: &SiblingSet,
    put: &ItemRequest,
    now_us: u64,
) -> Result<RequestedExpiry, Rejection> {
    let read = put.operation.client_context().cloned().unwrap_or_default();
    let is_duplicate = (put.idempotency)
        .is_some_and(|key| key.status_in(set.context()) == IdempotencyStatus::AlreadyApplied);
    Ok(match KeptExpiry::of(table, set, &read, now_us) {
        // Most items have no TTL, and need no expiry metadata.
        KeptExpiry::At(NEVER_EXPIRES_US) if table.definition.expire_after.is_none() => {
            RequestedExpiry::Default
        }
        KeptExpiry::At(at_us) => RequestedExpiry::At(at_us),
        KeptExpiry::Unknown if !is_duplicate => return Err(Rejection::VersionTooOld),
        KeptExpiry::Unknown | KeptExpiry::NewItem => RequestedExpiry::Default,
    })
}

/// Returns whether the item has no value, or a delete wins over its values.
fn is_deleted(table: &Table, set: &SiblingSet) -> bool {
    let last_write = set
        .siblings()
        .max_by_key(|(dot, version)| (version.written_at_us, version.effective_dot(*dot)));
    set.is_absent()
        || has_lost_to_delete(table, set)
        || table.last_write_wins() && last_write.is_some_and(|(_, last)| last.is_tombstone())
}
