//! TTL expiry: when a leader considers an item expired, and how a node finds expired items.
//!
//! Expiry is a logged write. When a request encounters an expired item, the leader logs the expiry
//! first. In addition, each node periodically asks its store for expired items, and reads them in
//! the groups that it leads.
//!
//! Guarantees: a lock never expires early for its holder, even if wall clocks jump. Expiry uses the
//! cluster time, but a short TTL must also have elapsed on the leader's monotonic clock. A new
//! leader does not know when that TTL started, so it restarts it.
//!
//! A DynamoDB item expires only if the table's current TTL setting confirms the stored expiry time.
//! Disabling TTL therefore takes effect before the stored times have been updated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use kinfold_attributes::json;
use kinfold_attributes::schema::Schema;
use kinfold_causality::id::{ItemKey, Partition, TableId};

use crate::groups::context::{GroupContext, Job, PendingRequest, RequestSender};
use crate::groups::local_groups::LocalGroups;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, Request, RequestAttempt, RequestKind, Version};
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};

/// A TTL of up to this many microseconds is treated as a lock or lease, and is also measured on the
/// monotonic clock. A failover extends such an item's lifetime by at most this much.
const MAX_LEASE_TTL_US: u64 = 10 * 60 * 1_000_000;
/// Granularity of the write times that a leader records for short-TTL items, in milliseconds. Items
/// may expire late by up to this much. Limits the recorded times to 2,400 per leader.
const LEASE_BUCKET_MS: u64 = 250;
/// The delay before a node checks again for remaining expired items, in milliseconds. Expired items
/// should be deleted within a second.
const SWEEP_RETRY_MS: u64 = 400;
/// How many expired items a node fetches at a time: a few tens of milliseconds of store reads.
const EXPIRY_BATCH_SIZE: usize = 1_000;

/// The settings in this node's catalog that decide whether an item may expire.
#[derive(Debug, Default)]
pub(crate) struct TtlSettings {
    /// The schemas of the DynamoDB tables.
    pub schemas: BTreeMap<TableId, Arc<Schema>>,
    /// The tables that apply their source's expirations, and make none themselves.
    pub standby_tables: BTreeSet<TableId>,
}

impl TtlSettings {
    /// Returns true for a standby, and for a DynamoDB table without a TTL attribute.
    fn is_disabled(&self, table: TableId) -> bool {
        self.standby_tables.contains(&table)
            || self.schemas.get(&table).is_some_and(|schema| schema.shape.expires_by.is_none())
    }

    /// Returns false for a DynamoDB item that has not expired under the current TTL setting, or
    /// that was read without its value. Always returns false for a standby.
    pub fn confirms_expiry(&self, table: TableId, item: &Item, now_us: u64) -> bool {
        if self.is_disabled(table) {
            return false;
        }
        self.schemas.get(&table).is_none_or(|schema| {
            json::parse_item(&item.value)
                .ok()
                .and_then(|attributes| schema.shape.expiry_time_us(&attributes, item.written_us))
                .is_some_and(|expires_at_us| expires_at_us <= now_us)
        })
    }
}

/// Records when a leader wrote items with short TTLs, on its monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct LeaseTracker {
    /// When this member became the leader.
    leader_since_ms: u64,
    buckets: VecDeque<LeaseBucket>,
}

/// A range of item versions that were written at or shortly before `last_write_ms`.
#[derive(Debug)]
struct LeaseBucket {
    first_version: Version,
    last_version: Version,
    first_write_ms: u64,
    last_write_ms: u64,
}

impl LeaseTracker {
    /// Restarts all leases, because a new leader does not know when they began.
    pub fn on_became_leader(&mut self, now_ms: u64) {
        self.leader_since_ms = now_ms;
        self.buckets.clear();
    }

    /// Records the write of an item with a TTL. Long TTLs are not tracked.
    pub fn record_write(
        &mut self,
        now_ms: u64,
        version: Version,
        (now_us, expires_at_us): (u64, u64),
    ) {
        if expires_at_us.saturating_sub(now_us) > MAX_LEASE_TTL_US {
            return;
        }
        let is_past_max_lease =
            |bucket: &mut LeaseBucket| bucket.last_write_ms + MAX_LEASE_TTL_US / 1_000 < now_ms;
        while self.buckets.pop_front_if(is_past_max_lease).is_some() {}
        match self.buckets.back_mut() {
            Some(bucket) if now_ms < bucket.first_write_ms + LEASE_BUCKET_MS => {
                (bucket.last_version, bucket.last_write_ms) = (version, now_ms);
            }
            _ => self.buckets.push_back(LeaseBucket {
                first_version: version,
                last_version: version,
                first_write_ms: now_ms,
                last_write_ms: now_ms,
            }),
        }
    }

    /// Returns true if the item has expired by the cluster time `now_us` and, for a short TTL, also
    /// by the monotonic clock.
    pub fn is_expired(&self, item: &Item, now_ms: u64, now_us: u64) -> bool {
        let Some(expires_at_us) =
            item.expires_at_us.filter(|expires_at_us| *expires_at_us <= now_us)
        else {
            return false;
        };
        let ttl_us = expires_at_us.saturating_sub(item.written_us);
        if ttl_us > MAX_LEASE_TTL_US || is_planted(PlantedBug::LockExpiresByWallClock) {
            return true;
        }
        let position = (self.buckets).partition_point(|bucket| bucket.last_version < item.version);
        let item_bucket = self.buckets.get(position);
        let item_bucket = item_bucket.filter(|bucket| bucket.first_version <= item.version);
        let lease_start_ms = match item_bucket {
            Some(bucket) => bucket.last_write_ms,
            None if is_planted(PlantedBug::LockTtlNotRestarted) => return true,
            None => self.leader_since_ms,
        };
        now_ms >= lease_start_ms + ttl_us.div_ceil(1_000)
    }
}

/// The state of a node's background search for expired items.
#[derive(Debug)]
pub(crate) struct ExpirySweep {
    /// The earliest expiry time, in microseconds since the Unix epoch, or `None` if no item has a
    /// TTL.
    next_expiry_us: Option<u64>,
    /// The earliest expiry time among the items written since the last store query began.
    earliest_new_expiry_us: Option<u64>,
    is_query_in_flight: bool,
    /// The expiry time at which the next store query starts.
    cursor_us: u64,
    /// The earliest time for the next store query, on the monotonic clock.
    pub next_query_ms: u64,
}

impl Default for ExpirySweep {
    /// Starts with a sweep due immediately, since no expiry times are known after startup.
    fn default() -> Self {
        ExpirySweep {
            next_expiry_us: Some(0),
            earliest_new_expiry_us: None,
            is_query_in_flight: false,
            cursor_us: 0,
            next_query_ms: 0,
        }
    }
}

impl ExpirySweep {
    /// Records the expiry time of a newly stored item.
    pub fn record_expiry(&mut self, expires_at_us: u64) {
        let min_with_new_expiry =
            |current_expiry_us: Option<u64>| {
                Some(current_expiry_us.map_or(expires_at_us, |current_expiry_us| {
                    current_expiry_us.min(expires_at_us)
                }))
            };
        self.next_expiry_us = min_with_new_expiry(self.next_expiry_us);
        self.earliest_new_expiry_us = min_with_new_expiry(self.earliest_new_expiry_us);
    }

    /// Returns true if the store should be queried for expired items now.
    fn is_due(&self, now_ms: u64, now_us: u64) -> bool {
        let has_expired =
            self.next_expiry_us.is_some_and(|next_expiry_us| next_expiry_us <= now_us);
        has_expired && !self.is_query_in_flight && now_ms >= self.next_query_ms
    }

    /// Schedules the next query from the store's result, which is sorted by expiry time.
    fn on_query_result(
        &mut self,
        now_ms: u64,
        now_us: u64,
        expiries: &[(u64, Partition, ItemKey)],
    ) {
        self.is_query_in_flight = false;
        let expired_count =
            expiries.partition_point(|(expires_at_us, ..)| *expires_at_us <= now_us);
        if let (true, Some((last_expiry_us, ..))) =
            (expired_count == EXPIRY_BATCH_SIZE, expiries.last())
        {
            // The batch is full, so continue the query from the last expiry time. If that would
            // repeat the same query, advance the cursor by one microsecond; a later sweep finds the
            // skipped items.
            let is_cursor_unchanged = *last_expiry_us == self.cursor_us;
            self.cursor_us = last_expiry_us + u64::from(is_cursor_unchanged);
            return;
        }
        let is_first_batch = self.cursor_us == 0;
        self.cursor_us = 0;
        if expired_count > 0 || !is_first_batch {
            self.next_query_ms = now_ms + SWEEP_RETRY_MS;
            return;
        }
        let next_expiry_us = expiries.first().map(|(expires_at_us, ..)| *expires_at_us);
        self.next_expiry_us = next_expiry_us.into_iter().chain(self.earliest_new_expiry_us).min();
    }
}

/// Queries the store for expired items, if any are expected.
pub(crate) fn tick(ctx: &mut GroupContext) {
    let (now_ms, now_us) = (ctx.now_ms(), ctx.cluster_time_us);
    let sweep = &mut ctx.expiry_sweep;
    if ctx.bootstrap_id == 0 || !sweep.is_due(now_ms, now_us) {
        return;
    }
    (sweep.is_query_in_flight, sweep.earliest_new_expiry_us) = (true, None);
    let request =
        StrictStoreRequest::NextExpiries { from_us: sweep.cursor_us, limit: EXPIRY_BATCH_SIZE };
    ctx.submit_to_store(request, Job::FindExpired);
}

/// Issues a read for each expired item that the store has reported. The read makes the group's
/// leader log the item's deletion.
pub(crate) fn on_expiries_read(
    ctx: &mut GroupContext,
    groups: &mut LocalGroups,
    reply: StorageResult,
) {
    let (now_ms, now_us) = (ctx.now_ms(), ctx.cluster_time_us);
    let expiries = match reply {
        Ok(StrictStoreReply::Expiries(expiries)) => expiries,
        // Retry the query later without logging: the store logs its own errors.
        _ => {
            ctx.expiry_sweep.is_query_in_flight = false;
            ctx.expiry_sweep.next_query_ms = now_ms + SWEEP_RETRY_MS;
            return;
        }
    };
    ctx.expiry_sweep.on_query_result(now_ms, now_us, &expiries);

    for (_, partition, key) in
        expiries.into_iter().filter(|(expires_at_us, ..)| *expires_at_us <= now_us)
    {
        if ctx.ttl_settings.is_disabled(key.table()) {
            continue;
        }
        let Some(group) = groups.get_or_start(ctx, partition) else {
            continue;
        };
        let leader = group.core.raft.leader();
        if group.core.is_leader || leader.is_none_or(|leader| ctx.down_nodes.contains(&leader.node))
        {
            group.serve(ctx, internal_read(ctx, partition, key));
        }
    }
}

/// Creates a read request that has no client.
fn internal_read(ctx: &GroupContext, partition: Partition, key: ItemKey) -> PendingRequest {
    let request =
        Request { partition, key, kind: RequestKind::Get, attempt: RequestAttempt::WITHOUT_ID };
    PendingRequest {
        // RPC id 0 is reserved for internal reads; client requests have higher ids.
        sender: RequestSender { node: ctx.me.node, rpc_id: 0 },
        request: Arc::new(request),
        deadline_ms: ctx.now_ms() + SWEEP_RETRY_MS,
        _permit: None,
        turn: None,
    }
}
