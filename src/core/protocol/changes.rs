//! The change feed of eventual tables: per-node change logs and consumer cursors.
//!
//! Each store file assigns a sequence number to every row change, whether it came from a client, a
//! peer or a transfer. A consumer reads each partition from one primary, and its cursor holds the
//! sequence numbers it has reached. The feed delivers states, not events, so several changes to an
//! item can be coalesced. (Compare CouchDB's changes feed and DynamoDB Streams, which need a
//! restart from zero or a second log to survive the loss of a node.)
//!
//! When anti-entropy finds two replicas equal, each records the other's log position
//! ([`LogSyncPoint`]). A consumer that fails over to another primary resumes from that sync point.
//!
//! A new replica's log has the transferred items, but not tombstones that were already purged.
//! Primaries therefore retain tombstones slightly longer than changes, and such a log is complete
//! only for a consumer that caught up within that period ([`CatchUpPoint`]).
//!
//! Guarantees: a cursor covers only committed changes. A consumer receives every change after its
//! cursor, even across failover, or the cursor is rejected as too old.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::layout::MAX_PARTITIONS;
use serde::{Deserialize, Serialize};

use crate::effect::PageItem;
use crate::machine::{Machine, io};
use crate::message::{MessageId, Rejection};
use crate::rpc::PeerRpc;
use crate::trees::ReplicationFactor;

/// Maximum number of items in a change feed page, which is built in memory.
pub const MAX_PAGE_ITEMS: u32 = 1_000;

/// How much longer tombstones are kept than a table's change log entries, in milliseconds. Half of
/// this margin covers change feed consumers that resume late, and half covers primaries that
/// receive a tombstone late.
pub const TOMBSTONE_EXTRA_RETENTION_MS: u64 = 10 * 60_000;

/// How far sequence numbers can be ahead of a correct cluster clock, which gossip adjusts slightly.
const MAX_SEQUENCE_LEAD: u64 = 1_000_000;

/// Limit on the sequence numbers that a log skips while the clock is behind it. Far more than the
/// changes that a consumer misses while it reconnects.
const MAX_SEQUENCE_SKIP: u64 = 1 << 32;

/// The change log entry for a row update.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeLogEntry {
    /// Sequence number within the store file that holds the partition.
    pub sequence: u64,
}

/// A position in one node's change log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ChangeLogPosition {
    /// Identifies the log. A store that may have lost data starts a log with a new id.
    pub log_id: u64,
    /// The sequence number of the last change record read from each store file. Partition `p` is in
    /// file `p % last_read_sequences.len()`.
    #[serde(rename = "sequences")]
    pub last_read_sequences: Vec<u64>,
}

impl ChangeLogPosition {
    /// Returns the last sequence number read from the partition's store file.
    pub fn sequence_for(&self, partition: Partition) -> u64 {
        let file_count = self.last_read_sequences.len().max(1);
        let sequence = self.last_read_sequences.get(partition.0 as usize % file_count);
        sequence.copied().unwrap_or_default()
    }
}

/// The point from which a primary reads its change log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ChangeLogStart {
    /// Start at the end of the log, returning only changes made after the request.
    Now,
    /// Start at the oldest retained change.
    Start,
    /// Start after this log position, which may refer to another node's change log.
    After(ChangeLogPosition),
}

/// A set of partitions, stored as sorted inclusive ranges.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct PartitionSet(Vec<(u32, u32)>);

impl PartitionSet {
    /// Returns whether the set contains `partition`.
    pub fn contains(&self, partition: Partition) -> bool {
        let index = self.0.partition_point(|(_, last_partition)| *last_partition < partition.0);
        let range = self.0.get(index);
        range.is_some_and(|(first_partition, _)| *first_partition <= partition.0)
    }

    /// Iterates over the partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Partition> + '_ {
        let ranges = self.0.iter();
        ranges.flat_map(|(first_partition, last_partition)| {
            (*first_partition..=*last_partition).map(Partition)
        })
    }

    /// Returns whether the set has no partitions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the ranges are sorted, disjoint and within `0..partitions`.
    pub fn is_valid_for(&self, partitions: u32) -> bool {
        let are_ranges_valid = self
            .0
            .iter()
            .all(|(first_partition, last_partition)| first_partition <= last_partition);
        let are_ranges_disjoint = self.0.is_sorted_by(|previous, next| previous.1 < next.0);
        are_ranges_valid
            && are_ranges_disjoint
            && self.0.last().is_none_or(|(_, last_partition)| *last_partition < partitions)
    }
}

impl FromIterator<Partition> for PartitionSet {
    /// Collects partitions, given in any order, into ranges.
    fn from_iter<I: IntoIterator<Item = Partition>>(partitions: I) -> Self {
        let mut ranges: Vec<(u32, u32)> = Vec::new();
        for Partition(partition) in partitions.into_iter().collect::<BTreeSet<_>>() {
            match ranges.last_mut() {
                Some((_, last_partition)) if *last_partition + 1 == partition => {
                    *last_partition = partition
                }
                _ => ranges.push((partition, partition)),
            }
        }
        PartitionSet(ranges)
    }
}

/// A request to read a primary's change log, sent by the node that serves a change feed consumer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeLogRead {
    pub table: TableId,
    pub partitions: PartitionSet,
    pub start: ChangeLogStart,
    /// When the consumer subscribed, in microseconds since the Unix epoch. A change log created
    /// before this time contains every write that the consumer needs.
    pub subscribed_at_us: u64,
    /// Whether the consumer caught up recently enough to have seen every tombstone that may have
    /// been purged. If false, the change log of a newly rebuilt replica may lack deletes that the
    /// consumer needs.
    pub is_within_retention: bool,
    /// Maximum number of items in the response.
    pub limit: u32,
}

/// The current state of a changed item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangedRow {
    pub key: ItemKey,
    pub state: StateHash,
    /// The primary's state of the item; empty if its tombstone was purged.
    pub set: SiblingSet,
}

/// A batch of consecutive changes from a primary's change log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeBatch {
    pub rows: Vec<ChangedRow>,
    /// The log position from which to resume.
    pub position: ChangeLogPosition,
    /// Whether the batch includes the last committed change.
    pub done: bool,
    /// The age of the oldest acknowledged write that the primary may lack, or 0 if it has all.
    pub replica_lag_ms: u64,
}

/// A request from the node that serves change feed consumers to a primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChangeLogRequest {
    /// Sent to fetch the next batch of changes.
    Read(ChangeLogRead),
    /// Sent periodically while consumers long-poll this table. The response has no rows, but its
    /// position advances with every change.
    Poll(TableId),
}

/// Identifies the consumers that wait for the response to a change log request.
#[derive(Clone, Debug)]
pub(super) enum ChangeLogCaller {
    /// The change feed consumers that wait for one shared read of a change log. Holds the id of
    /// that read.
    Consumers(u64),
    /// The consumers that long-poll this table.
    Poll(TableId),
}

impl PeerRpc for ChangeLogRequest {
    type Response = ChangeBatch;
    type Caller = ChangeLogCaller;

    fn is_well_formed(&self) -> bool {
        match self {
            ChangeLogRequest::Read(request) => request.partitions.is_valid_for(MAX_PARTITIONS),
            ChangeLogRequest::Poll(_) => true,
        }
    }

    fn is_response_well_formed(response: &ChangeBatch) -> bool {
        response.rows.iter().all(|row| row.set.is_well_formed())
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        match self {
            ChangeLogRequest::Read(request) => {
                machine.node_state.budget.on_request();
                let io = io!(machine);
                let lag_ms = machine.missed_writes.lag_ms(io, &request);
                machine.peer_requests.on_changes_request(io!(machine), sender, request, lag_ms);
            }
            ChangeLogRequest::Poll(table) => {
                machine.change_log.on_poll(io!(machine), sender, table)
            }
        }
    }

    fn on_response(
        machine: &mut Machine,
        caller: ChangeLogCaller,
        (from, _): (NodeId, MessageId),
        response: Result<ChangeBatch, Rejection>,
    ) {
        let (change_feed, io) = (&mut machine.change_feed, io!(machine));
        match caller {
            ChangeLogCaller::Consumers(fetch_id) => {
                change_feed.on_response(io, fetch_id, from, response)
            }
            ChangeLogCaller::Poll(table) => change_feed.on_poll_response(io, table, from, response),
        }
    }

    fn on_lost(machine: &mut Machine, caller: ChangeLogCaller, (from, _): (NodeId, MessageId)) {
        let (change_feed, io) = (&mut machine.change_feed, io!(machine));
        match caller {
            ChangeLogCaller::Consumers(fetch_id) => change_feed.on_lost(io, fetch_id, from),
            ChangeLogCaller::Poll(table) => {
                change_feed.on_poll_response(io, table, from, Err(Rejection::Overloaded))
            }
        }
    }
}

/// The change log positions of this node and a peer at a time when their replicas of a partition
/// were equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogSyncPoint {
    pub partition: Partition,
    pub class: ReplicationFactor,
    pub peer_sequence: u64,
    pub local_sequence: u64,
}

/// The change log retention settings for a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeRetention {
    /// The current time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// Retention per table, in microseconds. The store drops the changes of all other tables.
    pub retention_us_by_table: Vec<(TableId, u64)>,
    /// Whether to advance the change log's sequence numbers past `now_us`. Set at startup and for
    /// new tables, so that a disk restored from backup never reuses sequence numbers that consumers
    /// have already read.
    pub advances_sequence: bool,
}

impl ChangeRetention {
    /// Returns the sequence number to which a log that ends at `last_sequence` advances.
    ///
    /// If the clock is behind the log, it does not bound the numbers that a rollback has lost. The log
    /// then skips an arbitrary distance, so that a cursor from before the restore almost certainly
    /// precedes the new changes or lies beyond the end of the log, which readers detect.
    pub fn advance_sequence(&self, last_sequence: u64) -> u64 {
        if last_sequence > self.now_us.saturating_add(MAX_SEQUENCE_LEAD) {
            last_sequence + self.now_us % MAX_SEQUENCE_SKIP
        } else {
            last_sequence.max(self.now_us)
        }
    }
}

/// A change feed consumer's position: the source node and log position for each partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ChangeFeedCursor {
    /// When the consumer subscribed; see [`ChangeLogRead::subscribed_at_us`].
    pub subscribed_at_us: u64,
    pub sources: Vec<CursorSource>,
}

/// The partitions that a consumer reads from one node, and its position in that node's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CursorSource {
    pub node: NodeId,
    pub partitions: PartitionSet,
    pub position: ChangeLogPosition,
    pub caught_up: CatchUpPoint,
}

/// The time and layout version at which a consumer was last fully caught up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct CatchUpPoint {
    /// Cluster time, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The version of the layout (partition assignment) that reads used when the consumer was last
    /// caught up.
    pub layout_version: u64,
}

impl CatchUpPoint {
    /// Returns whether a consumer resuming at `now` caught up recently enough to have seen every
    /// purged tombstone. Returns `None` if the consumer cannot resume at all, because the retention
    /// period has passed and the partition layout has changed since.
    pub fn is_within_retention(&self, now: CatchUpPoint, retention_ms: u64) -> Option<bool> {
        let max_lag_us =
            retention_ms.saturating_add(TOMBSTONE_EXTRA_RETENTION_MS / 2).saturating_mul(1_000);
        if self.at_us.saturating_add(max_lag_us) >= now.at_us {
            Some(true)
        } else {
            (self.layout_version == now.layout_version).then_some(false)
        }
    }
}

/// The point from which a consumer reads the change feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeFeedStart {
    /// Start at the end of the feed, returning only changes made after the request.
    Now,
    /// Start at the oldest retained change.
    Start,
    After(ChangeFeedCursor),
}

/// A consumer's request for a page of the change feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeFeedRequest {
    pub table: TableId,
    pub start: ChangeFeedStart,
    /// Maximum number of items, in `0..=`[`MAX_PAGE_ITEMS`].
    pub limit: u32,
    /// Long-poll timeout: how long to wait for the first change.
    pub wait_ms: u64,
    /// Whether to return an eventual table's sibling sets unmerged, including tombstones.
    pub raw: bool,
}

/// A page of the change feed, with each changed item in its current state.
#[derive(Clone, PartialEq, Debug)]
pub struct ChangeFeedPage {
    /// The changed items. Deleted items are [`Response::Absent`](crate::message::Response::Absent).
    pub items: Vec<PageItem>,
    /// The cursor for the next page.
    pub cursor: ChangeFeedCursor,
    /// Whether more changes are already available.
    pub has_more: bool,
    /// The highest [`ChangeBatch::replica_lag_ms`] of the primaries that were read.
    pub replica_lag_ms: u64,
}

impl ChangeFeedCursor {
    /// Returns whether the cursor lists each partition in `0..partitions` exactly once.
    pub fn covers_all_partitions(&self, partitions: u32) -> bool {
        let listed_partitions = self.sources.iter();
        let listed_partitions = listed_partitions.flat_map(|source| source.partitions.iter());
        let are_sources_valid =
            self.sources.iter().all(|source| source.partitions.is_valid_for(partitions));
        let mut seen_partitions = BTreeSet::new();
        are_sources_valid
            && { listed_partitions }.all(|partition| seen_partitions.insert(partition))
            && { seen_partitions.len() == partitions as usize }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn partition_set_contains_exactly_the_inserted_partitions(
            expected in prop::collection::btree_set(0u32..40, 0..40),
        ) {
            let partitions: PartitionSet = expected.iter().rev().copied().map(Partition).collect();
            let visited: BTreeSet<u32> = partitions.iter().map(|partition| partition.0).collect();
            prop_assert_eq!(&visited, &expected);
            for partition in 0..41 {
                prop_assert_eq!(partitions.contains(Partition(partition)), expected.contains(&partition));
            }
            prop_assert!(partitions.is_valid_for(40));
            prop_assert_eq!(partitions.is_valid_for(39), !expected.contains(&39));
        }
    }

    #[test]
    fn cursor_must_list_each_partition_once() {
        let source = |ranges: &[(u32, u32)]| CursorSource {
            node: NodeId(1),
            partitions: PartitionSet(ranges.to_vec()),
            position: ChangeLogPosition::default(),
            caught_up: CatchUpPoint::default(),
        };
        let make_cursor =
            |source: Vec<CursorSource>| ChangeFeedCursor { subscribed_at_us: 0, sources: source };
        assert!(
            make_cursor(vec![source(&[(0, 1), (3, 3)]), source(&[(2, 2)])])
                .covers_all_partitions(4)
        );
        assert!(
            !make_cursor(vec![source(&[(0, 1), (3, 3)])]).covers_all_partitions(4),
            "a partition is missing"
        );
        assert!(!make_cursor(vec![source(&[(0, 3)]), source(&[(2, 2)])]).covers_all_partitions(4));
        assert!(!make_cursor(vec![source(&[(0, u32::MAX)])]).covers_all_partitions(4));
        assert!(
            !make_cursor(vec![source(&[(2, 3), (0, 1)])]).covers_all_partitions(4),
            "out of order"
        );
    }
}
