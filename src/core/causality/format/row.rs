//! The on-disk row format.
//!
//! Guarantees: the output of [`encode`] round-trips. Any other bytes, or a row read under the wrong
//! key, are reported as corruption and never cause a panic. All released versions stay readable. A
//! row from a newer release gives a distinct error, and its header stays readable so that Merkle
//! trees can include it.
//!
//! Layout:
//!
//! ```text
//! byte   0          1            5                      21              end
//!        ┌──────────┬────────────┬──────────────────────┬───────────────┐
//!        │ version  │ CRC32C, LE │ state hash           │ postcard of   │
//!        │ 1 byte   │ 4 bytes    │ 16 bytes             │ `Row`         │
//!        └──────────┴────────────┴──────────────────────┴───────────────┘
//! ```
//!
//! The version byte is 1 for release 0.1, and otherwise the [format version](super). A row is
//! encoded in the oldest version that can represent it.
//!
//! The checksum covers the encoded item key, the version byte and everything after the checksum.
//! The header caches [`SiblingSet::hash`] for digest reads. There is no length field: the store
//! knows the length, and a truncated row fails its checksum.
//!
//! Limits: CRC32C misses about one in four billion corruptions, and does not protect against
//! tampering.
//!
//! [`SiblingSet::hash`]: crate::siblings::SiblingSet::hash

use serde::Deserialize;
use serde::de::Error as _;

use super::RequiresNewerFormat;
use crate::context::Context;
use crate::dot::Dot;
use crate::expiry::ItemExpiry;
use crate::id::ItemKey;
use crate::idempotency;
use crate::lineage::LINEAGE_FORMAT_VERSION;
use crate::past::ItemPast;
use crate::replica::{LastMintedDot, Row};
use crate::siblings::{self, SiblingSet, StateHash, Version};
use crate::sorted_map::SortedMap;

/// The version byte of rows in the format of release 0.1.
const LEGACY_VERSION_BYTE: u8 = 1;
const CHECKSUM_OFFSET: usize = 1;
const HASH_OFFSET: usize = 5;

/// The reason why a stored row cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RowDecodeError {
    /// The row is shorter than its header.
    #[error("{0} bytes are too few for a row")]
    TooShort(usize),
    /// The row is intact, but was written by a newer release.
    #[error("a newer kinfold wrote it (format version {0}); start that release on this node")]
    NewerFormat(u8),
    /// No release uses this version byte.
    #[error("unknown row format {0}")]
    UnknownVersion(u8),
    /// The row is corrupt or was stored under another item key.
    #[error("checksum {found:08x} should be {expected:08x}")]
    ChecksumMismatch { found: u32, expected: u32 },
    /// The checksum matches, but the body does not deserialize.
    #[error("the bytes are not a valid row: {0}")]
    InvalidBody(#[from] super::DecodeError),
    /// The checksum matches, but extra bytes follow the body.
    #[error("{0} bytes follow the row")]
    TrailingBytes(usize),
    /// The store's index lists the item, but the row itself is missing from the database.
    #[error("the row is in the index but missing from the table")]
    MissingRow,
    /// A database page that holds the row, or a part of it, is corrupt.
    #[error("the row is on a corrupt page")]
    CorruptPage,
    /// The checksum matches, but the sibling set violates its invariants.
    #[error("the sibling set is not well formed")]
    Malformed,
}

impl RowDecodeError {
    /// Returns whether the row is intact but too new for this release. Repair must not overwrite
    /// such a row.
    pub fn is_newer_format(&self) -> bool {
        matches!(self, RowDecodeError::NewerFormat(_))
    }
}

/// Returns the header byte for a format version.
fn version_byte(version: u32) -> u8 {
    match version {
        super::FIRST_VERSION => LEGACY_VERSION_BYTE,
        version => u8::try_from(version).expect("format version fits in a byte"),
    }
}

/// Returns the format version that a row's first byte denotes.
fn parse_version_byte(first_byte: u8) -> Result<u32, RowDecodeError> {
    match u32::from(first_byte) {
        _ if first_byte == LEGACY_VERSION_BYTE => Ok(super::FIRST_VERSION),
        0..=super::FIRST_VERSION => Err(RowDecodeError::UnknownVersion(first_byte)),
        version => Ok(version),
    }
}

fn checksum(key: &ItemKey, version: u8, hash_and_body: &[u8]) -> u32 {
    let crc = crc32c::crc32c(key.as_bytes());
    let crc = crc32c::crc32c_append(crc, &[version]);
    crc32c::crc32c_append(crc, hash_and_body)
}

/// Encodes the row of item `key`, overwriting `buffer` so that callers can reuse it. `state_hash`
/// is the hash of the sibling set, which the caller has already computed for the Merkle trees.
pub fn encode(key: &ItemKey, row: &Row, state_hash: StateHash, buffer: &mut Vec<u8>) {
    debug_assert!(row.set.is_well_formed(), "only well-formed rows are stored");
    debug_assert_eq!(row.set.hash(), state_hash, "Merkle trees rely on the header's hash");
    // An older format would omit optional metadata without an error.
    let mut version = row.set.metadata_format_version().unwrap_or(super::FIRST_VERSION);
    while let Err(format_error) = encode_in_version(version, row, state_hash, buffer) {
        version = format_error.since;
    }
    let crc = checksum(key, buffer[0], &buffer[HASH_OFFSET..]);
    buffer[CHECKSUM_OFFSET..HASH_OFFSET].copy_from_slice(&crc.to_le_bytes());
}

/// Encodes the row in the given format version, leaving the checksum zero.
fn encode_in_version(
    version: u32,
    row: &Row,
    state_hash: StateHash,
    buffer: &mut Vec<u8>,
) -> Result<(), RequiresNewerFormat> {
    buffer.clear();
    buffer.extend_from_slice(&[version_byte(version), 0, 0, 0, 0]);
    buffer.extend_from_slice(&state_hash.0);
    super::with_version(version, || {
        postcard::to_extend(row, buffer).expect("rows always encode into memory");
    })
}

/// Verifies the checksum, and returns the state hash, format version and body. All versions share
/// the header layout.
fn parse_header<'a>(
    key: &ItemKey,
    bytes: &'a [u8],
) -> Result<(StateHash, u32, &'a [u8]), RowDecodeError> {
    let too_short_error = || RowDecodeError::TooShort(bytes.len());
    let (&first_byte, rest) = bytes.split_first().ok_or_else(too_short_error)?;
    let version = parse_version_byte(first_byte)?;
    let (found, rest) = rest.split_first_chunk().ok_or_else(too_short_error)?;
    let (hash, body) = rest.split_first_chunk().ok_or_else(too_short_error)?;
    let found = u32::from_le_bytes(*found);
    let expected = checksum(key, first_byte, rest);
    if found != expected {
        return Err(RowDecodeError::ChecksumMismatch { found, expected });
    }
    Ok((StateHash(*hash), version, body))
}

/// Deserializes a row body in the given format version. Rejects trailing bytes.
fn decode_body<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u32) -> Result<T, RowDecodeError> {
    if version > super::NEWEST {
        return Err(RowDecodeError::NewerFormat(version_byte(version)));
    }
    let decoded = super::with_version(version, || postcard::take_from_bytes(bytes));
    match decoded.map_err(super::DecodeError::custom)?? {
        (body, []) => Ok(body),
        (_, rest) => Err(RowDecodeError::TrailingBytes(rest.len())),
    }
}

/// Decodes the row of item `key`.
///
/// Allocates at most a small multiple of `bytes.len()`, regardless of the length prefixes in the
/// input.
pub fn decode(key: &ItemKey, bytes: &[u8]) -> Result<Row, RowDecodeError> {
    decode_with_hash(key, bytes).map(|(row, _)| row)
}

/// Decodes only the state hash of a row. Still verifies the checksum of the entire row.
pub fn state_hash(key: &ItemKey, bytes: &[u8]) -> Result<StateHash, RowDecodeError> {
    parse_header(key, bytes).map(|(state_hash, ..)| state_hash)
}

/// Returns the format version of the output of [`encode`].
pub fn format_version(bytes: &[u8]) -> u32 {
    parse_version_byte(bytes[0]).expect("the row was just encoded")
}

/// Decodes the row of item `key`, together with the state hash in its header.
pub fn decode_with_hash(key: &ItemKey, bytes: &[u8]) -> Result<(Row, StateHash), RowDecodeError> {
    let (state_hash, version, body_bytes) = parse_header(key, bytes)?;
    let row: Row = decode_body(body_bytes, version)?;
    if !row.set.is_well_formed() {
        return Err(RowDecodeError::Malformed);
    }
    Ok((row, state_hash))
}

/// The row metadata that is needed to build Merkle trees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowSummary {
    pub state_hash: StateHash,
    /// The item's deletion time; see [`deleted_at_us`].
    pub deleted_at_us: Option<u64>,
    /// The item's expiry times; see [`SiblingSet::expiry`].
    pub expiry: ItemExpiry,
    /// Total size of the row's values.
    pub value_bytes: usize,
}

/// Returns the deletion time that tombstone GC uses, in microseconds since the Unix epoch, or
/// `None` if the item has a value or was never written.
///
/// This is the timestamp of the newest tombstone. A day is added if the item has idempotency keys,
/// so that a retry in that period cannot resurrect it. Its past can add more.
pub fn deleted_at_us(set: &SiblingSet) -> Option<u64> {
    let versions = set.siblings();
    deletion_time_us(
        (set.context(), set.past()),
        versions.map(|(_, version)| (version.is_tombstone(), version.written_at_us)),
    )
}

fn deletion_time_us(
    (context, past): (&Context, Option<&ItemPast>),
    versions: impl Iterator<Item = (bool, u64)>,
) -> Option<u64> {
    let mut newest_us = None;
    for (is_tombstone, written_at_us) in versions {
        if !is_tombstone {
            return None;
        }
        newest_us = newest_us.max(Some(written_at_us));
    }
    if newest_us.is_none() && !context.is_empty() {
        // The item expired and has no siblings left, so use the time of the item's last write as
        // the deletion time.
        newest_us = Some(context.newest_us());
    }
    let retention_us =
        if context.has_idempotency_keys() { idempotency::RETENTION_AFTER_DELETE_US } else { 0 };
    newest_us.map(|newest_us| {
        let until_us = past.map_or(0, |past| past.retained_until_us(newest_us));
        newest_us.saturating_add(retention_us).max(until_us)
    })
}

/// A [`Row`] that borrows its values from the encoded bytes.
#[derive(Deserialize)]
struct BorrowedRow<'a> {
    _minted: Option<LastMintedDot>,
    #[serde(borrow)]
    set: BorrowedSiblingSet<'a>,
}

#[derive(Deserialize)]
struct BorrowedSiblingSet<'a> {
    context: Context,
    #[serde(borrow)]
    siblings: SortedMap<Dot, Version<&'a [u8], &'a str>>,
    #[serde(deserialize_with = "super::since::<LINEAGE_FORMAT_VERSION, _, _>")]
    past: Option<Box<ItemPast>>,
}

/// Decodes a row's metadata without copying its values. Detects the same corruption as [`decode`].
pub fn decode_summary(key: &ItemKey, bytes: &[u8]) -> Result<RowSummary, RowDecodeError> {
    let (state_hash, version, body_bytes) = parse_header(key, bytes)?;
    if version > super::NEWEST {
        // Report no expiry or deletion time: this release cannot decode the row's body.
        return Ok(RowSummary {
            state_hash,
            deleted_at_us: None,
            expiry: ItemExpiry::default(),
            value_bytes: body_bytes.len(),
        });
    }
    let BorrowedSiblingSet { context, siblings, past } =
        decode_body::<BorrowedRow<'_>>(body_bytes, version)?.set;
    if !siblings::is_well_formed(&context, &siblings, past.as_deref()) {
        return Err(RowDecodeError::Malformed);
    }
    let versions = siblings.values();
    let values = siblings.values().filter_map(|version| version.value);
    Ok(RowSummary {
        state_hash,
        expiry: ItemExpiry::from_siblings(&siblings, || context.incarnation()),
        value_bytes: values.map(|value| value.len()).sum(),
        deleted_at_us: deletion_time_us(
            (&context, past.as_deref()),
            versions.map(|version| (version.value.is_none(), version.written_at_us)),
        ),
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::dot::{Actor, Epoch};
    use crate::id::{NodeId, TableId};
    use crate::samples::arbitrary_rows;
    use crate::siblings::Version;

    fn expected_summary(set: &SiblingSet, state_hash: StateHash) -> RowSummary {
        let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
        RowSummary {
            state_hash,
            deleted_at_us: deleted_at_us(set),
            expiry: set.expiry(),
            value_bytes: values.map(Bytes::len).sum(),
        }
    }

    fn key(name: &[u8]) -> ItemKey {
        ItemKey::new(TableId(7), name, None)
    }

    fn encode_row(key: &ItemKey, row: &Row) -> Vec<u8> {
        let mut buffer = b"left over".to_vec();
        encode(key, row, row.set.hash(), &mut buffer);
        buffer
    }

    /// Prepends a valid version byte and checksum, so that arbitrary bytes reach the body decoder.
    fn with_checksum(key: &ItemKey, hash_and_body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![LEGACY_VERSION_BYTE];
        bytes.extend_from_slice(&checksum(key, LEGACY_VERSION_BYTE, hash_and_body).to_le_bytes());
        bytes.extend_from_slice(hash_and_body);
        bytes
    }

    proptest! {
        #[test]
        fn rows_round_trip(row in arbitrary_rows()) {
            let bytes = encode_row(&key(b"a"), &row);
            let summary = expected_summary(&row.set, row.set.hash());
            prop_assert_eq!(decode_summary(&key(b"a"), &bytes), Ok(summary));
            prop_assert_eq!(decode_with_hash(&key(b"a"), &bytes), Ok((row, summary.state_hash)));
        }

        #[test]
        fn bit_flip_is_detected(row in arbitrary_rows(), index in any::<prop::sample::Index>(), bit in 0..8) {
            let mut bytes = encode_row(&key(b"a"), &row);
            let index = index.index(bytes.len());
            bytes[index] ^= 1u8 << bit;
            prop_assert!(decode(&key(b"a"), &bytes).is_err());
            prop_assert!(decode_summary(&key(b"a"), &bytes).is_err());
        }

        #[test]
        fn truncated_row_is_detected(row in arbitrary_rows(), index in any::<prop::sample::Index>()) {
            let bytes = encode_row(&key(b"a"), &row);
            prop_assert!(decode(&key(b"a"), &bytes[..index.index(bytes.len())]).is_err());
        }

        #[test]
        fn arbitrary_bytes_decode_or_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            prop_assert!(decode(&key(b"a"), &bytes).is_err());
            let with_checksum = with_checksum(&key(b"a"), &bytes);
            let decoded = decode_with_hash(&key(b"a"), &with_checksum);
            prop_assert!(decoded.iter().all(|(row, _)| row.set.is_well_formed()));
            let decoded = decoded.map(|(row, state_hash)| expected_summary(&row.set, state_hash));
            prop_assert_eq!(decode_summary(&key(b"a"), &with_checksum), decoded);
        }
    }

    #[test]
    fn deletion_time_is_newest_tombstone_timestamp() {
        let deletion_time = |versions: &[(Option<&'static [u8]>, u64)]| {
            let mut set = SiblingSet::new();
            for ((value, written_at_us), counter) in versions.iter().zip(1..) {
                let actor = Actor { node: NodeId(9), epoch: Epoch(1) };
                let version =
                    Version::new(value.map(Bytes::from_static), "".into(), *written_at_us);
                set.put(&Context::new(), Dot { actor, counter }, version);
            }
            let row = Row { last_minted: None, set };
            decode_summary(&key(b"a"), &encode_row(&key(b"a"), &row)).expect("reads").deleted_at_us
        };
        assert_eq!(deletion_time(&[]), None);
        assert_eq!(deletion_time(&[(None, 5)]), Some(5));
        assert_eq!(deletion_time(&[(None, 7), (None, 5)]), Some(7));
        assert_eq!(deletion_time(&[(None, 7), (Some(b""), 5)]), None);
    }

    #[test]
    fn row_under_wrong_key_fails_checksum() {
        let bytes = encode_row(&key(b"a"), &Row::default());
        assert!(decode(&key(b"a"), &bytes).is_ok());
        assert!(matches!(decode(&key(b"b"), &bytes), Err(RowDecodeError::ChecksumMismatch { .. })));
    }

    #[test]
    fn newer_format_is_reported_and_header_stays_readable() {
        let key = key(b"a");
        let mut bytes = vec![99, 0, 0, 0, 0];
        bytes.extend_from_slice(&[7; 16]);
        bytes.extend_from_slice(b"whatever it says");
        let crc = checksum(&key, 99, &bytes[HASH_OFFSET..]);
        bytes[CHECKSUM_OFFSET..HASH_OFFSET].copy_from_slice(&crc.to_le_bytes());
        let error = decode(&key, &bytes).expect_err("the format is too new");
        assert_eq!(error, RowDecodeError::NewerFormat(99));
        assert!(error.is_newer_format());
        assert_eq!(state_hash(&key, &bytes), Ok(StateHash([7; 16])));
        let summary = decode_summary(&key, &bytes).expect("the header is enough");
        assert_eq!(summary.state_hash, StateHash([7; 16]));
        // Corruption is also detected in rows from a newer release.
        bytes[HASH_OFFSET] ^= 1;
        assert!(matches!(
            decode_summary(&key, &bytes),
            Err(RowDecodeError::ChecksumMismatch { .. })
        ));
    }

    #[test]
    fn unknown_version_byte_is_rejected() {
        let mut bytes = encode_row(&key(b"a"), &Row::default());
        for invalid_version in [0, 2, 3] {
            bytes[0] = invalid_version;
            assert_eq!(
                decode(&key(b"a"), &bytes),
                Err(RowDecodeError::UnknownVersion(invalid_version))
            );
        }
    }

    #[test]
    fn invalid_body_with_valid_checksum_is_rejected() {
        let key = key(b"a");
        let mut hash_and_body = vec![0; 16];
        hash_and_body.extend_from_slice(
            &crate::format::encode(&Row::default(), crate::format::FIRST_VERSION).expect("encodes"),
        );
        assert!(decode(&key, &with_checksum(&key, &hash_and_body)).is_ok());
        hash_and_body.push(0);
        assert_eq!(
            decode(&key, &with_checksum(&key, &hash_and_body)),
            Err(RowDecodeError::TrailingBytes(1))
        );
        // A row whose context has a length prefix of four billion actors.
        let mut oversized_body = vec![0; 17];
        oversized_body.extend_from_slice(&[0xff, 0xff, 0xff, 0xff, 0x0f]);
        assert!(matches!(
            decode(&key, &with_checksum(&key, &oversized_body)),
            Err(RowDecodeError::InvalidBody(_))
        ));
        // Build an invalid row body: the causal context lists one actor, but no write counters for
        // that actor.
        let mut body_with_empty_actor = vec![0; 17];
        body_with_empty_actor.push(1);
        body_with_empty_actor.extend_from_slice(&[0; 16]);
        body_with_empty_actor.extend_from_slice(&[0, 0, 0, 0]);
        assert_eq!(
            decode(&key, &with_checksum(&key, &body_with_empty_actor)),
            Err(RowDecodeError::Malformed)
        );
    }
}
