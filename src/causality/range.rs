//! Key ranges for scans.
//!
//! Ranges compare encoded keys ([`ItemKey`]), so they order items by table, partition key and sort
//! key. Advancing a range past the scanned keys never skips another key.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::id::{ItemKey, MAX_PARTITION_KEY_BYTES, MAX_SORT_KEY_BYTES, TableId};

/// A half-open range of encoded keys. The bounds need not be valid keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct KeyRange {
    #[serde(with = "serde_bytes")]
    from: Vec<u8>,
    /// Exclusive upper bound; `None` if unbounded.
    until: Option<serde_bytes::ByteBuf>,
}

/// The sort key conditions of a range query within one partition key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SortKeys {
    /// Required prefix of the sort key.
    pub prefix: Vec<u8>,
    /// Inclusive lower bound.
    pub start: Option<Vec<u8>>,
    /// Exclusive upper bound.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys greater than `key`, or the full range for `None`.
    pub fn after(key: Option<&ItemKey>) -> Self {
        KeyRange { from: key.map(next_bytes).unwrap_or_default(), until: None }
    }

    /// Returns the range of all items in a table.
    pub fn of_table(table: TableId) -> Self {
        Self::beginning_with(table.0.to_be_bytes().to_vec())
    }

    /// Returns the range of items that have this partition key and a sort key within `sort_keys`.
    pub fn of_partition_key(table: TableId, partition_key: &[u8], sort_keys: &SortKeys) -> Self {
        let all = ItemKey::new(table, partition_key, None);
        let with = |sort_key: &[u8]| [all.as_bytes(), sort_key].concat();
        let mut range = Self::beginning_with(with(&sort_keys.prefix));
        if let Some(start) = &sort_keys.start {
            range.from = range.from.max(with(start));
        }
        if let Some(end) = &sort_keys.end {
            range.end_before(with(end));
        }
        range
    }

    /// Returns the range of items whose partition key starts with `prefix` and lies in
    /// `start..end`.
    pub fn of_partition_keys(
        table: TableId,
        prefix: &[u8],
        start: Option<&[u8]>,
        end: Option<&[u8]>,
    ) -> Self {
        // Without its terminator, an encoded partition key preserves both order and prefixes.
        let first = |key: &[u8]| match key.is_empty() {
            true => table.0.to_be_bytes().to_vec(),
            false => {
                let key = ItemKey::new(table, key, None);
                key.as_bytes()[..key.as_bytes().len() - 2].to_vec()
            }
        };
        let mut range = Self::beginning_with(first(prefix));
        if let Some(start) = start {
            range.from = range.from.max(first(start));
        }
        if let Some(end) = end {
            range.end_before(first(end));
        }
        range
    }

    /// Returns the range of encoded keys that start with `prefix`.
    fn beginning_with(prefix: Vec<u8>) -> Self {
        // Compute the exclusive end by incrementing the last byte that is not 0xff.
        let grows = prefix.iter().rposition(|byte| *byte != 0xff);
        let until = grows.map(|place| {
            let mut until = prefix[..=place].to_vec();
            until[place] += 1;
            until.into()
        });
        KeyRange { from: prefix, until }
    }

    fn end_before(&mut self, key: Vec<u8>) {
        if self.until.as_ref().is_none_or(|until| **until > key) {
            self.until = Some(key.into());
        }
    }

    /// Returns the inclusive lower bound.
    pub fn from(&self) -> &[u8] {
        &self.from
    }

    /// Returns the exclusive upper bound, or `None` if unbounded.
    pub fn until(&self) -> Option<&[u8]> {
        self.until.as_ref().map(|until| &until[..])
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &ItemKey) -> bool {
        key.as_bytes() >= &self.from[..] && !self.ends_before(key)
    }

    /// Returns whether `key` is at or past the upper bound.
    pub fn ends_before(&self, key: &ItemKey) -> bool {
        self.until().is_some_and(|until| key.as_bytes() >= until)
    }

    /// Returns whether the range contains no keys.
    pub fn is_empty(&self) -> bool {
        self.until().is_some_and(|until| until <= &self.from[..])
    }

    /// Iterates over the entries of `map` that are in this range.
    pub fn of<'m, T>(
        &self,
        map: &'m BTreeMap<ItemKey, T>,
    ) -> impl DoubleEndedIterator<Item = (&'m ItemKey, &'m T)> + use<'m, T> {
        // An empty range may have inverted bounds, for which `BTreeMap::range` panics.
        let until = if self.is_empty() { Some(self.from()) } else { self.until() };
        let until = until.map_or(Bound::Unbounded, Bound::Excluded);
        map.range::<[u8], _>((Bound::Included(self.from()), until))
    }

    /// Returns the range that remains after scanning up to and including `key`.
    #[must_use]
    pub fn beyond(mut self, key: &ItemKey, reverse: bool) -> Self {
        if reverse {
            self.end_before(key.as_bytes().to_vec());
        } else {
            self.from = self.from.max(next_bytes(key));
        }
        self
    }

    /// Returns whether both bounds are within the maximum key size. Used to validate peer requests.
    pub fn is_well_formed(&self) -> bool {
        const MAX_BOUND_BYTES: usize = 8 + 2 * MAX_PARTITION_KEY_BYTES + 3;
        let is_short = |bound: &[u8]| bound.len() <= MAX_BOUND_BYTES + MAX_SORT_KEY_BYTES;
        is_short(&self.from) && self.until().is_none_or(is_short)
    }
}

/// Returns the smallest byte string that is greater than `key`.
fn next_bytes(key: &ItemKey) -> Vec<u8> {
    [key.as_bytes(), &[0]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes(longest: usize) -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![Just(0u8), Just(1), Just(0x61), Just(0xfe), Just(0xff)];
        prop::collection::vec(byte, 1..=longest)
    }

    #[test]
    fn a_table_has_no_neighbours() {
        let last = TableId(u64::MAX);
        let of = |table| ItemKey::new(table, &[0xff; 9], Some(&[0xff; 9]));
        assert!(KeyRange::of_table(last).contains(&of(last)));
        assert!(!KeyRange::of_table(last).contains(&of(TableId(u64::MAX - 1))));
        assert!(!KeyRange::of_table(TableId(7)).contains(&of(TableId(8))));
        assert!(!KeyRange::of_table(TableId(7)).contains(&of(TableId(6))));
        assert!(!KeyRange::of_table(TableId(7)).is_empty());
    }

    proptest! {
        #[test]
        fn a_range_holds_just_what_was_asked_for(
            items in prop::collection::vec((bytes(2), bytes(3)), 1..20),
            partition_key in bytes(2),
            prefix in prop::collection::vec(prop_oneof![Just(0u8), Just(0xff)], 0..2),
            start in prop::option::of(bytes(3)),
            end in prop::option::of(bytes(3)),
            seen in bytes(3),
        ) {
            let sort_keys = SortKeys { prefix, start, end };
            let table = TableId(3);
            let range = KeyRange::of_partition_key(table, &partition_key, &sort_keys);
            prop_assert!(range.is_well_formed());
            let passed = ItemKey::new(table, &partition_key, Some(&seen));
            for (of, sort_key) in items {
                let key = ItemKey::new(table, &of, Some(&sort_key));
                let is_wanted = of == partition_key
                    && sort_key.starts_with(&sort_keys.prefix)
                    && sort_keys.start.as_ref().is_none_or(|start| sort_key >= *start)
                    && sort_keys.end.as_ref().is_none_or(|end| sort_key < *end);
                prop_assert_eq!(range.contains(&key), is_wanted);
                prop_assert!(!is_wanted || !range.is_empty());
                let on = range.clone().beyond(&passed, false);
                prop_assert_eq!(on.contains(&key), is_wanted && sort_key > seen);
                let back = range.clone().beyond(&passed, true);
                prop_assert_eq!(back.contains(&key), is_wanted && sort_key < seen);
            }
        }
    }
}
