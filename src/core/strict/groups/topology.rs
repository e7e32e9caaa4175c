//! The zones and network latencies of a node's peers, for routing and timeouts.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::NodeId;

/// How far away this node's peers are. The default describes one zone on a local network.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Topology {
    /// The nodes in this node's zone. Empty if the cluster has only one zone.
    pub local_zone: BTreeSet<NodeId>,
    /// The time to add to a timeout for the network latency to each distant peer.
    pub latency_allowances_ms: BTreeMap<NodeId, u64>,
    /// The nodes whose disks have read errors. They lead a group only if no other voter can.
    pub failing_disks: BTreeSet<NodeId>,
}

impl Topology {
    /// Returns the time to add to the timeout of a request to `node`.
    pub(crate) fn latency_allowance_ms(&self, node: NodeId) -> u64 {
        self.latency_allowances_ms.get(&node).copied().unwrap_or(0)
    }

    /// Returns the time to add to the timeout of a request that may involve any peer.
    pub(crate) fn max_latency_allowance_ms(&self) -> u64 {
        self.latency_allowances_ms.values().copied().max().unwrap_or(0)
    }
}
