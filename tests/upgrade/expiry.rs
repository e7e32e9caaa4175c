//! Tests that nodes of two releases remove expired items together.

use serde_json::json;

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::{ClusterConfig, ResponseExt, wait_for_response, wait_until};

const ITEM_COUNT: usize = 300;

#[test]
fn expired_items_are_removed_while_nodes_of_0_8_remain() {
    let Some(old) = Release::previous() else { return };
    let config = ClusterConfig::from_toml("[tables.sessions]\nexpire_after = \"1s\"\n");
    let cluster = old.start_cluster(config);
    restart_with_release(&cluster, 0, &Release::under_test());
    let put = |key: usize| json!({"put": {"table": "sessions", "partition_key": key.to_string(), "value": 1}});
    let batch = json!({"requests": Vec::from_iter((0..ITEM_COUNT).map(put))}).to_string();
    wait_for_response(200, || cluster.client(0).post("/v1/batch", batch.clone()));
    let removed_counts =
        || cluster.nodes.iter().map(|node| node.metric("kinfold_expired_items_removed_total"));
    wait_until("every item is removed", || removed_counts().sum::<f64>() >= ITEM_COUNT as f64);
    assert!(removed_counts().next() > Some(0.0), "the upgraded node removes its share");
    for node in 0..3 {
        let page = cluster
            .client(node)
            .get("/v1/tables/sessions/items?r=all")
            .assert_status(200)
            .json_body();
        assert_eq!(page["items"], json!([]));
    }
}
