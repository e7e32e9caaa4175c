//! Detects a database file that was replaced by an older copy of itself.
//!
//! Peers recognize an old data directory by its heartbeat lease, but that is only in file 0. The
//! store therefore stamps all files in *rounds*. Each round has a higher *generation*, which is
//! about its time in microseconds, and also records the latest generation that all files have
//! reached. A file below that generation has gone back in time.
//!
//! Guarantees: an interrupted round is never taken for a rollback. A copy is detected once two
//! rounds have followed it. They run at startup, at shutdown, and with the lease while rows change.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rusqlite::Connection;

use super::file::{self, Database};
use crate::planted_bugs::{PlantedBug, is_planted};

const GENERATION_PROPERTY: &str = "generation";
const COMMON_PROPERTY: &str = "common_generation";
/// Interval between the rounds of an idle store, which keep the age of a copy known.
const IDLE_INTERVAL_US: u64 = 60_000_000;

/// What a round writes to each file. A file that no round has reached has zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stamp {
    generation: u64,
    /// The latest generation that all files had reached when the round began.
    common: u64,
}

impl Stamp {
    /// Reads a file's stamp.
    pub fn read(connection: &Connection) -> rusqlite::Result<Stamp> {
        Ok(Stamp {
            generation: file::get_property(connection, GENERATION_PROPERTY)?.unwrap_or_default(),
            common: file::get_property(connection, COMMON_PROPERTY)?.unwrap_or_default(),
        })
    }

    /// Replaces a file's stamp. Call it in a transaction.
    pub fn write(self, connection: &Connection) -> rusqlite::Result<()> {
        file::set_property(connection, GENERATION_PROPERTY, self.generation)?;
        file::set_property(connection, COMMON_PROPERTY, self.common)
    }
}

/// Returns the time that the oldest of these files has missed, in microseconds, or `None` if none is
/// outdated. The time is 0 if it is unknown.
pub fn missed_time_us(stamps: &[Stamp]) -> Option<u64> {
    let common = stamps.iter().map(|stamp| stamp.common).max()?;
    let oldest = stamps.iter().map(|stamp| stamp.generation).min()?;
    (oldest < common && !is_planted(PlantedBug::OutdatedFileUndetected))
        .then(|| if oldest == 0 { 0 } else { common - oldest })
}

/// Runs two rounds on files that are not in use, so that every earlier copy is detected. Returns the
/// generation.
pub fn stamp_all<'a>(
    files: impl ExactSizeIterator<Item = &'a Database> + Clone,
) -> rusqlite::Result<u64> {
    if files.len() == 1 {
        return Ok(0);
    }
    let stamps: Vec<Stamp> =
        files.clone().map(|file| Stamp::read(file)).collect::<Result<_, _>>()?;
    let generation = 1 + stamps.iter().map(|stamp| stamp.generation).max().unwrap_or_default();
    for common in [0, generation] {
        for (file, old_stamp) in files.clone().zip(&stamps) {
            let transaction = file.unchecked_transaction()?;
            Stamp { generation, common: common.max(old_stamp.common) }.write(file)?;
            transaction.commit()?;
        }
    }
    Ok(generation)
}

/// Schedules the rounds of an open store.
#[derive(Default)]
pub struct Rounds {
    has_changed_rows: AtomicBool,
    state: Mutex<RoundState>,
}

#[derive(Default)]
struct RoundState {
    /// The stamp of the latest round, with the common generation as it is known now.
    latest: Stamp,
    /// The generation that followed the latest change of a row.
    after_change: u64,
    /// The common generation that all files have stored.
    stored_common: u64,
}

impl Rounds {
    /// Continues after [`stamp_all`] has returned `generation`.
    pub fn new(generation: u64) -> Self {
        let latest = Stamp { generation, common: generation };
        Rounds {
            state: Mutex::new(RoundState { latest, ..Default::default() }),
            ..Rounds::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, RoundState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a row has changed.
    pub fn on_row_changed(&self) {
        // Loading first keeps the cache line shared among the writers.
        if !self.has_changed_rows.load(Ordering::Relaxed) {
            self.has_changed_rows.store(true, Ordering::Relaxed);
        }
    }

    /// Starts a round and returns its stamp, or `None` if no round is due.
    pub fn start(&self, now_us: u64) -> Option<Stamp> {
        let mut state = self.lock();
        let generation = now_us.max(state.latest.generation + 1);
        if self.has_changed_rows.swap(false, Ordering::Relaxed) {
            state.after_change = generation;
        }
        let is_due = state.stored_common < state.after_change
            || generation - state.latest.generation >= IDLE_INTERVAL_US;
        is_due.then(|| {
            state.latest.generation = generation;
            state.latest
        })
    }

    /// Records that all files have stored a round's stamp.
    pub fn finish(&self, stamp: Stamp) {
        let mut state = self.lock();
        state.latest.common = state.latest.common.max(stamp.generation);
        state.stored_common = state.stored_common.max(stamp.common);
    }
}
