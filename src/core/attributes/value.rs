//! DynamoDB attribute values, and the size rules that limits and capacity units are based on.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Number;
use crate::nesting::nested;

/// Maximum item size, as computed by [`size_of_item`].
pub const MAX_ITEM_BYTES: usize = 400 << 10;
/// Maximum nesting depth of a value. A top-level attribute has depth 1.
pub(crate) const MAX_NESTING_DEPTH: usize = 32;

/// Attribute values by name: an item, a primary key or a map value.
pub type Attributes = BTreeMap<String, Value>;

/// The value of an attribute. Sets are never empty.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Value {
    String(String),
    Number(Number),
    Binary(Vec<u8>),
    Boolean(bool),
    Null,
    StringSet(BTreeSet<String>),
    NumberSet(BTreeSet<Number>),
    BinarySet(BTreeSet<Vec<u8>>),
    List(#[serde(deserialize_with = "nested")] Vec<Value>),
    Map(#[serde(deserialize_with = "nested")] Attributes),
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
            Value::Map(map) => 3 + map.len() + size_of_item(map),
        }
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
