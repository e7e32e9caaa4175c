//! Maps the key attributes of an item to its partition and storage key.

use kinfold_attributes::schema::{Key, MAX_KEY_BYTES, partition_key, sort_key};
use kinfold_attributes::{Attributes, Value};
use kinfold_node::Node;
use kinfold_protocol::groups::StrictItem;
use kinfold_protocol::id::{ItemKey, Partition};
use kinfold_protocol::strict::request::Ask;

use crate::context::{Known, question};
use crate::error::{self, Result};

/// The table, partition and storage key of an item.
#[derive(Clone, Debug)]
pub struct Place {
    pub table: Known,
    pub partition: Partition,
    pub partition_key: Vec<u8>,
    pub key: ItemKey,
}

/// Fails if a partition key or sort key value is empty or too long.
pub fn check_length(key: &Key, value: &Value, is_sort_key: bool) -> Result<()> {
    match (value.size(), value) {
        (0, Value::Binary(_)) => Err(error::key_empty("binary", &key.name)),
        (0, _) => Err(error::key_empty("string", &key.name)),
        (bytes, _) if bytes <= MAX_KEY_BYTES[usize::from(is_sort_key)] => Ok(()),
        _ if is_sort_key => Err(error::sort_key_too_long()),
        _ => Err(error::partition_key_too_long()),
    }
}

impl Place {
    /// Locates an item by primary key. Fails unless `key` has exactly the table's key attributes.
    pub fn of_key(node: &Node, table: &Known, key: &Attributes) -> Result<Self> {
        let keys = &table.shape().keys;
        match keys.iter().count() == key.len() && keys.iter().all(|it| it.of(key).is_some()) {
            true => Place::of_item(node, table, key),
            false => Err(error::key_mismatch()),
        }
    }

    /// Locates a full item. Fails if a key attribute is missing or has an invalid type or length.
    pub fn of_item(node: &Node, table: &Known, item: &Attributes) -> Result<Self> {
        let read = |key: &Key, is_sort_key| {
            let value = item.get(&key.name).ok_or_else(|| error::key_missing(&key.name))?;
            if value.type_name() != key.type_name {
                return Err(error::key_type(&key.name, &key.type_name, value.type_name()));
            }
            check_length(key, value, is_sort_key).map(|()| value)
        };
        let keys = &table.shape().keys;
        let partition_key = partition_key(read(&keys.partition, false)?);
        let sort = keys.sort.as_ref().map(|key| read(key, true)).transpose()?;
        Ok(Place {
            key: ItemKey::new(table.id, &partition_key, sort.map(sort_key).as_deref()),
            partition: node.partition(&table.name, &partition_key),
            partition_key,
            table: table.clone(),
        })
    }

    /// Builds a request for this item, addressed to its Raft group.
    pub fn ask(&self, ask: Ask) -> StrictItem {
        question(self.partition, self.key.clone(), ask)
    }
}

/// Returns the attributes of `item` that are named in `keys`.
pub fn only<'k>(item: &Attributes, keys: impl IntoIterator<Item = &'k Key>) -> Attributes {
    let found = |key: &Key| Some((key.name.clone(), item.get(&key.name)?.clone()));
    keys.into_iter().filter_map(found).collect()
}

/// Returns whether any two locations refer to the same item.
pub fn has_twice<'p>(places: impl Iterator<Item = &'p Place>) -> bool {
    let mut seen = std::collections::BTreeSet::new();
    !places.into_iter().all(|place| seen.insert(&place.key))
}
