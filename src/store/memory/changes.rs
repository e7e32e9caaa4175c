//! The in-memory change log, which behaves like that of the SQLite store.

use std::collections::{BTreeMap, VecDeque};

use super::{FILES, Snapshot, file_of};
use crate::protocol::changes::{Agreed, Ask, From, Logged, Reached, Retention, Row, Stretch};
use crate::protocol::effect::StoreReply;
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::sabotage::{Variant, broken};
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::protocol::trees::Class;
use crate::{PLACES_A_TURN, TURNS};

type Heads = [u64; FILES as usize];

/// Log positions at which this replica and a peer had the same data. Maps (partition, replication
/// factor, peer log id, peer sequence) to (local sequence, period recorded).
type Places = BTreeMap<(Partition, Class, u64, u64), (u64, u64)>;

/// The change log of an in-memory store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The last sequence number assigned in each file.
    heads: Heads,
    /// For each logged table, the start time of each retention period and each file's last sequence
    /// number then. All changes after the first entry are retained.
    turns: BTreeMap<TableId, VecDeque<(u64, Heads)>>,
    by_number: BTreeMap<(TableId, u32, u64), (Partition, ItemKey, StateHash)>,
    agreed: Places,
}

impl Changes {
    /// Appends a change to the log. Returns `None` if the table has no change feed.
    pub fn log(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        state: StateHash,
        set: &SiblingSet,
    ) -> Option<Logged> {
        if !self.turns.contains_key(&key.table()) {
            return None;
        }
        let file = file_of(partition);
        let head = &mut self.heads[file as usize];
        *head += 1;
        let sequence = *head;
        let of = (key.table(), file, sequence);
        self.by_number.insert(of, (partition, key.clone(), state));
        let ends = set.ends();
        Some(Logged { sequence, ends })
    }

    /// Replaces the log of one simulated file with its contents in `other`.
    pub fn take_file(&mut self, file: u32, other: &Changes) {
        self.heads[file as usize] = other.heads[file as usize];
        self.by_number.retain(|(_, of, _), _| *of != file);
        let theirs = other.by_number.iter().filter(|((_, of, _), _)| *of == file);
        self.by_number.extend(theirs.map(|(of, change)| (*of, change.clone())));
        self.agreed.retain(|(of, ..), _| file_of(*of) != file);
        let theirs = other.agreed.iter().filter(|((of, ..), _)| file_of(*of) == file);
        self.agreed.extend(theirs.map(|(of, places)| (*of, *places)));
        if file == 0 {
            self.turns = other.turns.clone();
        }
    }

    pub fn keep(&mut self, retention: &Retention, is_empty: bool) -> Reached {
        let is_kept = |table: &TableId| retention.tables.iter().any(|(kept, _)| kept == table);
        self.turns.retain(|table, _| is_kept(table));
        self.by_number.retain(|(table, ..), _| is_kept(table));
        // A store that never held a row has missed no changes, so its log is complete from time 0.
        let is_fresh = is_empty && self.heads == Heads::default();
        let begun_us = if is_fresh { 0 } else { retention.now_us };
        if retention.begins {
            // The periods of all files are stored in the first file, so after a power loss they may
            // be ahead of another file's sequence.
            let turns = self.turns.values().flatten().flat_map(|(_, heads)| *heads);
            let least = turns.fold(retention.now_us, u64::max);
            self.heads = self.heads.map(|head| head.max(least));
        }
        for &(table, for_us) in &retention.tables {
            if !self.turns.contains_key(&table) {
                // Skip a sequence number, so that cursors from before the change feed was
                // re-enabled are detected as too old.
                self.heads.iter_mut().for_each(|head| *head += 1);
                let begun = VecDeque::from([(begun_us, self.heads)]);
                self.turns.insert(table, begun);
            }
            let turns = self.turns.entry(table).or_default();
            let (last_us, mut heads) = turns.back().copied().unwrap_or_default();
            if retention.now_us >= last_us.saturating_add(for_us / TURNS) {
                for (file, head) in (0..).zip(&mut heads) {
                    let changes = (table, file, 0)..=(table, file, u64::MAX);
                    let last = self.by_number.range(changes).next_back();
                    *head = last.map_or(*head, |((.., sequence), _)| *sequence);
                }
                turns.push_back((retention.now_us, heads));
            }
            let is_over = |turn: &(u64, Heads)| turn.0.saturating_add(for_us) <= retention.now_us;
            while turns.get(1).is_some_and(is_over) {
                turns.pop_front();
            }
            let floor = turns.front().map_or(self.heads, |turn| turn.1);
            self.by_number.retain(|(of, file, sequence), _| {
                *of != table || *sequence > floor[*file as usize]
            });
        }
        Reached { log: 0, after: self.heads.to_vec() }
    }

    pub fn note_agreed(&mut self, log: u64, period: u64, agreed: Vec<Agreed>) {
        for agreed in agreed {
            let of = |theirs| (agreed.partition, agreed.class, log, theirs);
            self.agreed.insert(of(agreed.theirs), (agreed.mine, period));
            let all = self.agreed.range(of(0)..=of(u64::MAX));
            let now = all.rev().filter(|(_, (_, at))| *at == period);
            let over = now.skip(PLACES_A_TURN).map(|(of, _)| *of);
            for of in over.collect::<Vec<_>>() {
                self.agreed.remove(&of);
            }
        }
        self.agreed.retain(|_, (_, at)| at.saturating_add(TURNS + 1) >= period);
    }

    /// Returns the sequence number in each file after which a reader resumes, or `None` if some
    /// changes after its cursor are not retained.
    fn begin(&self, ask: &Ask, class: Class, log: u64) -> Option<Heads> {
        let (since_us, floor) = self.turns.get(&ask.table)?.front()?;
        let reached = match &ask.from {
            From::Now => return Some(self.heads),
            From::Start => return Some(*floor),
            From::After(reached) => reached,
        };
        let mut begin = self.heads;
        for partition in ask.partitions.iter() {
            let file = file_of(partition) as usize;
            let sequence = match reached.log == log {
                true => reached.of(partition),
                false => {
                    let up_to = |theirs| (partition, class, reached.log, theirs);
                    let last = up_to(reached.of(partition));
                    let noted = self.agreed.range(up_to(0)..=last).next_back();
                    let is_whole = *since_us <= ask.since_us && ask.is_recent;
                    let whole = is_whole.then_some(floor[file]);
                    let noted = noted.map(|(_, (mine, _))| *mine);
                    noted.filter(|mine| *mine >= floor[file]).or(whole)?
                }
            };
            if sequence < floor[file] {
                return None;
            }
            begin[file] = begin[file].min(sequence);
        }
        Some(begin)
    }
}

impl Snapshot {
    pub(super) fn changes(
        &self,
        ask: &Ask,
        class: Class,
        max_bytes: usize,
        damaged: &mut u64,
    ) -> StoreReply {
        let log = self.incarnation;
        let changes = &self.changes;
        let Some(mut after) = changes.begin(ask, class, log) else {
            return StoreReply::Changes(None);
        };
        let (mut rows, mut bytes) = (Vec::new(), 0);
        let reached = |after: Heads| Reached { log, after: after.to_vec() };
        for file in 0..FILES {
            let place = &mut after[file as usize];
            let first = (ask.table, file, *place + 1);
            let last = (ask.table, file, u64::MAX);
            for ((.., sequence), (partition, key, state)) in changes.by_number.range(first..=last) {
                if rows.len() >= ask.limit as usize || bytes >= max_bytes {
                    let reached = reached(after);
                    let done = false;
                    return StoreReply::Changes(Some(Stretch { rows, reached, done }));
                }
                *place = *sequence;
                if !ask.partitions.contain(*partition) {
                    continue;
                }
                let kept = self.rows.get(&(*partition, key.clone()));
                let (state, set) = match kept {
                    None => (StateHash::OF_NOTHING, SiblingSet::new()),
                    Some(kept) if kept.damaged => {
                        *damaged += 1;
                        continue;
                    }
                    // The item was changed again, so a later log entry reports it.
                    Some(kept) if kept.state != *state => continue,
                    Some(kept) => (kept.state, kept.row.set.clone()),
                };
                bytes += set.room_bytes();
                rows.push(Row { key: key.clone(), state, set });
            }
            *place = (*place).max(changes.heads[file as usize]);
            if broken(Variant::PlaceOutrunsCommit) {
                *place += 8;
            }
        }
        StoreReply::Changes(Some(Stretch { rows, reached: reached(after), done: true }))
    }
}
