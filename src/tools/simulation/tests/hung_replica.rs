//! Tests that requests which only wait for a hung replica never cause the rejection of new ones.

use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use serde_json::json;

use super::item_cluster::{add_one, isolate, put, settings, start, wait_for};
use crate::Simulation;

/// Each wave has this many requests, and three waves exceed the limit of in-flight requests.
const WAVE_SIZE: u32 = 3_000;
/// Longer than every hedge delay. All waves end long before the failure detector reports a node.
const WAVE_MS: u64 = 250;

/// Sends a request for each key of a wave to node 0, and asserts that all succeed.
fn run_wave(sim: &mut Simulation, table: &str, wave: u32, operation: &ItemOperation) {
    let customize =
        |request| ItemRequest { operation: operation.clone(), timeout_ms: 5_000, ..request };
    let send = |key: u32| sim.send_request(0, table, &key.to_be_bytes(), customize);
    let ids: Vec<RequestId> = (wave * WAVE_SIZE..(wave + 1) * WAVE_SIZE).map(send).collect();
    sim.run(WAVE_MS);
    for id in ids {
        let response = wait_for(sim, id);
        assert!(!matches!(response, Response::Rejected(_)), "wave {wave}: {response:?}");
    }
}

#[test]
fn answered_requests_make_room_and_their_writes_still_reach_the_hung_replica() {
    for (operation, table) in [
        (ItemOperation::Get { raw: true }, json!({})),
        (put("v"), json!({})),
        (add_one(), json!({"reconciler": "pn-counter"})),
    ] {
        let mut sim = start(1, settings(0, 3), &[("items", table)]);
        isolate(&mut sim, 2);
        for wave in 0..4 {
            run_wave(&mut sim, "items", wave, &operation);
        }
        let evicted_writes = if operation.is_read() { 0 } else { 2 * WAVE_SIZE };
        assert!(sim.pending_hints() as u64 >= u64::from(evicted_writes));

        sim.heal();
        sim.run(10_000);
        assert!(sim.run_until(240_000, |sim| sim.is_stable() && sim.pending_hints() == 0));
        assert_eq!(sim.machine(0).expect("it is up").counters().requests_in_flight, 0);
        let is_stored = |key: u32| !sim.stored_state(2, "items", &key.to_be_bytes()).is_empty();
        assert!(operation.is_read() || (0..4 * WAVE_SIZE).all(is_stored));
    }
}

#[test]
fn answered_reads_of_large_items_are_evicted_by_their_size() {
    let mut sim = start(1, settings(0, 3), &[("plain", json!({}))]);
    let write = |request| ItemRequest { operation: put(&"x".repeat(1 << 20)), w: 3, ..request };
    let id = sim.send_request(0, "plain", b"large", write);
    assert!(matches!(wait_for(&mut sim, id), Response::Written { .. }));
    isolate(&mut sim, 2);
    for _ in 0..10 {
        let read = |request| ItemRequest { timeout_ms: 5_000, ..request };
        let ids = Vec::from_iter((0..50).map(|_| sim.send_request(0, "plain", b"large", read)));
        sim.run(100);
        for id in ids {
            assert!(!matches!(wait_for(&mut sim, id), Response::Rejected(_)));
        }
        // 256 MiB, and the reads that were admitted before they had their value.
        assert!(sim.machine(0).expect("it is up").counters().requests_in_flight <= 256 + 50);
    }
}
