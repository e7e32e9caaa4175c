//! Parameters and results of the store requests that use the leaf index, with which a store finds
//! Merkle trees, buckets and due rows without a scan.

use std::collections::BTreeSet;

use kinfold_causality::format::row;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::merkle::MerkleHash;
use kinfold_causality::siblings::SiblingSet;

use super::MerkleLeaf;

/// Some Merkle buckets of a partition, restricted to some tables.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketSet {
    pub partition: Partition,
    pub tables: BTreeSet<TableId>,
    /// The number of buckets into which the partition is divided. It may exceed the tree's width.
    pub width: u32,
    pub buckets: Vec<u32>,
}

/// The Merkle tree of one table in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableTree {
    pub table: TableId,
    /// Number of rows, including tombstones and corrupt rows.
    pub item_count: u64,
    /// The hashes of the non-empty buckets in a tree of the maximum width.
    pub buckets: Vec<(u32, MerkleHash)>,
    /// Whether any row has an expiry time.
    pub has_expiring_rows: bool,
    pub has_tombstones: bool,
}

/// The reply to [`StoreRequest::LoadTree`](super::StoreRequest::LoadTree).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TreePage {
    /// The index does not cover all rows yet. Each repetition of the request indexes more of them.
    Recovering { rows_read: usize },
    Loaded {
        /// The next table's tree, which may be empty, or `None` after the last table.
        tree: Option<TableTree>,
        /// The partition's rows that are known to be corrupt. They add nothing to a tree's hashes.
        /// Listed only for a request that starts at table id 0.
        corrupt_keys: Vec<ItemKey>,
    },
}

/// The state of a file's scrub after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubProgress {
    Running,
    /// The step reached the end of the file. The next one starts another pass.
    PassComplete,
    /// The file's index was wrong or corrupt, so its trees must be loaded again.
    IndexRebuilding,
}

/// The reply to [`StoreRequest::Scrub`](super::StoreRequest::Scrub).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubReport {
    pub progress: ScrubProgress,
    /// Number of files in the store. Partition `p` is in file `p % file_count`.
    pub file_count: u32,
    /// The size of the scrubbed file.
    pub file_bytes: u64,
    pub rows_read: usize,
    pub bytes_read: u64,
    /// The partitions in which the step found damaged rows. Their trees must be loaded again.
    pub damaged_partitions: BTreeSet<Partition>,
}

/// The reason why a row needs attention at some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DueKind {
    /// The row may expire or lose to a delete at that time, depending on how its table resolves conflicts.
    Expiry,
    /// The row became a tombstone at that time.
    Tombstone,
}

/// The earliest time of each [`DueKind`] in a row, in microseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DueTimes {
    pub expires_at_us: Option<u64>,
    pub deleted_at_us: Option<u64>,
}

impl DueTimes {
    /// Returns the due times of a row with this state.
    pub fn of(set: &SiblingSet) -> Self {
        let expires_at_us = set.expiry().distinct_times_us().into_iter().flatten().min();
        DueTimes { expires_at_us, deleted_at_us: row::deleted_at_us(set) }
    }
}

/// A position among a table's rows when they are ordered by due time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct DuePosition {
    pub at_us: u64,
    /// Orders the rows that have the same time. Only the store interprets it.
    pub row_id: u64,
}

/// A request for a page of the rows that are due in one table and partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DueQuery {
    pub partition: Partition,
    pub table: TableId,
    pub kind: DueKind,
    /// The first position to return.
    pub from: DuePosition,
    /// The latest due time to return.
    pub until_us: u64,
    pub limit: usize,
}

/// The reply to a [`DueQuery`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DuePage {
    /// Each row's due time and current leaf, which may no longer be due. The page can be empty
    /// although more rows are due.
    pub rows: Vec<(u64, MerkleLeaf)>,
    /// A lower bound on the positions of all further rows, or `None` if there are none.
    pub next: Option<DuePosition>,
}
