//! An item stays writable wherever `w` nodes can be reached, however long an outage lasts.

use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use serde_json::json;

use super::item_cluster::{
    self, KEY, add_one, execute, final_value, isolate, put, send, text, wait_for,
};
use crate::Simulation;

/// More writes than an item can have siblings.
const WRITES: u64 = 250;

fn start_cluster(seed: u64) -> Simulation {
    let tables = [
        ("lww", json!({"reconciler": "lww"})),
        ("small", json!({"reconciler": "lww", "max_siblings": 1, "w": 1})),
        ("carts", json!({"reconciler": "cart-union", "w": 1})),
        ("counter", json!({"reconciler": "pn-counter"})),
        ("likes", json!({"reconciler": "pn-counter", "w": 1})),
    ];
    item_cluster::start(seed, item_cluster::settings(seed, 3), &tables)
}

fn with_w_1(request: ItemRequest) -> ItemRequest {
    ItemRequest { w: 1, ..request }
}

/// Stops nodes 1 and 2. Depending on the seed, they refuse connections or hang.
fn stop_peers(sim: &mut Simulation, seed: u64) {
    for node in [1, 2] {
        sim.terminate(node, seed % 2 == 1);
    }
}

/// Writes through the isolated node 0, which stores the write but cannot replicate it.
fn fail_on_isolated_node(sim: &mut Simulation, number: u64, value: &str) {
    let response = execute(sim, (0, "lww"), (number, put(value)), |request| request);
    let is_retryable =
        matches!(response, Response::Rejected(Rejection::QuorumUnmet { may_be_stored: true, .. }));
    assert!(is_retryable, "write {number}: {response:?}");
}

fn write_to_majority(sim: &mut Simulation, number: u64, value: &str) {
    let response = execute(sim, (1, "lww"), (number, put(value)), |request| request);
    assert!(matches!(response, Response::Written { .. }), "write {number}: {response:?}");
}

#[test]
fn isolated_node_keeps_failing_retryably_and_its_stale_attempts_never_win() {
    let mut sim = start_cluster(0);
    isolate(&mut sim, 0);
    for number in 0..WRITES / 2 {
        fail_on_isolated_node(&mut sim, number, "old");
        write_to_majority(&mut sim, number, "old");
    }
    assert_eq!(sim.stored_state(0, "lww", KEY).len(), 100, "the item is at its limit");

    // These attempts reach the isolated node only after a later write has succeeded.
    let stale_numbers = WRITES..WRITES + 40;
    stale_numbers.clone().for_each(|number| write_to_majority(&mut sim, number, "stale"));
    write_to_majority(&mut sim, stale_numbers.end, "new");
    stale_numbers.for_each(|number| fail_on_isolated_node(&mut sim, number, "stale"));
    assert_eq!(final_value(&mut sim, "lww"), "new");
}

#[test]
fn last_node_accepts_any_number_of_puts_with_w_1() {
    // Fifty of the large values exceed the size limit of an item's siblings.
    for (seed, table, count, padding) in
        [(0, "lww", WRITES, 0), (1, "lww", WRITES, 0), (2, "lww", 50, 900_000), (3, "small", 5, 0)]
    {
        let mut sim = start_cluster(seed);
        stop_peers(&mut sim, seed);
        let value = |number: u64| number.to_string() + &" ".repeat(padding);
        for number in 0..count {
            let response = execute(&mut sim, (0, table), (number, put(&value(number))), with_w_1);
            assert!(matches!(response, Response::Written { .. }), "{seed}, {number}: {response:?}");
        }
        assert!(final_value(&mut sim, table) == value(count - 1), "seed {seed}");
    }
}

#[test]
fn concurrent_puts_during_an_outage_are_all_merged() {
    for seed in 0..2 {
        let mut sim = start_cluster(seed);
        stop_peers(&mut sim, seed);
        let ids = Vec::from_iter((0..WRITES).map(|number| {
            let operation = put(&format!(r#"{{"product {number}":1}}"#));
            sim.send_request(0, "carts", KEY, |request| ItemRequest {
                timeout_ms: 4_000,
                ..with_w_1(item_cluster::keyed(request, number, operation))
            })
        }));
        for id in ids {
            let response = wait_for(&mut sim, id);
            assert!(matches!(response, Response::Written { .. }), "seed {seed}: {response:?}");
        }
        assert_eq!(final_value(&mut sim, "carts").matches("product").count() as u64, WRITES);
    }
}

#[test]
fn operation_or_delete_needs_its_read_quorum_only_if_that_overlaps_the_write_quorum() {
    for seed in 0..2 {
        let mut sim = start_cluster(seed);
        stop_peers(&mut sim, seed);
        for total in 1..=3 {
            let response = execute(&mut sim, (0, "likes"), (total, add_one()), with_w_1);
            assert_eq!(text(response), total.to_string());
        }
        // The table's other writes have `w = 2`, so an operation with `r = 2` must observe them.
        let response = execute(&mut sim, (0, "counter"), (0, add_one()), with_w_1);
        assert!(matches!(response, Response::Rejected(_)), "{response:?}");
        let delete = ItemOperation::Delete { client_context: None };
        let response = execute(&mut sim, (0, "likes"), (4, delete), with_w_1);
        assert!(matches!(response, Response::Written { .. }), "{response:?}");
        execute(&mut sim, (0, "likes"), (5, add_one()), with_w_1);
        assert_eq!(final_value(&mut sim, "likes"), "1");
    }
}

#[test]
fn request_waits_only_for_its_own_quorum() {
    for seed in 0..6 {
        let mut sim = start_cluster(seed);
        sim.pause(2);
        let (mut patient, mut ordinary) = (Vec::new(), Vec::new());
        for number in 0..20 {
            patient.push(sim.send_request(0, "counter", KEY, |request| ItemRequest {
                r: 3,
                timeout_ms: 15_000,
                ..item_cluster::keyed(request, 100 + number, add_one())
            }));
            // The next request arrives during the read, or waits in the queue before it begins.
            sim.run(seed % 2 * 20);
            ordinary.push(send(&mut sim, 0, "counter", number, add_one()));
        }
        for id in ordinary {
            text(wait_for(&mut sim, id));
        }
        assert!(patient.iter().all(|id| !sim.responses.contains_key(id)));

        sim.resume(2);
        for id in patient {
            text(wait_for(&mut sim, id));
        }
        assert_eq!(final_value(&mut sim, "counter"), "40");
    }
}
