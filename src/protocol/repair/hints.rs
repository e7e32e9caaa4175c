//! Hinted handoff: delivers the writes that this node stored on behalf of unreachable replicas.
//!
//! [`hint`](super::super::hint) chooses the next target. Guarantees: a hint is deleted only after
//! its target has stored the item durably. Under client load, one batch is delivered at a time.

use std::collections::BTreeMap;

use super::super::effect::{Hint, StoreReply, StoreRequest, Stored};
use super::super::hint::{Delivered, Deliveries, HINT_BATCH, HINT_INTERVAL_MS};
use super::super::id::NodeId;
use super::super::io::{Asked, Io, Job};
use super::super::message::{Message, Refusal};
use super::super::sabotage::{Variant, broken};
use super::super::time::Now;
use super::budget::{Chore, Took};

/// Delivery state of the hints that this node holds for other nodes.
#[derive(Default)]
pub(crate) struct Hints {
    deliveries: Deliveries,
    looked_ms: u64,
    /// Whether hints are ready for delivery and wait only for the background budget.
    is_due: bool,
    /// Number of outstanding store requests to delete hints.
    drops: usize,
    /// Whether the hint counts have been loaded from the store.
    is_counted: bool,
    /// Monotonic time since which the hint backlog has been continuously non-empty.
    since_ms: Option<u64>,
}

impl Hints {
    /// Returns the approximate number of hints held for `node`.
    pub fn held(&self, node: NodeId) -> u64 {
        self.deliveries.held(node)
    }

    /// Returns the approximate total number of hints held.
    pub fn total(&self) -> u64 {
        self.deliveries.total()
    }

    /// Returns how long the hint backlog has been continuously non-empty, in milliseconds.
    pub fn waiting_ms(&self, now: Now) -> u64 {
        self.since_ms.map_or(0, |since_ms| now.monotonic_ms.saturating_sub(since_ms))
    }

    /// Records that one new hint was stored for each of `targets`.
    pub fn on_noted(&mut self, io: &mut Io<'_>, targets: &[NodeId]) {
        io.counters.hints_noted += targets.len() as u64;
        self.deliveries.on_added(targets);
    }

    /// Resumes hint delivery to a node that came back up.
    pub fn on_up(&mut self, node: NodeId) {
        self.deliveries.on_up(node);
    }

    /// Schedules a recount of hints after a corrupt row was replaced. The row's hints were skipped
    /// while it was unreadable, so they may be missing from the counts.
    pub fn on_mended(&mut self) {
        self.is_counted = false;
    }

    /// Drives hint delivery. Returns true once per polling interval, when it checks for deliverable
    /// hints.
    pub fn tick(&mut self, io: &mut Io<'_>) -> bool {
        let now_ms = io.now.monotonic_ms;
        let looks = now_ms >= self.looked_ms + HINT_INTERVAL_MS;
        if looks {
            self.looked_ms = now_ms;
            self.since_ms = match self.total() {
                0 => None,
                _ => self.since_ms.or(Some(now_ms)),
            };
            if !self.is_counted && !io.is_under_way(|job| matches!(job, Job::HintCount)) {
                self.count(io);
            }
        }
        if looks || self.is_due {
            self.deliver(io);
        }
        self.finish(io);
        looks
    }

    /// Requests the number of hints per target node from the store.
    pub fn count(&self, io: &mut Io<'_>) {
        io.store(Job::HintCount, StoreRequest::CountHints);
    }

    /// Handles the store's hint counts. A failed count is retried, because uncounted hints would
    /// not be delivered until the next restart.
    pub fn on_count(&mut self, reply: Stored) {
        if let Ok(StoreReply::HintCounts(counts)) = reply {
            self.is_counted = true;
            self.deliveries.on_counts(&counts);
        }
    }

    /// Loads the next batch of hints for every live target. Under client load, loads for one target
    /// at a time and only if the budget allows it.
    fn deliver(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        self.is_due = false;
        if self.deliveries.total() == 0 {
            return;
        }
        if !io.budget.may_begin(Chore::Hinting, now_ms) {
            self.is_due = true;
            return;
        }
        let membership = &io.cluster.membership;
        let most = io.budget.step_size(usize::MAX, 1);
        // Hints for removed nodes are loaded too, so that they can be deleted.
        let due = self.deliveries.due(now_ms, most, |node| {
            membership.is_removed(node)
                || membership.is_up(node) && membership.address(node).is_some()
        });
        // If the limit was reached, more targets may be due.
        self.is_due = !due.is_empty() && due.len() == most;
        for target in due {
            io.budget.begin(Chore::Hinting, now_ms);
            let request = StoreRequest::Hints { target, limit: HINT_BATCH };
            io.store(Job::HintBatch(target), request);
        }
    }

    /// Sends a batch of hints loaded from the store to `target`.
    pub fn on_loaded(&mut self, io: &mut Io<'_>, target: NodeId, reply: Stored) {
        let mut hints = match reply {
            Ok(StoreReply::Hints(hints)) => hints,
            Ok(other) => unreachable!("hints were asked for, not {other:?}"),
            Err(_) => return self.deliveries.on_failed(target, None),
        };
        if io.cluster.membership.is_removed(target) {
            // Discard the hints of a removed node. The new primaries get the items by partition
            // transfer, and any rows left here are handed off as misplaced.
            hints.iter_mut().for_each(|hint| hint.row = None);
        }
        let gone = self.deliveries.on_loaded(target, &hints);
        self.forget(io, gone);
        for Hint { id: hint, partition, key, row } in hints {
            let Some(row) = row else { continue };
            let delivered =
                Delivered { id: hint, partition, key: key.clone(), hash: Some(row.set.hash()) };
            if broken(Variant::HintDroppedEarly) {
                self.forget(io, vec![delivered.clone()]);
            }
            io.ask(target, Asked::Hint(delivered), |id| Message::Write {
                id,
                partition,
                key,
                set: row.set,
                hint_for: None,
            });
        }
        self.finish(io);
    }

    /// Handles the target's acknowledgement or rejection of a hinted write.
    pub fn on_answer(
        &mut self,
        io: &mut Io<'_>,
        target: NodeId,
        delivered: Delivered,
        answer: Result<(), Refusal>,
    ) {
        match answer {
            Ok(()) => {
                io.counters.hints_delivered += 1;
                self.deliveries.on_delivered(target, delivered);
            }
            Err(_) => self.on_lost(target, &delivered),
        }
        self.finish(io);
    }

    /// Marks a hint's delivery as failed because the target will not respond.
    pub fn on_lost(&mut self, target: NodeId, delivered: &Delivered) {
        self.deliveries.on_failed(target, Some(delivered.id));
    }

    /// Deletes the delivered hints of finished batches. The next batch is loaded once the store has
    /// deleted them.
    fn finish(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        for (begun_ms, delivered) in self.deliveries.take_done(now_ms) {
            let took = Took { begun_ms, now_ms };
            io.budget.on_done(Chore::Hinting, delivered.len(), 0, took);
            self.forget(io, delivered);
        }
    }

    /// Deletes hints from the store. If this node is not a primary of the item in any layout that
    /// receives writes, the row is deleted with its last hint.
    fn forget(&mut self, io: &mut Io<'_>, delivered: Vec<Delivered>) {
        let mut by_file = BTreeMap::<u32, Vec<_>>::new();
        for Delivered { id, partition, key, hash } in delivered {
            let cluster = io.cluster;
            // Keep the row if its table or the ring is unknown.
            let is_stray = !cluster.writing_rings().is_empty()
                && cluster.is_stray(partition, cluster.class_of(key.table()));
            let hint = (id, partition, key, hash.filter(|_| is_stray));
            by_file.entry(id.file).or_default().push(hint);
        }
        for hints in by_file.into_values() {
            self.drops += 1;
            io.store(Job::HintDrop, StoreRequest::DropHints { hints });
        }
    }

    /// Handles a completed hint deletion. The next batch is loaded only after all deletions finish;
    /// otherwise the same hints would be loaded again.
    pub fn on_forgotten(&mut self, io: &mut Io<'_>) {
        self.drops -= 1;
        if self.drops == 0 {
            self.deliver(io);
        }
    }
}
