//! Item counts and sizes of tables and indexes, for `DescribeTable`.
//!
//! Writes do not maintain counters. Instead, a node scans the table on demand and caches the
//! result. Small tables are recounted on almost every request, and large ones every six hours, as
//! on AWS.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use kinfold_attributes::{Attributes, size_of_item};
use kinfold_causality::id::TableId;
use kinfold_node::Node;
use tokio::time::Instant;

use crate::context::DynamoTable;
use crate::pages::ScanTarget;

/// How long `DescribeTable` waits for a recount before it uses the cached counts.
const COUNT_WAIT_TIMEOUT: Duration = Duration::from_millis(250);
/// An item count is cached for this many times the duration of the counting scan. A scan slower
/// than `SLOW_COUNT_THRESHOLD` is cached for `SLOW_COUNT_CACHE_TTL` instead.
const CACHE_TTL_FACTOR: u32 = 10;
const SLOW_COUNT_THRESHOLD: Duration = Duration::from_secs(5);
const SLOW_COUNT_CACHE_TTL: Duration = Duration::from_secs(6 * 3_600);

/// The item count and size in bytes of a table and of each of its indexes.
#[derive(Clone, Debug, Default)]
pub struct TableStats {
    pub table: (u64, u64),
    pub indexes: BTreeMap<String, (u64, u64)>,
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
            let stats = count_items(&node, &table).await;
            let elapsed = started_at.elapsed();
            let ttl = if elapsed > SLOW_COUNT_THRESHOLD && stats.is_some() {
                SLOW_COUNT_CACHE_TTL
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

/// Scans a table to count its items and bytes. Returns `None` if the scan fails or the node has
/// shut down.
async fn count_items(node: &Weak<Node>, table: &DynamoTable) -> Option<TableStats> {
    let (target, mut stats) = (ScanTarget::from_table(table.clone()), TableStats::default());
    let mut paginator = target.scan(&*node.upgrade()?, None);
    let add = |sum: &mut (u64, u64), item: &Attributes| {
        *sum = (sum.0 + 1, sum.1 + size_of_item(item) as u64)
    };
    loop {
        let (node, started_at) = (node.upgrade()?, Instant::now());
        let page = match paginator.next_page(&node).await {
            Ok(page) => page,
            Err(error) => {
                if node.tables().get(&table.name).is_some_and(|current| current.id == table.id) {
                    tracing::warn!(table = %table.name, error = error.message, "failed to count items; DescribeTable reports the previous counts");
                }
                return None;
            }
        };
        for item in &page.items {
            add(&mut stats.table, item);
            for index in &table.shape().indexes {
                if let Some(entry) = table.shape().index_entry(index, item) {
                    add(stats.indexes.entry(index.name.clone()).or_default(), &entry);
                }
            }
        }
        if !page.has_more {
            return Some(stats);
        }
        // After the first page, throttle the scan so that client requests take priority.
        paginator.background = true;
        tokio::time::sleep(started_at.elapsed()).await;
    }
}
