//! The state that both stores keep for a strict group, and the checks that a commit has to pass.
//!
//! Promises: a [`Commit`] that does not fit is refused whole, before anything of it is done; an
//! entry is applied once, and in its place.

use crate::protocol::effect::StoreError;
use crate::protocol::id::Partition;
use crate::protocol::strict::apply::Applied;
use crate::protocol::strict::entry::{Entry, Index, Members};
use crate::protocol::strict::storage::{Commit, Copied, Lack, Saved, State, Vote};

/// What a store keeps of a group besides its log, its items and its answers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Group {
    pub vote: Vote,
    /// The replicated state as of the last applied entry.
    pub state: State,
    /// See `Saved::lack`.
    pub lack: Option<Lack>,
    /// See `Commit::number`; 0 if the last one is not known. It is not on the disk.
    pub last_commit: u64,
}

impl Group {
    /// A group before its first entry.
    pub fn founded(members: Members, offset: u64) -> Self {
        Group {
            // Who joins a group without knowing its members has nothing of it.
            lack: members.voters.is_empty().then_some(Lack::Everything),
            state: State { members, offset, ..State::default() },
            ..Group::default()
        }
    }

    /// Returns what a starting node needs. `first` is the first index in the log, and `tail` are the
    /// entries that are not applied yet.
    pub fn saved(&self, group: Partition, first: Index, tail: Vec<Entry>) -> Saved {
        let State { members, offset, forgotten_us, applied, followed, ended, adopted } =
            self.state.clone();
        Saved {
            group,
            vote: self.vote,
            members,
            offset,
            forgotten_us,
            applied,
            tail,
            first,
            lack: self.lack.clone(),
            followed,
            ended,
            adopted,
        }
    }

    /// Takes over what was copied from another member, but for items and answers.
    pub fn copy(&mut self, copied: &Copied) {
        if let Some((state, _)) = &copied.state {
            self.state.clone_from(state);
        }
        for (table, first) in &copied.followed {
            // The other member may have forgotten some notes since.
            let known = self.state.followed.entry(*table).or_insert(*first);
            *known = (*known).max(*first);
        }
        self.lack.clone_from(&copied.lack);
    }

    /// Applies the next entry, see [`State::apply`].
    pub fn apply<'e>(&mut self, entry: &'e Entry) -> Applied<'e> {
        self.state.apply(entry, self.lack.as_ref())
    }

    /// Refuses a commit that does not fit the group, whose log ends at `last`. Otherwise the caller
    /// has to make it, or to read the group anew.
    pub fn admit(&mut self, commit: &Commit, last: Index) -> Result<(), StoreError> {
        let (group, mut applied) = (commit.group, self.state.applied.0);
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
    StoreError::Io(format!("entry {index} of the strict group {group} {why}; nothing was changed"))
}

/// The error for a group that the store does not have.
pub fn unknown(group: Partition) -> StoreError {
    let group = group.0;
    StoreError::Io(format!("this node has no strict group {group}"))
}
