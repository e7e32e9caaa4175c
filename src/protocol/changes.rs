//! Which items changed, and in what order: the logs that nodes keep for tables that ask for it.
//!
//! Each file of a node's store numbers the changes of its rows, whether a client, a peer or a
//! transfer brought them. A reader of changes follows one owner of each partition, and its cursor
//! holds the numbers up to which it has read. It gets states and not events: an item that changed
//! twice comes once. (Compare CouchDB's changes feed and DynamoDB's streams; neither outlives the
//! node that it is read from without a start from zero or a second log.)
//!
//! When two owners compare their trees and find a partition alike, each notes how far the other's
//! log had come ([`Agreed`]). A reader that loses its owner goes on from there at another owner.
//!
//! A log that began empty got the existing items by transfer, but no deletion that had been
//! forgotten before. So owners keep the deletions of a table for as long as its changes and a
//! little longer, and such a log counts as complete only for a reader that had read everything
//! within that time ([`Seen`]).
//!
//! Promises: a place covers only committed changes; a reader gets every change that follows its
//! place in the log of an owner, or of another owner that agreed with it, or its place is refused
//! as too old.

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

/// The most items that a page of changes has, because the node makes the page in memory.
pub const MAX_ITEMS: u32 = 1_000;

/// How much longer than its table's changes a deletion is kept, in milliseconds. Half of it is for
/// readers that waited before they came back with their cursor, half for owners that learn late of
/// the deletion.
pub const LATE_MS: u64 = 10 * 60_000;

/// A change of a row, as the log holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Logged {
    /// Its number in the partition's file.
    pub sequence: u64,
    /// When the item ends by itself.
    pub ends: Ends,
}

/// How far a reader has read a node's log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Reached {
    /// The log's id. A store that may have forgotten something begins another log.
    pub log: u64,
    /// The last number that was read in each file of the store. The partition's number modulo the
    /// number of files says in which file it lies.
    pub after: Vec<u64>,
}

impl Reached {
    /// The number up to which this partition was read.
    pub fn of(&self, partition: Partition) -> u64 {
        let files = self.after.len().max(1);
        let place = self.after.get(partition.0 as usize % files);
        place.copied().unwrap_or_default()
    }
}

/// Where an owner begins to read its log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum From {
    /// With changes that are made after the request.
    Now,
    /// With the oldest change that the owner keeps.
    Start,
    /// Behind this place, which may be one in another node's log.
    After(Reached),
}

/// A set of partitions, as ranges from a first one to a last one, in order.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Partitions(Vec<(u32, u32)>);

impl Partitions {
    /// Whether the partition is in the set.
    pub fn contain(&self, partition: Partition) -> bool {
        let place = self.0.partition_point(|(_, last)| *last < partition.0);
        let stretch = self.0.get(place);
        stretch.is_some_and(|(first, _)| *first <= partition.0)
    }

    /// Each partition of the set.
    pub fn iter(&self) -> impl Iterator<Item = Partition> + '_ {
        let stretches = self.0.iter();
        stretches.flat_map(|(first, last)| (*first..=*last).map(Partition))
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all partitions are below this number, and none is named twice.
    pub fn are_below(&self, partitions: u32) -> bool {
        let are_sound = self.0.iter().all(|(first, last)| first <= last);
        let are_apart = self.0.is_sorted_by(|one, next| one.1 < next.0);
        are_sound && are_apart && self.0.last().is_none_or(|(_, last)| *last < partitions)
    }
}

impl FromIterator<Partition> for Partitions {
    /// Takes the partitions in any order.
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

/// The node that serves a reader of changes asks an owner what changed in these partitions of a
/// table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ask {
    pub table: TableId,
    pub partitions: Partitions,
    pub from: From,
    /// When the reader began, in microseconds since the Unix epoch. The reader must get what was
    /// written since: a log that began earlier has all of that.
    pub since_us: u64,
    /// Whether the reader has seen all deletions that owners may have forgotten. If not, a log that
    /// begins with transferred items lacks some of them.
    pub is_recent: bool,
    /// How many items the answer may have.
    pub limit: u32,
}

/// An item that changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    pub key: ItemKey,
    pub state: StateHash,
    /// What the owner holds of the item; empty if it has forgotten the item's deletion.
    pub set: SiblingSet,
}

/// An owner's answer: the changes that follow a place in its log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stretch {
    pub rows: Vec<Row>,
    /// The place from which to go on.
    pub reached: Reached,
    /// Whether the owner had committed no further changes.
    pub done: bool,
}

/// What the node that serves a reader of changes asks an owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Question {
    /// Which items changed?
    Read(Ask),
    /// Did any item of this table change? The node asks this again and again while readers wait.
    /// The answer has no rows; its place differs after each change.
    Peek(TableId),
}

/// The part of a node that waits for the answer.
#[derive(Clone, Debug)]
pub(super) enum Asker {
    /// The readers for which the question with this number was asked.
    Readers(u64),
    /// The readers that wait for a change of this table.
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

/// The logs of two owners at a moment when their rows of a partition were the same: `mine` is the
/// number of the last change in this node's log, `theirs` in the other's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Agreed {
    pub partition: Partition,
    pub class: Class,
    pub theirs: u64,
    pub mine: u64,
}

/// How a store keeps the changes of its tables.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The tables whose changes the store keeps, and for how long, in microseconds. It drops the
    /// changes of all other tables.
    pub tables: Vec<(TableId, u64)>,
    /// Whether the node has just started, or these tables are new. Later changes then get numbers
    /// above `now_us`. A disk that was put back may not know it, and readers would skip whatever
    /// got the numbers that they have passed.
    pub begins: bool,
}

/// Where a reader is: which node it follows for which partitions, and how far it has read there.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Cursor {
    /// See [`Ask::since_us`].
    pub since_us: u64,
    pub followed: Vec<Followed>,
}

/// Partitions that a reader reads from one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Followed {
    pub node: NodeId,
    pub partitions: Partitions,
    pub reached: Reached,
    pub seen: Seen,
}

/// When a reader had read all changes, and under which layout.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Seen {
    /// In microseconds since the Unix epoch, by the members' shared time.
    pub at_us: u64,
    /// The layout's version.
    pub layout: u64,
}

impl Seen {
    /// Whether a reader that comes back at `now` has missed no deletion that owners have forgotten,
    /// see [`Ask::is_recent`]. None if it cannot go on: it was away for too long and the layout
    /// changed meanwhile, so any owner may have been none for a time.
    pub fn is_recent(&self, now: Seen, kept_ms: u64) -> Option<bool> {
        let late_us = kept_ms.saturating_add(LATE_MS / 2).saturating_mul(1_000);
        match self.at_us.saturating_add(late_us) >= now.at_us {
            true => Some(true),
            false => (self.layout == now.layout).then_some(false),
        }
    }
}

/// Where a reader of changes begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Begin {
    /// With changes that are made after the question.
    Now,
    /// With the oldest change that owners keep.
    Start,
    After(Cursor),
}

/// What a reader of changes asks of its node; see `protocol/pages/change_readers.rs`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesAsk {
    pub table: TableId,
    pub begin: Begin,
    /// How many items there are at most, `0..=`[`MAX_ITEMS`].
    pub limit: u32,
    /// How long to wait for a first change.
    pub wait_ms: u64,
}

/// Items that changed, each in its present state.
#[derive(Clone, PartialEq, Debug)]
pub struct Changes {
    /// Deleted ones are [`Response::Absent`](super::message::Response::Absent).
    pub items: Vec<PageItem>,
    /// Where the reader goes on.
    pub cursor: Cursor,
    /// Whether more changes were there already.
    pub more: bool,
}

impl Cursor {
    /// Whether the cursor names each of this many partitions exactly once.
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
