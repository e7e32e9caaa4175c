//! Table history: one record per change, in the version order of each Raft group.
//!
//! Each record is a row. The leader trims records from the start of the history after the table's
//! current retention period, and updates the group's [`TrimState`] in the same log entry.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use serde::{Deserialize, Serialize};

use super::{KeyPrefix, hidden_table_id};
use crate::request::{Item, ItemAfterChange, StrictRequestId, Version};

/// Where a table's history ends in one Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct HistoryEnd {
    pub table: TableId,
    pub prefix: KeyPrefix,
    /// The sequence number of the last record, even if that has been trimmed.
    pub version: Version,
}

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

/// The fields of a history record that only a standby needs. They follow the record in its row,
/// where kinfold 0.3 ignores them, and are omitted if both are `None`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RecordTrailer {
    /// The data type's internal state after the change.
    pub new_state: Option<Bytes>,
    /// The location of the transaction record, if the change resolved a write intent.
    pub record_partition: Option<Partition>,
}

/// Describes which records one Raft group has removed from a history.
///
/// The state is stored in an ordinary row, so that kinfold 0.3 can replicate it. The row expires
/// when the next record is due for trimming, and the leader then rewrites it. A 0.3 leader expires
/// records without updating the state, but it also expires this row, so a stale state is never used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TrimState {
    /// When tracking began, in microseconds since the Unix epoch.
    pub tracked_since_us: u64,
    /// True if the history is older than this state, so that records may have expired untracked.
    pub has_untracked_past: bool,
    /// The sequence number of the last trimmed record, or 0.
    pub last_trimmed: Version,
    /// Like `last_trimmed`, but ignoring the writes that left their item's value unchanged.
    pub last_trimmed_change: Version,
    /// The latest timestamp of a trimmed record, or 0.
    pub trimmed_until_us: u64,
    /// The retention period for which the next trim is scheduled.
    pub retention_us: u64,
    /// When the state was written, in microseconds since the Unix epoch.
    pub updated_us: u64,
}

impl TrimState {
    /// Decodes the state from its row. Returns `None` if the row is malformed.
    pub fn from_row(row: &Item) -> Option<Self> {
        postcard::from_bytes(&row.value).ok()
    }

    /// Encodes the state as a row that expires at `next_trim_us`.
    pub(crate) fn to_row(self, version: Version, next_trim_us: u64) -> Item {
        Item {
            version,
            value: postcard::to_vec(&self).expect("the state encodes into memory").into(),
            content_type: "application/octet-stream".into(),
            expires_at_us: Some(next_trim_us),
            // With a real write time, a 0.3 leader would treat a short TTL as a lease and extend it.
            written_us: 0,
            state: None,
        }
    }
}

impl KeyPrefix {
    /// Returns the key prefix of this history's [`TrimState`].
    pub(super) fn trim_state_prefix(self) -> KeyPrefix {
        KeyPrefix::from_parts(&[&self.0, b"trim state"])
    }

    /// Returns the row key of this history's [`TrimState`].
    pub fn trim_state_key(self, table: TableId) -> ItemKey {
        self.trim_state_prefix().history_key(table, Version(0))
    }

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

    /// Returns false if the write stored the value that the item already had.
    pub(crate) fn changes_value(&self) -> bool {
        match (&self.old, &self.new) {
            (Some(old), ItemAfterChange::Item(new)) => old.value != new.value,
            _ => true,
        }
    }

    pub(crate) fn decode_with_trailer(value: &[u8]) -> Option<(Self, RecordTrailer)> {
        match postcard::take_from_bytes(value).ok()? {
            (record, []) => Some((record, RecordTrailer::default())),
            (record, rest) => Some((record, postcard::from_bytes(rest).ok()?)),
        }
    }

    /// Returns true if a history row holds a replicated change whose
    /// [`Origin`](crate::standby::batch::Origin) is known, so that `transaction` is the source's.
    pub fn has_known_origin(value: &[u8]) -> bool {
        matches!(postcard::from_bytes::<(Self, RecordTrailer, bool)>(value), Ok((_, _, true)))
    }

    /// Encodes a record with the flag of [`Self::has_known_origin`], which release 0.4 ignores.
    pub(crate) fn encode_with_known_origin(&self, trailer: &RecordTrailer) -> Bytes {
        postcard::to_vec(&(self, trailer, true)).expect("a record encodes into memory").into()
    }

    pub(crate) fn encode(&self, trailer: &RecordTrailer) -> Bytes {
        let bytes = if *trailer == RecordTrailer::default() {
            postcard::to_vec(self)
        } else {
            postcard::to_vec(&(self, trailer))
        };
        bytes.expect("a record encodes into memory").into()
    }
}
