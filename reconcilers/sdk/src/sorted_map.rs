//! A map in a sorted vector, for states that are decoded in key order, changed once and encoded.
//!
//! Appending takes one comparison and a join is one pass, where a `BTreeMap` searches for every
//! key. Inserting elsewhere takes linear time.

use std::cmp::Ordering;

use crate::bytes;

/// A map ordered by the bytes of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortedMap<K, V>(Vec<(K, V)>);

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap(Vec::new())
    }
}

/// Not inlined, so that all map types share one copy.
#[inline(never)]
fn compare(one: &[u8], other: &[u8]) -> Ordering {
    bytes::compare(one, other)
}

impl<K: AsRef<[u8]>, V> SortedMap<K, V> {
    /// Builds a map from entries in any order. For a repeated key, `combine` updates one value with
    /// the other, in unspecified order.
    pub fn from_entries(mut entries: Vec<(K, V)>, combine: impl Fn(&mut V, &V)) -> Self {
        let order = |one: &(K, V), other: &(K, V)| compare(one.0.as_ref(), other.0.as_ref());
        if !entries.is_sorted_by(|one, other| order(one, other).is_lt()) {
            entries.sort_unstable_by(order);
            entries.dedup_by(|next, kept| {
                let is_repeated = order(kept, next).is_eq();
                if is_repeated {
                    combine(&mut kept.1, &next.1);
                }
                is_repeated
            });
        }
        entries.shrink_to_fit();
        SortedMap(entries)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> std::slice::Iter<'_, (K, V)> {
        self.0.iter()
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    #[inline(never)]
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|(candidate, _)| compare(candidate.as_ref(), key))
    }

    /// Returns the value of `key`, or `None` if it is absent.
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        self.search(key).ok().map(|index| &self.0[index].1)
    }

    /// Returns the value of `key` for modification, or `None` if it is absent.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        self.search(key).ok().map(|index| &mut self.0[index].1)
    }

    /// Returns the value of `key`, after inserting the default if it is absent.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let index = self.search(key.as_ref()).unwrap_or_else(|index| {
            self.0.insert(index, (key, V::default()));
            index
        });
        &mut self.0[index].1
    }

    /// Appends an entry. Returns false and does nothing unless `key` is greater than all others.
    #[must_use]
    pub fn try_push(&mut self, key: K, value: V) -> bool {
        match self.0.last() {
            Some((last, _)) if compare(last.as_ref(), key.as_ref()).is_ge() => return false,
            Some(_) => self.0.push((key, value)),
            // Most nested maps have one entry, so avoid `Vec`'s minimum capacity of four.
            None => self.0 = vec![(key, value)],
        }
        true
    }

    /// Removes `key` and returns its value, or `None` if it is absent.
    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        self.search(key).ok().map(|index| self.0.remove(index).1)
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain_mut(|(key, value)| keep(key, value));
    }

    /// Combines two maps. `join` gets each key with its value in this map and in the other, and
    /// returns the new value, or `None` to omit the key.
    pub fn join(self, other: Self, join: impl Fn(&K, Option<V>, Option<V>) -> Option<V>) -> Self {
        let mut joined = Vec::with_capacity(self.len().max(other.len()));
        let (mut ours, mut theirs) = (self.0.into_iter(), other.0.into_iter());
        loop {
            let order = match (ours.as_slice(), theirs.as_slice()) {
                ([(one, _), ..], [(other, _), ..]) => compare(one.as_ref(), other.as_ref()),
                _ => Ordering::Equal,
            };
            let (our_key, our_value) = if order.is_le() { ours.next() } else { None }.unzip();
            let (their_key, their_value) = if order.is_ge() { theirs.next() } else { None }.unzip();
            let Some(key) = our_key.or(their_key) else {
                return SortedMap(joined);
            };
            if let Some(value) = join(&key, our_value, their_value) {
                // Doubling a large map could exceed the memory limit.
                if joined.len() == joined.capacity() {
                    joined.reserve_exact(1 + ours.len() + theirs.len());
                }
                joined.push((key, value));
            }
        }
    }
}
