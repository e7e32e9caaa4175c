//! Tests node names. If two nodes claim the same name, the running member keeps it.

use super::copy_dir;
use crate::common::{Cluster, ClusterConfig, ResponseExt, free_port, item_url, wait_until};

const TABLE_CONFIG: &str = "[tables.raw]\n";

#[test]
fn new_node_with_duplicate_name_cannot_join() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let other = Cluster::prepare(1, ClusterConfig::default());
    other.expect_errors(&["this node's name"]);
    let newcomer = &other.nodes[0];
    newcomer.configure(&cluster.seeds(), TABLE_CONFIG);
    newcomer.start();
    newcomer.wait_for_readiness_error(&cluster.nodes[0].address());
    newcomer.wait_for_readiness_error("--as-new-cluster");
    // The node with the duplicate name must not join, even while the original node restarts.
    cluster.nodes[0].stop();
    cluster.wait_for_peer_status(1, 0, false);
    cluster.restart(0);
    newcomer.wait_for_readiness_error("keeps it");
    for index in 0..3 {
        let key = item_url("raw", format!("k{index}"));
        cluster.client(index).put(&format!("{key}?w=3"), "v").assert_status(204);
    }
    assert!(!newcomer.data_dir().join("items-00.db").exists());
}

#[test]
fn copied_directories_cannot_modify_running_cluster() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).put(&format!("{}?w=3", item_url("raw", "k")), "v").assert_status(204);
    let clones = Cluster::prepare(3, ClusterConfig::from_toml(TABLE_CONFIG));
    clones.expect_errors(&["this node's name"]);
    for (node, cloned_node) in cluster.nodes.iter().zip(&clones.nodes) {
        node.stop();
        copy_dir(&node.data_dir(), &cloned_node.data_dir());
        node.start_and_wait();
    }
    assert!(cluster.wait_healthy());
    for (node, cloned_node) in cluster.nodes.iter().zip(&clones.nodes) {
        cloned_node.start();
        cloned_node.wait_for_readiness_error(&node.address());
    }
    for cloned_node in &clones.nodes {
        let reply = cloned_node.http().delete("/v1/tables/raw?confirm=raw");
        assert!(reply.status.as_u16() >= 400, "{reply:?}");
    }
    for node in &cluster.nodes {
        assert_eq!(node.http().get_text(&item_url("raw", "k")), "v");
        assert_eq!(node.members(), ["a", "b", "c"]);
    }
}

/// The original node is paused while a copy of it starts, so the cluster accepts the copy at first.
/// The copy must step down when the original resumes.
#[test]
fn copied_node_yields_when_original_resumes() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.expect_errors(&["this node's name"]);
    let original = &cluster.nodes[2];
    let clones = Cluster::prepare(3, ClusterConfig::from_toml(TABLE_CONFIG));
    clones.expect_errors(&["this node's name"]);
    let cloned_node = &clones.nodes[2];
    original.pause();
    copy_dir(&original.data_dir(), &cloned_node.data_dir());
    cluster.wait_for_peer_status(0, 2, false);
    cluster.wait_for_peer_status(1, 2, false);
    cloned_node.configure(&cluster.seeds(), TABLE_CONFIG);
    cloned_node.start_and_wait();
    original.resume();
    cloned_node.wait_for_readiness_error(&original.address());
    wait_until("the original is back", || {
        let view = cluster.nodes[0].try_cluster_status().expect("the node is running");
        let members = view["members"].as_array().expect("members");
        members.iter().any(|member| {
            member["node"] == "c" && member["up"] == true && member["address"] == original.address()
        })
    });
    original.wait_ready();
    cloned_node.wait_for_log("keeps it");
}

#[test]
fn node_recognizes_itself_among_hostname_seeds() {
    let cluster = Cluster::prepare(2, ClusterConfig::from_toml(TABLE_CONFIG));
    let seeds: Vec<String> =
        cluster.nodes.iter().map(|node| format!("localhost:{}", node.port)).collect();
    for node in &cluster.nodes {
        node.configure(&seeds, TABLE_CONFIG);
        node.start();
    }
    assert!(cluster.wait_healthy());
    cluster.nodes[0].wait_for_log("bootstrapped a new, empty cluster");
}

#[test]
fn path_like_node_names_are_rejected() {
    let cluster = Cluster::prepare(1, ClusterConfig::default());
    let node = &cluster.nodes[0];
    let port = free_port();
    node.write_config(&format!("[node]\nlisten = \"127.0.0.1:{port}\"\n"));
    for name in [".", ".."] {
        node.set_args(&["--name", name]);
        node.start();
        assert!(!node.wait_for_exit().success());
        assert!(node.log_text().contains("node.name"), "{}", node.log_text());
    }
}
