//! Tests of dropping tables and purging their data.

use super::super::super::id::{ItemKey, TableId};
use super::super::super::range::KeyRange;
use super::super::super::request::{
    Ask, Begin, Following, Listed, Listing, Name, Part, Refusal, Response,
};
use super::outages::{ask_of, is_done, put, three, value};
use super::world::World;

/// More items than one purge batch deletes.
const ITEMS: u32 = 1_200;

fn key(table: u64, number: u32) -> ItemKey {
    ItemKey::new(TableId(table), &number.to_be_bytes(), None)
}

/// Sends a request with a fresh id for one item of a table, and waits for the response.
fn ask(world: &mut World, node: usize, (table, number): (u64, u32), ask: &Ask) -> Response {
    let name = Name(u128::from(world.dice.roll()).to_be_bytes());
    ask_of(world, node, (&key(table, number), ask), 5_000, (name, true))
}

/// Returns the number of items and change records of the table on each node.
fn left(world: &World, table: u64) -> [(usize, usize); 3] {
    [0, 1, 2].map(|node| {
        let mut copies = world.nodes[node].store.groups.values();
        let copy = copies.next().expect("one group");
        let items = copy.items.keys();
        let items = items.filter(|key| key.table() == TableId(table));
        let notes = copy.notes.all();
        let notes = notes.iter().filter(|it| it.key.table() == TableId(table));
        (items.count(), notes.count())
    })
}

/// Returns a three-node cluster with two tables. Change tracking is enabled for the first.
fn filled() -> World {
    let mut world = three();
    let follow = Ask::Follow(Following { begin: Begin::Now, limit: 1, max_bytes: 1 });
    assert!(matches!(ask(&mut world, 0, (1, 0), &follow), Response::Followed(_)));
    for number in 0..ITEMS {
        assert!(is_done(&ask(&mut world, 0, (1, number), &put("old"))));
    }
    assert!(is_done(&ask(&mut world, 0, (2, 0), &put("other"))));
    world.run_until(world.now_ms + 1_000);
    assert_eq!(left(&world, 1), [(ITEMS as usize, ITEMS as usize); 3]);
    world
}

#[test]
fn a_deleted_table_takes_nothing_and_leaves_nothing() {
    let mut world = filled();
    assert!(is_done(&ask(&mut world, 1, (1, 0), &Ask::Drop)));
    let list = Ask::List(Listing {
        range: KeyRange::of_table(TableId(1)),
        reverse: false,
        limit: 10,
        max_bytes: 1_000,
        part: Part::Values,
        background: false,
    });
    let is_gone = |told: Response| {
        assert_eq!(told, Response::Refused(Refusal::TableGone));
    };
    for node in 0..3 {
        for request in [
            &put("late"),
            &Ask::Get,
            &list,
            &Ask::Delete { condition: super::super::super::request::Condition::None },
        ] {
            is_gone(ask(&mut world, node, (1, 7), request));
        }
    }
    // Crash the leader in the middle of the purge.
    assert_ne!(left(&world, 1)[1].0, 0, "there is more than one step");
    world.crash(0);
    is_gone(ask(&mut world, 1, (1, 7), &put("late")));
    world.start(0);
    world.run_until(world.now_ms + 3_000);
    assert_eq!(left(&world, 1), [(0, 0); 3]);
    assert_eq!(left(&world, 2), [(1, 0); 3]);
    // A table recreated with the same name has a different id.
    assert_eq!(value(ask(&mut world, 2, (3, 7), &Ask::Get)), None);
    assert!(is_done(&ask(&mut world, 2, (3, 7), &put("new"))));
    assert!(is_done(&ask(&mut world, 0, (1, 0), &Ask::Drop)), "once more");

    // The drop survives a restart of every node.
    for node in 0..3 {
        world.crash(node);
        world.start(node);
    }
    is_gone(ask(&mut world, 2, (1, 7), &put("late")));
    let Response::Listed(Listed { items, .. }) = ask(
        &mut world,
        0,
        (2, 0),
        &match list {
            Ask::List(listing) => {
                Ask::List(Listing { range: KeyRange::of_table(TableId(2)), ..listing })
            }
            _ => unreachable!("it is a list"),
        },
    ) else {
        panic!("not a list");
    };
    assert_eq!(items.len(), 1);
}

#[test]
fn answers_go_when_nobody_may_ask_again() {
    let mut world = filled();
    assert!(is_done(&ask(&mut world, 1, (1, 0), &Ask::Drop)));
    let answers = |world: &World| {
        let copies = world.nodes.iter().flat_map(|node| node.store.groups.values());
        copies.map(|copy| copy.answers.len()).max()
    };
    world.run_until(world.now_ms + 10 * 60_000);
    assert!(answers(&world) > Some(ITEMS as usize), "they are remembered");
    // The records must still expire after a restart.
    for node in 0..3 {
        world.crash(node);
        world.start(node);
    }
    world.run_until(world.now_ms + 3 * 60_000);
    assert_eq!(answers(&world), Some(0));
    let messages = world.messages;
    world.run_until(world.now_ms + 60_000);
    assert_eq!(world.messages, messages, "nothing is left to do");
}
