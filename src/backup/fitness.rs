//! Checks whether a restore can use what the file has. [`verify`](crate::verify) asks this long
//! before, and a restore before it writes anything.

use std::collections::BTreeMap;

use crate::item::Item;
use crate::join::Latest;
use crate::protocol::format::frame::MAX_FRAME_BYTES;
use crate::source::definition;

/// A table that is to be restored.
struct Table {
    /// Whether the table has sort keys; none where its definition cannot be read.
    sort_keys: Option<bool>,
    /// How many items the backup found in the table, and how many usable ones the file has.
    expected: u64,
    found: u64,
}

/// The counts of some tables.
pub struct Fitness(BTreeMap<String, Table>);

impl Fitness {
    /// Begins with these tables, as a backup found them.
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

    /// Whether a damaged item of this name may belong to one of these tables.
    pub fn has(&self, name: &str) -> bool {
        // A name without a table may belong to any.
        let table = name.split_once('/').map(|(table, _)| table);
        table.is_none_or(|table| self.0.contains_key(table))
    }

    /// Counts an item, and returns why every cluster would refuse it, if so.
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

    /// The tables that have another number of items than they should. An item that was deleted from
    /// the file may leave no other trace.
    pub fn lacking(&self) -> impl Iterator<Item = (String, String)> {
        let tables = self.0.iter();
        let lacking = tables.filter(|(_, table)| table.found != table.expected);
        lacking.map(|(name, Table { expected, found, .. })| {
            let why = format!("the file has {found} of its {expected} items");
            (name.clone(), why)
        })
    }
}
