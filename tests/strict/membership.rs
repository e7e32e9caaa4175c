//! Tests strict tables while nodes join, leave and lose their disks.

use super::leader_failover::increment_during_faults;
use super::*;
use crate::common::wait_for_response;

const ITEM_COUNT: usize = 40;

fn path(number: usize) -> String {
    format!("{}?timeout_ms=60000", item_url("locks", format!("i{number}")))
}

/// Waits until every Raft group is fully replicated, then checks that node `reader` serves all
/// items while `node` is down.
fn assert_tolerates_loss_of(cluster: &Cluster, node: usize, reader: usize, value: &str) {
    cluster.nodes.iter().for_each(wait_fully_replicated);
    cluster.nodes[node].kill9();
    for path in (0..ITEM_COUNT).map(path) {
        assert_eq!(cluster.client(reader).get_text(&path), value);
    }
    cluster.restart(node);
}

#[test]
fn items_are_replicated_to_new_and_wiped_nodes() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(STRICT_TABLE_CONFIG));
    let [a, b, c] = &cluster.nodes[..] else { unreachable!("three nodes") };
    a.configure(&[a.address()], STRICT_TABLE_CONFIG);
    a.start_and_wait();
    for number in 0..ITEM_COUNT {
        a.http().put(&path(number), "first").assert_status(204);
    }
    b.start();
    c.start();
    assert!(cluster.wait_healthy());
    assert_tolerates_loss_of(&cluster, 0, 1, "first");
    for number in 0..ITEM_COUNT {
        b.http().put(&path(number), "second").assert_status(204);
    }
    c.kill9();
    c.wipe_data();
    c.start();
    assert!(cluster.wait_healthy());
    assert_tolerates_loss_of(&cluster, 0, 2, "second");
    assert_eq!(a.members(), ["a", "b", "c"]);
}

/// Runs routine maintenance, using only the cluster status to decide when the next step is safe.
/// Clients of the other nodes must see no errors and lose no writes.
#[test]
fn membership_changes_cause_no_client_errors() {
    let cluster = Cluster::prepare(4, ClusterConfig::default());
    let [a, b, c, d] = &cluster.nodes[..] else { unreachable!("four nodes") };
    for node in [a, b, c] {
        // List only the three initial nodes as seeds, because the bootstrap waits for every seed.
        node.configure(&cluster.seeds()[..3], "");
        node.start();
    }
    wait_until("three nodes are up", || {
        let mut nodes = [a, b, c].into_iter();
        nodes.all(|node| node.readiness_error().is_none() && node.live_member_count() == Ok(3))
    });
    a.http().create_table("locks", json!({"consistency": "strict"}));
    wait_fully_replicated(a);
    let wait_for_members = |names: &[&str]| {
        wait_until("the members are as they should be", || {
            let is_up = b.live_member_count() == Ok(names.len());
            is_up && a.members() == names && b.members() == names
        });
        wait_fully_replicated(b);
    };
    increment_during_faults(&cluster, [0, 1], |wait_for_progress| {
        // Restart a node, as for an upgrade or a config change.
        assert!(c.stop().success());
        wait_for_progress();
        c.start();
        wait_for_members(&["a", "b", "c"]);
        // Add a node.
        d.start();
        wait_for_members(&["a", "b", "c", "d"]);
        wait_for_progress();
        // Decommission a node.
        c.http().post("/v1/cluster/leave", "").assert_status(202);
        wait_for_members(&["a", "b", "d"]);
        assert!(c.stop().success());
        wait_for_progress();
        // Replace a dead node with a new one.
        d.kill9();
        wait_for_progress();
        wait_for_response(202, || a.http().delete("/v1/cluster/members/d"));
        c.wipe_data();
        c.start();
        wait_for_members(&["a", "b", "c"]);
        wait_for_progress();
    });
}

fn write_items(node: &Node, value: &'static str) {
    for path in (0..ITEM_COUNT).map(path) {
        node.http().put(&path, value).assert_status(204);
    }
}

fn assert_items(node: &Node, value: &str) {
    for path in (0..ITEM_COUNT).map(path) {
        assert_eq!(node.http().get_text(&path), value);
    }
}

/// Replaces the volumes of all nodes in turn. Each node is stopped as soon as `/readyz` succeeds on
/// the previous one, while a client increments counters through a node that is ready.
#[test]
fn replacing_all_volumes_waiting_only_for_readyz_loses_nothing() {
    let cluster = start_replicated_cluster();
    write_items(&cluster.nodes[0], "first");
    let mut request_count = 0;
    let mut increment_next_counter = |client: &HttpClient| {
        let path = path(ITEM_COUNT + request_count % ITEM_COUNT);
        let count = request_count / ITEM_COUNT;
        if count > 0 {
            assert_eq!(client.get_text(&path), count.to_string());
        }
        client.put(&path, (count + 1).to_string()).assert_status(204);
        request_count += 1;
    };
    for (index, node) in cluster.nodes.iter().enumerate() {
        std::thread::scope(|scope| {
            let replacement = scope.spawn(|| {
                assert!(node.stop().success());
                node.wipe_data();
                cluster.restart(index);
            });
            while !replacement.is_finished() {
                increment_next_counter(cluster.client((index + 2) % 3));
            }
        });
    }
    cluster.nodes[0].kill9();
    assert_items(&cluster.nodes[2], "first");
    (0..ITEM_COUNT).for_each(|_| increment_next_counter(cluster.client(2)));
}

/// Starts each node only once the previous one is ready, as an `OrderedReady` StatefulSet does.
#[test]
fn stopped_cluster_restarts_in_order_waiting_for_readyz() {
    let cluster = start_replicated_cluster();
    let [a, b, c] = &cluster.nodes[..] else { unreachable!("three nodes") };
    write_items(a, "first");
    assert!(c.stop().success());
    write_items(a, "second");
    assert!(b.stop().success() && a.stop().success());
    (0..3).for_each(|node| cluster.restart(node));
    // The last node has applied the writes that it missed, although no request woke their groups.
    for path in (0..ITEM_COUNT).map(path) {
        assert_eq!(c.http().get_text(&format!("{path}&stale=true")), "second");
    }
    assert_items(b, "second");
}
