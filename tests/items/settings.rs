//! Tests that concurrent updates to different settings of one table are all preserved.

use super::*;
use crate::common::{concurrently, eventually};

const TABLE_PATH: &str = "/v1/tables/changed?timeout_ms=60000";

#[test]
fn concurrent_updates_of_different_settings_are_merged() {
    let cluster = shared_cluster();
    cluster.client(0).put(TABLE_PATH, r#"{"n":3}"#).assert_status(201);
    for race in 1..=10 {
        let settings = ["max_siblings", "max_actors", "max_value_bytes"];
        concurrently(cluster.nodes.iter().zip(settings), |(node, setting)| {
            let change = json!({ setting: 100 + race });
            node.http().patch(TABLE_PATH, change.to_string()).assert_status(200)
        });
        for node in &cluster.nodes {
            eventually(&format!("node {} has all updates", node.name), || {
                let table = node.http().get("/v1/tables/changed").assert_status(200).json_body();
                let has_all_updates = settings.iter().all(|setting| table[setting] == 100 + race);
                has_all_updates.then_some(()).ok_or_else(|| table.to_string())
            });
        }
    }
}
