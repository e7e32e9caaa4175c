//! A post-pass that undoes unnecessary replica moves.
//!
//! Guarantees: the assignment stays valid, and the number of moves never increases.
//!
//! `rebalance` is greedy and rounds its targets before it knows the zone constraints. A replica can
//! therefore sometimes return to its previous node, compensated by replicas that move anyway or by
//! a different rounding. This is a cycle of cost −1 in the flow network.
//!
//! The pass ignores cycles that require an additional move first, and stops after
//! `MAX_MOVE_CHECKS`, so a few unnecessary moves may remain.

use std::collections::VecDeque;

use super::rebalance::{BitMatrix, ReplicaAssignment};

/// Limit on the number of candidate moves checked, about 50 ms of work. A join or departure needs a
/// few thousand; the limit matters only when hundreds of nodes join at once.
const MAX_MOVE_CHECKS: u32 = 2_000_000;

/// An adjustment that does not increase the number of moved replicas.
#[derive(Clone, Copy)]
enum ZeroCostStep {
    /// Moves the partition's replica from one node to another.
    MoveReplica { partition: usize, from: u16, to: u16 },
    /// Moves one replica between the targets of two nodes, by rounding one node's fractional share
    /// up and the other's down.
    SwapRounding { rounded_up: u16, rounded_down: u16 },
}

impl ReplicaAssignment<'_> {
    /// Moves replicas back to their previous nodes wherever the load can be rebalanced without
    /// additional replica moves.
    pub(super) fn reduce_moves(&mut self) {
        let mut checks_left = MAX_MOVE_CHECKS;
        let mut made_progress = true;
        while std::mem::take(&mut made_progress) {
            // Skip node pairs for which undoing a move already failed in this pass: other
            // partitions of the same pair almost always fail too.
            let mut failed_pairs =
                BitMatrix::new(self.replica_counts.len(), self.replica_counts.len());
            for partition in self.partitions() {
                let former_replicas: Vec<u16> = self.former_replicas(partition).collect();
                for to in former_replicas {
                    let is_new_replica = |&from: &u16| {
                        !self.previous_placements.contains(from, partition)
                            && self.can_move_replica(partition, from, to)
                    };
                    let new_replicas: Vec<u16> =
                        self.replica_nodes(partition).filter(is_new_replica).collect();
                    for from in new_replicas {
                        if failed_pairs.contains(from, to as usize) {
                            continue;
                        }
                        if self.try_undo_move(partition, from, to, &mut checks_left) {
                            made_progress = true;
                            break;
                        }
                        failed_pairs.insert(from, to as usize);
                    }
                }
                if checks_left == 0 {
                    return;
                }
            }
        }
    }

    /// Moves a replica back to a node that stored the partition in the previous layout. Returns
    /// false, and changes nothing, if restoring the load balance would take additional replica
    /// moves.
    fn try_undo_move(
        &mut self,
        partition: usize,
        from: u16,
        to: u16,
        checks_left: &mut u32,
    ) -> bool {
        self.move_replica(partition, from, to);
        if let Some(steps) = self.find_zero_cost_path(to, from, checks_left) {
            let applied_count = steps.iter().take_while(|step| self.apply_step(**step)).count();
            if applied_count == steps.len() {
                return true;
            }
            // Revert the partially applied path: two replica moves in one partition may be valid
            // individually but not together.
            steps[..applied_count].iter().rev().for_each(|step| self.revert_step(*step));
        }
        self.move_replica(partition, to, from);
        false
    }

    fn apply_step(&mut self, step: ZeroCostStep) -> bool {
        match step {
            ZeroCostStep::MoveReplica { partition, from, to } => {
                let is_allowed = self.can_move_replica(partition, from, to);
                if is_allowed {
                    self.move_replica(partition, from, to);
                }
                is_allowed
            }
            ZeroCostStep::SwapRounding { rounded_up, rounded_down } => {
                self.target_counts[rounded_up as usize] += 1;
                self.target_counts[rounded_down as usize] -= 1;
                true
            }
        }
    }

    fn revert_step(&mut self, step: ZeroCostStep) {
        match step {
            ZeroCostStep::MoveReplica { partition, from, to } => {
                self.move_replica(partition, to, from)
            }
            ZeroCostStep::SwapRounding { rounded_up, rounded_down } => {
                self.target_counts[rounded_up as usize] -= 1;
                self.target_counts[rounded_down as usize] += 1;
            }
        }
    }

    /// Finds the shortest sequence of adjustments that shifts one surplus replica from node `start`
    /// to node `end` without extra data transfer. Returns `None` if there is no such sequence or
    /// `checks_left` runs out.
    fn find_zero_cost_path(
        &self,
        start: u16,
        end: u16,
        checks_left: &mut u32,
    ) -> Option<Vec<ZeroCostStep>> {
        let node_count = self.replica_counts.len() as u16;
        let mut predecessors: Vec<Option<ZeroCostStep>> = vec![None; self.replica_counts.len()];
        let mut has_swapped_rounding = false;
        let mut queue = VecDeque::from([start]);
        while let Some(from) = queue.pop_front() {
            if from == end {
                return Some(trace_path(&predecessors, start, end));
            }
            if !has_swapped_rounding && self.may_round_up(from) {
                // Try absorbing the surplus replica by rounding this node's fair share up and
                // another node's down. The search continues from that other node.
                has_swapped_rounding = true;
                for rounded_down in (0..node_count).filter(|&node| self.may_round_down(node)) {
                    if rounded_down != start && predecessors[rounded_down as usize].is_none() {
                        predecessors[rounded_down as usize] =
                            Some(ZeroCostStep::SwapRounding { rounded_up: from, rounded_down });
                        queue.push_back(rounded_down);
                    }
                }
            }
            for partition in self.current_placements.partitions_of(from) {
                // Consider only moves that add no data transfer: a replica that is already being
                // moved may go to any node, and any other replica only to a node that previously
                // stored the partition.
                let is_new_replica = !self.previous_placements.contains(from, partition);
                let unrestricted_targets = if is_new_replica { 0..node_count } else { 0..0 };
                let former_replicas = self.former_replicas(partition).filter(|_| !is_new_replica);
                for to in unrestricted_targets.chain(former_replicas) {
                    if to == start || predecessors[to as usize].is_some() {
                        continue;
                    }
                    *checks_left = checks_left.checked_sub(1)?;
                    if self.can_move_replica(partition, from, to) {
                        predecessors[to as usize] =
                            Some(ZeroCostStep::MoveReplica { partition, from, to });
                        queue.push_back(to);
                    }
                }
            }
        }
        None
    }
}

fn trace_path(predecessors: &[Option<ZeroCostStep>], start: u16, end: u16) -> Vec<ZeroCostStep> {
    let mut steps = Vec::new();
    let mut node = end;
    while node != start {
        let step = predecessors[node as usize].expect("visited nodes have a predecessor");
        steps.push(step);
        node = match step {
            ZeroCostStep::MoveReplica { from, .. } => from,
            ZeroCostStep::SwapRounding { rounded_up, .. } => rounded_up,
        };
    }
    steps.reverse();
    steps
}
