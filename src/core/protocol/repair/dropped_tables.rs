//! Deletes the rows of dropped tables.
//!
//! The catalog keeps the ids of dropped tables permanently, and no request can address their items,
//! so each node deletes the rows without coordination. A *sweep* visits their key ranges in every
//! partition: at startup, after a drop, and after a late write. It does not need the Merkle trees,
//! which a node with a full disk may be unable to build.
//!
//! Guarantees: a sweep reads about as many rows of other tables as it deletes, plus one per table and
//! partition. Rows of unknown tables are kept, because a write may arrive before the catalog update
//! that creates its table.

use std::collections::BTreeSet;
use std::ops::Bound;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::limits::Limit;

use super::budget::{BackgroundTask, StepTiming};
use crate::effect::{LeafBatch, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job};

/// Maximum rows deleted per step, which blocks writes to their file for a few milliseconds.
const STEP_ROWS: usize = 256;
/// The same while clients are active.
const THROTTLED_STEP_ROWS: usize = 64;
/// Delay after a store error.
const RETRY_DELAY_MS: u64 = 1_000;

/// A pass over all partitions.
struct Sweep {
    tables: BTreeSet<TableId>,
    partition: Partition,
    after: Option<ItemKey>,
    /// The size of the next step. It doubles while the rows belong to dropped tables.
    step_rows: usize,
}

impl Sweep {
    /// Continues at the first of the tables after `previous`, or else in the next partition.
    fn skip_to_next_table(&mut self, previous: Bound<TableId>) {
        let next_table = self.tables.range((previous, Bound::Unbounded)).next();
        self.partition.0 += u32::from(next_table.is_none());
        let table = next_table.or(self.tables.first());
        (self.after, self.step_rows) = (table.copied().and_then(ItemKey::before_table), 1);
    }
}

/// Finds and deletes the local rows of dropped tables.
#[derive(Default)]
pub(crate) struct DroppedTables {
    /// The dropped tables that have been queued since the node started.
    known_tables: BTreeSet<TableId>,
    /// The tables for the next sweep.
    queued_tables: BTreeSet<TableId>,
    sweep: Option<Sweep>,
    /// When the scan in flight started.
    scan_started_ms: Option<u64>,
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

    /// Lists the next rows, if a sweep is needed and the background budget allows.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        if self.scan_started_ms.is_some() || now_ms < self.not_before_ms {
            return;
        }
        self.sweep.take_if(|sweep| sweep.partition.0 >= ring.layout().partitions());
        if self.sweep.is_none() && !self.queued_tables.is_empty() {
            let tables = std::mem::take(&mut self.queued_tables);
            let mut sweep = Sweep { tables, partition: Partition(0), after: None, step_rows: 1 };
            sweep.skip_to_next_table(Bound::Unbounded);
            self.sweep = Some(sweep);
        }
        if let Some(Sweep { partition, after, step_rows, .. }) = &self.sweep
            && io.budget.may_start_step(BackgroundTask::TableDrop, now_ms)
        {
            io.budget.start_step(BackgroundTask::TableDrop, now_ms);
            self.scan_started_ms = Some(now_ms);
            let limit = io.budget.step_size(STEP_ROWS, THROTTLED_STEP_ROWS).min(*step_rows);
            let (partition, after, limit) =
                (*partition, after.clone(), Limit::LeafScanRows.or(limit));
            io.store(Job::FindDroppedRows, StoreRequest::ScanLeaves { partition, after, limit });
        }
    }

    /// Deletes the listed rows of dropped tables, and continues the sweep.
    pub fn on_leaves(&mut self, io: &mut Io<'_>, reply: StoreResult<LeafBatch>) {
        let (Some(started_ms), Some(sweep)) = (self.scan_started_ms.take(), &mut self.sweep) else {
            return;
        };
        let timing = StepTiming { started_ms, now_ms: io.now.monotonic_ms };
        let row_count = reply.as_ref().map_or(0, |batch| batch.leaves.len());
        io.budget.finish_step(BackgroundTask::TableDrop, row_count, 0, timing);
        let Ok(LeafBatch { mut leaves, done }) = reply else {
            sweep.skip_to_next_table(Bound::Excluded(TableId(u64::MAX)));
            return self.on_failure(io);
        };

        let partition = sweep.partition;
        match leaves.last().map(|leaf| &leaf.key).filter(|_| !done) {
            Some(key) if sweep.tables.contains(&key.table()) => {
                (sweep.after, sweep.step_rows) =
                    (Some(key.clone()), STEP_ROWS.min(2 * sweep.step_rows));
            }
            key => sweep
                .skip_to_next_table(Bound::Excluded(key.map_or(TableId(u64::MAX), ItemKey::table))),
        }

        leaves.retain(|leaf| sweep.tables.contains(&leaf.key.table()));
        if leaves.iter().any(|leaf| leaf.hash.is_none()) {
            io.queue_event(InternalEvent::ReloadTrees(partition));
        }
        let items: Vec<_> =
            leaves.into_iter().filter_map(|leaf| Some((leaf.key, leaf.hash?))).collect();
        if !items.is_empty() {
            let request = StoreRequest::DeleteRows { partition, items, hints: true };
            io.store(Job::DeleteDroppedRows, request);
        }
        self.tick(io);
    }

    /// Schedules another sweep, because the store failed to list or delete some rows.
    pub fn on_failure(&mut self, io: &mut Io<'_>) {
        self.queued_tables.clone_from(&self.known_tables);
        self.not_before_ms = io.now.monotonic_ms + RETRY_DELAY_MS;
    }
}
