//! Tests how many round trips a scan takes, and that reading ahead omits and repeats nothing.

use std::collections::BTreeSet;

use kinfold_protocol::effect::ScanPosition;
use kinfold_protocol::message::{ItemRequest, Response};

use super::item_cluster::{isolate, put, wait_for};
use crate::scans::page_request;
use crate::{RAW_TABLE, SimSettings, Simulation};

const ROUND_TRIP_MS: u64 = 40;

/// Starts three distant nodes with 256 partitions, whose raw table has `item_count` items.
fn start_cluster(item_count: u32) -> Simulation {
    let settings = SimSettings {
        partitions: 256,
        zone_count: 3,
        cross_zone_delay_ms: ROUND_TRIP_MS / 2,
        ..SimSettings::fault_free(3)
    };
    let mut sim = Simulation::new(1, settings);
    assert!(sim.run_until(120_000, Simulation::is_stable));
    let put_item = |request| ItemRequest { operation: put("v"), w: 3, ..request };
    let send = |key: u32| sim.send_request(0, RAW_TABLE, &key.to_be_bytes(), put_item);
    for id in Vec::from_iter((0..item_count).map(send)) {
        assert!(matches!(wait_for(&mut sim, id), Response::Written { .. }));
    }
    sim
}

/// Scans the raw table through node 0. Returns the number of items, and the time that it took.
fn scan(sim: &mut Simulation, limit: u32) -> (usize, u64) {
    let (table, started_ms) = (sim.table_id(RAW_TABLE).expect("a table"), sim.now_ms);
    let (mut keys, mut position) = (BTreeSet::new(), Some(ScanPosition::default()));
    while let Some(start) = position {
        let mut request = page_request(table, start, limit);
        request.timeout_ms = 5_000;
        let id = sim.request_page(0, request);
        assert!(sim.run_until(10_000, |sim| sim.scan_responses.contains_key(&id)));
        let page = sim.scan_responses.remove(&id).expect("a response").expect("a page");
        assert!(page.items.len() <= limit as usize);
        assert!(page.items.into_iter().all(|item| keys.insert(item.key)), "an item is repeated");
        position = page.next_position;
    }
    (keys.len(), sim.now_ms - started_ms)
}

#[test]
fn small_table_is_listed_in_a_few_round_trips() {
    for item_count in [0, 10, 300] {
        let (found, elapsed_ms) = scan(&mut start_cluster(item_count), 1_000);
        assert_eq!(found, item_count as usize);
        assert!(elapsed_ms < 8 * ROUND_TRIP_MS, "{item_count} items took {elapsed_ms} ms");
    }
}

#[test]
fn pages_of_any_size_have_each_item_once_while_a_replica_hangs() {
    let mut sim = start_cluster(200);
    isolate(&mut sim, 2);
    for limit in [1_000, 50, 7, 1] {
        assert_eq!(scan(&mut sim, limit).0, 200, "pages of {limit}");
    }
}
