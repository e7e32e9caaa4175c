//! An in-memory overlay of the writes that store reads may not reflect yet.
//!
//! A leader evaluates requests against an item's latest state: its last in-flight write, or else
//! the stored item. Store reads are asynchronous and may miss entries that are applied
//! concurrently. A write therefore stays in the overlay until every read that began before it was
//! applied has completed. Checking the overlay when a read completes, and falling back to the
//! read's result, yields the latest state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::super::entry::{Answer, Change, Entry, Index, Write};
use super::super::id::ItemKey;
use super::super::range::KeyRange;
use super::super::request::{Item, Name, Version};
use super::super::sabotage::{Variant, broken};

/// The size limit of committed entries waiting for the store: a few seconds of disk writes, yet
/// small enough that several slow groups cannot exhaust memory.
const MAX_BYTES: usize = 32 << 20;

/// The log index of a write and the resulting item, which is `None` after a delete.
pub(super) type Left = (Index, Option<Item>);

/// The writes to each item in log order, with their indexes and versions.
type Writes = BTreeMap<ItemKey, Vec<(Index, Version, Arc<Write>)>>;

#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// The offsets between log indexes and item versions, each with the index from which it
    /// applies.
    offsets: Vec<(Index, u64)>,
    /// The committed entries that store reads may not reflect yet. Kept on followers too.
    committed: VecDeque<Arc<Entry>>,
    /// The total size of the `committed` entries.
    bytes: usize,
    /// Indexes that the store has applied, each with the last read job started before the store
    /// confirmed it.
    applied: VecDeque<(Index, u64)>,
    /// The job ids of the outstanding store reads, in ascending order.
    reads: VecDeque<u64>,
    /// The committed and uncommitted writes by item. `None` unless this member is the leader.
    writes: Option<Writes>,
}

impl Overlay {
    pub fn new(offset: u64) -> Self {
        Overlay { offsets: vec![(0, offset)], ..Overlay::default() }
    }

    /// Returns the version of the last write in the entry at `index`.
    pub fn version(&self, index: Index) -> Version {
        let mut offsets = self.offsets.iter().rev();
        let offset = offsets.find(|(from, _)| *from <= index);
        Version(index + offset.map_or(0, |(_, offset)| *offset))
    }

    /// Sets the version offset for the entries from `index` on.
    pub fn raise(&mut self, index: Index, offset: u64) {
        self.offsets.retain(|(from, _)| *from < index);
        self.offsets.push((index, offset));
    }

    /// Increases the version offset for an entry with several writes, unless that was already done.
    pub fn grow(&mut self, index: Index, by: u64) {
        if by == 0 {
            return;
        }
        if self.offsets.iter().all(|(from, _)| *from != index) {
            let offset = self.version(index).0 - index;
            self.raise(index, offset + by);
        }
    }

    /// Pairs the writes of an entry with their versions.
    fn versions<'w>(
        &self,
        index: Index,
        writes: &'w [Arc<Write>],
    ) -> impl Iterator<Item = (Version, &'w Arc<Write>)> + use<'w> {
        let first = self.version(index).0 + 1 - writes.len() as u64;
        (first..).map(Version).zip(writes)
    }

    /// Builds the per-item index of writes that a leader needs to evaluate requests.
    pub fn lead(&mut self) {
        let mut writes = Writes::new();
        for entry in &self.committed {
            for (version, write) in self.versions(entry.index, entry.command.writes()) {
                let of_item = writes.entry(write.key.clone()).or_default();
                of_item.push((entry.index, version, write.clone()));
            }
        }
        self.writes = Some(writes);
    }

    /// Discards the leader's uncommitted writes, which may never commit.
    pub fn follow(&mut self, committed: Index) {
        self.offsets.retain(|(from, _)| *from <= committed);
        self.writes = None;
    }

    /// Adds the writes of a newly proposed entry.
    pub fn propose(&mut self, index: Index, proposed: &[Arc<Write>]) {
        self.grow(index, proposed.len() as u64 - 1);
        let versions = self.versions(index, proposed);
        if let Some(writes) = &mut self.writes {
            for (version, write) in versions {
                let of_item = writes.entry(write.key.clone()).or_default();
                of_item.push((index, version, write.clone()));
            }
        }
    }

    /// Adds newly committed entries.
    pub fn commit(&mut self, entries: &[Arc<Entry>]) {
        self.bytes += entries.iter().map(|entry| size_bytes(entry)).sum::<usize>();
        self.committed.extend(entries.iter().cloned());
    }

    /// Records that the store has applied the log up to `index`. `last_read` is the last job id
    /// issued before that confirmation.
    pub fn apply(&mut self, index: Index, last_read: u64) {
        self.applied.push_back((index, last_read));
        self.clean();
    }

    /// Returns true if the store lags so far that the leader must stop proposing (backpressure).
    pub fn is_full(&self) -> bool {
        self.bytes > MAX_BYTES
    }

    pub fn begin_read(&mut self, number: u64) {
        self.reads.push_back(number);
    }

    pub fn end_read(&mut self, number: u64) {
        if let Ok(place) = self.reads.binary_search(&number) {
            self.reads.remove(place);
        }
        self.clean();
    }

    /// Evicts the entries that every outstanding and future store read reflects.
    fn clean(&mut self) {
        while let Some((applied, last_read)) = self.applied.front() {
            let is_awaited = self.reads.front().is_some_and(|first| first <= last_read);
            if is_awaited && !broken(Variant::ReadOvertakesEntry) {
                return;
            }
            while let Some(entry) = self.committed.pop_front_if(|entry| entry.index <= *applied) {
                self.bytes -= size_bytes(&entry);
                for write in entry.command.writes() {
                    forget(&mut self.writes, &write.key, entry.index);
                }
            }
            let applied = *applied;
            // The version offsets of evicted entries are no longer needed.
            let rest = self.offsets.partition_point(|(from, _)| *from <= applied);
            self.offsets.drain(..rest.saturating_sub(1));
            self.applied.pop_front();
        }
    }

    /// Returns the item after its last write through index `up_to`, or `None` if the stored item is
    /// current.
    pub fn item(&self, key: &ItemKey, up_to: Index) -> Option<Left> {
        let writes = self.writes.as_ref()?.get(key)?.iter().rev();
        writes
            .filter(|(index, ..)| *index <= up_to)
            .find_map(|(index, version, write)| Some((*index, write.made(*version)?)))
    }

    /// Returns the version of the item's last change through index `up_to`, or `None` if the stored
    /// item is current.
    pub fn changed(&self, key: &ItemKey, up_to: Index) -> Option<Version> {
        let mut writes = self.writes.as_ref()?.get(key)?.iter().rev();
        let is_it = |(index, _, write): &&(Index, Version, Arc<Write>)| {
            *index <= up_to && write.change != Change::Keep
        };
        writes.find(is_it).map(|(_, version, _)| *version)
    }

    /// Returns the overlay's items in a key range, as of index `up_to`.
    pub fn items(&self, range: &KeyRange, up_to: Index) -> Vec<(ItemKey, Left)> {
        let writes = self.writes.iter().flat_map(|writes| range.of(writes));
        let written = writes.filter_map(|(key, _)| Some((key.clone(), self.item(key, up_to)?)));
        written.collect()
    }

    /// Returns the committed writes with versions above `after`, in order.
    pub fn after(&self, after: Version) -> impl Iterator<Item = (Version, &Arc<Write>)> {
        let entries = self.committed.iter();
        let entries = entries.filter(move |entry| self.version(entry.index) > after);
        let writes = entries.flat_map(|entry| self.versions(entry.index, entry.command.writes()));
        writes.filter(move |(version, _)| *version > after)
    }

    /// Returns a request's deduplication record and its log index, or `None` if the overlay has no
    /// such write.
    pub fn answer(&self, key: &ItemKey, name: Name) -> Option<(Index, &Answer)> {
        let mut writes = self.writes.as_ref()?.get(key)?.iter().rev();
        let is_it = |write: &Write| write.remembered().is_some_and(|answer| answer.name == name);
        let (index, _, write) = writes.find(|(.., write)| is_it(write))?;
        Some((*index, &write.answer))
    }
}

fn size_bytes(entry: &Entry) -> usize {
    let writes = entry.command.writes().iter();
    let bytes =
        writes.map(|it| size_of::<Write>() + it.change.value_bytes() + it.key.as_bytes().len());
    size_of::<Entry>().max(bytes.sum())
}

/// Removes an item's writes through index `up_to`.
fn forget(writes: &mut Option<Writes>, key: &ItemKey, up_to: Index) {
    if let Some(writes) = writes
        && let Some(of_item) = writes.get_mut(key)
    {
        of_item.retain(|(index, ..)| *index > up_to);
        if of_item.is_empty() {
            writes.remove(key);
        }
    }
}
