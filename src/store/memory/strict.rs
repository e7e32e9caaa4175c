//! Strict-table storage of the in-memory store: Raft logs, items and deduplication tables.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::effect::StoreError;
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::strict::entry::{Answer, Entry, Index};
use crate::protocol::strict::in_memory::{Notes, Rows, list};
use crate::protocol::strict::request::{Item, Listing, Name, Version};
use crate::protocol::strict::storage::{
    Commit, Copied, Kept, Mark, Page, StrictReply, StrictRequest,
};
use crate::strict::{Group, size_bytes, unknown};

/// In-memory storage for all Raft groups of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Strict {
    pub life: u64,
    founding: Option<Bytes>,
    groups: BTreeMap<Partition, Kin>,
}

/// The Raft state, log, items, deduplication table and change records of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Kin {
    group: Group,
    /// Index of the first entry in `log`, or of the next entry to append if `log` is empty.
    first: Index,
    log: VecDeque<Arc<Entry>>,
    items: BTreeMap<ItemKey, Item>,
    answers: BTreeMap<Name, Answer>,
    /// Keys of the items whose rows are simulated as corrupt.
    damaged: BTreeSet<ItemKey>,
    notes: Notes,
}

impl Kin {
    fn last(&self) -> Index {
        self.first + self.log.len() as Index - 1
    }

    /// Installs a snapshot chunk received from another member of the Raft group.
    fn copy(&mut self, copied: &Copied) {
        self.group.copy(copied);
        if let Some((state, keeps)) = &copied.state {
            let applied = state.applied.0;
            self.log.retain(|entry| *keeps && entry.index > applied);
            self.first = applied + 1;
            self.notes = Notes::default();
        }
        self.notes.copy(copied.notes.iter().cloned());
        for key in &copied.gone {
            self.items.remove(key);
            self.damaged.remove(key);
        }
        for (key, item) in &copied.items {
            self.items.insert(key.clone(), item.clone());
            self.damaged.remove(key);
        }
        let answers = copied.answers.iter().cloned();
        self.answers.extend(answers.map(|answer| (answer.name, answer)));
    }

    /// Reads one snapshot page of items or deduplicated responses, starting at `from`.
    fn page(&self, from: &Mark, max_bytes: usize) -> Result<Page, StoreError> {
        let mut page = Page {
            state: self.group.state.clone(),
            items: Vec::new(),
            answers: Vec::new(),
            notes: Vec::new(),
            next: None,
            until: self.group.state.applied.0,
        };
        let mut bytes = 0;
        match from {
            Mark::Items { after } => {
                let begin = after.clone().map_or(Bound::Unbounded, Bound::Excluded);
                let mut items = self.items.range((begin, Bound::Unbounded)).peekable();
                while let Some((key, item)) = items.next_if(|_| bytes < max_bytes) {
                    if self.damaged.contains(key) {
                        return Err(super::corrupt(key));
                    }
                    bytes += key.as_bytes().len() + item.value.len();
                    page.items.push((key.clone(), item.clone()));
                }
                let last = page.items.last().map(|(key, _)| key.clone());
                page.next = Some(match items.peek() {
                    Some(_) => Mark::Items { after: last },
                    None => Mark::Answers { after: 0 },
                });
            }
            Mark::State => {}
            Mark::Answers { after } => {
                // A position is the request id plus 1, so that position 0 precedes every request
                // id.
                let place = |name: &Name| u128::from_be_bytes(name.0).saturating_add(1);
                let rest = self.answers.range(Name(after.to_be_bytes())..);
                let mut rest = rest.filter(|(name, _)| place(name) > *after).peekable();
                while let Some((_, answer)) = rest.next_if(|_| bytes < max_bytes) {
                    bytes += size_of::<Answer>();
                    page.answers.push(answer.clone());
                }
                let last = page.answers.last().map(|answer| place(&answer.name));
                page.next = rest.peek().and(last).map(|after| Mark::Answers { after });
                if page.next.is_none() {
                    page.notes = self.notes.all();
                }
            }
        }
        Ok(page)
    }

    fn entries(&self, from: Index, max_bytes: usize) -> StrictReply {
        let skipped = from.checked_sub(self.first);
        let skipped = skipped.map_or(usize::MAX, |skipped| skipped as usize);
        let mut bytes = 0;
        let entries = self.log.iter().skip(skipped).take_while(|entry| {
            let is_first = bytes == 0;
            bytes += size_bytes(entry);
            is_first || bytes <= max_bytes
        });
        StrictReply::Entries(entries.map(|entry| Entry::clone(entry)).collect())
    }

    fn list(&self, listing: &Listing) -> Result<StrictReply, StoreError> {
        let listed = list(&self.items, listing);
        let mut keys = listed.items.iter().map(|(key, _)| key);
        match keys.find(|key| self.damaged.contains(*key)) {
            Some(key) => Err(super::corrupt(key)),
            None => Ok(StrictReply::Listed(listed)),
        }
    }

    fn damaged(&self, after: Option<&ItemKey>) -> StrictReply {
        let damaged = self.damaged.iter().filter(|key| Some(*key) > after);
        StrictReply::Damaged { keys: damaged.cloned().collect(), reached: None }
    }

    fn changes(&self, of: (TableId, Option<Version>), most: (u32, u32)) -> StrictReply {
        let applied = Version(self.group.state.applied.0 + self.group.state.offset);
        let known = (&self.group.state.followed, applied);
        StrictReply::Changes(self.notes.read(&self.items, known, of, most))
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), StoreError> {
        self.group.admit(commit, self.last())?;
        if let Some(copied) = &commit.copied {
            self.copy(copied);
        }
        if let Some(vote) = commit.vote {
            self.group.vote = vote;
        }
        if let Some(first) = commit.append.first() {
            self.log.truncate((first.index - self.first) as usize);
            self.log.extend(commit.append.iter().cloned());
        }
        let mut rows = Rows {
            items: &mut self.items,
            answers: &mut self.answers,
            damaged: &mut self.damaged,
            notes: &mut self.notes,
        };
        for entry in &commit.apply {
            let applied = self.group.apply(entry);
            rows.store(applied, &self.group.state.followed);
        }
        let forgotten_us = self.group.state.forgotten_us;
        self.answers.retain(|_, answer| answer.sent_us >= forgotten_us);
        let trim_before = commit.trim_before.min(self.group.state.applied.0 + 1);
        while self.first < trim_before && self.log.pop_front().is_some() {
            self.first += 1;
        }
        Ok(())
    }
}

impl Strict {
    /// Creates an empty store with the given store id.
    pub fn new(life: u64) -> Self {
        Strict { life, ..Strict::default() }
    }

    /// Returns whether the request modifies the store.
    pub fn is_change(request: &StrictRequest) -> bool {
        matches!(request, StrictRequest::Note { .. } | StrictRequest::Commit(_))
    }

    /// Returns the persisted state that a node loads at startup: store id, bootstrap record and
    /// Raft groups.
    pub fn kept(&self) -> Kept {
        let groups = self.groups.iter().map(|(partition, kin)| {
            let applied = kin.group.state.applied.0;
            let tail = kin.log.iter().filter(|entry| entry.index > applied);
            let tail = tail.map(|entry| Entry::clone(entry)).collect();
            kin.group.saved(*partition, kin.first, tail)
        });
        Kept { life: self.life, founding: self.founding.clone(), groups: groups.collect() }
    }

    fn kin(&self, group: Partition) -> Result<&Kin, StoreError> {
        self.groups.get(&group).ok_or_else(|| unknown(group))
    }

    /// Returns up to `limit` items that expire at or after `from_us`, earliest first.
    fn ends(&self, from_us: u64, limit: usize) -> Vec<(u64, Partition, ItemKey)> {
        let items = self.groups.iter().flat_map(|(group, kin)| {
            let items = kin.items.iter();
            items.map(move |(key, item)| (item.ends_us, *group, key.clone()))
        });
        let ends = items.filter_map(|(ends_us, group, key)| Some((ends_us?, group, key)));
        let mut ends: Vec<_> = ends.filter(|(ends_us, ..)| *ends_us >= from_us).collect();
        ends.sort_unstable();
        ends.truncate(limit);
        ends
    }

    pub fn carry_out(&mut self, request: StrictRequest) -> Result<StrictReply, StoreError> {
        match request {
            StrictRequest::Note { founding, groups, offset } => {
                self.founding = Some(founding);
                for (partition, members) in groups {
                    self.groups.entry(partition).or_insert_with(|| Kin {
                        group: Group::founded(members, offset),
                        first: 1,
                        ..Kin::default()
                    });
                }
                Ok(StrictReply::Done)
            }
            StrictRequest::Commit(commit) => {
                let kin = self.groups.get_mut(&commit.group);
                kin.ok_or_else(|| unknown(commit.group))?.commit(&commit)?;
                Ok(StrictReply::Done)
            }
            StrictRequest::Read { group, key, name } => {
                let kin = self.kin(group)?;
                if kin.damaged.contains(&key) {
                    return Err(super::corrupt(&key));
                }
                Ok(StrictReply::Item {
                    item: kin.items.get(&key).cloned(),
                    answer: name.and_then(|name| kin.answers.get(&name).cloned()),
                })
            }
            StrictRequest::Entries { group, from, max_bytes } => {
                Ok(self.kin(group)?.entries(from, max_bytes))
            }
            StrictRequest::Ends { from_us, limit } => {
                Ok(StrictReply::Ends(self.ends(from_us, limit)))
            }
            StrictRequest::Page { group, from, max_bytes } => {
                let page = self.kin(group)?.page(&from, max_bytes)?;
                Ok(StrictReply::Page(Box::new(page)))
            }
            StrictRequest::Clean => Ok(StrictReply::Done),
            StrictRequest::Kept => Ok(StrictReply::Kept(Box::new(self.kept()))),
            StrictRequest::Keys { group, limit } => {
                let keys = self.kin(group)?.items.keys().take(limit);
                Ok(StrictReply::Keys(keys.cloned().collect()))
            }
            StrictRequest::Damaged { group, after } => Ok(self.kin(group)?.damaged(after.as_ref())),
            StrictRequest::List { group, listing } => self.kin(group)?.list(&listing),
            StrictRequest::Changes { group, table, after, limit, max_bytes } => {
                Ok(self.kin(group)?.changes((table, after), (limit, max_bytes)))
            }
        }
    }

    /// Simulates corruption: the item's row is unreadable until it is overwritten. Returns false if
    /// the item does not exist.
    pub fn damage(&mut self, group: Partition, key: &ItemKey) -> bool {
        let kin = self.groups.get_mut(&group);
        let kin = kin.filter(|kin| kin.items.contains_key(key));
        kin.map(|kin| kin.damaged.insert(key.clone())).is_some()
    }
}
