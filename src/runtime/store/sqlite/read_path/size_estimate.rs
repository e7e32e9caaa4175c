//! Estimates the size of a Raft group from its keys and a sample of its rows.
//!
//! Guarantees: the number of rows read grows only logarithmically, and no snapshot stays open for long.

use std::ops::ControlFlow;

use kinfold_protocol::effect::StoreReply;
use kinfold_protocol::scan::KeyRange;
use kinfold_strict::storage::StrictStoreReply;

use super::scanner::{PartitionScanner, RowLookup};

/// Number of keys per read transaction, which takes some milliseconds and delays WAL checkpoints.
const KEYS_PER_SNAPSHOT: usize = if cfg!(test) { 100 } else { 32_768 };
/// A sampled row stands for at most this share of the keys before it. A million keys need 650 samples.
const SAMPLE_DIVISOR: usize = 64;

impl PartitionScanner<'_> {
    /// Estimates the size of the group's keys and rows, up to `max_bytes`.
    pub fn estimate_size(&mut self, max_bytes: u64) -> rusqlite::Result<StoreReply> {
        let (mut group_bytes, mut row_bytes, mut key_count, mut next_sample) = (0, 0, 0, 0);
        let (mut last_key, mut is_done) = (None, false);
        while !is_done && group_bytes < max_bytes {
            let (range, end_count) =
                (KeyRange::after(last_key.as_ref()), key_count + KEYS_PER_SNAPSHOT);
            is_done =
                self.for_each_key(&range, false, KEYS_PER_SNAPSHOT, |scanner, location, key| {
                    if key_count == end_count || group_bytes >= max_bytes {
                        return Ok(ControlFlow::Break(()));
                    }
                    if key_count == next_sample {
                        next_sample += 1 + key_count / SAMPLE_DIVISOR;
                        if let RowLookup::Row(bytes) =
                            scanner.read_row(location, &key, |row| Ok(row.len()))?
                        {
                            row_bytes = bytes;
                        }
                    }
                    group_bytes += (key.as_bytes().len() + row_bytes) as u64;
                    (key_count, last_key) = (key_count + 1, Some(key));
                    Ok(ControlFlow::Continue(()))
                })?;
        }
        Ok(StoreReply::Strict(StrictStoreReply::SizeEstimate {
            group_bytes: group_bytes.min(max_bytes),
            free_disk_bytes: self.shared.disk_space.free_bytes(),
        }))
    }
}
