//! Tests that the change feed reports expired items within a minute, for every kind of reconciler,
//! even if no client accesses them.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;

use super::super::expiry::end_us;
use super::super::guests::Scene;
use super::super::settings::Settings;
use super::super::tables::module;
use super::*;
use crate::protocol::catalog::{Catalog, Digest, ModuleKind, TableDefinition};
use crate::protocol::context::Context;
use crate::protocol::machine::Upkeep;
use crate::protocol::message::{Ask, ItemRequest};

/// Name and reconciler of each test table.
const FOLDED_BY: [(&str, Option<&str>); 3] =
    [("raw", None), ("union", Some("lines")), ("last", Some("lww"))];
const HEARD_WITHIN_MS: u64 = 60_000;
/// The TTLs to combine. `None` means no expiry.
const ENDS_MS: [Option<u64>; 3] = [None, Some(5_000), Some(15_000)];

fn tables(catalog: &mut Catalog) {
    for (name, reconciler) in FOLDED_BY {
        if let Some(reconciler) = reconciler {
            let digest = Digest([reconciler.len() as u8; 32]);
            let module = module(digest, ModuleKind::Reconciler, "a union of lines");
            catalog.propose_reconciler(reconciler, module);
        }
        let definition = TableDefinition {
            reconciler: reconciler.map(Into::into),
            changes: Some(24 * 3_600_000),
            ..TableDefinition::default()
        };
        catalog.propose_table(name, definition);
    }
}

/// Starts a three-node cluster with production repair settings.
pub(super) fn world() -> World {
    let settings =
        Settings { mixes_releases: false, upkeep: Upkeep::default(), ..Settings::quiet(3) };
    let tables = Rc::new(tables);
    let scene = Scene { tables, ledger: None };
    let mut world = World::of(7, settings, scene);
    assert!(world.run_until(60_000, World::is_settled));
    world
}

/// Writes an item with an optional TTL, without waiting for the response.
pub(super) fn put(
    world: &mut World,
    node: usize,
    (table, key): (&str, &str),
    ends_ms: Option<u64>,
) {
    let ends_ms = ends_ms.map(|ends_ms| world.now_ms + ends_ms);
    let value = Bytes::from(format!("{key} of {node}"));
    world.ask(node, table, key.as_bytes(), |request| ItemRequest {
        ask: Ask::Put {
            client: Context::new(),
            value,
            content_type: "text/plain".into(),
            representation: false,
        },
        ends_us: Some(end_us(ends_ms)),
        ..request
    });
}

/// Returns true if a GET finds the item.
fn is_there(world: &mut World, (table, key): (&str, &str)) -> bool {
    let id = world.ask(1, table, key.as_bytes(), |request| ItemRequest {
        ask: Ask::Get { raw: false },
        ..request
    });
    assert!(world.run_until(5_000, |world| world.responses.contains_key(&id)));
    let told = world.responses.remove(&id).expect("an answer");
    !matches!(told, Response::Absent { .. })
}

/// A change feed reader that records, per item, whether it exists and when that was reported.
struct Reader {
    table: &'static str,
    cursor: Option<Cursor>,
    heard: BTreeMap<ItemKey, (bool, u64)>,
}

impl Reader {
    fn new(world: &mut World, table: &'static str) -> Self {
        let mut reader = Reader { table, cursor: None, heard: BTreeMap::new() };
        reader.read(world);
        reader
    }

    fn read(&mut self, world: &mut World) {
        let ask = ChangesAsk {
            table: world.table_id(self.table).expect("it is known"),
            begin: self.cursor.clone().map_or(Begin::Now, Begin::After),
            limit: 1_000,
            wait_ms: 0,
        };
        let id = world.follow(2, ask);
        assert!(world.run_until(10_000, |world| world.changes.contains_key(&id)));
        let changes = world.changes.remove(&id).expect("an answer");
        let changes = changes.expect("somebody keeps them");
        for item in changes.items {
            let is_gone = matches!(item.response, Response::Absent { .. });
            assert_eq!(item.expired, is_gone, "nobody deletes");
            self.heard.insert(item.key, (!is_gone, world.now_ms));
        }
        self.cursor = Some(changes.cursor);
    }
}

/// Writes siblings with every pair of TTLs. Returns the items for which the change feed disagrees
/// with a GET, before expiry or a minute after.
#[cfg(test)]
pub(in super::super) fn unheard() -> Vec<String> {
    let mut world = world();
    let mut readers = FOLDED_BY.map(|(table, _)| Reader::new(&mut world, table));
    let pairs = ENDS_MS.iter().flat_map(|one| ENDS_MS.iter().map(move |other| (*one, *other)));
    let mut items = Vec::new();
    for (number, (older, newer)) in pairs.enumerate() {
        for (table, _) in FOLDED_BY {
            let key = number.to_string();
            // Write concurrently through two nodes to create siblings.
            put(&mut world, 0, (table, &key), older);
            put(&mut world, 1, (table, &key), newer);
            items.push((table, key));
        }
    }
    world.run(1_000);
    let mut wrong = Vec::new();
    for wait_ms in [0, 15_000 + HEARD_WITHIN_MS] {
        world.run(wait_ms);
        for reader in &mut readers {
            reader.read(&mut world);
            for (table, key) in items.iter().filter(|(table, _)| *table == reader.table) {
                let id = ItemKey::new(world.table_id(table).expect("known"), key.as_bytes(), None);
                let is_there = is_there(&mut world, (table, key));
                let heard = reader.heard.get(&id).map(|(is_there, _)| *is_there);
                if heard != Some(is_there) {
                    wrong.push(format!("{table}/{key} is there: {is_there}, heard: {heard:?}"));
                }
            }
        }
    }
    wrong
}

/// Items expire continuously, so there is no idle period in which a node could flush a batch of
/// expirations.
#[test]
fn ends_that_come_one_by_one_are_heard_of_in_time() {
    const EVERY_MS: u64 = 400;
    const ITEMS: u64 = 300;
    let mut world = world();
    let mut reader = Reader::new(&mut world, "last");
    let begun_ms = world.now_ms;
    for number in 0..ITEMS {
        let key = number.to_string();
        put(&mut world, 0, ("last", &key), Some(10_000 + number * EVERY_MS));
        world.run(1);
    }
    while world.now_ms < begun_ms + 10_000 + ITEMS * EVERY_MS + HEARD_WITHIN_MS {
        world.run(1_000);
        reader.read(&mut world);
    }
    let table = world.table_id("last").expect("it is known");
    for number in 0..ITEMS {
        let item = ItemKey::new(table, number.to_string().as_bytes(), None);
        let (is_there, heard_ms) = reader.heard[&item];
        let ended_ms = begun_ms + 10_000 + number * (EVERY_MS + 1);
        assert!(!is_there, "{number}");
        let late_ms = heard_ms.saturating_sub(ended_ms);
        assert!(late_ms < HEARD_WITHIN_MS, "{number} came after {late_ms} ms");
    }
}
