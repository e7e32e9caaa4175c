//! Tests network partitions: an isolated node, an even split, a one-way cut, and a partial
//! partition in which two nodes can only reach each other's peers.

use kinfold_base::clock::{Clock, SystemClock};
use serde_json::json;

use super::heal::wait_for_recovery;
use super::isolation::enter_namespaces;
use super::network::{NETWORK_PROBE_COMMANDS, TestNetwork};
use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::http::with_header;
use crate::common::{ClusterConfig, Request, ResponseExt, eventually, item_url, wait_for_response};

/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 60;

#[test]
fn partitions_lose_no_acknowledged_write() {
    if !enter_namespaces(
        "partitions::partitions_lose_no_acknowledged_write",
        NETWORK_PROBE_COMMANDS,
    ) {
        return;
    }
    let mut network = TestNetwork::new(4);
    let cluster = network.prepare(ClusterConfig::from_toml(WORKLOAD_TABLES));
    cluster.start_all();
    let clock = SystemClock::new();
    let history = run_workload(&cluster, |progress| {
        let run_then_heal = |name: &str,
                             network: &mut TestNetwork,
                             expected_down: &[(usize, usize)]| {
            let start_ms = clock.now().monotonic_ms;
            for &(observer, target) in expected_down {
                cluster.wait_for_peer_status(observer, target, false);
            }
            let detection_ms = clock.now().monotonic_ms - start_ms;
            progress.wait_for(OPS_BETWEEN_FAULTS);
            network.heal();
            let recovery_time = wait_for_recovery(&cluster);
            println!(
                "{name}: noticed after {detection_ms} ms; healed → full service {recovery_time:?}"
            );
            progress.wait_for(OPS_BETWEEN_FAULTS);
        };
        progress.wait_for(OPS_BETWEEN_FAULTS);

        network.split(&[0]);
        run_then_heal("a node alone", &mut network, &[(0, 1), (1, 0), (2, 0)]);

        // Split the four nodes evenly, so that neither side has a majority.
        network.split(&[0, 1]);
        run_then_heal("two and two", &mut network, &[(0, 2), (3, 1)]);

        // Asymmetric partition: packets from node 1 to node 2 are dropped, but not the reverse.
        network.cut_one_way(1, 2);
        // Node 2 receives no heartbeats from node 1, so it marks node 1 down.
        run_then_heal("one way", &mut network, &[(2, 1)]);

        // Partial partition: nodes 0 and 1 cannot reach each other, but both reach 2 and 3.
        network.cut(0, 1);
        cluster.wait_for_peer_status(0, 1, false);
        cluster.wait_for_peer_status(1, 0, false);
        for node in [0, 1] {
            assert_eq!(cluster.nodes[node].live_member_count(), Ok(3), "the others are there");
            for index in 0..20 {
                let path = item_url("raw", format!("beside-{node}-{index}"));
                eventually("a write beside the cut", || {
                    let response = cluster
                        .client(node)
                        .try_send(Request::put(path.clone(), "v"))
                        .map_err(|error| error.to_string())?;
                    match response.status.as_u16() {
                        204 => Ok(()),
                        other => Err(format!("{other}: {}", response.problem().detail)),
                    }
                });
            }
        }
        run_then_heal("two that do not see each other", &mut network, &[(0, 1)]);
    });
    for node in [0, 1] {
        for index in 0..20 {
            let path = item_url("raw", format!("beside-{node}-{index}"));
            cluster.client(1 - node).get(&path).assert_status(200);
        }
    }
    converge_and_check("partitions", &cluster, &history);
}

/// Number of unrelated operations that each node applies while it is isolated.
const EXTRA_OPS_PER_NODE: usize = 20;

/// A client retries the same operation on each of three mutually partitioned nodes.
#[test]
fn retry_on_partitioned_nodes_is_deduplicated() {
    if !enter_namespaces(
        "partitions::retry_on_partitioned_nodes_is_deduplicated",
        NETWORK_PROBE_COMMANDS,
    ) {
        return;
    }
    let mut network = TestNetwork::new(3);
    let cluster = network.prepare(ClusterConfig::from_toml(WORKLOAD_TABLES));
    cluster.start_all();
    let counter = item_url("counters", "apart");
    let cart = item_url("carts", "apart");
    let send = |node: usize, item: &str, query: &str, operation: &str, key: &str| {
        let path = format!("{item}/operations?{query}");
        let request = Request::post(&path, operation.to_owned());
        cluster.client(node).send(with_header(request, "idempotency-key", key))
    };

    network.split(&[0]);
    network.cut(1, 2);
    for node in 0..3 {
        for other in (0..3).filter(|other| *other != node) {
            cluster.wait_for_peer_status(node, other, false);
        }
    }
    for node in 0..3 {
        send(node, &counter, "r=1&timeout_ms=1000", r#"{"add":100}"#, "again").assert_status(504);
        send(node, &cart, "r=1&timeout_ms=1000", r#"{"add":"fig"}"#, "again").assert_status(504);
        for other in 0..EXTRA_OPS_PER_NODE {
            let key = format!("{node} {other}");
            send(node, &counter, "r=1&w=1", r#"{"add":1}"#, &key).assert_status(200);
            send(node, &cart, "r=1&w=1", r#"{"add":"nut"}"#, &key).assert_status(200);
        }
    }
    network.heal();
    wait_for_recovery(&cluster);
    for node in 0..3 {
        eventually("each addition counts once", || {
            let observed = |path: &str| {
                let response = cluster.client(node).get(&format!("{path}?r=all"));
                (response.status == 200).then(|| response.json_body())
            };
            let observed = (observed(&counter), observed(&cart));
            let expected = (
                json!(100 + 3 * EXTRA_OPS_PER_NODE),
                json!({"fig": 1, "nut": 3 * EXTRA_OPS_PER_NODE}),
            );
            if observed == (Some(expected.0.clone()), Some(expected.1.clone())) {
                Ok(())
            } else {
                Err(format!("{observed:?} instead of {expected:?}"))
            }
        });
    }
}

/// An operation's first attempt is stored on an isolated node, while its retry succeeds on the
/// majority side and the cart is then deleted.
#[test]
fn duplicate_attempt_does_not_resurrect_deleted_cart() {
    let name = "partitions::duplicate_attempt_does_not_resurrect_deleted_cart";
    if !enter_namespaces(name, NETWORK_PROBE_COMMANDS) {
        return;
    }
    let mut network = TestNetwork::new(3);
    let cluster = network.prepare(ClusterConfig::from_toml(WORKLOAD_TABLES));
    cluster.start_all();
    let cart = item_url("carts", "ordered");
    let add = |node: usize, query: &str, product: &str| {
        let path = format!("{cart}/operations?{query}");
        let request = Request::post(&path, json!({"add": product}).to_string());
        cluster.client(node).send(with_header(request, "idempotency-key", product))
    };
    add(1, "w=all", "apple").assert_status(200);

    network.split(&[0]);
    for other in [1, 2] {
        cluster.wait_for_peer_status(0, other, false);
        cluster.wait_for_peer_status(other, 0, false);
    }
    add(0, "r=1&timeout_ms=1000", "pear").assert_status(504);
    add(1, "r=2", "pear").assert_status(200);
    cluster.client(1).delete(&cart).assert_status(204);

    network.heal();
    wait_for_recovery(&cluster);
    for node in 0..3 {
        wait_for_response(404, || cluster.client(node).get(&format!("{cart}?r=all")));
    }
}
