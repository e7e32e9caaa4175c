//! Tests scans and batches during an upgrade from 0.1.
//!
//! While any member runs 0.1, they are rejected with an error that names those members. Afterwards,
//! a scan returns the items that 0.1 stored, in order.

use serde_json::{Value, json};

use super::release::Release;
use super::rolling::replace;
use crate::common::{Cluster, Expect, Plan, assert_untroubled, eventually};

const TABLES: &str = "
[tables.events]
sort_keys = true
";
const ITEMS: usize = 30;

fn sort_keys(cluster: &Cluster, node: usize) -> Vec<Value> {
    let path = "/v1/tables/events/items/alice?limit=1000";
    let page = cluster.at(node).get(path).is(200).document();
    let items = page["items"].as_array().expect("items").iter();
    items.map(|item| item["sort_key"].clone()).collect()
}

#[test]
fn lists_and_batches_wait_for_the_last_member_of_0_1() {
    let Some(first) = Release::earlier("0.1") else {
        return;
    };
    let cluster = Cluster::prepare(3, Plan::with(TABLES));
    for node in &cluster.nodes {
        first.takes(node);
        node.start();
    }
    assert!(cluster.settle(), "ports stay theirs");
    for item in 0..ITEMS {
        let path = format!("/v1/tables/events/items/alice/{item:03}");
        cluster.at(item % 3).put(&path, "of 0.1").is(204);
    }

    let batch = json!({"requests": [
        {"put": {"table": "events", "partition_key": "alice", "sort_key": "new", "value": 1}},
    ]});
    let now = Release::under_test();
    for (index, too_old) in [(0, "upgrade b, c first"), (1, "upgrade c first")] {
        replace(&cluster, index, &now);
        for reply in [
            cluster.at(index).get("/v1/tables/events/items"),
            cluster.at(index).get("/v1/tables/events/items/alice"),
            cluster.at(index).post("/v1/batch", batch.to_string()),
        ] {
            let refused = reply.refused(503, "not_ready");
            assert!(refused.contains(too_old), "{too_old:?} is not in {refused}");
        }
        // Text tables are rejected too, because 0.1 nodes would store a PUT verbatim instead of
        // applying it as an edit.
        let texts = json!({"reconciler": "text"}).to_string();
        let texts = cluster.at(index).put("/v1/tables/texts", texts);
        let refused = texts.refused(409, "nodes_too_old");
        assert!(refused.contains("a data type that is edited"), "{refused}");
    }
    replace(&cluster, 2, &now);
    eventually("every node knows that all are upgraded", || {
        let told = (0..3).map(|node| cluster.at(node).get("/v1/tables/events/items?limit=1"));
        let status: Vec<u16> = told.map(|reply| reply.status.as_u16()).collect();
        (status == [200; 3]).then_some(()).ok_or(format!("{status:?}"))
    });
    cluster.at(0).post("/v1/batch", batch.to_string()).is(200);
    let mut wanted: Vec<Value> = (0..ITEMS).map(|item| json!(format!("{item:03}"))).collect();
    wanted.push(json!("new"));
    for node in 0..3 {
        assert_eq!(sort_keys(&cluster, node), wanted);
    }
    assert_untroubled(&cluster);
}
