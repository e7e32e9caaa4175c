//! Randomized Raft tests: a period of injected faults, followed by a fault-free period in which the
//! group must converge.

use std::ops::Range;

use super::simulation::RaftSimulation;
use crate::entry::{Member, Membership};
use crate::tests::seeded_tests;

/// The duration of the fault injection period.
const FAULT_PERIOD_MS: u64 = 12_000;

/// The time that a group gets to converge after the last fault.
const RECOVERY_MS: u64 = 10_000;

/// A fault or disruptive event that the simulation can inject.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Crash,
    /// A node is paused for a few seconds, and then resumes.
    Freeze,
    /// Messages between two nodes are dropped in one direction.
    OneWayLinkFailure,
    /// Messages between two nodes are dropped in both directions.
    LinkFailure,
    /// The network is partitioned into two sides.
    NetworkPartition,
    /// The network drops, duplicates and reorders messages.
    LossyNetwork,
    SlowDisk,
    /// A node's failure detector wrongly suspects a peer.
    FalseSuspicion,
    LeadershipTransfer,
    /// A node restarts with an empty disk.
    DiskLoss,
    /// A request timeout wakes the group.
    Wake,
    /// The target membership changes to a random set of nodes.
    MembershipChange,
    /// A leader holds its new entries during one of [`ALL_FAULTS`].
    HeldEntries,
}

const ALL_FAULTS: [Fault; 12] = [
    Fault::Crash,
    Fault::Freeze,
    Fault::OneWayLinkFailure,
    Fault::LinkFailure,
    Fault::NetworkPartition,
    Fault::LossyNetwork,
    Fault::SlowDisk,
    Fault::FalseSuspicion,
    Fault::LeadershipTransfer,
    Fault::DiskLoss,
    Fault::Wake,
    Fault::MembershipChange,
];

fn inject_fault(sim: &mut RaftSimulation, target_nodes: &mut Vec<usize>, fault: Fault) {
    let node_index = sim.random_node();
    let other = sim.random_node();
    match fault {
        Fault::Crash => sim.crash(node_index),
        Fault::Freeze => sim.nodes[node_index].paused_until_ms = sim.now + sim.random_below(4000),
        Fault::OneWayLinkFailure => {
            sim.failed_links.insert((node_index, other));
        }
        Fault::LinkFailure => sim.disconnect(node_index, other),
        Fault::NetworkPartition => {
            let side_bitmask = sim.random_below(32);
            for (one, other) in sim.node_pairs() {
                if (side_bitmask >> one) & 1 != (side_bitmask >> other) & 1 {
                    sim.disconnect(one, other);
                }
            }
        }
        Fault::LossyNetwork => sim.loss_percent = sim.random_below(3) * 10,
        Fault::SlowDisk => {
            sim.nodes[node_index].max_disk_latency_ms =
                if sim.random_below(2) == 0 { 3 } else { 700 };
        }
        Fault::FalseSuspicion => sim.suspect(node_index, other),
        Fault::LeadershipTransfer => sim.with_raft(node_index, |raft, now, actions| {
            raft.transfer_leadership(now, None, actions);
        }),
        Fault::DiskLoss => sim.wipe_disk(node_index),
        Fault::Wake => sim.with_raft(node_index, |raft, now, actions| raft.wake(now, actions)),
        Fault::HeldEntries => {
            for node in 0..sim.nodes.len() {
                sim.with_raft(node, |raft, _, _| raft.hold_entries());
                sim.propose(node);
            }
            let fault = ALL_FAULTS[sim.random_below(ALL_FAULTS.len() as u64) as usize];
            inject_fault(sim, target_nodes, fault);
            run_workload(sim, target_nodes);
            let hold_ms = sim.random_below(1_500);
            // A paused node would miss the release.
            let resume_times_ms = sim.nodes.iter().map(|node| node.paused_until_ms);
            sim.run_until(resume_times_ms.fold(sim.now + hold_ms, u64::max));
            for node in 0..sim.nodes.len() {
                sim.with_raft(node, |raft, now, actions| raft.release_entries(now, actions));
            }
        }
        Fault::MembershipChange => {
            let voter_count = 1 + sim.random_node();
            let all_nodes = 0..sim.nodes.len();
            *target_nodes = all_nodes.cycle().skip(node_index).take(voter_count).collect();
        }
    }
}

/// Issues a few reads and writes on a random node. Also re-requests the change to the target
/// membership, as the real runtime does.
fn run_workload(sim: &mut RaftSimulation, target_nodes: &[usize]) {
    let node_index = sim.random_node();
    for _ in 0..sim.random_below(4) {
        sim.propose(node_index);
        sim.read(node_index);
    }
    request_membership(sim, node_index, target_nodes);
}

/// Requests a membership change to `target_nodes` on one member.
fn request_membership(sim: &mut RaftSimulation, node_index: usize, target_nodes: &[usize]) {
    let voters: Vec<Member> = target_nodes.iter().map(|node| sim.nodes[*node].me).collect();
    sim.with_raft(node_index, |raft, now, actions| {
        raft.change_members(now, &Membership::from_voters(voters), actions);
    });
}

/// Heals all faults, and checks that all members catch up and the group then quiesces.
fn check_convergence(sim: &mut RaftSimulation, target_nodes: &[usize]) {
    sim.heal();
    let deadline_ms = sim.now + RECOVERY_MS;
    let mut has_proposed_write = false;
    while sim.now < deadline_ms && sim.invariants.violation.is_none() {
        for node_index in 0..sim.nodes.len() {
            request_membership(sim, node_index, target_nodes);
            has_proposed_write |= sim.propose(node_index);
        }
        if !has_proposed_write && sim.now.is_multiple_of(1000) {
            let node_index = sim.random_node();
            sim.with_raft(node_index, |raft, now, actions| raft.wake(now, actions));
        }
        sim.run_until(sim.now / 100 * 100 + 100);
    }
    sim.run_until(deadline_ms + 20_000);
    let commit_index = sim.invariants.commit_index();
    for node_index in target_nodes {
        let applied_index = sim.applied_index(*node_index);
        sim.invariants.check(applied_index == commit_index && has_proposed_write, || {
            format!("stuck: node {node_index} has {applied_index} of {commit_index} entries")
        });
    }
    let messages_before = sim.message_count;
    sim.run_until(sim.now + 10_000);
    let is_quiescent = sim.is_quiescent() && messages_before == sim.message_count;
    sim.invariants.check(is_quiescent, || "a caught-up group did not quiesce".into());
}

/// The cluster size and the fault types of one randomized run.
pub struct FaultPlan {
    pub node_count: usize,
    /// The number of nodes that are initial voters.
    pub voter_count: usize,
    pub faults: Vec<Fault>,
}

impl FaultPlan {
    /// Derives a plan from the seed. Each run uses only a few fault types, which reaches states
    /// that a mix of all types does not (swarm testing).
    pub fn from_seed(seed: u64) -> Self {
        let nodes = 1 + seed % 5;
        let mut rng = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let faults = (0..=rng >> 62).map(|_| {
            rng = rng.rotate_left(5).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            ALL_FAULTS[(rng >> 40) as usize % ALL_FAULTS.len()]
        });
        FaultPlan {
            faults: faults.collect(),
            node_count: nodes as usize,
            voter_count: 1 + (seed / 5 % nodes) as usize,
        }
    }
}

/// Runs one simulation, and returns its first invariant violation, if any. A verbose run prints
/// every event.
pub fn run_simulation(seed: u64, plan: &FaultPlan, is_verbose: bool) -> Option<String> {
    let mut sim = RaftSimulation::new(seed, plan.node_count, plan.voter_count);
    sim.is_verbose = is_verbose;
    let mut target_nodes: Vec<usize> = (0..plan.voter_count).collect();
    sim.run_until(1000 + seed % 2000);
    while sim.now < FAULT_PERIOD_MS && sim.invariants.violation.is_none() {
        match sim.random_below(16) {
            0..=2 => {
                let fault_index = sim.random_below(plan.faults.len() as u64) as usize;
                inject_fault(&mut sim, &mut target_nodes, plan.faults[fault_index]);
            }
            3 | 4 => {
                let node_index = sim.random_node();
                sim.restart(node_index);
            }
            5 => sim.heal_network(),
            _ => {}
        }
        run_workload(&mut sim, &target_nodes);
        let pause_ms = sim.random_below(60) * sim.random_below(3);
        sim.run_until(sim.now + pause_ms);
    }
    if sim.invariants.violation.is_none() {
        check_convergence(&mut sim, &target_nodes);
    }
    sim.invariants.violation
}

fn invariants_hold_under_random_faults(seeds: Range<u64>) {
    for seed in seeds {
        let plan = FaultPlan::from_seed(seed);
        if let Some(violation) = run_simulation(seed, &plan, false) {
            run_simulation(seed, &plan, true);
            panic!("seed {seed}, {violation}");
        }
    }
}
seeded_tests!(invariants_hold_under_random_faults, quick: 100, full: 1000);

fn invariants_hold_with_held_entries(seeds: Range<u64>) {
    for seed in seeds {
        let plan = FaultPlan { faults: vec![Fault::HeldEntries], ..FaultPlan::from_seed(seed) };
        assert_eq!(run_simulation(seed, &plan, false), None, "seed {seed}");
    }
}
seeded_tests!(invariants_hold_with_held_entries, quick: 25, full: 200);
