//! The persistent state of a node's Raft groups, and the interface to the store that holds it.
//!
//! Every store guarantees the following. Each request gets exactly one reply, and writes take
//! effect in submission order. A [`Commit`] is atomic across crashes and is acknowledged only after
//! fsync, regardless of the durability setting of other tables. A read sees every commit
//! acknowledged before the read was submitted. Unreadable data is reported as corrupt, never as
//! absent.
//!
//! The store batches waiting commits into one transaction (group commit).
//!
//! A failed commit changes nothing, and the store rejects the commits that
//! [depend](Commit::depends_on_previous) on it. The store also rejects a commit that would leave a
//! gap in the log or in the applied entries, and skips entries that it has already applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use serde::{Deserialize, Serialize};

use crate::derived::ActiveDerivations;
use crate::entry::{Change, DedupRecord, Entry, Index, Member, Membership, TableDrop, Term, Write};
use crate::request::{
    ChangeBatch, Item, RangeScan, RangeScanPage, Rejection, StrictRequestId, Version, size_bytes,
};

/// A member's current term and vote, which must survive restarts (thesis §3.8).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct HardState {
    pub term: Term,
    pub voted_for: Option<Member>,
}

/// The stored state of a Raft group, excluding its items: everything a member needs at startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredGroup {
    pub group: Partition,
    pub hard_state: HardState,
    /// The membership as of `applied`. Later membership changes are in `unapplied_entries`.
    pub members: Membership,
    /// The difference between an item version and the log index of its write.
    pub version_offset: u64,
    /// Requests first sent before this time, in microseconds since the Unix epoch, are rejected
    /// because their deduplication records may have expired.
    pub dedup_horizon_us: u64,
    /// The index and term of the last entry applied to the items.
    pub applied: (Index, Term),
    /// The log entries after `applied`.
    pub unapplied_entries: Vec<Entry>,
    /// The index of the oldest retained log entry, or of the next entry if the log is empty.
    pub first_index: Index,
    /// The data that this replica still needs from a snapshot, or `None` if it has full state.
    pub missing_state: Option<MissingState>,
    pub tracked_tables: TrackedTables,
    pub dropped_tables: DroppedTables,
    /// The history and index definitions in effect, by table.
    pub derivations: ActiveDerivations,
}

/// How many dropped tables a Raft group remembers after deleting their items. Older drops can be
/// forgotten, because requests for those tables have timed out or fail the receiving node's catalog
/// check.
const MAX_DROPPED_TABLES: usize = 64;

/// The tables that a Raft group has dropped, oldest first.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct DroppedTables(Vec<DroppedTable>);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
struct DroppedTable {
    table: TableId,
    /// When the drop was logged, in microseconds since the Unix epoch.
    dropped_at_us: u64,
    has_items: bool,
}

impl DroppedTables {
    /// Records an applied `DropTable` entry, evicting the oldest purged table if the list is full.
    pub fn record_drop(&mut self, table_drop: &TableDrop) {
        let table = table_drop.table;
        let mut dropped_table = self.0.iter_mut();
        if let Some(dropped_table) =
            dropped_table.find(|dropped_table| dropped_table.table == table)
        {
            dropped_table.has_items &= !table_drop.is_last_batch;
            return;
        }
        if self.0.len() >= MAX_DROPPED_TABLES
            && let Some(oldest_purged_index) =
                self.0.iter().position(|dropped_table| !dropped_table.has_items)
        {
            self.0.remove(oldest_purged_index);
        }
        self.0.push(DroppedTable {
            table,
            dropped_at_us: table_drop.dropped_at_us,
            has_items: !table_drop.is_last_batch,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, table: TableId) -> bool {
        self.0.iter().any(|dropped_table| dropped_table.table == table)
    }

    /// Returns a dropped table that still has items, or `None` if all are purged.
    pub fn next_to_purge(&self) -> Option<TableId> {
        let next_to_purge = self.0.iter().find(|dropped_table| dropped_table.has_items);
        next_to_purge.map(|dropped_table| dropped_table.table)
    }

    /// Returns the time of the most recent drop, or 0 if no table was dropped.
    pub fn last_drop_us(&self) -> u64 {
        let drop_times = self.0.iter().map(|dropped_table| dropped_table.dropped_at_us);
        drop_times.max().unwrap_or(0)
    }
}

/// The tables for which a Raft group keeps change feed records. Maps each table to the item version
/// after which all changes are recorded.
pub type TrackedTables = BTreeMap<TableId, Version>;

/// The record of an item's latest change, from which the change feed is served.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeRecord {
    pub key: ItemKey,
    /// The version that the Raft group assigned to the change, which orders the change feed.
    pub version: Version,
    /// The time of the change, in microseconds since the Unix epoch.
    pub changed_at_us: u64,
    pub kind: ChangeKind,
    /// The version of a replicated deletion at its source.
    pub source_version: Option<Version>,
}

impl ChangeRecord {
    /// Creates the change record for a write that changed its item.
    pub fn from_write(write: &Write, version: Version) -> Self {
        ChangeRecord {
            key: write.key.clone(),
            version,
            changed_at_us: write.written_at_us,
            kind: match &write.change {
                Change::Expire => ChangeKind::Expired,
                Change::Delete | Change::Keep => ChangeKind::Deleted,
                Change::Restore(item) => ChangeKind::Written(item.version),
                Change::Put { .. } => ChangeKind::Written(version),
            },
            source_version: write.source_version(version),
        }
    }
}

/// Whether a change wrote, deleted or expired its item.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The change wrote the item, which now has this item version.
    Written(Version),
    Deleted,
    Expired,
}

/// The data that a replica is still missing during a snapshot transfer.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum MissingState {
    /// The replica needs the whole snapshot, and must delete its old rows before it stores a page.
    /// Until then, applied entries write neither items nor deduplication records.
    Everything,
    /// The replica needs the items after this key, the deduplication records, and the log up to
    /// `catch_up_index`.
    Items { after: Option<ItemKey>, catch_up_index: Index },
    /// The replica needs deduplication records, and the log up to `catch_up_index`.
    DedupRecords { catch_up_index: Index },
    /// The replica has all snapshot pages, but its items are not mutually consistent until it has
    /// applied the log up to `catch_up_index`.
    Entries { catch_up_index: Index },
}

/// The replicated state of a Raft group at one log index, excluding items and deduplication
/// records.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct GroupState {
    pub members: Membership,
    pub version_offset: u64,
    pub dedup_horizon_us: u64,
    pub applied: (Index, Term),
    pub tracked_tables: TrackedTables,
    pub dropped_tables: DroppedTables,
    pub derivations: ActiveDerivations,
}

/// The position at which a page of a snapshot transfer starts. A `DedupRecords` position is
/// meaningful only to the store that issued it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum SnapshotCursor {
    Items {
        after: Option<ItemKey>,
    },
    DedupRecords {
        after: u128,
    },
    /// Requests only the group state, without rows.
    StateOnly,
    /// Like `Items`, but omits corrupt rows instead of failing. Sent only to the local store.
    #[serde(skip)]
    IntactItems {
        after: Option<ItemKey>,
    },
}

/// One page of a snapshot: a batch of a group's items, deduplication records or change records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotPage {
    /// The group state just before the page was read. The page's rows reflect at least the entries
    /// applied in this state.
    pub state: GroupState,
    pub items: Vec<(ItemKey, Item)>,
    pub dedup_records: Vec<DedupRecord>,
    pub change_records: Vec<ChangeRecord>,
    /// The cursor of the next page, or `None` if this is the last page.
    pub next: Option<SnapshotCursor>,
    /// No row in the page is newer than this log index.
    pub catch_up_index: Index,
}

impl SnapshotPage {
    /// Returns the approximate size of the page's rows.
    pub fn size_bytes(&self) -> u64 {
        const RECORD_BYTES: usize = 50;
        let item_bytes: usize = self.items.iter().map(|(key, item)| size_bytes(key, item)).sum();
        let record_count = self.dedup_records.len() + self.change_records.len();
        (item_bytes + record_count * RECORD_BYTES) as u64
    }
}

/// Snapshot data that a [`Commit`] installs before its other changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotUpdate {
    /// The group state to install, and whether to retain the log entries after that state's applied
    /// index.
    pub state: Option<(GroupState, bool)>,
    /// The keys of the items to delete.
    pub deleted_keys: Vec<ItemKey>,
    pub items: Vec<(ItemKey, Item)>,
    pub dedup_records: Vec<DedupRecord>,
    pub change_records: Vec<ChangeRecord>,
    /// The tables whose changes the source replica tracks, see [`StoredGroup::tracked_tables`].
    pub tracked_tables: TrackedTables,
    /// The data that is still missing after this update.
    pub missing_state: Option<MissingState>,
}

/// An atomic batch of store changes for one Raft group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Commit {
    pub group: Partition,
    /// The sequence number among the group's commits in this process, or 0 if no later commit
    /// depends on this one.
    pub sequence: u64,
    /// True if this commit was submitted while the group's previous commit was still in flight. The
    /// store then executes this commit only if the previous one is known to have succeeded.
    pub depends_on_previous: bool,
    /// Snapshot data or a repaired row, received from another replica.
    pub snapshot_update: Option<Box<SnapshotUpdate>>,
    /// The new term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// Entries to append, in order. They replace any existing log suffix from the first entry's
    /// index on.
    pub entries_to_append: Vec<Arc<Entry>>,
    /// Committed entries to apply to the items, in order. They are already in the log, or appended
    /// by this commit.
    pub entries_to_apply: Vec<Arc<Entry>>,
    /// True if the commit may wait some tens of milliseconds to share a later fsync. Set for
    /// commits that only apply entries.
    pub can_defer_sync: bool,
    /// True if a later commit that frees space waits for this one, so that a nearly full disk should
    /// accept its values.
    pub may_use_reserve: bool,
    /// The store may delete the log entries before this index.
    pub compact_before: Index,
}

/// The strict-table state that a node loads from its store at startup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoredNode {
    /// The random id chosen when the strict store was created, see [`Member::store_id`].
    pub store_id: u64,
    /// The node's encoded bootstrap state, as written by [`StrictStoreRequest::SaveBootstrap`].
    pub bootstrap_record: Option<Bytes>,
    pub groups: Vec<StoredGroup>,
}

/// A request from the Raft groups to the node's store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictStoreRequest {
    /// Replaces the bootstrap record and creates the given groups with empty logs, in one durable
    /// transaction. Existing groups are unchanged.
    SaveBootstrap {
        bootstrap_record: Bytes,
        groups: Vec<(Partition, Membership)>,
        /// The version offset of the new groups, see [`StoredGroup::version_offset`].
        version_offset: u64,
    },
    Commit(Commit),
    /// Reads an item and, if a request id is given, the deduplication record of that request.
    Read {
        group: Partition,
        key: ItemKey,
        request_id: Option<StrictRequestId>,
    },
    /// Reads log entries for a lagging follower, starting at `from`: up to `max_bytes`, but at
    /// least one.
    ReadEntries {
        group: Partition,
        from: Index,
        max_bytes: usize,
    },
    /// Lists the items that expire next, starting at `from_us`, in microseconds since the Unix
    /// epoch.
    NextExpiries {
        from_us: u64,
        limit: usize,
    },
    /// Reads a snapshot page of up to `max_bytes`, with at least one row if any remains.
    ReadSnapshotPage {
        group: Partition,
        from: SnapshotCursor,
        max_bytes: usize,
    },
    /// Reloads the node's startup state, including all previously submitted changes.
    LoadNode,
    /// Lists up to `limit` item keys of the group, including the keys of corrupt rows.
    ListKeys {
        group: Partition,
        limit: usize,
    },
    /// Estimates the size of the group's rows. The estimate stops at `max_bytes`, which bounds its cost.
    EstimateSize {
        group: Partition,
        max_bytes: u64,
    },
    /// Checks a batch of the group's rows after this key, and returns the keys of the corrupt ones.
    FindCorruptRows {
        group: Partition,
        after: Option<ItemKey>,
    },
    /// Executes a range scan against one consistent snapshot of the store.
    Scan {
        group: Partition,
        scan: RangeScan,
    },
    /// Reads a table's changes after this version, or from the oldest change record.
    ReadChanges {
        group: Partition,
        table: TableId,
        after: Option<Version>,
        limit: u32,
        max_bytes: u32,
    },
    /// Deletes a batch of expired deduplication records and of change records of dropped tables.
    /// Needs no log entry.
    CollectGarbage,
}

/// The text that identifies a full disk in [`Rejection::Storage`]. Part of the wire format: release
/// 0.3 sends the same text.
const DISK_FULL_MESSAGE: &str =
    "the disk is full; reads continue, writes resume when space is available";

/// Why a [`StrictStoreRequest`] failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StorageError {
    /// The request hit corrupt data that cannot be repaired row by row. Converted from the store's
    /// [`StrictStoreReply::Unreadable`] reply.
    #[error("{0}")]
    Corrupt(String),
    /// The disk has no space for the write.
    #[error("{DISK_FULL_MESSAGE}")]
    Full,
    /// The node is stopping, which is not a fault.
    #[error("the store is closed, because the node is stopping")]
    Closed,
    /// The store could not execute the request for another reason.
    #[error("{0}")]
    Failed(String),
}

impl From<StorageError> for Rejection {
    fn from(error: StorageError) -> Self {
        Rejection::Storage(match error {
            StorageError::Full => StorageFailure::DiskFull,
            error => StorageFailure::Other(error.to_string()),
        })
    }
}

/// The cause of a [`Rejection::Storage`]. Encoded as its text, which is what all releases send.
#[derive(Clone, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum StorageFailure {
    #[error("{DISK_FULL_MESSAGE}")]
    DiskFull,
    #[error("{0}")]
    Other(String),
}

impl Serialize for StorageFailure {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_string().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StorageFailure {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ok(if text == DISK_FULL_MESSAGE { Self::DiskFull } else { Self::Other(text) })
    }
}

/// The outcome of a [`StrictStoreRequest`].
pub type StorageResult = Result<StrictStoreReply, StorageError>;

/// The store's reply to a [`StrictStoreRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictStoreReply {
    /// The reply to `SaveBootstrap` and `Commit`, and to `CollectGarbage` when no garbage remains.
    Done,
    /// The reply to `Read`. An expired item is still returned until its expiry is applied as a
    /// write.
    Item {
        item: Option<Item>,
        dedup_record: Option<DedupRecord>,
    },
    /// The reply to `ReadEntries`. Empty if the requested index has been compacted.
    Entries(Vec<Entry>),
    /// The reply to `NextExpiries`: items with their expiry times, earliest first.
    Expiries(Vec<(u64, Partition, ItemKey)>),
    SnapshotPage(Box<SnapshotPage>),
    Keys(Vec<ItemKey>),
    /// The reply to `EstimateSize`.
    SizeEstimate {
        group_bytes: u64,
        free_disk_bytes: u64,
    },
    /// The reply to `FindCorruptRows`: the corrupt keys, and the key after which to continue
    /// checking.
    CorruptRows {
        keys: Vec<ItemKey>,
        resume_after: Option<ItemKey>,
        /// The size of the keys and rows that were checked.
        bytes_read: u64,
        /// The size of the whole store, with all its groups.
        store_bytes: u64,
    },
    /// The reply to any read that hit locally corrupt data which other replicas can supply.
    Unreadable(String),
    /// The reply to a `Read` that hit corruption on the way to its row, which may itself be intact.
    Unreachable(String),
    StoredNode(Box<StoredNode>),
    ScanPage(RangeScanPage),
    /// The reply to `ReadChanges`. `None` if some change records after the cursor are no longer
    /// retained.
    Changes(Option<ChangeBatch>),
    /// The reply to `CollectGarbage` when more garbage may remain.
    MoreGarbage,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_encoded_as_the_text_of_earlier_releases() {
        let text = "the disk is full; reads continue, writes resume when space is available";
        let bytes = postcard::to_vec(text).unwrap();
        assert_eq!(postcard::from_bytes(&bytes), Ok(StorageFailure::DiskFull));
        assert_eq!(postcard::to_vec(&StorageFailure::DiskFull), Ok(bytes));
    }
}
