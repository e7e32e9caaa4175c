//! Computes the next replica assignment from the current one and the nodes' target shares.
//!
//! Guarantees: every node gets exactly its target, and every partition gets its full number of
//! distinct replicas within the zone limits. A replica moves only to fill a vacancy, to relieve an
//! overloaded node, or as part of a shortest augmenting path that does either. `move_reduction`
//! then undoes unnecessary moves.
//!
//! This is a flow problem from partitions through zones to nodes. Integer targets within the limits
//! are always feasible: spreading each node's replicas evenly over all partitions is a fractional
//! flow, and a network with integer capacities then also has an integer flow. An augmenting path
//! therefore exists for every vacancy or overloaded node, and a failed search is a bug.
//!
//! The result is deterministic. Ties are broken by a hash of the partition and the node, so that
//! adjacent partitions have different replica sets and a failed node's load spreads over many
//! nodes.

use std::collections::VecDeque;

use kinfold_causality::random::Rng;

use super::first_replicas;
use super::shares::{FRACTION_BITS, PlacementPlan};

/// Node index that marks a vacant replica slot or the absence of a node.
pub(super) const NO_NODE: u16 = u16::MAX;

/// Returns each partition's new replicas in preference order, as consecutive indexes into
/// `plan.nodes`. `previous_replicas` is the existing assignment in the same form, with `NO_NODE`
/// for nodes that left.
pub(super) fn assign_replicas(plan: &PlacementPlan, previous_replicas: &[u16]) -> Vec<u16> {
    let mut assignment = ReplicaAssignment::new(plan, previous_replicas);
    assignment.retain_valid_replicas();
    assignment.target_counts = plan.targets(&assignment.replica_counts);
    assignment.fill_vacancies();
    assignment.relieve_overloaded_nodes();
    assignment.augment_until_balanced();
    assignment.reduce_moves();
    let first_replicas = assignment
        .partitions()
        .map(|partition| assignment.previous_replicas(partition)[0])
        .collect();
    first_replicas::order_replicas(plan, assignment.slots, first_replicas)
}

/// A set of (node, partition) pairs, stored as one bit per pair.
pub(super) struct BitMatrix {
    words_per_row: usize,
    bits: Vec<u64>,
}

impl BitMatrix {
    pub(super) fn new(nodes: usize, partitions: usize) -> BitMatrix {
        let words_per_row = partitions.div_ceil(64);
        BitMatrix { words_per_row, bits: vec![0; nodes * words_per_row] }
    }

    pub(super) fn contains(&self, node: u16, partition: usize) -> bool {
        self.bits[node as usize * self.words_per_row + partition / 64] >> (partition % 64) & 1 == 1
    }

    pub(super) fn insert(&mut self, node: u16, partition: usize) {
        self.bits[node as usize * self.words_per_row + partition / 64] |= 1 << (partition % 64);
    }

    fn remove(&mut self, node: u16, partition: usize) {
        self.bits[node as usize * self.words_per_row + partition / 64] &= !(1 << (partition % 64));
    }

    /// Returns the partitions of `node` in ascending order.
    pub(super) fn partitions_of(&self, node: u16) -> impl Iterator<Item = usize> + '_ {
        let words = &self.bits[node as usize * self.words_per_row..][..self.words_per_row];
        words.iter().enumerate().flat_map(|(index, &word)| {
            std::iter::successors(Some(word), |word| Some(word & word.wrapping_sub(1)))
                .take_while(|&word| word != 0)
                .map(move |word| index * 64 + word.trailing_zeros() as usize)
        })
    }
}

/// The imbalance at which an augmenting path starts.
enum PathStart {
    /// A partition that is missing a replica.
    Vacancy(usize),
    /// A node that holds more replicas than its target.
    OverloadedNode(u16),
}

/// One step of an augmenting path: moves a replica of `partition` from `from` (`NO_NODE` for a
/// vacancy) to `to`.
#[derive(Clone, Copy)]
struct ReplicaMove {
    partition: usize,
    from: u16,
    to: u16,
}

/// The replica assignment under construction. Nodes and zones are indexes into the plan.
pub(super) struct ReplicaAssignment<'a> {
    plan: &'a PlacementPlan,
    /// Each partition's replicas before rebalancing, in preference order.
    previous_replicas: &'a [u16],
    /// Each partition's replica slots, unordered, with `NO_NODE` for a vacancy.
    slots: Vec<u16>,
    pub(super) current_placements: BitMatrix,
    /// The (node, partition) pairs before rebalancing.
    pub(super) previous_placements: BitMatrix,
    pub(super) replica_counts: Vec<u32>,
    pub(super) target_counts: Vec<u32>,
}

impl<'a> ReplicaAssignment<'a> {
    fn new(plan: &'a PlacementPlan, previous_replicas: &'a [u16]) -> ReplicaAssignment<'a> {
        let (nodes, partitions) = (plan.nodes.len(), plan.partitions as usize);
        let mut assignment = ReplicaAssignment {
            plan,
            previous_replicas,
            slots: vec![NO_NODE; partitions * plan.replicas_per_partition],
            current_placements: BitMatrix::new(nodes, partitions),
            previous_placements: BitMatrix::new(nodes, partitions),
            replica_counts: vec![0; nodes],
            target_counts: vec![0; nodes],
        };
        for partition in assignment.partitions() {
            for &node in
                assignment.previous_replicas(partition).iter().filter(|&&node| node != NO_NODE)
            {
                assignment.previous_placements.insert(node, partition);
                assignment.replica_counts[node as usize] += 1;
            }
        }
        assignment
    }

    /// Returns a partition's replicas before rebalancing, in preference order, with `NO_NODE` for
    /// nodes that left the cluster.
    fn previous_replicas(&self, partition: usize) -> &'a [u16] {
        let replicas_per_partition = self.previous_replicas.len() / self.plan.partitions as usize;
        &self.previous_replicas[partition * replicas_per_partition..][..replicas_per_partition]
    }

    /// Returns the nodes that held the partition before rebalancing and no longer do.
    pub(super) fn former_replicas(&self, partition: usize) -> impl Iterator<Item = u16> + '_ {
        let previous_replicas = self.previous_replicas(partition).iter().copied();
        previous_replicas.filter(move |&node| {
            node != NO_NODE && !self.current_placements.contains(node, partition)
        })
    }

    pub(super) fn partitions(&self) -> std::ops::Range<usize> {
        0..self.plan.partitions as usize
    }

    fn slots(&self, partition: usize) -> &[u16] {
        &self.slots[partition * self.plan.replicas_per_partition..]
            [..self.plan.replicas_per_partition]
    }

    pub(super) fn replica_nodes(&self, partition: usize) -> impl Iterator<Item = u16> + '_ {
        self.slots(partition).iter().copied().filter(|&node| node != NO_NODE)
    }

    fn vacant_slot_count(&self, partition: usize) -> usize {
        self.plan.replicas_per_partition - self.replica_nodes(partition).count()
    }

    fn zone(&self, node: u16) -> usize {
        self.plan.node_zones[node as usize]
    }

    fn replicas_in_zone(&self, partition: usize, zone: usize) -> u32 {
        self.replica_nodes(partition).filter(|&node| self.zone(node) == zone).count() as u32
    }

    /// Returns how many of the partition's empty replica slots must go to zones that are below
    /// their minimum replica count.
    fn reserved_vacancies(&self, partition: usize) -> u32 {
        let zones = self.plan.zones.iter().enumerate().filter(|(_, zone)| zone.min_replicas > 0);
        zones
            .map(|(index, zone)| {
                zone.min_replicas.saturating_sub(self.replicas_in_zone(partition, index))
            })
            .sum()
    }

    pub(super) fn move_replica(&mut self, partition: usize, from: u16, to: u16) {
        let replicas_per_partition = self.plan.replicas_per_partition;
        let slots = &mut self.slots[partition * replicas_per_partition..][..replicas_per_partition];
        let slot =
            slots.iter_mut().find(|slot| **slot == from).expect("the source holds the partition");
        *slot = to;
        if from != NO_NODE {
            self.current_placements.remove(from, partition);
            self.replica_counts[from as usize] -= 1;
        }
        if to != NO_NODE {
            self.current_placements.insert(to, partition);
            self.replica_counts[to as usize] += 1;
        }
    }

    /// Returns whether node `to` can fill one of the partition's vacancies within the zone limits.
    fn can_fill_vacant_slot(&self, partition: usize, to: u16) -> bool {
        if self.current_placements.contains(to, partition) {
            return false;
        }
        let zone = self.zone(to);
        let zone_limits = self.plan.zones[zone];
        let zone_replicas = self.replicas_in_zone(partition, zone);
        zone_replicas < zone_limits.max_replicas
            && (zone_replicas < zone_limits.min_replicas
                || (self.reserved_vacancies(partition) as usize)
                    < self.vacant_slot_count(partition))
    }

    /// Returns whether the partition's replica on `from` can move to `to`.
    pub(super) fn can_move_replica(&self, partition: usize, from: u16, to: u16) -> bool {
        !self.current_placements.contains(to, partition)
            && self.may_move_between_zones(partition, self.zone(from), self.zone(to))
    }

    /// Returns whether the zone limits allow a replica of the partition to move between these
    /// zones.
    fn may_move_between_zones(&self, partition: usize, from_zone: usize, to_zone: usize) -> bool {
        from_zone == to_zone
            || (self.replicas_in_zone(partition, from_zone)
                > self.plan.zones[from_zone].min_replicas
                && self.replicas_in_zone(partition, to_zone)
                    < self.plan.zones[to_zone].max_replicas)
    }

    /// Keeps every existing replica that the per-zone replica limits allow. If a replica must go,
    /// evicts it from the node furthest above its fair share of replicas.
    fn retain_valid_replicas(&mut self) {
        let mut retained_replicas = Vec::new();
        for partition in self.partitions() {
            retained_replicas.clear();
            retained_replicas
                .extend(self.previous_replicas(partition).iter().filter(|&&node| node != NO_NODE));
            while let Some(index) = self.replica_to_evict(&retained_replicas) {
                self.replica_counts[retained_replicas.swap_remove(index) as usize] -= 1;
            }
            for (position, &node) in retained_replicas.iter().enumerate() {
                self.slots[partition * self.plan.replicas_per_partition + position] = node;
                self.current_placements.insert(node, partition);
            }
        }
    }

    /// Returns the index of a replica that the zone limits force out, or `None` if all can stay.
    fn replica_to_evict(&self, retained_replicas: &[u16]) -> Option<usize> {
        let zone_replicas =
            |zone| retained_replicas.iter().filter(|&&node| self.zone(node) == zone).count() as u32;
        let zones = &self.plan.zones;
        let reserved_vacancies: u32 = (0..zones.len())
            .filter(|&zone| zones[zone].min_replicas > 0)
            .map(|zone| zones[zone].min_replicas.saturating_sub(zone_replicas(zone)))
            .sum();
        let is_over_capacity = retained_replicas.len() + reserved_vacancies as usize
            > self.plan.replicas_per_partition;
        let excess_over_share = |index: &usize| {
            let node = retained_replicas[*index] as usize;
            let scaled_count = i64::from(self.replica_counts[node]) << FRACTION_BITS;
            (scaled_count - self.plan.node_shares[node] as i64, node)
        };
        let exceeds_zone_max = |index: &usize| {
            zone_replicas(self.zone(retained_replicas[*index]))
                > zones[self.zone(retained_replicas[*index])].max_replicas
        };
        let exceeds_zone_min = |index: &usize| {
            zone_replicas(self.zone(retained_replicas[*index]))
                > zones[self.zone(retained_replicas[*index])].min_replicas
        };
        (0..retained_replicas.len()).filter(exceeds_zone_max).max_by_key(excess_over_share).or_else(
            || {
                (0..retained_replicas.len())
                    .filter(|index| is_over_capacity && exceeds_zone_min(index))
                    .max_by_key(excess_over_share)
            },
        )
    }

    /// Returns, for each zone, the target replica count minus the current count.
    fn zone_deficits(&self) -> Vec<i64> {
        let mut deficits = vec![0; self.plan.zones.len()];
        for (node, &zone) in self.plan.node_zones.iter().enumerate() {
            deficits[zone] +=
                i64::from(self.target_counts[node]) - i64::from(self.replica_counts[node]);
        }
        deficits
    }

    /// Returns the indexes of the nodes that hold fewer replicas than their target, in ascending
    /// order.
    fn underloaded_nodes(&self) -> Vec<u16> {
        (0..self.replica_counts.len() as u16).filter(|&node| self.is_below_target(node)).collect()
    }

    /// Returns whether the node's target replica count is below its fractional fair share, so that
    /// the target can grow by one.
    pub(super) fn may_round_up(&self, node: u16) -> bool {
        let target = u64::from(self.target_counts[node as usize]);
        target << FRACTION_BITS < self.plan.node_shares[node as usize]
    }

    /// Returns whether the node's target replica count is above its fractional fair share, so that
    /// the target can shrink by one.
    pub(super) fn may_round_down(&self, node: u16) -> bool {
        let target = u64::from(self.target_counts[node as usize]);
        target << FRACTION_BITS > self.plan.node_shares[node as usize]
    }

    fn is_below_target(&self, node: u16) -> bool {
        self.replica_counts[node as usize] < self.target_counts[node as usize]
    }

    /// Picks the allowed node whose zone is furthest below its target replica count, breaking ties
    /// by the node's own deficit. Returns `None` if no node is allowed. Large deficits go first,
    /// because few partitions may remain to fill them later.
    fn most_underloaded_node(
        &self,
        partition: usize,
        underloaded_nodes: &[u16],
        zone_deficits: &[i64],
        is_allowed: impl Fn(u16) -> bool,
    ) -> Option<u16> {
        let mut best_candidate: Option<((i64, u32), u64, u16)> = None;
        for &node in underloaded_nodes {
            let index = node as usize;
            let deficit = (
                zone_deficits[self.zone(node)],
                self.target_counts[index] - self.replica_counts[index],
            );
            // Skip nodes that are less underloaded than the best candidate before running the more
            // expensive `is_allowed` check.
            if best_candidate.is_some_and(|(best_deficit, _, _)| deficit < best_deficit)
                || !is_allowed(node)
            {
                continue;
            }
            let tie_breaker = splitmix64(self.plan.nodes[index].0 ^ splitmix64(partition as u64));
            if best_candidate.is_none_or(|(best_deficit, best_tie_breaker, _)| {
                (deficit, tie_breaker) > (best_deficit, best_tie_breaker)
            }) {
                best_candidate = Some((deficit, tie_breaker, node));
            }
        }
        best_candidate.map(|(_, _, node)| node)
    }

    /// Greedily assigns vacant replica slots to nodes below their target.
    fn fill_vacancies(&mut self) {
        let (mut underloaded_nodes, mut zone_deficits) =
            (self.underloaded_nodes(), self.zone_deficits());
        for partition in self.partitions() {
            for _ in 0..self.vacant_slot_count(partition) {
                let is_allowed = |node| self.can_fill_vacant_slot(partition, node);
                let Some(to) = self.most_underloaded_node(
                    partition,
                    &underloaded_nodes,
                    &zone_deficits,
                    is_allowed,
                ) else {
                    break;
                };
                self.move_replica(partition, NO_NODE, to);
                zone_deficits[self.zone(to)] -= 1;
                if !self.is_below_target(to) {
                    underloaded_nodes.retain(|&node| node != to);
                }
            }
        }
    }

    /// Greedily moves replicas from nodes above their target to nodes below it.
    fn relieve_overloaded_nodes(&mut self) {
        let (mut underloaded_nodes, mut zone_deficits) =
            (self.underloaded_nodes(), self.zone_deficits());
        for from in 0..self.replica_counts.len() as u16 {
            let index = from as usize;
            if self.replica_counts[index] <= self.target_counts[index]
                || underloaded_nodes.is_empty()
            {
                continue;
            }
            // Visit the node's partitions in pseudo-random order. Otherwise every node would give
            // up the partitions at the start of the ring.
            let mut partitions: Vec<usize> = self.current_placements.partitions_of(from).collect();
            partitions.sort_by_key(|&partition| {
                splitmix64(self.plan.nodes[index].0 ^ splitmix64(partition as u64))
            });
            for partition in partitions {
                if self.replica_counts[index] == self.target_counts[index] {
                    break;
                }
                let is_allowed = |node| self.can_move_replica(partition, from, node);
                let Some(to) = self.most_underloaded_node(
                    partition,
                    &underloaded_nodes,
                    &zone_deficits,
                    is_allowed,
                ) else {
                    continue;
                };
                self.move_replica(partition, from, to);
                zone_deficits[self.zone(to)] -= 1;
                zone_deficits[self.zone(from)] += 1;
                if !self.is_below_target(to) {
                    underloaded_nodes.retain(|&node| node != to);
                }
            }
        }
    }

    /// Resolves the imbalances that no single move could fix, using augmenting paths.
    fn augment_until_balanced(&mut self) {
        for partition in self.partitions() {
            for _ in 0..self.vacant_slot_count(partition) {
                self.apply_augmenting_path(PathStart::Vacancy(partition));
            }
        }
        for node in 0..self.replica_counts.len() as u16 {
            while self.replica_counts[node as usize] > self.target_counts[node as usize] {
                self.apply_augmenting_path(PathStart::OverloadedNode(node));
            }
        }
    }

    /// Applies the shortest augmenting path from `start` to a node below its target replica count.
    /// The moves on a shortest path cannot conflict: two conflicting moves of one partition could
    /// be combined into one, giving a shorter path.
    fn apply_augmenting_path(&mut self, start: PathStart) {
        let moves = self.find_augmenting_path(start).expect("an augmenting path always exists");
        for ReplicaMove { partition, from, to } in moves {
            self.move_replica(partition, from, to);
        }
    }

    /// Finds the shortest augmenting path by BFS, and returns its moves in order.
    fn find_augmenting_path(&self, start: PathStart) -> Option<Vec<ReplicaMove>> {
        let nodes = self.replica_counts.len() as u16;
        // The move by which the search reached each node.
        let mut predecessors: Vec<Option<ReplicaMove>> = vec![None; self.replica_counts.len()];
        // Group unvisited nodes by zone, so that a full zone is ruled out with one check.
        let mut unvisited_by_zone: Vec<Vec<u16>> = vec![Vec::new(); self.plan.zones.len()];
        (0..nodes).for_each(|node| unvisited_by_zone[self.zone(node)].push(node));
        let mut queue = VecDeque::new();
        match start {
            PathStart::OverloadedNode(node) => {
                unvisited_by_zone[self.zone(node)].retain(|&other| other != node);
                queue.push_back(node);
            }
            PathStart::Vacancy(partition) => {
                for to in (0..nodes).filter(|&to| self.can_fill_vacant_slot(partition, to)) {
                    predecessors[to as usize] = Some(ReplicaMove { partition, from: NO_NODE, to });
                    unvisited_by_zone[self.zone(to)].retain(|&other| other != to);
                    queue.push_back(to);
                }
            }
        }
        while let Some(from) = queue.pop_front() {
            if self.is_below_target(from) {
                let previous_move =
                    |step: &ReplicaMove| predecessors.get(step.from as usize).copied().flatten();
                let mut moves: Vec<ReplicaMove> =
                    std::iter::successors(predecessors[from as usize], previous_move).collect();
                moves.reverse();
                return Some(moves);
            }
            for partition in self.current_placements.partitions_of(from) {
                for (to_zone, nodes) in unvisited_by_zone.iter_mut().enumerate() {
                    if nodes.is_empty()
                        || !self.may_move_between_zones(partition, self.zone(from), to_zone)
                    {
                        continue;
                    }
                    nodes.retain(|&to| {
                        let already_holds_partition =
                            self.current_placements.contains(to, partition);
                        if !already_holds_partition {
                            predecessors[to as usize] = Some(ReplicaMove { partition, from, to });
                            queue.push_back(to);
                        }
                        already_holds_partition
                    });
                }
            }
        }
        None
    }
}

/// Hashes `value` with the SplitMix64 finalizer, as a deterministic substitute for random numbers.
fn splitmix64(value: u64) -> u64 {
    Rng(value).next_u64()
}
