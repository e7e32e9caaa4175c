//! Serves point reads inline, on the calling thread.
//!
//! Reading a cached row takes a few microseconds, and a round trip to a reader thread costs several
//! times as much.
//!
//! Guarantees: an inline read sees every write acknowledged before it was submitted, and never
//! waits for another thread. While reads block on the disk, [`SlowReadBreaker`] diverts them to the
//! reader threads.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, TryLockError};

use super::reader::Part;
use crate::clock::Stopwatch;
use crate::protocol::effect::{StoreError, StoreReply, Stored};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::strict::request::Name;
use crate::protocol::strict::storage::StrictReply;
use crate::sqlite::files::file::{self, Database};
use crate::sqlite::{OpenError, Shared, file_of};

/// Maximum number of concurrent inline reads. Each slot costs one connection and page cache per
/// file. If all are busy, the read goes to the reader threads.
const BENCHES: usize = 4;

/// Page cache size of each inline connection. It holds the interior B-tree pages of a few million
/// rows and stays valid until the next write.
const CACHE_KIB: i64 = 8 * 1024;

/// A read slower than this is assumed to have blocked on the disk. Even a large cached row takes a
/// tenth of this time.
const SLOW_US: u64 = 250;
/// Penalty added by a slow read; a fast read subtracts 1. The penalty grows if more than about one
/// read in this many is slow.
const STRAIN_OF_SLOW: u32 = 16;
/// Accumulated penalty at which reads are diverted to the reader threads.
const MAX_STRAIN: u32 = 64;
/// Number of reads diverted to the reader threads before inline reads are tried again.
const READS_ELSEWHERE: u32 = 2_000;

/// Circuit breaker that suspends inline reads when too many of them are slow.
#[derive(Default)]
struct Pace {
    strain: AtomicU32,
    elsewhere: AtomicU32,
}

impl Pace {
    /// Returns whether the next read may run inline. Otherwise counts it toward the cooldown.
    fn allows(&self) -> bool {
        let left = self.elsewhere.load(Ordering::Relaxed);
        if left == 0 {
            return true;
        }
        // This decrement is racy, but a lost update only changes the cooldown by one read.
        self.elsewhere.store(left - 1, Ordering::Relaxed);
        false
    }

    /// Records the latency of an inline read, and trips the breaker if the penalty reaches the
    /// threshold.
    fn note(&self, took_us: u64) {
        let strain = self.strain.load(Ordering::Relaxed);
        let strain =
            if took_us > SLOW_US { strain + STRAIN_OF_SLOW } else { strain.saturating_sub(1) };
        if strain < MAX_STRAIN {
            self.strain.store(strain, Ordering::Relaxed);
        } else {
            self.strain.store(0, Ordering::Relaxed);
            self.elsewhere.store(READS_ELSEWHERE, Ordering::Relaxed);
        }
    }
}

/// A read connection to one database file, which may keep its snapshot open between reads.
struct Seat {
    connection: Database,
    /// The file's commit count when the open snapshot was taken, or `None` if no snapshot is open.
    held_at: Option<u64>,
}

impl Seat {
    fn execute(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(sql)?.execute([]).map(drop)
    }

    fn let_go(&mut self) -> rusqlite::Result<()> {
        // An earlier error may already have rolled back the read transaction.
        match self.held_at.take() {
            Some(_) if !self.connection.is_autocommit() => self.execute("COMMIT"),
            _ => Ok(()),
        }
    }

    /// Replaces a stale snapshot, so that the next read sees every write acknowledged so far.
    fn hold(&mut self, tide: &Tide) -> rusqlite::Result<()> {
        // Load the commit count before opening the snapshot, so that the snapshot is at least as
        // recent as the count.
        let answered = tide.answered.load(Ordering::SeqCst);
        let may_hold = !tide.is_ebbing.load(Ordering::SeqCst);
        if may_hold && self.held_at == Some(answered) {
            return Ok(());
        }
        self.let_go()?;
        if may_hold {
            self.execute("BEGIN")?;
            self.held_at = Some(answered);
        }
        Ok(())
    }
}

/// Published by a file's writer so that inline readers know when their snapshots are stale.
///
/// A snapshot is valid until the next commit is acknowledged. Reusing it saves two lock operations
/// per read and preserves SQLite's page cache. An open snapshot prevents a WAL restart, so reuse is
/// disabled from a checkpoint until the next commit.
#[derive(Default)]
pub struct Tide {
    /// Number of write batches acknowledged for this database file.
    answered: AtomicU64,
    /// Whether readers must release their snapshot after every read, so that the WAL can restart.
    is_ebbing: AtomicBool,
}

/// Connection pool for reads that run on the calling thread.
pub struct Here {
    shared: Arc<Shared>,
    /// One snapshot epoch per database file.
    tides: Vec<Tide>,
    /// Each slot holds one reader per database file, or `None` once the store is closed.
    benches: Vec<Mutex<Option<Vec<Seat>>>>,
    pace: Pace,
}

impl Here {
    /// Opens the connection pool for a store with `file_count` database files.
    pub fn open(dir: &Path, files: u32, shared: Arc<Shared>) -> Result<Self, OpenError> {
        let seat = |file| -> Result<Seat, OpenError> {
            Ok(Seat {
                connection: file::open_reader(&file::path(dir, file), CACHE_KIB)?,
                held_at: None,
            })
        };
        let bench = |_| -> Result<_, OpenError> {
            let seats = (0..files).map(seat).collect::<Result<_, _>>()?;
            Ok(Mutex::new(Some(seats)))
        };
        Ok(Here {
            shared,
            tides: (0..files).map(|_| Tide::default()).collect(),
            benches: (0..BENCHES).map(bench).collect::<Result<_, _>>()?,
            pace: Pace::default(),
        })
    }

    /// Reads a row inline. Returns `None` if the read must go to a reader thread instead.
    pub fn read(
        &self,
        partition: Partition,
        key: &ItemKey,
        part: Part,
    ) -> Option<Result<StoreReply, StoreError>> {
        let unknown = match part {
            Part::Whole | Part::For { .. } => None,
            Part::State => match self.shared.states.get(partition, key) {
                Ok(state) => return Some(Ok(StoreReply::State(Some(state)))),
                Err(unknown) => Some(unknown),
            },
        };
        let reply = self.with_seat(partition, key, |connection, item| {
            self.shared.read(connection, item, part)
        })?;
        if let (Some(unknown), Ok(StoreReply::State(Some(state)))) = (unknown, &reply) {
            self.shared.states.learn(&unknown, *state);
        }
        Some(reply)
    }

    /// Reads a strict-table item inline. Returns `None` if the read must go to a reader thread
    /// instead.
    pub fn read_strict(
        &self,
        (group, key): (Partition, &ItemKey),
        name: Option<Name>,
    ) -> Option<Stored> {
        // Fast path for inserts: if the in-memory filters rule out both the key and the request id,
        // skip SQLite, whose cache is cold after each commit. Plain reads (no request id) usually
        // find their item, so they skip this check.
        let unfiled = &self.shared.unfiled[file_of(group, self.tides.len()) as usize];
        let is_new = || unfiled.place(group, key).is_none() && unfiled.rules_out(group, key);
        if name.is_some_and(|name| is_new() && self.shared.answers.rule_out(group, name)) {
            let (item, answer) = (None, None);
            return Some(Ok(StoreReply::Strict(StrictReply::Item { item, answer })));
        }
        self.with_seat(group, key, |connection, item| {
            self.shared.read_strict(connection, item, name)
        })
    }

    /// Runs `read` on a free connection. Returns `None` if all are busy, the breaker has tripped or
    /// the store is closed.
    fn with_seat(
        &self,
        partition: Partition,
        key: &ItemKey,
        read: impl FnOnce(&Database, (Partition, &ItemKey, Option<i64>)) -> Stored,
    ) -> Option<Stored> {
        if !self.pace.allows() {
            return None;
        }
        for bench in &self.benches {
            let mut seats = match bench.try_lock() {
                Ok(seats) => seats,
                // Skip busy slots, and poisoned ones, whose connections are in an unknown state.
                Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => continue,
            };
            let seats = seats.as_mut()?;
            let file = file_of(partition, seats.len());
            let seat = &mut seats[file as usize];
            let watch = Stopwatch::start();
            // Check the unindexed rows before opening the snapshot, or a row being indexed
            // concurrently could be missed.
            let place = self.shared.unfiled[file as usize].place(partition, key);
            let reply = match seat.hold(&self.tides[file as usize]) {
                Ok(()) => read(&seat.connection, (partition, key, place)),
                Err(error) => Err(self.shared.meaning(file, &error)),
            };
            self.pace.note(watch.elapsed_ns() / 1_000);
            return Some(reply);
        }
        None
    }

    /// Invalidates the file's snapshots and re-enables snapshot reuse. The writer calls this before
    /// acknowledging a commit.
    pub fn flow(&self, file: u32) {
        let tide = &self.tides[file as usize];
        tide.answered.fetch_add(1, Ordering::SeqCst);
        tide.is_ebbing.store(false, Ordering::SeqCst);
    }

    /// Releases all snapshots of the file, and disables their reuse until the next
    /// [`InlineReaders::advance_epoch`].
    pub fn ebb(&self, file: u32) {
        self.tides[file as usize].is_ebbing.store(true, Ordering::SeqCst);
        self.let_go(file, |_| true);
    }

    /// Releases the file's stale snapshots. An idle reader would otherwise keep its snapshot and
    /// block WAL checkpoints.
    pub fn let_go_of_old(&self, file: u32) {
        let answered = &self.tides[file as usize].answered;
        self.let_go(file, |held_at| held_at != answered.load(Ordering::SeqCst));
    }

    fn let_go(&self, file: u32, which: impl Fn(u64) -> bool) {
        for bench in &self.benches {
            let mut seats = bench.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(seat) = seats.as_mut().and_then(|seats| seats.get_mut(file as usize)) else {
                continue;
            };
            if !seat.held_at.is_some_and(&which) {
                continue;
            }
            if let Err(error) = seat.let_go() {
                tracing::error!(file, %error, "a snapshot did not end");
            }
        }
    }

    /// Closes all pooled connections.
    pub fn close(&self) {
        for bench in &self.benches {
            *bench.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_slow_reads_are_borne_and_many_go_elsewhere_for_a_while() {
        let pace = Pace::default();
        for _ in 0..1_000 {
            assert!(pace.allows());
            pace.note(SLOW_US + 1);
            for _ in 0..STRAIN_OF_SLOW {
                assert!(pace.allows());
                pace.note(SLOW_US);
            }
        }
        for _ in 0..MAX_STRAIN / STRAIN_OF_SLOW {
            assert!(pace.allows());
            pace.note(SLOW_US + 1);
        }
        for _ in 0..READS_ELSEWHERE {
            assert!(!pace.allows());
        }
        assert!(pace.allows(), "it is tried again");
    }
}
