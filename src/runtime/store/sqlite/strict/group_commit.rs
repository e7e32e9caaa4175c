//! Delays deferrable writes so that they share an fsync with later writes.
//!
//! A strict write needs two local commits: one appends the log entry, and one applies it after a
//! majority has stored it. The client does not wait for the second, so it is batched with the next
//! append, or committed alone after [`MAX_COMMIT_DELAY`]. It is always fsynced, because WAL
//! corruption detection relies on that.

use std::collections::VecDeque;
use std::time::Duration;

use kinfold_base::clock::Stopwatch;

use crate::sqlite::queue::Queue;
use crate::sqlite::write_path::batch::MAX_BATCH_BYTES;
use crate::sqlite::write_path::writer::{MAX_WRITE_BATCH_SIZE, WriterJob};

/// Maximum time that deferrable writes wait for a batch. Long enough to save most fsyncs, and short
/// enough that few entries must be reapplied after a crash.
const MAX_COMMIT_DELAY: Duration = Duration::from_millis(50);

/// Waits for more writes to share the batch's fsync. Returns when a job arrives that must not be
/// delayed, the batch is full or the maximum delay has passed.
pub async fn wait_for_batch(queue: &Queue<WriterJob>, jobs: &mut VecDeque<WriterJob>) {
    if !jobs.iter().all(|job| job.request.is_deferrable()) {
        return;
    }
    let stopwatch = Stopwatch::start();
    let mut batch_bytes: usize = jobs.iter().map(|job| job.request.size_bytes()).sum();
    while jobs.len() < MAX_WRITE_BATCH_SIZE && batch_bytes < MAX_BATCH_BYTES {
        let timeout = MAX_COMMIT_DELAY.checked_sub(stopwatch.elapsed());
        let previous_len = jobs.len();
        let has_new_jobs = timeout.is_some()
            && queue.pop_batch(timeout, MAX_WRITE_BATCH_SIZE - previous_len, jobs).await;
        let mut new_jobs = jobs.range(previous_len..);
        if !has_new_jobs || !new_jobs.all(|job| job.request.is_deferrable()) {
            return;
        }
        let new_jobs = jobs.range(previous_len..);
        batch_bytes += new_jobs.map(|job| job.request.size_bytes()).sum::<usize>();
    }
}
