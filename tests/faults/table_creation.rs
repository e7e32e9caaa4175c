//! Tests creating the same table concurrently, and on both sides of a network partition.

use std::thread;

use kinfold_client::Client;
use serde_json::{Value, json};

use super::heal::wait_for_recovery;
use super::isolation::enter_namespaces;
use super::network::{NETWORK_PROBE_COMMANDS, TestNetwork};
use crate::common::http::runtime;
use crate::common::{
    Cluster, ClusterConfig, Node, Reply, Request, ResponseExt, concurrently, item_url,
    wait_fully_replicated, wait_until,
};

const TABLE_PATH: &str = "/v1/tables/names";

/// Sends two nodes concurrent requests to create the same table with different definitions.
fn create_table_concurrently(cluster: &Cluster, nodes: [usize; 2]) -> Vec<Reply> {
    concurrently(nodes, |node| {
        let definition = json!({"consistency": "strict", "max_value_bytes": 1_000 + node});
        cluster.client(node).put(&format!("{TABLE_PATH}?timeout_ms=8000"), definition.to_string())
    })
}

#[test]
fn only_one_side_of_partition_creates_table() {
    if !enter_namespaces(
        "table_creation::only_one_side_of_partition_creates_table",
        NETWORK_PROBE_COMMANDS,
    ) {
        return;
    }
    let mut network = TestNetwork::new(4);
    let cluster = network.prepare(ClusterConfig::default());
    cluster.start_all();
    let strict = r#"{"consistency":"strict"}"#;
    cluster.client(0).put("/v1/tables/locks", strict).assert_status(201);
    wait_fully_replicated(&cluster.nodes[0]);

    network.split(&[0, 1]);
    for (observer, target) in [(0, 2), (0, 3), (2, 0), (2, 1)] {
        cluster.wait_for_peer_status(observer, target, false);
    }
    let nodes = [0, 2];
    let responses = create_table_concurrently(&cluster, nodes);
    let [winner, loser] = match responses[0].status.as_u16() {
        201 => [0, 1],
        _ => [1, 0],
    };
    responses[winner].clone().assert_status(201);
    responses[loser].clone().assert_error(503, "quorum_unmet");
    let [winner_client, loser_client] = [winner, loser].map(|index| cluster.client(nodes[index]));
    loser_client.get(TABLE_PATH).assert_error(404, "no_such_table");
    // Find an item that has a majority of its replicas on the winning side.
    let path = (0..100).map(|number| item_url("names", format!("k{number}")));
    let mut paths = path.filter(|path| {
        let path = format!("{path}?timeout_ms=500");
        let reply = winner_client.try_send(Request::put(path, "here"));
        reply.is_ok_and(|reply| reply.status == 204)
    });
    let path = paths.next().expect("some item can be written");

    network.heal();
    wait_for_recovery(&cluster);
    let limit = 1_000 + nodes[winner];
    for node in 0..4 {
        wait_until("the winner's table is everywhere", || {
            let response = cluster.client(node).get(TABLE_PATH);
            response.status == 200 && response.json_body()["max_value_bytes"] == json!(limit)
        });
        assert_eq!(cluster.client(node).get_text(&path), "here");
    }

    // After the table is dropped, its name can be reused and none of its items remain.
    winner_client.delete(&format!("{TABLE_PATH}?confirm=names")).assert_status(204);
    loser_client.put(TABLE_PATH, strict).assert_status(201);
    loser_client.get(&path).assert_error(404, "not_found");
}

fn ensure_table(node: &Node, name: &str, settings: &Value) {
    let client = Client::new(&node.endpoint()).expect("an endpoint");
    runtime().block_on(client.ensure_table(name, settings.to_string())).expect("ensure_table");
}

#[test]
fn concurrent_ensure_table_calls_all_take_effect() {
    let cluster = Cluster::start(3, ClusterConfig::default());
    // Only the first table is created without reserving its name, which needs Raft groups.
    for (name, consistency) in [("first", "eventual"), ("second", "strict"), ("third", "eventual")]
    {
        let wanted = json!({
            "max_value_bytes": 1_000, "json_schema": {"type": "object"}, "deletion_protection": true,
        });
        thread::scope(|scope| {
            for (node, (key, value)) in
                cluster.nodes.iter().zip(wanted.as_object().expect("an object"))
            {
                for settings in [
                    json!({"consistency": consistency, key: value}),
                    json!({"consistency": consistency}),
                ] {
                    scope.spawn(move || ensure_table(node, name, &settings));
                }
            }
        });
        cluster.wait_for_table(name, &wanted);
    }
}

#[test]
fn ensure_table_on_a_node_that_missed_the_table_keeps_its_settings() {
    if !enter_namespaces(
        "table_creation::ensure_table_on_a_node_that_missed_the_table_keeps_its_settings",
        NETWORK_PROBE_COMMANDS,
    ) {
        return;
    }
    let mut network = TestNetwork::new(3);
    let cluster = network.prepare(ClusterConfig::default());
    cluster.start_all();
    network.split(&[2]);
    for (observer, target) in [(0, 2), (2, 0), (2, 1)] {
        cluster.wait_for_peer_status(observer, target, false);
    }
    // In a merge of two creations, the defaults would win over these values.
    ensure_table(&cluster.nodes[0], "names", &json!({"reconciler": "lww", "n": 2}));
    cluster.client(2).get(TABLE_PATH).assert_error(404, "no_such_table");

    thread::scope(|scope| {
        scope.spawn(|| ensure_table(&cluster.nodes[2], "names", &json!({"max_siblings": 7})));
        network.heal();
    });
    cluster.wait_for_table("names", &json!({"reconciler": "lww", "n": 2, "max_siblings": 7}));
}
