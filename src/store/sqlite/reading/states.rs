//! In-memory cache of the state hashes of recently written and read rows.
//!
//! A get sends digest reads to two of its three replicas, and SQLite needs as long to fetch a hash
//! as to fetch the row.
//!
//! Guarantees: a cached hash is at least as recent as the last acknowledged write. Memory use is at
//! most [`CACHE_BYTES`] per store. Entries may be evicted at any time, and a miss reads the row.
//!
//! Entries are identified by about 50 bits of a hash of partition and key. A collision returns
//! another item's state hash, which only causes a spurious digest mismatch and a full read. A cache
//! hit does not detect on-disk corruption; full reads and scans do.
//!
//! Lookup cost is dominated by CPU cache misses, so the cache is set-associative with one CPU cache
//! line per set.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::quality::RandomState;

use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::siblings::StateHash;

/// Memory budget of the cache: enough for 1.5 million state hashes.
pub const BYTES: usize = 32 << 20;
/// Associativity: the number of entries per cache line. Inserting into a full line evicts its
/// oldest entry.
const WAYS: usize = 3;
/// Number of independently locked cache shards.
const SHARDS: usize = 64;
const LINES: usize = BYTES / SHARDS / size_of::<Line>();

/// Three 128-bit state hashes followed by their 32-bit tags. A plain integer array can be allocated
/// as zero pages, which use no memory until touched.
type Line = [u64; 8];

/// The tag of an unused cache entry.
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
    /// Number of updates and invalidations in this shard, used to reject stale cache fills.
    changes: u64,
}

/// A sharded, set-associative cache of row state hashes.
pub struct States {
    hasher: RandomState,
    shards: Vec<Mutex<Shard>>,
}

/// Token returned on a cache miss, to be passed to [`StateHashCache::fill_after_miss`].
pub struct Unknown {
    item: u64,
    /// The shard's write count at the time of the miss.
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

/// Returns the cache line for a key hash. The lowest bits select the shard, the next bits the line,
/// and the upper 32 bits are the tag.
fn line_of(item: u64) -> usize {
    (item as u32 as usize / SHARDS) % LINES
}

fn tag_of(item: u64) -> u32 {
    ((item >> 32) as u32).max(NOTHING + 1)
}

impl Shard {
    /// Returns the key's cache line, and its position in the line if it is cached.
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

    /// Returns the item's cached state hash. On a miss, the caller must read the row from a
    /// snapshot opened after this call.
    pub fn get(&self, partition: Partition, key: &ItemKey) -> Result<StateHash, Unknown> {
        let item = self.item(partition, key);
        let mut shard = self.shard(item);
        match shard.find(item) {
            (line, Some(way)) => Ok(state(line, way)),
            (_, None) => Err(Unknown { item, changes: shard.changes }),
        }
    }

    /// Caches a hash read after a miss, unless the shard was written in between. The writer updates
    /// the cache only once its commit is visible to new reads, so a stale fill is either
    /// overwritten or rejected.
    pub fn learn(&self, unknown: &Unknown, state: StateHash) {
        let mut shard = self.shard(unknown.item);
        if shard.changes == unknown.changes {
            shard.keep(unknown.item, state);
        }
    }

    /// Updates the item's cached hash. Pass `None` to invalidate it when the row is deleted or
    /// unreadable.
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
        // After the row is deleted, a stale fill must not restore its hash.
        states.set(partition, &key(2), None);
        states.learn(&unknown, state(20));
        assert!(states.get(partition, &key(2)).is_err());
    }
}
