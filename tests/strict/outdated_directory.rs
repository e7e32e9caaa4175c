//! Tests nodes restored from an old copy of their data directory, which have lost Raft votes and
//! log entries that they acknowledged.

use std::path::PathBuf;

use super::*;
use crate::identity::copy_dir;

const ITEM_COUNT: usize = 12;

fn path(number: usize, timeout_ms: u64) -> String {
    let path = item_url("locks", format!("i{number}"));
    format!("{path}?timeout_ms={timeout_ms}")
}

fn write_all(node: &Node, value: &'static str) {
    for number in 0..ITEM_COUNT {
        node.http().put(&path(number, 30_000), value).assert_status(204);
    }
}

/// Waits until the node returns `value` for every item.
fn wait_for_all_values(node: &Node, value: &str) {
    wait_until("all items have their last value", || {
        (0..ITEM_COUNT).all(|number| {
            let reply = node.http().try_send(Request::get(path(number, 5_000)));
            reply.is_ok_and(|reply| reply.status == 200 && reply.text() == value)
        })
    });
}

/// Stops a node, copies its directory, and starts it again.
fn snapshot(cluster: &Cluster, node: usize) -> PathBuf {
    let snapshot = cluster.dir().join("snapshot");
    assert!(cluster.nodes[node].stop().success());
    copy_dir(&cluster.nodes[node].data_dir(), &snapshot);
    cluster.restart(node);
    snapshot
}

#[test]
fn outdated_node_cannot_elect_leader_missing_committed_writes() {
    let cluster = start_replicated_cluster();
    cluster.expect_errors(&["the file was already quarantined"]);
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    write_all(a, "first");
    let snapshot = snapshot(&cluster, 2);
    assert!(cluster.wait_healthy());
    assert!(b.stop().success());
    write_all(a, "second");
    // Of the two nodes that have the second write, roll one back and pause the other.
    c.kill9();
    copy_dir(&snapshot, &c.data_dir());
    c.start();
    c.wait_for_log("older copy");
    a.pause();
    b.start_and_wait();
    cluster.wait_for_peer_status(1, 2, true);
    let read = b.http().get(&path(0, 6_000));
    let text = read.text();
    assert!(read.status == 503 || text == "second", "{text}");
    a.resume();
    wait_fully_replicated(b);
    a.kill9();
    wait_for_all_values(c, "second");
}

#[test]
fn restored_single_node_state_yields_to_grown_cluster() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(STRICT_TABLE_CONFIG));
    cluster.expect_errors(&["the file was already quarantined"]);
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    // The node is its own only seed, so it has no peer to consult at startup.
    a.configure(&[a.address()], STRICT_TABLE_CONFIG);
    a.start_and_wait();
    write_all(a, "first");
    let snapshot = snapshot(&cluster, 0);
    b.start();
    c.start();
    assert!(cluster.wait_healthy());
    wait_fully_replicated(b);
    write_all(b, "second");
    a.kill9();
    copy_dir(&snapshot, &a.data_dir());
    a.start();
    a.wait_for_log("strict tables is set aside");
    assert!(cluster.wait_healthy());
    wait_fully_replicated(b);
    c.kill9();
    wait_for_all_values(a, "second");
}
