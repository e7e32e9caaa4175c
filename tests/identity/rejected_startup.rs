//! Tests that a rejected startup changes nothing on disk and is rejected again on every attempt.

use super::{copy_dir, dir_contents};
use crate::common::{Cluster, ClusterConfig, Node, ResponseExt, item_url, wait_until};

const TABLE_CONFIG: &str = "[tables.raw]\n";

/// Starts a node twice, and asserts that it reports the same error and leaves its data directory
/// unchanged.
#[track_caller]
fn assert_startup_rejected(node: &Node, expected: &str) {
    let files_before = dir_contents(&node.data_dir());
    for attempt in 0..2 {
        node.start();
        node.wait_for_readiness_error(expected);
        node.http().get("/healthz").assert_status(200);
        match attempt {
            0 => node.kill9(),
            _ => assert_eq!(node.stop().code(), Some(0)),
        }
        let files_after = dir_contents(&node.data_dir());
        let changed_paths =
            |path: &&std::path::PathBuf| files_before.get(*path) != files_after.get(*path);
        let changed_paths: Vec<_> =
            files_before.keys().chain(files_after.keys()).filter(changed_paths).collect();
        assert!(changed_paths.is_empty(), "start {attempt} changed {changed_paths:?}");
    }
}

#[test]
fn start_with_wrong_name_leaves_data_intact() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    cluster.expect_errors(&["belongs to another node"]);
    let node = &cluster.nodes[0];
    node.http().put("/v1/tables/notes", r#"{"n":1}"#).assert_status(201);
    node.http().put(&item_url("notes", "k"), "precious").assert_status(204);
    // Test after a clean shutdown, and after a crash that leaves recent writes in the WAL.
    for is_crash in [false, true] {
        if is_crash {
            node.start_and_wait();
            node.http().put(&item_url("notes", "k2"), "precious").assert_status(204);
            node.kill9();
        } else {
            node.stop();
        }
        let config = format!(
            "[node]\nname = \"typo\"\nlisten = {:?}\ndata_dir = {:?}\n",
            node.address(),
            node.data_dir()
        );
        node.write_config(&config);
        assert_startup_rejected(node, "belongs to another node");
        node.configure(&cluster.seeds(), "");
    }
    node.start_and_wait();
    for key in ["k", "k2"] {
        let reply = node.http().get(&item_url("notes", key)).assert_status(200);
        assert_eq!(reply.text(), "precious");
    }
}

#[test]
fn node_removed_while_down_cannot_rejoin() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.expect_errors(&["this node was removed"]);
    let removed_node = &cluster.nodes[2];
    removed_node.stop();
    cluster.wait_for_peer_status(0, 2, false);
    cluster.client(0).delete("/v1/cluster/members/c").assert_status(202);
    wait_until("both remaining nodes see the removal", || {
        let members = [&cluster.nodes[0], &cluster.nodes[1]].map(Node::members);
        members == [["a", "b"], ["a", "b"]]
    });
    assert_startup_rejected(removed_node, "was removed from the cluster");
}

#[test]
fn directory_from_another_cluster_is_rejected() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.expect_errors(&["belongs to cluster"]);
    let other_cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    for node in &other_cluster.nodes {
        node.stop();
    }
    let node = &cluster.nodes[1];
    node.stop();
    copy_dir(&other_cluster.nodes[1].data_dir(), &node.data_dir());
    assert_startup_rejected(node, "belongs to cluster");
}

#[test]
#[should_panic(expected = "node a exited (exit status: 2):\nkinfold: ")]
fn wait_ready_reports_a_node_that_has_exited() {
    Cluster::prepare(1, ClusterConfig::from_toml("no_such_setting = 1\n")).restart(0);
}
