//! Raft group state and commit validation, shared by the in-memory and SQLite stores.
//!
//! Guarantees: an invalid [`Commit`] is rejected before any part of it takes effect. Each log entry
//! is applied exactly once, in order.

use crate::protocol::effect::StoreError;
use crate::protocol::id::Partition;
use crate::protocol::strict::apply::Applied;
use crate::protocol::strict::entry::{Entry, Index, Members};
use crate::protocol::strict::storage::{Commit, Copied, Lack, Saved, State, Vote};

/// A Raft group's stored state, excluding its log, items and deduplication table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Group {
    pub vote: Vote,
    /// The replicated state as of the last applied entry.
    pub state: State,
    /// The state that this member still needs from its peers, or `None` if it has full state.
    pub lack: Option<Lack>,
    /// Sequence number of the last commit, used to detect gaps after a failed write. Not persisted;
    /// 0 if unknown.
    pub last_commit: u64,
}

impl Group {
    /// Creates the state of a Raft group with an empty log.
    pub fn founded(members: Members, offset: u64) -> Self {
        Group {
            // An empty membership means that this node is joining an existing group and needs a
            // full snapshot.
            lack: members.voters.is_empty().then_some(Lack::Everything),
            state: State { members, offset, ..State::default() },
            ..Group::default()
        }
    }

    /// Returns the group's state for node startup, given its first log index and its unapplied
    /// entries.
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

    /// Installs the group metadata from a snapshot chunk. The caller stores the chunk's items and
    /// responses.
    pub fn copy(&mut self, copied: &Copied) {
        if let Some((state, _)) = &copied.state {
            self.state.clone_from(state);
        }
        for (table, first) in &copied.followed {
            // Advance the start of the change feed: the sender may have expired change records
            // during the transfer.
            let known = self.state.followed.entry(*table).or_insert(*first);
            *known = (*known).max(*first);
        }
        self.lack.clone_from(&copied.lack);
    }

    /// Applies the next log entry to the replicated state. See [`GroupState::apply`].
    pub fn apply<'e>(&mut self, entry: &'e Entry) -> Applied<'e> {
        self.state.apply(entry, self.lack.as_ref())
    }

    /// Checks a commit against the group's state and last log index. On success the caller must
    /// execute the commit or reload the group.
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

/// Returns the approximate size of a Raft log entry in memory.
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

/// Returns the error for a Raft group that is not in this store.
pub fn unknown(group: Partition) -> StoreError {
    let group = group.0;
    StoreError::Io(format!("this node has no strict group {group}"))
}
