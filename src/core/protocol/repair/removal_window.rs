//! Collects the rows that await removal, and hands them out in storage order.
//!
//! Rows are found partition by partition, but stored in insertion order, so a commit for one partition
//! rewrites a page per row. A *window* first fills with the rows of many partitions. It then drains in
//! commits whose rows are neighbours in their file.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::{ItemKey, Partition};

use super::storage_order::file_of;
use crate::effect::RowPlacement;
use crate::planted_bugs::{PlantedBug, is_planted};

/// Soft limit on the stored size of a window's rows. Their keys are part of it, so it also bounds the
/// memory of a window with long keys.
pub const MAX_WINDOW_BYTES: u64 = 32 << 20;
/// Maximum partitions per commit. Each takes a place in the store's write queue, which clients share.
const MAX_COMMIT_PARTITIONS: usize = 256;
/// The size of a page in a store file.
const PAGE_BYTES: u64 = 4_096;

#[derive(PartialEq)]
struct Row<T> {
    partition: Partition,
    key: ItemKey,
    placement: RowPlacement,
    payload: T,
}

impl<T> Row<T> {
    fn size_bytes(&self) -> u64 {
        (self.key.as_bytes().len() + self.placement.size_bytes) as u64
    }
}

/// Rows that await removal, each with the `T` that its removal needs.
pub(super) struct RemovalWindow<T> {
    rows: VecDeque<Row<T>>,
    size_bytes: u64,
    is_draining: bool,
}

impl<T> Default for RemovalWindow<T> {
    fn default() -> Self {
        RemovalWindow { rows: VecDeque::new(), size_bytes: 0, is_draining: false }
    }
}

impl<T: PartialEq> RemovalWindow<T> {
    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether there is no row.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns whether the window has `max_rows` rows, or has reached its size limit.
    pub fn is_full(&self, max_rows: usize) -> bool {
        self.rows.len() >= max_rows
            || self.size_bytes >= MAX_WINDOW_BYTES
            || is_planted(PlantedBug::RemovalByPartition)
    }

    /// Returns whether some rows have been taken, and others remain.
    pub fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Adds a row. The window must not be draining, or it might never empty.
    pub fn push(
        &mut self,
        partition: Partition,
        key: ItemKey,
        placement: RowPlacement,
        payload: T,
    ) {
        debug_assert!(!self.is_draining);
        let row = Row { partition, key, placement, payload };
        self.size_bytes += row.size_bytes();
        self.rows.push_back(row);
    }

    /// Returns whether the rows lie on at most half as many pages as there are rows. Assumes that the
    /// rows between them are of the same size.
    pub fn shares_pages(&self, file_count: u32) -> bool {
        let mean_bytes = self.size_bytes / self.rows.len().max(1) as u64;
        let rows_per_page = (PAGE_BYTES / mean_bytes.max(1)).max(1);
        let page = |row: &Row<T>| {
            (file_of(row.partition, file_count), row.placement.row_id / rows_per_page)
        };
        let mut pages: Vec<_> = self.rows.iter().map(page).collect();
        pages.sort_unstable();
        pages.dedup();
        2 * pages.len() <= self.rows.len()
    }

    /// Puts the rows into storage order, and discards those that were added twice.
    pub fn sort(&mut self, file_count: u32) {
        let mut rows = Vec::from(std::mem::take(&mut self.rows));
        rows.sort_by_key(|row| (file_of(row.partition, file_count), row.placement.row_id));
        rows.dedup();
        self.size_bytes = rows.iter().map(Row::size_bytes).sum();
        self.rows = rows.into();
    }

    /// Takes the rows of the next commit. The last of them may exceed `max_bytes`.
    pub fn take_commit(
        &mut self,
        max_rows: usize,
        max_bytes: u64,
    ) -> BTreeMap<Partition, Vec<(ItemKey, T)>> {
        let mut commit: BTreeMap<Partition, Vec<_>> = BTreeMap::new();
        let (mut row_count, mut bytes) = (0, 0);
        while row_count < max_rows
            && bytes < max_bytes
            && let Some(row) = self.rows.pop_front_if(|row| {
                commit.len() < MAX_COMMIT_PARTITIONS || commit.contains_key(&row.partition)
            })
        {
            (row_count, bytes) = (row_count + 1, bytes + row.size_bytes());
            commit.entry(row.partition).or_default().push((row.key, row.payload));
        }
        (self.size_bytes, self.is_draining) = (self.size_bytes - bytes, true);
        if self.rows.is_empty() {
            // This also releases the memory.
            *self = RemovalWindow::default();
        }
        commit
    }
}
