//! Tracks each table's busiest partition keys, and merges the counts of all members.
//!
//! The APIs record each client request on the node that receives it, so a request counts once and
//! internal traffic does not count. A node keeps one sketch per table for the current interval, and
//! one for the previous interval.
//!
//! Guarantees: rates are lower bounds of the average over these two intervals. Idle and dropped
//! tables use no memory after two intervals. A sketch takes at most 26 KiB, so the worst case is 52
//! MiB for [`MAX_TABLES`] busy tables with long keys.

mod sketch;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use foldhash::quality::SeedableRandomState;
use kinfold_base::simulated;
use kinfold_causality::id::{MAX_PARTITION_KEY_BYTES, NodeId, TableId};
use kinfold_cluster::catalog::MAX_TABLES;
use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::hot_keys::{HotKeysReport, HotKeysRequest};

use self::sketch::Sketch;
use crate::{ClusterState, Diagnostics, MissingNodes, lock};

/// The time that one sketch covers. Long enough to average out bursts, and short enough that an
/// operator sees the effect of a fix within half a minute.
const INTERVAL_MS: u64 = 15_000;

/// A key is hot if it gets at least this percentage of its table's requests. Below that, the
/// sketches would report an arbitrary subset of equally busy keys.
const MIN_SHARE_PERCENT: u64 = 1;

/// Whether a request reads or writes an item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyAccess {
    Read,
    Write,
}

/// A partition key with lower bounds of its cluster-wide request rates.
#[derive(Clone, PartialEq, Debug)]
pub struct HotKey {
    pub partition_key: Bytes,
    pub reads_per_second: f64,
    pub writes_per_second: f64,
    /// The Raft leader of the key's partition. `None` if it is unknown or the table is eventual.
    pub leader: Option<NodeId>,
}

/// A table's hot keys across the cluster.
#[derive(Debug)]
pub struct ClusterHotKeys {
    /// The hot keys, busiest first.
    pub keys: Vec<HotKey>,
    /// The members whose requests are not counted.
    pub missing_nodes: MissingNodes,
}

/// The sketches of all tables on one node.
pub(super) struct HotKeyTracker {
    /// Randomly seeded, so that clients cannot choose keys that share a bucket.
    hasher: SeedableRandomState,
    /// The number of the current interval on the monotonic clock.
    interval: u64,
    current: BTreeMap<TableId, Sketch>,
    previous: BTreeMap<TableId, Sketch>,
}

impl Default for HotKeyTracker {
    fn default() -> Self {
        let hasher = if simulated::is_active() {
            SeedableRandomState::fixed()
        } else {
            SeedableRandomState::random()
        };
        HotKeyTracker { hasher, interval: 0, current: BTreeMap::new(), previous: BTreeMap::new() }
    }
}

impl HotKeyTracker {
    fn record(&mut self, table: TableId, partition_key: &[u8], access: KeyAccess) {
        // Dropped tables keep their sketches until the interval ends, so they could exceed the limit.
        if self.current.len() < MAX_TABLES || self.current.contains_key(&table) {
            let hash = self.hasher.hash_one(partition_key);
            self.current.entry(table).or_default().record(hash, partition_key, access);
        }
    }

    /// Starts a new interval if the current one has ended. The tick task calls this, so that
    /// requests need not read the clock.
    pub fn advance(&mut self, now_ms: u64) {
        let interval = now_ms / INTERVAL_MS;
        if interval > self.interval {
            self.previous = std::mem::take(&mut self.current);
            if interval > self.interval + 1 {
                self.previous.clear();
            }
            self.interval = interval;
        }
    }

    fn report(&mut self, table: TableId, now_ms: u64) -> HotKeysReport {
        self.advance(now_ms);
        let sketches = self.previous.get(&table).into_iter().chain(self.current.get(&table));
        HotKeysReport {
            window_ms: INTERVAL_MS + now_ms % INTERVAL_MS,
            total: sketches.clone().map(Sketch::total).sum(),
            keys: sketches.flat_map(Sketch::key_counts).collect(),
        }
    }
}

/// The sum of several nodes' reports. Rates are in requests per 1,000 seconds, rounded down.
#[derive(Default)]
struct MergedReports {
    total_rate: u64,
    keys: BTreeMap<Bytes, MergedKey>,
}

#[derive(Default)]
struct MergedKey {
    read_rate: u64,
    write_rate: u64,
    /// The highest rate that was reported together with a leader, and that leader. The node that
    /// routes the most requests is the least likely to know an outdated leader.
    leader: Option<(u64, NodeId)>,
}

impl MergedKey {
    fn rate(&self) -> u64 {
        self.read_rate.saturating_add(self.write_rate)
    }
}

impl MergedReports {
    fn add(&mut self, HotKeysReport { window_ms, total, keys }: HotKeysReport) {
        let rate = |count: u64| count.saturating_mul(1_000_000) / window_ms;
        self.total_rate = self.total_rate.saturating_add(rate(total));
        for counts in keys {
            let (read_rate, write_rate) = (rate(counts.reads.into()), rate(counts.writes.into()));
            let key = self.keys.entry(counts.partition_key).or_default();
            key.read_rate = key.read_rate.saturating_add(read_rate);
            key.write_rate = key.write_rate.saturating_add(write_rate);
            key.leader = key.leader.max(counts.leader.map(|node| (read_rate + write_rate, node)));
        }
    }

    /// Returns the keys with at least [`MIN_SHARE_PERCENT`] of the requests, busiest first.
    fn into_hot_keys(self) -> Vec<HotKey> {
        let min_rate = self.total_rate.saturating_mul(MIN_SHARE_PERCENT) / 100;
        let mut keys: Vec<_> =
            self.keys.into_iter().filter(|(_, key)| key.rate() >= min_rate).collect();
        keys.sort_by_key(|(_, key)| Reverse(key.rate()));
        let to_hot_key = |(partition_key, key): (Bytes, MergedKey)| HotKey {
            partition_key,
            reads_per_second: key.read_rate as f64 / 1000.0,
            writes_per_second: key.write_rate as f64 / 1000.0,
            leader: key.leader.map(|(_, node)| node),
        };
        keys.into_iter().map(to_hot_key).collect()
    }
}

/// Counts the requests that this node receives for each partition key.
pub struct HotKeyCounter {
    cluster: Arc<ClusterState>,
    hot_key_tracker: Mutex<HotKeyTracker>,
}

impl HotKeyCounter {
    pub(crate) fn new(cluster: &Arc<ClusterState>) -> Arc<Self> {
        Arc::new(HotKeyCounter { cluster: cluster.clone(), hot_key_tracker: Mutex::default() })
    }

    /// Counts a client's request for a partition key. Call this after authorization and before rate
    /// limiting, so that a key that causes throttling is visible.
    pub fn record(&self, table: TableId, partition_key: &[u8], access: KeyAccess) {
        // A query may name a key that no item can have. Peers reject a report with such a key.
        if (1..=MAX_PARTITION_KEY_BYTES).contains(&partition_key.len()) {
            lock(&self.hot_key_tracker).record(table, partition_key, access);
        }
    }

    /// Returns this node's counts for a table, with the leaders that this node knows.
    pub(crate) fn report(&self, table: TableId) -> HotKeysReport {
        let now_ms = self.cluster.now_ms();
        let mut report = lock(&self.hot_key_tracker).report(table, now_ms);
        if let Some(table) = self.cluster.strict_table(table) {
            for key in &mut report.keys {
                key.leader = self
                    .cluster
                    .strict_leader(self.cluster.partition(&table.name, &key.partition_key));
            }
        }
        report
    }

    /// Starts a new interval if the current one has ended.
    pub(crate) fn advance(&self, now_ms: u64) {
        lock(&self.hot_key_tracker).advance(now_ms);
    }
}

impl Diagnostics {
    /// Returns a table's hot keys across all members. Each peer has `timeout` to respond.
    pub async fn hot_keys(&self, table: TableId, timeout: Duration) -> ClusterHotKeys {
        let mut merged = MergedReports::default();
        let add_report = |_: &Arc<str>, response: DiagnosticsResponse| {
            if let DiagnosticsResponse::HotKeys(report) = response {
                merged.add(report);
            }
        };
        let query = DiagnosticsRequest::HotKeys(HotKeysRequest { table });
        let missing_nodes = self.collect_diagnostics(query, timeout, add_report).await;
        ClusterHotKeys { keys: merged.into_hot_keys(), missing_nodes }
    }
}

#[cfg(test)]
mod tests {
    use kinfold_protocol::hot_keys::KeyCounts;

    use super::*;

    const TABLE: TableId = TableId(0);

    fn merge(reports: impl IntoIterator<Item = HotKeysReport>) -> Vec<HotKey> {
        let mut merged = MergedReports::default();
        reports.into_iter().for_each(|report| merged.add(report));
        merged.into_hot_keys()
    }

    #[test]
    fn key_cools_down_and_its_memory_is_freed() {
        let mut tracker = HotKeyTracker::default();
        let mut read_rate = |reads: u32, now_ms: u64| {
            (0..reads).for_each(|_| tracker.record(TABLE, b"k", KeyAccess::Read));
            merge([tracker.report(TABLE, now_ms)]).first().map(|key| key.reads_per_second)
        };
        assert_eq!(read_rate(300, 5_000), Some(15.0));
        assert_eq!(read_rate(0, 15_000), Some(20.0));
        assert_eq!(read_rate(150, 25_000), Some(18.0));
        assert_eq!(read_rate(0, 30_000), Some(10.0));
        assert_eq!(read_rate(0, 45_000), None);
        // Requests from before a long pause of the process are outside the window.
        assert_eq!(read_rate(300, 75_000), None);
        assert!(tracker.current.is_empty() && tracker.previous.is_empty());
    }

    #[test]
    fn number_of_sketches_is_bounded() {
        let mut tracker = HotKeyTracker::default();
        for table in (0..=MAX_TABLES as u64).map(TableId).chain([TABLE]) {
            tracker.record(table, b"k", KeyAccess::Write);
        }
        assert_eq!((tracker.current.len(), tracker.report(TABLE, 0).total), (MAX_TABLES, 2));
    }

    #[test]
    fn merge_adds_rates_and_omits_keys_with_a_small_share() {
        let counts = |key: &'static str, reads, writes, leader: Option<u64>| KeyCounts {
            partition_key: key.into(),
            reads,
            writes,
            leader: leader.map(NodeId),
        };
        let first = vec![counts("a", 20, 0, None), counts("b", 0, 200, Some(1))];
        let second = vec![counts("b", 25, 50, Some(2)), counts("c", 24, 0, None)];
        let keys = merge([
            HotKeysReport { window_ms: 20_000, total: 1_000, keys: first },
            HotKeysReport { window_ms: 25_000, total: 1_250, keys: second },
        ]);
        let summary: Vec<_> = keys
            .iter()
            .map(|key| (key.partition_key[0], key.reads_per_second, key.writes_per_second))
            .collect();
        assert_eq!(summary, [(b'b', 1.0, 12.0), (b'a', 1.0, 0.0)]);
        assert_eq!(keys[0].leader, Some(NodeId(1)));
    }
}
