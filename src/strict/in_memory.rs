//! Rows, range scans and change records of the in-memory stores that tests and the simulator use.

use std::collections::{BTreeMap, BTreeSet};

use super::apply::Applied;
use super::entry::{Answer, Change, Write};
use super::id::{ItemKey, TableId};
use super::request::{Changed, Followed, Item, Left, Listed, Listing, Name, Version};
use super::storage::{Fate, Followings, Note};

/// The rows of one group in an in-memory store.
#[derive(Debug)]
pub struct Rows<'r> {
    /// The group's items, by key.
    pub items: &'r mut BTreeMap<ItemKey, Item>,
    /// The deduplication table.
    pub answers: &'r mut BTreeMap<Name, Answer>,
    /// The keys of corrupt items. Overwriting or deleting an item repairs it.
    pub damaged: &'r mut BTreeSet<ItemKey>,
    /// The change records that back the change feed.
    pub notes: &'r mut Notes,
}

impl Rows<'_> {
    /// Stores the result of an applied entry. Changes are recorded for `tracked_tables` only.
    pub fn store(&mut self, applied: Applied<'_>, followed: &Followings) {
        if let Applied::Drop(dropped) = applied {
            for key in &dropped.keys {
                self.set(key, None);
            }
            self.notes.forget(dropped.table);
        }
        for (write, version) in applied.writes() {
            if let Some(item) = write.made(version) {
                self.set(&write.key, item);
            }
            self.notes.take(followed, write, version);
            if let Some(answer) = write.remembered() {
                self.answers.insert(answer.name, answer.clone());
            }
        }
    }

    fn set(&mut self, key: &ItemKey, item: Option<Item>) {
        self.damaged.remove(key);
        match item {
            Some(item) => self.items.insert(key.clone(), item),
            None => self.items.remove(key),
        };
    }
}

/// Executes a range scan over `items` and returns one page.
pub fn list(items: &BTreeMap<ItemKey, Item>, listing: &Listing) -> Listed {
    let all = listing.range.of(items);
    let all = all.map(|(key, item)| (key.clone(), item.clone()));
    match listing.reverse {
        false => Listed::new(listing, all, None),
        true => Listed::new(listing, all.rev(), None),
    }
}

/// The latest change record of each item, for the tables whose changes a group tracks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Notes(BTreeMap<ItemKey, Note>);

impl Notes {
    /// Records a write, if it changed an item of a tracked table.
    pub fn take(&mut self, followed: &Followings, write: &Write, at: Version) {
        if write.change == Change::Keep || !followed.contains_key(&write.key.table()) {
            return;
        }
        let note = Note::of(write, at);
        self.0.insert(note.key.clone(), note);
    }

    /// Deletes all change records of a table.
    pub fn forget(&mut self, table: TableId) {
        self.0.retain(|key, _| key.table() != table);
    }

    /// Returns all change records, for a snapshot transfer.
    pub fn all(&self) -> Vec<Note> {
        self.0.values().cloned().collect()
    }

    /// Merges change records from a snapshot, keeping local records that are newer.
    pub fn copy(&mut self, notes: impl IntoIterator<Item = Note>) {
        for note in notes {
            let known = self.0.get(&note.key);
            if known.is_none_or(|known| known.at < note.at) {
                self.0.insert(note.key.clone(), note);
            }
        }
    }

    /// Reads a batch of changes for `StrictStoreRequest::ReadChanges`. `items` is the state at
    /// version `applied`. Returns `None` if some changes after the cursor are not retained.
    pub fn read(
        &self,
        items: &BTreeMap<ItemKey, Item>,
        (followed, applied): (&Followings, Version),
        (table, after): (TableId, Option<Version>),
        (limit, max_bytes): (u32, u32),
    ) -> Option<Followed> {
        let first = followed.get(&table).copied();
        if after.is_some_and(|after| first.is_some_and(|first| after < first)) {
            return None;
        }
        let after = after.or(first).unwrap_or_default();
        let of_table = self.0.values().filter(|note| note.key.table() == table);
        let mut notes: Vec<&Note> = of_table.filter(|note| note.at > after).collect();
        notes.sort_unstable_by_key(|note| note.at);
        let (mut changes, mut reached, mut bytes) = (Vec::new(), after, 0);
        for note in notes {
            if changes.len() >= limit as usize || bytes >= max_bytes as usize {
                return Some(Followed { changes, reached, done: false });
            }
            let left = match note.fate {
                Fate::Lives(_) => Left::Item(Box::new(items.get(&note.key)?.clone())),
                Fate::Deleted => Left::Nothing,
                Fate::Ended => Left::Ended,
            };
            let changed = Changed { key: note.key.clone(), at: note.at, at_us: note.at_us, left };
            (reached, bytes) = (changed.at, bytes + changed.size_bytes());
            changes.push(changed);
        }
        Some(Followed { changes, reached: reached.max(applied), done: true })
    }
}
