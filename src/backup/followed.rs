//! Uses a table's change feed for incremental backups, so that a run finds the changed items
//! without comparing checksums.
//!
//! Guarantees: a run reads everything that changed before it started. If the changes are no longer
//! retained, or the table was recreated, the run falls back to comparing checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture;
use std::sync::Arc;

use kinfold_client::{Changes, ClientError, Found as Shown};

use crate::BackupError;
use crate::clock::{Clock, SystemClock};
use crate::file::File;
use crate::making::majority;
use crate::protocol::id::{ItemKey, Position, TableId};
use crate::protocol::merkle::{MAX_WIDTH, bucket_of};
use crate::reading::{Changed, Table};
use crate::source::{Cluster, Found, Source};

/// Maximum number of items in a change feed response.
const LIMIT: usize = 1_000;
/// A response below this size, `PAGE_LIMIT` and `LAST_PAGE_MAX_MS` was not truncated, so it reaches
/// the end of the change feed.
const SMALL_BYTES: usize = 1 << 20;
const SHORT_MS: u64 = 500;

/// The hash buckets of a table that contain changed items, by partition.
pub type Since = BTreeMap<u32, Changed>;

/// Returns the metadata key under which a table's change feed cursor is stored.
pub fn note(table: &str) -> String {
    format!("changes of {table}")
}

/// Returns a cursor at the current end of the table's change feed, or `None` if the table has no
/// change feed.
fn cursor(source: &Source, table: &Found) -> Result<Option<String>, BackupError> {
    Ok(ask(source, table, "")?.map(|changes| changes.cursor))
}

/// Saves each table's change feed cursor for the next run. Must be called before any table is read.
/// A table read from less than a majority of its replicas gets no cursor, because the next run
/// cannot build on that read.
pub fn note_cursors(
    tables: &[Table],
    source: &Source,
    cluster: &Cluster,
    new: &File<'_>,
) -> Result<(), BackupError> {
    for table in tables {
        let is_sure = table.r >= majority(table.found.definition.n, cluster);
        let cursor = match &table.since {
            Some((_, cursor)) => Some(cursor.clone()),
            None if is_sure => cursor(source, &table.found)?,
            None => None,
        };
        new.set_note(&note(&table.found.name), &cursor.unwrap_or_default())?;
    }
    Ok(())
}

/// Returns the buckets that changed since `cursor` and the new cursor, or `None` if the change feed
/// is unavailable.
pub fn since(
    source: &Source,
    cluster: &Cluster,
    table: &Found,
    id: TableId,
    mut cursor: String,
) -> Result<Option<(Since, String)>, BackupError> {
    let clock = SystemClock::new();
    let mut buckets: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
    loop {
        let begun_ms = clock.now().monotonic_ms;
        let Some(changes) = ask(source, table, &cursor)? else {
            return Ok(None);
        };
        cursor = changes.cursor;
        let mut bytes = 0;
        for change in &changes.items {
            bytes += match &change.item.found {
                Shown::Value(value) => value.bytes.len(),
                // The item's size is unknown, so use an estimate.
                _ => SMALL_BYTES / LIMIT,
            };
            let (partition_key, sort_key) = (change.key.partition(), change.key.sort());
            let partition = Position::of(&table.name, partition_key).partition(cluster.partitions);
            let key = ItemKey::new(id, partition_key, sort_key);
            let changed = buckets.entry(partition.0).or_default();
            changed.insert(bucket_of(&key, MAX_WIDTH));
        }
        let took_ms = clock.now().monotonic_ms - begun_ms;
        let is_short = changes.items.len() < LIMIT && bytes < SMALL_BYTES && took_ms < SHORT_MS;
        if is_short || changes.items.is_empty() {
            let of = |buckets| (MAX_WIDTH, Arc::new(buckets));
            let changed = buckets.into_iter();
            let changed = changed.map(|(partition, buckets)| (partition, of(buckets)));
            return Ok(Some((changed.collect(), cursor)));
        }
    }
}

/// Fetches one page of the change feed. Returns `None` if the table has no change feed or the node
/// rejects the request.
fn ask(source: &Source, table: &Found, cursor: &str) -> Result<Option<Changes>, BackupError> {
    if table.definition.changes.is_none() {
        return Ok(None);
    }
    let call = source.client().table(&table.name).changes();
    let call = call.since(cursor).parameter("limit", LIMIT);
    match source.wait(call.into_future()) {
        Ok(changes) => Ok(Some(changes)),
        // The caller falls back to comparing checksums.
        Err(ClientError::Refused(problem)) => {
            tracing::debug!(table = %table.name, %problem, "changes cannot be had");
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}
