//! A deduplication log for CRDT states, so that a retried operation counts once even if two nodes
//! applied it.
//!
//! Each actor has a list of the operations that it applied recently. A record holds the operation
//! id (its *name*, shared by all retries), the dot of its write and the amount added. A record is
//! retained until the actor has applied [`MAX_NAMES`] later operations or a day has passed.
//! Duplicates are retained until they are resolved. A join keeps the newer of an actor's two lists.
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

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use crate::varint::{self, Fault, Reader};

/// The maximum number of operation ids retained per actor. This covers about eight seconds at 100
/// operations per second across three nodes. Each id adds eleven bytes to every write of the item.
pub const MAX_NAMES: usize = 256;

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

impl Named {
    fn is_expired(&self, now: u64) -> bool {
        self.applied_at.saturating_add(KEPT_US / TICK_US) < now / TICK_US
    }
}

/// Operations applied by more than one actor, keyed by operation id and sorted by actor.
pub type Duplicates<'a> = BTreeMap<u64, Vec<(&'a [u8], Named)>>;

/// An alias of [`Duplicates`], which had this name up to release 0.4.
pub use Duplicates as Twins;

/// The deduplication records of all actors. No actor has an empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupRecords<'a>(BTreeMap<&'a [u8], Vec<Named>>);

/// An alias of [`DedupRecords`], which had this name up to release 0.4.
pub use DedupRecords as Names;

impl<'a> DedupRecords<'a> {
    /// Returns whether any actor has applied the operation with this id.
    pub fn contains(&self, name: u64) -> bool {
        let mut records = self.0.values().flatten();
        records.any(|record| record.name == name)
    }

    /// Returns the number of actors with records.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the operations that more than one actor applied.
    pub fn duplicates(&self) -> Duplicates<'a> {
        let mut duplicates = Duplicates::new();
        if self.0.len() < 2 {
            return duplicates;
        }
        let mut seen_ids = BTreeSet::new();
        for record in self.0.values().flatten() {
            if !seen_ids.insert(record.name) {
                duplicates.insert(record.name, Vec::new());
            }
        }
        if !duplicates.is_empty() {
            for (actor, list) in &self.0 {
                for record in list {
                    if let Some(group) = duplicates.get_mut(&record.name) {
                        group.push((*actor, *record));
                    }
                }
            }
        }
        duplicates
    }

    /// An alias of [`Self::duplicates`], which had this name up to release 0.4.
    pub fn twins(&self) -> Duplicates<'a> {
        self.duplicates()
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
        let Some(list) = self.0.get_mut(actor).filter(|_| !duplicates.is_empty()) else {
            return yielded;
        };
        let mut newer_count = list.len();
        list.retain(|record| {
            newer_count -= 1;
            let is_due =
                written_at.is_none_or(|now| newer_count + 1 >= MAX_NAMES || record.is_expired(now));
            let group = duplicates.get(&record.name).filter(|_| is_due && record.amount != 0);
            let first = group.and_then(|group| group.first());
            let retain = first.is_none_or(|(lowest, _)| *lowest >= actor);
            if !retain {
                yielded.push(*record);
            }
            retain
        });
        if list.is_empty() {
            self.0.remove(actor);
        }
        yielded
    }

    /// Records an operation applied by `actor`, and evicts expired and excess records.
    pub fn note(
        &mut self,
        actor: &'a [u8],
        (name, counter, amount): (u64, u64, i64),
        written_at: u64,
        duplicates: &Duplicates<'a>,
    ) {
        let is_expired = |record: &Named| record.is_expired(written_at);
        // Keep the record of an amount that two actors counted, until one of them reverts it.
        let is_evictable =
            |record: &Named| record.amount == 0 || !duplicates.contains_key(&record.name);
        // Never shorten another actor's list, but drop it once all of its records can expire.
        self.0.retain(|list_actor, list| {
            *list_actor == actor
                || !list.last().is_some_and(is_expired)
                || !list.iter().all(is_evictable)
        });
        let list = self.0.entry(actor).or_default();
        let mut excess = (list.len() + 1).saturating_sub(MAX_NAMES);
        list.retain(|record| {
            let evict = is_evictable(record) && (excess > 0 || is_expired(record));
            excess -= usize::from(evict && excess > 0);
            !evict
        });
        let applied_at = list.last().map_or(0, |last| last.applied_at).max(written_at / TICK_US);
        list.push(Named { name, counter, amount, applied_at });
    }

    /// Updates `actor`'s records after a write has moved from counter `from` to counter `to`.
    pub fn moved(&mut self, actor: &[u8], from: u64, to: u64) {
        for record in self.0.get_mut(actor).into_iter().flatten() {
            if record.counter == from {
                record.counter = to;
            }
        }
    }

    /// Joins with another state's records. `newest` returns an actor's newest counter in this state
    /// and in the other.
    pub fn join(&mut self, mut other: DedupRecords<'a>, newest: impl Fn(&[u8]) -> (u64, u64)) {
        for (actor, list) in mem::take(&mut self.0) {
            let theirs = other.0.remove(actor).unwrap_or_default();
            self.insert_newer(actor, list, theirs, newest(actor));
        }
        for (actor, list) in other.0 {
            self.insert_newer(actor, Vec::new(), list, newest(actor));
        }
    }

    fn insert_newer(
        &mut self,
        actor: &'a [u8],
        ours: Vec<Named>,
        theirs: Vec<Named>,
        seen: (u64, u64),
    ) {
        // At equal counters, the lists can differ only by an eviction, so keep the shorter one.
        let rank = |list: &Vec<Named>| (list.len(), list.clone());
        let list = match seen.0.cmp(&seen.1) {
            std::cmp::Ordering::Greater => ours,
            std::cmp::Ordering::Less => theirs,
            std::cmp::Ordering::Equal if ours == theirs || rank(&ours) < rank(&theirs) => ours,
            std::cmp::Ordering::Equal => theirs,
        };
        if !list.is_empty() {
            self.0.insert(actor, list);
        }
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
    pub fn read_actors(&mut self, reader: &mut Reader<'a>) -> Result<Vec<(&'a [u8], u64)>, Fault> {
        let mut actors = Vec::new();
        let (mut previous, mut last) = (None, None);
        for _ in 0..reader.number()? {
            let entry = reader.bytes()?;
            let newest = reader.number()?;
            if newest == 0 || previous.is_some_and(|previous| previous >= entry) {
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
        let mut name = actor.to_vec();
        let mut previous = 0;
        for record in list {
            name.extend_from_slice(&record.name.to_le_bytes());
            varint::put(&mut name, record.counter);
            varint::put_signed(&mut name, record.amount);
            varint::put(&mut name, record.applied_at - previous);
            previous = record.applied_at;
        }
        varint::put_bytes(out, &name);
        true
    }

    /// Returns whether `entry` is the pseudo-actor of the preceding actor `last`. If so, loads its
    /// records unless they are stale.
    pub fn decode(
        &mut self,
        last: Option<(&'a [u8], u64)>,
        entry: &'a [u8],
        counter: u64,
    ) -> Result<bool, Fault> {
        let Some((actor, newest)) = last else {
            return Ok(false);
        };
        let bytes = match entry.strip_prefix(actor) {
            // All actor ids have the same length, so a longer entry is a pseudo-actor.
            Some(bytes) if !actor.is_empty() && !bytes.is_empty() => bytes,
            _ => return Ok(false),
        };
        let list = decode_records(bytes)?;
        if counter == newest {
            let existing = self.0.remove(actor).unwrap_or_else(|| list.clone());
            self.insert_newer(actor, existing, list, (0, 0));
        }
        Ok(true)
    }
}

fn decode_records(bytes: &[u8]) -> Result<Vec<Named>, Fault> {
    let mut reader = Reader::new(bytes);
    let mut list: Vec<Named> = Vec::new();
    while !reader.is_done() {
        let name = u64::from_le_bytes(reader.array()?);
        let (counter, amount) = (reader.number()?, reader.signed()?);
        let previous = list.last().map_or(0, |last| last.applied_at);
        let applied_at = previous.checked_add(reader.number()?);
        list.push(Named {
            name,
            counter,
            amount,
            applied_at: applied_at.ok_or("timestamp overflow")?,
        });
    }
    Ok(list)
}
