//! A deduplication log for CRDT states, so that a retried operation counts once even if two nodes
//! applied it.
//!
//! Each actor has a list of the operations that it applied recently. A record holds the operation
//! id (its *name*, shared by all retries), the dot of its write and the amount added. A record is
//! retained until the actor has applied [`MAX_NAMES`] later operations, a day has passed, or
//! `MAX_LISTS` other actors have written since. Duplicates are retained until they are resolved,
//! and do not count towards those limits. A join keeps the newer of an actor's two lists.
//!
//! An operation that changes several parts of a state, such as the products of a cart, has a record for
//! each. Their counters are [qualified](QUALIFIED), and up to [`MAX_QUALIFIED`] of them do not count
//! towards [`MAX_NAMES`].
//!
//! # Encoding
//!
//! A state starts with a sorted list of actors and their newest counters. An actor's log follows it
//! as a pseudo-actor with the same counter, whose id is the actor's id followed by the records.
//! Modules of kinfold 0.2, which have no deduplication, preserve this entry as an idle actor. An
//! entry whose counter differs from its actor's is a stale leftover from such a module and is
//! ignored.
//!
//! ```text
//! │ actor │ then for each operation: id (8 bytes) │ counter │ amount │ time delta │
//! ```

mod list;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::mem;

use self::list::{Eviction, RecordList};
use crate::bytes::{common_prefix, compare};
use crate::operation::MAX_OPERATIONS;
use crate::sorted_map::SortedMap;
use crate::varint::{self, Fault, Reader};

/// The maximum number of operation ids retained per actor, besides unresolved duplicates. This
/// covers about eight seconds at 100 operations per second across three nodes. Each id adds eleven
/// bytes to every write of the item.
pub const MAX_NAMES: usize = 256;

/// Marks a record's counter as qualified: it identifies one of several writes with the same dot, in a way
/// that the data type defines.
pub const QUALIFIED: u64 = 1 << 63;

/// The maximum number of qualified records retained per actor in addition to [`MAX_NAMES`]. It fits the
/// records of the longest array, at about twenty bytes each.
pub const MAX_QUALIFIED: usize = MAX_OPERATIONS;

/// The maximum number of actors whose operation ids are retained, as many as a causal context has by
/// default. Each restart adds an actor, so a node that keeps restarting would otherwise retain every
/// id of the day.
const MAX_LISTS: usize = 20;

/// How long operation ids are retained, in microseconds (one day). Without a limit, a rarely
/// written item would keep them indefinitely.
pub const KEPT_US: u64 = 24 * 3600 * 1_000_000;

/// The timestamp resolution: about a minute, so that most deltas fit in one byte.
const TICK_US: u64 = 1 << 26;

/// The deduplication record of an applied operation. `name` is the operation id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named {
    pub name: u64,
    /// The counter of the dot that holds the operation's write, or 0 if the data type does not need
    /// it.
    pub counter: u64,
    /// The amount added, for data types that accumulate.
    pub amount: i64,
    /// When the operation was applied, in units of [`TICK_US`].
    applied_at: u64,
}

fn is_expired(applied_at: u64, now_us: u64) -> bool {
    applied_at.saturating_add(KEPT_US / TICK_US) < now_us / TICK_US
}

/// Returns how many records an actor retains if `qualified_count` of them are qualified.
fn capacity(qualified_count: usize) -> usize {
    MAX_NAMES + qualified_count.min(MAX_QUALIFIED)
}

/// Operations applied by more than one actor, keyed by operation id and sorted by actor.
pub type Duplicates<'a> = BTreeMap<u64, Vec<(&'a [u8], Named)>>;

/// The deduplication records of all actors. No actor has an empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupRecords<'a>(SortedMap<&'a [u8], RecordList<'a>>);

impl<'a> DedupRecords<'a> {
    /// Returns whether any actor has applied the operation with this id.
    #[inline]
    pub fn contains(&self, name: u64) -> bool {
        self.0.values().any(|list| list.ids().contains(&name))
    }

    /// Returns the number of actors with records.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `actor`'s records, oldest first.
    pub fn of_actor(&self, actor: &[u8]) -> impl Iterator<Item = Named> {
        self.0.get(actor).into_iter().flat_map(RecordList::records)
    }

    /// Returns the operations that more than one actor applied.
    #[inline]
    pub fn duplicates(&self) -> Duplicates<'a> {
        let mut duplicates = Duplicates::new();
        if self.0.len() < 2 {
            return duplicates;
        }

        // Find the ids that may repeat. Usually there are none.
        let mut seen = IdFilter::new(self.0.values().map(|list| list.ids().len()).sum());
        let mut suspects = Vec::new();
        for list in self.0.values() {
            for id in list.ids() {
                if seen.insert(*id) {
                    suspects.push(*id);
                }
            }
        }
        if suspects.is_empty() {
            return duplicates;
        }

        // Group the records of those ids, and discard the false positives.
        let mut filter = IdFilter::new(suspects.len());
        for id in suspects {
            filter.insert(id);
        }
        let mut groups = Duplicates::new();
        for (actor, list) in self.0.iter() {
            let end = list.ids().iter().rposition(|id| filter.contains(*id)).map_or(0, |at| at + 1);
            for record in list.records().take(end).filter(|record| filter.contains(record.name)) {
                groups.entry(record.name).or_default().push((*actor, record));
            }
        }
        duplicates.extend(groups.into_iter().filter(|(_, group)| group.len() > 1));
        duplicates
    }

    /// Removes and returns `actor`'s records of operations that an actor with a lower id also
    /// applied, so that the caller can revert these duplicates. If `written_at` is given, removes
    /// only records that are due for eviction at that time.
    pub fn yielded(
        &mut self,
        actor: &'a [u8],
        duplicates: &Duplicates<'a>,
        written_at: Option<u64>,
    ) -> Vec<Named> {
        let mut yielded = Vec::new();
        let may_yield = duplicates
            .values()
            .filter_map(|group| group.first())
            .any(|(lowest, _)| *lowest < actor);
        let Some(list) = self.0.get_mut(actor).filter(|_| may_yield) else {
            return yielded;
        };
        let (mut newer_count, capacity) = (list.ids().len(), capacity(list.qualified_count()));
        list.evict(|record| {
            newer_count -= 1;
            let is_due = written_at.is_none_or(|now| {
                newer_count + 1 >= capacity || is_expired(record.applied_at, now)
            });
            if !is_due {
                return Eviction::Stop;
            }
            let group = duplicates.get(&record.name).filter(|_| record.amount != 0);
            if group.and_then(|group| group.first()).is_none_or(|(lowest, _)| *lowest >= actor) {
                return Eviction::Keep;
            }
            yielded.push(*record);
            Eviction::Evict
        });
        if list.ids().is_empty() {
            self.0.remove(actor);
        }
        yielded
    }

    /// Records an operation applied by `actor`, and evicts expired and excess records.
    pub fn note(
        &mut self,
        actor: &'a [u8],
        record: (u64, u64, i64),
        written_at: u64,
        duplicates: &Duplicates<'a>,
    ) {
        self.note_all(actor, &[record], written_at, duplicates);
    }

    /// Like [`DedupRecords::note`], for an operation with one or more records, each of which is an id, a
    /// counter and an amount.
    pub fn note_all(
        &mut self,
        actor: &'a [u8],
        records: &[(u64, u64, i64)],
        written_at: u64,
        duplicates: &Duplicates<'a>,
    ) {
        // Keep the record of an amount that two actors counted, until one of them reverts it.
        let is_evictable =
            |record: &Named| record.amount == 0 || !duplicates.contains_key(&record.name);
        // Never shorten another actor's list, but drop it once all of its records can expire.
        let oldest_kept = self.oldest_kept_list(actor);
        self.0.retain(|list_actor, list| {
            let is_due = is_expired(list.last_applied_at(), written_at)
                || Some((list.last_applied_at(), *list_actor)) < oldest_kept;
            !is_due || *list_actor == actor || !list.records().all(|record| is_evictable(&record))
        });

        let list = self.0.get_or_default(actor);
        let evictable = if duplicates.is_empty() {
            list.ids().len()
        } else {
            list.records().filter(is_evictable).count()
        };
        let new_qualified = records.iter().filter(|(_, counter, _)| *counter >= QUALIFIED).count();
        let capacity = capacity(list.qualified_count() + new_qualified);
        let mut excess = (evictable + records.len()).saturating_sub(capacity);
        list.evict(|record| {
            if excess == 0 && !is_expired(record.applied_at, written_at) {
                Eviction::Stop
            } else if is_evictable(record) {
                excess = excess.saturating_sub(1);
                Eviction::Evict
            } else {
                Eviction::Keep
            }
        });
        let applied_at = list.last_applied_at().max(written_at / TICK_US);
        for &(name, counter, amount) in records {
            list.push(Named { name, counter, amount, applied_at });
        }
    }

    /// Returns the time and actor of the oldest list that fits [`MAX_LISTS`] beside that of `actor`,
    /// or `None` if all do.
    fn oldest_kept_list(&self, actor: &[u8]) -> Option<(u64, &'a [u8])> {
        if self.0.len() < MAX_LISTS {
            return None;
        }
        let others = self.0.iter().filter(|(other, _)| **other != *actor);
        let mut lists =
            Vec::from_iter(others.map(|(other, list)| (list.last_applied_at(), *other)));
        lists.sort_unstable();
        lists.into_iter().rev().nth(MAX_LISTS - 2)
    }

    /// Updates `actor`'s records after a write has moved from counter `from` to counter `to`.
    #[inline]
    pub fn moved(&mut self, actor: &[u8], from: u64, to: u64) {
        self.moved_all(actor, |counter| (counter == from).then_some(to));
    }

    /// Updates `actor`'s records after several writes have moved. `target` returns a write's new counter,
    /// or `None` if it has not moved.
    #[inline]
    pub fn moved_all(&mut self, actor: &[u8], target: impl Fn(u64) -> Option<u64>) {
        if let Some(list) = self.0.get_mut(actor) {
            list.replace_counters(target);
        }
    }

    /// Joins with another state's records. `newest` returns an actor's newest counter in this state
    /// and in the other.
    pub fn join(&mut self, other: DedupRecords<'a>, newest: impl Fn(&[u8]) -> (u64, u64)) {
        self.0 = mem::take(&mut self.0).join(other.0, |actor, ours, theirs| {
            let (our_counter, their_counter) = newest(actor);
            match our_counter.cmp(&their_counter) {
                Ordering::Greater => ours,
                Ordering::Less => theirs,
                // At equal counters, the lists can differ only by an eviction.
                Ordering::Equal => Some(ours?.shorter(theirs?)),
            }
        });
    }

    /// Encodes the version vector that starts a state, with each actor's records after it. Returns
    /// each actor's index in the encoded list.
    pub fn put_actors(
        &self,
        seen: &BTreeMap<&'a [u8], u64>,
        out: &mut Vec<u8>,
    ) -> BTreeMap<&'a [u8], u64> {
        varint::put(out, (seen.len() + self.len()) as u64);
        let (mut actor_indexes, mut index) = (BTreeMap::new(), 0);
        for (actor, newest) in seen {
            varint::put_bytes(out, actor);
            varint::put(out, *newest);
            actor_indexes.insert(*actor, index);
            index += 1;
            if self.encode(actor, out) {
                varint::put(out, *newest);
                index += 1;
            }
        }
        actor_indexes
    }

    /// Decodes the list written by [`DedupRecords::put_actors`]. Pseudo-actors keep their index and
    /// get the counter 0.
    #[inline]
    pub fn read_actors(&mut self, reader: &mut Reader<'a>) -> Result<Vec<(&'a [u8], u64)>, Fault> {
        let mut actors = Vec::new();
        let (mut previous, mut last) = (None, None);
        for _ in 0..reader.number()? {
            let entry = reader.bytes()?;
            let newest = reader.number()?;
            if newest == 0 || previous.is_some_and(|previous| compare(previous, entry).is_ge()) {
                return Err("actors are not in order");
            }
            previous = Some(entry);
            if self.decode(last, entry, newest)? {
                actors.push((entry, 0));
            } else {
                actors.push((entry, newest));
                last = Some((entry, newest));
            }
        }
        Ok(actors)
    }

    /// Appends the pseudo-actor id that holds `actor`'s records. Returns false if the actor has
    /// none.
    pub fn encode(&self, actor: &[u8], out: &mut Vec<u8>) -> bool {
        let Some(list) = self.0.get(actor) else {
            return false;
        };
        varint::put(out, (actor.len() + list.as_bytes().len()) as u64);
        out.extend_from_slice(actor);
        out.extend_from_slice(list.as_bytes());
        true
    }

    /// Returns whether `entry` is the pseudo-actor of the preceding actor `last`. If so, loads its
    /// records unless they are stale.
    #[inline]
    pub fn decode(
        &mut self,
        last: Option<(&'a [u8], u64)>,
        entry: &'a [u8],
        counter: u64,
    ) -> Result<bool, Fault> {
        let Some((actor, newest)) = last else {
            return Ok(false);
        };
        // All actor ids have the same length, so a longer entry is a pseudo-actor.
        if actor.is_empty()
            || entry.len() <= actor.len()
            || common_prefix(actor, entry) < actor.len()
        {
            return Ok(false);
        }
        let list = RecordList::decode(&entry[actor.len()..])?;
        if counter == newest {
            let existing = self.0.get_or_default(actor);
            *existing =
                if existing.ids().is_empty() { list } else { mem::take(existing).shorter(list) };
        }
        Ok(true)
    }
}

/// A Bloom filter of operation ids that sets three bits of one word per id.
struct IdFilter(Vec<u64>);

impl IdFilter {
    /// Creates a filter for `ids` entries.
    #[inline]
    fn new(ids: usize) -> Self {
        IdFilter(vec![0; ids + 1])
    }

    /// Returns the index of the id's word, and its bits.
    #[inline(always)]
    fn locate(&self, id: u64) -> (usize, u64) {
        let hash = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let bit = |shift: u32| 1 << (hash >> shift & 63);
        ((((hash >> 32) * self.0.len() as u64) >> 32) as usize, bit(0) | bit(16) | bit(32))
    }

    /// Adds an id, and returns whether it may have been present.
    #[inline(always)]
    fn insert(&mut self, id: u64) -> bool {
        let (index, bits) = self.locate(id);
        let word = self.0[index];
        self.0[index] = word | bits;
        word & bits == bits
    }

    /// Returns whether the id may be present.
    #[inline(always)]
    fn contains(&self, id: u64) -> bool {
        let (index, bits) = self.locate(id);
        self.0[index] & bits == bits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qualified_records_extend_the_window_up_to_a_bound() {
        let (mut records, no_duplicates) = (DedupRecords::default(), Duplicates::new());
        let array = |first: u64| {
            Vec::from_iter((first..).take(MAX_QUALIFIED).map(|id| (id, QUALIFIED | id, 1)))
        };
        records.note_all(b"a", &array(0), 0, &no_duplicates);
        for id in (10_000..).take(MAX_NAMES) {
            records.note(b"a", (id, 1, 1), 0, &no_duplicates);
        }
        assert!(records.contains(0));
        records.note_all(b"a", &array(20_000), 0, &no_duplicates);
        assert_eq!(records.of_actor(b"a").count(), MAX_NAMES + MAX_QUALIFIED);
        for id in (30_000..).take(2 * MAX_NAMES) {
            records.note(b"a", (id, 1, 1), 0, &no_duplicates);
        }
        assert_eq!(records.of_actor(b"a").count(), MAX_NAMES);
    }

    #[test]
    fn unresolved_duplicates_do_not_use_up_the_window() {
        let window = MAX_NAMES as u64;
        for duplicate_count in [1, 32, window] {
            let mut records = DedupRecords::default();
            for actor in [b"a", b"b"] {
                for id in 0..duplicate_count {
                    records.note(actor, (id, 0, 1), 0, &Duplicates::new());
                }
            }
            let duplicates = records.duplicates();
            assert_eq!(duplicates.len() as u64, duplicate_count);
            for id in 1000..=1000 + window {
                records.note(b"a", (id, 0, 1), 0, &duplicates);
            }
            assert!((1001..=1000 + window).all(|id| records.contains(id)));
            assert!(!records.contains(1000));
            assert_eq!(records.duplicates(), duplicates);

            // Once the other actor reverts its duplicates, the list shrinks to the window.
            assert_eq!(records.yielded(b"b", &duplicates, None).len(), duplicates.len());
            records.note(b"a", (2000, 0, 1), 0, &records.duplicates());
            assert_eq!((0..=2000).filter(|id| records.contains(*id)).count(), MAX_NAMES);
        }
    }
}
