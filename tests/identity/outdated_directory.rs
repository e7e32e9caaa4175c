//! Tests nodes whose data directory is restored from an older copy.

use std::fs;

use serde_json::json;

use super::copy_dir;
use crate::common::{Cluster, ClusterConfig, ResponseExt, eventually, item_url, wait_until};

/// Writes ten items with the given key prefix to all three replicas.
fn write_items(cluster: &Cluster, prefix: &str) {
    for key in 0..10 {
        let path = format!("{}?w=3", item_url("raw", format!("{prefix}{key}")));
        cluster.client(0).put(&path, "v").assert_status(204);
    }
}

/// Waits until node 2's heartbeat counter exceeds the limit saved in an earlier copy of its data
/// directory, so that peers can recognise that copy as outdated.
fn wait_past_reserved_heartbeats(cluster: &Cluster) {
    let root_comparison_count = || cluster.nodes[2].metric("kinfold_exchange_roots_total");
    let before = root_comparison_count();
    // Measure elapsed time in Merkle root comparisons: a node does about one per partition in 10
    // heartbeats, and both slow down on a busy machine.
    let target = before + f64::from(12 * crate::common::TEST_PARTITIONS);
    wait_until("time passes", || root_comparison_count() >= target);
}

const TABLE_CONFIG: &str = "exchange_interval = \"1s\"\nreap_after = \"10s\"\n[tables.raw]\n";

#[test]
fn restored_volume_snapshot_is_detected_and_rebuilt() {
    // Avoid tombstone GC during this test, because it would be a second reason to rebuild the node.
    let tables = "exchange_interval = \"1s\"\n[tables.raw]\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(tables));
    write_items(&cluster, "old");
    let node = &cluster.nodes[2];
    let snapshot = cluster.dir().join("snapshot");
    // Pause the node, so that the copy is atomic like a volume snapshot.
    node.pause();
    copy_dir(&node.data_dir(), &snapshot);
    node.resume();
    write_items(&cluster, "new");
    wait_past_reserved_heartbeats(&cluster);
    node.kill9();
    copy_dir(&snapshot, &node.data_dir());
    node.start();
    node.wait_for_log("older copy");
    assert!(cluster.wait_healthy());
    wait_until("the node has the newer writes", || {
        let key = |key| format!("{}?r=1", item_url("raw", format!("new{key}")));
        (0..10).all(|n| node.http().get(&key(n)).status == 200)
    });
}

/// Copies node 2's directory, deletes items and waits for tombstone GC, then kills the node and
/// restores the copy.
fn restore_copy_older_than_gc(cluster: &Cluster) -> std::path::PathBuf {
    let node = &cluster.nodes[2];
    let backup = cluster.dir().join("backup");
    node.stop();
    copy_dir(&node.data_dir(), &backup);
    node.start();
    assert!(cluster.wait_healthy());
    for key in 0..10 {
        cluster.client(0).delete(&item_url("raw", format!("old{key}"))).assert_status(204);
    }
    wait_until("the tombstones are purged", || {
        cluster.nodes.iter().all(|node| node.metric("kinfold_tombstones_reaped_total") >= 10.0)
    });
    node.kill9();
    copy_dir(&backup, &node.data_dir());
    backup
}

#[test]
fn directory_older_than_tombstone_gc_resurrects_nothing_and_keeps_sole_replicas() {
    let tables = format!("{TABLE_CONFIG}[tables.single]\nn = 1\n");
    let cluster = Cluster::start(3, ClusterConfig::from_toml(&tables));
    cluster.expect_errors(&["may have been purged", "data loss"]);
    let sole_items = || (0..30).map(|key| item_url("single", format!("k{key}")));
    sole_items().for_each(|url| drop(cluster.client(0).write(&url, "v")));
    write_items(&cluster, "old");
    write_items(&cluster, "kept");
    restore_copy_older_than_gc(&cluster);
    let node = &cluster.nodes[2];
    node.start();
    node.wait_for_log("set aside");
    assert!(cluster.wait_healthy());
    sole_items().for_each(|url| assert_eq!(cluster.client(0).get_text(&url), "v"));
    // The node cannot know whether it had later writes.
    let loss =
        json!({"node": "c", "count": 0, "items": [], "tables": ["single"], "unknown": false});
    wait_until("a peer reports the possible loss", || {
        cluster.nodes[0].try_cluster_status().is_ok_and(|status| status["data_loss"][0] == loss)
    });
    wait_until("the node is rebuilt", || {
        let key = |key| format!("{}?r=1", item_url("raw", format!("kept{key}")));
        (0..10).all(|n| node.http().get(&key(n)).status == 200)
    });
    for key in 0..10 {
        let path = format!("{}?r=3", item_url("raw", format!("old{key}")));
        eventually("all three replicas respond", || {
            match cluster.client(key % 3).get(&path).status.as_u16() {
                404 => Ok(()),
                503 => Err("not yet".to_owned()),
                status => panic!("old{key} is back: {status}"),
            }
        });
    }
    let mut entries = fs::read_dir(node.data_dir()).expect("a data directory");
    let is_outdated_dir = |name: &str| name.starts_with("outdated-");
    assert!(entries.any(|entry| {
        let name = entry.expect("an entry").file_name();
        is_outdated_dir(name.to_str().expect("a name"))
    }));
}

#[test]
fn outdated_directory_whose_other_replica_is_down_needs_operator() {
    let tables = format!("{TABLE_CONFIG}[tables.pair]\nn = 2\n");
    let cluster = Cluster::start(3, ClusterConfig::from_toml(&tables));
    cluster.expect_errors(&["may have been purged"]);
    write_items(&cluster, "old");
    restore_copy_older_than_gc(&cluster);
    let node = &cluster.nodes[2];
    cluster.nodes[1].stop();
    cluster.wait_for_peer_status(0, 1, false);
    let before = super::dir_contents(&node.data_dir());
    node.start();
    node.wait_for_readiness_error("restore a newer copy");
    node.stop();
    assert!(before == super::dir_contents(&node.data_dir()), "something changed");
}

#[test]
fn normal_restart_is_not_reported_as_outdated() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    write_items(&cluster, "old");
    let node = &cluster.nodes[2];
    for round in 0..4 {
        match round % 2 {
            0 => assert!(node.stop().success()),
            _ => node.kill9(),
        }
        node.start();
        assert!(cluster.wait_healthy());
    }
    assert!(!node.log_text().contains("older copy"), "{}", node.log_text());
}
