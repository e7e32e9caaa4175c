//! Checks that the items in a backup can be restored. Used by [`verify`](crate::verify), and by a
//! restore before it writes anything.

use std::collections::BTreeMap;

use crate::item::Item;
use crate::join::Latest;
use crate::protocol::format::frame::MAX_FRAME_BYTES;
use crate::source::definition;

/// Expected and actual item counts of a table to be restored.
struct Table {
    /// Whether the table has sort keys. `None` if its definition cannot be parsed.
    sort_keys: Option<bool>,
    /// Number of items that the backup run recorded for the table.
    expected: u64,
    found: u64,
}

/// Validates the items of the tables to be restored and counts them per table.
pub struct Fitness(BTreeMap<String, Table>);

impl Fitness {
    /// Creates a validator for the given backed-up tables.
    pub fn of<'a>(tables: impl IntoIterator<Item = &'a (String, Latest)>) -> Self {
        let table = |(name, latest): &(String, Latest)| {
            let definition = definition(&latest.json()).ok();
            let table = Table {
                sort_keys: definition.map(|definition| definition.sort_keys),
                expected: latest.items,
                found: 0,
            };
            (name.clone(), table)
        };
        Fitness(tables.into_iter().map(table).collect())
    }

    /// Returns true if the corrupt item `name` may belong to one of the validated tables.
    pub fn has(&self, name: &str) -> bool {
        // A name without a table prefix may belong to any table.
        let table = name.split_once('/').map(|(table, _)| table);
        table.is_none_or(|table| self.0.contains_key(table))
    }

    /// Counts an item. Returns the reason why any cluster would reject it, or `None` if it is valid
    /// or its table is not being validated.
    pub fn check(&mut self, item: &Item) -> Option<&'static str> {
        let table = self.0.get_mut(&item.table)?;
        table.found += 1;
        let is_sorted = item.sort_key.is_some();
        if table.sort_keys.is_some_and(|sorted| sorted != is_sorted) {
            return Some("it has a sort key and its table has none, or the other way round");
        }
        let stored_bytes = item.stored.as_ref().map_or(0, Vec::len);
        if stored_bytes > MAX_FRAME_BYTES {
            return Some("its siblings are more than nodes can tell each other");
        }
        item.set().is_none().then_some("its siblings cannot be read")
    }

    /// Returns the tables whose item count differs from the recorded count, each with a message.
    /// The count may be the only evidence that an item was deleted from the file.
    pub fn lacking(&self) -> impl Iterator<Item = (String, String)> {
        let tables = self.0.iter();
        let lacking = tables.filter(|(_, table)| table.found != table.expected);
        lacking.map(|(name, Table { expected, found, .. })| {
            let why = format!("the file has {found} of its {expected} items");
            (name.clone(), why)
        })
    }
}
