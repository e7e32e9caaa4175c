//! Returns unused disk space to the file system, between the writer's batches.
//!
//! A pass deletes compacted Raft log entries and the unlinked rows of dropped tables, removes free
//! pages with SQLite's incremental vacuum, and checkpoints the WAL, which truncates the database file.
//!
//! SQLite searches the freelist for each page that it vacuums, so a long freelist takes quadratic
//! time. To keep it short, the writer applies backpressure to the purges of dropped tables: it delays
//! the background requests that precede each batch until the vacuum has caught up.
//!
//! Guarantees: each step is a short transaction followed by a pause, so requests and reclamation
//! cannot starve each other. On a nearly full disk the WAL is truncated after every step, so a pass
//! fits in the space reserved for deletions. An idle writer with nothing to reclaim does not wake up.

use std::collections::VecDeque;
use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use kinfold_protocol::effect::StoreError;
use rusqlite::Connection;

use super::{
    CheckpointOutcome, MAX_WRITE_BATCH_SIZE, MIN_RECLAIMABLE_WAL_PAGES, OrderedRead,
    TransactionError, Writer, WriterJob, WriterRequest,
};
use crate::sqlite::files::file;
use crate::sqlite::strict::writes::StrictWrite;
use crate::sqlite::write_path::write_op::WriteOp;

/// Interval between passes while the file is being written.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed step, since a full or failing disk rarely recovers sooner.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time after which a step commits. A page limit is not enough, because the cost of vacuuming a
/// page grows with the length of the freelist.
const MAX_STEP_MS: u64 = 5;
/// Maximum pages per step (1 MiB), which bounds the WAL space that a step needs.
const MAX_STEP_PAGES: u64 = 256;
/// Maximum pages per step on a nearly full disk, whose reserve may be only a megabyte.
const LOW_SPACE_STEP_PAGES: u64 = 64;
/// Minimum pause between steps. A slower step is followed by a pause of its own length.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// Free pages that are not worth a vacuum (1 MiB).
const MIN_SPARE_PAGES: u64 = 256;
/// Free pages that a busy file may keep (32 MiB): two batches of Raft log compaction.
const MAX_SPARE_PAGES: u64 = if cfg!(test) { 512 } else { 8_192 };
/// Length of the freelist above which background deletions wait for the vacuum.
const BACKLOG_PAGES: u64 = 2 * MAX_SPARE_PAGES;
/// Maximum delay of a background request, so that a blocked vacuum cannot stop repair or purges.
const MAX_DELAY_MS: u64 = if cfg!(test) { 120_000 } else { 10_000 };
/// A file keeps the free pages that this many pass intervals of writes would reuse, so that it does
/// not shrink and grow in turns.
const SPARE_INTERVALS: u64 = 8;
/// The percentage of a strict store's write rate that still counts in the next pass. Log compaction
/// always leaves free pages there, so each pause between bursts would otherwise shrink the file and
/// the WAL. At this rate, they shrink about half a minute after the last burst.
const RETAINED_DEMAND_PERCENT: u64 = if cfg!(test) { 50 } else { 88 };

/// The next step of a reclamation pass.
#[derive(Clone, Copy)]
enum Phase {
    Start,
    DeleteLogEntries,
    DeleteUnlinkedRows,
    Vacuum,
    Finish,
}

/// The progress and schedule of a writer's space reclamation.
pub struct Reclaimer {
    phase: Phase,
    since_last_step: Stopwatch,
    /// The pause before the next step, or `None` if there is no work until the next commit.
    pause: Option<Duration>,
    /// Pages written by requests since the current pass started.
    written_pages: u64,
    /// The pages that requests are expected to write per pass, based on the preceding passes.
    demand_pages: u64,
    /// Pages that were vacuumed, but that the file occupies until the next checkpoint.
    vacuumed_pages: u64,
    /// Whether the WAL must be checkpointed before the pass continues.
    needs_checkpoint: bool,
    /// Set when a step finds corruption, which moving pages could spread.
    is_disabled: bool,
    has_suggested_conversion: bool,
    /// Background requests that wait for the vacuum. There are few, because their senders wait for
    /// each reply.
    delayed_jobs: Vec<WriterJob>,
    since_first_delayed: Stopwatch,
    /// The length of the freelist when such requests last ran. They wait only for growth beyond it.
    accepted_free_pages: u64,
}

impl Reclaimer {
    /// Schedules a first pass, which resumes any work that a restart interrupted.
    pub fn new() -> Self {
        Reclaimer {
            phase: Phase::Start,
            since_last_step: Stopwatch::start(),
            pause: Some(PASS_INTERVAL),
            written_pages: 0,
            demand_pages: 0,
            vacuumed_pages: 0,
            needs_checkpoint: false,
            is_disabled: false,
            has_suggested_conversion: false,
            delayed_jobs: Vec::new(),
            since_first_delayed: Stopwatch::start(),
            accepted_free_pages: 0,
        }
    }

    /// Records a commit of requests, and schedules a pass if none is pending.
    pub fn record_commit(&mut self, written_pages: u64) {
        self.written_pages += written_pages;
        if self.pause.is_none() {
            self.schedule(Some(PASS_INTERVAL));
        }
    }

    /// Updates the expected write rate at the start of a pass.
    fn update_demand(&mut self, has_raft_log: bool) {
        let retained_pages =
            if has_raft_log { self.demand_pages * RETAINED_DEMAND_PERCENT / 100 } else { 0 };
        self.demand_pages = std::mem::take(&mut self.written_pages).max(retained_pages);
    }

    fn schedule(&mut self, pause: Option<Duration>) {
        (self.since_last_step, self.pause) = (Stopwatch::start(), pause);
    }

    fn time_until_step(&self) -> Option<Duration> {
        let pause = self.pause.filter(|_| !self.is_disabled)?;
        Some(pause.saturating_sub(self.since_last_step.elapsed()))
    }
}

impl Writer<'_> {
    /// Runs reclamation steps as they become due, until requests arrive in `jobs`. Returns false if
    /// the queue is closed and empty.
    pub(super) async fn reclaim_until_next_batch(
        &mut self,
        jobs: &mut VecDeque<WriterJob>,
    ) -> bool {
        while self.fatal_error.is_none()
            && let Some(timeout) = self.reclaimer.time_until_step()
        {
            if timeout.is_zero() {
                self.run_reclaim_step();
            }
            self.ctx.queue.pop_batch(Some(timeout), MAX_WRITE_BATCH_SIZE, jobs).await;
            self.apply_backpressure(jobs);
            if !jobs.is_empty() {
                return true;
            }
            if self.ctx.queue.is_closed() {
                break;
            }
        }
        jobs.extend(self.reclaimer.delayed_jobs.drain(..));
        !jobs.is_empty() || self.ctx.queue.pop_batch(None, MAX_WRITE_BATCH_SIZE, jobs).await
    }

    /// Removes the requests that pace purges from `jobs` while the vacuum is behind, and adds them
    /// again once it has caught up.
    fn apply_backpressure(&mut self, jobs: &mut VecDeque<WriterJob>) {
        if self.reclaimer.delayed_jobs.is_empty() {
            if !jobs.iter().any(paces_purge) {
                return;
            }
            self.reclaimer.since_first_delayed = Stopwatch::start();
        }
        let free_pages = self.vacuumable_pages();
        let reclaimer = &mut self.reclaimer;
        if free_pages > reclaimer.accepted_free_pages.max(BACKLOG_PAGES)
            && reclaimer.since_first_delayed.elapsed_ms() < MAX_DELAY_MS
        {
            let (delayed, others): (VecDeque<_>, _) = jobs.drain(..).partition(paces_purge);
            reclaimer.delayed_jobs.extend(delayed);
            *jobs = others;
        } else {
            reclaimer.accepted_free_pages = free_pages;
            reclaimer.delayed_jobs.drain(..).rev().for_each(|job| jobs.push_front(job));
        }
    }

    /// Returns the length of the freelist, or 0 if the file cannot shrink or cannot be read.
    fn vacuumable_pages(&self) -> u64 {
        match file::free_pages(self.connection) {
            Ok(pages @ 1..) if file::can_shrink(self.connection) == Ok(true) => pages,
            _ => 0,
        }
    }

    /// Runs one step and schedules the next.
    fn run_reclaim_step(&mut self) {
        let stopwatch = Stopwatch::start();
        let pause = if self.reclaimer.needs_checkpoint {
            Some(self.truncate_files())
        } else {
            self.advance_pass().unwrap_or_else(|failure| {
                let error = self.handle_failure(failure);
                self.reclaimer.is_disabled = matches!(error, StoreError::Corrupt(_));
                self.reclaimer.phase = Phase::Start;
                Some(RETRY_DELAY)
            })
        };
        let elapsed = stopwatch.elapsed();
        self.reclaimer.schedule(pause.map(|pause| pause.max(elapsed)));
    }

    /// Runs a step of the current phase. Returns the pause before the next step, or `None` if the
    /// file is idle and has nothing left to reclaim.
    fn advance_pass(&mut self) -> Result<Option<Duration>, TransactionError> {
        let is_nearly_full = self.ctx.shared.disk_space.is_nearly_full();
        let max_pages = if is_nearly_full { LOW_SPACE_STEP_PAGES } else { MAX_STEP_PAGES };
        self.reclaimer.phase = match self.reclaimer.phase {
            Phase::Start => self.start_pass(),
            Phase::DeleteLogEntries if self.vacuumable_pages() > BACKLOG_PAGES => {
                self.vacuum(max_pages, max_pages)?;
                Phase::DeleteLogEntries
            }
            Phase::DeleteLogEntries => self.delete_log_entries(max_pages)?,
            Phase::DeleteUnlinkedRows => self.delete_unlinked_rows(max_pages, is_nearly_full)?,
            Phase::Vacuum => {
                let excess_pages = self.excess_pages(is_nearly_full);
                self.vacuum(excess_pages.map_err(TransactionError::BeforeCommit)?, max_pages)?
            }
            Phase::Finish => {
                self.update_free_bytes();
                let reclaimer = &mut self.reclaimer;
                reclaimer.phase = Phase::Start;
                let strict_state = self.state.strict_state.as_ref();
                let is_busy = reclaimer.written_pages + reclaimer.demand_pages > 0
                    || strict_state.is_some_and(|state| !state.unlinked_rows.is_empty());
                return Ok(is_busy.then_some(PASS_INTERVAL));
            }
        };
        let max_wal_pages =
            if is_nearly_full { MIN_RECLAIMABLE_WAL_PAGES } else { self.ctx.checkpoint_pages };
        self.reclaimer.needs_checkpoint = match self.reclaimer.phase {
            Phase::Finish => self.reclaimer.vacuumed_pages > 0,
            // A sweep writes few pages, and may take hours.
            Phase::DeleteUnlinkedRows if self.reclaimer.vacuumed_pages >= max_wal_pages => true,
            _ => self.wal_pages >= max_wal_pages,
        };
        Ok(Some(MIN_PAUSE))
    }

    fn start_pass(&mut self) -> Phase {
        self.reclaimer.update_demand(self.state.strict_state.is_some());
        let strict_state = self.state.strict_state.as_mut();
        if strict_state.is_some_and(|state| state.raft_logs.poll_compaction_backlog()) {
            Phase::DeleteLogEntries
        } else {
            Phase::DeleteUnlinkedRows
        }
    }

    /// Deletes some compacted Raft log entries. Returns the next phase.
    fn delete_log_entries(&mut self, max_pages: u64) -> Result<Phase, TransactionError> {
        self.begin().map_err(TransactionError::BeforeCommit)?;
        let result = self.state.strict_state.as_mut().map_or(Ok(false), |state| {
            state.raft_logs.delete_compaction_backlog(self.connection, step_budget(max_pages))
        });
        let has_more = result.map_err(TransactionError::BeforeCommit)?;
        self.commit_step()?;
        Ok(if has_more { Phase::DeleteLogEntries } else { Phase::DeleteUnlinkedRows })
    }

    /// Deletes some unlinked rows if that is due. Returns the next phase.
    fn delete_unlinked_rows(
        &mut self,
        max_pages: u64,
        is_nearly_full: bool,
    ) -> Result<Phase, TransactionError> {
        if !self.state.strict_state.as_ref().is_some_and(|state| state.is_sweep_due(is_nearly_full))
        {
            return Ok(Phase::Vacuum);
        }
        self.begin().map_err(TransactionError::BeforeCommit)?;
        let pages = self.sweep_and_vacuum(max_pages).map_err(TransactionError::BeforeCommit)?;
        self.commit_step()?;
        self.reclaimer.vacuumed_pages += pages;
        Ok(Phase::DeleteUnlinkedRows)
    }

    /// Deletes unlinked rows, and releases their pages. That must happen in one transaction, or SQLite
    /// would write the emptied pages. Returns the number of released pages.
    fn sweep_and_vacuum(&mut self, max_pages: u64) -> rusqlite::Result<u64> {
        let (connection, has_budget) = (self.connection, step_budget(max_pages));
        let initial_free_pages = file::free_pages(connection)?;
        let freed_pages = || Ok(file::free_pages(connection)?.saturating_sub(initial_free_pages));
        let unindexed_rows = &self.ctx.shared.unindexed_rows[self.ctx.file_index as usize];
        if let Some(state) = &mut self.state.strict_state {
            state
                .unlinked_rows
                .sweep(connection, unindexed_rows, || freed_pages().map(&has_budget))?;
        }
        match freed_pages()? {
            0 => Ok(0),
            freed_pages => incremental_vacuum(connection, |pages| pages < freed_pages),
        }
    }

    /// Returns the number of free pages that the file should release.
    fn excess_pages(&mut self, is_nearly_full: bool) -> rusqlite::Result<u64> {
        let free_pages = file::free_pages(self.connection)?;
        let reclaimer = &mut self.reclaimer;
        let demand = if is_nearly_full { 0 } else { reclaimer.demand_pages };
        let spare_pages = (demand * SPARE_INTERVALS)
            .clamp(MIN_SPARE_PAGES, MAX_SPARE_PAGES)
            .min(self.ctx.checkpoint_pages);
        if free_pages <= spare_pages {
            return Ok(0);
        }
        if file::can_shrink(self.connection)? {
            return Ok(free_pages - spare_pages);
        }
        if (is_nearly_full || free_pages > BACKLOG_PAGES) && !reclaimer.has_suggested_conversion {
            reclaimer.has_suggested_conversion = true;
            tracing::info!(
                path = self.connection.path(),
                free_mib = (free_pages * file::PAGE_BYTES) >> 20,
                "a database file created before release 0.4 cannot shrink; to convert it, stop the node and run `kinfold vacuum DATA_DIR`"
            );
        }
        Ok(0)
    }

    /// Releases up to `max_pages` of the excess pages. Returns the next phase.
    fn vacuum(&mut self, excess_pages: u64, max_pages: u64) -> Result<Phase, TransactionError> {
        if excess_pages == 0 {
            return Ok(Phase::Finish);
        }
        self.begin().map_err(TransactionError::BeforeCommit)?;
        let pages = incremental_vacuum(self.connection, step_budget(excess_pages.min(max_pages)))
            .map_err(TransactionError::BeforeCommit)?;
        self.commit_step()?;
        self.reclaimer.vacuumed_pages += pages;
        Ok(if pages < excess_pages { Phase::Vacuum } else { Phase::Finish })
    }

    /// Commits a transaction that changes no item. Returns the number of pages written.
    pub(super) fn commit_step(&mut self) -> Result<u64, TransactionError> {
        self.connection.execute_batch("COMMIT").map_err(TransactionError::DuringCommit)?;
        self.ctx.inline_readers.advance_epoch(self.ctx.file_index);
        Ok(self.count_written_pages())
    }

    /// Advances a checkpoint, which truncates the database file. Returns the pause before the next
    /// step.
    fn truncate_files(&mut self) -> Duration {
        match self.checkpoint(false) {
            CheckpointOutcome::InProgress => MIN_PAUSE,
            CheckpointOutcome::Incomplete => PASS_INTERVAL,
            CheckpointOutcome::Complete => {
                // Commits are cheaper in an allocated WAL, so a busy file keeps it if there is space.
                let is_busy = self.reclaimer.demand_pages > MIN_SPARE_PAGES;
                if !is_busy || self.ctx.shared.disk_space.is_nearly_full() {
                    self.checkpoint(true);
                    // Let readers reuse snapshots again, since no commit may follow.
                    self.ctx.inline_readers.advance_epoch(self.ctx.file_index);
                }
                (self.reclaimer.needs_checkpoint, self.reclaimer.vacuumed_pages) = (false, 0);
                MIN_PAUSE
            }
        }
    }
}

/// Returns whether a handoff or the purge of a dropped table waits for this request between its
/// batches: a scan for eventual tables, and garbage collection for strict tables. Later writes may
/// overtake either, because replies are still sent in execution order.
fn paces_purge(job: &WriterJob) -> bool {
    matches!(
        job.request,
        WriterRequest::OrderedRead(OrderedRead::ScanLeaves { .. } | OrderedRead::ScanFile(_))
            | WriterRequest::Write(WriteOp::Strict(StrictWrite::CollectGarbage))
    )
}

/// Returns a predicate for whether a step may continue after the given number of pages.
fn step_budget(max_pages: u64) -> impl Fn(u64) -> bool {
    let stopwatch = Stopwatch::start();
    move |pages| pages < max_pages && stopwatch.elapsed_ms() < MAX_STEP_MS
}

/// Removes free pages from the database while the budget lasts. Returns their number.
fn incremental_vacuum(
    connection: &Connection,
    has_budget: impl Fn(u64) -> bool,
) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached("PRAGMA incremental_vacuum")?;
    // The statement yields a row after each page.
    let mut rows = statement.query([])?;
    let mut pages = 0;
    while rows.next()?.is_some() {
        pages += 1;
        if !has_budget(pages) {
            break;
        }
    }
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strict_store_stays_busy_through_a_short_pause_only() {
        let demand_after = |idle_passes: u32, has_raft_log: bool| {
            let mut reclaimer = Reclaimer::new();
            reclaimer.record_commit(4_000);
            (0..=idle_passes).for_each(|_| reclaimer.update_demand(has_raft_log));
            reclaimer.demand_pages
        };
        assert!(demand_after(3, true) > MIN_SPARE_PAGES);
        assert_eq!((demand_after(60, true), demand_after(1, false)), (0, 0));
    }
}
