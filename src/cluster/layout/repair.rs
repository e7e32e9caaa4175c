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

use super::leads;
use super::shares::{FRACTION_BITS, IdealLayout};

/// Node index that marks a vacant replica slot or the absence of a node.
pub(super) const NOBODY: u16 = u16::MAX;

/// Returns each partition's new replicas in preference order, as consecutive indexes into
/// `plan.nodes`. `previous_holders` is the existing assignment in the same form, with `NO_NODE` for
/// nodes that left.
pub(super) fn place(plan: &IdealLayout, present: &[u16]) -> Vec<u16> {
    let mut table = Table::new(plan, present);
    table.keep();
    table.target = plan.targets(&table.held);
    table.fill_holes();
    table.relieve();
    table.chains();
    table.polish();
    let leads = table.partitions().map(|partition| table.present(partition)[0]).collect();
    leads::order(plan, table.cells, leads)
}

/// A set of (node, partition) pairs, stored as one bit per pair.
pub(super) struct Pairs {
    words: usize,
    bits: Vec<u64>,
}

impl Pairs {
    pub(super) fn new(nodes: usize, partitions: usize) -> Pairs {
        let words = partitions.div_ceil(64);
        Pairs { words, bits: vec![0; nodes * words] }
    }

    pub(super) fn contains(&self, node: u16, partition: usize) -> bool {
        self.bits[node as usize * self.words + partition / 64] >> (partition % 64) & 1 == 1
    }

    pub(super) fn insert(&mut self, node: u16, partition: usize) {
        self.bits[node as usize * self.words + partition / 64] |= 1 << (partition % 64);
    }

    fn remove(&mut self, node: u16, partition: usize) {
        self.bits[node as usize * self.words + partition / 64] &= !(1 << (partition % 64));
    }

    /// Returns the partitions of `node` in ascending order.
    pub(super) fn of(&self, node: u16) -> impl Iterator<Item = usize> + '_ {
        let words = &self.bits[node as usize * self.words..][..self.words];
        words.iter().enumerate().flat_map(|(at, &word)| {
            std::iter::successors(Some(word), |word| Some(word & word.wrapping_sub(1)))
                .take_while(|&word| word != 0)
                .map(move |word| at * 64 + word.trailing_zeros() as usize)
        })
    }
}

/// The imbalance at which an augmenting path starts.
enum Start {
    /// A partition that is missing a replica.
    Hole(usize),
    /// A node that holds more replicas than its target.
    Node(u16),
}

/// One step of an augmenting path: moves a replica of `partition` from `from` (`NO_NODE` for a
/// vacancy) to `to`.
#[derive(Clone, Copy)]
struct Link {
    partition: usize,
    from: u16,
    to: u16,
}

/// The replica assignment under construction. Nodes and zones are indexes into the plan.
pub(super) struct Table<'a> {
    plan: &'a IdealLayout,
    /// Each partition's replicas before rebalancing, in preference order.
    present: &'a [u16],
    /// Each partition's replica slots, unordered, with `NO_NODE` for a vacancy.
    cells: Vec<u16>,
    pub(super) now: Pairs,
    /// The (node, partition) pairs before rebalancing.
    pub(super) before: Pairs,
    pub(super) held: Vec<u32>,
    pub(super) target: Vec<u32>,
}

impl<'a> Table<'a> {
    fn new(plan: &'a IdealLayout, present: &'a [u16]) -> Table<'a> {
        let (nodes, partitions) = (plan.nodes.len(), plan.partitions as usize);
        let mut table = Table {
            plan,
            present,
            cells: vec![NOBODY; partitions * plan.each],
            now: Pairs::new(nodes, partitions),
            before: Pairs::new(nodes, partitions),
            held: vec![0; nodes],
            target: vec![0; nodes],
        };
        for partition in table.partitions() {
            for &node in table.present(partition).iter().filter(|&&node| node != NOBODY) {
                table.before.insert(node, partition);
                table.held[node as usize] += 1;
            }
        }
        table
    }

    /// Returns a partition's replicas before rebalancing, in preference order, with `NO_NODE` for
    /// nodes that left the cluster.
    fn present(&self, partition: usize) -> &'a [u16] {
        let each = self.present.len() / self.plan.partitions as usize;
        &self.present[partition * each..][..each]
    }

    /// Returns the nodes that held the partition before rebalancing and no longer do.
    pub(super) fn left(&self, partition: usize) -> impl Iterator<Item = u16> + '_ {
        let present = self.present(partition).iter().copied();
        present.filter(move |&node| node != NOBODY && !self.now.contains(node, partition))
    }

    pub(super) fn partitions(&self) -> std::ops::Range<usize> {
        0..self.plan.partitions as usize
    }

    fn cells(&self, partition: usize) -> &[u16] {
        &self.cells[partition * self.plan.each..][..self.plan.each]
    }

    pub(super) fn holders(&self, partition: usize) -> impl Iterator<Item = u16> + '_ {
        self.cells(partition).iter().copied().filter(|&node| node != NOBODY)
    }

    fn holes(&self, partition: usize) -> usize {
        self.plan.each - self.holders(partition).count()
    }

    fn zone(&self, node: u16) -> usize {
        self.plan.zone[node as usize]
    }

    fn in_zone(&self, partition: usize, zone: usize) -> u32 {
        self.holders(partition).filter(|&node| self.zone(node) == zone).count() as u32
    }

    /// Returns how many of the partition's vacancies are reserved for zones below their minimum.
    fn bespoken(&self, partition: usize) -> u32 {
        let zones = self.plan.zones.iter().enumerate().filter(|(_, zone)| zone.least > 0);
        zones.map(|(at, zone)| zone.least.saturating_sub(self.in_zone(partition, at))).sum()
    }

    pub(super) fn replace(&mut self, partition: usize, from: u16, to: u16) {
        let each = self.plan.each;
        let cells = &mut self.cells[partition * each..][..each];
        let cell = cells.iter_mut().find(|cell| **cell == from).expect("replaces what is there");
        *cell = to;
        if from != NOBODY {
            self.now.remove(from, partition);
            self.held[from as usize] -= 1;
        }
        if to != NOBODY {
            self.now.insert(to, partition);
            self.held[to as usize] += 1;
        }
    }

    /// Returns whether node `to` can fill one of the partition's vacancies within the zone limits.
    fn may_fill(&self, partition: usize, to: u16) -> bool {
        if self.now.contains(to, partition) {
            return false;
        }
        let zone = self.zone(to);
        let bounds = self.plan.zones[zone];
        let there = self.in_zone(partition, zone);
        there < bounds.most
            && (there < bounds.least || (self.bespoken(partition) as usize) < self.holes(partition))
    }

    /// Returns whether the partition's replica on `from` can move to `to`.
    pub(super) fn may_pass(&self, partition: usize, from: u16, to: u16) -> bool {
        !self.now.contains(to, partition)
            && self.may_cross(partition, self.zone(from), self.zone(to))
    }

    /// Returns whether the zone limits allow a replica of the partition to move between these
    /// zones.
    fn may_cross(&self, partition: usize, left: usize, entered: usize) -> bool {
        left == entered
            || (self.in_zone(partition, left) > self.plan.zones[left].least
                && self.in_zone(partition, entered) < self.plan.zones[entered].most)
    }

    /// Keeps every existing replica that the zone limits allow. If one must be evicted, picks the
    /// node furthest above its share.
    fn keep(&mut self) {
        let mut kept = Vec::new();
        for partition in self.partitions() {
            kept.clear();
            kept.extend(self.present(partition).iter().filter(|&&node| node != NOBODY));
            while let Some(at) = self.unfit(&kept) {
                self.held[kept.swap_remove(at) as usize] -= 1;
            }
            for (place, &node) in kept.iter().enumerate() {
                self.cells[partition * self.plan.each + place] = node;
                self.now.insert(node, partition);
            }
        }
    }

    /// Returns the index of a replica that the zone limits force out, or `None` if all can stay.
    fn unfit(&self, kept: &[u16]) -> Option<usize> {
        let there = |zone| kept.iter().filter(|&&node| self.zone(node) == zone).count() as u32;
        let zones = &self.plan.zones;
        let bespoken: u32 = (0..zones.len())
            .filter(|&zone| zones[zone].least > 0)
            .map(|zone| zones[zone].least.saturating_sub(there(zone)))
            .sum();
        let crowded = kept.len() + bespoken as usize > self.plan.each;
        let excess = |at: &usize| {
            let node = kept[*at] as usize;
            let held = i64::from(self.held[node]) << FRACTION_BITS;
            (held - self.plan.share[node] as i64, node)
        };
        let over = |at: &usize| there(self.zone(kept[*at])) > zones[self.zone(kept[*at])].most;
        let spare = |at: &usize| there(self.zone(kept[*at])) > zones[self.zone(kept[*at])].least;
        (0..kept.len())
            .filter(over)
            .max_by_key(excess)
            .or_else(|| (0..kept.len()).filter(|at| crowded && spare(at)).max_by_key(excess))
    }

    /// Returns how many replicas each zone is below its target.
    fn zone_room(&self) -> Vec<i64> {
        let mut room = vec![0; self.plan.zones.len()];
        for (node, &zone) in self.plan.zone.iter().enumerate() {
            room[zone] += i64::from(self.target[node]) - i64::from(self.held[node]);
        }
        room
    }

    /// Returns the nodes below their target, in ascending order.
    fn short(&self) -> Vec<u16> {
        (0..self.held.len() as u16).filter(|&node| self.has_room(node)).collect()
    }

    /// Returns whether the node's target was rounded down from its share, so that it can grow by
    /// one.
    pub(super) fn may_round_up(&self, node: u16) -> bool {
        let target = u64::from(self.target[node as usize]);
        target << FRACTION_BITS < self.plan.share[node as usize]
    }

    /// Returns whether the node's target was rounded up from its share, so that it can shrink by
    /// one.
    pub(super) fn may_round_down(&self, node: u16) -> bool {
        let target = u64::from(self.target[node as usize]);
        target << FRACTION_BITS > self.plan.share[node as usize]
    }

    fn has_room(&self, node: u16) -> bool {
        self.held[node as usize] < self.target[node as usize]
    }

    /// Picks the allowed node with the largest zone deficit, then the largest own deficit, or
    /// `None` if no node is allowed. Serving the largest deficit first avoids ending with one that
    /// few partitions could fill.
    fn neediest(
        &self,
        partition: usize,
        short: &[u16],
        zone_room: &[i64],
        may: impl Fn(u16) -> bool,
    ) -> Option<u16> {
        let mut best: Option<((i64, u32), u64, u16)> = None;
        for &node in short {
            let index = node as usize;
            let need = (zone_room[self.zone(node)], self.target[index] - self.held[index]);
            // Compare deficits first, which eliminates most nodes before the more expensive checks.
            if best.is_some_and(|(most, _, _)| need < most) || !may(node) {
                continue;
            }
            let die = mix(self.plan.nodes[index].0 ^ mix(partition as u64));
            if best.is_none_or(|(most, highest, _)| (need, die) > (most, highest)) {
                best = Some((need, die, node));
            }
        }
        best.map(|(_, _, node)| node)
    }

    /// Greedily assigns vacant replica slots to nodes below their target.
    fn fill_holes(&mut self) {
        let (mut short, mut zone_room) = (self.short(), self.zone_room());
        for partition in self.partitions() {
            for _ in 0..self.holes(partition) {
                let may = |node| self.may_fill(partition, node);
                let Some(to) = self.neediest(partition, &short, &zone_room, may) else {
                    break;
                };
                self.replace(partition, NOBODY, to);
                zone_room[self.zone(to)] -= 1;
                if !self.has_room(to) {
                    short.retain(|&node| node != to);
                }
            }
        }
    }

    /// Greedily moves replicas from nodes above their target to nodes below it.
    fn relieve(&mut self) {
        let (mut short, mut zone_room) = (self.short(), self.zone_room());
        for from in 0..self.held.len() as u16 {
            let index = from as usize;
            if self.held[index] <= self.target[index] || short.is_empty() {
                continue;
            }
            // Shuffle the partitions per node. Otherwise every node would give up those at the
            // start of the ring.
            let mut partitions: Vec<usize> = self.now.of(from).collect();
            partitions.sort_by_key(|&at| mix(self.plan.nodes[index].0 ^ mix(at as u64)));
            for partition in partitions {
                if self.held[index] == self.target[index] {
                    break;
                }
                let may = |node| self.may_pass(partition, from, node);
                let Some(to) = self.neediest(partition, &short, &zone_room, may) else {
                    continue;
                };
                self.replace(partition, from, to);
                zone_room[self.zone(to)] -= 1;
                zone_room[self.zone(from)] += 1;
                if !self.has_room(to) {
                    short.retain(|&node| node != to);
                }
            }
        }
    }

    /// Resolves the imbalances that no single move could fix, using augmenting paths.
    fn chains(&mut self) {
        for partition in self.partitions() {
            for _ in 0..self.holes(partition) {
                self.chain(Start::Hole(partition));
            }
        }
        for node in 0..self.held.len() as u16 {
            while self.held[node as usize] > self.target[node as usize] {
                self.chain(Start::Node(node));
            }
        }
    }

    /// Applies the shortest augmenting path from `start` to a node below its target. Its moves
    /// cannot conflict: if two moves of one partition excluded each other, a direct move from the
    /// first source to the last destination would give a shorter path.
    fn chain(&mut self, start: Start) {
        let links = self.search(start).expect("whole targets can be met");
        for Link { partition, from, to } in links {
            self.replace(partition, from, to);
        }
    }

    /// Finds the shortest augmenting path by BFS, and returns its moves in order.
    fn search(&self, start: Start) -> Option<Vec<Link>> {
        let nodes = self.held.len() as u16;
        // The move by which the search reached each node.
        let mut came: Vec<Option<Link>> = vec![None; self.held.len()];
        // Group unvisited nodes by zone, so that a full zone is ruled out with one check.
        let mut unreached: Vec<Vec<u16>> = vec![Vec::new(); self.plan.zones.len()];
        (0..nodes).for_each(|node| unreached[self.zone(node)].push(node));
        let mut queue = VecDeque::new();
        match start {
            Start::Node(node) => {
                unreached[self.zone(node)].retain(|&other| other != node);
                queue.push_back(node);
            }
            Start::Hole(partition) => {
                for to in (0..nodes).filter(|&to| self.may_fill(partition, to)) {
                    came[to as usize] = Some(Link { partition, from: NOBODY, to });
                    unreached[self.zone(to)].retain(|&other| other != to);
                    queue.push_back(to);
                }
            }
        }
        while let Some(from) = queue.pop_front() {
            if self.has_room(from) {
                let back = |link: &Link| came.get(link.from as usize).copied().flatten();
                let mut links: Vec<Link> =
                    std::iter::successors(came[from as usize], back).collect();
                links.reverse();
                return Some(links);
            }
            for partition in self.now.of(from) {
                for (entered, nodes) in unreached.iter_mut().enumerate() {
                    if nodes.is_empty() || !self.may_cross(partition, self.zone(from), entered) {
                        continue;
                    }
                    nodes.retain(|&to| {
                        let holds = self.now.contains(to, partition);
                        if !holds {
                            came[to as usize] = Some(Link { partition, from, to });
                            queue.push_back(to);
                        }
                        holds
                    });
                }
            }
        }
        None
    }
}

/// Hashes `value` with the SplitMix64 finalizer, as a deterministic substitute for random numbers.
fn mix(value: u64) -> u64 {
    let mut value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
