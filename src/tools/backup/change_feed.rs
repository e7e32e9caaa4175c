//! Uses a table's change feed for incremental backups, so that a run finds the changed items
//! without comparing checksums.
//!
//! Guarantees: a run reads everything that changed before it started. If the changes are no longer
//! retained, or the table was recreated, the run falls back to comparing checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture;
use std::sync::Arc;

use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::{ItemKey, RingPosition, TableId};
use kinfold_causality::merkle::{MAX_WIDTH, bucket_of};
use kinfold_client::{Changes, ClientError, Found as ItemContent};

use crate::BackupError;
use crate::cluster_client::{ClusterClient, ClusterInfo, TableInfo};
use crate::file::BackupFile;
use crate::scanner::{BucketSelection, TableScanPlan};
use crate::table_setup::majority_quorum;

/// Maximum number of items in a change feed response.
const PAGE_LIMIT: usize = 1_000;
/// Size threshold for detecting the end of the change feed. A page is the last one if it is below
/// this size, has fewer than `PAGE_LIMIT` items, and took less than `LAST_PAGE_MAX_MS`.
const LAST_PAGE_MAX_BYTES: usize = 1 << 20;
const LAST_PAGE_MAX_MS: u64 = 500;

/// The hash buckets of a table that contain changed items, by partition.
pub type ChangedBuckets = BTreeMap<u32, BucketSelection>;

/// Returns the metadata key under which a table's change feed cursor is stored.
pub fn cursor_metadata_key(table: &str) -> String {
    format!("changes of {table}")
}

/// Returns a cursor at the current end of the table's change feed, or `None` if the table has no
/// change feed.
fn latest_cursor(
    cluster_client: &ClusterClient,
    table: &TableInfo,
) -> Result<Option<String>, BackupError> {
    Ok(fetch_changes(cluster_client, table, "")?.map(|changes| changes.cursor))
}

/// Saves each table's change feed cursor for the next backup run. Must be called before any table
/// is read. No cursor is saved if a table's read quorum is below a majority, because such a read
/// may miss writes.
pub fn save_cursors(
    tables: &[TableScanPlan],
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    staging_file: &BackupFile<'_>,
) -> Result<(), BackupError> {
    for table in tables {
        let has_majority = table.read_quorum >= majority_quorum(table.info.definition.n, cluster);
        let cursor = match &table.feed_changes {
            Some((_, cursor)) => Some(cursor.clone()),
            None if has_majority => latest_cursor(cluster_client, &table.info)?,
            None => None,
        };
        staging_file
            .set_metadata(&cursor_metadata_key(&table.info.name), &cursor.unwrap_or_default())?;
    }
    Ok(())
}

/// Returns the hash buckets of the items that changed since `cursor`, and the new cursor. Returns
/// `None` if the change feed is unavailable.
pub fn changed_buckets_since(
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    table: &TableInfo,
    table_id: TableId,
    mut cursor: String,
) -> Result<Option<(ChangedBuckets, String)>, BackupError> {
    let mut buckets: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
    loop {
        let stopwatch = Stopwatch::start();
        let Some(changes) = fetch_changes(cluster_client, table, &cursor)? else {
            return Ok(None);
        };
        cursor = changes.cursor;
        let mut page_bytes = 0;
        for change in &changes.items {
            page_bytes += match &change.item.found {
                ItemContent::Value(value) => value.bytes.len(),
                // The item's size is unknown, so use an estimate.
                _ => LAST_PAGE_MAX_BYTES / PAGE_LIMIT,
            };
            let (partition_key, sort_key) = (change.key.partition(), change.key.sort());
            let partition =
                RingPosition::from_key(&table.name, partition_key).partition(cluster.partitions);
            let key = ItemKey::new(table_id, partition_key, sort_key);
            let changed_buckets = buckets.entry(partition.0).or_default();
            changed_buckets.insert(bucket_of(&key, MAX_WIDTH));
        }
        let is_last_page = changes.items.len() < PAGE_LIMIT
            && page_bytes < LAST_PAGE_MAX_BYTES
            && stopwatch.elapsed_ms() < LAST_PAGE_MAX_MS;
        if is_last_page || changes.items.is_empty() {
            let to_bucket_selection = |buckets| (MAX_WIDTH, Arc::new(buckets));
            let changed_buckets = buckets.into_iter();
            let changed_buckets = changed_buckets
                .map(|(partition, buckets)| (partition, to_bucket_selection(buckets)));
            return Ok(Some((changed_buckets.collect(), cursor)));
        }
    }
}

/// Fetches one page of the change feed. Returns `None` if the table has no change feed or the node
/// rejects the request.
fn fetch_changes(
    cluster_client: &ClusterClient,
    table: &TableInfo,
    cursor: &str,
) -> Result<Option<Changes>, BackupError> {
    if table.definition.changes.is_none() {
        return Ok(None);
    }
    let changes_request = cluster_client.client().table(&table.name).changes();
    let changes_request = changes_request.since(cursor).parameter("limit", PAGE_LIMIT);
    match cluster_client.block_on(changes_request.into_future()) {
        Ok(changes) => Ok(Some(changes)),
        // Treat a rejection as "no change feed", so that the caller finds changes by comparing
        // partition checksums.
        Err(ClientError::Refused(problem)) => {
            tracing::debug!(table = %table.name, %problem, "change feed is unavailable");
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}
