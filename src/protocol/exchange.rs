//! Anti-entropy: two replicas compare Merkle trees and sync the differing rows in both directions
//! (Dynamo, section 4.7).
//!
//! ```text
//! a ── CompareRoots: all shared partitions ──────────────▶ b   once per round
//! a ◀─ the roots that differ ───────────────────────────── b
//! a ── CompareBranches: child hashes of differing nodes ─▶ b   once per level
//! a ◀─ the children that differ ────────────────────────── b
//! a ── CompareLeaves: keys and hashes in those buckets ──▶ b
//! a ◀─ the rows that a needs, and the keys that b needs ── b
//! a ── PushRows: the rows that b needs ──────────────────▶ b
//! ```
//!
//! A replica with far fewer items than its peer first pulls all rows in key order (`PullRows`), and
//! then descends the tree to find any remaining differences. The same sessions rebuild a new or
//! wiped node.
//!
//! Guarantees: after a complete session, each side has everything that the other had at the start.
//! Equal partitions cost only a root comparison. A session has one bounded request in flight, is
//! rate limited, and fails on a timeout. No state outlives a session; the next one finds the
//! remaining differences.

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

/// Maximum Merkle tree nodes per message. 64 nodes with 16 child hashes each take 16 KiB.
pub const MAX_BRANCHES: usize = 64;
/// Maximum Merkle buckets compared per message.
pub const MAX_BUCKETS: usize = 256;
/// Maximum Merkle leaves per message: about 25 KB with typical keys, and 2.6 MB with the longest.
pub const MAX_LEAVES: usize = 512;
/// Soft limit on value bytes per message. The last row may exceed it.
pub const MAX_BATCH_BYTES: usize = 1 << 20;
/// Maximum rows per message.
pub const MAX_BATCH_ROWS: usize = 512;
/// Approximate bandwidth limit of one session. `MAX_SESSIONS` sessions together use 256 Mbit/s, and
/// leave most disk bandwidth to clients.
pub const BYTES_PER_SECOND: u64 = 8 << 20;
/// Time after which a missing response fails the session.
pub const ANSWER_TIMEOUT_MS: u64 = 10_000;

/// A peer and the Merkle tree (partition and replication factor) to sync with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Difference {
    pub peer: NodeId,
    pub partition: Partition,
    pub class: Class,
}

impl Difference {
    /// Creates the target for syncing one Merkle tree with `peer`.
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

/// A node's change log positions at the time of a root comparison; see [`changes`](super::changes).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogReached {
    pub log: u64,
    /// The last sequence number of each partition, in the same order as the roots.
    pub sequences: Vec<u64>,
}

/// The result of comparing a peer's Merkle root with the local one.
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

/// A peer request for anti-entropy, handoff of misplaced rows, tombstone GC or expiry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Sent to a peer once per round to find the Merkle trees that differ. All trees have `width`
    /// buckets.
    Roots {
        width: u32,
        roots: Vec<Root>,
        /// The sender's change log position for each tree, if it has a change log.
        #[serde(
            skip_serializing_if = "format::before::<4, _>",
            deserialize_with = "format::since::<4, _, _>"
        )]
        reached: Option<LogReached>,
    },
    /// Sent by a session for each level that it descends. `nodes` has the index and child hashes of
    /// each differing tree node.
    Branches { partition: Partition, class: Class, level: u32, nodes: Vec<(u32, Vec<Sum>)> },
    /// Sent by a session that has reached the buckets. `leaves` lists all of the sender's items in
    /// them, for the receiver to diff against its own.
    Compare {
        partition: Partition,
        class: Class,
        width: u32,
        buckets: Vec<u32>,
        leaves: Vec<(ItemKey, StateHash)>,
    },
    /// Sent by a replica that is missing most of a partition, to fetch the rows after this key in
    /// order.
    Pull { partition: Partition, class: Class, after: Option<ItemKey> },
    /// Sent with the rows that the receiver needs. The receiver merges them durably before it
    /// responds.
    Give { partition: Partition, rows: Vec<(ItemKey, SiblingSet)> },
    /// Sent to a primary before the sender deletes misplaced rows, to find the items that the
    /// primary does not have with the same state hash.
    Holds { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// Sent by the tombstone GC coordinator to check that the receiver has nothing that could
    /// resurrect these items. `since_first_vote_ms` is 0 in the first voting round.
    Vote {
        partition: Partition,
        class: Class,
        layout: u64,
        aged_ms: u64,
        items: Vec<(ItemKey, StateHash)>,
    },
    /// Sent after all GC votes have passed. The receiver purges the tombstones whose state hash
    /// still matches.
    Reap { partition: Partition, items: Vec<(ItemKey, StateHash)> },
    /// Sent only by release 0.1 to scan a table for a client; later releases send
    /// [`scan::ScanRequest`](super::scan::ScanRequest). Returns only rows with siblings unless
    /// `include_single_version` is set.
    Survey { table: TableId, partition: Partition, after: Option<ItemKey>, singles: bool },
    /// Sent by a primary before it removes expired items. The receiver responds with an
    /// [`AntiEntropyResponse::Vote`] that lists the items with a matching state hash that have
    /// expired by its own clock.
    Ended {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        partition: Partition,
        items: Vec<(ItemKey, StateHash)>,
    },
}

/// The response to an [`AntiEntropyRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The comparison result for each root, in request order.
    Roots(Vec<RootVerdict>),
    /// The indexes, within their tree level, of the children whose hashes differ.
    Branches(Vec<u32>),
    /// The response to `CompareLeaves`.
    Compared {
        /// Indexes of the request's leaves whose rows the responder needs.
        wants: Vec<u32>,
        /// The rows that are missing or different on the requester.
        rows: Vec<(ItemKey, SiblingSet)>,
        /// Whether some differing rows did not fit in the response.
        more: bool,
    },
    /// The response to `PullRows`.
    Pulled {
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The key after which to continue; `None` if these are the last rows.
        next: Option<ItemKey>,
    },
    /// Acknowledges that the pushed rows are durable.
    Given,
    /// The response to `FindMissing`: indexes of the items that are missing or different.
    Lacking(Vec<u32>),
    /// The response to `RequestGcVote` or `ConfirmExpired`.
    Vote {
        /// Whether the responder has nothing that could resurrect the items.
        clean: bool,
        /// If the responder is a primary, indexes of the items whose state hash matches.
        same: Vec<u32>,
    },
    /// Acknowledges that the tombstones were purged.
    Reaped,
    /// The response to `LegacyScan`.
    Surveyed {
        /// Number of the table's items that were scanned.
        scanned: u64,
        rows: Vec<(ItemKey, SiblingSet)>,
        /// The key after which to continue; `None` if these are the last rows.
        next: Option<ItemKey>,
    },
    /// Sent instead of [`AntiEntropyResponse::RootComparisons`] when both nodes have a change log.
    RootsReached {
        #[serde(serialize_with = "format::only_since::<4, _, _>")]
        verdicts: Vec<RootVerdict>,
        reached: LogReached,
    },
}

/// The local component that waits for the response to an [`AntiEntropyRequest`].
#[derive(Clone, Debug)]
pub(super) enum Asker {
    /// The periodic comparison of Merkle roots.
    Roots,
    /// An anti-entropy session.
    Session(SessionId),
    /// A step in handing off misplaced rows.
    Sweep(u64),
    /// A tombstone GC voting round.
    Ballot(u64),
    /// A batch of expired items that are being removed.
    Expiring(u64),
    /// A comparison of bucket hashes for an incremental backup.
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

/// An anti-entropy response, or the peer's rejection.
pub type Answered = Result<Answer, Refusal>;

/// Estimates the total encoded size of the rows.
pub fn bytes_of(rows: &[(ItemKey, SiblingSet)]) -> u64 {
    rows.iter().map(|(key, set)| bytes_of_row(key, set)).sum()
}

/// Estimates the encoded size of a row.
pub fn bytes_of_row(key: &ItemKey, set: &SiblingSet) -> u64 {
    /// Allowance for a row's dots, context and length prefixes.
    const OVERHEAD_BYTES: u64 = 128;
    let values = set
        .siblings()
        .map(|(_, version)| version.value.as_ref().map_or(0, bytes::Bytes::len) as u64);
    key.as_bytes().len() as u64 + OVERHEAD_BYTES + values.sum::<u64>()
}

/// Returns the indexes of the children of `nodes` whose hashes differ from the local Merkle tree,
/// or `None` if that tree is not built yet.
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

/// Pairs the local and remote change log positions for each tree whose roots matched.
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

/// Diffs two lists of leaves that are sorted by key. Returns the indexes of the remote leaves to
/// fetch, and the keys of the local rows to send.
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
