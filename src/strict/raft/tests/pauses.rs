//! Measures write unavailability during leader failover, with the latencies of a busy node: a few
//! milliseconds per message, and up to 30 ms per fsync.

use super::world::World;
use crate::sabotage;

/// Injects a fault into the leader of an active or quiescent group. Returns the longest time until
/// another member serves, over 200 seeds.
fn longest_pause(is_used: bool, happen: impl Fn(&mut World, usize)) -> u64 {
    sabotage::clear();
    let pause = |seed| {
        let mut world = World::new(seed, 3, 3);
        for node in &mut world.nodes {
            node.disk_ms = 30;
        }
        world.run_until(5000);
        let serves = |world: &World, place: usize| {
            let raft = world.nodes[place].raft.as_ref();
            raft.is_some_and(|raft| raft.serves())
        };
        let leader = (0..3).find(|place| serves(&world, *place));
        let leader = leader.expect("a group has a leader after five seconds");
        world.propose(leader);
        world.run_until(if is_used { 5050 } else { 7000 });
        let begin = world.now;
        happen(&mut world, leader);
        while !(0..3).any(|place| place != leader && serves(&world, place)) {
            world.run_until(world.now + 1);
            let waited = world.now - begin;
            assert!(waited < 60_000, "seed {seed}: nobody leads after a minute");
            if waited == 1000 {
                // Simulate a request timeout, which wakes the group.
                world.with((leader + 1) % 3, |raft, now, deeds| raft.wake(now, deeds));
            }
        }
        assert_eq!(world.promises.wrong, None);
        world.now - begin
    };
    (0..200).map(pause).max().unwrap_or_default()
}

#[test]
fn writes_go_on_soon_after_a_leader_goes() {
    for is_used in [false, true] {
        let planned = longest_pause(is_used, |world, leader| {
            world.with(leader, |raft, now, deeds| raft.hand_over(now, None, deeds));
        });
        let killed = longest_pause(is_used, |world, leader| world.kill(leader));
        let hung = longest_pause(is_used, |world, leader| {
            world.nodes[leader].frozen_until = world.now + 100_000;
        });
        println!("at most {planned} ms after a stop, {killed} after a kill, {hung} after a hang");
        assert!(planned < 250 && killed < 1500 && hung < 3500);
    }
}
