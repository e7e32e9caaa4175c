//! Reads rows in the order of their ids: to recover the tail after a restart, and to scrub the file.
//!
//! A stored Merkle tree would hide whatever happens to the rows on disk. The scrub therefore checks:
//!
//! - Each row's checksum. The leaf of a corrupt row becomes 0, so anti-entropy fetches the item.
//! - The sum of the leaves in each block of row ids, against the sum that the writes have
//!   maintained. A difference means that rows were lost or reverted, and the index is rebuilt.
//! - That reads can find the row by its key. If not, its leaf is removed.
//!
//! Guarantees: a row that changes during the scrub counts exactly once, and a restart repeats at
//! most [`ROWS_PER_SAVE`] rows.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::merkle::MerkleHash;
use kinfold_protocol::effect::{ScrubProgress, ScrubReport};
use serde::{Deserialize, Serialize};

use super::entry::{self, Entry, Kind, RowFacts, RowId, RowKeys};
use super::storage::{self, BLOCK_SUMS_KEY, IndexResult, ScannedRow};
use super::{IndexError, Manifest, RowStorage, StorageMut, Transaction, View};

/// Approximate limit on the row bytes per step, which blocks the file's writes: for tens of
/// milliseconds at this size if the cache is cold.
const MAX_STEP_BYTES: usize = 4 << 20;
/// Number of rows after which the scrub stores its position, at the cost of a commit.
const ROWS_PER_SAVE: usize = 1_024;
/// Looking up a key is a random read, so a pass over a file of more than one block checks only one
/// in this many keys, and different ones each time. That still finds a damaged page of keys at once.
const KEY_CHECK_STRIDE: u64 = 16;

/// The sum of the flushed leaves in each non-empty block of row ids.
type BlockSums = BTreeMap<u64, MerkleHash>;

/// The progress of the scrub, as far as it survives a restart.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ScrubPosition {
    pass: u64,
    next_id: RowId,
    /// The end of this pass, which is the end of a block. It is 0 before the pass starts. Newer rows
    /// wait for the next pass, so that inserts cannot delay this one forever.
    end_id: RowId,
}

/// The progress of the scrub.
#[derive(Clone, Debug)]
pub struct Scrub {
    position: ScrubPosition,
    /// The first row id of the current block.
    block_start: RowId,
    /// The sum of the leaves from `block_start` to the position, or `None` if the scrub resumed
    /// within the block.
    block_sum: Option<u128>,
    /// Whether the block is being read again after a mismatch, now with a check of every key.
    is_retry: bool,
    unsaved_rows: usize,
}

impl Scrub {
    /// Continues at the stored position.
    pub(super) fn resume(manifest: &Manifest) -> Self {
        Scrub::at(manifest.scrub_position, manifest.block_rows)
    }

    fn at(position: ScrubPosition, block_rows: u64) -> Self {
        let block_start = position.next_id - position.next_id % block_rows;
        let block_sum = (block_start == position.next_id).then_some(0);
        Scrub { position, block_start, block_sum, is_retry: false, unsaved_rows: 0 }
    }

    fn add_to_sum(&mut self, hash: u128) {
        self.block_sum = self.block_sum.map(|sum| sum.wrapping_add(hash));
    }

    /// Accounts for a change to a row that the scrub may have read already.
    pub(super) fn on_change(&mut self, entry: &Entry) {
        if is_leaf_in(entry, &(self.block_start..self.position.next_id)) {
            self.add_to_sum(entry.sum);
        }
    }
}

fn is_leaf_in(entry: &Entry, row_ids: &Range<RowId>) -> bool {
    entry.key.kind == Kind::Leaf && row_ids.contains(&entry.key.row_id)
}

/// Adds flushed entries to the stored sums of their blocks.
pub fn add_to_block_sums<S: StorageMut>(
    storage: &mut S,
    entries: &[Entry],
    block_rows: u64,
) -> IndexResult<(), S> {
    let mut sums: BlockSums = storage::get(storage, BLOCK_SUMS_KEY)?.unwrap_or_default();
    for entry in entries.iter().filter(|entry| entry.key.kind == Kind::Leaf) {
        let sum = sums.entry(entry.key.row_id / block_rows).or_default();
        sum.0 = sum.0.wrapping_add(entry.sum);
    }
    sums.retain(|_, sum| sum.0 != 0);
    storage::put(storage, BLOCK_SUMS_KEY, &sums)
}

/// The result of checking a row.
enum RowStatus {
    Intact(RowFacts),
    Corrupt,
    /// Reads of the row's key do not find this row, so it is not part of the replica.
    Unlisted,
}

impl<S: RowStorage> Transaction<'_, S> {
    fn read_rows(&mut self, from: RowId, max_rows: usize) -> IndexResult<Vec<ScannedRow>, S> {
        self.storage.read_rows(from, max_rows.max(1), MAX_STEP_BYTES).map_err(IndexError::Storage)
    }

    /// Checks a row, and its key if `checks_key` is set. Returns `None` if the key is unreadable.
    fn check_row(
        &mut self,
        row: &ScannedRow,
        checks_key: bool,
    ) -> IndexResult<Option<(RowKeys, RowStatus)>, S> {
        let Some((partition, key)) = &row.item else {
            return Ok(None);
        };
        let mut status = row.facts.map_or(RowStatus::Corrupt, RowStatus::Intact);
        // The corrupt part of a row may be its key.
        if checks_key || row.facts.is_none() {
            let listed_id = self.storage.find_row(*partition, key).map_err(IndexError::Storage)?;
            if listed_id != Some(row.id) {
                status = RowStatus::Unlisted;
            }
            // A newer row of the same item is the result of an earlier repair.
            if listed_id.is_none_or(|listed_id| listed_id < row.id) {
                self.storage.on_unlisted_row();
            }
        }
        Ok(Some((RowKeys::new(*partition, key, row.id), status)))
    }

    /// Adds the next rows of the tail to the buffer, and returns their number.
    pub(super) fn recover_rows(&mut self, max_rows: usize) -> IndexResult<usize, S> {
        let rows = self.read_rows(self.state.recovered_below, max_rows)?;
        for row in &rows {
            match self.check_row(row, false)? {
                Some((keys, RowStatus::Intact(facts))) => {
                    keys.push_difference(None, Some(facts), &mut self.new_entries);
                    self.state.tail_bytes += facts.size_bytes as u64;
                }
                Some((keys, RowStatus::Corrupt)) => self.new_entries.push(keys.leaf(None)),
                Some((_, RowStatus::Unlisted)) | None => {}
            }
        }
        self.state.recovered_below = rows.last().map_or(RowId::MAX, |row| row.id + 1);
        self.state.earn_merge_credit(self.new_entries.len());
        Ok(rows.len())
    }

    /// Replaces a row's leaf, or removes it if `leaf` is `None`. Returns whether that was a change.
    fn correct_leaf(&mut self, keys: &RowKeys, leaf: Option<Entry>) -> IndexResult<bool, S> {
        let view = View::new(&self.state.manifest.runs, self.buffer, keys.leaf_key().partition);
        let old_entries = view.row_entries(self.storage, keys)?.into_iter();
        let old_leaf = old_entries.filter(|entry| entry.key.kind == Kind::Leaf);
        let mut entries: Vec<Entry> = old_leaf.map(Entry::negated).chain(leaf).collect();
        entry::sort_and_sum(&mut entries);
        self.state.write_journal(self.storage, &entries).map_err(IndexError::Storage)?;
        self.state.count_changes(&entries);
        self.new_entries.extend(&entries);
        Ok(!entries.is_empty())
    }

    /// Sets the leaves of the partition's known corrupt rows to 0, and returns their keys.
    pub(super) fn exclude_corrupt_rows(
        &mut self,
        partition: Partition,
    ) -> IndexResult<Vec<ItemKey>, S> {
        let rows = self.storage.corrupt_rows(partition).map_err(IndexError::Storage)?;
        for (key, row_id) in &rows {
            let keys = RowKeys::new(partition, key, *row_id);
            self.correct_leaf(&keys, Some(keys.leaf(None)))?;
        }
        Ok(rows.into_iter().map(|(key, _)| key).collect())
    }

    /// Scrubs up to `max_rows` rows of the current block, and verifies a completed block.
    pub(super) fn scrub(
        &mut self,
        max_rows: usize,
        file_count: u32,
    ) -> IndexResult<ScrubReport, S> {
        let mut report = ScrubReport {
            progress: ScrubProgress::IndexRebuilding,
            file_count,
            file_bytes: self.storage.size_bytes().map_err(IndexError::Storage)?,
            rows_read: 0,
            bytes_read: 0,
            damaged_partitions: Default::default(),
        };
        if !self.state.is_recovered() {
            return Ok(report);
        }
        // Finish the merges that the last writes have started.
        self.merge_step()?;

        let block_rows = self.state.manifest.block_rows;
        if self.state.scrub.position.end_id == 0 {
            let last_id = self.storage.last_row_id().map_err(IndexError::Storage)?;
            self.state.scrub.position.end_id = (last_id + 1).next_multiple_of(block_rows);
        }
        let ScrubPosition { next_id, end_id, .. } = self.state.scrub.position;
        let block_end = end_id.min(self.state.scrub.block_start + block_rows);
        let rows = self.read_rows(next_id, max_rows)?;
        let (rows, later_rows) = rows.split_at(rows.partition_point(|row| row.id < block_end));
        for row in rows {
            self.scrub_row(row, &mut report)?;
        }
        report.progress = match later_rows.first() {
            Some(row) => self.finish_block(end_id.min(row.id - row.id % block_rows))?,
            None if rows.is_empty() => self.finish_block(end_id)?,
            None => ScrubProgress::Running,
        };
        if self.state.scrub.unsaved_rows >= ROWS_PER_SAVE {
            self.state.manifest.scrub_position = self.state.scrub.position;
            self.state.scrub.unsaved_rows = 0;
        }
        Ok(report)
    }

    fn scrub_row(&mut self, row: &ScannedRow, report: &mut ScrubReport) -> IndexResult<(), S> {
        let Scrub { position: ScrubPosition { pass, end_id, .. }, is_retry, .. } = self.state.scrub;
        let checks_key = is_retry
            || end_id <= self.state.manifest.block_rows
            || (row.id + pass).is_multiple_of(KEY_CHECK_STRIDE);
        if let Some((keys, status)) = self.check_row(row, checks_key)? {
            let is_damaged = match status {
                RowStatus::Intact(facts) => {
                    self.state.scrub.add_to_sum(keys.leaf(Some(facts.state_hash)).sum);
                    false
                }
                RowStatus::Corrupt => {
                    self.correct_leaf(&keys, Some(keys.leaf(None))).map(|_| true)?
                }
                RowStatus::Unlisted => self.correct_leaf(&keys, None)?,
            };
            report.damaged_partitions.extend(is_damaged.then_some(keys.leaf_key().partition));
        }
        report.rows_read += 1;
        report.bytes_read += row.facts.map_or(0, |facts| facts.size_bytes as u64);
        self.state.scrub.position.next_id = row.id + 1;
        self.state.scrub.unsaved_rows += 1;
        Ok(())
    }

    /// Verifies the current block and the empty ones that follow it, and continues at `next_id`.
    fn finish_block(&mut self, next_id: RowId) -> IndexResult<ScrubProgress, S> {
        let Scrub { position, block_start, block_sum, is_retry, unsaved_rows } = self.state.scrub;
        let block_rows = self.state.manifest.block_rows;
        let scrub_at = |position| Scrub { unsaved_rows, ..Scrub::at(position, block_rows) };
        if let Some(block_sum) = block_sum
            && block_sum != self.indexed_sum(block_start..next_id)?
        {
            if is_retry {
                tracing::error!(
                    first_row = block_start,
                    "rows were lost or changed on disk; rebuilding the leaf index, so that anti-entropy restores them. Check the disk"
                );
                return self.reset().map(|()| ScrubProgress::IndexRebuilding);
            }
            // An unlisted row whose key was not checked also causes a difference.
            let position = ScrubPosition { next_id: block_start, ..position };
            self.state.scrub = Scrub { is_retry: true, ..scrub_at(position) };
            return Ok(ScrubProgress::Running);
        }
        if next_id < position.end_id {
            self.state.scrub = scrub_at(ScrubPosition { next_id, ..position });
            return Ok(ScrubProgress::Running);
        }
        self.state.scrub =
            scrub_at(ScrubPosition { pass: position.pass + 1, ..Default::default() });
        if self.state.manifest.scrub_position.next_id > 0 {
            self.state.manifest.scrub_position = self.state.scrub.position;
        }
        self.state.scrub.unsaved_rows = 0;
        Ok(ScrubProgress::PassComplete)
    }

    /// Returns the sum of the indexed leaves in a range of whole blocks.
    fn indexed_sum(&self, row_ids: Range<RowId>) -> IndexResult<u128, S> {
        let block_rows = self.state.manifest.block_rows;
        let sums: BlockSums = storage::get(self.storage, BLOCK_SUMS_KEY)?.unwrap_or_default();
        let flushed = sums.range(row_ids.start / block_rows..row_ids.end / block_rows);
        let buffered = self.buffer.iter().chain(&self.new_entries);
        let buffered = buffered.filter(|entry| is_leaf_in(entry, &row_ids));
        let sums = flushed.map(|(_, sum)| sum.0).chain(buffered.map(|entry| entry.sum));
        Ok(sums.fold(0, u128::wrapping_add))
    }
}
