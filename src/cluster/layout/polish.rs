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

use super::repair::{Pairs, Table};

/// Limit on the number of candidate moves checked, about 50 ms of work. A join or departure needs a
/// few thousand; the limit matters only when hundreds of nodes join at once.
const MAX_QUESTIONS: u32 = 2_000_000;

/// An adjustment that does not increase the number of moved replicas.
#[derive(Clone, Copy)]
enum Step {
    /// Moves the partition's replica from one node to another.
    Pass { partition: usize, from: u16, to: u16 },
    /// Rounds one node's share up and another node's share down.
    Round { up: u16, down: u16 },
}

impl Table<'_> {
    /// Moves replicas back to their previous nodes wherever zero-cost steps can restore the
    /// balance.
    pub(super) fn polish(&mut self) {
        let mut questions = MAX_QUESTIONS;
        let mut again = true;
        while std::mem::take(&mut again) {
            // Skip node pairs that already failed in this pass: their other partitions almost
            // always fail too.
            let mut failed = Pairs::new(self.held.len(), self.held.len());
            for partition in self.partitions() {
                let left: Vec<u16> = self.left(partition).collect();
                for to in left {
                    let new = |&from: &u16| {
                        !self.before.contains(from, partition) && self.may_pass(partition, from, to)
                    };
                    let newcomers: Vec<u16> = self.holders(partition).filter(new).collect();
                    for from in newcomers {
                        if failed.contains(from, to as usize) {
                            continue;
                        }
                        if self.undo(partition, from, to, &mut questions) {
                            again = true;
                            break;
                        }
                        failed.insert(from, to as usize);
                    }
                }
                if questions == 0 {
                    return;
                }
            }
        }
    }

    /// Moves a replica back from its new node to a previous holder. Returns false, and changes
    /// nothing, if zero-cost steps cannot restore the balance.
    fn undo(&mut self, partition: usize, from: u16, to: u16, questions: &mut u32) -> bool {
        self.replace(partition, from, to);
        if let Some(steps) = self.free_steps(to, from, questions) {
            let done = steps.iter().take_while(|step| self.take(**step)).count();
            if done == steps.len() {
                return true;
            }
            // Roll back: two steps on one partition may be valid individually but not together.
            steps[..done].iter().rev().for_each(|step| self.take_back(*step));
        }
        self.replace(partition, to, from);
        false
    }

    fn take(&mut self, step: Step) -> bool {
        match step {
            Step::Pass { partition, from, to } => {
                let allowed = self.may_pass(partition, from, to);
                if allowed {
                    self.replace(partition, from, to);
                }
                allowed
            }
            Step::Round { up, down } => {
                self.target[up as usize] += 1;
                self.target[down as usize] -= 1;
                true
            }
        }
    }

    fn take_back(&mut self, step: Step) {
        match step {
            Step::Pass { partition, from, to } => self.replace(partition, to, from),
            Step::Round { up, down } => {
                self.target[up as usize] -= 1;
                self.target[down as usize] += 1;
            }
        }
    }

    /// Finds the shortest sequence of zero-cost steps that shifts a surplus replica from `start` to
    /// `end`. Returns `None` if there is none or the check limit is reached.
    fn free_steps(&self, start: u16, end: u16, questions: &mut u32) -> Option<Vec<Step>> {
        let nodes = self.held.len() as u16;
        let mut came: Vec<Option<Step>> = vec![None; self.held.len()];
        let mut rounded = false;
        let mut queue = VecDeque::from([start]);
        while let Some(from) = queue.pop_front() {
            if from == end {
                return Some(trace(&came, start, end));
            }
            if !rounded && self.may_round_up(from) {
                // The surplus passes to the node whose share is rounded down instead.
                rounded = true;
                for down in (0..nodes).filter(|&node| self.may_round_down(node)) {
                    if down != start && came[down as usize].is_none() {
                        came[down as usize] = Some(Step::Round { up: from, down });
                        queue.push_back(down);
                    }
                }
            }
            for partition in self.now.of(from) {
                // A replica that has already moved can move anywhere at no extra cost. An unmoved
                // replica can move only to a former holder of its partition.
                let new = !self.before.contains(from, partition);
                let everyone = if new { 0..nodes } else { 0..0 };
                let returns = self.left(partition).filter(|_| !new);
                for to in everyone.chain(returns) {
                    if to == start || came[to as usize].is_some() {
                        continue;
                    }
                    *questions = questions.checked_sub(1)?;
                    if self.may_pass(partition, from, to) {
                        came[to as usize] = Some(Step::Pass { partition, from, to });
                        queue.push_back(to);
                    }
                }
            }
        }
        None
    }
}

fn trace(came: &[Option<Step>], start: u16, end: u16) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut at = end;
    while at != start {
        let step = came[at as usize].expect("the search came this way");
        steps.push(step);
        at = match step {
            Step::Pass { from, .. } => from,
            Step::Round { up, .. } => up,
        };
    }
    steps.reverse();
    steps
}
