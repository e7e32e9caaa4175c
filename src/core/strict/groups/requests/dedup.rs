//! Expiry and size limit of the deduplication tables.
//!
//! Deduplication records are retained for ten minutes. Many operations with large results could
//! fill the disk in that time, so a node over its limit has its groups expire the oldest records
//! early. A request whose record may have expired is rejected rather than executed again.
//!
//! An active group expires records as part of its writes. In an idle group the leader does so on a
//! timer; otherwise the last records would remain indefinitely and be part of every snapshot.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, Partition};

use crate::entry::DedupRecord;
use crate::evaluate::MAX_TIMESTAMP_SKEW_US;
use crate::groups::ControlMessage;
use crate::groups::context::GroupContext;
use crate::groups::group::RaftGroup;
use crate::groups::requests::{DEDUP_EXPIRY_AGE_US, DEDUP_EXPIRY_INTERVAL_US};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, WriteOutcome};
use crate::storage::StoredGroup;
use crate::transactions::{TRANSACTION_RECORD_TABLE, participant};

/// The limit on the total size of a node's deduplication records.
///
/// Disk usage may reach twice the limit, because the store deletes expired records gradually.
/// Records written before startup are not counted, and expire only by age.
pub(crate) const MAX_DEDUP_BYTES: usize = 512 << 20;
/// The size of a deduplication record excluding its value, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 96;
/// The width of the time buckets by which the size of deduplication records is tracked, in
/// microseconds. A Raft group has at most about 130 buckets.
const BUCKET_WIDTH_US: u64 = 5_000_000;
/// Records younger than this many microseconds are retained regardless of size, so that a leader
/// with a fast clock does not reject a fresh request as too old.
const MIN_RETENTION_US: u64 = 10_000_000;
/// How often a node checks its deduplication tables, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// The size of a node's records up to which it counts as idle. Above it, new records make the store
/// delete the expired ones soon enough, and a pass over all of them would be costly.
const MAX_IDLE_BYTES: usize = 1 << 20;

/// The size of a group's deduplication records, per time bucket and in total.
#[derive(Debug, Default)]
pub(crate) struct DedupUsage {
    bytes_by_time_bucket: BTreeMap<u64, usize>,
    total_bytes: usize,
}

impl DedupUsage {
    /// Creates the usage tracker without reading the stored deduplication records. Assumes that a
    /// group with log entries has records as recent as `now_us`.
    pub fn at_startup(stored_group: &StoredGroup, now_us: u64) -> Self {
        let bucket = (stored_group.applied.0 > 0).then_some((now_us / BUCKET_WIDTH_US, 0));
        DedupUsage { bytes_by_time_bucket: bucket.into_iter().collect(), total_bytes: 0 }
    }

    /// Returns the end of the last time bucket before `limit_us` that holds records, or `None` if
    /// no record is overdue. Writes trigger expiry earlier, so only idle groups have such records.
    fn overdue_horizon(&self, limit_us: u64) -> Option<u64> {
        let buckets_before = |time_us| self.bytes_by_time_bucket.range(..time_us / BUCKET_WIDTH_US);
        buckets_before(limit_us.saturating_sub(DEDUP_EXPIRY_INTERVAL_US)).next()?;
        let (last_overdue_bucket, _) = buckets_before(limit_us).next_back()?;
        Some((last_overdue_bucket + 1) * BUCKET_WIDTH_US)
    }

    /// Accounts for a new deduplication record.
    pub fn add(&mut self, record: &DedupRecord) {
        let value_bytes = match &record.outcome {
            WriteOutcome::OperationApplied { value: value_bytes, .. } => value_bytes.len(),
            WriteOutcome::OperationRejected { reason, .. }
            | WriteOutcome::ValueRejected { reason } => reason.len(),
            _ => 0,
        };
        let bytes = RECORD_OVERHEAD_BYTES + value_bytes;
        *self.bytes_by_time_bucket.entry(record.sent_us / BUCKET_WIDTH_US).or_default() += bytes;
        self.total_bytes += bytes;
    }

    /// Stops counting the deduplication records of requests first sent before `before_us`.
    pub fn expire_before(&mut self, before_us: u64) {
        let retained_buckets = self.bytes_by_time_bucket.split_off(&(before_us / BUCKET_WIDTH_US));
        let expired_buckets = std::mem::replace(&mut self.bytes_by_time_bucket, retained_buckets);
        self.total_bytes -= expired_buckets.values().sum::<usize>();
    }
}

/// Limits the age and total size of the deduplication records of a node's groups.
#[derive(Debug)]
pub(crate) struct DedupLimiter {
    pub max_bytes: usize,
    next_check_ms: u64,
    next_idle_check_ms: u64,
    /// The wrapping sum of the groups' horizons at the last such check that found the node idle.
    horizon_sum: u64,
    /// Whether that check found newly expired records, which the store knows of by the next one.
    has_garbage: bool,
}

impl DedupLimiter {
    pub fn new(max_bytes: usize) -> Self {
        DedupLimiter {
            max_bytes,
            next_check_ms: 0,
            next_idle_check_ms: 0,
            horizon_sum: 0,
            has_garbage: false,
        }
    }

    /// Expires the oldest deduplication records if they are overdue or exceed the node's size
    /// limit.
    pub(crate) fn tick(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut BTreeMap<Partition, RaftGroup>,
    ) {
        let now_ms = ctx.now_ms();
        if now_ms < self.next_check_ms {
            return;
        }
        self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        for group in groups.values_mut().filter(|group| group.core.is_leader) {
            if let Some(before_us) = group.dedup_usage.overdue_horizon(ctx.dedup_expiry_limit_us) {
                expire_before(group, ctx, before_us);
            }
        }
        let group_sizes = groups.values().map(|group| group.dedup_usage.total_bytes);
        let total_bytes: usize = group_sizes.sum();
        if total_bytes <= MAX_IDLE_BYTES && now_ms >= self.next_idle_check_ms {
            // Expired records can hold the values of items that were deleted since.
            if self.has_garbage {
                ctx.purge_scheduler.schedule_garbage_collection();
            }
            let horizons = groups.values().map(|group| group.core.state.dedup_horizon_us);
            let horizon_sum = horizons.fold(0, u64::wrapping_add);
            self.has_garbage = std::mem::replace(&mut self.horizon_sum, horizon_sum) != horizon_sum;
            self.next_idle_check_ms = now_ms + DEDUP_EXPIRY_INTERVAL_US / 1_000;
        }
        if total_bytes <= self.max_bytes {
            return;
        }
        // Records from a clock that was ahead cannot be evicted, and must not displace all others.
        let last_bucket = (ctx.cluster_time_us + MAX_TIMESTAMP_SKEW_US) / BUCKET_WIDTH_US;
        let mut buckets: BTreeMap<u64, usize> = BTreeMap::new();
        for group in groups.values() {
            for (bucket, bytes) in group.dedup_usage.bytes_by_time_bucket.range(..=last_bucket) {
                *buckets.entry(*bucket).or_default() += bytes;
            }
        }
        let mut bytes: usize = buckets.values().sum();
        let mut before_us = 0;
        for (bucket, bucket_bytes) in buckets {
            if bytes > self.max_bytes {
                before_us = (bucket + 1).saturating_mul(BUCKET_WIDTH_US);
                bytes -= bucket_bytes;
            }
        }
        for group in groups.values_mut() {
            let oldest_bucket = group.dedup_usage.bytes_by_time_bucket.first_key_value();
            if oldest_bucket.is_some_and(|(bucket, _)| bucket * BUCKET_WIDTH_US < before_us) {
                request_dedup_expiry(group, ctx, before_us);
            }
        }
    }
}

/// Asks the group's leader to expire the records of requests first sent before this time.
fn request_dedup_expiry(group: &mut RaftGroup, ctx: &mut GroupContext, before_us: u64) {
    match group.core.raft.leader() {
        _ if group.core.is_leader => expire_before(group, ctx, before_us),
        Some(leader) => ctx.send_control(
            leader.node,
            group.core.id,
            ControlMessage::ExpireResponses { before_us },
        ),
        // Without a leader, the expiry is left to a later check.
        None => {}
    }
}

/// Proposes to expire the records of requests first sent before this time, if this member is
/// the leader. Records younger than [`MIN_RETENTION_US`] are retained.
pub(crate) fn expire_before(group: &mut RaftGroup, ctx: &mut GroupContext, before_us: u64) {
    let before_us = before_us.min(ctx.cluster_time_us.saturating_sub(MIN_RETENTION_US));
    if group.core.is_leader && before_us > group.core.dedup_horizon.before_us() {
        group.core.propose_dedup_expiry(ctx.now_ms(), before_us);
        group.execute_actions(ctx);
    }
}

/// Returns an expired transaction record with a later expiry time, if the transaction may be young
/// enough to be retried. Returns `None` if the row can be deleted or is not a transaction record.
pub(crate) fn extend_transaction_record(
    ctx: &GroupContext,
    key: &ItemKey,
    row: Option<&Item>,
) -> Option<Item> {
    let row = row.filter(|_| key.table() == TRANSACTION_RECORD_TABLE)?;
    let started_us = participant::decode_record(Some(row))?.started_us;
    let delay_us = DEDUP_EXPIRY_AGE_US + DEDUP_EXPIRY_INTERVAL_US;
    let expires_at_us = Some(started_us.max(ctx.cluster_time_us).saturating_add(delay_us));
    let is_young = started_us >= ctx.dedup_expiry_limit_us
        && !is_planted(PlantedBug::TransactionRecordExpiresEarly);
    is_young.then(|| Item { expires_at_us, ..row.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_group_does_not_move_horizon_past_newest_record() {
        let usage = DedupUsage { bytes_by_time_bucket: [(1_000, 0)].into(), total_bytes: 0 };
        let bucket_end_us = 1_001 * BUCKET_WIDTH_US;
        assert_eq!(usage.overdue_horizon(bucket_end_us), None);
        assert_eq!(usage.overdue_horizon(u64::MAX), Some(bucket_end_us));
        assert_eq!(DedupUsage::default().overdue_horizon(u64::MAX), None);
    }
}
