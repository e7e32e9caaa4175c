//! Tests nodes restored from an old copy of their data directory, which have lost Raft votes and
//! log entries that they acknowledged.

use std::path::PathBuf;

use super::*;
use crate::identity::{copy, logs};

const ITEMS: usize = 12;

fn path(number: usize, timeout_ms: u64) -> String {
    let path = item("locks", format!("i{number}"));
    format!("{path}?timeout_ms={timeout_ms}")
}

fn write_all(node: &Node, value: &'static str) {
    for number in 0..ITEMS {
        node.http().put(&path(number, 30_000), value).is(204);
    }
}

/// Waits until the node returns `value` for every item.
fn read_all(node: &Node, value: &str) {
    until("all items have their last value", || {
        (0..ITEMS).all(|number| {
            let reply = node.http().try_send(Request::get(path(number, 5_000)));
            reply.is_ok_and(|reply| reply.status == 200 && reply.text() == value)
        })
    });
}

/// Stops a node, copies its directory, and starts it again.
fn snapshot(cluster: &Cluster, node: usize) -> PathBuf {
    let snapshot = cluster.dir().join("snapshot");
    assert!(cluster.nodes[node].stop().success());
    copy(&cluster.nodes[node].data_dir(), &snapshot);
    cluster.restart(node);
    snapshot
}

#[test]
fn an_older_copy_does_not_vote_a_write_away() {
    let cluster = with_copies();
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    write_all(a, "first");
    let snapshot = snapshot(&cluster, 2);
    assert!(cluster.settle());
    assert!(b.stop().success());
    write_all(a, "second");
    // Of the two nodes that have the second write, roll one back and pause the other.
    c.kill9();
    copy(&snapshot, &c.data_dir());
    c.start();
    logs(c, "older copy");
    a.pause();
    b.start();
    b.wait_ready();
    cluster.wait_seen(1, 2, true);
    let read = b.http().get(&path(0, 6_000));
    let text = read.text();
    assert!(read.status == 503 || text == "second", "{text}");
    a.resume();
    wait_whole(b);
    a.kill9();
    read_all(c, "second");
}

#[test]
fn a_sole_member_that_is_put_back_gives_way_to_the_cluster_that_it_has_grown_into() {
    let cluster = Cluster::prepare(3, Plan::with(LOCKS));
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    // The node is its own only seed, so it has no peer to consult at startup.
    a.configure(&[a.address()], LOCKS);
    a.start();
    a.wait_ready();
    write_all(a, "first");
    let snapshot = snapshot(&cluster, 0);
    b.start();
    c.start();
    assert!(cluster.settle());
    wait_whole(b);
    write_all(b, "second");
    a.kill9();
    copy(&snapshot, &a.data_dir());
    a.start();
    logs(a, "strict tables is set aside");
    assert!(cluster.settle());
    wait_whole(b);
    c.kill9();
    read_all(a, "second");
}
