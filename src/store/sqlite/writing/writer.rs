//! The thread that writes one file.
//!
//! Promises: all changes that wait when a commit ends form the next transaction, with no delay
//! added; changes take effect, and are answered, in the order they were submitted; a change is
//! answered after the COMMIT that holds it has returned, and only with an error if that failed.
//! Requests that only read are done in their turn, between two transactions.
//!
//! A change that cannot be made (a damaged row) fails alone. When SQLite fails in the middle of a
//! batch, all of it is rolled back. If the disk was full, all changes of the batch are answered so;
//! otherwise each is tried in a transaction of its own, so that one damaged page fails only the
//! changes that need it. The log says when the disk is full, and when there is room again, and is
//! silent in between.
//!
//! After a failed sync the file takes no more changes: the system may have dropped what it could
//! not write, and would report the next sync as good. [`Options::on_failed_commit`] is called, and
//! may end the process. What was acknowledged before stays, and reads go on.
//!
//! [`Options::on_failed_commit`]: crate::sqlite::Options::on_failed_commit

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

/// How many changes one transaction may hold: past some hundred, sharing a sync saves nothing more,
/// and a failed batch is done again one by one.
pub const MAX_BATCH: usize = 1024;

/// How many pages the log gathers before they are moved into the database: a page that changes
/// often is then moved once for all its changes. 32 MiB.
const CHECKPOINT_PAGES: u64 = 8192;

/// The same limit on a disk without room for values, where a long log would take the room that is
/// kept for deletions: 1 MiB.
const SPENT_CHECKPOINT_PAGES: u64 = 256;
/// From how many pages on a log is emptied to make room for a value.
const WORTHWHILE_PAGES: u64 = 32;

/// How many pages the log may reach before a checkpoint waits for readers to finish, instead of
/// leaving the pages that they still need to the next one.
const FORCED_CHECKPOINT_PAGES: u64 = 4 * CHECKPOINT_PAGES;
/// How long a checkpoint waits for readers; changes wait with it. The store's own readers are done
/// within moments. Another program that has the file open may keep it for hours, and the log grows
/// meanwhile.
const READERS_PATIENCE: Duration = Duration::from_secs(1);

/// For how long no transaction must have met a full disk until the log says that there is room
/// again: small ones still fit where large ones do not.
const FULL_DISK_IS_OVER: Duration = Duration::from_secs(10);

/// Work for a writer.
pub enum Work {
    Change(Change),
    Look(Look),
}

/// A request that changes nothing, but has its place among the changes.
pub enum Look {
    Derive { partition: Partition, after: Option<ItemKey>, limit: usize },
    CountHintsOf(Partition),
    Strict(StrictLook),
}

impl Work {
    /// About how many bytes the work takes in memory.
    pub fn size_bytes(&self) -> usize {
        match self {
            Work::Change(change) => change.size_bytes(),
            Work::Look(_) => OVERHEAD_BYTES,
        }
    }

    /// Whether the answer may wait for other work.
    pub fn may_wait(&self) -> bool {
        matches!(self, Work::Change(Change::Strict(change)) if change.may_wait())
    }

    /// Whether the transaction ends before this work. A request that reads sees what is committed,
    /// and its answer must not depend on changes that may yet be rolled back.
    fn is_apart(&self) -> bool {
        match self {
            Work::Look(_) => true,
            Work::Change(change) => change.is_apart(),
        }
    }
}

/// A piece of work and the caller that waits for it.
pub struct Job {
    pub work: Work,
    pub answer: Answer,
}

/// What a writing thread is given besides its connection.
pub struct Post {
    pub file: u32,
    pub durability: Durability,
    pub queue: Arc<Queue<Job>>,
    pub shared: Arc<Shared>,
    /// The id of the next row that is made.
    pub next_id: i64,
    /// The number of the last change.
    pub last_change: u64,
    /// The connections that read on callers' threads beside this writer.
    pub here: Arc<Here>,
    /// The thread that moves the log.
    pub checkpoints: Checkpoints,
}

/// One writing thread's state.
pub struct Writer<'c> {
    post: Post,
    connection: &'c Connection,
    tools: Tools<'c>,
    /// Why the file takes no more changes.
    broken: Option<StoreError>,
    /// About how many pages wait in the log.
    logged_pages: u64,
    /// How many bytes may be written before the disk is checked again.
    unseen_bytes: u64,
    /// Whether the disk has room only for changes that make room, see reserve.rs.
    is_spent: bool,
    /// How many of the logged pages a reader still needed when a checkpoint last waited for it.
    held_pages: u64,
    /// Whether a key was looked up in vain since the filter last read some of the index.
    asked_in_vain: bool,
    /// When the disk last had no room for a transaction; none once there is room again.
    last_full: Option<Stopwatch>,
}

/// Why a transaction was rolled back.
enum RolledBack {
    /// Nothing of it was written.
    Work(rusqlite::Error),
    /// What was written may or may not be on the disk.
    Commit(rusqlite::Error),
}

type Replies = Vec<Result<StoreReply, StoreError>>;

impl<'c> Writer<'c> {
    /// A writer that has done nothing yet.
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

    /// Makes changes until the queue is closed and empty. Returns whether the file is sound.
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

    /// Makes the first of these changes, as many as a transaction holds, and answers them.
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

    /// Reports a commit to the readers.
    fn tell(&self, mut written: Written) {
        let last_change = &self.post.shared.last_changes[self.post.file as usize];
        last_change.store(written.last_change, Ordering::SeqCst);
        let unfiled = &self.post.shared.unfiled[self.post.file as usize];
        let older_turn = written.older_turn;
        let answers = &self.post.shared.answers;
        answers.remember_since(std::mem::take(&mut written.remember_since));
        written.tell(unfiled, || self.post.here.flow(self.post.file));
        // A reader that sees this turn then sees the commit that belongs to it.
        if let Some(turn) = older_turn {
            self.post.shared.older_turns[self.post.file as usize].store(turn, Ordering::SeqCst);
        }
    }

    /// Updates the states in memory after a change.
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

    /// Rolls back, and decides whether the file can still be used.
    fn after_failure(&mut self, failure: RolledBack) -> StoreError {
        let rolled_back =
            self.connection.is_autocommit() || self.connection.execute_batch("ROLLBACK").is_ok();
        // The rollback may have undone what this state is about.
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

    /// Whether there is room for values, by the last check of the disk.
    fn has_room(&mut self) -> bool {
        if self.unseen_bytes > 0 {
            return true;
        }
        if self.look_at_disk() == Room::Spent {
            if self.logged_pages >= WORTHWHILE_PAGES {
                // Emptying the log frees its space.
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

    /// Takes no more changes, see the top of the file.
    fn break_off(&mut self, error: &dyn std::fmt::Display) {
        let error = StoreError::Io(format!(
            "file {} takes no more changes until the process is started again: {error}",
            self.post.file
        ));
        tracing::error!(%error, "the store broke off");
        self.post.shared.tell_failed_commit(&error);
        self.broken = Some(error);
    }

    /// Makes changes from the front in one transaction and commits it. Returns one reply for each
    /// change that it made, at least one, and what readers have to know before the replies are
    /// given.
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
        // The commit is reported in any case.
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

    /// Has the filter read some of the index, if it would have spared a lookup. Runs after the
    /// answers were given.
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

    /// Moves the log if it is long enough. Runs after the answers were given, so that only later
    /// changes wait for it. Another thread does most of the work (checkpoints.rs).
    fn checkpoint_if_due(&mut self) {
        // While a reader holds the log, this is tried again after the usual number of pages, and
        // waits for the reader each time that the log has doubled.
        let due_pages = if self.is_spent { SPENT_CHECKPOINT_PAGES } else { CHECKPOINT_PAGES };
        if self.logged_pages >= self.held_pages + due_pages {
            let cut = self.logged_pages >= FORCED_CHECKPOINT_PAGES.max(2 * self.held_pages);
            self.checkpoint(cut || self.is_spent);
        }
    }

    /// Moves the log into the database, and with `cut` waits for readers and empties it.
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
            // Pages that readers held back still count, so that a log that cannot be emptied is cut
            // by force in the end.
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
                // This is tried again once as much has gathered.
                self.set_logged(0);
            }
        }
    }

    /// Notes how much of the file is free. The file never gets shorter, and new rows use this space
    /// first.
    fn note_room(&self) {
        let free =
            self.connection.pragma_query_value(None, "freelist_count", |row| row.get::<_, u32>(0));
        if let Ok(pages) = free {
            let room_bytes = &self.post.shared.room_bytes[self.post.file as usize];
            room_bytes.store(u64::from(pages) * file::PAGE_BYTES, Ordering::Relaxed);
        }
    }

    /// Notes whether a reader still holds the log after a checkpoint. `has_waited` says whether the
    /// checkpoint waited for readers.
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
