//! Size estimates of store replies.

use super::StoreReply;
use crate::anti_entropy::estimate_rows_bytes;

impl StoreReply {
    /// Returns the number of rows or leaves in the reply, and their approximate size in bytes.
    pub(crate) fn rows_and_bytes(&self) -> (usize, u64) {
        match self {
            StoreReply::MerkleLeaves { leaves, .. } => (leaves.len(), 0),
            StoreReply::ChildHashes(hashes) => (hashes.len(), 0),
            StoreReply::Rows { rows, .. } => (rows.len(), estimate_rows_bytes(rows)),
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
