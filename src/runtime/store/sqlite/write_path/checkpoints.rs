//! Background thread that checkpoints the WALs concurrently with the writers.
//!
//! A checkpoint copies thousands of pages and fsyncs the database, which would stall writes for
//! tens of milliseconds. This thread does nearly all of that work, flushing in chunks so as not to
//! delay WAL fsyncs. The writer checkpoints the last few pages between two transactions, because
//! the WAL can restart only when it is fully checkpointed.
//!
//! Guarantees: the writer and this thread never checkpoint the same file concurrently. An fsync
//! failure is reported to the writer, which then rejects all writes. If this thread exits, the
//! writers run entire checkpoints themselves.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use kinfold_base::shared_file::SharedFile;

use crate::sqlite::OpenError;
use crate::sqlite::files::file::{self, Database};
use crate::sqlite::files::vfs::checkpoint_pacing;
use crate::sqlite::queue::Queue;
use crate::sqlite::scheduling::{Monitor, block_on, end_step};

/// Maximum number of passes per WAL checkpoint. Each pass copies only the pages written during the
/// previous pass, so the passes quickly get shorter.
const MAX_CHECKPOINT_PASSES: usize = 4;
/// Number of WAL pages that may be left for the writer to checkpoint, which takes about a
/// millisecond.
const MAX_REMAINING_PAGES: u64 = 128;

/// The reason that a background WAL checkpoint failed.
#[derive(Debug)]
pub enum CheckpointError {
    Sqlite(rusqlite::Error),
    /// The fsync of the database file failed.
    Fsync(std::io::Error),
}

impl CheckpointError {
    /// Returns whether the error is an fsync failure, after which cached pages may be lost.
    pub fn is_fsync_failure(&self) -> bool {
        match self {
            CheckpointError::Sqlite(error) => file::is_fsync_failure(error),
            CheckpointError::Fsync(_) => true,
        }
    }
}

impl std::fmt::Display for CheckpointError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            CheckpointError::Sqlite(error) => error.fmt(formatter),
            CheckpointError::Fsync(error) => {
                write!(formatter, "failed to fsync a database file: {error}")
            }
        }
    }
}

impl From<rusqlite::Error> for CheckpointError {
    fn from(error: rusqlite::Error) -> Self {
        CheckpointError::Sqlite(error)
    }
}

/// The state of one file's background WAL checkpoint.
#[derive(Default)]
enum CheckpointState {
    #[default]
    Idle,
    InProgress,
    Done(Result<(), CheckpointError>),
    /// The checkpoint thread has exited, so the writer must run checkpoints itself.
    ThreadExited,
}

/// The writers' end of the queue of files to checkpoint. Dropping it ends the checkpoint thread.
struct RequestSender(Arc<Queue<u32>>);

impl Drop for RequestSender {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// A writer's handle for requesting and polling background WAL checkpoints.
pub struct CheckpointHandle {
    file_index: u32,
    shared: Arc<Monitor<CheckpointState>>,
    request_sender: Arc<RequestSender>,
}

/// The result of polling a background WAL checkpoint.
pub enum CheckpointProgress {
    /// The checkpoint is still running, and the writer should poll again later.
    InProgress,
    /// The background thread has finished, and the writer must checkpoint the remaining pages.
    Done,
}

impl CheckpointHandle {
    /// Waits until no background checkpoint of the file is running.
    pub async fn wait_until_idle(&self) {
        drop(
            self.shared
                .lock_when(None, |state| !matches!(state, CheckpointState::InProgress))
                .await,
        );
    }

    /// Returns the text of an fsync failure that the writer has not polled yet.
    pub fn fsync_failure(&self) -> Option<String> {
        match &*self.shared.lock() {
            CheckpointState::Done(Err(error)) if error.is_fsync_failure() => {
                Some(error.to_string())
            }
            _ => None,
        }
    }

    /// Starts a background WAL checkpoint, or polls the running one. If `wait` is set, blocks until
    /// the checkpoint finishes, which limits WAL growth.
    pub fn start_or_poll(&self, wait: bool) -> Result<CheckpointProgress, CheckpointError> {
        let mut state = self.shared.lock();
        if matches!(*state, CheckpointState::Idle) {
            // The queue has capacity for one request per file.
            *state = match self.request_sender.0.push(self.file_index, 0) {
                Ok(()) => CheckpointState::InProgress,
                Err(_) => CheckpointState::ThreadExited,
            };
        }
        if wait {
            drop(state);
            block_on(self.wait_until_idle());
            state = self.shared.lock();
        }
        match std::mem::take(&mut *state) {
            CheckpointState::Done(result) => result.map(|()| CheckpointProgress::Done),
            CheckpointState::ThreadExited => {
                *state = CheckpointState::ThreadExited;
                Ok(CheckpointProgress::Done)
            }
            CheckpointState::Idle | CheckpointState::InProgress => {
                *state = CheckpointState::InProgress;
                Ok(CheckpointProgress::InProgress)
            }
        }
    }
}

/// The checkpoint thread's connection and state for one database file.
struct CheckpointTarget {
    connection: Database,
    /// File descriptor used to fsync the database.
    descriptor: SharedFile,
    shared: Arc<Monitor<CheckpointState>>,
}

/// Callback that makes a file's readers release stale snapshots. A checkpoint cannot advance past
/// the oldest open snapshot.
pub type ReleaseSnapshotsFn = Box<dyn Fn(u32) + Send>;

/// The state of the WAL checkpoint thread.
pub struct Checkpointer {
    targets: Vec<CheckpointTarget>,
    requests: Arc<Queue<u32>>,
    release_snapshots: ReleaseSnapshotsFn,
}

impl Checkpointer {
    /// Opens one connection and [`CheckpointHandle`] per database file. The thread exits once all
    /// handles are dropped.
    pub fn open(
        dir: &Path,
        file_count: u32,
        release_snapshots: ReleaseSnapshotsFn,
    ) -> Result<(Self, Vec<CheckpointHandle>), OpenError> {
        let requests = Arc::new(Queue::new(file_count as usize, usize::MAX));
        let sender = Arc::new(RequestSender(requests.clone()));
        let mut targets = Vec::new();
        let mut handles = Vec::new();
        for file_index in 0..file_count {
            let path = file::path(dir, file_index);
            let shared = Arc::new(Monitor::new(CheckpointState::Idle));
            let mut connection = file::open_checkpointer(&path)?;
            let descriptor = connection.descriptor().clone();
            checkpoint_pacing::enable_pacing(
                &mut connection,
                checkpoint_pacing::range_flusher(descriptor.clone()),
            );
            targets.push(CheckpointTarget { connection, descriptor, shared: shared.clone() });
            handles.push(CheckpointHandle { file_index, shared, request_sender: sender.clone() });
        }
        let checkpointer = Checkpointer { targets, requests, release_snapshots };
        Ok((checkpointer, handles))
    }

    /// Runs the checkpoints that writers request, until all handles are dropped.
    pub async fn run(self) {
        let mut files = VecDeque::new();
        while self.requests.pop_batch(None, 1, &mut files).await
            && let Some(file_index) = files.pop_front()
        {
            let target = &self.targets[file_index as usize];
            let result = target.checkpoint(|| (self.release_snapshots)(file_index)).await;
            target.set_state(CheckpointState::Done(result));
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        for target in &self.targets {
            target.set_state(CheckpointState::ThreadExited);
        }
    }
}

impl CheckpointTarget {
    fn set_state(&self, state: CheckpointState) {
        *self.shared.lock() = state;
        self.shared.notify_all();
    }

    async fn checkpoint(&self, release_snapshots: impl Fn()) -> Result<(), CheckpointError> {
        let mut previous_remaining_pages = u64::MAX;
        for _ in 0..MAX_CHECKPOINT_PASSES {
            release_snapshots();
            end_step().await;
            let remaining_pages = file::checkpoint(&self.connection, false)?.remaining_pages;
            end_step().await;
            // Stop when few pages remain, or when open snapshots prevent further progress.
            if remaining_pages <= MAX_REMAINING_PAGES || remaining_pages >= previous_remaining_pages
            {
                break;
            }
            previous_remaining_pages = remaining_pages;
        }
        // SQLite fsyncs the database only when the writer completes the checkpoint. Flush now, so
        // that the writer's fsync is fast.
        self.descriptor.sync_data().map_err(CheckpointError::Fsync)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::thread;
    use std::time::Duration;

    use rusqlite::Connection;

    use super::*;

    /// Creates a database with a non-empty WAL and returns its write connection.
    fn database_with_wal() -> (tempfile::TempDir, Database) {
        let dir = tempfile::tempdir().expect("a directory");
        let (connection, _) = file::open_writer(&file::path(dir.path(), 0), None).expect("opens");
        file::create_schema(&connection, &[]).expect("create schema");
        insert_rows(&connection, 0..200);
        (dir, connection)
    }

    fn insert_rows(connection: &Connection, keys: std::ops::Range<u32>) {
        for key in keys {
            connection
                .execute(
                    "INSERT INTO items(partition, key, row) VALUES(0, ?1, zeroblob(3000))",
                    [key.to_be_bytes()],
                )
                .expect("inserts");
        }
    }

    fn open_checkpointer(dir: &tempfile::TempDir) -> (Checkpointer, CheckpointHandle) {
        let (checkpointer, mut handles) =
            Checkpointer::open(dir.path(), 1, Box::new(|_| {})).expect("opens");
        (checkpointer, handles.pop().expect("one file"))
    }

    /// Returns the size of the database file, excluding its WAL.
    fn database_file_bytes(dir: &tempfile::TempDir) -> u64 {
        let metadata = std::fs::metadata(file::path(dir.path(), 0));
        metadata.expect("database exists").len()
    }

    #[test]
    fn checkpoint_runs_concurrently_with_writes_and_wal_restarts() {
        let (dir, connection) = database_with_wal();
        let before = database_file_bytes(&dir);
        let (checkpointer, handle) = open_checkpointer(&dir);
        let thread = thread::spawn(|| block_on(checkpointer.run()));
        assert!(matches!(handle.start_or_poll(false), Ok(CheckpointProgress::InProgress)));
        insert_rows(&connection, 200..260);
        assert!(matches!(handle.start_or_poll(true), Ok(CheckpointProgress::Done)));
        assert!(database_file_bytes(&dir) > before + 200 * 3000);
        let checkpoint_result = file::checkpoint(&connection, false).expect("checkpoint");
        assert_eq!(checkpoint_result.remaining_pages, 0);
        let wal_path = file::wal_path(dir.path(), 0);
        // The WAL is preallocated, so its length does not reveal a restart. Use the checkpoint
        // sequence number in its header.
        let checkpoint_sequence = || std::fs::read(&wal_path).expect("read WAL")[12..16].to_vec();
        let before = checkpoint_sequence();
        insert_rows(&connection, 260..400);
        assert_ne!(checkpoint_sequence(), before, "the WAL restarts");
        drop(handle);
        thread.join().expect("thread exits when all handles are dropped");
    }

    #[test]
    fn checkpoint_is_flushed_in_chunks() {
        let (dir, connection) = database_with_wal();
        insert_rows(&connection, 200..600);
        let bytes_before = database_file_bytes(&dir);
        let (mut checkpointer, handle) = open_checkpointer(&dir);
        let flushed_ranges = Arc::new(Mutex::new(Vec::new()));
        let recorded_ranges = flushed_ranges.clone();
        let flush = move |range| {
            recorded_ranges.lock().expect("not poisoned").push(range);
            Ok(())
        };
        checkpoint_pacing::enable_pacing(&mut checkpointer.targets[0].connection, Box::new(flush));
        let thread = thread::spawn(|| block_on(checkpointer.run()));
        assert!(matches!(handle.start_or_poll(true), Ok(CheckpointProgress::Done)));
        let checkpointed_bytes = database_file_bytes(&dir) - bytes_before;
        let flushed_ranges = flushed_ranges.lock().expect("not poisoned");
        let flushed_lengths = flushed_ranges.iter().map(|range| range.end - range.start);
        assert!(checkpointed_bytes > 4 * checkpoint_pacing::FLUSH_CHUNK_BYTES);
        // A flushed range can exceed the chunk size if it spans unmodified pages.
        assert!(
            flushed_lengths.clone().all(|length| length >= checkpoint_pacing::FLUSH_CHUNK_BYTES)
        );
        assert!(
            flushed_lengths.sum::<u64>() + checkpoint_pacing::FLUSH_CHUNK_BYTES
                > checkpointed_bytes
        );
        drop(handle);
        thread.join().expect("thread exits when all handles are dropped");
    }

    #[test]
    fn blocked_writer_wakes_when_checkpoint_thread_exits() {
        let (dir, _connection) = database_with_wal();
        let (checkpointer, handle) = open_checkpointer(&dir);
        assert!(matches!(handle.start_or_poll(false), Ok(CheckpointProgress::InProgress)));
        let waiter = thread::spawn(move || {
            let wait_result = handle.start_or_poll(true);
            (wait_result.is_ok(), handle)
        });
        thread::sleep(Duration::from_millis(20));
        assert!(!waiter.is_finished());
        drop(checkpointer);
        let (succeeded, handle) = waiter.join().expect("ends");
        assert!(succeeded);
        // Without the background thread, every checkpoint is left to the writer.
        assert!(matches!(handle.start_or_poll(false), Ok(CheckpointProgress::Done)));
        assert!(matches!(handle.start_or_poll(true), Ok(CheckpointProgress::Done)));
    }

    #[test]
    fn checkpoint_failure_is_reported_once_then_retried() {
        let (dir, connection) = database_with_wal();
        let path = file::path(dir.path(), 0);
        // A read-only connection cannot checkpoint, and `/dev/null` cannot be fsynced.
        let use_read_only_connection = |target: &mut CheckpointTarget| {
            let reader = file::open_reader(&path, 64).expect("opens");
            target.connection = reader;
        };
        let fail_fsync = |target: &mut CheckpointTarget| {
            target.descriptor = SharedFile::descriptors(Path::new("/dev/null")).expect("opens");
        };
        let simulate_full_disk = |target: &mut CheckpointTarget| {
            let disk_full_error = || std::io::Error::from(std::io::ErrorKind::StorageFull);
            checkpoint_pacing::enable_pacing(
                &mut target.connection,
                Box::new(move |_| Err(disk_full_error())),
            );
        };
        type InjectFault<'a> = &'a dyn Fn(&mut CheckpointTarget);
        let faults: [(InjectFault, bool); 3] =
            [(&use_read_only_connection, false), (&simulate_full_disk, true), (&fail_fsync, true)];
        for (inject_fault, is_fsync_failure) in faults {
            let (mut checkpointer, handle) = open_checkpointer(&dir);
            inject_fault(&mut checkpointer.targets[0]);
            let thread = thread::spawn(|| block_on(checkpointer.run()));
            let failure = handle.start_or_poll(true).map(drop).expect_err("fails");
            assert_eq!(failure.is_fsync_failure(), is_fsync_failure, "{failure}");
            assert!(matches!(handle.start_or_poll(false), Ok(CheckpointProgress::InProgress)));
            drop(handle);
            thread.join().expect("ends");
        }
        drop(connection);
    }
}
