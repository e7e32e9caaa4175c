//! An in-memory overlay of the writes that store reads may not reflect yet.
//!
//! A leader evaluates requests against an item's latest state: its last in-flight write, or else
//! the stored item. Store reads are asynchronous and may miss entries that are applied
//! concurrently. A write therefore stays in the overlay until every read that began before it was
//! applied has completed. Checking the overlay when a read completes, and falling back to the
//! read's result, yields the latest state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kinfold_causality::id::ItemKey;
use kinfold_causality::range::KeyRange;

use crate::entry::{Change, DedupRecord, Entry, Index, Write};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, StrictRequestId, Version};

/// The size limit for committed log entries that the store has not applied yet. The limit covers a
/// few seconds of disk writes, yet is small enough that several slow Raft groups cannot exhaust
/// memory.
pub const MAX_OVERLAY_BYTES: usize = 32 << 20;

/// The log index of a write and the resulting item, which is `None` after a delete.
pub(crate) type OverlayItem = (Index, Option<Item>);

/// The writes to each item in log order, each with its log index and item version.
type WritesByKey = BTreeMap<ItemKey, Vec<(Index, Version, Arc<Write>)>>;

#[derive(Debug, Default)]
pub(crate) struct WriteOverlay {
    /// Pairs of `(first log index, offset)`. From that log index on, an entry's item version is its
    /// log index plus the offset.
    version_offsets: Vec<(Index, u64)>,
    /// The committed entries that store reads may not reflect yet. Kept on followers too.
    committed_entries: VecDeque<Arc<Entry>>,
    /// The total size of `committed_entries`.
    committed_bytes: usize,
    /// Pairs of `(applied log index, job id)`. Store reads up to that job id began before the store
    /// confirmed the log index, and so may miss its writes.
    applied_indexes: VecDeque<(Index, u64)>,
    /// The job ids of the outstanding store reads, in ascending order.
    in_flight_reads: VecDeque<u64>,
    /// The committed and uncommitted writes by item. `None` unless this member is the leader.
    writes: Option<WritesByKey>,
}

impl WriteOverlay {
    pub fn new(version_offset: u64) -> Self {
        WriteOverlay { version_offsets: vec![(0, version_offset)], ..WriteOverlay::default() }
    }

    /// Returns the item version assigned to the last write in the log entry at `index`.
    pub fn version(&self, index: Index) -> Version {
        let mut version_offsets = self.version_offsets.iter().rev();
        let offset = version_offsets.find(|(from, _)| *from <= index);
        Version(index + offset.map_or(0, |(_, offset)| *offset))
    }

    /// Sets the offset between log indexes and item versions for the entries from `index` on.
    pub fn set_version_offset(&mut self, index: Index, offset: u64) {
        // A leader sets the offset when it proposes the entry. At the commit, the offsets of its
        // later proposals must stay.
        if self.version_offsets.contains(&(index, offset)) {
            return;
        }
        self.version_offsets.retain(|(from, _)| *from < index);
        self.version_offsets.push((index, offset));
    }

    /// Reserves extra item versions for a log entry with several writes, unless they are already
    /// reserved.
    pub fn reserve_versions(&mut self, index: Index, extra_versions: u64) {
        if extra_versions == 0 {
            return;
        }
        if self.version_offsets.iter().all(|(from, _)| *from != index) {
            let offset = self.version(index).0 - index;
            self.set_version_offset(index, offset + extra_versions);
        }
    }

    /// Pairs the writes of a log entry with their item versions.
    fn pair_with_versions<'w>(
        &self,
        index: Index,
        writes: &'w [Arc<Write>],
    ) -> impl Iterator<Item = (Version, &'w Arc<Write>)> + use<'w> {
        let first_version = self.version(index).0 + 1 - writes.len() as u64;
        (first_version..).map(Version).zip(writes)
    }

    /// Builds the per-item index of writes that a leader needs to evaluate requests.
    pub fn on_became_leader(&mut self) {
        let mut writes = WritesByKey::new();
        for entry in &self.committed_entries {
            for (version, write) in self.pair_with_versions(entry.index, entry.command.writes()) {
                let item_writes = writes.entry(write.key.clone()).or_default();
                item_writes.push((entry.index, version, write.clone()));
            }
        }
        self.writes = Some(writes);
    }

    /// Discards the leader's uncommitted writes, which may never commit.
    pub fn on_became_follower(&mut self, commit_index: Index) {
        self.version_offsets.retain(|(from, _)| *from <= commit_index);
        self.writes = None;
    }

    /// Adds the writes of a newly proposed entry.
    pub fn propose(&mut self, index: Index, proposed_writes: &[Arc<Write>]) {
        self.reserve_versions(index, proposed_writes.len() as u64 - 1);
        let versions = self.pair_with_versions(index, proposed_writes);
        if let Some(writes) = &mut self.writes {
            for (version, write) in versions {
                let item_writes = writes.entry(write.key.clone()).or_default();
                item_writes.push((index, version, write.clone()));
            }
        }
    }

    /// Adds newly committed entries.
    pub fn commit(&mut self, entries: &[Arc<Entry>]) {
        self.committed_bytes += entries.iter().map(|entry| size_bytes(entry)).sum::<usize>();
        self.committed_entries.extend(entries.iter().cloned());
    }

    /// Records that the store has applied the log up to `index`. Store reads with ids up to
    /// `last_read_job_id` began earlier and may miss those entries.
    pub fn on_applied(&mut self, index: Index, last_read_job_id: u64) {
        self.applied_indexes.push_back((index, last_read_job_id));
        self.evict_applied();
    }

    /// Returns true if the store lags so far that the leader must stop proposing (backpressure).
    pub fn is_full(&self) -> bool {
        self.committed_bytes > MAX_OVERLAY_BYTES
    }

    pub fn begin_read(&mut self, job_id: u64) {
        self.in_flight_reads.push_back(job_id);
    }

    pub fn end_read(&mut self, job_id: u64) {
        if let Ok(position) = self.in_flight_reads.binary_search(&job_id) {
            self.in_flight_reads.remove(position);
        }
        self.evict_applied();
    }

    /// Drops the in-memory log entries whose writes are visible to all outstanding and future store
    /// reads.
    fn evict_applied(&mut self) {
        while let Some((applied_index, last_read_job_id)) = self.applied_indexes.front() {
            let has_older_read = self
                .in_flight_reads
                .front()
                .is_some_and(|oldest_job_id| oldest_job_id <= last_read_job_id);
            if has_older_read && !is_planted(PlantedBug::StaleStoreReadUsed) {
                return;
            }
            while let Some(entry) =
                self.committed_entries.pop_front_if(|entry| entry.index <= *applied_index)
            {
                self.committed_bytes -= size_bytes(&entry);
                for write in entry.command.writes() {
                    evict_writes(&mut self.writes, &write.key, entry.index);
                }
            }
            let applied_index = *applied_index;
            // Drop the index-to-version offsets that applied only to evicted entries.
            let applied_count =
                self.version_offsets.partition_point(|(from, _)| *from <= applied_index);
            self.version_offsets.drain(..applied_count.saturating_sub(1));
            self.applied_indexes.pop_front();
        }
    }

    /// Returns the item as of log index `up_to`, or `None` if no in-memory write has changed the
    /// stored item.
    pub fn item(&self, key: &ItemKey, up_to: Index) -> Option<OverlayItem> {
        let writes = self.writes.as_ref()?.get(key)?.iter().rev();
        writes
            .filter(|(index, ..)| *index <= up_to)
            .find_map(|(index, version, write)| Some((*index, write.resulting_item(*version)?)))
    }

    /// Returns the item after its last committed in-memory write, or `None` if there is no such
    /// write. Unlike [`Self::item`], this works on followers, by a linear search.
    pub fn find_committed_item(&self, key: &ItemKey) -> Option<Option<Item>> {
        self.committed_entries.iter().rev().find_map(|entry| {
            let writes = entry.command.writes();
            let is_change = |write: &Arc<Write>| write.key == *key && write.change != Change::Keep;
            let position = writes.iter().rposition(is_change)?;
            let (version, write) = self.pair_with_versions(entry.index, writes).nth(position)?;
            write.resulting_item(version)
        })
    }

    /// Returns the item's version as of log index `up_to`, or `None` if no in-memory write has
    /// changed the stored item.
    pub fn last_change_version(&self, key: &ItemKey, up_to: Index) -> Option<Version> {
        let mut writes = self.writes.as_ref()?.get(key)?.iter().rev();
        let is_visible_change = |(index, _, write): &&(Index, Version, Arc<Write>)| {
            *index <= up_to && write.change != Change::Keep
        };
        writes.find(is_visible_change).map(|(_, version, _)| *version)
    }

    /// Returns the recently written items in a key range, as of log index `up_to`.
    pub fn items(&self, range: &KeyRange, up_to: Index) -> Vec<(ItemKey, OverlayItem)> {
        let writes = self.writes.iter().flat_map(|writes| range.entries_in(writes));
        let written_items =
            writes.filter_map(|(key, _)| Some((key.clone(), self.item(key, up_to)?)));
        written_items.collect()
    }

    /// Returns the committed in-memory writes with item versions above `after`, in log order.
    pub fn writes_after(&self, after: Version) -> impl Iterator<Item = (Version, &Arc<Write>)> {
        let entries = self.committed_entries.iter();
        let entries = entries.filter(move |entry| self.version(entry.index) > after);
        let writes =
            entries.flat_map(|entry| self.pair_with_versions(entry.index, entry.command.writes()));
        writes.filter(move |(version, _)| *version > after)
    }

    /// Returns a request's deduplication record and its log index, or `None` if no recent in-memory
    /// write belongs to the request.
    pub fn dedup_record(
        &self,
        key: &ItemKey,
        request_id: StrictRequestId,
    ) -> Option<(Index, &DedupRecord)> {
        let mut writes = self.writes.as_ref()?.get(key)?.iter().rev();
        let belongs_to_request = |write: &Write| {
            write.record_to_store().is_some_and(|record| record.request_id == request_id)
        };
        let (index, _, write) = writes.find(|(.., write)| belongs_to_request(write))?;
        Some((*index, &write.dedup_record))
    }
}

fn size_bytes(entry: &Entry) -> usize {
    let writes = entry.command.writes().iter();
    let bytes = writes
        .map(|write| size_of::<Write>() + write.change.value_bytes() + write.key.as_bytes().len());
    size_of::<Entry>().max(bytes.sum())
}

/// Removes an item's writes through index `up_to`.
fn evict_writes(writes: &mut Option<WritesByKey>, key: &ItemKey, up_to: Index) {
    if let Some(writes) = writes
        && let Some(item_writes) = writes.get_mut(key)
    {
        item_writes.retain(|(index, ..)| *index > up_to);
        if item_writes.is_empty() {
            writes.remove(key);
        }
    }
}
