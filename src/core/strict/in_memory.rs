//! Rows, range scans and change records of the in-memory stores that tests and the simulator use.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, TableId};

use crate::apply::ApplyEffect;
use crate::entry::{Change, DedupRecord, Write};
use crate::request::{
    ChangeBatch, ChangedItem, Item, ItemAfterChange, RangeScan, RangeScanPage, StrictRequestId,
    Version,
};
use crate::storage::{ChangeKind, ChangeRecord, TrackedTables};

/// The rows of one group in an in-memory store.
#[derive(Debug)]
pub struct GroupRows<'r> {
    /// The group's items, by key.
    pub items: &'r mut BTreeMap<ItemKey, Item>,
    /// The deduplication table.
    pub dedup_records: &'r mut BTreeMap<StrictRequestId, DedupRecord>,
    /// The keys of corrupt items. Overwriting or deleting an item repairs it.
    pub corrupt_keys: &'r mut BTreeSet<ItemKey>,
    /// The change records that back the change feed.
    pub change_records: &'r mut ChangeRecords,
}

impl GroupRows<'_> {
    /// Stores the result of an applied entry. Changes are recorded for `tracked_tables` only.
    pub fn store_effect(&mut self, effect: ApplyEffect<'_>, tracked_tables: &TrackedTables) {
        if let ApplyEffect::Drop(table_drop) = effect {
            for key in &table_drop.keys {
                self.set_item(key, None);
            }
            self.change_records.remove_table(table_drop.table);
        }
        for (write, version) in effect.writes() {
            if let Some(item) = write.resulting_item(version) {
                self.set_item(&write.key, item);
            }
            self.change_records.record_write(tracked_tables, write, version);
            if let Some(record) = write.record_to_store() {
                self.dedup_records.insert(record.request_id, record.clone());
            }
        }
    }

    fn set_item(&mut self, key: &ItemKey, item: Option<Item>) {
        self.corrupt_keys.remove(key);
        match item {
            Some(item) => self.items.insert(key.clone(), item),
            None => self.items.remove(key),
        };
    }
}

/// Executes a range scan over `items` and returns one page.
pub fn scan_items(items: &BTreeMap<ItemKey, Item>, scan: &RangeScan) -> RangeScanPage {
    let rows = scan.range.entries_in(items);
    let rows = rows.map(|(key, item)| (key.clone(), item.clone()));
    if scan.reverse {
        RangeScanPage::new(scan, rows.rev(), None)
    } else {
        RangeScanPage::new(scan, rows, None)
    }
}

/// The latest change record of each item, for the tables whose changes a group tracks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeRecords(BTreeMap<ItemKey, ChangeRecord>);

impl ChangeRecords {
    /// Records a write, if it changed an item of a tracked table.
    pub fn record_write(
        &mut self,
        tracked_tables: &TrackedTables,
        write: &Write,
        version: Version,
    ) {
        if write.change == Change::Keep || !tracked_tables.contains_key(&write.key.table()) {
            return;
        }
        let record = ChangeRecord::from_write(write, version);
        self.0.insert(record.key.clone(), record);
    }

    /// Deletes all change records of a table.
    pub fn remove_table(&mut self, table: TableId) {
        self.0.retain(|key, _| key.table() != table);
    }

    /// Returns all change records, for a snapshot transfer.
    pub fn to_vec(&self) -> Vec<ChangeRecord> {
        self.0.values().cloned().collect()
    }

    /// Merges change records from a snapshot. For each item, keeps the record with the higher item
    /// version.
    pub fn merge(&mut self, change_records: impl IntoIterator<Item = ChangeRecord>) {
        for record in change_records {
            let existing_record = self.0.get(&record.key);
            if existing_record
                .is_none_or(|existing_record| existing_record.version < record.version)
            {
                self.0.insert(record.key.clone(), record);
            }
        }
    }

    /// Reads a batch of changes for `StrictStoreRequest::ReadChanges`. `items` must reflect all
    /// writes up to `applied_version`. Returns `None` if some changes after the cursor are no
    /// longer retained.
    pub fn read(
        &self,
        items: &BTreeMap<ItemKey, Item>,
        (tracked_tables, applied_version): (&TrackedTables, Version),
        (table, after_version): (TableId, Option<Version>),
        (limit, max_bytes): (u32, u32),
    ) -> Option<ChangeBatch> {
        let tracked_since = tracked_tables.get(&table).copied();
        if after_version.is_some_and(|after_version| {
            tracked_since.is_some_and(|tracked_since| after_version < tracked_since)
        }) {
            return None;
        }
        let after_version = after_version.or(tracked_since).unwrap_or_default();
        let table_records = self.0.values().filter(|record| record.key.table() == table);
        let mut change_records: Vec<&ChangeRecord> =
            table_records.filter(|record| record.version > after_version).collect();
        change_records.sort_unstable_by_key(|record| record.version);
        let (mut changes, mut cursor, mut batch_bytes) = (Vec::new(), after_version, 0);
        for record in change_records {
            if changes.len() >= limit as usize || batch_bytes >= max_bytes as usize {
                return Some(ChangeBatch { changes, cursor, is_caught_up: false });
            }
            let new_state = match record.kind {
                ChangeKind::Written(_) => {
                    ItemAfterChange::Item(Box::new(items.get(&record.key)?.clone()))
                }
                ChangeKind::Deleted => ItemAfterChange::Deleted,
                ChangeKind::Expired => ItemAfterChange::Expired,
            };
            let changed_item = ChangedItem {
                key: record.key.clone(),
                version: record.version,
                changed_at_us: record.changed_at_us,
                new_state,
                source_version: record.source_version,
            };
            (cursor, batch_bytes) = (changed_item.version, batch_bytes + changed_item.size_bytes());
            changes.push(changed_item);
        }
        Some(ChangeBatch { changes, cursor: cursor.max(applied_version), is_caught_up: true })
    }
}

/// Returns the size of the keys and values of `items`, or `max_bytes` if that is less.
pub fn items_size_bytes(items: &BTreeMap<ItemKey, Item>, max_bytes: u64) -> u64 {
    let sizes = items.iter().map(|(key, item)| (key.as_bytes().len() + item.value.len()) as u64);
    sizes.sum::<u64>().min(max_bytes)
}
