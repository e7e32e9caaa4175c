//! Tests of the replication status that operators see.

use super::super::super::id::{NodeId, Partition};
use super::super::super::request::{Refusal, Response};
use super::super::{Event, Poor};
use super::outages::{ask, is_done, put, three};
use super::world::{Plan, World, id};

/// Runs a status check on a node, and returns the under-replicated partitions.
pub fn look(world: &mut World, node: usize) -> Vec<Poor> {
    world.step(node, Event::Look);
    let groups = |world: &World| {
        let groups = world.nodes[node].groups.as_ref().expect("it runs");
        let look = groups.last_look();
        groups.seen(look).map(<[Poor]>::to_vec)
    };
    for _ in 0..1_100 {
        if let Some(poor) = groups(world) {
            return poor;
        }
        world.run_until(world.now_ms + 1);
    }
    panic!("the look does not end");
}

fn without_leader(world: &World, node: usize) -> usize {
    let groups = world.nodes[node].groups.as_ref().expect("it runs");
    groups.without_leader()
}

fn poor(is_usable: bool, away: &[usize], empty: &[usize]) -> Poor {
    let nodes = |nodes: &[usize]| -> Vec<NodeId> { nodes.iter().copied().map(id).collect() };
    Poor { partition: Partition(0), is_usable, away: nodes(away), empty: nodes(empty) }
}

#[test]
fn who_looks_sees_which_nodes_are_missed() {
    let mut world = three();
    world.run_until(world.now_ms + 10_000);
    let messages = world.messages;
    assert_eq!(look(&mut world, 1), []);
    assert_eq!(world.messages, messages + 4, "a question and an answer each");
    world.crash(0);
    // Check both before and after the failure detector notices the crash.
    for wait_ms in [0, 1_000] {
        world.run_until(world.now_ms + wait_ms);
        assert_eq!(look(&mut world, 1), [poor(true, &[0], &[])]);
        assert_eq!(without_leader(&world, 1), 0);
    }
    world.crash(2);
    world.run_until(world.now_ms + 1_000);
    assert_eq!(look(&mut world, 1), [poor(false, &[0, 2], &[])]);
    assert_eq!(without_leader(&world, 1), 1);
    world.start(0);
    world.run_until(world.now_ms + 1_000);
    assert_eq!(look(&mut world, 0), [poor(true, &[2], &[])]);
    assert_eq!(without_leader(&world, 0), 0);
    assert_eq!(without_leader(&world, 1), 0);
}

#[test]
fn a_disk_that_was_lost_is_no_copy() {
    let mut world = three();
    for node in [0, 2] {
        world.crash(node);
        world.nodes[node].store = super::store::Store::new(77);
        world.start(node);
    }
    world.run_until(world.now_ms + 3_000);
    assert_eq!(look(&mut world, 1), [poor(false, &[], &[0, 2])]);
    assert_eq!(look(&mut world, 0), [poor(false, &[], &[0, 2])]);
    assert_eq!(without_leader(&world, 1), 1);
}

#[test]
fn a_copy_counts_when_its_node_is_a_member() {
    for seed in 0..20 {
        let mut world = three();
        world.run_until(world.now_ms + seed * 7);
        world.crash(2);
        world.nodes[2].store = super::store::Store::new(77);
        world.start(2);
        let until_ms = world.now_ms + 20_000;
        while !look(&mut world, 1).is_empty() {
            world.run_until(world.now_ms + 1);
            assert!(world.now_ms < until_ms, "{:?}", {
                let groups = world.nodes.iter().filter_map(|node| node.groups.as_ref());
                let groups = groups.flat_map(|groups| groups.groups.values());
                let members = groups.map(|group| (group.leads, group.raft.members().clone()));
                members.collect::<Vec<_>>()
            });
        }
        // The status is healthy, so the group must survive the loss of another disk.
        world.crash(0);
        world.nodes[0].store = super::store::Store::new(78);
        world.start(0);
        assert!(is_done(&ask(&mut world, 1, &put("second"), 5_000)), "{seed}");
    }
}

#[test]
fn a_node_that_does_not_hold_a_partition_sees_it_as_well() {
    let plan = Plan { nodes: 5, partitions: 5, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    world.run_until(3_000);
    for node in [0, 1] {
        world.crash(node);
    }
    world.run_until(world.now_ms + 1_000);
    for node in 2..5 {
        let seen = look(&mut world, node);
        let unusable = seen.iter().filter(|poor| !poor.is_usable);
        let unusable: Vec<u32> = unusable.map(|poor| poor.partition.0).collect();
        // Partition n is placed on nodes n, n + 1 and n + 2, modulo 5.
        assert_eq!(unusable, [0, 4], "{seen:?}");
        assert_eq!(seen.len(), 4, "{seen:?}");
    }
}

#[test]
fn a_leader_that_nobody_can_elect_is_missed_only_if_somebody_wants_it() {
    let mut world = three();
    world.run_until(world.now_ms + 600_000);
    world.crash(0);
    world.run_until(world.now_ms + 1_000);
    assert_eq!(without_leader(&world, 1), 0, "it rests");
    // Drop all messages between the two survivors, without triggering their failure detectors.
    world.plan.loss = 1_000;
    let refused = ask(&mut world, 1, &put("second"), 3_000);
    let is_unmet = matches!(refused, Response::Refused(Refusal::QuorumUnmet { .. }));
    assert!(is_unmet, "{refused:?}");
    assert_eq!(without_leader(&world, 1), 1);
    world.plan.loss = 0;
    assert!(is_done(&ask(&mut world, 1, &put("third"), 5_000)));
    assert_eq!(without_leader(&world, 1), 0);
}
