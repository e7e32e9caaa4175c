//! Records how the simulated stores handled client writes. The invariant checks use these records
//! to tell whether a failure is explained by a documented limitation.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::StateHash;

/// Identifies a change log by store incarnation (the log id in cursors) and database file.
type ChangeLogId = (u64, u32);

/// Store-internal events that clients cannot observe. Memory use grows with the length of the run.
#[derive(Debug, Default)]
pub(super) struct StoreAudit {
    /// Simulation time at which each client write was first executed, keyed by the write's dot
    /// (unique write id).
    dot_created_ms: BTreeMap<Dot, u64>,
    /// Values written by a coordinator whose estimate of cluster time was behind the true time.
    slow_clock_values: BTreeSet<Bytes>,
    /// The position of each written value in the order of first execution.
    execution_order: BTreeMap<Bytes, usize>,
    /// The highest sequence number that each change log ever assigned, across rollbacks.
    highest_sequences: BTreeMap<ChangeLogId, u64>,
    /// Change logs that may reuse sequence numbers. Sequence numbers start from the clock time, and
    /// at the node's last start the clock was below a number already assigned.
    logs_with_slow_clock: BTreeSet<ChangeLogId>,
    /// Items whose change got an already used sequence number, because the change log's node
    /// restarted with a slow clock.
    items_with_reused_sequence: BTreeSet<ItemKey>,
    /// The rows that a coordinator has proposed, and not submitted to its own store.
    pub open_proposals: BTreeSet<(ItemKey, StateHash)>,
}

impl StoreAudit {
    /// Records when a store first executed the client write identified by `dot`. Retries keep the
    /// first time.
    pub fn record_write(&mut self, dot: Dot, now_ms: u64) {
        self.dot_created_ms.entry(dot).or_insert(now_ms);
    }

    /// Returns true if the write identified by `dot` was first executed at or after `since_ms`.
    pub fn was_dot_created_since(&self, dot: Dot, since_ms: u64) -> bool {
        self.dot_created_ms.get(&dot).is_some_and(|created_ms| *created_ms >= since_ms)
    }

    /// Records that a coordinator wrote this value, and whether its clock was behind the true time.
    pub fn record_execution(&mut self, value: &Bytes, has_slow_clock: bool) {
        let position = self.execution_order.len();
        self.execution_order.entry(value.clone()).or_insert(position);
        if has_slow_clock {
            self.slow_clock_values.insert(value.clone());
        }
    }

    /// Returns true if the first write of `value` preceded that of `other`.
    pub fn was_executed_before(&self, value: &Bytes, other: &Bytes) -> bool {
        let positions = self.execution_order.get(value).zip(self.execution_order.get(other));
        positions.is_some_and(|(position, other_position)| position < other_position)
    }

    /// Returns true if this value was written by a coordinator whose clock was behind the true
    /// time.
    pub fn had_slow_clock(&self, value: &Bytes) -> bool {
        self.slow_clock_values.contains(value)
    }

    /// Records that a starting node seeds its change log's sequence numbers from the time `now_us`.
    pub fn record_log_start(&mut self, incarnation: u64, now_us: u64) {
        let store_logs = (incarnation, 0)..=(incarnation, u32::MAX);
        for (log, highest_sequence) in self.highest_sequences.range(store_logs) {
            if now_us < *highest_sequence {
                self.logs_with_slow_clock.insert(*log);
            } else {
                self.logs_with_slow_clock.remove(log);
            }
        }
    }

    /// Records that a change log assigned a sequence number to a change of an item.
    pub fn record_change(&mut self, log: ChangeLogId, sequence: u64, key: &ItemKey) {
        let highest_sequence = self.highest_sequences.entry(log).or_default();
        if sequence <= *highest_sequence && self.logs_with_slow_clock.contains(&log) {
            self.items_with_reused_sequence.insert(key.clone());
        }
        *highest_sequence = sequence.max(*highest_sequence);
    }

    /// Returns true if change feed readers may have skipped a change of this item. That happens
    /// when a node restarts with a rolled-back disk and a slow clock, and so reuses sequence
    /// numbers.
    pub fn has_reused_sequence(&self, key: &ItemKey) -> bool {
        self.items_with_reused_sequence.contains(key)
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;

    #[test]
    fn reused_sequence_is_attributed_only_to_a_start_with_a_slow_clock() {
        let key = ItemKey::new(TableId(1), b"key", None);
        let is_reuse_detected = |start_us, sequence| {
            let mut audit = StoreAudit::default();
            audit.record_change((1, 0), 100, &key);
            audit.record_log_start(1, start_us);
            audit.record_change((1, 0), sequence, &key);
            audit.has_reused_sequence(&key)
        };
        assert!(is_reuse_detected(50, 90));
        assert!(!is_reuse_detected(50, 101), "the disk was not rolled back");
        assert!(!is_reuse_detected(200, 90), "the clock was right");
    }
}
