//! Measures write unavailability during leader failover, with the latencies of a busy node: a few
//! milliseconds per message, and up to 30 ms per fsync.

use super::simulation::RaftSimulation;
use crate::raft::election::ELECTION_TIMEOUT_MS;
use crate::raft::{Message, MessageBody, Raft};

/// Injects a fault into the leader of an active or idle Raft group. Returns the longest time until
/// a new leader can serve requests, over 200 random seeds.
fn max_failover_ms(is_active: bool, inject_fault: impl Fn(&mut RaftSimulation, usize)) -> u64 {
    let failover_ms = |seed| {
        let mut sim = RaftSimulation::new(seed, 3, 3);
        for node in &mut sim.nodes {
            node.max_disk_latency_ms = 30;
        }
        sim.run_until(5000);
        let can_serve = |sim: &RaftSimulation, node_index: usize| {
            let raft = sim.nodes[node_index].raft.as_ref();
            raft.is_some_and(|raft| raft.can_serve())
        };
        let leader = (0..3).find(|node_index| can_serve(&sim, *node_index));
        let leader = leader.expect("a group has a leader after five seconds");
        sim.propose(leader);
        sim.run_until(if is_active { 5050 } else { 7000 });
        let start_ms = sim.now;
        inject_fault(&mut sim, leader);
        while !(0..3).any(|node_index| node_index != leader && can_serve(&sim, node_index)) {
            sim.run_until(sim.now + 1);
            let elapsed_ms = sim.now - start_ms;
            assert!(elapsed_ms < 60_000, "seed {seed}: no leader after a minute");
            if elapsed_ms == 1000 {
                // Simulate a request timeout, which wakes the group.
                sim.with_raft((leader + 1) % 3, |raft, now, actions| raft.wake(now, actions));
            }
        }
        assert_eq!(sim.invariants.violation, None);
        sim.now - start_ms
    };
    (0..200).map(failover_ms).max().unwrap_or_default()
}

#[test]
fn writes_resume_quickly_after_leader_failure() {
    for is_active in [false, true] {
        let transfer_ms = max_failover_ms(is_active, |sim, leader| {
            sim.with_raft(leader, |raft, now, actions| {
                raft.transfer_leadership(now, None, actions)
            });
        });
        let failover_after_kill_ms = max_failover_ms(is_active, |sim, leader| sim.kill(leader));
        let failover_after_hang_ms = max_failover_ms(is_active, |sim, leader| {
            sim.nodes[leader].paused_until_ms = sim.now + 100_000;
        });
        println!(
            "at most {transfer_ms} ms after a stop, {failover_after_kill_ms} after a kill, {failover_after_hang_ms} after a hang"
        );
        assert!(
            transfer_ms < 250 && failover_after_kill_ms < 1500 && failover_after_hang_ms < 3500
        );
    }
}

fn raft(sim: &RaftSimulation, node_index: usize) -> &Raft {
    sim.nodes[node_index].raft.as_ref().expect("the node is up")
}

/// Elects a leader and starts a leadership transfer. Returns the leader and the target.
fn start_transfer(sim: &mut RaftSimulation) -> (usize, usize) {
    for node in &mut sim.nodes {
        node.max_disk_latency_ms = 30;
    }
    sim.run_until(5000);
    let leader = (0..3).find(|&node| raft(sim, node).can_serve()).expect("a leader is elected");
    let target = (leader + 1) % 3;
    let member = sim.nodes[target].me;
    sim.propose(leader);
    sim.with_raft(leader, |raft, now, actions| {
        raft.transfer_leadership(now, Some(member), actions)
    });
    (leader, target)
}

#[test]
fn requests_do_not_disrupt_a_leadership_transfer() {
    for seed in 0..100 {
        let mut sim = RaftSimulation::new(seed, 3, 3);
        let (leader, target) = start_transfer(&mut sim);
        let term = raft(&sim, leader).hard_state().term;
        for _ in 0..ELECTION_TIMEOUT_MS {
            if seed % 2 == 0 {
                // The target's response to a heartbeat can arrive before its vote request.
                sim.with_raft(leader, Raft::wake);
            }
            // A request makes a member campaign if it knows no leader.
            (0..3).for_each(|node| sim.with_raft(node, Raft::campaign));
            sim.run_until(sim.now + 1);
        }
        assert!(raft(&sim, target).can_serve(), "seed {seed}");
        assert_eq!(raft(&sim, target).hard_state().term, term + 1, "seed {seed}");
    }
}

#[test]
fn deferred_campaign_starts_if_the_candidate_crashes() {
    for seed in 0..100 {
        let mut sim = RaftSimulation::new(seed, 3, 3);
        let (leader, target) = start_transfer(&mut sim);
        while raft(&sim, leader).hard_state().voted_for != Some(sim.nodes[target].me) {
            sim.run_until(sim.now + 1);
            assert!(sim.now < 10_000, "seed {seed}: the leader did not vote");
        }
        if raft(&sim, target).leader().is_some() {
            // The third member's vote has already decided the election.
            continue;
        }
        sim.crash(target);
        sim.with_raft(leader, Raft::campaign);
        sim.run_until(sim.now + ELECTION_TIMEOUT_MS);
        assert!(raft(&sim, leader).can_serve(), "seed {seed}");
    }
}

#[test]
fn late_vote_request_of_the_leader_starts_no_election() {
    for seed in 0..20 {
        let mut sim = RaftSimulation::new(seed, 3, 3);
        let (leader, target) = start_transfer(&mut sim);
        let last_log = raft(&sim, leader).last_log();
        sim.run_until(sim.now + ELECTION_TIMEOUT_MS);
        assert!(raft(&sim, target).can_serve(), "seed {seed}");

        // The winner's first entry has overtaken its vote request, whose log now seems to be behind.
        let (winner, term) = (sim.nodes[target].me, raft(&sim, target).hard_state().term);
        let body = MessageBody::RequestVote { last_log, pre_vote: false, transfer: true };
        let follower = (target + 1) % 3;
        sim.with_raft(follower, |raft, now, actions| {
            raft.on_message(now, winner, Message { term, body }, actions)
        });
        for _ in 0..ELECTION_TIMEOUT_MS {
            sim.run_until(sim.now + 1);
            assert_eq!(raft(&sim, follower).leader(), Some(winner), "seed {seed}");
        }
    }
}
