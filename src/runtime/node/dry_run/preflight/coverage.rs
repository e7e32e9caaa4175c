//! Reports how much of the stored data a preflight check has tested.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The extent of a preflight check that found no problem.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    tables: BTreeMap<Arc<str>, TableCoverage>,
}

#[derive(Clone, Copy, Debug)]
struct TableCoverage {
    items_tested: u64,
    is_complete: bool,
}

impl Coverage {
    /// Records a check of `table`. If it is both compared and validated, the lesser coverage counts.
    pub(super) fn record(&mut self, table: &Arc<str>, items_tested: u64, is_complete: bool) {
        let entry = self.tables.entry(table.clone());
        let entry = entry.or_insert(TableCoverage { items_tested, is_complete });
        entry.items_tested = entry.items_tested.min(items_tested);
        entry.is_complete &= is_complete;
    }

    /// Returns true if no check ran, because the change was confirmed or affects no table.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Returns the names of the affected tables.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        self.tables.keys().map(AsRef::as_ref)
    }

    /// Returns the names of the tables that may have untested items.
    pub fn incomplete_tables(&self) -> impl Iterator<Item = &str> {
        self.tables.iter().filter(|(_, table)| !table.is_complete).map(|(name, _)| &**name)
    }

    /// Returns whether every item of every affected table was tested.
    pub fn is_complete(&self) -> bool {
        self.incomplete_tables().next().is_none()
    }

    /// Returns the number of items tested in all tables.
    pub fn items_tested(&self) -> u64 {
        self.tables.values().map(|table| table.items_tested).sum()
    }

    /// Returns a warning unless the check was complete. It has no names or counts, because the
    /// client may lack read permission.
    pub fn warning(&self) -> Option<String> {
        (!self.is_complete()).then(|| {
            "the check of stored items was incomplete, so untested items may read differently or \
             fail validation; `kinfold reconciler dry-run` compares module versions on more items"
                .to_owned()
        })
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (items, total) = (self.items_tested(), self.tables.len());
        if items == 0 && self.is_complete() {
            return formatter.write_str("there were no stored items to test");
        }
        let complete = total - self.incomplete_tables().count();
        write!(
            formatter,
            "stored items tested: {items}; tables tested in full: {complete} of {total}"
        )
    }
}
