//! Hinted handoff: delivers the writes that this node stored on behalf of unreachable replicas.
//!
//! [`hint`](crate::hint) chooses the next target. Guarantees: a hint is deleted only after
//! its target has stored the item durably, or if its row is [oversized](crate::replica::large_rows) and stays
//! on this node. Under client load, one batch is delivered at a time.

use std::collections::BTreeMap;

use kinfold_causality::id::NodeId;
use kinfold_causality::limits::Limit;
use kinfold_causality::time::Now;

use super::budget::{BackgroundTask, StepTiming};
use crate::effect::{Hint, StoreReply, StoreRequest, StoreResult};
use crate::hint::{DeliveredHint, HINT_BATCH_SIZE, HINT_INTERVAL_MS, HintScheduler};
use crate::io::{Io, Job, PendingRpc};
use crate::message::{Message, Rejection};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::large_rows::max_row_bytes;

/// Delivery state of the hints that this node holds for other nodes.
#[derive(Default)]
pub(crate) struct HintedHandoff {
    scheduler: HintScheduler,
    last_poll_ms: u64,
    /// Whether hints are ready for delivery, but are delayed by the throttling of background work.
    is_throttled: bool,
    /// Number of outstanding store requests to delete hints.
    deletes_in_flight: usize,
    /// Whether the hint counts have been loaded from the store.
    counts_loaded: bool,
    /// Monotonic time since which the hint backlog has been continuously non-empty.
    backlog_since_ms: Option<u64>,
}

impl HintedHandoff {
    /// Returns the approximate number of hints held for `node`.
    pub fn hint_count_for(&self, node: NodeId) -> u64 {
        self.scheduler.hint_count(node)
    }

    /// Returns the approximate total number of hints held.
    pub fn total_hint_count(&self) -> u64 {
        self.scheduler.total_hint_count()
    }

    /// Returns how long the hint backlog has been continuously non-empty, in milliseconds.
    pub fn backlog_age_ms(&self, now: Now) -> u64 {
        self.backlog_since_ms
            .map_or(0, |backlog_since_ms| now.monotonic_ms.saturating_sub(backlog_since_ms))
    }

    /// Records that one new hint was stored for each of `targets`.
    pub fn on_hints_stored(&mut self, io: &mut Io<'_>, targets: &[NodeId]) {
        io.counters.hints_stored += targets.len() as u64;
        self.scheduler.on_hints_added(targets);
    }

    /// Resumes hint delivery to a node that came back up.
    pub fn on_node_up(&mut self, node: NodeId) {
        self.scheduler.on_node_up(node);
    }

    /// Schedules a recount of hints after a corrupt row was replaced. The row's hints were skipped
    /// while it was unreadable, so they may be missing from the counts.
    pub fn on_row_repaired(&mut self) {
        self.counts_loaded = false;
    }

    /// Drives hint delivery. Returns true if this tick started a new hint polling interval.
    pub fn tick(&mut self, io: &mut Io<'_>) -> bool {
        let now_ms = io.now.monotonic_ms;
        let poll_due = now_ms >= self.last_poll_ms + HINT_INTERVAL_MS;
        if poll_due {
            self.last_poll_ms = now_ms;
            self.backlog_since_ms = match self.total_hint_count() {
                0 => None,
                _ => self.backlog_since_ms.or(Some(now_ms)),
            };
            if !self.counts_loaded && !io.has_pending_job(|job| matches!(job, Job::HintCount)) {
                self.request_counts(io);
            }
        }
        if poll_due || self.is_throttled {
            self.start_due_deliveries(io);
        }
        self.finish_batches(io);
        poll_due
    }

    /// Requests the number of hints per target node from the store.
    pub fn request_counts(&self, io: &mut Io<'_>) {
        io.store(Job::HintCount, StoreRequest::CountHints);
    }

    /// Handles the store's hint counts. A failed count is retried, because uncounted hints would
    /// not be delivered until the next restart.
    pub fn on_counts_loaded(&mut self, reply: StoreResult) {
        if let Ok(StoreReply::HintCounts(counts)) = reply {
            self.counts_loaded = true;
            self.scheduler.set_initial_counts(&counts);
        }
    }

    /// Loads the next batch of hints for every live target. Under client load, loads for one target
    /// at a time and only if the budget allows it.
    fn start_due_deliveries(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        self.is_throttled = false;
        if self.scheduler.total_hint_count() == 0 {
            return;
        }
        if !io.budget.may_start_step(BackgroundTask::HintedHandoff, now_ms) {
            self.is_throttled = true;
            return;
        }
        let membership = &io.cluster.membership;
        let max_targets = io.budget.step_size(usize::MAX, 1);
        // Hints for removed nodes are loaded too, so that they can be deleted.
        let due_targets = self.scheduler.start_due_batches(now_ms, max_targets, |node| {
            membership.is_removed(node)
                || membership.is_up(node) && membership.address(node).is_some()
        });
        // Try again on the next tick if `max_targets` was reached, since more nodes may have hints
        // due.
        self.is_throttled = !due_targets.is_empty() && due_targets.len() == max_targets;
        for target in due_targets {
            io.budget.start_step(BackgroundTask::HintedHandoff, now_ms);
            let request =
                StoreRequest::ReadHints { target, limit: Limit::HintBatch.or(HINT_BATCH_SIZE) };
            io.store(Job::HintBatch(target), request);
        }
    }

    /// Sends a batch of hints loaded from the store to `target`.
    pub fn on_batch_loaded(
        &mut self,
        io: &mut Io<'_>,
        target: NodeId,
        reply: StoreResult<Vec<Hint>>,
    ) {
        let Ok(mut hints) = reply else {
            return self.scheduler.on_failed(target, None);
        };
        if io.cluster.membership.is_removed(target) {
            // Discard the hints of a removed node. The new primaries get the items by partition
            // transfer, and any rows left here are handed off as misplaced.
            hints.iter_mut().for_each(|hint_id| hint_id.row = None);
        }
        // The hint of an oversized row would fail every batch. Discard it, and leave the row to
        // anti-entropy or the handoff of misplaced rows.
        for Hint { key, row, .. } in &mut hints {
            row.take_if(|row| io.check_row_size(target, key, &row.set).is_err());
        }
        self.scheduler.extend_deadline(target, io.extra_repair_timeout_ms());
        let obsolete_hints = self.scheduler.on_loaded(target, &hints);
        self.delete_hints(io, obsolete_hints);
        for Hint { id: hint_id, partition, key, row } in hints {
            let Some(row) = row else { continue };
            let delivered_hint = DeliveredHint {
                id: hint_id,
                partition,
                key: key.clone(),
                // Keep a row whose hint for another target may have been discarded.
                hash: (row.set.max_encoded_bytes() <= max_row_bytes()).then(|| row.set.hash()),
            };
            if is_planted(PlantedBug::HintDroppedEarly) {
                self.delete_hints(io, vec![delivered_hint.clone()]);
            }
            io.send_rpc(target, PendingRpc::Hint(delivered_hint), |id| Message::Write {
                id,
                partition,
                key,
                set: row.set,
                hint_for: None,
            });
        }
        self.finish_batches(io);
    }

    /// Handles the target's acknowledgement or rejection of a hinted write.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        target: NodeId,
        delivered_hint: DeliveredHint,
        response: Result<(), Rejection>,
    ) {
        match response {
            Ok(()) => {
                io.counters.hints_delivered += 1;
                self.scheduler.on_delivered(target, delivered_hint);
            }
            Err(_) => self.on_lost(target, &delivered_hint),
        }
        self.finish_batches(io);
    }

    /// Marks a hint's delivery as failed because the target will not respond.
    pub fn on_lost(&mut self, target: NodeId, delivered_hint: &DeliveredHint) {
        self.scheduler.on_failed(target, Some(delivered_hint.id));
    }

    /// Deletes the delivered hints of finished batches. The next batch is loaded once the deletion
    /// completes.
    fn finish_batches(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        for (started_ms, delivered_hints) in self.scheduler.take_finished_batches(now_ms) {
            let timing = StepTiming { started_ms, now_ms };
            io.budget.finish_step(BackgroundTask::HintedHandoff, delivered_hints.len(), 0, timing);
            self.delete_hints(io, delivered_hints);
        }
    }

    /// Deletes hints from the store. Also deletes a row together with its last hint, unless this
    /// node is a primary for the item in an active partition layout.
    fn delete_hints(&mut self, io: &mut Io<'_>, delivered_hints: Vec<DeliveredHint>) {
        let mut hints_by_file = BTreeMap::<u32, Vec<_>>::new();
        for DeliveredHint { id, partition, key, hash } in delivered_hints {
            let cluster = io.cluster;
            // Keep the row if its table or the ring is unknown.
            let is_misplaced = !cluster.write_rings().is_empty()
                && cluster.is_misplaced(partition, cluster.replication_factor_of(key.table()));
            let hint = (id, partition, key, hash.filter(|_| is_misplaced));
            hints_by_file.entry(id.file).or_default().push(hint);
        }
        for hints in hints_by_file.into_values() {
            self.deletes_in_flight += 1;
            io.store(Job::HintDrop, StoreRequest::DropHints { hints });
        }
    }

    /// Returns whether the store is deleting delivered hints, possibly with their rows.
    pub fn is_deleting_rows(&self) -> bool {
        self.deletes_in_flight > 0
    }

    /// Handles a completed hint deletion. The next batch is loaded only after all deletions finish;
    /// otherwise the same hints would be loaded again.
    pub fn on_hints_deleted(&mut self, io: &mut Io<'_>) {
        self.deletes_in_flight -= 1;
        if self.deletes_in_flight == 0 {
            self.start_due_deliveries(io);
        }
    }
}
