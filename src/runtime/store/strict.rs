//! Raft group state and commit validation, shared by the in-memory and SQLite stores.
//!
//! Guarantees: an invalid [`Commit`] is rejected before any part of it takes effect. Each log entry
//! is applied exactly once, in order.

use kinfold_causality::id::Partition;
use kinfold_protocol::effect::StoreError;
use kinfold_strict::apply::ApplyEffect;
use kinfold_strict::entry::{Entry, Index, Membership};
use kinfold_strict::storage::{
    Commit, GroupState, HardState, MissingState, SnapshotUpdate, StoredGroup,
};

/// A Raft group's stored state, excluding its log, items and deduplication table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupRecord {
    pub hard_state: HardState,
    /// The replicated state as of the last applied entry.
    pub state: GroupState,
    /// The data that this Raft member still needs from its peers, or `None` if the member's copy is
    /// complete.
    pub missing_state: Option<MissingState>,
    /// Sequence number of the last commit, used to detect gaps after a failed write. Not persisted;
    /// 0 if unknown.
    pub last_commit_number: u64,
}

impl GroupRecord {
    /// Creates the state of a Raft group with an empty log.
    pub fn bootstrap(members: Membership, version_offset: u64) -> Self {
        GroupRecord {
            // An empty membership means that this node is joining an existing group and needs a
            // full snapshot.
            missing_state: members.voters.is_empty().then_some(MissingState::Everything),
            state: GroupState { members, version_offset, ..GroupState::default() },
            ..GroupRecord::default()
        }
    }

    /// Returns the group's state for node startup, given its first log index and its unapplied
    /// entries.
    pub fn to_stored_group(
        &self,
        group: Partition,
        first_index: Index,
        unapplied_entries: Vec<Entry>,
    ) -> StoredGroup {
        let GroupState {
            members,
            version_offset,
            dedup_horizon_us,
            applied,
            tracked_tables,
            dropped_tables,
            derivations,
        } = self.state.clone();
        StoredGroup {
            group,
            hard_state: self.hard_state,
            members,
            version_offset,
            dedup_horizon_us,
            applied,
            unapplied_entries,
            first_index,
            missing_state: self.missing_state.clone(),
            tracked_tables,
            dropped_tables,
            derivations,
        }
    }

    /// Installs the Raft group's metadata from a snapshot chunk. The caller stores the chunk's
    /// items and deduplication records.
    pub fn install_snapshot_chunk(&mut self, snapshot_chunk: &SnapshotUpdate) {
        if let Some((state, _)) = &snapshot_chunk.state {
            assert!(state.applied.0 >= self.state.applied.0, "the applied index must not decrease");
            self.state.clone_from(state);
        }
        for (table, feed_start) in &snapshot_chunk.tracked_tables {
            // Advance the start of the change feed: the sender may have expired change records
            // during the transfer.
            let local_feed_start = self.state.tracked_tables.entry(*table).or_insert(*feed_start);
            *local_feed_start = (*local_feed_start).max(*feed_start);
        }
        self.missing_state.clone_from(&snapshot_chunk.missing_state);
    }

    /// Applies the next log entry to the replicated state. See [`GroupState::apply`].
    pub fn apply<'e>(&mut self, entry: &'e Entry) -> ApplyEffect<'e> {
        self.state.apply(entry, self.missing_state.as_ref())
    }

    /// Checks that a commit is consistent with the Raft group's state and last log index. On
    /// success, records the commit's sequence number, so the caller must then execute the commit or
    /// reload the group.
    pub fn validate_commit(
        &mut self,
        commit: &Commit,
        last_index: Index,
    ) -> Result<(), StoreError> {
        let (group, mut applied_index) = (commit.group, self.state.applied.0);
        if commit.depends_on_previous && commit.sequence != self.last_commit_number + 1 {
            let group = group.0;
            return Err(StoreError::Io(format!(
                "a commit of Raft group {group} follows a failed write and will be retried"
            )));
        }
        let mut last_index = last_index;
        let snapshot_chunk = commit.snapshot_update.as_ref();
        if let Some((state, keep_log)) =
            snapshot_chunk.and_then(|snapshot_chunk| snapshot_chunk.state.as_ref())
        {
            let index = state.applied.0;
            if index < applied_index {
                return Err(invalid_entry_error(
                    group,
                    "is a snapshot older than the applied state",
                    index,
                ));
            }
            applied_index = index;
            last_index = if *keep_log { last_index.max(index) } else { index };
        }
        if let Some(first_entry) = commit.entries_to_append.first() {
            if first_entry.index <= applied_index {
                return Err(invalid_entry_error(
                    group,
                    "would overwrite an applied entry",
                    first_entry.index,
                ));
            }
            if first_entry.index > last_index + 1 {
                return Err(invalid_entry_error(
                    group,
                    "would leave a gap in the log",
                    first_entry.index,
                ));
            }
            last_index = first_entry.index - 1;
        }
        for entry in &commit.entries_to_append {
            if entry.index != last_index + 1 {
                return Err(invalid_entry_error(group, "is not consecutive", entry.index));
            }
            last_index = entry.index;
        }
        let unapplied_entries =
            commit.entries_to_apply.iter().filter(|entry| entry.index > applied_index);
        for (entry, expected_index) in unapplied_entries.zip(applied_index + 1..) {
            if entry.index != expected_index || entry.index > last_index {
                return Err(invalid_entry_error(group, "cannot be applied yet", entry.index));
            }
        }
        if commit.sequence != 0 {
            self.last_commit_number = commit.sequence;
        }
        Ok(())
    }
}

/// Returns the approximate size of a Raft log entry in memory.
pub fn entry_size_bytes(entry: &Entry) -> usize {
    const OVERHEAD_BYTES: usize = 200;
    let writes = entry.command.writes().iter();
    let write_sizes = writes
        .map(|write| OVERHEAD_BYTES + write.key.as_bytes().len() + write.change.value_bytes());
    OVERHEAD_BYTES.max(write_sizes.sum())
}

fn invalid_entry_error(group: Partition, reason: &str, index: Index) -> StoreError {
    let group = group.0;
    StoreError::Io(format!("entry {index} of Raft group {group} {reason}; nothing was changed"))
}

/// Returns the error for a Raft group that is not in this store.
pub fn unknown_group_error(group: Partition) -> StoreError {
    let group = group.0;
    StoreError::Io(format!("this node has no strict group {group}"))
}
