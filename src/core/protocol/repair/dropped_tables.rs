//! Deletes the rows of dropped tables.
//!
//! The catalog keeps the ids of dropped tables permanently, and no request can address their items,
//! so each node deletes the rows without coordination. A *sweep* visits their key ranges in every
//! partition: at startup, after a drop, and after a late write. It does not need the Merkle trees,
//! which a node with a full disk may be unable to build.
//!
//! The listed rows wait in a [window](super::removal_window), and are deleted in storage order if they
//! share pages. That scatters the updates of the key index, which pays only in large commits. So under
//! client load or on a full disk, each page of the listing is deleted at once.
//!
//! Guarantees: a sweep reads at most one row of other tables per table and partition. Rows of unknown
//! tables are kept, because a write may arrive before the catalog update that creates its table.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::StateHash;

use super::budget::{BackgroundTask, StepTiming};
use super::removal_window::RemovalWindow;
use super::storage_order::{DELETION_BYTES, DELETION_ROWS, deletion_requests, file_of};
use crate::effect::{LeafBatch, MerkleLeaf, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job};

/// Maximum rows per step in key order, which blocks writes to their file for a few milliseconds.
const STEP_ROWS: usize = 256;
/// The same in any order while clients are active.
const THROTTLED_STEP_ROWS: usize = 64;
/// The size of the window, in deletions. It takes about 13 MB of memory with typical keys. With more,
/// each deletion would rewrite so many pages of the key index that key order could be cheaper.
const WINDOW_DELETIONS: usize = 32;
/// Delay after a store error.
const RETRY_DELAY_MS: u64 = 1_000;

/// A pass over all partitions.
struct Sweep {
    tables: BTreeSet<TableId>,
    /// The current partition and the remaining ones. Those of one file are adjacent.
    partitions: VecDeque<Partition>,
    table: TableId,
    after: Option<ItemKey>,
}

impl Sweep {
    /// Starts a sweep. Returns `None` if there is no table.
    fn new(tables: BTreeSet<TableId>, partition_count: u32, file_count: u32) -> Option<Self> {
        let table = *tables.first()?;
        let mut partitions: Vec<_> = (0..partition_count).map(Partition).collect();
        partitions.sort_by_key(|partition| file_of(*partition, file_count));
        let after = ItemKey::before_table(table);
        Some(Sweep { tables, partitions: partitions.into(), table, after })
    }

    /// Continues after a page that ended with this key, or in the next partition if there is none.
    fn continue_after(&mut self, key: Option<&ItemKey>) {
        let tables_from = |key: &ItemKey| (Bound::Included(key.table()), Bound::Unbounded);
        let next_table = key.and_then(|key| self.tables.range(tables_from(key)).next());
        if next_table.is_none() {
            self.partitions.pop_front();
        }
        self.table = *next_table.or(self.tables.first()).expect("a sweep has a table");
        let key = key.filter(|key| key.table() == self.table);
        self.after = key.cloned().or_else(|| ItemKey::before_table(self.table));
    }
}

/// The store requests in flight: a listing, a deletion, or one after the other.
struct Step {
    started_ms: u64,
    pending_count: usize,
    row_count: usize,
}

/// Finds and deletes the local rows of dropped tables.
#[derive(Default)]
pub(crate) struct DroppedTables {
    /// The dropped tables that have been queued since the node started.
    known_tables: BTreeSet<TableId>,
    /// The tables for the next sweep.
    queued_tables: BTreeSet<TableId>,
    sweep: Option<Sweep>,
    window: RemovalWindow<StateHash>,
    is_in_storage_order: bool,
    step: Option<Step>,
    not_before_ms: u64,
}

impl DroppedTables {
    /// Queues the tables that were dropped since the last call.
    pub fn on_tables_changed(&mut self, io: &mut Io<'_>) {
        let dropped_tables = io.cluster.dropped_tables().iter().copied();
        self.queued_tables.extend(dropped_tables.filter(|table| self.known_tables.insert(*table)));
    }

    /// Queues a table again if it was dropped before one of its rows was stored.
    pub fn on_row_stored(&mut self, table: TableId) {
        if self.known_tables.contains(&table) {
            self.queued_tables.insert(table);
        }
    }

    /// Lists or deletes the next rows, if there are any and the background budget allows.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        if self.step.is_some() || now_ms < self.not_before_ms {
            return;
        }
        if self.sweep.is_none() && self.window.is_empty() {
            let tables = std::mem::take(&mut self.queued_tables);
            self.sweep = Sweep::new(tables, ring.layout().partitions(), io.budget.file_count);
        }
        let has_work = self.sweep.is_some() || !self.window.is_empty();
        if !has_work || !io.budget.may_start_step(BackgroundTask::TableDrop, now_ms) {
            return;
        }
        io.budget.start_step(BackgroundTask::TableDrop, now_ms);
        let step = self.step.insert(Step { started_ms: now_ms, pending_count: 0, row_count: 0 });
        let Some(sweep) = self.sweep.as_ref().filter(|_| !self.window.is_draining()) else {
            return self.delete_next_rows(io);
        };
        step.pending_count += 1;
        let request = StoreRequest::ScanLeaves {
            partition: sweep.partitions[0],
            after: sweep.after.clone(),
            table: Some(sweep.table),
            limit: Limit::LeafScanRows.or(io.budget.step_size(STEP_ROWS, THROTTLED_STEP_ROWS)),
        };
        io.store(Job::FindDroppedRows, request);
    }

    /// Adds the listed rows of dropped tables to the window, and continues the sweep.
    pub fn on_leaves(&mut self, io: &mut Io<'_>, reply: StoreResult<LeafBatch>) {
        let LeafBatch { mut leaves, done } = reply.unwrap_or_else(|_| {
            self.retry_later(io);
            LeafBatch { leaves: Vec::new(), done: true }
        });
        let (Some(step), Some(sweep)) = (&mut self.step, &mut self.sweep) else {
            return;
        };
        step.row_count = leaves.len();
        let partition = sweep.partitions[0];
        sweep.continue_after(leaves.last().map(|leaf| &leaf.key).filter(|_| !done));
        leaves.retain(|leaf| sweep.tables.contains(&leaf.key.table()));
        self.sweep.take_if(|sweep| sweep.partitions.is_empty());

        if leaves.iter().any(|leaf| leaf.hash.is_none()) {
            io.queue_event(InternalEvent::ReloadTrees(partition));
        }
        for MerkleLeaf { key, hash, placement, .. } in leaves {
            if let Some(hash) = hash {
                self.window.push(partition, key, placement, hash);
            }
        }
        let max_rows = WINDOW_DELETIONS * Limit::TransferRows.or(DELETION_ROWS);
        if self.sweep.is_none() || self.window.is_full(max_rows) || needs_small_commits(io) {
            let file_count = io.budget.file_count;
            self.is_in_storage_order =
                !needs_small_commits(io) && self.window.shares_pages(file_count);
            if self.is_in_storage_order {
                self.window.sort(file_count);
            }
            self.delete_next_rows(io);
        }
        self.finish_request(io);
    }

    /// Handles the reply to one request of a deletion.
    pub fn on_deleted(&mut self, io: &mut Io<'_>, has_succeeded: bool) {
        if !has_succeeded {
            self.retry_later(io);
        }
        self.finish_request(io);
    }

    /// Adds the deletion of the window's next rows to the current step.
    fn delete_next_rows(&mut self, io: &mut Io<'_>) {
        let max_rows = if self.is_in_storage_order && !needs_small_commits(io) {
            Limit::TransferRows.or(DELETION_ROWS)
        } else {
            io.budget.step_size(STEP_ROWS, THROTTLED_STEP_ROWS)
        };
        let rows = self.window.take_commit(max_rows, DELETION_BYTES);
        let step = self.step.as_mut().expect("a step has started");
        step.pending_count += rows.len();
        step.row_count = step.row_count.max(rows.values().map(Vec::len).sum());
        for request in deletion_requests(rows) {
            io.store(Job::DeleteDroppedRows, request);
        }
    }

    /// Starts the next step if this request was the last of its step.
    fn finish_request(&mut self, io: &mut Io<'_>) {
        let Some(step) = &mut self.step else {
            return;
        };
        step.pending_count -= 1;
        if let Some(step) = self.step.take_if(|step| step.pending_count == 0) {
            let timing = StepTiming { started_ms: step.started_ms, now_ms: io.now.monotonic_ms };
            io.budget.finish_step(BackgroundTask::TableDrop, step.row_count, 0, timing);
            self.tick(io);
        }
    }

    /// Schedules another sweep, because the store failed to list or delete some rows.
    fn retry_later(&mut self, io: &Io<'_>) {
        self.queued_tables.clone_from(&self.known_tables);
        self.not_before_ms = io.now.monotonic_ms + RETRY_DELAY_MS;
    }
}

/// Returns whether a large commit would delay clients, or might not fit on the disk.
fn needs_small_commits(io: &Io<'_>) -> bool {
    io.budget.is_under_load() || io.is_disk_full()
}
