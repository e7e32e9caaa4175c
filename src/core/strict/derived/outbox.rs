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
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::range::KeyRange;
use serde::{Deserialize, Serialize};

use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, Version};

/// The hidden table that holds a Raft group's undelivered global index updates (the outbox).
const OUTBOX_TABLE: TableId = TableId(u64::MAX - 0x6f75);
const WATERMARK_TABLE: TableId = TableId(u64::MAX - 0x6d61);

/// An update of one global index entry that awaits delivery.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct OutboxRecord {
    /// The record's position in the source Raft group's outbox. Equals the item version of the
    /// outbox row.
    pub sequence: Version,
    pub entry_key: ItemKey,
    /// The new value of the index entry, or `None` to delete the entry.
    pub value: Option<Bytes>,
}

impl OutboxRecord {
    /// Returns the row key of the outbox record with this sequence number.
    pub fn key(sequence: Version) -> ItemKey {
        ItemKey::new(OUTBOX_TABLE, &sequence.0.to_be_bytes(), None)
    }

    /// Returns the key range of the whole outbox.
    pub fn key_range() -> KeyRange {
        KeyRange::for_table(OUTBOX_TABLE)
    }

    /// Returns true if the key belongs to the outbox table.
    pub fn is_outbox_key(key: &ItemKey) -> bool {
        key.table() == OUTBOX_TABLE
    }

    /// Decodes the value of an outbox row. Returns `None` if it is malformed.
    pub fn decode(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    pub(super) fn encode(&self) -> Bytes {
        let bytes = postcard::to_vec(self).expect("an outbox record encodes into memory");
        bytes.into()
    }

    /// Returns the approximate size in bytes.
    pub fn size_bytes(&self) -> usize {
        self.entry_key.as_bytes().len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Returns the key of the watermark row, which holds the sequence number of the last index update
/// applied from the Raft group `from`.
pub fn watermark_key(from: Partition) -> ItemKey {
    ItemKey::new(WATERMARK_TABLE, &from.0.to_be_bytes(), None)
}

/// Decodes a watermark row into the sequence number of the last applied outbox record. Returns 0 if
/// the row does not exist.
pub fn watermark(row: Option<&Item>) -> Version {
    let sequence = row.and_then(|row| row.value.first_chunk());
    Version(sequence.map_or(0, |sequence| u64::from_be_bytes(*sequence)))
}

/// Returns the outbox records above the watermark, which the destination has not applied yet.
pub fn unapplied_records(watermark: Version, records: &[OutboxRecord]) -> &[OutboxRecord] {
    if is_planted(PlantedBug::StaleIndexUpdateApplied) {
        records
    } else {
        &records[records.partition_point(|record| record.sequence <= watermark)..]
    }
}

/// The state of one paginated delivery pass over a leader's outbox.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct DeliveryPass {
    /// The sequence numbers of unacknowledged outbox records, by destination.
    in_flight_sequences: BTreeMap<Partition, Vec<Version>>,
    /// Destination partitions that may have missed an outbox record. To preserve ordering, these
    /// partitions get no further records in this delivery pass.
    failed_partitions: BTreeSet<Partition>,
    acknowledged_sequences: Vec<Version>,
}

impl DeliveryPass {
    /// Batches a page of outbox records by destination and marks them as in flight. Skips
    /// destinations that have failed.
    pub fn batch_by_destination(
        &mut self,
        page: impl IntoIterator<Item = (Partition, OutboxRecord)>,
    ) -> BTreeMap<Partition, Vec<OutboxRecord>> {
        let mut batches: BTreeMap<Partition, Vec<OutboxRecord>> = BTreeMap::new();
        for (destination, record) in page {
            if !self.failed_partitions.contains(&destination)
                || is_planted(PlantedBug::IndexUpdatesReordered)
            {
                self.in_flight_sequences.entry(destination).or_default().push(record.sequence);
                batches.entry(destination).or_default().push(record);
            }
        }
        batches
    }

    /// Records whether a destination partition acknowledged its batch of global index updates.
    pub fn on_response(&mut self, from: Partition, is_acknowledged: bool) {
        let sequences = self.in_flight_sequences.remove(&from).unwrap_or_default();
        if is_acknowledged || is_planted(PlantedBug::OutboxRecordRemovedEarly) {
            self.acknowledged_sequences.extend(sequences)
        } else {
            self.failed_partitions.insert(from);
        }
    }

    /// Returns the sequence numbers of the acknowledged records, which may be deleted, or `None`
    /// while responses are outstanding.
    pub fn finish_page(&mut self) -> Option<Vec<Version>> {
        let is_complete = self.in_flight_sequences.is_empty();
        is_complete.then(|| std::mem::take(&mut self.acknowledged_sequences))
    }

    /// Returns true if a delivery failed, so that records remain in the outbox.
    pub fn has_failed(&self) -> bool {
        !self.failed_partitions.is_empty()
    }
}
