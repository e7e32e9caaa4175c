//! Tests creating the same table on both sides of a network partition.

use std::thread;

use serde_json::json;

use super::heal::wait_for_recovery;
use super::isolation::enter_namespaces;
use super::network::{NETWORK_PROBE_COMMANDS, TestNetwork};
use crate::common::{ClusterConfig, Reply, Request, ResponseExt, item_url, wait_until};

const TABLE_PATH: &str = "/v1/tables/names";

/// Sends two nodes concurrent requests to create the same table with different definitions.
fn create_table_concurrently(cluster: &crate::common::Cluster, nodes: [usize; 2]) -> [Reply; 2] {
    thread::scope(|scope| {
        let handle = nodes.map(|node| {
            let definition = json!({"consistency": "strict", "max_value_bytes": 1_000 + node});
            scope.spawn(move || {
                let path = format!("{TABLE_PATH}?timeout_ms=8000");
                cluster.client(node).put(&path, definition.to_string())
            })
        });
        handle.map(|handle| handle.join().expect("a response"))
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
    wait_until("strict tables are fully replicated", || {
        let view = cluster.nodes[0].try_cluster_status().unwrap_or_default();
        view["strict"]["says"] == json!([])
    });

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
        assert_eq!(cluster.client(node).get(&path).assert_status(200).text(), "here");
    }

    // After the table is dropped, its name can be reused and none of its items remain.
    winner_client.delete(&format!("{TABLE_PATH}?confirm=names")).assert_status(204);
    loser_client.put(TABLE_PATH, strict).assert_status(201);
    loser_client.get(&path).assert_error(404, "not_found");
}
