//! A node's local storage for rows, hints and metadata records.
//!
//! The [`Store`] trait has two implementations that share one test suite: [`sqlite`] for
//! production, and [`memory`] for simulations and tests. Requests are submitted asynchronously and
//! complete through a callback.
//!
//! Guarantees of every store:
//!
//! - Each request gets exactly one reply.
//! - A write is acknowledged only once it meets the configured durability.
//! - A row is either read as written or reported as corrupt, never as absent.
//! - Writes to one item apply in submission order. A read sees every write acknowledged before the
//!   read was submitted, and may or may not see unacknowledged ones.
//! - A corrupt row is left unchanged by every mutation except a repair from a peer.
//!
//! The Merkle trees rely on three more guarantees:
//!
//! - Replies to a partition's writes, and to the requests ordered with them (Merkle trees, leaf scans
//!   and per-partition hint counts), arrive in the order of execution. Replies to plain reads may
//!   overtake them.
//! - Every row change is reported exactly once, with the state hashes before and after.
//! - The stored trees match the rows after any crash; see `leaf_index`.

mod copy;
mod leaf_index;
pub mod memory;
pub mod planted_bugs;
pub mod sqlite;
pub mod startup;
mod strict;

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_protocol::effect::{ReadErrors, StoreError, StoreReply, StoreRequest};
pub use kinfold_protocol::format::row;
use kinfold_strict::storage::StoredNode;

pub use self::copy::copy_rows;

/// Number of periods into which a table's change log retention is divided. Changes are pruned a
/// period at a time, so they may be kept up to one period longer.
const RETENTION_PERIODS: u64 = 16;
/// Number of sync points kept per retention period. A sync point maps a position in a peer's change
/// log to the local log. Several are kept so that a lagging change feed consumer can still fail
/// over to this node.
const SYNC_POINTS_PER_PERIOD: usize = 8;

/// Rows of at least this size count as large: a request must acquire a memory permit to hold one.
/// Hundreds of smaller rows fit in memory at once.
pub const LARGE_ROW_BYTES: usize = 1 << 20;

/// Returns the error for a query that the leaf index cannot serve. It counts as corruption, so that
/// the caller loads the trees again, which drives the rebuild.
fn index_unavailable_error() -> StoreError {
    StoreError::Corrupt("the leaf index is being rebuilt".into())
}

/// Callback that receives the reply to a store request. Runs on a store thread, or on the
/// submitting thread if the reply is immediate. May submit more requests, but must not block or
/// close the store.
pub type ReplyCallback = Box<dyn FnOnce(Result<StoreReply, StoreError>) + Send>;

/// A node's local storage engine.
pub trait Store: Send + Sync + 'static {
    /// Submits a request. If the queue is full, replies immediately with
    /// [`StoreError::Overloaded`].
    fn submit(&self, request: StoreRequest, callback: ReplyCallback);

    /// Executes a single-row read ([`StoreRequest::Read`], [`StoreRequest::ReadStateHash`]) on the
    /// calling thread if that needs no disk access. Returns `None` if the caller
    /// must submit the request instead.
    fn try_read_inline(&self, _request: &StoreRequest) -> Option<Result<StoreReply, StoreError>> {
        None
    }

    /// Returns the approximate size of a large row ([`LARGE_ROW_BYTES`] or more), or 0 for smaller
    /// rows and rows whose size is not known yet. Cheap to call.
    fn large_row_bytes(&self, _key: &ItemKey) -> u64 {
        0
    }

    /// Returns the approximate size of a table's largest row.
    fn largest_row_bytes(&self, _table: TableId) -> u64 {
        0
    }

    /// Returns a random id that changes whenever the store may have lost data. It is chosen at
    /// creation, and again after an unclean shutdown if the durability setting can lose commits.
    fn incarnation(&self) -> u64;

    /// Durably replaces the store's incarnation id. Called when peers reveal that the store was
    /// rolled back.
    fn renew_incarnation(&self, incarnation: u64) -> Result<(), StoreError>;

    /// Reads a named metadata record, or returns `None` if it does not exist. Blocks, so use it
    /// only at startup.
    fn read_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError>;

    /// Loads the persisted Raft state of strict tables. Blocks, so use it only at startup.
    fn load_strict_state(&self) -> Result<StoredNode, StoreError>;

    /// Returns the reads that the disk has failed. It includes those behind every reply so far. Cheap to
    /// call.
    fn read_errors(&self) -> ReadErrors {
        ReadErrors::default()
    }

    /// Returns the disk space that a copy of the store's contents would take. Blocks briefly.
    fn used_bytes(&self) -> u64 {
        0
    }

    /// Returns the store's counters, queue depths and sizes.
    fn stats(&self) -> StoreStats;

    /// Completes the submitted requests, records a clean shutdown and closes the store. Later
    /// requests are rejected.
    fn close(&self);
}

/// Upper bounds of the commit latency histogram buckets, in milliseconds.
pub const COMMIT_LATENCY_BUCKETS_MS: [u32; 9] = [1, 2, 5, 10, 20, 50, 100, 500, 2_000];

/// Store statistics for `/metrics`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Number of requests queued for a writer thread.
    pub write_queue_depth: u64,
    /// Number of requests queued for a reader thread.
    pub read_queue_depth: u64,
    /// Number of committed transactions.
    pub commits: u64,
    /// Total number of writes in the committed transactions.
    pub committed_writes: u64,
    /// Histogram of writes per transaction, with upper bounds 1, 2, 4, … 1024.
    pub batch_size_histogram: [u64; 11],
    /// Histogram of commit latency, with the bounds in [`COMMIT_LATENCY_BUCKETS_MS`] and a final
    /// overflow bucket.
    pub commit_latency_histogram: [u64; COMMIT_LATENCY_BUCKETS_MS.len() + 1],
    /// Total time spent committing, in microseconds.
    pub total_commit_us: u64,
    /// Size of the database files, excluding their WALs.
    pub file_bytes: u64,
    /// Free space within the database files that new rows can reuse, as of the last checkpoints.
    pub reusable_bytes: u64,
    /// Free space on the disk that holds the database files.
    pub disk_free_bytes: u64,
    pub disk_size_bytes: u64,
    /// Number of times a corrupt row was encountered, including repeated reads of the same row.
    pub corrupt_rows: u64,
    /// Number of database files in which corruption was found. A restart salvages them.
    pub corrupt_files: u64,
    /// Number of new rows not yet added to the indexes.
    pub unindexed_rows: u64,
    /// Total size of the WAL files.
    pub wal_bytes: u64,
}

impl StoreStats {
    /// Returns the space for new rows, or `None` if the size of the disk is unknown.
    pub fn available_bytes(&self) -> Option<u64> {
        let reserve_bytes = sqlite::reserve_bytes(self.disk_size_bytes);
        let free_bytes = self.disk_free_bytes + self.reusable_bytes;
        (self.disk_size_bytes > 0).then(|| free_bytes.saturating_sub(reserve_bytes))
    }
}

#[cfg(test)]
mod tests {
    pub(crate) mod suite;
}
