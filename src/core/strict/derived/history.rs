//! Table history: one record per change, in the version order of each Raft group.
//!
//! Each record is a row that expires after the table's retention period.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, TableId};
use serde::{Deserialize, Serialize};

use super::{KeyPrefix, hidden_table_id};
use crate::request::{Item, ItemAfterChange, StrictRequestId, Version};

/// The key prefix and retention period of a table's change history.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct HistoryDefinition {
    pub key_prefix: KeyPrefix,
    /// How long a history record is retained, in microseconds.
    pub retention_us: u64,
}

/// A history record: an item before and after one change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HistoryRecord {
    pub key: ItemKey,
    /// The item version that was returned to the client that made the change.
    pub version: Version,
    /// The item before the change. Includes the data type's internal state, which point-in-time
    /// restore needs.
    pub old: Option<Item>,
    pub new: ItemAfterChange,
    /// The id of the transaction that made the change, if any.
    pub transaction: Option<StrictRequestId>,
}

impl KeyPrefix {
    /// Returns the row key of the table's history record with sequence number `version`.
    pub fn history_key(self, table: TableId, version: Version) -> ItemKey {
        ItemKey::new(hidden_table_id(table), &[self.0, version.0.to_be_bytes()].concat(), None)
    }
}

/// Returns the sequence number of a history or outbox row, read from the last eight bytes of the
/// row's partition key.
pub fn row_version(row_key: &ItemKey) -> Version {
    let (_, partition_key, _) = row_key.parts();
    Version(partition_key.last_chunk().map_or(0, |version| u64::from_be_bytes(*version)))
}

impl HistoryRecord {
    /// Decodes the value of a history row. Returns `None` if it is malformed.
    pub fn decode(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    pub(super) fn encode(&self) -> Bytes {
        let bytes = postcard::to_stdvec(self).expect("a record encodes into memory");
        bytes.into()
    }
}
