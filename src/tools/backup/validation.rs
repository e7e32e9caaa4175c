//! Checks that the items in a backup can be restored. Used by [`verify`](crate::verify), and by a
//! restore before it writes anything.

use std::collections::BTreeMap;

use kinfold_protocol::format::frame::MAX_FRAME_BYTES;

use crate::cluster_client::parse_definition;
use crate::commit::TableBackup;
use crate::item::BackupItem;

/// Expected and actual item counts of a table to be restored.
struct TableCounts {
    /// Whether the table has sort keys. `None` if its definition cannot be parsed.
    has_sort_keys: Option<bool>,
    /// Number of items that the backup run recorded for the table.
    expected_items: u64,
    found_items: u64,
}

/// Validates the items of the tables to be restored and counts them per table.
pub struct RestoreValidator(BTreeMap<String, TableCounts>);

impl RestoreValidator {
    /// Creates a validator for the given backed-up tables.
    pub fn new<'a>(tables: impl IntoIterator<Item = &'a (String, TableBackup)>) -> Self {
        let table = |(name, backup): &(String, TableBackup)| {
            let definition = parse_definition(&backup.settings()).ok();
            let table = TableCounts {
                has_sort_keys: definition.map(|definition| definition.sort_keys),
                expected_items: backup.items,
                found_items: 0,
            };
            (name.clone(), table)
        };
        RestoreValidator(tables.into_iter().map(table).collect())
    }

    /// Returns true if the corrupt item `name` may belong to one of the validated tables.
    pub fn may_contain(&self, name: &str) -> bool {
        // Treat an item name without a `table/` prefix as belonging to any table.
        let table = name.split_once('/').map(|(table, _)| table);
        table.is_none_or(|table| self.0.contains_key(table))
    }

    /// Counts and validates a backed-up item. Returns the reason why the item cannot be restored,
    /// or `None` if the item is valid or its table is not being validated.
    pub fn check_item(&mut self, item: &BackupItem) -> Option<&'static str> {
        let table = self.0.get_mut(&item.table)?;
        table.found_items += 1;
        let has_sort_key = item.sort_key.is_some();
        if table.has_sort_keys.is_some_and(|expects_sort_key| expects_sort_key != has_sort_key) {
            return Some("the item's key does not match the table's sort key setting");
        }
        let stored_bytes = item.encoded_siblings.as_ref().map_or(0, Vec::len);
        if stored_bytes > MAX_FRAME_BYTES {
            return Some("the siblings exceed the size limit for replication");
        }
        item.sibling_set().is_none().then_some("the siblings cannot be decoded")
    }

    /// Returns the tables whose item count differs from the recorded count, each with a message.
    /// The count may be the only evidence that an item was deleted from the file.
    pub fn count_mismatches(&self) -> impl Iterator<Item = (String, String)> {
        let tables = self.0.iter();
        let count_mismatches =
            tables.filter(|(_, table)| table.found_items != table.expected_items);
        count_mismatches.map(|(name, TableCounts { expected_items, found_items, .. })| {
            let reason = format!("the file has {found_items} of its {expected_items} items");
            (name.clone(), reason)
        })
    }
}
