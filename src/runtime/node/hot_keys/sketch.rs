//! A fixed-size sketch of one table's most requested partition keys.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal and El Abbadi, 2005), run separately in each
//! bucket of a set-associative table, so that a request touches only [`BUCKET_SLOTS`] slots. A key
//! without a slot replaces the key with the lowest estimate in its bucket. Slots identify keys by a
//! 64-bit hash, and a key is copied only after [`MIN_REQUESTS`], so cold keys never allocate.
//!
//! Guarantees: reported counts are lower bounds, barring a hash collision. A key's counts miss at
//! most a quarter of its bucket's requests, which is about 1/256 of the requests for other keys.
//! A key with fewer than [`MIN_REQUESTS`] is not reported.

use bytes::Bytes;
use kinfold_causality::id::MAX_PARTITION_KEY_BYTES;
use kinfold_protocol::hot_keys::KeyCounts;

use super::KeyAccess;

/// Number of slots that a request searches.
const BUCKET_SLOTS: usize = 4;
/// Number of buckets. With 256 slots, the error is well below the share of a hot key, and the slots
/// take 10 KiB.
const BUCKETS: usize = 64;
/// Number of requests after which a key is copied into its slot, and so can be reported. A cold key
/// is almost always replaced before that. Must be a power of two.
const MIN_REQUESTS: u32 = 8;
/// Maximum total size of the copied keys: 64 bytes for every slot, or the busiest eight keys of
/// maximum length.
const MAX_STORED_KEY_BYTES: usize = 8 * MAX_PARTITION_KEY_BYTES;

#[derive(Default)]
struct Slot {
    hash: u64,
    /// An upper bound of the key's requests: it includes the estimate of the replaced key.
    estimate: u32,
    /// The reads since the key took this slot.
    reads: u32,
    /// The writes since the key took this slot.
    writes: u32,
    key: Option<Box<[u8]>>,
}

impl Slot {
    fn requests(&self) -> u32 {
        self.reads.saturating_add(self.writes)
    }

    /// Frees the copy of the key, and returns its size.
    fn discard_key(&mut self) -> usize {
        self.key.take().map_or(0, |key| key.len())
    }
}

/// The request counts of one table's busiest partition keys.
pub(super) struct Sketch {
    /// The slots of all buckets, bucket by bucket.
    slots: Box<[Slot]>,
    stored_key_bytes: usize,
    total: u64,
}

impl Default for Sketch {
    fn default() -> Self {
        let slots = std::iter::repeat_with(Slot::default).take(BUCKETS * BUCKET_SLOTS).collect();
        Sketch { slots, stored_key_bytes: 0, total: 0 }
    }
}

impl Sketch {
    /// Counts a request for `key`, whose hash is `hash`.
    pub fn record(&mut self, hash: u64, key: &[u8], access: KeyAccess) {
        self.total += 1;
        let index = self.find_or_replace(hash);
        let slot = &mut self.slots[index];
        slot.estimate = slot.estimate.saturating_add(1);
        match access {
            KeyAccess::Read => slot.reads = slot.reads.saturating_add(1),
            KeyAccess::Write => slot.writes = slot.writes.saturating_add(1),
        }
        // If the key does not fit, retry only when its count has doubled, because each attempt
        // searches all slots.
        let requests = slot.requests();
        if requests >= MIN_REQUESTS && slot.key.is_none() && requests.is_power_of_two() {
            self.store_key(index, key);
        }
    }

    /// Returns the index of the slot for `hash`, replacing another key if necessary.
    fn find_or_replace(&mut self, hash: u64) -> usize {
        let start = (hash % BUCKETS as u64) as usize * BUCKET_SLOTS;
        let bucket = &mut self.slots[start..start + BUCKET_SLOTS];
        if let Some(offset) = bucket.iter().position(|slot| slot.hash == hash) {
            return start + offset;
        }
        let coldest = bucket.iter_mut().enumerate().min_by_key(|(_, slot)| slot.estimate);
        let (offset, slot) = coldest.expect("a bucket has slots");
        self.stored_key_bytes -= slot.discard_key();
        (slot.hash, slot.reads, slot.writes) = (hash, 0, 0);
        start + offset
    }

    /// Copies `key` into its slot, if it fits after discarding the copies of less busy keys.
    #[cold]
    fn store_key(&mut self, index: usize, key: &[u8]) {
        let requests = self.slots[index].requests();
        while self.stored_key_bytes + key.len() > MAX_STORED_KEY_BYTES {
            let stored = self.slots.iter_mut().filter(|slot| slot.key.is_some());
            match stored.min_by_key(|slot| slot.requests()) {
                Some(slot) if slot.requests() < requests => {
                    self.stored_key_bytes -= slot.discard_key();
                }
                _ => return,
            }
        }
        self.stored_key_bytes += key.len();
        self.slots[index].key = Some(key.into());
    }

    /// Returns the exact number of requests for all keys.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Iterates over the counts of the copied keys, without their leaders.
    pub fn key_counts(&self) -> impl Iterator<Item = KeyCounts> {
        self.slots.iter().filter_map(|slot| {
            let partition_key = Bytes::copy_from_slice(slot.key.as_ref()?);
            Some(KeyCounts { partition_key, reads: slot.reads, writes: slot.writes, leader: None })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::hash::BuildHasher;

    use foldhash::quality::FixedState;
    use kinfold_base::clock::SeededRng;

    use super::*;

    const REQUESTS: u32 = 20_000;

    /// Records requests for the keys that `choose_key` derives from random numbers, and checks the
    /// sketch's bounds. Returns the reported and the true number of requests of each reported key.
    fn run(seed: u64, key_bytes: usize, choose_key: fn(u64) -> u64) -> BTreeMap<u64, (u32, u32)> {
        let (mut sketch, mut rng) = (Sketch::default(), SeededRng::from_seed(seed));
        let mut exact: BTreeMap<u64, [u32; 2]> = BTreeMap::new();
        let mut key = vec![0; key_bytes];
        for request in 0..REQUESTS {
            let (number, is_write) = (choose_key(rng.next_u64()), request.is_multiple_of(3));
            key[..8].copy_from_slice(&number.to_be_bytes());
            let access = if is_write { KeyAccess::Write } else { KeyAccess::Read };
            sketch.record(FixedState::with_seed(seed).hash_one(number), &key, access);
            exact.entry(number).or_default()[usize::from(is_write)] += 1;
        }
        assert_eq!(sketch.total(), u64::from(REQUESTS));
        assert_eq!(sketch.stored_key_bytes, sketch.key_counts().count() * key_bytes);
        assert!(sketch.stored_key_bytes <= MAX_STORED_KEY_BYTES);
        let check_lower_bounds = |counts: KeyCounts| {
            let number = u64::from_be_bytes(counts.partition_key[..8].try_into().unwrap());
            let [reads, writes] = exact[&number];
            assert!(counts.reads <= reads && counts.writes <= writes, "seed {seed}, key {number}");
            (number, (counts.reads + counts.writes, reads + writes))
        };
        sketch.key_counts().map(check_lower_bounds).collect()
    }

    #[test]
    fn hot_keys_are_counted_within_the_error_bound() {
        // Keys 0 to 4 each get 2% of the requests.
        let skewed = |random: u64| if random % 50 < 5 { random % 50 } else { random };
        for seed in 0..5 {
            let reported = run(seed, 8, skewed);
            assert!(reported.keys().copied().eq(0..5), "seed {seed}: {reported:?}");
            for (counted, actual) in reported.into_values() {
                assert!(actual - counted <= REQUESTS / 256, "seed {seed}: {counted} of {actual}");
            }
        }
    }

    #[test]
    fn uniform_traffic_copies_no_keys() {
        assert_eq!(run(1, 8, |random| random), BTreeMap::new());
        assert_eq!(run(2, 8, |random| random % 10_000), BTreeMap::new());
    }

    #[test]
    fn busiest_long_keys_displace_others_within_the_memory_limit() {
        // Keys 0 and 1 each get 5% of the requests, and 200 other keys compete for the memory.
        let skewed =
            |random: u64| if random % 20 < 2 { random % 20 } else { 2 + random / 20 % 200 };
        for seed in 0..5 {
            let reported = run(seed, MAX_PARTITION_KEY_BYTES, skewed);
            assert!(reported.contains_key(&0) && reported.contains_key(&1), "{reported:?}");
        }
    }
}
