//! Runs the tasks of the leaf index on the writer thread, each in a transaction of its own.
//!
//! A failed flush or merge therefore never fails a client's write. In particular, deletions still
//! succeed on a disk that is too full for a flush.

use kinfold_base::clock::Stopwatch;
use kinfold_protocol::effect::{ScrubProgress, StoreError, StoreReply, StoreResult};

use super::{TransactionError, Writer};
use crate::index_unavailable_error;
use crate::leaf_index::{IndexError, Task};
use crate::sqlite::files::file;
use crate::sqlite::leaf_storage::{FileStorage, Rows};
use crate::sqlite::scheduling::end_step;

/// Delay after a failed flush or merge, since a full or failing disk rarely recovers sooner.
const RETRY_DELAY_MS: u64 = 1_000;

impl Writer<'_> {
    /// Runs a task and commits it.
    pub(super) fn run_index_task(&mut self, task: Task) -> StoreResult {
        let (shared, file) = (self.ctx.shared.clone(), self.ctx.file_index);
        // Recovery adds to the buffer, which the replayed journal may have filled already.
        if matches!(task, Task::LoadTree { .. })
            && shared.lock_leaf_index(file).is_recovery_blocked()
        {
            if !self.has_disk_space() {
                return Err(StoreError::Full);
            }
            self.run_index_task(Task::Maintain)?;
        }
        // Hold the lock through the commit, so that no query combines the runs from after the task
        // with the buffer from before it.
        let mut index = shared.lock_leaf_index(file);
        let result = self.begin().map_err(IndexError::Storage);
        // The first corrupt page fails the commit. The next task reads past it, through the probe.
        let probe = self.state.probe.get(self.connection, &shared, file);
        let rows = Rows {
            connection: probe.unwrap_or(self.connection),
            shared: &shared,
            file,
            next_row_id: self.state.next_row_id.cast_unsigned(),
        };
        let mut storage = FileStorage::with_rows(self.connection, rows);
        let (reply, effects) = match result.and_then(|()| index.run_task(&mut storage, task)) {
            Ok(outcome) => outcome,
            Err(error) => {
                let error = match error {
                    IndexError::Storage(error) => error,
                    IndexError::Unavailable => match self.connection.execute_batch("ROLLBACK") {
                        Ok(()) => return Err(index_unavailable_error()),
                        Err(error) => error,
                    },
                };
                return Err(self.handle_failure(TransactionError::BeforeCommit(error)));
            }
        };
        let written_pages = self.commit_step().map_err(|failure| self.handle_failure(failure))?;
        index.apply_task(effects);
        if written_pages > 0 {
            self.reclaimer.record_commit(written_pages);
            let written_bytes = written_pages * file::PAGE_BYTES;
            self.disk_budget_bytes = self.disk_budget_bytes.saturating_sub(written_bytes);
        }
        if matches!(&reply, StoreReply::Scrubbed(report) if report.progress == ScrubProgress::PassComplete)
        {
            // Without this, every pass over a small file would verify only cached pages.
            let result = self.connection.execute_batch("PRAGMA shrink_memory");
            result.map_err(|error| shared.handle_sqlite_error(file, &error))?;
        }
        Ok(reply)
    }

    /// Runs the flushes and merge steps that are due. Runs after the responses are sent.
    pub(super) async fn maintain_leaf_index(&mut self) {
        self.since_index_failure.take_if(|since| since.elapsed_ms() >= RETRY_DELAY_MS);
        while self.fatal_error.is_none() && self.since_index_failure.is_none() {
            let (is_due, is_recovered) = {
                let mut index = self.ctx.shared.lock_leaf_index(self.ctx.file_index);
                (index.needs_maintenance(), index.is_recovered())
            };
            // Building a whole index must not use up the space reserved for deletions.
            if !is_due || !is_recovered && !self.has_disk_space() {
                return;
            }
            end_step().await;
            if self.run_index_task(Task::Maintain).is_err() {
                self.since_index_failure = Some(Stopwatch::start());
            }
        }
    }
}
