//! An in-memory store that provides only the minimum guarantees of [`storage`](crate::storage).
//! Commits are queued, reads may return the state from when they were submitted, and a crash loses
//! unsynced writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::super::super::entry::{Answer, Entry, Index, Term};
use super::super::super::id::{ItemKey, Partition};
use super::super::super::in_memory::{Notes, Rows, list};
use super::super::super::request::{Item, Name, Version};
use super::super::super::storage::{
    Commit, Copied, Kept, Lack, Mark, Page, Saved, State, StrictReply, StrictRequest, Vote,
};
use super::dice::Dice;

/// The durable state of one group on a simulated disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Copy {
    vote: Vote,
    pub state: State,
    log: BTreeMap<Index, Arc<Entry>>,
    pub items: BTreeMap<ItemKey, Item>,
    pub answers: BTreeMap<Name, Answer>,
    pub lack: Option<Lack>,
    /// The keys of the rows that are simulated as corrupt.
    pub damaged: BTreeSet<ItemKey>,
    pub notes: Notes,
}

#[derive(Clone, Debug, Default)]
pub struct Store {
    pub life: u64,
    founding: Option<Bytes>,
    pub groups: BTreeMap<Partition, Copy>,
    /// The submitted writes that are not durable yet, with their job ids.
    waiting: Vec<(u64, StrictRequest)>,
    /// The sequence number of each group's last successful commit.
    last_commits: BTreeMap<Partition, u64>,
    /// True if every commit fails, as on a full disk.
    pub is_full: bool,
    /// The number of further writes that complete before the store stalls, or `None` if it never
    /// stalls.
    pub stalls_after: Option<usize>,
}

impl Store {
    pub fn new(life: u64) -> Self {
        Store { life, ..Store::default() }
    }

    /// Returns the same durable data under a new store id, as after restoring a disk image.
    pub fn with_life(self, life: u64) -> Self {
        Store { life, waiting: Vec::new(), is_full: false, ..self }
    }

    /// Returns the state that a node loads at startup.
    pub fn kept(&self) -> Kept {
        Kept {
            life: self.life,
            founding: self.founding.clone(),
            groups: self.groups.iter().map(|(group, copy)| copy.saved(*group)).collect(),
        }
    }

    /// Queues a write. Returns false if its fsync may be deferred.
    pub fn submit(&mut self, job: u64, request: StrictRequest) -> bool {
        let is_urgent = !matches!(&request, StrictRequest::Commit(commit) if commit.may_wait);
        self.waiting.push((job, request));
        is_urgent
    }

    /// Makes the oldest `count` queued writes durable, and returns their replies.
    pub fn sync(&mut self, how_many: usize) -> Vec<(u64, Result<StrictReply, String>)> {
        let mut how_many = how_many.min(self.waiting.len());
        if let Some(left) = &mut self.stalls_after {
            how_many = how_many.min(*left);
            *left -= how_many;
        }
        let changes: Vec<_> = self.waiting.drain(..how_many).collect();
        let done = changes.into_iter().map(|(job, request)| {
            if matches!(request, StrictRequest::Kept) {
                return (job, Ok(StrictReply::Kept(Box::new(self.kept()))));
            }
            let result =
                if self.is_full { Err("the disk is full".into()) } else { self.change(request) };
            (job, result.map(|()| StrictReply::Done))
        });
        done.collect()
    }

    /// Simulates a crash, which a random prefix of the queued writes survives.
    pub fn crash(&mut self, dice: &mut Dice) {
        let written = dice.below(self.waiting.len() as u64 + 1) as usize;
        self.sync(written);
        self.waiting.clear();
        self.last_commits.clear();
    }

    fn change(&mut self, request: StrictRequest) -> Result<(), String> {
        match request {
            StrictRequest::Note { founding, groups, offset } => {
                self.founding = Some(founding);
                for (group, members) in groups {
                    self.groups.entry(group).or_insert_with(|| Copy {
                        lack: members.voters.is_empty().then_some(Lack::Everything),
                        state: State { members, offset, ..State::default() },
                        ..Copy::default()
                    });
                }
                Ok(())
            }
            StrictRequest::Commit(commit) => {
                let copy = self.groups.get_mut(&commit.group);
                let copy = copy.ok_or("there is no such group")?;
                let (number, last) = (commit.number, self.last_commits.entry(commit.group));
                let last = last.or_default();
                if commit.follows && number != *last + 1 {
                    return Err("the commit before this one failed".into());
                }
                // Validate first, because a commit must be atomic.
                copy.check(&commit)?;
                copy.commit(commit);
                if number != 0 {
                    *last = number;
                }
                Ok(())
            }
            StrictRequest::Clean => Ok(()),
            other => panic!("{other:?} changes nothing"),
        }
    }

    pub fn read(&self, request: &StrictRequest) -> Result<StrictReply, String> {
        match request {
            StrictRequest::Read { group, key, name } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                if copy.damaged.contains(key) {
                    return Ok(StrictReply::Unreadable(format!("{key:?}")));
                }
                Ok(StrictReply::Item {
                    item: copy.items.get(key).cloned(),
                    answer: name.and_then(|name| copy.answers.get(&name).cloned()),
                })
            }
            StrictRequest::Entries { group, from, .. } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                let entries = copy.log.range(from..).map(|(_, entry)| (**entry).clone());
                let entries: Vec<Entry> = entries.collect();
                let reaches = entries.first().is_some_and(|first| first.index == *from);
                Ok(StrictReply::Entries(if reaches { entries } else { Vec::new() }))
            }
            StrictRequest::Ends { from_us, limit } => {
                let items = self.groups.iter().flat_map(|(group, copy)| {
                    let items = copy.items.iter();
                    items.map(move |(key, item)| (item.ends_us, *group, key.clone()))
                });
                let ends = items.filter_map(|(ends_us, group, key)| Some((ends_us?, group, key)));
                let mut ends: Vec<_> = ends.filter(|(ends_us, ..)| ends_us >= from_us).collect();
                ends.sort_unstable();
                ends.truncate(*limit);
                Ok(StrictReply::Ends(ends))
            }
            StrictRequest::Page { group, from, .. } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                let page = copy.page(from, self.life);
                if page.items.iter().any(|(key, _)| copy.damaged.contains(key)) {
                    return Ok(StrictReply::Unreadable("a row of a page".into()));
                }
                Ok(StrictReply::Page(Box::new(page)))
            }
            StrictRequest::Keys { group, limit } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                let keys = copy.items.keys().take((*limit).min(2));
                Ok(StrictReply::Keys(keys.cloned().collect()))
            }
            StrictRequest::Damaged { group, after } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                let mut keys = copy.items.keys();
                let next = keys.find(|key| Some(*key) > after.as_ref()).cloned();
                let damaged = next.iter().filter(|key| copy.damaged.contains(*key));
                Ok(StrictReply::Damaged { keys: damaged.cloned().collect(), reached: next })
            }
            StrictRequest::List { group, listing } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                let listed = list(&copy.items, listing);
                if listed.items.iter().any(|(key, _)| copy.damaged.contains(key)) {
                    return Ok(StrictReply::Unreadable("a row of a list".into()));
                }
                Ok(StrictReply::Listed(listed))
            }
            StrictRequest::Changes { group, table, after, limit, max_bytes } => {
                let copy = self.groups.get(group).ok_or("there is no such group")?;
                let applied = Version(copy.state.applied.0 + copy.state.offset);
                let changes = copy.notes.read(
                    &copy.items,
                    (&copy.state.followed, applied),
                    (*table, *after),
                    (*limit, *max_bytes),
                );
                Ok(StrictReply::Changes(changes))
            }
            other => panic!("{other:?} is no read"),
        }
    }
}

impl Copy {
    /// Returns the term and index of the last log entry, and the item values after applying the
    /// whole log.
    pub fn outcome(&self) -> ((Term, Index), BTreeMap<ItemKey, Bytes>) {
        let mut after = self.clone();
        let log = std::mem::take(&mut after.log);
        let mut last = (self.state.applied.1, self.state.applied.0);
        for (index, entry) in log.range(self.state.applied.0 + 1..) {
            last = (entry.term, *index);
            after.apply(entry);
        }
        let items = after.items.into_iter();
        (last, items.map(|(key, item)| (key, item.value)).collect())
    }

    fn saved(&self, group: Partition) -> Saved {
        let tail = self.log.range(self.state.applied.0 + 1..);
        Saved {
            group,
            vote: self.vote,
            members: self.state.members.clone(),
            offset: self.state.offset,
            forgotten_us: self.state.forgotten_us,
            applied: self.state.applied,
            tail: tail.map(|(_, entry)| (**entry).clone()).collect(),
            first: self.log.keys().next().copied().unwrap_or(self.state.applied.0 + 1),
            lack: self.lack.clone(),
            followed: self.state.followed.clone(),
            ended: self.state.ended.clone(),
            adopted: self.state.adopted.clone(),
        }
    }

    /// Reads a snapshot page of one item or a batch of deduplication records. The order of the
    /// records depends on the store id.
    fn page(&self, from: &Mark, life: u64) -> Page {
        let mut page = Page {
            state: self.state.clone(),
            items: Vec::new(),
            answers: Vec::new(),
            notes: Vec::new(),
            next: None,
            until: self.state.applied.0,
        };
        match from {
            Mark::Items { after } => {
                let is_after = |(key, _): &(&ItemKey, &Item)| Some(*key) > after.as_ref();
                let next = self.items.iter().find(is_after);
                page.next = Some(match next {
                    Some((key, _)) => Mark::Items { after: Some(key.clone()) },
                    None => Mark::Answers { after: 0 },
                });
                page.items.extend(next.map(|(key, item)| (key.clone(), item.clone())));
            }
            Mark::State => {}
            Mark::Answers { after } => {
                let number = |name: &Name| {
                    u128::from_be_bytes(name.0) ^ (u128::from(life) << 64 | u128::from(life))
                };
                let rest = self.answers.values();
                let mut rest: Vec<&Answer> = rest.filter(|it| number(&it.name) > *after).collect();
                rest.sort_by_key(|it| number(&it.name));
                page.answers.extend(rest.into_iter().take(100).cloned());
                page.notes = self.notes.all();
                let last = page.answers.last();
                page.next = last.map(|last| Mark::Answers { after: number(&last.name) });
            }
        }
        page
    }

    fn copy(&mut self, copied: Copied) {
        if let Some((state, keeps)) = copied.state {
            self.log.retain(|at, _| keeps && *at > state.applied.0);
            self.notes = Notes::default();
            self.state = state;
        }
        for (table, since) in copied.followed {
            let known = self.state.followed.entry(table).or_insert(since);
            *known = since.max(*known);
        }
        self.notes.copy(copied.notes);
        for key in &copied.gone {
            self.items.remove(key);
            self.damaged.remove(key);
        }
        self.damaged.retain(|key| !copied.items.iter().any(|(copied, _)| copied == key));
        self.items.extend(copied.items);
        let answers = copied.answers.into_iter();
        self.answers.extend(answers.map(|answer| (answer.name, answer)));
        self.lack = copied.lack;
    }

    /// Rejects a commit that does not fit the log. Commits are atomic, so this runs before any change.
    fn check(&self, commit: &Commit) -> Result<(), String> {
        let mut applied = self.state.applied.0;
        let mut last = self.log.keys().next_back().copied().unwrap_or(applied);
        if let Some((state, keeps)) = commit.copied.as_ref().and_then(|it| it.state.as_ref()) {
            if state.applied.0 < applied {
                return Err("the group would go back".into());
            }
            applied = state.applied.0;
            last = if *keeps { last.max(applied) } else { applied };
        }
        if commit.append.first().is_some_and(|first| first.index > last + 1) {
            return Err("the log would have a gap".into());
        }
        let new = commit.apply.iter().filter(|entry| entry.index > applied);
        if new.zip(applied + 1..).any(|(entry, next)| entry.index != next) {
            return Err("an entry was left out".into());
        }
        Ok(())
    }

    fn commit(&mut self, commit: Commit) {
        if let Some(copied) = commit.copied {
            self.copy(*copied);
        }
        self.vote = commit.vote.unwrap_or(self.vote);
        if let Some(first) = commit.append.first() {
            assert!(first.index > self.state.applied.0, "an applied entry is replaced");
            self.log.split_off(&first.index);
        }
        for entry in commit.append {
            self.log.insert(entry.index, entry);
        }
        for entry in commit.apply {
            if entry.index > self.state.applied.0 {
                assert_eq!(self.log.get(&entry.index), Some(&entry), "the log differs");
            }
            self.apply(&entry);
        }
        let forgotten_us = self.state.forgotten_us;
        self.answers.retain(|_, answer| answer.sent_us >= forgotten_us);
        // Never compact unapplied entries, even if the commit asks for it.
        let trim_before = commit.trim_before.min(self.state.applied.0 + 1);
        self.log = self.log.split_off(&trim_before);
    }

    fn apply(&mut self, entry: &Entry) {
        let applied = self.state.apply(entry, self.lack.as_ref());
        let mut rows = Rows {
            items: &mut self.items,
            answers: &mut self.answers,
            damaged: &mut self.damaged,
            notes: &mut self.notes,
        };
        rows.store(applied, &self.state.followed);
    }
}
