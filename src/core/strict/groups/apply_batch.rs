//! Decides when the store applies the committed writes of a node's Raft groups.
//!
//! A write is durable once it is in the log. Applying it modifies several more pages: the item, the
//! deduplication record and the applied index. The groups therefore defer their writes and submit
//! them together, so that many writes share these pages. Reads get deferred writes from the
//! [overlay](super::requests::overlay), and a restarted node applies them from the log.

use std::sync::Arc;

use kinfold_causality::id::Partition;

use crate::entry::Entry;
use crate::raft;

/// The maximum time that a write is deferred. Background work that reads only the store, such as
/// the search for expired items, lags by this much.
const MAX_DELAY_MS: u64 = 100;
/// The number of entries that completes a batch early. Bounds the time for which one batch delays
/// log appends, and the length of linear searches in the overlay.
const MAX_ENTRIES: usize = 128;
/// The size that completes a batch early. Values of this total size share few pages anyway.
const MAX_BYTES: usize = 1 << 20;

/// The groups that have deferred writes, and the total size of these writes.
#[derive(Debug, Default)]
pub(crate) struct ApplyBatch {
    groups: Vec<Partition>,
    entry_count: usize,
    bytes: usize,
    due_ms: u64,
}

impl ApplyBatch {
    /// Records that a group has deferred `entries`.
    pub fn add(&mut self, group: Partition, entries: &[Arc<Entry>], now_ms: u64) {
        if self.is_empty() {
            self.due_ms = now_ms + MAX_DELAY_MS;
        }
        self.groups.push(group);
        self.entry_count += entries.len();
        self.bytes += entries.iter().map(|entry| raft::size_bytes(entry)).sum::<usize>();
    }

    /// Returns true if no group has deferred writes since the last batch.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns true if the batch is full or has waited long enough.
    pub fn is_due(&self, now_ms: u64) -> bool {
        let is_full = self.entry_count >= MAX_ENTRIES || self.bytes >= MAX_BYTES;
        !self.is_empty() && (is_full || now_ms >= self.due_ms)
    }

    /// Returns the groups that must submit their writes, and starts a new batch.
    pub fn take_groups(&mut self) -> Vec<Partition> {
        let mut groups = std::mem::take(self).groups;
        groups.sort_unstable();
        groups.dedup();
        groups
    }
}
