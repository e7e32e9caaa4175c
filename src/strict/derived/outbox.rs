//! Transactional outbox that delivers global index updates to the Raft groups holding the entries.
//!
//! A write adds one *outbox record* to its own group for each changed index entry. The leader
//! repeatedly scans the outbox from the start, sends the records to their destination groups, and
//! deletes the acknowledged ones. Each destination keeps a *watermark* per source group: the
//! sequence number of the last record applied. Records up to the watermark are ignored, since a
//! deposed leader may resend them at any time.
//!
//! Guarantees: a destination applies the records of each source exactly once and in order. An
//! unresponsive destination does not block delivery to the others.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::id::{ItemKey, Partition, TableId};
use super::super::range::KeyRange;
use super::super::request::{Item, Version};
use super::super::sabotage::{Variant, broken};

/// The hidden tables that hold a group's outbox records and its delivery watermarks.
const OUTBOX: TableId = TableId(u64::MAX - 0x6f75);
const MARKS: TableId = TableId(u64::MAX - 0x6d61);

/// An update of one global index entry that awaits delivery.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Letter {
    /// The sequence number, which is the version of this record's row in the source group.
    pub number: Version,
    pub entry: ItemKey,
    /// The new value of the index entry, or `None` to delete the entry.
    pub value: Option<Bytes>,
}

impl Letter {
    /// Returns the row key of the outbox record with this sequence number.
    pub fn key(number: Version) -> ItemKey {
        ItemKey::new(OUTBOX, &number.0.to_be_bytes(), None)
    }

    /// Returns the key range of the whole outbox.
    pub fn all() -> KeyRange {
        KeyRange::of_table(OUTBOX)
    }

    /// Returns true if the key belongs to the outbox table.
    pub fn is_key(key: &ItemKey) -> bool {
        key.table() == OUTBOX
    }

    /// Decodes the value of an outbox row. Returns `None` if it is malformed.
    pub fn read(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    pub(super) fn write(&self) -> Bytes {
        let bytes = postcard::to_stdvec(self).expect("a letter encodes into memory");
        bytes.into()
    }

    /// Returns the approximate size in bytes.
    pub fn size_bytes(&self) -> usize {
        self.entry.as_bytes().len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Returns the key of the row that holds the delivery watermark for the source group `from`.
pub fn mark_key(from: Partition) -> ItemKey {
    ItemKey::new(MARKS, &from.0.to_be_bytes(), None)
}

/// Decodes a watermark row. Returns version 0 if the row does not exist.
pub fn mark(row: Option<&Item>) -> Version {
    let number = row.and_then(|row| row.value.first_chunk());
    Version(number.map_or(0, |number| u64::from_be_bytes(*number)))
}

/// Returns the outbox records above the watermark, which the destination has not applied yet.
pub fn news(mark: Version, letters: &[Letter]) -> &[Letter] {
    match broken(Variant::LettersTakenAgain) {
        true => letters,
        false => &letters[letters.partition_point(|letter| letter.number <= mark)..],
    }
}

/// The state of one paginated delivery pass over a leader's outbox.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Pass {
    /// The sequence numbers of unacknowledged outbox records, by destination.
    sent: BTreeMap<Partition, Vec<Version>>,
    /// Destinations that may have missed a record. To preserve ordering, they get no further
    /// records in this pass.
    failed: BTreeSet<Partition>,
    arrived: Vec<Version>,
}

impl Pass {
    /// Batches a page of outbox records by destination and marks them as in flight. Skips
    /// destinations that have failed.
    pub fn send(
        &mut self,
        page: impl IntoIterator<Item = (Partition, Letter)>,
    ) -> BTreeMap<Partition, Vec<Letter>> {
        let mut post: BTreeMap<Partition, Vec<Letter>> = BTreeMap::new();
        for (to, letter) in page {
            if !self.failed.contains(&to) || broken(Variant::LetterOvertakes) {
                self.sent.entry(to).or_default().push(letter.number);
                post.entry(to).or_default().push(letter);
            }
        }
        post
    }

    /// Records whether a destination acknowledged its batch.
    pub fn on_answer(&mut self, from: Partition, has_taken: bool) {
        let numbers = self.sent.remove(&from).unwrap_or_default();
        match has_taken || broken(Variant::LetterRemovedEarly) {
            true => self.arrived.extend(numbers),
            false => drop(self.failed.insert(from)),
        }
    }

    /// Returns the sequence numbers of the acknowledged records, which may be deleted, or `None`
    /// while responses are outstanding.
    pub fn end_page(&mut self) -> Option<Vec<Version>> {
        let is_over = self.sent.is_empty();
        is_over.then(|| std::mem::take(&mut self.arrived))
    }

    /// Returns true if a delivery failed, so that records remain in the outbox.
    pub fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }
}
