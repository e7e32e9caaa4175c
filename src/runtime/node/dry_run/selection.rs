//! Chooses which of the scanned items a dry run tests.

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::PageItem;
use kinfold_protocol::message::Response;

/// Counts the items that a dry run has selected. Plain values without a conflict have a limit of
/// their own, so that they cannot crowd out a large table's few conflicts.
pub(super) struct Selection {
    /// Whether the current module or the candidate is a data type, whose items all count alike.
    is_data_type: bool,
    limit: u64,
    conflicts_and_states: u64,
    single_values: u64,
    /// Whether an item was left out because of the limit.
    pub has_skipped: bool,
}

impl Selection {
    pub fn new(is_data_type: bool, limit: u64) -> Self {
        Selection {
            is_data_type,
            limit,
            conflicts_and_states: 0,
            single_values: 0,
            has_skipped: false,
        }
    }

    /// Returns the items of a page that are within the limit.
    pub fn select(&mut self, items: Vec<PageItem>) -> Vec<(ItemKey, SiblingSet)> {
        let mut rows = Vec::new();
        for item in items {
            let Response::Siblings { set, .. } = item.response else { continue };
            let count = if self.is_data_type || set.len() > 1 {
                &mut self.conflicts_and_states
            } else if set.is_absent() {
                continue;
            } else {
                &mut self.single_values
            };
            if *count < self.limit {
                *count += 1;
                rows.push((item.key, set));
            } else {
                self.has_skipped = true;
            }
        }
        rows
    }

    /// Returns whether the scan can stop.
    pub fn is_full(&self) -> bool {
        self.conflicts_and_states >= self.limit
    }

    /// Returns the number of items selected so far.
    pub fn count(&self) -> u64 {
        self.conflicts_and_states + self.single_values
    }
}
