//! Purges the items of dropped tables.
//!
//! The node that drops a table has every group log the drop. From that entry on, the group rejects
//! requests for the table. All groups log that entry at once, so it deletes only a few items. The
//! leaders delete the others in rate-limited batches. The table's deduplication records are expired
//! once they are old enough.
//!
//! Guarantees: all members delete the same items at the same log index. The progress is part of the
//! replicated state, so the purge resumes after a leader change or restart. A failed scan is
//! retried, and corrupt rows are deleted without being repaired.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::range::KeyRange;

use crate::entry::{Command, Index, TableDrop};
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group::RaftGroup;
use crate::groups::group::leader_reads::LeaderRead;
use crate::groups::group_core::GroupCore;
use crate::groups::local_groups::LocalGroups;
use crate::groups::requests::response_queue::PendingResponse;
use crate::request::{RangeScan, RequestKind, Response, ScanProjection, WriteOutcome};
use crate::storage::{
    DroppedTables, StorageError, StorageResult, StoredGroup, StrictStoreReply, StrictStoreRequest,
};

/// The maximum number of items of a dropped table that one log entry deletes. Each may modify a
/// different page, and client writes wait behind the concurrent batches of all leaders.
const PURGE_BATCH_SIZE: u32 = 128;
/// The maximum total size of a dropped table's items that one log entry deletes. Large values take
/// longer to delete.
const PURGE_BATCH_BYTES: u32 = 1 << 20;
/// The maximum number and size of the items deleted by the log entry that drops a table. All groups
/// write that entry at once, so the limits are low: just enough to delete a small table without a
/// second entry.
const FIRST_BATCH_SIZE: u32 = 4;
const FIRST_BATCH_BYTES: u32 = 16 << 10;
/// How many groups of a node delete the items of dropped tables concurrently.
const MAX_CONCURRENT_PURGES: usize = 4;
/// The delay before a failed scan is retried, in milliseconds. Other groups purge in the meantime.
const SCAN_RETRY_DELAY_MS: u64 = 5_000;
/// The interval between purge batches, in milliseconds, which leaves time for client requests.
const PURGE_INTERVAL_MS: u64 = 50;
/// How often a node checks whether the deduplication records of dropped tables can expire, in
/// milliseconds.
const DEDUP_CHECK_INTERVAL_MS: u64 = 1_000;

/// A leader's volatile state for purging dropped tables.
#[derive(Debug, Default)]
pub(crate) struct GroupPurge {
    /// The tables whose drop this leader has proposed.
    proposed_drops: BTreeSet<TableId>,
    /// The log index of the last batch of deletions. The next batch starts once the store has
    /// applied that entry.
    last_batch_index: Index,
    /// When the scan is retried, or `None` if the last one succeeded.
    retry_at_ms: Option<u64>,
    /// True if the last scan hit a corrupt row, so that the next batch consists of corrupt rows.
    has_corrupt_rows: bool,
}

impl GroupPurge {
    /// Resets the state after a leadership change, since pending proposals may never commit.
    pub fn reset(&mut self) {
        *self = GroupPurge::default();
    }

    /// Returns true if a committed or proposed entry drops the table.
    pub(super) fn is_dropped(&self, core: &GroupCore, table: TableId) -> bool {
        core.state.dropped_tables.contains(table) || self.proposed_drops.contains(&table)
    }

    /// Proposes the deletion of the items that a scan found, or schedules a retry if it failed.
    pub fn on_scanned(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        table: TableId,
        pending_request: Option<PendingRequest>,
        reply: StorageResult,
    ) {
        let batch = match reply {
            Ok(StrictStoreReply::ScanPage(page)) => {
                (page.items.into_iter().map(|(key, _)| key).collect(), page.resume_after.is_none())
            }
            Ok(StrictStoreReply::CorruptRows { mut keys, resume_after, .. }) => {
                keys.retain(|key| key.table() == table);
                if keys.is_empty() {
                    return match resume_after {
                        Some(_) => find_corrupt_rows(core, ctx, table, resume_after),
                        None => self.schedule_retry(ctx, false),
                    };
                }
                (keys.into_iter().take(PURGE_BATCH_SIZE as usize).collect(), false)
            }
            // The scan failed, but a client is waiting for the drop. Log the drop without deleting
            // any items; later background batches delete them.
            _ if pending_request.is_some() => (BTreeSet::new(), false),
            reply => {
                if let (Err(error), None) = (&reply, self.retry_at_ms) {
                    ctx.log_store_fault(
                        "failed to scan a dropped table; its purge will be retried",
                        error,
                    );
                }
                // If the search for corrupt rows itself failed, return to the regular scan.
                let is_corrupt = matches!(reply, Err(StorageError::Corrupt(_)));
                return self.schedule_retry(ctx, is_corrupt && !self.has_corrupt_rows);
            }
        };
        (self.retry_at_ms, self.has_corrupt_rows) = (None, false);
        self.propose_drop(core, ctx, table, pending_request, batch);
    }

    fn schedule_retry(&mut self, ctx: &GroupContext, has_corrupt_rows: bool) {
        self.last_batch_index = 0;
        self.retry_at_ms = Some(ctx.now_ms() + SCAN_RETRY_DELAY_MS);
        self.has_corrupt_rows = has_corrupt_rows;
    }

    /// Proposes an entry that drops the table and deletes `keys`. `is_scan_complete` is true if the
    /// store holds no other items of the table.
    fn propose_drop(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        table: TableId,
        pending_request: Option<PendingRequest>,
        (mut keys, is_scan_complete): (BTreeSet<ItemKey>, bool),
    ) {
        // Include writes that the store has not applied yet. No write to the table can follow this
        // entry.
        let unapplied_items = core.overlay.items(&KeyRange::for_table(table), Index::MAX);
        let is_last_batch = is_scan_complete && unapplied_items.len() <= PURGE_BATCH_SIZE as usize;
        if is_last_batch {
            let unapplied_items =
                unapplied_items.into_iter().filter(|(_, (_, item))| item.is_some());
            keys.extend(unapplied_items.map(|(key, _)| key));
        }
        let table_drop = TableDrop {
            table,
            dropped_at_us: ctx.cluster_time_us,
            keys: keys.into_iter().collect(),
            is_last_batch,
        };
        let command = Command::DropTable(Arc::new(table_drop));
        let Some(index) = core.propose(ctx.now_ms(), command) else {
            self.last_batch_index = 0;
            if let Some(pending_request) = pending_request {
                core.park_request(ctx, pending_request);
            }
            return;
        };
        self.proposed_drops.insert(table);
        self.last_batch_index = index;
        let Some(pending_request) = pending_request else {
            return;
        };
        let version = core.overlay.version(index);
        let pending_response = PendingResponse {
            sender: pending_request.sender,
            response: Response::written(WriteOutcome::Done { version }),
            is_logged: true,
        };
        core.respond_after(ctx, index, 0, pending_response);
    }

    /// Returns true if the request accesses a dropped table and must be rejected.
    pub(crate) fn targets_dropped_table(
        &self,
        core: &GroupCore,
        pending_request: &PendingRequest,
    ) -> bool {
        let request = &pending_request.request;
        match &request.kind {
            RequestKind::DropTable => false,
            RequestKind::Transact(transaction) => {
                let mut parts = transaction.parts.iter();
                parts.any(|part| self.is_dropped(core, part.key.table()))
            }
            _ => self.is_dropped(core, request.key.table()),
        }
    }
}

/// Tracks the groups of a node that still hold data of dropped tables.
#[derive(Debug, Default)]
pub(crate) struct PurgeScheduler {
    groups: BTreeSet<Partition>,
    /// When the next batch of dropped tables' data is due to be deleted.
    due_ms: u64,
    /// When the previous batches were started.
    last_run_ms: u64,
    /// True if the store should run a garbage collection pass.
    needs_gc: bool,
    is_gc_running: bool,
}

impl PurgeScheduler {
    /// Finds the unfinished purges in the groups' stored state.
    pub fn new<'s>(groups: impl Iterator<Item = &'s StoredGroup>) -> Self {
        let mut purges = PurgeScheduler::default();
        for stored_group in groups {
            if has_data_to_purge(&stored_group.dropped_tables, stored_group.dedup_horizon_us) {
                purges.groups.insert(stored_group.group);
            }
            // Run garbage collection again, in case the node stopped during the last pass.
            purges.needs_gc |= !stored_group.dropped_tables.is_empty();
        }
        purges
    }

    /// Schedules a purge of the group and a garbage collection pass.
    pub fn schedule_purge(&mut self, group: Partition) {
        self.groups.insert(group);
        self.schedule_garbage_collection();
    }

    /// Schedules a garbage collection pass of the store.
    pub fn schedule_garbage_collection(&mut self) {
        (self.needs_gc, self.due_ms) = (true, self.last_run_ms + PURGE_INTERVAL_MS);
    }

    /// Returns true if the next batches may start. They wait for the previous garbage collection
    /// step, which the store delays while it is behind with releasing the freed space.
    fn is_due(&self, now_ms: u64) -> bool {
        (!self.groups.is_empty() || self.needs_gc) && !self.is_gc_running && now_ms >= self.due_ms
    }

    /// Handles the result of a garbage collection pass, and schedules another unless it finished.
    pub(crate) fn on_garbage_collected(&mut self, reply: StorageResult) {
        self.is_gc_running = false;
        self.needs_gc |= !matches!(reply, Ok(StrictStoreReply::Done));
    }
}

/// Returns true if a group still has items or deduplication records of dropped tables.
fn has_data_to_purge(dropped_tables: &DroppedTables, dedup_horizon_us: u64) -> bool {
    dropped_tables.next_to_purge().is_some()
        || !dropped_tables.is_empty() && dropped_tables.last_drop_us() >= dedup_horizon_us
}

/// Advances the purges of dropped tables and the store's garbage collection, if due.
pub(crate) fn tick(ctx: &mut GroupContext, groups: &mut LocalGroups) {
    let now_ms = ctx.now_ms();
    if ctx.bootstrap_id == 0 || !ctx.purge_scheduler.is_due(now_ms) {
        return;
    }
    let partitions: Vec<Partition> = ctx.purge_scheduler.groups.iter().copied().collect();
    let mut active_purges = 0;
    for partition in partitions {
        if active_purges >= MAX_CONCURRENT_PURGES {
            break;
        }
        match groups.get_or_start(ctx, partition).and_then(|group| advance_purge(group, ctx)) {
            Some(is_busy) => active_purges += usize::from(is_busy),
            None => {
                ctx.purge_scheduler.groups.remove(&partition);
                ctx.purge_scheduler.needs_gc = true;
            }
        }
    }
    let purges = &mut ctx.purge_scheduler;
    purges.last_run_ms = now_ms;
    purges.due_ms = now_ms
        + if active_purges > 0 || purges.needs_gc {
            PURGE_INTERVAL_MS
        } else {
            DEDUP_CHECK_INTERVAL_MS
        };
    if purges.needs_gc {
        (purges.needs_gc, purges.is_gc_running) = (false, true);
        ctx.submit_to_store(StrictStoreRequest::CollectGarbage, Job::CollectGarbage);
    }
}

/// Scans for the next batch of a dropped table's items.
pub(crate) fn scan_dropped_table(
    core: &mut GroupCore,
    ctx: &mut GroupContext,
    table: TableId,
    pending_request: Option<PendingRequest>,
) {
    let background = pending_request.is_none();
    let read_request = StrictStoreRequest::Scan {
        group: core.id,
        scan: RangeScan {
            range: KeyRange::for_table(table),
            reverse: false,
            limit: if background { PURGE_BATCH_SIZE } else { FIRST_BATCH_SIZE },
            max_bytes: if background { PURGE_BATCH_BYTES } else { FIRST_BATCH_BYTES },
            // Only the keys are needed, but the values must count towards `max_bytes`.
            projection: ScanProjection::Values,
            background,
        },
    };
    core.submit_read(ctx, read_request, LeaderRead::DroppedTable(table, pending_request));
}

/// Searches the group for the keys of corrupt rows, which a regular scan cannot return.
fn find_corrupt_rows(
    core: &mut GroupCore,
    ctx: &mut GroupContext,
    table: TableId,
    after: Option<ItemKey>,
) {
    let read_request = StrictStoreRequest::FindCorruptRows { group: core.id, after };
    core.submit_read(ctx, read_request, LeaderRead::DroppedTable(table, None));
}

/// Continues purging the group's dropped tables if this member is the leader. Returns whether items
/// are being deleted, or `None` if the purge is complete.
fn advance_purge(group: &mut RaftGroup, ctx: &mut GroupContext) -> Option<bool> {
    let RaftGroup { core, purge, .. } = group;
    let dropped_tables = &core.state.dropped_tables;
    if !has_data_to_purge(dropped_tables, core.state.dedup_horizon_us) {
        return None;
    }
    let (table_to_purge, last_drop_us) =
        (dropped_tables.next_to_purge(), dropped_tables.last_drop_us());
    let is_backing_off = purge.retry_at_ms.is_some_and(|retry_ms| ctx.now_ms() < retry_ms);
    let table_to_purge = table_to_purge.filter(|_| !is_backing_off);
    let expire_before_us = ctx.dedup_expiry_limit_us;
    let should_expire_dedup_records =
        expire_before_us > last_drop_us && last_drop_us >= core.dedup_horizon.before_us();
    if table_to_purge.is_none() && !should_expire_dedup_records {
        return Some(false);
    }
    if !core.is_leader || !core.raft.can_serve() {
        if core.raft.leader().is_none() {
            core.request_election(ctx);
            group.execute_actions(ctx);
        }
        return Some(false);
    }
    if should_expire_dedup_records {
        core.propose_dedup_expiry(ctx.now_ms(), expire_before_us);
    }
    let can_start_next_batch =
        purge.last_batch_index <= core.store_applied_position.0 && !core.overlay.is_full();
    if let (Some(table), true) = (table_to_purge, can_start_next_batch) {
        purge.last_batch_index = Index::MAX;
        if purge.has_corrupt_rows {
            find_corrupt_rows(core, ctx, table, None);
        } else {
            scan_dropped_table(core, ctx, table, None);
        }
    }
    group.execute_actions(ctx);
    Some(table_to_purge.is_some())
}
