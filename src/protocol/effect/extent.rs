//! Size estimates of store replies.

use super::StoreReply;
use crate::exchange::bytes_of;

impl StoreReply {
    /// Returns the number of rows or leaves in the reply, and their approximate size in bytes.
    pub(crate) fn extent(&self) -> (usize, u64) {
        match self {
            StoreReply::Leaves { leaves, .. } => (leaves.len(), 0),
            StoreReply::Rows { rows, .. } => (rows.len(), bytes_of(rows)),
            StoreReply::Stretch(stretch) => {
                let sets = stretch.rows.iter().filter_map(|row| row.set.as_ref());
                let bytes = sets.map(|set| set.room_bytes() as u64).sum();
                (stretch.rows.len(), bytes)
            }
            StoreReply::Dropped(dropped) => (dropped.len(), 0),
            StoreReply::Changes(Some(stretch)) => {
                let sets = stretch.rows.iter().map(|row| row.set.room_bytes() as u64);
                (stretch.rows.len(), sets.sum())
            }
            _ => (0, 0),
        }
    }
}
