//! Tests creating the same table on both sides of a network partition.

use std::thread;

use serde_json::json;

use super::heal::full_service;
use super::isolation::isolated;
use super::network::{NEEDS, Network};
use crate::common::{Expect, Plan, Reply, Request, item, until};

const TABLE: &str = "/v1/tables/names";

/// Sends two nodes concurrent requests to create the same table with different definitions.
fn race(cluster: &crate::common::Cluster, nodes: [usize; 2]) -> [Reply; 2] {
    thread::scope(|scope| {
        let asked = nodes.map(|node| {
            let wanted = json!({"consistency": "strict", "max_value_bytes": 1_000 + node});
            scope.spawn(move || {
                let path = format!("{TABLE}?timeout_ms=8000");
                cluster.at(node).put(&path, wanted.to_string())
            })
        });
        asked.map(|asked| asked.join().expect("an answer"))
    })
}

#[test]
fn one_half_of_a_split_cluster_makes_a_table() {
    if !isolated("names::one_half_of_a_split_cluster_makes_a_table", NEEDS) {
        return;
    }
    let mut network = Network::new(4);
    let cluster = network.prepare(Plan::default());
    cluster.start_all();
    let strict = r#"{"consistency":"strict"}"#;
    cluster.at(0).put("/v1/tables/locks", strict).is(201);
    until("strict tables lack nothing", || {
        let view = cluster.nodes[0].try_view().unwrap_or_default();
        view["strict"]["says"] == json!([])
    });

    network.split(&[0, 1]);
    for (by, of) in [(0, 2), (0, 3), (2, 0), (2, 1)] {
        cluster.wait_seen(by, of, false);
    }
    let nodes = [0, 2];
    let replies = race(&cluster, nodes);
    let [winner, loser] = match replies[0].status.as_u16() {
        201 => [0, 1],
        _ => [1, 0],
    };
    replies[winner].clone().is(201);
    replies[loser].clone().refused(503, "quorum_unmet");
    let [won, lost] = [winner, loser].map(|place| cluster.at(nodes[place]));
    lost.get(TABLE).refused(404, "no_such_table");
    // Find an item that has a majority of its replicas on the winning side.
    let path = (0..100).map(|number| item("names", format!("k{number}")));
    let mut paths = path.filter(|path| {
        let path = format!("{path}?timeout_ms=500");
        let reply = won.try_send(Request::put(path, "here"));
        reply.is_ok_and(|reply| reply.status == 204)
    });
    let path = paths.next().expect("some item can be written");

    network.heal();
    full_service(&cluster);
    let limit = 1_000 + nodes[winner];
    for node in 0..4 {
        until("the winner's table is everywhere", || {
            let shown = cluster.at(node).get(TABLE);
            shown.status == 200 && shown.document()["max_value_bytes"] == json!(limit)
        });
        assert_eq!(cluster.at(node).get(&path).is(200).text(), "here");
    }

    // After the table is dropped, its name can be reused and none of its items remain.
    won.delete(&format!("{TABLE}?confirm=names")).is(204);
    lost.put(TABLE, strict).is(201);
    lost.get(&path).refused(404, "not_found");
}
