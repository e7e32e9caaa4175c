//! Delivers a group's [outbox](crate::derived::outbox) records to the index partitions. Runs on the
//! leader only.
//!
//! Guarantees: a group with an empty outbox has no delivery timer. A new leader scans the outbox
//! once, in case its predecessor left records.

use kinfold_causality::id::{ItemKey, Partition};

use super::intents::InternalRequest;
use crate::derived::outbox::{DeliveryPass, OutboxRecord, watermark_key};
use crate::derived::{IndexTask, index};
use crate::groups::context::{GroupContext, Job};
use crate::groups::group::RaftGroup;
use crate::request::{
    RangeScan, RangeScanPage, Request, RequestAttempt, RequestKind, Response, ScanProjection,
};
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};

/// The minimum interval between the starts of two delivery passes, in milliseconds. Records written
/// meanwhile share one read and one delete entry. A global index should lag by less than a second.
const MIN_PASS_INTERVAL_MS: u64 = 500;
/// The delay after a pass that left records undelivered, in milliseconds.
const DELIVERY_RETRY_MS: u64 = 1_000;
/// The timeout of a delivery, in milliseconds. Long enough for the destination to elect a new
/// leader.
const DELIVERY_TIMEOUT_MS: u64 = 4_000;
/// The record count and approximate size of an outbox page: a few milliseconds of disk time.
const PAGE_RECORDS: u32 = 500;
const PAGE_BYTES: u32 = 256 << 10;

/// A leader's schedule and progress for delivering its outbox.
#[derive(Debug, Default)]
pub(crate) struct OutboxDelivery {
    /// When the next pass is due, or `None` if no records have been added since the last pass
    /// began.
    due_ms: Option<u64>,
    /// No pass begins before this time.
    earliest_ms: u64,
    pass: Option<DeliveryPass>,
    /// The key after which the current pass continues, or `None` on its first and after its last
    /// page.
    resume_after: Option<ItemKey>,
}

impl OutboxDelivery {
    /// Schedules a delivery pass, because the outbox may contain records.
    pub fn schedule(&mut self, now_ms: u64) {
        self.due_ms.get_or_insert(now_ms);
    }

    /// Returns when the next pass starts, or `None` if one is running or none is needed.
    pub fn due_ms(&self) -> Option<u64> {
        let due_ms = self.due_ms.filter(|_| self.pass.is_none());
        due_ms.map(|due_ms| due_ms.max(self.earliest_ms))
    }

    fn end_pass(&mut self, now_ms: u64, has_failed: bool) {
        self.pass = None;
        if has_failed {
            (self.due_ms, self.earliest_ms) = (Some(now_ms), now_ms + DELIVERY_RETRY_MS);
        }
    }

    fn next_scan(&self) -> RangeScan {
        let after = self.resume_after.iter();
        RangeScan {
            range: after
                .fold(OutboxRecord::key_range(), |range, key| range.advance_past(key, false)),
            reverse: false,
            limit: PAGE_RECORDS,
            max_bytes: PAGE_BYTES,
            projection: ScanProjection::Values,
            background: false,
        }
    }
}

impl RaftGroup {
    /// Starts an outbox delivery pass if one is due.
    pub(crate) fn tick_outbox(&mut self, ctx: &mut GroupContext) {
        let now_ms = ctx.now_ms();
        if self.outbox.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        self.outbox = OutboxDelivery {
            earliest_ms: now_ms + MIN_PASS_INTERVAL_MS,
            pass: Some(DeliveryPass::default()),
            ..OutboxDelivery::default()
        };
        self.read_outbox_page(ctx);
    }

    fn read_outbox_page(&mut self, ctx: &mut GroupContext) {
        let (group, epoch, scan) = (self.id, self.epoch, self.outbox.next_scan());
        let read = StrictStoreRequest::Scan { group, scan };
        let job_id = ctx.submit_to_store(read, Job::ReadOutbox { group, epoch });
        self.overlay.begin_read(job_id);
    }

    /// Sends a page of outbox records that the store has read, or ends the pass if the read failed.
    pub(crate) fn on_outbox_page_read(
        &mut self,
        ctx: &mut GroupContext,
        (job, epoch): (u64, u64),
        reply: StorageResult,
    ) {
        match reply {
            _ if epoch != self.epoch => {}
            Ok(StrictStoreReply::ScanPage(stored_page)) if ctx.partitions > 0 => {
                let page = self.merge_committed_writes(&self.outbox.next_scan(), stored_page);
                self.send_outbox_page(ctx, page);
            }
            other => {
                if let Ok(StrictStoreReply::Unreadable(_)) = other {
                    self.on_corruption(ctx, None);
                }
                self.outbox.end_pass(ctx.now_ms(), true);
            }
        }
        self.overlay.end_read(job);
        self.execute_actions(ctx);
    }

    fn send_outbox_page(&mut self, ctx: &mut GroupContext, page: RangeScanPage) {
        let Some(pass) = &mut self.outbox.pass else {
            return;
        };
        self.outbox.resume_after = page.resume_after;
        let partitions = ctx.partitions;
        let records = page.items.iter();
        let records = records.filter_map(|(_, row)| OutboxRecord::decode(&row.value));
        let records =
            records.map(|record| (index::entry_partition(&record.entry_key, partitions), record));
        for (to, records) in pass.send(records) {
            let (from, epoch) = (self.id, self.epoch);
            let request = Request {
                partition: to,
                key: watermark_key(from),
                kind: RequestKind::IndexTask(Box::new(IndexTask::DeliverOutbox { from, records })),
                attempt: RequestAttempt::WITHOUT_ID,
            };
            let job = Job::InternalRequest(from, InternalRequest::DeliverOutbox { epoch, to });
            ctx.send_internal_request(job, request, DELIVERY_TIMEOUT_MS);
        }
        self.finish_outbox_page(ctx);
    }

    /// Handles a destination's response to an outbox delivery, or its timeout.
    pub(crate) fn on_outbox_response(
        &mut self,
        ctx: &mut GroupContext,
        to: Partition,
        response: &Response,
    ) {
        if let Some(pass) = &mut self.outbox.pass {
            pass.on_response(to, matches!(response, Response::Written { .. }));
            self.finish_outbox_page(ctx);
        }
    }

    /// Deletes the acknowledged records and continues with the next page, once all destinations
    /// have responded.
    fn finish_outbox_page(&mut self, ctx: &mut GroupContext) {
        let Some(acknowledged) = self.outbox.pass.as_mut().and_then(DeliveryPass::finish_page)
        else {
            return;
        };
        let keys: Vec<ItemKey> = acknowledged.into_iter().map(OutboxRecord::key).collect();
        let is_removed = self.propose_deletes(ctx, &keys);
        if is_removed && self.outbox.resume_after.is_some() {
            return self.read_outbox_page(ctx);
        }
        let has_failed = self.outbox.pass.as_ref().is_some_and(DeliveryPass::has_failed);
        self.outbox.end_pass(ctx.now_ms(), has_failed || !is_removed);
    }
}
