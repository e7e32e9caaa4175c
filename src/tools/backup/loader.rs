//! Loads a table during a restore: sends its items in batches, then verifies the item count.
//!
//! Guarantees:
//! - Queued and in-flight batches hold at most [`MAX_BATCH_BYTES`] per sender, or one oversized
//!   item.
//! - An item that the cluster rejects is skipped and reported, and the other items are still sent.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kinfold_causality::id::ItemKey;
use kinfold_client::Problem;
use kinfold_protocol::format::backup_stream::{self, BackupRecord};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::clocks::ClusterClock;
use crate::cluster_client::{ClusterClient, ClusterInfo, parse_definition};
use crate::file::BackupFile;
use crate::item::item_name;
use crate::restore::{RestorePlan, RestoreTarget, TableRestoreReport};
use crate::table_setup::{key_scan_request, majority_quorum};
use crate::write_window::{ItemBatch, MAX_BATCH_BYTES, WriteWindow};
use crate::{BackupError, Progress, ProgressCallback, history, host};

/// Number of rejected items after which the restore of a table fails, since the cause is probably
/// the table itself.
const MAX_REJECTED_ITEMS: usize = 100;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Limits the total bytes of queued and in-flight batches (backpressure). A batch larger than the
/// limit is admitted when no other batch is pending.
struct ByteSemaphore {
    max_bytes: usize,
    free_bytes: Semaphore,
}

impl ByteSemaphore {
    /// Creates a semaphore with capacity for one full batch per sender.
    fn new(sender_count: usize) -> Self {
        let max_bytes = (sender_count * MAX_BATCH_BYTES).min(u32::MAX as usize);
        ByteSemaphore { max_bytes, free_bytes: Semaphore::new(max_bytes) }
    }

    /// Waits until `bytes` of capacity are available, then reserves them.
    async fn acquire(&self, bytes: usize) {
        let permits = self.free_bytes.acquire_many(bytes.min(self.max_bytes) as u32).await;
        permits.expect("the semaphore is never closed").forget();
    }

    fn release(&self, bytes: usize) {
        self.free_bytes.add_permits(bytes.min(self.max_bytes));
    }
}

/// State shared by the threads that send batches.
struct BatchSender<'a> {
    table: &'a str,
    /// Write quorum.
    write_quorum: u32,
    batch_receiver: tokio::sync::Mutex<UnboundedReceiver<ItemBatch>>,
    semaphore: ByteSemaphore,
    aborted: AtomicBool,
    /// Names of the items that the cluster rejected, with the reasons.
    rejected_items: Mutex<Vec<(String, String)>>,
}

impl BatchSender<'_> {
    /// Sends batches until the channel closes. After an error, keeps draining the channel so that
    /// the producer does not block.
    fn run_worker(&self, cluster_client: &ClusterClient) -> Result<(), BackupError> {
        let mut result = Ok(());
        loop {
            let next_batch = async { self.batch_receiver.lock().await.recv().await };
            let Some(ItemBatch { body, end_offsets }) = cluster_client.block_on(next_batch) else {
                return result;
            };
            let batch_bytes = body.len();
            if !self.aborted.load(Ordering::Relaxed) {
                let send_result =
                    self.send_or_bisect(cluster_client, &Bytes::from(body), 0, &end_offsets);
                if send_result.is_err() {
                    self.aborted.store(true, Ordering::Relaxed);
                    result = send_result;
                }
            }
            self.semaphore.release(batch_bytes);
        }
    }

    /// Sends the items of `batch` from byte offset `start` up to the last of `end_offsets`. If the
    /// cluster rejects the items, bisects the range to find the offending item.
    fn send_or_bisect(
        &self,
        cluster_client: &ClusterClient,
        batch: &Bytes,
        start: usize,
        end_offsets: &[usize],
    ) -> Result<(), BackupError> {
        let end_offset = end_offsets.last().copied().unwrap_or(start);
        let body = batch.slice(start..end_offset);
        match cluster_client.restore_items(self.table, self.write_quorum, body.clone()) {
            Err(BackupError::Rejected { problem, operation }) if is_item_error(&problem) => {
                if end_offsets.len() == 1 {
                    return self.record_rejection(&body, operation, problem);
                }
                let (first_half, second_half) = end_offsets.split_at(end_offsets.len() / 2);
                self.send_or_bisect(cluster_client, batch, start, first_half)?;
                self.send_or_bisect(
                    cluster_client,
                    batch,
                    first_half[first_half.len() - 1],
                    second_half,
                )
            }
            result => result,
        }
    }

    /// Records a rejected item. Fails once `MAX_REJECTED_ITEMS` have been recorded.
    fn record_rejection(
        &self,
        item: &[u8],
        operation: String,
        problem: Box<Problem>,
    ) -> Result<(), BackupError> {
        let mut rejected_items = lock(&self.rejected_items);
        if rejected_items.len() >= MAX_REJECTED_ITEMS {
            return Err(BackupError::Rejected { operation, problem });
        }
        let name = match backup_stream::read(&mut &item[..])? {
            Some(BackupRecord::Item(key, ..)) => item_name(self.table, &key),
            _ => self.table.to_owned(),
        };
        rejected_items.push((name, problem.to_string()));
        Ok(())
    }
}

/// Returns true if the cluster rejected a write because of specific items, in which case the
/// table's other items may still be accepted.
fn is_item_error(problem: &Problem) -> bool {
    matches!(problem.status, 400 | 413 | 422) && problem.code != "invalid_table"
}

/// Loads items from a backup file into the tables being restored.
pub struct TableLoader<'a> {
    pub plan: &'a RestorePlan,
    pub file: &'a BackupFile<'a>,
    pub cluster: &'a ClusterInfo,
    pub clock: ClusterClock,
    pub cluster_clients: &'a [ClusterClient],
}

/// Summary of the items sent to one table.
struct LoadSummary {
    report: TableRestoreReport,
    /// Expiry time and sequence number of each item with a TTL. Such items may expire before the
    /// restore verifies the table's item count.
    expiry_times: BTreeSet<(u64, u64)>,
}

impl TableLoader<'_> {
    /// Sends a table's items to the cluster, then verifies the item count.
    pub fn load_table(
        &self,
        target: &RestoreTarget,
        on_progress: ProgressCallback<'_>,
    ) -> Result<TableRestoreReport, BackupError> {
        let replication_factor = parse_definition(&target.table_backup.settings())?.n;
        // Collect 8-byte hashes of the item keys that an interrupted restore has already written,
        // so that those items are not resent.
        let mut existing_keys = HashSet::new();
        if target.resumed {
            self.for_each_key(target, replication_factor, &mut |key| {
                existing_keys.insert(key_hash(key));
            })?;
        }
        let (batch_queue, batches) = unbounded_channel();
        let batch_sender = BatchSender {
            table: &target.target_name,
            write_quorum: majority_quorum(replication_factor, self.cluster),
            batch_receiver: batches.into(),
            semaphore: ByteSemaphore::new(self.cluster_clients.len()),
            aborted: AtomicBool::new(false),
            rejected_items: Mutex::default(),
        };
        let (summary, send_results) = host::with_workers(
            self.cluster_clients,
            |index| batch_sender.run_worker(&self.cluster_clients[index]),
            || self.queue_batches(target, &existing_keys, &batch_sender, batch_queue, on_progress),
        );
        send_results.into_iter().collect::<Result<(), _>>()?;
        let LoadSummary { mut report, expiry_times } = summary?;
        report.rejected_items =
            batch_sender.rejected_items.into_inner().unwrap_or_else(PoisonError::into_inner);
        report.items -= report.rejected_items.len() as u64;
        let mut item_count = 0;
        self.for_each_key(target, replication_factor, &mut |_| item_count += 1)?;
        let now_us = self.clock.now_us();
        let expired_items =
            expiry_times.iter().take_while(|(expires_at_us, _)| *expires_at_us <= now_us);
        if item_count + (expired_items.count() as u64) < report.items {
            return Err(BackupError::Unsupported(format!(
                "the table {} has {item_count} items and should have {}; it stays closed; rerun \
                 the command to resume",
                target.target_name, report.items
            )));
        }
        Ok(report)
    }

    /// Scans the target table and calls `visit` for each key.
    fn for_each_key(
        &self,
        target: &RestoreTarget,
        replication_factor: u32,
        visit: &mut dyn FnMut(&ItemKey),
    ) -> Result<(), BackupError> {
        let request =
            key_scan_request(self.cluster, &target.target_name, replication_factor, (1, 1));
        let mut cursor = None;
        loop {
            let (records, next_cursor, _) =
                self.cluster_clients[0].scan_page(&request, cursor.as_deref())?;
            for record in &records {
                if let BackupRecord::ItemHash(key, _) = record {
                    visit(key);
                }
            }
            match next_cursor {
                Some(next_cursor) => cursor = Some(next_cursor),
                None => return Ok(()),
            }
        }
    }

    /// Reads the table's items from the backup, and queues batches of the items that the cluster
    /// does not have yet.
    fn queue_batches(
        &self,
        target: &RestoreTarget,
        existing_keys: &HashSet<u64>,
        batch_sender: &BatchSender<'_>,
        queue: UnboundedSender<ItemBatch>,
        on_progress: ProgressCallback<'_>,
    ) -> Result<LoadSummary, BackupError> {
        let mut report = target.empty_report(self.cluster)?;
        let mut expiry_times = BTreeSet::new();
        let mut progress = Progress { stage: target.target_name.clone(), ..Progress::default() };
        let mut window = WriteWindow::new(&target.target_name, self.cluster.partitions);
        let mut flush = |window: &mut WriteWindow<'_>, skipped_count: u64| {
            progress.items += skipped_count;
            for batch in window.take_batches() {
                self.cluster_clients[0].block_on(batch_sender.semaphore.acquire(batch.body.len()));
                progress.items += batch.end_offsets.len() as u64;
                progress.bytes += batch.body.len() as u64;
                if queue.send(batch).is_err() || batch_sender.aborted.load(Ordering::Relaxed) {
                    return Err(BackupError::Unsupported("the restore was aborted".to_owned()));
                }
                on_progress(&progress);
            }
            Ok(())
        };
        let mut skipped_count = 0;
        history::for_each_item(
            self.file,
            &target.source_name,
            &target.table_backup,
            &mut |key, set| {
                let Some(set) = report.prepare_item(self.plan, set, self.clock.now_us()) else {
                    return Ok(());
                };
                expiry_times.extend(set.expires_at_us().map(|at_us| (at_us, report.items)));
                if existing_keys.contains(&key_hash(&key)) {
                    skipped_count += 1;
                } else {
                    window.add(key, set);
                }
                if window.is_full() {
                    flush(&mut window, std::mem::take(&mut skipped_count))?;
                }
                Ok(())
            },
        )?;
        flush(&mut window, skipped_count)?;
        Ok(LoadSummary { report, expiry_times })
    }
}

/// Returns the first 8 bytes of the key's digest.
pub fn key_hash(key: &ItemKey) -> u64 {
    let digest = kinfold_cluster::catalog::Digest::of(key.as_bytes()).0;
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&digest[..8]);
    u64::from_le_bytes(prefix)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn oversized_acquire_waits_until_semaphore_is_idle() {
        let semaphore = ByteSemaphore::new(1);
        let try_acquire = |bytes| {
            pin!(semaphore.acquire(bytes)).poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        assert!(try_acquire(1));
        assert!(!try_acquire(2 * MAX_BATCH_BYTES), "must wait while another batch is pending");
        semaphore.release(1);
        assert!(try_acquire(2 * MAX_BATCH_BYTES));
        semaphore.release(2 * MAX_BATCH_BYTES);
        assert!(try_acquire(MAX_BATCH_BYTES));
        assert!(!try_acquire(1));
    }
}
