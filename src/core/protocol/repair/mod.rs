//! Background repair and cleanup of replicas.
//!
//! - [`hints`]: hinted handoff.
//! - [`tree_loader`]: loads the Merkle trees from the store.
//! - [`scrub`]: finds corrupt and lost rows.
//! - [`corrupt_rows`]: replaces them from other nodes, or reports them as lost.
//! - [`anti_entropy_rounds`]: Merkle tree comparison with peers.
//! - [`rebuild`]: fetches the data that this node should hold.
//! - [`pulls`]: the positions of the partitions that are being copied.
//! - [`file_pulls`]: copies many partitions at once, where [`storage_order`] is cheaper.
//! - [`rebuild_meter`], [`saved_cursors`]: report and save that progress.
//! - [`misplaced`]: hands off rows that this node should not hold.
//! - [`due_sweeps`]: finds the rows for the next two tasks.
//! - [`expired_items`]: removes items whose TTL has passed.
//! - [`tombstone_gc`]: purges tombstones.
//! - [`dropped_tables`]: deletes the rows of dropped tables.
//! - [`removal_window`]: orders expired and dropped rows, so that neighbours share a commit.
//! - [`idempotency_expiry`]: expires evicted idempotency keys.
//! - [`change_log`], [`change_record_expiry`]: manage change feed retention.
//!
//! These tasks share one time [`budget`], so that client requests take priority. Those that move rows
//! between nodes also share a [`transfer_rate`].

pub(super) mod anti_entropy_rounds;
pub(super) mod budget;
pub(super) mod change_log;
pub(super) mod change_record_expiry;
pub(super) mod corrupt_rows;
pub(super) mod dropped_tables;
mod due_sweeps;
pub(super) mod expired_items;
pub(super) mod file_pulls;
pub(super) mod hints;
pub(super) mod idempotency_expiry;
pub(super) mod ingest;
pub(super) mod misplaced;
pub(super) mod missed_writes;
pub(super) mod pulls;
pub(super) mod rebuild;
pub(super) mod rebuild_meter;
pub(crate) mod removal_window;
pub(super) mod saved_cursors;
pub(super) mod scrub;
pub(super) mod storage_order;
pub(super) mod tombstone_gc;
mod tombstone_votes;
mod transfer_rate;
pub(super) mod tree_loader;

pub use self::budget::DEFAULT_BACKGROUND_PERCENT;
pub use self::transfer_rate::DEFAULT_TRANSFER_BYTES_PER_SECOND;

/// A node's settings for anti-entropy, tombstone GC and background throttling.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RepairSettings {
    /// Interval between anti-entropy comparisons of a partition by each pair of its replicas.
    pub anti_entropy_interval_ms: u64,
    /// Minimum age of a tombstone before it may be purged.
    pub tombstone_grace_ms: u64,
    /// Percentage (1 to 100) of store time that background work may use under continuous client
    /// load. `None` selects the defaults, which give rebuilds more than other work.
    pub background_percent: Option<u32>,
    /// Limit on the rows that the node sends for rebuilds and repair, and on those that it fetches.
    /// 0 means no limit.
    pub transfer_bytes_per_second: u64,
}

impl Default for RepairSettings {
    /// Returns the same defaults as the config file.
    fn default() -> Self {
        RepairSettings {
            anti_entropy_interval_ms: 60_000,
            tombstone_grace_ms: 3_600_000,
            background_percent: None,
            transfer_bytes_per_second: DEFAULT_TRANSFER_BYTES_PER_SECOND,
        }
    }
}
