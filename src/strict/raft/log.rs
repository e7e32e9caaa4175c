//! The in-memory tail of a group's Raft log, and metadata about the part on disk.
//!
//! Unapplied entries are always in memory. Applied entries stay cached while a follower may need
//! them, up to [`MAX_CACHED_BYTES`]; older entries are only on disk.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::entry::{Command, Entry, Index, Member, Members, Term};
use super::super::storage::Saved;

/// The size limit of applied entries cached for lagging followers. Small, because a node has
/// hundreds of groups and the entries are also on disk.
const CACHED_BYTES: usize = 256 * 1024;

/// The capacity, in entries, that an empty log keeps allocated.
const IDLE_ENTRIES: usize = 8;

/// The number of log segments of [`SEGMENT_BYTES`] that are retained for lagging followers. A
/// follower that lags further gets a snapshot. With hundreds of groups, a long outage of one node
/// costs the others a few gigabytes of disk at most.
const KEPT_STEPS: usize = if cfg!(test) { 4 } else { 16 };
pub const STEP_BYTES: usize = if cfg!(test) { 1024 } else { 1024 * 1024 };

/// The estimated memory of an entry excluding its values: roughly a key and a deduplication record.
const ENTRY_BYTES: usize = 256;

/// The in-memory tail of the Raft log, with its commit, apply and persistence positions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Log {
    /// Index and term of the entry before the first one in memory.
    before: (Index, Term),
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
    /// The highest index known to be committed.
    committed: Index,
    /// The highest committed index that was handed to the runtime to apply.
    applied: Index,
    /// The highest index that is durable on the local disk.
    saved: Index,
    /// The first index that was not yet handed to the runtime to persist.
    unwritten: Index,
    /// In-flight disk writes: each write id with the last index that the write makes durable.
    writes: VecDeque<(u64, Index)>,
    /// Entries before this index are no longer needed and may be deleted from disk.
    floor: Index,
    /// The indexes at which the most recent segments of [`SEGMENT_BYTES`] end.
    steps: VecDeque<Index>,
    grown_bytes: usize,
    /// The last committed membership, followed by any uncommitted ones, each with its log index.
    members: Vec<(Index, Members)>,
}

impl Log {
    /// Restores the log from a group's stored state.
    pub fn new(saved: &Saved) -> Self {
        let applied = saved.applied.0;
        let mut log = Log {
            before: saved.applied,
            entries: VecDeque::new(),
            bytes: 0,
            committed: applied,
            applied,
            saved: applied,
            unwritten: applied + 1,
            writes: VecDeque::new(),
            floor: if saved.first <= 1 { 0 } else { saved.first.min(applied) },
            steps: VecDeque::new(),
            grown_bytes: 0,
            members: vec![(applied, saved.members.clone())],
        };
        for entry in &saved.tail {
            log.push(Arc::new(entry.clone()));
        }
        log.saved = log.last().0;
        log.unwritten = log.saved + 1;
        log
    }

    /// Returns the index and term of the last entry.
    pub fn last(&self) -> (Index, Term) {
        self.entries.back().map_or(self.before, |entry| (entry.index, entry.term))
    }

    /// Returns the term of an entry, or `None` unless the entry is in memory or directly precedes
    /// those in memory.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.before.0 {
            return Some(self.before.1);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Returns true if the entry at `index` is in memory.
    pub fn has(&self, index: Index) -> bool {
        self.get(index).is_some()
    }

    fn get(&self, index: Index) -> Option<&Arc<Entry>> {
        let place = index.checked_sub(self.before.0 + 1)?;
        self.entries.get(usize::try_from(place).ok()?)
    }

    /// Appends an entry, whose index must be the next one.
    pub fn push(&mut self, entry: Arc<Entry>) {
        if let Command::Members(members) = &entry.command {
            self.members.push((entry.index, members.clone()));
        }
        self.bytes += bytes(&entry);
        self.grown_bytes += bytes(&entry);
        if self.grown_bytes >= STEP_BYTES {
            self.grown_bytes = 0;
            self.steps.push_back(entry.index);
            if self.steps.len() > KEPT_STEPS {
                self.steps.pop_front();
            }
        }
        self.entries.push_back(entry);
    }

    /// Returns the index up to which the log is compacted even if followers still need it, or 0
    /// while the log is within its retention limit.
    pub fn dispensable(&self) -> Index {
        // Uncommitted entries do not show that a follower is lagging.
        let is_long = self.steps.len() >= KEPT_STEPS
            && self.steps.back().is_some_and(|last| *last <= self.committed);
        let first = self.steps.front().copied();
        first.filter(|_| is_long).unwrap_or_default()
    }

    /// Moves the log to a snapshot at this committed entry, which is durable once `write_id`
    /// completes. Returns true if the log contained the entry, in which case later entries are
    /// retained (thesis §5.1).
    pub fn skip_to(&mut self, (index, term): (Index, Term), members: &Members, write: u64) -> bool {
        let has_it = self.term(index) == Some(term);
        // The disk still holds the old log until the snapshot write completes.
        let kept = if has_it { Index::MAX } else { self.applied };
        self.saved = self.saved.min(kept);
        for (_, last) in &mut self.writes {
            *last = (*last).min(kept);
        }
        if !has_it {
            self.entries.clear();
            self.steps.clear();
            self.bytes = 0;
            self.members.clear();
            self.unwritten = index + 1;
        }
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.bytes -= bytes(&entry);
        }
        self.unwritten = self.unwritten.max(index + 1);
        self.before = (index, term);
        self.committed = self.committed.max(index);
        self.applied = index;
        self.floor = self.floor.max(index);
        self.members.retain(|(since, _)| *since > index);
        self.members.insert(0, (index, members.clone()));
        self.writes.push_back((write, index));
        has_it
    }

    /// Removes the uncommitted entries from index `from` on, which conflict with the leader's log.
    pub fn truncate(&mut self, from: Index) {
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.index >= from) {
            self.bytes -= bytes(&entry);
        }
        self.members.retain(|(index, _)| *index < from);
        self.steps.retain(|index| *index < from);
        self.unwritten = self.unwritten.min(from);
        self.saved = self.saved.min(from - 1);
        for (_, last) in &mut self.writes {
            *last = (*last).min(from - 1);
        }
    }

    /// Returns the entries not yet submitted for persistence, and assigns them to the disk write
    /// `write_id`.
    pub fn write(&mut self, number: u64) -> Vec<Arc<Entry>> {
        let entries = self.from(self.unwritten, usize::MAX);
        self.unwritten = self.last().0 + 1;
        self.writes.push_back((number, self.last().0));
        entries
    }

    /// Returns true if some entries have not been submitted for persistence.
    pub fn is_unwritten(&self) -> bool {
        self.unwritten <= self.last().0
    }

    /// Marks this disk write and all earlier ones as complete.
    pub fn on_saved(&mut self, number: u64) {
        while let Some((_, last)) = self.writes.pop_front_if(|(other, _)| *other <= number) {
            self.saved = self.saved.max(last);
        }
    }

    /// Returns true if a disk write is in flight.
    pub fn is_writing(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns the highest index that is durable on the local disk.
    pub fn saved(&self) -> Index {
        self.saved
    }

    /// Returns the highest index that was handed to the runtime to apply.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the highest index known to be committed.
    pub fn committed(&self) -> Index {
        self.committed
    }

    /// Advances the commit index to `index`, but not past the last entry.
    pub fn commit(&mut self, index: Index) {
        self.committed = self.committed.max(index.min(self.last().0));
    }

    /// Returns the newly committed entries and marks them as applied. If they change the
    /// membership, also returns the previous membership.
    pub fn apply(&mut self) -> (Vec<Arc<Entry>>, Option<Members>) {
        if self.applied == self.committed {
            return (Vec::new(), None);
        }
        let count = self.committed - self.applied;
        let mut entries = self.from(self.applied + 1, usize::MAX);
        entries.truncate(usize::try_from(count).unwrap_or(usize::MAX));
        self.applied = self.committed;
        let decided = |(index, _): &&(Index, Members)| *index <= self.committed;
        let old = self.members.iter().take_while(decided).count() - 1;
        let replaced = self.members.drain(..old).next();
        (entries, replaced.map(|(_, members)| members))
    }

    /// Returns up to `max_bytes` of entries, but at least one if any exists, starting at the
    /// in-memory index `from`.
    pub fn from(&self, from: Index, max_bytes: usize) -> Vec<Arc<Entry>> {
        let skipped = usize::try_from(from - self.before.0 - 1).unwrap_or(usize::MAX);
        let mut room = max_bytes;
        let mut fitting = 0;
        let rest = self.entries.iter().skip(skipped);
        for entry in rest.clone() {
            let size = bytes(entry);
            if size > room && fitting > 0 {
                break;
            }
            room = room.saturating_sub(size);
            fitting += 1;
        }
        rest.take(fitting).cloned().collect()
    }

    /// Returns the total size of the entries in memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the index before which the log may be compacted.
    pub fn floor(&self) -> Index {
        self.floor
    }

    /// Advances the compaction index, and evicts entries from memory that are no longer needed.
    pub fn raise_floor(&mut self, index: Index) {
        self.floor = self.floor.max(index.min(self.committed));
        let kept = self.applied.min(self.saved);
        while let Some(first) = self.entries.front() {
            let needed = first.index > self.floor && self.bytes <= CACHED_BYTES;
            if first.index > kept || needed {
                return;
            }
            self.before = (first.index, first.term);
            self.bytes -= bytes(first);
            self.entries.pop_front();
        }
        // Release the buffer, because most groups are idle most of the time.
        self.entries.shrink_to(IDLE_ENTRIES);
    }

    /// Returns the latest membership, committed or not, with its log index.
    pub fn members(&self) -> &(Index, Members) {
        self.members.last().expect("a log always has members")
    }

    /// Returns true if the member is a voter in the last committed membership or a later one.
    pub fn has_voter(&self, member: Member) -> bool {
        let mut known = self.members.iter();
        known.any(|(_, members)| {
            members.voters.contains(&member) || members.outgoing.contains(&member)
        })
    }

    /// Returns true if the committed membership excludes the member, and the member's log, which
    /// ends at `last`, lacks that entry or is older than the local log.
    pub fn has_left(&self, member: Member, last: (Index, Term)) -> bool {
        let (index, members) = &self.members[0];
        let (mine, term) = self.last();
        let has_it = |members: &Members| members.all().any(|other| other == member);
        // A member that has just joined does not know the membership yet.
        let is_known = !members.voters.is_empty();
        let is_older = (last.1, last.0) < (term, mine) && !has_it(&self.members().1);
        is_known && (last.0 < *index || is_older) && !has_it(members)
    }
}

/// Returns the approximate memory size of an entry.
pub fn bytes(entry: &Entry) -> usize {
    let writes = entry.command.writes().iter();
    ENTRY_BYTES + writes.map(|it| it.change.value_bytes()).sum::<usize>()
}
