//! Computes each node's fair share of the partition replicas.
//!
//! Guarantees: shares are proportional to weight as far as feasible. No node gets more than one
//! replica per partition and no zone exceeds its limit; the excess is redistributed proportionally
//! (water-filling). Integer targets are the exact shares rounded up or down, add up exactly, and
//! are chosen to minimize replica moves.
//!
//! Invariants: only integer arithmetic is used, so every node computes the same result, regardless
//! of member order.
//!
//! `rebalance` decides which partitions each node gets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::NodeId;

use super::{MAX_NODES, PlacementCandidate};

/// Number of fractional bits in a node's fair share of replicas, a fixed-point number. With 24
/// bits, the rounding errors of 65,535 nodes total less than one replica.
pub(super) const FRACTION_BITS: u32 = 24;
const FIXED_POINT_ONE: u64 = 1 << FRACTION_BITS;

/// Number of fractional bits in the fixed-point ratio of replicas to node weight (the water-filling
/// level). With 64 bits, even a node of maximum weight (2^32) gets its fair share to within 2^-32
/// replicas.
const WATER_LEVEL_BITS: u32 = 64;

/// Bounds on the number of replicas of one partition in a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ZoneLimits {
    /// The minimum number of a partition's replicas in the zone. With fewer, the other zones would
    /// hold too many.
    pub min_replicas: u32,
    /// The maximum number of a partition's replicas in the zone.
    pub max_replicas: u32,
}

/// The nodes of the next layout and their target shares. Nodes and zones are identified by their
/// index in `nodes` and `zones`.
pub(super) struct PlacementPlan {
    pub partitions: u32,
    /// The configured replica count, or the number of nodes if that is smaller.
    pub replicas_per_partition: usize,
    /// The eligible nodes, sorted by id.
    pub nodes: Vec<NodeId>,
    /// The zone index of each node.
    pub node_zones: Vec<usize>,
    pub zones: Vec<ZoneLimits>,
    /// Each node's fair share of replicas, as a fixed-point number with 24 fractional bits. The
    /// shares sum to the total number of replicas.
    pub node_shares: Vec<u64>,
}

impl PlacementPlan {
    /// Computes the plan for `members`. Returns `None` if none has a positive weight.
    pub fn new(
        partitions: u32,
        replicas: u32,
        members: &[PlacementCandidate],
    ) -> Option<PlacementPlan> {
        // Sort by every field, so that the result is deterministic even if a caller wrongly lists a
        // member twice.
        let sorted_members: BTreeSet<(NodeId, u32, &Arc<str>)> = members
            .iter()
            .filter(|member| member.weight_milli > 0)
            .map(|member| (member.node, member.weight_milli, &member.zone))
            .collect();
        let mut sorted_members: Vec<_> = sorted_members.into_iter().collect();
        sorted_members.dedup_by_key(|(node, _, _)| *node);
        sorted_members.truncate(MAX_NODES);
        if sorted_members.is_empty() {
            return None;
        }
        let zone_names: BTreeSet<&Arc<str>> =
            sorted_members.iter().map(|(_, _, zone)| *zone).collect();
        let zone_indexes: BTreeMap<&Arc<str>, usize> =
            zone_names.into_iter().enumerate().map(|(number, name)| (name, number)).collect();
        let node_zones: Vec<usize> =
            sorted_members.iter().map(|(_, _, zone)| zone_indexes[zone]).collect();
        let mut zone_sizes = vec![0u32; zone_indexes.len()];
        node_zones.iter().for_each(|&zone| zone_sizes[zone] += 1);

        let replicas_per_partition = (replicas as usize).min(sorted_members.len());
        let zones = zone_limits(replicas_per_partition as u32, &zone_sizes);
        let weights: Vec<u32> = sorted_members.iter().map(|(_, weight, _)| *weight).collect();
        Some(PlacementPlan {
            partitions,
            replicas_per_partition,
            nodes: sorted_members.iter().map(|(node, _, _)| *node).collect(),
            node_shares: water_fill(
                partitions,
                replicas_per_partition,
                &weights,
                &node_zones,
                &zones,
            ),
            node_zones,
            zones,
        })
    }

    /// Returns each node's target replica count: the node's fractional fair share, rounded up or
    /// down. To minimize moves, prefers rounding up for nodes that already store the extra replica.
    pub fn targets(&self, replica_counts: &[u32]) -> Vec<u32> {
        let total = u64::from(self.partitions) * self.replicas_per_partition as u64;
        let is_rounded_share = |(&replica_counts, &share): (&u32, &u64)| {
            (share / FIXED_POINT_ONE..=share.div_ceil(FIXED_POINT_ONE))
                .contains(&u64::from(replica_counts))
        };
        // Keep the current replica counts if each is within rounding of the node's fair share, so
        // that a balanced layout never changes.
        if replica_counts.iter().map(|&replica_counts| u64::from(replica_counts)).sum::<u64>()
            == total
            && replica_counts.iter().zip(&self.node_shares).all(is_rounded_share)
        {
            return replica_counts.to_vec();
        }
        let nodes_by_zone = self.nodes_by_zone();
        let zone_shares: Vec<u64> = nodes_by_zone
            .iter()
            .map(|nodes| nodes.iter().map(|&node| self.node_shares[node]).sum())
            .collect();
        // Prefer to round a zone's share up if that lets one more of the zone's nodes keep a
        // replica that would otherwise move.
        let zone_prefers_round_up: Vec<bool> = nodes_by_zone
            .iter()
            .zip(&zone_shares)
            .map(|(nodes, &share)| {
                let sum_of_floors: u64 =
                    nodes.iter().map(|&node| self.node_shares[node] / FIXED_POINT_ONE).sum();
                let round_up_preference = nodes
                    .iter()
                    .filter(|&&node| self.prefers_round_up(node, replica_counts))
                    .count() as u64;
                round_up_preference > share / FIXED_POINT_ONE - sum_of_floors
            })
            .collect();
        let zone_totals = round_shares(total, &zone_shares, &zone_prefers_round_up);

        let mut targets = vec![0; self.nodes.len()];
        for (nodes, &total) in nodes_by_zone.iter().zip(&zone_totals) {
            let shares: Vec<u64> = nodes.iter().map(|&node| self.node_shares[node]).collect();
            let round_up_preference: Vec<bool> =
                nodes.iter().map(|&node| self.prefers_round_up(node, replica_counts)).collect();
            for (&node, target) in
                nodes.iter().zip(round_shares(total, &shares, &round_up_preference))
            {
                targets[node] = target as u32;
            }
        }
        targets
    }

    fn prefers_round_up(&self, node: usize, replica_counts: &[u32]) -> bool {
        !self.node_shares[node].is_multiple_of(FIXED_POINT_ONE)
            && u64::from(replica_counts[node]) > self.node_shares[node] / FIXED_POINT_ONE
    }

    fn nodes_by_zone(&self) -> Vec<Vec<usize>> {
        let mut nodes_by_zone = vec![Vec::new(); self.zones.len()];
        for (node, &zone) in self.node_zones.iter().enumerate() {
            nodes_by_zone[zone].push(node);
        }
        nodes_by_zone
    }
}

/// Computes the minimum and maximum number of a partition's replicas in each zone, so that replicas
/// are spread as evenly as the zone sizes allow.
fn zone_limits(replicas_per_partition: u32, zone_sizes: &[u32]) -> Vec<ZoneLimits> {
    let total_capacity_at_limit =
        |limit: u32| zone_sizes.iter().map(|&nodes| nodes.min(limit)).sum::<u32>();
    let max_replicas = (1..=replicas_per_partition)
        .find(|&limit| total_capacity_at_limit(limit) >= replicas_per_partition)
        .expect("there are enough nodes");
    zone_sizes
        .iter()
        .map(|&nodes| ZoneLimits {
            min_replicas: nodes.min(max_replicas - 1),
            max_replicas: nodes.min(max_replicas),
        })
        .collect()
}

/// Computes exact shares in units of 2^-24 partitions, proportional to weight within the node and
/// zone limits. They sum to `partitions * replicas_per_partition`.
fn water_fill(
    partitions: u32,
    replicas_per_partition: usize,
    weights: &[u32],
    zone: &[usize],
    zones: &[ZoneLimits],
) -> Vec<u64> {
    let mut weights_by_zone: Vec<Vec<u32>> = vec![Vec::new(); zones.len()];
    for (&weight, &zone) in weights.iter().zip(zone) {
        weights_by_zone[zone].push(weight);
    }
    let scaled_replicas =
        |replicas: u32| (u128::from(partitions) * u128::from(replicas)) << WATER_LEVEL_BITS;
    let node_capacity = scaled_replicas(1);
    let total_at_level = |weights: &[u32], water_level: u128| -> u128 {
        weights.iter().map(|&weight| (water_level * u128::from(weight)).min(node_capacity)).sum()
    };
    let zone_total_at_level = |zone: usize, water_level: u128| {
        total_at_level(&weights_by_zone[zone], water_level).clamp(
            scaled_replicas(zones[zone].min_replicas),
            scaled_replicas(zones[zone].max_replicas),
        )
    };

    let total = scaled_replicas(replicas_per_partition as u32);
    let water_level = binary_search_max(node_capacity, |water_level| {
        (0..zones.len()).map(|zone| zone_total_at_level(zone, water_level)).sum::<u128>() <= total
    });
    let mut zone_shares: Vec<u64> = (0..zones.len())
        .map(|zone| reduce_precision(zone_total_at_level(zone, water_level)))
        .collect();
    fix_rounding_error(
        &mut zone_shares,
        u64::from(partitions) * replicas_per_partition as u64 * FIXED_POINT_ONE,
    );

    let mut shares: Vec<Vec<u64>> = Vec::with_capacity(zones.len());
    for (weights, &zone_share) in weights_by_zone.iter().zip(&zone_shares) {
        let zone_total = u128::from(zone_share) << (WATER_LEVEL_BITS - FRACTION_BITS);
        let water_level = binary_search_max(node_capacity, |water_level| {
            total_at_level(weights, water_level) <= zone_total
        });
        let mut node_shares: Vec<u64> = weights
            .iter()
            .map(|&weight| reduce_precision((water_level * u128::from(weight)).min(node_capacity)))
            .collect();
        fix_rounding_error(&mut node_shares, zone_share);
        shares.push(node_shares);
    }
    let mut share_iters: Vec<_> = shares.iter().map(|shares| shares.iter()).collect();
    zone.iter().map(|&zone| *share_iters[zone].next().expect("one share per node")).collect()
}

/// Returns the largest value in `0..=limit` that satisfies a monotone `predicate`.
fn binary_search_max(limit: u128, predicate: impl Fn(u128) -> bool) -> u128 {
    let (mut low, mut high) = (0, limit);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if predicate(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

/// Converts a fixed-point replica count from 64 to 24 fractional bits. Rounding to nearest removes
/// the tiny error left by the binary search.
fn reduce_precision(amount: u128) -> u64 {
    let shift = WATER_LEVEL_BITS - FRACTION_BITS;
    ((amount + (1 << (shift - 1))) >> shift) as u64
}

/// Adjusts fixed-point replica shares by their smallest unit until they sum to `total`.
/// Whole-number shares are left unchanged, so that no share exceeds its integer limit.
fn fix_rounding_error(shares: &mut [u64], total: u64) {
    let mut fractional_indexes: Vec<usize> =
        (0..shares.len()).filter(|&index| !shares[index].is_multiple_of(FIXED_POINT_ONE)).collect();
    // Adjust the largest shares first, where the relative error is smallest.
    fractional_indexes.sort_by_key(|&index| (std::cmp::Reverse(shares[index]), index));
    let mut sum: u64 = shares.iter().sum();
    for &index in fractional_indexes.iter().cycle() {
        match sum.cmp(&total) {
            std::cmp::Ordering::Less => (shares[index], sum) = (shares[index] + 1, sum + 1),
            std::cmp::Ordering::Greater => (shares[index], sum) = (shares[index] - 1, sum - 1),
            std::cmp::Ordering::Equal => break,
        }
    }
    assert_eq!(sum, total, "shares must sum to the total");
}

/// Rounds fractional replica counts to integers that sum to `total`. Rounds up the counts flagged
/// in `prefers_round_up` first, then those with the largest remainder.
fn round_shares(total: u64, shares: &[u64], prefers_round_up: &[bool]) -> Vec<u64> {
    let mut rounded_shares: Vec<u64> = shares.iter().map(|share| share / FIXED_POINT_ONE).collect();
    let mut fractional_indexes: Vec<usize> =
        (0..shares.len()).filter(|&index| !shares[index].is_multiple_of(FIXED_POINT_ONE)).collect();
    fractional_indexes.sort_by_key(|&index| {
        (!prefers_round_up[index], std::cmp::Reverse(shares[index] % FIXED_POINT_ONE), index)
    });
    let sum_of_floors: u64 = rounded_shares.iter().sum();
    let round_up_count =
        total.checked_sub(sum_of_floors).expect("the floors do not exceed the total") as usize;
    assert!(round_up_count <= fractional_indexes.len(), "the ceilings must reach the total");
    fractional_indexes[..round_up_count].iter().for_each(|&index| rounded_shares[index] += 1);
    rounded_shares
}
