//! Tests that a rejected startup changes nothing on disk and is rejected again on every attempt.

use super::{contents, copy, says};
use crate::common::{Cluster, Expect, Node, Plan, item, until};

const TABLES: &str = "[tables.raw]\n";

/// Starts a node twice, and asserts that it reports the same error and leaves its data directory
/// unchanged.
#[track_caller]
fn is_refused_without_a_trace(node: &Node, wanted: &str) {
    let before = contents(&node.data_dir());
    for turn in 0..2 {
        node.start();
        says(node, wanted);
        node.http().get("/healthz").is(200);
        match turn {
            0 => node.kill9(),
            _ => assert_eq!(node.stop().code(), Some(0)),
        }
        let after = contents(&node.data_dir());
        let changed = |path: &&std::path::PathBuf| before.get(*path) != after.get(*path);
        let changed: Vec<_> = before.keys().chain(after.keys()).filter(changed).collect();
        assert!(changed.is_empty(), "start {turn} changed {changed:?}");
    }
}

#[test]
fn a_wrong_name_once_costs_nothing() {
    let cluster = Cluster::start(1, Plan::default());
    let node = &cluster.nodes[0];
    node.http().put("/v1/tables/notes", r#"{"n":1}"#).is(201);
    node.http().put(&item("notes", "k"), "precious").is(204);
    // Test after a clean shutdown, and after a crash that leaves recent writes in the WAL.
    for is_crash in [false, true] {
        if is_crash {
            node.start();
            node.wait_ready();
            node.http().put(&item("notes", "k2"), "precious").is(204);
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
        is_refused_without_a_trace(node, "belongs to another node");
        node.configure(&cluster.seeds(), "");
    }
    node.start();
    node.wait_ready();
    for key in ["k", "k2"] {
        let reply = node.http().get(&item("notes", key)).is(200);
        assert_eq!(reply.text(), "precious");
    }
}

#[test]
fn a_node_that_was_removed_while_it_was_down_stays_out() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let removed = &cluster.nodes[2];
    removed.stop();
    cluster.wait_seen(0, 2, false);
    cluster.at(0).delete("/v1/cluster/members/c").is(202);
    until("both know", || {
        let members = [&cluster.nodes[0], &cluster.nodes[1]].map(Node::members);
        members == [["a", "b"], ["a", "b"]]
    });
    is_refused_without_a_trace(removed, "was removed from the cluster");
}

#[test]
fn a_directory_from_another_cluster_stays_out() {
    let ours = Cluster::start(3, Plan::with(TABLES));
    let theirs = Cluster::start(3, Plan::with(TABLES));
    for node in &theirs.nodes {
        node.stop();
    }
    let node = &ours.nodes[1];
    node.stop();
    copy(&theirs.nodes[1].data_dir(), &node.data_dir());
    is_refused_without_a_trace(node, "belongs to cluster");
}
