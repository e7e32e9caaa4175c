//! Maps the key attributes of an item to its partition and storage key.

use kinfold_attributes::schema::{
    KeyAttribute, MAX_KEY_BYTES, encode_partition_key, encode_sort_key,
};
use kinfold_attributes::{Attributes, Value};
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_node::Node;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::RequestKind;

use crate::context::{DynamoTable, strict_request};
use crate::error::{self, Result};

/// The table, partition and storage key of an item.
#[derive(Clone, Debug)]
pub struct ItemLocation {
    pub table: DynamoTable,
    pub partition: Partition,
    pub partition_key: Vec<u8>,
    pub key: ItemKey,
}

/// Fails if a partition key or sort key value is empty or too long.
pub fn check_key_length(key: &KeyAttribute, value: &Value, is_sort_key: bool) -> Result<()> {
    match (value.size(), value) {
        (0, Value::Binary(_)) => Err(error::key_empty("binary", &key.name)),
        (0, _) => Err(error::key_empty("string", &key.name)),
        (bytes, _) if bytes <= MAX_KEY_BYTES[usize::from(is_sort_key)] => Ok(()),
        _ if is_sort_key => Err(error::sort_key_too_long()),
        _ => Err(error::partition_key_too_long()),
    }
}

impl ItemLocation {
    /// Locates an item by primary key. Fails unless `key` has exactly the table's key attributes.
    pub fn from_key(node: &Node, table: &DynamoTable, key: &Attributes) -> Result<Self> {
        let keys = &table.shape().keys;
        if keys.iter().count() == key.len()
            && keys.iter().all(|attribute| attribute.value_in(key).is_some())
        {
            ItemLocation::from_item(node, table, key)
        } else {
            Err(error::key_mismatch())
        }
    }

    /// Locates a full item. Fails if a key attribute is missing or has an invalid type or length.
    pub fn from_item(node: &Node, table: &DynamoTable, item: &Attributes) -> Result<Self> {
        let key_value = |key: &KeyAttribute, is_sort_key| {
            let value = item.get(&key.name).ok_or_else(|| error::key_missing(&key.name))?;
            if value.type_name() != key.type_name {
                return Err(error::key_type(&key.name, &key.type_name, value.type_name()));
            }
            check_key_length(key, value, is_sort_key).map(|()| value)
        };
        let keys = &table.shape().keys;
        let partition_key = encode_partition_key(key_value(&keys.partition, false)?);
        let sort_key_value = keys.sort.as_ref().map(|key| key_value(key, true)).transpose()?;
        Ok(ItemLocation {
            key: ItemKey::new(
                table.id,
                &partition_key,
                sort_key_value.map(encode_sort_key).as_deref(),
            ),
            partition: node.cluster.partition(&table.name, &partition_key),
            partition_key,
            table: table.clone(),
        })
    }

    /// Builds a request for this item, addressed to its Raft group.
    pub fn request(&self, kind: RequestKind) -> StrictItemRequest {
        strict_request(self.partition, self.key.clone(), kind)
    }
}

/// Returns the attributes of `item` that are named in `keys`.
pub fn key_attributes<'k>(
    item: &Attributes,
    keys: impl IntoIterator<Item = &'k KeyAttribute>,
) -> Attributes {
    let lookup = |key: &KeyAttribute| Some((key.name.clone(), item.get(&key.name)?.clone()));
    keys.into_iter().filter_map(lookup).collect()
}

/// Returns whether any two locations refer to the same item.
pub fn has_duplicates<'p>(locations: impl Iterator<Item = &'p ItemLocation>) -> bool {
    let mut seen_keys = std::collections::BTreeSet::new();
    !locations.into_iter().all(|location| seen_keys.insert(&location.key))
}
