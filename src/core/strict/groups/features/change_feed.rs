//! The change feed of a Raft group.
//!
//! A group starts tracking a table's changes when the first reader requests them. Every member
//! stores the change records together with the writes, so a cursor is valid on any replica. Changes
//! are ordered by group version.
//!
//! Guarantees: a reader gets each item in its latest committed state, never an older state after a
//! newer one, and misses no change after its cursor. ReadIndex is not needed: a deposed leader
//! knows fewer changes, but only committed ones.

use kinfold_causality::id::TableId;

use crate::entry::{Change, Command};
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group::{RaftGroup, send_responses};
use crate::groups::requests::reject;
use crate::groups::requests::response_queue::PendingResponse;
use crate::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, ChangedItem, ItemAfterChange, Rejection,
    RequestKind, Response, Version, size_bytes,
};
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};
use crate::transactions::intent::is_intent;

impl RaftGroup {
    /// Handles a change feed request.
    pub(crate) fn read_changes(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let RequestKind::ReadChanges(query) = &pending.request.kind else {
            return;
        };
        let table = pending.request.key.table();
        if !self.state.tracked_tables.contains_key(&table) {
            return self.start_tracking_changes(ctx, pending, table);
        }
        let current_version = self.overlay.version(self.commit_index);
        let after = match query.start {
            ChangeQueryStart::Oldest => None,
            ChangeQueryStart::After(cursor) if cursor < current_version => Some(cursor),
            ChangeQueryStart::After(cursor) => {
                return ctx.respond(pending.sender, empty_response(cursor));
            }
            ChangeQueryStart::Now => {
                return ctx.respond(pending.sender, empty_response(current_version));
            }
        };
        let read = StrictStoreRequest::ReadChanges {
            group: self.id,
            table,
            after,
            limit: query.limit,
            max_bytes: query.max_bytes,
        };
        let epoch = self.epoch;
        let job_id = ctx.submit_to_store(read, Job::ReadChanges { epoch, pending });
        self.overlay.begin_read(job_id);
    }

    /// Proposes to track a table's changes, and responds with a cursor at that entry.
    fn start_tracking_changes(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        table: TableId,
    ) {
        if let RequestKind::ReadChanges(query) = &pending.request.kind
            && let ChangeQueryStart::After(_) = query.start
        {
            return reject(ctx, &pending, Rejection::CursorExpired);
        }
        let command = Command::TrackChanges(table);
        let proposed = self.raft.propose(ctx.now_ms(), command, &mut self.actions);
        let Some(index) = proposed else {
            return self.park(ctx, pending);
        };
        self.last_proposed_index = index;
        let ready = PendingResponse {
            sender: pending.sender,
            response: empty_response(self.overlay.version(index)),
            is_logged: false,
        };
        let mut released = Vec::new();
        self.responses.add(index, 0, ready, &mut released);
        send_responses(ctx, released);
    }

    /// Handles the store's reply to a change feed or history read.
    pub fn on_changes_read(
        &mut self,
        ctx: &mut GroupContext,
        job: u64,
        (epoch, pending): (u64, PendingRequest),
        reply: StorageResult,
    ) {
        match (reply, &pending.request.kind) {
            _ if epoch != self.epoch => self.dispatch_request(ctx, pending),
            (Ok(StrictStoreReply::Changes(Some(stored))), RequestKind::ReadChanges(query)) => {
                let table = pending.request.key.table();
                let batch = self.merge_overlay_changes(table, query, stored);
                ctx.respond(pending.sender, Response::Changes(batch));
            }
            (Ok(reply), RequestKind::ReadHistory(..)) => self.on_history_read(ctx, &pending, reply),
            (Ok(StrictStoreReply::Changes(None)), _) => {
                reject(ctx, &pending, Rejection::CursorExpired)
            }
            (Ok(_), _) => {}
            (Err(error), _) => reject(ctx, &pending, error.into()),
        }
        self.overlay.end_read(job);
        self.execute_actions(ctx);
    }

    /// Extends a batch from the store with committed changes that the store may not have applied
    /// yet.
    fn merge_overlay_changes(
        &self,
        table: TableId,
        query: &ChangeQuery,
        stored: ChangeBatch,
    ) -> ChangeBatch {
        let mut batch = stored;
        // An item that has changed again is reported only at its latest change.
        let is_latest = |change: &ChangedItem| {
            let newest = self.overlay.last_change_version(&change.key, self.commit_index);
            newest.is_none_or(|newest| newest <= change.version)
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
        let mut bytes: usize = batch.changes.iter().map(ChangedItem::size_bytes).sum();
        for (version, write) in self.overlay.writes_after(batch.cursor) {
            let newest = self.overlay.last_change_version(&write.key, self.commit_index);
            let new_state = self.overlay.item(&write.key, self.commit_index);
            let Some((_, new_state)) = new_state.filter(|_| newest == Some(version)) else {
                continue;
            };
            let has_intent = new_state.as_ref().is_some_and(is_intent);
            if write.key.table() != table || write.change == Change::Keep || has_intent {
                continue;
            }
            let is_full =
                batch.changes.len() >= query.limit as usize || bytes >= query.max_bytes as usize;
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
            };
            bytes += change.size_bytes();
            batch.cursor = change.version;
            batch.changes.push(change);
        }
        batch.cursor = batch.cursor.max(self.overlay.version(self.commit_index));
        batch
    }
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
