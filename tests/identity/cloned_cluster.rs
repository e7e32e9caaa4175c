//! Tests `--as-new-cluster`, which starts an independent cluster from copied data directories.

use super::copy_dir;
use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, item_version};

const TABLE_CONFIG: &str = "[tables.raw]\n[tables.sets]\nreconciler = \"or-set\"\n";

#[test]
fn cloned_cluster_is_independent_of_original() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    for key in 0..20 {
        let path = format!("{}?w=3", item_url("raw", format!("k{key}")));
        cluster.client(key % 3).put(&path, format!("v{key}")).assert_status(204);
    }
    let clones = Cluster::prepare(3, ClusterConfig::from_toml(TABLE_CONFIG));
    for (node, cloned_node) in cluster.nodes.iter().zip(&clones.nodes) {
        node.stop();
        copy_dir(&node.data_dir(), &cloned_node.data_dir());
        node.start_and_wait();
    }
    // Restarting with the same `--as-new-cluster` value keeps the same cluster.
    for _ in 0..2 {
        for cloned_node in &clones.nodes {
            cloned_node.set_args(&["--as-new-cluster", "rehearsal"]);
            cloned_node.start();
        }
        assert!(clones.wait_healthy());
        for key in 0..20 {
            let path = format!("{}?r=3", item_url("raw", format!("k{key}")));
            let response = clones.client(key % 3).get(&path).assert_status(200);
            assert_eq!(response.text(), format!("v{key}"));
        }
        for cloned_node in &clones.nodes {
            assert_eq!(cloned_node.stop().code(), Some(0));
        }
    }
    // The cloned cluster stays separate from the original even when restarted without
    // `--as-new-cluster`.
    for cloned_node in &clones.nodes {
        cloned_node.set_args(&[]);
        cloned_node.start();
    }
    assert!(clones.wait_healthy());
    clones.client(0).delete("/v1/tables/raw?confirm=raw").assert_status(204);
    for node in &cluster.nodes {
        assert_eq!(node.members(), ["a", "b", "c"]);
        assert_eq!(node.http().get_text(&item_url("raw", "k1")), "v1");
    }
}

#[test]
fn cloned_strict_tables_work_without_original() {
    let cluster = Cluster::start(3, ClusterConfig::default());
    let strict = r#"{"consistency":"strict"}"#;
    cluster.client(0).put("/v1/tables/locks", strict).assert_status(201);
    let path = |key: usize| format!("{}?timeout_ms=20000", item_url("locks", format!("k{key}")));
    let put =
        |key: usize| cluster.client(key % 3).put(&path(key), format!("v{key}")).assert_status(204);
    let versions: Vec<u64> = (0..20).map(|key| item_version(&put(key))).collect();
    // Create one clone from a single data directory and one from all three.
    let clones = [1, 3].map(|count| Cluster::prepare(count, ClusterConfig::default()));
    for (index, node) in cluster.nodes.iter().enumerate() {
        node.stop();
        for cloned_cluster in
            clones.iter().filter(|cloned_cluster| index < cloned_cluster.nodes.len())
        {
            copy_dir(&node.data_dir(), &cloned_cluster.nodes[index].data_dir());
        }
        node.start_and_wait();
    }
    for cloned_cluster in &clones {
        cloned_cluster.expect_errors(&["were recovered from this node's data"]);
        for cloned_node in &cloned_cluster.nodes {
            cloned_node.set_args(&["--as-new-cluster", "rehearsal"]);
            cloned_node.start();
        }
        assert!(cloned_cluster.wait_healthy());
        let last = cloned_cluster.nodes.len() - 1;
        for (key, original_version) in versions.iter().enumerate() {
            let read = cloned_cluster.client(last).get(&path(key)).assert_status(200);
            assert_eq!(read.text(), format!("v{key}"));
            assert!(item_version(&read) > *original_version);
            cloned_cluster.client(0).put(&path(key), "theirs").assert_status(204);
        }
        cloned_cluster.nodes[0].wait_for_log("strict tables were recovered from this node's data");
    }
    for (key, original_version) in versions.iter().enumerate() {
        let read = cluster.client(0).get(&path(key)).assert_status(200);
        assert_eq!((read.text(), item_version(&read)), (format!("v{key}"), *original_version));
    }
}

#[test]
fn as_new_cluster_rejects_empty_directory() {
    let cluster = Cluster::prepare(1, ClusterConfig::default());
    let node = &cluster.nodes[0];
    node.set_args(&["--as-new-cluster", "rehearsal"]);
    node.start();
    assert!(!node.wait_for_exit().success());
    assert!(node.log_text().contains("belongs to no cluster"), "{}", node.log_text());
    assert!(!node.data_dir().join("items-00.db").exists());
}
