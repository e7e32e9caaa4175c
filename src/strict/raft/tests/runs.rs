//! Randomized Raft tests: a period of injected faults, followed by a fault-free period in which the
//! group must converge.

use std::ops::Range;

use super::world::World;
use crate::entry::{Member, Members};
use crate::sabotage;
use crate::tests::seeded_tests;

/// The duration of the fault injection period.
const TROUBLE_MS: u64 = 12_000;

/// The time that a group gets to converge after the last fault.
const RECOVERY_MS: u64 = 10_000;

/// A fault or disruptive event that the simulation can inject.
#[derive(Clone, Copy, Debug)]
pub enum Trouble {
    Crash,
    /// A node is paused for a few seconds, and then resumes.
    Freeze,
    /// Messages between two nodes are dropped in one direction.
    Deaf,
    /// Messages between two nodes are dropped in both directions.
    Cut,
    /// The network is partitioned into two sides.
    Split,
    /// The network drops, duplicates and reorders messages.
    Losses,
    SlowDisk,
    /// A node's failure detector wrongly suspects a peer.
    Suspicion,
    HandOver,
    /// A node restarts with an empty disk.
    Wipe,
    /// A request timeout wakes the group.
    Wake,
    /// The target membership changes to a random set of nodes.
    Change,
}

const ALL: [Trouble; 12] = [
    Trouble::Crash,
    Trouble::Freeze,
    Trouble::Deaf,
    Trouble::Cut,
    Trouble::Split,
    Trouble::Losses,
    Trouble::SlowDisk,
    Trouble::Suspicion,
    Trouble::HandOver,
    Trouble::Wipe,
    Trouble::Wake,
    Trouble::Change,
];

fn happen(world: &mut World, wanted: &mut Vec<usize>, trouble: Trouble) {
    let place = world.pick();
    let other = world.pick();
    match trouble {
        Trouble::Crash => world.crash(place),
        Trouble::Freeze => world.nodes[place].frozen_until = world.now + world.roll(4000),
        Trouble::Deaf => {
            world.cuts.insert((place, other));
        }
        Trouble::Cut => world.cut(place, other),
        Trouble::Split => {
            let sides = world.roll(32);
            for (one, other) in world.pairs() {
                if (sides >> one) & 1 != (sides >> other) & 1 {
                    world.cut(one, other);
                }
            }
        }
        Trouble::Losses => world.losses = world.roll(3) * 10,
        Trouble::SlowDisk => {
            world.nodes[place].disk_ms = if world.roll(2) == 0 { 3 } else { 700 };
        }
        Trouble::Suspicion => world.suspect(place, other),
        Trouble::HandOver => world.with(place, |raft, now, deeds| {
            raft.hand_over(now, None, deeds);
        }),
        Trouble::Wipe => world.wipe(place),
        Trouble::Wake => world.with(place, |raft, now, deeds| raft.wake(now, deeds)),
        Trouble::Change => {
            let count = 1 + world.pick();
            let all = 0..world.nodes.len();
            *wanted = all.cycle().skip(place).take(count).collect();
        }
    }
}

/// Issues a few reads and writes on a random node, and repeats the membership request as the
/// runtime does.
fn work(world: &mut World, wanted: &[usize]) {
    let place = world.pick();
    for _ in 0..world.roll(4) {
        world.propose(place);
        world.read(place);
    }
    want(world, place, wanted);
}

/// Requests a membership change to `target_nodes` on one member.
fn want(world: &mut World, place: usize, wanted: &[usize]) {
    let voters: Vec<Member> = wanted.iter().map(|node| world.nodes[*node].me).collect();
    world.with(place, |raft, now, deeds| {
        raft.change_members(now, &Members::of(voters), deeds);
    });
}

/// Heals all faults, and checks that all members catch up and the group then quiesces.
fn come_right(world: &mut World, wanted: &[usize]) {
    world.heal();
    let end = world.now + RECOVERY_MS;
    let mut is_written = false;
    while world.now < end && world.promises.wrong.is_none() {
        for place in 0..world.nodes.len() {
            want(world, place, wanted);
            is_written |= world.propose(place);
        }
        if !is_written && world.now.is_multiple_of(1000) {
            let place = world.pick();
            world.with(place, |raft, now, deeds| raft.wake(now, deeds));
        }
        world.run_until(world.now / 100 * 100 + 100);
    }
    world.run_until(end + 20_000);
    let last = world.promises.committed();
    for place in wanted {
        let applied = world.applied(*place);
        world.promises.check(applied == last && is_written, || {
            format!("stuck: node {place} has {applied} of {last} entries")
        });
    }
    let messages = world.messages;
    world.run_until(world.now + 10_000);
    let is_quiet = world.is_quiet() && messages == world.messages;
    world.promises.check(is_quiet, || "a group that has everything is not quiet".into());
}

/// The cluster size and the fault types of one randomized run.
pub struct Plan {
    pub nodes: usize,
    /// The number of nodes that are initial voters.
    pub voters: usize,
    pub troubles: Vec<Trouble>,
}

impl Plan {
    /// Derives a plan from the seed. Each run uses only a few fault types, which reaches states
    /// that a mix of all types does not (swarm testing).
    pub fn of(seed: u64) -> Self {
        let nodes = 1 + seed % 5;
        let mut dice = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let troubles = (0..=dice >> 62).map(|_| {
            dice = dice.rotate_left(5).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            ALL[(dice >> 40) as usize % ALL.len()]
        });
        Plan {
            troubles: troubles.collect(),
            nodes: nodes as usize,
            voters: 1 + (seed / 5 % nodes) as usize,
        }
    }
}

/// Runs one simulation, and returns its first invariant violation, if any. A verbose run prints
/// every event.
pub fn run(seed: u64, plan: &Plan, is_loud: bool) -> Option<String> {
    let mut world = World::new(seed, plan.nodes, plan.voters);
    world.is_loud = is_loud;
    let mut wanted: Vec<usize> = (0..plan.voters).collect();
    world.run_until(1000 + seed % 2000);
    while world.now < TROUBLE_MS && world.promises.wrong.is_none() {
        match world.roll(16) {
            0..=2 => {
                let which = world.roll(plan.troubles.len() as u64) as usize;
                happen(&mut world, &mut wanted, plan.troubles[which]);
            }
            3 | 4 => {
                let place = world.pick();
                world.restart(place);
            }
            5 => world.mend(),
            _ => {}
        }
        work(&mut world, &wanted);
        let pause = world.roll(60) * world.roll(3);
        world.run_until(world.now + pause);
    }
    if world.promises.wrong.is_none() {
        come_right(&mut world, &wanted);
    }
    world.promises.wrong
}

fn groups_agree_whatever_happens(seeds: Range<u64>) {
    sabotage::clear();
    for seed in seeds {
        let plan = Plan::of(seed);
        if let Some(wrong) = run(seed, &plan, false) {
            run(seed, &plan, true);
            panic!("seed {seed}, {wrong}");
        }
    }
}
seeded_tests!(groups_agree_whatever_happens, quick: 100, full: 1000);
