//! Batches of replicated changes, and the rows in which a standby stores and tracks them.
//!
//! The rows are in the table's hidden table, so they are dropped with the table.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::range::KeyRange;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::derived::{KeyPrefix, hidden_table_id};
use crate::entry::Change;
use crate::request::{Item, ItemAfterChange, StrictRequestId, Version, size_bytes};

/// The key prefix of the redo log's batches.
pub(crate) const REDO_LOG_PREFIX: KeyPrefix = KeyPrefix(*b"redo log");
/// The key prefix of the watermark: the sequence number of the last batch that a group applied.
pub(crate) const WATERMARK_PREFIX: KeyPrefix = KeyPrefix(*b"redo pos");

/// Maximum number of changes in a batch. The leaders read all their items at the same time.
pub(crate) const MAX_BATCH_CHANGES: usize = 2_048;
/// Versions stay below this, so that they are exact as JSON numbers. Leaves room for 2^50 writes.
pub(crate) const MAX_REPLICATED_VERSION: Version = Version(7 << 50);

/// The request that made a change at the source. A standby records it in its own history, so that
/// a point-in-time restore can keep transactions whole.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub enum Origin {
    /// The change precedes the table's first cut, or has passed through a node of release 0.4.
    #[default]
    Unknown,
    SingleWrite,
    Transaction(StrictRequestId),
}

impl Origin {
    pub(crate) fn transaction(self) -> Option<StrictRequestId> {
        match self {
            Origin::Transaction(id) => Some(id),
            Origin::Unknown | Origin::SingleWrite => None,
        }
    }
}

/// An item's state after a change at the source.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ItemChange {
    pub key: ItemKey,
    /// The version of the new item, or of the deletion.
    pub version: Version,
    pub new: ItemAfterChange,
    /// Set by the follower, and encoded only as part of a batch.
    #[serde(skip)]
    pub origin: Origin,
}

impl ItemChange {
    /// Creates a change of unknown origin.
    pub fn new(key: ItemKey, version: Version, new: ItemAfterChange) -> Self {
        ItemChange { key, version, new, origin: Origin::Unknown }
    }

    /// Creates the change that copies an existing item.
    pub fn copy_of(key: ItemKey, item: Item) -> Self {
        ItemChange::new(key, item.version, ItemAfterChange::Item(Box::new(item)))
    }

    /// Returns the approximate size in bytes.
    pub fn size_bytes(&self) -> usize {
        match &self.new {
            ItemAfterChange::Item(item) => size_bytes(&self.key, item),
            ItemAfterChange::Deleted | ItemAfterChange::Expired => self.key.as_bytes().len(),
        }
    }
}

fn origins(changes: &[ItemChange]) -> Vec<Origin> {
    changes.iter().map(|change| change.origin).collect()
}

fn with_origins(mut changes: Vec<ItemChange>, origins: Vec<Origin>) -> Vec<ItemChange> {
    for (change, origin) in changes.iter_mut().zip(origins) {
        change.origin = origin;
    }
    changes
}

/// Encodes a batch for the redo log. The origins come last, where release 0.4 ignores them.
pub fn encode_changes(changes: &[ItemChange]) -> Bytes {
    postcard::to_vec(&(changes, origins(changes))).expect("a batch encodes into memory").into()
}

/// Decodes a batch of the redo log. Returns `None` if it is malformed.
pub fn decode_changes(bytes: &[u8]) -> Option<Vec<ItemChange>> {
    match postcard::take_from_bytes(bytes).ok()? {
        (changes, []) => Some(changes),
        (changes, rest) => Some(with_origins(changes, postcard::from_bytes(rest).ok()?)),
    }
}

fn serialize_changes<S: Serializer>(changes: &[ItemChange], out: S) -> Result<S::Ok, S::Error> {
    (changes, origins(changes)).serialize(out)
}

fn deserialize_changes<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<ItemChange>, D::Error> {
    let (changes, origins) = Deserialize::deserialize(input)?;
    Ok(with_origins(changes, origins))
}

/// Identifies a batch in a table's redo log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BatchId {
    /// Identifies the table's membership in a replication.
    pub standby_id: u64,
    /// The position in the redo log, from 1.
    pub sequence: u64,
    /// The epoch of the worker that stored the batch. A stale worker cannot overwrite a batch of
    /// its successor.
    pub epoch: u64,
}

impl BatchId {
    /// Returns the key of the row that stores the batch.
    pub fn row_key(self, table: TableId) -> ItemKey {
        let numbers = [self.standby_id, self.sequence, self.epoch].map(u64::to_be_bytes).concat();
        ItemKey::new(hidden_table_id(table), &[&REDO_LOG_PREFIX.0[..], &numbers].concat(), None)
    }

    /// Returns the key range of the batches before sequence number `end`, in all epochs.
    pub fn range_before(table: TableId, standby_id: u64, end: u64) -> KeyRange {
        let [start, end] = [0, end].map(|sequence| {
            [REDO_LOG_PREFIX.0, standby_id.to_be_bytes(), sequence.to_be_bytes()].concat()
        });
        KeyRange::for_partition_keys(hidden_table_id(table), &[], Some(&start), Some(&end))
    }
}

/// One Raft group's part of a batch, which it applies in a single log entry.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct GroupBatch {
    pub standby_id: u64,
    /// The group ignores the changes unless this is above its watermark, which starts at 0.
    pub sequence: u64,
    /// The group raises its version counter above this, even if it ignores the changes.
    pub min_version: Version,
    /// The changes in order. An item may occur several times.
    #[serde(serialize_with = "serialize_changes", deserialize_with = "deserialize_changes")]
    pub changes: Vec<ItemChange>,
}

impl GroupBatch {
    /// Returns the batch of a promotion, after which a group ignores all others.
    pub fn seal(standby_id: u64, min_version: Version) -> Self {
        GroupBatch { standby_id, sequence: u64::MAX, min_version, changes: Vec::new() }
    }

    /// Returns the key of the row in which each group stores the sequence number of the last batch
    /// that it applied, as eight big-endian bytes.
    pub fn watermark_key(&self, table: TableId) -> ItemKey {
        WATERMARK_PREFIX.history_key(table, Version(self.standby_id))
    }

    /// Returns the writes that apply the batch to `items`, each with its source change and the item
    /// that it replaces. Returns `None` if the group has already applied this batch or a later one.
    pub(crate) fn evaluate(
        &self,
        watermark: u64,
        mut items: BTreeMap<ItemKey, Item>,
    ) -> Option<Vec<(&ItemChange, Change, Option<Item>)>> {
        if self.sequence <= watermark {
            return None;
        }
        let mut writes = Vec::new();
        for source in &self.changes {
            let ItemChange { key, version, new, .. } = source;
            // The initial copy may be ahead of the history.
            if items.get(key).is_some_and(|item| item.version >= *version) {
                continue;
            }
            let previous = items.remove(key);
            let change = match new {
                ItemAfterChange::Item(item) => {
                    items.insert(key.clone(), Item::clone(item));
                    Change::Restore(item.clone())
                }
                _ if previous.is_none() => continue,
                ItemAfterChange::Deleted => Change::Delete,
                ItemAfterChange::Expired => Change::Expire,
            };
            writes.push((source, change, previous));
        }
        Some(writes)
    }
}
