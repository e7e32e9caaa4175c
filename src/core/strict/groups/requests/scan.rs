//! Linearizable range scans.
//!
//! The leader reads the range from one store snapshot, merges in the writes from its overlay, and
//! responds after a ReadIndex round, as for a single item. If the range contains expired items, the
//! leader logs their expiry first. The scan then includes all in-flight writes and waits for them
//! to commit.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::ItemKey;
use kinfold_causality::range::KeyRange;

use super::response_queue::ReadRound;
use crate::entry::Index;
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::group::leader_reads::{ClientRead, LeaderRead};
use crate::groups::group_core::GroupCore;
use crate::groups::requests::is_expired;
use crate::groups::requests::proposer::Proposer;
use crate::request::{
    Item, RangeScan, RangeScanPage, RequestKind, ScanProjection, StrictRequestId,
};
use crate::storage::StrictStoreRequest;
use crate::transactions::TRANSACTION_RECORD_TABLE;

/// Starts the store read for a range scan. `committed_txns` are the transactions already known
/// to be committed.
pub(crate) fn start_scan(
    core: &mut GroupCore,
    ctx: &mut GroupContext,
    pending_request: PendingRequest,
    committed_txns: BTreeSet<StrictRequestId>,
) {
    let RequestKind::Scan(scan) = &pending_request.request.kind else {
        return;
    };
    // Read extra items, because writes that the store has not applied yet may have deleted some
    // stored items.
    let overlay_count = core.overlay.items(&scan.range, core.commit_index).len();
    let extra_limit = u32::try_from(overlay_count).unwrap_or(u32::MAX);
    // The scan may expire items. Their history and index rows are derived from the complete item.
    let table = pending_request.request.key.table();
    let has_derived_rows =
        ctx.known_derivations.contains_key(&table) || core.state.derivations.contains_key(&table);
    let projection =
        if has_derived_rows && scan.range.start().starts_with(KeyRange::for_table(table).start()) {
            ScanProjection::ValuesAndState
        } else {
            scan.projection
        };
    let read = StrictStoreRequest::Scan {
        group: core.id,
        scan: RangeScan {
            limit: scan.limit.saturating_add(extra_limit),
            projection,
            ..scan.clone()
        },
    };
    let client_read = ClientRead::Scan(core.responses.next_round(), committed_txns);
    core.submit_read(ctx, read, LeaderRead::Client(pending_request, client_read));
}

pub(crate) fn complete_scan_page(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    pending: PendingRequest,
    round: ReadRound,
    (stored_page, committed_txns): (RangeScanPage, BTreeSet<StrictRequestId>),
) {
    let RequestKind::Scan(scan) = &pending.request.kind else {
        return;
    };
    let RangeScanPage { items, resume_after } = stored_page;
    let stored: BTreeMap<ItemKey, Item> = items.into_iter().collect();
    // The page includes the writes through index `up_to`, and the response waits for
    // `required_index` to commit.
    let (mut up_to, mut required_index) = (proposer.core.commit_index, 0);
    // Only trimming removes history records, whose TTL may be shorter than the retention period.
    let table = pending.request.key.table();
    let history = proposer.derivations.history(proposer.core, table);
    let history_range = history.map(|history| history.key_prefix.range(table));
    let page = loop {
        let page = proposer.core.merge_overlay(scan, &stored, resume_after.as_ref(), up_to);
        let items = page.items.iter();
        // A transaction record does not expire until its intents are resolved.
        let expired_keys = items.filter(|(key, item)| {
            key.table() != TRANSACTION_RECORD_TABLE
                && is_expired(proposer.leases, ctx, key, Some(item))
                && !history_range.as_ref().is_some_and(|range| range.contains(key))
        });
        let expired_keys: Vec<ItemKey> = expired_keys.map(|(key, _)| key.clone()).collect();
        if expired_keys.is_empty() {
            break page;
        }
        for key in expired_keys {
            if !expire_if_due(proposer, ctx, &key, stored.get(&key)) {
                return proposer.core.park_request(ctx, pending);
            }
        }
        (up_to, required_index) = (Index::MAX, proposer.core.last_proposed_index);
    };
    proposer.intents.resolve_scan_intents(
        proposer.core,
        ctx,
        pending,
        (round, required_index),
        (page, committed_txns),
    );
}

/// Proposes an item's expiry, unless an in-flight write has replaced the item. Returns false
/// under backpressure.
fn expire_if_due(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    key: &ItemKey,
    stored: Option<&Item>,
) -> bool {
    let latest_item = proposer.core.overlay.item(key, Index::MAX);
    let latest_item = latest_item.map_or(stored.cloned(), |(_, item)| item);
    if !is_expired(proposer.leases, ctx, key, latest_item.as_ref()) {
        return true;
    }
    proposer.propose_expiry(ctx, key, latest_item.as_ref())
}
