//! Per-table metrics: reads, writes and change feed lag.
//!
//! Recording costs one lookup in a small map and an atomic addition. A dropped table's counters are
//! removed at the next scrape.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::TableId;
use kinfold_cluster::access::limits::Usage;
use kinfold_cluster::catalog::Table;

use super::{MetricFamily, MetricSamples};

/// Time after which a change feed lag sample expires, so that a stopped consumer is not reported as
/// lagging. Active consumers poll far more often.
const LAG_SAMPLE_TTL_MS: u64 = 600_000;

/// The most recently observed lag of a table's change feed consumer.
#[derive(Default)]
struct ChangeFeedLag {
    seconds: AtomicU64,
    recorded_at_ms: AtomicU64,
}

impl ChangeFeedLag {
    fn record(&self, seconds: u64, now_ms: u64) {
        self.seconds.store(seconds, Ordering::Relaxed);
        self.recorded_at_ms.store(now_ms, Ordering::Relaxed);
    }

    fn seconds(&self, now_ms: u64) -> u64 {
        let age_ms = now_ms.saturating_sub(self.recorded_at_ms.load(Ordering::Relaxed));
        if age_ms < LAG_SAMPLE_TTL_MS { self.seconds.load(Ordering::Relaxed) } else { 0 }
    }
}

/// The usage counters of one table.
struct TableCounters {
    name: Arc<str>,
    reads: AtomicU64,
    writes: AtomicU64,
    /// The change feed lag: the age of the last change delivered to a consumer that is not caught
    /// up.
    lag: ChangeFeedLag,
}

/// The counters of every table that has received requests.
pub(super) struct TableMetrics {
    tables: RwLock<BTreeMap<TableId, TableCounters>>,
    uptime: Stopwatch,
}

impl TableMetrics {
    /// Creates an empty set of per-table counters.
    pub fn new() -> Self {
        TableMetrics { tables: RwLock::default(), uptime: Stopwatch::start() }
    }

    fn now_ms(&self) -> u64 {
        self.uptime.elapsed_ns() / 1_000_000
    }

    /// Adds a request's reads and writes to the table's counters.
    pub fn record_usage(&self, id: TableId, name: &Arc<str>, usage: Usage) {
        let add_usage = |counters: &TableCounters| {
            counters.reads.fetch_add(usage.reads, Ordering::Relaxed);
            counters.writes.fetch_add(usage.writes, Ordering::Relaxed);
        };
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(counters) = tables.get(&id) {
            return add_usage(counters);
        }
        drop(tables);
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        add_usage(tables.entry(id).or_insert_with(|| TableCounters {
            name: name.clone(),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            lag: ChangeFeedLag::default(),
        }));
    }

    /// Records a change feed consumer's lag. Does nothing unless `record_usage` has already created
    /// the table's counters.
    pub fn record_lag(&self, id: TableId, seconds: u64) {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(counters) = tables.get(&id) {
            counters.lag.record(seconds, self.now_ms());
        }
    }

    /// Returns the per-table usage and change feed lag metrics. Discards the counters of tables
    /// that are not in `existing_tables`.
    pub fn metric_families<'t>(
        &self,
        existing_tables: impl Iterator<Item = &'t Arc<Table>>,
    ) -> [MetricFamily; 2] {
        let existing_tables: Vec<&Arc<Table>> = existing_tables.collect();
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        tables.retain(|id, _| existing_tables.iter().any(|table| table.id == *id));
        let samples = tables.values().flat_map(|counters| {
            let sample = |action: &str, count: &AtomicU64| {
                let labels =
                    vec![("table", counters.name.to_string()), ("action", action.to_owned())];
                (labels, count.load(Ordering::Relaxed))
            };
            [sample("read", &counters.reads), sample("write", &counters.writes)]
        });
        let usage = MetricFamily {
            name: "kinfold_table_items",
            help: "Items that clients read and wrote, by table",
            samples: MetricSamples::Counter(samples.collect()),
        };
        let change_feed_tables =
            existing_tables.iter().filter(|table| table.definition.changes.is_some());
        let lag = change_feed_tables.filter_map(|table| {
            let counters = tables.get(&table.id)?;
            let labels = vec![("table", counters.name.to_string())];
            Some((labels, counters.lag.seconds(self.now_ms()) as f64))
        });
        let lag = MetricFamily {
            name: "kinfold_changes_behind_seconds",
            help: "Change feed lag: age of the last change returned while more were pending",
            samples: MetricSamples::Gauge(lag.collect()),
        };
        [usage, lag]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_of_stopped_consumer_expires() {
        let lag = ChangeFeedLag::default();
        lag.record(7_200, 5);
        assert_eq!(lag.seconds(LAG_SAMPLE_TTL_MS + 4), 7_200);
        assert_eq!(lag.seconds(LAG_SAMPLE_TTL_MS + 5), 0);
        lag.record(0, 9);
        assert_eq!(lag.seconds(10), 0);
    }
}
