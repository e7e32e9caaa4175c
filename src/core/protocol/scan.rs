//! Request and response types for scanning key [ranges](kinfold_causality::range) on replicas and in their
//! stores.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::merkle;
use serde::{Deserialize, Serialize};

use crate::effect::BucketSet;
use crate::machine::{Machine, io};
use crate::message::{MessageId, Rejection};
pub use kinfold_causality::range::{KeyRange, SortKeyBounds};
use kinfold_causality::siblings::{SiblingSet, StateHash};

use crate::rpc::PeerRpc;

/// A subset of the buckets of a partition's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BucketFilter {
    /// Total number of buckets in the tree.
    width: u32,
    /// Indexes of the selected buckets, ascending.
    selected: Vec<u32>,
}

impl BucketFilter {
    /// Creates a filter for the `selected_buckets` of a tree with `width` buckets.
    pub fn new(width: u32, selected_buckets: BTreeSet<u32>) -> Self {
        BucketFilter { width, selected: selected_buckets.into_iter().collect() }
    }

    /// Returns whether `key` hashes to a selected bucket.
    pub fn contains(&self, key: &ItemKey) -> bool {
        let bucket = merkle::bucket_of(key, self.width);
        self.selected.binary_search(&bucket).is_ok()
    }

    /// Returns the selected buckets of one table in a partition.
    pub fn to_bucket_set(&self, partition: Partition, table: TableId) -> BucketSet {
        BucketSet {
            partition,
            tables: [table].into(),
            width: self.width,
            buckets: self.selected.clone(),
        }
    }

    /// Returns whether the width and the number of selected buckets are valid for a Merkle tree.
    pub fn is_well_formed(&self) -> bool {
        let is_valid_width = (1..=merkle::MAX_WIDTH).contains(&self.width);
        is_valid_width && self.selected.len() <= self.width as usize
    }
}

/// Sent by a scan coordinator to read a key range, including tombstones, from a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanRequest {
    pub partition: Partition,
    pub range: KeyRange,
    /// Restricts the scan to these Merkle buckets. `None` selects all items.
    pub buckets: Option<BucketFilter>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of live (not deleted) items to return.
    pub limit: u32,
    /// Whether this is a background scan, which yields to client requests.
    pub background: bool,
    /// Whether to return only state hashes, because the coordinator reads the values from another
    /// replica.
    pub hashes_only: bool,
}

/// One item in a replica's scan response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanRow {
    pub key: ItemKey,
    pub state_hash: StateHash,
    /// The item's stored sibling set, or `None` if only hashes were requested.
    pub set: Option<SiblingSet>,
    /// Time until which reads return the item, in microseconds since the Unix epoch: 0 if it is
    /// deleted, `None` if it never expires.
    pub visible_until_us: Option<u64>,
}

/// A replica's response to a scan: its rows from the start of the range.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanResponse {
    pub rows: Vec<ScanRow>,
    /// Whether the replica scanned the entire range. If false, it stopped at the last returned row.
    pub done: bool,
}

impl PeerRpc for ScanRequest {
    type Response = ScanResponse;
    /// The id of the result page that the coordinator is assembling, and the partition that it reads.
    type Caller = (u64, Partition);

    fn is_well_formed(&self) -> bool {
        let buckets = self.buckets.as_ref();
        self.range.is_well_formed() && buckets.is_none_or(BucketFilter::is_well_formed)
    }

    fn is_response_well_formed(response: &ScanResponse) -> bool {
        let mut sets = response.rows.iter().filter_map(|row| row.set.as_ref());
        sets.all(SiblingSet::is_well_formed)
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        if !self.background {
            machine.node_state.budget.on_request();
        }
        machine.peer_requests.on_scan(io!(machine), sender, self);
    }

    fn on_response(
        machine: &mut Machine,
        caller: (u64, Partition),
        (from, _): (NodeId, MessageId),
        response: Result<ScanResponse, Rejection>,
    ) {
        machine.scans.on_response(io!(machine), caller, from, response.ok());
    }

    fn on_lost(machine: &mut Machine, caller: (u64, Partition), (from, _): (NodeId, MessageId)) {
        machine.scans.on_response(io!(machine), caller, from, None);
    }
}

/// Parameters for scanning a partition's rows in the store, in key order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreScan {
    pub range: KeyRange,
    /// If set, the scan returns only items in these Merkle buckets. The range must then lie within
    /// one table.
    pub buckets: Option<BucketFilter>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of rows, including tombstones.
    pub max_rows: usize,
    /// Maximum number of rows that are not deleted.
    pub max_live_rows: usize,
    /// The scan stops after this many value bytes, but never before the first row.
    pub max_bytes: usize,
    /// How corrupt rows are handled. If false, the scan skips them. If true, the scan stops at the
    /// first corrupt row, and fails if no row precedes it. Setting this flag also adds state hashes
    /// to the reply.
    pub stop_at_corruption: bool,
    /// Whether the reply contains only the rows' state hashes and no values. Applies only with
    /// `stop_at_corruption`.
    pub hashes_only: bool,
    /// Whether a client waits for the scan, which then runs before anti-entropy scans.
    pub high_priority: bool,
}

impl StoreScan {
    /// Creates a scan of all readable rows after `key`.
    pub fn after(key: Option<&ItemKey>, max_rows: usize, max_bytes: usize) -> Self {
        StoreScan {
            range: KeyRange::after(key),
            buckets: None,
            reverse: false,
            max_rows,
            max_live_rows: usize::MAX,
            max_bytes,
            stop_at_corruption: false,
            hashes_only: false,
            high_priority: false,
        }
    }

    /// Returns whether the given totals reach one of the scan's limits. Always false before the
    /// first row.
    pub fn is_limit_reached(&self, row_count: usize, live_row_count: usize, bytes: usize) -> bool {
        row_count > 0
            && (row_count >= self.max_rows
                || live_row_count >= self.max_live_rows
                || bytes >= self.max_bytes)
    }
}
