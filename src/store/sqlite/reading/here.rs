//! Answers reads on the calling thread.
//!
//! Reading a row that the system has in memory takes a few microseconds; handing the request to
//! another thread and the answer back costs several times as much. Promises: a read that is
//! answered here sees every change that was answered before it was submitted; a thread never waits
//! here for another one; while the disk is slow, reads go to the reading threads, so that other
//! threads wait for a disk no more often than [`Pace`] allows.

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

/// How many threads may read at once in this way. Each costs a connection and its cache for each
/// file. A thread that finds all of them taken hands its read to the reading threads.
const BENCHES: usize = 4;

/// The page cache of each connection. It stays valid while nothing is written, and the inner pages
/// of some million rows fit.
const CACHE_KIB: i64 = 8 * 1024;

/// A read that takes longer than this has waited for a disk: from memory even a large row takes a
/// tenth of it.
const SLOW_US: u64 = 250;
/// What a slow read adds to the strain; a quick one subtracts one. More than one slow read in so
/// many is too many.
const STRAIN_OF_SLOW: u32 = 16;
/// From which strain on reads go to the reading threads.
const MAX_STRAIN: u32 = 64;
/// How many reads go to the reading threads before reading here is tried again.
const READS_ELSEWHERE: u32 = 2_000;

/// Decides whether reads are quick enough for the calling threads.
#[derive(Default)]
struct Pace {
    strain: AtomicU32,
    elsewhere: AtomicU32,
}

impl Pace {
    /// Whether the next read may be made here.
    fn allows(&self) -> bool {
        let left = self.elsewhere.load(Ordering::Relaxed);
        if left == 0 {
            return true;
        }
        // Two threads that count down at once send one read more or less to the reading threads.
        self.elsewhere.store(left - 1, Ordering::Relaxed);
        false
    }

    /// Notes how long a read took here.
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

/// A connection to one file, with the snapshot that it may hold.
struct Seat {
    connection: Database,
    /// How many times the file's changes had been answered when the held snapshot was taken; none
    /// when no snapshot is held.
    held_at: Option<u64>,
}

impl Seat {
    fn execute(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(sql)?.execute([]).map(drop)
    }

    fn let_go(&mut self) -> rusqlite::Result<()> {
        // A failure may have ended the snapshot already.
        match self.held_at.take() {
            Some(_) if !self.connection.is_autocommit() => self.execute("COMMIT"),
            _ => Ok(()),
        }
    }

    /// Makes sure that the next read sees a state of the file with every change that is answered by
    /// this moment.
    fn hold(&mut self, tide: &Tide) -> rusqlite::Result<()> {
        // This is read before the snapshot is taken, which then also holds any change that is
        // answered in between.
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

/// What a file's writer tells the threads that read beside it.
///
/// A snapshot stays good until the next change is answered, and keeping it saves each read two
/// locks and SQLite its cache. But SQLite cannot begin the log anew while a snapshot is held, so
/// none is kept from a checkpoint to the commit after it.
#[derive(Default)]
pub struct Tide {
    /// How many times changes were answered.
    answered: AtomicU64,
    /// Whether snapshots must be given back at once.
    is_ebbing: AtomicBool,
}

/// The connections for reads on the calling threads.
pub struct Here {
    shared: Arc<Shared>,
    /// By file.
    tides: Vec<Tide>,
    /// Each has a seat for every file; none once the store is closed.
    benches: Vec<Mutex<Option<Vec<Seat>>>>,
    pace: Pace,
}

impl Here {
    /// Opens the connections for a store of this many files.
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

    /// Reads a row; none when a reading thread should do it.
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

    /// Reads an item of a strict table, see [`Shared::read_strict`]; none when a reading thread
    /// should do it.
    pub fn read_strict(
        &self,
        (group, key): (Partition, &ItemKey),
        name: Option<Name>,
    ) -> Option<Stored> {
        // A write of a new item needs no snapshot, whose pages would have to be read anew after each
        // commit. Reads, which have no names, mostly find their items, and would look in vain.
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

    /// Has `read` read a row, if there is a seat; for its item see [`Shared::read`].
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
                // A seat whose thread panicked may be in any state, and is not used.
                Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => continue,
            };
            let seats = seats.as_mut()?;
            let file = file_of(partition, seats.len());
            let seat = &mut seats[file as usize];
            let watch = Stopwatch::start();
            // This is looked up before the snapshot is taken, see unfiled.rs.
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

    /// Called when changes of this file are about to be answered.
    pub fn flow(&self, file: u32) {
        let tide = &self.tides[file as usize];
        tide.answered.fetch_add(1, Ordering::SeqCst);
        tide.is_ebbing.store(false, Ordering::SeqCst);
    }

    /// Ends all snapshots of this file, and lets none be kept until the next [`Here::flow`].
    pub fn ebb(&self, file: u32) {
        self.tides[file as usize].is_ebbing.store(true, Ordering::SeqCst);
        self.let_go(file, |_| true);
    }

    /// Ends all outdated snapshots. A thread that has not read since would keep its snapshot until
    /// its next read, and the log could not be moved beyond it.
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

    /// Closes the connections.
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
