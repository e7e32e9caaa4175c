//! Decides when rows are moved in one pass over their store file, instead of in key order.
//!
//! Rows are stored in insertion order, so key order costs a random read or write per row. Storage order
//! also reads unwanted rows, and scatters the updates of the key index.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::StateHash;

use super::budget::BackgroundBudget;
use super::pulls::TreeId;
use crate::effect::{FileScan, StoreRequest};
use crate::trees::MerkleTrees;

/// The number of rows that a pass visits in the time of one random read.
pub(crate) const ROWS_PER_RANDOM_READ: u64 = 6;
/// Maximum number of items that one pass adds to a file or deletes from it. With more, nearly every
/// item would rewrite a page of the key index, which costs more than the pass saves.
pub(super) const MAX_PASS_ITEMS: u64 = 6_000_000;
/// Maximum rows visited per page, which takes about 10 ms.
const PAGE_ROWS: usize = 4_096;
/// The same under client load.
const THROTTLED_PAGE_ROWS: usize = 512;
/// A transfer of fewer pages ends within a second in key order.
const MIN_PASS_PAGES: usize = 4;
/// Maximum rows per deletion. Fewer share too few pages of the key index, and more block the file's
/// writes for too long.
pub(super) const DELETION_ROWS: usize = 4_096;
/// Soft limit on the size of the rows per deletion, which the store reads again.
pub(super) const DELETION_BYTES: u64 = 4 << 20;

/// Returns whether a transfer of this many items is large enough for a pass.
pub(super) fn is_large(item_count: u64) -> bool {
    item_count >= (MIN_PASS_PAGES * Limit::TransferRows.or(PAGE_ROWS)) as u64
}

/// Returns the store file of a partition.
pub(super) fn file_of(partition: Partition, file_count: u32) -> u32 {
    partition.0 % file_count
}

/// Returns whether the `wanted` trees, which must be sorted, fill enough of the first one's local file
/// for a pass.
pub(crate) fn is_dense(trees: &MerkleTrees, wanted: &[TreeId], file_count: u32) -> bool {
    let file = wanted.first().map(|(partition, _)| file_of(*partition, file_count));
    let (mut wanted_count, mut total_count) = (0, 0);
    for (partition, _, factor, item_count) in trees.stored_tables() {
        if Some(file_of(partition, file_count)) == file {
            total_count += item_count;
            wanted_count += wanted.binary_search(&(partition, factor)).map_or(0, |_| item_count);
        }
    }
    wanted_count * ROWS_PER_RANDOM_READ >= total_count
}

/// Builds the request for a page of a pass over these trees.
pub(crate) fn page_request(
    budget: &BackgroundBudget,
    trees: &[TreeId],
    row_ids: Range<u64>,
) -> FileScan {
    FileScan {
        partitions: trees.iter().map(|(partition, _)| *partition).collect(),
        row_ids,
        max_rows: Limit::TransferRows.or(budget.step_size(PAGE_ROWS, THROTTLED_PAGE_ROWS)),
        max_bytes: budget.sequential_batch_bytes(),
        precedes_deletion: false,
    }
}

/// Builds the requests that delete these rows and their hints. Submit them together, so that they share
/// a transaction.
pub(super) fn deletion_requests(
    rows: BTreeMap<Partition, Vec<(ItemKey, StateHash)>>,
) -> Vec<StoreRequest> {
    let request = |(partition, items)| StoreRequest::DeleteRows { partition, items, hints: true };
    rows.into_iter().map(request).collect()
}
