//! Tests that the change feed reports expired items within a minute, for every kind of reconciler,
//! even if no client accesses them.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_cluster::catalog::{Catalog, Digest, ModuleKind, TableDefinition};
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::message::{ItemOperation, ItemRequest};

use crate::change_feed::*;
use crate::client_requests::put_text;
use crate::expiry::to_expiry_us;
use crate::module_runner::Scenario;
use crate::settings::SimSettings;
use crate::tables::module_info;

/// Name and reconciler of each test table.
const TABLE_RECONCILERS: [(&str, Option<&str>); 3] =
    [("raw", None), ("union", Some("lines")), ("last", Some("lww"))];
const MAX_NOTIFICATION_DELAY_MS: u64 = 60_000;
/// TTLs that the test assigns to two siblings, in every combination. `None` means no expiry.
const TTLS_MS: [Option<u64>; 3] = [None, Some(5_000), Some(15_000)];

fn define_tables(catalog: &mut Catalog, retention_ms: u64) {
    for (name, reconciler) in TABLE_RECONCILERS {
        if let Some(reconciler) = reconciler {
            let digest = Digest([reconciler.len() as u8; 32]);
            let module = module_info(digest, ModuleKind::Reconciler, "a union of lines");
            catalog.propose_reconciler(reconciler, module);
        }
        let definition = TableDefinition {
            reconciler: reconciler.map(Into::into),
            changes: Some(retention_ms),
            ..TableDefinition::default()
        };
        catalog.propose_table(name, definition);
    }
}

/// Starts a three-node cluster with production repair settings.
pub(crate) fn start_cluster() -> Simulation {
    start_cluster_with_retention(24 * 3_600_000)
}

/// Like [`start_cluster`], with this retention time for every change feed.
pub(crate) fn start_cluster_with_retention(retention_ms: u64) -> Simulation {
    let settings = SimSettings {
        repair: RepairSettings::default(),
        change_feeds: true,
        ..SimSettings::fault_free(3)
    };
    let define_tables = Rc::new(move |catalog: &mut Catalog| define_tables(catalog, retention_ms));
    let scenario = Scenario { define_tables, ledger: None };
    let mut sim = Simulation::with_scenario(7, settings, scenario);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    sim
}

/// Writes an item with an optional TTL, without waiting for the response.
pub(crate) fn put(
    sim: &mut Simulation,
    node: usize,
    (table, key): (&str, &str),
    expiry_ms: Option<u64>,
) {
    let expiry_ms = expiry_ms.map(|expiry_ms| sim.now_ms + expiry_ms);
    let value = Bytes::from(format!("{key} of {node}"));
    sim.send_request(node, table, key.as_bytes(), |request| ItemRequest {
        operation: put_text(Context::new(), value),
        expires: Some(to_expiry_us(expiry_ms)).into(),
        ..request
    });
}

/// Returns true if a GET finds the item.
fn item_exists(sim: &mut Simulation, (table, key): (&str, &str)) -> bool {
    let id = sim.send_request(1, table, key.as_bytes(), |request| ItemRequest {
        operation: ItemOperation::Get { raw: false },
        ..request
    });
    assert!(sim.run_until(5_000, |sim| sim.responses.contains_key(&id)));
    let response = sim.responses.remove(&id).expect("response arrived");
    !matches!(response, Response::Absent { .. })
}

/// A change feed reader that records, per item, whether it exists and when that was reported.
struct FeedReader {
    table: &'static str,
    cursor: Option<ChangeFeedCursor>,
    reported_items: BTreeMap<ItemKey, (bool, u64)>,
}

impl FeedReader {
    fn new(sim: &mut Simulation, table: &'static str) -> Self {
        let mut reader = FeedReader { table, cursor: None, reported_items: BTreeMap::new() };
        reader.poll(sim);
        reader
    }

    fn poll(&mut self, sim: &mut Simulation) {
        let query = ChangeFeedRequest {
            table: sim.table_id(self.table).expect("table exists"),
            start: self.cursor.clone().map_or(ChangeFeedStart::Now, ChangeFeedStart::After),
            limit: 1_000,
            wait_ms: 0,
            raw: false,
        };
        let id = sim.request_changes(2, query);
        assert!(sim.run_until(10_000, |sim| sim.change_feed_responses.contains_key(&id)));
        let changes = sim.change_feed_responses.remove(&id).expect("response arrived");
        let changes = changes.expect("changes are retained");
        for item in changes.items {
            let is_absent = matches!(item.response, Response::Absent { .. });
            assert_eq!(item.is_expired, is_absent, "items disappear only by expiry");
            self.reported_items.insert(item.key, (!is_absent, sim.now_ms));
        }
        self.cursor = Some(changes.cursor);
    }
}

/// Writes items with two siblings each, covering every pair of TTLs. Returns the items whose
/// existence differs between the change feed and a GET, checked before expiry and again a minute
/// after expiry.
#[cfg(test)]
pub(crate) fn unreported_expirations() -> Vec<String> {
    let mut sim = start_cluster();
    let mut readers = TABLE_RECONCILERS.map(|(table, _)| FeedReader::new(&mut sim, table));
    let ttl_pairs = TTLS_MS
        .iter()
        .flat_map(|first_ttl| TTLS_MS.iter().map(move |second_ttl| (*first_ttl, *second_ttl)));
    let mut items = Vec::new();
    for (number, (first_ttl_ms, second_ttl_ms)) in ttl_pairs.enumerate() {
        for (table, _) in TABLE_RECONCILERS {
            let key = number.to_string();
            // Write concurrently through two nodes to create siblings.
            put(&mut sim, 0, (table, &key), first_ttl_ms);
            put(&mut sim, 1, (table, &key), second_ttl_ms);
            items.push((table, key));
        }
    }
    sim.run(1_000);
    let mut mismatches = Vec::new();
    for wait_ms in [0, 15_000 + MAX_NOTIFICATION_DELAY_MS] {
        sim.run(wait_ms);
        for reader in &mut readers {
            reader.poll(&mut sim);
            for (table, key) in items.iter().filter(|(table, _)| *table == reader.table) {
                let item_key =
                    ItemKey::new(sim.table_id(table).expect("known"), key.as_bytes(), None);
                let exists = item_exists(&mut sim, (table, key));
                let exists_in_feed =
                    reader.reported_items.get(&item_key).map(|(exists, _)| *exists);
                if exists_in_feed != Some(exists) {
                    mismatches.push(format!(
                        "{table}/{key} exists: {exists}, in change feed: {exists_in_feed:?}"
                    ));
                }
            }
        }
    }
    mismatches
}

/// Items expire continuously, so there is no idle period in which a node could flush a batch of
/// expirations.
#[test]
fn steady_stream_of_expirations_is_reported_in_time() {
    const EXPIRY_INTERVAL_MS: u64 = 400;
    const ITEM_COUNT: u64 = 300;
    let mut sim = start_cluster();
    let mut reader = FeedReader::new(&mut sim, "last");
    let start_ms = sim.now_ms;
    for number in 0..ITEM_COUNT {
        let key = number.to_string();
        put(&mut sim, 0, ("last", &key), Some(10_000 + number * EXPIRY_INTERVAL_MS));
        sim.run(1);
    }
    while sim.now_ms
        < start_ms + 10_000 + ITEM_COUNT * EXPIRY_INTERVAL_MS + MAX_NOTIFICATION_DELAY_MS
    {
        sim.run(1_000);
        reader.poll(&mut sim);
    }
    let table = sim.table_id("last").expect("table exists");
    for number in 0..ITEM_COUNT {
        let item = ItemKey::new(table, number.to_string().as_bytes(), None);
        let (exists, observed_ms) = reader.reported_items[&item];
        let expired_ms = start_ms + 10_000 + number * (EXPIRY_INTERVAL_MS + 1);
        assert!(!exists, "{number}");
        let delay_ms = observed_ms.saturating_sub(expired_ms);
        assert!(delay_ms < MAX_NOTIFICATION_DELAY_MS, "{number} came after {delay_ms} ms");
    }
}
