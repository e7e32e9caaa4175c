//! An open-addressing hash map for in-flight requests, store jobs and messages, keyed by numeric
//! id.
//!
//! Each request inserts, looks up and removes several entries within milliseconds. Linear probing
//! avoids the allocations, moves and comparisons of a B-tree.
//!
//! The node generates all keys, so clients and peers cannot provoke collisions. The iteration order
//! of [`PendingMap::values`] is unspecified but deterministic. The map never shrinks and has at
//! least twice as many slots as its peak size, which callers must bound.

/// Initial number of slots. The slot count is always a power of two.
const MIN_SLOTS: usize = 16;
/// Multiplier for Fibonacci hashing: 2^64 divided by the golden ratio, which spreads consecutive
/// keys far apart (Knuth, *The Art of Computer Programming*, 6.4).
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A deterministic hash map from locally generated ids to in-flight work.
#[derive(Debug)]
pub struct PendingMap<K, V> {
    /// The hash table's slots. At most half are occupied, which keeps probe sequences short.
    slots: Box<[Option<(K, V)>]>,
    len: usize,
}

fn empty_slots<T>(count: usize) -> Box<[Option<T>]> {
    debug_assert!(count.is_power_of_two());
    std::iter::repeat_with(|| None).take(count).collect()
}

impl<K, V> Default for PendingMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> PendingMap<K, V> {
    /// Creates an empty map.
    pub fn new() -> Self {
        PendingMap { slots: empty_slots(MIN_SLOTS), len: 0 }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the entries in unspecified order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.slots.iter().flatten().map(|(key, value)| (key, value))
    }

    /// Iterates over the values in unspecified order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Copy + Eq + Into<u64>, V> PendingMap<K, V> {
    /// Returns the slot that the key hashes to.
    fn home_slot(&self, key: K) -> usize {
        let slot_index_bits = self.slots.len().trailing_zeros();
        (key.into().wrapping_mul(HASH_MULTIPLIER) >> (u64::BITS - slot_index_bits)) as usize
    }

    fn next_slot(&self, slot: usize) -> usize {
        (slot + 1) & (self.slots.len() - 1)
    }

    /// Returns `Ok` with the key's slot, or `Err` with the empty slot where it would be inserted.
    fn find_slot(&self, key: K) -> Result<usize, usize> {
        let mut slot = self.home_slot(key);
        loop {
            match &self.slots[slot] {
                Some((other, _)) if *other == key => return Ok(slot),
                Some(_) => slot = self.next_slot(slot),
                None => return Err(slot),
            }
        }
    }

    /// Returns the value for `key`, or `None` if it is absent.
    pub fn get(&self, key: &K) -> Option<&V> {
        let slot = self.find_slot(*key).ok()?;
        self.slots[slot].as_ref().map(|(_, value)| value)
    }

    /// Returns a mutable reference to the value for `key`, or `None` if it is absent.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let slot = self.find_slot(*key).ok()?;
        self.slots[slot].as_mut().map(|(_, value)| value)
    }

    /// Inserts an entry and returns the previous value, if any.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let slot = match self.find_slot(key) {
            Ok(slot) => return self.slots[slot].replace((key, value)).map(|(_, old)| old),
            Err(slot) if (self.len + 1) * 2 <= self.slots.len() => slot,
            Err(_) => {
                self.grow();
                match self.find_slot(key) {
                    Ok(slot) | Err(slot) => slot,
                }
            }
        };
        self.slots[slot] = Some((key, value));
        self.len += 1;
        None
    }

    fn grow(&mut self) {
        let new_slots = empty_slots(self.slots.len() * 2);
        for (key, value) in std::mem::replace(&mut self.slots, new_slots).into_iter().flatten() {
            match self.find_slot(key) {
                Ok(slot) | Err(slot) => self.slots[slot] = Some((key, value)),
            }
        }
    }

    /// Removes an entry and returns its value, if any.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let mut empty_slot = self.find_slot(*key).ok()?;
        let (_, value) = self.slots[empty_slot].take()?;
        self.len -= 1;
        // Backward-shift deletion: probing stops at an empty slot, so move displaced entries into
        // the hole.
        let mask = self.slots.len() - 1;
        let mut slot = self.next_slot(empty_slot);
        while let Some((key, _)) = &self.slots[slot] {
            let probe_distance = slot.wrapping_sub(self.home_slot(*key)) & mask;
            let distance_to_hole = slot.wrapping_sub(empty_slot) & mask;
            if probe_distance >= distance_to_hole {
                self.slots.swap(empty_slot, slot);
                empty_slot = slot;
            }
            slot = self.next_slot(slot);
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_btree_map(steps in prop::collection::vec((0u8..8, 0u64..48, any::<u16>()), 0..300)) {
            let (mut map, mut reference) = (PendingMap::new(), BTreeMap::new());
            for (operation, key, value) in steps {
                match operation {
                    0..4 => prop_assert_eq!(map.insert(key, value), reference.insert(key, value)),
                    4..7 => prop_assert_eq!(map.remove(&key), reference.remove(&key)),
                    _ => prop_assert_eq!(map.get_mut(&key), reference.get_mut(&key)),
                }
                prop_assert_eq!(map.len(), reference.len());
                prop_assert_eq!(map.is_empty(), reference.is_empty());
                for key in 0..48 {
                    prop_assert_eq!(map.get(&key), reference.get(&key));
                }
                let entries: BTreeMap<u64, u16> = map.iter().map(|(key, value)| (*key, *value)).collect();
                prop_assert_eq!(&entries, &reference);
                prop_assert_eq!(map.values().count(), reference.len());
            }
        }
    }

    /// Uses keys that all hash to the last slots, so that probing wraps around.
    #[test]
    fn colliding_keys_remain_reachable_after_removal() {
        let capacity = MIN_SLOTS / 2;
        let colliding_keys: Vec<u64> = {
            let map = PendingMap::<u64, ()>::new();
            let hashes_near_end = |key: &u64| map.home_slot(*key) >= MIN_SLOTS - 2;
            (0..).filter(hashes_near_end).take(capacity).collect()
        };
        for removed_index in 0..capacity {
            let mut map = PendingMap::new();
            for key in &colliding_keys {
                assert_eq!(map.insert(*key, *key), None);
            }
            assert_eq!(map.slots.len(), MIN_SLOTS, "the map must not have grown");
            assert_eq!(
                map.remove(&colliding_keys[removed_index]),
                Some(colliding_keys[removed_index])
            );
            for (index, key) in colliding_keys.iter().enumerate() {
                assert_eq!(map.get(key), (index != removed_index).then_some(key));
            }
        }
    }

    #[test]
    fn consecutive_keys_rarely_collide() {
        let mut map = PendingMap::new();
        for round in 0..64_u64 {
            // Fill the map to its maximum load, starting from an arbitrary key.
            let first_key = round.wrapping_mul(0x1234_5678_9abc_def1);
            let keys = (0..512).map(|number| first_key.wrapping_add(number));
            for key in keys.clone() {
                map.insert(key, ());
            }
            let probe_distances = keys.clone().map(|key| {
                let slot = map.find_slot(key).expect("the key was inserted");
                slot.wrapping_sub(map.home_slot(key)) & (map.slots.len() - 1)
            });
            assert_eq!(map.slots.len(), 1024);
            assert!(probe_distances.sum::<usize>() < 512, "mean probe distance must be below 1");
            for key in keys {
                map.remove(&key);
            }
            assert!(map.is_empty());
        }
    }
}
