//! Ranges of items in the order of their keys.
//!
//! Promises: a range compares encoded keys ([`ItemKey`]), so it holds exactly the items whose
//! table, partition key and sort key lie in it; cutting off the part that a scan went through
//! leaves out nothing else.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::id::{ItemKey, MAX_PARTITION_KEY_BYTES, MAX_SORT_KEY_BYTES, TableId};

/// Keys from a first one, included, to a last one, excluded, as encoded bytes. Neither bound has to
/// be a key itself.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct KeyRange {
    #[serde(with = "serde_bytes")]
    from: Vec<u8>,
    /// None: the range goes on to the last key.
    until: Option<serde_bytes::ByteBuf>,
}

/// The sort keys of one partition key that a page shows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SortKeys {
    /// Only sort keys that begin with this.
    pub prefix: Vec<u8>,
    /// From this sort key on, included.
    pub start: Option<Vec<u8>>,
    /// Up to this sort key, excluded.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Every key after this one; without one, every key.
    pub fn after(key: Option<&ItemKey>) -> Self {
        KeyRange { from: key.map(next_bytes).unwrap_or_default(), until: None }
    }

    /// The items of a table.
    pub fn of_table(table: TableId) -> Self {
        Self::beginning_with(table.0.to_be_bytes().to_vec())
    }

    /// The items of one partition key whose sort keys are wanted.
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

    /// The items of a table whose partition keys begin with `prefix`, from `start` on and before `end`.
    pub fn of_partition_keys(
        table: TableId,
        prefix: &[u8],
        start: Option<&[u8]>,
        end: Option<&[u8]>,
    ) -> Self {
        // Keys sort as their partition keys do, and begin as they do, without the mark at their end.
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

    /// Keys whose bytes begin with these.
    fn beginning_with(prefix: Vec<u8>) -> Self {
        // The range ends at the first bytes after all these keys: the last byte that is not 255
        // grows by one.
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

    /// The first bytes of the range.
    pub fn from(&self) -> &[u8] {
        &self.from
    }

    /// The bytes before which the range ends; none when it has no end.
    pub fn until(&self) -> Option<&[u8]> {
        self.until.as_ref().map(|until| &until[..])
    }

    /// Whether the key lies in the range.
    pub fn contains(&self, key: &ItemKey) -> bool {
        key.as_bytes() >= &self.from[..] && !self.ends_before(key)
    }

    /// Whether the key lies behind the range's end.
    pub fn ends_before(&self, key: &ItemKey) -> bool {
        self.until().is_some_and(|until| key.as_bytes() >= until)
    }

    /// Whether no key can lie in the range.
    pub fn is_empty(&self) -> bool {
        self.until().is_some_and(|until| until <= &self.from[..])
    }

    /// What a map has in this range.
    pub fn of<'m, T>(
        &self,
        map: &'m BTreeMap<ItemKey, T>,
    ) -> impl DoubleEndedIterator<Item = (&'m ItemKey, &'m T)> + use<'m, T> {
        // The bounds of an empty range may be in the wrong order.
        let until = if self.is_empty() { Some(self.from()) } else { self.until() };
        let until = until.map_or(Bound::Unbounded, Bound::Excluded);
        map.range::<[u8], _>((Bound::Included(self.from()), until))
    }

    /// What is left of the range after a scan went through it up to this key.
    #[must_use]
    pub fn beyond(mut self, key: &ItemKey, reverse: bool) -> Self {
        if reverse {
            self.end_before(key.as_bytes().to_vec());
        } else {
            self.from = self.from.max(next_bytes(key));
        }
        self
    }

    /// Whether a peer may ask for the range: its bounds are no longer than keys can be.
    pub fn is_well_formed(&self) -> bool {
        const MAX_BOUND_BYTES: usize = 8 + 2 * MAX_PARTITION_KEY_BYTES + 3;
        let is_short = |bound: &[u8]| bound.len() <= MAX_BOUND_BYTES + MAX_SORT_KEY_BYTES;
        is_short(&self.from) && self.until().is_none_or(is_short)
    }
}

/// The smallest bytes that are greater than this key's.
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
