//! Table history: one record per change, in the version order of each Raft group.
//!
//! Each record is a row that expires after the table's retention period.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::id::{ItemKey, TableId};
use super::super::request::{Item, Left, Name, Version};
use super::{Shelf, hidden};

/// The key prefix and retention period of a table's change history.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct History {
    pub shelf: Shelf,
    /// How long a history record is retained, in microseconds.
    pub for_us: u64,
}

/// A history record: an item before and after one change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    pub key: ItemKey,
    /// The version that was returned to the writing client.
    pub version: Version,
    /// The item before the change. Includes the data type's internal state, which point-in-time
    /// restore needs.
    pub old: Option<Item>,
    pub new: Left,
    /// The id of the transaction that made the change, if any.
    pub transaction: Option<Name>,
}

impl Shelf {
    /// Returns the key of the history record at this group version.
    pub fn record(self, table: TableId, at: Version) -> ItemKey {
        ItemKey::new(hidden(table), &[self.0, at.0.to_be_bytes()].concat(), None)
    }
}

/// Returns the group version of a history or outbox row, which is encoded in the last bytes of its
/// partition key.
pub fn place(row: &ItemKey) -> Version {
    let (_, key, _) = row.parts();
    Version(key.last_chunk().map_or(0, |at| u64::from_be_bytes(*at)))
}

impl Record {
    /// Decodes the value of a history row. Returns `None` if it is malformed.
    pub fn read(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    pub(super) fn write(&self) -> Bytes {
        let bytes = postcard::to_stdvec(self).expect("a record encodes into memory");
        bytes.into()
    }
}
