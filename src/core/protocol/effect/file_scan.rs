//! Reads of a store file in storage order, which is the order of its row ids.

use std::collections::BTreeSet;
use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::{SiblingSet, StateHash};

/// The row ids of a scan that has not started.
pub const ALL_ROW_IDS: Range<u64> = 0..u64::MAX;

/// A request for one page of a scan.
///
/// A scan is not a snapshot. It skips corrupt rows and rows that were inserted after its first page,
/// and a store may reuse row ids. So it must never be the evidence that a replica is complete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileScan {
    /// The partitions whose rows are returned. Only the file of the first one is read.
    pub partitions: BTreeSet<Partition>,
    pub row_ids: Range<u64>,
    /// Limit on the rows that are visited, including those of other partitions.
    pub max_rows: usize,
    /// Soft limit on the size of the returned rows. The last row may exceed it.
    pub max_bytes: usize,
    /// Whether the rows will be deleted. The store may then delay the page until it has reclaimed the
    /// space of earlier deletions.
    pub precedes_deletion: bool,
}

impl FileScan {
    /// Returns the partition that selects the file.
    pub fn first_partition(&self) -> Partition {
        self.partitions.first().copied().unwrap_or_default()
    }
}

/// A row whose checksum a [`FileScan`] has verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileRow {
    pub partition: Partition,
    pub key: ItemKey,
    pub set: SiblingSet,
    pub state_hash: StateHash,
}

/// The reply to a [`FileScan`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FilePage {
    pub rows: Vec<FileRow>,
    /// The row ids of the next page, which are empty after the last one.
    pub remaining_ids: Range<u64>,
    pub visited_count: usize,
    /// The number of the store's files. Partition `p` is in file `p % file_count`.
    pub file_count: u32,
    size_bytes: usize,
}

impl FilePage {
    /// Starts a page of a file whose highest row id is `last_id`. The scan ends there, so that inserts
    /// cannot prolong it.
    pub fn new(scan: &FileScan, last_id: u64, file_count: u32) -> Self {
        let end_id = scan.row_ids.end.min(last_id + 1);
        let remaining_ids = scan.row_ids.start.min(end_id)..end_id;
        FilePage { rows: Vec::new(), remaining_ids, visited_count: 0, file_count, size_bytes: 0 }
    }

    /// Moves past the row `id`, and adds it unless it is `None`. Returns whether the page is full.
    pub fn advance(&mut self, scan: &FileScan, id: u64, row: Option<FileRow>) -> bool {
        self.remaining_ids.start = id + 1;
        self.visited_count += 1;
        if let Some(row) = row {
            self.size_bytes += row.key.as_bytes().len() + row.set.max_encoded_bytes();
            self.rows.push(row);
        }
        self.visited_count >= scan.max_rows || self.size_bytes >= scan.max_bytes
    }

    /// Marks the page as the last one.
    pub fn into_last(mut self) -> Self {
        self.remaining_ids.start = self.remaining_ids.end;
        self
    }
}
