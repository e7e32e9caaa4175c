//! Serves point reads inline, on the calling thread.
//!
//! Reading a cached row takes a few microseconds, and a round trip to a reader thread costs several
//! times as much.
//!
//! Guarantees: an inline read sees every write acknowledged before it was submitted, and never
//! waits for another thread or the disk. A row that is not in the OS page cache is left to the reader
//! threads, and so are all rows if the file system cannot report which pages are cached.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, TryLockError};

use kinfold_base::shared_file::SharedFile;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::effect::{StoreError, StoreReply, StoreResult};
use kinfold_strict::request::StrictRequestId;
use kinfold_strict::storage::StrictStoreReply;

use super::reader::RowProjection;
use crate::sqlite::files::file::{self, Database};
use crate::sqlite::files::vfs::nonblocking_reads::NonblockingReads;
use crate::sqlite::{OpenError, SharedStoreState, file_for_partition};

/// Maximum number of concurrent reads on callers' threads. Each needs its own connection and page
/// cache per database file. Further reads go to the reader threads.
pub const READER_SLOTS: usize = 4;

/// Page cache size of each connection used for reads on the caller's thread. Enough for the
/// interior B-tree pages of a few million rows.
pub const CACHE_KIB: i64 = 8 * 1024;

/// A read connection to one database file, which may keep its snapshot open between reads.
struct Reader {
    connection: Database,
    /// The file's commit count when the open snapshot was taken, or `None` if no snapshot is open.
    snapshot_epoch: Option<u64>,
}

impl Reader {
    fn execute(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(sql)?.execute([]).map(drop)
    }

    fn release_snapshot(&mut self) -> rusqlite::Result<()> {
        // Commit only if the read transaction is still open: an earlier error may have rolled it
        // back.
        match self.snapshot_epoch.take() {
            // After a read has met a corrupt page, COMMIT would fail the next read too.
            Some(_) if !self.connection.is_autocommit() => self.execute("ROLLBACK"),
            _ => Ok(()),
        }
    }

    /// Replaces a stale snapshot, so that the next read sees every write acknowledged so far.
    fn refresh_snapshot(&mut self, epoch: &SnapshotEpoch) -> rusqlite::Result<()> {
        // Load the commit count before opening the snapshot, so that the snapshot is at least as
        // recent as the count.
        let commit_count = epoch.commit_count.load(Ordering::SeqCst);
        let may_reuse_snapshot = !epoch.reuse_disabled.load(Ordering::SeqCst);
        // A read of an uncached page rolls back the transaction.
        let is_open = !self.connection.is_autocommit();
        if may_reuse_snapshot && is_open && self.snapshot_epoch == Some(commit_count) {
            return Ok(());
        }
        self.release_snapshot()?;
        if may_reuse_snapshot {
            self.execute("BEGIN")?;
            self.snapshot_epoch = Some(commit_count);
        }
        Ok(())
    }
}

/// Published by a file's writer so that inline readers know when their snapshots are stale.
///
/// A snapshot is valid until the next commit is acknowledged. Reusing it saves two lock operations
/// per read and preserves SQLite's page cache. An open snapshot prevents a WAL restart, so reuse is
/// disabled from a checkpoint until the next commit.
#[derive(Default)]
pub struct SnapshotEpoch {
    /// Number of write batches acknowledged for this database file.
    commit_count: AtomicU64,
    /// Whether readers must release their snapshot after every read, so that the WAL can restart.
    reuse_disabled: AtomicBool,
}

/// Connection pool for reads that run on the calling thread.
pub struct InlineReaders {
    shared: Arc<SharedStoreState>,
    /// `None` if the file system allows no inline reads.
    nonblocking_reads: Option<NonblockingReads>,
    /// Per database file: the commit counter that tells readers when their snapshots are stale.
    snapshot_epochs: Vec<SnapshotEpoch>,
    /// The connection pool. Each slot holds one read connection per database file, or `None` once
    /// the store is closed.
    reader_slots: Vec<Mutex<Option<Vec<Reader>>>>,
}

impl InlineReaders {
    /// Opens the connection pool for a store with `file_count` database files.
    pub fn open(
        dir: &Path,
        file_count: u32,
        shared: Arc<SharedStoreState>,
    ) -> Result<Self, OpenError> {
        let open_reader = |file| -> Result<Reader, OpenError> {
            Ok(Reader {
                connection: file::open_reader(&file::path(dir, file), CACHE_KIB)?,
                snapshot_epoch: None,
            })
        };
        let open_slot = |_| -> Result<_, OpenError> {
            let readers = (0..file_count).map(open_reader).collect::<Result<_, _>>()?;
            Ok(Mutex::new(Some(readers)))
        };
        let path = file::path(dir, 0);
        let first_file =
            SharedFile::descriptors(&path).map_err(|source| OpenError::io(&path, source))?;
        let nonblocking_reads = NonblockingReads::enable(&first_file);
        let slot_count = if nonblocking_reads.is_some() { READER_SLOTS } else { 0 };
        Ok(InlineReaders {
            shared,
            nonblocking_reads,
            snapshot_epochs: (0..file_count).map(|_| SnapshotEpoch::default()).collect(),
            reader_slots: (0..slot_count).map(open_slot).collect::<Result<_, _>>()?,
        })
    }

    /// Returns whether the file system allows inline reads.
    #[cfg(test)]
    pub fn is_enabled(&self) -> bool {
        !self.reader_slots.is_empty()
    }

    /// Reads a row inline. Returns `None` if the read must go to a reader thread instead.
    pub fn read(
        &self,
        partition: Partition,
        key: &ItemKey,
        projection: RowProjection,
    ) -> Option<Result<StoreReply, StoreError>> {
        let digest_keys = match &projection {
            RowProjection::StateHash => Some(&[][..]),
            RowProjection::ForIdempotentWrite { keys, hash_only: true } => Some(&keys[..]),
            RowProjection::Full | RowProjection::ForIdempotentWrite { .. } => None,
        };
        let cached =
            digest_keys.map(|keys| (self.shared.state_hash_cache.get(partition, key), keys));
        let cache_miss = match cached {
            Some((Ok(state_hash), keys))
                if keys.is_empty() || !self.shared.evicted_keys_of(partition).may_contain(keys) =>
            {
                return Some(Ok(StoreReply::StateHash(Some(state_hash))));
            }
            cached => cached.and_then(|(state_hash, _)| state_hash.err()),
        };
        let reply = self.with_reader(partition, key, |connection, item| {
            self.shared.read(connection, item, &projection)
        })?;
        if let (Some(cache_miss), Ok(StoreReply::StateHash(Some(state_hash)))) =
            (cache_miss, &reply)
        {
            self.shared.state_hash_cache.fill_after_miss(&cache_miss, *state_hash);
        }
        Some(reply)
    }

    /// Reads a strict-table item inline. Returns `None` if the read must go to a reader thread
    /// instead.
    pub fn read_strict(
        &self,
        (group, key): (Partition, &ItemKey),
        request_id: Option<StrictRequestId>,
    ) -> Option<StoreResult> {
        // Skip the SQLite lookup for a write if the in-memory indexes prove that both the item key
        // and the request id are new. Reads have no request id and do not take this shortcut, since
        // their item usually exists.
        let unindexed_rows = &self.shared.unindexed_rows
            [file_for_partition(group, self.snapshot_epochs.len()) as usize];
        let is_new_item = || {
            unindexed_rows.row_id(group, key).is_none()
                && unindexed_rows.is_absent_from_index(group, key)
        };
        if request_id.is_some_and(|request_id| {
            is_new_item() && self.shared.dedup_table.is_new_request(group, request_id)
        }) {
            let (item, dedup_record) = (None, None);
            return Some(Ok(StoreReply::Strict(StrictStoreReply::Item { item, dedup_record })));
        }
        self.with_reader(group, key, |connection, item| {
            self.shared.read_strict(connection, item, request_id)
        })
    }

    /// Runs `read` on a free connection. Returns `None` if all are busy, a page is not cached or
    /// the store is closed.
    fn with_reader(
        &self,
        partition: Partition,
        key: &ItemKey,
        read: impl FnOnce(&Database, (Partition, &ItemKey, Option<i64>)) -> StoreResult,
    ) -> Option<StoreResult> {
        for slot in &self.reader_slots {
            let mut readers = match slot.try_lock() {
                Ok(readers) => readers,
                // Skip a connection pool slot if it is in use or its mutex is poisoned (a panic
                // left its connections in an unknown state).
                Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => continue,
            };
            let readers = readers.as_mut()?;
            let file = file_for_partition(partition, readers.len());
            let reader = &mut readers[file as usize];
            // Look up the item among the rows not yet in the key index before opening the snapshot.
            // In the reverse order, a row that is being indexed concurrently could be missed.
            let unindexed_row_id = self.shared.unindexed_rows[file as usize].row_id(partition, key);
            return self.nonblocking_reads?.if_cached(|| {
                match reader.refresh_snapshot(&self.snapshot_epochs[file as usize]) {
                    Ok(()) => read(&reader.connection, (partition, key, unindexed_row_id)),
                    Err(error) => Err(self.shared.handle_sqlite_error(file, &error)),
                }
            });
        }
        None
    }

    /// Invalidates the file's snapshots and re-enables snapshot reuse. The writer calls this before
    /// acknowledging a commit.
    pub fn advance_epoch(&self, file: u32) {
        let epoch = &self.snapshot_epochs[file as usize];
        epoch.commit_count.fetch_add(1, Ordering::SeqCst);
        epoch.reuse_disabled.store(false, Ordering::SeqCst);
    }

    /// Releases all snapshots of the file, and disables their reuse until the next
    /// [`InlineReaders::advance_epoch`].
    pub fn suspend_snapshot_reuse(&self, file: u32) {
        self.snapshot_epochs[file as usize].reuse_disabled.store(true, Ordering::SeqCst);
        self.release_snapshots_if(file, |_| true);
    }

    /// Releases the file's stale snapshots. An idle reader would otherwise keep its snapshot and
    /// block WAL checkpoints.
    pub fn release_stale_snapshots(&self, file: u32) {
        let commit_count = &self.snapshot_epochs[file as usize].commit_count;
        self.release_snapshots_if(file, |snapshot_epoch| {
            snapshot_epoch != commit_count.load(Ordering::SeqCst)
        });
    }

    fn release_snapshots_if(&self, file: u32, should_release: impl Fn(u64) -> bool) {
        for slot in &self.reader_slots {
            let mut readers = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(reader) = readers.as_mut().and_then(|readers| readers.get_mut(file as usize))
            else {
                continue;
            };
            if !reader.snapshot_epoch.is_some_and(&should_release) {
                continue;
            }
            if let Err(error) = reader.release_snapshot() {
                tracing::error!(file, %error, "failed to release a read snapshot");
            }
        }
    }

    /// Closes all pooled connections.
    pub fn close(&self) {
        for slot in &self.reader_slots {
            *slot.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }
}
