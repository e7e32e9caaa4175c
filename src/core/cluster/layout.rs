//! The layout: the assignment of partitions to nodes.
//!
//! Guarantees:
//!
//! - Each partition is on `replicas` distinct nodes, or on all nodes if there are fewer. Its
//!   replicas are in distinct zones if there are enough, and otherwise spread over the zones as
//!   evenly as possible.
//! - Each node holds its weighted fair share, rounded up or down to whole partitions. Shares are
//!   computed by water-filling: with Q partitions, no node holds more than Q replicas, nor does any
//!   zone if there are enough zones.
//! - The next layout is a pure function of the current layout and the members, and moves close to
//!   the minimum number of replicas (see `Layout::next`).
//!
//! Invariants: a `Layout` is always valid, because decoding validates it. Its nodes are sorted, and
//! each holds at least one replica. A partition's holders are in preference order, and each node is
//! first for `1/replicas` of its partitions, to within one, except after
//! [`Layout::with_positions_of`].
//!
//! Liveness, sync progress and the choice of proposer belong to `membership`, and fallback nodes to
//! `preference`.
//!
//! This is strategy 3 in section 6.2 of the Dynamo paper (SOSP 2007): equal-sized partitions, with
//! placement decoupled from partitioning.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

mod first_replicas;
mod move_reduction;
mod rebalance;
mod shares;
#[cfg(test)]
mod tests;

/// Maximum number of partitions in the ring.
pub const MAX_PARTITIONS: u32 = 1 << 16;
/// Maximum number of replicas per partition.
pub const MAX_REPLICAS: u32 = 16;
/// Maximum number of nodes in a layout. If there are more members, those with the highest ids get
/// no data.
pub const MAX_NODES: usize = u16::MAX as usize;

/// A member that is eligible to hold data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementCandidate {
    /// The member's id.
    pub node: NodeId,
    /// Relative capacity in thousandths. A member with weight 0 gets no data.
    pub weight_milli: u32,
    /// The member's failure domain.
    pub zone: Arc<str>,
}

/// A versioned assignment of partitions to nodes.
///
/// It is encoded as a table of node ids plus one index per replica: about 900 bytes for 256
/// partitions on 10 nodes, and 13,000 bytes for 4,096 partitions on 100 nodes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UnvalidatedLayout", into = "UnvalidatedLayout")]
pub struct Layout {
    version: u64,
    partitions: u32,
    replicas: u32,
    /// The nodes that hold at least one replica, sorted by id.
    nodes: Vec<NodeId>,
    /// Each partition's replicas in preference order, as indexes into `nodes`. The lists have equal
    /// length and are concatenated in partition order.
    holders: Vec<u16>,
}

impl Layout {
    /// Creates layout version 1 of a new cluster, in which the bootstrap node holds every partition
    /// regardless of its weight.
    ///
    /// # Panics
    ///
    /// Panics if `partitions` is not a power of two up to `MAX_PARTITIONS`, or `replicas` is not in
    /// `1..=MAX_REPLICAS`. Config validation rules both out.
    pub fn bootstrap(partitions: u32, replicas: u32, bootstrap_node: PlacementCandidate) -> Layout {
        let layout = Layout {
            version: 1,
            partitions,
            replicas,
            nodes: vec![bootstrap_node.node],
            holders: vec![0; partitions as usize],
        };
        layout.validate().expect("partitions and replicas were checked with the configuration");
        layout
    }

    /// Computes the next layout for `members`, independently of their order.
    ///
    /// Every node gets its rounded fair share, with few replica moves. The optimum is the fewest
    /// moves of any layout that satisfies this module's guarantees. With spare zones or no zones,
    /// that is the sum of the nodes' deficits against their new shares rounded down, or the number
    /// of replicas that must leave if that is greater. Zones can force more moves: two replicas in
    /// one zone must separate when a third zone appears, and a full zone must give up a replica
    /// before it can take another. The test `oracle` computes the optimum exactly; this function
    /// has been measured within a factor of 1.10, and usually matches it.
    ///
    /// If no member is eligible, the assignment is unchanged: leaving data on a departing node is
    /// better than leaving it unassigned.
    pub fn next(&self, members: &[PlacementCandidate]) -> Layout {
        let mut next = self.clone();
        next.version += 1;
        let Some(plan) = shares::PlacementPlan::new(self.partitions, self.replicas, members) else {
            return next;
        };
        // Translate the current replica assignment to indexes into `plan.nodes`, using `NO_NODE`
        // for nodes that left the cluster.
        let plan_index =
            |node| plan.nodes.binary_search(node).map_or(rebalance::NO_NODE, |index| index as u16);
        let index_map: Vec<u16> = self.nodes.iter().map(plan_index).collect();
        let current_replicas: Vec<u16> =
            self.holders.iter().map(|&replica_index| index_map[replica_index as usize]).collect();
        let holders = rebalance::assign_replicas(&plan, &current_replicas);

        // Omit nodes that were assigned no partition, which happens with a tiny weight or with more
        // nodes than replica slots.
        let mut holds_replica = vec![false; plan.nodes.len()];
        holders.iter().for_each(|&replica_index| holds_replica[replica_index as usize] = true);
        let mut index_map = vec![0; plan.nodes.len()];
        next.nodes.clear();
        for (index, &node) in
            plan.nodes.iter().enumerate().filter(|(index, _)| holds_replica[*index])
        {
            index_map[index] = next.nodes.len() as u16;
            next.nodes.push(node);
        }
        next.holders =
            holders.iter().map(|&replica_index| index_map[replica_index as usize]).collect();
        next
    }

    /// Returns this assignment with the version that follows `previous`.
    #[must_use]
    pub fn after(self, previous: &Layout) -> Layout {
        Layout { version: previous.version + 1, ..self }
    }

    /// Reorders each partition's replicas so that those of `base` keep their positions, and new ones
    /// fill the gaps. A table with fewer replicas than the layout then moves rows only to the new
    /// ones. Changes nothing if the number of replicas differs.
    #[must_use]
    pub fn with_positions_of(mut self, base: &Layout) -> Layout {
        let width = self.replicas_per_partition();
        if (self.partitions, width) != (base.partitions, base.replicas_per_partition()) {
            return self;
        }
        for (holders, partition) in self.holders.chunks_exact_mut(width).zip(0..) {
            // Sort first, so that the result does not depend on the previous order.
            holders.sort_unstable();
            for (position, node) in base.replica_nodes(Partition(partition)).enumerate() {
                if let Some(from) = holders.iter().position(|&i| self.nodes[i as usize] == node) {
                    holders.swap(from, position);
                }
            }
        }
        self
    }

    /// Returns whether both layouts have the same replicas of every partition, in any order.
    pub fn has_same_replicas(&self, other: &Layout) -> bool {
        self.clone().with_positions_of(other).has_same_assignment(other)
    }

    /// Returns whether both layouts assign the same nodes to every partition, ignoring the version.
    pub fn has_same_assignment(&self, other: &Layout) -> bool {
        (self.partitions, self.replicas) == (other.partitions, other.replicas)
            && self.nodes == other.nodes
            && self.holders == other.holders
    }

    /// Returns the layout version, which each change increments.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the number of partitions: a power of two that never changes.
    pub fn partitions(&self) -> u32 {
        self.partitions
    }

    /// Returns the target number of replicas per partition.
    pub fn replicas(&self) -> u32 {
        self.replicas
    }

    /// Returns a partition's replicas in preference order: `replicas` distinct nodes, or all
    /// eligible nodes if there are fewer.
    ///
    /// # Panics
    ///
    /// Panics if the partition is out of range.
    pub fn replica_nodes(
        &self,
        partition: Partition,
    ) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.replica_indices(partition).iter().map(|&index| self.nodes[index as usize])
    }

    /// Returns the nodes that hold at least one replica, sorted by id.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns the partitions that `node` holds, in ascending order.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = Partition> + '_ {
        let index = self.nodes.binary_search(&node).ok();
        (0..self.partitions).map(Partition).filter(move |&partition| {
            index.is_some_and(|index| self.replica_indices(partition).contains(&(index as u16)))
        })
    }

    /// Returns the layout's MD5 hash, which breaks ties between concurrently proposed layouts: the
    /// greater (version, digest) wins. The hash has no security role.
    pub fn digest(&self) -> u128 {
        let mut hash = Md5::new();
        hash.update(self.version.to_be_bytes());
        hash.update(self.partitions.to_be_bytes());
        hash.update(self.replicas.to_be_bytes());
        hash.update((self.nodes.len() as u64).to_be_bytes());
        self.nodes.iter().for_each(|node| hash.update(node.0.to_be_bytes()));
        self.holders.iter().for_each(|replica_index| hash.update(replica_index.to_be_bytes()));
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&hash.finalize());
        u128::from_be_bytes(bytes)
    }

    /// Returns a partition's replicas as indexes into `nodes()`.
    pub fn replica_indices(&self, partition: Partition) -> &[u16] {
        let replicas_per_partition = self.replicas_per_partition();
        &self.holders[partition.0 as usize * replicas_per_partition..][..replicas_per_partition]
    }

    fn replicas_per_partition(&self) -> usize {
        self.holders.len() / self.partitions as usize
    }

    fn validate(&self) -> Result<(), LayoutError> {
        if !self.partitions.is_power_of_two() || self.partitions > MAX_PARTITIONS {
            return Err(LayoutError::InvalidPartitionCount(self.partitions));
        }
        if !(1..=MAX_REPLICAS).contains(&self.replicas) {
            return Err(LayoutError::InvalidReplicaCount(self.replicas));
        }
        if self.nodes.is_empty() || self.nodes.len() > MAX_NODES {
            return Err(LayoutError::InvalidNodeList);
        }
        if !self.nodes.is_sorted_by(|a, b| a < b) {
            return Err(LayoutError::InvalidNodeList);
        }
        // Check that each partition has exactly min(nodes, replicas) replicas; fewer would mean a
        // lost replica.
        let replicas_per_partition = self.holders.len() / self.partitions as usize;
        if replicas_per_partition * self.partitions as usize != self.holders.len()
            || replicas_per_partition != self.nodes.len().min(self.replicas as usize)
        {
            return Err(LayoutError::InvalidHolders(Partition(0)));
        }
        let mut holds_replica = vec![false; self.nodes.len()];
        for (partition_index, holders) in
            self.holders.chunks_exact(replicas_per_partition).enumerate()
        {
            for (position, &replica_index) in holders.iter().enumerate() {
                if replica_index as usize >= self.nodes.len()
                    || holders[..position].contains(&replica_index)
                {
                    return Err(LayoutError::InvalidHolders(Partition(partition_index as u32)));
                }
                holds_replica[replica_index as usize] = true;
            }
        }
        if holds_replica.contains(&false) {
            return Err(LayoutError::InvalidNodeList);
        }
        Ok(())
    }
}

impl fmt::Debug for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print the digest instead of thousands of replica indexes.
        f.debug_struct("Layout")
            .field("version", &self.version)
            .field("partitions", &self.partitions)
            .field("replicas", &self.replicas)
            .field("nodes", &self.nodes)
            .field("digest", &format_args!("{:032x}", self.digest()))
            .finish()
    }
}

/// Returns each member's unrounded fair share in partitions, sorted by id. Members with weight 0
/// are omitted.
#[cfg(test)]
fn fair_shares(
    partitions: u32,
    replicas: u32,
    members: &[PlacementCandidate],
) -> Vec<(NodeId, f64)> {
    let Some(plan) = shares::PlacementPlan::new(partitions, replicas, members) else {
        return Vec::new();
    };
    let fixed_point_scale = f64::from(1u32 << shares::FRACTION_BITS);
    plan.nodes
        .iter()
        .zip(&plan.node_shares)
        .map(|(&node, &share)| (node, share as f64 / fixed_point_scale))
        .collect()
}

/// The serialized form of a layout, before validation.
#[derive(Serialize, Deserialize)]
struct UnvalidatedLayout {
    version: u64,
    partitions: u32,
    replicas: u32,
    nodes: Vec<NodeId>,
    holders: Vec<u16>,
}

impl From<Layout> for UnvalidatedLayout {
    fn from(layout: Layout) -> UnvalidatedLayout {
        let Layout { version, partitions, replicas, nodes, holders } = layout;
        UnvalidatedLayout { version, partitions, replicas, nodes, holders }
    }
}

impl TryFrom<UnvalidatedLayout> for Layout {
    type Error = LayoutError;

    fn try_from(unvalidated_layout: UnvalidatedLayout) -> Result<Layout, LayoutError> {
        let UnvalidatedLayout { version, partitions, replicas, nodes, holders } =
            unvalidated_layout;
        let layout = Layout { version, partitions, replicas, nodes, holders };
        layout.validate()?;
        Ok(layout)
    }
}

/// The reason why a decoded layout is invalid. The sender has a bug or an incompatible version, so
/// discard its layout and keep the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayoutError {
    /// The partition count is not a power of two, or exceeds `MAX_PARTITIONS`.
    InvalidPartitionCount(u32),
    /// The replica count is zero or exceeds `MAX_REPLICAS`.
    InvalidReplicaCount(u32),
    /// The node list is empty, too long or unsorted, or has a node without replicas.
    InvalidNodeList,
    /// The first partition with the wrong number of replicas, a duplicate replica, or a node index
    /// out of range.
    InvalidHolders(Partition),
}

impl fmt::Display for LayoutError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LayoutError::InvalidPartitionCount(number) => {
                write!(f, "a layout cannot have {number} partitions")
            }
            LayoutError::InvalidReplicaCount(number) => {
                write!(f, "a layout cannot have {number} replicas")
            }
            LayoutError::InvalidNodeList => {
                write!(f, "layout nodes must be sorted and hold replicas")
            }
            LayoutError::InvalidHolders(partition) => {
                write!(f, "partition {} of the layout has wrong holders", partition.0)
            }
        }
    }
}

impl Error for LayoutError {}
