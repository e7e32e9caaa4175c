//! Per-table metrics: reads, writes and change feed lag.
//!
//! Recording costs one lookup in a small map and an atomic addition. A dropped table's counters are
//! removed at the next scrape.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use super::{Family, Samples};
use crate::clock::Stopwatch;
use crate::protocol::access::limits::Usage;
use crate::protocol::catalog::Table;
use crate::protocol::id::TableId;

/// Time after which a change feed lag sample expires, so that a stopped consumer is not reported as
/// lagging. Active consumers poll far more often.
const BEHIND_COUNTS_MS: u64 = 600_000;

/// The most recently observed lag of a table's change feed consumer.
#[derive(Default)]
struct Behind {
    seconds: AtomicU64,
    noted_ms: AtomicU64,
}

impl Behind {
    fn note(&self, seconds: u64, now_ms: u64) {
        self.seconds.store(seconds, Ordering::Relaxed);
        self.noted_ms.store(now_ms, Ordering::Relaxed);
    }

    fn seconds(&self, now_ms: u64) -> u64 {
        let since_ms = now_ms.saturating_sub(self.noted_ms.load(Ordering::Relaxed));
        match since_ms < BEHIND_COUNTS_MS {
            true => self.seconds.load(Ordering::Relaxed),
            false => 0,
        }
    }
}

/// The usage counters of one table.
struct Counts {
    name: Arc<str>,
    reads: AtomicU64,
    writes: AtomicU64,
    /// Age of the last change returned to a change feed consumer that had more changes pending.
    behind: Behind,
}

/// The counters of every table that has received requests.
pub(super) struct ByTable {
    tables: RwLock<BTreeMap<TableId, Counts>>,
    since: Stopwatch,
}

impl ByTable {
    /// Creates an empty set of per-table counters.
    pub fn new() -> Self {
        ByTable { tables: RwLock::default(), since: Stopwatch::start() }
    }

    fn now_ms(&self) -> u64 {
        self.since.elapsed_ns() / 1_000_000
    }

    /// Adds a request's reads and writes to the table's counters.
    pub fn count(&self, id: TableId, name: &Arc<str>, used: Usage) {
        let add = |counts: &Counts| {
            counts.reads.fetch_add(used.reads, Ordering::Relaxed);
            counts.writes.fetch_add(used.writes, Ordering::Relaxed);
        };
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(counts) = tables.get(&id) {
            return add(counts);
        }
        drop(tables);
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        add(tables.entry(id).or_insert_with(|| Counts {
            name: name.clone(),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            behind: Behind::default(),
        }));
    }

    /// Records a change feed consumer's lag. The table already has counters, because the read was
    /// recorded first.
    pub fn set_behind(&self, id: TableId, seconds: u64) {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(counts) = tables.get(&id) {
            counts.behind.note(seconds, self.now_ms());
        }
    }

    /// Returns the usage and lag metrics, discarding the counters of tables that are not in
    /// `existing`.
    pub fn families<'t>(&self, there: impl Iterator<Item = &'t Arc<Table>>) -> [Family; 2] {
        let there: Vec<&Arc<Table>> = there.collect();
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        tables.retain(|id, _| there.iter().any(|table| table.id == *id));
        let samples = tables.values().flat_map(|counts| {
            let sample = |action: &str, count: &AtomicU64| {
                let labels =
                    vec![("table", counts.name.to_string()), ("action", action.to_owned())];
                (labels, count.load(Ordering::Relaxed))
            };
            [sample("read", &counts.reads), sample("write", &counts.writes)]
        });
        let used = Family {
            name: "kinfold_table_items",
            help: "Items that clients read and wrote, by table",
            samples: Samples::Counter(samples.collect()),
        };
        let kept = there.iter().filter(|table| table.definition.changes.is_some());
        let behind = kept.filter_map(|table| {
            let counts = tables.get(&table.id)?;
            let labels = vec![("table", counts.name.to_string())];
            Some((labels, counts.behind.seconds(self.now_ms()) as f64))
        });
        let behind = Family {
            name: "kinfold_changes_behind_seconds",
            help: "How old the last change was that a reader was given while more followed",
            samples: Samples::Gauge(behind.collect()),
        };
        [used, behind]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_has_stopped_is_not_behind_for_ever() {
        let behind = Behind::default();
        behind.note(7_200, 5);
        assert_eq!(behind.seconds(BEHIND_COUNTS_MS + 4), 7_200);
        assert_eq!(behind.seconds(BEHIND_COUNTS_MS + 5), 0);
        behind.note(0, 9);
        assert_eq!(behind.seconds(10), 0);
    }
}
