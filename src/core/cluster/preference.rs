//! Preference lists: the nodes to contact for a partition, in order.
//!
//! Guarantees: a list starts with the partition's replicas in layout order. It continues clockwise
//! with the replicas of the following partitions, skipping duplicates, until it has every node of
//! the layout. The first N are the primaries for a table with N replicas, and the rest are fallback
//! nodes.
//!
//! Invariants: the list depends only on the layout, so nodes with the same layout agree on it. If a
//! table's N exceeds the layout's replica count, the extra primaries come from the clockwise walk,
//! and zones may repeat.
//!
//! Lists ignore liveness and are computed lazily. Requests use the precomputed prefixes in `ring`.

use kinfold_causality::id::{NodeId, Partition};

use crate::layout::Layout;

/// Iterates lazily over a partition's full preference list, for callers that need more than the
/// prefix cached in `Ring`.
///
/// # Panics
///
/// Panics if the partition is out of range.
pub fn walk(layout: &Layout, partition: Partition) -> impl Iterator<Item = NodeId> + '_ {
    let mut seen_nodes = vec![false; layout.nodes().len()];
    let clockwise_partitions = (partition.0..layout.partitions()).chain(0..partition.0);
    clockwise_partitions
        .flat_map(|partition| layout.replica_indices(Partition(partition)))
        .filter(move |&&index| !std::mem::replace(&mut seen_nodes[index as usize], true))
        .map(|&index| layout.nodes()[index as usize])
        // Stop once every node has been returned, instead of walking the entire ring.
        .take(layout.nodes().len())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;
    use crate::layout::PlacementCandidate;

    fn layout(nodes: usize) -> Layout {
        let members: Vec<PlacementCandidate> = (0..nodes)
            .map(|number| PlacementCandidate {
                node: NodeId::from_name(&format!("n{number}")),
                weight_milli: 1000 + 500 * (number as u32 % 3),
                zone: Arc::from(format!("z{}", number % 4)),
            })
            .collect();
        Layout::bootstrap(64, 3, members[0].clone()).next(&members)
    }

    #[test]
    fn lists_replicas_then_clockwise_successors_without_duplicates() {
        let layout = layout(12);
        for partition in (0..64).map(Partition) {
            let nodes: Vec<NodeId> = walk(&layout, partition).collect();
            // Reference implementation: the replicas of all partitions from this one onward,
            // deduplicated.
            let mut expected: Vec<NodeId> = Vec::new();
            for partition_offset in 0..64 {
                for node in layout.replica_nodes(Partition((partition.0 + partition_offset) % 64)) {
                    if !expected.contains(&node) {
                        expected.push(node);
                    }
                }
            }
            assert_eq!(nodes, expected);
            let replica_nodes: Vec<NodeId> = layout.replica_nodes(partition).collect();
            assert_eq!(nodes[..3], replica_nodes);
            let distinct_nodes: BTreeSet<NodeId> = nodes.iter().copied().collect();
            assert_eq!(distinct_nodes.into_iter().collect::<Vec<_>>(), layout.nodes());
        }
    }
}
