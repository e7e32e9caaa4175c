//! A map from ids to what the node has in hand: requests, the store's jobs, messages that await
//! answers.
//!
//! The node puts each entry here and takes it out again within milliseconds, several times a
//! request, and looks it up a few times in between. A B-tree allocates, moves and compares for
//! each; here an entry lies in the cell to which its number leads, or soon after it.
//!
//! Promises: it behaves as a map; the node makes its keys' numbers itself, so no client or peer can
//! choose numbers that make it slow; its behaviour depends only on the calls that were made,
//! including the order in which [`Pending::values`] returns the entries. It has memory for twice as
//! many entries as it ever held at once, which its callers must bound.
//!
//! Not promised: any particular order.

/// The number of cells at first. It is always a power of two.
const MIN_CELLS: usize = 16;
/// 2^64 divided by the golden ratio: multiplying by it spreads consecutive numbers far apart
/// (Knuth, *The Art of Computer Programming*, 6.4).
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// The map.
#[derive(Debug)]
pub struct Pending<K, V> {
    /// At least half of the cells are empty, so that a search ends soon.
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
    /// A map of nothing.
    pub fn new() -> Self {
        Pending { cells: empty_cells(MIN_CELLS), len: 0 }
    }

    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The entries, in no meaningful order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.cells.iter().flatten().map(|(key, value)| (key, value))
    }

    /// The values, in no meaningful order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Copy + Eq + Into<u64>, V> Pending<K, V> {
    /// The cell of the key if no other entry occupies it.
    fn home(&self, key: K) -> usize {
        let bits = self.cells.len().trailing_zeros();
        (key.into().wrapping_mul(SPREAD) >> (u64::BITS - bits)) as usize
    }

    fn after(&self, place: usize) -> usize {
        (place + 1) & (self.cells.len() - 1)
    }

    /// The cell that holds the key, or the empty one where it belongs.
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

    /// The value of the key.
    pub fn get(&self, key: &K) -> Option<&V> {
        let place = self.search(*key).ok()?;
        self.cells[place].as_ref().map(|(_, value)| value)
    }

    /// The value of the key, to be changed.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let place = self.search(*key).ok()?;
        self.cells[place].as_mut().map(|(_, value)| value)
    }

    /// Sets the value of the key, and returns the one that it had.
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

    /// Forgets an entry.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let mut hole = self.search(*key).ok()?;
        let (_, value) = self.cells[hole].take()?;
        self.len -= 1;
        // Entries that lie further on because this cell was taken move up: a search ends at the
        // first empty cell.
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
        /// After any steps, it holds the same entries as a B-tree, in another order.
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

    /// Keys that all lead to the last cells, so that searches wrap around the end.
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
            // As many entries as fit, with any first number.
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
