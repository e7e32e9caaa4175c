//! Purges the items of dropped tables.
//!
//! The node that drops a table has every group log the drop. From that entry on, the group rejects
//! requests for the table. The entry lists the first batch of items to delete, and the leader
//! deletes any others in further batches. The table's deduplication records are expired once they
//! are old enough.
//!
//! Guarantees: all members delete the same items at the same log index. The progress is part of the
//! replicated state, so the purge resumes after a leader change or restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::range::KeyRange;

use crate::entry::{Command, Index, TableDrop};
use crate::evaluate::DEDUP_RETENTION_US;
use crate::groups::RaftGroups;
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group::{RaftGroup, send_responses};
use crate::groups::requests::response_queue::PendingResponse;
use crate::groups::requests::{DEDUP_EXPIRY_INTERVAL_US, reject};
use crate::request::{
    RangeScan, RangeScanPage, RequestKind, Response, ScanProjection, WriteOutcome,
};
use crate::storage::{
    DroppedTables, StorageResult, StoredGroup, StrictStoreReply, StrictStoreRequest,
};

/// The item count and approximate key bytes that one log entry deletes: a millisecond or two of
/// disk time.
const PURGE_BATCH_SIZE: u32 = 500;
const PURGE_BATCH_BYTES: u32 = 64 << 10;
/// How many groups of a node purge items concurrently.
const MAX_CONCURRENT_PURGES: usize = 8;
/// The interval between purge batches, in milliseconds, which leaves time for client requests.
const PURGE_INTERVAL_MS: u64 = 50;
/// How often a node checks whether the deduplication records of dropped tables can expire, in
/// milliseconds.
const DEDUP_CHECK_INTERVAL_MS: u64 = 1_000;

/// A leader's volatile state for purging dropped tables.
#[derive(Debug, Default)]
pub(crate) struct GroupPurge {
    /// The tables whose drop this leader has proposed.
    proposed: BTreeSet<TableId>,
    /// The log index of the last purge batch. The next batch starts once the store has applied it.
    last_batch_index: Index,
}

impl GroupPurge {
    /// Resets the state after a leadership change, since pending proposals may never commit.
    pub fn reset(&mut self) {
        self.proposed.clear();
        self.last_batch_index = 0;
    }
}

/// Tracks the groups of a node that still hold data of dropped tables.
#[derive(Debug, Default)]
pub(crate) struct PurgeScheduler {
    groups: BTreeSet<Partition>,
    /// When the next purge step is due.
    due_ms: u64,
    /// True if the store should run a garbage collection pass.
    needs_gc: bool,
    is_gc_running: bool,
}

impl PurgeScheduler {
    /// Finds the unfinished purges in the groups' stored state.
    pub fn new<'s>(groups: impl Iterator<Item = &'s StoredGroup>) -> Self {
        let mut purges = PurgeScheduler::default();
        for stored in groups {
            if has_data_to_purge(&stored.dropped_tables, stored.dedup_horizon_us) {
                purges.groups.insert(stored.group);
            }
            // The node may have stopped during garbage collection.
            purges.needs_gc |= !stored.dropped_tables.is_empty();
        }
        purges
    }

    /// Schedules a purge of the group and a garbage collection pass.
    pub fn add(&mut self, group: Partition) {
        self.groups.insert(group);
        (self.needs_gc, self.due_ms) = (true, 0);
    }

    fn is_due(&self, now_ms: u64) -> bool {
        (!self.groups.is_empty() || self.needs_gc) && now_ms >= self.due_ms
    }
}

/// Returns true if a group still has items or deduplication records of dropped tables.
fn has_data_to_purge(dropped_tables: &DroppedTables, dedup_horizon_us: u64) -> bool {
    dropped_tables.next_to_purge().is_some()
        || !dropped_tables.is_empty() && dropped_tables.last_drop_us() >= dedup_horizon_us
}

impl RaftGroup {
    /// Returns true if a committed or proposed entry drops the table.
    pub(crate) fn is_dropped(&self, table: TableId) -> bool {
        self.state.dropped_tables.contains(table) || self.purge.proposed.contains(&table)
    }

    /// Handles a request to drop the table of the request's key.
    pub(crate) fn drop_table(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let table = pending.request.key.table();
        self.scan_dropped_table(ctx, table, Some(pending));
    }

    /// Scans for the next batch of a dropped table's items.
    fn scan_dropped_table(
        &mut self,
        ctx: &mut GroupContext,
        table: TableId,
        pending: Option<PendingRequest>,
    ) {
        let read = StrictStoreRequest::Scan {
            group: self.id,
            scan: RangeScan {
                range: KeyRange::for_table(table),
                reverse: false,
                limit: PURGE_BATCH_SIZE,
                max_bytes: PURGE_BATCH_BYTES,
                projection: ScanProjection::Metadata,
                background: pending.is_none(),
            },
        };
        let job = Job::ScanDroppedTable { group: self.id, epoch: self.epoch, table, pending };
        let job_id = ctx.submit_to_store(read, job);
        self.overlay.begin_read(job_id);
    }

    /// Handles the scanned batch of a dropped table's items by proposing their deletion.
    pub fn on_dropped_table_scanned(
        &mut self,
        ctx: &mut GroupContext,
        job: u64,
        (epoch, table, pending): (u64, TableId, Option<PendingRequest>),
        reply: StorageResult,
    ) {
        match (reply, pending) {
            (_, pending) if epoch != self.epoch || !self.raft.can_serve() => {
                if let Some(pending) = pending {
                    self.dispatch_request(ctx, pending);
                }
            }
            (Ok(StrictStoreReply::ScanPage(page)), pending) => {
                self.propose_drop(ctx, table, pending, page)
            }
            (Err(error), Some(pending)) => reject(ctx, &pending, error.into()),
            // After a failed background read, the purge is left to the next leader.
            (_, _) => {}
        }
        self.overlay.end_read(job);
        self.execute_actions(ctx);
    }

    /// Proposes an entry that drops the table and deletes the scanned items.
    fn propose_drop(
        &mut self,
        ctx: &mut GroupContext,
        table: TableId,
        pending: Option<PendingRequest>,
        page: RangeScanPage,
    ) {
        let mut keys: BTreeSet<ItemKey> = page.items.into_iter().map(|(key, _)| key).collect();
        // Include writes that the store has not applied yet. No write to the table can follow this
        // entry.
        let newer = self.overlay.items(&KeyRange::for_table(table), Index::MAX);
        let is_last_batch = page.resume_after.is_none() && newer.len() <= PURGE_BATCH_SIZE as usize;
        if is_last_batch {
            let newer = newer.into_iter().filter(|(_, (_, item))| item.is_some());
            keys.extend(newer.map(|(key, _)| key));
        }
        let dropped = TableDrop {
            table,
            dropped_at_us: ctx.time_us,
            keys: keys.into_iter().collect(),
            is_last_batch,
        };
        let command = Command::DropTable(Arc::new(dropped));
        let proposed = self.raft.propose(ctx.now_ms(), command, &mut self.actions);
        let Some(index) = proposed else {
            self.purge.last_batch_index = 0;
            if let Some(pending) = pending {
                self.park(ctx, pending);
            }
            return;
        };
        self.last_proposed_index = index;
        self.purge.proposed.insert(table);
        self.purge.last_batch_index = index;
        let Some(pending) = pending else {
            return;
        };
        let version = self.overlay.version(index);
        let ready = PendingResponse {
            sender: pending.sender,
            response: Response::Written {
                outcome: WriteOutcome::Done { version },
                returned_item: None,
            },
            is_logged: true,
        };
        let mut released = Vec::new();
        self.responses.add(index, 0, ready, &mut released);
        send_responses(ctx, released);
    }

    /// Returns true if the request accesses a dropped table and must be rejected.
    pub(crate) fn targets_dropped_table(&self, pending: &PendingRequest) -> bool {
        let request = &pending.request;
        match &request.kind {
            RequestKind::DropTable => false,
            RequestKind::Transact(transaction) => {
                let mut parts = transaction.parts.iter();
                parts.any(|part| self.is_dropped(part.key.table()))
            }
            _ => self.is_dropped(request.key.table()),
        }
    }

    /// Runs the next purge step if this member is the leader. Returns whether it is deleting items,
    /// or `None` if the purge is complete.
    fn advance_purge(&mut self, ctx: &mut GroupContext) -> Option<bool> {
        let dropped_tables = &self.state.dropped_tables;
        if !has_data_to_purge(dropped_tables, self.state.dedup_horizon_us) {
            return None;
        }
        let (table_to_purge, last_drop_us) =
            (dropped_tables.next_to_purge(), dropped_tables.last_drop_us());
        let expire_before_us =
            (ctx.time_us).saturating_sub(DEDUP_RETENTION_US + DEDUP_EXPIRY_INTERVAL_US);
        let should_expire =
            expire_before_us > last_drop_us && last_drop_us >= self.proposed_dedup_horizon_us;
        if table_to_purge.is_none() && !should_expire {
            return Some(false);
        }
        if !self.is_leader || !self.raft.can_serve() {
            if self.raft.leader().is_none() {
                self.request_election(ctx);
                self.execute_actions(ctx);
            }
            return Some(false);
        }
        if should_expire {
            self.propose_dedup_expiry(ctx.now_ms(), expire_before_us);
        }
        let is_ready =
            self.purge.last_batch_index <= self.store_applied.0 && !self.overlay.is_full();
        if let (Some(table), true) = (table_to_purge, is_ready) {
            self.purge.last_batch_index = Index::MAX;
            self.scan_dropped_table(ctx, table, None);
        }
        self.execute_actions(ctx);
        Some(table_to_purge.is_some())
    }
}

impl RaftGroups {
    /// Advances the purges of dropped tables and the store's garbage collection, if due.
    pub(crate) fn tick_purges(&mut self) {
        let now_ms = self.ctx.now_ms();
        if self.ctx.bootstrap_id == 0 || !self.ctx.purges.is_due(now_ms) {
            return;
        }
        let groups: Vec<Partition> = self.ctx.purges.groups.iter().copied().collect();
        let mut active_purges = 0;
        for partition in groups {
            if active_purges >= MAX_CONCURRENT_PURGES {
                break;
            }
            let mut status = None;
            self.with_group(partition, |group, ctx| status = group.advance_purge(ctx));
            match status {
                Some(is_busy) => active_purges += usize::from(is_busy),
                None => {
                    self.ctx.purges.groups.remove(&partition);
                    self.ctx.purges.needs_gc = true;
                }
            }
        }
        let purges = &mut self.ctx.purges;
        purges.due_ms = now_ms
            + if active_purges > 0 || purges.needs_gc {
                PURGE_INTERVAL_MS
            } else {
                DEDUP_CHECK_INTERVAL_MS
            };
        if purges.needs_gc && !purges.is_gc_running {
            (purges.needs_gc, purges.is_gc_running) = (false, true);
            self.ctx.submit_to_store(StrictStoreRequest::CollectGarbage, Job::CollectGarbage);
        }
    }

    /// Handles the result of a garbage collection pass, and schedules another unless it finished.
    pub(crate) fn on_garbage_collected(&mut self, reply: StorageResult) {
        let purges = &mut self.ctx.purges;
        purges.is_gc_running = false;
        purges.needs_gc |= !matches!(reply, Ok(StrictStoreReply::Done));
    }
}
