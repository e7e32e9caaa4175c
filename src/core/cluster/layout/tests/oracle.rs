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

/// Returns, for each member, the minimum and maximum replicas of one partition in its zone,
/// spreading replicas as evenly as the zone sizes allow.
pub fn zone_limits(replicas: u32, members: &[PlacementCandidate]) -> Vec<(u32, u32)> {
    let mut zone_sizes: BTreeMap<&str, u32> = BTreeMap::new();
    for member in members {
        *zone_sizes.entry(&member.zone).or_default() += 1;
    }
    let replicas_per_partition = replicas.min(members.len() as u32);
    let capacity = |limit: u32| zone_sizes.values().map(|&nodes| nodes.min(limit)).sum::<u32>();
    let max_per_zone = (1..)
        .find(|&limit| capacity(limit) >= replicas_per_partition)
        .expect("there are enough members");
    let nodes = |member: &PlacementCandidate| zone_sizes[&*member.zone];
    members
        .iter()
        .map(|member| (nodes(member).min(max_per_zone - 1), nodes(member).min(max_per_zone)))
        .collect()
}

/// Counts the replicas that are on a new node in `after`.
pub fn count_moves(before: &Layout, after: &Layout) -> usize {
    let count_new_replicas = |partition| {
        let old_holders: Vec<_> = before.holders(partition).collect();
        after.holders(partition).filter(|node| !old_holders.contains(node)).count()
    };
    (0..after.partitions()).map(|partition| count_new_replicas(Partition(partition))).sum()
}

/// Returns the fewest replica moves of any valid successor of `before`. `after` can be any valid
/// successor, and all members must have a nonzero weight.
pub fn min_moves(before: &Layout, after: &Layout, members: &[PlacementCandidate]) -> usize {
    let mut members = members.to_vec();
    members.sort_by_key(|member| member.node);
    let nodes = members.len();
    let limits = zone_limits(after.replicas(), &members);
    let same_zone = |x: usize, y: usize| members[x].zone == members[y].zone;
    let share_bounds: Vec<(u32, u32)> = fair_shares(after.partitions(), after.replicas(), &members)
        .iter()
        .map(|(_, share)| (share.floor() as u32, share.ceil() as u32))
        .collect();

    let placement_matrix = |layout: &Layout| -> Vec<Vec<bool>> {
        let holds = |partition: u32| {
            let holders: Vec<_> = layout.holders(Partition(partition)).collect();
            members.iter().map(|member| holders.contains(&member.node)).collect()
        };
        (0..layout.partitions()).map(holds).collect()
    };
    let (old_placement, mut current_placement) =
        (placement_matrix(before), placement_matrix(after));
    loop {
        let mut replica_counts = vec![0u32; nodes];
        for row in &current_placement {
            (0..nodes).filter(|&node| row[node]).for_each(|node| replica_counts[node] += 1);
        }
        // `edges[x][y]` is the cheapest move of one replica from node x to node y. The last row and
        // column model rounding: which nodes may hold one replica more or one fewer.
        let mut edges = vec![vec![(NO_EDGE, 0); nodes + 1]; nodes + 1];
        for node in 0..nodes {
            if replica_counts[node] < share_bounds[node].1 {
                edges[node][nodes] = (0, 0);
            }
            if replica_counts[node] > share_bounds[node].0 {
                edges[nodes][node] = (0, 0);
            }
        }
        for (partition, (current_placement, old_placement)) in
            current_placement.iter().zip(&old_placement).enumerate()
        {
            let zone_replicas: Vec<u32> = (0..nodes)
                .map(|x| {
                    (0..nodes).filter(|&y| current_placement[y] && same_zone(x, y)).count() as u32
                })
                .collect();
            for x in (0..nodes).filter(|&x| current_placement[x]) {
                for y in (0..nodes).filter(|&y| !current_placement[y]) {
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
        for pair in cycle.windows(2).filter(|pair| pair[0] < nodes && pair[1] < nodes) {
            let partition = edges[pair[0]][pair[1]].1;
            current_placement[partition][pair[0]] = false;
            current_placement[partition][pair[1]] = true;
        }
    }
    let count_new_replicas = |current_placement: &Vec<bool>, old_placement: &Vec<bool>| {
        (0..nodes).filter(|&x| current_placement[x] && !old_placement[x]).count()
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
