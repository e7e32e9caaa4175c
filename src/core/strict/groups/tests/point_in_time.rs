//! A reference implementation of point-in-time restore from a table's history, using the same rule
//! as the backup crate.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::ItemKey;

use crate::derived::history::HistoryRecord;
use crate::request::Item;

/// Returns the items as of time `at_us`, by undoing later changes. `records` holds the timestamped
/// changes, in order for each item.
///
/// A change is undone if its whole transaction is later than `at_us`. Undoing a change also undoes
/// the item's later changes and, transitively, all other changes of those transactions.
pub fn items_as_of(
    items: &BTreeMap<ItemKey, Item>,
    records: &[(u64, HistoryRecord)],
    at_us: u64,
) -> BTreeMap<ItemKey, Item> {
    let started_txns = records.iter().filter(|(time_us, _)| *time_us <= at_us);
    let started_txns: BTreeSet<_> =
        started_txns.filter_map(|(_, element)| element.transaction).collect();
    let mut undone_txns = BTreeSet::new();
    loop {
        let (mut old_items, previous_undone_count) = (BTreeMap::new(), undone_txns.len());
        for (time_us, record) in records {
            let belongs_to = |txn_ids: &BTreeSet<_>| {
                record.transaction.is_some_and(|element| txn_ids.contains(&element))
            };
            let is_after_target = *time_us > at_us && !belongs_to(&started_txns);
            if is_after_target || belongs_to(&undone_txns) || old_items.contains_key(&record.key) {
                old_items.entry(&record.key).or_insert(&record.old);
                undone_txns.extend(record.transaction);
            }
        }
        if undone_txns.len() == previous_undone_count {
            let item_at_target = |(key, current_item): (&ItemKey, &Item)| {
                let item =
                    old_items.get(key).map_or(Some(current_item), |old_item| old_item.as_ref());
                Some((key.clone(), item?.clone()))
            };
            return items.iter().filter_map(item_at_target).collect();
        }
    }
}
