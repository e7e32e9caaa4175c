//! Tests of table histories and secondary indexes on whole nodes, under faults.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::super::super::derived::history::{History, Record};
use super::super::super::derived::index::{Entry, Index, home};
use super::super::super::derived::outbox::Letter;
use super::super::super::derived::{Derivation, Shelf};
use super::super::super::id::{ItemKey, Partition, TableId};
use super::super::super::range::KeyRange;
use super::super::super::request::{
    Ask, Attempt, Begin, Condition, Ends, Following, Item, Left, Listing, Name, Part as Shown,
    Request, Response,
};
use super::super::super::sabotage::Variant;
use super::super::super::transactions::{Part, Transaction};
use super::super::Event;
use super::world::{Plan, World};
use crate::tests::{assert_found, seeded_tests};

const TABLE: TableId = TableId(44);
const ITEMS: u64 = 6;
const PARTITIONS: u32 = 4;
const HISTORY: Shelf = Shelf([1; 8]);

const PLAN: Plan = Plan { partitions: PARTITIONS, clients: 0, ..Plan::ROUGH };

fn index(is_within: bool) -> Index {
    Index {
        name: "by_colour".into(),
        shelf: Shelf([2 + u8::from(is_within); 8]),
        first: "/colour".into(),
        second: None,
        is_within,
        is_born_with_table: true,
    }
}

pub fn derivation() -> Arc<Derivation> {
    Arc::new(Derivation {
        table: TABLE,
        revision: 1,
        history: Some(History { shelf: HISTORY, for_us: 3_600_000_000 }),
        indexes: vec![index(false), index(true)],
    })
}

/// Returns a random write of one item: a put of a colour, sometimes with a short TTL, or a delete.
fn part(world: &mut World, item: u64) -> Part {
    let condition = Condition::None;
    let ask = match world.dice.below(6) {
        0 => Ask::Delete { condition },
        lot => Ask::Put {
            value: Bytes::from(format!(r#"{{"colour":{}}}"#, world.dice.below(5))),
            content_type: "application/json".into(),
            ends: if lot == 1 { Ends::After(300_000) } else { Ends::Never },
            condition,
        },
    };
    Part {
        partition: Partition(item as u32 % PARTITIONS),
        key: ItemKey::new(TABLE, format!("item {item}").as_bytes(), None),
        ask,
    }
}

/// Combines writes, usually to different groups, into one transaction request.
fn transaction(parts: Vec<Part>) -> Part {
    Part {
        partition: parts[0].partition,
        key: parts[0].key.clone(),
        ask: Ask::Transact(Box::new(Transaction { parts })),
    }
}

/// Sends a request to node 0, the only node that knows the table's history and index definitions.
fn send(world: &mut World, Part { partition, key, ask }: Part) -> u64 {
    let request = 1 + world.dice.roll() / 2;
    let attempt = Attempt {
        name: Name((u128::from(request) << 32).to_be_bytes()),
        digest: 1,
        ..Attempt::UNNAMED
    };
    let ask = Arc::new(Request { partition, key, ask, attempt });
    world.step(0, Event::Derive(vec![derivation()]));
    let timeout_ms = 2_000;
    world.step(0, Event::Client { request, ask, timeout_ms });
    request
}

fn ask(world: &mut World, partition: Partition, ask: Ask) -> Response {
    let key = ItemKey::new(TABLE, b"any", None);
    answer(world, Part { partition, key, ask })
}

fn answer(world: &mut World, part: Part) -> Response {
    let request = send(world, part);
    loop {
        if let Some(response) = world.responses.remove(&request) {
            return response;
        }
        world.run_until(world.now_ms + 1);
    }
}

fn list(world: &mut World, partition: Partition, range: KeyRange) -> BTreeMap<ItemKey, Item> {
    let listing = Listing {
        range,
        reverse: false,
        limit: 100,
        max_bytes: 10_000,
        part: Shown::Values,
        background: false,
    };
    match ask(world, partition, Ask::List(listing)) {
        Response::Listed(listed) => listed.items.into_iter().collect(),
        other => panic!("{other:?}"),
    }
}

/// Rebuilds a group's items by replaying its history. Fails if a record does not match the previous
/// state.
fn replayed(world: &mut World, partition: Partition) -> Result<BTreeMap<ItemKey, Item>, String> {
    let (mut items, mut begin) = (BTreeMap::new(), Begin::Start);
    loop {
        let following = Following { begin, limit: 7, max_bytes: 10_000 };
        let Response::Followed(page) = ask(world, partition, Ask::History(HISTORY, following))
        else {
            panic!("the history of {partition:?} cannot be read");
        };
        for changed in page.changes {
            let Left::Item(row) = changed.left else { panic!("{changed:?}") };
            let record = Record::read(&row.value).expect("a record");
            let before = match record.new.clone() {
                Left::Item(item) => items.insert(record.key.clone(), *item),
                Left::Nothing | Left::Ended => items.remove(&record.key),
            };
            if before != record.old {
                return Err(format!("{record:?} does not follow on {before:?}"));
            }
        }
        if page.done {
            return Ok(items);
        }
        begin = Begin::After(page.reached);
    }
}

/// The entries of an index, by partition and key.
type Entries = BTreeMap<(Partition, ItemKey), Option<Entry>>;

fn entries(world: &mut World, index: &Index, partition: Partition) -> Entries {
    let rows = list(world, partition, index.shelf.range(TABLE)).into_iter();
    rows.map(|(key, row)| ((partition, key), Entry::read(&row.value))).collect()
}

/// Computes the index entries that a group's items should have.
fn wanted(index: &Index, partition: Partition, items: &BTreeMap<ItemKey, Item>) -> Entries {
    let entry = |(key, item)| {
        let entry = index.key(key, item).ok().flatten().expect("it has a colour");
        let group = if index.is_within { partition } else { home(&entry, PARTITIONS) };
        ((group, entry), Entry::read(&index.value(key, item)))
    };
    items.iter().map(entry).collect()
}

fn play(plan: Plan, seed: u64) -> Result<World, String> {
    let mut world = World::new(plan, seed);
    world.begin();
    while world.now_ms < 6_000 {
        let item = world.dice.below(ITEMS);
        let mut write = part(&mut world, item);
        if world.dice.happens(300) {
            let other = (item + 1 + world.dice.below(ITEMS - 1)) % ITEMS;
            write = transaction(vec![write, part(&mut world, other)]);
        }
        send(&mut world, write);
        let pause_ms = world.dice.below(80);
        world.run_until(world.now_ms + pause_ms);
    }
    world.finish();
    let (mut are, mut should_be) = (Entries::new(), Entries::new());
    for partition in (0..PARTITIONS).map(Partition) {
        let items = list(&mut world, partition, KeyRange::of_table(TABLE));
        if replayed(&mut world, partition)? != items {
            return Err(format!("the history of {partition:?} does not end with its items"));
        }
        if !list(&mut world, partition, Letter::all()).is_empty() {
            return Err(format!("{partition:?} keeps letters"));
        }
        for index in [index(false), index(true)] {
            are.extend(entries(&mut world, &index, partition));
            should_be.extend(wanted(&index, partition, &items));
        }
    }
    match are == should_be {
        true => Ok(world),
        false => Err(format!("the entries are {are:#?}, and not {should_be:#?}")),
    }
}

fn histories_and_indexes_miss_nothing(seeds: Range<u64>) {
    for seed in seeds {
        let plan = Plan {
            nodes: 3 + (seed % 3) as usize,
            moves: seed % 2 == 0,
            losses: seed % 4 == 0,
            ..PLAN
        };
        play(plan, seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
seeded_tests!(histories_and_indexes_miss_nothing, quick: 2, full: 20);

#[test]
fn derived_rows_survive_a_leader_that_is_still_receiving_a_snapshot() {
    // With this seed, two members receive a snapshot from the third while one of the two is the
    // leader.
    histories_and_indexes_miss_nothing(549..550);
}

#[test]
#[ignore = "full tier"]
fn a_leader_that_is_not_told_what_to_derive_is_found() {
    assert_found(Variant::WishStaysBehind, 0..20, |seed| play(PLAN, seed).err());
}

#[test]
fn an_index_within_a_partition_key_has_a_transaction_as_soon_as_it_is_answered() {
    let plan = Plan { partitions: PARTITIONS, read_ms: 30, ..Plan::CALM };
    let (mut world, within) = (World::new(plan, 1), index(true));
    for _ in 0..40 {
        let mut parts = vec![part(&mut world, 0), part(&mut world, 1)];
        if let Ask::Put { ends, .. } = &mut parts[1].ask {
            *ends = Ends::Never;
        }
        let told = answer(&mut world, transaction(parts));
        assert!(matches!(told, Response::Transacted { is_done: true, .. }), "{told:?}");
        let are = entries(&mut world, &within, Partition(1));
        let items = list(&mut world, Partition(1), KeyRange::of_table(TABLE));
        assert_eq!(are, wanted(&within, Partition(1), &items));
    }
    // Check for quiescence well before the transaction records expire, after twenty minutes.
    world.run_until(world.now_ms + 30_000);
    let messages = world.messages;
    world.run_until(world.now_ms + 60_000);
    assert_eq!(world.messages, messages, "quiet groups send nothing");
}
