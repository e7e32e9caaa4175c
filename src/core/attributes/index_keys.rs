//! The key schema of a secondary index. In a global index, the partition key and the sort key can
//! each consist of several attributes.
//!
//! Guarantees: a schema with one attribute per key is serialized exactly like a [`KeySchema`], in
//! JSON and in postcard, so release 0.3 can decode it.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::schema::{KeyAttribute, KeySchema, MAX_KEY_BYTES};
use crate::{Attributes, Value};

/// Maximum number of attributes in the partition key or the sort key of a global index, as in
/// DynamoDB.
pub const MAX_ATTRIBUTES_PER_KEY: usize = 4;

/// The key attributes of a secondary index, in the order of its definition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexKeySchema {
    /// The attributes of the partition key. Never empty.
    pub partition: Vec<KeyAttribute>,
    /// The attributes of the sort key, most significant first.
    pub sort: Vec<KeyAttribute>,
}

impl IndexKeySchema {
    /// Iterates over the partition key attributes and then the sort key attributes.
    pub fn iter(&self) -> impl Iterator<Item = &KeyAttribute> {
        self.partition.iter().chain(&self.sort)
    }

    /// Returns whether `attribute` is part of the partition key or the sort key.
    pub fn contains(&self, attribute: &str) -> bool {
        self.iter().any(|key| key.name == attribute)
    }

    /// Returns whether the partition key or the sort key has more than one attribute.
    pub fn is_multi_attribute(&self) -> bool {
        self.partition.len() > 1 || self.sort.len() > 1
    }

    /// Iterates over both keys, each with the limit on the total size of its values.
    pub(crate) fn with_size_limits(&self) -> impl Iterator<Item = (&[KeyAttribute], usize)> {
        [&self.partition[..], &self.sort[..]].into_iter().zip(MAX_KEY_BYTES)
    }

    /// Returns whether the item has every key attribute, with a valid type and size.
    pub fn matches(&self, item: &Attributes) -> bool {
        let size =
            |key: &KeyAttribute| key.value_in(item).map(Value::size).filter(|size| *size > 0);
        self.with_size_limits().all(|(keys, max_bytes)| {
            keys.iter().map(size).sum::<Option<usize>>().is_some_and(|bytes| bytes <= max_bytes)
        })
    }
}

impl From<KeySchema> for IndexKeySchema {
    fn from(keys: KeySchema) -> Self {
        IndexKeySchema { partition: vec![keys.partition], sort: Vec::from_iter(keys.sort) }
    }
}

/// The JSON encoding. `A` is an owned or borrowed [`KeyAttribute`].
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JsonKeys<A> {
    Single { partition: A, sort: Option<A> },
    Multi { partition: Vec<A>, sort: Vec<A> },
}

/// The postcard encoding of the attributes after the first one. The first two variants have the
/// same encoding as [`KeySchema::sort`].
#[derive(Serialize, Deserialize)]
enum RemainingKeys<A> {
    None,
    Sort(A),
    Multi { partition: Vec<A>, sort: Vec<A> },
}

impl Serialize for IndexKeySchema {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (first, sort) = (&self.partition[0], &self.sort);
        match (serializer.is_human_readable(), self.is_multi_attribute()) {
            (true, false) => {
                JsonKeys::Single { partition: first, sort: sort.first() }.serialize(serializer)
            }
            (true, true) => {
                JsonKeys::Multi { partition: self.partition.clone(), sort: sort.clone() }
                    .serialize(serializer)
            }
            (false, false) => {
                (first, sort.first().map_or(RemainingKeys::None, RemainingKeys::Sort))
                    .serialize(serializer)
            }
            (false, true) => {
                let partition = Vec::from_iter(&self.partition[1..]);
                (first, RemainingKeys::Multi { partition, sort: Vec::from_iter(sort) })
                    .serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for IndexKeySchema {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (partition, sort) = if deserializer.is_human_readable() {
            match JsonKeys::<KeyAttribute>::deserialize(deserializer)? {
                JsonKeys::Single { partition, sort } => (vec![partition], Vec::from_iter(sort)),
                JsonKeys::Multi { partition, sort } => (partition, sort),
            }
        } else {
            match <(KeyAttribute, RemainingKeys<KeyAttribute>)>::deserialize(deserializer)? {
                (first, RemainingKeys::None) => (vec![first], Vec::new()),
                (first, RemainingKeys::Sort(sort)) => (vec![first], vec![sort]),
                (first, RemainingKeys::Multi { mut partition, sort }) => {
                    partition.insert(0, first);
                    (partition, sort)
                }
            }
        };
        if partition.is_empty() || partition.len().max(sort.len()) > MAX_ATTRIBUTES_PER_KEY {
            return Err(D::Error::custom(format_args!(
                "an index key must have 1 to {MAX_ATTRIBUTES_PER_KEY} attributes"
            )));
        }
        Ok(IndexKeySchema { partition, sort })
    }
}

/// Returns the name under which the `indexes` setting refers to an index key: `N:price` for one
/// attribute, or a tuple such as `(S:country,S:town)`. In a tuple, `%` and `,` are percent-encoded.
pub fn field_name(attributes: &[KeyAttribute]) -> String {
    let typed_name = |key: &KeyAttribute| format!("{}:{}", key.type_name, key.name);
    if let [attribute] = attributes {
        return typed_name(attribute);
    }
    let escaped = |key| typed_name(key).replace('%', "%25").replace(',', "%2C");
    format!("({})", attributes.iter().map(escaped).collect::<Vec<_>>().join(","))
}

/// Parses the result of [`field_name`]. Returns `None` for other text, such as a JSON pointer.
pub fn parse_field_name(field: &str) -> Option<Vec<KeyAttribute>> {
    let parse = |typed_name: &str| match typed_name.split_once(':')? {
        (type_name @ ("S" | "N" | "B"), name) => {
            Some(KeyAttribute { name: name.to_owned(), type_name: type_name.to_owned() })
        }
        _ => None,
    };
    let Some(tuple) = field.strip_prefix('(') else {
        return Some(vec![parse(field)?]);
    };
    let names = tuple.strip_suffix(')')?.split(',');
    names.map(|name| parse(&name.replace("%2C", ",").replace("%25", "%"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attributes(names: &[&str]) -> Vec<KeyAttribute> {
        names
            .iter()
            .map(|name| KeyAttribute { name: (*name).into(), type_name: "S".into() })
            .collect()
    }

    #[test]
    fn encodings_are_stable_and_round_trip() {
        let check = |keys: IndexKeySchema, bytes: &[u8], json: &str| {
            assert_eq!(postcard::to_vec(&keys).expect("encodes"), bytes);
            assert_eq!(serde_json::to_string(&keys).expect("encodes"), json);
            assert_eq!(postcard::from_bytes(bytes).ok(), Some(keys.clone()));
            assert_eq!(serde_json::from_str(json).ok(), Some(keys));
        };
        for sort in [None, attributes(&["b"]).pop()] {
            let keys = KeySchema { partition: attributes(&["a"]).remove(0), sort };
            let bytes = postcard::to_vec(&keys).expect("encodes");
            check(keys.clone().into(), &bytes, &serde_json::to_string(&keys).expect("encodes"));
        }
        check(
            IndexKeySchema { partition: attributes(&["a", "b"]), sort: Vec::new() },
            b"\x01a\x01S\x02\x01\x01b\x01S\x00",
            r#"{"partition":[{"name":"a","type":"S"},{"name":"b","type":"S"}],"sort":[]}"#,
        );
        assert!(serde_json::from_str::<IndexKeySchema>(r#"{"partition":[],"sort":[]}"#).is_err());
    }

    #[test]
    fn field_names_round_trip_with_any_attribute_name() {
        for (names, field) in
            [(&["(a,%2C"][..], "S:(a,%2C"), (&["a,S:b", "%2C)"][..], "(S:a%2CS:b,S:%252C))")]
        {
            assert_eq!(field_name(&attributes(names)), field);
            assert_eq!(parse_field_name(field), Some(attributes(names)));
        }
    }
}
