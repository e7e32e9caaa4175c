//! Copies items from the source table to the target table: all items, given keys, or only the items
//! that differ.
//!
//! Guarantees:
//! - Only one thread at a time reads and sends a given item, so the target receives its newest
//!   state last.
//! - An item that cannot be converted is reported and does not stop the others.
//! - Apart from the pages and write windows in flight, a comparison uses about 16 bytes of memory per item.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::{Expiry, NEVER_EXPIRES_US};
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_client::Key;
use kinfold_protocol::format::backup_stream::{self, BackupRecord};
use kinfold_protocol::message::Response;
use serde_json::json;

use super::target::{CopyTarget, ItemConversion};
use crate::clocks::ClusterClock;
use crate::cluster_client::{ClusterClient, ClusterInfo, SegmentRequest, TableInfo};
use crate::item::item_name;
use crate::loader::key_hash;
use crate::write_window::{ItemBatch, WriteWindow};
use crate::{BackupError, Progress, ProgressCallback};

/// Number of segments that a table scan is split into. Worker threads take one segment at a time.
const SCAN_SEGMENTS: u32 = 64;
/// Maximum number of keys per batch read.
const READ_BATCH_SIZE: usize = 250;
/// Maximum number of unconvertible items that the error lists by name.
const MAX_LISTED_CONFLICTS: usize = 1_000;
/// Interval between calls to the progress callback.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Items that expire within this many microseconds are not counted as mismatches, because one of
/// the two tables may have expired them already.
const EXPIRY_MARGIN_US: u64 = 60_000_000;

/// Counters shared by all threads and phases of a table copy.
#[derive(Default)]
struct CopyStats {
    /// Number of items in the source table at its last full scan.
    item_count: AtomicU64,
    /// Number of items written to or deleted from the target table.
    sent_count: AtomicU64,
    conflicts: Mutex<ConflictList>,
}

/// Items that cannot be converted for the target table, with the reasons.
#[derive(Default)]
struct ConflictList {
    listed_conflicts: BTreeMap<String, String>,
    /// Number of unconvertible items left out of the list because it reached
    /// `MAX_LISTED_CONFLICTS`.
    unlisted_count: u64,
}

/// An item key and the state to write to the target table. An empty sibling set deletes the item.
type TargetItem = (ItemKey, SiblingSet);

/// Callback that a worker thread runs for each unit of work.
type WorkerFn<'w, P> = dyn Fn(&ClusterClient, P) -> Result<(), BackupError> + Sync + 'w;

/// Copies items from the source table to the target table, with one thread per connection.
pub struct ItemCopier<'a> {
    pub cluster_clients: Vec<ClusterClient>,
    pub source_table: &'a TableInfo,
    partition_count: u32,
    clock: ClusterClock,
    target: &'a CopyTarget,
    /// Read quorum for the source table.
    read_quorum: u32,
    stats: Arc<CopyStats>,
}

/// The reason why a source item cannot be stored in the target table.
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    #[error("the item has {count} unresolved siblings")]
    UnresolvedSiblings { count: usize },
    #[error("the data type has no state for the item")]
    MissingState,
    #[error("the value is not an integer")]
    NotAnInteger,
    #[error("the new table's data type rejects the value")]
    ValueRejected,
    /// The reconciler failed to merge the item's siblings. Holds the error message.
    #[error("{0}")]
    MergeFailed(String),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<'a> ItemCopier<'a> {
    pub fn new(
        cluster_clients: &[ClusterClient],
        cluster: &ClusterInfo,
        clock: ClusterClock,
        source_table: &'a TableInfo,
        target: &'a CopyTarget,
        read_quorum: u32,
    ) -> Self {
        ItemCopier {
            cluster_clients: cluster_clients.to_vec(),
            source_table,
            partition_count: cluster.partitions,
            clock,
            target,
            read_quorum,
            stats: Arc::default(),
        }
    }

    /// Returns a copier for the cutover, during which client writes are blocked. The copier uses
    /// the given read quorum and runs at foreground priority.
    pub fn for_cutover(&self, read_quorum: u32) -> ItemCopier<'a> {
        ItemCopier {
            cluster_clients: self
                .cluster_clients
                .iter()
                .map(ClusterClient::with_foreground_priority)
                .collect(),
            stats: self.stats.clone(),
            read_quorum,
            ..*self
        }
    }

    /// Returns the id of this copy run, as stored in the target table's `restoring` setting.
    pub fn run_id(&self) -> &str {
        &self.target.run_id
    }

    /// Returns the number of items in the source table and the number of items sent to the target
    /// table so far.
    pub fn item_counts(&self) -> (u64, u64) {
        let CopyStats { item_count, sent_count, .. } = &*self.stats;
        (item_count.load(Ordering::Relaxed), sent_count.load(Ordering::Relaxed))
    }

    /// Fails if any item could not be converted for the target table.
    pub fn check_conflicts(&self) -> Result<(), BackupError> {
        let conflicts = lock(&self.stats.conflicts);
        if conflicts.listed_conflicts.is_empty() {
            return Ok(());
        }
        let listed_conflicts = conflicts.listed_conflicts.iter();
        Err(BackupError::Conflicts {
            table: self.source_table.name.clone(),
            conflicts: listed_conflicts
                .map(|(name, reason)| (name.clone(), reason.clone()))
                .collect(),
            more: conflicts.unlisted_count,
        })
    }

    /// Converts the client library's item key type to an `ItemKey` with a placeholder table id.
    pub fn item_key(key: &Key) -> ItemKey {
        ItemKey::new(TableId(0), key.partition(), key.sort())
    }

    /// Copies every item into the empty target table.
    pub fn copy_all(&self, on_progress: ProgressCallback<'_>) -> Result<(), BackupError> {
        let window = Mutex::new(self.write_window());
        self.for_each_page(
            &self.source_table.name,
            self.read_quorum,
            false,
            on_progress,
            &|cluster_client, records| {
                let target_items = self.target_items(records);
                self.add_item_count(target_items.len());
                let mut window = lock(&window);
                target_items.into_iter().for_each(|(key, set)| window.add(key, set));
                let batches = window.is_full().then(|| window.take_batches());
                drop(window);
                batches
                    .into_iter()
                    .flatten()
                    .try_for_each(|batch| self.send(cluster_client, &batch))
            },
        )?;
        let batches = Vec::from_iter(lock(&window).take_batches());
        self.run_parallel(&batches, on_progress, &|cluster_client, batch| {
            self.send(cluster_client, batch)
        })
    }

    /// Compares the two tables, copies the items that differ and returns their number.
    pub fn copy_differences(&self, on_progress: ProgressCallback<'_>) -> Result<u64, BackupError> {
        self.stats.item_count.store(0, Ordering::Relaxed);
        *lock(&self.stats.conflicts) = ConflictList::default();
        let total_mismatches = AtomicU64::new(0);
        let source_key_hashes: Mutex<HashSet<u64>> = Mutex::default();
        self.for_each_page(
            &self.source_table.name,
            self.read_quorum,
            false,
            on_progress,
            &|cluster_client, records| {
                lock(&source_key_hashes)
                    .extend(records.iter().filter_map(record_item_key).map(key_hash));
                let target_items = self.target_items(records);
                self.add_item_count(target_items.len());
                let (stale_items, mismatches) =
                    self.find_mismatches(cluster_client, target_items)?;
                total_mismatches.fetch_add(mismatches, Ordering::Relaxed);
                self.write_to_target(cluster_client, stale_items)
            },
        )?;
        let source_key_hashes =
            source_key_hashes.into_inner().unwrap_or_else(PoisonError::into_inner);
        self.for_each_page(&self.target.name, 1, true, on_progress, &|cluster_client, records| {
            let target_keys = records.iter().filter_map(record_item_key);
            let deletions = target_keys.filter(|key| !source_key_hashes.contains(&key_hash(key)));
            let deletions = deletions.map(|key| (key.clone(), SiblingSet::new()));
            self.write_to_target(cluster_client, deletions.collect())
        })?;
        Ok(total_mismatches.into_inner())
    }

    /// Copies the current state of the given items.
    pub fn copy_keys(
        &self,
        keys: Vec<ItemKey>,
        on_progress: ProgressCallback<'_>,
    ) -> Result<(), BackupError> {
        let keys: BTreeSet<ItemKey> = keys.into_iter().collect();
        let keys: Vec<ItemKey> = keys.into_iter().collect();
        let batches: Vec<&[ItemKey]> = keys.chunks(READ_BATCH_SIZE).collect();
        self.run_parallel(&batches, on_progress, &|cluster_client, keys| {
            let records =
                read_items(cluster_client, &self.source_table.name, self.read_quorum, keys)?;
            self.write_to_target(cluster_client, self.target_items(records))
        })
    }

    fn add_item_count(&self, items: usize) {
        let items = items as u64;
        self.stats.item_count.fetch_add(items, Ordering::Relaxed);
    }

    /// Returns the items whose state differs between the source and target tables, and a mismatch
    /// count that excludes items about to expire.
    fn find_mismatches(
        &self,
        cluster_client: &ClusterClient,
        expected: Vec<TargetItem>,
    ) -> Result<(Vec<TargetItem>, u64), BackupError> {
        let keys: Vec<ItemKey> = expected.iter().map(|(key, _)| key.clone()).collect();
        let actual = read_items(cluster_client, &self.target.name, 1, &keys)?;
        let compare_content_type = matches!(self.target.conversion, ItemConversion::Value);
        let comparable_content = |sibling_set: &SiblingSet| {
            let (_, version) = sibling_set.siblings().next()?;
            let content_type = compare_content_type.then(|| version.content_type.clone());
            Some((version.value.clone(), version.expires_at_us(), content_type))
        };
        let expiry_cutoff_us = self.clock.now_us() + EXPIRY_MARGIN_US;
        let (mut stale_items, mut mismatch_count) = (Vec::new(), 0);
        for (expected, actual) in expected.into_iter().zip(actual) {
            let actual = match &actual {
                BackupRecord::Item(_, _, sibling_set) => comparable_content(sibling_set),
                _ => None,
            };
            if actual != comparable_content(&expected.1) {
                let expires_at_us = expected.1.expires_at_us();
                mismatch_count += u64::from(
                    expires_at_us.is_none_or(|expires_at_us| expires_at_us > expiry_cutoff_us),
                );
                stale_items.push(expected);
            }
        }
        Ok((stale_items, mismatch_count))
    }

    /// Converts source items for the target table. Items that cannot be converted are recorded as
    /// conflicts and skipped.
    fn target_items(&self, records: Vec<BackupRecord>) -> Vec<TargetItem> {
        let now_us = self.clock.now_us();
        let target_items = records.into_iter().filter_map(|record| {
            let (key, conversion_result) = match record {
                BackupRecord::Item(key, _, sibling_set) => {
                    let conversion_result = self.convert_item(&key, sibling_set, now_us);
                    (key, conversion_result)
                }
                BackupRecord::ItemHash(key, _) => (key, Ok(SiblingSet::new())),
                _ => return None,
            };
            let name = item_name(&self.source_table.name, &key);
            let mut conflicts = lock(&self.stats.conflicts);
            match conversion_result {
                Ok(sibling_set) => {
                    conflicts.listed_conflicts.remove(&name);
                    Some((key, sibling_set))
                }
                Err(reason) if conflicts.listed_conflicts.len() < MAX_LISTED_CONFLICTS => {
                    conflicts.listed_conflicts.insert(name, reason.to_string());
                    None
                }
                Err(_) => {
                    conflicts.unlisted_count += 1;
                    None
                }
            }
        });
        target_items.collect()
    }

    /// Converts one source item to the state to store in the target table, or returns the reason
    /// why that is impossible.
    fn convert_item(
        &self,
        key: &ItemKey,
        set: SiblingSet,
        now_us: u64,
    ) -> Result<SiblingSet, ConversionError> {
        let dot = self.dot_for_copy(&set);
        let (response, state) = self.target.resolver.resolve_siblings(key, set, now_us);
        let value = match response {
            Response::Value(value) => value,
            Response::Siblings { set, reason, .. } => {
                return Err(reason.map_or(
                    ConversionError::UnresolvedSiblings { count: set.len() },
                    ConversionError::MergeFailed,
                ));
            }
            _ => return Ok(SiblingSet::new()),
        };
        let bytes = match &self.target.conversion {
            ItemConversion::Value => value.value,
            ItemConversion::State => state.ok_or(ConversionError::MissingState)?,
            ItemConversion::Number(resolver) => {
                let number = serde_json::from_slice::<i64>(&value.value);
                let number = number.map_err(|_| ConversionError::NotAnInteger)?;
                let state_and_view =
                    resolver.apply_operations(key, [json!({ "set": number }).to_string().into()]);
                state_and_view.ok_or(ConversionError::ValueRejected)?.0
            }
        };
        let written_us = value.written_at_us.unwrap_or(now_us);
        let mut version = Version::new(Some(bytes), value.content_type, written_us);
        let expires_at_us =
            value.expires_at_us.filter(|expires_at_us| *expires_at_us != NEVER_EXPIRES_US);
        version.expires =
            expires_at_us.map(|at_us| Expiry { at_us, created_at_us: 0, change: None });
        Ok(SiblingSet::delta(&Context::new(), dot, version))
    }

    /// Returns the dot (unique write id) for a copied item. An item from a strict table keeps its
    /// dot, which encodes the item version.
    fn dot_for_copy(&self, sibling_set: &SiblingSet) -> Dot {
        let first_sibling_dot = sibling_set.siblings().next().map(|(dot, _)| dot);
        let actor = Actor { node: NodeId::from_name("a copy"), epoch: Epoch(0) };
        let is_strict = self.source_table.definition.is_strict();
        first_sibling_dot.filter(|_| is_strict).unwrap_or(Dot { actor, counter: 1 })
    }

    /// Writes items to the target table in batches.
    fn write_to_target(
        &self,
        cluster_client: &ClusterClient,
        items: Vec<TargetItem>,
    ) -> Result<(), BackupError> {
        let mut window = self.write_window();
        items.into_iter().for_each(|(key, set)| window.add(key, set));
        window.take_batches().try_for_each(|batch| self.send(cluster_client, &batch))
    }

    fn write_window(&self) -> WriteWindow<'a> {
        WriteWindow::new(&self.target.name, self.partition_count)
    }

    fn send(&self, cluster_client: &ClusterClient, batch: &ItemBatch) -> Result<(), BackupError> {
        let CopyTarget { name, run_id, .. } = self.target;
        cluster_client.copy_items(name, run_id, Bytes::copy_from_slice(&batch.body))?;
        self.stats.sent_count.fetch_add(batch.end_offsets.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Scans a table in parallel segments and calls `on_page` for each page.
    fn for_each_page(
        &self,
        table: &str,
        read_quorum: u32,
        hashes_only: bool,
        on_progress: ProgressCallback<'_>,
        on_page: &WorkerFn<'_, Vec<BackupRecord>>,
    ) -> Result<(), BackupError> {
        let segment_count = SCAN_SEGMENTS.min(self.partition_count);
        let segments: Vec<u32> = (1..=segment_count).collect();
        self.run_parallel(&segments, on_progress, &|cluster_client, segment_number| {
            let request = SegmentRequest {
                table,
                segment: (*segment_number, segment_count),
                read_quorum,
                hashes_only,
                skips_unreadable: false,
                buckets: None,
            };
            let mut cursor = None;
            loop {
                let (records, next_cursor, _) =
                    cluster_client.scan_page(&request, cursor.as_deref())?;
                on_page(cluster_client, records)?;
                if next_cursor.is_none() {
                    return Ok(());
                }
                cursor = next_cursor;
            }
        })
    }

    /// Processes `tasks` on one thread per connection and reports progress until all have finished
    /// or one has failed.
    fn run_parallel<'p, P: Sync>(
        &self,
        tasks: &'p [P],
        on_progress: ProgressCallback<'_>,
        process_task: &WorkerFn<'_, &'p P>,
    ) -> Result<(), BackupError> {
        let (next_index, aborted) = (AtomicUsize::new(0), AtomicBool::new(false));
        let run_worker = |cluster_client: &ClusterClient| {
            while let Some(task) = tasks.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                if aborted.load(Ordering::Relaxed) {
                    break;
                }
                if let Err(error) = process_task(cluster_client, task) {
                    aborted.store(true, Ordering::Relaxed);
                    return Err(error);
                }
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let (completion_sender, done) = channel::<()>();
            let cluster_clients = self.cluster_clients.iter().take(tasks.len());
            let threads = cluster_clients.map(|cluster_client| {
                let (run_worker, completion_sender) = (&run_worker, completion_sender.clone());
                scope.spawn(move || {
                    let _completion_guard = completion_sender;
                    run_worker(cluster_client)
                })
            });
            let threads: Vec<_> = threads.collect();
            drop(completion_sender);
            while done.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                on_progress(&Progress {
                    stage: format!("{} to {}", self.source_table.name, self.target.name),
                    items: self.item_counts().0,
                    bytes: 0,
                });
            }
            for thread in threads {
                match thread.join() {
                    Ok(done) => done?,
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            Ok(())
        })
    }
}

/// Returns the item key of a stream record, or `None` if the record is not about an item.
fn record_item_key(record: &BackupRecord) -> Option<&ItemKey> {
    match record {
        BackupRecord::Item(key, ..) | BackupRecord::ItemHash(key, _) => Some(key),
        _ => None,
    }
}

/// Reads the items with the given keys, preserving their order.
fn read_items(
    cluster_client: &ClusterClient,
    table: &str,
    r: u32,
    keys: &[ItemKey],
) -> Result<Vec<BackupRecord>, BackupError> {
    let mut records = Vec::with_capacity(keys.len());
    while records.len() < keys.len() {
        // A node may return fewer items than requested, but always at least one.
        let batch = cluster_client.get_items(table, r, &keys[records.len()..])?;
        if batch.is_empty() {
            return Err(backup_stream::BackupStreamError::Truncated.into());
        }
        records.extend(batch);
    }
    Ok(records)
}
