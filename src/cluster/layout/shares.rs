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

use super::{Candidate, MAX_NODES};
use crate::id::NodeId;

/// Exact shares are fixed-point numbers in units of 2^-24 partitions, so the rounding errors of
/// 65,535 nodes total less than one partition.
pub(super) const FRACTION_BITS: u32 = 24;
const ONE: u64 = 1 << FRACTION_BITS;

/// The water-filling level is in units of 2^-64 partitions per unit of weight, so even the largest
/// weight (2^32) gets a share exact to 2^-32.
const LEVEL_BITS: u32 = 64;

/// Bounds on the number of replicas of one partition in a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    /// The minimum, below which the other zones would hold too many replicas.
    pub least: u32,
    /// The maximum number of a partition's replicas in the zone.
    pub most: u32,
}

/// The nodes of the next layout and their target shares. Nodes and zones are identified by their
/// index in `nodes` and `zones`.
pub(super) struct IdealLayout {
    pub partitions: u32,
    /// The configured replica count, or the number of nodes if that is smaller.
    pub each: usize,
    /// The eligible nodes, sorted by id.
    pub nodes: Vec<NodeId>,
    /// The zone index of each node.
    pub zone: Vec<usize>,
    pub zones: Vec<Bounds>,
    /// Each node's exact share, in units of 2^-24 partitions. The shares sum to the total number of
    /// replicas.
    pub share: Vec<u64>,
}

impl IdealLayout {
    /// Computes the plan for `members`. Returns `None` if none has a positive weight.
    pub fn new(partitions: u32, replicas: u32, members: &[Candidate]) -> Option<IdealLayout> {
        // Sort by every field, so that the result is deterministic even if a caller wrongly lists a
        // member twice.
        let sorted: BTreeSet<(NodeId, u32, &Arc<str>)> = members
            .iter()
            .filter(|member| member.weight_milli > 0)
            .map(|member| (member.node, member.weight_milli, &member.zone))
            .collect();
        let mut sorted: Vec<_> = sorted.into_iter().collect();
        sorted.dedup_by_key(|(node, _, _)| *node);
        sorted.truncate(MAX_NODES);
        if sorted.is_empty() {
            return None;
        }
        let names: BTreeSet<&Arc<str>> = sorted.iter().map(|(_, _, zone)| *zone).collect();
        let numbers: BTreeMap<&Arc<str>, usize> =
            names.into_iter().enumerate().map(|(number, name)| (name, number)).collect();
        let zone: Vec<usize> = sorted.iter().map(|(_, _, zone)| numbers[zone]).collect();
        let mut populations = vec![0u32; numbers.len()];
        zone.iter().for_each(|&zone| populations[zone] += 1);

        let each = (replicas as usize).min(sorted.len());
        let zones = bounds(each as u32, &populations);
        let weights: Vec<u32> = sorted.iter().map(|(_, weight, _)| *weight).collect();
        Some(IdealLayout {
            partitions,
            each,
            nodes: sorted.iter().map(|(node, _, _)| *node).collect(),
            share: water_fill(partitions, each, &weights, &zone, &zones),
            zone,
            zones,
        })
    }

    /// Returns each node's integer target: its share rounded up or down. Prefers to round up nodes
    /// that already hold that many replicas, which minimizes moves.
    pub fn targets(&self, held: &[u32]) -> Vec<u32> {
        let total = u64::from(self.partitions) * self.each as u64;
        let rounded = |(&held, &share): (&u32, &u64)| {
            (share / ONE..=share.div_ceil(ONE)).contains(&u64::from(held))
        };
        // Keep counts that are already balanced, even if another rounding would suit the zones
        // better: a balanced layout must not change.
        if held.iter().map(|&held| u64::from(held)).sum::<u64>() == total
            && held.iter().zip(&self.share).all(rounded)
        {
            return held.to_vec();
        }
        let by_zone = self.by_zone();
        let zone_shares: Vec<u64> =
            by_zone.iter().map(|nodes| nodes.iter().map(|&node| self.share[node]).sum()).collect();
        // Prefer rounding a zone up if more of its nodes can round up without a move than its
        // rounded-down share allows.
        let zone_wants: Vec<bool> = by_zone
            .iter()
            .zip(&zone_shares)
            .map(|(nodes, &share)| {
                let floors: u64 = nodes.iter().map(|&node| self.share[node] / ONE).sum();
                let wants = nodes.iter().filter(|&&node| self.wants_up(node, held)).count() as u64;
                wants > share / ONE - floors
            })
            .collect();
        let zone_totals = round(total, &zone_shares, &zone_wants);

        let mut targets = vec![0; self.nodes.len()];
        for (nodes, &total) in by_zone.iter().zip(&zone_totals) {
            let shares: Vec<u64> = nodes.iter().map(|&node| self.share[node]).collect();
            let wants: Vec<bool> = nodes.iter().map(|&node| self.wants_up(node, held)).collect();
            for (&node, target) in nodes.iter().zip(round(total, &shares, &wants)) {
                targets[node] = target as u32;
            }
        }
        targets
    }

    fn wants_up(&self, node: usize, held: &[u32]) -> bool {
        !self.share[node].is_multiple_of(ONE) && u64::from(held[node]) > self.share[node] / ONE
    }

    fn by_zone(&self) -> Vec<Vec<usize>> {
        let mut by_zone = vec![Vec::new(); self.zones.len()];
        for (node, &zone) in self.zone.iter().enumerate() {
            by_zone[zone].push(node);
        }
        by_zone
    }
}

/// Computes zone limits that spread a partition's replicas as evenly as the zone sizes allow: the
/// smallest sufficient maximum, and a minimum at most one below it.
fn bounds(each: u32, populations: &[u32]) -> Vec<Bounds> {
    let room = |limit: u32| populations.iter().map(|&nodes| nodes.min(limit)).sum::<u32>();
    let most = (1..=each).find(|&limit| room(limit) >= each).expect("each ≤ nodes");
    populations
        .iter()
        .map(|&nodes| Bounds { least: nodes.min(most - 1), most: nodes.min(most) })
        .collect()
}

/// Computes exact shares in units of 2^-24 partitions, proportional to weight within the node and
/// zone limits. They sum to `partitions * replicas_per_partition`.
fn water_fill(
    partitions: u32,
    each: usize,
    weights: &[u32],
    zone: &[usize],
    zones: &[Bounds],
) -> Vec<u64> {
    let mut by_zone: Vec<Vec<u32>> = vec![Vec::new(); zones.len()];
    for (&weight, &zone) in weights.iter().zip(zone) {
        by_zone[zone].push(weight);
    }
    let whole = |replicas: u32| (u128::from(partitions) * u128::from(replicas)) << LEVEL_BITS;
    let full = whole(1);
    let filled = |weights: &[u32], level: u128| -> u128 {
        weights.iter().map(|&weight| (level * u128::from(weight)).min(full)).sum()
    };
    let zone_filled = |zone: usize, level: u128| {
        filled(&by_zone[zone], level).clamp(whole(zones[zone].least), whole(zones[zone].most))
    };

    let total = whole(each as u32);
    let level = highest(full, |level| {
        (0..zones.len()).map(|zone| zone_filled(zone, level)).sum::<u128>() <= total
    });
    let mut zone_shares: Vec<u64> =
        (0..zones.len()).map(|zone| coarse(zone_filled(zone, level))).collect();
    settle(&mut zone_shares, u64::from(partitions) * each as u64 * ONE);

    let mut shares: Vec<Vec<u64>> = Vec::with_capacity(zones.len());
    for (weights, &zone_share) in by_zone.iter().zip(&zone_shares) {
        let due = u128::from(zone_share) << (LEVEL_BITS - FRACTION_BITS);
        let level = highest(full, |level| filled(weights, level) <= due);
        let mut within: Vec<u64> =
            weights.iter().map(|&weight| coarse((level * u128::from(weight)).min(full))).collect();
        settle(&mut within, zone_share);
        shares.push(within);
    }
    let mut rest: Vec<_> = shares.iter().map(|shares| shares.iter()).collect();
    zone.iter().map(|&zone| *rest[zone].next().expect("one share per node")).collect()
}

/// Returns the largest value in `0..=limit` that satisfies a monotone `predicate`.
fn highest(limit: u128, holds: impl Fn(u128) -> bool) -> u128 {
    let (mut low, mut high) = (0, limit);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if holds(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

/// Converts from units of 2^-64 to 2^-24 partitions, rounding to nearest. Shares that differ from
/// an integer only by the search error become integers.
fn coarse(amount: u128) -> u64 {
    let shift = LEVEL_BITS - FRACTION_BITS;
    ((amount + (1 << (shift - 1))) >> shift) as u64
}

/// Adjusts shares one unit at a time until they sum to `total`. Only fractional shares change, so
/// none exceeds its limit, which is an integer.
fn settle(shares: &mut [u64], total: u64) {
    let mut fractions: Vec<usize> =
        (0..shares.len()).filter(|&at| !shares[at].is_multiple_of(ONE)).collect();
    // Adjust the largest shares first, where the relative error is smallest.
    fractions.sort_by_key(|&at| (std::cmp::Reverse(shares[at]), at));
    let mut sum: u64 = shares.iter().sum();
    for &at in fractions.iter().cycle() {
        match sum.cmp(&total) {
            std::cmp::Ordering::Less => (shares[at], sum) = (shares[at] + 1, sum + 1),
            std::cmp::Ordering::Greater => (shares[at], sum) = (shares[at] - 1, sum - 1),
            std::cmp::Ordering::Equal => break,
        }
    }
    assert_eq!(sum, total, "whole shares leave nothing to settle");
}

/// Rounds shares to integers that sum to `total`. Rounds up the preferred ones first, then those
/// with the largest remainder.
fn round(total: u64, shares: &[u64], wants_up: &[bool]) -> Vec<u64> {
    let mut whole: Vec<u64> = shares.iter().map(|share| share / ONE).collect();
    let mut fractions: Vec<usize> =
        (0..shares.len()).filter(|&at| !shares[at].is_multiple_of(ONE)).collect();
    fractions.sort_by_key(|&at| (!wants_up[at], std::cmp::Reverse(shares[at] % ONE), at));
    let floors: u64 = whole.iter().sum();
    let ups = total.checked_sub(floors).expect("the floors of shares that add up") as usize;
    assert!(ups <= fractions.len(), "the ceilings of shares that add up");
    fractions[..ups].iter().for_each(|&at| whole[at] += 1);
    whole
}
