//! What `CreateTable` and its relatives say of a table. It is the setting `schema` of the table's definition.
//!
//! Promises: sort keys, as bytes, are in the order of their values; a partition key that is a string or a
//! number is its text, so that grants and paths can name it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Attributes, Fault, Value};

/// The most bytes of a partition key, and of a sort key.
pub const MAX_KEY_BYTES: [usize; 2] = [2_048, 1_024];
/// An item whose time to live was over this long ago stays, in microseconds: five years. The attribute
/// probably means something else.
const LONG_AGO_US: u64 = 5 * 365 * 86_400 * 1_000_000;
/// How long an item stays at least, in microseconds: programs expect to read what they have just written,
/// even if its time is over.
const GRACE_US: u64 = 5_000_000;

/// All that is known of a table beyond what every strict table has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schema {
    pub shape: Shape,
    /// When the table was made, in microseconds since the Unix epoch.
    pub created_us: u64,
    /// None for a table that is paid by request.
    pub throughput: Option<Throughput>,
    /// Whether `DeleteTable` is refused.
    pub is_protected: bool,
    pub tags: BTreeMap<String, String>,
    /// The present stream, or the last one.
    pub stream: Option<Stream>,
    /// When [`Shape::expires_by`] was last changed, in microseconds since the Unix epoch; 0 for never.
    pub expiry_changed_us: u64,
    /// Members of the table's description that only have to be shown again, as JSON.
    pub shown: BTreeMap<String, String>,
}

/// What a write has to know of its table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shape {
    pub keys: Keys,
    pub indexes: Vec<Index>,
    /// The attribute that says when an item ends.
    pub expires_by: Option<String>,
}

/// The key attributes of a table or an index.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Keys {
    pub partition: Key,
    pub sort: Option<Key>,
}

/// A key attribute.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Key {
    pub name: String,
    /// `S`, `N` or `B`.
    #[serde(rename = "type")]
    pub type_name: String,
}

/// A secondary index.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Index {
    pub name: String,
    pub keys: Keys,
    /// Whether it lies with the items of its partition key.
    pub is_local: bool,
    /// The attributes that it shows besides the keys; none for all.
    pub shows: Option<Vec<String>>,
    pub throughput: Option<Throughput>,
}

/// Units of reads and of writes a second. They are shown, and limit nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Throughput {
    pub reads: i64,
    pub writes: i64,
}

/// The stream of a table's changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stream {
    /// Its `StreamViewType`.
    pub view: String,
    /// When it began, in microseconds since the Unix epoch.
    pub begun_us: u64,
    pub is_on: bool,
    /// Whether the table had kept a history before, whose older records are not the stream's.
    pub is_late: bool,
}

impl Keys {
    /// The partition key, and the sort key if there is one.
    pub fn iter(&self) -> impl Iterator<Item = &Key> {
        [&self.partition].into_iter().chain(&self.sort)
    }

    /// Whether this attribute is one of them.
    pub fn has(&self, attribute: &str) -> bool {
        self.iter().any(|key| key.name == attribute)
    }
}

impl Key {
    /// What the item has for it, if that is of the right type.
    pub fn of<'i>(&self, item: &'i Attributes) -> Option<&'i Value> {
        let value = item.get(&self.name);
        value.filter(|value| value.type_name() == self.type_name)
    }
}

/// The bytes under which a value is stored as a partition key.
pub fn partition_key(value: &Value) -> Vec<u8> {
    match value {
        Value::Number(number) => number.to_string().into_bytes(),
        other => sort_key(other),
    }
}

/// The bytes under which a value is stored as a sort key.
pub fn sort_key(value: &Value) -> Vec<u8> {
    match value {
        Value::Number(number) => number.sortable(),
        other => other.bytes().unwrap_or_default().to_vec(),
    }
}

impl Shape {
    /// Refuses an item that an index does not take. Values that it has had before are let pass: they are older
    /// than the index.
    pub fn check_indexes(&self, item: &Attributes, old: Option<&Attributes>) -> Result<(), Fault> {
        for index in &self.indexes {
            for (key, most) in index.keys.iter().zip(MAX_KEY_BYTES) {
                let is_new = |value: &&Value| old.and_then(|it| it.get(&key.name)) != Some(*value);
                let Some(value) = item.get(&key.name).filter(is_new) else {
                    continue;
                };
                let is_its_type = value.type_name() == key.type_name;
                let bytes = value.size();
                if is_its_type && (1..=most).contains(&bytes) {
                    continue;
                }
                let (index, attribute) = (index.name.clone(), key.name.clone());
                return Err(match (is_its_type, bytes) {
                    (false, _) => Fault::IndexKeyType {
                        index,
                        attribute,
                        expected: key.type_name.clone(),
                        actual: value.type_name().to_owned(),
                    },
                    (true, 0) => Fault::IndexKeyEmpty {
                        index,
                        attribute,
                        is_binary: matches!(value, Value::Binary(_)),
                    },
                    (true, _) => Fault::IndexKeyTooLong { index, attribute, bytes, most },
                });
            }
        }
        Ok(())
    }

    /// What an index shows of an item; none if the item is not in it.
    pub fn entry(&self, index: &Index, item: &Attributes) -> Option<Attributes> {
        if !index.keys.iter().all(|key| key.of(item).is_some()) {
            return None;
        }
        let shown = item.iter().filter(|(name, _)| self.shows(index, name));
        Some(shown.map(|(name, it)| (name.clone(), it.clone())).collect())
    }

    /// Whether an index shows this attribute.
    pub fn shows(&self, index: &Index, attribute: &str) -> bool {
        let is_listed = |shown: &Vec<String>| shown.iter().any(|name| name == attribute);
        index.shows.as_ref().is_none_or(is_listed)
            || index.keys.has(attribute)
            || self.keys.has(attribute)
    }

    /// Whether an item has the end that it should have at this time. One whose time is over may have an earlier
    /// end than it would get now.
    pub fn has_its_end(&self, item: &Attributes, ends_us: Option<u64>, now_us: u64) -> bool {
        match (ends_us, self.end_of(item, now_us)) {
            (Some(ends_us), Some(soonest_us)) if soonest_us == now_us + GRACE_US => {
                ends_us <= soonest_us
            }
            (ends_us, wanted_us) => ends_us == wanted_us,
        }
    }

    /// When an item ends that is written at this time. Both are microseconds since the Unix epoch.
    pub fn end_of(&self, item: &Attributes, now_us: u64) -> Option<u64> {
        let Value::Number(seconds) = item.get(self.expires_by.as_ref()?)? else {
            return None;
        };
        let counts = |at_us: &u64| (now_us.saturating_sub(LONG_AGO_US)..1 << 62).contains(at_us);
        Some(seconds.millionths().filter(counts)?.max(now_us + GRACE_US))
    }
}
