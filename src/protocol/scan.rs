//! How owners and their stores go through [ranges](super::range) of items.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::id::{ItemKey, NodeId, Partition};
use super::machine::{Machine, io};
use super::merkle;
use super::message::{MessageId, Refusal};
use super::questions::Inquiry;
pub use super::range::{KeyRange, SortKeys};
use super::siblings::{SiblingSet, StateHash};

/// Some of the buckets of a partition's Merkle tree, see `merkle.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Buckets {
    /// How many buckets the tree has.
    width: u32,
    /// The wanted buckets, ascending.
    wanted: Vec<u32>,
}

impl Buckets {
    /// The `wanted` ones of `width` buckets.
    pub fn new(width: u32, wanted: BTreeSet<u32>) -> Self {
        Buckets { width, wanted: wanted.into_iter().collect() }
    }

    /// Whether the item lies in one of these buckets.
    pub fn contain(&self, key: &ItemKey) -> bool {
        let bucket = merkle::bucket_of(key, self.width);
        self.wanted.binary_search(&bucket).is_ok()
    }

    /// Whether a tree can have such buckets.
    pub fn is_well_formed(&self) -> bool {
        let is_width = (1..=merkle::MAX_WIDTH).contains(&self.width);
        is_width && self.wanted.len() <= self.width as usize
    }
}

/// The coordinator of a page asks an owner what it holds of a range of keys, tombstones included.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ask {
    pub partition: Partition,
    pub range: KeyRange,
    /// Only items in these buckets; none: all items.
    pub buckets: Option<Buckets>,
    /// Whether the owner begins at the end of the range and goes back.
    pub reverse: bool,
    /// How many items that are not deleted the coordinator wants.
    pub limit: u32,
    /// Whether no client waits for the page, so that the owner serves clients first.
    pub background: bool,
    /// Whether the hashes of states are enough, because the coordinator asked another owner for the
    /// values.
    pub brief: bool,
}

/// One item of a range, as an owner holds it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    pub key: ItemKey,
    pub state: StateHash,
    /// What the owner stores of the item; none where the hash of its state is enough.
    pub set: Option<SiblingSet>,
    /// Until when a read finds the item, in microseconds since the Unix epoch: 0 for a deleted
    /// item, none for an item without an end.
    pub until_us: Option<u64>,
}

/// An owner's answer: what it holds, from the beginning of the range on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rows {
    pub rows: Vec<Row>,
    /// Whether the owner went through the whole range; if not, it got as far as the last of the
    /// rows.
    pub done: bool,
}

impl Inquiry for Ask {
    type Answer = Rows;
    /// The number of the page that is being made.
    type Asker = u64;

    fn is_well_formed(&self) -> bool {
        let buckets = self.buckets.as_ref();
        self.range.is_well_formed() && buckets.is_none_or(Buckets::is_well_formed)
    }

    fn is_sound(answer: &Rows) -> bool {
        let mut sets = answer.rows.iter().filter_map(|row| row.set.as_ref());
        sets.all(SiblingSet::is_well_formed)
    }

    fn answer(self, machine: &mut Machine, asker: (NodeId, MessageId)) {
        if !self.background {
            machine.desk.budget.on_request();
        }
        machine.peer_requests.on_scan(io!(machine), asker, self);
    }

    fn on_answer(
        machine: &mut Machine,
        page: u64,
        (from, _): (NodeId, MessageId),
        answer: Result<Rows, Refusal>,
    ) {
        machine.pages.on_answer(io!(machine), page, from, answer);
    }

    fn on_lost(machine: &mut Machine, page: u64, (from, _): (NodeId, MessageId)) {
        machine.pages.on_lost(io!(machine), page, from);
    }
}

/// Which rows of a partition the store reads, in the order of their keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scan {
    pub range: KeyRange,
    /// The scan passes over items in other buckets. It leaves out no other items.
    pub buckets: Option<Buckets>,
    /// Whether the scan begins at the end of the range and goes back.
    pub reverse: bool,
    /// The scan ends after this many rows,
    pub max_rows: usize,
    /// or after this many rows that are not deleted,
    pub max_live: usize,
    /// or after this many bytes of values, but not before the first row.
    pub max_bytes: usize,
    /// Whether a row that cannot be read ends the scan, and fails it if it is the first one.
    /// Otherwise the scan leaves such rows out. The reply to a gapless scan has the hashes of
    /// states.
    pub gapless: bool,
    /// Whether these hashes are enough, where the reply has them.
    pub brief: bool,
    /// Whether a client waits for the scan, so that it goes before those of exchanges.
    pub urgent: bool,
}

impl Scan {
    /// Every readable row after this key.
    pub fn after(key: Option<&ItemKey>, max_rows: usize, max_bytes: usize) -> Self {
        Scan {
            range: KeyRange::after(key),
            buckets: None,
            reverse: false,
            max_rows,
            max_live: usize::MAX,
            max_bytes,
            gapless: false,
            brief: false,
            urgent: false,
        }
    }

    /// Whether the scan ends with this much.
    pub fn is_full(&self, rows: usize, live: usize, bytes: usize) -> bool {
        rows > 0 && (rows >= self.max_rows || live >= self.max_live || bytes >= self.max_bytes)
    }
}
