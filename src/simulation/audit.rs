//! Records what stores did with client writes, so that an exemption can test for its exact cause
//! instead of for the presence of a fault.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::protocol::dot::Dot;
use crate::protocol::id::ItemKey;

/// One file's change log: the store's incarnation, which is the log id in cursors, and the file.
type LogFile = (u64, u32);

/// Facts about the stores that clients cannot observe. It grows with the run.
#[derive(Debug, Default)]
pub(super) struct StoreAudit {
    /// When each dot of a client write was minted.
    minted_ms: BTreeMap<Dot, u64>,
    /// The values that were written by a coordinator whose shared clock was behind.
    slow_clock_values: BTreeSet<Bytes>,
    /// The highest sequence number that each change log ever assigned, across rollbacks.
    highest_sequences: BTreeMap<LogFile, u64>,
    /// The logs whose node last started with a clock that was not ahead of their highest number.
    started_behind: BTreeSet<LogFile>,
    /// The items whose change such a log gave a number that was not above all earlier ones.
    reused_sequences: BTreeSet<ItemKey>,
}

impl StoreAudit {
    /// Records that a store executed a write, or recognised a retry of it, under this dot.
    pub fn record_write(&mut self, dot: Dot, now_ms: u64) {
        self.minted_ms.entry(dot).or_insert(now_ms);
    }

    /// Returns whether a dot was minted at or after this time.
    pub fn is_minted_since(&self, dot: Dot, since_ms: u64) -> bool {
        self.minted_ms.get(&dot).is_some_and(|ms| *ms >= since_ms)
    }

    /// Records that a coordinator whose shared clock was behind wrote this value.
    pub fn record_slow_clock(&mut self, value: Bytes) {
        self.slow_clock_values.insert(value);
    }

    /// Returns whether a coordinator whose shared clock was behind wrote this value.
    pub fn had_slow_clock(&self, value: &Bytes) -> bool {
        self.slow_clock_values.contains(value)
    }

    /// Records that a starting node has its store continue the sequence numbers from this time.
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
    use super::*;
    use crate::protocol::id::TableId;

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
