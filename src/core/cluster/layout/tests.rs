//! Tests replica placement against independent computations of each node's fair share of replicas
//! and of the minimum number of replica moves.

pub(crate) mod oracle;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::layout::tests::oracle::{count_moves, min_moves};

fn member(number: usize, weight_milli: u32, zone: usize) -> PlacementCandidate {
    PlacementCandidate {
        node: NodeId::from_name(&format!("node-{number}")),
        weight_milli,
        zone: Arc::from(format!("zone-{zone}")),
    }
}

/// Returns a weight from a realistic mix of machine sizes.
fn mixed_weight(number: usize) -> u32 {
    [1000, 2000, 4000, 1000, 500][number % 5]
}

/// Returns each zone's (min, max) replicas per partition, as if each replica were placed in the
/// emptiest zone that has an unused node.
fn zone_limits(replicas: u32, members: &[PlacementCandidate]) -> BTreeMap<Arc<str>, (u32, u32)> {
    let mut zone_sizes: BTreeMap<Arc<str>, u32> = BTreeMap::new();
    for member in members {
        *zone_sizes.entry(member.zone.clone()).or_default() += 1;
    }
    let replicas_per_partition = replicas.min(members.len() as u32);
    let mut max_per_zone = 0;
    while zone_sizes.values().map(|&nodes| nodes.min(max_per_zone)).sum::<u32>()
        < replicas_per_partition
    {
        max_per_zone += 1;
    }
    let limits = |nodes: u32| (nodes.min(max_per_zone - 1), nodes.min(max_per_zone));
    zone_sizes.into_iter().map(|(zone, nodes)| (zone, limits(nodes))).collect()
}

/// Computes each node's ideal, fractional number of replicas by floating-point bisection.
fn reference_shares(layout: &Layout, members: &[PlacementCandidate]) -> BTreeMap<NodeId, f64> {
    let node_capacity = f64::from(layout.partitions);
    let limits = zone_limits(layout.replicas, members);
    let zone_replicas_at = |zone: &Arc<str>, replicas_per_weight: f64| -> f64 {
        let zone_members = members.iter().filter(|member| member.zone == *zone);
        zone_members
            .map(|member| (replicas_per_weight * f64::from(member.weight_milli)).min(node_capacity))
            .sum()
    };
    let bisect = |target: f64, replicas_at: &dyn Fn(f64) -> f64| {
        let (mut low, mut high) = (0.0, node_capacity);
        for _ in 0..80 {
            let middle = (low + high) / 2.0;
            if replicas_at(middle) < target { low = middle } else { high = middle }
        }
        high
    };
    let clamped_zone_total = |zone: &Arc<str>, replicas_per_weight: f64| {
        let (min, max) = limits[zone];
        zone_replicas_at(zone, replicas_per_weight)
            .clamp(node_capacity * f64::from(min), node_capacity * f64::from(max))
    };
    let total_replicas = node_capacity * f64::from(layout.replicas.min(members.len() as u32));
    let replicas_per_weight = bisect(total_replicas, &|replicas_per_weight| {
        limits.keys().map(|zone| clamped_zone_total(zone, replicas_per_weight)).sum::<f64>()
    });
    let mut shares = BTreeMap::new();
    for zone in limits.keys() {
        let target = clamped_zone_total(zone, replicas_per_weight);
        let replicas_per_weight =
            bisect(target, &|replicas_per_weight| zone_replicas_at(zone, replicas_per_weight));
        for member in members.iter().filter(|member| member.zone == *zone) {
            let share = (replicas_per_weight * f64::from(member.weight_milli)).min(node_capacity);
            shares.insert(member.node, share);
        }
    }
    shares
}

/// Rounds a fractional replica count down, tolerating floating-point error. The tolerance is too
/// small to confuse two distinct counts, because test weights are under 100,000 and sum to under a
/// million.
fn floor_with_tolerance(share: f64) -> f64 {
    (share + 2e-7).floor()
}
fn ceil_with_tolerance(share: f64) -> f64 {
    (share - 2e-7).ceil()
}

fn replica_counts(layout: &Layout) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    for partition in (0..layout.partitions).map(Partition) {
        for node in layout.replica_nodes(partition) {
            *counts.entry(node).or_default() += 1;
        }
    }
    counts
}

/// Returns a cheap lower bound on the replica moves of any valid next layout. The bound is exact
/// unless zone constraints force more moves.
fn min_moves_lower_bound(old_layout: &Layout, members: &[PlacementCandidate]) -> f64 {
    let shares = reference_shares(old_layout, members);
    let limits = zone_limits(old_layout.replicas, members);
    let zones: BTreeMap<NodeId, &Arc<str>> =
        members.iter().map(|member| (member.node, &member.zone)).collect();
    let replicas_held = replica_counts(old_layout);
    let replicas_held = |node: &NodeId| f64::from(replicas_held.get(node).copied().unwrap_or(0));
    let replicas_per_partition = old_layout.replicas.min(members.len() as u32);

    let mut missing_replicas = 0.0;
    let mut total_replica_count = 0.0;
    for zone in limits.keys() {
        let nodes = || shares.iter().filter(|(node, _)| zones[node] == zone);
        let sum_of_node_deficits: f64 = nodes()
            .map(|(node, &share)| (floor_with_tolerance(share) - replicas_held(node)).max(0.0))
            .sum();
        let zone_min = f64::from(old_layout.partitions * limits[zone].0);
        let zone_replica_count: f64 = nodes().map(|(node, _)| replicas_held(node)).sum();
        missing_replicas += sum_of_node_deficits.max(zone_min - zone_replica_count);
        total_replica_count += zone_replica_count;
    }
    let unassigned_replicas =
        f64::from(old_layout.partitions * replicas_per_partition) - total_replica_count;
    let excess_replicas: f64 = shares
        .iter()
        .map(|(node, &share)| (replicas_held(node) - ceil_with_tolerance(share)).max(0.0))
        .sum();

    let mut displaced_replicas = 0;
    for partition in (0..old_layout.partitions).map(Partition) {
        let mut zone_replicas: BTreeMap<&Arc<str>, u32> = BTreeMap::new();
        for node in old_layout.replica_nodes(partition).filter(|node| zones.contains_key(node)) {
            *zone_replicas.entry(zones[&node]).or_default() += 1;
        }
        let zone_replicas = |zone| zone_replicas.get(zone).copied().unwrap_or(0);
        let retained_replicas: u32 =
            limits.iter().map(|(zone, &(_, max))| zone_replicas(zone).min(max)).sum();
        let reserved_slots: u32 =
            limits.iter().map(|(zone, &(min, _))| min.saturating_sub(zone_replicas(zone))).sum();
        displaced_replicas +=
            replicas_per_partition - retained_replicas.min(replicas_per_partition - reserved_slots);
    }
    missing_replicas.max(unassigned_replicas + excess_replicas).max(f64::from(displaced_replicas))
}

/// Asserts that a layout has distinct replicas, respects the zone limits and is balanced.
fn assert_valid_layout(layout: &Layout, members: &[PlacementCandidate]) {
    let members: Vec<PlacementCandidate> =
        members.iter().filter(|member| member.weight_milli > 0).cloned().collect();
    let replicas_per_partition = (layout.replicas as usize).min(members.len());
    let limits = zone_limits(layout.replicas, &members);
    let zones: BTreeMap<NodeId, &Arc<str>> =
        members.iter().map(|member| (member.node, &member.zone)).collect();
    for partition in (0..layout.partitions).map(Partition) {
        let replica_nodes: BTreeSet<NodeId> = layout.replica_nodes(partition).collect();
        assert_eq!(
            replica_nodes.len(),
            replicas_per_partition,
            "distinct holders of {partition:?}"
        );
        let mut zone_replicas: BTreeMap<&Arc<str>, u32> =
            limits.keys().map(|zone| (zone, 0)).collect();
        for node in &replica_nodes {
            *zone_replicas.get_mut(zones[node]).expect("a zone of members") += 1;
        }
        for (zone, count) in zone_replicas {
            let (min, max) = limits[zone];
            assert!((min..=max).contains(&count), "{count} of {partition:?} in {zone}");
        }
    }
    let replicas_held = replica_counts(layout);
    for (node, share) in reference_shares(layout, &members) {
        let replicas_held = f64::from(replicas_held.get(&node).copied().unwrap_or(0));
        assert!(
            (floor_with_tolerance(share)..=ceil_with_tolerance(share)).contains(&replicas_held),
            "{node} holds {replicas_held} of {share}"
        );
    }
    assert_first_replicas_balanced(layout);
    assert_eq!(layout.validate(), Ok(()));
}

/// Asserts that each node is the first replica for its fair share of partitions.
fn assert_first_replicas_balanced(layout: &Layout) {
    let mut first_replica_count: BTreeMap<NodeId, u32> = BTreeMap::new();
    for partition in (0..layout.partitions).map(Partition) {
        *first_replica_count
            .entry(layout.replica_nodes(partition).next().expect("a holder"))
            .or_default() += 1;
    }
    for (node, replicas_held) in replica_counts(layout) {
        let first_replica_count = first_replica_count.get(&node).copied().unwrap_or(0);
        let replicas_per_partition = layout.replicas_per_partition() as u32;
        assert!(
            (replicas_held / replicas_per_partition
                ..=replicas_held.div_ceil(replicas_per_partition))
                .contains(&first_replica_count),
            "{node} leads {first_replica_count} of {replicas_held}"
        );
    }
}

/// Computes the next layout, and asserts that it is valid, stable and within 10% of the minimum
/// number of moves.
fn next_layout_checked(old_layout: &Layout, members: &[PlacementCandidate]) -> Layout {
    let new_layout = old_layout.next(members);
    assert_eq!(new_layout.version, old_layout.version + 1);
    assert_valid_layout(&new_layout, members);
    let members: Vec<PlacementCandidate> =
        members.iter().filter(|member| member.weight_milli > 0).cloned().collect();
    let move_count = count_moves(old_layout, &new_layout);
    let is_near_optimum = |ideal: f64| move_count as f64 <= (1.1 * ideal).ceil();
    let lower_bound = min_moves_lower_bound(old_layout, &members);
    assert!(
        move_count as f64 >= lower_bound,
        "moved {move_count}, below the lower bound {lower_bound}"
    );
    if !is_near_optimum(lower_bound) {
        let optimum = min_moves(old_layout, &new_layout, &members);
        assert!(is_near_optimum(optimum as f64), "moved {move_count}, the ideal is {optimum}");
    }
    assert!(
        new_layout.has_same_assignment(&new_layout.next(&members)),
        "the same members once more change nothing"
    );
    new_layout
}

/// Adds or removes one member at a time to reach each of `sizes` in turn, checking every layout.
fn grow_and_shrink(sizes: &[usize], partitions: u32, zones: usize, weight: fn(usize) -> u32) {
    let mut members = vec![member(0, weight(0), 0)];
    let mut layout = Layout::bootstrap(partitions, 3, members[0].clone());
    let mut nodes_created = 1;
    for &size in sizes {
        while members.len() != size {
            if members.len() < size {
                members.push(member(nodes_created, weight(nodes_created), nodes_created % zones));
                nodes_created += 1;
            } else {
                members.remove(nodes_created * 7 % members.len());
            }
            layout = next_layout_checked(&layout, &members);
        }
    }
}

fn equal_weight(_: usize) -> u32 {
    1000
}

#[test]
fn layout_stays_balanced_through_60_joins_and_30_departures() {
    grow_and_shrink(&[61, 31], 256, 3, mixed_weight);
}

#[test]
fn small_clusters_balance_across_1_to_5_zones() {
    for zones in 1..=5 {
        grow_and_shrink(&[8, 2], 64, zones, equal_weight);
        grow_and_shrink(&[12, 3], 64, zones, mixed_weight);
    }
}

#[test]
fn layout_balances_4096_partitions() {
    grow_and_shrink(&[4], 4096, 3, mixed_weight);
}

#[test]
#[ignore = "long tier"]
fn layout_stays_balanced_for_all_size_zone_and_weight_combinations() {
    for partitions in [256, 4096] {
        for zones in 1..=5 {
            for weight in [equal_weight, mixed_weight as fn(usize) -> u32] {
                grow_and_shrink(&[100, 3, 20, 5, 10, 1], partitions, zones, weight);
            }
        }
    }
}

#[test]
fn layout_handles_mass_join_and_zone_loss() {
    let members: Vec<PlacementCandidate> =
        (0..100).map(|number| member(number, mixed_weight(number), number % 4)).collect();
    let layout = next_layout_checked(&Layout::bootstrap(256, 3, members[0].clone()), &members);
    let survivors: Vec<PlacementCandidate> =
        members.into_iter().filter(|member| &*member.zone != "zone-1").collect();
    next_layout_checked(&layout, &survivors);
}

#[test]
fn more_replicas_than_zones_spread_evenly() {
    for (replicas, zones) in [(4, 3), (5, 3), (5, 2), (7, 4), (16, 5)] {
        let members: Vec<PlacementCandidate> =
            (0..20).map(|number| member(number, 1000, number % zones)).collect();
        let mut layout = Layout::bootstrap(64, replicas, members[0].clone());
        for size in [2, 7, 20, 19, 12] {
            layout = next_layout_checked(&layout, &members[..size]);
        }
    }
}

#[test]
fn shares_are_capped_by_node_and_zone() {
    // A very heavy node is capped at one replica of every partition.
    let with_heavy_node =
        [member(0, 90_000, 0), member(1, 1000, 0), member(2, 1000, 0), member(3, 2000, 0)];
    let shares: Vec<f64> = {
        let shares_by_node: BTreeMap<NodeId, f64> =
            fair_shares(256, 3, &with_heavy_node).into_iter().collect();
        with_heavy_node.iter().map(|member| shares_by_node[&member.node]).collect()
    };
    assert_eq!(shares, [256.0, 128.0, 128.0, 256.0]);
    // With three zones and three replicas, each zone holds one replica of every partition,
    // regardless of weight.
    let members_in_three_zones =
        [member(0, 10, 0), member(1, 1000, 1), member(2, 3000, 1), member(3, 9000, 2)];
    let shares_by_node: BTreeMap<NodeId, f64> =
        fair_shares(256, 3, &members_in_three_zones).into_iter().collect();
    let shares: Vec<f64> =
        members_in_three_zones.iter().map(|member| shares_by_node[&member.node]).collect();
    assert_eq!(shares, [256.0, 64.0, 192.0, 256.0]);
}

#[test]
fn a_member_without_weight_holds_nothing() {
    let mut members: Vec<PlacementCandidate> =
        (0..6).map(|number| member(number, 1000, number)).collect();
    let layout = next_layout_checked(&Layout::bootstrap(64, 3, members[0].clone()), &members);
    members[2].weight_milli = 0;
    let layout = next_layout_checked(&layout, &members);
    assert!(!layout.nodes().contains(&members[2].node));
    assert_eq!(layout.partitions_of(members[2].node).count(), 0);
    // If no member is eligible, the assignment does not change.
    members.iter_mut().for_each(|member| member.weight_milli = 0);
    assert!(layout.has_same_assignment(&layout.next(&members)));
    assert!(layout.has_same_assignment(&layout.next(&[])));
}

/// A balanced layout stays unchanged, even if another rounding of the nodes' fractional replica
/// counts would balance the zones better.
#[test]
fn balanced_layout_is_unchanged() {
    let first_members = [(500, 0), (500, 0), (1146, 1), (500, 0)];
    let second_members =
        [(2489, 0), (2469, 0), (35086, 0), (500, 0), (0, 0), (2942, 1), (788, 1), (73789, 2)];
    let mut layout = Layout::bootstrap(64, 1, member(0, 1000, 0));
    for members in [&first_members[..], &second_members[..]] {
        let member = |(number, &(weight, zone))| member(number, weight, zone);
        let members: Vec<PlacementCandidate> = members.iter().enumerate().map(member).collect();
        layout = next_layout_checked(&layout, &members);
    }
}

/// Each node must be the first replica for its fair share of partitions, even when some groups of
/// nodes have no partition in common with the others.
#[test]
fn first_replicas_are_balanced_when_nodes_share_few_partitions() {
    let weights = [0, 781, 0, 74425, 3087, 0, 0, 558, 2077, 579, 1673, 78676];
    let zones = [0, 4, 0, 4, 2, 0, 0, 2, 4, 1, 1, 0];
    let members: Vec<PlacementCandidate> =
        (0..12).map(|number| member(number, weights[number], zones[number])).collect();
    next_layout_checked(&Layout::bootstrap(64, 2, member(0, 1000, 0)), &members);
    for nodes in 2..40 {
        let members: Vec<PlacementCandidate> =
            (0..nodes).map(|n| member(n, mixed_weight(n), n % 3)).collect();
        for partitions in [1, 2, 8, 16] {
            next_layout_checked(&Layout::bootstrap(partitions, 2, members[0].clone()), &members);
            next_layout_checked(&Layout::bootstrap(partitions, 3, members[0].clone()), &members);
        }
    }
}

#[test]
fn replicas_can_keep_their_positions_through_a_join() {
    let members: Vec<_> = (0..7).map(|number| member(number, 1000, 0)).collect();
    let base = Layout::bootstrap(64, 3, members[0].clone()).next(&members[..4]);
    let balanced = base.next(&members);
    let layout = balanced.clone().with_positions_of(&base);
    assert!(layout.has_same_replicas(&balanced) && !layout.has_same_assignment(&balanced));
    assert!(!layout.has_same_replicas(&base));
    for partition in (0..64).map(Partition) {
        for (node, old_node) in layout.replica_nodes(partition).zip(base.replica_nodes(partition)) {
            assert!(node == old_node || !base.nodes().contains(&node), "{partition:?}");
        }
    }
    assert!(layout.next(&members).with_positions_of(&base).has_same_assignment(&layout));
}

#[test]
fn partitions_of_node_matches_replica_lists() {
    let members: Vec<PlacementCandidate> =
        (0..5).map(|number| member(number, 1000, number)).collect();
    let layout = Layout::bootstrap(64, 3, members[0].clone()).next(&members);
    for node in layout.nodes() {
        let listed_partitions: Vec<Partition> = layout.partitions_of(*node).collect();
        let expected_partitions: Vec<Partition> = (0..64)
            .map(Partition)
            .filter(|&partition| layout.replica_nodes(partition).any(|holder| holder == *node))
            .collect();
        assert_eq!(listed_partitions, expected_partitions);
        assert_eq!(listed_partitions.len() as u32, replica_counts(&layout)[node]);
    }
    assert_eq!(layout.partitions_of(NodeId(1)).count(), 0);
}

#[test]
fn digest_distinguishes_layouts() {
    let members: Vec<PlacementCandidate> =
        (0..5).map(|number| member(number, 1000, number)).collect();
    let initial_layout = Layout::bootstrap(64, 3, members[0].clone());
    let (four_nodes, five_nodes) =
        (initial_layout.next(&members[..4]), initial_layout.next(&members));
    assert_eq!(four_nodes.version, five_nodes.version);
    assert_ne!(four_nodes.digest(), five_nodes.digest());
    assert_ne!(five_nodes.digest(), five_nodes.next(&members).digest(), "another version");
    assert!(five_nodes.has_same_assignment(&five_nodes.next(&members)));
    // Compare with hard-coded digests: nodes whose builds computed different digests would never
    // agree on a layout.
    assert_eq!(format!("{:032x}", initial_layout.digest()), "374a7e4792697bd10cf97a47d9eba381");
    assert_eq!(format!("{:032x}", five_nodes.digest()), "0e2974b3be114f2c2b3706a2f56c22ec");
}

#[test]
fn decoding_rejects_invalid_layouts() {
    let members: Vec<PlacementCandidate> =
        (0..5).map(|number| member(number, 1000, number)).collect();
    let layout = Layout::bootstrap(4, 3, members[0].clone()).next(&members);
    let decode = |change: &dyn Fn(&mut UnvalidatedLayout)| {
        let mut unvalidated_layout = UnvalidatedLayout::from(layout.clone());
        change(&mut unvalidated_layout);
        let bytes = postcard::to_vec(&unvalidated_layout).expect("encodes");
        let result = Layout::try_from(unvalidated_layout).map(|_| ());
        assert_eq!(postcard::from_bytes::<Layout>(&bytes).is_ok(), result.is_ok());
        result
    };
    assert_eq!(decode(&|_| ()), Ok(()));
    assert_eq!(decode(&|raw| raw.partitions = 3), Err(LayoutError::InvalidPartitionCount(3)));
    assert_eq!(decode(&|raw| raw.partitions = 0), Err(LayoutError::InvalidPartitionCount(0)));
    assert_eq!(
        decode(&|raw| raw.partitions = 1 << 17),
        Err(LayoutError::InvalidPartitionCount(1 << 17))
    );
    assert_eq!(decode(&|raw| raw.replicas = 0), Err(LayoutError::InvalidReplicaCount(0)));
    assert_eq!(decode(&|raw| raw.replicas = 17), Err(LayoutError::InvalidReplicaCount(17)));
    assert_eq!(decode(&|raw| raw.nodes.clear()), Err(LayoutError::InvalidNodeList));
    assert_eq!(decode(&|raw| raw.nodes.swap(0, 1)), Err(LayoutError::InvalidNodeList));
    assert_eq!(decode(&|raw| raw.nodes.push(NodeId(u64::MAX))), Err(LayoutError::InvalidNodeList));
    assert_eq!(decode(&|raw| raw.replicas = 4), Err(LayoutError::InvalidHolders(Partition(0))));
    assert_eq!(
        decode(&|raw| raw.holders.truncate(11)),
        Err(LayoutError::InvalidHolders(Partition(0)))
    );
    assert_eq!(decode(&|raw| raw.holders[3] = 5), Err(LayoutError::InvalidHolders(Partition(1))));
    assert_eq!(
        decode(&|raw| raw.holders[3] = raw.holders[4]),
        Err(LayoutError::InvalidHolders(Partition(1)))
    );
}

/// Generates a member list as (weight, zone) pairs.
fn any_members() -> impl Strategy<Value = Vec<(u32, usize)>> {
    let weight = prop_oneof![1 => Just(0u32), 8 => 500..4000u32, 1 => 1..100_000u32];
    prop::collection::vec((weight, 0..5usize), 1..14)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Layouts stay valid when members join, leave and change weight or zone simultaneously.
    #[test]
    fn layouts_stay_valid_under_random_membership_changes(
        history in prop::collection::vec(any_members(), 1..4),
        replicas in 1..6u32,
        partition_bits in 0..8u32,
    ) {
        let mut layout = Layout::bootstrap(1 << partition_bits, replicas, member(0, 1000, 0));
        for members in history {
            let members: Vec<PlacementCandidate> = members
                .into_iter()
                .enumerate()
                .map(|(number, (weight, zone))| member(number, weight, zone))
                .collect();
            if members.iter().all(|member| member.weight_milli == 0) {
                prop_assert!(layout.has_same_assignment(&layout.next(&members)));
                continue;
            }
            layout = next_layout_checked(&layout, &members);
            let bytes = postcard::to_vec(&layout).expect("encodes");
            prop_assert_eq!(&postcard::from_bytes::<Layout>(&bytes).expect("decodes"), &layout);
        }
    }

    #[test]
    fn the_order_of_members_does_not_matter(
        members in any_members().prop_map(|members| {
            let member = |(number, (weight, zone))| member(number, weight, zone);
            members.into_iter().enumerate().map(member).collect::<Vec<_>>()
        }).prop_flat_map(|members| (Just(members.clone()), Just(members).prop_shuffle())),
    ) {
        let initial_layout = Layout::bootstrap(64, 3, member(0, 1000, 0));
        prop_assert_eq!(initial_layout.next(&members.0), initial_layout.next(&members.1));
    }

    #[test]
    fn random_bytes_decode_to_valid_layout_or_fail(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        if let Ok(layout) = postcard::from_bytes::<Layout>(&bytes) {
            prop_assert_eq!(layout.validate(), Ok(()));
        }
    }
}
