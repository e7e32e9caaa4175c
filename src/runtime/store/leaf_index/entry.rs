//! The entries of the leaf index: how they derive from a row, and how they are encoded.
//!
//! Entries are additive. Two with the same key combine into their sum, and an entry whose sum is
//! zero does not exist. The order in which they were written therefore never matters.

use std::ops::RangeInclusive;

use kinfold_causality::expiry::ItemExpiry;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::merkle;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use serde::{Deserialize, Serialize};

use crate::LARGE_ROW_BYTES;
use crate::row::{self, RowSummary};

/// Identifies a row within its file. New rows get higher ids than all existing ones.
pub type RowId = u64;

/// The properties of a row that are indexed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowFacts {
    pub state_hash: StateHash,
    pub deleted_at_us: Option<u64>,
    pub expiry: ItemExpiry,
    /// The size of the stored row.
    pub size_bytes: usize,
}

impl RowFacts {
    /// Returns the facts of a row with this state.
    pub fn new(set: &SiblingSet, state_hash: StateHash, size_bytes: usize) -> Self {
        let (deleted_at_us, expiry) = (row::deleted_at_us(set), set.expiry());
        RowFacts { state_hash, deleted_at_us, expiry, size_bytes }
    }

    /// Returns the facts of a row that was decoded without its values.
    pub fn from_summary(summary: RowSummary, size_bytes: usize) -> Self {
        let RowSummary { state_hash, deleted_at_us, expiry, .. } = summary;
        RowFacts { state_hash, deleted_at_us, expiry, size_bytes }
    }
}

/// The kinds of entries, which differ in the meaning of their position and sum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Kind {
    /// One per row, at its [`bucket_position`]. The sum is its Merkle leaf hash, or 0 if it is
    /// corrupt.
    Leaf,
    /// At each time at which the row may expire or lose to a delete. Which one applies depends on the table.
    Expiry,
    /// At the deletion time of a tombstone.
    Tombstone,
    /// At the key hash of a large row. The sum is its size.
    LargeRow,
}

/// Number of [`Kind`] variants.
pub const KIND_COUNT: usize = Kind::LargeRow as usize + 1;

/// The key of an entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Key {
    pub partition: Partition,
    pub table: TableId,
    pub kind: Kind,
    pub position: u64,
    pub row_id: RowId,
}

impl Key {
    /// The smallest key.
    pub const MIN: Key = Key::first(Partition(0), TableId(0));
    /// The greatest key.
    pub const MAX: Key = Key::last(Partition(u32::MAX), TableId(u64::MAX));

    /// Returns the smallest key of a table in a partition.
    pub const fn first(partition: Partition, table: TableId) -> Key {
        Key { partition, table, kind: Kind::Leaf, position: 0, row_id: 0 }
    }

    /// Returns the greatest key of a table in a partition.
    pub const fn last(partition: Partition, table: TableId) -> Key {
        Key { partition, table, kind: Kind::LargeRow, position: u64::MAX, row_id: RowId::MAX }
    }

    /// Returns the keys of one kind at these positions.
    pub fn range(
        (partition, table): (Partition, TableId),
        kind: Kind,
        positions: RangeInclusive<u64>,
    ) -> RangeInclusive<Key> {
        let key = |position, row_id| Key { partition, table, kind, position, row_id };
        key(*positions.start(), 0)..=key(*positions.end(), RowId::MAX)
    }

    /// Appends an encoding that sorts like the key.
    pub fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.partition.0.to_be_bytes());
        bytes.extend_from_slice(&self.table.0.to_be_bytes());
        bytes.push(self.kind as u8);
        bytes.extend_from_slice(&self.position.to_be_bytes());
        bytes.extend_from_slice(&self.row_id.to_be_bytes());
    }

    /// Returns whether both keys differ only in position and row id.
    pub fn is_in_group_of(&self, other: &Key) -> bool {
        (self.partition, self.table, self.kind) == (other.partition, other.table, other.kind)
    }

    /// Returns the Merkle bucket of a leaf in a tree with `width` buckets.
    pub fn bucket(&self, width: u32) -> u32 {
        (self.position as u32).reverse_bits() % width
    }
}

/// Returns the position of a key hash or bucket number. A bucket is the hash modulo a power of two,
/// so reversing the bits makes a bucket of any width one range of positions.
fn bucket_position(hash: u32) -> u64 {
    hash.reverse_bits().into()
}

/// Returns the positions of the leaves in a bucket. `width` must be a power of two.
pub fn bucket_positions(bucket: u32, width: u32) -> RangeInclusive<u64> {
    debug_assert!(width.is_power_of_two() && bucket < width);
    let first = bucket_position(bucket);
    first..=first + u64::from(u32::MAX >> width.trailing_zeros())
}

/// A value in the index, or a difference between two values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub key: Key,
    /// 1 for an added entry, -1 for a removed one, and 0 if only the sum changed.
    pub count: i64,
    pub sum: u128,
}

impl Entry {
    /// Returns whether the entry has no effect.
    pub fn is_zero(&self) -> bool {
        self.count == 0 && self.sum == 0
    }

    /// Returns the entry that cancels this one.
    pub fn negated(self) -> Entry {
        Entry { key: self.key, count: -self.count, sum: self.sum.wrapping_neg() }
    }

    /// Adds an entry with the same key.
    pub fn add(&mut self, other: &Entry) {
        debug_assert_eq!(self.key, other.key);
        self.count += other.count;
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

/// Sorts entries by key, combines those with the same key, and removes those that cancel out.
pub fn sort_and_sum(entries: &mut Vec<Entry>) {
    // The stable sort is linear if most of the entries are sorted already.
    entries.sort_by_key(|entry| entry.key);
    entries.dedup_by(|entry, previous| {
        let is_same_key = entry.key == previous.key;
        if is_same_key {
            previous.add(entry);
        }
        is_same_key
    });
    entries.retain(|entry| !entry.is_zero());
}

/// Derives the entries of one row.
pub struct RowKeys {
    leaf_key: Key,
    key_hash: u128,
}

impl RowKeys {
    /// Hashes the key of a row.
    pub fn new(partition: Partition, key: &ItemKey, row_id: RowId) -> Self {
        let key_hash = merkle::key_hash(key);
        let position = bucket_position(key_hash as u32);
        let leaf_key = Key { partition, table: key.table(), kind: Kind::Leaf, position, row_id };
        RowKeys { leaf_key, key_hash }
    }

    /// Returns the key of the row's [`Kind::Leaf`] entry.
    pub fn leaf_key(&self) -> Key {
        self.leaf_key
    }

    /// Returns the key that the row's [`Kind::LargeRow`] entry has, if the row is large.
    pub fn large_row_key(&self) -> Key {
        Key { kind: Kind::LargeRow, position: self.key_hash as u64, ..self.leaf_key }
    }

    /// Returns the row's leaf. `state_hash` is `None` if the row is corrupt.
    pub fn leaf(&self, state_hash: Option<StateHash>) -> Entry {
        let sum = state_hash.map_or(0, |state_hash| merkle::leaf_hash(self.key_hash, state_hash));
        Entry { key: self.leaf_key, count: 1, sum }
    }

    /// Returns the row's entries, each in the same place for every row.
    fn entries(&self, facts: Option<RowFacts>) -> [Option<Entry>; 6] {
        let Some(RowFacts { state_hash, deleted_at_us, expiry, size_bytes }) = facts else {
            return [None; 6];
        };
        let time_entry = |kind, at_us: Option<u64>| {
            Some(Entry { key: Key { kind, position: at_us?, ..self.leaf_key }, count: 1, sum: 0 })
        };
        let [latest_us, last_write_us, delete_us] = expiry.distinct_times_us();
        let size_entry = Entry { key: self.large_row_key(), count: 1, sum: size_bytes as u128 };
        [
            Some(self.leaf(Some(state_hash))),
            time_entry(Kind::Expiry, latest_us),
            time_entry(Kind::Expiry, last_write_us),
            time_entry(Kind::Expiry, delete_us),
            time_entry(Kind::Tombstone, deleted_at_us),
            (size_bytes >= LARGE_ROW_BYTES).then_some(size_entry),
        ]
    }

    /// Appends the entries that turn those of `old` into those of `new`. `None` is an absent row.
    pub fn push_difference(
        &self,
        old: Option<RowFacts>,
        new: Option<RowFacts>,
        entries: &mut Vec<Entry>,
    ) {
        for (old, new) in self.entries(old).into_iter().zip(self.entries(new)) {
            match (old.map(Entry::negated), new) {
                (Some(removal), Some(mut entry)) if removal.key == entry.key => {
                    entry.add(&removal);
                    entries.extend(Some(entry).filter(|entry| !entry.is_zero()));
                }
                (removal, entry) => entries.extend(removal.into_iter().chain(entry)),
            }
        }
    }
}

/// The stored form of adjacent entries with the same partition, table and kind.
#[derive(Serialize, Deserialize)]
pub struct Group {
    partition: Partition,
    table: TableId,
    kind: Kind,
    entries: Vec<StoredEntry>,
}

#[derive(Serialize, Deserialize)]
struct StoredEntry {
    /// The distance from the previous entry's position.
    gap: u64,
    row_id: RowId,
    count: i64,
    /// `None` for 0.
    sum: Option<[u8; 16]>,
}

/// Returns about how many bytes an entry takes in storage if it follows `previous`.
pub fn stored_bytes(entry: &Entry, previous: Option<&Entry>) -> usize {
    let starts_group = previous.is_none_or(|previous| !entry.key.is_in_group_of(&previous.key));
    (if entry.sum == 0 { 10 } else { 26 }) + if starts_group { 20 } else { 0 }
}

/// Converts sorted entries to their stored form.
pub fn to_groups(entries: &[Entry]) -> Vec<Group> {
    let groups = entries.chunk_by(|entry, next| entry.key.is_in_group_of(&next.key));
    let to_group = |entries: &[Entry]| {
        let Key { partition, table, kind, .. } = entries[0].key;
        let mut position = 0;
        let entries = entries.iter().map(|entry| StoredEntry {
            gap: entry.key.position - std::mem::replace(&mut position, entry.key.position),
            row_id: entry.key.row_id,
            count: entry.count,
            sum: (entry.sum != 0).then(|| entry.sum.to_le_bytes()),
        });
        Group { partition, table, kind, entries: entries.collect() }
    };
    groups.map(to_group).collect()
}

/// Converts entries from their stored form.
pub fn from_groups(groups: Vec<Group>) -> Vec<Entry> {
    let mut all_entries = Vec::with_capacity(groups.iter().map(|group| group.entries.len()).sum());
    for Group { partition, table, kind, entries } in groups {
        let mut position = 0u64;
        for StoredEntry { gap, row_id, count, sum } in entries {
            position = position.wrapping_add(gap);
            let key = Key { partition, table, kind, position, row_id };
            all_entries.push(Entry { key, count, sum: sum.map_or(0, u128::from_le_bytes) });
        }
    }
    all_entries
}
