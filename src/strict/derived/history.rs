//! The history of a table: a record of each change, in the order of its group's versions.
//!
//! A record is a row that ends when the table does not want it any more.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::id::{ItemKey, TableId};
use super::super::request::{Item, Left, Name, Version};
use super::{Shelf, hidden};

/// The history that a table keeps.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct History {
    pub shelf: Shelf,
    /// For how long a record stays, in microseconds.
    pub for_us: u64,
}

/// One change of an item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    pub key: ItemKey,
    /// The version that the writer was told.
    pub version: Version,
    /// With the state of its data type, so that a restore can go back to it.
    pub old: Option<Item>,
    pub new: Left,
    /// The transaction that it was a part of.
    pub transaction: Option<Name>,
}

impl Shelf {
    /// The key of the record that has this place among a group's versions.
    pub fn record(self, table: TableId, at: Version) -> ItemKey {
        ItemKey::new(hidden(table), &[self.0, at.0.to_be_bytes()].concat(), None)
    }
}

/// The place of a record, or of a letter, which is the end of its partition key.
pub fn place(row: &ItemKey) -> Version {
    let (_, key, _) = row.parts();
    Version(key.last_chunk().map_or(0, |at| u64::from_be_bytes(*at)))
}

impl Record {
    /// Reads the value of a record's row.
    pub fn read(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    pub(super) fn write(&self) -> Bytes {
        let bytes = postcard::to_stdvec(self).expect("a record encodes into memory");
        bytes.into()
    }
}
