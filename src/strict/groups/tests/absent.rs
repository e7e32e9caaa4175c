//! Tests of witnesses for unreachable nodes, and of leader rebalancing after a restart.

use std::ops::Range;
use std::sync::Arc;

use super::super::super::entry::{Member, Members, Term};
use super::super::super::id::Partition;
use super::super::super::request::{Attempt, Name, Request, Response};
use super::super::super::storage::Lack;
use super::super::Event;
use super::super::messages::Talk;
use super::clients::key;
use super::looks::look;
use super::outages::{ask, is_done, leads, put};
use super::play;
use super::world::{Plan, World, id};
use crate::tests::seeded_tests;

const FIVE: Plan = Plan { nodes: 5, partitions: 5, ..Plan::CALM };

/// Writes to every partition through `node`, and asserts that all writes succeed.
pub fn write_all(world: &mut World, node: usize) {
    let requests = ask_all(world, node);
    await_all(world, &requests);
}

/// Sends one write per partition to `node`, and returns the request ids.
pub fn ask_all(world: &mut World, node: usize) -> Vec<u64> {
    (0..world.plan.partitions)
        .map(|partition| {
            let (request, name) = (world.dice.roll(), u128::from(world.dice.roll()));
            let ask = Request {
                partition: Partition(partition),
                key: key(partition),
                ask: put("a value"),
                attempt: Attempt {
                    name: Name(name.to_be_bytes()),
                    digest: 1,
                    sent_us: 0,
                    is_first: true,
                },
            };
            let event = Event::Client { request, ask: Arc::new(ask), timeout_ms: 5_000 };
            world.step(node, event);
            request
        })
        .collect()
}

/// Waits for the request timeout, and asserts that all the writes have succeeded.
pub fn await_all(world: &mut World, requests: &[u64]) {
    world.run_until(world.now_ms + 5_200);
    for (request, partition) in requests.iter().zip(0..) {
        let response = world.responses.remove(request);
        let is_done = response.as_ref().is_some_and(is_done);
        assert!(is_done, "partition {partition}: {response:?}");
    }
}

/// Returns a group's witnesses according to its leader.
fn logs(world: &World, partition: u32) -> Vec<Member> {
    let groups = world.nodes.iter().filter_map(|node| node.groups.as_ref());
    let mut groups = groups.filter_map(|groups| groups.groups.get(&Partition(partition)));
    let leader = groups.find(|group| group.leads);
    leader.map_or_else(Vec::new, |group| group.raft.members().logs.clone())
}

/// Advances the simulation in 1 ms steps until the condition holds.
fn until(world: &mut World, is_so: impl Fn(&World) -> bool) {
    while !is_so(world) {
        world.run_until(world.now_ms + 1);
        assert!(world.now_ms < 30_000, "it does not come to that");
    }
}

/// Returns the membership of partition 0 according to node 0.
fn members(world: &World) -> Members {
    let groups = world.nodes[0].groups.as_ref().expect("it runs");
    groups.groups[&Partition(0)].raft.members().clone()
}

#[test]
fn writes_go_on_without_two_of_five_nodes() {
    let mut world = World::new(FIVE, 1);
    write_all(&mut world, 0);
    world.crash(2);
    world.run_until(world.now_ms + 9_000);
    // Partition 0 is placed on the first three nodes.
    let logs_of = |world: &World| [0, 1, 2, 3, 4].map(|partition| logs(world, partition).len());
    assert_eq!(logs_of(&world), [1, 1, 1, 0, 0]);
    let keeper = logs(&world, 0)[0].node.0 as usize - 1;
    let seen = look(&mut world, 4);
    assert!(seen.iter().all(|poor| poor.is_usable && poor.away == [id(2)]), "{seen:?}");
    assert!(seen.iter().all(|poor| poor.empty.is_empty()), "{seen:?}");
    assert_eq!(seen.len(), 3);
    write_all(&mut world, 4);
    let copy = &world.nodes[keeper].store.groups[&Partition(0)];
    assert!(copy.items.is_empty() && copy.state.applied.0 > 0, "it has the log alone");

    world.run_until(world.now_ms + 10_000);
    let messages = world.messages;
    world.run_until(world.now_ms + 60_000);
    assert_eq!(world.messages, messages, "quiet groups send nothing");

    let second = (0..2).find(|node| leads(&world, *node)).unwrap_or(0);
    world.crash(second);
    write_all(&mut world, 4);
    let unusable = look(&mut world, 4);
    assert!(unusable.iter().all(|poor| poor.is_usable), "{unusable:?}");

    world.start(2);
    world.start(second);
    world.run_until(world.now_ms + 20_000);
    assert_eq!(logs_of(&world), [0; 5]);
    assert_eq!(world.is_laid_out(), Ok(()));
    assert_eq!(look(&mut world, 4), []);
    write_all(&mut world, 4);
    world.run_until(world.now_ms + 10_000);
    let messages = world.messages;
    world.run_until(world.now_ms + 60_000);
    assert_eq!(world.messages, messages, "quiet groups send nothing");
}

/// The witness crashes before it has applied any membership, so its store looks as if it had left
/// the group.
#[test]
fn a_node_that_was_killed_as_it_got_a_vote_gives_it() {
    let mut world = World::new(FIVE, 1);
    // Node 2 has no entries, so the whole log is retained and the witness needs no snapshot.
    until(&mut world, |world| !world.nodes[2].store.groups.is_empty());
    world.crash(2);
    assert!(is_done(&ask(&mut world, 0, &put("first"), 3_000)));
    // The witness receives the entry that adds it before that entry is committed.
    until(&mut world, |world| !members(world).logs.is_empty());
    world.pause(1, 500);
    until(&mut world, |world| !members(world).outgoing.is_empty());
    let keeper = members(&world).logs[0].node.0 as usize - 1;
    world.crash(keeper);
    let kept = &world.nodes[keeper].store.groups[&Partition(0)];
    assert_eq!(kept.state.members.voters, []);
    world.run_until(world.now_ms + 200);
    world.crash(0);
    world.start(keeper);
    assert!(is_done(&ask(&mut world, 1, &put("more"), 10_000)));
}

/// The promotion arrives while the witness awaits a state-only page, which it must not mistake for
/// a full snapshot.
#[test]
fn a_node_that_shall_have_the_items_after_all_does_not_go_without_them() {
    for after_ms in 0..150 {
        let mut world = World::new(FIVE, 1);
        write_all(&mut world, 0);
        world.crash(2);
        until(&mut world, |world| !members(world).logs.is_empty());
        let keeper = members(&world).logs[0].node.0 as usize - 1;
        until(&mut world, |world| {
            let groups = world.nodes[keeper].groups.as_ref();
            groups.is_some_and(|groups| groups.is_member(Partition(0)))
        });
        world.run_until(world.now_ms + after_ms);
        let behind = Talk::Behind { applied: (99, 1), keeps_log: false };
        let groups = world.nodes[keeper].groups.as_mut().expect("it runs");
        groups.with(Partition(0), |group, shell| {
            group.on_talk(shell, id(0), behind);
        });
        let effects = std::mem::take(&mut groups.shell.effects);
        world.carry_out(keeper, effects);
        world.run_until(world.now_ms + 1_500);
        let copy = &world.nodes[keeper].store.groups[&Partition(0)];
        let is_right = copy.lack.is_some() || !copy.items.is_empty();
        assert!(is_right, "told after {after_ms} ms");
    }
}

/// A delayed removal notice can make a node discard the entry that added it again, while the leader
/// sees no gap in its log.
#[test]
fn a_node_that_has_let_go_of_its_members_asks_for_them() {
    let mut world = World::new(Plan::CALM, 1);
    write_all(&mut world, 0);
    world.crash(2);
    let copy = world.nodes[2].store.groups.get_mut(&Partition(0));
    let copy = copy.expect("it is a member");
    (copy.state.members, copy.lack) = (Members::default(), Some(Lack::Everything));
    world.start(2);
    write_all(&mut world, 0);
    assert_eq!(world.nodes[2].store.groups[&Partition(0)].lack, None);
    assert_eq!(world.is_laid_out(), Ok(()));
}

/// The node's own log still lists it as a witness, and the other members have compacted the entries
/// that follow.
#[test]
fn a_node_that_once_kept_the_log_gets_the_items() {
    let mut world = World::new(FIVE, 1);
    write_all(&mut world, 0);
    world.crash(2);
    world.run_until(world.now_ms + 9_000);
    let keeper = logs(&world, 0)[0].node.0 as usize - 1;
    write_all(&mut world, 0);
    world.crash(keeper);
    world.start(2);
    world.run_until(world.now_ms + 20_000);
    assert_eq!(logs(&world, 0), []);
    for _ in 0..3 {
        write_all(&mut world, 0);
    }

    world.layout = vec![0, 1, keeper];
    world.start(keeper);
    (0..FIVE.nodes).for_each(|node| world.tell_layout(node));
    world.run_until(world.now_ms + 30_000);
    assert_eq!(world.is_laid_out(), Ok(()));
}

#[test]
fn with_as_many_nodes_as_copies_nothing_changes() {
    let mut world = World::new(Plan::CALM, 1);
    write_all(&mut world, 0);
    world.crash(2);
    world.run_until(world.now_ms + 20_000);
    assert!(logs(&world, 0).is_empty() && logs(&world, 1).is_empty());
    write_all(&mut world, 0);
}

/// Returns the leader and term of each partition.
fn leaders(world: &World) -> Vec<Option<(usize, Term)>> {
    let leads = |partition: u32| {
        let mut nodes = world.nodes.iter().enumerate();
        nodes.find_map(|(place, node)| {
            let group = node.groups.as_ref()?.groups.get(&Partition(partition))?;
            group.leads.then(|| (place, group.raft.vote().term))
        })
    };
    (0..world.plan.partitions).map(leads).collect()
}

#[test]
fn a_node_that_was_restarted_leads_its_groups_again() {
    let plan = Plan { partitions: 30, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    write_all(&mut world, 0);
    let has_its_own = |world: &World| {
        let leaders = leaders(world).into_iter().zip(0..);
        let own = leaders
            .filter(|(leader, partition)| leader.map(|(node, _)| node) == Some(partition % 3));
        own.count()
    };
    assert_eq!(has_its_own(&world), 30);
    for node in 0..3 {
        world.step(node, Event::Stopping);
        world.run_until(world.now_ms + 300);
        world.crash(node);
        write_all(&mut world, (node + 1) % 3);
        assert!(has_its_own(&world) <= 20);
        world.start(node);
        world.run_until(world.now_ms + 8_000);
    }
    assert_eq!(has_its_own(&world), 30);
    let before = leaders(&world);
    for _ in 0..5 {
        let response = ask(&mut world, 1, &put("another"), 1_000);
        assert!(matches!(response, Response::Written { .. }));
        world.run_until(world.now_ms + 20_000);
    }
    assert_eq!(leaders(&world), before, "nobody gives anything back and forth");
}

/// Outages that last long enough for witnesses to replace the failed nodes.
const ABSENCES: Plan =
    Plan { nodes: 5, keys: 6, faults_ms: 3_000, broken_ms: 14_000, ..Plan::ROUGH };

fn nodes_that_are_away_for_long_make_no_answers_contradict_each_other(seeds: Range<u64>) {
    for seed in seeds {
        let plan = Plan {
            nodes: 4 + (seed % 3) as usize,
            copies: if seed % 4 == 0 { 5 } else { 3 },
            moves: seed % 5 == 0,
            rots: seed % 2 == 0,
            ..ABSENCES
        };
        let mut world = play(plan, seed, 30_000).unwrap_or_else(|error| panic!("{error}"));
        if let Err(error) = world.is_laid_out() {
            println!("{}", world.trace.take().unwrap_or_default().join("\n"));
            panic!("seed {seed}: {error}");
        }
    }
}
seeded_tests!(nodes_that_are_away_for_long_make_no_answers_contradict_each_other, quick: 2, full: 20);
