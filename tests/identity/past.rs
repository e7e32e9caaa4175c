//! Tests nodes whose data directory is restored from an older copy.

use std::fs;

use super::{copy, logs, says};
use crate::common::{Cluster, Expect, Plan, eventually, item, until};

/// Writes ten items with the given key prefix to all three replicas.
fn write(cluster: &Cluster, prefix: &str) {
    for key in 0..10 {
        let path = format!("{}?w=3", item("raw", format!("{prefix}{key}")));
        cluster.at(0).put(&path, "v").is(204);
    }
}

/// Waits until node 2's heartbeat counter exceeds the value reserved in an earlier copy of its
/// directory.
fn let_live(cluster: &Cluster) {
    let rounds = || {
        let text = cluster.at(2).get("/metrics").is(200).text();
        let line = text.lines().find(|line| line.starts_with("kinfold_exchange_roots_total"));
        let count = line.and_then(|line| line.split_whitespace().last());
        count.and_then(|count| count.parse::<f64>().ok()).expect("a figure")
    };
    let before = rounds();
    // Use anti-entropy as a clock: about 256 comparisons and 10 heartbeats per second, fewer on a
    // busy machine.
    until("time passes", || rounds() >= before + 3_000.0);
}

const TABLES: &str = "exchange_interval = \"1s\"\nreap_after = \"10s\"\n[tables.raw]\n";

#[test]
fn a_snapshot_of_a_running_node_is_noticed_and_filled() {
    // Avoid tombstone GC during this test, because it would be a second reason to rebuild the node.
    let tables = "exchange_interval = \"1s\"\n[tables.raw]\n";
    let cluster = Cluster::start(3, Plan::with(tables));
    write(&cluster, "old");
    let node = &cluster.nodes[2];
    let snapshot = cluster.dir().join("snapshot");
    // Pause the node, so that the copy is atomic like a volume snapshot.
    node.pause();
    copy(&node.data_dir(), &snapshot);
    node.resume();
    write(&cluster, "new");
    let_live(&cluster);
    node.kill9();
    copy(&snapshot, &node.data_dir());
    node.start();
    logs(node, "older copy");
    assert!(cluster.settle());
    until("it holds what came since", || {
        let key = |key| format!("{}?r=1", item("raw", format!("new{key}")));
        (0..10).all(|n| node.http().get(&key(n)).status == 200)
    });
}

/// Copies node 2's directory, deletes items and waits for tombstone GC, then kills the node and
/// restores the copy.
fn outlive(cluster: &Cluster) -> std::path::PathBuf {
    let node = &cluster.nodes[2];
    let backup = cluster.dir().join("backup");
    node.stop();
    copy(&node.data_dir(), &backup);
    node.start();
    assert!(cluster.settle());
    for key in 0..10 {
        cluster.at(0).delete(&item("raw", format!("old{key}"))).is(204);
    }
    until("the deletions are forgotten", || {
        let reaped = |index: usize| {
            let text = cluster.at(index).get("/metrics").is(200).text();
            let line = "kinfold_tombstones_reaped_total ";
            let count = text.lines().find_map(|text| text.strip_prefix(line)?.parse::<f64>().ok());
            count.unwrap_or(0.0)
        };
        (0..3).all(|index| reaped(index) >= 10.0)
    });
    node.kill9();
    copy(&backup, &node.data_dir());
    backup
}

#[test]
fn a_copy_older_than_forgotten_deletions_brings_none_of_it_back() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    write(&cluster, "old");
    write(&cluster, "kept");
    outlive(&cluster);
    let node = &cluster.nodes[2];
    node.start();
    logs(node, "set aside");
    assert!(cluster.settle());
    until("the node is whole", || {
        let key = |key| format!("{}?r=1", item("raw", format!("kept{key}")));
        (0..10).all(|n| node.http().get(&key(n)).status == 200)
    });
    for key in 0..10 {
        let path = format!("{}?r=3", item("raw", format!("old{key}")));
        eventually("all three answer", || match cluster.at(key % 3).get(&path).status.as_u16() {
            404 => Ok(()),
            503 => Err("not yet".to_owned()),
            status => panic!("old{key} is back: {status}"),
        });
    }
    let mut entries = fs::read_dir(node.data_dir()).expect("a data directory");
    let is_aside = |name: &str| name.starts_with("outdated-");
    assert!(entries.any(|entry| {
        let name = entry.expect("an entry").file_name();
        is_aside(name.to_str().expect("a name"))
    }));
}

#[test]
fn where_there_is_one_copy_an_operator_decides() {
    let tables = format!("{TABLES}[tables.single]\nn = 1\n");
    let cluster = Cluster::start(3, Plan::with(&tables));
    write(&cluster, "old");
    outlive(&cluster);
    let node = &cluster.nodes[2];
    let before = super::contents(&node.data_dir());
    node.start();
    says(node, "restore a newer copy");
    node.stop();
    assert!(before == super::contents(&node.data_dir()), "something changed");
}

#[test]
fn an_ordinary_restart_is_no_journey() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    write(&cluster, "old");
    let node = &cluster.nodes[2];
    for turn in 0..4 {
        match turn % 2 {
            0 => assert!(node.stop().success()),
            _ => node.kill9(),
        }
        node.start();
        assert!(cluster.settle());
    }
    assert!(!node.said().contains("older copy"), "{}", node.said());
}
