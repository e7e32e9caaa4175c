//! The deduplication table of the Raft groups: stored responses by request id.
//!
//! The responses are stored in [packed rows](crate::sqlite::packed_rows).
//!
//! Guarantees:
//! - A lookup is at least as recent as any item that the reader has read before it.
//! - Each response takes about 30 bytes of memory and 50 bytes on disk, plus 80 bytes of memory per
//!   row.
//! - After responses expire, each new row triggers garbage collection of two old rows, so the table
//!   is at most twice its live size.
//! - While any row is corrupt, no request is reported as new.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use kinfold_causality::id::Partition;
use kinfold_protocol::effect::StoreError;
use kinfold_strict::entry::DedupRecord;
use kinfold_strict::request::StrictRequestId;
use rusqlite::{Connection, OptionalExtension};

use crate::row::RowDecodeError;
use crate::sqlite::hasher::KeyedHasher;
use crate::sqlite::packed_rows::{self, MAX_RECORDS_PER_ROW, RowIndex};
use crate::sqlite::write_path::statements::PreparedStatements;

/// Determines when a corrupt deduplication row, whose timestamps are unreadable, is deleted: once a
/// row written at least this many rows later has expired.
const CORRUPT_ROW_EXPIRY_DISTANCE: i64 = 64;
/// Maximum bytes of the deduplication table scanned per Raft snapshot page, including other Raft
/// groups' records. Larger pages delay WAL checkpoints; smaller pages cost the receiver more
/// fsyncs.
const MAX_PAGE_READ_BYTES: usize = 2 << 20;
/// Maximum number of in-memory index entries examined per snapshot page. Bounds how long the index
/// lock blocks the writer thread.
const MAX_PAGE_SCANNED_ROWS: usize = 32_768;

/// Bitmap of the Raft groups that may have responses in a row. Groups share bits, modulo 256.
type GroupBitmap = [u64; 4];

/// Returns the index of the group's word in a [`GroupBitmap`], and its bit there.
fn group_bit(group: Partition) -> (usize, u64) {
    (group.0 as usize / 64 % 4, 1 << (group.0 % 64))
}

/// The responses packed into one row of the deduplication table, each with its Raft group.
type ResponseBatch = Vec<(Partition, DedupRecord)>;

#[derive(Default)]
struct DedupIndex {
    /// Expiry cutoff time of each Raft group in the file. A stored response has expired if its
    /// request was first sent before the cutoff.
    expiry_cutoffs_us: BTreeMap<Partition, u64>,
    /// Counts updates to the expiry cutoffs of stored responses. A change in this count triggers
    /// garbage collection.
    cutoff_update_count: u64,
    /// The row id of each stored response, by hash of Raft group and request id.
    rows: RowIndex<u64, i64>,
    /// The Raft groups present in each row, so that a snapshot of one group can skip unrelated
    /// rows.
    groups_by_row: BTreeMap<i64, GroupBitmap>,
    /// The rows that failed to decode, with their errors.
    corrupt_rows: BTreeMap<i64, StoreError>,
}

/// In-memory index of the on-disk request deduplication table. Only the writer thread modifies it.
#[derive(Default)]
pub struct DedupTable {
    hasher: KeyedHasher,
    index: RwLock<DedupIndex>,
}

fn decode_error(row: i64, corruption: &RowDecodeError) -> StoreError {
    let message = format!("row {row} of the deduplication table: {corruption}");
    if corruption.is_newer_format() {
        StoreError::Io(message)
    } else {
        StoreError::Corrupt(message)
    }
}

impl DedupIndex {
    /// Records which Raft groups have responses in a deduplication row. Adds to any existing bitmap
    /// for the row id, because an id can be reused after a rollback.
    fn add_row(&mut self, row_id: i64, batch: &[(Partition, DedupRecord)]) {
        let group_bitmap = self.groups_by_row.entry(row_id).or_default();
        for (word, bit) in batch.iter().map(|(group, _)| group_bit(*group)) {
            group_bitmap[word] |= bit;
        }
    }

    fn remove_row(&mut self, row_id: i64) {
        self.groups_by_row.remove(&row_id);
        self.corrupt_rows.remove(&row_id);
    }

    /// Returns the ids of the next deduplication rows that may hold responses of the Raft group.
    /// Also returns the row id to resume after (`None` at the end).
    fn candidate_rows(&self, group: Partition, after_row_id: i64) -> (Vec<i64>, Option<i64>) {
        let later_rows =
            self.groups_by_row.range((Bound::Excluded(after_row_id), Bound::Unbounded));
        let (mut rows, (word, bit)) = (Vec::new(), group_bit(group));
        for (scanned_count, (row, group_bitmap)) in (1..).zip(later_rows) {
            if group_bitmap[word] & bit != 0 {
                rows.push(*row);
            }
            if scanned_count == MAX_PAGE_SCANNED_ROWS {
                return (rows, Some(*row));
            }
        }
        (rows, None)
    }

    fn is_unexpired(&self, group: Partition, response: &DedupRecord) -> bool {
        let cutoff_us = self.expiry_cutoffs_us.get(&group);
        cutoff_us.is_none_or(|cutoff_us| response.sent_us >= *cutoff_us)
    }
}

impl DedupTable {
    fn read(&self) -> RwLockReadGuard<'_, DedupIndex> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, DedupIndex> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn hash(&self, group: Partition, request_id: StrictRequestId) -> u64 {
        self.hasher.hash_one((group, request_id))
    }

    /// Builds the in-memory index by reading the entire deduplication table.
    pub fn load(&self, connection: &Connection) -> rusqlite::Result<()> {
        let mut select = connection.prepare("SELECT id, answers FROM answers ORDER BY id")?;
        let mut rows = select.query([])?;
        let mut index = self.write();
        while let Some(sql_row) = rows.next()? {
            let row_id = sql_row.get(0)?;
            let batch: ResponseBatch = match packed_rows::decode(
                row_id,
                sql_row.get_ref(1)?.as_blob()?,
            ) {
                Ok(batch) => batch,
                Err(corruption) => {
                    let corruption = decode_error(row_id, &corruption);
                    tracing::error!(damage = %corruption, "strict tables cannot deduplicate all retries");
                    index.corrupt_rows.insert(row_id, corruption);
                    index.groups_by_row.insert(row_id, [u64::MAX; 4]);
                    continue;
                }
            };
            index.add_row(row_id, &batch);
            for (group, response) in batch {
                index.rows.add(self.hash(group, response.request_id), row_id);
            }
        }
        Ok(())
    }

    /// Returns true if there are unreadable rows and all of them are corrupt, as opposed to written
    /// by a newer release.
    pub fn has_corrupt_rows(&self) -> bool {
        let index = self.read();
        let mut corrupt_rows = index.corrupt_rows.values();
        let is_corrupt = |corruption: &StoreError| matches!(corruption, StoreError::Corrupt(_));
        !index.corrupt_rows.is_empty() && corrupt_rows.all(is_corrupt)
    }

    /// Deletes the unreadable rows. The Raft groups then fetch the responses from other members.
    pub fn delete_corrupt_rows(&self, connection: &Connection) -> rusqlite::Result<()> {
        let corrupt_rows = std::mem::take(&mut self.write().corrupt_rows);
        for row_id in corrupt_rows.into_keys() {
            self.write().remove_row(row_id);
            connection.execute("DELETE FROM answers WHERE id = ?1", [row_id])?;
        }
        Ok(())
    }

    /// Updates the response expiry cutoffs of the given Raft groups. Call it after the commit.
    pub fn update_cutoffs(&self, groups: Vec<(Partition, u64)>) {
        if !groups.is_empty() {
            let mut index = self.write();
            index.expiry_cutoffs_us.extend(groups);
            index.cutoff_update_count += 1;
        }
    }

    /// Returns whether the store contains the Raft group.
    pub fn has_group(&self, group: Partition) -> bool {
        self.read().expiry_cutoffs_us.contains_key(&group)
    }

    /// Returns true if the Raft group exists and definitely has no stored response for this request
    /// id. Checks only the in-memory index.
    pub fn is_new_request(&self, group: Partition, request_id: StrictRequestId) -> bool {
        let index = self.read();
        index.expiry_cutoffs_us.contains_key(&group)
            && index.corrupt_rows.is_empty()
            && index.rows.find(self.hash(group, request_id)).next().is_none()
    }

    /// Returns the stored response for a request id, or `None` if there is no unexpired response.
    /// Call this after reading the item, so that the result is at least as recent as the item.
    pub fn find(
        &self,
        connection: &Connection,
        group: Partition,
        request_id: StrictRequestId,
    ) -> rusqlite::Result<Result<Option<DedupRecord>, StoreError>> {
        let hash = self.hash(group, request_id);
        let index = self.read();
        let row_ids = Vec::from_iter(index.rows.find(hash));
        if row_ids.is_empty() {
            return Ok(index.corrupt_rows.values().next().cloned().map_or(Ok(None), Err));
        }
        drop(index);
        let mut select = connection.prepare_cached("SELECT answers FROM answers WHERE id = ?1")?;
        for row_id in row_ids {
            let batch: ResponseBatch = match packed_rows::read(&mut select, row_id)? {
                Ok(batch) => batch,
                Err(corruption) => return Ok(Err(decode_error(row_id, &corruption))),
            };
            let matches_request = |(response_group, response): &(Partition, DedupRecord)| {
                (*response_group, response.request_id) == (group, request_id)
            };
            if let Some((_, response)) = batch.into_iter().rfind(matches_request) {
                let is_unexpired = self.read().is_unexpired(group, &response);
                return Ok(Ok(is_unexpired.then_some(response)));
            }
        }
        Ok(Ok(None))
    }
}

/// A page of stored responses, and the row id to resume after (`None` at the end).
type ResponsePage = (Vec<DedupRecord>, Option<i64>);

impl DedupTable {
    /// Reads about `max_bytes` of a Raft group's unexpired responses from the rows following
    /// `after`.
    pub fn read_page(
        &self,
        connection: &Connection,
        group: Partition,
        after: i64,
        max_bytes: usize,
    ) -> rusqlite::Result<Result<ResponsePage, StoreError>> {
        let _snapshot = connection.unchecked_transaction()?;
        let mut select = connection.prepare_cached("SELECT answers FROM answers WHERE id = ?1")?;
        let (row_ids, resume_after_row_id) = self.read().candidate_rows(group, after);
        let (mut responses, mut scanned_bytes, mut page_bytes) = (Vec::new(), 0, 0);
        for row_id in row_ids {
            // Skip a missing row: it was either committed after this page's snapshot or
            // garbage-collected.
            let mut sql_row = select.query([row_id])?;
            let Some(sql_row) = sql_row.next()? else { continue };
            let bytes = sql_row.get_ref(0)?.as_blob()?;
            let batch: ResponseBatch = match packed_rows::decode(row_id, bytes) {
                Ok(batch) => batch,
                Err(corruption) => return Ok(Err(decode_error(row_id, &corruption))),
            };
            let (previous_len, average_bytes) = (responses.len(), bytes.len() / batch.len().max(1));
            let index = self.read();
            let group_responses =
                batch.into_iter().filter(|(response_group, _)| *response_group == group);
            let unexpired_responses =
                group_responses.filter(|(_, response)| index.is_unexpired(group, response));
            responses.extend(unexpired_responses.map(|(_, response)| response));
            scanned_bytes += bytes.len();
            page_bytes += (responses.len() - previous_len) * average_bytes;
            if scanned_bytes >= MAX_PAGE_READ_BYTES || page_bytes > max_bytes {
                return Ok(Ok((responses, Some(row_id))));
            }
        }
        Ok(Ok((responses, resume_after_row_id)))
    }
}

/// Writer-side state for appending to and garbage-collecting the deduplication table.
#[derive(Debug, Default)]
pub struct DedupWriter {
    next_row_id: i64,
    gc_pass: Option<DedupGcPass>,
    /// The value of `DedupIndex::cutoff_update_count` when the last garbage collection pass
    /// started. The next pass starts when that count changes.
    last_cutoff_update_count: u64,
}

/// Progress of a garbage collection pass that removes expired responses, oldest row first.
#[derive(Debug, Default)]
pub struct DedupGcPass {
    /// Id of the last row that this garbage collection pass has visited.
    last_visited_row_id: i64,
    /// Id of the first corrupt row found and not yet deleted by this garbage collection pass.
    corrupt_row_id: Option<i64>,
}

impl DedupWriter {
    /// Creates a writer that appends after the last row of the deduplication table.
    pub fn new(connection: &Connection) -> rusqlite::Result<Self> {
        let max_row_id: Option<i64> =
            connection.query_row("SELECT max(id) FROM answers", [], |row| row.get(0))?;
        Ok(DedupWriter {
            next_row_id: max_row_id.unwrap_or_default() + 1,
            ..DedupWriter::default()
        })
    }

    /// Appends responses to the deduplication table, and incrementally garbage-collects expired
    /// ones.
    pub fn insert_responses(
        &mut self,
        statements: &mut PreparedStatements<'_>,
        table: &DedupTable,
        responses: &[(Partition, DedupRecord)],
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        for batch in responses.chunks(MAX_RECORDS_PER_ROW) {
            let row_id = self.next_row_id;
            packed_rows::encode(row_id, batch, buffer);
            let insert = statements.insert_dedup_row.get()?;
            insert.execute((row_id, &buffer[..]))?;
            self.next_row_id += 1;
            // Index the row before the commit makes it visible to readers.
            let mut index = table.write();
            index.add_row(row_id, batch);
            for (group, response) in batch {
                index.rows.add(table.hash(*group, response.request_id), row_id);
            }
            if self.gc_pass.is_none() && self.last_cutoff_update_count != index.cutoff_update_count
            {
                self.last_cutoff_update_count = index.cutoff_update_count;
                self.gc_pass = Some(DedupGcPass::default());
            }
            drop(index);
            // Garbage-collect two old rows per inserted row, so that collection outpaces insertion.
            for _ in 0..2 {
                if let Some(gc_pass) = &mut self.gc_pass
                    && !gc_pass.collect_next_row(statements, table, buffer)?
                {
                    self.gc_pass = None;
                }
            }
        }
        Ok(())
    }
}

impl DedupGcPass {
    /// Removes the expired responses from the next row, if more than half have expired. Returns
    /// false at the end of the table.
    pub fn collect_next_row(
        &mut self,
        statements: &mut PreparedStatements<'_>,
        table: &DedupTable,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<bool> {
        let next_row = statements.select_next_dedup_row.get()?;
        let next_row: Option<(i64, Vec<u8>)> = next_row
            .query_row([self.last_visited_row_id], |row| Ok((row.get(0)?, row.get(1)?)))
            .optional()?;
        let Some((row, bytes)) = next_row else {
            return Ok(false);
        };
        self.last_visited_row_id = row;
        let Ok(batch) = packed_rows::decode(row, &bytes) else {
            self.corrupt_row_id = self.corrupt_row_id.or(Some(row));
            return Ok(true);
        };
        let mut index = table.write();
        let (live_responses, expired_responses): (ResponseBatch, ResponseBatch) =
            batch.into_iter().partition(|(group, response)| index.is_unexpired(*group, response));
        if expired_responses.len() <= live_responses.len() {
            return Ok(true);
        }
        for (group, response) in &expired_responses {
            index.rows.remove(table.hash(*group, response.request_id), row);
        }
        let connection = statements.connection;
        if !live_responses.is_empty() {
            packed_rows::encode(row, &live_responses, buffer);
            return connection
                .prepare_cached("UPDATE answers SET answers = ?2 WHERE id = ?1")?
                .execute((row, &buffer[..]))
                .map(|_| true);
        }
        let expired_corrupt_row = self
            .corrupt_row_id
            .take_if(|corrupt_id| *corrupt_id + CORRUPT_ROW_EXPIRY_DISTANCE <= row);
        let mut delete = connection.prepare_cached("DELETE FROM answers WHERE id = ?1")?;
        for row in expired_corrupt_row.into_iter().chain([row]) {
            delete.execute([row])?;
            index.remove_row(row);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paging_returns_each_row_of_the_group_exactly_once() {
        let row_count = 3 * MAX_PAGE_SCANNED_ROWS as i64 - 1;
        let rows = (1..=row_count).map(|row| (row, [1 << (row % 4), 0, 0, 0]));
        let index = DedupIndex { groups_by_row: rows.collect(), ..DedupIndex::default() };
        let (mut returned_rows, mut next_cursor, mut page_count) = (Vec::new(), Some(0), 0);
        while let Some(after) = next_cursor {
            let rows;
            (rows, next_cursor) = index.candidate_rows(Partition(0), after);
            returned_rows.extend(rows);
            page_count += 1;
        }
        assert!(returned_rows.into_iter().eq((4..=row_count).step_by(4)));
        assert_eq!(page_count, 3);
    }
}
