//! The sorted runs of the leaf index: reading, flushing and merging.
//!
//! A flush writes the buffer as a *recent* run. Once there are enough of those, a merge combines
//! them and adds their entries to the [stored trees](super::trees). Older runs are merged whenever
//! one is no larger than all smaller ones together, which keeps their number logarithmic.
//!
//! A merge advances in key order, in short transactions. Each moves entries from the inputs to the
//! output, so the sum over all runs never changes, and a restart resumes the merge.

use std::ops::RangeInclusive;
use std::sync::Arc;

use kinfold_causality::limits::Limit;
use serde::{Deserialize, Serialize};

use super::buffer::Buffer;
use super::entry::{self, Entry, Key};
use super::storage::{self, CHUNK_PREFIX, IndexResult};
use super::{IndexError, MAX_TAIL_BYTES, State, Storage, StorageMut, Transaction, scrub, trees};

/// Approximate size of a chunk. It fits in one database page, which a lookup reads per run.
const CHUNK_BYTES: usize = 3_900;
/// Number of recent runs that triggers their merge. A restart reads all of them, but every merge
/// rewrites the stored trees.
const MAX_RECENT_RUNS: usize = 16;
/// Number of merge steps that process as many entries as a full buffer has. A step takes about 3 ms.
const MERGE_STEPS_PER_BUFFER: usize = 8;
/// Entries that merges may process per new entry. In a file with 100 million rows, an entry is
/// merged about ten times, so merges keep up without blocking writes for long.
const MERGE_CREDIT_PER_ENTRY: usize = 32;
/// All runs are merged once they have this many times the entries that would remain, for example
/// after a table was dropped.
const MAX_SPACE_AMPLIFICATION: u64 = 4;

/// A sorted sequence of entries, stored in chunks.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Run {
    id: u64,
    entry_count: u64,
    /// Whether the stored trees lack this run's entries.
    pub is_recent: bool,
    /// The run that this one is being merged into.
    output: Option<u64>,
    /// Entries before this key have moved to the output, even if their chunk still exists.
    start: Key,
}

/// Returns the key of a run's chunk that ends at `last_key`.
fn chunk_key(run_id: u64, last_key: &Key) -> Vec<u8> {
    let mut bytes = vec![CHUNK_PREFIX];
    bytes.extend_from_slice(&run_id.to_be_bytes());
    last_key.append_to(&mut bytes);
    bytes
}

/// A position in one run, or in the buffer.
struct Cursor {
    /// The run that has further chunks, if any.
    run_id: Option<u64>,
    chunk: Arc<Vec<Entry>>,
    index: usize,
    /// The smallest key that may still be returned.
    start: Key,
}

impl Cursor {
    /// Returns the first entry at or after `from`, which must not decrease between calls.
    fn seek<S: Storage>(&mut self, storage: &S, from: Key) -> IndexResult<Option<&Entry>, S> {
        let from = from.max(self.start);
        if self.chunk.get(self.index).is_none_or(|entry| entry.key < from) {
            if self.chunk.last().is_none_or(|last| last.key < from)
                && let Some(run_id) = self.run_id
            {
                let keys = chunk_key(run_id, &from)..chunk_key(run_id, &Key::MAX);
                let groups = storage::first_in(storage, &keys.start[..]..&keys.end[..])?;
                self.run_id = groups.as_ref().map(|_| run_id);
                self.chunk = Arc::new(groups.map(entry::from_groups).unwrap_or_default());
                self.index = 0;
            }
            // A sequential scan needs the next entry, so try that before a binary search.
            self.index += match &self.chunk[self.index..] {
                [first, second, ..] if first.key < from && from <= second.key => 1,
                rest => rest.partition_point(|entry| entry.key < from),
            };
        }
        Ok(self.chunk.get(self.index))
    }
}

/// Reads the sum of several runs and buffered entries, in key order.
pub struct Scan<'a, S> {
    storage: &'a S,
    cursors: Vec<Cursor>,
    /// The smallest key that has not been returned or skipped.
    position: Key,
}

impl<'a, S: Storage> Scan<'a, S> {
    /// Starts a scan at the smallest key. `buffered` must be sorted.
    pub fn new<'r>(
        storage: &'a S,
        runs: impl Iterator<Item = &'r Run>,
        buffered: Arc<Vec<Entry>>,
    ) -> Self {
        let cursor = |run_id, chunk, start| Cursor { run_id, chunk, index: 0, start };
        let cursors = runs.map(|run| cursor(Some(run.id), Arc::default(), run.start));
        let cursors = cursors.chain([cursor(None, buffered, Key::MIN)]).collect();
        Scan { storage, cursors, position: Key::MIN }
    }

    /// Returns the next entry in `keys` without consuming it, or `None` if there is none. The entry
    /// is zero if its parts cancel out. A scan cannot return to keys that it has skipped.
    pub fn peek(&mut self, keys: &RangeInclusive<Key>) -> IndexResult<Option<Entry>, S> {
        self.position = self.position.max(*keys.start());
        let mut sum: Option<Entry> = None;
        for cursor in &mut self.cursors {
            match (cursor.seek(self.storage, self.position)?, &mut sum) {
                (Some(entry), Some(sum)) if entry.key == sum.key => sum.add(entry),
                (Some(entry), sum) if sum.is_none_or(|sum| entry.key < sum.key) => {
                    *sum = Some(*entry)
                }
                _ => {}
            }
        }
        Ok(sum.filter(|entry| entry.key <= *keys.end()))
    }

    /// Consumes and returns the entry that [`Scan::peek`] would return.
    pub fn next(&mut self, keys: &RangeInclusive<Key>) -> IndexResult<Option<Entry>, S> {
        let entry = self.peek(keys)?;
        if let Some(Entry { key, .. }) = entry {
            self.position = Key { row_id: key.row_id + 1, ..key };
        }
        Ok(entry)
    }
}

impl State {
    /// Returns whether the buffer, the journal or the tail has reached its limit.
    pub(super) fn needs_flush(&self, buffer: &mut Buffer, max_entries: usize) -> bool {
        buffer.is_full(max_entries)
            || self.journaled_entries >= max_entries
            || self.tail_bytes >= MAX_TAIL_BYTES
    }

    fn is_merging(&self) -> bool {
        self.manifest.runs.iter().any(|run| run.output.is_some())
    }

    /// Lets merges advance in proportion to this many new entries.
    pub(super) fn earn_merge_credit(&mut self, new_entries: usize) {
        if self.is_merging() {
            self.merge_credit += new_entries * MERGE_CREDIT_PER_ENTRY;
        }
    }

    /// Returns whether a merge is in progress and has the credit for a step.
    pub(super) fn can_merge(&self, max_buffered_entries: usize) -> bool {
        self.merge_credit >= merge_step_entries(max_buffered_entries) && self.is_merging()
    }

    fn add_run(&mut self, is_recent: bool) -> u64 {
        let id = self.manifest.next_run_id;
        self.manifest.next_run_id += 1;
        let run = Run { id, entry_count: 0, is_recent, output: None, start: Key::MIN };
        self.manifest.runs.push(run);
        id
    }

    /// Starts the merges that are due: at most one of recent runs, and one of older runs.
    fn plan_merges(&mut self, max_buffered_entries: usize) {
        let stored_entries: u64 = self.manifest.runs.iter().map(|run| run.entry_count).sum();
        let live_entries = self.manifest.live_entries.max(0).cast_unsigned();
        let has_garbage = !self.is_merging()
            && stored_entries
                > MAX_SPACE_AMPLIFICATION * live_entries + max_buffered_entries as u64;

        for is_recent in [true, false] {
            let runs = &self.manifest.runs;
            let is_output = |run: &Run| runs.iter().any(|input| input.output == Some(run.id));
            let mut inputs: Vec<&Run> =
                runs.iter().filter(|run| run.is_recent == is_recent && !is_output(run)).collect();
            if inputs.iter().any(|run| run.output.is_some()) {
                continue;
            }
            inputs.sort_by_key(|run| run.entry_count);
            let input_count = match (is_recent, has_garbage) {
                (true, false) if inputs.len() < MAX_RECENT_RUNS.min(max_buffered_entries) => 0,
                (false, false) => similar_run_count(&inputs),
                // Wait for the recent runs, which may cancel most of the older entries.
                (false, true) if inputs.len() < 2 || self.is_merging() => 0,
                _ => inputs.len(),
            };
            let input_ids: Vec<u64> = inputs[..input_count].iter().map(|run| run.id).collect();
            if !input_ids.is_empty() {
                let output = Some(self.add_run(false));
                let runs = self.manifest.runs.iter_mut();
                runs.filter(|run| input_ids.contains(&run.id)).for_each(|run| run.output = output);
            }
        }
    }
}

/// Returns how many of these runs, which ascend by size, should be merged: all up to the last one
/// that is no larger than its predecessors together.
fn similar_run_count(runs: &[&Run]) -> usize {
    let (mut count, mut smaller_entries) = (0, 0);
    for (index, run) in runs.iter().enumerate() {
        if index > 0 && run.entry_count <= smaller_entries {
            count = index + 1;
        }
        smaller_entries += run.entry_count;
    }
    count
}

fn merge_step_entries(max_buffered_entries: usize) -> usize {
    max_buffered_entries.div_ceil(MERGE_STEPS_PER_BUFFER)
}

impl<S: StorageMut> Transaction<'_, S> {
    /// Flushes the buffer if it is full, and otherwise advances a merge.
    pub(super) fn maintain(&mut self) -> IndexResult<(), S> {
        let needs_flush = self.state.needs_flush(self.buffer, self.max_buffered_entries);
        if Limit::BufferedLeaves.count_if(needs_flush) { self.flush() } else { self.merge_step() }
    }

    /// Writes the buffer as a recent run, which empties the journal and the tail.
    fn flush(&mut self) -> IndexResult<(), S> {
        self.buffer.compact();
        let entries: Vec<Entry> = self.buffer.iter().copied().collect();
        if !entries.is_empty() {
            let run_id = self.state.add_run(true);
            self.append_to_run(run_id, &entries)?;
            scrub::add_to_block_sums(self.storage, &entries, self.state.manifest.block_rows)?;
        }
        self.storage.clear_journal().map_err(IndexError::Storage)?;
        self.clears_buffer = true;

        let state = &mut self.state;
        let buffered_below = entries.iter().map(|entry| entry.key.row_id + 1).max();
        state.manifest.flushed_below =
            state.manifest.flushed_below.max(buffered_below.unwrap_or_default());
        state.manifest.live_entries += entries.iter().map(|entry| entry.count).sum::<i64>();
        (state.tail_bytes, state.journaled_entries) = (0, 0);
        state.plan_merges(self.max_buffered_entries);
        Ok(())
    }

    /// Appends sorted entries that follow all of the run's entries.
    fn append_to_run(&mut self, run_id: u64, entries: &[Entry]) -> IndexResult<(), S> {
        let (mut chunk_start, mut chunk_bytes) = (0, 0);
        for (index, entry) in entries.iter().enumerate() {
            chunk_bytes += entry::stored_bytes(entry, entries[chunk_start..index].last());
            if chunk_bytes >= CHUNK_BYTES || index + 1 == entries.len() {
                let groups = entry::to_groups(&entries[chunk_start..=index]);
                storage::put(self.storage, &chunk_key(run_id, &entry.key), &groups)?;
                (chunk_start, chunk_bytes) = (index + 1, 0);
            }
        }
        let run = self.state.manifest.runs.iter_mut().find(|run| run.id == run_id);
        run.expect("the manifest lists the run").entry_count += entries.len() as u64;
        Ok(())
    }

    /// Moves the next entries of a merge to its output. Recent runs go first, because their number
    /// determines the cost of a restart.
    pub(super) fn merge_step(&mut self) -> IndexResult<(), S> {
        let runs = &self.state.manifest.runs;
        let merges = runs.iter().filter_map(|run| Some((run.is_recent, run.output?)));
        let Some((is_recent, output)) = merges.max() else {
            return Ok(());
        };
        let is_input = |run: &Run| run.output == Some(output);
        let step_entries = merge_step_entries(self.max_buffered_entries);
        let inputs = runs.iter().filter(|run| is_input(run));
        let mut scan = Scan::new(&*self.storage, inputs, Arc::default());
        let (all_keys, mut entries) = (Key::MIN..=Key::MAX, Vec::with_capacity(step_entries));
        while entries.len() < step_entries
            && let Some(entry) = scan.next(&all_keys)?
        {
            entries.push(entry);
        }
        let next_key = scan.peek(&all_keys)?.map_or(Key::MAX, |entry| entry.key);

        entries.retain(|entry| !entry.is_zero());
        self.append_to_run(output, &entries)?;
        if is_recent {
            trees::add_to_stored_trees(self.storage, &entries)?;
        }
        for run in self.state.manifest.runs.iter_mut().filter(|run| is_input(run)) {
            let merged_chunks = chunk_key(run.id, &Key::MIN)..chunk_key(run.id, &next_key);
            let result = self.storage.delete(&merged_chunks.start[..]..&merged_chunks.end[..]);
            result.map_err(IndexError::Storage)?;
            run.start = next_key;
        }

        let state = &mut self.state;
        state.merge_credit = state.merge_credit.saturating_sub(step_entries);
        if next_key == Key::MAX {
            let is_empty_output = |run: &Run| run.id == output && run.entry_count == 0;
            state.manifest.runs.retain(|run| !is_input(run) && !is_empty_output(run));
            state.plan_merges(self.max_buffered_entries);
        }
        if !state.is_merging() {
            state.merge_credit = 0;
        }
        Ok(())
    }
}
