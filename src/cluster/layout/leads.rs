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

use super::repair::NOBODY;
use super::shares::IdealLayout;

/// Puts each partition's replicas in preference order: sorted, then rotated so that the chosen
/// first replica is at the front. `current_firsts` are those of the current layout.
pub(super) fn order(plan: &IdealLayout, mut holders: Vec<u16>, present: Vec<u16>) -> Vec<u16> {
    let mut leads = Leads::new(plan, &holders, present);
    leads.even_out();
    let lead = leads.lead;
    for (holders, lead) in holders.chunks_exact_mut(plan.each).zip(lead) {
        holders.sort_unstable();
        holders.rotate_left(holders.iter().position(|&node| node == lead).expect("leads hold"));
    }
    holders
}

struct Leads<'a> {
    each: usize,
    holders: &'a [u16],
    /// The first replica of each partition.
    lead: Vec<u16>,
    /// For each node, the partitions in which it is first.
    partitions: Vec<Vec<u32>>,
    led: Vec<u32>,
    /// Number of replicas on each node.
    held: Vec<u32>,
}

impl<'a> Leads<'a> {
    fn new(plan: &IdealLayout, holders: &'a [u16], present: Vec<u16>) -> Leads<'a> {
        let (each, nodes) = (plan.each, plan.nodes.len());
        let mut held = vec![0u32; nodes];
        holders.iter().for_each(|&node| held[node as usize] += 1);

        let mut lead = present;
        let mut led = vec![0u32; nodes];
        for (lead, holders) in lead.iter_mut().zip(holders.chunks_exact(each)) {
            if holders.contains(lead) {
                led[*lead as usize] += 1;
            } else {
                *lead = NOBODY;
            }
        }
        for (lead, holders) in lead.iter_mut().zip(holders.chunks_exact(each)) {
            if *lead == NOBODY {
                let ahead = |&node: &u16| {
                    let index = node as usize;
                    (i64::from(led[index]) * each as i64 - i64::from(held[index]), node)
                };
                *lead = holders.iter().copied().min_by_key(ahead).expect("someone holds it");
                led[*lead as usize] += 1;
            }
        }

        let mut partitions = vec![Vec::new(); nodes];
        for (partition, &lead) in lead.iter().enumerate() {
            partitions[lead as usize].push(partition as u32);
        }
        Leads { each, holders, lead, partitions, led, held }
    }

    /// Returns the minimum and maximum number of partitions in which `node` should be first.
    fn range(&self, node: u16) -> (u32, u32) {
        let (held, each) = (self.held[node as usize], self.each as u32);
        (held / each, held.div_ceil(each))
    }

    fn even_out(&mut self) {
        let nodes = self.led.len() as u16;
        for node in 0..nodes {
            while self.led[node as usize] > self.range(node).1 {
                self.pass_on(vec![node], |leads, end| leads.led[end as usize] < leads.range(end).1);
            }
        }
        for node in 0..nodes {
            while self.led[node as usize] < self.range(node).0 {
                let spare = |&other: &u16| self.led[other as usize] > self.range(other).0;
                let starts = (0..nodes).filter(spare).collect();
                self.pass_on(starts, |_, end| end == node);
            }
        }
    }

    /// Transfers one first position along the shortest path from any of `sources` to a node that
    /// satisfies `is_sink`.
    fn pass_on(&mut self, starts: Vec<u16>, is_end: impl Fn(&Self, u16) -> bool) {
        // BFS tree: the node and partition through which each node was reached.
        let mut came: Vec<Option<(u16, u32)>> = vec![None; self.led.len()];
        let mut reached = vec![false; self.led.len()];
        starts.iter().for_each(|&start| reached[start as usize] = true);
        let mut queue = VecDeque::from(starts);
        while let Some(from) = queue.pop_front() {
            for &partition in &self.partitions[from as usize] {
                for &to in &self.holders[partition as usize * self.each..][..self.each] {
                    if std::mem::replace(&mut reached[to as usize], true) {
                        continue;
                    }
                    came[to as usize] = Some((from, partition));
                    if is_end(self, to) {
                        self.apply(to, &came);
                        return;
                    }
                    queue.push_back(to);
                }
            }
        }
        unreachable!("whole leads can always be met");
    }

    fn apply(&mut self, end: u16, came: &[Option<(u16, u32)>]) {
        self.led[end as usize] += 1;
        let mut to = end;
        while let Some((from, partition)) = came[to as usize] {
            self.lead[partition as usize] = to;
            self.partitions[from as usize].retain(|&led| led != partition);
            self.partitions[to as usize].push(partition);
            to = from;
        }
        self.led[to as usize] -= 1;
    }
}
