//! The entries of an index, and where they lie.
//!
//! ```text
//! partition key   the index's shelf, a hash of what is looked up, the field that sorts
//! sort key        the item's key
//! ```
//!
//! Promises: the entries of one value follow each other, in the order of the field that sorts and then
//! of the items' keys, so any number of equal values can be read page by page.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::super::id::{ItemKey, MAX_SORT_KEY_BYTES, Partition, Position, TableId};
use super::super::range::KeyRange;
use super::super::request::Item;
use super::field::{Field, NoField};
use super::{Shelf, hidden};

/// How many bytes of a hash stand for a value, or for the end of a long key.
const HASH_BYTES: usize = 16;
/// The largest value that an entry within a partition key has a copy of, so that a page is one read.
/// Larger ones are read by themselves: twenty copies of them would be too many.
const MAX_COPY_BYTES: usize = 4 << 10;

/// An index of a table.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Index {
    pub name: Arc<str>,
    pub shelf: Shelf,
    /// The pointer to the field that is looked up.
    pub first: Arc<str>,
    /// The pointer to the field that sorts.
    pub second: Option<Arc<str>>,
    /// Whether there is one for each partition key.
    pub is_within: bool,
    /// Whether the table has had it from its beginning.
    pub is_born_with_table: bool,
}

/// What the row of an entry holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub key: ItemKey,
    /// The item itself, if it is small and the index is one within a partition key.
    pub item: Option<Item>,
}

impl Entry {
    /// Reads the value of an entry's row.
    pub fn read(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }
}

/// Which entries somebody wants.
#[derive(Clone, Debug, Default)]
pub struct Lookup {
    /// For an index within a partition key.
    pub partition_key: Vec<u8>,
    /// What the first field is. Only an index that [sorts by it](Index::sorts_by_first) needs none.
    pub value: Option<Field>,
    /// The field that sorts is a string that begins so,
    pub prefix: Option<Field>,
    /// is this or comes later,
    pub start: Option<Field>,
    /// and comes before this.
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
    /// The shelf of what these words describe.
    pub fn of(words: &[&[u8]]) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = hash(words);
        Shelf([a, b, c, d, e, f, g, h])
    }
}

/// The text of an item that is JSON.
fn document(item: &Item) -> Option<&str> {
    let essence = item.content_type.split(';').next()?.trim();
    let essence = essence.to_ascii_lowercase();
    let is_json = essence == "application/json" || essence.ends_with("+json");
    let text = std::str::from_utf8(&item.value).ok().filter(|_| is_json)?;
    Some(text.trim_start_matches('\u{feff}'))
}

/// The group of an entry whose key begins so, in an index across partitions.
fn group_of(head: &[u8], partitions: u32) -> Partition {
    Position::of("", head).partition(partitions)
}

/// The group in which an entry of an index across partitions lies.
pub fn home(entry: &ItemKey, partitions: u32) -> Partition {
    let (_, key, _) = entry.parts();
    let head = size_of::<Shelf>() + HASH_BYTES;
    group_of(&key[..head.min(key.len())], partitions)
}

impl Index {
    /// Whether the partition key is all that has to be looked up, and the one field sorts.
    pub fn sorts_by_first(&self) -> bool {
        self.is_within && self.second.is_none()
    }

    /// The first bytes of all entries that are looked up so.
    fn head(&self, partition_key: &[u8], value: Option<&Field>) -> Vec<u8> {
        let within = if self.is_within { partition_key } else { &[] };
        let value = value.filter(|_| !self.sorts_by_first());
        let looked_up = hash(&[within, value.map_or(&[], Field::bytes)]);
        [&self.shelf.0[..], &looked_up].concat()
    }

    /// The key of an item's entry; none if it has none. The error is the pointer to a field that is too
    /// long.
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

    /// The value of the row of an item's entry.
    pub fn value(&self, key: &ItemKey, item: &Item) -> Bytes {
        let has_copy = self.is_within && item.value.len() <= MAX_COPY_BYTES;
        let entry = Entry {
            key: key.clone(),
            item: has_copy.then(|| Item { state: None, ..item.clone() }),
        };
        let bytes = postcard::to_stdvec(&entry).expect("an entry encodes into memory");
        bytes.into()
    }

    /// The keys of the entries that are wanted.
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

    /// The group that has the entries of a value, in an index across partitions.
    pub fn home(&self, lookup: &Lookup, partitions: u32) -> Partition {
        group_of(&self.head(&[], lookup.value.as_ref()), partitions)
    }
}
