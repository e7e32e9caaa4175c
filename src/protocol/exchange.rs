//! Exchange: two replicas of a partition find out where they differ and sync that, both ways
//! (Dynamo, section 4.7; Cassandra calls it repair, Riak active anti-entropy).
//!
//! ```text
//! a ── Roots: of every partition that both own ──────▶ b   one message a round
//! a ◀─ which of them differ ────────────────────────── b
//! a ── Branches: sums below the nodes that differ ───▶ b   once a level
//! a ◀─ which of those differ ───────────────────────── b
//! a ── Compare: keys and hashes in those buckets ────▶ b
//! a ◀─ rows that a lacks or has otherwise; what b wants b
//! a ── Give: those ──────────────────────────────────▶ b
//! ```
//!
//! A replica that has far fewer items than the peer skips the descent and asks for the rows in the
//! order of their keys (`Pull`); the descent that follows finds what the pull left out. The same
//! session fills a node that joins or was wiped.
//!
//! Promises: a session that ends complete has fetched everything that the peer held when it began,
//! and has given the peer what it lacked; partitions that agree cost only the comparison of sums; a
//! session asks one thing at a time, moves a bounded number of bytes at once, rests between, and
//! ends when an answer is overdue. It keeps no state beyond its end: the next session finds what is
//! left.

mod session;
use serde::{Deserialize, Serialize};

use super::changes::Agreed;
use super::id::{ItemKey, NodeId, Partition, TableId};
use super::machine::{Machine, io};
use super::merkle::Sum;
use super::message::{MessageId, Refusal};
use super::questions::Inquiry;
use super::repair::rounds::SessionId;
use super::siblings::{SiblingSet, StateHash};
use super::trees::{Class, Trees};
use crate::format;
pub use session::{Action, Session};

/// How many nodes of a tree one message compares: 64 times 16 sums are 16 KiB.
pub const MAX_BRANCHES: usize = 64;
/// How many buckets one message compares.
pub const MAX_BUCKETS: usize = 256;
/// How many leaves one message compares: some 25 KB with ordinary keys, 2.6 MB with the longest.
pub const MAX_LEAVES: usize = 512;
/// About how many bytes of values travel in one message. The last row may exceed it.
pub const MAX_BATCH_BYTES: usize = 1 << 20;
/// How many rows travel in one message.
pub const MAX_BATCH_ROWS: usize = 512;
/// About how many bytes a session moves in a second; `MAX_SESSIONS` says how many sessions there
/// are. Together they fill a network of 256 Mbit/s and leave most of a disk to clients.
pub const BYTES_PER_SECOND: u64 = 8 << 20;
/// How long an answer may take before the session counts as failed.
pub const ANSWER_TIMEOUT_MS: u64 = 10_000;

/// A partition and class in which this node's tree differs from a peer's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Difference {
    pub peer: NodeId,
    pub partition: Partition,
    pub class: Class,
}

impl Difference {
    /// The difference from this peer in this partition and class.
    pub fn new(peer: NodeId, partition: Partition, class: Class) -> Self {
        Difference { peer, partition, class }
    }
}

/// The root of one of a node's Merkle trees.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Root {
    pub partition: Partition,
    pub class: Class,
    pub sum: Sum,
}

/// How far a node's log of changes had come when its trees were compared; see
/// [`changes`](super::changes).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogReached {
    pub log: u64,
    /// The number of the last change in each partition, in the order of the roots.
    pub sequences: Vec<u64>,
}

/// The result of comparing a root with the receiver's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RootVerdict {
    Same,
    /// The roots differ. The receiver's tree has this many items.
    Differs {
        items: u64,
    },
    /// The receiver has not built its tree yet.
    Unknown,
}

/// What owners ask one another to keep or make their copies alike.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Sent to a peer once a round: which of these trees differ from the receiver's? All have this
    /// width.
    Roots {
        width: u32,
        roots: Vec<Root>,
        /// How far the sender's log of changes has come in each tree, if it keeps one.
        #[serde(
            skip_serializing_if = "format::before::<4, _>",
            deserialize_with = "format::since::<4, _, _>"
        )]
        reached: Option<LogReached>,
    },
    /// Sent by a session that descends the trees: which children of these nodes differ? `nodes` are
    /// places in this level, each with the sums of its children.
    Branches { partition: Partition, class: Class, level: u32, nodes: Vec<(u32, Vec<Sum>)> },
    /// Sent by a session at the end of its descent. `leaves` are all items that the sender holds in
    /// these buckets: which of them does the receiver hold otherwise, or lack, and which others
    /// does it have?
    Compare {
        partition: Partition,
        class: Class,
        width: u32,
        buckets: Vec<u32>,
        leaves: Vec<(ItemKey, StateHash)>,
    },
    /// Sent by a session of a node that lacks most of a partition: the rows after this key, in
    /// order.
    Pull { partition: Partition, class: Class, after: Option<ItemKey> },
    /// Sent by a session: rows that the receiver wants. It syncs them into its store durably.
    Give { partition: Partition, rows: Vec<(ItemKey, SiblingSet)> },
    /// Sent before a node drops strays, which are items that it does not own: which of these states
    /// does the receiver, an owner, not hold exactly so?
    Holds { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// Sent by the node that wants to reap tombstones: does the receiver have anything that could
    /// bring back what these tombstones deleted? `layout` is the version of the sender's layout,
    /// and `aged_ms` says how long ago the sender's first ballot about them was, 0 in the first
    /// one.
    Vote {
        partition: Partition,
        class: Class,
        layout: u64,
        aged_ms: u64,
        items: Vec<(ItemKey, StateHash)>,
    },
    /// Sent after all ballots agreed: forget these tombstones where their state is still the same.
    Reap { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// The rows of one table after this key, in order: with `singles` all of them, else only those
    /// that have more than one version. The sender shows them and does not store them. Only nodes
    /// of 0.1 ask this; later ones send [`scan::Ask`](super::scan::Ask).
    Survey { table: TableId, partition: Partition, after: Option<ItemKey>, singles: bool },
    /// Sent by the owner that wants to remove expired items: which of these items does the receiver
    /// hold exactly so, and have they ended by its own clock? The answer is a [`Answer::Vote`].
    Ended {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        partition: Partition,
        items: Vec<(ItemKey, StateHash)>,
    },
}

/// The answers, in the order of the questions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The verdict about each root, in the order of the question.
    Roots(Vec<RootVerdict>),
    /// The children that differ, by their place in their level.
    Branches(Vec<u32>),
    /// The answer to a `Compare`.
    Compared {
        /// The sender's leaves that the receiver wants, by their place in the question.
        wants: Vec<u32>,
        /// The rows that the sender lacks or holds otherwise.
        rows: Vec<(ItemKey, SiblingSet)>,
        /// Whether more such rows exist than fit into the answer.
        more: bool,
    },
    /// The answer to a `Pull`.
    Pulled {
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The key after which the next `Pull` goes on; none when these were the last rows.
        next: Option<ItemKey>,
    },
    /// The rows are stored.
    Given,
    /// The items that the receiver holds otherwise or not at all, by their place in the question.
    Lacking(Vec<u32>),
    /// The answer to a `Vote` or an `Ended`.
    Vote {
        /// Whether the receiver has nothing that could bring an item back.
        clean: bool,
        /// From an owner: the items that it holds exactly so, by their place in the question.
        same: Vec<u32>,
    },
    /// The tombstones are forgotten.
    Reaped,
    /// The answer to a `Survey`.
    Surveyed {
        /// How many of the table's items the receiver went through.
        scanned: u64,
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The key after which the next `Survey` goes on; none when these were the last rows.
        next: Option<ItemKey>,
    },
    /// The answer to `Roots` in place of [`Answer::Roots`], where both nodes keep a log of changes.
    RootsReached {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        verdicts: Vec<RootVerdict>,
        reached: LogReached,
    },
}

/// The part of a node that waits for the answer to an [`Ask`].
#[derive(Clone, Debug)]
pub(super) enum Asker {
    /// The rounds, which compare the roots of trees.
    Roots,
    /// An exchange session.
    Session(SessionId),
    /// A step of the sweep of strays.
    Sweep(u64),
    /// A ballot about tombstones.
    Ballot(u64),
    /// A batch of expired items that are being removed.
    Expiring(u64),
    /// A comparison of the sums of a partition.
    Sums(u64),
}

impl Inquiry for Ask {
    type Answer = Answer;
    type Asker = Asker;

    fn is_well_formed(&self) -> bool {
        match self {
            Ask::Give { rows, .. } => rows.iter().all(|(_, set)| set.is_well_formed()),
            Ask::Roots { .. }
            | Ask::Branches { .. }
            | Ask::Compare { .. }
            | Ask::Pull { .. }
            | Ask::Holds { .. }
            | Ask::Vote { .. }
            | Ask::Reap { .. }
            | Ask::Survey { .. }
            | Ask::Ended { .. } => true,
        }
    }

    fn is_sound(answer: &Answer) -> bool {
        match answer {
            Answer::Compared { rows, .. }
            | Answer::Pulled { rows, .. }
            | Answer::Surveyed { rows, .. } => rows.iter().all(|(_, set)| set.is_well_formed()),
            Answer::Roots(_)
            | Answer::Branches(_)
            | Answer::Given
            | Answer::Lacking(_)
            | Answer::Vote { .. }
            | Answer::Reaped
            | Answer::RootsReached { .. } => true,
        }
    }

    fn answer(self, machine: &mut Machine, asker: (NodeId, MessageId)) {
        let (items, exchange) = (&machine.items, &machine.exchange);
        let (intake, sweep) = (&machine.intake, &machine.sweep);
        let is_unsettled = |partition: Partition, old_ms: Option<u64>| {
            let lingers = |old_ms: u64| {
                items.has_since(partition, old_ms)
                    || exchange.has_since(partition, old_ms)
                    || intake.has_since(partition, old_ms)
            };
            sweep.is_at(partition) || old_ms.is_some_and(lingers)
        };
        let trees = machine.tree_builder.trees();
        machine.peer_requests.on_ask(io!(machine), trees, asker, self, is_unsettled);
    }

    fn on_answer(
        machine: &mut Machine,
        asker: Asker,
        (from, id): (NodeId, MessageId),
        answer: Answered,
    ) {
        let trees = machine.tree_builder.trees();
        let io = io!(machine);
        match asker {
            Asker::Roots => machine.exchange.on_roots(io, trees, id, answer),
            Asker::Session(session) => machine.exchange.on_answer(io, trees, session, answer),
            Asker::Sweep(step) => machine.sweep.on_answer(io, step, answer),
            Asker::Ballot(ballot) => machine.reaper.on_answer(io, ballot, from, answer),
            Asker::Expiring(batch) => machine.expired_items.on_answer(io, batch, from, answer),
            Asker::Sums(number) => machine.sum_readers.on_answer(io, number, answer),
        }
    }

    fn on_lost(machine: &mut Machine, asker: Asker, (from, id): (NodeId, MessageId)) {
        let io = io!(machine);
        match asker {
            Asker::Roots => machine.exchange.on_roots_lost(io, id),
            Asker::Session(session) => machine.exchange.on_lost(io, session),
            Asker::Sweep(step) => machine.sweep.on_lost(io, step),
            Asker::Ballot(ballot) => machine.reaper.on_lost(ballot),
            Asker::Expiring(batch) => machine.expired_items.on_lost(io, batch, from),
            Asker::Sums(number) => machine.sum_readers.on_lost(io, number),
        }
    }
}

/// An answer, or the reason why there is none.
pub type Answered = Result<Answer, Refusal>;

/// About how many bytes these rows take.
pub fn bytes_of(rows: &[(ItemKey, SiblingSet)]) -> u64 {
    rows.iter().map(|(key, set)| bytes_of_row(key, set)).sum()
}

/// About how many bytes this row takes.
pub fn bytes_of_row(key: &ItemKey, set: &SiblingSet) -> u64 {
    /// The dots, contexts and lengths of a row.
    const OVERHEAD_BYTES: u64 = 128;
    let values = set
        .siblings()
        .map(|(_, version)| version.value.as_ref().map_or(0, bytes::Bytes::len) as u64);
    key.as_bytes().len() as u64 + OVERHEAD_BYTES + values.sum::<u64>()
}

/// Compares the nodes of a peer's tree with this node's: the children whose sums differ. None when
/// this node has not built its tree.
pub fn differing_children(
    trees: &Trees,
    partition: Partition,
    class: Class,
    level: u32,
    nodes: &[(u32, Vec<Sum>)],
) -> Option<Vec<u32>> {
    let mut differing = Vec::new();
    for (index, theirs) in nodes.iter().take(MAX_BRANCHES) {
        let mine = trees.children(partition, class, level, *index)?;
        let first = index * super::merkle::FANOUT;
        let pairs = mine.iter().zip(theirs).zip(first..);
        differing
            .extend(pairs.filter(|((mine, theirs), _)| mine != theirs).map(|(_, child)| child));
    }
    Some(differing)
}

/// How far the two logs had come in the trees that are the same.
pub fn agreed(
    roots: impl Iterator<Item = (Partition, Class)>,
    verdicts: &[RootVerdict],
    mine: &LogReached,
    theirs: &LogReached,
) -> Vec<Agreed> {
    let sequences = mine.sequences.iter().zip(&theirs.sequences);
    let all = roots.zip(verdicts).zip(sequences);
    let same = all.filter(|((_, verdict), _)| **verdict == RootVerdict::Same);
    same.map(|(((partition, class), _), (mine, theirs))| Agreed {
        partition,
        class,
        theirs: *theirs,
        mine: *mine,
    })
    .collect()
}

/// Compares the leaves of some buckets, both lists in the order of keys. Returns the leaves of the
/// peer that this node wants, by their place, and the keys of this node's rows that the peer should
/// get.
pub fn compare(
    mine: &[(ItemKey, StateHash)],
    theirs: &[(ItemKey, StateHash)],
) -> (Vec<u32>, Vec<ItemKey>) {
    let (mut wants, mut gives) = (Vec::new(), Vec::new());
    let mut mine = mine.iter().peekable();
    for ((key, hash), place) in theirs.iter().zip(0u32..) {
        while let Some((only_mine, _)) = mine.next_if(|(own, _)| own < key) {
            gives.push(only_mine.clone());
        }
        match mine.next_if(|(own, _)| own == key) {
            Some((_, own)) if own == hash => {}
            Some((both, _)) => {
                gives.push(both.clone());
                wants.push(place);
            }
            None => wants.push(place),
        }
    }
    gives.extend(mine.map(|(only_mine, _)| only_mine.clone()));
    (wants, gives)
}

#[cfg(test)]
mod tests;
