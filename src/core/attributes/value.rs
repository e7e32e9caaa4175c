//! DynamoDB attribute values, and the size rules that limits and capacity units are based on.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::nesting::nested;
use crate::{Number, SortedMap, SortedSet};

/// Maximum item size, as computed by [`size_of_item`].
pub const MAX_ITEM_BYTES: usize = 400 << 10;
/// Maximum nesting depth of a value. A top-level attribute has depth 1.
pub(crate) const MAX_NESTING_DEPTH: usize = 32;

/// Attribute values by name: an item or a primary key.
pub type Attributes = BTreeMap<String, Value>;

/// The value of an attribute. Sets are never empty.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Value {
    String(String),
    Number(Number),
    Binary(Vec<u8>),
    Boolean(bool),
    Null,
    StringSet(SortedSet<String>),
    NumberSet(SortedSet<Number>),
    BinarySet(SortedSet<Vec<u8>>),
    List(#[serde(deserialize_with = "nested")] Vec<Value>),
    Map(#[serde(deserialize_with = "nested")] SortedMap<Value>),
}

/// Returns an item's size in bytes by DynamoDB's rules, including attribute names.
pub fn size_of_item(item: &Attributes) -> usize {
    let sizes = item.iter().map(|(name, value)| name.len() + value.size());
    sizes.sum()
}

impl Value {
    /// All DynamoDB type descriptors.
    pub const TYPE_NAMES: [&str; 10] = ["S", "N", "B", "BOOL", "NULL", "SS", "NS", "BS", "L", "M"];

    /// Returns the value's type descriptor, such as `S` or `BOOL`.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::String(_) => "S",
            Value::Number(_) => "N",
            Value::Binary(_) => "B",
            Value::Boolean(_) => "BOOL",
            Value::Null => "NULL",
            Value::StringSet(_) => "SS",
            Value::NumberSet(_) => "NS",
            Value::BinarySet(_) => "BS",
            Value::List(_) => "L",
            Value::Map(_) => "M",
        }
    }

    /// Returns the value's contribution to the item size, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Value::String(text) => text.len(),
            Value::Number(number) => number.size(),
            Value::Binary(bytes) => bytes.len(),
            Value::Boolean(_) | Value::Null => 1,
            Value::StringSet(set) => set.iter().map(String::len).sum(),
            Value::NumberSet(set) => set.iter().map(Number::size).sum(),
            Value::BinarySet(set) => set.iter().map(Vec::len).sum(),
            Value::List(list) => 3 + list.len() + list.iter().map(Value::size).sum::<usize>(),
            Value::Map(map) => {
                3 + map.iter().map(|(name, value)| 1 + name.len() + value.size()).sum::<usize>()
            }
        }
    }

    /// Estimates the memory that a copy of the value takes, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let content_bytes = match self {
            Value::StringSet(set) => size_of_val(&set[..]) + self.size(),
            Value::NumberSet(set) => size_of_val(&set[..]) + self.size(),
            Value::BinarySet(set) => size_of_val(&set[..]) + self.size(),
            Value::List(list) => list.iter().map(Value::memory_bytes).sum(),
            Value::Map(map) => map
                .iter()
                .map(|(name, value)| size_of::<String>() + name.len() + value.memory_bytes())
                .sum(),
            _ => self.size(),
        };
        size_of::<Value>() + content_bytes
    }

    /// Returns the nesting depth, which is 1 for a scalar or set.
    pub(crate) fn nesting_depth(&self) -> usize {
        let child_depth = match self {
            Value::List(list) => list.iter().map(Value::nesting_depth).max(),
            Value::Map(map) => map.values().map(Value::nesting_depth).max(),
            _ => None,
        };
        1 + child_depth.unwrap_or(0)
    }

    /// Compares two strings, two numbers or two binaries. Returns `None` for any other pair.
    pub fn compare(&self, right: &Value) -> Option<Ordering> {
        match (self, right) {
            (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
            (Value::Number(left), Value::Number(right)) => Some(left.cmp(right)),
            (Value::Binary(left), Value::Binary(right)) => Some(left.cmp(right)),
            _ => None,
        }
    }

    /// Returns the bytes of a string or binary, or `None` for other types.
    pub fn bytes(&self) -> Option<&[u8]> {
        match self {
            Value::String(text) => Some(text.as_bytes()),
            Value::Binary(bytes) => Some(bytes),
            _ => None,
        }
    }
}
