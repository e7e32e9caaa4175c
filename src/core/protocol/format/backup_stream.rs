//! The record stream that transfers items between nodes and the backup and restore commands.
//!
//! ```text
//! ┌───────────────┬────────┬───────────────┬─────┬────────────────────────┐
//! │ length, LE    │ kind   │ key length    │ key │ 16-byte state hash, or │
//! │ 4 bytes       │ 1 byte │ 2 bytes, LE   │     │ an encoded row         │
//! └───────────────┴────────┴───────────────┴─────┴────────────────────────┘
//! ```
//!
//! Records without an item key have key length 0 and a postcard body.
//!
//! Guarantees: item keys have table id 0, so an item's encoding does not depend on its table. A
//! complete stream ends with [`BackupRecord::End`], so truncation is detectable. Decoding never
//! panics.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use serde::{Deserialize, Serialize};

use super::row::{self, RowDecodeError};
use crate::effect::BucketHashes;
use crate::replica::Row;

/// The media type of a backup stream.
pub const MEDIA_TYPE: &str = "application/vnd.kinfold.copies";

/// One record of a backup stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupRecord {
    /// The key and state hash of an existing item.
    ItemHash(ItemKey, StateHash),
    /// The full replicated state of an item.
    Item(ItemKey, StateHash, SiblingSet),
    /// The Merkle bucket hashes of a partition.
    BucketHashes(PartitionHashes),
    /// Sent by the backup to request only some buckets: the total bucket count, and the selected
    /// indexes.
    BucketFilter(u32, BTreeSet<u32>),
    /// Terminates the stream. Holds the cursor of the next page, if there is one.
    End(Option<String>),
}

/// The hashes of the non-empty buckets in a partition's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionHashes {
    /// The table being backed up. The table id is part of each item key, and so affects the item's
    /// Merkle bucket.
    pub table: TableId,
    pub partition: u32,
    /// Total number of buckets.
    pub width: u32,
    /// The index of each non-empty Merkle bucket, paired with the bucket's hash truncated to its
    /// low 8 bytes.
    hashes: Vec<(u32, [u8; 8])>,
    /// Buckets whose hashes differ between primaries, or between them and a backup file.
    divergent_buckets: BTreeSet<u32>,
}

impl PartitionHashes {
    /// Truncates a partition's bucket hashes and omits empty buckets.
    pub fn new(table: TableId, partition: u32, hashes: BucketHashes) -> Self {
        let width = u32::try_from(hashes.hashes.len()).unwrap_or(u32::MAX);
        let non_empty_buckets = (0..).zip(&hashes.hashes).filter(|(_, hash)| hash.0 != 0);
        let truncated_hashes =
            non_empty_buckets.map(|(bucket, hash)| (bucket, (hash.0 as u64).to_le_bytes()));
        PartitionHashes {
            table,
            partition,
            width,
            hashes: truncated_hashes.collect(),
            divergent_buckets: hashes.divergent_buckets,
        }
    }

    /// Serializes the hashes for a backup file.
    pub fn to_bytes(&self) -> Vec<u8> {
        to_postcard(self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Returns `None` if it is malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// Returns the low 64 bits of a bucket's hash, which are 0 for an empty bucket.
    pub fn bucket_hash(&self, bucket: u32) -> u64 {
        let index = self.hashes.binary_search_by_key(&bucket, |(bucket, _)| *bucket);
        index.map_or(0, |index| u64::from_le_bytes(self.hashes[index].1))
    }

    /// Makes [`changed_since`](Self::changed_since) return these buckets, whatever their hashes.
    pub fn mark_divergent(&mut self, buckets: impl IntoIterator<Item = u32>) {
        self.divergent_buckets.extend(buckets);
    }

    /// Returns the buckets that may have changed since `earlier` was captured.
    pub fn changed_since(&self, earlier: &PartitionHashes) -> BTreeSet<u32> {
        if self.width != earlier.width {
            return (0..self.width).collect();
        }
        let mut changed_buckets: BTreeSet<u32> =
            self.divergent_buckets.union(&earlier.divergent_buckets).copied().collect();
        let (current_hashes, previous_hashes): (BTreeSet<_>, BTreeSet<_>) =
            (self.hashes.iter().collect(), earlier.hashes.iter().collect());
        changed_buckets.extend(
            current_hashes.symmetric_difference(&previous_hashes).map(|(bucket, _)| *bucket),
        );
        changed_buckets
    }
}

/// The reason why a backup stream cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BackupStreamError {
    #[error("the stream is truncated")]
    Truncated,
    #[error("the stream has a record of an unknown kind; use the newest kinfold")]
    UnknownKind,
    #[error("the stream has an invalid item key")]
    InvalidKey,
    #[error("the stream has an invalid {0}")]
    InvalidBody(&'static str),
    #[error("an item is damaged: {0}")]
    CorruptRow(#[from] RowDecodeError),
}

const KIND_ITEM_HASH: u8 = 0;
const KIND_ITEM: u8 = 1;
const KIND_END_OF_PAGE: u8 = 2;
const KIND_END_OF_SCAN: u8 = 3;
const KIND_BUCKET_HASHES: u8 = 4;
const KIND_BUCKET_FILTER: u8 = 5;

fn to_postcard<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("serializing to a Vec cannot fail")
}

/// Returns the item key with its table id set to 0.
pub fn strip_table_id(key: &ItemKey) -> ItemKey {
    let (_, partition_key, sort_key) = key.parts();
    ItemKey::new(TableId(0), &partition_key, sort_key.as_deref())
}

/// Encodes a sibling set in the on-disk row format. `key` must have table id 0.
pub fn encode_row(key: &ItemKey, set: SiblingSet, state_hash: StateHash) -> Vec<u8> {
    // A backup needs only the resulting expiry, which the tools of earlier releases can read.
    let row = Row { last_minted: None, set: set.without_lineage() };
    let mut bytes = Vec::new();
    row::encode(key, &row, state_hash, &mut bytes);
    bytes
}

/// Decodes the output of [`encode_row`].
pub fn decode_row(key: &ItemKey, bytes: &[u8]) -> Result<(SiblingSet, StateHash), RowDecodeError> {
    let (row, state_hash) = row::decode_with_hash(key, bytes)?;
    Ok((row.set, state_hash))
}

/// Appends a record to a backup stream.
pub fn write(record: BackupRecord, stream: &mut Vec<u8>) {
    let (kind, key, body) = match record {
        BackupRecord::ItemHash(key, state_hash) => {
            (KIND_ITEM_HASH, Some(key), state_hash.0.to_vec())
        }
        BackupRecord::Item(key, state_hash, set) => {
            let row = encode_row(&key, set, state_hash);
            (KIND_ITEM, Some(key), row)
        }
        BackupRecord::BucketHashes(hashes) => (KIND_BUCKET_HASHES, None, to_postcard(&hashes)),
        BackupRecord::BucketFilter(width, selected_buckets) => {
            (KIND_BUCKET_FILTER, None, to_postcard(&(width, selected_buckets)))
        }
        BackupRecord::End(Some(cursor)) => (KIND_END_OF_PAGE, None, cursor.into_bytes()),
        BackupRecord::End(None) => (KIND_END_OF_SCAN, None, Vec::new()),
    };
    let key = key.as_ref().map_or(&[][..], ItemKey::as_bytes);
    let key_len = u16::try_from(key.len()).expect("key length fits in u16");
    let length = u32::try_from(3 + key.len() + body.len()).expect("record length fits in u32");
    stream.extend_from_slice(&length.to_le_bytes());
    stream.push(kind);
    stream.extend_from_slice(&key_len.to_le_bytes());
    stream.extend_from_slice(key);
    stream.extend_from_slice(&body);
}

/// Decodes and consumes the next record. Returns `None` at the end of the input.
pub fn read(stream: &mut &[u8]) -> Result<Option<BackupRecord>, BackupStreamError> {
    if stream.is_empty() {
        return Ok(None);
    }
    let (length, remaining_bytes) =
        stream.split_first_chunk().ok_or(BackupStreamError::Truncated)?;
    let length = u32::from_le_bytes(*length) as usize;
    let (record, remaining_bytes) =
        remaining_bytes.split_at_checked(length).ok_or(BackupStreamError::Truncated)?;
    let (record_header, body) =
        record.split_first_chunk::<3>().ok_or(BackupStreamError::Truncated)?;
    let key_len = usize::from(u16::from_le_bytes([record_header[1], record_header[2]]));
    let (key, body) = body.split_at_checked(key_len).ok_or(BackupStreamError::Truncated)?;
    let key = || {
        let key = ItemKey::decode(key).filter(|key| key.table() == TableId(0));
        key.ok_or(BackupStreamError::InvalidKey)
    };
    *stream = remaining_bytes;
    Ok(Some(match record_header[0] {
        KIND_ITEM_HASH => {
            let state_hash = body.try_into().map_err(|_| BackupStreamError::Truncated)?;
            BackupRecord::ItemHash(key()?, StateHash(state_hash))
        }
        KIND_ITEM => {
            let key = key()?;
            let (set, state_hash) = decode_row(&key, body)?;
            BackupRecord::Item(key, state_hash, set)
        }
        KIND_BUCKET_HASHES => {
            let hashes = postcard::from_bytes(body);
            BackupRecord::BucketHashes(hashes.map_err(|_| BackupStreamError::InvalidBody("sums"))?)
        }
        KIND_BUCKET_FILTER => {
            let buckets = postcard::from_bytes(body);
            let (width, selected_buckets) =
                buckets.map_err(|_| BackupStreamError::InvalidBody("buckets"))?;
            BackupRecord::BucketFilter(width, selected_buckets)
        }
        KIND_END_OF_PAGE => BackupRecord::End(Some(String::from_utf8_lossy(body).into_owned())),
        KIND_END_OF_SCAN => BackupRecord::End(None),
        _ => return Err(BackupStreamError::UnknownKind),
    }))
}

#[cfg(test)]
mod tests {
    use kinfold_causality::merkle::MerkleHash;
    use kinfold_causality::samples::row_from_writes;
    use proptest::prelude::*;

    use super::*;

    /// Generates rows with up to five writes.
    fn rows() -> impl Strategy<Value = crate::replica::Row> {
        let write = (any::<bool>(), any::<bool>(), 1u64..4, "[a-z]{0,40}");
        prop::collection::vec(write, 0..6).prop_map(row_from_writes)
    }

    fn records() -> impl Strategy<Value = Vec<BackupRecord>> {
        let key = (
            prop::collection::vec(any::<u8>(), 1..9),
            prop::option::of(prop::collection::vec(any::<u8>(), 1..9)),
        );
        let key = key.prop_map(|(partition_key, sort_key)| {
            ItemKey::new(TableId(0), &partition_key, sort_key.as_deref())
        });
        let hashes = PartitionHashes {
            table: TableId(7),
            partition: 3,
            width: 16,
            hashes: vec![(2, [9; 8])],
            divergent_buckets: BTreeSet::from([4]),
        };
        let record = (key, rows(), 0..6).prop_map(move |(key, row, kind)| match kind {
            0 => BackupRecord::ItemHash(key, row.set.hash()),
            1 | 2 => BackupRecord::Item(key, row.set.hash(), row.set),
            3 => BackupRecord::BucketHashes(hashes.clone()),
            4 => BackupRecord::BucketFilter(16, BTreeSet::from([1, 2])),
            _ => BackupRecord::End(Some("cursor".to_owned())),
        });
        prop::collection::vec(record, 0..6)
    }

    proptest! {
        #[test]
        fn records_round_trip_and_truncation_is_detected(mut records in records(), truncate_at in any::<prop::sample::Index>()) {
            records.push(BackupRecord::End(None));
            let mut stream = Vec::new();
            records.iter().cloned().for_each(|record| write(record, &mut stream));
            let mut rest = &stream[..];
            let mut decoded = Vec::new();
            while let Some(record) = read(&mut rest).expect("reads") {
                decoded.push(record);
            }
            prop_assert_eq!(&decoded, &records);
            // A truncated stream never yields the final end record.
            let mut rest = &stream[..truncate_at.index(stream.len())];
            while let Ok(Some(record)) = read(&mut rest) {
                prop_assert_ne!(record, BackupRecord::End(None));
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let mut rest = &bytes[..];
            while let Ok(Some(_)) = read(&mut rest) {}
        }
    }

    #[test]
    fn changed_since_reports_modified_and_divergent_buckets() {
        let partition_hashes = |hashes: &[u128], divergent_buckets: &[u32]| {
            let hashes = BucketHashes {
                hashes: hashes.iter().copied().map(MerkleHash).collect(),
                divergent_buckets: divergent_buckets.iter().copied().collect(),
            };
            PartitionHashes::new(TableId(1), 0, hashes)
        };
        let earlier_hashes = partition_hashes(&[0, 1, 2, 3, 4], &[4]);
        assert_eq!(
            partition_hashes(&[0, 1, 2, 3, 4], &[]).changed_since(&earlier_hashes),
            BTreeSet::from([4])
        );
        let current_hashes = partition_hashes(&[5, 1, 0, 7, 4], &[1]);
        assert_eq!(current_hashes.changed_since(&earlier_hashes), BTreeSet::from([0, 1, 2, 3, 4]));
        assert_eq!(
            partition_hashes(&[0, 1], &[]).changed_since(&earlier_hashes),
            BTreeSet::from([0, 1])
        );
    }

    #[test]
    fn backup_key_is_independent_of_table() {
        let backup_key =
            |table| strip_table_id(&ItemKey::new(TableId(table), b"alice", Some(b"7")));
        assert_eq!(backup_key(4), backup_key(5));
    }
}
