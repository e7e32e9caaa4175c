//! Opaque pagination cursors.
//!
//! Guarantees: a cursor is valid on any node and never expires, but only for the query that
//! produced it. Cursors are not secret: a checksum detects accidental changes, and a forged cursor
//! reveals nothing that the query would not return anyway.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

use super::problem::{Code, Problem};
use crate::protocol::effect::Place;
use crate::protocol::id::{ItemKey, Partition, TableId};

/// The first byte of a cursor, which lets later releases change the format.
const FORMAT: u8 = 1;
const SUM_BYTES: usize = 8;

/// The table and query parameters to which a cursor is bound.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub table: TableId,
    pub words: &'a [&'a [u8]],
}

impl Scope<'_> {
    /// Computes a checksum over the scope and the cursor's payload.
    fn sum(&self, place: &[u8]) -> [u8; SUM_BYTES] {
        let mut hash = Sha256::new_with_prefix(b"kinfold cursor");
        hash.update(self.table.0.to_be_bytes());
        for word in self.words.iter().chain([&place]) {
            hash.update((word.len() as u64).to_be_bytes());
            hash.update(word);
        }
        let mut sum = [0; SUM_BYTES];
        sum.copy_from_slice(&hash.finalize()[..SUM_BYTES]);
        sum
    }

    /// Encodes a scan position as a cursor.
    pub fn write(&self, place: &Place) -> String {
        let mut bytes = vec![FORMAT];
        bytes.extend(place.partition.0.to_be_bytes());
        if let Some(key) = &place.after {
            // Omit the table id, which the scope supplies.
            bytes.extend(&key.as_bytes()[size_of::<TableId>()..]);
        }
        self.seal(bytes)
    }

    /// Appends the checksum to `bytes` and encodes them as a cursor.
    pub fn seal(&self, mut bytes: Vec<u8>) -> String {
        bytes.extend(self.sum(&bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a cursor into a scan position. Fails if it is corrupt or belongs to another query.
    pub fn read(&self, cursor: &str) -> Result<Place, Problem> {
        self.place(cursor).ok_or_else(invalid)
    }

    /// Returns a cursor's payload, or `None` if it is malformed or its checksum does not match this
    /// scope.
    pub fn open(&self, cursor: &str) -> Option<Vec<u8>> {
        let mut bytes = URL_SAFE_NO_PAD.decode(cursor).ok()?;
        let (place, sum) = bytes.split_last_chunk::<SUM_BYTES>()?;
        if self.sum(place) != *sum {
            return None;
        }
        bytes.truncate(place.len());
        Some(bytes)
    }

    fn place(&self, cursor: &str) -> Option<Place> {
        let place = self.open(cursor)?;
        let (partition, key) = place.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let after = match key {
            [] => None,
            key => {
                let whole = [&self.table.0.to_be_bytes(), key].concat();
                Some(ItemKey::decode(&whole)?)
            }
        };
        Some(Place { partition: Partition(u32::from_be_bytes(*partition)), after })
    }
}

/// Builds the error for a cursor that does not belong to the query.
pub fn invalid() -> Problem {
    Problem::new(
        Code::InvalidCursor,
        "the cursor is not one of this list: it goes with the path, prefix, start, end, reverse \
         and segment that it came from, and ends with its table; begin again without one",
    )
}

/// Builds the error for a cursor that does not belong to the table's change feed.
pub fn invalid_of_changes() -> Problem {
    Problem::new(
        Code::InvalidCursor,
        "the cursor is not one of this table's changes, or its table was deleted since; begin anew: \
         take a fresh cursor by a request without one, list the table, then follow from that cursor",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn place(partition: u32, key: Option<(Vec<u8>, Option<Vec<u8>>)>) -> Place {
        Place {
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
        fn a_cursor_leads_back(
            partition: u32,
            key in prop::option::of((key(), prop::option::of(key()))),
            words in prop::collection::vec(key(), 0..4),
        ) {
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let scope = Scope { table: TableId(7), words: &words };
            let place = place(partition, key);
            let cursor = scope.write(&place);
            prop_assert_eq!(scope.read(&cursor).unwrap(), place);
            let other = Scope { table: TableId(8), words: &words };
            prop_assert!(other.read(&cursor).is_err());
            let mut more = words.clone();
            more.push(b"");
            let other = Scope { table: TableId(7), words: &more };
            prop_assert!(other.read(&cursor).is_err());
        }

        #[test]
        fn what_was_changed_is_refused(at: prop::sample::Index, to in "[A-Za-z0-9_-]") {
            let scope = Scope { table: TableId(7), words: &[b"orders"] };
            let cursor = scope.write(&place(3, Some((b"alice".to_vec(), Some(b"0001".to_vec())))));
            let at = at.index(cursor.len());
            let mut changed = cursor.clone();
            changed.replace_range(at..=at, &to);
            prop_assert_eq!(scope.read(&changed).is_ok(), changed == cursor);
            prop_assert!(scope.read(&cursor[..at]).is_err());
        }

        #[test]
        fn any_text_is_refused(text in "\\PC{0,200}") {
            let scope = Scope { table: TableId(7), words: &[] };
            prop_assert!(scope.read(&text).is_err());
        }
    }
}
