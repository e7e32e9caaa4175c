//! The ring: a layout with precomputed preference lists for request routing.
//!
//! Guarantees: lookups return a partition's primaries and first fallback nodes without allocating,
//! and match `preference`.
//!
//! Invariants: a ring is immutable, and each layout gets a new one. It is built in one pass, with
//! time and memory proportional to partitions × `MAX_PREFERENCE_LIST_LEN` (8 MiB for 65,536
//! partitions). It ignores liveness.

use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition, RingPosition};

use crate::layout::{Layout, MAX_REPLICAS};
use crate::preference;

/// Length of the cached prefix of each preference list. If 16 consecutive nodes are down, a request
/// continues with `preference::walk`, so this limit never fails a write. Full lists would take 500
/// MB for 1,000 nodes and 65,536 partitions.
const MAX_PREFERENCE_LIST_LEN: usize = 16;
// A cached preference list must fit all replicas of a partition.
const _: () = assert!(MAX_PREFERENCE_LIST_LEN >= MAX_REPLICAS as usize);

/// The precomputed preference lists of a layout.
#[derive(Clone, Debug)]
pub struct Ring {
    layout: Arc<Layout>,
    /// The lists of all partitions, concatenated, with `list_len` nodes each.
    preference_lists: Box<[NodeId]>,
    list_len: usize,
}

impl Ring {
    /// Precomputes the preference lists of `layout`.
    pub fn new(layout: Arc<Layout>) -> Ring {
        let partitions = layout.partitions() as usize;
        let list_len = layout.nodes().len().min(MAX_PREFERENCE_LIST_LEN);
        let mut preference_lists = vec![NodeId(0); partitions * list_len];
        // Build the preference lists backwards, walking the ring only for the last partition. Every
        // other list is the partition's replicas followed by the next partition's list, minus
        // duplicates. Walking for each partition could traverse the entire ring every time if some
        // node holds very few partitions.
        let last_partition = Partition(layout.partitions() - 1);
        let slots = &mut preference_lists[(partitions - 1) * list_len..];
        slots
            .iter_mut()
            .zip(preference::walk(&layout, last_partition))
            .for_each(|(slot, node)| *slot = node);
        for index in (0..partitions - 1).rev() {
            let (head, successor_list) = preference_lists.split_at_mut((index + 1) * list_len);
            let slots = &mut head[index * list_len..];
            let mut filled_count = 0;
            for node in layout.replica_nodes(Partition(index as u32)) {
                slots[filled_count] = node;
                filled_count += 1;
            }
            let replica_count = filled_count;
            for &node in &successor_list[..list_len] {
                if filled_count == list_len {
                    break;
                }
                if !slots[..replica_count].contains(&node) {
                    slots[filled_count] = node;
                    filled_count += 1;
                }
            }
            debug_assert_eq!(filled_count, list_len);
        }
        Ring { layout, preference_lists: preference_lists.into(), list_len }
    }

    /// Returns the layout that this ring was built from.
    pub fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// Returns the partition that contains a ring position.
    pub fn partition(&self, position: RingPosition) -> Partition {
        position.partition(self.layout.partitions())
    }

    /// Returns the first `MAX_PREFERENCE_LIST_LEN` nodes of the partition's preference list, or all
    /// nodes if there are fewer.
    ///
    /// # Panics
    ///
    /// Panics if the partition is out of range.
    pub fn preference_list(&self, partition: Partition) -> &[NodeId] {
        &self.preference_lists[partition.0 as usize * self.list_len..][..self.list_len]
    }

    /// Returns the partition's primaries for a table with `n` replicas, or all nodes if there are
    /// fewer. `n` must not exceed `MAX_PREFERENCE_LIST_LEN`.
    ///
    /// # Panics
    ///
    /// Panics if the partition is out of range.
    pub fn primaries(&self, partition: Partition, n: usize) -> &[NodeId] {
        debug_assert!(n <= MAX_PREFERENCE_LIST_LEN, "N is validated at table creation");
        &self.preference_list(partition)[..n.min(self.list_len)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::PlacementCandidate;

    #[test]
    fn cached_lists_match_ring_walk() {
        for node_count in [1, 2, 3, 5, 16, 17, 40] {
            let members: Vec<PlacementCandidate> = (0..node_count)
                .map(|number| PlacementCandidate {
                    node: NodeId::from_name(&format!("n{number}")),
                    // Give one node a weight so low that it appears near the front of only a few
                    // preference lists.
                    weight_milli: if number == 0 { 10 } else { 1000 },
                    zone: Arc::from(format!("z{}", number % 3)),
                })
                .collect();
            let layout = Layout::bootstrap(128, 3, members[0].clone()).next(&members);
            let ring = Ring::new(Arc::new(layout.clone()));
            for partition in (0..128).map(Partition) {
                let full_list: Vec<NodeId> = preference::walk(&layout, partition).collect();
                let cached_len = full_list.len().min(MAX_PREFERENCE_LIST_LEN);
                assert_eq!(ring.preference_list(partition), &full_list[..cached_len]);
                assert_eq!(ring.primaries(partition, 3), &full_list[..full_list.len().min(3)]);
            }
        }
    }
}
