//! The in-memory tail of a group's Raft log, and metadata about the part on disk.
//!
//! Unapplied entries are always in memory. Applied entries stay cached while a follower may need
//! them, up to [`MAX_CACHED_BYTES`]; older entries are only on disk.

use std::collections::VecDeque;
use std::sync::Arc;

use kinfold_causality::limits::Limit;

use crate::entry::{Command, Entry, Index, Member, Membership, Term};
use crate::storage::StoredGroup;

/// The size limit of applied entries cached for lagging followers. Small, because a node has
/// hundreds of groups and the entries are also on disk.
pub const MAX_CACHED_BYTES: usize = 256 * 1024;

/// The capacity, in entries, that an empty log keeps allocated.
const IDLE_CAPACITY: usize = 8;

/// The number of log segments that are always retained for lagging followers. A follower that lags
/// further than the log is retained gets a snapshot. With hundreds of groups, a long outage of one
/// node costs the others a few gigabytes of disk.
pub const MIN_RETAINED_SEGMENTS: usize = if cfg!(test) { 4 } else { 16 };
/// The unit in which the log's size is measured.
pub const SEGMENT_BYTES: usize = if cfg!(test) { 1024 } else { 1024 * 1024 };

/// The estimated memory of an entry excluding its values: roughly a key and a deduplication record.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The in-memory tail of the Raft log, with its commit, apply and persistence positions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RaftLog {
    /// Index and term of the entry before the first one in memory.
    preceding_index_and_term: (Index, Term),
    entries: VecDeque<Arc<Entry>>,
    in_memory_bytes: usize,
    /// The highest index known to be committed.
    commit_index: Index,
    /// The highest committed index that was handed to the runtime to apply.
    applied_index: Index,
    /// The highest index that is durable on the local disk.
    persisted_index: Index,
    /// The first index that was not yet handed to the runtime to persist.
    first_unwritten_index: Index,
    /// In-flight disk writes: each write id with the last index that the write makes durable.
    pending_writes: VecDeque<(u64, Index)>,
    /// Entries before this index are no longer needed and may be deleted from disk.
    compaction_index: Index,
    /// The indexes at which the uncompacted segments of [`SEGMENT_BYTES`] end.
    segment_end_indexes: VecDeque<Index>,
    /// The number of segments beyond which the log is compacted even if followers still need it.
    pub max_segments: usize,
    open_segment_bytes: usize,
    /// The last committed membership, followed by any uncommitted ones, each with its log index.
    memberships: Vec<(Index, Membership)>,
}

impl RaftLog {
    /// Restores the log from a group's stored state.
    pub fn new(stored_group: &StoredGroup) -> Self {
        let applied_index = stored_group.applied.0;
        let mut log = RaftLog {
            preceding_index_and_term: stored_group.applied,
            entries: VecDeque::new(),
            in_memory_bytes: 0,
            commit_index: applied_index,
            applied_index,
            persisted_index: applied_index,
            first_unwritten_index: applied_index + 1,
            pending_writes: VecDeque::new(),
            compaction_index: if stored_group.first_index <= 1 {
                0
            } else {
                stored_group.first_index.min(applied_index)
            },
            segment_end_indexes: VecDeque::new(),
            max_segments: MIN_RETAINED_SEGMENTS,
            open_segment_bytes: 0,
            memberships: vec![(applied_index, stored_group.members.clone())],
        };
        for entry in &stored_group.unapplied_entries {
            log.push(Arc::new(entry.clone()));
        }
        log.persisted_index = log.last_index_and_term().0;
        log.first_unwritten_index = log.persisted_index + 1;
        log
    }

    /// Returns the index and term of the last entry.
    pub fn last_index_and_term(&self) -> (Index, Term) {
        self.entries.back().map_or(self.preceding_index_and_term, |entry| (entry.index, entry.term))
    }

    /// Returns the term of an entry, or `None` unless the entry is in memory or directly precedes
    /// those in memory.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.preceding_index_and_term.0 {
            return Some(self.preceding_index_and_term.1);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Returns true if the entry at `index` is in memory.
    pub fn is_in_memory(&self, index: Index) -> bool {
        self.get(index).is_some()
    }

    fn get(&self, index: Index) -> Option<&Arc<Entry>> {
        let position = index.checked_sub(self.preceding_index_and_term.0 + 1)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    /// Appends an entry, whose index must be the next one.
    pub fn push(&mut self, entry: Arc<Entry>) {
        assert_eq!(entry.index, self.last_index_and_term().0 + 1, "the log must be contiguous");
        if let Command::SetMembership(members) = &entry.command {
            self.memberships.push((entry.index, members.clone()));
        }
        self.in_memory_bytes += entry_size_bytes(&entry);
        self.open_segment_bytes += entry_size_bytes(&entry);
        if self.open_segment_bytes >= Limit::RaftSegmentBytes.or(SEGMENT_BYTES) {
            self.open_segment_bytes = 0;
            self.segment_end_indexes.push_back(entry.index);
            Limit::RaftSegmentBytes.count_if(self.segment_end_indexes.len() > self.max_segments);
        }
        self.entries.push_back(entry);
    }

    /// Returns the number of complete segments that were appended since startup and not compacted.
    pub fn segment_count(&self) -> usize {
        // The oldest end may be the compaction index itself, which `forced_compaction_index` needs.
        let is_compacted = self.segment_end_indexes.front() == Some(&self.compaction_index);
        self.segment_end_indexes.len() - usize::from(is_compacted)
    }

    /// Returns the index up to which the log is compacted even if followers still need it, or 0
    /// while the log is within its retention limit.
    pub fn forced_compaction_index(&self) -> Index {
        // Force compaction only if the newest segment is committed: a long uncommitted tail does
        // not mean that a follower is lagging.
        let is_committed =
            self.segment_end_indexes.back().is_some_and(|end| *end <= self.commit_index);
        match self.segment_end_indexes.len().checked_sub(self.max_segments) {
            Some(oldest) if is_committed => self.segment_end_indexes[oldest],
            _ => 0,
        }
    }

    /// Resets the start of the log to the snapshot's last included index and term. The snapshot is
    /// durable once the disk write `write_id` completes. Returns true if the log contained the
    /// snapshot's last entry, in which case later entries are retained (thesis §5.1).
    pub fn install_snapshot(
        &mut self,
        (index, term): (Index, Term),
        members: &Membership,
        write_id: u64,
    ) -> bool {
        assert!(
            index >= self.commit_index,
            "snapshot {index} is below commit index {}",
            self.commit_index
        );
        let has_entry = self.term(index) == Some(term);
        // Stop counting discarded entries as persisted: the disk holds the old log until the
        // snapshot write completes.
        let max_valid_index = if has_entry { Index::MAX } else { self.applied_index };
        self.persisted_index = self.persisted_index.min(max_valid_index);
        for (_, last_index) in &mut self.pending_writes {
            *last_index = (*last_index).min(max_valid_index);
        }
        if !has_entry {
            self.entries.clear();
            self.segment_end_indexes.clear();
            self.in_memory_bytes = 0;
            self.memberships.clear();
            self.first_unwritten_index = index + 1;
        }
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.in_memory_bytes -= entry_size_bytes(&entry);
        }
        self.first_unwritten_index = self.first_unwritten_index.max(index + 1);
        self.preceding_index_and_term = (index, term);
        self.commit_index = self.commit_index.max(index);
        self.applied_index = index;
        self.compaction_index = self.compaction_index.max(index);
        self.memberships.retain(|(membership_index, _)| *membership_index > index);
        self.memberships.insert(0, (index, members.clone()));
        self.pending_writes.push_back((write_id, index));
        has_entry
    }

    /// Removes the uncommitted entries from index `from` on, which conflict with the leader's log.
    pub fn truncate(&mut self, from: Index) {
        assert!(from > self.commit_index, "cannot truncate committed entry {from}");
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.index >= from) {
            self.in_memory_bytes -= entry_size_bytes(&entry);
        }
        self.memberships.retain(|(index, _)| *index < from);
        self.segment_end_indexes.retain(|index| *index < from);
        self.first_unwritten_index = self.first_unwritten_index.min(from);
        self.persisted_index = self.persisted_index.min(from - 1);
        for (_, last_index) in &mut self.pending_writes {
            *last_index = (*last_index).min(from - 1);
        }
    }

    /// Returns the entries not yet submitted for persistence, and assigns them to the disk write
    /// `write_id`.
    pub fn begin_write(&mut self, write_id: u64) -> Vec<Arc<Entry>> {
        let entries = self.entries_from(self.first_unwritten_index, usize::MAX);
        self.first_unwritten_index = self.last_index_and_term().0 + 1;
        self.pending_writes.push_back((write_id, self.last_index_and_term().0));
        entries
    }

    /// Returns true if some entries have not been submitted for persistence.
    pub fn has_unwritten_entries(&self) -> bool {
        self.first_unwritten_index <= self.last_index_and_term().0
    }

    /// Returns the index of the first entry that has not been submitted for persistence.
    pub fn first_unwritten_index(&self) -> Index {
        self.first_unwritten_index
    }

    /// Returns the total size of the entries that have not been submitted for persistence.
    pub fn unwritten_bytes(&self) -> usize {
        let newest_first = self.entries.iter().rev();
        let unwritten = newest_first.take_while(|entry| entry.index >= self.first_unwritten_index);
        unwritten.map(|entry| entry_size_bytes(entry)).sum()
    }

    /// Marks this disk write and all earlier ones as complete.
    pub fn on_persisted(&mut self, write_id: u64) {
        while let Some((_, last_index)) =
            self.pending_writes.pop_front_if(|(pending_write_id, _)| *pending_write_id <= write_id)
        {
            self.persisted_index = self.persisted_index.max(last_index);
        }
    }

    /// Returns true if a disk write is in flight.
    pub fn is_writing(&self) -> bool {
        !self.pending_writes.is_empty()
    }

    /// Returns the highest index that is durable on the local disk.
    pub fn persisted_index(&self) -> Index {
        self.persisted_index
    }

    /// Returns the highest index that was handed to the runtime to apply.
    pub fn applied_index(&self) -> Index {
        self.applied_index
    }

    /// Returns the highest index known to be committed.
    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Advances the commit index to `index`, which must be in the log. Ignores a lower index.
    pub fn commit(&mut self, index: Index) {
        let last_index = self.last_index_and_term().0;
        assert!(index <= last_index, "cannot commit entry {index}: the log ends at {last_index}");
        self.commit_index = self.commit_index.max(index);
    }

    /// Panics unless the log's positions are in order.
    pub fn assert_invariants(&self) {
        let RaftLog { applied_index, commit_index, persisted_index, compaction_index, .. } = *self;
        let evicted_index = self.preceding_index_and_term.0;
        let last_index = self.last_index_and_term().0;
        assert!(evicted_index <= applied_index, "unapplied entry {evicted_index} was evicted");
        assert!(applied_index <= commit_index, "uncommitted entry {applied_index} was applied");
        assert!(
            compaction_index <= commit_index,
            "uncommitted entry {compaction_index} was compacted"
        );
        assert!(commit_index <= last_index, "committed entry {commit_index} is not in the log");
        assert!(
            persisted_index < self.first_unwritten_index,
            "entry {persisted_index} counts as durable before its write"
        );
    }

    /// Returns the newly committed entries and marks them as applied. If they change the
    /// membership, also returns the previous membership.
    pub fn take_committed(&mut self) -> (Vec<Arc<Entry>>, Option<Membership>) {
        if self.applied_index == self.commit_index {
            return (Vec::new(), None);
        }
        let newly_committed_count = self.commit_index - self.applied_index;
        let mut entries = self.entries_from(self.applied_index + 1, usize::MAX);
        entries.truncate(usize::try_from(newly_committed_count).unwrap_or(usize::MAX));
        self.applied_index = self.commit_index;
        let is_committed = |(index, _): &&(Index, Membership)| *index <= self.commit_index;
        let superseded_count = self.memberships.iter().take_while(is_committed).count() - 1;
        let previous_membership = self.memberships.drain(..superseded_count).next();
        (entries, previous_membership.map(|(_, members)| members))
    }

    /// Returns up to `max_bytes` of entries, but at least one if any exists, starting at the
    /// in-memory index `from`.
    pub fn entries_from(&self, from: Index, max_bytes: usize) -> Vec<Arc<Entry>> {
        let skip_count =
            usize::try_from(from - self.preceding_index_and_term.0 - 1).unwrap_or(usize::MAX);
        let mut remaining_bytes = max_bytes;
        let mut entry_count = 0;
        let remaining_entries = self.entries.iter().skip(skip_count);
        for entry in remaining_entries.clone() {
            let entry_bytes = entry_size_bytes(entry);
            if entry_bytes > remaining_bytes && entry_count > 0 {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(entry_bytes);
            entry_count += 1;
        }
        remaining_entries.take(entry_count).cloned().collect()
    }

    /// Returns the total size of the entries in memory.
    pub fn in_memory_bytes(&self) -> usize {
        self.in_memory_bytes
    }

    /// Returns the index before which the log may be compacted.
    pub fn compaction_index(&self) -> Index {
        self.compaction_index
    }

    /// Advances the compaction index, and evicts entries from memory that are no longer needed.
    pub fn compact_to(&mut self, index: Index) {
        self.compaction_index = self.compaction_index.max(index.min(self.commit_index));
        while self.segment_end_indexes.pop_front_if(|end| *end < self.compaction_index).is_some() {}
        let evictable_index = self.applied_index.min(self.persisted_index);
        while let Some(oldest_entry) = self.entries.front() {
            let must_stay_cached = oldest_entry.index > self.compaction_index
                && !Limit::RaftCacheBytes.is_reached(self.in_memory_bytes, MAX_CACHED_BYTES);
            if oldest_entry.index > evictable_index || must_stay_cached {
                return;
            }
            self.preceding_index_and_term = (oldest_entry.index, oldest_entry.term);
            self.in_memory_bytes -= entry_size_bytes(oldest_entry);
            self.entries.pop_front();
        }
        // Release the buffer, because most groups are idle most of the time.
        self.entries.shrink_to(IDLE_CAPACITY);
    }

    /// Returns the latest membership, committed or not, with its log index.
    pub fn members(&self) -> &(Index, Membership) {
        self.memberships.last().expect("a log always has members")
    }

    /// Returns true if `member` is the only one in the last committed membership and all later ones.
    pub fn has_only(&self, member: Member) -> bool {
        matches!(&self.memberships[..], [(_, members)]
            if members.voters == [member] && members.all_members().all(|other| other == member))
    }

    /// Returns true if the member is a voter in the last committed membership or a later one.
    pub fn has_voter(&self, member: Member) -> bool {
        let mut memberships = self.memberships.iter();
        memberships.any(|(_, members)| {
            members.voters.contains(&member) || members.outgoing_voters.contains(&member)
        })
    }

    /// Returns true if `member`, whose log ends at `member_last_log`, is known to have been removed
    /// from the group.
    ///
    /// The committed membership must exclude the member. In addition, the member's log must end
    /// before that membership entry or be behind the local log; otherwise the member may have been
    /// added by an entry not yet seen here.
    pub fn is_removed_member(&self, member: Member, member_last_log: (Index, Term)) -> bool {
        let (membership_index, members) = &self.memberships[0];
        let (last_index, last_term) = self.last_index_and_term();
        let contains_member =
            |members: &Membership| members.all_members().any(|other| other == member);
        // Report no removal while the local membership is empty, as on a member that has just
        // joined.
        let is_membership_known = !members.voters.is_empty();
        let is_log_behind = (member_last_log.1, member_last_log.0) < (last_term, last_index)
            && !contains_member(&self.members().1);
        is_membership_known
            && (member_last_log.0 < *membership_index || is_log_behind)
            && !contains_member(members)
    }
}

/// Returns the approximate memory size of an entry.
pub fn entry_size_bytes(entry: &Entry) -> usize {
    let writes = entry.command.writes().iter();
    ENTRY_OVERHEAD_BYTES + writes.map(|write| write.change.value_bytes()).sum::<usize>()
}
