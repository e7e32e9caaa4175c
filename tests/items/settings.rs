//! Tests that concurrent updates to different settings of one table are all preserved.

use std::thread;

use super::*;
use crate::common::eventually;

const TABLE: &str = "/v1/tables/changed?timeout_ms=60000";

#[test]
fn changes_of_different_settings_at_once_all_survive() {
    let cluster = cluster();
    cluster.at(0).put(TABLE, r#"{"n":3}"#).is(201);
    for race in 1..=10 {
        let settings = ["max_siblings", "max_actors", "max_value_bytes"];
        let changed = |setting: &str| json!({ setting: 100 + race });
        thread::scope(|scope| {
            for (node, setting) in cluster.nodes.iter().zip(settings) {
                let body = changed(setting).to_string();
                let change = Request::new(Method::PATCH, TABLE).body(body);
                scope.spawn(move || node.http().send(change).is(200));
            }
        });
        for node in &cluster.nodes {
            eventually(&format!("node {} knows of all", node.name), || {
                let table = node.http().get("/v1/tables/changed").is(200).document();
                let all = settings.iter().all(|setting| table[setting] == 100 + race);
                all.then_some(()).ok_or_else(|| table.to_string())
            });
        }
    }
}
