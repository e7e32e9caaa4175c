//! The change feed of a Raft group.
//!
//! A group starts tracking a table's changes when the first reader requests them. Every member
//! stores the change records together with the writes, so a cursor is valid on any replica. Changes
//! are ordered by group version.
//!
//! Guarantees: a reader gets each item in its latest committed state, never an older state after a
//! newer one, and misses no change after its cursor. ReadIndex is not needed: a deposed leader
//! knows fewer changes, but only committed ones.

use std::sync::Arc;

use kinfold_causality::id::TableId;

use crate::entry::{Change, Command, Entry};
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::group::leader_reads::{ClientRead, LeaderRead};
use crate::groups::group_core::GroupCore;
use crate::groups::requests::reject;
use crate::groups::requests::response_queue::PendingResponse;
use crate::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, ChangedItem, ItemAfterChange, Rejection,
    RequestKind, Response, Version, size_bytes,
};
use crate::storage::StrictStoreRequest;
use crate::transactions::intent::is_intent;

/// Handles a change feed request.
pub(crate) fn read_changes(
    core: &mut GroupCore,
    ctx: &mut GroupContext,
    pending_request: PendingRequest,
) {
    let RequestKind::ReadChanges(query) = &pending_request.request.kind else {
        return;
    };
    let table = pending_request.request.key.table();
    if !core.state.tracked_tables.contains_key(&table) {
        return start_tracking_changes(core, ctx, pending_request, table);
    }
    let current_version = core.overlay.version(core.commit_index);
    let after_version = match query.start {
        ChangeQueryStart::Oldest => None,
        ChangeQueryStart::After(cursor) if cursor < current_version => Some(cursor),
        ChangeQueryStart::After(cursor) => {
            return ctx.respond(pending_request.sender, empty_response(cursor));
        }
        ChangeQueryStart::Now => {
            return ctx.respond(pending_request.sender, empty_response(current_version));
        }
    };
    let read_request = StrictStoreRequest::ReadChanges {
        group: core.id,
        table,
        after: after_version,
        limit: query.limit,
        max_bytes: query.max_bytes,
    };
    core.submit_read(ctx, read_request, LeaderRead::Client(pending_request, ClientRead::Changes));
}

/// Reports to the followers at once that these entries are committed, if they change a table with a feed
/// or a history. A waiting consumer wakes when the replica on its node learns of the commit.
pub(crate) fn announce_changes(core: &mut GroupCore, entries: &[Arc<Entry>]) {
    let has_consumers = |table: TableId| {
        core.state.tracked_tables.contains_key(&table)
            || core.state.derivations.get(&table).is_some_and(|it| it.derivation.history.is_some())
    };
    let mut writes = entries.iter().flat_map(|entry| entry.command.writes());
    if core.is_leader && writes.any(|write| has_consumers(write.key.table())) {
        core.raft.announce_commit(&mut core.actions);
    }
}

/// Proposes a log entry that enables the table's change feed, and responds with a cursor that
/// starts at that entry.
fn start_tracking_changes(
    core: &mut GroupCore,
    ctx: &mut GroupContext,
    pending_request: PendingRequest,
    table: TableId,
) {
    if let RequestKind::ReadChanges(query) = &pending_request.request.kind
        && let ChangeQueryStart::After(_) = query.start
    {
        return reject(ctx, &pending_request, Rejection::CursorExpired);
    }
    let command = Command::TrackChanges(table);
    let Some(index) = core.propose(ctx.now_ms(), command) else {
        return core.park_request(ctx, pending_request);
    };
    let pending_response = PendingResponse {
        sender: pending_request.sender,
        response: empty_response(core.overlay.version(index)),
        is_logged: false,
    };
    core.respond_after(ctx, index, 0, pending_response);
}

/// Extends a batch from the store with committed changes that the store may not have applied
/// yet.
pub(crate) fn merge_overlay_changes(
    core: &GroupCore,
    table: TableId,
    query: &ChangeQuery,
    stored_batch: ChangeBatch,
) -> ChangeBatch {
    let mut batch = stored_batch;
    // Skip a stored change if the item has changed again since, so that only the latest change is
    // reported.
    let is_latest = |change: &ChangedItem| {
        let latest_version = core.overlay.last_change_version(&change.key, core.commit_index);
        latest_version.is_none_or(|latest_version| latest_version <= change.version)
    };
    // Skip write intents. Resolving an intent produces another change record.
    let has_no_intent = |change: &ChangedItem| match &change.new_state {
        ItemAfterChange::Item(item) => !is_intent(item),
        ItemAfterChange::Deleted | ItemAfterChange::Expired => true,
    };
    batch.changes.retain(|change| is_latest(change) && has_no_intent(change));
    if !batch.is_caught_up {
        return batch;
    }
    let mut batch_bytes: usize = batch.changes.iter().map(ChangedItem::size_bytes).sum();
    for (version, write) in core.overlay.writes_after(batch.cursor) {
        let latest_version = core.overlay.last_change_version(&write.key, core.commit_index);
        let new_state = core.overlay.item(&write.key, core.commit_index);
        let Some((_, new_state)) = new_state.filter(|_| latest_version == Some(version)) else {
            continue;
        };
        let has_intent = new_state.as_ref().is_some_and(is_intent);
        if write.key.table() != table || write.change == Change::Keep || has_intent {
            continue;
        }
        let is_full =
            batch.changes.len() >= query.limit as usize || batch_bytes >= query.max_bytes as usize;
        if is_full && !batch.changes.is_empty() {
            batch.is_caught_up = false;
            return batch;
        }
        let change = ChangedItem {
            key: write.key.clone(),
            version,
            changed_at_us: write.written_at_us,
            new_state: match (new_state, &write.change) {
                (Some(item), _) => ItemAfterChange::Item(Box::new(item)),
                (None, Change::Expire) => ItemAfterChange::Expired,
                (None, _) => ItemAfterChange::Deleted,
            },
            source_version: write.source_version(version),
        };
        batch_bytes += change.size_bytes();
        batch.cursor = change.version;
        batch.changes.push(change);
    }
    batch.cursor = batch.cursor.max(core.overlay.version(core.commit_index));
    batch
}

fn empty_response(cursor: Version) -> Response {
    Response::Changes(ChangeBatch::empty_at(cursor))
}

impl ChangedItem {
    /// Returns the approximate size of the change in bytes.
    pub fn size_bytes(&self) -> usize {
        match &self.new_state {
            ItemAfterChange::Item(item) => size_bytes(&self.key, item),
            ItemAfterChange::Deleted | ItemAfterChange::Expired => 100 + self.key.as_bytes().len(),
        }
    }
}
