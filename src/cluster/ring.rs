//! The ring: a layout with precomputed preference lists for request routing.
//!
//! Guarantees: lookups return a partition's primaries and first fallback nodes without allocating,
//! and match `preference`.
//!
//! Invariants: a ring is immutable, and each layout gets a new one. It is built in one pass, with
//! time and memory proportional to partitions × `MAX_PREFERENCE_LIST_LEN` (8 MiB for 65,536
//! partitions). It ignores liveness.

use std::sync::Arc;

use super::id::{NodeId, Partition, Position};
use super::layout::{Layout, MAX_REPLICAS};
use super::preference;

/// Length of the cached prefix of each preference list. If 16 consecutive nodes are down, a request
/// continues with `preference::walk`, so this limit never fails a write. Full lists would take 500
/// MB for 1,000 nodes and 65,536 partitions.
const MAX_PREFERENCE: usize = 16;
// A cached preference list must fit all replicas of a partition.
const _: () = assert!(MAX_PREFERENCE >= MAX_REPLICAS as usize);

/// The precomputed preference lists of a layout.
#[derive(Clone, Debug)]
pub struct Ring {
    layout: Arc<Layout>,
    /// The lists of all partitions, concatenated, with `list_len` nodes each.
    lists: Box<[NodeId]>,
    kept: usize,
}

impl Ring {
    /// Precomputes the preference lists of `layout`.
    pub fn new(layout: Arc<Layout>) -> Ring {
        let partitions = layout.partitions() as usize;
        let kept = layout.nodes().len().min(MAX_PREFERENCE);
        let mut lists = vec![NodeId(0); partitions * kept];
        // Walk the ring only for the last partition. Each earlier list is the partition's replicas
        // followed by its successor's list without them, which is long enough because no more nodes
        // are removed than were prepended. Walking per partition could traverse the entire ring
        // each time if some node holds very few partitions.
        let last = Partition(layout.partitions() - 1);
        let cells = &mut lists[(partitions - 1) * kept..];
        cells.iter_mut().zip(preference::walk(&layout, last)).for_each(|(cell, node)| *cell = node);
        for at in (0..partitions - 1).rev() {
            let (head, successor) = lists.split_at_mut((at + 1) * kept);
            let cells = &mut head[at * kept..];
            let mut filled = 0;
            for node in layout.holders(Partition(at as u32)) {
                cells[filled] = node;
                filled += 1;
            }
            let own = filled;
            for &node in &successor[..kept] {
                if filled == kept {
                    break;
                }
                if !cells[..own].contains(&node) {
                    cells[filled] = node;
                    filled += 1;
                }
            }
            debug_assert_eq!(filled, kept);
        }
        Ring { layout, lists: lists.into(), kept }
    }

    /// Returns the layout that this ring was built from.
    pub fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// Returns the partition that contains a ring position.
    pub fn partition(&self, position: Position) -> Partition {
        position.partition(self.layout.partitions())
    }

    /// Returns the first `MAX_PREFERENCE_LIST_LEN` nodes of the partition's preference list, or all
    /// nodes if there are fewer.
    ///
    /// # Panics
    ///
    /// Panics if the partition is out of range.
    pub fn preference(&self, partition: Partition) -> &[NodeId] {
        &self.lists[partition.0 as usize * self.kept..][..self.kept]
    }

    /// Returns the partition's primaries for a table with `n` replicas, or all nodes if there are
    /// fewer. `n` must not exceed `MAX_PREFERENCE_LIST_LEN`.
    ///
    /// # Panics
    ///
    /// Panics if the partition is out of range.
    pub fn primaries(&self, partition: Partition, n: usize) -> &[NodeId] {
        debug_assert!(n <= MAX_PREFERENCE, "a table's N is checked when it is made");
        &self.preference(partition)[..n.min(self.kept)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Candidate;

    #[test]
    fn says_what_preference_says() {
        for nodes in [1, 2, 3, 5, 16, 17, 40] {
            let members: Vec<Candidate> = (0..nodes)
                .map(|number| Candidate {
                    node: NodeId::of(&format!("n{number}")),
                    // One node has such a low weight that it is near the front of only a few lists.
                    weight_milli: if number == 0 { 10 } else { 1000 },
                    zone: Arc::from(format!("z{}", number % 3)),
                })
                .collect();
            let layout = Layout::founding(128, 3, members[0].clone()).next(&members);
            let ring = Ring::new(Arc::new(layout.clone()));
            for partition in (0..128).map(Partition) {
                let whole: Vec<NodeId> = preference::walk(&layout, partition).collect();
                let head = whole.len().min(MAX_PREFERENCE);
                assert_eq!(ring.preference(partition), &whole[..head]);
                assert_eq!(ring.primaries(partition, 3), &whole[..whole.len().min(3)]);
            }
        }
    }
}
