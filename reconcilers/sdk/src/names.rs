//! The names of operations that clients may send again: what a state remembers, so
//! that one which two nodes carried out counts once when their states meet.
//!
//! Each actor has a list of its own: the operations that it carried out lately, each
//! with its name (the same wherever and whenever it is carried out), the dot that its
//! write lives under, and what it added. Promises: an operation stays in its actor's
//! list until the actor has carried out [`MAX_NAMES`] later ones, and for a day at least
//! if there are fewer; one that others have, too, stays for as long as that matters. Of
//! two lists of one actor a join takes the later one whole.
//!
//! # How lists are stored
//!
//! The states of data types begin with a list of actors, in order, each with its newest
//! counter. An actor's names follow the actor, as one more entry of the same shape: its
//! name is the actor's with the list behind it, its counter is the actor's. Modules of
//! kinfold 0.2, which know no names, take that for an actor that does nothing, and carry
//! it along. An entry whose counter is not its actor's has been left behind by such a
//! module, and is passed over.
//!
//! ```text
//! │ actor │ then for each operation: name (8 bytes) │ counter │ amount │ time since the one before │
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use crate::varint::{self, Fault, Reader};

/// How many operations of each actor are remembered at most. A counter that takes a
/// hundred additions a second at three nodes gets them back within some eight seconds,
/// and each costs eleven bytes in every write of the item.
pub const MAX_NAMES: usize = 256;

/// How long they are remembered where there are fewer, in microseconds: a day. An item
/// that is seldom written would otherwise carry its last few for ever.
pub const KEPT_US: u64 = 24 * 3600 * 1_000_000;

/// What times are counted in: a minute or so, so that most take one byte.
const TICK_US: u64 = 1 << 26;

/// An operation that an actor carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named {
    pub name: u64,
    /// The dot that its write lives under, with the actor; 0 where that does not matter.
    pub counter: u64,
    /// What it added, for data types that add up.
    pub amount: i64,
    /// When, in [`TICK_US`].
    applied_at: u64,
}

impl Named {
    fn is_expired(&self, now: u64) -> bool {
        self.applied_at.saturating_add(KEPT_US / TICK_US) < now / TICK_US
    }
}

/// Operations that several actors carried out, by name; the actors ascend.
pub type Twins<'a> = BTreeMap<u64, Vec<(&'a [u8], Named)>>;

/// The lists of all actors. None is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names<'a>(BTreeMap<&'a [u8], Vec<Named>>);

impl<'a> Names<'a> {
    /// Whether any actor has carried this out.
    pub fn contains(&self, name: u64) -> bool {
        let mut records = self.0.values().flatten();
        records.any(|record| record.name == name)
    }

    /// How many actors have a list.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no actor has one.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those that several actors carried out.
    pub fn twins(&self) -> Twins<'a> {
        let mut twins = Twins::new();
        if self.0.len() < 2 {
            return twins;
        }
        let mut seen_ids = BTreeSet::new();
        for record in self.0.values().flatten() {
            if !seen_ids.insert(record.name) {
                twins.insert(record.name, Vec::new());
            }
        }
        if !twins.is_empty() {
            for (actor, list) in &self.0 {
                for record in list {
                    if let Some(group) = twins.get_mut(&record.name) {
                        group.push((*actor, *record));
                    }
                }
            }
        }
        twins
    }

    /// Takes out of the actor's list what a lower actor has counted, too: of all who have, the
    /// lowest keeps it. With a time, only what is forgotten by then.
    pub fn yielded(
        &mut self,
        actor: &'a [u8],
        duplicates: &Twins<'a>,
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

    /// Notes what an actor carries out now, and forgets what is old.
    pub fn note(
        &mut self,
        actor: &'a [u8],
        (name, counter, amount): (u64, u64, i64),
        written_at: u64,
        duplicates: &Twins<'a>,
    ) {
        let is_expired = |record: &Named| record.is_expired(written_at);
        // What others have counted, too, has to be known until one of them has taken it back.
        let is_evictable =
            |record: &Named| record.amount == 0 || !duplicates.contains_key(&record.name);
        // Only its actor shortens a list. One whose actor is gone goes whole.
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

    /// What an actor wrote under one dot lives under another one now.
    pub fn moved(&mut self, actor: &[u8], from: u64, to: u64) {
        for record in self.0.get_mut(actor).into_iter().flatten() {
            if record.counter == from {
                record.counter = to;
            }
        }
    }

    /// Joins with the lists of another state; `newest` says what each of the two has seen of
    /// an actor.
    pub fn join(&mut self, mut other: Names<'a>, newest: impl Fn(&[u8]) -> (u64, u64)) {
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
        // Of lists that are equally new the shorter one has been forgotten by somebody.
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

    /// Appends the list of actors that a state begins with: each with its newest counter, and
    /// its names behind it. Returns the place of each actor in the list.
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

    /// Reads such a list. What is no actor stands in its place with the counter 0.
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

    /// Appends the entry that follows an actor, up to its name; false if there is none.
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

    /// Whether an entry of the list of actors is the names of the `last` actor before it. It
    /// takes them over then, if they are that actor's newest.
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
            // All actors are equally long: this is none.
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
            applied_at: applied_at.ok_or("a time is beyond all times")?,
        });
    }
    Ok(list)
}
