//! Size estimates of store replies.

use super::StoreReply;
use crate::anti_entropy::{estimate_row_bytes, estimate_rows_bytes};
use crate::repair::storage_order::ROWS_PER_RANDOM_READ;

impl StoreReply {
    /// Returns the number of rows or leaves in the reply, and their approximate size in bytes. Rows
    /// that were read sequentially count as the equivalent number of random reads.
    pub(crate) fn rows_and_bytes(&self) -> (usize, u64) {
        match self {
            StoreReply::MerkleLeaves { leaves, .. } => (leaves.len(), 0),
            StoreReply::ChildHashes(hashes) => (hashes.len(), 0),
            StoreReply::Rows { rows, .. } => (rows.len(), estimate_rows_bytes(rows)),
            StoreReply::FileRows(page) => {
                let bytes = page.rows.iter().map(|row| estimate_row_bytes(&row.key, &row.set));
                (page.visited_count / ROWS_PER_RANDOM_READ as usize, bytes.sum())
            }
            StoreReply::ScanBatch(batch) => {
                let sets = batch.rows.iter().filter_map(|row| row.set.as_ref());
                let bytes = sets.map(|set| set.max_encoded_bytes() as u64).sum();
                (batch.rows.len(), bytes)
            }
            StoreReply::RowsDeleted(deleted_leaves) => (deleted_leaves.len(), 0),
            StoreReply::Changes(Some(batch)) => {
                let sets = batch.rows.iter().map(|row| row.set.max_encoded_bytes() as u64);
                (batch.rows.len(), sets.sum())
            }
            _ => (0, 0),
        }
    }
}
