//! Active-active replication of an eventual table between independent clusters.
//!
//! A [`Puller`] in the destination cluster sends requests that any node of the source serves with
//! an [`Export`]. Both are clients of their own cluster's [`Machine`].
//!
//! 1. The source lists the keys and state hashes from its change feed, and at first from a scan.
//! 2. The destination compares the hashes with its own. A change that came from there ends here.
//! 3. For the other items, it sends its sibling set without the values. The source responds with
//!    its own, without the values that the destination has seen.
//! 4. The destination joins the two sets, exactly as replicas within a cluster do.
//!
//! No dot is minted and no module runs. Every step is therefore idempotent: after any error, a new
//! puller starts from any earlier [`Checkpoint`]. Nodes of different clusters may have the same
//! name, because an actor also has a random epoch.
//!
//! Guarantees: a cluster purges a tombstone only after each linked cluster has applied it, and
//! after everything that they sent earlier has been applied here. A link holds tombstones back
//! however long it lags, so only the source's change feed decides whether there is a gap. After a
//! gap, both directions fail and release their tombstones.

mod checkpoint;
mod export;
mod join;
mod puller;
pub mod wire;

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition, RingPosition, TableId};
use kinfold_cluster::catalog::Table;
use kinfold_cluster::membership::MemberStatus;

pub use self::checkpoint::Checkpoint;
pub use self::export::{Export, ExportStep};
pub use self::puller::{PullAction, PullError, Puller, SourceStatus};
pub use self::wire::{SourceRequest, SourceResponse};
use crate::machine::Machine;
use crate::message::{ItemOperation, ItemRequest};
use crate::replica::large_rows::{max_row_bytes, transfer_time_ms};

/// Timeout of requests to the local cluster. Two of them fit into one request between clusters.
const LOCAL_TIMEOUT_MS: u64 = 5_000;

/// Maximum number of items that are read or written together. They share messages and commits, but
/// delay the requests of clients.
const MAX_CHUNK_ITEMS: u64 = 32;

/// Limit on the size of a chunk if all of its values have the table's maximum size.
const MAX_CHUNK_BYTES: u64 = 32 << 20;

/// How far a time may be in the future before the clock counts as set back. The nodes' estimates of
/// the cluster time differ by less.
const CLOCK_TOLERANCE_US: u64 = 1_000_000;

/// A replicated table and its cluster, as one node sees them.
#[derive(Clone)]
pub struct Site {
    pub table: Arc<Table>,
    pub partitions: u32,
    /// The table's N, or the number of nodes if that is lower.
    pub replicas: u32,
    pub are_all_nodes_up: bool,
    /// The size of the largest sibling set that all nodes can exchange.
    pub max_row_bytes: usize,
}

impl Machine {
    /// Describes a table for replication. Returns `None` if the table or the layout is unknown.
    pub fn replication_site(&self, table: TableId) -> Option<Site> {
        let (table, ring) = (self.cluster.table(table)?, self.cluster.read_ring()?);
        let nodes = ring.preference_list(Partition(0));
        let mut members = self.cluster.membership.members();
        Some(Site {
            table: table.clone(),
            partitions: ring.layout().partitions(),
            replicas: table.definition.n.min(nodes.len() as u32),
            are_all_nodes_up: members.all(|member| {
                member.status == MemberStatus::Removed || self.cluster.is_up(member.node)
            }),
            max_row_bytes: max_row_bytes(),
        })
    }
}

impl Site {
    /// Returns a majority of the replicas, or one of two so that a node may be down.
    fn quorum(&self) -> u32 {
        if self.replicas == 2 { 1 } else { self.replicas / 2 + 1 }
    }

    fn chunk_items(&self) -> usize {
        let max_value_bytes = self.table.definition.max_value_bytes.max(1);
        (MAX_CHUNK_BYTES / max_value_bytes).clamp(1, MAX_CHUNK_ITEMS) as usize
    }

    /// Builds a request for an item whose `key` may have the table id of another cluster.
    fn request(&self, key: &ItemKey, operation: ItemOperation) -> ItemRequest {
        let (_, partition_key, sort_key) = key.parts();
        let position = RingPosition::from_key(&self.table.name, &partition_key);
        let table_w = self.table.definition.w.resolve(self.table.definition.n);
        let timeout_ms = LOCAL_TIMEOUT_MS + transfer_time_ms(operation.size_bytes());
        ItemRequest {
            table: self.table.id,
            partition: position.partition(self.partitions),
            key: ItemKey::new(self.table.id, &partition_key, sort_key.as_deref()),
            operation,
            r: self.quorum(),
            w: table_w.unwrap_or(1).clamp(self.quorum(), self.replicas / 2 + 1),
            strict_quorum: self.table.definition.strict,
            timeout_ms,
            idempotency: None,
            expires: Default::default(),
        }
    }

    /// Builds a read of the sibling set that `r` primaries store, even if it has expired.
    fn read(&self, key: &ItemKey, r: u32) -> ItemRequest {
        let request = self.request(key, ItemOperation::GetStoredState);
        ItemRequest { r, strict_quorum: true, ..request }
    }
}

#[cfg(test)]
mod tests;
