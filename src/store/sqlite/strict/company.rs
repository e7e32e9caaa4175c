//! Delays deferrable writes so that they share an fsync with later writes.
//!
//! A strict write needs two local commits: one appends the log entry, and one applies it after a
//! majority has stored it. The client does not wait for the second, so it is batched with the next
//! append, or committed alone after [`MAX_COMMIT_DELAY`]. It is always fsynced, because WAL
//! corruption detection relies on that.

use std::collections::VecDeque;
use std::time::Duration;

use crate::clock::Stopwatch;
use crate::sqlite::queue::Queue;
use crate::sqlite::writing::batch::MAX_BATCH_BYTES;
use crate::sqlite::writing::writer::{Job, MAX_BATCH};

/// Maximum time that deferrable writes wait for a batch. Long enough to save most fsyncs, and short
/// enough that few entries must be reapplied after a crash.
const PATIENCE: Duration = Duration::from_millis(50);

/// Adds queued jobs to the batch until one is not deferrable, the batch is full or the maximum
/// delay has passed.
pub fn await_company(queue: &Queue<Job>, jobs: &mut VecDeque<Job>) {
    if !jobs.iter().all(|job| job.work.may_wait()) {
        return;
    }
    let began = Stopwatch::start();
    let mut bytes: usize = jobs.iter().map(|job| job.work.size_bytes()).sum();
    while jobs.len() < MAX_BATCH && bytes < MAX_BATCH_BYTES {
        let left = PATIENCE.checked_sub(Duration::from_nanos(began.elapsed_ns()));
        let known = jobs.len();
        let has_come = left.is_some_and(|left| {
            let most = MAX_BATCH - known;
            queue.take_within(left, most, jobs)
        });
        let mut new = jobs.range(known..);
        if !has_come || !new.all(|job| job.work.may_wait()) {
            return;
        }
        let new = jobs.range(known..);
        bytes += new.map(|job| job.work.size_bytes()).sum::<usize>();
    }
}
