//! A slow test oracle that computes the minimum number of replica moves for a layout change.
//!
//! It starts from any valid layout and uses Klein's cycle-cancelling algorithm for minimum-cost
//! flow: push flow around negative-cost cycles in the residual network until none remains.
//!
//! It shares only the fair share computation with the code under test.

use std::collections::BTreeMap;

use crate::layout::{Layout, Partition, PlacementCandidate, fair_shares};

/// Edge cost that marks a missing edge.
const NO_EDGE: i32 = i32::MAX;

/// Returns, for each member, the minimum and maximum number of replicas per partition that the
/// member's zone may hold. Replicas are spread as evenly as zone sizes allow.
pub fn zone_limits(replicas: u32, members: &[PlacementCandidate]) -> Vec<(u32, u32)> {
    let mut zone_sizes: BTreeMap<&str, u32> = BTreeMap::new();
    for member in members {
        *zone_sizes.entry(&member.zone).or_default() += 1;
    }
    let replicas_per_partition = replicas.min(members.len() as u32);
    let capacity =
        |limit: u32| zone_sizes.values().map(|&zone_size| zone_size.min(limit)).sum::<u32>();
    let max_per_zone = (1..)
        .find(|&limit| capacity(limit) >= replicas_per_partition)
        .expect("there are enough members");
    let zone_size = |member: &PlacementCandidate| zone_sizes[&*member.zone];
    members
        .iter()
        .map(|member| {
            (zone_size(member).min(max_per_zone - 1), zone_size(member).min(max_per_zone))
        })
        .collect()
}

/// Counts the replicas that `new_layout` places on a different node than `old_layout` does.
pub fn count_moves(old_layout: &Layout, new_layout: &Layout) -> usize {
    let count_new_replicas = |partition| {
        let old_replicas: Vec<_> = old_layout.replica_nodes(partition).collect();
        new_layout.replica_nodes(partition).filter(|node| !old_replicas.contains(node)).count()
    };
    (0..new_layout.partitions()).map(|partition| count_new_replicas(Partition(partition))).sum()
}

/// Returns the fewest replica moves needed to turn `old_layout` into a valid layout for `members`.
/// The search starts from `new_layout`, which must be valid. All members must have a nonzero
/// weight.
pub fn min_moves(
    old_layout: &Layout,
    new_layout: &Layout,
    members: &[PlacementCandidate],
) -> usize {
    let mut members = members.to_vec();
    members.sort_by_key(|member| member.node);
    let node_count = members.len();
    let limits = zone_limits(new_layout.replicas(), &members);
    let same_zone = |x: usize, y: usize| members[x].zone == members[y].zone;
    let share_bounds: Vec<(u32, u32)> =
        fair_shares(new_layout.partitions(), new_layout.replicas(), &members)
            .iter()
            .map(|(_, share)| (share.floor() as u32, share.ceil() as u32))
            .collect();

    let placement_matrix = |layout: &Layout| -> Vec<Vec<bool>> {
        let placement_row = |partition: u32| {
            let replica_nodes: Vec<_> = layout.replica_nodes(Partition(partition)).collect();
            members.iter().map(|member| replica_nodes.contains(&member.node)).collect()
        };
        (0..layout.partitions()).map(placement_row).collect()
    };
    let (old_placement, mut current_placement) =
        (placement_matrix(old_layout), placement_matrix(new_layout));
    loop {
        let mut replica_counts = vec![0u32; node_count];
        for row in &current_placement {
            (0..node_count).filter(|&node| row[node]).for_each(|node| replica_counts[node] += 1);
        }
        // `edges[x][y]` is the cheapest move of one replica from node x to node y. The last row and
        // column model rounding: which nodes may hold one replica more or one fewer.
        let mut edges = vec![vec![(NO_EDGE, 0); node_count + 1]; node_count + 1];
        for node in 0..node_count {
            if replica_counts[node] < share_bounds[node].1 {
                edges[node][node_count] = (0, 0);
            }
            if replica_counts[node] > share_bounds[node].0 {
                edges[node_count][node] = (0, 0);
            }
        }
        for (partition, (current_placement, old_placement)) in
            current_placement.iter().zip(&old_placement).enumerate()
        {
            let zone_replicas: Vec<u32> = (0..node_count)
                .map(|x| {
                    (0..node_count).filter(|&y| current_placement[y] && same_zone(x, y)).count()
                        as u32
                })
                .collect();
            for x in (0..node_count).filter(|&x| current_placement[x]) {
                for y in (0..node_count).filter(|&y| !current_placement[y]) {
                    let edge_cost = i32::from(!old_placement[y]) - i32::from(!old_placement[x]);
                    let is_move_allowed = same_zone(x, y)
                        || (zone_replicas[x] > limits[x].0 && zone_replicas[y] < limits[y].1);
                    if is_move_allowed && edge_cost < edges[x][y].0 {
                        edges[x][y] = (edge_cost, partition);
                    }
                }
            }
        }
        let Some(cycle) = negative_cycle(&edges) else {
            break;
        };
        for pair in cycle.windows(2).filter(|pair| pair[0] < node_count && pair[1] < node_count) {
            let partition = edges[pair[0]][pair[1]].1;
            current_placement[partition][pair[0]] = false;
            current_placement[partition][pair[1]] = true;
        }
    }
    let count_new_replicas = |current_placement: &Vec<bool>, old_placement: &Vec<bool>| {
        (0..node_count).filter(|&x| current_placement[x] && !old_placement[x]).count()
    };
    current_placement
        .iter()
        .zip(&old_placement)
        .map(|(current_placement, old_placement)| {
            count_new_replicas(current_placement, old_placement)
        })
        .sum()
}

/// Finds a negative-cost cycle with Bellman-Ford, or returns `None`. The cycle's first node is
/// repeated as its last.
fn negative_cycle(edges: &[Vec<(i32, usize)>]) -> Option<Vec<usize>> {
    let mut cost = vec![0; edges.len()];
    let mut predecessors = vec![0; edges.len()];
    let mut last_relaxed = None;
    for _ in 0..=edges.len() {
        last_relaxed = None;
        for (x, row) in edges.iter().enumerate() {
            for (y, &(edge_cost, _)) in row.iter().enumerate() {
                if edge_cost != NO_EDGE && cost[x] + edge_cost < cost[y] {
                    (cost[y], predecessors[y], last_relaxed) = (cost[x] + edge_cost, x, Some(y));
                }
            }
        }
        last_relaxed?;
    }
    // Following enough predecessors from the last relaxed node leads onto the cycle.
    let mut cycle_node = last_relaxed?;
    (0..edges.len()).for_each(|_| cycle_node = predecessors[cycle_node]);
    let mut cycle = vec![cycle_node, predecessors[cycle_node]];
    while cycle[cycle.len() - 1] != cycle_node {
        cycle.push(predecessors[cycle[cycle.len() - 1]]);
    }
    cycle.reverse();
    Some(cycle)
}
