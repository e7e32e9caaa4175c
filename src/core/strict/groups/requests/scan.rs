//! Linearizable range scans.
//!
//! The leader reads the range from one store snapshot, merges in the writes from its overlay, and
//! responds after a ReadIndex round, as for a single item. If the range contains expired items, the
//! leader logs their expiry first. The scan then includes all in-flight writes and waits for them
//! to commit.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::ItemKey;

use super::response_queue::ReadRound;
use crate::derived::rows::internal_write;
use crate::entry::{Change, Index};
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group::RaftGroup;
use crate::groups::requests::reject;
use crate::request::{Item, RangeScan, RangeScanPage, RequestKind, StrictRequestId};
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};
use crate::transactions::TRANSACTION_RECORD_TABLE;

impl RaftGroup {
    /// Starts the store read for a range scan. `committed_txns` are the transactions already known
    /// to be committed.
    pub(crate) fn start_scan(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        committed_txns: BTreeSet<StrictRequestId>,
    ) {
        let RequestKind::Scan(scan) = &pending.request.kind else {
            return;
        };
        // Read extra items, because writes that the store has not applied yet may have deleted some
        // stored items.
        let overlay_count = self.core.overlay.items(&scan.range, self.core.commit_index).len();
        let extra_limit = u32::try_from(overlay_count).unwrap_or(u32::MAX);
        let read = StrictStoreRequest::Scan {
            group: self.core.id,
            scan: RangeScan { limit: scan.limit.saturating_add(extra_limit), ..scan.clone() },
        };
        let job = Job::Scan {
            epoch: self.core.epoch,
            round: self.core.responses.next_round(),
            pending,
            committed_txns,
        };
        self.core.submit_read(ctx, read, job);
    }

    /// Handles the page that the store has read for a range scan.
    pub fn on_scan_read(
        &mut self,
        ctx: &mut GroupContext,
        job: u64,
        (epoch, round, pending, committed_txns): (
            u64,
            ReadRound,
            PendingRequest,
            BTreeSet<StrictRequestId>,
        ),
        reply: StorageResult,
    ) {
        match reply {
            _ if epoch != self.core.epoch => self.dispatch_request(ctx, pending),
            Ok(StrictStoreReply::ScanPage(stored_page)) => {
                self.complete_scan_page(ctx, pending, round, (stored_page, committed_txns));
            }
            Ok(_) => {}
            Err(error) => reject(ctx, &pending, error.into()),
        }
        self.core.overlay.end_read(job);
        self.execute_actions(ctx);
    }

    fn complete_scan_page(
        &mut self,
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
        let (mut up_to, mut required_index) = (self.core.commit_index, 0);
        let page = loop {
            let page = self.core.merge_overlay(scan, &stored, resume_after.as_ref(), up_to);
            let items = page.items.iter();
            // A transaction record does not expire until its intents are resolved.
            let expired_keys = items.filter(|(key, item)| {
                key.table() != TRANSACTION_RECORD_TABLE && self.is_expired(ctx, Some(item))
            });
            let expired_keys: Vec<ItemKey> = expired_keys.map(|(key, _)| key.clone()).collect();
            if expired_keys.is_empty() {
                break page;
            }
            for key in expired_keys {
                if !self.expire_if_due(ctx, &key, stored.get(&key)) {
                    return self.core.park(ctx, pending);
                }
            }
            (up_to, required_index) = (Index::MAX, self.core.last_proposed_index);
        };
        self.resolve_scan_intents(ctx, pending, (round, required_index), (page, committed_txns));
    }

    /// Proposes an item's expiry, unless an in-flight write has replaced the item. Returns false
    /// under backpressure.
    fn expire_if_due(
        &mut self,
        ctx: &mut GroupContext,
        key: &ItemKey,
        stored: Option<&Item>,
    ) -> bool {
        let latest_item = self.core.overlay.item(key, Index::MAX);
        let latest_item = latest_item.map_or(stored.cloned(), |(_, item)| item);
        if !self.is_expired(ctx, latest_item.as_ref()) {
            return true;
        }
        self.propose_expiry(ctx, key, latest_item.as_ref())
    }

    /// Proposes the deletion of an expired item. Returns false under backpressure.
    pub(super) fn propose_expiry(
        &mut self,
        ctx: &mut GroupContext,
        key: &ItemKey,
        item: Option<&Item>,
    ) -> bool {
        if !self.derivations.sync(&mut self.core, &self.purge, ctx, key.table()) {
            return false;
        }
        let write = internal_write(key.clone(), Change::Expire, ctx.time_us);
        let rows =
            self.derivations.rows(&self.core, &self.purge, ctx, &RequestKind::Get, &write, item);
        rows.is_ok_and(|rows| self.propose_write(ctx, write, rows).is_some())
    }
}
