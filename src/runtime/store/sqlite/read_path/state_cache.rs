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

use std::sync::{Mutex, MutexGuard, PoisonError};

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::StateHash;

use crate::sqlite::hasher::KeyedHasher;

/// Memory budget of the cache: enough for 1.5 million state hashes.
pub const CACHE_BYTES: usize = 32 << 20;
/// Associativity: the number of entries per cache line. Inserting into a full line evicts its
/// oldest entry.
const CACHE_WAYS: usize = 3;
/// Number of independently locked cache shards.
const SHARD_COUNT: usize = 64;
const LINES_PER_SHARD: usize = CACHE_BYTES / SHARD_COUNT / size_of::<CacheLine>();

/// Three 128-bit state hashes followed by their 32-bit tags. A plain integer array can be allocated
/// as zero pages, which use no memory until touched.
type CacheLine = [u64; 8];

/// The tag of an unused cache entry.
const EMPTY_TAG: u32 = 0;

fn entry_tag(line: &CacheLine, way: usize) -> u32 {
    (line[2 * CACHE_WAYS + way / 2] >> (32 * (way % 2))) as u32
}

fn set_tag(line: &mut CacheLine, way: usize, tag: u32) {
    let shift = 32 * (way % 2);
    let word = &mut line[2 * CACHE_WAYS + way / 2];
    *word = *word & !(u64::from(u32::MAX) << shift) | u64::from(tag) << shift;
}

fn entry_state_hash(line: &CacheLine, way: usize) -> StateHash {
    let (high, low) = (line[2 * way], line[2 * way + 1]);
    StateHash((u128::from(high) << 64 | u128::from(low)).to_be_bytes())
}

fn set_entry(line: &mut CacheLine, way: usize, tag: u32, state_hash: StateHash) {
    let state_hash = u128::from_be_bytes(state_hash.0);
    (line[2 * way], line[2 * way + 1]) = ((state_hash >> 64) as u64, state_hash as u64);
    set_tag(line, way, tag);
}

struct Shard {
    lines: Vec<CacheLine>,
    /// Number of updates and invalidations in this shard, used to reject stale cache fills.
    write_count: u64,
}

/// A sharded, set-associative cache of row state hashes.
pub struct StateHashCache {
    hasher: KeyedHasher,
    shards: Vec<Mutex<Shard>>,
}

/// Token returned on a cache miss, to be passed to [`StateHashCache::fill_after_miss`].
pub struct CacheMiss {
    key_hash: u64,
    /// The shard's write count at the time of the miss.
    write_count: u64,
}

impl Default for StateHashCache {
    fn default() -> Self {
        let new_shard = |_| {
            let lines = vec![[0; 8]; LINES_PER_SHARD];
            Mutex::new(Shard { lines, write_count: 0 })
        };
        StateHashCache {
            hasher: KeyedHasher::default(),
            shards: (0..SHARD_COUNT).map(new_shard).collect(),
        }
    }
}

/// Returns the cache line for a key hash. The lowest bits select the shard, the next bits the line,
/// and the upper 32 bits are the tag.
fn line_index(key_hash: u64) -> usize {
    (key_hash as u32 as usize / SHARD_COUNT) % LINES_PER_SHARD
}

fn tag_for_key_hash(key_hash: u64) -> u32 {
    ((key_hash >> 32) as u32).max(EMPTY_TAG + 1)
}

impl Shard {
    /// Returns the cache line for a key hash and, on a cache hit, the entry's position in that
    /// line.
    fn find(&mut self, key_hash: u64) -> (&mut CacheLine, Option<usize>) {
        let line = &mut self.lines[line_index(key_hash)];
        let way = (0..CACHE_WAYS).find(|way| entry_tag(line, *way) == tag_for_key_hash(key_hash));
        (line, way)
    }

    fn insert(&mut self, key_hash: u64, new_state_hash: StateHash) {
        let (line, way) = self.find(key_hash);
        let way = way.unwrap_or_else(|| {
            for way in (1..CACHE_WAYS).rev() {
                let (tag, state_hash) = (entry_tag(line, way - 1), entry_state_hash(line, way - 1));
                set_entry(line, way, tag, state_hash);
            }
            0
        });
        set_entry(line, way, tag_for_key_hash(key_hash), new_state_hash);
    }
}

impl StateHashCache {
    fn key_hash(&self, partition: Partition, key: &ItemKey) -> u64 {
        self.hasher.hash_one((partition, key.as_bytes()))
    }

    fn shard(&self, key_hash: u64) -> MutexGuard<'_, Shard> {
        let shard = &self.shards[key_hash as usize % SHARD_COUNT];
        shard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the item's cached state hash. On a miss, the caller must read the row from a
    /// snapshot opened after this call.
    pub fn get(&self, partition: Partition, key: &ItemKey) -> Result<StateHash, CacheMiss> {
        let key_hash = self.key_hash(partition, key);
        let mut shard = self.shard(key_hash);
        match shard.find(key_hash) {
            (line, Some(way)) => Ok(entry_state_hash(line, way)),
            (_, None) => Err(CacheMiss { key_hash, write_count: shard.write_count }),
        }
    }

    /// Caches a state hash that was read after a cache miss, unless the shard has been written
    /// since the miss. The writer updates the cache only once its commit is visible, so a stale
    /// hash is either overwritten or rejected.
    pub fn fill_after_miss(&self, miss: &CacheMiss, state_hash: StateHash) {
        let mut shard = self.shard(miss.key_hash);
        if shard.write_count == miss.write_count {
            shard.insert(miss.key_hash, state_hash);
        }
    }

    /// Updates the item's cached hash. Pass `None` to invalidate it when the row is deleted or
    /// unreadable.
    pub fn set(&self, partition: Partition, key: &ItemKey, state_hash: Option<StateHash>) {
        let key_hash = self.key_hash(partition, key);
        let mut shard = self.shard(key_hash);
        shard.write_count += 1;
        match state_hash {
            Some(state_hash) => shard.insert(key_hash, state_hash),
            None => {
                if let (line, Some(way)) = shard.find(key_hash) {
                    set_tag(line, way, EMPTY_TAG);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kinfold_base::simulated::Environment;
    use kinfold_causality::id::TableId;

    use super::*;

    fn key(key_number: u64) -> ItemKey {
        ItemKey::new(TableId(1), &key_number.to_be_bytes(), None)
    }

    fn state_hash(number: u64) -> StateHash {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&number.to_be_bytes());
        StateHash(bytes)
    }

    #[test]
    #[ignore = "full tier"]
    fn returns_latest_hash_or_miss_and_evicts_oldest() {
        // Seed the hasher. With about one seed in 500, two of these three million keys collide.
        let _entered = Environment::new(1, Duration::default).enter();
        let cache = StateHashCache::default();
        let partition = Partition(7);
        let capacity = CACHE_WAYS * CACHE_BYTES / size_of::<CacheLine>();
        for key_number in 0..2 * capacity as u64 {
            cache.set(partition, &key(key_number), Some(state_hash(0)));
            cache.set(partition, &key(key_number), Some(state_hash(key_number)));
        }
        let cached_count = (0..2 * capacity as u64)
            .filter(|key_number| match cache.get(partition, &key(*key_number)) {
                Ok(cached_hash) => {
                    assert_eq!(cached_hash, state_hash(*key_number));
                    true
                }
                Err(_) => false,
            })
            .count();
        assert!(
            (capacity / 10 * 9..=capacity).contains(&cached_count),
            "{cached_count} of {capacity}"
        );
        let last_key_number = 2 * capacity as u64 - 1;
        for key_number in last_key_number - 5_000..=last_key_number {
            let cached_hash = cache.get(partition, &key(key_number));
            assert!(cached_hash.is_ok(), "recent key {key_number} was evicted");
        }
        assert!(cache.get(Partition(8), &key(last_key_number)).is_err());
        cache.set(partition, &key(last_key_number), None);
        assert!(cache.get(partition, &key(last_key_number)).is_err());
    }

    #[test]
    fn fill_is_rejected_after_concurrent_write() {
        let cache = StateHashCache::default();
        let partition = Partition(7);
        let expect_miss = |number| cache.get(partition, &key(number)).expect_err("cache miss");
        let miss = expect_miss(1);
        cache.fill_after_miss(&miss, state_hash(1));
        assert_eq!(cache.get(partition, &key(1)).ok(), Some(state_hash(1)));
        let miss = expect_miss(2);
        cache.set(partition, &key(2), Some(state_hash(20)));
        cache.fill_after_miss(&miss, state_hash(2));
        assert_eq!(cache.get(partition, &key(2)).ok(), Some(state_hash(20)));
        // After the row is deleted, a stale fill must not restore its hash.
        cache.set(partition, &key(2), None);
        cache.fill_after_miss(&miss, state_hash(20));
        assert!(cache.get(partition, &key(2)).is_err());
    }
}
