//! Item counts and sizes of tables and indexes, for `DescribeTable`.
//!
//! Writes do not maintain counters. Instead, a node scans the table on demand and caches the
//! result. Small tables are recounted on almost every request, and large ones every six hours, as
//! on AWS.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use kinfold_attributes::{Attributes, size_of_item};
use kinfold_node::Node;
use kinfold_protocol::id::TableId;
use tokio::time::Instant;

use crate::context::Known;
use crate::pages::Source;

/// How long `DescribeTable` waits for a recount before it uses the cached counts.
const PATIENCE: Duration = Duration::from_millis(250);
/// A count is cached for this multiple of the time it took, or for `SLOW_COUNT_CACHE_TTL` if it
/// took longer than `SLOW_COUNT_THRESHOLD`.
const GOOD_FOR: u32 = 10;
const QUICK: Duration = Duration::from_secs(5);
const LONG: Duration = Duration::from_secs(6 * 3_600);

/// The item count and size in bytes of a table and of each of its indexes.
#[derive(Clone, Debug, Default)]
pub struct Counted {
    pub table: (u64, u64),
    pub indexes: BTreeMap<String, (u64, u64)>,
}

/// Each table's cached stats and their expiry time. The expiry time is `None` while a recount is in
/// progress.
type ByTable = BTreeMap<TableId, (Counted, Option<Instant>)>;

#[derive(Clone, Default)]
pub struct Counts(Arc<Mutex<ByTable>>);

impl Counts {
    fn lock(&self) -> MutexGuard<'_, ByTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the table's cached stats, or zeros if it has not been counted yet.
    pub fn known(&self, table: &Known) -> Counted {
        self.lock().get(&table.id).map(|(counted, _)| counted.clone()).unwrap_or_default()
    }

    /// Starts a recount if the cached stats have expired, and waits up to `COUNT_WAIT_TIMEOUT` for
    /// it.
    pub async fn renew(&self, node: &Arc<Node>, table: &Known) {
        let begun = Instant::now();
        {
            let (mut all, tables) = (self.lock(), node.tables());
            if all.len() > 2 * tables.len() {
                all.retain(|id, _| tables.values().any(|table| table.id == *id));
            }
            let (_, good_until) = all.entry(table.id).or_insert((Counted::default(), Some(begun)));
            if good_until.take_if(|until| *until <= begun).is_none() {
                return;
            }
        }
        let (counts, node, table) = (self.clone(), Arc::downgrade(node), table.clone());
        let counting = tokio::spawn(async move {
            let counted = count(&node, &table).await;
            let took = begun.elapsed();
            let good_for = if took > QUICK && counted.is_some() { LONG } else { took * GOOD_FOR };
            if let Some((known, good_until)) = counts.lock().get_mut(&table.id) {
                *known = counted.unwrap_or_else(|| known.clone());
                *good_until = Some(Instant::now() + good_for);
            }
        });
        let _later = tokio::time::timeout(PATIENCE, counting).await;
    }
}

/// Scans a table to count its items and bytes. Returns `None` if the scan fails or the node has
/// shut down.
async fn count(node: &Weak<Node>, table: &Known) -> Option<Counted> {
    let (source, mut counted) = (Source::of(table.clone()), Counted::default());
    let mut reading = source.scan(&*node.upgrade()?, None);
    let add = |sum: &mut (u64, u64), item: &Attributes| {
        *sum = (sum.0 + 1, sum.1 + size_of_item(item) as u64)
    };
    loop {
        let (node, begun) = (node.upgrade()?, Instant::now());
        let page = reading.page(&node).await.ok()?;
        for (item, _) in &page.items {
            add(&mut counted.table, item);
            for index in &table.shape().indexes {
                if let Some(entry) = table.shape().entry(index, item) {
                    add(counted.indexes.entry(index.name.clone()).or_default(), &entry);
                }
            }
        }
        if !page.is_cut {
            return Some(counted);
        }
        // After the first page, throttle the scan so that client requests take priority.
        reading.background = true;
        tokio::time::sleep(begun.elapsed()).await;
    }
}
