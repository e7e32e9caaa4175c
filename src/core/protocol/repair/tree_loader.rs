//! Loads a node's Merkle trees from the store, one table and partition at a time.
//!
//! Guarantees: the trees track the rows as [`trees`](crate::trees) describes. Each load of a
//! partition reports its corrupt rows.

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::limits::Limit;

use super::budget::{BackgroundTask, StepTiming};
use crate::effect::{StoreError, StoreRequest, StoreResult, TableTree, TreePage};
use crate::io::{InternalEvent, Io, Job};
use crate::trees::MerkleTrees;

/// Number of rows per step while the store recovers its leaf index. A step blocks writes to the
/// partition's file for a few milliseconds.
const RECOVERY_STEP_ROWS: usize = 1_024;
/// The same while clients are active: a fraction of a millisecond.
const THROTTLED_RECOVERY_STEP_ROWS: usize = 128;
/// Delay after a store error, so that a failing store is not retried in a busy loop.
const RETRY_DELAY_MS: u64 = 100;
/// Time for which trees may be missing before the status reports it. A normal start needs less.
const REPORT_DELAY_MS: u64 = 10_000;

/// Owns a node's Merkle trees and the store requests that load them.
#[derive(Default)]
pub(crate) struct TreeLoader {
    pub trees: MerkleTrees,
    /// The partition, first table id and start time of the request in flight.
    request: Option<(Partition, TableId, u64)>,
    /// The corrupt rows of the partition that is being loaded.
    corrupt_keys: Vec<ItemKey>,
    not_before_ms: u64,
    /// Since when some trees have been missing.
    incomplete_since_ms: Option<u64>,
}

impl TreeLoader {
    /// Returns the number of partitions without trees, or 0 while that is expected to be brief.
    pub fn overdue_count(&self, now_ms: u64) -> usize {
        let is_overdue = self.trees.blocked_partitions().next().is_some()
            || self
                .incomplete_since_ms
                .is_some_and(|since_ms| now_ms >= since_ms + REPORT_DELAY_MS);
        if is_overdue { self.trees.unbuilt_count() } else { 0 }
    }

    /// Requests the next tree, if one is needed and the background budget allows.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if let Some(ring) = io.cluster.ring() {
            self.trees.set_partition_count(ring.layout().partitions());
        }
        let now_ms = io.now.monotonic_ms;
        self.incomplete_since_ms =
            self.incomplete_since_ms.or(Some(now_ms)).filter(|_| self.trees.unbuilt_count() > 0);
        if self.request.is_none()
            && now_ms >= self.not_before_ms
            && self.trees.needs_load()
            && io.budget.may_start_step(BackgroundTask::TreeLoad, now_ms)
            && let Some((partition, from)) = self.trees.next_load()
        {
            io.budget.start_step(BackgroundTask::TreeLoad, now_ms);
            let max_rows = io.budget.step_size(RECOVERY_STEP_ROWS, THROTTLED_RECOVERY_STEP_ROWS);
            let max_rows = Limit::LeafScanRows.or(max_rows);
            self.request = Some((partition, from, now_ms));
            io.store(Job::LoadTree, StoreRequest::LoadTree { partition, from, max_rows });
        }
    }

    /// Handles the store's reply, and requests the next tree. Returns the tree that was loaded, if
    /// any.
    pub fn on_reply(
        &mut self,
        io: &mut Io<'_>,
        reply: StoreResult<TreePage>,
    ) -> Option<(Partition, TableTree)> {
        let (partition, from, started_ms) = self.request.take()?;
        let now_ms = io.now.monotonic_ms;
        let (mut row_count, mut loaded_tree) = (0, None);
        match reply {
            Ok(TreePage::Loaded { tree, corrupt_keys }) => {
                if from == TableId(0) {
                    self.corrupt_keys = corrupt_keys;
                }
                let cluster = io.cluster;
                let replication_factor_of = |table| cluster.replication_factor_of(table);
                if let Some(result) = self.trees.on_tree(tree.as_ref(), replication_factor_of) {
                    io.counters.partitions_scrubbed += 1;
                    io.counters.trees_corrected += u64::from(result.had_diverged);
                    let corrupt_keys = std::mem::take(&mut self.corrupt_keys);
                    io.queue_event(InternalEvent::CorruptRowsFound(partition, corrupt_keys));
                }
                loaded_tree = tree.map(|tree| (partition, tree));
            }
            Ok(TreePage::Recovering { rows_read }) => {
                row_count = rows_read;
                self.trees.unload(partition);
            }
            Err(error) => {
                self.trees.on_load_failed();
                if error == StoreError::Full && self.trees.block(partition) {
                    io.queue_event(InternalEvent::IndexBlocked(partition));
                }
                self.not_before_ms = now_ms + RETRY_DELAY_MS;
            }
        }
        let timing = StepTiming { started_ms, now_ms };
        io.budget.finish_step(BackgroundTask::TreeLoad, row_count, 0, timing);
        self.tick(io);
        loaded_tree
    }
}
