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

use serde::{Deserialize, Serialize};

use super::effect::PageItem;
use super::expiry::Ends;
use super::id::{ItemKey, NodeId, Partition, TableId};
use super::layout::MAX_PARTITIONS;
use super::machine::{Machine, io};
use super::message::{MessageId, Refusal};
use super::questions::Inquiry;
use super::siblings::{SiblingSet, StateHash};
use super::trees::Class;

/// Maximum number of items in a change feed page, which is built in memory.
pub const MAX_ITEMS: u32 = 1_000;

/// How much longer tombstones are retained than a table's changes, in milliseconds. Half allows for
/// consumers that resume late, and half for primaries that receive the tombstone late.
pub const LATE_MS: u64 = 10 * 60_000;

/// The change log entry for a row update.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Logged {
    /// Sequence number within the store file that holds the partition.
    pub sequence: u64,
    /// The item's expiry times.
    pub ends: Ends,
}

/// A position in one node's change log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Reached {
    /// Identifies the log. A store that may have lost data starts a log with a new id.
    pub log: u64,
    /// The last sequence number read from each store file. Partition `p` is in file `p %
    /// sequences.len()`.
    pub after: Vec<u64>,
}

impl Reached {
    /// Returns the last sequence number read from the partition's store file.
    pub fn of(&self, partition: Partition) -> u64 {
        let files = self.after.len().max(1);
        let place = self.after.get(partition.0 as usize % files);
        place.copied().unwrap_or_default()
    }
}

/// The point from which a primary reads its change log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum From {
    /// Only changes made after the request.
    Now,
    /// The oldest retained change.
    Start,
    /// After this position, which may refer to another node's log.
    After(Reached),
}

/// A set of partitions, stored as sorted inclusive ranges.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Partitions(Vec<(u32, u32)>);

impl Partitions {
    /// Returns whether the set contains `partition`.
    pub fn contain(&self, partition: Partition) -> bool {
        let place = self.0.partition_point(|(_, last)| *last < partition.0);
        let stretch = self.0.get(place);
        stretch.is_some_and(|(first, _)| *first <= partition.0)
    }

    /// Iterates over the partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Partition> + '_ {
        let stretches = self.0.iter();
        stretches.flat_map(|(first, last)| (*first..=*last).map(Partition))
    }

    /// Returns whether the set has no partitions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the ranges are sorted, disjoint and within `0..partitions`.
    pub fn are_below(&self, partitions: u32) -> bool {
        let are_sound = self.0.iter().all(|(first, last)| first <= last);
        let are_apart = self.0.is_sorted_by(|one, next| one.1 < next.0);
        are_sound && are_apart && self.0.last().is_none_or(|(_, last)| *last < partitions)
    }
}

impl FromIterator<Partition> for Partitions {
    /// Collects partitions, given in any order, into ranges.
    fn from_iter<I: IntoIterator<Item = Partition>>(partitions: I) -> Self {
        let mut stretches: Vec<(u32, u32)> = Vec::new();
        for Partition(partition) in partitions.into_iter().collect::<BTreeSet<_>>() {
            match stretches.last_mut() {
                Some((_, last)) if *last + 1 == partition => *last = partition,
                _ => stretches.push((partition, partition)),
            }
        }
        Partitions(stretches)
    }
}

/// A request to read a primary's change log, sent by the node that serves a change feed consumer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ask {
    pub table: TableId,
    pub partitions: Partitions,
    pub from: From,
    /// When the consumer subscribed, in microseconds since the Unix epoch. It must receive all
    /// later writes, so any log created before this time is complete for it.
    pub since_us: u64,
    /// Whether the consumer has already seen all tombstones that may have been purged. If not, a
    /// log that was populated by a transfer may be missing deletes.
    pub is_recent: bool,
    /// Maximum number of items in the response.
    pub limit: u32,
}

/// The current state of a changed item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    pub key: ItemKey,
    pub state: StateHash,
    /// The primary's state of the item; empty if its tombstone was purged.
    pub set: SiblingSet,
}

/// A batch of consecutive changes from a primary's change log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stretch {
    pub rows: Vec<Row>,
    /// The log position from which to resume.
    pub reached: Reached,
    /// Whether the batch includes the last committed change.
    pub done: bool,
}

/// A request from the node that serves change feed consumers to a primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Question {
    /// Sent to fetch the next batch of changes.
    Read(Ask),
    /// Sent periodically while consumers long-poll this table. The response has no rows, but its
    /// position advances with every change.
    Peek(TableId),
}

/// Identifies the consumers that wait for the response to a change log request.
#[derive(Clone, Debug)]
pub(super) enum Asker {
    /// The consumers that share the fetch with this id.
    Readers(u64),
    /// The consumers that long-poll this table.
    Peek(TableId),
}

impl Inquiry for Question {
    type Answer = Stretch;
    type Asker = Asker;

    fn is_well_formed(&self) -> bool {
        match self {
            Question::Read(ask) => ask.partitions.are_below(MAX_PARTITIONS),
            Question::Peek(_) => true,
        }
    }

    fn is_sound(answer: &Stretch) -> bool {
        answer.rows.iter().all(|row| row.set.is_well_formed())
    }

    fn answer(self, machine: &mut Machine, asker: (NodeId, MessageId)) {
        match self {
            Question::Read(ask) => {
                machine.desk.budget.on_request();
                machine.peer_requests.on_follow(io!(machine), asker, ask);
            }
            Question::Peek(table) => machine.change_log.on_peek(io!(machine), asker, table),
        }
    }

    fn on_answer(
        machine: &mut Machine,
        asker: Asker,
        (from, _): (NodeId, MessageId),
        answer: Result<Stretch, Refusal>,
    ) {
        let (change_readers, io) = (&mut machine.change_readers, io!(machine));
        match asker {
            Asker::Readers(number) => change_readers.on_answer(io, number, from, answer),
            Asker::Peek(table) => change_readers.on_peeked(io, table, from, answer),
        }
    }

    fn on_lost(machine: &mut Machine, asker: Asker, (from, _): (NodeId, MessageId)) {
        let (change_readers, io) = (&mut machine.change_readers, io!(machine));
        match asker {
            Asker::Readers(number) => change_readers.on_lost(io, number, from),
            Asker::Peek(table) => {
                change_readers.on_peeked(io, table, from, Err(Refusal::Overloaded))
            }
        }
    }
}

/// The change log positions of this node and a peer at a time when their replicas of a partition
/// were equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Agreed {
    pub partition: Partition,
    pub class: Class,
    pub theirs: u64,
    pub mine: u64,
}

/// The change log retention settings for a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The current time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// Retention per table, in microseconds. The store drops the changes of all other tables.
    pub tables: Vec<(TableId, u64)>,
    /// Whether to advance sequence numbers past `now_us`. Set at startup and for new tables: a
    /// restored disk could otherwise reuse numbers that consumers have already passed.
    pub begins: bool,
}

/// A change feed consumer's position: the source node and log position for each partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Cursor {
    /// When the consumer subscribed; see [`ChangeLogRead::subscribed_at_us`].
    pub since_us: u64,
    pub followed: Vec<Followed>,
}

/// The partitions that a consumer reads from one node, and its position in that node's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Followed {
    pub node: NodeId,
    pub partitions: Partitions,
    pub reached: Reached,
    pub seen: Seen,
}

/// The time and layout version at which a consumer was last fully caught up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Seen {
    /// Cluster time, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The version of the layout that reads used at that time.
    pub layout: u64,
}

impl Seen {
    /// Returns whether a consumer that resumes at `now` cannot have missed a purged tombstone; see
    /// [`ChangeLogRead::is_within_retention`]. Returns `None` if it cannot resume at all: the
    /// retention has passed and the layout has changed, so any primary's log may have gaps.
    pub fn is_recent(&self, now: Seen, kept_ms: u64) -> Option<bool> {
        let late_us = kept_ms.saturating_add(LATE_MS / 2).saturating_mul(1_000);
        match self.at_us.saturating_add(late_us) >= now.at_us {
            true => Some(true),
            false => (self.layout == now.layout).then_some(false),
        }
    }
}

/// The point from which a consumer reads the change feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Begin {
    /// Only changes made after the request.
    Now,
    /// The oldest retained change.
    Start,
    After(Cursor),
}

/// A consumer's request for a page of the change feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesAsk {
    pub table: TableId,
    pub begin: Begin,
    /// Maximum number of items, in `0..=`[`MAX_PAGE_ITEMS`].
    pub limit: u32,
    /// Long-poll timeout: how long to wait for the first change.
    pub wait_ms: u64,
}

/// A page of the change feed, with each changed item in its current state.
#[derive(Clone, PartialEq, Debug)]
pub struct Changes {
    /// The changed items. Deleted items are [`Response::Absent`](super::message::Response::Absent).
    pub items: Vec<PageItem>,
    /// The cursor for the next page.
    pub cursor: Cursor,
    /// Whether more changes are already available.
    pub more: bool,
}

impl Cursor {
    /// Returns whether the cursor lists each partition in `0..partitions` exactly once.
    pub fn is_whole(&self, partitions: u32) -> bool {
        let all = self.followed.iter();
        let all = all.flat_map(|followed| followed.partitions.iter());
        let are_sound =
            self.followed.iter().all(|followed| followed.partitions.are_below(partitions));
        let mut found = BTreeSet::new();
        are_sound && { all }.all(|partition| found.insert(partition)) && {
            found.len() == partitions as usize
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn partitions_are_those_that_were_put_in(
            wanted in prop::collection::btree_set(0u32..40, 0..40),
        ) {
            let partitions: Partitions = wanted.iter().rev().copied().map(Partition).collect();
            let found: BTreeSet<u32> = partitions.iter().map(|partition| partition.0).collect();
            prop_assert_eq!(&found, &wanted);
            for partition in 0..41 {
                prop_assert_eq!(partitions.contain(Partition(partition)), wanted.contains(&partition));
            }
            prop_assert!(partitions.are_below(40));
            prop_assert_eq!(partitions.are_below(39), !wanted.contains(&39));
        }
    }

    #[test]
    fn a_cursor_names_each_partition_once() {
        let followed = |stretches: &[(u32, u32)]| Followed {
            node: NodeId(1),
            partitions: Partitions(stretches.to_vec()),
            reached: Reached::default(),
            seen: Seen::default(),
        };
        let of = |followed: Vec<Followed>| Cursor { since_us: 0, followed };
        assert!(of(vec![followed(&[(0, 1), (3, 3)]), followed(&[(2, 2)])]).is_whole(4));
        assert!(!of(vec![followed(&[(0, 1), (3, 3)])]).is_whole(4), "one is missing");
        assert!(!of(vec![followed(&[(0, 3)]), followed(&[(2, 2)])]).is_whole(4));
        assert!(!of(vec![followed(&[(0, u32::MAX)])]).is_whole(4));
        assert!(!of(vec![followed(&[(2, 3), (0, 1)])]).is_whole(4), "out of order");
    }
}
