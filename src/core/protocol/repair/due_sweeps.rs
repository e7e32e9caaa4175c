//! Finds the rows that are due for expiry or tombstone GC, through the store's index of due times.
//!
//! For each table and partition, a node keeps only a lower bound on the due times of its rows. When
//! that time has come, a *sweep* reads the due rows in pages. The index changes only with the rows,
//! so a row whose removal fails is found again by the next sweep, on any replica and after a restart.
//!
//! Guarantees: a sweep reads only rows that are due. Sweeps take turns page by page, so a large
//! backlog in one table or partition does not block the others.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::limits::Limit;

use super::budget::{BackgroundTask, StepTiming};
use crate::effect::{
    DueKind, DuePage, DuePosition, DueQuery, MerkleLeaf, StoreRequest, StoreResult,
};
use crate::io::{Io, Job};

/// Rows per page: as many as one vote covers.
const PAGE_ROWS: usize = 512;
/// Interval between checks for due sweeps, which visit every table and partition that has due times.
const POLL_INTERVAL_MS: u64 = 250;

/// The rows of one table in one partition.
pub(crate) type TablePartition = (Partition, TableId);

/// When the next sweep of a [`TablePartition`] is needed.
#[derive(Default)]
struct Schedule {
    /// A lower bound on the due times of the rows that no sweep in progress covers, if there are any.
    earliest_us: Option<u64>,
    is_sweeping: bool,
    /// When the last sweep that found rows ended.
    last_sweep_ms: Option<u64>,
}

struct Sweep {
    rows: TablePartition,
    /// The first position that has not been read, or `None` at the end of the table.
    next: Option<DuePosition>,
    /// The latest due time that the sweep covers.
    until_us: u64,
    /// The due time of the first row that was found. The next sweep starts there, in case it remains.
    first_found_us: Option<u64>,
    has_failed: bool,
}

/// Schedules and runs the sweeps of one [`DueKind`].
#[derive(Default)]
pub(crate) struct DueSweeps {
    schedules: BTreeMap<TablePartition, Schedule>,
    /// The sweeps in progress, in the order of their next pages.
    sweeps: VecDeque<Sweep>,
    /// The sweep whose page the store is reading, and when that began.
    reading: Option<(Sweep, u64)>,
    next_poll_ms: u64,
}

impl DueSweeps {
    /// Records that one of these rows may be due at `at_us`.
    pub fn note(&mut self, rows: TablePartition, at_us: u64) {
        let earliest_us = &mut self.schedules.entry(rows).or_default().earliest_us;
        *earliest_us = Some(at_us.min(earliest_us.unwrap_or(u64::MAX)));
    }

    /// Requests the next page of due rows, if any. Call it only when another page can be processed.
    ///
    /// `due_until_us` returns the latest time that is due now, or `None` if this node must not sweep
    /// those rows. A sweep that found rows is repeated no sooner than `pause_ms` after the call that
    /// follows its last page.
    pub fn request_page(
        &mut self,
        io: &mut Io<'_>,
        (kind, pause_ms): (DueKind, u64),
        due_until_us: impl Fn(&Io<'_>, TablePartition) -> Option<u64>,
    ) {
        let now_ms = io.now.monotonic_ms;
        if now_ms >= self.next_poll_ms {
            self.next_poll_ms = now_ms + POLL_INTERVAL_MS;
            self.start_due_sweeps(io, pause_ms, &due_until_us);
        }
        while self.reading.is_none()
            && let Some(sweep) = self.sweeps.pop_front()
        {
            let may_continue = !sweep.has_failed && due_until_us(io, sweep.rows).is_some();
            let Some(from) = sweep.next.filter(|next| may_continue && next.at_us <= sweep.until_us)
            else {
                self.finish(sweep, now_ms);
                continue;
            };
            if !io.budget.may_start_step(BackgroundTask::TombstoneGc, now_ms) {
                return self.sweeps.push_front(sweep);
            }
            io.budget.start_step(BackgroundTask::TombstoneGc, now_ms);
            let ((partition, table), until_us) = (sweep.rows, sweep.until_us);
            let limit = Limit::LeafScanRows.or(PAGE_ROWS);
            let query = DueQuery { partition, table, kind, from, until_us, limit };
            io.store(Job::ReadDueRows(kind), StoreRequest::ReadDueRows(query));
            self.reading = Some((sweep, now_ms));
        }
    }

    fn start_due_sweeps(
        &mut self,
        io: &Io<'_>,
        pause_ms: u64,
        due_until_us: impl Fn(&Io<'_>, TablePartition) -> Option<u64>,
    ) {
        let is_paused = |schedule: &Schedule| {
            let last_sweep_ms = schedule.last_sweep_ms;
            last_sweep_ms.is_some_and(|ms| io.now.monotonic_ms < ms.saturating_add(pause_ms))
        };
        self.schedules.retain(|&rows, schedule| {
            if schedule.is_sweeping || is_paused(schedule) {
                return true;
            }
            let Some(at_us) = schedule.earliest_us.filter(|_| !io.cluster.is_dropped(rows.1))
            else {
                return false;
            };
            if let Some(until_us) = due_until_us(io, rows).filter(|until_us| at_us <= *until_us) {
                *schedule = Schedule { is_sweeping: true, ..Schedule::default() };
                let next = Some(DuePosition { at_us, row_id: 0 });
                let sweep = Sweep { rows, next, until_us, first_found_us: None, has_failed: false };
                self.sweeps.push_back(sweep);
            }
            true
        });
    }

    fn finish(&mut self, sweep: Sweep, now_ms: u64) {
        let schedule = self.schedules.entry(sweep.rows).or_default();
        schedule.is_sweeping = false;
        schedule.last_sweep_ms = sweep.first_found_us.map(|_| now_ms);
        if let Some(at_us) = sweep.first_found_us.or(sweep.next.map(|next| next.at_us)) {
            self.note(sweep.rows, at_us);
        }
    }

    /// Handles the store's reply. Returns the rows for which `is_due` holds, given their due time in
    /// the index, or `None` if the read failed.
    pub fn on_page(
        &mut self,
        io: &mut Io<'_>,
        reply: StoreResult<DuePage>,
        is_due: impl Fn(&Io<'_>, u64, &MerkleLeaf) -> bool,
    ) -> Option<(TablePartition, Vec<(u64, MerkleLeaf)>)> {
        let (mut sweep, started_ms) = self.reading.take()?;
        let timing = StepTiming { started_ms, now_ms: io.now.monotonic_ms };
        let row_count = reply.as_ref().map_or(0, |page| page.rows.len());
        io.budget.finish_step(BackgroundTask::TombstoneGc, row_count, 0, timing);
        let result = match reply {
            Ok(DuePage { mut rows, next }) => {
                rows.retain(|(at_us, leaf)| is_due(io, *at_us, leaf));
                sweep.next = next;
                sweep.first_found_us = sweep.first_found_us.or(rows.first().map(|row| row.0));
                Some((sweep.rows, rows))
            }
            Err(error) => {
                io.reload_trees_if_corrupt(sweep.rows.0, &error);
                sweep.has_failed = true;
                None
            }
        };
        self.sweeps.push_back(sweep);
        result
    }
}
