//! The writes of a group that its store may not show yet.
//!
//! A leader decides on the newest state of an item. That is the last write under way, or else what
//! the store has. Reads of the store take a while, and entries are applied meanwhile: a read may
//! return what was there before. So a write stays here until every read that began before it was
//! applied has returned. Whoever looks here when a read returns, and only then takes the result of
//! the read, has the newest state at that moment.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::super::entry::{Answer, Change, Entry, Index, Write};
use super::super::id::ItemKey;
use super::super::range::KeyRange;
use super::super::request::{Item, Name, Version};
use super::super::sabotage::{Variant, broken};

/// How many bytes of committed entries may wait for the store: as much as some seconds of a disk, and
/// little enough that a few slow groups do not fill the memory.
const MAX_BYTES: usize = 32 << 20;

/// An item as a write left it, and the write's index.
pub(super) type Left = (Index, Option<Item>);

/// The writes on each item, in their order, with their indexes and versions.
type Writes = BTreeMap<ItemKey, Vec<(Index, Version, Arc<Write>)>>;

#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// By how much versions exceed indexes: that rises with some entries, and holds from there on.
    offsets: Vec<(Index, u64)>,
    /// Committed entries that the store may not show yet, on every member.
    committed: VecDeque<Arc<Entry>>,
    /// How many bytes these have.
    bytes: usize,
    /// How far the store applied them, with the last read that began before it said so.
    applied: VecDeque<(Index, u64)>,
    /// The reads that have not returned, by their numbers, which rise.
    reads: VecDeque<u64>,
    /// The leader alone has these: the writes on each item, committed or not, in their order.
    writes: Option<Writes>,
}

impl Overlay {
    pub fn new(offset: u64) -> Self {
        Overlay { offsets: vec![(0, offset)], ..Overlay::default() }
    }

    /// The version that an entry gives its item, or the last of its items.
    pub fn version(&self, index: Index) -> Version {
        let mut offsets = self.offsets.iter().rev();
        let offset = offsets.find(|(from, _)| *from <= index);
        Version(index + offset.map_or(0, |(_, offset)| *offset))
    }

    /// Versions exceed indexes by this much from this entry on.
    pub fn raise(&mut self, index: Index, offset: u64) {
        self.offsets.retain(|(from, _)| *from < index);
        self.offsets.push((index, offset));
    }

    /// An entry has several writes, and raises later versions by this much.
    pub fn grow(&mut self, index: Index, by: u64) {
        if by == 0 {
            return;
        }
        if self.offsets.iter().all(|(from, _)| *from != index) {
            let offset = self.version(index).0 - index;
            self.raise(index, offset + by);
        }
    }

    /// The writes of an entry, with their versions.
    fn versions<'w>(
        &self,
        index: Index,
        writes: &'w [Arc<Write>],
    ) -> impl Iterator<Item = (Version, &'w Arc<Write>)> + use<'w> {
        let first = self.version(index).0 + 1 - writes.len() as u64;
        (first..).map(Version).zip(writes)
    }

    /// This member leads, and decides from now on.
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

    /// This member leads no more: what it proposed after the last committed entry may not happen.
    pub fn follow(&mut self, committed: Index) {
        self.offsets.retain(|(from, _)| *from <= committed);
        self.writes = None;
    }

    /// The leader proposed these writes in one entry.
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

    /// These entries are committed.
    pub fn commit(&mut self, entries: &[Arc<Entry>]) {
        self.bytes += entries.iter().map(|entry| size_bytes(entry)).sum::<usize>();
        self.committed.extend(entries.iter().cloned());
    }

    /// The store applied everything up to this index. `last_read` is the number of the last read
    /// that it was asked for before it said so.
    pub fn apply(&mut self, index: Index, last_read: u64) {
        self.applied.push_back((index, last_read));
        self.clean();
    }

    /// Whether the store is so far behind that the leader should propose nothing more.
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

    /// Forgets what every read of the store shows by now.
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
            // Nobody asks any more for the versions of earlier entries.
            let rest = self.offsets.partition_point(|(from, _)| *from <= applied);
            self.offsets.drain(..rest.saturating_sub(1));
            self.applied.pop_front();
        }
    }

    /// The item after the last write up to this index; none if the store shows it.
    pub fn item(&self, key: &ItemKey, up_to: Index) -> Option<Left> {
        let writes = self.writes.as_ref()?.get(key)?.iter().rev();
        writes
            .filter(|(index, ..)| *index <= up_to)
            .find_map(|(index, version, write)| Some((*index, write.made(*version)?)))
    }

    /// The version of the last change of an item up to this index; none if the store shows it.
    pub fn changed(&self, key: &ItemKey, up_to: Index) -> Option<Version> {
        let mut writes = self.writes.as_ref()?.get(key)?.iter().rev();
        let is_it = |(index, _, write): &&(Index, Version, Arc<Write>)| {
            *index <= up_to && write.change != Change::Keep
        };
        writes.find(is_it).map(|(_, version, _)| *version)
    }

    /// The items of this range that were written, by the writes up to this index.
    pub fn items(&self, range: &KeyRange, up_to: Index) -> Vec<(ItemKey, Left)> {
        let writes = self.writes.iter().flat_map(|writes| range.of(writes));
        let written = writes.filter_map(|(key, _)| Some((key.clone(), self.item(key, up_to)?)));
        written.collect()
    }

    /// The committed writes after this version of the group, in their order.
    pub fn after(&self, after: Version) -> impl Iterator<Item = (Version, &Arc<Write>)> {
        let entries = self.committed.iter();
        let entries = entries.filter(move |entry| self.version(entry.index) > after);
        let writes = entries.flat_map(|entry| self.versions(entry.index, entry.command.writes()));
        writes.filter(move |(version, _)| *version > after)
    }

    /// What is remembered under a name, by a write that the store may not show yet.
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

/// Forgets the writes on an item up to this index.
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
