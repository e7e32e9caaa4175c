//! Keeps the state hashes of recently written and read rows in memory.
//!
//! Two of the three replicas that a get asks are asked only for the hash of their state, and
//! looking that up takes SQLite as long as reading the row. Promises: the returned state is the one
//! that the last answered change left, or a later one; memory is [`BYTES`] for each store and no
//! more. A state may be forgotten at any time, and then the row is read.
//!
//! An item is identified here by some fifty bits of a hash of its partition and key. If two items
//! share these bits, one gets the other's state. No replica holds that as the state of this item,
//! so the coordinator finds a difference where there is none and asks for the whole row. Not
//! promised: that damage on the disk is noticed when a state comes from memory. Reads of the row
//! notice it, and so does the walk over all rows.
//!
//! The cost of a lookup is the number of memory lines that it touches, since each is far from the
//! one before: an item's state, and those that share its place, are one line of the processor's
//! cache.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::quality::RandomState;

use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::siblings::StateHash;

/// How much memory the states may take: enough for a million and a half of them.
pub const BYTES: usize = 32 << 20;
/// How many places an item may lie in; the oldest entry makes room for a new one.
const WAYS: usize = 3;
/// How many parts have a lock of their own.
const SHARDS: usize = 64;
/// How many lines each part has.
const LINES: usize = BYTES / SHARDS / size_of::<Line>();

/// Three states of two words each, then the tags of their items in halves of a word.
/// Numbers, because the system gives zeroed memory that costs nothing until it is touched.
type Line = [u64; 8];

/// The tag of an empty place.
const NOTHING: u32 = 0;

fn tag(line: &Line, way: usize) -> u32 {
    (line[2 * WAYS + way / 2] >> (32 * (way % 2))) as u32
}

fn set_tag(line: &mut Line, way: usize, tag: u32) {
    let shift = 32 * (way % 2);
    let word = &mut line[2 * WAYS + way / 2];
    *word = *word & !(u64::from(u32::MAX) << shift) | u64::from(tag) << shift;
}

fn state(line: &Line, way: usize) -> StateHash {
    let (high, low) = (line[2 * way], line[2 * way + 1]);
    StateHash((u128::from(high) << 64 | u128::from(low)).to_be_bytes())
}

fn set(line: &mut Line, way: usize, tag: u32, state: StateHash) {
    let state = u128::from_be_bytes(state.0);
    (line[2 * way], line[2 * way + 1]) = ((state >> 64) as u64, state as u64);
    set_tag(line, way, tag);
}

struct Shard {
    lines: Vec<Line>,
    /// How many changes this part was told.
    changes: u64,
}

/// The states.
pub struct States {
    hasher: RandomState,
    shards: Vec<Mutex<Shard>>,
}

/// An item whose state was not here; see [`States::learn`].
pub struct Unknown {
    item: u64,
    /// How many changes the item's part had been told.
    changes: u64,
}

impl Default for States {
    fn default() -> Self {
        let shard = |_| {
            let lines = vec![[0; 8]; LINES];
            Mutex::new(Shard { lines, changes: 0 })
        };
        States { hasher: RandomState::default(), shards: (0..SHARDS).map(shard).collect() }
    }
}

/// The line of an item. The lowest bits of the item's hash select the shard, those above them the
/// line, and the upper half is its tag.
fn line_of(item: u64) -> usize {
    (item as u32 as usize / SHARDS) % LINES
}

fn tag_of(item: u64) -> u32 {
    ((item >> 32) as u32).max(NOTHING + 1)
}

impl Shard {
    /// The item's line, and its place in it.
    fn find(&mut self, item: u64) -> (&mut Line, Option<usize>) {
        let line = &mut self.lines[line_of(item)];
        let way = (0..WAYS).find(|way| tag(line, *way) == tag_of(item));
        (line, way)
    }

    fn keep(&mut self, item: u64, kept: StateHash) {
        let (line, way) = self.find(item);
        let way = way.unwrap_or_else(|| {
            for way in (1..WAYS).rev() {
                let (tag, state) = (tag(line, way - 1), state(line, way - 1));
                set(line, way, tag, state);
            }
            0
        });
        set(line, way, tag_of(item), kept);
    }
}

impl States {
    fn item(&self, partition: Partition, key: &ItemKey) -> u64 {
        self.hasher.hash_one((partition, key.as_bytes()))
    }

    fn shard(&self, item: u64) -> MutexGuard<'_, Shard> {
        let shard = &self.shards[item as usize % SHARDS];
        shard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The item's state, if it is known here. A caller that reads it elsewhere then has to take the
    /// snapshot for that after this call.
    pub fn get(&self, partition: Partition, key: &ItemKey) -> Result<StateHash, Unknown> {
        let item = self.item(partition, key);
        let mut shard = self.shard(item);
        match shard.find(item) {
            (line, Some(way)) => Ok(state(line, way)),
            (_, None) => Err(Unknown { item, changes: shard.changes }),
        }
    }

    /// Takes the state that was read elsewhere, unless it may be outdated. The writer reports a
    /// change here after readers take no more snapshots without it, so that an older state either
    /// comes before that report, and is replaced, or comes too late.
    pub fn learn(&self, unknown: &Unknown, state: StateHash) {
        let mut shard = self.shard(unknown.item);
        if shard.changes == unknown.changes {
            shard.keep(unknown.item, state);
        }
    }

    /// Sets the item's present state; none when its row was removed or cannot be read.
    pub fn set(&self, partition: Partition, key: &ItemKey, state: Option<StateHash>) {
        let item = self.item(partition, key);
        let mut shard = self.shard(item);
        shard.changes += 1;
        match state {
            Some(state) => shard.keep(item, state),
            None => {
                if let (line, Some(way)) = shard.find(item) {
                    set_tag(line, way, NOTHING);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::id::TableId;

    fn key(number: u64) -> ItemKey {
        ItemKey::new(TableId(1), &number.to_be_bytes(), None)
    }

    fn state(number: u64) -> StateHash {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&number.to_be_bytes());
        StateHash(bytes)
    }

    #[test]
    #[ignore = "full tier"]
    fn it_tells_the_last_state_or_nothing_and_forgets_the_oldest() {
        let states = States::default();
        let partition = Partition(7);
        let entries = WAYS * BYTES / size_of::<Line>();
        for number in 0..2 * entries as u64 {
            states.set(partition, &key(number), Some(state(0)));
            states.set(partition, &key(number), Some(state(number)));
        }
        let held = (0..2 * entries as u64)
            .filter(|number| match states.get(partition, &key(*number)) {
                Ok(found) => {
                    assert_eq!(found, state(*number));
                    true
                }
                Err(_) => false,
            })
            .count();
        assert!((entries / 10 * 9..=entries).contains(&held), "{held} of {entries}");
        let last = 2 * entries as u64 - 1;
        assert!(states.get(Partition(8), &key(last)).is_err());
        states.set(partition, &key(last), None);
        assert!(states.get(partition, &key(last)).is_err());
    }

    #[test]
    fn what_was_read_before_a_change_is_not_learned_after_it() {
        let states = States::default();
        let partition = Partition(7);
        let asked = |number| states.get(partition, &key(number)).expect_err("unknown");
        let unknown = asked(1);
        states.learn(&unknown, state(1));
        assert_eq!(states.get(partition, &key(1)).ok(), Some(state(1)));
        let unknown = asked(2);
        states.set(partition, &key(2), Some(state(20)));
        states.learn(&unknown, state(2));
        assert_eq!(states.get(partition, &key(2)).ok(), Some(state(20)));
        // The row was removed: the old state must not come back.
        states.set(partition, &key(2), None);
        states.learn(&unknown, state(20));
        assert!(states.get(partition, &key(2)).is_err());
    }
}
