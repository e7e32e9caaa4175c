//! Records how stores handled client writes, so that a check is waived only for the exact
//! documented cause and not whenever a fault was injected.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;

/// Identifies a change log by store incarnation (the log id in cursors) and database file.
type LogFile = (u64, u32);

/// Store-internal events that clients cannot observe. Memory use grows with the length of the run.
#[derive(Debug, Default)]
pub(super) struct StoreAudit {
    /// Creation time of each client write's dot.
    dot_created_ms: BTreeMap<Dot, u64>,
    /// Values written by a coordinator whose estimate of cluster time was behind.
    slow_clock_values: BTreeSet<Bytes>,
    /// The highest sequence number that each change log ever assigned, across rollbacks.
    highest_sequences: BTreeMap<LogFile, u64>,
    /// Change logs whose node last started with its clock behind the log's highest sequence number.
    started_behind: BTreeSet<LogFile>,
    /// Items whose change got a non-increasing sequence number from a log in `started_behind`.
    reused_sequences: BTreeSet<ItemKey>,
}

impl StoreAudit {
    /// Records that a store executed a write, or recognised a retry of it, under this dot.
    pub fn record_write(&mut self, dot: Dot, now_ms: u64) {
        self.dot_created_ms.entry(dot).or_insert(now_ms);
    }

    /// Returns whether a dot was minted at or after this time.
    pub fn is_minted_since(&self, dot: Dot, since_ms: u64) -> bool {
        self.dot_created_ms.get(&dot).is_some_and(|ms| *ms >= since_ms)
    }

    /// Records that a coordinator whose cluster clock was behind wrote this value.
    pub fn record_slow_clock(&mut self, value: Bytes) {
        self.slow_clock_values.insert(value);
    }

    /// Returns whether a coordinator whose cluster clock was behind wrote this value.
    pub fn had_slow_clock(&self, value: &Bytes) -> bool {
        self.slow_clock_values.contains(value)
    }

    /// Records that a starting node seeds its change log's sequence numbers from the time `now_us`.
    pub fn record_log_start(&mut self, incarnation: u64, now_us: u64) {
        let files = (incarnation, 0)..=(incarnation, u32::MAX);
        for (log, highest) in self.highest_sequences.range(files) {
            if now_us < *highest {
                self.started_behind.insert(*log);
            } else {
                self.started_behind.remove(log);
            }
        }
    }

    /// Records that a change log assigned a sequence number to a change of an item.
    pub fn record_change(&mut self, log: LogFile, sequence: u64, key: &ItemKey) {
        let highest = self.highest_sequences.entry(log).or_default();
        if sequence <= *highest && self.started_behind.contains(&log) {
            self.reused_sequences.insert(key.clone());
        }
        *highest = sequence.max(*highest);
    }

    /// Returns whether a change of this item got a sequence number that readers may have passed,
    /// because a node restarted on a rolled-back disk with a clock that was behind.
    pub fn has_reused_sequence(&self, key: &ItemKey) -> bool {
        self.reused_sequences.contains(key)
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;

    #[test]
    fn reused_sequence_is_attributed_only_to_a_start_with_a_slow_clock() {
        let key = ItemKey::new(TableId(1), b"key", None);
        let is_attributed = |start_us, sequence| {
            let mut audit = StoreAudit::default();
            audit.record_change((1, 0), 100, &key);
            audit.record_log_start(1, start_us);
            audit.record_change((1, 0), sequence, &key);
            audit.has_reused_sequence(&key)
        };
        assert!(is_attributed(50, 90));
        assert!(!is_attributed(50, 101), "the disk was not rolled back");
        assert!(!is_attributed(200, 90), "the clock was right");
    }
}
