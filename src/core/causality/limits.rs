//! Internal size limits that the simulator can lower.
//!
//! With tiny limits, a few hundred items take the code paths that a billion items take in
//! production. Each limit's production value is a constant next to the code that it bounds. A server
//! never calls [`with_limits`], so it always uses those constants.

use std::cell::Cell;

/// An internal bound on a message, page, queue or log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Limit {
    /// Buckets per Merkle tree, a power of 16.
    TreeWidth,
    /// Merkle roots per message.
    RootsPerMessage,
    /// Inner Merkle tree nodes per message.
    BranchesPerMessage,
    /// Merkle leaves per message.
    LeavesPerMessage,
    /// Rows per page of a partition transfer.
    TransferRows,
    /// Value bytes per repair message.
    TransferBytes,
    /// Rows per step when a store's rows are indexed, scrubbed or listed for removal.
    LeafScanRows,
    /// Entries that a store's leaf index buffers in memory.
    BufferedLeaves,
    /// Rows that a replica visits per range scan request.
    RangeScanRows,
    /// Hints per delivery.
    HintBatch,
    /// Tombstones per vote.
    TombstoneBatch,
    /// Anti-entropy sessions that wait to start.
    QueuedSessions,
    /// Repair requests of peers that wait for the store.
    PendingPeerRequests,
    /// Bytes per Raft log segment, which determines the log's retention.
    RaftSegmentBytes,
    /// Bytes of applied Raft entries that stay in memory.
    RaftCacheBytes,
    /// Bytes per page of a Raft snapshot.
    SnapshotPageBytes,
    /// Raft snapshots that a node receives at once.
    ConcurrentSnapshots,
    /// Bytes per row that is sent to a peer.
    RowBytes,
}

/// Number of [`Limit`] variants.
pub const LIMIT_COUNT: usize = Limit::RowBytes as usize + 1;

/// An upper bound for each [`Limit`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits([usize; LIMIT_COUNT]);

impl Limits {
    /// Leaves every limit at its production value.
    pub const PRODUCTION: Limits = Limits([usize::MAX; LIMIT_COUNT]);

    /// Returns these limits with `limit` lowered to `value`.
    pub fn with(mut self, limit: Limit, value: usize) -> Self {
        self.0[limit as usize] = value;
        self
    }
}

thread_local! {
    static ACTIVE_LIMITS: Cell<Limits> = const { Cell::new(Limits::PRODUCTION) };
    static REACHED_COUNTS: [Cell<u64>; LIMIT_COUNT] =
        const { [const { Cell::new(0) }; LIMIT_COUNT] };
}

impl Limit {
    /// Returns `production_value`, or the lower value that a simulation has set on this thread.
    pub fn or(self, production_value: usize) -> usize {
        production_value.min(ACTIVE_LIMITS.get().0[self as usize])
    }

    /// Returns whether `size` has reached the limit, and counts it if so.
    pub fn is_reached(self, size: usize, production_value: usize) -> bool {
        self.count_if(size >= self.or(production_value))
    }

    /// Splits `items` into chunks within the limit, and counts it if a chunk is full.
    pub fn chunks<T>(self, items: &[T], production_value: usize) -> std::slice::Chunks<'_, T> {
        self.is_reached(items.len(), production_value);
        items.chunks(self.or(production_value))
    }

    /// Counts the limit as reached if `is_reached`, which it returns.
    pub fn count_if(self, is_reached: bool) -> bool {
        if is_reached {
            REACHED_COUNTS.with(|counts| counts[self as usize].update(|count| count + 1));
        }
        is_reached
    }

    /// Returns how often this thread has reached the limit since the last call of [`with_limits`].
    pub fn reached_count(self) -> u64 {
        REACHED_COUNTS.with(|counts| counts[self as usize].get())
    }
}

/// Calls `run` with `limits` in effect on this thread. They stay in effect if `run` panics.
pub fn with_limits<T>(limits: Limits, run: impl FnOnce() -> T) -> T {
    REACHED_COUNTS.with(|counts| counts.iter().for_each(|count| count.set(0)));
    let previous_limits = ACTIVE_LIMITS.replace(limits);
    let result = run();
    ACTIVE_LIMITS.set(previous_limits);
    result
}
