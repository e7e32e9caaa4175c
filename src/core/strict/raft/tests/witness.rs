//! Tests that a witness (log-only voter) and one full replica preserve all data after the other two
//! replicas fail in turn.

use super::simulation::RaftSimulation;
use crate::entry::Membership;

fn leader(sim: &RaftSimulation) -> Option<usize> {
    let can_serve = |node_index: &usize| {
        let raft = sim.nodes[*node_index].raft.as_ref();
        raft.is_some_and(|raft| raft.can_serve())
    };
    (0..sim.nodes.len()).find(can_serve)
}

/// Runs reads and writes while the leader moves towards the target membership. Returns the number
/// of accepted writes.
fn run_workload(sim: &mut RaftSimulation, target_membership: &Membership, duration_ms: u64) -> u64 {
    let end_ms = sim.now + duration_ms;
    let mut write_count = 0;
    while sim.now < end_ms && sim.invariants.violation.is_none() {
        if let Some(node_index) = leader(sim) {
            sim.with_raft(node_index, |raft, now, actions| {
                raft.change_members(now, target_membership, actions)
            });
            write_count += u64::from(sim.propose(node_index));
            sim.read(node_index);
        }
        let pause_ms = 1 + sim.random_below(40);
        sim.run_until(sim.now + pause_ms);
    }
    write_count
}

#[test]
fn witness_and_one_replica_preserve_all_writes() {
    for seed in 0..60 {
        let mut sim = RaftSimulation::new(seed, 4, 3);
        sim.nodes[3].disk.has_full_state = false;
        let [a, b, c, d] = [0, 1, 2, 3].map(|node_index| sim.nodes[node_index].me);
        let full_membership = Membership::from_voters(vec![a, b, c]);
        run_workload(&mut sim, &full_membership, 3_000);
        // Kill node 2, which the witness will replace, in about half of the runs. In the other
        // runs, node 2 fails later, together with the leader.
        if seed % 2 > 0 || leader(&sim) == Some(2) {
            sim.kill(2);
        }
        run_workload(&mut sim, &full_membership, 1_500);
        let first_leader = leader(&sim).expect("two members are left");
        let lagging_replica = 1 - first_leader;
        let witness_membership = Membership {
            voters: vec![a, b, d],
            learners: vec![c],
            witnesses: vec![d],
            ..Membership::default()
        };
        let is_witness_voting = |sim: &RaftSimulation| {
            let raft = sim.nodes[first_leader].raft.as_ref();
            raft.is_some_and(|raft| {
                raft.members().has_same_roles(&witness_membership)
                    && raft.members().outgoing_voters.is_empty()
            })
        };
        // The other full replica lags while the witness is added, and the leader may fail right
        // afterwards.
        if seed % 2 == 0 {
            sim.disconnect(first_leader, lagging_replica);
        }
        for step in 0..500 {
            if is_witness_voting(&sim) {
                break;
            }
            if step == 50 {
                sim.heal_network();
            }
            run_workload(&mut sim, &witness_membership, 20);
        }
        assert!(is_witness_voting(&sim), "seed {seed}: the witness did not become a voter");
        if seed % 2 > 0 {
            sim.disconnect(first_leader, lagging_replica);
            run_workload(&mut sim, &witness_membership, 1_000);
        }
        sim.kill(first_leader);
        if sim.nodes[2].is_up {
            sim.kill(2);
        }
        sim.heal_network();
        let write_count = run_workload(&mut sim, &witness_membership, 10_000);
        assert_eq!(sim.invariants.violation, None, "seed {seed}");
        assert!(write_count > 20, "seed {seed}: {write_count} writes");
        assert_eq!(
            leader(&sim),
            Some(lagging_replica),
            "seed {seed}: the full replica should lead"
        );
        // The failed members recover, and the witness is removed.
        sim.heal();
        run_workload(&mut sim, &full_membership, 10_000);
        assert_eq!(sim.invariants.violation, None, "seed {seed}");
        let commit_index = sim.invariants.commit_index();
        for node_index in 0..3 {
            assert!(sim.applied_index(node_index) + 5 > commit_index, "seed {seed}: {node_index}");
        }
    }
}
