//! Schedules hinted handoff (Dynamo, section 4.6).
//!
//! Guarantees: a hint is deleted only after its target has durably acknowledged the item. Each
//! target gets one batch at a time, so that a recovering node is not overloaded. Failed deliveries
//! are retried with exponential backoff.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::StateHash;

use crate::effect::{Hint, HintId};

/// Maximum hints per batch: up to 64 MiB with 1 MiB values, and typically tens of kilobytes.
pub const HINT_BATCH_SIZE: usize = 64;
/// Interval between checks for hints whose target is up.
pub const HINT_INTERVAL_MS: u64 = 1_000;
/// Time after which a batch of hints that the target has not fully acknowledged counts as failed.
pub const HINT_TIMEOUT_MS: u64 = 10_000;
/// Maximum backoff after repeated delivery failures. A full disk counts as such for longer after
/// each attempt, so its state does not change while it lacks writes.
pub const HINT_BACKOFF_MAX_MS: u64 = 20_000;

/// A hint that was delivered and can be deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeliveredHint {
    pub id: HintId,
    pub partition: Partition,
    pub key: ItemKey,
    /// The hash of the delivered state; `None` if the row must not be deleted with the hint.
    pub hash: Option<StateHash>,
}

#[derive(Default)]
struct HintTarget {
    /// Estimated number of stored hints for the target. The store is authoritative.
    hint_count: u64,
    retry_at_ms: u64,
    consecutive_failures: u32,
    /// When the last batch of hints for this target node started, on the monotonic clock.
    last_batch_started_ms: u64,
    batch: Option<HintBatch>,
}

struct HintBatch {
    unacknowledged_ids: BTreeSet<HintId>,
    delivered_hints: Vec<DeliveredHint>,
    deadline_ms: u64,
    has_failed: bool,
    /// The store is reading the batch, and nothing has been sent yet.
    is_loading: bool,
}

/// Tracks hint counts, in-flight batches and backoff per target node.
#[derive(Default)]
pub struct HintScheduler {
    targets: BTreeMap<NodeId, HintTarget>,
}

impl HintScheduler {
    /// Initializes the hint counts from the store at startup.
    pub fn set_initial_counts(&mut self, counts: &[(NodeId, u64)]) {
        for (node, count) in counts {
            self.targets.entry(*node).or_default().hint_count = *count;
        }
    }

    /// Records one new hint for each of `nodes`.
    pub fn on_hints_added(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.targets.entry(*node).or_default().hint_count += 1;
        }
    }

    /// Estimates the number of hints stored for `node`. May overcount, because overwriting an
    /// undelivered hint also increments the count.
    pub fn hint_count(&self, node: NodeId) -> u64 {
        self.targets.get(&node).map_or(0, |target| target.hint_count)
    }

    /// Estimates the total number of stored hints.
    pub fn total_hint_count(&self) -> u64 {
        self.targets.values().map(|target| target.hint_count).sum()
    }

    /// Resets the backoff of a target that has recovered.
    pub fn on_node_up(&mut self, node: NodeId) {
        if let Some(target) = self.targets.get_mut(&node) {
            target.retry_at_ms = 0;
            target.consecutive_failures = 0;
        }
    }

    /// Starts a batch for up to `max_targets` live targets, and returns the nodes whose hints must
    /// be loaded.
    pub fn start_due_batches(
        &mut self,
        now_ms: u64,
        max_targets: usize,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let mut due_targets: Vec<(u64, NodeId)> = self
            .targets
            .iter()
            .filter(|(node, target)| {
                target.hint_count > 0
                    && target.batch.is_none()
                    && now_ms >= target.retry_at_ms
                    && is_up(**node)
            })
            .map(|(node, target)| (target.last_batch_started_ms, *node))
            .collect();
        // Serve the least recently served target first, to prevent starvation.
        due_targets.sort_unstable();
        due_targets.truncate(max_targets);
        for (_, node) in &due_targets {
            if let Some(target) = self.targets.get_mut(node) {
                target.last_batch_started_ms = now_ms;
                target.batch = Some(HintBatch {
                    unacknowledged_ids: BTreeSet::new(),
                    delivered_hints: Vec::new(),
                    deadline_ms: now_ms + HINT_TIMEOUT_MS,
                    has_failed: false,
                    is_loading: true,
                });
            }
        }
        due_targets.into_iter().map(|(_, node)| node).collect()
    }

    /// Registers a batch loaded from the store. Returns the hints whose row no longer exists, which
    /// can be deleted without delivery.
    pub fn on_loaded(&mut self, node: NodeId, hints: &[Hint]) -> Vec<DeliveredHint> {
        let Some(target) = self.targets.get_mut(&node) else {
            return Vec::new();
        };
        if hints.is_empty() {
            target.hint_count = 0;
            target.batch = None;
            return Vec::new();
        }
        let Some(batch) = &mut target.batch else {
            return Vec::new();
        };
        batch.is_loading = false;
        let mut obsolete_hints = Vec::new();
        for hint in hints {
            if hint.row.is_some() {
                batch.unacknowledged_ids.insert(hint.id);
            } else {
                obsolete_hints.push(DeliveredHint {
                    id: hint.id,
                    partition: hint.partition,
                    key: hint.key.clone(),
                    hash: None,
                });
            }
        }
        // Leave the batch open even if there is nothing to send: `take_finished_batches` completes
        // it.
        obsolete_hints
    }

    /// Gives the target's current batch more time.
    pub fn extend_deadline(&mut self, node: NodeId, extra_ms: u64) {
        if let Some(batch) = self.targets.get_mut(&node).and_then(|target| target.batch.as_mut()) {
            batch.deadline_ms += extra_ms;
        }
    }

    /// Records the target's acknowledgement of a hint.
    pub fn on_delivered(&mut self, node: NodeId, delivered_hint: DeliveredHint) {
        if let Some(batch) = self.targets.get_mut(&node).and_then(|target| target.batch.as_mut())
            && batch.unacknowledged_ids.remove(&delivered_hint.id)
        {
            batch.delivered_hints.push(delivered_hint);
        }
    }

    /// Marks the batch as failed. `hint` is the undelivered hint, or `None` if loading the batch
    /// failed.
    pub fn on_failed(&mut self, node: NodeId, hint: Option<HintId>) {
        if let Some(batch) = self.targets.get_mut(&node).and_then(|target| target.batch.as_mut()) {
            batch.has_failed = true;
            match hint {
                Some(id) => {
                    batch.unacknowledged_ids.remove(&id);
                }
                None => {
                    batch.is_loading = false;
                    batch.unacknowledged_ids.clear();
                }
            }
        }
    }

    /// Removes finished and timed-out batches. Returns the start time and delivered hints of each.
    pub fn take_finished_batches(&mut self, now_ms: u64) -> Vec<(u64, Vec<DeliveredHint>)> {
        let mut finished_batches = Vec::new();
        for target in self.targets.values_mut() {
            let is_finished = target.batch.as_ref().is_some_and(|batch| {
                now_ms >= batch.deadline_ms
                    || (!batch.is_loading && batch.unacknowledged_ids.is_empty())
            });
            if !is_finished {
                continue;
            }
            let Some(batch) = target.batch.take() else {
                continue;
            };
            if batch.has_failed || !batch.unacknowledged_ids.is_empty() || batch.is_loading {
                let backoff_ms = HINT_INTERVAL_MS << target.consecutive_failures.min(5);
                target.retry_at_ms = now_ms + backoff_ms.min(HINT_BACKOFF_MAX_MS);
                target.consecutive_failures += 1;
            } else {
                target.consecutive_failures = 0;
            }
            target.hint_count =
                target.hint_count.saturating_sub(batch.delivered_hints.len() as u64).max(1);
            if !batch.delivered_hints.is_empty() {
                finished_batches.push((target.last_batch_started_ms, batch.delivered_hints));
            }
        }
        finished_batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_served_round_robin() {
        let nodes = ["x", "y", "z"].map(NodeId::from_name);
        let mut scheduler = HintScheduler::default();
        scheduler.set_initial_counts(&nodes.map(|node| (node, 1_000)));
        let mut scheduled_targets = Vec::new();
        for now_ms in 1..=6 {
            let due_targets = scheduler.start_due_batches(now_ms, 1, |_| true);
            assert_eq!(due_targets.len(), 1);
            scheduled_targets.extend(&due_targets);
            // Finish this hint batch, so that its target can be scheduled again.
            let hint = Hint {
                id: HintId { file: 0, sequence: now_ms as i64 },
                partition: Partition(0),
                key: ItemKey::new(kinfold_causality::id::TableId(1), b"k", None),
                row: None,
            };
            scheduler.on_loaded(due_targets[0], &[hint]);
            scheduler.take_finished_batches(now_ms);
        }
        let mut expected = nodes.to_vec();
        expected.sort_unstable();
        scheduled_targets[..3].sort_unstable();
        scheduled_targets[3..].sort_unstable();
        assert_eq!(
            (&scheduled_targets[..3], &scheduled_targets[3..]),
            (&expected[..], &expected[..])
        );
    }
}
