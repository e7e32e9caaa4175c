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

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rusqlite::Connection;

use super::batch::{Batch, MAX_BATCH_BYTES};
use super::change::{Change, OVERHEAD_BYTES, Written};
use super::checkpoints::{Checkpoints, Failure, Progress};
use super::reserve::{Room, brings_values};
use super::tools::Tools;
use crate::clock::Stopwatch;
use crate::protocol::effect::{StoreError, StoreReply};
use crate::protocol::id::{ItemKey, Partition};
use crate::sqlite::files::file;
use crate::sqlite::queue::Queue;
use crate::sqlite::reading::here::Here;
use crate::sqlite::reading::walk::Walk;
use crate::sqlite::strict::company::await_company;
use crate::sqlite::strict::looks::StrictLook;
use crate::sqlite::{Answer, Durability, Shared};

/// Maximum number of writes per transaction. Beyond a few hundred, sharing an fsync saves little,
/// and a failed batch must be retried one write at a time.
pub const MAX_BATCH: usize = 1024;

/// WAL size that triggers a checkpoint (32 MiB). A larger WAL lets one checkpoint absorb more
/// updates to the same page.
const CHECKPOINT_PAGES: u64 = 8192;

/// WAL size that triggers a checkpoint on a nearly full disk (1 MiB), so that the WAL does not use
/// up the space reserved for deletions.
const SPENT_CHECKPOINT_PAGES: u64 = 256;
/// Minimum WAL size that is worth truncating to free disk space for a write.
const WORTHWHILE_PAGES: u64 = 32;

/// WAL size at which a checkpoint waits for readers, instead of leaving the pages they need for the
/// next checkpoint.
const FORCED_CHECKPOINT_PAGES: u64 = 4 * CHECKPOINT_PAGES;
/// Maximum time that a checkpoint, and therefore writes, wait for readers. The store's own readers
/// finish quickly, but an external process may hold a snapshot for hours while the WAL grows.
const READERS_PATIENCE: Duration = Duration::from_secs(1);

/// Time without disk-full errors before recovery is logged. Avoids flapping when small transactions
/// fit but large ones do not.
const FULL_DISK_IS_OVER: Duration = Duration::from_secs(10);

/// A request executed by a writer thread.
pub enum Work {
    Change(Change),
    Look(Look),
}

/// A read that runs on the writer thread, so that it is ordered with the writes.
pub enum Look {
    Derive { partition: Partition, after: Option<ItemKey>, limit: usize },
    CountHintsOf(Partition),
    Strict(StrictLook),
}

impl Work {
    /// Returns the request's approximate size in memory.
    pub fn size_bytes(&self) -> usize {
        match self {
            Work::Change(change) => change.size_bytes(),
            Work::Look(_) => OVERHEAD_BYTES,
        }
    }

    /// Returns whether the request may be delayed to share an fsync with later writes.
    pub fn may_wait(&self) -> bool {
        matches!(self, Work::Change(Change::Strict(change)) if change.may_wait())
    }

    /// Returns whether the current transaction must commit before this request runs. Reads require
    /// that, so that they never see writes that might be rolled back.
    fn is_apart(&self) -> bool {
        match self {
            Work::Look(_) => true,
            Work::Change(change) => change.is_apart(),
        }
    }
}

/// A queued writer request and its completion callback.
pub struct Job {
    pub work: Work,
    pub answer: Answer,
}

/// The settings and shared handles passed to a writer thread.
pub struct Post {
    pub file: u32,
    pub durability: Durability,
    pub queue: Arc<Queue<Job>>,
    pub shared: Arc<Shared>,
    /// Row id for the next inserted item, as recovered at startup.
    pub next_id: i64,
    /// The file's latest change log sequence number at startup.
    pub last_change: u64,
    /// The inline read connections, whose snapshots the writer invalidates after each commit.
    pub here: Arc<Here>,
    /// Handle to the background WAL checkpoint thread.
    pub checkpoints: Checkpoints,
}

/// Executes the queued writes of one database file.
pub struct Writer<'c> {
    post: Post,
    connection: &'c Connection,
    tools: Tools<'c>,
    /// The error that put the file into read-only mode, if any.
    broken: Option<StoreError>,
    /// Estimated number of WAL pages that have not been checkpointed.
    logged_pages: u64,
    /// Bytes that may be written before free disk space is checked again.
    unseen_bytes: u64,
    /// Whether only the disk space reserved for deletions is left.
    is_spent: bool,
    /// Number of WAL pages still pinned by a reader after the last blocking checkpoint.
    held_pages: u64,
    /// Whether a key index lookup has missed since the Bloom filter last loaded a batch of keys.
    asked_in_vain: bool,
    /// Time of the last disk-full error, or `None` once the disk has recovered.
    last_full: Option<Stopwatch>,
}

/// The stage at which a transaction failed.
enum RolledBack {
    /// The transaction failed before COMMIT, so nothing was written.
    Work(rusqlite::Error),
    /// COMMIT failed, so the transaction may or may not be on disk.
    Commit(rusqlite::Error),
}

type Replies = Vec<Result<StoreReply, StoreError>>;

impl<'c> Writer<'c> {
    /// Creates a writer for the given write connection.
    pub fn new(post: Post, connection: &'c Connection) -> Self {
        Writer {
            tools: Tools::new(connection, post.next_id, post.last_change),
            post,
            connection,
            broken: None,
            logged_pages: 0,
            unseen_bytes: 0,
            is_spent: false,
            held_pages: 0,
            asked_in_vain: false,
            last_full: None,
        }
    }

    /// Processes requests until the queue is closed and empty. Returns false if the file had a
    /// fatal error.
    pub fn run(mut self) -> bool {
        let mut jobs = VecDeque::new();
        self.note_room();
        while !jobs.is_empty() || self.post.queue.take(MAX_BATCH, &mut jobs) {
            await_company(&self.post.queue, &mut jobs);
            self.commit_some(&mut jobs);
            self.learn_if_due();
            self.checkpoint_if_due();
        }
        self.broken.is_none()
    }

    /// Runs as many leading jobs as fit in one transaction, and responds to them.
    fn commit_some(&mut self, jobs: &mut VecDeque<Job>) {
        if let Some(error) = &self.broken {
            for job in jobs.drain(..) {
                job.answer.give(Err(error.clone()));
            }
            return;
        }
        let failure = match self.transact(jobs.make_contiguous()) {
            Ok((replies, written)) => {
                self.tell(written);
                replies.iter().for_each(|reply| self.note_states(reply));
                for (job, reply) in jobs.drain(..replies.len()).zip(replies) {
                    job.answer.give(reply);
                }
                return;
            }
            Err(failure) => failure,
        };
        let error = self.after_failure(failure);
        let hopeless = self.broken.is_some()
            || jobs.len() == 1
            || matches!(error, StoreError::Full | StoreError::Overloaded);
        for job in jobs.drain(..) {
            let reply = if hopeless { Err(error.clone()) } else { self.transact_alone(&job) };
            self.note_states(&reply);
            job.answer.give(reply);
        }
    }

    /// Publishes a commit's effects to the readers.
    fn tell(&self, mut written: Written) {
        let last_change = &self.post.shared.last_changes[self.post.file as usize];
        last_change.store(written.last_change, Ordering::SeqCst);
        let unfiled = &self.post.shared.unfiled[self.post.file as usize];
        let older_turn = written.older_turn;
        let answers = &self.post.shared.answers;
        answers.remember_since(std::mem::take(&mut written.remember_since));
        written.tell(unfiled, || self.post.here.flow(self.post.file));
        // Publish the generation last, so that a reader that sees it also sees the commit that
        // started it.
        if let Some(turn) = older_turn {
            self.post.shared.older_turns[self.post.file as usize].store(turn, Ordering::SeqCst);
        }
    }

    /// Updates the state hash cache from a write's reply.
    fn note_states(&self, reply: &Result<StoreReply, StoreError>) {
        let changes = match reply {
            Ok(StoreReply::Updated(_, Some(change))) => std::slice::from_ref(change),
            Ok(StoreReply::Dropped(changes)) => changes,
            _ => return,
        };
        for change in changes {
            let states = &self.post.shared.states;
            states.set(change.partition, &change.key, change.after);
        }
    }

    fn transact_alone(&mut self, job: &Job) -> Result<StoreReply, StoreError> {
        if let Some(error) = &self.broken {
            return Err(error.clone());
        }
        match self.transact(std::slice::from_ref(job)) {
            Ok((mut replies, written)) => {
                self.tell(written);
                replies.pop().expect("one change has one reply")
            }
            Err(failure) => {
                let error = self.after_failure(failure);
                self.post.here.flow(self.post.file);
                Err(error)
            }
        }
    }

    /// Rolls back a failed transaction, and enters read-only mode if the file's state is uncertain.
    fn after_failure(&mut self, failure: RolledBack) -> StoreError {
        let rolled_back =
            self.connection.is_autocommit() || self.connection.execute_batch("ROLLBACK").is_ok();
        // Discard cached state, which may reflect writes that were rolled back.
        self.tools.older = None;
        self.tools.groups = None;
        let (error, at_commit) = match &failure {
            RolledBack::Work(error) => (error, false),
            RolledBack::Commit(error) => (error, true),
        };
        let meant = self.post.shared.meaning(self.post.file, error);
        if meant == StoreError::Full {
            self.note_full(error);
        } else {
            tracing::error!(file = self.post.file, %error, at_commit, "a transaction failed");
        }
        let unsure = at_commit && matches!(meant, StoreError::Io(_) | StoreError::Corrupt(_));
        if unsure || !rolled_back || file::is_failed_sync(error) {
            self.break_off(error);
        }
        meant
    }

    fn note_full(&mut self, why: &dyn std::fmt::Display) {
        if self.last_full.replace(Stopwatch::start()).is_none() {
            tracing::error!(
                file = self.post.file, error = %why,
                "the disk is full: this node stores no writes until there is room; make room. \
                 Deletions are stored as long as there is any"
            );
        }
    }

    /// Returns whether there is disk space for new values, checking the disk again if the budget is
    /// used up.
    fn has_room(&mut self) -> bool {
        if self.unseen_bytes > 0 {
            return true;
        }
        if self.look_at_disk() == Room::Spent {
            if self.logged_pages >= WORTHWHILE_PAGES {
                // Truncate the WAL to reclaim its disk space.
                self.checkpoint(true);
            }
            self.is_spent = self.look_at_disk() == Room::Spent;
        }
        if self.is_spent {
            self.note_full(&"what is left is kept for deletions");
        }
        !self.is_spent
    }

    fn look_at_disk(&mut self) -> Room {
        let free = self.connection.prepare_cached("PRAGMA freelist_count");
        let free = free.and_then(|mut free| free.query_row([], |row| row.get::<_, i64>(0)));
        let inside = free.unwrap_or_default().cast_unsigned() * file::PAGE_BYTES;
        let room = self.post.shared.disk.look(inside);
        if let Room::Left(bytes) = room {
            (self.unseen_bytes, self.is_spent) = (bytes, false);
        }
        room
    }

    fn set_logged(&mut self, pages: u64) {
        let (before, now) = (self.logged_pages, pages);
        let disk = &self.post.shared.disk;
        disk.note_logged(before * file::PAGE_BYTES, now * file::PAGE_BYTES);
        self.logged_pages = pages;
    }

    /// Rejects all further writes until the process restarts, and invokes the failure callback.
    fn break_off(&mut self, error: &dyn std::fmt::Display) {
        let error = StoreError::Io(format!(
            "file {} takes no more changes until the process is started again: {error}",
            self.post.file
        ));
        tracing::error!(%error, "the store broke off");
        self.post.shared.tell_failed_commit(&error);
        self.broken = Some(error);
    }

    /// Executes a non-empty prefix of `jobs` in one transaction and commits it. Returns one reply
    /// per executed job, and the effects to publish before sending the replies.
    fn transact(&mut self, jobs: &[Job]) -> Result<(Replies, Written), RolledBack> {
        let first = match &jobs[0].work {
            Work::Look(look) => return Ok((vec![self.look(look)], Written::default())),
            Work::Change(first) => first,
        };
        let synced = first.is_apart();
        let wants_room = |job: &Job| matches!(&job.work, Work::Change(c) if brings_values(c));
        let has_room = self.unseen_bytes > 0 || !jobs.iter().any(wants_room) || self.has_room();
        let (connection, usual) = (self.connection, self.post.durability);
        let set_durability = |durability| {
            if synced && usual != Durability::Commit {
                file::set_durability(connection, durability).map_err(RolledBack::Work)
            } else {
                Ok(())
            }
        };
        set_durability(Durability::Commit)?;
        self.begin().map_err(RolledBack::Work)?;
        let shared = &self.post.shared;
        let unfiled = &shared.unfiled[self.post.file as usize];
        let mut batch = Batch::new(&mut self.tools, unfiled);
        let mut replies = Vec::with_capacity(jobs.len());
        for Job { work, .. } in jobs {
            let full = batch.bytes() > MAX_BATCH_BYTES;
            let Work::Change(change) = work else { break };
            if !replies.is_empty() && (synced || work.is_apart() || full) {
                break;
            }
            if !has_room && brings_values(change) {
                replies.push(Err(StoreError::Full));
                continue;
            }
            let made = batch.make(change, shared);
            replies.push(made.map_err(RolledBack::Work)?);
        }
        let written = batch.write(shared).map_err(RolledBack::Work)?;
        self.commit().map_err(RolledBack::Commit)?;
        let is_over =
            |last: &mut Stopwatch| Duration::from_nanos(last.elapsed_ns()) >= FULL_DISK_IS_OVER;
        if self.last_full.take_if(is_over).is_some() {
            tracing::info!(file = self.post.file, "there is room on the disk again");
        }
        self.set_logged(self.logged_pages + written.pages);
        let written_bytes = written.pages * file::PAGE_BYTES;
        self.unseen_bytes = self.unseen_bytes.saturating_sub(written_bytes);
        self.asked_in_vain |= written.asked_in_vain;
        self.post.shared.note_commit(replies.len());
        // The commit succeeded, so report it even if restoring the durability setting fails.
        if let Err(RolledBack::Work(error) | RolledBack::Commit(error)) =
            set_durability(Durability::Os)
        {
            self.break_off(&error);
        }
        Ok((replies, written))
    }

    fn begin(&mut self) -> rusqlite::Result<()> {
        self.tools.statements.begin.get()?.execute([]).map(drop)
    }

    fn commit(&mut self) -> rusqlite::Result<()> {
        let began = Stopwatch::start();
        self.tools.statements.commit.get()?.execute([])?;
        let took_ns = began.elapsed_ns();
        self.post.shared.commit_times.count(took_ns);
        Ok(())
    }

    fn look(&mut self, look: &Look) -> Result<StoreReply, StoreError> {
        let looked = match look {
            Look::Strict(look) => match look.answer(&mut self.tools, &self.post.shared) {
                Ok(answered) => return answered,
                Err(error) => Err(error),
            },
            Look::Derive { partition, after, limit } => {
                Walk::new(self.connection, &self.post.shared, *partition)
                    .and_then(|mut walk| walk.derive(after.as_ref(), *limit))
            }
            Look::CountHintsOf(partition) => self
                .connection
                .prepare_cached("SELECT count(*) FROM hints WHERE partition = ?1")
                .and_then(|mut count| count.query_row([partition.0], |row| row.get::<_, i64>(0)))
                .map(|count| StoreReply::Count(count.cast_unsigned())),
        };
        looked.map_err(|error| {
            tracing::error!(file = self.post.file, %error, "the rows could not be looked at");
            self.post.shared.meaning(self.post.file, &error)
        })
    }

    /// Loads another batch of keys into the Bloom filter after an index miss. Runs after the
    /// responses are sent.
    fn learn_if_due(&mut self) {
        if !std::mem::take(&mut self.asked_in_vain) {
            return;
        }
        let file = self.post.file;
        let unfiled = &self.post.shared.unfiled[file as usize];
        let learned = unfiled.filter().learn(self.connection);
        if let Err(error) = learned {
            tracing::warn!(file, %error, "the index cannot be read whole; all rows are looked for in it");
            self.post.shared.suspect(file, &error);
        }
    }

    /// Starts or completes a checkpoint if the WAL is large enough. Runs after the responses are
    /// sent; the checkpoint thread does most of the work.
    fn checkpoint_if_due(&mut self) {
        // While a reader pins the WAL, retry at the usual page interval, and block on the reader
        // only each time the WAL has doubled.
        let due_pages = if self.is_spent { SPENT_CHECKPOINT_PAGES } else { CHECKPOINT_PAGES };
        if self.logged_pages >= self.held_pages + due_pages {
            let cut = self.logged_pages >= FORCED_CHECKPOINT_PAGES.max(2 * self.held_pages);
            self.checkpoint(cut || self.is_spent);
        }
    }

    /// Checkpoints the WAL. With `truncate`, waits for readers and truncates it.
    fn checkpoint(&mut self, cut: bool) {
        if self.broken.is_some() {
            return;
        }
        let finished = match self.post.checkpoints.advance(cut) {
            Ok(Progress::UnderWay) => return,
            Ok(Progress::Done) => {
                self.post.here.ebb(self.post.file);
                let patience = cut.then_some(READERS_PATIENCE);
                file::checkpoint_within(self.connection, patience).map_err(Failure::Sqlite)
            }
            Err(failure) => Err(failure),
        };
        match finished {
            // Keep counting pages pinned by readers, so that a growing WAL eventually forces a
            // blocking checkpoint.
            Ok(done) => {
                self.set_logged(done.left_pages);
                self.note_held(cut);
                self.note_room();
            }
            Err(failure) if failure.is_failed_sync() => self.break_off(&failure),
            Err(failure) => {
                if let Failure::Sqlite(error) = &failure {
                    self.post.shared.suspect(self.post.file, error);
                }
                tracing::error!(file = self.post.file, error = %failure, "a checkpoint failed; the log grows");
                // Retry the checkpoint after another threshold's worth of pages.
                self.set_logged(0);
            }
        }
    }

    /// Updates the statistic of free bytes in the database file. The file never shrinks; new rows
    /// reuse its free pages.
    fn note_room(&self) {
        let free =
            self.connection.pragma_query_value(None, "freelist_count", |row| row.get::<_, u32>(0));
        if let Ok(pages) = free {
            let room_bytes = &self.post.shared.room_bytes[self.post.file as usize];
            room_bytes.store(u64::from(pages) * file::PAGE_BYTES, Ordering::Relaxed);
        }
    }

    /// Records and logs whether a reader still pins the WAL after a checkpoint. `has_waited` is
    /// true for a blocking checkpoint.
    fn note_held(&mut self, has_waited: bool) {
        let file = self.post.file;
        if self.logged_pages < CHECKPOINT_PAGES {
            if std::mem::take(&mut self.held_pages) > 0 {
                tracing::info!(file, "the log of a file is emptied again");
            }
        } else if has_waited {
            self.held_pages = self.logged_pages;
            tracing::warn!(
                file,
                log_mib = (self.logged_pages * file::PAGE_BYTES) >> 20,
                "the log of a file grows, because a program reads the file and does not finish; \
                 find it with `fuser` or `lsof` and end it before the disk is full"
            );
        }
    }
}
