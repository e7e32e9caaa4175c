//! The leaf index: derived data that lets a node maintain its rows without scanning them.
//!
//! Each store file has one. It holds the Merkle trees, and finds rows by Merkle bucket, expiry time
//! and deletion time. Both stores run this code, on their own [`storage`].
//!
//! The index is a log-structured merge tree of additive [`entry`] values. A row change adds the
//! difference between the row's new and old entries, so a write never reads the index, and the
//! value of a key is its sum over these parts:
//!
//! | part | contents | after a restart |
//! | --- | --- | --- |
//! | [`buffer`] | the entries since the last flush, in memory | rebuilt from the journal and the tail |
//! | journal | the buffered entries of rows that existed at the last flush | replayed |
//! | tail | the rows inserted since the last flush, which are their own record | read again |
//! | [`runs`] | flushed entries, sorted, and merged in the background | read on demand |
//!
//! A file without an index consists of a tail only, so an upgrade is just a long recovery.
//!
//! Guarantees:
//!
//! - A row change commits together with its journal record, so the index matches the rows after any
//!   crash. Inserts need no journal record.
//! - Recovery reads a bounded amount, regardless of the number of rows.
//! - Every record has a checksum. If one is corrupt, or the [`scrub`] finds that the index differs
//!   from the rows, the index is rebuilt.
//! - The in-memory state changes only after the storage has committed.

mod buffer;
mod entry;
#[cfg(test)]
mod pins;
mod queries;
mod runs;
mod scrub;
pub(crate) mod storage;
mod trees;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::effect::StoreReply;
use serde::{Deserialize, Serialize};

use self::buffer::Buffer;
use self::entry::{Entry, RowKeys};
pub(crate) use self::entry::{RowFacts, RowId};
pub(crate) use self::queries::{View, max_bucket_rows};
use self::runs::Run;
use self::scrub::{Scrub, ScrubPosition};
pub(crate) use self::storage::{IndexError, RowStorage, Storage, StorageMut};
use self::storage::{IndexResult, MANIFEST_KEY};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Number of buffered entries that triggers a flush. They take 4 MiB of memory, and a flush blocks
/// the file's writes for about 10 ms.
pub const MAX_BUFFERED_ENTRIES: usize = 65_536;
/// Size of the tail that triggers a flush, because a restart reads all of it.
const MAX_TAIL_BYTES: u64 = 32 << 20;
/// Version of the records' encoding. An index of any other version is rebuilt.
const FORMAT_VERSION: u32 = 2;

/// The root record of the index.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Manifest {
    format_version: u32,
    /// The first row id of the tail.
    flushed_below: RowId,
    runs: Vec<Run>,
    next_run_id: u64,
    /// Number of entries that would remain if all runs were merged.
    live_entries: i64,
    /// Number of row ids per checksum that the scrub verifies.
    block_rows: u64,
    scrub_position: ScrubPosition,
}

/// The in-memory state of the index, apart from its buffer.
#[derive(Clone, Debug)]
struct State {
    manifest: Manifest,
    /// The first row id that recovery has not read, or `RowId::MAX` once it is complete. Changes to
    /// later rows are ignored, because recovery will see their result.
    recovered_below: RowId,
    tail_bytes: u64,
    journaled_entries: usize,
    /// Number of entries that merges may process now. Writes earn this credit.
    merge_credit: usize,
    scrub: Scrub,
}

impl State {
    fn new(manifest: Manifest) -> Self {
        State {
            recovered_below: manifest.flushed_below,
            tail_bytes: 0,
            journaled_entries: 0,
            merge_credit: 0,
            scrub: Scrub::resume(&manifest),
            manifest,
        }
    }

    fn empty(max_buffered_entries: usize) -> Self {
        State::new(Manifest {
            format_version: FORMAT_VERSION,
            flushed_below: 0,
            runs: Vec::new(),
            next_run_id: 0,
            live_entries: 0,
            block_rows: max_buffered_entries as u64,
            scrub_position: ScrubPosition::default(),
        })
    }

    fn is_recovered(&self) -> bool {
        self.recovered_below == RowId::MAX
    }

    fn needs_journal(&self, entry: &Entry) -> bool {
        entry.key.row_id < self.manifest.flushed_below
            && !is_planted(PlantedBug::LeafJournalSkipped)
    }

    /// Accounts for entries that describe changes to rows.
    fn count_changes(&mut self, entries: &[Entry]) {
        self.journaled_entries += entries.iter().filter(|entry| self.needs_journal(entry)).count();
        self.earn_merge_credit(entries.len());
        entries.iter().for_each(|entry| self.scrub.on_change(entry));
    }

    /// Appends the entries that recovery could not derive from the tail to the journal.
    fn write_journal<S: StorageMut>(
        &self,
        storage: &mut S,
        entries: &[Entry],
    ) -> Result<(), S::Error> {
        let entries = entries.iter().filter(|entry| self.needs_journal(entry));
        let mut entries: Vec<Entry> = entries.copied().collect();
        if entries.is_empty() {
            return Ok(());
        }
        entry::sort_and_sum(&mut entries);
        storage.append_to_journal(&storage::encode(&[], &entry::to_groups(&entries)))
    }
}

/// A row as it was stored before a change.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum OldRow {
    Absent,
    Intact(RowFacts),
    Corrupt,
}

/// The index entries for the row changes of one transaction.
#[derive(Default)]
pub(crate) struct RowChanges {
    entries: Vec<Entry>,
    added_tail_bytes: i64,
    /// Whether a change could not be recorded, because the index is corrupt.
    is_incomplete: bool,
}

/// Work on the index that needs a transaction of its own.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Task {
    /// Executes [`StoreRequest::LoadTree`](kinfold_protocol::effect::StoreRequest::LoadTree).
    LoadTree { partition: Partition, from: TableId, max_rows: usize },
    /// Executes [`StoreRequest::Scrub`](kinfold_protocol::effect::StoreRequest::Scrub).
    Scrub { max_rows: usize, file_count: u32 },
    /// Flushes the buffer, or continues a merge; see [`LeafIndex::needs_maintenance`].
    Maintain,
}

/// The changes that a [`Task`] makes to the in-memory state once its transaction has committed.
pub(crate) struct TaskEffects {
    state: State,
    clears_buffer: bool,
    new_entries: Vec<Entry>,
}

/// A [`Task`] in progress.
struct Transaction<'a, S> {
    storage: &'a mut S,
    /// The buffer before the task. The task may compact it, but does not change its sums.
    buffer: &'a mut Buffer,
    max_buffered_entries: usize,
    state: State,
    clears_buffer: bool,
    new_entries: Vec<Entry>,
}

impl<S: StorageMut> Transaction<'_, S> {
    /// Deletes the index, so that recovery reads all rows.
    fn reset(&mut self) -> IndexResult<(), S> {
        self.storage.clear().map_err(IndexError::Storage)?;
        self.state = State::empty(self.max_buffered_entries);
        self.clears_buffer = true;
        self.new_entries.clear();
        Ok(())
    }
}

/// The leaf index of one store file.
#[derive(Debug)]
pub(crate) struct LeafIndex {
    state: State,
    buffer: Buffer,
    max_buffered_entries: usize,
    /// Whether a corrupt record was found. The next task resets the index.
    is_corrupt: bool,
}

impl LeafIndex {
    /// Loads the manifest and replays the journal, or deletes the index if either is corrupt. The
    /// tail is read later, by [`Task::LoadTree`].
    pub fn open<S: StorageMut>(
        storage: &mut S,
        max_buffered_entries: usize,
    ) -> Result<Self, S::Error> {
        let empty_index = || LeafIndex {
            state: State::empty(max_buffered_entries),
            buffer: Buffer::default(),
            max_buffered_entries,
            is_corrupt: false,
        };
        let mut index = empty_index();
        match index.load(storage) {
            Ok(()) => Ok(index),
            Err(IndexError::Storage(error)) => Err(error),
            Err(IndexError::Unavailable) => {
                tracing::warn!(
                    "the leaf index is unreadable or from another release; rebuilding it from the rows"
                );
                storage.clear().map(|()| empty_index())
            }
        }
    }

    fn load<S: StorageMut>(&mut self, storage: &S) -> IndexResult<(), S> {
        let manifest: Option<Manifest> = storage::get(storage, MANIFEST_KEY)?;
        let journal = storage.read_journal().map_err(IndexError::Storage)?;
        match manifest {
            Some(manifest) if manifest.format_version == FORMAT_VERSION => {
                self.state = State::new(manifest);
            }
            None if journal.is_empty() && !storage::has_data(storage)? => return Ok(()),
            _ => return Err(IndexError::Unavailable),
        }
        for record in journal {
            let entries = entry::from_groups(storage::decode(&[], &record)?);
            self.state.journaled_entries += entries.len();
            self.buffer.extend(entries);
        }
        Ok(())
    }

    /// Adds the entries for a row's change to `changes`. `new` is `None` if the row is deleted. Call
    /// it at most once per row and transaction.
    pub fn record<S: Storage>(
        &mut self,
        storage: &S,
        changes: &mut RowChanges,
        (partition, key, row_id): (Partition, &ItemKey, RowId),
        old: OldRow,
        new: Option<RowFacts>,
    ) -> Result<(), S::Error> {
        if row_id >= self.state.recovered_below {
            return Ok(());
        }
        let keys = RowKeys::new(partition, key, row_id);
        let old_facts = match old {
            OldRow::Absent => None,
            OldRow::Intact(facts) => Some(facts),
            OldRow::Corrupt => {
                let view = View::new(&self.state.manifest.runs, &mut self.buffer, partition);
                match view.row_entries(storage, &keys) {
                    Ok(entries) => changes.entries.extend(entries.into_iter().map(Entry::negated)),
                    Err(IndexError::Unavailable) => changes.is_incomplete = true,
                    Err(IndexError::Storage(error)) => return Err(error),
                }
                None
            }
        };
        keys.push_difference(old_facts, new, &mut changes.entries);
        if row_id >= self.state.manifest.flushed_below {
            let size = |facts: Option<RowFacts>| facts.map_or(0, |facts| facts.size_bytes as i64);
            changes.added_tail_bytes += size(new) - size(old_facts);
        }
        Ok(())
    }

    /// Writes the journal record for `changes`. Call it in the transaction that changes the rows.
    pub fn write_journal<S: StorageMut>(
        &self,
        storage: &mut S,
        changes: &RowChanges,
    ) -> Result<(), S::Error> {
        if changes.is_incomplete {
            // An invalid record forces a rebuild, even if the process stops before the reset.
            return storage.append_to_journal(&[]);
        }
        self.state.write_journal(storage, &changes.entries)
    }

    /// Makes committed row changes visible to queries.
    pub fn apply_row_changes(&mut self, changes: RowChanges) {
        let state = &mut self.state;
        state.tail_bytes = state.tail_bytes.saturating_add_signed(changes.added_tail_bytes);
        state.count_changes(&changes.entries);
        self.buffer.extend(changes.entries);
        self.is_corrupt |= changes.is_incomplete;
    }

    /// Runs a task in a transaction of `storage`. Pass the effects to [`LeafIndex::apply_task`] once
    /// it has committed, and roll it back after an error.
    pub fn run_task<S: RowStorage>(
        &mut self,
        storage: &mut S,
        task: Task,
    ) -> IndexResult<(StoreReply, TaskEffects), S> {
        let mut transaction = Transaction {
            storage,
            buffer: &mut self.buffer,
            max_buffered_entries: self.max_buffered_entries,
            state: self.state.clone(),
            clears_buffer: false,
            new_entries: Vec::new(),
        };
        if self.is_corrupt {
            tracing::warn!("the leaf index is corrupt; rebuilding it from the rows");
            transaction.reset()?;
        }
        let reply = match task {
            Task::LoadTree { partition, from, max_rows } => {
                transaction.load_tree(partition, from, max_rows).map(StoreReply::Tree)
            }
            Task::Scrub { max_rows, file_count } => {
                transaction.scrub(max_rows, file_count).map(StoreReply::Scrubbed)
            }
            Task::Maintain if self.is_corrupt => Ok(StoreReply::Done),
            Task::Maintain => transaction.maintain().map(|()| StoreReply::Done),
        };
        self.is_corrupt |= matches!(reply, Err(IndexError::Unavailable));
        let reply = reply?;
        let Transaction { storage, state, clears_buffer, new_entries, .. } = transaction;
        if state.manifest != self.state.manifest {
            storage::put(storage, MANIFEST_KEY, &state.manifest)?;
        }
        Ok((reply, TaskEffects { state, clears_buffer, new_entries }))
    }

    /// Applies the effects of a task whose transaction has committed.
    pub fn apply_task(&mut self, effects: TaskEffects) {
        if effects.clears_buffer {
            self.buffer = Buffer::default();
        }
        self.buffer.extend(effects.new_entries);
        self.state = effects.state;
        self.is_corrupt = false;
    }

    /// Returns whether [`Task::Maintain`] is due. Call it after every transaction.
    pub fn needs_maintenance(&mut self) -> bool {
        let limit = self.max_buffered_entries;
        self.is_corrupt
            || self.state.needs_flush(&mut self.buffer, limit)
            || self.state.can_merge(limit)
    }

    /// Returns whether the index covers all rows.
    pub fn is_recovered(&self) -> bool {
        self.state.is_recovered() && !self.is_corrupt
    }

    /// Returns whether recovery must wait for a flush, which can fail for lack of disk space.
    pub fn is_recovery_blocked(&self) -> bool {
        !self.state.is_recovered() && self.buffer.len() >= 2 * self.max_buffered_entries
    }

    /// Returns a view for querying a partition, or `None` until the index covers all rows. The view
    /// must be used with a snapshot of the storage that was taken before the next task.
    pub fn view(&mut self, partition: Partition) -> Option<View> {
        self.is_recovered()
            .then(|| View::new(&self.state.manifest.runs, &mut self.buffer, partition))
    }

    /// Schedules a rebuild, because a query has found a corrupt record.
    pub fn mark_corrupt(&mut self) {
        self.is_corrupt = true;
    }
}
