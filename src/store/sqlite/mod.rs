//! SQLite-backed implementation of [`Store`].
//!
//! Partitions are spread over several database files. Each file has one writer thread, which
//! batches queued writes into one transaction (group commit). A few reader threads run concurrently
//! with the writers.
//!
//! Guarantees, in addition to those of [`Store`]: with [`Durability::Commit`], an acknowledged
//! write survives power loss. With [`Durability::Os`] it survives a process crash, and a store that
//! may have lost commits gets a new incarnation when it is opened. Only one process can open a data
//! directory at a time. All queues are bounded.
//!
//! Ordering: writes to one item are applied in submission order. A read sees every write
//! acknowledged before the read was submitted. It may also see an unacknowledged write, but never
//! partially and never without the preceding writes. Writes to one partition are acknowledged in
//! the order applied. The reads that must be ordered with them (Merkle tree rebuilds, per-partition
//! hint counts) also run on the writer thread. Other bulk reads (Merkle leaves, batch gets, scans)
//! have a dedicated thread, so that they do not delay client reads.
//!
//! Not guaranteed: transactions across files, or detection of every corrupt SQLite page on read.
//! Rows have a checksum but index pages do not, so a key on a corrupt index page may appear absent
//! until the next Merkle tree rebuild.

mod figures;
mod files;
mod heavy;
mod older;
mod queue;
mod reading;
mod requests;
mod strict;
#[cfg(test)]
mod tests;
mod unfiled;
mod writing;

use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread::{self, JoinHandle};

pub use self::files::aside::{set_aside, set_strict_aside, take_strict_back};
use self::files::file::{self, Database};
pub use self::files::glimpse::records;
pub use self::files::open::{
    Durability, MAX_FILES, MAX_QUEUED_CHANGE_BYTES, MAX_QUEUED_CHANGES, MAX_QUEUED_READS,
    OnFailedCommit, OpenError, Options,
};
use self::files::open::{Opened, REFILLED, lock, open_files, rest, wake};
use self::files::suspicion::Suspicion;
pub use self::files::unrecorded::lacks_records;
use self::files::warm;
use self::heavy::Heavy;
use self::queue::{Queue, Refused};
use self::reading::here::Here;
use self::reading::reader::{self, Part, Query, Reader, Survey};
use self::reading::states::States;
use self::strict::answers::Answers;
use self::strict::{Kind, Strict};
use self::unfiled::Unfiled;
use self::writing::change::{Change, Delivered};
use self::writing::checkpoints::Checkpointer;
use self::writing::logging;
use self::writing::reserve::Disk;
use self::writing::times::CommitTimes;
use self::writing::writer::{Job, Look, Post, Work, Writer};
use super::{Done, Figures, Store};
use crate::protocol::effect::{StoreError, StoreReply, StoreRequest};
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::replica::Row;
use crate::protocol::strict::storage::{Kept, StrictRequest};

/// Number of reader threads. With more than one, a read that blocks on disk I/O does not delay
/// cached reads.
const READERS: usize = 2;

/// Capacity of the queue that feeds the bulk read thread.
const MAX_QUEUED_SURVEYS: usize = 256;

/// Wraps a request's completion callback. If dropped unused, it calls the callback with an error,
/// so that the caller gets a response even when a store thread panics.
pub(crate) struct Answer(Option<Done>);

impl Answer {
    pub(crate) fn give(mut self, reply: Result<StoreReply, StoreError>) {
        if let Some(done) = self.0.take() {
            done(reply);
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err(closed()));
        }
    }
}

fn closed() -> StoreError {
    StoreError::Io("the store is closed".into())
}

/// State shared by the store's reader and writer threads.
pub(crate) struct Shared {
    /// Number of database files.
    files: u32,
    incarnation: AtomicU64,
    commits: AtomicU64,
    changes: AtomicU64,
    damaged: AtomicU64,
    batch_sizes: [AtomicU64; 11],
    commit_times: CommitTimes,
    on_failed_commit: Option<OnFailedCommit>,
    suspicion: Suspicion,
    states: States,
    heavy: Heavy,
    disk: Disk,
    /// Per database file: the recently inserted rows that are not in the on-disk key index yet.
    unfiled: Vec<Unfiled>,
    /// Per database file: the change log sequence number of the last committed write.
    last_changes: Vec<AtomicU64>,
    /// Per database file: the current generation of its table of evicted idempotency keys.
    older_turns: Vec<AtomicU64>,
    /// Per database file: the bytes in free pages, which new writes can reuse.
    room_bytes: Vec<AtomicU64>,
    replaced: AtomicBool,
    /// Request deduplication table of the Raft groups.
    answers: Answers,
    /// Lock file of the data directory, held while the store is open.
    lock: Mutex<Option<File>>,
}

impl Shared {
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::SeqCst)
    }

    pub(crate) fn note_commit(&self, changes: usize) {
        let changes = changes as u64;
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.changes.fetch_add(changes, Ordering::Relaxed);
        let bucket = changes.next_power_of_two().trailing_zeros() as usize;
        self.batch_sizes[bucket.min(10)].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_damage(&self) {
        self.damaged.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn tell_failed_commit(&self, error: &StoreError) {
        if let Some(tell) = &self.on_failed_commit {
            tell(error);
        }
    }
}

/// Returns the index of the database file that stores `partition`.
pub(crate) fn file_of(partition: Partition, files: usize) -> u32 {
    partition.0 % files as u32
}

struct Threads {
    readers: Vec<JoinHandle<()>>,
    writers: Vec<JoinHandle<Option<Database>>>,
    /// The WAL checkpoint thread, which exits after the writer threads.
    checkpointer: Option<JoinHandle<()>>,
}

/// A [`Store`] backed by SQLite database files.
pub struct SqliteStore {
    data_dir: PathBuf,
    shared: Arc<Shared>,
    /// One write queue per database file.
    changes: Vec<Arc<Queue<Job>>>,
    queries: Arc<Queue<Query>>,
    /// Queue of background multi-row reads, served by a dedicated thread.
    surveys: Arc<Queue<Query>>,
    here: Arc<Here>,
    /// The nested store for strict tables. Always empty in the nested store itself.
    strict: Strict,
    threads: Mutex<Option<Threads>>,
}

impl SqliteStore {
    /// Opens the store in `options.data_dir`, creating it if it does not exist.
    pub fn open(options: Options) -> Result<Arc<Self>, OpenError> {
        SqliteStore::open_one(options, Kind::Usual)
    }

    fn open_one(options: Options, kind: Kind) -> Result<Arc<Self>, OpenError> {
        let dir = &options.data_dir;
        let lock = lock(dir)?;
        let Opened { files: opened, replaced } = open_files(&options)?;
        if replaced {
            tracing::warn!(
                "the store lacks items that it once held until the peers have sent them"
            );
        }
        let first = file::path(dir, 0);
        let incarnation =
            wake(&opened[0].0, &options).map_err(|source| OpenError::sqlite(&first, source))?;
        let files = opened.len() as u32;
        let answers = Answers::default();
        let strict = strict::beside(&opened[0].0, &answers, &options, kind)?;
        let mut connections = Vec::new();
        let mut unfiled = Vec::new();
        let mut last_changes = Vec::new();
        let mut older_turns = Vec::new();
        for ((connection, loaded), file) in opened.into_iter().zip(0..) {
            let sqlite = |source| OpenError::sqlite(&file::path(dir, file), source);
            let last_change = logging::open(&connection).map_err(sqlite)?;
            older_turns.push(older::turn(&connection).map_err(sqlite)?.into());
            connections.push((connection, loaded.next_id, last_change));
            unfiled.push(loaded.unfiled);
            last_changes.push(AtomicU64::new(last_change));
        }
        let shared = Arc::new(Shared {
            files,
            incarnation: AtomicU64::new(incarnation),
            commits: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            damaged: AtomicU64::new(0),
            batch_sizes: Default::default(),
            commit_times: CommitTimes::default(),
            on_failed_commit: options.on_failed_commit.clone(),
            suspicion: Suspicion::new(dir, files as usize),
            states: States::default(),
            heavy: Heavy::default(),
            disk: Disk::new(dir),
            unfiled,
            last_changes,
            older_turns,
            room_bytes: (0..files).map(|_| AtomicU64::new(0)).collect(),
            replaced: AtomicBool::new(replaced),
            answers,
            lock: Mutex::new(Some(lock)),
        });
        let queries = Arc::new(Queue::new(options.max_queued_reads, usize::MAX));
        let surveys = Arc::new(Queue::new(MAX_QUEUED_SURVEYS, usize::MAX));
        let mut readers = Vec::new();
        for number in 0..=READERS {
            let (queue, max_batch) = match number {
                READERS => (&surveys, 1),
                _ => (&queries, reader::MAX_BATCH),
            };
            readers.push(Reader {
                connections: (0..files)
                    .map(|file| file::open_reader(&file::path(dir, file), file::READER_CACHE_KIB))
                    .collect::<Result<_, _>>()?,
                queue: queue.clone(),
                shared: shared.clone(),
                max_batch,
            });
        }
        let here = Arc::new(Here::open(dir, files, shared.clone())?);
        let readers_here = here.clone();
        let let_go = Box::new(move |file| readers_here.let_go_of_old(file));
        let (checkpointer, checkpoints) = Checkpointer::open(dir, files, let_go)?;
        let mut writers = Vec::new();
        for (((connection, next_id, last_change), checkpoints), file) in
            connections.into_iter().zip(checkpoints).zip(0..)
        {
            file::set_durability(&connection, options.durability)
                .map_err(|source| OpenError::sqlite(&file::path(dir, file), source))?;
            let post = Post {
                file,
                durability: options.durability,
                queue: Arc::new(Queue::new(
                    options.max_queued_changes,
                    options.max_queued_change_bytes,
                )),
                shared: shared.clone(),
                next_id,
                last_change,
                here: here.clone(),
                checkpoints,
            };
            writers.push((post, connection));
        }
        let changes: Vec<_> = writers.iter().map(|(post, _)| post.queue.clone()).collect();
        let store = Arc::new(SqliteStore {
            data_dir: dir.clone(),
            strict: Strict::new(&options, changes[0].clone(), strict),
            shared,
            changes,
            queries,
            surveys,
            here,
            threads: Mutex::new(Some(Threads {
                readers: Vec::new(),
                writers: Vec::new(),
                checkpointer: None,
            })),
        });
        store.start(readers, writers, checkpointer)?;
        warm::read_ahead(dir, files, Arc::downgrade(&store.shared));
        Ok(store)
    }

    /// Spawns the reader, writer and checkpoint threads. If a spawn fails, dropping the store stops
    /// the others.
    fn start(
        &self,
        readers: Vec<Reader>,
        writers: Vec<(Post, Database)>,
        checkpointer: Checkpointer,
    ) -> Result<(), OpenError> {
        let failed = |source| OpenError::io(&self.data_dir, source);
        let mut threads = self.threads();
        let threads = threads.as_mut().expect("the store was just made");
        for (reader, number) in readers.into_iter().zip(0..) {
            let thread = thread::Builder::new().name(format!("store-read-{number}"));
            let thread = thread.spawn(|| {
                let _leaving = Leaving(reader.queue.clone());
                reader.run();
            });
            threads.readers.push(thread.map_err(failed)?);
        }
        for (post, connection) in writers {
            let thread = thread::Builder::new().name(format!("store-write-{}", post.file));
            let thread = thread.spawn(move || {
                let _leaving = Leaving(post.queue.clone());
                let sound = Writer::new(post, &connection).run();
                sound.then_some(connection)
            });
            threads.writers.push(thread.map_err(failed)?);
        }
        let thread = thread::Builder::new().name("store-checkpoint".into());
        let thread = thread.spawn(|| checkpointer.run());
        threads.checkpointer = Some(thread.map_err(failed)?);
        Ok(())
    }

    fn threads(&self) -> MutexGuard<'_, Option<Threads>> {
        self.threads.lock().expect("no code panics under this lock")
    }

    /// Returns all rows of a partition, ordered by table, partition key and sort key. Blocks and
    /// loads them all into memory, so use it only for checks and repair.
    pub fn scan(&self, partition: Partition) -> Result<Vec<(ItemKey, Row)>, StoreError> {
        let file = file_of(partition, self.changes.len());
        let connection =
            file::open_reader(&file::path(&self.data_dir, file), file::READER_CACHE_KIB)
                .map_err(|error| StoreError::Io(error.to_string()))?;
        reader::scan(&connection, partition)
    }

    /// Returns whether the store has lost items, in this run or an earlier one, and has not been
    /// rebuilt from peers since. Items are lost when a corrupt file is replaced or a corrupt WAL
    /// drops commits.
    ///
    /// Lost items read as absent, so the node must be rebuilt as if its disk had been wiped. If
    /// file 0 was lost, the node's metadata records are lost too.
    pub fn was_replaced(&self) -> bool {
        self.shared.replaced.load(Ordering::SeqCst)
    }

    /// Durably records that the rebuild from peers has finished. Blocks until the commit.
    pub fn refilled(&self) -> Result<(), StoreError> {
        self.set_number(REFILLED)?;
        self.shared.replaced.store(false, Ordering::SeqCst);
        Ok(())
    }

    fn set_number(&self, (name, number): (&'static str, u64)) -> Result<(), StoreError> {
        let (answer, answered) = mpsc::sync_channel(1);
        let done = move |reply| {
            if answer.send(reply).is_err() {
                tracing::debug!("the one who set a number has gone");
            }
        };
        self.change(0, Change::SetNumber(name, number), Box::new(done));
        let reply = answered.recv().unwrap_or_else(|_| Err(closed()));
        reply.map(drop)
    }

    fn change(&self, file: u32, change: Change, done: Done) {
        self.work(file, Work::Change(change), Answer(Some(done)));
    }

    fn look(&self, partition: Partition, look: Look, done: Done) {
        let file = file_of(partition, self.changes.len());
        self.work(file, Work::Look(look), Answer(Some(done)));
    }

    fn work(&self, file: u32, work: Work, answer: Answer) {
        let bytes = work.size_bytes();
        match self.changes[file as usize].push(Job { work, answer }, bytes) {
            Ok(()) => {}
            Err(Refused::Full(job)) => job.answer.give(Err(StoreError::Overloaded)),
            Err(Refused::Closed(job)) => job.answer.give(Err(closed())),
        }
    }

    fn survey(&self, partition: Partition, survey: Survey, done: Done) {
        self.ask(Query::Survey { partition, survey, answer: Answer(Some(done)) });
    }

    fn ask(&self, query: Query) {
        let queue = match &query {
            Query::Survey { survey: Survey::Scan(scan), .. } if scan.urgent => &self.queries,
            Query::Survey { survey: Survey::List(listing), .. } if !listing.background => {
                &self.queries
            }
            Query::Survey { survey: Survey::Changes { .. }, .. } => &self.queries,
            Query::Survey { .. } => &self.surveys,
            _ => &self.queries,
        };
        let (query, error) = match queue.push(query, 0) {
            Ok(()) => return,
            Err(Refused::Full(query)) => (query, StoreError::Overloaded),
            Err(Refused::Closed(query)) => (query, closed()),
        };
        match query {
            Query::Read { answer, .. }
            | Query::Survey { answer, .. }
            | Query::Hints { answer, .. }
            | Query::Changes { answer, .. }
            | Query::Strict { answer, .. }
            | Query::CountHints { answer } => answer.give(Err(error)),
            Query::Meta { answer, .. } => {
                if answer.send(Err(error)).is_err() {
                    tracing::debug!("the one who asked for a record has gone");
                }
            }
        }
    }

    /// Queues the deletion of delivered hints. Fails unless they are all in the same database file.
    fn drop_hints(&self, mut hints: Vec<Delivered>, done: Done) {
        // Ignore invalid hint ids: a hint is always stored in the same file as its item.
        let files = self.changes.len();
        hints.retain(|(id, partition, ..)| id.file == file_of(*partition, files));
        let Some(file) = hints.first().map(|hint| hint.0.file) else {
            return done(Ok(StoreReply::Dropped(vec![])));
        };
        if hints.iter().any(|hint| hint.0.file != file) {
            return done(Err(StoreError::Io(
                "hints of several files were to be dropped by one request".into(),
            )));
        }
        self.change(file, Change::DropHints(hints), done);
    }

    /// Closes the queues and waits for the threads to finish the queued requests.
    ///
    /// With `clean`, also truncates every WAL and records a clean shutdown. When called on one of
    /// the store's own threads, which cannot join itself, it only signals the threads to stop.
    fn end(&self, clean: bool) {
        self.strict.end(clean);
        let Some(threads) = self.threads().take() else {
            return;
        };
        self.queries.close();
        self.surveys.close();
        self.here.close();
        self.changes.iter().for_each(|queue| queue.close());
        let me = thread::current().id();
        let mut ids = threads.readers.iter().map(|thread| thread.thread().id());
        let mut writer_ids = threads.writers.iter().map(|thread| thread.thread().id());
        if ids.any(|id| id == me) || writer_ids.any(|id| id == me) {
            tracing::error!("the store was dropped on its own thread; it ends uncleanly");
            return;
        }
        for thread in threads.readers {
            if thread.join().is_err() {
                tracing::error!("a reading thread had panicked");
            }
        }
        let writers: Vec<Option<Database>> =
            threads.writers.into_iter().map(|thread| thread.join().ok().flatten()).collect();
        if let Some(thread) = threads.checkpointer
            && thread.join().is_err()
        {
            tracing::error!("the thread of checkpoints had panicked");
        }
        if clean {
            match writers.into_iter().collect::<Option<Vec<_>>>() {
                Some(connections) => {
                    if let Err(error) = rest(&connections) {
                        tracing::error!(%error, "the store did not come to rest");
                    }
                }
                None => tracing::error!("a writing thread had failed; the end is not clean"),
            }
        }
        let lock = self.shared.lock.lock();
        lock.expect("no code panics under this lock").take();
    }
}

/// Closes and drains a thread's queue if the thread panics, so that queued requests fail and new
/// ones are rejected.
struct Leaving<T>(Arc<Queue<T>>);

impl<T> Drop for Leaving<T> {
    fn drop(&mut self) {
        if thread::panicking() {
            drop(self.0.abandon());
        }
    }
}

impl Store for SqliteStore {
    fn submit(&self, request: StoreRequest, done: Done) {
        self.take(request, done);
    }

    fn read_now(&self, request: &StoreRequest) -> Option<Result<StoreReply, StoreError>> {
        let (partition, key, part) = match request {
            StoreRequest::Strict(StrictRequest::Read { group, key, name }) => {
                let item = (*group, key);
                return self.strict.get()?.here.read_strict(item, *name);
            }
            StoreRequest::Read { partition, key } => (*partition, key, Part::Whole),
            StoreRequest::ReadState { partition, key } => (*partition, key, Part::State),
            StoreRequest::Recall { partition, key, once, brief } => {
                (*partition, key, self.shared.recall(*partition, *once, *brief))
            }
            _ => return None,
        };
        self.here.read(partition, key, part)
    }

    fn weight(&self, key: &ItemKey) -> u64 {
        let strict = self.strict.get().map(|store| store.weight(key));
        self.shared.heavy.weight(key).max(strict.unwrap_or_default())
    }

    fn heaviest(&self, table: TableId) -> u64 {
        let strict = self.strict.get().map(|store| store.heaviest(table));
        self.shared.heavy.heaviest(table).max(strict.unwrap_or_default())
    }

    fn incarnation(&self) -> u64 {
        self.shared.incarnation.load(Ordering::SeqCst)
    }

    fn renew_incarnation(&self, incarnation: u64) -> Result<(), StoreError> {
        self.set_number(("incarnation", incarnation))?;
        self.shared.incarnation.store(incarnation, Ordering::SeqCst);
        Ok(())
    }

    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let (answer, answered) = mpsc::sync_channel(1);
        self.ask(Query::Meta { name: name.to_owned(), answer });
        answered.recv().unwrap_or_else(|_| Err(closed()))
    }

    fn strict(&self) -> Result<Kept, StoreError> {
        self.strict.kept()
    }

    fn figures(&self) -> Figures {
        self.measured()
    }

    fn close(&self) {
        self.end(true);
    }
}

impl Drop for SqliteStore {
    fn drop(&mut self) {
        self.end(false);
    }
}
