//! Applies a batch of replicated changes on the leader of a standby's Raft group.
//!
//! Guarantees: the items, their history and index rows, and the watermark share one log entry.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, TableId};

use crate::derived::outbox;
use crate::derived::rows::{DerivedRows, SourceWrite, internal_write, put_or_delete};
use crate::entry::{Command, DedupRecord, Index};
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::requests::proposer::Proposer;
use crate::groups::requests::reject;
use crate::groups::requests::response_queue::PendingResponse;
use crate::request::{Item, Rejection, Response, StallCause, Version, WriteOutcome};
use crate::standby::batch::{GroupBatch, MAX_REPLICATED_VERSION, Origin};

/// How far a group raises its versions beyond what a batch needs, so that it rarely does so again.
const VERSION_HEADROOM: u64 = 1 << 24;

/// Returns the rows that the leader must read for a batch: the watermark, and then the items.
pub(super) fn keys_to_read(table: TableId, batch: &GroupBatch) -> impl Iterator<Item = ItemKey> {
    let items = batch.changes.iter().map(|change| change.key.clone());
    std::iter::once(batch.watermark_key(table)).chain(items)
}

/// Proposes a batch, given the stored rows of [`keys_to_read`].
pub(super) fn apply_batch(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    pending: PendingRequest,
    batch: &GroupBatch,
    stored_rows: Vec<(Option<Item>, Option<DedupRecord>)>,
) {
    let table = pending.request.key.table();
    if let Err(rejection) = check_batch(proposer, ctx, table, batch) {
        return reject(ctx, &pending, rejection);
    }
    let raised_version = Version(batch.min_version.0 + VERSION_HEADROOM);
    let can_propose =
        proposer.derivations.propose_latest_definitions(proposer.core, proposer.purge, ctx, table)
            && (batch.min_version < proposer.core.next_version()
                || proposer.propose_version_bump(ctx, raised_version));
    if !can_propose {
        return proposer.core.park_request(ctx, pending);
    }
    let writes = match build_writes(proposer, ctx, table, batch, stored_rows) {
        Ok(rows) => rows.writes,
        Err(rejection) => return reject(ctx, &pending, rejection),
    };
    let outcome = WriteOutcome::Done { version: batch.min_version };
    let response = Response::written(outcome);
    if writes.is_empty() {
        let index = proposer.core.last_proposed_index;
        return proposer.core.respond_when_confirmed(ctx, pending.sender, index, response);
    }
    let command = Command::WriteBatch(writes.clone());
    let Some(index) = proposer.propose_command(ctx, command, &writes) else {
        return proposer.core.park_request(ctx, pending);
    };
    let response = PendingResponse { sender: pending.sender, response, is_logged: true };
    proposer.core.respond_after(ctx, index, 0, response);
}

fn check_batch(
    proposer: &Proposer<'_>,
    ctx: &GroupContext,
    table: TableId,
    batch: &GroupBatch,
) -> Result<(), Rejection> {
    if proposer.purge.is_dropped(proposer.core, table) {
        Err(Rejection::TableDropped)
    } else if proposer.core.is_out_of_space(ctx) {
        Err(StallCause::DiskFull.into())
    } else if batch.min_version > MAX_REPLICATED_VERSION {
        Err(Rejection::NotReady(format!("item version {} is too high", batch.min_version.0)))
    } else if !batch.changes.is_empty() && !ctx.ttl_settings.standby_tables.contains(&table) {
        // This leader would expire the items.
        Err(Rejection::NotReady("the table is not a standby in this node's catalog".to_owned()))
    } else {
        Ok(())
    }
}

/// Returns all writes of the log entry. There are none if the batch is a duplicate.
fn build_writes(
    proposer: &Proposer<'_>,
    ctx: &GroupContext,
    table: TableId,
    batch: &GroupBatch,
    stored_rows: Vec<(Option<Item>, Option<DedupRecord>)>,
) -> Result<DerivedRows, Rejection> {
    let (core, now_us) = (&*proposer.core, ctx.cluster_time_us);
    let mut latest_rows = keys_to_read(table, batch).zip(stored_rows).map(|(key, (stored, _))| {
        let row = core.overlay.item(&key, Index::MAX).map_or(stored, |(_, row)| row);
        Some((key, row?))
    });
    let watermark = outbox::watermark(latest_rows.next().flatten().map(|(_, row)| row).as_ref());
    let mut rows = DerivedRows::new(core.next_version(), now_us);
    let Some(changes) = batch.evaluate(watermark.0, latest_rows.flatten().collect()) else {
        return Ok(rows);
    };
    for (replicated, change, previous) in changes {
        // A deletion keeps the source's version too. This group's version may be higher than the
        // one with which the source creates the item again.
        let version = replicated.version;
        let mut write = internal_write(replicated.key.clone(), change, now_us);
        write.dedup_record.outcome = WriteOutcome::Done { version };
        let write = Arc::new(write);
        rows.add_write(write.clone());
        if let Some(active) = proposer.derivations.derivation(core, table) {
            let source = SourceWrite {
                write: &write,
                version,
                previous_item: previous.as_ref(),
                transaction: replicated.origin.transaction(),
                has_known_origin: replicated.origin != Origin::Unknown,
            };
            rows.add_rows_for_write(&active.derivation, source)?;
        }
    }
    let watermark = Bytes::copy_from_slice(&batch.sequence.to_be_bytes());
    rows.add_row(batch.watermark_key(table), put_or_delete(Some(watermark)));
    Ok(rows)
}
