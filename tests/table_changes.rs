//! Tests table changes that arrive at different nodes at the same time.

use kinfold_client::Request;
use serde_json::json;

use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, ResponseExt, concurrently};

#[test]
fn one_conditional_creation_succeeds_and_every_added_index_exists() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml("").with_partitions(4));
    let nodes = [0, 1, 2].map(|index| cluster.client(index));
    // Once a strict table exists, a new name is also reserved in a Raft group.
    for (round, consistency) in
        ["eventual", "eventual", "strict", "strict", "eventual"].iter().enumerate()
    {
        let path = format!("/v1/tables/t{round}");
        let max_value_bytes = |node: usize| 1_000 + node * (round % 2);
        let statuses = concurrently(0..3, |node| {
            let settings =
                json!({"consistency": consistency, "max_value_bytes": max_value_bytes(node)});
            let request =
                with_header(Request::put(&path, settings.to_string()), "if-none-match", "*");
            nodes[node].send(request).status.as_u16()
        });
        let winner = statuses.iter().position(|status| *status == 201).expect("a creation");
        assert_eq!(statuses.iter().filter(|status| **status == 412).count(), 2, "{statuses:?}");
        let settings = json!({"max_value_bytes": max_value_bytes(winner)});
        cluster.wait_for_table(&format!("t{round}"), &settings);
    }

    concurrently(0..9, |number| {
        let body = json!({"indexes": {format!("i{number}"): format!("/f{number}")}});
        let request = Request::new(hyper::Method::PATCH, "/v1/tables/t2").body(body.to_string());
        nodes[number % 3].send(with_header(request, "prefer", "keep-indexes")).assert_status(200);
    });
    let indexes = (0..9).map(|number| (format!("i{number}"), json!(format!("/f{number}"))));
    cluster.wait_for_table("t2", &json!({"indexes": serde_json::Map::from_iter(indexes)}));
}
