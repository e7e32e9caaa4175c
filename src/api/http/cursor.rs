//! Opaque pagination cursors.
//!
//! Guarantees: a cursor is valid on any node and never expires, but only for the query that
//! produced it. Cursors are not secret: a checksum detects accidental changes, and a forged cursor
//! reveals nothing that the query would not return anyway.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::effect::ScanPosition;
use sha2::{Digest as _, Sha256};

use crate::problem::{ErrorCode, Problem};

/// The first byte of a cursor, which lets later releases change the format.
const CURSOR_FORMAT_VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 8;

/// The table and query parameters to which a cursor is bound.
#[derive(Clone, Copy)]
pub struct CursorScope<'a> {
    pub table: TableId,
    pub query_parts: &'a [&'a [u8]],
}

impl CursorScope<'_> {
    /// Computes a checksum over the scope and the cursor's payload.
    fn checksum(&self, position: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let mut hash = Sha256::new_with_prefix(b"kinfold cursor");
        hash.update(self.table.0.to_be_bytes());
        for part in self.query_parts.iter().chain([&position]) {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let mut checksum = [0; CHECKSUM_BYTES];
        checksum.copy_from_slice(&hash.finalize()[..CHECKSUM_BYTES]);
        checksum
    }

    /// Encodes a scan position as a cursor.
    pub fn encode(&self, position: &ScanPosition) -> String {
        let mut bytes = vec![CURSOR_FORMAT_VERSION];
        bytes.extend(position.partition.0.to_be_bytes());
        if let Some(key) = &position.after {
            // Omit the table id from the item key: decoding restores it from the `CursorScope`.
            bytes.extend(&key.as_bytes()[size_of::<TableId>()..]);
        }
        self.encode_bytes(bytes)
    }

    /// Appends the checksum to `bytes` and encodes them as a cursor.
    pub fn encode_bytes(&self, mut bytes: Vec<u8>) -> String {
        bytes.extend(self.checksum(&bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a cursor into a scan position. Fails if it is corrupt or belongs to another query.
    pub fn decode(&self, cursor: &str) -> Result<ScanPosition, Problem> {
        self.decode_position(cursor).ok_or_else(invalid_cursor)
    }

    /// Returns a cursor's payload, or `None` if it is malformed or its checksum does not match this
    /// scope.
    pub fn decode_bytes(&self, cursor: &str) -> Option<Vec<u8>> {
        let mut bytes = URL_SAFE_NO_PAD.decode(cursor).ok()?;
        let (position, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if self.checksum(position) != *checksum {
            return None;
        }
        bytes.truncate(position.len());
        Some(bytes)
    }

    fn decode_position(&self, cursor: &str) -> Option<ScanPosition> {
        let position = self.decode_bytes(cursor)?;
        let (partition, key) =
            position.strip_prefix(&[CURSOR_FORMAT_VERSION])?.split_first_chunk()?;
        let after = match key {
            [] => None,
            key => {
                let full_key = [&self.table.0.to_be_bytes(), key].concat();
                Some(ItemKey::decode(&full_key)?)
            }
        };
        Some(ScanPosition { partition: Partition(u32::from_be_bytes(*partition)), after })
    }
}

/// Builds the error for a cursor that does not belong to the query.
pub fn invalid_cursor() -> Problem {
    Problem::new(
        ErrorCode::InvalidCursor,
        "invalid cursor: a cursor is only valid for the table, path, prefix, start, end, reverse \
         and segment that produced it; restart the scan without one",
    )
}

/// Builds the error for a cursor that does not belong to the table's change feed.
pub fn invalid_change_feed_cursor() -> Problem {
    Problem::new(
        ErrorCode::InvalidCursor,
        "the cursor does not belong to this table's change feed, or its table was deleted; get a \
         fresh cursor with a request that has none, scan the table, then resume from that cursor",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn position(partition: u32, key: Option<(Vec<u8>, Option<Vec<u8>>)>) -> ScanPosition {
        ScanPosition {
            partition: Partition(partition),
            after: key.map(|(partition_key, sort_key)| {
                ItemKey::new(TableId(7), &partition_key, sort_key.as_deref())
            }),
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 1..40)
    }

    proptest! {
        #[test]
        fn cursor_round_trips_only_in_its_scope(
            partition: u32,
            key in prop::option::of((key(), prop::option::of(key()))),
            query_parts in prop::collection::vec(key(), 0..4),
        ) {
            let query_parts: Vec<&[u8]> = query_parts.iter().map(Vec::as_slice).collect();
            let scope = CursorScope { table: TableId(7), query_parts: &query_parts };
            let position = position(partition, key);
            let cursor = scope.encode(&position);
            prop_assert_eq!(scope.decode(&cursor).unwrap(), position);
            let other = CursorScope { table: TableId(8), query_parts: &query_parts };
            prop_assert!(other.decode(&cursor).is_err());
            let mut more = query_parts.clone();
            more.push(b"");
            let other = CursorScope { table: TableId(7), query_parts: &more };
            prop_assert!(other.decode(&cursor).is_err());
        }

        #[test]
        fn modified_cursor_is_rejected(at: prop::sample::Index, to in "[A-Za-z0-9_-]") {
            let scope = CursorScope { table: TableId(7), query_parts: &[b"orders"] };
            let cursor = scope.encode(&position(3, Some((b"alice".to_vec(), Some(b"0001".to_vec())))));
            let at = at.index(cursor.len());
            let mut changed = cursor.clone();
            changed.replace_range(at..=at, &to);
            prop_assert_eq!(scope.decode(&changed).is_ok(), changed == cursor);
            prop_assert!(scope.decode(&cursor[..at]).is_err());
        }

        #[test]
        fn arbitrary_string_is_rejected(text in "\\PC{0,200}") {
            let scope = CursorScope { table: TableId(7), query_parts: &[] };
            prop_assert!(scope.decode(&text).is_err());
        }
    }
}
