//! Reads a table's history on a group's leader.
//!
//! The leader first reads the history's [`TrimState`], and then scans the records.
//!
//! Guarantees: a read is rejected if a record after its cursor was trimmed, also during the scan.

use kinfold_causality::id::ItemKey;

use crate::derived::history::{TrimState, row_version};
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::features::history_trim::{HistoryTrimmer, read_trim_state, scan_records};
use crate::groups::group::leader_reads::{ClientRead, LeaderRead};
use crate::groups::requests::proposer::Proposer;
use crate::groups::requests::reject;
use crate::request::{
    ChangeBatch, ChangeQueryStart, ChangedItem, Item, ItemAfterChange, RangeScanPage, Rejection,
    RequestKind, Response, Version,
};
use crate::storage::{StrictStoreReply, StrictStoreRequest};

/// Starts reading the history records that follow the reader's cursor.
pub(crate) fn start(proposer: Proposer<'_>, ctx: &mut GroupContext, pending: PendingRequest) {
    let RequestKind::ReadHistory(prefix, query) = pending.request.kind else {
        return;
    };
    let Proposer { core, derivations, purge, .. } = proposer;
    let table = pending.request.key.table();
    if !derivations.propose_latest_definitions(core, purge, ctx, table) {
        return core.park_request(ctx, pending);
    }
    if derivations.history(core, table).is_none_or(|history| history.key_prefix != prefix) {
        // The history was disabled, so the reader would miss all later changes.
        return reject(ctx, &pending, Rejection::CursorExpired);
    }
    let current_version = core.overlay.version(core.commit_index);
    match query.start {
        ChangeQueryStart::Now => {
            // Wait for the table's history definition to commit, so that every change after the
            // returned cursor is recorded.
            let response = Response::Changes(ChangeBatch::empty_at(current_version));
            core.respond_when_confirmed(ctx, pending.sender, core.last_proposed_index, response);
        }
        ChangeQueryStart::After(cursor) if cursor >= query.limit_version(current_version) => {
            ctx.respond(pending.sender, Response::Changes(ChangeBatch::empty_at(cursor)));
        }
        ChangeQueryStart::After(_) | ChangeQueryStart::Oldest => {
            let read = read_trim_state(core, table, prefix);
            core.submit_read(ctx, read, LeaderRead::Client(pending, ClientRead::Changes));
        }
    }
}

/// Continues a history read with the trim state or the records that the store has returned.
pub(crate) fn on_store_reply(
    (trimmer, mut proposer): (&mut HistoryTrimmer, Proposer<'_>),
    ctx: &mut GroupContext,
    pending: PendingRequest,
    reply: StrictStoreReply,
) {
    let RequestKind::ReadHistory(prefix, query) = pending.request.kind else {
        return;
    };
    let table = pending.request.key.table();
    let (stored_state, page) = match reply {
        // If the trim state changed during the scan, the overlay still holds the new state.
        StrictStoreReply::ScanPage(page) => (None, Some(page)),
        reply => (reply.into_item().0, None),
    };
    let (core, state_key) = (&*proposer.core, prefix.trim_state_key(table));
    let state_row =
        core.overlay.item(&state_key, core.commit_index).map_or(stored_state, |(_, row)| row);
    let last_trimmed =
        state_row.as_ref().and_then(TrimState::from_row).unwrap_or_default().last_trimmed;
    let cursor = match query.start {
        ChangeQueryStart::After(cursor) => cursor,
        ChangeQueryStart::Now | ChangeQueryStart::Oldest => Version(0),
    };
    if Version(0) < cursor && cursor < last_trimmed {
        return reject(ctx, &pending, Rejection::CursorExpired);
    }
    let mut scan = scan_records(table, prefix, cursor, (query.limit, query.max_bytes));
    if let Some(Version(until)) = query.until {
        let end = prefix.history_key(table, Version(until.saturating_add(1)));
        scan.range = scan.range.advance_past(&end, true);
    }
    let Some(page) = page else {
        let read = StrictStoreRequest::Scan { group: core.id, scan };
        trimmer.on_row_read(&mut proposer, ctx, &state_key, state_row.as_ref());
        let job = LeaderRead::Client(pending, ClientRead::Changes);
        return proposer.core.submit_read(ctx, read, job);
    };
    let RangeScanPage { items, resume_after } = core.merge_committed_writes(&scan, page);
    let to_change = |(key, row): (ItemKey, Item)| ChangedItem {
        version: row_version(&key),
        changed_at_us: row.written_us,
        key,
        new_state: ItemAfterChange::Item(Box::new(row)),
        source_version: None,
    };
    let batch = ChangeBatch {
        changes: items.into_iter().map(to_change).collect(),
        is_caught_up: resume_after.is_none(),
        cursor: query.limit_version(match resume_after {
            Some(key) => row_version(&key).max(last_trimmed),
            None => core.overlay.version(core.commit_index),
        }),
    };
    ctx.respond(pending.sender, Response::Changes(batch));
}
