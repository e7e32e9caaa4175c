//! Key layout and placement of secondary index entries.
//!
//! ```text
//! partition key   index key prefix, hash of the lookup value, sort field
//! sort key        key of the indexed item
//! ```
//!
//! Guarantees: the entries for one lookup value are contiguous, ordered by sort field and then by
//! item key, so any number of equal values can be paginated.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_attributes::Attributes;
use kinfold_attributes::schema::KeyAttribute;
use kinfold_causality::id::{ItemKey, MAX_SORT_KEY_BYTES, Partition, RingPosition, TableId};
use kinfold_causality::range::KeyRange;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::field::{self, FieldError, IndexedValue};
use super::{KeyPrefix, hidden_table_id};
use crate::request::Item;

/// Length of the truncated SHA-256 hashes in index entry keys. Such a hash stands for the looked-up
/// field value, or for the end of an overlong item key.
const HASH_BYTES: usize = 16;
/// Length of the part of an entry's partition key that precedes the sort field.
const LOOKUP_PREFIX_BYTES: usize = size_of::<KeyPrefix>() + HASH_BYTES;
/// The largest item value that is copied into a local index entry, so that a page of results takes
/// one read. Larger items are fetched separately, to avoid storing one copy per index.
const MAX_INLINE_ITEM_BYTES: usize = 4 << 10;

/// The definition of a secondary index.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct SecondaryIndex {
    pub name: Arc<str>,
    pub key_prefix: KeyPrefix,
    /// The JSON pointer to the field that queries look up.
    pub lookup_field: Arc<str>,
    /// The JSON pointer to the field that orders entries with the same lookup value.
    pub sort_field: Option<Arc<str>>,
    /// True for a local index, which is scoped to a partition key; false for a global index.
    pub is_local: bool,
    /// True if the index was created together with its table, and so needs no backfill.
    pub created_with_table: bool,
}

/// The value stored in a secondary index row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IndexEntry {
    pub key: ItemKey,
    /// An inline copy of the indexed item. Present only for small items in a local index.
    pub item: Option<Item>,
}

impl IndexEntry {
    /// Decodes the value of an index row. Returns `None` if it is malformed.
    pub fn decode(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }
}

/// The conditions of a secondary index query.
#[derive(Clone, Debug, Default)]
pub struct IndexLookup {
    /// The partition key to search. Used by local indexes only.
    pub partition_key: Vec<u8>,
    /// The value of the lookup field. Optional only if the index [sorts by that
    /// field](SecondaryIndex::sorts_by_lookup_field).
    pub value: Option<IndexedValue>,
    /// A string prefix that the sort field must have.
    pub prefix: Option<IndexedValue>,
    /// The inclusive lower bound of the sort field.
    pub start: Option<IndexedValue>,
    /// The exclusive upper bound of the sort field.
    pub end: Option<IndexedValue>,
}

fn truncated_hash(parts: &[&[u8]]) -> [u8; HASH_BYTES] {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    let mut hash_prefix = [0; HASH_BYTES];
    hash_prefix.copy_from_slice(&hasher.finalize()[..HASH_BYTES]);
    hash_prefix
}

impl KeyPrefix {
    /// Derives a key prefix by hashing the parts that identify a history or an index.
    pub fn from_parts(parts: &[&[u8]]) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = truncated_hash(parts);
        KeyPrefix([a, b, c, d, e, f, g, h])
    }
}

/// Returns the item's value as text, or `None` unless it is UTF-8 with a JSON content type.
fn json_text(item: &Item) -> Option<&str> {
    let media_type = item.content_type.split(';').next()?.trim();
    let media_type = media_type.to_ascii_lowercase();
    let is_json = media_type == "application/json" || media_type.ends_with("+json");
    let text = std::str::from_utf8(&item.value).ok().filter(|_| is_json)?;
    Some(text.trim_start_matches('\u{feff}'))
}

/// Returns the partition that holds the global index entries with this lookup prefix.
fn partition_of_prefix(lookup_prefix: &[u8], partition_count: u32) -> Partition {
    RingPosition::from_key("", lookup_prefix).partition(partition_count)
}

/// Returns the partition that holds a global index entry.
pub fn entry_partition(entry_key: &ItemKey, partition_count: u32) -> Partition {
    let (_, partition_key, _) = entry_key.parts();
    partition_of_prefix(
        &partition_key[..LOOKUP_PREFIX_BYTES.min(partition_key.len())],
        partition_count,
    )
}

/// Returns the sort field in an entry's key as these DynamoDB attributes, or `None` if it has others.
pub fn sort_attributes(entry_key: &ItemKey, keys: &[KeyAttribute]) -> Option<Attributes> {
    field::decode_attributes(entry_key.partition_key().get(LOOKUP_PREFIX_BYTES..)?, keys)
}

impl SecondaryIndex {
    /// Returns true for a local index with a single field: queries look up the partition key, and
    /// the field orders the entries.
    pub fn sorts_by_lookup_field(&self) -> bool {
        self.is_local && self.sort_field.is_none()
    }

    /// Returns the key prefix shared by all index entries for this partition key and lookup value.
    fn lookup_prefix(&self, partition_key: &[u8], value: Option<&IndexedValue>) -> Vec<u8> {
        let local_partition_key = if self.is_local { partition_key } else { &[] };
        let value = value.filter(|_| !self.sorts_by_lookup_field());
        let lookup_hash =
            truncated_hash(&[local_partition_key, value.map_or(&[], IndexedValue::bytes)]);
        [&self.key_prefix.0[..], &lookup_hash].concat()
    }

    /// Returns the key of an item's index entry, or `None` if the item is not indexed. If an
    /// indexed field is too long, returns that field's JSON pointer as the error.
    pub fn entry_key(&self, key: &ItemKey, item: &Item) -> Result<Option<ItemKey>, &str> {
        let Some(document) = json_text(item) else {
            return Ok(None);
        };
        let mut fields = Vec::new();
        for pointer in [&self.lookup_field].into_iter().chain(&self.sort_field) {
            match IndexedValue::extract(document, pointer) {
                Err(FieldError::TooLong) => return Err(pointer),
                field => fields.push(field.ok()),
            }
        }
        let Some(fields) = fields.into_iter().collect::<Option<Vec<IndexedValue>>>() else {
            return Ok(None);
        };
        let (table, partition_key, _) = key.parts();
        let mut entry_partition_key = self.lookup_prefix(&partition_key, fields.first());
        if self.sorts_by_lookup_field() || self.sort_field.is_some() {
            if fields.last().is_some_and(IndexedValue::is_too_long) {
                return Err(self.sort_field.as_ref().unwrap_or(&self.lookup_field));
            }
            entry_partition_key.extend(fields.last().map_or(&[][..], IndexedValue::bytes));
        }
        let mut entry_sort_key = key.as_bytes()[size_of::<TableId>()..].to_vec();
        if entry_sort_key.len() >= MAX_SORT_KEY_BYTES {
            let tail_hash = truncated_hash(&[&entry_sort_key]);
            entry_sort_key.truncate(MAX_SORT_KEY_BYTES - HASH_BYTES);
            entry_sort_key.extend(tail_hash);
        }
        Ok(Some(ItemKey::new(hidden_table_id(table), &entry_partition_key, Some(&entry_sort_key))))
    }

    /// Returns the key that an item's entry has now, if the item still matches a query of `range` that
    /// has found it at `found`. The keys differ until a change of the sort field has reached the index.
    pub fn current_entry_key(
        &self,
        (found, range): (&ItemKey, &KeyRange),
        key: &ItemKey,
        item: &Item,
    ) -> Option<ItemKey> {
        let current = self.entry_key(key, item).ok()??;
        let has_same_lookup_value = || {
            found.partition_key().get(..LOOKUP_PREFIX_BYTES)
                == current.partition_key().get(..LOOKUP_PREFIX_BYTES)
        };
        (current == *found || range.contains(&current) && has_same_lookup_value())
            .then_some(current)
    }

    /// Returns the JSON pointer of a field that is too long for this index. Ignores a field that is
    /// unchanged from `old_item`, because that value may predate the index. DynamoDB writes are
    /// checked against the table's schema instead.
    pub(super) fn oversized_new_field(&self, item: &Item, old_item: Option<&Item>) -> Option<&str> {
        let (document, old_document) = (json_text(item)?, old_item.and_then(json_text));
        // Compare parsed values, because a client may escape the same string differently.
        let field = |document: &str, pointer: &str| {
            serde_json::from_str::<Value>(document).ok()?.pointer_mut(pointer).map(Value::take)
        };
        let mut pointers = [&*self.lookup_field].into_iter().chain(self.sort_field.as_deref());
        pointers.find(|pointer| {
            let is_oversized = |document: &str| {
                IndexedValue::extract(document, pointer) == Err(FieldError::TooLong)
            };
            is_oversized(document)
                && !old_document.is_some_and(|old_document| {
                    is_oversized(old_document)
                        && field(old_document, pointer) == field(document, pointer)
                })
        })
    }

    /// Encodes the row value of an item's index entry.
    pub fn entry_value(&self, key: &ItemKey, item: &Item) -> Bytes {
        let is_inlined = self.is_local && item.value.len() <= MAX_INLINE_ITEM_BYTES;
        let entry = IndexEntry {
            key: key.clone(),
            item: is_inlined.then(|| Item { state: None, ..item.clone() }),
        };
        let bytes = postcard::to_vec(&entry).expect("an entry encodes into memory");
        bytes.into()
    }

    /// Returns the key range of the index entries that match a query.
    pub fn query_range(&self, table: TableId, lookup: &IndexLookup) -> KeyRange {
        let lookup_prefix = self.lookup_prefix(&lookup.partition_key, lookup.value.as_ref());
        let entry_key_for = |field: &IndexedValue| [&lookup_prefix, field.bytes()].concat();
        let prefix = lookup.prefix.as_ref().map_or_else(|| lookup_prefix.clone(), entry_key_for);
        let (mut start, mut end) =
            (lookup.start.as_ref().map(entry_key_for), lookup.end.as_ref().map(entry_key_for));
        if let Some(value) = lookup.value.as_ref().filter(|_| self.sorts_by_lookup_field()) {
            let successor_key = entry_key_for(&value.successor());
            start = start.max(Some(entry_key_for(value)));
            end = end.into_iter().chain([successor_key]).min();
        }
        KeyRange::for_partition_keys(
            hidden_table_id(table),
            &prefix,
            start.as_deref(),
            end.as_deref(),
        )
    }

    /// Returns the partition that holds the global index entries for a query's lookup value.
    pub fn lookup_partition(&self, lookup: &IndexLookup, partition_count: u32) -> Partition {
        partition_of_prefix(&self.lookup_prefix(&[], lookup.value.as_ref()), partition_count)
    }
}
