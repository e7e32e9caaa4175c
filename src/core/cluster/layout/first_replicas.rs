//! Balances which replica comes first in each partition's preference order.
//!
//! Guarantees: each node is first for `1/replicas` of its partitions, rounded up or down, and a
//! partition keeps its first replica where possible. Rotating by partition number would balance
//! only on average: with 8 partitions per node, one node in twenty would never be first.
//!
//! First positions are transferred along shortest augmenting paths, from nodes with too many or to
//! nodes with too few. As in `rebalance`, such a path exists because a fractional solution does:
//! each node could be first for `1/replicas` of each of its partitions. The rounding direction
//! cannot be fixed in advance, however: a set of nodes that shares few partitions with the rest
//! must take as many first positions as it has partitions.
//!
//! This step moves no data, because the replica sets are already decided.

use std::collections::VecDeque;

use super::rebalance::NO_NODE;
use super::shares::PlacementPlan;

/// Puts each partition's replicas in preference order: sorted, then rotated so that the chosen
/// first replica is at the front. `current_first_replicas` holds each partition's first replica in
/// the current layout.
pub(super) fn order_replicas(
    plan: &PlacementPlan,
    mut replica_nodes: Vec<u16>,
    current_first_replicas: Vec<u16>,
) -> Vec<u16> {
    let mut balancer = FirstReplicaBalancer::new(plan, &replica_nodes, current_first_replicas);
    balancer.balance();
    let first_replica = balancer.first_replica;
    for (replica_nodes, first_replica) in
        replica_nodes.chunks_exact_mut(plan.replicas_per_partition).zip(first_replica)
    {
        replica_nodes.sort_unstable();
        replica_nodes.rotate_left(
            replica_nodes
                .iter()
                .position(|&node| node == first_replica)
                .expect("the first replica is a holder"),
        );
    }
    replica_nodes
}

struct FirstReplicaBalancer<'a> {
    replicas_per_partition: usize,
    replica_nodes: &'a [u16],
    /// The first replica of each partition.
    first_replica: Vec<u16>,
    /// For each node, the partitions that have this node as their first replica.
    first_partitions_by_node: Vec<Vec<u32>>,
    first_replica_counts: Vec<u32>,
    /// Number of replicas on each node.
    replica_counts: Vec<u32>,
}

impl<'a> FirstReplicaBalancer<'a> {
    fn new(
        plan: &PlacementPlan,
        replica_nodes: &'a [u16],
        current_first_replicas: Vec<u16>,
    ) -> FirstReplicaBalancer<'a> {
        let (replicas_per_partition, node_count) = (plan.replicas_per_partition, plan.nodes.len());
        let mut replica_counts = vec![0u32; node_count];
        replica_nodes.iter().for_each(|&node| replica_counts[node as usize] += 1);

        let mut first_replica = current_first_replicas;
        let mut first_replica_counts = vec![0u32; node_count];
        for (first_replica, replica_nodes) in
            first_replica.iter_mut().zip(replica_nodes.chunks_exact(replicas_per_partition))
        {
            if replica_nodes.contains(first_replica) {
                first_replica_counts[*first_replica as usize] += 1;
            } else {
                *first_replica = NO_NODE;
            }
        }
        for (first_replica, replica_nodes) in
            first_replica.iter_mut().zip(replica_nodes.chunks_exact(replicas_per_partition))
        {
            if *first_replica == NO_NODE {
                let first_replica_surplus = |&node: &u16| {
                    let index = node as usize;
                    (
                        i64::from(first_replica_counts[index]) * replicas_per_partition as i64
                            - i64::from(replica_counts[index]),
                        node,
                    )
                };
                *first_replica = replica_nodes
                    .iter()
                    .copied()
                    .min_by_key(first_replica_surplus)
                    .expect("every partition has a replica");
                first_replica_counts[*first_replica as usize] += 1;
            }
        }

        let mut first_partitions_by_node = vec![Vec::new(); node_count];
        for (partition, &first_replica) in first_replica.iter().enumerate() {
            first_partitions_by_node[first_replica as usize].push(partition as u32);
        }
        FirstReplicaBalancer {
            replicas_per_partition,
            replica_nodes,
            first_replica,
            first_partitions_by_node,
            first_replica_counts,
            replica_counts,
        }
    }

    /// Returns the minimum and maximum number of partitions that should have `node` as their first
    /// replica.
    fn target_range(&self, node: u16) -> (u32, u32) {
        let (replica_count, replicas_per_partition) =
            (self.replica_counts[node as usize], self.replicas_per_partition as u32);
        (replica_count / replicas_per_partition, replica_count.div_ceil(replicas_per_partition))
    }

    fn balance(&mut self) {
        let node_count = self.first_replica_counts.len() as u16;
        for node in 0..node_count {
            while self.first_replica_counts[node as usize] > self.target_range(node).1 {
                self.apply_augmenting_path(vec![node], |balancer, sink| {
                    balancer.first_replica_counts[sink as usize] < balancer.target_range(sink).1
                });
            }
        }
        for node in 0..node_count {
            while self.first_replica_counts[node as usize] < self.target_range(node).0 {
                let has_surplus = |&other: &u16| {
                    self.first_replica_counts[other as usize] > self.target_range(other).0
                };
                let sources = (0..node_count).filter(has_surplus).collect();
                self.apply_augmenting_path(sources, |_, sink| sink == node);
            }
        }
    }

    /// Reorders preference lists along the shortest augmenting path, so that a node in `sources`
    /// heads one fewer list and a node that satisfies `is_sink` heads one more.
    fn apply_augmenting_path(&mut self, sources: Vec<u16>, is_sink: impl Fn(&Self, u16) -> bool) {
        // BFS tree: the node and partition through which each node was reached.
        let mut predecessors: Vec<Option<(u16, u32)>> = vec![None; self.first_replica_counts.len()];
        let mut visited = vec![false; self.first_replica_counts.len()];
        sources.iter().for_each(|&start| visited[start as usize] = true);
        let mut queue = VecDeque::from(sources);
        while let Some(from) = queue.pop_front() {
            for &partition in &self.first_partitions_by_node[from as usize] {
                for &to in &self.replica_nodes[partition as usize * self.replicas_per_partition..]
                    [..self.replicas_per_partition]
                {
                    if std::mem::replace(&mut visited[to as usize], true) {
                        continue;
                    }
                    predecessors[to as usize] = Some((from, partition));
                    if is_sink(self, to) {
                        self.apply_path(to, &predecessors);
                        return;
                    }
                    queue.push_back(to);
                }
            }
        }
        unreachable!("an augmenting path always exists");
    }

    fn apply_path(&mut self, sink: u16, predecessors: &[Option<(u16, u32)>]) {
        self.first_replica_counts[sink as usize] += 1;
        let mut to = sink;
        while let Some((from, partition)) = predecessors[to as usize] {
            self.first_replica[partition as usize] = to;
            self.first_partitions_by_node[from as usize]
                .retain(|&other_partition| other_partition != partition);
            self.first_partitions_by_node[to as usize].push(partition);
            to = from;
        }
        self.first_replica_counts[to as usize] -= 1;
    }
}
