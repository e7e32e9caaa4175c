//! DynamoDB table metadata from `CreateTable` and related operations, stored in the table's
//! `schema` setting.
//!
//! Guarantees: the sort key encoding preserves order. String and number partition keys are stored
//! as text, so permissions and URL paths can refer to them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::index_keys::IndexKeySchema;
use crate::{AttributeError, Attributes, Value, size_of_item};

/// Maximum sizes of a partition key and a sort key.
pub const MAX_KEY_BYTES: [usize; 2] = [2_048, 1_024];
/// Maximum age of a TTL timestamp, in microseconds (five years). An older value is ignored, because
/// it is probably not a timestamp.
const MAX_TTL_AGE_US: u64 = 5 * 365 * 86_400 * 1_000_000;
/// Minimum lifetime of a written item, in microseconds. Applications expect to read their writes
/// even if the TTL has already passed.
const EXPIRY_GRACE_US: u64 = 5_000_000;

/// The DynamoDB-specific metadata of a strict table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schema {
    pub shape: ItemSchema,
    /// Creation time of the table, in microseconds since the Unix epoch.
    pub created_us: u64,
    /// Provisioned throughput; `None` for an on-demand table.
    pub throughput: Option<Throughput>,
    /// Whether deletion protection rejects `DeleteTable`.
    pub is_protected: bool,
    pub tags: BTreeMap<String, String>,
    /// The settings of the table's current or most recent DynamoDB stream.
    pub stream: Option<StreamSettings>,
    /// The disabled streams before `stream` that are still readable, newest first. Kinfold 0.3
    /// ignores this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed_streams: Vec<StreamSettings>,
    /// When the TTL attribute ([`ItemSchema::expires_by`]) was last changed, in microseconds since
    /// the Unix epoch; 0 if never.
    pub expiry_changed_us: u64,
    /// Settings that have no effect and are only echoed in the table description, as JSON.
    pub shown: BTreeMap<String, String>,
}

/// The part of a table's schema that writes need: keys, indexes and the TTL attribute.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ItemSchema {
    pub keys: KeySchema,
    pub indexes: Vec<Index>,
    /// The name of the TTL attribute, if TTL is enabled.
    pub expires_by: Option<String>,
}

/// The key attributes of a table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeySchema {
    pub partition: KeyAttribute,
    pub sort: Option<KeyAttribute>,
}

/// The name and type of a key attribute.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyAttribute {
    pub name: String,
    /// The DynamoDB type: `S`, `N` or `B`.
    #[serde(rename = "type")]
    pub type_name: String,
}

/// A secondary index.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Index {
    pub name: String,
    pub keys: IndexKeySchema,
    /// Whether this is a local secondary index, stored in the same partition as its items.
    pub is_local: bool,
    /// The projected non-key attributes; `None` projects all attributes.
    pub shows: Option<Vec<String>>,
    pub throughput: Option<Throughput>,
}

/// Provisioned read and write capacity units per second. Reported, but not enforced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Throughput {
    pub reads: i64,
    pub writes: i64,
}

/// A table's DynamoDB Streams settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StreamSettings {
    /// The stream's `StreamViewType`.
    pub view: String,
    /// When the stream was enabled, in microseconds since the Unix epoch.
    pub begun_us: u64,
    pub is_on: bool,
    /// Whether the table's change history has records from before the stream was enabled. The
    /// stream excludes those records.
    pub is_late: bool,
    /// When the stream was disabled, in microseconds since the Unix epoch. `None` if it is enabled,
    /// or was disabled by kinfold 0.3, which discards the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_us: Option<u64>,
    /// Whether a log orders the records into shards that close. Otherwise, as up to release 0.4, each
    /// partition is a shard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_log: bool,
}

impl StreamSettings {
    /// Returns true if the stream is enabled, or is disabled but has kept its shards.
    pub fn is_readable(&self) -> bool {
        self.is_on || self.ended_us.is_some()
    }
}

impl Schema {
    /// Iterates over the table's streams, newest first.
    pub fn streams(&self) -> impl Iterator<Item = &StreamSettings> {
        self.stream.iter().chain(&self.closed_streams)
    }

    /// Returns true if a stream needs the table's history.
    pub fn has_readable_stream(&self) -> bool {
        self.streams().any(StreamSettings::is_readable)
    }
}

impl KeySchema {
    /// Iterates over the partition key and, if there is one, the sort key.
    pub fn iter(&self) -> impl Iterator<Item = &KeyAttribute> {
        [&self.partition].into_iter().chain(&self.sort)
    }

    /// Returns whether `attribute` is the partition key or the sort key.
    pub fn contains(&self, attribute: &str) -> bool {
        self.iter().any(|key| key.name == attribute)
    }
}

impl KeyAttribute {
    /// Returns the item's value for this key attribute, or `None` if it is missing or has the wrong
    /// type.
    pub fn value_in<'i>(&self, item: &'i Attributes) -> Option<&'i Value> {
        let value = item.get(&self.name);
        value.filter(|value| value.type_name() == self.type_name)
    }
}

/// Encodes a value as a stored partition key.
pub fn encode_partition_key(value: &Value) -> Vec<u8> {
    match value {
        Value::Number(number) => number.to_string().into_bytes(),
        other => encode_sort_key(other),
    }
}

/// Encodes a value as a stored sort key, preserving order.
pub fn encode_sort_key(value: &Value) -> Vec<u8> {
    match value {
        Value::Number(number) => number.to_sortable_bytes(),
        other => other.bytes().unwrap_or_default().to_vec(),
    }
}

impl Index {
    /// Checks the value of one key attribute. `bytes` is the total size of the partition key or sort
    /// key that the attribute belongs to.
    fn validate_key_value(
        &self,
        key: &KeyAttribute,
        value: &Value,
        bytes: usize,
        max_bytes: usize,
    ) -> Result<(), AttributeError> {
        let type_matches = value.type_name() == key.type_name;
        if type_matches && value.size() > 0 && bytes <= max_bytes {
            return Ok(());
        }
        let (index, attribute) = (self.name.clone(), key.name.clone());
        Err(match (type_matches, value.size()) {
            (false, _) => AttributeError::IndexKeyType {
                index,
                attribute,
                expected: key.type_name.clone(),
                actual: value.type_name().to_owned(),
            },
            (true, 0) => AttributeError::IndexKeyEmpty {
                index,
                attribute,
                is_binary: matches!(value, Value::Binary(_)),
            },
            (true, _) => {
                AttributeError::IndexKeyTooLong { index, attribute, bytes, most: max_bytes }
            }
        })
    }
}

impl ItemSchema {
    /// Checks the types and sizes of an item's index keys. Skips values that are unchanged from the
    /// previous item, because those values may predate the index.
    pub fn validate_index_keys(
        &self,
        item: &Attributes,
        old: Option<&Attributes>,
    ) -> Result<(), AttributeError> {
        for index in &self.indexes {
            for (keys, max_bytes) in index.keys.with_size_limits() {
                let bytes: usize =
                    keys.iter().filter_map(|key| key.value_in(item)).map(Value::size).sum();
                for key in keys {
                    let old_value = old.and_then(|old_item| old_item.get(&key.name));
                    if let Some(value) =
                        item.get(&key.name).filter(|value| Some(*value) != old_value)
                    {
                        index.validate_key_value(key, value, bytes, max_bytes)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the item's projection into an index, or `None` if the item lacks a valid index key.
    pub fn index_entry(&self, index: &Index, item: &Attributes) -> Option<Attributes> {
        if !index.keys.matches(item) {
            return None;
        }
        let projected_attributes = item.iter().filter(|(name, _)| self.is_projected(index, name));
        Some(projected_attributes.map(|(name, value)| (name.clone(), value.clone())).collect())
    }

    /// Returns the size that counts toward the item size limit: the item plus its largest local
    /// index entry, because the limit applies to each local index.
    pub fn size_with_local_index(&self, item: &Attributes) -> usize {
        let local_indexes = self.indexes.iter().filter(|index| index.is_local);
        let entries = local_indexes.filter_map(|index| self.index_entry(index, item));
        size_of_item(item) + entries.map(|entry| size_of_item(&entry)).max().unwrap_or(0)
    }

    /// Returns whether the index projects `attribute`.
    pub fn is_projected(&self, index: &Index, attribute: &str) -> bool {
        let lists_attribute =
            |projected_names: &Vec<String>| projected_names.iter().any(|name| name == attribute);
        index.shows.as_ref().is_none_or(lists_attribute)
            || index.keys.contains(attribute)
            || self.keys.contains(attribute)
    }

    /// Returns whether the stored expiry time matches the item's TTL attribute. If the TTL has
    /// already passed, accepts any expiry time up to `EXPIRY_GRACE_US` from now.
    pub fn has_correct_expiry(
        &self,
        item: &Attributes,
        expires_at_us: Option<u64>,
        now_us: u64,
    ) -> bool {
        match (expires_at_us, self.expiry_time_us(item, now_us)) {
            (Some(expires_at_us), Some(earliest_us)) if earliest_us == now_us + EXPIRY_GRACE_US => {
                expires_at_us <= earliest_us
            }
            (expires_at_us, expected_us) => expires_at_us == expected_us,
        }
    }

    /// Returns the expiry time of an item written at `now_us`, or `None` if it has no valid TTL
    /// attribute. Both times are in microseconds since the Unix epoch.
    pub fn expiry_time_us(&self, item: &Attributes, now_us: u64) -> Option<u64> {
        let Value::Number(seconds) = item.get(self.expires_by.as_ref()?)? else {
            return None;
        };
        let is_plausible_expiry =
            |at_us: &u64| (now_us.saturating_sub(MAX_TTL_AGE_US)..1 << 62).contains(at_us);
        Some(seconds.to_millionths().filter(is_plausible_expiry)?.max(now_us + EXPIRY_GRACE_US))
    }
}
