//! What both stores do with the log of a strict group: which changes fit it, and what entries do.
//!
//! Promises: a [`Commit`] that does not fit is refused whole, before anything of it is done; an
//! entry is applied once, and in its place.

use std::sync::Arc;

use crate::protocol::effect::StoreError;
use crate::protocol::id::Partition;
use crate::protocol::strict::derived::Adoptions;
use crate::protocol::strict::entry::{Command, Dropped, Entry, Index, Members, Term, Write};
use crate::protocol::strict::request::Version;
use crate::protocol::strict::storage::{Commit, Copied, Ended, Followings, Lack, State, Vote};

/// What a store keeps of a group besides its log, its items and its answers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Group {
    pub vote: Vote,
    pub members: Members,
    /// See `Saved::offset`.
    pub offset: u64,
    /// See `Saved::forgotten_us`.
    pub forgotten_us: u64,
    pub applied: (Index, Term),
    /// See `Saved::lack`.
    pub lack: Option<Lack>,
    /// See `Saved::followed`.
    pub followed: Followings,
    /// See `Saved::ended`.
    pub ended: Ended,
    /// See `Saved::adopted`.
    pub adopted: Adoptions,
    /// See `Commit::number`; 0 if the last one is not known. It is not on the disk.
    pub last_commit: u64,
}

/// What an entry does to a group's rows.
pub enum Deed<'e> {
    /// Nothing.
    Nothing,
    /// Items change as these writes say, and their answers are kept. The first write has this
    /// version, and each other one the next.
    Write(&'e [Arc<Write>], Version),
    /// These items go, and all notes of their table.
    Drop(&'e Dropped),
}

impl<'e> Deed<'e> {
    /// The writes with their versions.
    pub fn writes(&self) -> impl Iterator<Item = (&'e Arc<Write>, Version)> + use<'e> {
        let (writes, first) = match self {
            Deed::Nothing | Deed::Drop(_) => (&[][..], 0),
            Deed::Write(writes, first) => (*writes, first.0),
        };
        writes.iter().zip((first..).map(Version))
    }
}

impl Group {
    /// A group before its first entry.
    pub fn founded(members: Members, offset: u64) -> Self {
        Group {
            // Who joins a group without knowing its members has nothing of it.
            lack: members.voters.is_empty().then_some(Lack::Everything),
            members,
            offset,
            ..Group::default()
        }
    }

    /// The group without its items, as others copy it.
    pub fn state(&self) -> State {
        State {
            members: self.members.clone(),
            offset: self.offset,
            forgotten_us: self.forgotten_us,
            applied: self.applied,
            followed: self.followed.clone(),
            ended: self.ended.clone(),
            adopted: self.adopted.clone(),
        }
    }

    /// Takes over what was copied from another member, but for items and answers.
    pub fn copy(&mut self, copied: &Copied) {
        if let Some((state, _)) = &copied.state {
            let State {
                members,
                offset,
                forgotten_us,
                applied,
                followed,
                ended,
                adopted,
            } = state.clone();
            (self.members, self.offset) = (members, offset);
            (self.forgotten_us, self.applied) = (forgotten_us, applied);
            (self.followed, self.ended, self.adopted) = (followed, ended, adopted);
        }
        for (table, first) in &copied.followed {
            // The other member may have forgotten some notes since.
            let known = self.followed.entry(*table).or_insert(*first);
            *known = (*known).max(*first);
        }
        self.lack.clone_from(&copied.lack);
    }

    /// Takes the next entry, unless it was applied before.
    pub fn apply<'e>(&mut self, entry: &'e Entry) -> Deed<'e> {
        if entry.index <= self.applied.0 {
            return Deed::Nothing;
        }
        self.applied = (entry.index, entry.term);
        match &entry.command {
            Command::Begin => {}
            Command::Members(members) => self.members = members.clone(),
            Command::Forget { before_us } => {
                self.forgotten_us = self.forgotten_us.max(*before_us);
            }
            Command::Write(_) | Command::Together(_) => {
                let first = Version(entry.index + self.offset);
                self.offset += entry.command.raises();
                // All items go, or never came: see `Lack::Everything`.
                if self.lack != Some(Lack::Everything) {
                    return Deed::Write(entry.command.writes(), first);
                }
            }
            Command::Adopt(next) => drop(self.adopted.insert(next.derivation.table, next.clone())),
            Command::Raise { offset } => self.offset = *offset,
            Command::Follow(table) => {
                let first = Version(entry.index + self.offset);
                self.followed.entry(*table).or_insert(first);
            }
            Command::Drop(dropped) => {
                self.followed.remove(&dropped.table);
                self.adopted.remove(&dropped.table);
                self.ended.take(dropped);
                return Deed::Drop(dropped);
            }
        }
        Deed::Nothing
    }

    /// Refuses a commit that does not fit the group, whose log ends at `last`. Otherwise the caller
    /// has to make it, or to read the group anew.
    pub fn admit(&mut self, commit: &Commit, last: Index) -> Result<(), StoreError> {
        let (group, mut applied) = (commit.group, self.applied.0);
        if commit.follows && commit.number != self.last_commit + 1 {
            let group = group.0;
            return Err(StoreError::Io(format!(
                "a change of the strict group {group} came after a write that failed; it is tried again"
            )));
        }
        let mut last = last;
        let copied = commit.copied.as_ref();
        if let Some((state, keeps)) = copied.and_then(|copied| copied.state.as_ref()) {
            let index = state.applied.0;
            if index < applied {
                return Err(unfit(group, "is older than what is here", index));
            }
            applied = index;
            last = if *keeps { last.max(index) } else { index };
        }
        if let Some(first) = commit.append.first() {
            if first.index <= applied {
                return Err(unfit(group, "would replace what was applied", first.index));
            }
            if first.index > last + 1 {
                return Err(unfit(group, "does not follow the log", first.index));
            }
            last = first.index - 1;
        }
        for entry in &commit.append {
            if entry.index != last + 1 {
                return Err(unfit(group, "does not follow the one before", entry.index));
            }
            last = entry.index;
        }
        let new = commit.apply.iter().filter(|entry| entry.index > applied);
        for (entry, next) in new.zip(applied + 1..) {
            if entry.index != next || entry.index > last {
                return Err(unfit(group, "cannot be applied yet", entry.index));
            }
        }
        if commit.number != 0 {
            self.last_commit = commit.number;
        }
        Ok(())
    }
}

/// About how many bytes an entry takes.
pub fn size_bytes(entry: &Entry) -> usize {
    const OVERHEAD_BYTES: usize = 200;
    let writes = entry.command.writes().iter();
    let bytes = writes.map(|it| OVERHEAD_BYTES + it.key.as_bytes().len() + it.change.value_bytes());
    OVERHEAD_BYTES.max(bytes.sum())
}

fn unfit(group: Partition, why: &str, index: Index) -> StoreError {
    let group = group.0;
    StoreError::Io(format!(
        "entry {index} of the strict group {group} {why}; nothing was changed"
    ))
}

/// The error for a group that the store does not have.
pub fn unknown(group: Partition) -> StoreError {
    let group = group.0;
    StoreError::Io(format!("this node has no strict group {group}"))
}
