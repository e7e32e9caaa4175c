//! Append-only tables whose rows each pack several small records, found through an index in memory.
//!
//! Idempotency keys are unordered, so a B-tree entry for each would dirty a random page per write.
//! Appending dirties one page per transaction, and looking up a new key reads none.
//!
//! A writer indexes a row before its commit. A reader may therefore get the id of a row that its
//! snapshot lacks, or that has other records after a rollback, and must check what it reads.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use rusqlite::Statement;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::strict::encoding;
use crate::row::RowDecodeError;

/// Maximum number of records in one row, all of which a lookup decodes.
pub const MAX_RECORDS_PER_ROW: usize = 16;

/// Encodes the records of a row, with a checksum that covers its id.
pub fn encode<T: Serialize>(row_id: i64, records: &[T], buffer: &mut Vec<u8>) {
    encoding::encode(&row_id.to_le_bytes(), &records, buffer);
}

/// Decodes what [`encode`] wrote.
pub fn decode<T: DeserializeOwned>(row_id: i64, bytes: &[u8]) -> Result<Vec<T>, RowDecodeError> {
    encoding::decode(&row_id.to_le_bytes(), bytes)
}

/// Reads a row with a statement that selects its bytes by id. A missing row has no records.
pub fn read<T: DeserializeOwned>(
    select: &mut Statement<'_>,
    row_id: i64,
) -> rusqlite::Result<Result<Vec<T>, RowDecodeError>> {
    match select.query([row_id])?.next()? {
        Some(row) => Ok(decode(row_id, row.get_ref(0)?.as_blob()?)),
        None => Ok(Ok(Vec::new())),
    }
}

/// Maps the hash `H` of a record's key to the rows `R` that may have it.
#[derive(Default)]
pub struct RowIndex<H, R> {
    newest_rows: HashMap<H, R>,
    /// The rows that a later one with the same hash has displaced, oldest first.
    older_rows: BTreeMap<H, Vec<R>>,
}

impl<H: Copy + Ord + Hash, R: Copy + Eq> RowIndex<H, R> {
    /// Records that `row` has a record with this hash.
    pub fn add(&mut self, hash: H, row: R) {
        if let Some(previous_row) = self.newest_rows.insert(hash, row)
            && previous_row != row
        {
            self.older_rows.entry(hash).or_default().push(previous_row);
        }
    }

    /// Reverts [`RowIndex::add`].
    pub fn remove(&mut self, hash: H, row: R) {
        let mut other_rows = self.older_rows.remove(&hash).unwrap_or_default();
        other_rows.retain(|other_row| *other_row != row);
        if self.newest_rows.get(&hash) == Some(&row) {
            match other_rows.pop() {
                Some(other_row) => self.newest_rows.insert(hash, other_row),
                None => self.newest_rows.remove(&hash),
            };
        }
        if !other_rows.is_empty() {
            self.older_rows.insert(hash, other_rows);
        }
    }

    /// Returns the rows for a hash, newest first.
    pub fn find(&self, hash: H) -> impl Iterator<Item = R> {
        self.newest_rows.get(&hash).into_iter().flat_map(move |newest_row| {
            let older_rows = self.older_rows.get(&hash).into_iter().flatten().rev();
            std::iter::once(newest_row).chain(older_rows).copied()
        })
    }
}
