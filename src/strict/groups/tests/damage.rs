//! Tests that corrupt rows are repaired from other replicas, transparently to clients.

use std::ops::Range;

use bytes::Bytes;

use super::super::super::id::{ItemKey, Partition};
use super::super::super::range::KeyRange;
use super::super::super::request::{Ask, Listing, Part, Refusal, Response};
use super::super::super::sabotage::Variant;
use super::clients::key;
use super::outages::{ask, is_done, leads, put, three, value};
use super::world::{Plan, World};
use super::{is_found, play};
use crate::tests::seeded_tests;

impl World {
    /// Corrupts random rows on one node, but only rows that are intact on all replicas.
    pub fn rot(&mut self, node: usize) {
        for number in 0..self.plan.keys {
            let (group, key) = (Partition(number % self.plan.partitions), key(number));
            let has_rotten = |node: &super::world::Node| {
                let copy = node.store.groups.get(&group);
                copy.is_some_and(|copy| copy.damaged.contains(&key) || copy.lack.is_some())
            };
            if self.nodes.iter().any(has_rotten) || self.dice.happens(500) {
                continue;
            }
            self.damage(node, group, &key);
        }
    }

    fn damage(&mut self, node: usize, group: Partition, key: &ItemKey) {
        self.tell(|| format!("{key:?} rots on node {node}"));
        let copy = self.nodes[node].store.groups.get_mut(&group);
        if let Some(copy) = copy.filter(|copy| copy.items.contains_key(key)) {
            copy.damaged.insert(key.clone());
        }
    }
}

/// Returns true if the node has no corrupt rows.
fn is_sound(world: &World, node: usize) -> bool {
    let mut copies = world.nodes[node].store.groups.values();
    copies.all(|copy| copy.damaged.is_empty())
}

const GROUP: Partition = Partition(0);

#[test]
fn a_leader_gets_back_what_it_cannot_read_before_it_answers() {
    let mut world = three();
    let list = Ask::List(Listing {
        range: KeyRange::default(),
        reverse: false,
        limit: 10,
        max_bytes: 10_000,
        part: Part::Values,
        background: false,
    });
    for what in [Ask::Get, list, put("second")] {
        // Wait first, because corruption that recurs right after a repair is treated as a corrupt
        // file.
        world.run_until(world.now_ms + 15_000);
        world.damage(0, GROUP, &key(0));
        let before_ms = world.now_ms;
        match ask(&mut world, 1, &what, 5_000) {
            Response::Item(item) => assert_eq!(item.map(|item| item.value), Some("first".into())),
            Response::Listed(listed) => assert_eq!(listed.items.len(), 1),
            other => assert!(is_done(&other), "{other:?}"),
        }
        assert!(world.now_ms < before_ms + 300, "{what:?}");
        world.run_until(world.now_ms + 100);
        assert!(is_sound(&world, 0) && leads(&world, 0), "{what:?}");
    }
}

#[test]
fn any_member_mends_its_copy_when_somebody_meets_the_damage() {
    let mut world = three();
    world.run_until(world.now_ms + 1_000);
    world.damage(2, GROUP, &key(0));
    let stale = ask(&mut world, 2, &Ask::GetStale, 1_000);
    assert_eq!(value(stale), Some(Bytes::from_static(b"first")));
    assert!(is_sound(&world, 2));
}

#[test]
fn a_row_that_no_client_reads_is_mended_too() {
    let mut world = three();
    world.run_until(world.now_ms + 10_000);
    for node in 0..3 {
        world.damage(node, GROUP, &key(0));
        assert!(!is_sound(&world, node));
        world.run_until(world.now_ms + 30_000);
        assert!(is_sound(&world, node), "node {node}");
    }
    let read = ask(&mut world, 1, &Ask::Get, 1_000);
    assert_eq!(value(read), Some(Bytes::from_static(b"first")));
}

#[test]
fn two_damaged_members_help_each_other() {
    let mut world = three();
    world.run_until(world.now_ms + 1_000);
    for number in 1..4 {
        let other = key(number);
        let copies = world.nodes.iter_mut();
        let copies = copies.map(|node| node.store.groups.get_mut(&GROUP).expect("it has one"));
        for copy in copies {
            let item = copy.items[&key(0)].clone();
            copy.items.insert(other.clone(), item);
        }
    }
    world.crash(2);
    world.damage(0, GROUP, &key(0));
    world.damage(0, GROUP, &key(1));
    world.damage(1, GROUP, &key(2));
    world.damage(1, GROUP, &key(3));
    for node in [0, 1] {
        let stale = ask(&mut world, node, &Ask::GetStale, 1_000);
        assert_eq!(value(stale), Some(Bytes::from_static(b"first")));
    }
    world.run_until(world.now_ms + 500);
    assert!(is_sound(&world, 0), "one damaged row has it look for others");
    assert!(is_done(&ask(&mut world, 1, &put("second"), 1_000)));
}

#[test]
fn without_another_copy_the_client_is_told() {
    let mut world = three();
    world.run_until(world.now_ms + 1_000);
    for node in 0..3 {
        world.damage(node, GROUP, &key(0));
    }
    let refused = ask(&mut world, 1, &Ask::Get, 20_000);
    let is_told = matches!(refused, Response::Refused(Refusal::Storage(_)));
    assert!(is_told, "{refused:?}");
    let written = ask(&mut world, 1, &put("second"), 20_000);
    assert!(!is_done(&written), "whether it may be written is unknown");
}

/// Row corruption in addition to all other faults.
const ROTTEN: Plan = Plan { nodes: 3, rots: true, ..Plan::ROUGH };

fn rows_that_rot_are_never_taken_for_others(seeds: Range<u64>) {
    for seed in seeds {
        play(ROTTEN, seed, 6_000).unwrap_or_else(|error| panic!("{error}"));
    }
}
seeded_tests!(rows_that_rot_are_never_taken_for_others, quick: 2, full: 20);

#[test]
fn late_row_repair_response_is_ignored() {
    // With these seeds, the repair response arrives after a snapshot transfer has begun, and after
    // a write.
    rows_that_rot_are_never_taken_for_others(371..372);
    rows_that_rot_are_never_taken_for_others(556..557);
}

#[test]
#[ignore = "full tier"]
fn repair_with_an_older_row_is_found() {
    is_found(Variant::MendedByOlder, ROTTEN, 200, 6_000);
}
