//! Request and response types for scanning key [ranges](super::range) on replicas and in their
//! stores.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::id::{ItemKey, NodeId, Partition};
use super::machine::{Machine, io};
use super::merkle;
use super::message::{MessageId, Refusal};
use super::questions::Inquiry;
pub use super::range::{KeyRange, SortKeys};
use super::siblings::{SiblingSet, StateHash};

/// A subset of the buckets of a partition's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Buckets {
    /// Total number of buckets in the tree.
    width: u32,
    /// Indexes of the selected buckets, ascending.
    wanted: Vec<u32>,
}

impl Buckets {
    /// Creates a filter for the `selected` buckets of a tree with `width` buckets.
    pub fn new(width: u32, wanted: BTreeSet<u32>) -> Self {
        Buckets { width, wanted: wanted.into_iter().collect() }
    }

    /// Returns whether `key` hashes to a selected bucket.
    pub fn contain(&self, key: &ItemKey) -> bool {
        let bucket = merkle::bucket_of(key, self.width);
        self.wanted.binary_search(&bucket).is_ok()
    }

    /// Returns whether the width and the number of selected buckets are valid for a Merkle tree.
    pub fn is_well_formed(&self) -> bool {
        let is_width = (1..=merkle::MAX_WIDTH).contains(&self.width);
        is_width && self.wanted.len() <= self.width as usize
    }
}

/// Sent by a scan coordinator to read a key range, including tombstones, from a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ask {
    pub partition: Partition,
    pub range: KeyRange,
    /// Restricts the scan to these Merkle buckets. `None` selects all items.
    pub buckets: Option<Buckets>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of live (not deleted) items to return.
    pub limit: u32,
    /// Whether this is a background scan, which yields to client requests.
    pub background: bool,
    /// Whether to return only state hashes, because the coordinator reads the values from another
    /// replica.
    pub brief: bool,
}

/// One item in a replica's scan response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    pub key: ItemKey,
    pub state: StateHash,
    /// The item's stored sibling set, or `None` if only hashes were requested.
    pub set: Option<SiblingSet>,
    /// Time until which reads return the item, in microseconds since the Unix epoch: 0 if it is
    /// deleted, `None` if it never expires.
    pub until_us: Option<u64>,
}

/// A replica's response to a scan: its rows from the start of the range.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rows {
    pub rows: Vec<Row>,
    /// Whether the replica scanned the entire range. If false, it stopped at the last returned row.
    pub done: bool,
}

impl Inquiry for Ask {
    type Answer = Rows;
    /// The id of the result page that the coordinator is assembling.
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

/// Parameters for scanning a partition's rows in the store, in key order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scan {
    pub range: KeyRange,
    /// If set, the scan skips items outside these Merkle buckets, and no others.
    pub buckets: Option<Buckets>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of rows, including tombstones.
    pub max_rows: usize,
    /// Maximum number of rows that are not deleted.
    pub max_live: usize,
    /// The scan stops after this many value bytes, but never before the first row.
    pub max_bytes: usize,
    /// If true, an unreadable row stops the scan, or fails it if it is the first row, and the reply
    /// includes state hashes. If false, unreadable rows are skipped.
    pub gapless: bool,
    /// Whether to omit the values from a reply that includes state hashes.
    pub brief: bool,
    /// Whether a client waits for the scan, which then runs before anti-entropy scans.
    pub urgent: bool,
}

impl Scan {
    /// Creates a scan of all readable rows after `key`.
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

    /// Returns whether the given totals reach one of the scan's limits. Always false before the
    /// first row.
    pub fn is_full(&self, rows: usize, live: usize, bytes: usize) -> bool {
        rows > 0 && (rows >= self.max_rows || live >= self.max_live || bytes >= self.max_bytes)
    }
}
