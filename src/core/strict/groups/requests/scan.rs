//! Linearizable range scans.
//!
//! The leader reads the range from one store snapshot, merges in the writes from its overlay, and
//! responds after a ReadIndex round, as for a single item. If the range contains expired items, the
//! leader logs their expiry first. The scan then includes all in-flight writes and waits for them
//! to commit.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::ItemKey;
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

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
        // Read extra items, because the overlay may have deleted some of the stored ones.
        let overlay_count = self.overlay.items(&scan.range, self.commit_index).len();
        let extra_limit = u32::try_from(overlay_count).unwrap_or(u32::MAX);
        let read = StrictStoreRequest::Scan {
            group: self.id,
            scan: RangeScan { limit: scan.limit.saturating_add(extra_limit), ..scan.clone() },
        };
        let job = Job::Scan {
            epoch: self.epoch,
            round: self.responses.next_round(),
            pending,
            committed_txns,
        };
        let job_id = ctx.submit_to_store(read, job);
        self.overlay.begin_read(job_id);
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
            _ if epoch != self.epoch => self.dispatch_request(ctx, pending),
            Ok(StrictStoreReply::ScanPage(stored_page)) => {
                self.complete_scan_page(ctx, pending, round, (stored_page, committed_txns));
            }
            Ok(_) => {}
            Err(error) => reject(ctx, &pending, error.into()),
        }
        self.overlay.end_read(job);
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
        let (mut up_to, mut required_index) = (self.commit_index, 0);
        let page = loop {
            let page = self.merge_overlay(scan, &stored, resume_after.as_ref(), up_to);
            let items = page.items.iter();
            // A transaction record does not expire until its intents are resolved.
            let expired = items.filter(|(key, item)| {
                key.table() != TRANSACTION_RECORD_TABLE && self.is_expired(ctx, Some(item))
            });
            let expired: Vec<ItemKey> = expired.map(|(key, _)| key.clone()).collect();
            if expired.is_empty() {
                break page;
            }
            for key in expired {
                if !self.expire_if_due(ctx, &key, stored.get(&key)) {
                    return self.park(ctx, pending);
                }
            }
            (up_to, required_index) = (Index::MAX, self.last_proposed_index);
        };
        self.resolve_scan_intents(ctx, pending, (round, required_index), (page, committed_txns));
    }

    /// Merges the committed writes from the overlay into a page read from the store.
    pub(crate) fn merge_committed_writes(
        &self,
        scan: &RangeScan,
        stored_page: RangeScanPage,
    ) -> RangeScanPage {
        let stored = stored_page.items.into_iter().collect();
        self.merge_overlay(scan, &stored, stored_page.resume_after.as_ref(), self.commit_index)
    }

    /// Merges the overlay's writes through index `up_to` into the stored items.
    fn merge_overlay(
        &self,
        scan: &RangeScan,
        stored: &BTreeMap<ItemKey, Item>,
        resume_after: Option<&ItemKey>,
        up_to: Index,
    ) -> RangeScanPage {
        let mut items = stored.clone();
        let is_beyond_page = |key: &ItemKey| {
            resume_after.is_some_and(|resume_after| {
                if scan.reverse { key < resume_after } else { key > resume_after }
            })
        };
        let overlay_items = if is_planted(PlantedBug::StaleStoreReadUsed) {
            Vec::new()
        } else {
            self.overlay.items(&scan.range, up_to)
        };
        // Keys beyond the end of the store's page belong to the next page.
        for (key, (_, new_state)) in
            overlay_items.into_iter().filter(|(key, _)| !is_beyond_page(key))
        {
            match new_state {
                Some(item) => items.insert(key, item),
                None => items.remove(&key),
            };
        }
        let resume_after = resume_after.cloned();
        if scan.reverse {
            RangeScanPage::new(scan, items.into_iter().rev(), resume_after)
        } else {
            RangeScanPage::new(scan, items.into_iter(), resume_after)
        }
    }

    /// Proposes an item's expiry, unless an in-flight write has replaced it. Returns false under
    /// backpressure.
    fn expire_if_due(
        &mut self,
        ctx: &mut GroupContext,
        key: &ItemKey,
        stored: Option<&Item>,
    ) -> bool {
        let newest = self.overlay.item(key, Index::MAX);
        let newest = newest.map_or(stored.cloned(), |(_, item)| item);
        if !self.is_expired(ctx, newest.as_ref()) {
            return true;
        }
        self.propose_expiry(ctx, key, newest.as_ref())
    }

    /// Proposes the deletion of an expired item. Returns false under backpressure.
    pub(crate) fn propose_expiry(
        &mut self,
        ctx: &mut GroupContext,
        key: &ItemKey,
        item: Option<&Item>,
    ) -> bool {
        if !self.sync_derivation(ctx, key.table()) {
            return false;
        }
        let write = internal_write(key.clone(), Change::Expire, ctx.time_us);
        let rows = self.derived_rows(ctx, &RequestKind::Get, &write, item);
        rows.is_ok_and(|rows| self.propose_write(ctx, write, rows).is_some())
    }
}
