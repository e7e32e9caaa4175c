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

use super::TooNew;
use crate::context::Context;
use crate::dot::Dot;
use crate::expiry::{Ending, Ends, NEVER_US};
use crate::id::ItemKey;
use crate::once;
use crate::replica::{Minted, Row};
use crate::siblings::{SiblingSet, StateHash, Version, folds_as};
use crate::sorted::SortedMap;

/// The version byte of rows in the format of release 0.1.
const FIRST_BYTE: u8 = 1;
const CHECKSUM_AT: usize = 1;
const HASH_AT: usize = 5;

/// The reason why a stored row cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Damage {
    /// The row is shorter than its header.
    #[error("{0} bytes are too few for a row")]
    Short(usize),
    /// The row is intact, but was written by a newer release.
    #[error("a newer kinfold wrote it (format version {0}); start that release on this node")]
    Newer(u8),
    /// No release uses this version byte.
    #[error("there is no row format {0}")]
    Version(u8),
    /// The row is corrupt or belongs to another key.
    #[error("checksum {found:08x} should be {wanted:08x}")]
    Checksum { found: u32, wanted: u32 },
    /// The checksum matches, but the body does not deserialize.
    #[error("the bytes are no row: {0}")]
    Body(#[from] postcard::Error),
    /// The checksum matches, but extra bytes follow the body.
    #[error("{0} bytes follow the row")]
    Trailing(usize),
    /// The store's index has the row, but its table does not.
    #[error("its row is gone from the table")]
    Gone,
    /// The checksum matches, but the sibling set violates its invariants.
    #[error("the sibling set is not well formed")]
    Malformed,
}

impl Damage {
    /// Returns whether the row is intact but too new for this release. Repair must not overwrite
    /// such a row.
    pub fn is_newer(&self) -> bool {
        matches!(self, Damage::Newer(_))
    }
}

/// Returns the header byte for a format version.
fn first_byte(version: u32) -> u8 {
    match version {
        super::FIRST => FIRST_BYTE,
        version => u8::try_from(version).expect("there are few versions"),
    }
}

/// Returns the format version that a row's first byte denotes.
fn version_of(first: u8) -> Result<u32, Damage> {
    match u32::from(first) {
        _ if first == FIRST_BYTE => Ok(super::FIRST),
        0..=super::FIRST => Err(Damage::Version(first)),
        version => Ok(version),
    }
}

fn checksum(key: &ItemKey, version: u8, rest: &[u8]) -> u32 {
    let sum = crc32c::crc32c(key.as_bytes());
    let sum = crc32c::crc32c_append(sum, &[version]);
    crc32c::crc32c_append(sum, rest)
}

/// Encodes the row of item `key`, overwriting `buffer` so that callers can reuse it. `state_hash`
/// is the hash of the sibling set, which the caller has already computed for the Merkle trees.
pub fn encode(key: &ItemKey, row: &Row, state: StateHash, buffer: &mut Vec<u8>) {
    debug_assert!(row.set.is_well_formed(), "a row is checked before it is kept");
    debug_assert_eq!(row.set.hash(), state, "the header is what trees go by");
    let mut version = super::FIRST;
    while let Err(newer) = encode_in(version, row, state, buffer) {
        version = newer.since;
    }
    let sum = checksum(key, buffer[0], &buffer[HASH_AT..]);
    buffer[CHECKSUM_AT..HASH_AT].copy_from_slice(&sum.to_le_bytes());
}

/// Encodes the row in the given format version, leaving the checksum zero.
fn encode_in(
    version: u32,
    row: &Row,
    state: StateHash,
    buffer: &mut Vec<u8>,
) -> Result<(), TooNew> {
    buffer.clear();
    buffer.extend_from_slice(&[first_byte(version), 0, 0, 0, 0]);
    buffer.extend_from_slice(&state.0);
    super::in_version(version, || {
        let encoded = postcard::to_extend(row, std::mem::take(buffer));
        *buffer = encoded.expect("rows always encode into memory");
    })
}

/// Verifies the checksum, and returns the state hash, format version and body. All versions share
/// the header layout.
fn open<'a>(key: &ItemKey, bytes: &'a [u8]) -> Result<(StateHash, u32, &'a [u8]), Damage> {
    let short = || Damage::Short(bytes.len());
    let (&first, rest) = bytes.split_first().ok_or_else(short)?;
    let version = version_of(first)?;
    let (found, rest) = rest.split_first_chunk().ok_or_else(short)?;
    let (hash, body) = rest.split_first_chunk().ok_or_else(short)?;
    let found = u32::from_le_bytes(*found);
    let wanted = checksum(key, first, rest);
    if found != wanted {
        return Err(Damage::Checksum { found, wanted });
    }
    Ok((StateHash(*hash), version, body))
}

/// Deserializes a row body in the given format version. Rejects trailing bytes.
fn body<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u32) -> Result<T, Damage> {
    if version > super::NEWEST {
        return Err(Damage::Newer(first_byte(version)));
    }
    let read = super::in_version(version, || postcard::take_from_bytes(bytes));
    match read.unwrap_or(Err(postcard::Error::DeserializeBadEncoding))? {
        (body, []) => Ok(body),
        (_, rest) => Err(Damage::Trailing(rest.len())),
    }
}

/// Decodes the row of item `key`.
///
/// Allocates at most a small multiple of `bytes.len()`, regardless of the length prefixes in the
/// input.
pub fn decode(key: &ItemKey, bytes: &[u8]) -> Result<Row, Damage> {
    decode_with_state(key, bytes).map(|(row, _)| row)
}

/// Decodes only the state hash of a row. Still verifies the checksum of the entire row.
pub fn state(key: &ItemKey, bytes: &[u8]) -> Result<StateHash, Damage> {
    open(key, bytes).map(|(state, ..)| state)
}

/// Returns whether release 0.1 can decode this encoded row.
pub fn is_of_first(bytes: &[u8]) -> bool {
    bytes.first() == Some(&FIRST_BYTE)
}

/// Decodes the row of item `key`, together with the state hash in its header.
pub fn decode_with_state(key: &ItemKey, bytes: &[u8]) -> Result<(Row, StateHash), Damage> {
    let (state, version, rest) = open(key, bytes)?;
    let row: Row = body(rest, version)?;
    if !row.set.is_well_formed() {
        return Err(Damage::Malformed);
    }
    Ok((row, state))
}

/// The row metadata that is needed to build Merkle trees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Skimmed {
    pub state: StateHash,
    /// The item's deletion time; see [`deleted_at_us`].
    pub deleted_us: Option<u64>,
    /// The item's expiry times; see [`SiblingSet::expiry`].
    pub ends: Ends,
    /// Total size of the row's values.
    pub value_bytes: usize,
}

/// Returns the deletion time that tombstone GC uses, in microseconds since the Unix epoch, or
/// `None` if the item has a value or was never written.
///
/// This is the timestamp of the newest tombstone. A day is added if the item has idempotency keys,
/// so that a retry in that period cannot resurrect it.
pub fn deleted_us(set: &SiblingSet) -> Option<u64> {
    let versions = set.siblings();
    newest_tombstone(
        set.context(),
        versions.map(|(_, version)| (version.is_tombstone(), version.written_at_us)),
    )
}

fn newest_tombstone(context: &Context, versions: impl Iterator<Item = (bool, u64)>) -> Option<u64> {
    let mut newest_us = None;
    for (is_tombstone, written_at_us) in versions {
        if !is_tombstone {
            return None;
        }
        newest_us = newest_us.max(Some(written_at_us));
    }
    if newest_us.is_none() && !context.is_empty() {
        // The item expired, and its versions were removed.
        newest_us = Some(context.newest_us());
    }
    let has_keys = context.iter().any(|(actor, _)| once::is_key(actor));
    let kept_us = if has_keys { once::KEPT_US } else { 0 };
    newest_us.map(|newest_us| newest_us.saturating_add(kept_us))
}

/// A [`Row`] that borrows its values from the encoded bytes.
#[derive(Deserialize)]
struct RowInPlace<'a> {
    _minted: Option<Minted>,
    #[serde(borrow)]
    set: SetInPlace<'a>,
}

#[derive(Deserialize)]
struct SetInPlace<'a> {
    context: Context,
    #[serde(borrow)]
    siblings: SortedMap<Dot, Version<&'a [u8], &'a str>>,
}

/// Decodes a row's metadata without copying its values. Detects the same corruption as [`decode`].
pub fn skim(key: &ItemKey, bytes: &[u8]) -> Result<Skimmed, Damage> {
    let (state, version, rest) = open(key, bytes)?;
    if version > super::NEWEST {
        // Leave the row's expiry to nodes whose release can decode it.
        return Ok(Skimmed {
            state,
            deleted_us: None,
            ends: Ends::default(),
            value_bytes: rest.len(),
        });
    }
    let SetInPlace { context, siblings } = body::<RowInPlace<'_>>(rest, version)?.set;
    if !context.is_well_formed() || !siblings.keys().all(|dot| context.covers(*dot)) {
        return Err(Damage::Malformed);
    }
    let versions = siblings.values();
    let ends = siblings.iter().map(|(dot, version)| Ending {
        written: (version.written_at_us, folds_as(*dot, version.stands_for)),
        at_us: version.value.map(|_| version.expires.map_or(NEVER_US, |expiry| expiry.at_us)),
    });
    let values = siblings.values().filter_map(|version| version.value);
    Ok(Skimmed {
        state,
        ends: Ends::of(ends),
        value_bytes: values.map(|value| value.len()).sum(),
        deleted_us: newest_tombstone(
            &context,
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
    use crate::samples::rows;
    use crate::siblings::Version;

    fn of(set: &SiblingSet, state: StateHash) -> Skimmed {
        let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
        Skimmed {
            state,
            deleted_us: deleted_us(set),
            ends: set.ends(),
            value_bytes: values.map(Bytes::len).sum(),
        }
    }

    fn key(name: &[u8]) -> ItemKey {
        ItemKey::new(TableId(7), name, None)
    }

    fn encoded(key: &ItemKey, row: &Row) -> Vec<u8> {
        let mut buffer = b"left over".to_vec();
        encode(key, row, row.set.hash(), &mut buffer);
        buffer
    }

    /// Prepends a valid version byte and checksum, so that arbitrary bytes reach the body decoder.
    fn sealed(key: &ItemKey, rest: &[u8]) -> Vec<u8> {
        let mut bytes = vec![FIRST_BYTE];
        bytes.extend_from_slice(&checksum(key, FIRST_BYTE, rest).to_le_bytes());
        bytes.extend_from_slice(rest);
        bytes
    }

    proptest! {
        #[test]
        fn rows_round_trip(row in rows()) {
            let bytes = encoded(&key(b"a"), &row);
            let skimmed = of(&row.set, row.set.hash());
            prop_assert_eq!(skim(&key(b"a"), &bytes), Ok(skimmed));
            prop_assert_eq!(decode_with_state(&key(b"a"), &bytes), Ok((row, skimmed.state)));
        }

        #[test]
        fn any_flipped_bit_is_noticed(row in rows(), at in any::<prop::sample::Index>(), bit in 0..8) {
            let mut bytes = encoded(&key(b"a"), &row);
            let at = at.index(bytes.len());
            bytes[at] ^= 1u8 << bit;
            prop_assert!(decode(&key(b"a"), &bytes).is_err());
            prop_assert!(skim(&key(b"a"), &bytes).is_err());
        }

        #[test]
        fn a_row_cut_short_is_noticed(row in rows(), at in any::<prop::sample::Index>()) {
            let bytes = encoded(&key(b"a"), &row);
            prop_assert!(decode(&key(b"a"), &bytes[..at.index(bytes.len())]).is_err());
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            prop_assert!(decode(&key(b"a"), &bytes).is_err());
            let sealed = sealed(&key(b"a"), &bytes);
            let decoded = decode_with_state(&key(b"a"), &sealed);
            prop_assert!(decoded.iter().all(|(row, _)| row.set.is_well_formed()));
            let decoded = decoded.map(|(row, state)| of(&row.set, state));
            prop_assert_eq!(skim(&key(b"a"), &sealed), decoded);
        }
    }

    #[test]
    fn a_row_of_tombstones_says_when_the_newest_was_written() {
        let written = |times: &[(Option<&'static [u8]>, u64)]| {
            let mut set = SiblingSet::new();
            for ((value, written_at_us), counter) in times.iter().zip(1..) {
                let actor = Actor { node: NodeId(9), epoch: Epoch(1) };
                let version = Version {
                    value: value.map(Bytes::from_static),
                    content_type: "".into(),
                    written_at_us: *written_at_us,
                    stands_for: None,
                    expires: None,
                };
                set.put(&Context::new(), Dot { actor, counter }, version);
            }
            let row = Row { minted: None, set };
            skim(&key(b"a"), &encoded(&key(b"a"), &row)).expect("reads").deleted_us
        };
        assert_eq!(written(&[]), None);
        assert_eq!(written(&[(None, 5)]), Some(5));
        assert_eq!(written(&[(None, 7), (None, 5)]), Some(7));
        assert_eq!(written(&[(None, 7), (Some(b""), 5)]), None);
    }

    #[test]
    fn a_row_under_another_key_is_damage() {
        let bytes = encoded(&key(b"a"), &Row::default());
        assert!(decode(&key(b"a"), &bytes).is_ok());
        assert!(matches!(decode(&key(b"b"), &bytes), Err(Damage::Checksum { .. })));
    }

    #[test]
    fn a_row_of_a_newer_release_is_named_and_known_by_its_state() {
        let key = key(b"a");
        let mut bytes = vec![99, 0, 0, 0, 0];
        bytes.extend_from_slice(&[7; 16]);
        bytes.extend_from_slice(b"whatever it says");
        let sum = checksum(&key, 99, &bytes[HASH_AT..]);
        bytes[CHECKSUM_AT..HASH_AT].copy_from_slice(&sum.to_le_bytes());
        let refused = decode(&key, &bytes).expect_err("nobody here can read it");
        assert_eq!(refused, Damage::Newer(99));
        assert!(refused.is_newer());
        assert_eq!(state(&key, &bytes), Ok(StateHash([7; 16])));
        let skimmed = skim(&key, &bytes).expect("the header is enough");
        assert_eq!(skimmed.state, StateHash([7; 16]));
        // Corruption is also detected in rows from a newer release.
        bytes[HASH_AT] ^= 1;
        assert!(matches!(skim(&key, &bytes), Err(Damage::Checksum { .. })));
    }

    #[test]
    fn no_row_begins_like_no_version() {
        let mut bytes = encoded(&key(b"a"), &Row::default());
        for never in [0, 2, 3] {
            bytes[0] = never;
            assert_eq!(decode(&key(b"a"), &bytes), Err(Damage::Version(never)));
        }
    }

    #[test]
    fn a_body_that_lies_behind_a_good_checksum_is_refused() {
        let key = key(b"a");
        let mut rest = vec![0; 16];
        rest.extend_from_slice(&postcard::to_stdvec(&Row::default()).expect("encodes"));
        assert!(decode(&key, &sealed(&key, &rest)).is_ok());
        rest.push(0);
        assert_eq!(decode(&key, &sealed(&key, &rest)), Err(Damage::Trailing(1)));
        // A row whose context has a length prefix of four billion actors.
        let mut huge = vec![0; 17];
        huge.extend_from_slice(&[0xff, 0xff, 0xff, 0xff, 0x0f]);
        assert!(matches!(decode(&key, &sealed(&key, &huge)), Err(Damage::Body(_))));
        // A context with one actor that has no counters, and no siblings.
        let mut empty_actor = vec![0; 17];
        empty_actor.push(1);
        empty_actor.extend_from_slice(&[0; 16]);
        empty_actor.extend_from_slice(&[0, 0, 0, 0]);
        assert_eq!(decode(&key, &sealed(&key, &empty_actor)), Err(Damage::Malformed));
    }
}
