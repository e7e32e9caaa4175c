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
const MIN_CELLS: usize = 16;
/// Multiplier for Fibonacci hashing: 2^64 divided by the golden ratio, which spreads consecutive
/// keys far apart (Knuth, *The Art of Computer Programming*, 6.4).
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// A deterministic hash map from locally generated ids to in-flight work.
#[derive(Debug)]
pub struct Pending<K, V> {
    /// The load factor is at most 0.5, which keeps probe sequences short.
    cells: Box<[Option<(K, V)>]>,
    len: usize,
}

fn empty_cells<T>(count: usize) -> Box<[Option<T>]> {
    debug_assert!(count.is_power_of_two());
    std::iter::repeat_with(|| None).take(count).collect()
}

impl<K, V> Default for Pending<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Pending<K, V> {
    /// Creates an empty map.
    pub fn new() -> Self {
        Pending { cells: empty_cells(MIN_CELLS), len: 0 }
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
        self.cells.iter().flatten().map(|(key, value)| (key, value))
    }

    /// Iterates over the values in unspecified order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Copy + Eq + Into<u64>, V> Pending<K, V> {
    /// Returns the slot that the key hashes to.
    fn home(&self, key: K) -> usize {
        let bits = self.cells.len().trailing_zeros();
        (key.into().wrapping_mul(SPREAD) >> (u64::BITS - bits)) as usize
    }

    fn after(&self, place: usize) -> usize {
        (place + 1) & (self.cells.len() - 1)
    }

    /// Returns `Ok` with the key's slot, or `Err` with the empty slot where it would be inserted.
    fn search(&self, key: K) -> Result<usize, usize> {
        let mut place = self.home(key);
        loop {
            match &self.cells[place] {
                Some((other, _)) if *other == key => return Ok(place),
                Some(_) => place = self.after(place),
                None => return Err(place),
            }
        }
    }

    /// Returns the value for `key`, or `None` if it is absent.
    pub fn get(&self, key: &K) -> Option<&V> {
        let place = self.search(*key).ok()?;
        self.cells[place].as_ref().map(|(_, value)| value)
    }

    /// Returns a mutable reference to the value for `key`, or `None` if it is absent.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let place = self.search(*key).ok()?;
        self.cells[place].as_mut().map(|(_, value)| value)
    }

    /// Inserts an entry and returns the previous value, if any.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let place = match self.search(key) {
            Ok(place) => return self.cells[place].replace((key, value)).map(|(_, old)| old),
            Err(place) if (self.len + 1) * 2 <= self.cells.len() => place,
            Err(_) => {
                self.double();
                match self.search(key) {
                    Ok(place) | Err(place) => place,
                }
            }
        };
        self.cells[place] = Some((key, value));
        self.len += 1;
        None
    }

    fn double(&mut self) {
        let more = empty_cells(self.cells.len() * 2);
        for (key, value) in std::mem::replace(&mut self.cells, more).into_iter().flatten() {
            match self.search(key) {
                Ok(place) | Err(place) => self.cells[place] = Some((key, value)),
            }
        }
    }

    /// Removes an entry and returns its value, if any.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let mut hole = self.search(*key).ok()?;
        let (_, value) = self.cells[hole].take()?;
        self.len -= 1;
        // Backward-shift deletion: probing stops at an empty slot, so move displaced entries into
        // the hole.
        let mask = self.cells.len() - 1;
        let mut place = self.after(hole);
        while let Some((key, _)) = &self.cells[place] {
            let from_home = place.wrapping_sub(self.home(*key)) & mask;
            let from_hole = place.wrapping_sub(hole) & mask;
            if from_home >= from_hole {
                self.cells.swap(hole, place);
                hole = place;
            }
            place = self.after(place);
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
        fn it_is_a_map(steps in prop::collection::vec((0u8..8, 0u64..48, any::<u16>()), 0..300)) {
            let (mut map, mut other) = (Pending::new(), BTreeMap::new());
            for (what, key, value) in steps {
                match what {
                    0..4 => prop_assert_eq!(map.insert(key, value), other.insert(key, value)),
                    4..7 => prop_assert_eq!(map.remove(&key), other.remove(&key)),
                    _ => prop_assert_eq!(map.get_mut(&key), other.get_mut(&key)),
                }
                prop_assert_eq!(map.len(), other.len());
                prop_assert_eq!(map.is_empty(), other.is_empty());
                for key in 0..48 {
                    prop_assert_eq!(map.get(&key), other.get(&key));
                }
                let entries: BTreeMap<u64, u16> = map.iter().map(|(key, value)| (*key, *value)).collect();
                prop_assert_eq!(&entries, &other);
                prop_assert_eq!(map.values().count(), other.len());
            }
        }
    }

    /// Uses keys that all hash to the last slots, so that probing wraps around.
    #[test]
    fn entries_that_are_in_each_others_way_are_found_until_they_go() {
        let full = MIN_CELLS / 2;
        let crowded: Vec<u64> = {
            let map = Pending::<u64, ()>::new();
            let last = |key: &u64| map.home(*key) >= MIN_CELLS - 2;
            (0..).filter(last).take(full).collect()
        };
        for gone in 0..full {
            let mut map = Pending::new();
            for key in &crowded {
                assert_eq!(map.insert(*key, *key), None);
            }
            assert_eq!(map.cells.len(), MIN_CELLS, "all of them fit");
            assert_eq!(map.remove(&crowded[gone]), Some(crowded[gone]));
            for (place, key) in crowded.iter().enumerate() {
                assert_eq!(map.get(key), (place != gone).then_some(key));
            }
        }
    }

    #[test]
    fn numbers_that_follow_one_another_hardly_meet() {
        let mut map = Pending::new();
        for round in 0..64_u64 {
            // Fill the map to its maximum load, starting from an arbitrary key.
            let first = round.wrapping_mul(0x1234_5678_9abc_def1);
            let keys = (0..512).map(|number| first.wrapping_add(number));
            for key in keys.clone() {
                map.insert(key, ());
            }
            let detours = keys.clone().map(|key| {
                let place = map.search(key).expect("it was inserted");
                place.wrapping_sub(map.home(key)) & (map.cells.len() - 1)
            });
            assert_eq!(map.cells.len(), 1024);
            assert!(detours.sum::<usize>() < 512, "less than one step each");
            for key in keys {
                map.remove(&key);
            }
            assert!(map.is_empty());
        }
    }
}
