//! Key ranges for scans.
//!
//! Ranges compare encoded keys ([`ItemKey`]), so they order items by table, partition key and sort
//! key. Advancing a range past the scanned keys never skips another key.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::id::{ItemKey, MAX_PARTITION_KEY_BYTES, MAX_SORT_KEY_BYTES, TableId};

/// A half-open range of encoded keys. The bounds need not be valid keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct KeyRange {
    #[serde(with = "serde_bytes")]
    start: Vec<u8>,
    /// Exclusive upper bound; `None` if unbounded.
    end: Option<serde_bytes::ByteBuf>,
}

/// The sort key conditions of a range query within one partition key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SortKeyBounds {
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
        KeyRange { start: key.map(successor).unwrap_or_default(), end: None }
    }

    /// Returns the table in which the range starts, or `None` if it has no lower bound.
    pub fn first_table(&self) -> Option<TableId> {
        self.start.first_chunk().map(|id| TableId(u64::from_be_bytes(*id)))
    }

    /// Returns the range of all items in a table.
    pub fn for_table(table: TableId) -> Self {
        Self::with_prefix(table.0.to_be_bytes().to_vec())
    }

    /// Returns the range of items that have this partition key and a sort key within `sort_keys`.
    pub fn for_partition_key(
        table: TableId,
        partition_key: &[u8],
        sort_keys: &SortKeyBounds,
    ) -> Self {
        let base_key = ItemKey::new(table, partition_key, None);
        let encode_bound = |sort_key: &[u8]| [base_key.as_bytes(), sort_key].concat();
        let mut range = Self::with_prefix(encode_bound(&sort_keys.prefix));
        if let Some(start) = &sort_keys.start {
            range.start = range.start.max(encode_bound(start));
        }
        if let Some(end) = &sort_keys.end {
            range.clamp_end(encode_bound(end));
        }
        range
    }

    /// Returns the range of items whose partition key starts with `prefix` and lies in
    /// `start..end`.
    pub fn for_partition_keys(
        table: TableId,
        prefix: &[u8],
        start: Option<&[u8]>,
        end: Option<&[u8]>,
    ) -> Self {
        // Strip the two-byte terminator from the encoded partition key, so that the bound also
        // works as a prefix.
        let encode_bound = |key: &[u8]| {
            if key.is_empty() {
                table.0.to_be_bytes().to_vec()
            } else {
                let key = ItemKey::new(table, key, None);
                key.as_bytes()[..key.as_bytes().len() - 2].to_vec()
            }
        };
        let mut range = Self::with_prefix(encode_bound(prefix));
        if let Some(start) = start {
            range.start = range.start.max(encode_bound(start));
        }
        if let Some(end) = end {
            range.clamp_end(encode_bound(end));
        }
        range
    }

    /// Returns the range of encoded keys that start with `prefix`.
    fn with_prefix(prefix: Vec<u8>) -> Self {
        // Compute the exclusive end by incrementing the last byte that is not 0xff.
        let increment_index = prefix.iter().rposition(|byte| *byte != 0xff);
        let end = increment_index.map(|index| {
            let mut end = prefix[..=index].to_vec();
            end[index] += 1;
            end.into()
        });
        KeyRange { start: prefix, end }
    }

    fn clamp_end(&mut self, key: Vec<u8>) {
        if self.end.as_ref().is_none_or(|end| **end > key) {
            self.end = Some(key.into());
        }
    }

    /// Returns the inclusive lower bound.
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// Returns the exclusive upper bound, or `None` if unbounded.
    pub fn end(&self) -> Option<&[u8]> {
        self.end.as_ref().map(|end| &end[..])
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &ItemKey) -> bool {
        key.as_bytes() >= &self.start[..] && !self.ends_before(key)
    }

    /// Returns whether `key` is at or past the upper bound.
    pub fn ends_before(&self, key: &ItemKey) -> bool {
        self.end().is_some_and(|end| key.as_bytes() >= end)
    }

    /// Returns whether the range contains no keys.
    pub fn is_empty(&self) -> bool {
        self.end().is_some_and(|end| end <= &self.start[..])
    }

    /// Iterates over the entries of `map` that are in this range.
    pub fn entries_in<'m, T>(
        &self,
        map: &'m BTreeMap<ItemKey, T>,
    ) -> impl DoubleEndedIterator<Item = (&'m ItemKey, &'m T)> + use<'m, T> {
        // Use `start` as the end of an empty range: `BTreeMap::range` panics on inverted bounds.
        let end = if self.is_empty() { Some(self.start()) } else { self.end() };
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        map.range::<[u8], _>((Bound::Included(self.start()), end))
    }

    /// Returns the part of the range up to and including `key`.
    #[must_use]
    pub fn up_to(mut self, key: &ItemKey) -> Self {
        self.clamp_end(successor(key));
        self
    }

    /// Returns the range that remains after scanning up to and including `key`.
    #[must_use]
    pub fn advance_past(mut self, key: &ItemKey, reverse: bool) -> Self {
        if reverse {
            self.clamp_end(key.as_bytes().to_vec());
        } else {
            self.start = self.start.max(successor(key));
        }
        self
    }

    /// Returns whether both bounds are within the maximum key size. Used to validate peer requests.
    pub fn is_well_formed(&self) -> bool {
        const MAX_BOUND_BYTES: usize = 8 + 2 * MAX_PARTITION_KEY_BYTES + 3;
        let is_within_limit = |bound: &[u8]| bound.len() <= MAX_BOUND_BYTES + MAX_SORT_KEY_BYTES;
        is_within_limit(&self.start) && self.end().is_none_or(is_within_limit)
    }
}

/// Returns the smallest byte string that is greater than `key`.
fn successor(key: &ItemKey) -> Vec<u8> {
    [key.as_bytes(), &[0]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes(max_len: usize) -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![Just(0u8), Just(1), Just(0x61), Just(0xfe), Just(0xff)];
        prop::collection::vec(byte, 1..=max_len)
    }

    #[test]
    fn table_range_excludes_adjacent_tables() {
        let last_table = TableId(u64::MAX);
        let key_in_table = |table| ItemKey::new(table, &[0xff; 9], Some(&[0xff; 9]));
        assert!(KeyRange::for_table(last_table).contains(&key_in_table(last_table)));
        assert!(!KeyRange::for_table(last_table).contains(&key_in_table(TableId(u64::MAX - 1))));
        assert!(!KeyRange::for_table(TableId(7)).contains(&key_in_table(TableId(8))));
        assert!(!KeyRange::for_table(TableId(7)).contains(&key_in_table(TableId(6))));
        assert!(!KeyRange::for_table(TableId(7)).is_empty());
    }

    proptest! {
        #[test]
        fn range_contains_exactly_the_matching_keys(
            items in prop::collection::vec((bytes(2), bytes(3)), 1..20),
            partition_key in bytes(2),
            prefix in prop::collection::vec(prop_oneof![Just(0u8), Just(0xff)], 0..2),
            start in prop::option::of(bytes(3)),
            end in prop::option::of(bytes(3)),
            cursor_sort_key in bytes(3),
        ) {
            let sort_keys = SortKeyBounds { prefix, start, end };
            let table = TableId(3);
            let range = KeyRange::for_partition_key(table, &partition_key, &sort_keys);
            prop_assert!(range.is_well_formed());
            let cursor = ItemKey::new(table, &partition_key, Some(&cursor_sort_key));
            for (item_partition_key, sort_key) in items {
                let key = ItemKey::new(table, &item_partition_key, Some(&sort_key));
                let is_in_range = item_partition_key == partition_key
                    && sort_key.starts_with(&sort_keys.prefix)
                    && sort_keys.start.as_ref().is_none_or(|start| sort_key >= *start)
                    && sort_keys.end.as_ref().is_none_or(|end| sort_key < *end);
                prop_assert_eq!(range.contains(&key), is_in_range);
                prop_assert!(!is_in_range || !range.is_empty());
                let forward = range.clone().advance_past(&cursor, false);
                prop_assert_eq!(forward.contains(&key), is_in_range && sort_key > cursor_sort_key);
                let backward = range.clone().advance_past(&cursor, true);
                prop_assert_eq!(backward.contains(&key), is_in_range && sort_key < cursor_sort_key);
            }
        }
    }
}
