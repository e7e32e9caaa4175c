//! Tests of forced reconfiguration after the permanent loss of a majority, which must preserve all
//! data that a survivor has.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::super::super::history::Told;
use super::super::super::id::{ItemKey, Partition};
use super::super::super::request::{Ask, Response, Verdict, Version};
use super::super::super::sabotage::Variant;
use super::super::Event;
use super::absent::write_all;
use super::outages::{ask, is_done, put, three, value};
use super::world::{BEGINNING_US, Plan, World, id};
use crate::tests::{assert_found, seeded_tests};

/// Runs a forced reconfiguration from `node`. Returns the reset partitions, or `None` if it does
/// not finish within 20 seconds.
fn recover(world: &mut World, node: usize, lost: &[usize]) -> Option<Vec<Partition>> {
    let lost = Some(lost.iter().copied().map(id).collect());
    world.step(node, Event::Recover { lost });
    (0..20_000).find_map(|_| {
        world.run_until(world.now_ms + 1);
        world.nodes[node].groups.as_ref()?.recovered()
    })
}

fn version(response: &Response) -> u64 {
    match response {
        Response::Item(Some(item)) => item.version.0,
        Response::Written { verdict: Verdict::Done { version }, .. } => version.0,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_last_of_three_goes_on_alone() {
    let mut world = three();
    let before = version(&ask(&mut world, 1, &Ask::Get, 1_000));
    world.run_until(world.now_ms + 1_000);
    // Commit one more write that the future survivor does not receive.
    world.cuts.extend([(0, 1), (1, 0), (2, 1), (1, 2)]);
    let lost = version(&ask(&mut world, 0, &put("lost"), 1_000));
    world.crash(0);
    world.crash(2);
    world.cuts.clear();
    world.run_until(world.now_ms + 2_000);
    assert!(!is_done(&ask(&mut world, 1, &put("vain"), 1_000)));
    let begun_ms = world.now_ms;
    let anew = recover(&mut world, 1, &[0, 2]).expect("it comes to an end");
    println!("after {} ms", world.now_ms - begun_ms);
    assert_eq!(anew, [Partition(0)]);
    let seen = ask(&mut world, 1, &Ask::Get, 1_000);
    assert!(version(&seen) > lost && lost > before);
    assert_eq!(value(seen.clone()), Some(Bytes::from_static(b"first")));
    let written = ask(&mut world, 1, &put("second"), 1_000);
    assert!(version(&written) > version(&seen));
    // The reconfiguration and the new write must survive a restart.
    world.crash(1);
    world.start(1);
    let read = ask(&mut world, 1, &Ask::Get, 1_000);
    assert_eq!(version(&read), version(&written));
    assert_eq!(value(read), Some(Bytes::from_static(b"second")));
    // The lost nodes return, and must not bring back their old state.
    world.start(0);
    world.start(2);
    world.run_until(world.now_ms + 5_000);
    for node in 0..3 {
        let read = ask(&mut world, node, &Ask::Get, 1_000);
        assert_eq!(version(&read), version(&written), "at node {node}");
    }
    assert_eq!(recover(&mut world, 1, &[]), Some(Vec::new()), "all is well");
}

#[test]
fn versions_rise_above_those_that_came_from_a_backup() {
    const LATER_MS: u64 = 10 * 86_400_000;
    let mut world = three();
    let Response::Item(Some(mut item)) = ask(&mut world, 1, &Ask::Get, 1_000) else {
        panic!("it is there");
    };
    world.set_clocks(LATER_MS);
    world.run_until(world.now_ms + 1_000);
    // The backup comes from a cluster whose clocks are half an hour ahead.
    item.version = Version(BEGINNING_US + LATER_MS * 1_000 + 1_800_000_000);
    let restore = Ask::Restore { item: Box::new(item), keeps_version: true };
    let restored = version(&ask(&mut world, 1, &restore, 1_000));
    world.run_until(world.now_ms + 1_000);
    world.crash(0);
    world.crash(2);
    world.run_until(world.now_ms + 2_000);
    assert_eq!(recover(&mut world, 1, &[0, 2]), Some(vec![Partition(0)]));
    let seen = version(&ask(&mut world, 1, &Ask::Get, 1_000));
    let written = version(&ask(&mut world, 1, &put("next"), 1_000));
    assert!(restored < seen && seen < written, "{restored}, {seen}, {written}");
}

#[test]
fn nothing_is_founded_while_one_that_is_left_is_away() {
    let plan = Plan { nodes: 5, partitions: 5, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    world.run_until(3_000);
    for node in 0..3 {
        world.crash(node);
    }
    assert_eq!(recover(&mut world, 3, &[0, 1]), None);
    world.step(3, Event::Recover { lost: None });
    assert_eq!(recover(&mut world, 4, &[0, 1]), None);
    world.start(2);
    let anew = recover(&mut world, 4, &[0, 1]);
    // Partition n is placed on nodes n, n + 1 and n + 2, modulo 5.
    assert_eq!(anew, Some(vec![Partition(0), Partition(4)]));
}

/// Returns all versions that clients have observed.
fn told(world: &World) -> Vec<u64> {
    let histories = world.clients.histories.values().flatten();
    let told = histories.filter_map(|operation| match &operation.answer.as_ref()?.1 {
        Told::Item(Some((version, _))) => Some(version.0),
        Told::Verdict(Verdict::Done { version }) => Some(version.0),
        _ => None,
    });
    told.collect()
}

/// Returns the item values of the most up-to-date surviving replica of each group.
fn most(world: &World, left: &[usize]) -> BTreeMap<ItemKey, Bytes> {
    let mut all = BTreeMap::new();
    for partition in 0..world.plan.partitions {
        let copies = left.iter().map(|node| &world.nodes[*node].store.groups);
        let copies = copies.filter_map(|groups| groups.get(&Partition(partition)));
        let whole = copies.filter(|copy| copy.lack.is_none());
        let most = whole.map(|copy| copy.outcome()).max_by_key(|(last, _)| *last);
        all.extend(most.map(|(_, items)| items).unwrap_or_default());
    }
    all
}

/// Isolates two of five nodes under load, loses the other three, and checks data, versions and
/// availability after recovery.
fn play(seed: u64) -> Result<(), String> {
    let plan = Plan { nodes: 5, copies: 5, keys: 6, faults_ms: 0, ..Plan::ROUGH };
    let mut world = World::new(plan, seed);
    world.begin();
    world.run_until(3_000);
    let lost: Vec<usize> = (0..3).map(|step| (seed as usize + step) % 5).collect();
    let left: Vec<usize> = (0..5).filter(|node| !lost.contains(node)).collect();
    // Isolate the survivors at different times, so that their logs differ.
    for node in &left {
        for other in (0..5).filter(|other| other != node) {
            world.cuts.extend([(*node, other), (other, *node)]);
        }
        world.run_until(world.now_ms + 200);
    }
    world.run_until(world.now_ms + 1_000);
    lost.iter().for_each(|node| world.crash(*node));
    world.clients.is_over = true;
    world.plan.loss = 0;
    world.run_until(world.now_ms + 20_000);
    world.cuts.clear();
    world.run_until(world.now_ms + 2_000);
    let expected = most(&world, &left);
    let highest = told(&world).into_iter().max().unwrap_or(0);
    // One survivor crashes, possibly in the middle of the recovery.
    let gone = Some(lost.iter().copied().map(id).collect());
    world.step(left[0], Event::Recover { lost: gone });
    let crashes = left[world.dice.below(2) as usize];
    let in_ms = world.dice.below(150);
    world.run_until(world.now_ms + in_ms);
    world.crash(crashes);
    world.start(crashes);
    let anew = recover(&mut world, left[0], &lost).ok_or("it comes to no end")?;
    // Groups that the first attempt has reset are not reset again.
    assert!(anew.len() <= 2, "{anew:?}");
    world.clients.histories.clear();
    world.read_all();
    let least = told(&world).into_iter().min().unwrap_or(u64::MAX);
    if least <= highest {
        return Err(format!("version {least} comes after {highest}"));
    }
    let histories = world.clients.histories.iter();
    let seen = histories.filter_map(|(key, history)| match &history[0].answer {
        Some((_, Told::Item(Some((_, value))))) => Some((super::key(*key), value.clone())),
        _ => None,
    });
    let seen: BTreeMap<ItemKey, Bytes> = seen.collect();
    if seen != expected {
        println!("{}", world.trace.take().unwrap_or_default().join("\n"));
        return Err(format!("{seen:?} is there, and {expected:?} was"));
    }
    world.clients.is_over = false;
    world.begin();
    world.run_until(world.now_ms + 5_000);
    match told(&world).len() {
        few @ 0..50 => {
            println!("{}", world.trace.take().unwrap_or_default().join("\n"));
            Err(format!("only {few} answers have a version afterwards"))
        }
        _ => Ok(()),
    }
}

fn those_that_are_left_lose_nothing_that_one_of_them_has(seeds: Range<u64>) {
    for seed in seeds {
        play(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
seeded_tests!(those_that_are_left_lose_nothing_that_one_of_them_has, quick: 2, full: 20);

#[test]
#[ignore = "full tier"]
fn broken_recovery_is_found() {
    for variant in [Variant::FoundedFromLess, Variant::VersionsGivenTwice] {
        assert_found(variant, 0..50, |seed| play(seed).err());
    }
}

#[test]
fn copies_of_disks_make_a_cluster_of_their_own() {
    for all_at_once in [true, false] {
        let mut world = three();
        world.run_until(world.now_ms + 1_000);
        let before = version(&ask(&mut world, 1, &Ask::Get, 1_000));
        let old = world.nodes[0].store.clone();
        assert!(is_done(&ask(&mut world, 1, &put("second"), 1_000)));
        (0..3).for_each(|node| world.crash(node));
        // The image of the first disk is older than the others.
        world.nodes[0].store = old;
        world.cluster = 2;
        let steps: &[&[usize]] = match all_at_once {
            true => &[&[0, 1, 2]],
            false => &[&[0], &[0, 1], &[0, 1, 2]],
        };
        for known in steps {
            (world.known, world.layout) = (known.to_vec(), known.to_vec());
            for node in *known {
                match world.is_up(*node) {
                    true => world.tell_layout(*node),
                    false => world.start(*node),
                }
            }
            world.run_until(world.now_ms + 5_000);
            let seen = ask(&mut world, known[known.len() - 1], &Ask::Get, 1_000);
            assert!(version(&seen) > before);
            let newest: &[u8] = if all_at_once { b"second" } else { b"first" };
            assert_eq!(value(seen), Some(Bytes::from_static(newest)));
        }
        assert!(is_done(&ask(&mut world, 2, &put("third"), 1_000)));
        world.run_until(world.now_ms + 5_000);
        assert_eq!(world.is_laid_out(), Ok(()));
        let messages = world.messages;
        world.run_until(world.now_ms + 60_000);
        assert_eq!(world.messages, messages, "quiet groups send nothing");
    }
}

/// The disks are cloned at different times and the clones start in quick succession, so several
/// forced reconfigurations overlap.
fn copies_that_start_one_after_the_other_have_all_items(seeds: Range<u64>) {
    for seed in seeds {
        let nodes = 3 + 2 * (seed % 2) as usize;
        let plan = Plan { nodes, partitions: 5, read_ms: 30, ..Plan::CALM };
        let mut world = World::new(plan, seed);
        let mut copies = Vec::new();
        for node in 0..nodes {
            write_all(&mut world, node);
            world.crash(node);
            copies.push(world.nodes[node].store.clone());
            write_all(&mut world, (node + 1) % nodes);
            world.start(node);
        }
        (0..nodes).for_each(|node| world.crash(node));
        world.cluster = 2;
        for (node, copy) in copies.into_iter().enumerate() {
            world.nodes[node].store = copy;
            (world.known, world.layout) = ((0..=node).collect(), (0..=node).collect());
            world.start(node);
            (0..node).for_each(|other| world.tell_layout(other));
            let pause_ms = world.dice.below(1_000);
            world.run_until(world.now_ms + pause_ms);
        }
        world.run_until(world.now_ms + 30_000);
        let groups = world.nodes.iter().flat_map(|node| &node.store.groups);
        let whole = groups.filter(|(_, copy)| copy.lack.is_none());
        assert!(whole.map(|(_, copy)| copy.items.len()).eq([1; 15]), "seed {seed}");
        // A follower may not learn that its last entry is committed until the group's next request.
        write_all(&mut world, 0);
        world.run_until(world.now_ms + 5_000);
        assert_eq!(world.is_laid_out(), Ok(()), "seed {seed}");
    }
}
seeded_tests!(copies_that_start_one_after_the_other_have_all_items, quick: 2, full: 20);
