//! Data derived from a table's writes: its change history and its secondary indexes.
//!
//! Derived data is stored as *rows*, which are items of hidden tables. The leader writes them in
//! the same log entry as the source item, so they are replicated, repaired and scanned like any
//! other item.
//!
//! | rows | location | module |
//! | --- | --- | --- |
//! | history records, one per change, and the trim state | the item's Raft group | [`history`] |
//! | local index entries (within a partition key) | the item's Raft group | [`index`] |
//! | global index entries | the group that the indexed value hashes to | [`index`] |
//! | undelivered global index updates | the item's Raft group | [`outbox`] |
//!
//! [`field`] encodes indexed values, and [`rows`] computes the rows for a write.
//!
//! # Guarantees
//!
//! 1. Once a group has logged a [`Derivation`], every later write to that table in the group
//!    produces its derived rows, even under a leader with a stale catalog.
//! 2. A local index is updated atomically with the item.
//! 3. A global index receives every change of an item, in order.

pub mod field;
pub mod history;
pub mod index;
pub mod outbox;
pub mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::range::KeyRange;
use serde::{Deserialize, Serialize};

use self::history::HistoryDefinition;
use self::index::SecondaryIndex;
use self::outbox::OutboxRecord;
use crate::standby::batch::{REDO_LOG_PREFIX, WATERMARK_PREFIX};

/// The definitions of the history and the secondary indexes that are derived from a table's writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Derivation {
    pub table: TableId,
    /// Increases with each change of the table definition.
    pub revision: u64,
    pub history: Option<HistoryDefinition>,
    pub indexes: Vec<SecondaryIndex>,
}

/// The common key prefix of all rows of one history or index. A history or index that is dropped
/// and recreated gets a new prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct KeyPrefix(pub [u8; 8]);

/// Returns the id of the hidden table that holds the history and index rows of `table`.
pub fn hidden_table_id(table: TableId) -> TableId {
    TableId(!table.0)
}

impl KeyPrefix {
    /// Returns the key range of the derived rows of `table` that have this prefix.
    pub fn range(self, table: TableId) -> KeyRange {
        KeyRange::for_partition_keys(hidden_table_id(table), &self.0, None, None)
    }
}

impl Derivation {
    /// Returns the index with this key prefix, or `None` if the table has no such index.
    pub fn index(&self, key_prefix: KeyPrefix) -> Option<&SecondaryIndex> {
        self.indexes.iter().find(|index| index.key_prefix == key_prefix)
    }

    /// Returns the key ranges that may hold leftover rows of dropped histories and indexes.
    pub fn unused_ranges(&self) -> Vec<KeyRange> {
        let history_prefixes = self
            .history
            .iter()
            .flat_map(|history| [history.key_prefix, history.key_prefix.trim_state_prefix()]);
        let index_prefixes = self.indexes.iter().map(|index| index.key_prefix);
        let used_prefixes: BTreeSet<KeyPrefix> = history_prefixes
            .chain(index_prefixes)
            .chain([REDO_LOG_PREFIX, WATERMARK_PREFIX])
            .collect();
        let range_between = |range_start: Option<&[u8]>, range_end: Option<&[u8]>| {
            KeyRange::for_partition_keys(hidden_table_id(self.table), &[], range_start, range_end)
        };
        let (mut ranges, mut range_start) = (Vec::new(), [0; 8]);
        for KeyPrefix(key_prefix) in used_prefixes {
            ranges.push(range_between(Some(&range_start), Some(&key_prefix)));
            match u64::from_be_bytes(key_prefix).checked_add(1) {
                Some(next_prefix) => range_start = next_prefix.to_be_bytes(),
                None => return ranges,
            }
        }
        ranges.push(range_between(Some(&range_start), None));
        ranges
    }
}

/// The history and index definitions that a Raft group currently applies to a table's writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ActiveDerivation {
    pub derivation: Arc<Derivation>,
    /// The indexes whose backfill is complete in this group.
    pub built_indexes: BTreeSet<KeyPrefix>,
}

/// The history and index definitions in effect in a Raft group, by table.
pub type ActiveDerivations = BTreeMap<TableId, Arc<ActiveDerivation>>;

impl ActiveDerivation {
    /// Activates new index and history definitions in place of `previous`. An index whose backfill
    /// was complete stays marked as complete.
    pub fn replacing(previous: Option<&ActiveDerivation>, derivation: Arc<Derivation>) -> Self {
        let is_built = |index: &&SecondaryIndex| match previous {
            Some(previous) => previous.built_indexes.contains(&index.key_prefix),
            // Treat an index created with its table as built: the group logs a table's index
            // definitions before the first write, so no item needs a backfill.
            None => index.created_with_table,
        };
        let backfilled_indexes = derivation.indexes.iter().filter(is_built);
        ActiveDerivation {
            built_indexes: backfilled_indexes.map(|index| index.key_prefix).collect(),
            derivation,
        }
    }
}

/// An internal, idempotent maintenance request for history and index rows.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum IndexTask {
    /// Makes the Raft group append the table's latest index and history definitions to its log. If
    /// `built_index` is set, that index is marked as backfilled. The response lists the backfilled
    /// indexes.
    SetDerivation { built_index: Option<KeyPrefix> },
    /// Rewrites the secondary index entry of the request's item. Also deletes `stale_entry`, if
    /// that key differs from the key of the rewritten entry.
    RepairEntry { index: KeyPrefix, stale_entry: Option<ItemKey> },
    /// Delivers global index updates from another Raft group's outbox. The request's item key names
    /// the watermark row, which holds the sequence number of the last update applied from that
    /// group.
    DeliverOutbox { from: Partition, records: Vec<OutboxRecord> },
    /// Deletes history or index rows, unless the Raft group knows a table definition newer than
    /// `revision`.
    RemoveRows { keys: Vec<ItemKey>, revision: u64 },
}

impl IndexTask {
    /// Returns the approximate payload size in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            IndexTask::SetDerivation { .. } | IndexTask::RepairEntry { .. } => 0,
            IndexTask::DeliverOutbox { records, .. } => {
                records.iter().map(OutboxRecord::size_bytes).sum()
            }
            IndexTask::RemoveRows { keys, .. } => keys.iter().map(|key| key.as_bytes().len()).sum(),
        }
    }
}
