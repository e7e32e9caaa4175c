//! Tests that range scans are linearizable and that the change feed misses no change, under faults.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::super::id::{ItemKey, Partition, TableId};
use super::super::super::range::KeyRange;
use super::super::super::request::{
    Ask, Attempt, Begin, Changed, Condition, Ends, Following, Left, Listed, Listing, Name, Part,
    Request, Response, Verdict, Version,
};
use super::super::super::sabotage::Variant;
use super::super::Event;
use super::clients::key;
use super::outages::{ask, is_done, put, three, value};
use super::world::{BEGINNING_US, Plan, World};
use crate::tests::assert_found;

const TABLE: TableId = TableId(7);

fn list(limit: u32, reverse: bool) -> Ask {
    Ask::List(Listing {
        range: KeyRange::of_table(TABLE),
        reverse,
        limit,
        max_bytes: 10_000,
        part: Part::Values,
        background: false,
    })
}

/// Sends a request to a random node, and returns the id under which the response arrives.
fn send(world: &mut World, partition: u32, key: &ItemKey, ask: Ask, attempt: (Name, bool)) -> u64 {
    let request = 1 + world.dice.roll() / 2;
    let ask = Arc::new(Request {
        partition: Partition(partition),
        key: key.clone(),
        ask,
        attempt: Attempt { name: attempt.0, digest: 1, sent_us: 0, is_first: attempt.1 },
    });
    let timeout_ms = 2_000;
    let node = world.dice.below(world.plan.nodes as u64) as usize;
    if world.is_up(node) {
        let event = Event::Client { request, ask, timeout_ms };
        world.step(node, event);
    }
    request
}

fn name(world: &mut World) -> Name {
    Name(u128::from(world.dice.roll()).to_be_bytes())
}

/// Increments two items alternately while scans read both. Returns the number of scans checked.
fn lists_are_moments(seed: u64) -> Result<usize, String> {
    let plan = Plan { nodes: 3, partitions: 1, clients: 0, ..Plan::ROUGH };
    let mut world = World::new(plan, seed);
    world.begin();
    world.run_until(500);
    // The scans in flight, each with the number of writes completed before it began.
    let mut asked: BTreeMap<u64, u64> = BTreeMap::new();
    let mut seen = 0;
    for step in 0..60 {
        let (item, number) = (key(step % 2), step / 2 + 1);
        let (name, mut is_first) = (name(&mut world), true);
        let write = Ask::Put {
            value: number.to_string().into(),
            content_type: Arc::from("text/plain"),
            ends: Ends::Never,
            condition: Condition::None,
        };
        'tries: loop {
            let request = send(&mut world, 0, &item, write.clone(), (name, is_first));
            is_first = false;
            for _ in 0..100 {
                let until_ms = world.now_ms + world.dice.below(20);
                world.run_until(until_ms);
                if world.dice.happens(300) {
                    let reverse = world.dice.happens(500);
                    let name = Name([0; 16]);
                    let list = send(&mut world, 0, &item, list(9, reverse), (name, true));
                    asked.insert(list, u64::from(step));
                }
                for (request, response) in std::mem::take(&mut world.responses) {
                    if let (Some(step), Response::Listed(listed)) =
                        (asked.remove(&request), &response)
                    {
                        check(step, listed).map_err(|why| format!("seed {seed}: {why}"))?;
                        seen += 1;
                    } else if !matches!(response, Response::Listed(_)) {
                        world.responses.insert(request, response);
                    }
                }
                if let Some(response) = world.responses.remove(&request) {
                    if is_done(&response) {
                        break 'tries;
                    }
                    break;
                }
            }
        }
    }
    Ok(seen)
}

/// Checks that a scan is a consistent snapshot and includes all writes completed before it began.
fn check(done: u64, listed: &Listed) -> Result<(), String> {
    let number = |of: &ItemKey| -> u64 {
        let found = listed.items.iter().find(|(key, _)| key == of);
        found.map_or(0, |(_, item)| {
            let text = std::str::from_utf8(&item.value).expect("it is text");
            text.parse().expect("it is a number")
        })
    };
    let (first, second) = (number(&key(0)), number(&key(1)));
    match (first == second || first == second + 1) && first + second >= done {
        true => Ok(()),
        false => Err(format!("{first} and {second} after {done} steps")),
    }
}

#[test]
fn a_list_is_one_moment() {
    let seen: usize =
        (0..10).map(|seed| lists_are_moments(seed).unwrap_or_else(|error| panic!("{error}"))).sum();
    assert!(seen > 300, "{seen}");
}

#[test]
#[ignore = "full tier"]
fn list_that_misses_an_applied_entry_is_found() {
    assert_found(Variant::ReadOvertakesEntry, 0..10, |seed| lists_are_moments(seed).err());
}

#[test]
fn a_list_does_not_show_what_has_ended() {
    let mut world = three();
    let Ask::Put { value: text, content_type, condition, .. } = put("mine") else {
        unreachable!("it is a put");
    };
    let ends_us = BEGINNING_US + (world.now_ms + 300) * 1_000;
    let lock = Ask::Put { value: text, content_type, condition, ends: Ends::At(ends_us) };
    assert!(is_done(&ask(&mut world, 1, &lock, 1_000)));
    let count = |world: &mut World| match ask(world, 2, &list(9, false), 1_000) {
        Response::Listed(listed) => listed.items.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(count(&mut world), 1);
    while world.now_ms * 1_000 + BEGINNING_US < ends_us {
        world.run_until(world.now_ms + 1);
    }
    assert_eq!(count(&mut world), 0);
    assert_eq!(value(ask(&mut world, 1, &Ask::Get, 1_000)), None);
}

/// A change feed consumer, with its cursors and the latest change of each item.
#[derive(Default)]
struct Reader {
    places: BTreeMap<u32, Version>,
    known: BTreeMap<ItemKey, Changed>,
}

impl Reader {
    /// Reads a partition's changes until caught up. Returns false if a request fails or times out.
    fn read(&mut self, world: &mut World, partition: u32) -> bool {
        loop {
            let place = self.places.get(&partition);
            let follow = Ask::Follow(Following {
                begin: place.map_or(Begin::Now, |place| Begin::After(*place)),
                limit: 2,
                max_bytes: 1_000,
            });
            let request = send(world, partition, &key(0), follow, (Name([0; 16]), true));
            let until_ms = world.now_ms + 2_500;
            while world.now_ms < until_ms && !world.responses.contains_key(&request) {
                world.run_until(world.now_ms + 1);
            }
            let told = match world.responses.remove(&request) {
                Some(Response::Followed(told)) => told,
                Some(Response::Refused(refusal)) => {
                    assert_ne!(refusal.to_string(), "", "{refusal:?}");
                    let gone = super::super::super::request::Refusal::ChangesGone;
                    assert_ne!(refusal, gone, "nothing is forgotten here");
                    return false;
                }
                other => {
                    assert!(other.is_none(), "{other:?}");
                    return false;
                }
            };
            let before = self.places.insert(partition, told.reached);
            assert!(before <= Some(told.reached), "a place never goes back");
            for changed in told.changes {
                let known = self.known.get(&changed.key);
                assert!(known.is_none_or(|known| known.at < changed.at), "{changed:?}");
                self.known.insert(changed.key.clone(), changed);
            }
            if told.done {
                return true;
            }
        }
    }
}

/// Consumes the change feed during a workload, and checks that the result matches the final items.
fn follow(plan: Plan, seed: u64) {
    let mut world = World::new(plan, seed);
    let mut reader = Reader::default();
    for partition in 0..plan.partitions {
        while !reader.read(&mut world, partition) {}
    }
    world.begin();
    while world.now_ms < 6_000 {
        let until_ms = world.now_ms + world.dice.below(300);
        world.run_until(until_ms);
        let partition = world.dice.below(u64::from(plan.partitions)) as u32;
        reader.read(&mut world, partition);
    }
    world.finish();
    for partition in 0..plan.partitions {
        assert!(reader.read(&mut world, partition));
    }
    world.run_until(world.now_ms + 1_000);
    for number in 0..plan.keys {
        let partition = Partition(number % plan.partitions);
        let copies = world.nodes.iter().filter_map(|node| node.store.groups.get(&partition));
        let newest = copies
            .filter(|copy| copy.lack.is_none())
            .max_by_key(|copy| copy.state.applied)
            .expect("there is one");
        let known = reader.known.get(&key(number)).map(|changed| &changed.left);
        let told = match known {
            Some(Left::Item(item)) => Some(&**item),
            Some(Left::Nothing | Left::Ended) | None => None,
        };
        assert_eq!(told, newest.items.get(&key(number)), "seed {seed}, item {number}");
    }
}

#[test]
fn a_reader_of_changes_misses_nothing() {
    for seed in 0..10 {
        follow(Plan::ROUGH, seed);
    }
    for seed in 0..10 {
        let plan = Plan { nodes: 5, moves: true, ..Plan::ROUGH };
        follow(plan, seed);
    }
}

#[test]
fn a_restored_item_has_its_version_or_a_newer_one() {
    let mut world = three();
    let made = ask(&mut world, 1, &put("old"), 1_000);
    let version = |response: &Response| match response {
        Response::Written { verdict: Verdict::Done { version }, .. } => *version,
        other => panic!("{other:?}"),
    };
    let first = version(&made);
    let Response::Item(Some(mut item)) = ask(&mut world, 1, &Ask::Get, 1_000) else {
        panic!("it is there");
    };
    let delete = Ask::Delete { condition: Condition::None };
    assert!(is_done(&ask(&mut world, 1, &delete, 1_000)));
    item.written_us = 7;
    let restore = |item: &super::super::super::request::Item, keeps_version| Ask::Restore {
        item: Box::new(item.clone()),
        keeps_version,
    };
    let back = ask(&mut world, 2, &restore(&item, true), 1_000);
    assert_eq!(version(&back), first);
    let there = ask(&mut world, 1, &Ask::Get, 1_000);
    assert_eq!(there, Response::Item(Some(item.clone())));
    let raised = version(&ask(&mut world, 2, &restore(&item, false), 1_000));
    assert!(raised > first);
    // Restore a version from another group, which this group has not reached yet.
    item.version = Version(raised.0 + 9);
    let ahead = ask(&mut world, 0, &restore(&item, true), 1_000);
    assert_eq!(version(&ahead), item.version);
    let next = version(&ask(&mut world, 0, &put("next"), 1_000));
    assert!(next > item.version);
    // The raised version offset must survive leader changes and restarts.
    world.run_until(world.now_ms + 500);
    for node in 0..3 {
        world.crash(node);
        world.start(node);
        let later = version(&ask(&mut world, 1, &put("later"), 5_000));
        assert!(later > next, "{later:?} after {next:?}");
    }
    item.version = Version(u64::MAX / 2);
    let refused = ask(&mut world, 0, &restore(&item, true), 1_000);
    assert!(matches!(refused, Response::Refused(_)), "{refused:?}");
}
