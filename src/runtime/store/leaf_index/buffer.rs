//! The entries that have not been flushed to a run.
//!
//! A write only appends. Entries are sorted when a query or a flush needs them.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::Partition;

use super::entry::{self, Entry};

#[derive(Default, Debug)]
struct PartitionEntries {
    /// Shared with the queries in progress.
    sorted: Arc<Vec<Entry>>,
    appended: Vec<Entry>,
}

impl PartitionEntries {
    /// Sorts all entries, and returns by how many they have shrunk.
    fn compact(&mut self) -> usize {
        if self.appended.is_empty() {
            return 0;
        }
        let entries = Arc::make_mut(&mut self.sorted);
        entries.reserve_exact(self.appended.len());
        entries.extend(std::mem::take(&mut self.appended));
        let previous_len = entries.len();
        entry::sort_and_sum(entries);
        if entries.len() < previous_len / 2 {
            entries.shrink_to_fit();
        }
        previous_len - entries.len()
    }
}

/// The in-memory part of a leaf index.
#[derive(Default, Debug)]
pub struct Buffer {
    partitions: BTreeMap<Partition, PartitionEntries>,
    len: usize,
    is_full: bool,
}

impl Buffer {
    /// Returns the number of entries, some of which may have the same key.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the buffer has reached `max_entries`, and compacting it did not free half of
    /// that. Repeated updates of a few rows combine, so a small store never fills it.
    pub fn is_full(&mut self, max_entries: usize) -> bool {
        if !self.is_full && self.len >= max_entries {
            self.compact();
            self.is_full = 2 * self.len >= max_entries;
        }
        self.is_full
    }

    /// Adds entries in any order.
    pub fn extend(&mut self, entries: Vec<Entry>) {
        self.len += entries.len();
        for entry in entries {
            self.partitions.entry(entry.key.partition).or_default().appended.push(entry);
        }
    }

    /// Sorts the entries, and combines those with the same key.
    pub fn compact(&mut self) {
        self.len -= self.partitions.values_mut().map(PartitionEntries::compact).sum::<usize>();
    }

    /// Returns a partition's entries in key order.
    pub fn sorted(&mut self, partition: Partition) -> Arc<Vec<Entry>> {
        let Some(entries) = self.partitions.get_mut(&partition) else {
            return Arc::default();
        };
        self.len -= entries.compact();
        entries.sorted.clone()
    }

    /// Iterates over all entries. They are in key order after [`Buffer::compact`].
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.partitions.values().flat_map(|entries| entries.sorted.iter().chain(&entries.appended))
    }
}
