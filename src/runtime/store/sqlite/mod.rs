//! SQLite-backed implementation of [`Store`].
//!
//! Partitions are spread over several database files. Each file has one writer thread, which
//! batches queued writes into one transaction (group commit). Reader threads run concurrently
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
//! the order applied. The reads that must be ordered with them (Merkle trees, the scrub, per-partition
//! hint counts) also run on the writer thread. Other bulk reads (Merkle leaves, batch gets, scans)
//! have their own threads, so that they do not delay client reads.
//!
//! Not guaranteed: transactions across files, or detection of every corrupt SQLite page on read.
//! Rows have a checksum but index pages do not, so a key on a corrupt index page may appear absent
//! until the scrub reaches it.

mod dispatch;
mod evicted_keys;
mod files;
mod hasher;
mod large_rows;
mod leaf_storage;
mod packed_rows;
mod queue;
mod read_path;
pub mod scheduling;
mod stats;
mod strict;
#[cfg(test)]
pub(crate) mod tests;
mod unindexed;
mod write_path;

use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::effect::{ReadErrors, StoreError, StoreReply, StoreRequest, StoreResult};
use kinfold_protocol::replica::Row;
use kinfold_strict::storage::{StoredNode, StrictStoreRequest};

use self::evicted_keys::EvictedKeyLog;
pub use self::files::archive::{archive_store, archive_strict_store, restore_strict_store};
use self::files::corruption::{CorruptionTracker, is_corruption};
pub use self::files::disk_full_marker::has_disk_full_marker;
pub use self::files::file::READER_CACHE_KIB;
use self::files::file::{self, Database};
use self::files::generations::Rounds;
pub use self::files::open::{
    Durability, FailedCommitCallback, MAX_FILES, MAX_QUEUED_READS, MAX_QUEUED_WRITE_BYTES,
    MAX_QUEUED_WRITES, OpenError, StoreOptions,
};
use self::files::open::{
    OpenedFiles, REBUILT_PROPERTY, lock_data_dir, open_files, record_clean_shutdown, record_startup,
};
pub use self::files::peek::{peek_metadata, peek_missed_time_us};
pub use self::files::vacuum::{VacuumError, VacuumedFile, vacuum_store};
use self::files::{prefetch, repair};
use self::large_rows::LargeRowTracker;
use self::queue::{PushError, Queue};
use self::read_path::inline::InlineReaders;
pub use self::read_path::inline::{CACHE_KIB as INLINE_CACHE_KIB, READER_SLOTS as INLINE_READERS};
use self::read_path::reader::{self, BulkRead, QueryExecutor, ReadQuery, RowProjection};
pub use self::read_path::state_cache::CACHE_BYTES as STATE_CACHE_BYTES;
use self::read_path::state_cache::StateHashCache;
pub use self::read_path::threads::MAX_CLIENT_THREADS;
use self::read_path::threads::{MAX_BACKGROUND_THREADS, ReaderPool};
use self::scheduling::{Thread, block_on, oneshot};
use self::strict::dedup::DedupTable;
use self::strict::key_check::KeyCheck;
use self::strict::{LazyStrictStore, StoreKind};
use self::unindexed::UnindexedRows;
pub use self::write_path::bloom_filter::FILTER_BYTES;
use self::write_path::change_log;
use self::write_path::checkpoints::Checkpointer;
use self::write_path::commit_latency::CommitLatencyHistogram;
use self::write_path::disk_reserve::DiskSpaceMonitor;
pub(crate) use self::write_path::disk_reserve::reserve_bytes;
use self::write_path::write_op::{DeliveredHint, WriteOp};
use self::write_path::writer::{OrderedRead, Writer, WriterContext, WriterJob, WriterRequest};
use crate::leaf_index::LeafIndex;
use crate::{ReplyCallback, Store, StoreStats};

/// Capacity of the queue of background reads.
const MAX_QUEUED_BULK_READS: usize = 256;

/// Wraps a request's completion callback. If dropped unused, it calls the callback with an error,
/// so that the caller gets a response even when a store thread panics.
pub(crate) struct Responder(Option<ReplyCallback>);

impl Responder {
    /// Returns a responder, and a future of the reply that it sends.
    fn channel() -> (Responder, impl Future<Output = StoreResult>) {
        let (sender, receiver) = oneshot();
        let reply = async { receiver.receive().await.unwrap_or(Err(StoreError::Closed)) };
        (Responder(Some(Box::new(|reply| sender.send(reply)))), reply)
    }

    pub(crate) fn send(mut self, reply: Result<StoreReply, StoreError>) {
        if let Some(callback) = self.0.take() {
            callback(reply);
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Some(callback) = self.0.take() {
            callback(Err(StoreError::Closed));
        }
    }
}

/// State shared by the store's reader and writer threads.
pub(crate) struct SharedStoreState {
    /// Number of database files.
    file_count: u32,
    incarnation: AtomicU64,
    commit_count: AtomicU64,
    committed_changes: AtomicU64,
    corrupt_row_count: AtomicU64,
    batch_size_histogram: [AtomicU64; 11],
    commit_latencies: CommitLatencyHistogram,
    on_failed_commit: Option<FailedCommitCallback>,
    corruption_tracker: CorruptionTracker,
    state_hash_cache: StateHashCache,
    large_rows: LargeRowTracker,
    disk_space: DiskSpaceMonitor,
    /// Per database file: the recently inserted rows that are not in the on-disk key index yet.
    unindexed_rows: Vec<UnindexedRows>,
    /// Per database file: the in-memory part of its leaf index.
    leaf_indexes: Vec<Mutex<LeafIndex>>,
    /// Per database file: the change log sequence number of the last committed write.
    last_change_sequences: Vec<AtomicU64>,
    /// Per database file: the idempotency keys that were evicted from its items.
    evicted_keys: Vec<EvictedKeyLog>,
    /// Per database file: the bytes in free pages, which new writes can reuse.
    free_bytes: Vec<AtomicU64>,
    needs_rebuild: AtomicBool,
    generation_rounds: Rounds,
    /// Request deduplication table of the Raft groups.
    dedup_table: DedupTable,
    key_check: KeyCheck,
    /// Lock file of the data directory, held while the store is open.
    dir_lock: Mutex<Option<File>>,
}

impl SharedStoreState {
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::SeqCst)
    }

    /// Locks a file's leaf index. Only its writer changes the index's contents.
    pub(crate) fn lock_leaf_index(&self, file: u32) -> MutexGuard<'_, LeafIndex> {
        self.leaf_indexes[file as usize]
            .lock()
            .expect("a panic on a store thread stops the process")
    }

    pub(crate) fn record_commit(&self, write_count: usize) {
        let write_count = write_count as u64;
        self.commit_count.fetch_add(1, Ordering::Relaxed);
        self.committed_changes.fetch_add(write_count, Ordering::Relaxed);
        let bucket = write_count.next_power_of_two().trailing_zeros() as usize;
        self.batch_size_histogram[bucket.min(10)].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_corrupt_row(&self) {
        self.corrupt_row_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn report_failed_commit(&self, error: &StoreError) {
        if let Some(callback) = &self.on_failed_commit {
            callback(error);
        }
    }
}

/// Returns the index of the database file that stores `partition`.
pub(crate) fn file_for_partition(partition: Partition, file_count: usize) -> u32 {
    partition.0 % file_count as u32
}

struct StoreThreads {
    writers: Vec<Thread<Option<Database>>>,
    /// The WAL checkpoint thread, which exits after the writer threads.
    checkpointer: Option<Thread<()>>,
}

/// A [`Store`] backed by SQLite database files.
pub struct SqliteStore {
    data_dir: PathBuf,
    shared: Arc<SharedStoreState>,
    /// One write queue per database file.
    write_queues: Vec<Arc<Queue<WriterJob>>>,
    client_readers: ReaderPool,
    background_readers: ReaderPool,
    inline_readers: Arc<InlineReaders>,
    /// The separate `SqliteStore` that holds strict tables, created on first use. Only the main
    /// store uses this field.
    strict_store: LazyStrictStore,
    threads: Mutex<Option<StoreThreads>>,
}

impl SqliteStore {
    /// Opens the store in `options.data_dir`, creating it if it does not exist.
    pub fn open(options: StoreOptions) -> Result<Arc<Self>, OpenError> {
        SqliteStore::open_with_kind(options, StoreKind::Main)
    }

    /// Opens a store. Loading it reads tables that the inspection of its files does not, so
    /// corruption can show up late. The files are then checked and salvaged in a second attempt.
    fn open_with_kind(options: StoreOptions, kind: StoreKind) -> Result<Arc<Self>, OpenError> {
        match SqliteStore::load(options.clone(), kind) {
            Err(OpenError::Sqlite { path, source }) if is_corruption(&source) => {
                repair::mark_path_suspect(&path).map_err(|source| OpenError::io(&path, source))?;
                SqliteStore::load(options, kind)
            }
            result => result,
        }
    }

    fn load(options: StoreOptions, kind: StoreKind) -> Result<Arc<Self>, OpenError> {
        let dir = &options.data_dir;
        let dir_lock = lock_data_dir(dir)?;
        let OpenedFiles { files: databases, needs_rebuild, corrupt_files, generation } =
            open_files(&options, kind)?;
        if needs_rebuild && kind == StoreKind::Main {
            tracing::warn!(
                "the store has lost items and is incomplete until it is rebuilt from peers"
            );
        }
        let first_file_path = file::path(dir, 0);
        let incarnation = record_startup(&databases[0].0, &options)
            .map_err(|source| OpenError::sqlite_error(&first_file_path, source))?;
        let file_count = databases.len() as u32;
        let dedup_table = DedupTable::default();
        let strict_store =
            strict::init_strict_storage(&databases[0].0, &dedup_table, &options, kind)?;
        let mut connections = Vec::new();
        let mut unindexed_rows = Vec::new();
        let mut leaf_indexes = Vec::new();
        let mut last_change_sequences = Vec::new();
        let mut evicted_keys = Vec::new();
        for ((connection, index_state, leaf_index), file) in databases.into_iter().zip(0..) {
            let sqlite_error = |source| OpenError::sqlite_error(&file::path(dir, file), source);
            let last_change_sequence = change_log::open(&connection).map_err(sqlite_error)?;
            evicted_keys.push(EvictedKeyLog::load(&connection).map_err(sqlite_error)?);
            connections.push((connection, index_state.next_row_id, last_change_sequence));
            unindexed_rows.push(index_state.unindexed_rows);
            leaf_indexes.push(Mutex::new(leaf_index));
            last_change_sequences.push(AtomicU64::new(last_change_sequence));
        }
        let shared = Arc::new(SharedStoreState {
            file_count,
            incarnation: AtomicU64::new(incarnation),
            commit_count: AtomicU64::new(0),
            committed_changes: AtomicU64::new(0),
            corrupt_row_count: AtomicU64::new(0),
            batch_size_histogram: Default::default(),
            commit_latencies: CommitLatencyHistogram::default(),
            on_failed_commit: options.on_failed_commit.clone(),
            corruption_tracker: CorruptionTracker::new(dir, file_count as usize),
            state_hash_cache: StateHashCache::default(),
            large_rows: LargeRowTracker::default(),
            disk_space: DiskSpaceMonitor::new(dir, kind),
            unindexed_rows,
            leaf_indexes,
            last_change_sequences,
            evicted_keys,
            free_bytes: (0..file_count).map(|_| AtomicU64::new(0)).collect(),
            needs_rebuild: AtomicBool::new(needs_rebuild),
            generation_rounds: Rounds::new(generation),
            dedup_table,
            key_check: KeyCheck::default(),
            dir_lock: Mutex::new(Some(dir_lock)),
        });
        for (file, corruption) in corrupt_files {
            shared.schedule_integrity_check(file, &corruption.reason);
            if corruption.has_bad_pages {
                shared.record_bad_page(file);
            }
        }
        let executor = Arc::new(QueryExecutor::open(dir, shared.clone())?);
        let inline_readers = Arc::new(InlineReaders::open(dir, file_count, shared.clone())?);
        let checkpoint_readers = inline_readers.clone();
        let release_snapshots =
            Box::new(move |file| checkpoint_readers.release_stale_snapshots(file));
        let (checkpointer, checkpoints) = Checkpointer::open(dir, file_count, release_snapshots)?;
        let mut writers = Vec::new();
        for (((connection, next_row_id, last_change_sequence), checkpoint_handle), file_index) in
            connections.into_iter().zip(checkpoints).zip(0..)
        {
            file::set_durability(&connection, options.durability)
                .map_err(|source| OpenError::sqlite_error(&file::path(dir, file_index), source))?;
            let writer_context = WriterContext {
                file_index,
                durability: options.durability,
                checkpoint_pages: options.checkpoint_pages,
                queue: Arc::new(Queue::new(
                    options.max_queued_writes,
                    options.max_queued_write_bytes,
                )),
                shared: shared.clone(),
                next_row_id,
                last_change_sequence,
                inline_readers: inline_readers.clone(),
                checkpoint_handle,
            };
            writers.push((writer_context, connection));
        }
        let write_queues: Vec<_> =
            writers.iter().map(|(writer_context, _)| writer_context.queue.clone()).collect();
        let store = Arc::new(SqliteStore {
            data_dir: dir.clone(),
            strict_store: LazyStrictStore::new(&options, write_queues[0].clone(), strict_store),
            shared,
            write_queues,
            client_readers: ReaderPool::new(
                "store-read",
                MAX_CLIENT_THREADS,
                options.max_queued_reads,
                executor.clone(),
            ),
            background_readers: ReaderPool::new(
                "store-bulk",
                MAX_BACKGROUND_THREADS,
                MAX_QUEUED_BULK_READS,
                executor,
            ),
            inline_readers,
            threads: Mutex::new(Some(StoreThreads { writers: Vec::new(), checkpointer: None })),
        });
        store.spawn_threads(writers, checkpointer)?;
        prefetch::read_ahead(dir, file_count, Arc::downgrade(&store.shared));
        Ok(store)
    }

    /// Spawns the reader, writer and checkpoint threads. If a spawn fails, dropping the store stops
    /// the threads already started.
    fn spawn_threads(
        &self,
        writers: Vec<(WriterContext, Database)>,
        checkpointer: Checkpointer,
    ) -> Result<(), OpenError> {
        let io_error = |source| OpenError::io(&self.data_dir, source);
        let mut threads = self.threads();
        let threads = threads.as_mut().expect("a new store is not closed");
        self.client_readers.add_thread().map_err(io_error)?;
        self.background_readers.add_thread().map_err(io_error)?;
        for (writer_context, connection) in writers {
            let name = format!("store-write-{}", writer_context.file_index);
            let thread = Thread::spawn(name, || async move {
                let is_healthy = Writer::new(writer_context, &connection).run().await;
                is_healthy.then_some(connection)
            });
            threads.writers.push(thread.map_err(io_error)?);
        }
        let thread = Thread::spawn("store-checkpoint".into(), || checkpointer.run());
        threads.checkpointer = Some(thread.map_err(io_error)?);
        Ok(())
    }

    fn threads(&self) -> MutexGuard<'_, Option<StoreThreads>> {
        self.threads.lock().expect("no code panics under this lock")
    }

    /// Returns all rows of a partition, ordered by table, partition key and sort key. Blocks and
    /// loads them all into memory, so use it only for checks and repair.
    pub fn scan(&self, partition: Partition) -> Result<Vec<(ItemKey, Row)>, StoreError> {
        let file = file_for_partition(partition, self.write_queues.len());
        let connection =
            file::open_reader(&file::path(&self.data_dir, file), file::READER_CACHE_KIB)
                .map_err(|error| StoreError::Io(error.to_string()))?;
        reader::scan(&connection, partition)
    }

    /// Returns whether the store has lost items, in this run or an earlier one, and has not been
    /// rebuilt from peers since. Items are lost when a corrupt file cannot be salvaged completely, a
    /// corrupt WAL drops commits, or a file is replaced by an older copy.
    ///
    /// Lost items read as absent, so the node must be rebuilt as if its disk had been wiped. If
    /// file 0 was lost, the node's metadata records are lost too.
    pub fn needs_rebuild(&self) -> bool {
        self.shared.needs_rebuild.load(Ordering::SeqCst)
    }

    /// Durably records that the rebuild from peers has finished. Blocks until the commit.
    pub fn mark_rebuilt(&self) -> Result<(), StoreError> {
        self.set_property(REBUILT_PROPERTY)?;
        self.shared.needs_rebuild.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Returns whether the store of strict tables has lost unknown items, and
    /// [`SqliteStore::clear_strict_loss`] was not called since. Groups with peers restore them.
    pub fn has_strict_loss(&self) -> bool {
        self.strict_store.get().is_some_and(|store| store.needs_rebuild())
    }

    /// Durably records that the node has dealt with the loss of strict items. Blocks until the commit.
    pub fn clear_strict_loss(&self) -> Result<(), StoreError> {
        self.strict_store.get().map_or(Ok(()), |store| store.mark_rebuilt())
    }

    fn set_property(&self, (name, value): (&'static str, u64)) -> Result<(), StoreError> {
        let (responder, reply) = Responder::channel();
        self.enqueue_writer_job(
            0,
            WriterRequest::Write(WriteOp::SetProperty(name, value)),
            responder,
        );
        block_on(reply).map(drop)
    }

    fn enqueue_write(&self, file_index: u32, write_op: WriteOp, callback: ReplyCallback) {
        self.enqueue_writer_job(
            file_index,
            WriterRequest::Write(write_op),
            Responder(Some(callback)),
        );
    }

    fn enqueue_ordered_read(
        &self,
        partition: Partition,
        ordered_read: OrderedRead,
        callback: ReplyCallback,
    ) {
        let file = file_for_partition(partition, self.write_queues.len());
        self.enqueue_writer_job(
            file,
            WriterRequest::OrderedRead(ordered_read),
            Responder(Some(callback)),
        );
    }

    fn enqueue_writer_job(&self, file_index: u32, request: WriterRequest, responder: Responder) {
        let size_bytes = request.size_bytes();
        match self.write_queues[file_index as usize]
            .push(WriterJob { request, responder }, size_bytes)
        {
            Ok(()) => {}
            Err(PushError::Full(job)) => job.responder.send(Err(StoreError::Overloaded)),
            Err(PushError::Closed(job)) => job.responder.send(Err(StoreError::Closed)),
        }
    }

    fn enqueue_bulk_read(
        &self,
        partition: Partition,
        bulk_read: BulkRead,
        callback: ReplyCallback,
    ) {
        self.enqueue_read(ReadQuery::BulkRead {
            partition,
            bulk_read,
            responder: Responder(Some(callback)),
        });
    }

    fn enqueue_read(&self, query: ReadQuery) {
        if query.is_background_work() {
            self.background_readers.submit(query);
        } else {
            self.client_readers.submit(query);
        }
    }

    /// Queues the deletion of delivered hints. Fails if the hints span several database files.
    fn drop_hints(&self, mut hints: Vec<DeliveredHint>, callback: ReplyCallback) {
        // Ignore invalid hint ids: a hint is always stored in the same file as its item.
        let file_count = self.write_queues.len();
        hints.retain(|(id, partition, ..)| id.file == file_for_partition(*partition, file_count));
        let Some(file) = hints.first().map(|hint| hint.0.file) else {
            return callback(Ok(StoreReply::RowsDeleted(vec![])));
        };
        if hints.iter().any(|hint| hint.0.file != file) {
            return callback(Err(StoreError::Io(
                "cannot drop hints of several files in one request".into(),
            )));
        }
        self.enqueue_write(file, WriteOp::DropHints(hints), callback);
    }

    /// Closes the queues and waits for the threads to finish the queued requests.
    ///
    /// With `clean`, also truncates every WAL and records a clean shutdown. When called on one of
    /// the store's own threads, which cannot join itself, it only signals the threads to stop.
    fn shut_down(&self, clean: bool) {
        self.strict_store.shut_down(clean);
        let Some(threads) = self.threads().take() else {
            return;
        };
        let mut readers = self.client_readers.close();
        readers.extend(self.background_readers.close());
        self.inline_readers.close();
        self.write_queues.iter().for_each(|queue| queue.close());
        if readers.iter().any(Thread::is_current) || threads.writers.iter().any(Thread::is_current)
        {
            tracing::error!("the store was dropped on its own thread; shutdown is unclean");
            return;
        }
        let writers: Vec<Option<Database>> =
            threads.writers.into_iter().map(|thread| thread.join().flatten()).collect();
        for thread in readers.into_iter().chain(threads.checkpointer) {
            thread.join();
        }
        if clean {
            match writers.into_iter().collect::<Option<Vec<_>>>() {
                Some(connections) => {
                    if let Err(error) = record_clean_shutdown(&connections) {
                        connections
                            .iter()
                            .for_each(|connection| file::keep_wal_on_close(connection));
                        tracing::error!(%error, "failed to shut down the store cleanly");
                    }
                }
                None => tracing::error!("a writer thread failed; shutdown is unclean"),
            }
        }
        let lock = self.shared.dir_lock.lock().expect("no code panics under this lock").take();
        // Closing is not enough while a child process that is being started shares the descriptor.
        if let Some(Err(error)) = lock.map(|lock| lock.unlock()) {
            tracing::debug!(%error, "cannot unlock the data directory before closing its lock file");
        }
    }
}

impl Store for SqliteStore {
    fn submit(&self, request: StoreRequest, callback: ReplyCallback) {
        self.dispatch(request, callback);
    }

    fn try_read_inline(&self, request: &StoreRequest) -> Option<Result<StoreReply, StoreError>> {
        let (partition, key, projection) = match request {
            StoreRequest::Strict(StrictStoreRequest::Read { group, key, request_id }) => {
                let item = (*group, key);
                return self.strict_store.get()?.inline_readers.read_strict(item, *request_id);
            }
            StoreRequest::Read { partition, key } => (*partition, key, RowProjection::Full),
            StoreRequest::ReadStateHash { partition, key } => {
                (*partition, key, RowProjection::StateHash)
            }
            StoreRequest::ReadForDedup { partition, key, keys, hash_only } => (
                *partition,
                key,
                RowProjection::ForIdempotentWrite { keys: keys.clone(), hash_only: *hash_only },
            ),
            _ => return None,
        };
        self.inline_readers.read(partition, key, projection)
    }

    fn large_row_bytes(&self, key: &ItemKey) -> u64 {
        let strict_row_bytes = self.strict_store.get().map(|store| store.large_row_bytes(key));
        self.shared.large_rows.large_row_bytes(key).max(strict_row_bytes.unwrap_or_default())
    }

    fn largest_row_bytes(&self, table: TableId) -> u64 {
        let strict_row_bytes = self.strict_store.get().map(|store| store.largest_row_bytes(table));
        self.shared.large_rows.max_large_row_bytes(table).max(strict_row_bytes.unwrap_or_default())
    }

    fn incarnation(&self) -> u64 {
        self.shared.incarnation.load(Ordering::SeqCst)
    }

    fn renew_incarnation(&self, incarnation: u64) -> Result<(), StoreError> {
        self.set_property(("incarnation", incarnation))?;
        self.shared.incarnation.store(incarnation, Ordering::SeqCst);
        Ok(())
    }

    fn read_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let (responder, receiver) = oneshot();
        self.enqueue_read(ReadQuery::Meta { request_id: name.to_owned(), responder });
        block_on(receiver.receive()).unwrap_or(Err(StoreError::Closed))
    }

    fn load_strict_state(&self) -> Result<StoredNode, StoreError> {
        self.strict_store.stored_node()
    }

    fn read_errors(&self) -> ReadErrors {
        let main = self.shared.read_errors();
        let strict = self.strict_store.get().map(|store| store.shared.read_errors());
        strict.map_or(main, |strict| ReadErrors {
            count: main.count + strict.count,
            has_bad_pages: main.has_bad_pages || strict.has_bad_pages,
        })
    }

    fn used_bytes(&self) -> u64 {
        self.measure_used_bytes() + self.strict_store.get().map_or(0, |store| store.used_bytes())
    }

    fn stats(&self) -> StoreStats {
        self.collect_stats()
    }

    fn close(&self) {
        self.shut_down(true);
    }
}

impl Drop for SqliteStore {
    fn drop(&mut self) {
        self.shut_down(false);
    }
}
