//! Tests that concurrent updates to different settings of one table are all preserved.

use std::thread;

use super::*;
use crate::common::eventually;

const TABLE_PATH: &str = "/v1/tables/changed?timeout_ms=60000";

#[test]
fn concurrent_updates_of_different_settings_are_merged() {
    let cluster = shared_cluster();
    cluster.client(0).put(TABLE_PATH, r#"{"n":3}"#).assert_status(201);
    for race in 1..=10 {
        let settings = ["max_siblings", "max_actors", "max_value_bytes"];
        let patch_for = |setting: &str| json!({ setting: 100 + race });
        thread::scope(|scope| {
            for (node, setting) in cluster.nodes.iter().zip(settings) {
                let body = patch_for(setting).to_string();
                let change = Request::new(Method::PATCH, TABLE_PATH).body(body);
                scope.spawn(move || node.http().send(change).assert_status(200));
            }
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
