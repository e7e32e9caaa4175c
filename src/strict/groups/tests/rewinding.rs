//! A reference implementation of point-in-time restore from a table's history, using the same rule
//! as the backup crate.

use std::collections::{BTreeMap, BTreeSet};

use super::super::super::derived::history::Record;
use super::super::super::id::ItemKey;
use super::super::super::request::Item;

/// Returns the items as of `at_us`. `records` are timestamped, and ordered per item.
///
/// A change is undone if its whole transaction is later than `at_us`. Undoing it also undoes the
/// item's later changes and, transitively, the rest of their transactions.
pub fn rewound(
    items: &BTreeMap<ItemKey, Item>,
    records: &[(u64, Record)],
    at_us: u64,
) -> BTreeMap<ItemKey, Item> {
    let begun = records.iter().filter(|(time_us, _)| *time_us <= at_us);
    let begun: BTreeSet<_> = begun.filter_map(|(_, it)| it.transaction).collect();
    let mut undone = BTreeSet::new();
    loop {
        let (mut earlier, count) = (BTreeMap::new(), undone.len());
        for (time_us, record) in records {
            let is_in =
                |names: &BTreeSet<_>| record.transaction.is_some_and(|it| names.contains(&it));
            let is_late = *time_us > at_us && !is_in(&begun);
            if is_late || is_in(&undone) || earlier.contains_key(&record.key) {
                earlier.entry(&record.key).or_insert(&record.old);
                undone.extend(record.transaction);
            }
        }
        if undone.len() == count {
            let then = |(key, now): (&ItemKey, &Item)| {
                let item = earlier.get(key).map_or(Some(now), |old| old.as_ref());
                Some((key.clone(), item?.clone()))
            };
            return items.iter().filter_map(then).collect();
        }
    }
}
