//! The messages with which a standby pulls one table from its source. The encoding is postcard.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, Partition};
use serde::{Deserialize, Serialize};

use super::batch::ItemChange;
use super::timeline::{SourceTimeline, TimelineCheck};
use crate::derived::KeyPrefix;
use crate::derived::history::HistoryRecord;
use crate::request::{ChangedItem, ItemAfterChange, StrictRequestId, Version, size_bytes};

/// Sent by the standby. The source reads the history first, and then continues the scan.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PullRequest {
    /// The history that `positions` refer to. `None` requests the current end of the history.
    pub history: Option<KeyPrefix>,
    /// The position after which to read, for each Raft group.
    pub positions: Vec<Version>,
    /// The transactions whose status the source must check again.
    pub unresolved: BTreeSet<TransactionRef>,
    pub scan: Option<Scan>,
    /// `None` from release 0.4.
    #[serde(with = "super::trailer")]
    pub timeline: Option<TimelineCheck>,
}

impl PullRequest {
    /// Returns true if the request refers to exactly the source's Raft groups.
    pub fn is_well_formed(&self, group_count: u32) -> bool {
        let scanned = self.scan.as_ref().map_or(&[][..], |scan| &scan.pending);
        let records = self.unresolved.iter().filter_map(|transaction| transaction.record_partition);
        let known = self.timeline.iter().flat_map(|check| &check.known);
        (self.history.is_none() || self.positions.len() == group_count as usize)
            && scanned.len() <= group_count as usize
            && scanned
                .iter()
                .map(|(group, _)| *group)
                .chain(records)
                .chain(known.flat_map(|known| known.anchors.keys().copied()))
                .all(|group| group.0 < group_count)
    }
}

/// The source's response to a [`PullRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PullResponse {
    pub history: Option<KeyPrefix>,
    /// The source's cluster time before its first read, in microseconds since the Unix epoch.
    pub started_us: u64,
    /// The source's cluster time after its last read.
    pub finished_us: u64,
    /// True if no record that existed when the request arrived is left to read.
    pub is_caught_up: bool,
    /// True if the table has the `read_only` setting.
    pub is_read_only: bool,
    /// The new records. Those of one Raft group are in order.
    pub records: Vec<SourceRecord>,
    /// The positions that have changed.
    pub positions: Vec<(Partition, Version)>,
    /// Those transactions of the request, the records and the scan that may still have write
    /// intents. All history records of the others exist.
    pub unresolved: BTreeSet<TransactionRef>,
    /// The scanned items.
    pub items: Vec<ItemChange>,
    /// The rest of the request's scan, or `None` if it has finished.
    pub scan: Option<Scan>,
    /// `None` unless the source has checked the request's timeline, which release 0.4 does not.
    #[serde(with = "super::trailer")]
    pub timeline: Option<SourceTimeline>,
}

/// The progress of a scan over the source's Raft groups.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scan {
    pub target: ScanTarget,
    /// The unfinished groups, each with the last key that was read.
    pub pending: Vec<(Partition, Option<ItemKey>)>,
}

/// The rows that a [`Scan`] reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ScanTarget {
    /// The table's items, for the initial copy.
    Items,
    /// The transaction records. A transaction is visible to clients and scans once it commits, but
    /// appears in the history only when its write intents are resolved.
    Transactions,
}

impl Scan {
    pub(super) fn new(target: ScanTarget, group_count: usize) -> Self {
        let pending = (0..).take(group_count).map(|group| (Partition(group), None)).collect();
        Scan { target, pending }
    }
}

/// Identifies a committed transaction at the source.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TransactionRef {
    pub id: StrictRequestId,
    /// The location of the transaction record. `None` if the transaction used no write intents.
    pub record_partition: Option<Partition>,
}

/// A history record without the item's old value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceRecord {
    pub group: Partition,
    pub position: Version,
    /// The source's time of the change, in microseconds since the Unix epoch.
    pub changed_at_us: u64,
    pub transaction: Option<TransactionRef>,
    /// The size of the old item, which the standby reads and copies into its own history.
    pub old_bytes: u32,
    pub change: ItemChange,
}

impl SourceRecord {
    /// Converts a history row. Returns `None` if it is malformed.
    pub fn from_row(group: Partition, row: &ChangedItem) -> Option<Self> {
        let ItemAfterChange::Item(stored) = &row.new_state else { return None };
        let (HistoryRecord { key, version, old, mut new, transaction }, trailer) =
            HistoryRecord::decode_with_trailer(&stored.value)?;
        if let ItemAfterChange::Item(item) = &mut new {
            item.state = trailer.new_state;
        }
        let record_partition = trailer.record_partition;
        Some(SourceRecord {
            group,
            position: row.version,
            changed_at_us: row.changed_at_us,
            transaction: transaction.map(|id| TransactionRef { id, record_partition }),
            old_bytes: old.map_or(0, |old| size_bytes(&key, &old) as u32),
            change: ItemChange::new(key, version, new),
        })
    }

    /// Returns the approximate size of the old and the new item.
    pub fn size_bytes(&self) -> usize {
        self.old_bytes as usize + self.change.size_bytes()
    }
}
