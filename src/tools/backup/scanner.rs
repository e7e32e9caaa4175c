//! Worker threads of a backup run. Each scans table segments page by page and diffs them against
//! the backup file.
//!
//! Nodes and the file both order items by partition and key, so the diff is a merge join: an item
//! that is only in the file was deleted, and an item with a different state hash has changed. If
//! the file has checksums for a partition, only the buckets whose checksums differ are scanned.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use kinfold_causality::id::{ItemKey, RingPosition, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::format::backup_stream::BackupRecord;
use kinfold_protocol::scan::BucketFilter;
use rusqlite::OptionalExtension;
use tokio::sync::mpsc::Sender;

use crate::BackupError;
use crate::change_feed::ChangedBuckets;
use crate::cluster_client::{ClusterClient, ClusterInfo, SegmentRequest, TableInfo};
use crate::commit::decode_checksum;
use crate::cpu_yield::CpuYielder;
use crate::file::{BackupFile, ITEM_COLUMNS};
use crate::item::{BackupItem, Checksum};
use crate::resolver::{ReconcilerModule, ValueResolver};
use crate::table_setup::majority_quorum;

/// A table to back up, and how to scan it.
pub struct TableScanPlan {
    pub info: TableInfo,
    pub module: Option<ReconcilerModule>,
    /// The current module of the table's validator.
    pub validator: Option<ReconcilerModule>,
    pub resolver: ValueResolver,
    pub read_quorum: u32,
    /// The table's id in the cluster, if known. Needed to map keys to hash buckets.
    pub id: Option<TableId>,
    /// The hash buckets that changed since the last backup run and the new change feed cursor, if
    /// the table has a usable change feed.
    pub feed_changes: Option<(ChangedBuckets, String)>,
    /// Whether to scan all items, for example because there is no earlier backup, the reconciler
    /// module changed or a full backup was requested.
    pub full_scan: bool,
    /// Whether to verify the checksums of items already in the file and rewrite corrupt ones.
    pub verify_stored_items: bool,
}

impl TableScanPlan {
    /// Returns whether the run saves partition checksums for this table. A strict table has none,
    /// a change feed replaces them, and a scan of less than a majority may not match them.
    pub fn saves_checksums(&self, cluster: &ClusterInfo) -> bool {
        let definition = &self.info.definition;
        !definition.is_strict()
            && self.feed_changes.is_none()
            && self.read_quorum >= majority_quorum(definition.n, cluster)
    }
}

/// The total number of hash buckets, and the buckets that contain changes.
pub type BucketSelection = (u32, Arc<BTreeSet<u32>>);

/// A table segment for a worker thread to scan.
pub struct ScanJob<'t> {
    pub table: &'t TableScanPlan,
    /// One-based segment number and segment count: `(2, 8)` is the second of eight.
    pub segment: (u32, u32),
    /// The hash buckets to scan, or `None` for all.
    pub buckets: Option<BucketSelection>,
    /// Pagination cursor at which an interrupted scan resumes.
    pub cursor: Option<String>,
    pub last_key: Option<(u32, ItemKey)>,
}

impl ScanJob<'_> {
    /// Returns a predicate that tests whether a key is in one of the buckets to scan.
    fn bucket_filter(&self) -> impl Fn(&ItemKey) -> bool {
        let (table_id, buckets) = (self.table.id, &self.buckets);
        let buckets = buckets.as_ref().map(|(bucket_count, selected_buckets)| {
            BucketFilter::new(*bucket_count, (**selected_buckets).clone())
        });
        move |key: &ItemKey| match (&buckets, table_id) {
            (Some(buckets), Some(table_id)) => {
                let (_, partition_key, sort_key) = key.parts();
                buckets.contains(&ItemKey::new(table_id, &partition_key, sort_key.as_deref()))
            }
            _ => true,
        }
    }
}

/// An item that was created or changed since the last backup run.
pub struct ChangedItem {
    pub partition: u32,
    pub key: ItemKey,
    pub state_hash: StateHash,
    pub item: BackupItem,
    pub checksum: Checksum,
    /// The item's row id in the backup file, or `None` for a new item.
    pub row_id: Option<i64>,
}

/// Differences between one scanned page and the backup file.
pub struct PageDiff {
    pub table: String,
    pub segment: u32,
    pub cursor: Option<String>,
    pub last_key: Option<(u32, ItemKey)>,
    pub changed_items: Vec<ChangedItem>,
    /// Row id, partition and key of the backed-up items that no longer exist in the cluster.
    pub deleted_items: Vec<(i64, u32, ItemKey)>,
    pub items_read: u64,
    pub bytes: u64,
}

/// Key, state hash and checksum of an item in the backup file.
struct IndexEntry {
    partition: u32,
    key: ItemKey,
    state_hash: StateHash,
    row_id: i64,
    /// The item's checksum, or `None` if the backed-up item is corrupt.
    checksum: Option<Checksum>,
}

/// Scans table segments on one worker thread.
pub struct SegmentScanner<'a> {
    pub cluster_client: &'a ClusterClient,
    pub cluster: &'a ClusterInfo,
    /// Path of the existing backup file, or `None` on the first run.
    pub backup_path: Option<&'a Path>,
    /// Counts the items that the cluster's only node cannot read. The file keeps their old versions.
    pub unreadable_count: &'a AtomicU64,
    /// Closed when the backup is aborted.
    pub diff_sender: Sender<Result<PageDiff, BackupError>>,
}

impl SegmentScanner<'_> {
    /// Runs scan jobs from the shared list until none are left or the backup is aborted.
    pub fn run_jobs(&self, jobs: &[ScanJob<'_>], next_job: &AtomicUsize) {
        let backup_file = self.backup_path.map(|path| BackupFile::open(path, false)).transpose();
        let backup_file = match backup_file {
            Ok(backup_file) => backup_file,
            Err(error) => return self.send(Err(error)),
        };
        while let Some(job) = jobs.get(next_job.fetch_add(1, Ordering::Relaxed)) {
            if let Err(error) = self.scan_segment(job, backup_file.as_ref()) {
                return self.send(Err(error));
            }
            if self.diff_sender.is_closed() {
                return;
            }
        }
    }

    /// Queues a result for the staging file, unless the backup was aborted.
    fn send(&self, result: Result<PageDiff, BackupError>) {
        self.cluster_client.block_on(self.diff_sender.send(result)).ok();
    }

    fn scan_segment(
        &self,
        job: &ScanJob<'_>,
        backup_file: Option<&BackupFile<'_>>,
    ) -> Result<(), BackupError> {
        let table = job.table;
        let name = &table.info.name;
        let request = SegmentRequest {
            table: name,
            segment: job.segment,
            read_quorum: table.read_quorum,
            hashes_only: false,
            skips_unreadable: true,
            buckets: job.buckets.clone(),
        };
        let (mut cursor, mut last_key) = (job.cursor.clone(), job.last_key.clone());
        loop {
            let page = self.cluster_client.scan_page(&request, cursor.as_deref());
            let (records, next_cursor, bytes) = match page {
                Err(BackupError::Rejected { problem, .. }) if problem.code == "quorum_unmet" => {
                    return Err(self.quorum_unavailable_error(&request));
                }
                page => page?,
            };
            let mut diff = PageDiff {
                table: name.clone(),
                segment: job.segment.0,
                cursor: next_cursor.clone(),
                last_key: None,
                changed_items: Vec::new(),
                deleted_items: Vec::new(),
                items_read: records.len() as u64,
                bytes,
            };
            let unreadable_key = records.iter().find_map(|record| match record {
                BackupRecord::ItemHash(key, _) => Some((self.partition_of(name, key), key.clone())),
                _ => None,
            });
            self.unreadable_count.fetch_add(unreadable_key.is_some().into(), Ordering::Relaxed);
            let cluster_items: Vec<(u32, ItemKey, StateHash, SiblingSet)> = records
                .into_iter()
                .filter_map(|record| match record {
                    BackupRecord::Item(key, state_hash, set) => {
                        Some((self.partition_of(name, &key), key, state_hash, set))
                    }
                    _ => None,
                })
                .collect();
            let page_last_key = (unreadable_key.clone()).or_else(|| {
                cluster_items.last().map(|(partition, key, ..)| (*partition, key.clone()))
            });
            let is_last_page = next_cursor.is_none();
            let index_entries = match backup_file {
                Some(backup_file) if is_last_page || page_last_key.is_some() => {
                    let end_key = page_last_key.as_ref().filter(|_| !is_last_page);
                    self.indexed_items(backup_file, job, last_key.as_ref(), end_key)?
                }
                _ => Vec::new(),
            };
            diff_page(table, cluster_items, index_entries, &mut diff);
            diff.deleted_items
                .retain(|(.., key)| unreadable_key.as_ref().is_none_or(|(_, other)| other != key));
            last_key = page_last_key.or(last_key);
            diff.last_key.clone_from(&last_key);
            self.send(Ok(diff));
            if self.diff_sender.is_closed() {
                return Ok(());
            }
            if is_last_page {
                return Ok(());
            }
            cursor = next_cursor;
        }
    }

    /// Returns the partition of an item. Scans return partitions in ascending order.
    fn partition_of(&self, table: &str, key: &ItemKey) -> u32 {
        let (_, partition_key, _) = key.parts();
        RingPosition::from_key(table, &partition_key).partition(self.cluster.partitions).0
    }

    /// Returns the backed-up items that `job` covers within the key range `(after, until]`. A bound
    /// of `None` extends the range to the edge of the scan segment.
    fn indexed_items(
        &self,
        backup_file: &BackupFile<'_>,
        job: &ScanJob<'_>,
        after: Option<&(u32, ItemKey)>,
        until: Option<&(u32, ItemKey)>,
    ) -> Result<Vec<IndexEntry>, BackupError> {
        let (segment_number, segment_count) = job.segment;
        let segment_end = |segment_number: u32| {
            i64::from(segment_number) * i64::from(self.cluster.partitions)
                / i64::from(segment_count)
        };
        // Appending a zero byte gives the smallest key that sorts after this one.
        let successor_key = |(partition, key): &(u32, ItemKey)| {
            (i64::from(*partition), [key.as_bytes(), &[0]].concat())
        };
        let (start_partition, start_key) =
            after.map_or_else(|| (segment_end(segment_number - 1), Vec::new()), successor_key);
        let (until, end_key) =
            until.map_or_else(|| (segment_end(segment_number), Vec::new()), successor_key);
        let is_selected = job.bucket_filter();
        let query = || -> rusqlite::Result<Vec<IndexEntry>> {
            let mut statement = backup_file.connection.prepare_cached(
                "SELECT place, item_key, id FROM places
                 WHERE table_name = ?1 AND (place, item_key) >= (?2, ?3)
                     AND (place, item_key) < (?4, ?5) ORDER BY place, item_key",
            )?;
            let mut select_state = backup_file
                .connection
                .prepare_cached("SELECT state, checksum FROM stored WHERE id = ?1")?;
            let range = (&job.table.info.name, start_partition, start_key, until, end_key);
            let mut rows = statement.query(range)?;
            let mut select_item = backup_file.connection.prepare_cached(&format!(
                "SELECT {ITEM_COLUMNS}, row FROM items JOIN stored USING (id) WHERE id = ?1"
            ))?;
            let mut index_entries = Vec::new();
            while let Some(row) = rows.next()? {
                let key = ItemKey::decode(row.get_ref(1)?.as_blob()?);
                // Skip undecodable keys and keys outside the selected buckets.
                let Some(key) = key.filter(&is_selected) else {
                    continue;
                };
                let row_id = row.get(2)?;
                let stored_state = select_state.query_row([row_id], |row| {
                    let state_hash = row.get_ref(0)?.as_blob()?.try_into();
                    Ok((
                        state_hash.unwrap_or_default(),
                        decode_checksum(row.get_ref(1)?.as_blob()?),
                    ))
                });
                // Use a default state hash if the item's `stored` row is missing, so that the item
                // counts as changed and is backed up again.
                let (state_hash, checksum) = stored_state.optional()?.unwrap_or_default();
                // When verifying, treat an unreadable or corrupt item row as changed, so that the
                // item is backed up again.
                let is_intact = !job.table.verify_stored_items
                    || select_item
                        .query_row([row_id], BackupItem::from_row)
                        .is_ok_and(|item| item.checksum() == checksum);
                index_entries.push(IndexEntry {
                    partition: row.get(0)?,
                    key,
                    state_hash: StateHash(state_hash),
                    row_id,
                    checksum: is_intact.then_some(checksum),
                });
            }
            Ok(index_entries)
        };
        backup_file.with_path_context(query())
    }

    /// Probes each partition of the segment and returns an error that lists those without a read
    /// quorum.
    fn quorum_unavailable_error(&self, request: &SegmentRequest<'_>) -> BackupError {
        let (segment_number, segment_count) = request.segment;
        let partitions = self.cluster.partitions;
        let segment_end = |segment_number: u32| {
            u64::from(segment_number) * u64::from(partitions) / u64::from(segment_count)
        };
        let cluster_client = self.cluster_client.without_retries();
        let mut unavailable_partitions = Vec::new();
        for partition in segment_end(segment_number - 1)..segment_end(segment_number) {
            let partition = u32::try_from(partition).unwrap_or_default();
            let probe_request = SegmentRequest {
                segment: (partition + 1, partitions),
                hashes_only: true,
                buckets: None,
                ..request.clone()
            };
            match cluster_client.scan_page(&probe_request, None) {
                Err(BackupError::Rejected { problem, .. }) if problem.code == "quorum_unmet" => {
                    unavailable_partitions.push(partition);
                }
                Err(error) => return error,
                Ok(_) => {}
            }
        }
        BackupError::QuorumUnavailable {
            table: request.table.to_owned(),
            partitions: unavailable_partitions,
        }
    }
}

/// Merge-joins a page of cluster items with the backed-up items and records the differences in
/// `diff`.
fn diff_page(
    table: &TableScanPlan,
    cluster_items: Vec<(u32, ItemKey, StateHash, SiblingSet)>,
    indexed: Vec<IndexEntry>,
    diff: &mut PageDiff,
) {
    let mut indexed = indexed.into_iter().peekable();
    let to_deletion = |indexed: IndexEntry| (indexed.row_id, indexed.partition, indexed.key);
    let mut yielder = CpuYielder::start();
    for (partition, key, state_hash, sibling_set) in cluster_items {
        yielder.yield_if_due();
        while let Some(entry) =
            indexed.next_if(|indexed| (indexed.partition, &indexed.key) < (partition, &key))
        {
            diff.deleted_items.push(to_deletion(entry));
        }
        let previous_entry =
            indexed.next_if(|indexed| (indexed.partition, &indexed.key) == (partition, &key));
        let is_state_unchanged = previous_entry
            .as_ref()
            .is_some_and(|previous_entry| previous_entry.state_hash == state_hash);
        // Skip an item whose state hash is unchanged. A full scan does not skip such items, because
        // a new reconciler module may produce a different value from the same state.
        if is_state_unchanged && !table.full_scan {
            continue;
        }
        let item = table.resolver.backup_item(&key, state_hash, sibling_set);
        let checksum = item.checksum();
        let is_unchanged = |previous_entry: &IndexEntry| {
            previous_entry.state_hash == state_hash && previous_entry.checksum == Some(checksum)
        };
        if previous_entry.as_ref().is_some_and(is_unchanged) {
            continue;
        }
        diff.changed_items.push(ChangedItem {
            partition,
            key,
            state_hash,
            item,
            checksum,
            row_id: previous_entry.map(|previous_entry| previous_entry.row_id),
        });
    }
    diff.deleted_items.extend(indexed.map(to_deletion));
}
