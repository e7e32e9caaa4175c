//! An item stays writable wherever `w` nodes can be reached, however long an outage lasts.

use kinfold_causality::planted_bugs::{PlantedBug as CausalityBug, assert_detects};
use kinfold_protocol::editing::documents::WriteWarning;
use kinfold_protocol::effect::Input;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use kinfold_protocol::planted_bugs::PlantedBug;
use serde_json::json;

use super::item_cluster::{
    self, KEY, add_one, execute, final_value, isolate, operation, put, send, text, wait_for,
};
use crate::Simulation;
use crate::client_requests::put_text;

/// More writes than an item can have siblings.
const WRITES: u64 = 250;
const GET: ItemOperation = ItemOperation::Get { raw: false };
const DELETE: ItemOperation = ItemOperation::Delete { client_context: None };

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

/// Returns the response of a request that has proceeded without its read quorum.
#[track_caller]
fn expect_warning(response: Response) -> Response {
    let (response, warnings) = response.split_warnings();
    assert_eq!(
        warnings,
        [WriteWarning::PartialRead],
        "expected a value with a warning: {response:?}"
    );
    response
}

fn strict(request: ItemRequest) -> ItemRequest {
    ItemRequest { strict_quorum: true, ..request }
}

#[track_caller]
fn assert_unavailable(response: Response) {
    let is_unstored =
        matches!(response, Response::Rejected(Rejection::QuorumUnmet { may_be_stored: false, .. }));
    assert!(is_unstored, "{response:?}");
}

#[test]
fn last_node_accepts_operations_and_deletes_with_w_1() {
    for seed in 0..2 {
        let mut sim = start_cluster(seed);
        stop_peers(&mut sim, seed);
        for total in 1..=3 {
            let response = execute(&mut sim, (0, "likes"), (total, add_one()), with_w_1);
            assert_eq!(text(expect_warning(response)), total.to_string());
        }
        let response = execute(&mut sim, (0, "likes"), (4, DELETE), with_w_1);
        assert!(matches!(expect_warning(response), Response::Written { .. }));
        execute(&mut sim, (0, "likes"), (5, add_one()), with_w_1);

        // The table's other writes have `w = 2`, so a strict operation with `r = 2` must observe them.
        wait_until_down(&mut sim, &[1, 2]);
        let strict_w_1 = |request| strict(with_w_1(request));
        assert_unavailable(execute(&mut sim, (0, "counter"), (0, add_one()), strict_w_1));
        assert_unavailable(execute(&mut sim, (0, "counter"), (0, add_one()), |request| request));
        let response = execute(&mut sim, (0, "counter"), (0, add_one()), with_w_1);
        assert_eq!(text(expect_warning(response)), "1");
        assert_unavailable(execute(&mut sim, (0, "counter"), (0, GET), |request| request));
        assert_eq!(final_value(&mut sim, "likes"), "1");
    }
}

#[test]
fn node_without_a_read_quorum_rejects_a_change_of_a_sum_that_a_retry_could_repeat() {
    let options = json!({"fields": {"/coins": "sum"}});
    let tables = [("players", json!({"reconciler": "json", "reconciler_options": options}))];
    let mut sim = item_cluster::start(0, item_cluster::settings(0, 3), &tables);
    let increment = || operation(r#"[{"op":"incr","path":"/coins","value":5}]"#);
    execute(&mut sim, (0, "players"), (0, increment()), |request| ItemRequest { w: 3, ..request });
    isolate(&mut sim, 0);
    assert!(sim.run_until(30_000, |sim| {
        [1, 2].iter().all(|node| !sim.machine(0).unwrap().membership().is_up(sim.node_id(*node)))
    }));
    let response = execute(&mut sim, (0, "players"), (1, increment()), with_w_1);
    assert!(matches!(response, Response::Rejected(Rejection::NotReady(_))), "{response:?}");
    expect_warning(execute(&mut sim, (0, "players"), (2, operation(r#"{"a":1}"#)), with_w_1));
    execute(&mut sim, (1, "players"), (1, increment()), |request| request);
    assert_eq!(final_value(&mut sim, "players"), r#"{"a":1,"coins":10}"#);
}

fn wait_until_down(sim: &mut Simulation, down: &[usize]) {
    assert!(sim.run_until(30_000, |sim| {
        let mut machines = (0..sim.len()).filter_map(|node| sim.machine(node));
        machines.all(|it| down.iter().all(|node| !it.membership().is_up(sim.node_id(*node))))
    }));
}

/// Starts five nodes with one table, and returns them in the order of the item's preference list.
fn start_five_nodes(seed: u64, reconciler: &str) -> (Simulation, Vec<usize>) {
    let tables = [("items", json!({"reconciler": reconciler}))];
    let sim = item_cluster::start(seed, item_cluster::settings(seed, 5), &tables);
    let index = |id| (0..5).find(|node| sim.node_id(*node) == id).unwrap();
    let nodes = sim.preference_list("items", KEY).into_iter().map(index).collect();
    (sim, nodes)
}

/// Uses an item while `down_count` of its primaries are down. It exists before that if `is_old`.
fn use_item_in_outage(seed: u64, reconciler: &str, down_count: usize, is_old: bool) {
    let (mut sim, nodes) = start_five_nodes(seed, reconciler);
    let add = |name: &str| match reconciler {
        "json" => operation(&json!({name: 1}).to_string()),
        _ => operation(&json!({"add": name}).to_string()),
    };
    if is_old {
        text(execute(&mut sim, (0, "items"), (0, add("a")), |it| ItemRequest { w: 3, ..it }));
    }
    let (down, up) = nodes.split_at(down_count);
    down.iter().for_each(|node| sim.terminate(*node, seed % 2 == 1));
    wait_until_down(&mut sim, down);
    let send = |sim: &mut Simulation, number: u64, operation| {
        execute(sim, (up[number as usize % up.len()], "items"), (number, operation), |it| it)
    };

    if is_old && down_count < 3 {
        assert_eq!(text(expect_warning(send(&mut sim, 1, GET))), r#"{"a":1}"#);
    } else {
        assert_unavailable(send(&mut sim, 1, GET));
        assert_unavailable(send(&mut sim, 1, DELETE));
    }
    for operation in [GET, DELETE, add("x")] {
        let response = execute(&mut sim, (up[0], "items"), (2, operation), strict);
        assert!(
            matches!(response, Response::Rejected(Rejection::QuorumUnmet { .. })),
            "{response:?}"
        );
    }
    for (number, name) in [(3, "b"), (4, "c"), (3, "b")] {
        text(expect_warning(send(&mut sim, number, add(name))));
    }
    for number in 0..3 {
        assert!(text(expect_warning(send(&mut sim, number, GET))).ends_with(r#""b":1,"c":1}"#));
    }
    let expected = if is_old { r#"{"a":1,"b":1,"c":1}"# } else { r#"{"b":1,"c":1}"# };
    assert_eq!(final_value(&mut sim, "items"), expected);
}

#[test]
fn item_is_readable_and_writable_while_two_or_three_primaries_are_down() {
    for (seed, reconciler) in (0..4).zip(["or-cart", "or-cart", "json", "json"]) {
        for (down_count, is_old) in [(2, true), (2, false), (3, true)] {
            use_item_in_outage(seed, reconciler, down_count, is_old);
        }
    }
    assert_detects(PlantedBug::SloppyReadNeedsPrimaries, "expected a value", || {
        use_item_in_outage(0, "or-cart", 2, true);
    });
}

/// Cuts all links between the nodes of `side` and the others, and waits until each side has noticed.
fn split(sim: &mut Simulation, side: &[usize]) {
    let links = Vec::from_iter(side.iter().flat_map(|node| {
        (0..5).filter(|peer| !side.contains(peer)).flat_map(|peer| [(*node, peer), (peer, *node)])
    }));
    links.iter().for_each(|(from, to)| sim.cut_link(*from, *to));
    assert!(sim.run_until(30_000, |sim| {
        links
            .iter()
            .all(|(from, to)| !sim.machine(*from).unwrap().membership().is_up(sim.node_id(*to)))
    }));
}

#[test]
fn retry_on_the_other_side_of_a_partition_counts_once_in_counters_carts_and_arrays() {
    let append = |value: u64| format!(r#"[{{"op":"add","path":"/log/-","value":{value}}}]"#);
    let add = |amount: u64| format!(r#"{{"add":{amount}}}"#);
    let add_pears = |count: u64| format!(r#"{{"add":"pear","quantity":{count}}}"#);
    let types: [(_, &dyn Fn(u64) -> String, _); 3] = [
        ("json", &append, r#"{"log":[2,4,1]}"#),
        ("pn-counter", &add, "7"),
        ("or-cart", &add_pears, r#"{"pear":7}"#),
    ];
    for (reconciler, body, expected) in types {
        let (mut sim, nodes) = start_five_nodes(0, reconciler);
        if reconciler == "json" {
            let create = operation(r#"{"log":[]}"#);
            text(execute(&mut sim, (0, "items"), (0, create), |it| ItemRequest { w: 3, ..it }));
        }
        // A real node learns this when it loads the module.
        let cart = item_cluster::MODULES.iter().filter(|(name, _)| *name == "or-cart");
        let digests = Vec::from_iter(cart.map(|(_, module)| module.digest));
        for node in 0..5 {
            sim.step(node, Input::DeduplicatingModules { digests: digests.clone() });
        }
        split(&mut sim, &[nodes[0], nodes[3]]);
        for (rank, number) in [(0, 1), (0, 4), (1, 2), (1, 4)] {
            let request = (number, operation(&body(number)));
            let response = execute(&mut sim, (nodes[rank], "items"), request, |it| it);
            text(if rank == 0 { expect_warning(response) } else { response });
        }
        assert_eq!(final_value(&mut sim, "items"), expected);
    }
}

/// The first attempt's proposal is delayed until a plain PUT has stored the retry, and a delete has
/// removed that. No claim is left then.
#[test]
fn replica_rejects_a_late_proposal_for_a_key_that_it_has_stored() {
    let is_deleted = |delay_ms| {
        let tables = [("items", json!({"reconciler": "cart-union", "fold_above": 1}))];
        let mut sim = item_cluster::start(0, item_cluster::settings(0, 3), &tables);
        let first = execute(&mut sim, (0, "items"), (0, put(r#"{"a":1}"#)), |it| ItemRequest {
            w: 3,
            ..it
        });
        let Response::Written { context } = first else { panic!("{first:?}") };
        send(&mut sim, 0, "items", 1, put(r#"{"b":1}"#));
        sim.run(delay_ms);
        [1, 2].into_iter().for_each(|peer| sim.network.stall_link(0, peer));
        let retry = put_text(context, r#"{"b":1}"#.into());
        execute(&mut sim, (1, "items"), (1, retry), |it| it);
        execute(&mut sim, (1, "items"), (2, DELETE), |it| it);
        for peer in [1, 2] {
            let frames = sim.network.resume_link(0, peer);
            sim.release_frames(frames);
        }
        sim.run(1_000);
        matches!(execute(&mut sim, (1, "items"), (3, GET), |it| it), Response::Absent { .. })
    };
    assert_detects(CausalityBug::ProposalIgnoresStoredKeys, "is back", || {
        assert!((0..10).all(is_deleted), "the cart is back");
    });
}

/// The first primary has missed a write, the second is down, and the third is slower than the fallbacks.
#[test]
fn slow_primary_is_awaited_while_another_is_down() {
    assert_detects(PlantedBug::SlowPrimaryCountsAsDown, "is stale", || {
        for (operation, expected) in [(GET, "2"), (add_one(), "3")] {
            let (mut sim, nodes) = start_five_nodes(0, "pn-counter");
            text(execute(&mut sim, (0, "items"), (0, add_one()), |it| ItemRequest { w: 3, ..it }));
            // Without a fallback's help, only the other two primaries get the write.
            [0, 3, 4].iter().for_each(|rank| sim.cut_link(nodes[1], nodes[*rank]));
            text(execute(&mut sim, (nodes[1], "items"), (1, add_one()), strict));
            sim.crash(nodes[1]);
            wait_until_down(&mut sim, &nodes[1..2]);

            sim.network.stall_link(nodes[2], nodes[0]);
            let id = send(&mut sim, nodes[0], "items", 2, operation);
            sim.run(700);
            let frames = sim.network.resume_link(nodes[2], nodes[0]);
            sim.release_frames(frames);
            let (response, warnings) = wait_for(&mut sim, id).split_warnings();
            assert_eq!((text(response).as_str(), warnings.len()), (expected, 0), "it is stale");
        }
    });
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
