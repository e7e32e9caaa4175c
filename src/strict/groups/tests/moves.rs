//! Tests of nodes that join, leave, lose their disks, or are restored from an old disk image.

use std::ops::Range;

use super::super::super::entry::{Member, Members};
use super::super::super::id::Partition;
use super::super::super::sabotage::Variant;
use super::super::Groups;
use super::absent::{ask_all, await_all, write_all};
use super::clients::Doing;
use super::looks::look;
use super::outages::leads;
use super::store::Store;
use super::world::{Plan, World, id};
use super::{is_found, play};
use crate::tests::seeded_tests;

impl World {
    /// Picks a random new layout, which each node learns after a random delay.
    pub fn lay_out(&mut self) {
        // Disk loss and corruption cannot be repaired without other replicas.
        let is_harmed = self.plan.losses || self.plan.rots;
        let least = if is_harmed { 3 } else { 1 };
        let count = self.dice.between(least, self.plan.nodes as u64) as usize;
        let first = self.dice.below(self.plan.nodes as u64) as usize;
        let nodes = (0..self.plan.nodes).cycle();
        self.layout = nodes.skip(first).take(count).collect();
        self.layout.sort_unstable();
        let layout = self.layout.clone();
        self.tell(|| format!("the layout has {layout:?} now"));
        for node in 0..self.plan.nodes {
            let in_ms = self.dice.below(500);
            self.plan_in(in_ms, Doing::Hear(node));
        }
    }

    /// Returns true if every group would keep a majority of full replicas without this node's disk.
    fn is_dispensable(&self, node: usize) -> bool {
        let is_lost = |partition: Partition, member: &Member| {
            let other = member.node.0 as usize - 1;
            let store = &self.nodes[other].store;
            let copy = store.groups.get(&partition);
            let is_whole = copy.is_some_and(|copy| copy.lack.is_none());
            other == node || store.life != member.life || !is_whole
        };
        let survives = |partition: Partition, voters: &[Member]| {
            let lost = voters.iter().filter(|voter| is_lost(partition, voter));
            voters.is_empty() || lost.count() * 2 < voters.len()
        };
        let is_safe = |partition: Partition, members: &Members| {
            let waits = members.learners.iter().any(|it| it.node == id(node));
            let safe = [&members.voters, &members.outgoing];
            !waits && safe.iter().all(|voters| survives(partition, voters))
        };
        self.nodes.iter().all(|other| {
            let groups = other.groups.iter().flat_map(|groups| groups.groups.iter());
            let mut running = groups.map(|(it, group)| (*it, group.raft.members()));
            let mut stored = other.store.groups.iter();
            running.all(|(partition, members)| is_safe(partition, members))
                && stored.all(|(partition, copy)| is_safe(*partition, &copy.state.members))
        })
    }

    /// Replaces a node's disk with an empty one or an old image, under a new store id.
    pub fn lose_disk(&mut self, node: usize, for_ms: u64) {
        // Wait until all nodes know the bootstrap decision, which could otherwise name the lost
        // store as a member.
        let is_founded = |groups: &Groups| groups.not_ready().is_none();
        let mut nodes = self.nodes.iter();
        let all_up = nodes.all(|node| node.groups.as_ref().is_some_and(is_founded));
        if !self.plan.losses || !all_up || !self.is_dispensable(node) {
            return;
        }
        self.crash(node);
        let copy = self.nodes[node].copy.take();
        self.tell(|| format!("node {node} loses its disk, and gets a copy: {}", copy.is_some()));
        let life = self.dice.roll();
        let other = self.dice.below(self.plan.nodes as u64) as usize;
        self.nodes[other].copy = Some(self.nodes[other].store.clone());
        self.nodes[node].store = copy.unwrap_or_default().with_life(life);
        self.plan_in(for_ms, Doing::Restart(node));
    }

    /// Checks that each partition is held by exactly its primaries, and that their replicas are
    /// identical.
    pub fn is_laid_out(&self) -> Result<(), String> {
        for partition in 0..self.plan.partitions {
            let group = Partition(partition);
            let owners = self.owners(partition);
            let mut first = None;
            for (node, it) in self.nodes.iter().enumerate() {
                let copy = it.store.groups.get(&group);
                let copy = copy.filter(|copy| !copy.state.members.voters.is_empty());
                if copy.is_some() != owners.contains(&id(node)) {
                    return Err(format!("node {node} and partition {partition}: {copy:?}"));
                }
                let Some(copy) = copy else { continue };
                let same = (copy.state.applied, &copy.items, &copy.answers, &copy.lack);
                if *first.get_or_insert(same) != same {
                    return Err(format!("partition {partition} differs on node {node}"));
                }
            }
        }
        Ok(())
    }
}

/// Continuous layout changes and disk losses, in addition to all other faults.
const MOVES: Plan = Plan { nodes: 5, keys: 6, moves: true, losses: true, ..Plan::ROUGH };

fn members_that_come_go_and_are_lost_lose_nothing(seeds: Range<u64>) {
    for seed in seeds {
        let plan = Plan { nodes: 3 + (seed % 4) as usize, losses: seed % 3 > 0, ..MOVES };
        let mut world = play(plan, seed, 8_000).unwrap_or_else(|error| panic!("{error}"));
        if let Err(error) = world.is_laid_out() {
            println!("{}", world.trace.take().unwrap_or_default().join("\n"));
            panic!("seed {seed}: {error}");
        }
    }
}
seeded_tests!(members_that_come_go_and_are_lost_lose_nothing, quick: 2, full: 20);

#[test]
#[ignore = "full tier"]
fn broken_copies_are_found() {
    use Variant::{AnswersStayBehind, OldItemsStay, OlderPageTaken};
    for variant in [OldItemsStay, OlderPageTaken, AnswersStayBehind] {
        is_found(variant, MOVES, 200, 8_000);
    }
    is_found(Variant::UnfilledServes, FAR_BEHIND, 200, 8_000);
}

/// Followers lag far enough to need large snapshots, and may be elected before the transfer
/// completes.
const FAR_BEHIND: Plan = Plan {
    nodes: 3,
    partitions: 1,
    keys: 40,
    clients: 12,
    rest_ms: 10,
    faults_ms: 300,
    broken_ms: 1_500,
    ..Plan::ROUGH
};

fn members_that_are_far_behind_catch_up(seeds: Range<u64>) {
    for seed in seeds {
        let mut world = play(FAR_BEHIND, seed, 6_000).unwrap_or_else(|error| panic!("{error}"));
        if let Err(error) = world.is_laid_out() {
            println!("{}", world.trace.take().unwrap_or_default().join("\n"));
            panic!("seed {seed}: {error}");
        }
    }
}
seeded_tests!(members_that_are_far_behind_catch_up, quick: 2, full: 20);

#[test]
fn a_table_made_on_one_node_gets_copies_and_gives_them_back() {
    let plan = Plan { partitions: 40, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    for layout in [vec![0], vec![0, 1, 2], vec![1, 2], vec![2]] {
        world.layout = layout;
        for node in 0..3 {
            world.tell_layout(node);
        }
        let begun_ms = world.now_ms;
        while world.is_laid_out().is_err() {
            world.run_until(world.now_ms + 10);
            let for_ms = world.now_ms - begun_ms;
            assert!(for_ms < 20_000, "{:?}: {:?}", world.layout, world.is_laid_out());
        }
        println!("{:?} after {} ms", world.layout, world.now_ms - begun_ms);
        let may_leave = |node: usize| {
            let groups = world.nodes[node].groups.as_ref();
            groups.is_some_and(|groups| groups.may_leave())
        };
        for node in 0..3 {
            assert_eq!(may_leave(node), !world.layout.contains(&node));
        }
        world.run_until(world.now_ms + 10_000);
        let messages = world.messages;
        world.run_until(world.now_ms + 60_000);
        assert_eq!(world.messages, messages, "quiet groups send nothing");
    }
}

impl World {
    /// Advances the simulation until the status reports no under-replicated partition.
    fn await_whole(&mut self, seed: u64) {
        let until_ms = self.now_ms + 60_000;
        while let Some(poor) = look(self, 1).first() {
            let nodes = self.nodes.iter().filter_map(|node| node.groups.as_ref());
            let members = nodes.map(|groups| groups.groups.get(&poor.partition));
            assert!(
                self.now_ms < until_ms,
                "seed {seed}: {poor:?}: {:?}",
                members.collect::<Vec<_>>()
            );
            self.run_until(self.now_ms + 100);
        }
    }

    /// Asserts that writes succeed while a random one of three nodes is down.
    fn miss_any(&mut self) {
        let node = self.dice.below(3) as usize;
        self.crash(node);
        write_all(self, (node + 1) % 3);
        self.start(node);
    }

    /// Crashes and restarts a node twice, at random times.
    fn interrupt(&mut self, node: usize) {
        for _ in 0..2 {
            let (before_ms, away_ms) = (self.dice.below(3_000), self.dice.below(2_500));
            self.run_until(self.now_ms + before_ms);
            self.crash(node);
            self.run_until(self.now_ms + away_ms);
            self.start(node);
        }
    }
}

/// Uses more groups than the concurrency limits for membership changes and snapshots, so that some
/// must queue.
fn many_groups_finish_their_changes_whichever_node_is_killed_meanwhile(seeds: Range<u64>) {
    let plan = Plan { partitions: 48, delay_ms: 40, read_ms: 40, ..Plan::CALM };
    for seed in seeds {
        let mut world = World::new(plan, seed);
        let victim = (seed % 3) as usize;
        for layout in [vec![0], vec![0, 1, 2]] {
            world.layout = layout;
            (0..3).for_each(|node| world.tell_layout(node));
            world.run_until(world.now_ms + 500);
        }
        world.interrupt(victim);
        world.await_whole(seed);
        world.miss_any();
        world.run_until(world.now_ms + 10_000);
        world.crash(2);
        world.nodes[2].store = Store::new(world.dice.roll());
        world.start(2);
        world.interrupt(victim);
        world.await_whole(seed);
        world.miss_any();
    }
}
seeded_tests!(many_groups_finish_their_changes_whichever_node_is_killed_meanwhile, quick: 2, full: 20);

impl World {
    /// Sets the cluster's nodes. Each node learns of the change after a random delay.
    fn become_of(&mut self, nodes: Vec<usize>) {
        (self.known, self.layout) = (nodes.clone(), nodes);
        for node in 0..self.plan.nodes {
            let in_ms = self.dice.below(300);
            self.plan_in(in_ms, Doing::Hear(node));
        }
    }

    /// Partitions a node from all others for a random duration.
    fn isolate(&mut self, node: usize) {
        for other in (0..self.plan.nodes).filter(|other| *other != node) {
            self.cuts.extend([(other, node), (node, other)]);
        }
        let for_ms = self.dice.below(2_500);
        self.run_until(self.now_ms + for_ms);
        self.cuts.clear();
    }
}

/// Models an operator who replaces the next node as soon as the status is healthy, while groups are
/// still moving to the previous replacement.
fn many_groups_become_whole_again_when_one_disk_after_the_other_is_lost(seeds: Range<u64>) {
    let plan = Plan { nodes: 4, partitions: 48, delay_ms: 30, read_ms: 30, ..Plan::CALM };
    for seed in seeds {
        let mut world = World::new(plan, seed);
        write_all(&mut world, 0);
        for _ in 0..6 {
            let node = world.dice.below(4) as usize;
            let others: Vec<usize> = (0..4).filter(|other| *other != node).collect();
            let other = others[world.dice.below(3) as usize];
            if world.dice.happens(400) {
                world.become_of(others);
                world.known = (0..4).collect();
                world.isolate(other);
                let until_ms = world.now_ms + 60_000;
                while !world.nodes[node].groups.as_ref().is_some_and(Groups::may_leave) {
                    assert!(world.now_ms < until_ms, "seed {seed}: {node} cannot leave");
                    world.run_until(world.now_ms + 100);
                }
                world.crash(node);
            } else {
                world.crash(node);
                world.isolate(other);
                world.become_of(others);
            }
            let pause_ms = world.dice.below(1_000);
            world.run_until(world.now_ms + pause_ms);
            world.nodes[node].store = Store::new(world.dice.roll());
            world.become_of((0..4).collect());
            world.start(node);
            world.run_until(world.now_ms + 400);
            world.await_whole(seed);
            let pause_ms = world.dice.below(2_000);
            world.run_until(world.now_ms + pause_ms);
        }
        write_all(&mut world, 0);
    }
}
seeded_tests!(many_groups_become_whole_again_when_one_disk_after_the_other_is_lost, quick: 2, full: 20);

#[test]
fn groups_that_have_rested_for_long_replace_a_leader_that_is_removed() {
    let plan = Plan { nodes: 4, partitions: 8, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    write_all(&mut world, 0);
    world.run_until(world.now_ms + 600_000);
    world.crash(0);
    world.become_of(vec![1, 2, 3]);
    world.run_until(world.now_ms + 1_000);
    world.await_whole(1);
}

#[test]
fn a_write_goes_on_elsewhere_when_its_node_lets_go_of_the_group_while_it_reads() {
    let plan = Plan { nodes: 4, partitions: 1, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    write_all(&mut world, 0);
    assert!(leads(&world, 0));
    world.plan.read_ms = u32::MAX.into();
    let requests = ask_all(&mut world, 0);
    world.plan = plan;
    world.become_of(vec![1, 2, 3]);
    await_all(&mut world, &requests);
}
