//! Item counts and sizes of tables and indexes, for `DescribeTable`.
//!
//! Writes do not maintain counters. Instead, a node reads the table on demand and caches the result.
//! It counts a small table exactly, on almost every request. For a large one, it counts a sample of the
//! partitions and extrapolates, every six hours as on AWS.
//!
//! Guarantees: a count reads at most [`SAMPLE_ITEMS`] items, and the rest of one partition.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use kinfold_attributes::size_of_item;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_node::Node;
use kinfold_node::strict_client::{GroupPage, PageOptions, Pager};
use tokio::time::Instant;

use crate::context::DynamoTable;
use crate::error::{self, Result};
use crate::reads::decode_attributes;

/// How long `DescribeTable` waits for a recount before it uses the cached counts.
const COUNT_WAIT_TIMEOUT: Duration = Duration::from_millis(250);
/// An exact count is cached for this many times its duration, and an estimate for longer. A count
/// slower than `SLOW_COUNT_THRESHOLD` is cached for `SLOW_COUNT_CACHE_TTL` instead.
const CACHE_TTL_FACTOR: u32 = 10;
const ESTIMATE_CACHE_TTL_FACTOR: u32 = 100;
const SLOW_COUNT_THRESHOLD: Duration = Duration::from_secs(5);
const SLOW_COUNT_CACHE_TTL: Duration = Duration::from_secs(6 * 3_600);
/// Number of items after which the remaining partitions are estimated. With evenly spread keys, the
/// error is then about one percent.
const SAMPLE_ITEMS: u64 = 16_384;
/// Number of items that the first round reads from all partitions together. It finds the partitions
/// that are nearly empty, as they are in a table with few partition keys.
const FIRST_ROUND_ITEMS: usize = 4_096;
/// Number of partitions that the first round reads at once.
const FIRST_ROUND_GROUPS: usize = 64;
/// Number of items per page of a sampled partition.
const PAGE_ITEMS: usize = 1_000;

/// The item count and size in bytes of a table and of each of its indexes.
#[derive(Clone, Debug, Default)]
pub struct TableStats {
    pub table: (u64, u64),
    pub indexes: BTreeMap<String, (u64, u64)>,
    is_estimate: bool,
}

impl TableStats {
    fn add_page(&mut self, table: &DynamoTable, page: &GroupPage) -> Result<()> {
        let add = |sum: &mut (u64, u64), bytes: usize| *sum = (sum.0 + 1, sum.1 + bytes as u64);
        for (_, item) in &page.items {
            let item = decode_attributes(item)?;
            add(&mut self.table, size_of_item(&item));
            for index in &table.shape().indexes {
                if let Some(entry) = table.shape().index_entry(index, &item) {
                    add(self.indexes.entry(index.name.clone()).or_default(), size_of_item(&entry));
                }
            }
        }
        Ok(())
    }

    /// Adds `sample`, multiplied by `numerator / denominator`.
    fn add_scaled(&mut self, sample: TableStats, numerator: u64, denominator: u64) {
        let add = |sum: &mut (u64, u64), (items, bytes): (u64, u64)| {
            *sum =
                (sum.0 + items * numerator / denominator, sum.1 + bytes * numerator / denominator)
        };
        add(&mut self.table, sample.table);
        for (name, counts) in sample.indexes {
            add(self.indexes.entry(name).or_default(), counts);
        }
    }
}

/// Each table's cached stats and their expiry time. The expiry time is `None` while a recount is in
/// progress.
type StatsByTable = BTreeMap<TableId, (TableStats, Option<Instant>)>;

#[derive(Clone, Default)]
pub struct TableStatsCache(Arc<Mutex<StatsByTable>>);

impl TableStatsCache {
    fn lock(&self) -> MutexGuard<'_, StatsByTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the table's cached stats, or zeros if it has not been counted yet.
    pub fn cached(&self, table: &DynamoTable) -> TableStats {
        self.lock().get(&table.id).map(|(stats, _)| stats.clone()).unwrap_or_default()
    }

    /// Starts a recount of the table's items if the cached stats have expired, and waits up to
    /// `COUNT_WAIT_TIMEOUT` for the recount to finish.
    pub async fn refresh(&self, node: &Arc<Node>, table: &DynamoTable) {
        let started_at = Instant::now();
        {
            let (mut entries, tables) = (self.lock(), node.tables());
            if entries.len() > 2 * tables.len() {
                entries.retain(|id, _| tables.values().any(|table| table.id == *id));
            }
            let (_, valid_until) =
                entries.entry(table.id).or_insert((TableStats::default(), Some(started_at)));
            if valid_until.take_if(|until| *until <= started_at).is_none() {
                return;
            }
        }
        let (cache, node, table) = (self.clone(), Arc::downgrade(node), table.clone());
        let task = tokio::spawn(async move {
            let stats = count_items(&node, &table).await.inspect_err(|error| {
                let tables = node.upgrade().map(|node| node.tables());
                if tables.is_some_and(|tables| tables.values().any(|other| other.id == table.id)) {
                    tracing::warn!(table = %table.name, error = error.message, "failed to count items; DescribeTable reports the previous counts");
                }
            });
            let stats = stats.ok();
            let elapsed = started_at.elapsed();
            let ttl = if elapsed > SLOW_COUNT_THRESHOLD && stats.is_some() {
                SLOW_COUNT_CACHE_TTL
            } else if stats.as_ref().is_some_and(|stats| stats.is_estimate) {
                elapsed * ESTIMATE_CACHE_TTL_FACTOR
            } else {
                elapsed * CACHE_TTL_FACTOR
            };
            if let Some((cached, valid_until)) = cache.lock().get_mut(&table.id) {
                *cached = stats.unwrap_or_else(|| cached.clone());
                *valid_until = Some(Instant::now() + ttl);
            }
        });
        let _timed_out = tokio::time::timeout(COUNT_WAIT_TIMEOUT, task).await;
    }
}

/// Counts or estimates a table's items and bytes.
async fn count_items(node: &Weak<Node>, table: &DynamoTable) -> Result<TableStats> {
    let upgrade = || node.upgrade().ok_or_else(|| error::internal("the node has shut down"));
    let groups = upgrade()?.strict().groups();
    let rows = (FIRST_ROUND_ITEMS / groups.len().max(1)).max(1);
    let (mut stats, mut first_round) = (TableStats::default(), Pager::for_table(table.id, groups));
    let mut unfinished: Vec<(Partition, ItemKey)> = Vec::new();
    while !first_round.is_done() {
        let options = PageOptions {
            groups: FIRST_ROUND_GROUPS,
            rows,
            background: false,
            ..Default::default()
        };
        for page in first_round.next(upgrade()?.strict(), options).await.map_err(error::internal)? {
            stats.add_page(table, &page)?;
            unfinished.extend(page.resume_after.map(|key| (page.group, key)));
        }
        first_round.pending.retain(|(_, last_key)| last_key.is_none());
    }

    // Read the rest of some of the unfinished partitions.
    let (mut sample, mut sampled_count) = (TableStats::default(), 0);
    for (group, last_key) in &unfinished {
        if sampled_count > 0 && stats.table.0 + sample.table.0 >= SAMPLE_ITEMS {
            stats.is_estimate = true;
            break;
        }
        let mut pager = Pager::for_table(table.id, [*group]).after(Some(last_key.clone()));
        while !pager.is_done() {
            let started_at = Instant::now();
            let options = PageOptions { rows: PAGE_ITEMS, ..PageOptions::default() };
            for page in pager.next(upgrade()?.strict(), options).await.map_err(error::internal)? {
                sample.add_page(table, &page)?;
            }
            // Throttle a long scan, so that client requests take priority.
            if sample.table.0 >= SAMPLE_ITEMS {
                tokio::time::sleep(started_at.elapsed()).await;
            }
        }
        sampled_count += 1;
    }
    stats.add_scaled(sample, unfinished.len() as u64, sampled_count.max(1));
    Ok(stats)
}
