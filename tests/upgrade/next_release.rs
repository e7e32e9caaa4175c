//! Tests upgrading to a simulated next release, which adds a table setting and a sibling field that
//! no earlier release knows.
//!
//! The new release must start on old data directories, join old nodes and allow a downgrade. The
//! new setting is rejected, with the names of the outdated nodes, until all are upgraded. It then
//! takes effect on every node, and the new field survives restarts. From then on, older binaries
//! reject the data directory with a version error, not a corruption error.

use serde_json::{Value, json};

use super::catalog;
use super::release::Release;
use super::rolling::{restart_with_release, upgrade_and_downgrade};
use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, Reply, Request, ResponseExt, assert_no_logged_errors, item_url,
    wait_for_response, wait_until,
};

/// The table on which the test enables the setting added by the simulated next release.
const TABLE: &str = "changing";

fn enable_new_setting(cluster: &Cluster, node: usize) -> Reply {
    let path = format!("/v1/tables/{TABLE}?timeout_ms=60000");
    let definition = json!({"max_siblings": 50, "next_release": "a word"});
    cluster.client(node).put(&path, definition.to_string())
}

/// Returns the `next_release` field, which only the simulated next release supports, of each
/// sibling of an item.
fn new_field_values(cluster: &Cluster, node: usize, key: &str) -> Vec<Value> {
    let path = format!("{}?siblings=true", item_url(TABLE, key));
    let request = with_header(Request::get(path), "accept", "application/json");
    let body = cluster.client(node).send(request).assert_status(200).json_body();
    let siblings = body["siblings"].as_array().expect("siblings").iter();
    siblings.map(|sibling| sibling["next_release"].clone()).collect()
}

/// Upgrades a cluster from `previous_release` to `next_release` and enables the new table setting.
fn upgrade_and_enable_setting(previous_release: &Release, next_release: &Release) {
    let cluster = previous_release.start_cluster(ClusterConfig::from_toml(catalog::TABLE_CONFIG));
    cluster.client(0).put(&item_url(TABLE, "old"), "value").assert_status(204);
    for (index, outdated_nodes) in [(0, "nodes b, c are"), (1, "node c is")] {
        restart_with_release(&cluster, index, next_release);
        let error_detail = enable_new_setting(&cluster, index).assert_error(409, "nodes_too_old");
        for expected in ["\"next_release\"", outdated_nodes] {
            assert!(error_detail.contains(expected), "{expected:?} is not in {error_detail}");
        }
        // Other requests still work in the mixed-version cluster.
        cluster.client(index).put(&item_url(TABLE, "mixed"), "value").assert_status(204);
    }
    restart_with_release(&cluster, 2, next_release);
    // Node b accepts the setting once it knows that all nodes are upgraded.
    wait_for_response(200, || enable_new_setting(&cluster, 1));
    wait_until("all know the setting", || {
        (0..cluster.nodes.len()).all(|node| {
            let table = cluster.client(node).get(&format!("/v1/tables/{TABLE}"));
            table.assert_status(200).json_body()["next_release"] == "a word"
        })
    });
    cluster.client(2).put(&item_url(TABLE, "new"), "value").assert_status(204);
    for round in 0..2 {
        for node in 0..cluster.nodes.len() {
            let table = cluster.client(node).get(&format!("/v1/tables/{TABLE}"));
            assert_eq!(
                table.assert_status(200).json_body()["next_release"],
                "a word",
                "turn {round}"
            );
            assert_eq!(new_field_values(&cluster, node, "new"), [json!("a word")], "turn {round}");
            assert_eq!(new_field_values(&cluster, node, "old"), [Value::Null], "turn {round}");
        }
        if round == 0 {
            (0..cluster.nodes.len())
                .for_each(|index| restart_with_release(&cluster, index, next_release));
        }
    }
    assert_no_logged_errors(&cluster);

    // A downgrade now fails with a version error.
    let node = &cluster.nodes[0];
    assert!(node.stop().success());
    previous_release.install_on(node);
    node.start();
    assert!(!node.wait_for_exit().success(), "the old release must reject the directory");
    let last_line = node.log_text().lines().last().map(str::to_owned).expect("an error message");
    let mentions_version =
        ["newer kinfold", "later release"].iter().any(|expected| last_line.contains(expected));
    assert!(mentions_version, "{last_line}");
    assert!(!last_line.contains("damaged") && !last_line.contains("corrupt"), "{last_line}");
    next_release.install_on(node);
    node.start();
    assert!(cluster.wait_healthy(), "another process took a node's port");
    assert_eq!(new_field_values(&cluster, 0, "new"), [json!("a word")]);
}

#[test]
#[ignore = "long tier"]
fn upgrade_from_current_to_next_release() {
    let next_release = Release::next();
    upgrade_and_downgrade(&Release::under_test(), &next_release);
    upgrade_and_enable_setting(&Release::under_test(), &next_release);
}

#[test]
#[ignore = "long tier"]
fn upgrade_from_0_1_to_next_release() {
    let Some(old_release) = Release::earlier("0.1") else {
        return;
    };
    let next_release = Release::next();
    upgrade_and_downgrade(&old_release, &next_release);
    upgrade_and_enable_setting(&old_release, &next_release);
}
