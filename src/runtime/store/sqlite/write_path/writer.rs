//! The writer thread of one database file.
//!
//! Guarantees: the writes that queue up during one commit form the next transaction (group commit),
//! with no added delay unless all are deferrable. Writes are applied and acknowledged in submission
//! order, and only after their COMMIT has succeeded. Ordered reads run between transactions.
//!
//! A write to a corrupt row fails without affecting the others. A SQLite error rolls back the
//! entire batch. If the disk is full, all its writes fail. Otherwise each is retried in its own
//! transaction, so that a corrupt page fails only the writes that touch it. A full disk is logged
//! once, and again when space is available.
//!
//! After an fsync failure the file rejects all writes, because the kernel may have dropped the
//! dirty pages and would report the next fsync as successful. The `on_failed_commit` callback is
//! invoked and may exit the process. Acknowledged writes are preserved, and reads continue.

mod index_tasks;
mod reclaim;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::effect::{FileScan, StoreError, StoreReply};
use rusqlite::Connection;

use self::reclaim::Reclaimer;
use super::batch::{MAX_BATCH_BYTES, WriteBatch};
use super::checkpoints::{CheckpointError, CheckpointHandle, CheckpointProgress};
use super::disk_reserve::{WriteBudget, adds_values, may_use_reserve, stored_bytes};
use super::indexing;
use super::statements::WriterState;
use super::write_op::{CommitEffects, REQUEST_OVERHEAD_BYTES, WriteOp};
use crate::leaf_index::Task;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sqlite::files::{file, vfs};
use crate::sqlite::queue::Queue;
use crate::sqlite::read_path::inline::InlineReaders;
use crate::sqlite::read_path::scanner::PartitionScanner;
use crate::sqlite::scheduling::end_step;
use crate::sqlite::strict::group_commit::wait_for_batch;
use crate::sqlite::strict::ordered_reads::StrictOrderedRead;
use crate::sqlite::{Durability, Responder, SharedStoreState};

/// Maximum number of writes per transaction. Beyond a few hundred, sharing an fsync saves little,
/// and a failed batch must be retried one write at a time.
pub const MAX_WRITE_BATCH_SIZE: usize = 1024;

/// WAL size that triggers a checkpoint (32 MiB). A larger WAL lets one checkpoint absorb more
/// updates to the same page.
pub const CHECKPOINT_THRESHOLD_PAGES: u64 = 8192;

/// WAL size that triggers a checkpoint on a nearly full disk (1 MiB), so that the WAL does not use
/// up the space reserved for deletions.
const LOW_SPACE_CHECKPOINT_PAGES: u64 = 256;
/// Number of rows after which a transaction takes no further request on such a disk. Each row may
/// rewrite a page.
pub const LOW_SPACE_BATCH_ROWS: usize = 256;
/// Minimum WAL size that is worth truncating to free disk space for a write.
const MIN_RECLAIMABLE_WAL_PAGES: u64 = 32;

/// Once the WAL is this many times its checkpoint threshold, a checkpoint waits for readers, instead
/// of leaving the pages they need for the next checkpoint.
const FORCED_CHECKPOINT_FACTOR: u64 = 4;
/// Maximum time that a checkpoint, and therefore writes, wait for readers. The store's own readers
/// finish quickly, but an external process may hold a snapshot for hours while the WAL grows.
const CHECKPOINT_READER_TIMEOUT: Duration = Duration::from_secs(1);

/// A file is small if it has at most this many times the rows that may be unindexed. Indexing those
/// then rewrites only a few megabytes.
const SMALL_FILE_FACTOR: u64 = 4;

/// A request executed by a writer thread.
#[allow(clippy::large_enum_variant, reason = "nearly all requests are writes, the large variant")]
pub enum WriterRequest {
    Write(WriteOp),
    OrderedRead(OrderedRead),
}

/// A read that runs on the writer thread, so that it is ordered with the writes.
pub enum OrderedRead {
    ScanLeaves {
        partition: Partition,
        after: Option<ItemKey>,
        table: Option<TableId>,
        limit: usize,
    },
    ScanFile(FileScan),
    CountPartitionHints(Partition),
    Strict(StrictOrderedRead),
    /// A read of the leaf index, which may also update the index itself.
    LeafIndex(Task),
}

impl WriterRequest {
    /// Returns the request's approximate size in memory.
    pub fn size_bytes(&self) -> usize {
        match self {
            WriterRequest::Write(write_op) => write_op.size_bytes(),
            WriterRequest::OrderedRead(_) => REQUEST_OVERHEAD_BYTES,
        }
    }

    /// Returns whether the request may be delayed to share an fsync with later writes.
    pub fn is_deferrable(&self) -> bool {
        matches!(self, WriterRequest::Write(WriteOp::Strict(change)) if change.is_deferrable())
    }

    /// Returns whether the current transaction must commit before this request runs. Reads require
    /// that, so that they never see writes that might be rolled back.
    fn needs_own_transaction(&self) -> bool {
        match self {
            WriterRequest::OrderedRead(_) => true,
            WriterRequest::Write(write_op) => write_op.needs_own_transaction(),
        }
    }
}

/// A queued writer request and its completion callback.
pub struct WriterJob {
    pub request: WriterRequest,
    pub responder: Responder,
}

/// The settings and shared handles passed to a writer thread.
pub struct WriterContext {
    pub file_index: u32,
    pub durability: Durability,
    /// WAL size that triggers a checkpoint.
    pub checkpoint_pages: u64,
    pub queue: Arc<Queue<WriterJob>>,
    pub shared: Arc<SharedStoreState>,
    /// Row id for the next inserted item, as recovered at startup.
    pub next_row_id: i64,
    /// The file's latest change log sequence number at startup.
    pub last_change_sequence: u64,
    /// The connections that serve reads on callers' threads. The writer invalidates their snapshots
    /// after each commit.
    pub inline_readers: Arc<InlineReaders>,
    /// Handle to the background WAL checkpoint thread.
    pub checkpoint_handle: CheckpointHandle,
}

/// Executes the queued writes of one database file.
pub struct Writer<'c> {
    ctx: WriterContext,
    connection: &'c Connection,
    state: WriterState<'c>,
    /// The error that put the file into read-only mode, if any.
    fatal_error: Option<StoreError>,
    /// Number of WAL pages that have not been checkpointed.
    wal_pages: u64,
    /// Bytes that may be written before free disk space is checked again.
    disk_budget_bytes: u64,
    /// Whether only the disk space reserved for deletions is left.
    is_low_on_space: bool,
    /// Whether the last check found the disk close to that reserve. The WAL is then kept short: the
    /// main and the strict store could each take the space that the other's checkpoint needs.
    is_nearly_full: bool,
    /// Number of WAL pages still pinned by a reader after the last blocking checkpoint.
    pinned_wal_pages: u64,
    /// Whether a key index lookup has missed since the Bloom filter last loaded a batch of keys.
    had_index_miss: bool,
    /// Time of the last failure to maintain the leaf index, until it may be retried.
    since_index_failure: Option<Stopwatch>,
    reclaimer: Reclaimer,
}

/// The result of a writer's attempt to checkpoint its WAL.
enum CheckpointOutcome {
    /// The checkpoint thread is still copying pages.
    InProgress,
    /// The database file contains every commit.
    Complete,
    /// The checkpoint failed, or a reader still needs part of the WAL.
    Incomplete,
}

/// The stage at which a transaction failed.
enum TransactionError {
    /// The transaction failed before COMMIT, so nothing was written.
    BeforeCommit(rusqlite::Error),
    /// COMMIT failed, so the transaction may or may not be on disk.
    DuringCommit(rusqlite::Error),
}

type Replies = Vec<Result<StoreReply, StoreError>>;

/// Returns whether the disk has room for these values. Within the writer's budget, that is known.
fn can_fit(shared: &SharedStoreState, budget_bytes: u64, bytes: u64) -> bool {
    bytes <= budget_bytes || shared.disk_space.can_fit(bytes)
}

impl<'c> Writer<'c> {
    /// Creates a writer for the given write connection.
    pub fn new(ctx: WriterContext, connection: &'c Connection) -> Self {
        Writer {
            state: WriterState::new(connection, ctx.next_row_id, ctx.last_change_sequence),
            ctx,
            connection,
            fatal_error: None,
            wal_pages: 0,
            disk_budget_bytes: 0,
            is_low_on_space: false,
            is_nearly_full: false,
            pinned_wal_pages: 0,
            had_index_miss: false,
            reclaimer: Reclaimer::new(),
            since_index_failure: None,
        }
    }

    /// Processes requests until the queue is closed and empty. Returns false if the file had a
    /// fatal error.
    pub async fn run(mut self) -> bool {
        let mut jobs = VecDeque::new();
        self.update_free_bytes();
        while !jobs.is_empty() || self.reclaim_until_next_batch(&mut jobs).await {
            wait_for_batch(&self.ctx.queue, &mut jobs).await;
            self.check_background_fsync();
            self.commit_batch(&mut jobs).await;
            end_step().await;
            if is_planted(PlantedBug::StoreAcksBeforeCommit)
                && !self.connection.is_autocommit()
                && let Err(failure) = self.commit_step()
            {
                self.handle_failure(failure);
            }
            self.maintain_leaf_index().await;
            self.load_bloom_filter_if_needed();
            self.checkpoint_if_due();
        }
        self.ctx.checkpoint_handle.wait_until_idle().await;
        self.check_background_fsync();
        if let Err(failure) = self.index_before_closing() {
            self.handle_failure(failure);
        }
        self.fatal_error.is_none()
    }

    /// Enters read-only mode if an fsync of the checkpoint thread has failed. The kernel need not
    /// report that failure to the writer's own next fsync.
    fn check_background_fsync(&mut self) {
        if self.fatal_error.is_none()
            && let Some(failure) = self.ctx.checkpoint_handle.fsync_failure()
        {
            self.enter_read_only_mode(&failure);
        }
    }

    /// Completes the key index of a corrupt or small file. An unindexed row has the only copy of its
    /// key, so a salvage could not report which items a corrupt page has cost.
    fn index_before_closing(&mut self) -> Result<(), TransactionError> {
        let (shared, file) = (self.ctx.shared.clone(), self.ctx.file_index);
        let unindexed_rows = &shared.unindexed_rows[file as usize];
        let is_small = self.state.next_row_id.cast_unsigned()
            <= SMALL_FILE_FACTOR * unindexed_rows.limits().max_rows as u64;
        if unindexed_rows.count() == 0
            || !is_small && !shared.is_suspect(file)
            || self.fatal_error.is_some()
            || shared.disk_space.is_nearly_full()
        {
            return Ok(());
        }
        self.begin().map_err(TransactionError::BeforeCommit)?;
        indexing::index_all_rows(&mut self.state, unindexed_rows, &shared)
            .map_err(TransactionError::BeforeCommit)?;
        self.commit_step().map(drop)
    }

    /// Executes as many jobs from the front of the queue as fit in one transaction, and sends their
    /// replies.
    async fn commit_batch(&mut self, jobs: &mut VecDeque<WriterJob>) {
        if let Some(error) = &self.fatal_error {
            for job in jobs.drain(..) {
                job.responder.send(Err(error.clone()));
            }
            return;
        }
        let failure = match self.run_transaction(jobs.make_contiguous()) {
            Ok((mut replies, effects)) => {
                if is_planted(PlantedBug::AckBeforePublication) {
                    let job = jobs.pop_front().expect("a batch is not empty");
                    self.update_state_cache(&replies[0]);
                    job.responder.send(replies.remove(0));
                }
                end_step().await;
                self.publish_commit(effects);
                end_step().await;
                replies.iter().for_each(|reply| self.update_state_cache(reply));
                for (job, reply) in jobs.drain(..replies.len()).zip(replies) {
                    job.responder.send(reply);
                }
                return;
            }
            Err(failure) => failure,
        };
        let error = self.handle_failure(failure);
        let skip_retry = self.fatal_error.is_some()
            // The first corruption enables the probe, so a retry can succeed.
            || jobs.len() == 1 && !matches!(error, StoreError::Corrupt(_))
            || matches!(error, StoreError::Full | StoreError::Overloaded);
        for job in jobs.drain(..) {
            let reply = if skip_retry { Err(error.clone()) } else { self.retry_individually(&job) };
            self.update_state_cache(&reply);
            job.responder.send(reply);
        }
    }

    /// Publishes a commit's effects to the readers.
    fn publish_commit(&self, mut effects: CommitEffects) {
        let last_change_sequence =
            &self.ctx.shared.last_change_sequences[self.ctx.file_index as usize];
        // An ordered read has empty effects, which must not reset the sequence number.
        last_change_sequence.fetch_max(effects.last_change_sequence, Ordering::SeqCst);
        let unindexed_rows = &self.ctx.shared.unindexed_rows[self.ctx.file_index as usize];
        let row_changes = std::mem::take(&mut effects.row_changes);
        self.ctx.shared.lock_leaf_index(self.ctx.file_index).apply_row_changes(row_changes);
        let dedup_table = &self.ctx.shared.dedup_table;
        dedup_table.update_cutoffs(std::mem::take(&mut effects.dedup_cutoffs));
        let repaired_keys = std::mem::take(&mut effects.repaired_keys);
        effects
            .publish(unindexed_rows, || self.ctx.inline_readers.advance_epoch(self.ctx.file_index));
        for (partition, key) in repaired_keys {
            self.ctx.shared.record_repaired_row(partition, &key);
        }
    }

    /// Updates the state hash cache from a write's reply.
    fn update_state_cache(&self, reply: &Result<StoreReply, StoreError>) {
        let leaf_changes = match reply {
            Ok(StoreReply::Updated(_, Some(leaf_change))) => std::slice::from_ref(leaf_change),
            Ok(
                StoreReply::RowsDeleted(leaf_changes) | StoreReply::UpdatedMany(leaf_changes, _),
            ) => leaf_changes,
            _ => return,
        };
        for leaf_change in leaf_changes {
            self.ctx.shared.generation_rounds.on_row_changed();
            let cache = &self.ctx.shared.state_hash_cache;
            cache.set(leaf_change.partition, &leaf_change.key, leaf_change.new_hash);
        }
    }

    fn retry_individually(&mut self, job: &WriterJob) -> Result<StoreReply, StoreError> {
        if let Some(error) = &self.fatal_error {
            return Err(error.clone());
        }
        self.state.is_retry = true;
        let result = self.run_transaction(std::slice::from_ref(job));
        self.state.is_retry = false;
        match result {
            Ok((mut replies, effects)) => {
                self.publish_commit(effects);
                replies.pop().expect("one change has one reply")
            }
            Err(failure) => {
                let error = self.handle_failure(failure);
                self.ctx.inline_readers.advance_epoch(self.ctx.file_index);
                Err(error)
            }
        }
    }

    /// Rolls back a failed transaction, and enters read-only mode if the file's state is uncertain.
    fn handle_failure(&mut self, failure: TransactionError) -> StoreError {
        let rolled_back =
            self.connection.is_autocommit() || self.connection.execute_batch("ROLLBACK").is_ok();
        // Discard cached state, which may reflect writes that were rolled back.
        self.state.next_evicted_keys_id = None;
        self.state.strict_state = None;
        let (error, at_commit) = match &failure {
            TransactionError::BeforeCommit(error) => (error, false),
            TransactionError::DuringCommit(error) => (error, true),
        };
        let store_error = self.ctx.shared.handle_sqlite_error(self.ctx.file_index, error);
        if store_error == StoreError::Full {
            self.ctx.shared.disk_space.report_full(error);
        } else {
            tracing::error!(file = self.ctx.file_index, %error, at_commit, "a transaction failed");
        }
        // SQLite rejects the COMMIT of a transaction that has met corruption, and writes nothing.
        let outcome_unknown = at_commit
            && match store_error {
                StoreError::Io(_) => true,
                StoreError::Corrupt(_) => is_planted(PlantedBug::CorruptPageIsFatal),
                StoreError::Full | StoreError::Overloaded | StoreError::Closed => false,
            };
        if outcome_unknown || !rolled_back || file::is_fsync_failure(error) {
            self.enter_read_only_mode(error);
        }
        store_error
    }

    /// Returns whether there is disk space for new values. Queries the file system only when the
    /// space found by the previous check has been used up.
    fn has_disk_space(&mut self) -> bool {
        if self.disk_budget_bytes > 0 {
            return true;
        }
        if self.refresh_disk_budget() == WriteBudget::Exhausted {
            if self.wal_pages >= MIN_RECLAIMABLE_WAL_PAGES {
                // Truncate the WAL to reclaim its disk space.
                self.checkpoint(true);
            }
            self.is_low_on_space = self.refresh_disk_budget() == WriteBudget::Exhausted;
        }
        !self.is_low_on_space
    }

    fn refresh_disk_budget(&mut self) -> WriteBudget {
        let free_page_bytes =
            file::free_pages(self.connection).unwrap_or_default() * file::PAGE_BYTES;
        let shared = &self.ctx.shared;
        let budget = shared.disk_space.check_budget(free_page_bytes).per_writer(shared.file_count);
        self.is_nearly_full = shared.disk_space.is_nearly_full();
        if let WriteBudget::Available(bytes) = budget {
            (self.disk_budget_bytes, self.is_low_on_space) = (bytes, false);
        }
        budget
    }

    /// Adds the pages that the last commit wrote to the WAL's size, and returns their number.
    fn count_written_pages(&mut self) -> u64 {
        let written_pages = vfs::take_written_pages(self.connection);
        self.set_wal_pages(self.wal_pages + written_pages);
        written_pages
    }

    fn set_wal_pages(&mut self, pages: u64) {
        let (old_pages, new_pages) = (self.wal_pages, pages);
        let disk_space = &self.ctx.shared.disk_space;
        disk_space.update_wal_bytes(old_pages * file::PAGE_BYTES, new_pages * file::PAGE_BYTES);
        self.wal_pages = pages;
    }

    /// Rejects all further writes until the process restarts, and invokes the failure callback.
    fn enter_read_only_mode(&mut self, error: &dyn std::fmt::Display) {
        let error = StoreError::Io(format!(
            "file {} is read-only until the process is restarted: {error}",
            self.ctx.file_index
        ));
        tracing::error!(%error, "fatal store error");
        file::keep_wal_on_close(self.connection);
        self.ctx.shared.report_failed_commit(&error);
        self.fatal_error = Some(error);
    }

    /// Executes a non-empty prefix of `jobs` in one transaction and commits it. Returns one reply
    /// per executed job, and the effects to publish before sending the replies.
    fn run_transaction(
        &mut self,
        jobs: &[WriterJob],
    ) -> Result<(Replies, CommitEffects), TransactionError> {
        let first_write = match &jobs[0].request {
            WriterRequest::OrderedRead(read) => {
                return Ok((vec![self.execute_read(read)], CommitEffects::default()));
            }
            WriterRequest::Write(first_write) => first_write,
        };
        let force_fsync = first_write.needs_own_transaction();
        let needs_space = |job: &WriterJob| matches!(&job.request, WriterRequest::Write(write_op) if adds_values(write_op));
        let has_disk_space =
            self.disk_budget_bytes > 0 || !jobs.iter().any(needs_space) || self.has_disk_space();
        if has_disk_space
            && self.wal_pages >= MIN_RECLAIMABLE_WAL_PAGES
            && adds_values(first_write)
            && !can_fit(&self.ctx.shared, self.disk_budget_bytes, stored_bytes(first_write))
        {
            self.checkpoint(true);
        }
        let (connection, configured_durability) = (self.connection, self.ctx.durability);
        let set_durability = |durability| {
            if force_fsync && configured_durability != Durability::Commit {
                file::set_durability(connection, durability).map_err(TransactionError::BeforeCommit)
            } else {
                Ok(())
            }
        };
        set_durability(Durability::Commit)?;
        self.begin().map_err(TransactionError::BeforeCommit)?;
        let max_rows = if self.needs_short_wal() { LOW_SPACE_BATCH_ROWS } else { usize::MAX };
        let shared = &self.ctx.shared;
        let unindexed_rows = &shared.unindexed_rows[self.ctx.file_index as usize];
        let mut batch = WriteBatch::new(&mut self.state, unindexed_rows, self.ctx.file_index);
        let mut replies = Vec::with_capacity(jobs.len());
        let (mut value_bytes, mut unapplied_bytes) = (0, 0);
        for WriterJob { request, .. } in jobs {
            let is_batch_full =
                batch.size_bytes() > MAX_BATCH_BYTES || batch.row_count() >= max_rows;
            let WriterRequest::Write(write_op) = request else { break };
            if !replies.is_empty()
                && (force_fsync || request.needs_own_transaction() || is_batch_full)
            {
                break;
            }
            if adds_values(write_op) {
                let is_allowed = has_disk_space || may_use_reserve(write_op);
                value_bytes += stored_bytes(write_op);
                let fits = || {
                    can_fit(shared, self.disk_budget_bytes, value_bytes)
                        || may_use_reserve(write_op)
                            && shared.disk_space.can_fit_in_reserve(value_bytes)
                };
                if !is_allowed || !fits() {
                    if is_allowed && !replies.is_empty() {
                        // It may fit in the next transaction, once the WAL is truncated.
                        break;
                    }
                    shared.disk_space.report_full(&"the remaining space is reserved for deletions");
                    replies.push(Err(StoreError::Full));
                    continue;
                }
            }
            let result = batch.execute(write_op, shared);
            let reply = result.map_err(TransactionError::BeforeCommit)?;
            if let (WriteOp::Strict(write), Ok(_)) = (write_op, &reply) {
                unapplied_bytes += write.unapplied_bytes();
            }
            replies.push(reply);
        }
        let effects = batch.flush(shared).map_err(TransactionError::BeforeCommit)?;
        if force_fsync || !is_planted(PlantedBug::StoreAcksBeforeCommit) {
            self.commit().map_err(TransactionError::DuringCommit)?;
        }
        self.ctx.shared.disk_space.report_commit();
        if unapplied_bytes != 0 {
            self.ctx.shared.disk_space.add_unapplied_bytes(unapplied_bytes);
        }
        let written_pages = self.count_written_pages();
        self.reclaimer.record_commit(written_pages);
        let written_bytes = written_pages * file::PAGE_BYTES;
        self.disk_budget_bytes = self.disk_budget_bytes.saturating_sub(written_bytes);
        self.had_index_miss |= effects.had_index_miss;
        self.ctx.shared.record_commit(replies.len());
        // The commit succeeded, so report it even if restoring the durability setting fails.
        if let Err(TransactionError::BeforeCommit(error) | TransactionError::DuringCommit(error)) =
            set_durability(Durability::Os)
        {
            self.enter_read_only_mode(&error);
        }
        Ok((replies, effects))
    }

    fn begin(&mut self) -> rusqlite::Result<()> {
        self.state.statements.begin.get()?.execute([]).map(drop)
    }

    fn commit(&mut self) -> rusqlite::Result<()> {
        let stopwatch = Stopwatch::start();
        self.state.statements.commit.get()?.execute([])?;
        let latency_ns = stopwatch.elapsed_ns();
        self.ctx.shared.commit_latencies.record(latency_ns);
        Ok(())
    }

    fn execute_read(&mut self, read: &OrderedRead) -> Result<StoreReply, StoreError> {
        let result = match read {
            OrderedRead::LeafIndex(task) => return self.run_index_task(*task),
            OrderedRead::Strict(read) => match read.execute(&mut self.state, &self.ctx.shared) {
                Ok(reply) => return reply,
                Err(error) => Err(error),
            },
            OrderedRead::ScanLeaves { partition, after, table, limit } => {
                PartitionScanner::new(self.connection, &self.ctx.shared, *partition)
                    .and_then(|mut scanner| scanner.scan_leaves(after.as_ref(), *table, *limit))
            }
            OrderedRead::ScanFile(scan) => {
                let scanner = PartitionScanner::new(
                    self.connection,
                    &self.ctx.shared,
                    scan.first_partition(),
                );
                match scanner.and_then(|scanner| scanner.scan_file(scan)) {
                    Ok(reply) => return reply,
                    Err(error) => Err(error),
                }
            }
            OrderedRead::CountPartitionHints(partition) => self
                .connection
                .prepare_cached("SELECT count(*) FROM hints WHERE partition = ?1")
                .and_then(|mut count| count.query_row([partition.0], |row| row.get::<_, i64>(0)))
                .map(|count| StoreReply::Count(count.cast_unsigned())),
        };
        result.map_err(|error| {
            tracing::error!(file = self.ctx.file_index, %error, "ordered read failed");
            self.ctx.shared.handle_sqlite_error(self.ctx.file_index, &error)
        })
    }

    /// Loads another batch of keys into the Bloom filter after an index miss. Runs after the
    /// responses are sent.
    fn load_bloom_filter_if_needed(&mut self) {
        if !std::mem::take(&mut self.had_index_miss) {
            return;
        }
        let file = self.ctx.file_index;
        let unindexed_rows = &self.ctx.shared.unindexed_rows[file as usize];
        let result = unindexed_rows.lock_bloom_filter().load_next_batch(self.connection);
        if let Err(error) = result {
            tracing::warn!(file, %error, "failed to read the key index; disabling its Bloom filter");
            self.ctx.shared.mark_suspect_if_corrupt(file, &error);
        }
    }

    fn needs_short_wal(&self) -> bool {
        self.is_low_on_space || self.is_nearly_full
    }

    /// Starts or completes a checkpoint if the WAL is large enough. Runs after the responses are
    /// sent; the checkpoint thread does most of the work.
    fn checkpoint_if_due(&mut self) {
        // Deletions need no budget, but their WAL can fill the disk too.
        if self.disk_budget_bytes == 0 && !self.is_low_on_space {
            self.is_low_on_space = self.refresh_disk_budget() == WriteBudget::Exhausted;
        }
        // Checkpoint when enough WAL pages have accumulated, not counting pages pinned by a
        // long-running reader. Block on such a reader again only once the WAL has doubled in size.
        let needs_short_wal = self.needs_short_wal();
        let pages = self.ctx.checkpoint_pages;
        let threshold_pages =
            if needs_short_wal { LOW_SPACE_CHECKPOINT_PAGES.min(pages) } else { pages };
        if self.wal_pages >= self.pinned_wal_pages + threshold_pages {
            let truncate =
                self.wal_pages >= (FORCED_CHECKPOINT_FACTOR * pages).max(2 * self.pinned_wal_pages);
            self.checkpoint(truncate || needs_short_wal);
        }
    }

    /// Checkpoints the WAL. If `truncate` is set, waits for readers and then truncates the WAL
    /// file.
    fn checkpoint(&mut self, truncate: bool) -> CheckpointOutcome {
        if self.fatal_error.is_some() {
            return CheckpointOutcome::Incomplete;
        }
        let result = match self.ctx.checkpoint_handle.start_or_poll(truncate) {
            Ok(CheckpointProgress::InProgress) => return CheckpointOutcome::InProgress,
            Ok(CheckpointProgress::Done) => {
                self.ctx.inline_readers.suspend_snapshot_reuse(self.ctx.file_index);
                let timeout = truncate.then_some(CHECKPOINT_READER_TIMEOUT);
                file::checkpoint_with_timeout(self.connection, timeout)
                    .map_err(CheckpointError::Sqlite)
            }
            Err(failure) => Err(failure),
        };
        match result {
            // Keep counting pages pinned by readers, so that a growing WAL eventually forces a
            // blocking checkpoint.
            Ok(checkpoint) => {
                self.set_wal_pages(checkpoint.remaining_pages);
                self.track_pinned_wal(truncate);
                self.update_free_bytes();
                if checkpoint.remaining_pages == 0 {
                    return CheckpointOutcome::Complete;
                }
            }
            Err(failure) if failure.is_fsync_failure() => self.enter_read_only_mode(&failure),
            // The WAL's pages stay in the count, because they still need their space.
            Err(CheckpointError::Sqlite(error))
                if file::to_store_error(&error) == StoreError::Full =>
            {
                self.ctx.shared.disk_space.report_full(&error);
            }
            Err(failure) => {
                if let CheckpointError::Sqlite(error) = &failure {
                    self.ctx.shared.mark_suspect_if_corrupt(self.ctx.file_index, error);
                }
                tracing::error!(file = self.ctx.file_index, error = %failure, "a checkpoint failed; the WAL keeps growing");
                // Reset the WAL page count, so that the checkpoint is retried only when the
                // threshold is reached again.
                self.set_wal_pages(0);
            }
        }
        CheckpointOutcome::Incomplete
    }

    /// Updates the statistic of free bytes in the database file.
    fn update_free_bytes(&self) {
        if let Ok(pages) = file::free_pages(self.connection) {
            let free_bytes = &self.ctx.shared.free_bytes[self.ctx.file_index as usize];
            free_bytes.store(pages * file::PAGE_BYTES, Ordering::Relaxed);
        }
    }

    /// Records and logs whether a reader still pins WAL pages after a checkpoint.
    /// `has_waited_for_readers` is true for a blocking checkpoint.
    fn track_pinned_wal(&mut self, has_waited_for_readers: bool) {
        let file = self.ctx.file_index;
        if self.wal_pages < self.ctx.checkpoint_pages {
            if std::mem::take(&mut self.pinned_wal_pages) > 0 {
                tracing::info!(file, "WAL checkpoints have resumed");
            }
        } else if has_waited_for_readers {
            self.pinned_wal_pages = self.wal_pages;
            tracing::warn!(
                file,
                log_mib = (self.wal_pages * file::PAGE_BYTES) >> 20,
                "the WAL is growing because another process holds a read transaction; find it with `fuser` or `lsof` and stop it before the disk is full"
            );
        }
    }
}
