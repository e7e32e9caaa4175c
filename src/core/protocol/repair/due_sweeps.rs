//! Finds the rows that are due for expiry or tombstone GC, through the store's index of due times.
//!
//! For each table and partition, a node keeps only a lower bound on the due times of its rows. When
//! that time has come, a *sweep* reads the due rows in pages. The index changes only with the rows,
//! so a row whose removal fails is found again by the next sweep, on any replica and after a restart.
//!
//! A full disk can prevent the index, and only these sweeps would free it. They then scan the keys.
//!
//! Guarantees: with the index, a sweep reads only rows that are due. Sweeps take turns page by page, so a large
//! backlog in one table or partition does not block the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::limits::Limit;

use super::budget::{BackgroundTask, StepTiming};
use crate::effect::{
    DueKind, DuePage, DuePosition, DueQuery, LeafBatch, MerkleLeaf, StoreError, StoreRequest,
    StoreResult,
};
use crate::io::{Io, Job};
use crate::planted_bugs::{PlantedBug, is_planted};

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

/// The progress of a sweep that reads all rows in key order, for lack of the index.
struct KeyScan {
    after: Option<ItemKey>,
    /// The earliest due time so far that is later than the sweep covers.
    next_due_us: Option<u64>,
}

struct Sweep {
    rows: TablePartition,
    key_scan: Option<KeyScan>,
    /// The first position that has not been read, or `None` at the end of the table.
    next: Option<DuePosition>,
    /// The latest due time that the sweep covers.
    until_us: u64,
    /// The earliest due time that was found. The next sweep starts there, in case it remains.
    first_found_us: Option<u64>,
    has_failed: bool,
}

impl Sweep {
    /// Converts a page of a key scan to the rows that the index would have returned.
    fn advance_key_scan(&mut self, kind: DueKind, batch: LeafBatch) -> Vec<(u64, MerkleLeaf)> {
        let scan = self.key_scan.as_mut().expect("only a key scan lists leaves");
        scan.after = batch.leaves.last().map(|leaf| leaf.key.clone());
        let mut rows = Vec::new();
        for leaf in batch.leaves.into_iter().filter(|leaf| leaf.key.table() == self.rows.1) {
            let times = match kind {
                DueKind::Expiry => leaf.expiry.distinct_times_us(),
                DueKind::Tombstone => [leaf.deleted_at_us, None, None],
            };
            for at_us in times.into_iter().flatten().collect::<BTreeSet<u64>>() {
                if at_us <= self.until_us {
                    rows.push((at_us, leaf.clone()));
                } else {
                    scan.next_due_us = scan.next_due_us.into_iter().chain([at_us]).min();
                }
            }
        }
        if batch.done || scan.after.as_ref().is_none_or(|key| key.table() != self.rows.1) {
            self.next = scan.next_due_us.map(|at_us| DuePosition { at_us, row_id: 0 });
        }
        rows
    }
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

    /// Returns whether a sweep is in progress.
    pub fn is_sweeping(&self) -> bool {
        self.reading.is_some() || !self.sweeps.is_empty()
    }

    /// Requests the next page of due rows, if any. Call it only when another page can be processed.
    ///
    /// `due_until_us` returns the latest time that is due now, or `None` if this node must not sweep
    /// those rows. A sweep finishes in the call that follows its last page. That call returns the
    /// sweep's rows, provided that it has read all that were due. If it found any, `pause_end_ms`
    /// gets the time of that call, and returns when the sweep may be repeated.
    pub fn request_page(
        &mut self,
        io: &mut Io<'_>,
        kind: DueKind,
        pause_end_ms: impl Fn(u64) -> u64,
        due_until_us: impl Fn(&Io<'_>, TablePartition) -> Option<u64>,
    ) -> Vec<TablePartition> {
        let now_ms = io.now.monotonic_ms;
        let mut completed = Vec::new();
        if now_ms >= self.next_poll_ms {
            self.next_poll_ms = now_ms + POLL_INTERVAL_MS;
            self.start_due_sweeps(io, pause_end_ms, &due_until_us);
        }
        while self.reading.is_none()
            && let Some(sweep) = self.sweeps.pop_front()
        {
            let may_continue = !sweep.has_failed && due_until_us(io, sweep.rows).is_some();
            let Some(from) = sweep.next.filter(|next| may_continue && next.at_us <= sweep.until_us)
            else {
                if !sweep.has_failed && sweep.next.is_none_or(|next| next.at_us > sweep.until_us) {
                    completed.push(sweep.rows);
                }
                self.finish(sweep, now_ms);
                continue;
            };
            if !io.budget.may_start_step(BackgroundTask::TombstoneGc, now_ms) {
                self.sweeps.push_front(sweep);
                break;
            }
            io.budget.start_step(BackgroundTask::TombstoneGc, now_ms);
            let ((partition, table), until_us) = (sweep.rows, sweep.until_us);
            let limit = Limit::LeafScanRows.or(PAGE_ROWS);
            let query = DueQuery { partition, table, kind, from, until_us, limit };
            let request = match &sweep.key_scan {
                None => StoreRequest::ReadDueRows(query),
                Some(scan) => StoreRequest::ScanLeaves {
                    partition,
                    after: scan.after.clone(),
                    table: None,
                    limit,
                },
            };
            io.store(Job::ReadDueRows(kind), request);
            self.reading = Some((sweep, now_ms));
        }
        completed
    }

    fn start_due_sweeps(
        &mut self,
        io: &Io<'_>,
        pause_end_ms: impl Fn(u64) -> u64,
        due_until_us: impl Fn(&Io<'_>, TablePartition) -> Option<u64>,
    ) {
        let is_paused = |schedule: &Schedule| {
            let last_sweep_ms = schedule.last_sweep_ms;
            last_sweep_ms.is_some_and(|ms| io.now.monotonic_ms < pause_end_ms(ms))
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
                let sweep = Sweep {
                    rows,
                    key_scan: None,
                    next,
                    until_us,
                    first_found_us: None,
                    has_failed: false,
                };
                self.sweeps.push_back(sweep);
            }
            true
        });
    }

    fn finish(&mut self, sweep: Sweep, now_ms: u64) {
        let schedule = self.schedules.entry(sweep.rows).or_default();
        schedule.is_sweeping = false;
        schedule.last_sweep_ms = sweep.first_found_us.map(|_| now_ms);
        if let Some(at_us) =
            sweep.first_found_us.into_iter().chain(sweep.next.map(|next| next.at_us)).min()
        {
            self.note(sweep.rows, at_us);
        }
    }

    /// Handles the store's reply. Returns the rows for which `is_due` holds, given their due time in
    /// the index, or `None` if the read failed.
    pub fn on_page(
        &mut self,
        io: &mut Io<'_>,
        (kind, reply): (DueKind, StoreResult),
        is_due: impl Fn(&Io<'_>, u64, &MerkleLeaf) -> bool,
    ) -> Option<(TablePartition, Vec<(u64, MerkleLeaf)>)> {
        let (mut sweep, started_ms) = self.reading.take()?;
        let timing = StepTiming { started_ms, now_ms: io.now.monotonic_ms };
        let mut row_count = 0;
        let rows = reply.map(|reply| {
            if sweep.key_scan.is_some() {
                let batch: LeafBatch = reply.into_payload();
                row_count = batch.leaves.len();
                sweep.advance_key_scan(kind, batch)
            } else {
                let DuePage { rows, next } = reply.into_payload();
                (row_count, sweep.next) = (rows.len(), next);
                rows
            }
        });
        io.budget.finish_step(BackgroundTask::TombstoneGc, row_count, 0, timing);
        let may_scan = io.is_disk_full()
            && sweep.key_scan.is_none()
            && !is_planted(PlantedBug::SweepsNeedLeafIndex);
        let result = match rows {
            Ok(mut rows) => {
                rows.retain(|(at_us, leaf)| is_due(io, *at_us, leaf));
                sweep.first_found_us =
                    rows.iter().map(|row| row.0).chain(sweep.first_found_us).min();
                Some((sweep.rows, rows))
            }
            Err(error) => {
                io.reload_trees_if_corrupt(sweep.rows.0, &error);
                if may_scan && matches!(error, StoreError::Corrupt(_)) {
                    let after = ItemKey::before_table(sweep.rows.1);
                    sweep.key_scan = Some(KeyScan { after, next_due_us: None });
                } else {
                    sweep.has_failed = true;
                }
                None
            }
        };
        self.sweeps.push_back(sweep);
        result
    }
}
