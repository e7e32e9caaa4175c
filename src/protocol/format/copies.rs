//! The record stream that transfers items between nodes and the backup and restore commands.
//!
//! ```text
//! ┌───────────────┬────────┬───────────────┬─────┬────────────────────────┐
//! │ length, LE    │ kind   │ key length    │ key │ 16-byte state hash, or │
//! │ 4 bytes       │ 1 byte │ 2 bytes, LE   │     │ an encoded row         │
//! └───────────────┴────────┴───────────────┴─────┴────────────────────────┘
//! ```
//!
//! Records without a key have key length 0 and a postcard body.
//!
//! Guarantees: keys have table id 0, so an item's encoding does not depend on its table. A complete
//! stream ends with [`TestTransport`](BackupRecord::End), so truncation is detectable. Decoding
//! never panics.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::row::{self, Damage};
use crate::effect::Sums;
use crate::id::{ItemKey, TableId};
use crate::replica::Row;
use crate::siblings::{SiblingSet, StateHash};

/// The media type of a backup stream.
pub const MEDIA_TYPE: &str = "application/vnd.kinfold.copies";

/// One record of a backup stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Piece {
    /// The key and state hash of an existing item.
    State(ItemKey, StateHash),
    /// The full replicated state of an item.
    Item(ItemKey, StateHash, SiblingSet),
    /// The Merkle bucket hashes of a partition.
    Sums(PartitionSums),
    /// Sent by the backup to request only some buckets: the total bucket count, and the selected
    /// indexes.
    Buckets(u32, BTreeSet<u32>),
    /// Terminates the stream. Holds the cursor of the next page, if there is one.
    End(Option<String>),
}

/// The hashes of the non-empty buckets in a partition's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionSums {
    /// The table being backed up. Its id affects which bucket each item is in.
    pub table: TableId,
    pub partition: u32,
    /// Total number of buckets.
    pub width: u32,
    /// Bucket indexes with the low 8 bytes of their hashes, which are uniformly distributed.
    sums: Vec<(u32, [u8; 8])>,
    /// Buckets whose hashes differ between primaries.
    unsure: BTreeSet<u32>,
}

impl PartitionSums {
    /// Truncates a partition's bucket hashes and omits empty buckets.
    pub fn new(table: TableId, partition: u32, sums: Sums) -> Self {
        let width = u32::try_from(sums.sums.len()).unwrap_or(u32::MAX);
        let there = (0..).zip(&sums.sums).filter(|(_, sum)| sum.0 != 0);
        let short = there.map(|(bucket, sum)| (bucket, (sum.0 as u64).to_le_bytes()));
        PartitionSums { table, partition, width, sums: short.collect(), unsure: sums.unsure }
    }

    /// Serializes the hashes for a backup file.
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard(self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Returns `None` if it is malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// Returns the buckets that may have changed since `earlier` was captured.
    pub fn changed_since(&self, earlier: &PartitionSums) -> BTreeSet<u32> {
        if self.width != earlier.width {
            return (0..self.width).collect();
        }
        let mut changed: BTreeSet<u32> = self.unsure.union(&earlier.unsure).copied().collect();
        let (mine, theirs): (BTreeSet<_>, BTreeSet<_>) =
            (self.sums.iter().collect(), earlier.sums.iter().collect());
        changed.extend(mine.symmetric_difference(&theirs).map(|(bucket, _)| *bucket));
        changed
    }
}

/// The reason why a backup stream cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CopyError {
    #[error("it ends in the middle")]
    Short,
    #[error("a piece of it is of no kind that this release knows; use the newest kinfold")]
    Kind,
    #[error("it names an item by no key")]
    Key,
    #[error("a piece of it is no {0}")]
    Body(&'static str),
    #[error("an item is damaged: {0}")]
    Row(#[from] Damage),
}

const STATE: u8 = 0;
const ITEM: u8 = 1;
const END: u8 = 2;
const LAST: u8 = 3;
const SUMS: u8 = 4;
const BUCKETS: u8 = 5;

fn postcard<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_stdvec(value).expect("it encodes into memory")
}

/// Returns the key with its table id set to 0.
pub fn key_of(key: &ItemKey) -> ItemKey {
    let (_, partition_key, sort_key) = key.parts();
    ItemKey::new(TableId(0), &partition_key, sort_key.as_deref())
}

/// Encodes a sibling set in the on-disk row format. `key` must have table id 0.
pub fn row_bytes(key: &ItemKey, set: SiblingSet, state: StateHash) -> Vec<u8> {
    let row = Row { minted: None, set };
    let mut bytes = Vec::new();
    row::encode(key, &row, state, &mut bytes);
    bytes
}

/// Decodes the output of [`encode_row`].
pub fn read_row(key: &ItemKey, bytes: &[u8]) -> Result<(SiblingSet, StateHash), Damage> {
    let (row, state) = row::decode_with_state(key, bytes)?;
    Ok((row.set, state))
}

/// Appends a record to a backup stream.
pub fn write(piece: Piece, document: &mut Vec<u8>) {
    let (kind, key, rest) = match piece {
        Piece::State(key, state) => (STATE, Some(key), state.0.to_vec()),
        Piece::Item(key, state, set) => {
            let row = row_bytes(&key, set, state);
            (ITEM, Some(key), row)
        }
        Piece::Sums(sums) => (SUMS, None, postcard(&sums)),
        Piece::Buckets(width, wanted) => (BUCKETS, None, postcard(&(width, wanted))),
        Piece::End(Some(cursor)) => (END, None, cursor.into_bytes()),
        Piece::End(None) => (LAST, None, Vec::new()),
    };
    let key = key.as_ref().map_or(&[][..], ItemKey::as_bytes);
    let key_bytes = u16::try_from(key.len()).expect("keys are shorter");
    let length = u32::try_from(3 + key.len() + rest.len()).expect("values are shorter");
    document.extend_from_slice(&length.to_le_bytes());
    document.push(kind);
    document.extend_from_slice(&key_bytes.to_le_bytes());
    document.extend_from_slice(key);
    document.extend_from_slice(&rest);
}

/// Decodes and consumes the next record. Returns `None` at the end of the input.
pub fn read(document: &mut &[u8]) -> Result<Option<Piece>, CopyError> {
    if document.is_empty() {
        return Ok(None);
    }
    let (length, rest) = document.split_first_chunk().ok_or(CopyError::Short)?;
    let length = u32::from_le_bytes(*length) as usize;
    let (piece, rest) = rest.split_at_checked(length).ok_or(CopyError::Short)?;
    let (head, body) = piece.split_first_chunk::<3>().ok_or(CopyError::Short)?;
    let key_bytes = usize::from(u16::from_le_bytes([head[1], head[2]]));
    let (key, body) = body.split_at_checked(key_bytes).ok_or(CopyError::Short)?;
    let key = || {
        let key = ItemKey::decode(key).filter(|key| key.table() == TableId(0));
        key.ok_or(CopyError::Key)
    };
    *document = rest;
    Ok(Some(match head[0] {
        STATE => {
            let state = body.try_into().map_err(|_| CopyError::Short)?;
            Piece::State(key()?, StateHash(state))
        }
        ITEM => {
            let key = key()?;
            let (set, state) = read_row(&key, body)?;
            Piece::Item(key, state, set)
        }
        SUMS => {
            let sums = postcard::from_bytes(body);
            Piece::Sums(sums.map_err(|_| CopyError::Body("sums"))?)
        }
        BUCKETS => {
            let buckets = postcard::from_bytes(body);
            let (width, wanted) = buckets.map_err(|_| CopyError::Body("buckets"))?;
            Piece::Buckets(width, wanted)
        }
        END => Piece::End(Some(String::from_utf8_lossy(body).into_owned())),
        LAST => Piece::End(None),
        _ => return Err(CopyError::Kind),
    }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::merkle::Sum;
    use crate::samples::row_after;

    /// Generates rows with up to five writes.
    fn rows() -> impl Strategy<Value = crate::replica::Row> {
        let write = (any::<bool>(), any::<bool>(), 1u64..4, "[a-z]{0,40}");
        prop::collection::vec(write, 0..6).prop_map(row_after)
    }

    fn pieces() -> impl Strategy<Value = Vec<Piece>> {
        let key = (
            prop::collection::vec(any::<u8>(), 1..9),
            prop::option::of(prop::collection::vec(any::<u8>(), 1..9)),
        );
        let key = key.prop_map(|(one, other)| ItemKey::new(TableId(0), &one, other.as_deref()));
        let sums = PartitionSums {
            table: TableId(7),
            partition: 3,
            width: 16,
            sums: vec![(2, [9; 8])],
            unsure: BTreeSet::from([4]),
        };
        let piece = (key, rows(), 0..6).prop_map(move |(key, row, kind)| match kind {
            0 => Piece::State(key, row.set.hash()),
            1 | 2 => Piece::Item(key, row.set.hash(), row.set),
            3 => Piece::Sums(sums.clone()),
            4 => Piece::Buckets(16, BTreeSet::from([1, 2])),
            _ => Piece::End(Some("cursor".to_owned())),
        });
        prop::collection::vec(piece, 0..6)
    }

    proptest! {
        #[test]
        fn what_is_written_reads_back(mut pieces in pieces(), cut in any::<prop::sample::Index>()) {
            pieces.push(Piece::End(None));
            let mut document = Vec::new();
            pieces.iter().cloned().for_each(|piece| write(piece, &mut document));
            let mut rest = &document[..];
            let mut back = Vec::new();
            while let Some(piece) = read(&mut rest).expect("reads") {
                back.push(piece);
            }
            prop_assert_eq!(&back, &pieces);
            // A truncated stream never yields the final end record.
            let mut rest = &document[..cut.index(document.len())];
            while let Ok(Some(piece)) = read(&mut rest) {
                prop_assert_ne!(piece, Piece::End(None));
            }
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let mut rest = &bytes[..];
            while let Ok(Some(_)) = read(&mut rest) {}
        }
    }

    #[test]
    fn what_changed_is_found_in_its_bucket() {
        let of = |sums: &[u128], unsure: &[u32]| {
            let sums = Sums {
                sums: sums.iter().copied().map(Sum).collect(),
                unsure: unsure.iter().copied().collect(),
            };
            PartitionSums::new(TableId(1), 0, sums)
        };
        let earlier = of(&[0, 1, 2, 3, 4], &[4]);
        assert_eq!(of(&[0, 1, 2, 3, 4], &[]).changed_since(&earlier), BTreeSet::from([4]));
        let now = of(&[5, 1, 0, 7, 4], &[1]);
        assert_eq!(now.changed_since(&earlier), BTreeSet::from([0, 1, 2, 3, 4]));
        assert_eq!(of(&[0, 1], &[]).changed_since(&earlier), BTreeSet::from([0, 1]));
    }

    #[test]
    fn an_item_has_the_same_bytes_in_every_table() {
        let of = |table| key_of(&ItemKey::new(TableId(table), b"alice", Some(b"7")));
        assert_eq!(of(4), of(5));
    }
}
