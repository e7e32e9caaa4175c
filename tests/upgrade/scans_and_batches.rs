//! Tests scans and batches during an upgrade from 0.1.
//!
//! While any member runs 0.1, they are rejected with an error that names those members. Afterwards,
//! a scan returns the items that 0.1 stored, in order.

use serde_json::{Value, json};

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::{Cluster, ClusterConfig, ResponseExt, assert_no_logged_errors, eventually};

const TABLE_CONFIG: &str = "
[tables.events]
sort_keys = true
";
const ITEM_COUNT: usize = 30;

fn sort_keys(cluster: &Cluster, node: usize) -> Vec<Value> {
    let path = "/v1/tables/events/items/alice?limit=1000";
    let page = cluster.client(node).get(path).assert_status(200).json_body();
    let items = page["items"].as_array().expect("items").iter();
    items.map(|item| item["sort_key"].clone()).collect()
}

#[test]
fn scans_and_batches_require_all_nodes_upgraded_from_0_1() {
    let Some(old_release) = Release::earlier("0.1") else {
        return;
    };
    let cluster = old_release.start_cluster(ClusterConfig::from_toml(TABLE_CONFIG));
    for item in 0..ITEM_COUNT {
        let path = format!("/v1/tables/events/items/alice/{item:03}");
        cluster.client(item % 3).put(&path, "of 0.1").assert_status(204);
    }

    let batch = json!({"requests": [
        {"put": {"table": "events", "partition_key": "alice", "sort_key": "new", "value": 1}},
    ]});
    let new_release = Release::under_test();
    for (index, expected_error) in [(0, "upgrade b, c first"), (1, "upgrade c first")] {
        restart_with_release(&cluster, index, &new_release);
        for reply in [
            cluster.client(index).get("/v1/tables/events/items"),
            cluster.client(index).get("/v1/tables/events/items/alice"),
            cluster.client(index).post("/v1/batch", batch.to_string()),
        ] {
            let error_detail = reply.assert_error(503, "not_ready");
            assert!(
                error_detail.contains(expected_error),
                "{expected_error:?} is not in {error_detail}"
            );
        }
        // Text tables are rejected too, because 0.1 nodes would store a PUT verbatim instead of
        // applying it as an edit.
        let texts = json!({"reconciler": "text"}).to_string();
        let texts = cluster.client(index).put("/v1/tables/texts", texts);
        let error_detail = texts.assert_error(409, "nodes_too_old");
        assert!(error_detail.contains("an editable data type"), "{error_detail}");
    }
    restart_with_release(&cluster, 2, &new_release);
    eventually("every node knows that all are upgraded", || {
        let responses =
            (0..3).map(|node| cluster.client(node).get("/v1/tables/events/items?limit=1"));
        let status: Vec<u16> = responses.map(|reply| reply.status.as_u16()).collect();
        (status == [200; 3]).then_some(()).ok_or(format!("{status:?}"))
    });
    cluster.client(0).post("/v1/batch", batch.to_string()).assert_status(200);
    let mut expected: Vec<Value> =
        (0..ITEM_COUNT).map(|item| json!(format!("{item:03}"))).collect();
    expected.push(json!("new"));
    for node in 0..3 {
        assert_eq!(sort_keys(&cluster, node), expected);
    }
    assert_no_logged_errors(&cluster);
}
