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
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::super::id::{ItemKey, MAX_SORT_KEY_BYTES, Partition, Position, TableId};
use super::super::range::KeyRange;
use super::super::request::Item;
use super::field::{Field, NoField};
use super::{Shelf, hidden};

/// The length of the truncated hash that replaces a lookup value or the tail of a long key.
const HASH_BYTES: usize = 16;
/// The largest item value that is inlined in a local index entry, so that a page of results takes
/// one read. Larger items are fetched separately, because twenty indexes would store twenty copies.
const MAX_COPY_BYTES: usize = 4 << 10;

/// The definition of a secondary index.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Index {
    pub name: Arc<str>,
    pub shelf: Shelf,
    /// The JSON pointer to the field that queries look up.
    pub first: Arc<str>,
    /// The JSON pointer to the field that orders entries with the same lookup value.
    pub second: Option<Arc<str>>,
    /// True for a local index, which is scoped to a partition key; false for a global index.
    pub is_within: bool,
    /// True if the index was created together with its table, and so needs no backfill.
    pub is_born_with_table: bool,
}

/// The value stored in a secondary index row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub key: ItemKey,
    /// An inline copy of the indexed item. Present only for small items in a local index.
    pub item: Option<Item>,
}

impl Entry {
    /// Decodes the value of an index row. Returns `None` if it is malformed.
    pub fn read(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }
}

/// The conditions of a secondary index query.
#[derive(Clone, Debug, Default)]
pub struct Lookup {
    /// The partition key to search. Used by local indexes only.
    pub partition_key: Vec<u8>,
    /// The value of the lookup field. Optional only if the index [sorts by that
    /// field](SecondaryIndex::sorts_by_lookup_field).
    pub value: Option<Field>,
    /// A string prefix that the sort field must have.
    pub prefix: Option<Field>,
    /// The inclusive lower bound of the sort field.
    pub start: Option<Field>,
    /// The exclusive upper bound of the sort field.
    pub end: Option<Field>,
}

fn hash(parts: &[&[u8]]) -> [u8; HASH_BYTES] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let mut short = [0; HASH_BYTES];
    short.copy_from_slice(&hash.finalize()[..HASH_BYTES]);
    short
}

impl Shelf {
    /// Derives a key prefix by hashing the parts that identify a history or an index.
    pub fn of(words: &[&[u8]]) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = hash(words);
        Shelf([a, b, c, d, e, f, g, h])
    }
}

/// Returns the item's value as text, or `None` unless it is UTF-8 with a JSON content type.
fn document(item: &Item) -> Option<&str> {
    let essence = item.content_type.split(';').next()?.trim();
    let essence = essence.to_ascii_lowercase();
    let is_json = essence == "application/json" || essence.ends_with("+json");
    let text = std::str::from_utf8(&item.value).ok().filter(|_| is_json)?;
    Some(text.trim_start_matches('\u{feff}'))
}

/// Returns the partition that holds the global index entries with this lookup prefix.
fn group_of(head: &[u8], partitions: u32) -> Partition {
    Position::of("", head).partition(partitions)
}

/// Returns the partition that holds a global index entry.
pub fn home(entry: &ItemKey, partitions: u32) -> Partition {
    let (_, key, _) = entry.parts();
    let head = size_of::<Shelf>() + HASH_BYTES;
    group_of(&key[..head.min(key.len())], partitions)
}

impl Index {
    /// Returns true for a local index with a single field: queries look up the partition key, and
    /// the field orders the entries.
    pub fn sorts_by_first(&self) -> bool {
        self.is_within && self.second.is_none()
    }

    /// Returns the key prefix shared by all index entries for this partition key and lookup value.
    fn head(&self, partition_key: &[u8], value: Option<&Field>) -> Vec<u8> {
        let within = if self.is_within { partition_key } else { &[] };
        let value = value.filter(|_| !self.sorts_by_first());
        let looked_up = hash(&[within, value.map_or(&[], Field::bytes)]);
        [&self.shelf.0[..], &looked_up].concat()
    }

    /// Returns the key of an item's index entry, or `None` if the item is not indexed. Fails with
    /// the pointer of a field that is too long.
    pub fn key(&self, key: &ItemKey, item: &Item) -> Result<Option<ItemKey>, &str> {
        let Some(document) = document(item) else {
            return Ok(None);
        };
        let mut fields = Vec::new();
        for pointer in [&self.first].into_iter().chain(&self.second) {
            match Field::at(document, pointer) {
                Err(NoField::TooLong) => return Err(pointer),
                field => fields.push(field.ok()),
            }
        }
        let Some(fields) = fields.into_iter().collect::<Option<Vec<Field>>>() else {
            return Ok(None);
        };
        let (table, partition_key, _) = key.parts();
        let mut first = self.head(&partition_key, fields.first());
        if self.sorts_by_first() || self.second.is_some() {
            if fields.last().is_some_and(Field::is_too_long) {
                return Err(self.second.as_ref().unwrap_or(&self.first));
            }
            first.extend(fields.last().map_or(&[][..], Field::bytes));
        }
        let mut second = key.as_bytes()[size_of::<TableId>()..].to_vec();
        if second.len() >= MAX_SORT_KEY_BYTES {
            let end = hash(&[&second]);
            second.truncate(MAX_SORT_KEY_BYTES - HASH_BYTES);
            second.extend(end);
        }
        Ok(Some(ItemKey::new(hidden(table), &first, Some(&second))))
    }

    /// Encodes the row value of an item's index entry.
    pub fn value(&self, key: &ItemKey, item: &Item) -> Bytes {
        let has_copy = self.is_within && item.value.len() <= MAX_COPY_BYTES;
        let entry = Entry {
            key: key.clone(),
            item: has_copy.then(|| Item { state: None, ..item.clone() }),
        };
        let bytes = postcard::to_stdvec(&entry).expect("an entry encodes into memory");
        bytes.into()
    }

    /// Returns the key range of the index entries that match a query.
    pub fn range(&self, table: TableId, lookup: &Lookup) -> KeyRange {
        let head = self.head(&lookup.partition_key, lookup.value.as_ref());
        let with = |field: &Field| [&head, field.bytes()].concat();
        let prefix = lookup.prefix.as_ref().map_or_else(|| head.clone(), with);
        let (mut start, mut end) = (lookup.start.as_ref().map(with), lookup.end.as_ref().map(with));
        if let Some(value) = lookup.value.as_ref().filter(|_| self.sorts_by_first()) {
            let next = with(&value.next());
            start = start.max(Some(with(value)));
            end = end.into_iter().chain([next]).min();
        }
        KeyRange::of_partition_keys(hidden(table), &prefix, start.as_deref(), end.as_deref())
    }

    /// Returns the partition that holds the global index entries for a query's lookup value.
    pub fn home(&self, lookup: &Lookup, partitions: u32) -> Partition {
        group_of(&self.head(&[], lookup.value.as_ref()), partitions)
    }
}
