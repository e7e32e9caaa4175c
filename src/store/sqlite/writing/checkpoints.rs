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

use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::held::Held;
use crate::sqlite::OpenError;
use crate::sqlite::files::file::{self, Database};
use crate::sqlite::files::vfs::paced;

/// Maximum number of passes per checkpoint. Each pass copies the pages written during the previous
/// one, so they shrink quickly.
const MAX_PASSES: usize = 4;
/// Number of WAL pages that may be left for the writer to checkpoint, which takes about a
/// millisecond.
const MAX_LEFT_PAGES: u64 = 128;

/// The reason that a background WAL checkpoint failed.
#[derive(Debug)]
pub enum Failure {
    Sqlite(rusqlite::Error),
    /// The fsync of the database file failed.
    Sync(std::io::Error),
}

impl Failure {
    /// Returns whether the error is an fsync failure, after which cached pages may be lost.
    pub fn is_failed_sync(&self) -> bool {
        match self {
            Failure::Sqlite(error) => file::is_failed_sync(error),
            Failure::Sync(_) => true,
        }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::Sqlite(error) => error.fmt(out),
            Failure::Sync(error) => write!(out, "a database could not be synced: {error}"),
        }
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        Failure::Sqlite(error)
    }
}

/// The state of one file's background WAL checkpoint.
#[derive(Default)]
enum CheckpointState {
    #[default]
    Idle,
    UnderWay,
    Done(Result<(), Failure>),
    /// The checkpoint thread has exited, so the writer must run checkpoints itself.
    Alone,
}

#[derive(Default)]
struct Slot {
    state: Mutex<CheckpointState>,
    changed: Condvar,
}

impl Slot {
    fn state(&self) -> MutexGuard<'_, CheckpointState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, state: CheckpointState) {
        *self.state() = state;
        self.changed.notify_all();
    }
}

/// A writer's handle for requesting and polling background WAL checkpoints.
pub struct Checkpoints {
    file: u32,
    slot: Arc<Slot>,
    asked: SyncSender<u32>,
}

/// The result of polling a background WAL checkpoint.
pub enum Progress {
    /// The checkpoint is still running, and the writer should poll again later.
    UnderWay,
    /// The background thread has finished, and the writer must checkpoint the remaining pages.
    Done,
}

impl Checkpoints {
    /// Starts a background checkpoint, or polls the running one. With `wait`, blocks until it
    /// finishes, as backpressure against WAL growth.
    pub fn advance(&self, wait: bool) -> Result<Progress, Failure> {
        let mut state = self.slot.state();
        if matches!(*state, CheckpointState::Idle) {
            // The send never blocks, because the channel has capacity for one request per file.
            *state = match self.asked.send(self.file) {
                Ok(()) => CheckpointState::UnderWay,
                Err(_) => CheckpointState::Alone,
            };
        }
        while wait && matches!(*state, CheckpointState::UnderWay) {
            let waited = self.slot.changed.wait(state);
            state = waited.unwrap_or_else(PoisonError::into_inner);
        }
        match std::mem::take(&mut *state) {
            CheckpointState::Done(moved) => moved.map(|()| Progress::Done),
            CheckpointState::Alone => {
                *state = CheckpointState::Alone;
                Ok(Progress::Done)
            }
            CheckpointState::Idle | CheckpointState::UnderWay => {
                *state = CheckpointState::UnderWay;
                Ok(Progress::UnderWay)
            }
        }
    }
}

/// The checkpoint thread's connection and state for one database file.
struct Target {
    connection: Database,
    /// File descriptor used to fsync the database.
    database: Held,
    slot: Arc<Slot>,
}

/// Callback that makes a file's readers release stale snapshots. A checkpoint cannot advance past
/// the oldest open snapshot.
pub type LetGo = Box<dyn Fn(u32) + Send>;

/// The state of the WAL checkpoint thread.
pub struct Checkpointer {
    targets: Vec<Target>,
    asked: Receiver<u32>,
    let_go: LetGo,
}

impl Checkpointer {
    /// Opens one connection and [`CheckpointHandle`] per database file. The thread exits once all
    /// handles are dropped.
    pub fn open(
        dir: &Path,
        files: u32,
        let_go: LetGo,
    ) -> Result<(Self, Vec<Checkpoints>), OpenError> {
        let (asking, asked) = sync_channel(files as usize);
        let mut targets = Vec::new();
        let mut checkpoints = Vec::new();
        for number in 0..files {
            let path = file::path(dir, number);
            let slot = Arc::new(Slot::default());
            let mut connection = file::open_mover(&path)?;
            let database = connection.held().clone();
            paced::pace(&mut connection, paced::by(database.clone()));
            targets.push(Target { connection, database, slot: slot.clone() });
            checkpoints.push(Checkpoints { file: number, slot, asked: asking.clone() });
        }
        let checkpointer = Checkpointer { targets, asked, let_go };
        Ok((checkpointer, checkpoints))
    }

    /// Runs the checkpoints that writers request, until all handles are dropped.
    pub fn run(self) {
        while let Ok(number) = self.asked.recv() {
            let target = &self.targets[number as usize];
            let moved = target.advance(|| (self.let_go)(number));
            target.slot.set(CheckpointState::Done(moved));
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        for target in &self.targets {
            target.slot.set(CheckpointState::Alone);
        }
    }
}

impl Target {
    fn advance(&self, let_go: impl Fn()) -> Result<(), Failure> {
        let mut before = u64::MAX;
        for _ in 0..MAX_PASSES {
            let_go();
            let left = file::checkpoint(&self.connection, false)?.left_pages;
            // Stop when few pages remain, or when open snapshots prevent further progress.
            if left <= MAX_LEFT_PAGES || left >= before {
                break;
            }
            before = left;
        }
        // SQLite fsyncs the database only when the writer completes the checkpoint. Flush now, so
        // that the writer's fsync is fast.
        self.database.sync_data().map_err(Failure::Sync)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use rusqlite::Connection;

    use super::*;

    /// Creates a database with a non-empty WAL and returns its write connection.
    fn database() -> (tempfile::TempDir, Database) {
        let dir = tempfile::tempdir().expect("a directory");
        let (connection, _) = file::open_writer(&file::path(dir.path(), 0), None).expect("opens");
        file::create(&connection, &[]).expect("makes");
        fill(&connection, 0..200);
        (dir, connection)
    }

    fn fill(connection: &Connection, keys: std::ops::Range<u32>) {
        for key in keys {
            connection
                .execute(
                    "INSERT INTO items(partition, key, row) VALUES(0, ?1, zeroblob(3000))",
                    [key.to_be_bytes()],
                )
                .expect("inserts");
        }
    }

    fn of(dir: &tempfile::TempDir) -> (Checkpointer, Checkpoints) {
        let (checkpointer, mut checkpoints) =
            Checkpointer::open(dir.path(), 1, Box::new(|_| {})).expect("opens");
        (checkpointer, checkpoints.pop().expect("one file"))
    }

    /// Returns the size of the database file, excluding its WAL.
    fn moved_bytes(dir: &tempfile::TempDir) -> u64 {
        let metadata = std::fs::metadata(file::path(dir.path(), 0));
        metadata.expect("is there").len()
    }

    #[test]
    fn a_log_is_moved_while_its_file_is_written_and_begins_anew_after_the_writers_part() {
        let (dir, connection) = database();
        let before = moved_bytes(&dir);
        let (checkpointer, checkpoints) = of(&dir);
        let thread = thread::spawn(|| checkpointer.run());
        assert!(matches!(checkpoints.advance(false), Ok(Progress::UnderWay)));
        fill(&connection, 200..260);
        assert!(matches!(checkpoints.advance(true), Ok(Progress::Done)));
        assert!(moved_bytes(&dir) > before + 200 * 3000);
        let left = file::checkpoint(&connection, false).expect("moves");
        assert_eq!(left.left_pages, 0);
        let log = file::log_path(dir.path(), 0);
        // The WAL is preallocated, so its length does not reveal a restart. Use the checkpoint
        // sequence number in its header.
        let round = || std::fs::read(&log).expect("is there")[12..16].to_vec();
        let before = round();
        fill(&connection, 260..400);
        assert_ne!(round(), before, "it begins anew");
        drop(checkpoints);
        thread.join().expect("ends when nobody can ask");
    }

    #[test]
    fn what_is_moved_is_awaited_slice_by_slice() {
        let (dir, connection) = database();
        fill(&connection, 200..600);
        let before = moved_bytes(&dir);
        let (mut checkpointer, checkpoints) = of(&dir);
        let slices = Arc::new(Mutex::new(Vec::new()));
        let told = slices.clone();
        let flush = move |range| {
            told.lock().expect("sound").push(range);
            Ok(())
        };
        paced::pace(&mut checkpointer.targets[0].connection, Box::new(flush));
        let thread = thread::spawn(|| checkpointer.run());
        assert!(matches!(checkpoints.advance(true), Ok(Progress::Done)));
        let moved = moved_bytes(&dir) - before;
        let slices = slices.lock().expect("sound");
        let lengths = slices.iter().map(|range| range.end - range.start);
        assert!(moved > 4 * paced::SLICE_BYTES);
        // A flushed range can exceed the chunk size if it spans unmodified pages.
        assert!(lengths.clone().all(|length| length >= paced::SLICE_BYTES));
        assert!(lengths.sum::<u64>() + paced::SLICE_BYTES > moved);
        drop(checkpoints);
        thread.join().expect("ends when nobody can ask");
    }

    #[test]
    fn who_waits_is_let_go_when_the_thread_is_gone() {
        let (dir, _connection) = database();
        let (checkpointer, checkpoints) = of(&dir);
        assert!(matches!(checkpoints.advance(false), Ok(Progress::UnderWay)));
        let waiting = thread::spawn(move || {
            let waited = checkpoints.advance(true);
            (waited.is_ok(), checkpoints)
        });
        thread::sleep(Duration::from_millis(20));
        assert!(!waiting.is_finished());
        drop(checkpointer);
        let (ended, checkpoints) = waiting.join().expect("ends");
        assert!(ended);
        // Without the background thread, every checkpoint is left to the writer.
        assert!(matches!(checkpoints.advance(false), Ok(Progress::Done)));
        assert!(matches!(checkpoints.advance(true), Ok(Progress::Done)));
    }

    #[test]
    fn a_failure_is_told_once_and_the_next_time_is_another_try() {
        let (dir, connection) = database();
        let path = file::path(dir.path(), 0);
        // A read-only connection cannot checkpoint, and `/dev/null` cannot be fsynced.
        let of_a_reader = |target: &mut Target| {
            let reader = file::open_reader(&path, 64).expect("opens");
            target.connection = reader;
        };
        let of_nothing = |target: &mut Target| {
            target.database = Held::open(Path::new("/dev/null")).expect("opens");
        };
        let of_a_full_disk = |target: &mut Target| {
            let full = || std::io::Error::from(std::io::ErrorKind::StorageFull);
            paced::pace(&mut target.connection, Box::new(move |_| Err(full())));
        };
        type Spoil<'a> = &'a dyn Fn(&mut Target);
        let spoilers: [(Spoil, bool); 3] =
            [(&of_a_reader, false), (&of_a_full_disk, true), (&of_nothing, true)];
        for (spoil, is_failed_sync) in spoilers {
            let (mut checkpointer, checkpoints) = of(&dir);
            spoil(&mut checkpointer.targets[0]);
            let thread = thread::spawn(|| checkpointer.run());
            let failure = checkpoints.advance(true).map(drop).expect_err("fails");
            assert_eq!(failure.is_failed_sync(), is_failed_sync, "{failure}");
            assert!(matches!(checkpoints.advance(false), Ok(Progress::UnderWay)));
            drop(checkpoints);
            thread.join().expect("ends");
        }
        drop(connection);
    }
}
