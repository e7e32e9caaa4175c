//! The newest part of a group's log, in memory, and what is known of the rest.
//!
//! It always has the entries that are not applied yet. Applied ones stay while some member may still
//! need them, up to [`CACHED_BYTES`]; older ones are only on disk.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::entry::{Command, Entry, Index, Member, Members, Term};
use super::super::storage::Saved;

/// How many bytes of applied entries are kept for members that lack them. There are hundreds of
/// groups, and the disk has these entries as well.
const CACHED_BYTES: usize = 256 * 1024;

/// For how many entries an empty log keeps room.
const IDLE_ENTRIES: usize = 8;

/// The log is kept for members that lack it in up to so many steps of this many bytes. Whoever lacks
/// more gets the group's items. A node that is away for long costs the others some gigabytes of disk
/// at most then, as there are hundreds of groups.
const KEPT_STEPS: usize = if cfg!(test) { 4 } else { 16 };
pub const STEP_BYTES: usize = if cfg!(test) { 1024 } else { 1024 * 1024 };

/// What an entry takes in memory beside its value: about as much as a key and an answer need.
const ENTRY_BYTES: usize = 256;

/// See the module's text.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Log {
    /// Index and term of the entry before the first one in memory.
    before: (Index, Term),
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
    /// Entries up to this one are committed.
    committed: Index,
    /// Entries up to this one were given to the shell as committed.
    applied: Index,
    /// Entries up to this one are on disk.
    saved: Index,
    /// The first entry that was not given to the shell to be written.
    unwritten: Index,
    /// Writes under way: their numbers, and the last entry that is on disk after them.
    writes: VecDeque<(u64, Index)>,
    /// Nobody needs the log before this entry, so that may be gone from the disk.
    floor: Index,
    /// The last entries at which the log had grown by another [`STEP_BYTES`], and by how much it
    /// has grown since then.
    steps: VecDeque<Index>,
    grown_bytes: usize,
    /// The members, by the last committed entry about them and by later ones.
    members: Vec<(Index, Members)>,
}

impl Log {
    /// The log of a member as it starts.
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

    /// Index and term of the last entry.
    pub fn last(&self) -> (Index, Term) {
        self.entries.back().map_or(self.before, |entry| (entry.index, entry.term))
    }

    /// The term of an entry, if it is in memory or just before.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.before.0 {
            return Some(self.before.1);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Whether this entry is in memory.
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

    /// The log is not kept up to this entry for members that lack it.
    pub fn dispensable(&self) -> Index {
        // What is not committed yet says nothing of what others lack.
        let is_long = self.steps.len() >= KEPT_STEPS
            && self.steps.back().is_some_and(|last| *last <= self.committed);
        let first = self.steps.front().copied();
        first.filter(|_| is_long).unwrap_or_default()
    }

    /// The shell has the outcome of everything up to this committed entry, as soon as the write with
    /// this number is done. Returns whether the log had the entry: later ones stay then.
    pub fn skip_to(&mut self, (index, term): (Index, Term), members: &Members, write: u64) -> bool {
        let has_it = self.term(index) == Some(term);
        // Until the write is done, the disk has the old log.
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

    /// Removes the entries from this one on: another leader wrote other ones. They are not
    /// committed.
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

    /// The entries that nobody was asked to write yet, which are written under this number now.
    pub fn write(&mut self, number: u64) -> Vec<Arc<Entry>> {
        let entries = self.from(self.unwritten, usize::MAX);
        self.unwritten = self.last().0 + 1;
        self.writes.push_back((number, self.last().0));
        entries
    }

    /// Whether there are entries that nobody was asked to write yet.
    pub fn is_unwritten(&self) -> bool {
        self.unwritten <= self.last().0
    }

    /// This write is on disk, and all before it.
    pub fn on_saved(&mut self, number: u64) {
        while let Some((_, last)) = self.writes.pop_front_if(|(other, _)| *other <= number) {
            self.saved = self.saved.max(last);
        }
    }

    /// Whether a write is under way.
    pub fn is_writing(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Entries up to this one are on disk.
    pub fn saved(&self) -> Index {
        self.saved
    }

    /// Entries up to this one were given to the shell as committed.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Entries up to this one are committed.
    pub fn committed(&self) -> Index {
        self.committed
    }

    /// Entries up to this one are committed, as far as the log has them.
    pub fn commit(&mut self, index: Index) {
        self.committed = self.committed.max(index.min(self.last().0));
    }

    /// The committed entries that were not taken before. Returns the members before the last of
    /// them as well, if it changed them.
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

    /// Entries from this one on, which is in memory: as many as fit, but at least one if there is
    /// any.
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

    /// The bytes of the entries in memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// See [`Raft::trim_before`](super::Raft::trim_before).
    pub fn floor(&self) -> Index {
        self.floor
    }

    /// Every member has the log up to this entry. Lets go of what is not needed in memory.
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
        // Most groups are idle most of the time.
        self.entries.shrink_to(IDLE_ENTRIES);
    }

    /// The members by the newest entry about them, and its index.
    pub fn members(&self) -> &(Index, Members) {
        self.members.last().expect("a log always has members")
    }

    /// Whether this is a voter by the last committed entry about members, or by a later one.
    pub fn has_voter(&self, member: Member) -> bool {
        let mut known = self.members.iter();
        known.any(|(_, members)| {
            members.voters.contains(&member) || members.outgoing.contains(&member)
        })
    }

    /// Whether this is no member any more by a committed entry, and its log, which ends at `last`,
    /// lacks that, or is older than this one.
    pub fn has_left(&self, member: Member, last: (Index, Term)) -> bool {
        let (index, members) = &self.members[0];
        let (mine, term) = self.last();
        let has_it = |members: &Members| members.all().any(|other| other == member);
        // Who is new to the group does not know its members yet.
        let is_known = !members.voters.is_empty();
        let is_older = (last.1, last.0) < (term, mine) && !has_it(&self.members().1);
        is_known && (last.0 < *index || is_older) && !has_it(members)
    }
}

/// About how much memory an entry takes.
pub fn bytes(entry: &Entry) -> usize {
    let writes = entry.command.writes().iter();
    ENTRY_BYTES + writes.map(|it| it.change.value_bytes()).sum::<usize>()
}
