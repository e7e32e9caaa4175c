//! A small map backed by a sorted vector.
//!
//! A typical item has one sibling and a few actors. A `BTreeMap` node has 11 slots, so every row
//! read would allocate, copy and free about a kilobyte.
//!
//! Guarantees: the encoding is canonical and equals a `BTreeMap`'s. Decoding rejects unsorted keys
//! and does not trust the length prefix when allocating.
//!
//! Lookups are O(log n) but insertions are O(n), so the map is unsuitable for thousands of entries.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A map for few entries, stored as a vector sorted by key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SortedMap<K, V> {
    entries: Vec<(K, V)>,
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> SortedMap<K, V> {
    /// Creates an empty map.
    pub const fn new() -> Self {
        SortedMap { entries: Vec::new() }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&K, &V)> + DoubleEndedIterator {
        self.entries.iter().map(|(key, value)| (key, value))
    }

    /// Iterates over the keys in order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> {
        self.entries.iter().map(|(key, _)| key)
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> {
        self.entries.iter().map(|(_, value)| value)
    }

    /// Iterates over the entries in key order, with mutable values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.entries.iter_mut().map(|(key, value)| (&*key, value))
    }

    /// Iterates mutably over the values in key order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.entries.iter_mut().map(|(_, value)| value)
    }

    /// Consumes the map and yields its values in key order.
    pub fn into_values(self) -> impl ExactSizeIterator<Item = V> {
        self.entries.into_iter().map(|(_, value)| value)
    }

    /// Keeps only the entries for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        self.entries.retain(|(key, value)| keep(key, value));
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    fn search(&self, key: &K) -> Result<usize, usize> {
        self.entries.binary_search_by(|(other, _)| other.cmp(key))
    }

    /// Returns the value for `key`, or `None` if it is absent.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.search(key).ok().map(|index| &self.entries[index].1)
    }

    /// Returns a mutable reference to the value for `key`, or `None` if it is absent.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self.search(key) {
            Ok(index) => Some(&mut self.entries[index].1),
            Err(_) => None,
        }
    }

    /// Returns the value for `key`, inserting the default if it is absent.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let index = match self.search(&key) {
            Ok(index) => index,
            Err(index) => {
                self.entries.insert(index, (key, V::default()));
                index
            }
        };
        &mut self.entries[index].1
    }

    /// Returns whether the map contains `key`.
    pub fn contains_key(&self, key: &K) -> bool {
        self.search(key).is_ok()
    }

    /// Inserts an entry and returns the previous value, if any.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(index) => Some(std::mem::replace(&mut self.entries[index].1, value)),
            Err(index) => {
                self.entries.insert(index, (key, value));
                None
            }
        }
    }

    /// Removes an entry and returns its value, if any.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let index = self.search(key).ok()?;
        Some(self.entries.remove(index).1)
    }

    /// Returns the first entry whose key is at least `key`, if any.
    pub fn lower_bound(&self, key: &K) -> Option<(&K, &V)> {
        let index = self.entries.partition_point(|(other, _)| other < key);
        self.entries.get(index).map(|(key, value)| (key, value))
    }
}

impl<K: Serialize, V: Serialize> Serialize for SortedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.entries.len()))?;
        for (key, value) in &self.entries {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

/// Maximum capacity that the decoder reserves based on an untrusted length prefix.
const MAX_PREALLOCATED_ENTRIES: usize = 8;

struct SortedMapVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Visitor<'de> for SortedMapVisitor<K, V> {
    type Value = SortedMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map with its keys in order")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let declared_len = map.size_hint().unwrap_or(0);
        let mut entries: Vec<(K, V)> =
            Vec::with_capacity(declared_len.min(MAX_PREALLOCATED_ENTRIES));
        while let Some((key, value)) = map.next_entry()? {
            if entries.last().is_some_and(|(last, _)| *last >= key) {
                return Err(A::Error::custom("the keys of a map are out of order"));
            }
            entries.push((key, value));
        }
        Ok(SortedMap { entries })
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for SortedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SortedMapVisitor(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_and_encodes_like_btree_map(steps in prop::collection::vec((0u8..12, 0u8..8, any::<u16>()), 0..60)) {
            let (mut map, mut reference) = (SortedMap::new(), BTreeMap::new());
            for (operation, key, value) in steps {
                match operation {
                    0..6 => prop_assert_eq!(map.insert(key, value), reference.insert(key, value)),
                    6..8 => prop_assert_eq!(map.remove(&key), reference.remove(&key)),
                    8 => {
                        *map.get_or_default(key) += 1 & value;
                        *reference.entry(key).or_default() += 1 & value;
                    }
                    9 => {
                        map.retain(|k, v| k % 3 != key % 3 || *v > value);
                        reference.retain(|k, v| k % 3 != key % 3 || *v > value);
                    }
                    10 => prop_assert_eq!(map.get_mut(&key), reference.get_mut(&key)),
                    _ => prop_assert_eq!(map.lower_bound(&key), reference.range(key..).next()),
                }
                prop_assert_eq!(map.get(&key), reference.get(&key));
                prop_assert_eq!(map.contains_key(&key), reference.contains_key(&key));
                prop_assert!(map.iter().eq(reference.iter()) && map.keys().eq(reference.keys()));
                prop_assert!(map.values().eq(reference.values()) && map.len() == reference.len());
                prop_assert!(map.clone().into_values().eq(reference.values().copied()));
            }
            let bytes = postcard::to_vec(&map).unwrap();
            prop_assert_eq!(&bytes, &postcard::to_vec(&reference).unwrap());
            prop_assert_eq!(postcard::from_bytes::<SortedMap<u8, u16>>(&bytes).unwrap(), map);
        }
    }

    #[test]
    fn unsorted_keys_and_huge_length_prefix_are_rejected() {
        let encode = |pairs: &[(u8, u8)]| postcard::to_vec(pairs).unwrap();
        let decode = |bytes: &[u8]| postcard::from_bytes::<SortedMap<u8, u8>>(bytes);
        assert!(decode(&encode(&[(1, 0), (2, 0)])).is_ok());
        assert!(decode(&encode(&[(2, 0), (1, 0)])).is_err());
        assert!(decode(&encode(&[(1, 0), (1, 0)])).is_err());
        assert!(decode(&[0xff, 0xff, 0xff, 0xff, 0xff, 0x7f, 1]).is_err());
    }
}
