//! Delivers a group's [outbox](crate::derived::outbox) records to the index partitions. Runs on the
//! leader only.
//!
//! Delivery normally starts at the next tick. While the node is under load, each group batches its
//! records instead, because a pass costs one log entry per destination.
//!
//! Guarantees: a group with an empty outbox has no delivery timer. A new leader scans the outbox
//! once, in case its predecessor left records.

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition};

use super::intents::InternalRequest;
use crate::derived::outbox::{DeliveryPass, OutboxRecord, watermark_key};
use crate::derived::{IndexTask, index};
use crate::entry::{Change, Write};
use crate::groups::context::{GroupContext, Job};
use crate::groups::group::leader_reads::LeaderRead;
use crate::groups::group_core::GroupCore;
use crate::request::{RangeScan, RangeScanPage, Request, RequestAttempt, RequestKind, Response};
use crate::storage::StrictStoreRequest;

/// The interval between a group's delivery passes under load, in milliseconds. Long enough to batch
/// updates, and short enough to keep the index lag below a second.
const BATCH_INTERVAL_MS: u64 = 500;
/// The time in which one outbox record drains from [`OutboxLoad`]. A node thus sustains 500 records
/// per second without batching, which bounds the cost of unbatched deliveries.
const LOAD_PER_RECORD_MS: u64 = 2;
/// The load above which a node batches. Allows a burst of 500 records, such as a large transaction.
const BATCHING_LOAD_MS: u64 = 1_000;
/// The maximum load, so that batching stops 250 ms after the last write of a bulk load.
const MAX_LOAD_MS: u64 = BATCHING_LOAD_MS + 250;
/// The delay before retrying global index updates that could not be delivered, in milliseconds.
const DELIVERY_RETRY_MS: u64 = 1_000;
/// The timeout for delivering global index updates to another Raft group, in milliseconds. Long
/// enough for that group to elect a new leader.
const DELIVERY_TIMEOUT_MS: u64 = 4_000;
/// The maximum number of outbox records (pending global index updates) read at a time: a few
/// milliseconds of disk time.
const MAX_RECORDS_PER_PAGE: u32 = 500;
const MAX_PAGE_BYTES: u32 = 256 << 10;

/// A leaky bucket that measures the rate of outbox records. It covers the whole node, because even
/// a busy node has few records per group.
#[derive(Debug, Default)]
pub(crate) struct OutboxLoad {
    /// When the bucket will be empty, on the monotonic clock.
    empty_at_ms: u64,
}

impl OutboxLoad {
    /// Counts new records, and returns true if the node is under load.
    fn add(&mut self, now_ms: u64, record_count: u64) -> bool {
        let load_ms = self.empty_at_ms.saturating_sub(now_ms) + record_count * LOAD_PER_RECORD_MS;
        self.empty_at_ms = now_ms + load_ms.min(MAX_LOAD_MS);
        load_ms > BATCHING_LOAD_MS
    }
}

/// A leader's schedule and progress for delivering its outbox.
#[derive(Debug, Default)]
pub(crate) struct OutboxDelivery {
    /// When the next outbox delivery pass is due, or `None` if no index updates were added since
    /// the last pass began.
    due_ms: Option<u64>,
    /// The earliest retry of a failed pass, on the monotonic clock.
    retry_at_ms: u64,
    /// When the current batch interval ends, or 0 if the next pass does not wait for it.
    batch_until_ms: u64,
    delivery_pass: Option<DeliveryPass>,
    /// When the oldest record of the running or failed pass was committed, or when this leader took
    /// over. `None` after a successful pass.
    backlog_since_ms: Option<u64>,
    /// The row key after which the outbox scan continues, or `None` before the first page and after
    /// the last page.
    resume_after: Option<ItemKey>,
}

impl OutboxDelivery {
    /// Schedules a delivery pass, because the outbox may contain records.
    pub fn schedule(&mut self, now_ms: u64) {
        self.due_ms.get_or_insert(now_ms);
    }

    /// Returns when the next outbox delivery pass starts, or `None` if a pass is running or the
    /// outbox has no new records.
    pub fn due_ms(&self) -> Option<u64> {
        let due_ms = self.due_ms.filter(|_| self.delivery_pass.is_none());
        due_ms.map(|due_ms| due_ms.max(self.retry_at_ms).max(self.batch_until_ms))
    }

    /// Ends the current outbox delivery pass, and schedules a retry if the pass failed.
    pub fn end_pass(&mut self, now_ms: u64, has_failed: bool) {
        self.delivery_pass = None;
        if has_failed {
            (self.due_ms, self.retry_at_ms) = (Some(now_ms), now_ms + DELIVERY_RETRY_MS);
        } else {
            self.backlog_since_ms = None;
        }
    }

    /// Returns how long the oldest undelivered record has waited, or 0 if there is none.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        self.backlog_since_ms.or(self.due_ms).map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    fn next_scan(&self) -> RangeScan {
        let after = self.resume_after.iter();
        let range =
            after.fold(OutboxRecord::key_range(), |range, key| range.advance_past(key, false));
        RangeScan::new(range, MAX_RECORDS_PER_PAGE, MAX_PAGE_BYTES)
    }

    /// Starts an outbox delivery pass if one is due.
    pub(crate) fn tick(&mut self, core: &mut GroupCore, ctx: &mut GroupContext) {
        let now_ms = ctx.now_ms();
        if self.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        *self = OutboxDelivery {
            batch_until_ms: now_ms + BATCH_INTERVAL_MS,
            delivery_pass: Some(DeliveryPass::default()),
            backlog_since_ms: self.backlog_since_ms.or(self.due_ms),
            ..OutboxDelivery::default()
        };
        self.read_page(core, ctx);
    }

    /// Delivers without batching if `scan` is a foreground scan of the outbox, which means that a
    /// reader is waiting for the outbox to drain.
    pub(crate) fn on_scan(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        scan: &RangeScan,
    ) {
        if self.due_ms.is_some() && !scan.background && scan.range == OutboxRecord::key_range() {
            self.batch_until_ms = 0;
            self.tick(core, ctx);
        }
    }

    fn read_page(&mut self, core: &mut GroupCore, ctx: &mut GroupContext) {
        let read_request = StrictStoreRequest::Scan { group: core.id, scan: self.next_scan() };
        core.submit_read(ctx, read_request, LeaderRead::Outbox);
    }

    /// Sends each outbox record in `page` to the partition that stores its index entry.
    pub fn send_page(&mut self, core: &GroupCore, ctx: &mut GroupContext, page: RangeScanPage) {
        let page = core.merge_committed_writes(&self.next_scan(), page);
        let Some(delivery_pass) = &mut self.delivery_pass else {
            return;
        };
        self.resume_after = page.resume_after;
        let partition_count = ctx.partition_count;
        let records = page.items.iter();
        let records = records.filter_map(|(_, row)| OutboxRecord::decode(&row.value));
        let records = records
            .map(|record| (index::entry_partition(&record.entry_key, partition_count), record));
        for (to, records) in delivery_pass.batch_by_destination(records) {
            let (from, leadership_epoch) = (core.id, core.leadership_epoch);
            let request = Request {
                partition: to,
                key: watermark_key(from),
                kind: RequestKind::IndexTask(Box::new(IndexTask::DeliverOutbox { from, records })),
                attempt: RequestAttempt::WITHOUT_ID,
            };
            let job =
                Job::InternalRequest(from, InternalRequest::DeliverOutbox { leadership_epoch, to });
            ctx.send_internal_request(job, request, DELIVERY_TIMEOUT_MS);
        }
    }

    /// Schedules an outbox delivery on the leader if the committed writes include outbox records.
    pub(crate) fn on_committed(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        writes: &[Arc<Write>],
    ) {
        if !core.is_leader {
            return;
        }
        let is_outbox_record = |write: &&Arc<Write>| {
            OutboxRecord::is_outbox_key(&write.key) && write.change != Change::Delete
        };
        let (now_ms, record_count) = (ctx.now_ms(), writes.iter().filter(is_outbox_record).count());
        if record_count > 0 {
            self.schedule(now_ms);
            if !ctx.outbox_load.add(now_ms, record_count as u64) {
                self.batch_until_ms = 0;
            }
        }
    }

    /// Records whether the partition `to` acknowledged the index updates sent to it. A timeout
    /// counts as a failure.
    pub fn on_response(&mut self, to: Partition, response: &Response) {
        if let Some(delivery_pass) = &mut self.delivery_pass {
            delivery_pass.on_response(to, matches!(response, Response::Written { .. }));
        }
    }

    /// Returns the keys of the page's acknowledged records, or `None` while responses are pending.
    pub fn take_acknowledged_keys(&mut self) -> Option<Vec<ItemKey>> {
        Some(
            self.delivery_pass
                .as_mut()?
                .finish_page()?
                .into_iter()
                .map(OutboxRecord::key)
                .collect(),
        )
    }

    /// Reads the next outbox page if there is one and the acknowledged records were removed.
    /// Otherwise ends the delivery pass.
    pub fn continue_pass(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        were_deletes_proposed: bool,
    ) {
        if were_deletes_proposed && self.resume_after.is_some() {
            return self.read_page(core, ctx);
        }
        let has_failed = self.delivery_pass.as_ref().is_some_and(DeliveryPass::has_failed);
        self.end_pass(ctx.now_ms(), has_failed || !were_deletes_proposed);
    }
}
