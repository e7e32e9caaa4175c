//! A map and a set stored as sorted vectors, for the collections inside an attribute value.
//!
//! A B-tree allocates eleven slots even for one entry, so an item of many small maps would take
//! more than 50 times the memory of its JSON.
//!
//! Guarantees: iteration order and serialized bytes are those of `BTreeMap` and `BTreeSet`.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A map with string keys. If it is built from entries with equal keys, the last one wins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SortedMap<V>(Vec<(String, V)>);

/// An immutable set, which dereferences to its sorted members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SortedSet<T>(Vec<T>);

impl<V> SortedMap<V> {
    fn position(&self, key: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(name, _)| name.as_str().cmp(key))
    }

    /// Returns the value for `key`, or `None` if there is none.
    pub fn get(&self, key: &str) -> Option<&V> {
        self.position(key).ok().map(|index| &self.0[index].1)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut V> {
        self.position(key).ok().map(|index| &mut self.0[index].1)
    }

    /// Sets the value for `key`, or removes the entry if `value` is `None`. Takes linear time.
    pub(crate) fn set(&mut self, key: &str, value: Option<V>) {
        match (self.position(key), value) {
            (Ok(index), Some(value)) => self.0[index].1 = value,
            (Ok(index), None) => drop(self.0.remove(index)),
            (Err(index), Some(value)) => self.0.insert(index, (key.to_owned(), value)),
            (Err(_), None) => {}
        }
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl<V> Default for SortedMap<V> {
    fn default() -> Self {
        SortedMap(Vec::new())
    }
}

impl<V> FromIterator<(String, V)> for SortedMap<V> {
    fn from_iter<I: IntoIterator<Item = (String, V)>>(entries: I) -> Self {
        let mut entries = Vec::from_iter(entries);
        // The sort is stable and deduplication keeps the first entry, so reverse the entries.
        entries.reverse();
        entries.sort_by(|left, right| left.0.cmp(&right.0));
        entries.dedup_by(|left, right| left.0 == right.0);
        entries.shrink_to_fit();
        SortedMap(entries)
    }
}

impl<V> IntoIterator for SortedMap<V> {
    type Item = (String, V);
    type IntoIter = std::vec::IntoIter<(String, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<V: Serialize> Serialize for SortedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for SortedMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntryVisitor(PhantomData))
    }
}

struct EntryVisitor<V>(PhantomData<V>);

impl<'de, V: Deserialize<'de>> Visitor<'de> for EntryVisitor<V> {
    type Value = SortedMap<V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry::<String, V>().transpose()).collect()
    }
}

impl<T: Ord + Clone> SortedSet<T> {
    pub(crate) fn contains(&self, member: &T) -> bool {
        self.0.binary_search(member).is_ok()
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).cloned().collect()
    }

    /// Returns the members that are not in `other`, or `None` if there are none.
    pub(crate) fn difference(&self, other: &Self) -> Option<Self> {
        let remaining: Self =
            self.iter().filter(|member| !other.contains(member)).cloned().collect();
        (!remaining.is_empty()).then_some(remaining)
    }
}

impl<T> Deref for SortedSet<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Ord> FromIterator<T> for SortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(members: I) -> Self {
        let mut members = Vec::from_iter(members);
        members.sort();
        members.dedup();
        members.shrink_to_fit();
        SortedSet(members)
    }
}

impl<T: Ord, const N: usize> From<[T; N]> for SortedSet<T> {
    fn from(members: [T; N]) -> Self {
        members.into_iter().collect()
    }
}

impl<'de, T: Ord + Deserialize<'de>> Deserialize<'de> for SortedSet<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<T>::deserialize(deserializer).map(Self::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn encode(value: &impl Serialize) -> Vec<u8> {
        postcard::to_vec(value).unwrap()
    }

    #[test]
    fn unsorted_input_with_duplicates_encodes_like_a_b_tree() {
        let members = ["b", "", "c", "b", "a", "c"].map(str::to_owned).to_vec();
        let entries: Vec<(String, u8)> = members.iter().cloned().zip(0..).collect();
        let map: SortedMap<u8> = postcard::from_bytes(&encode(&entries)).unwrap();
        assert_eq!(encode(&map), encode(&BTreeMap::from_iter(entries)));
        let set: SortedSet<String> = postcard::from_bytes(&encode(&members)).unwrap();
        assert_eq!(encode(&set), encode(&BTreeSet::from_iter(members)));
    }
}
