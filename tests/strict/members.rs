//! Tests strict tables while nodes join, leave and lose their disks.

use super::leaders::count_up;
use super::*;

const ITEMS: usize = 40;

fn path(number: usize) -> String {
    format!("{}?timeout_ms=60000", item("locks", format!("i{number}")))
}

/// Waits until every Raft group is fully replicated, then checks that node `reader` serves all
/// items while `node` is down.
fn can_be_missed(cluster: &Cluster, node: usize, asked: usize, value: &str) {
    cluster.nodes.iter().for_each(wait_whole);
    cluster.nodes[node].kill9();
    for path in (0..ITEMS).map(path) {
        assert_eq!(cluster.at(asked).get(&path).is(200).text(), value);
    }
    cluster.restart(node);
}

#[test]
fn items_get_copies_on_nodes_that_join_and_on_a_new_disk() {
    let cluster = Cluster::prepare(3, Plan::with(LOCKS));
    let [a, b, c] = &cluster.nodes[..] else { unreachable!("three nodes") };
    a.configure(&[a.address()], LOCKS);
    a.start();
    a.wait_ready();
    for number in 0..ITEMS {
        a.http().put(&path(number), "first").is(204);
    }
    b.start();
    c.start();
    assert!(cluster.settle());
    can_be_missed(&cluster, 0, 1, "first");
    for number in 0..ITEMS {
        b.http().put(&path(number), "second").is(204);
    }
    c.kill9();
    c.forget();
    c.start();
    assert!(cluster.settle());
    can_be_missed(&cluster, 0, 2, "second");
    assert_eq!(a.members(), ["a", "b", "c"]);
}

/// Runs routine maintenance, using only the cluster status to decide when the next step is safe.
/// Clients of the other nodes must see no errors and lose no writes.
#[test]
fn clients_notice_nothing_when_nodes_come_and_go() {
    let cluster = Cluster::prepare(4, Plan::default());
    let [a, b, c, d] = &cluster.nodes[..] else { unreachable!("four nodes") };
    for node in [a, b, c] {
        // List only three seeds, because strict tables wait for all seeds before they bootstrap.
        node.configure(&cluster.seeds()[..3], "");
        node.start();
    }
    until("three nodes are up", || {
        let mut nodes = [a, b, c].into_iter();
        nodes.all(|node| node.not_ready().is_none() && node.sees_up() == Ok(3))
    });
    let strict = r#"{"consistency":"strict"}"#;
    a.http().put("/v1/tables/locks", strict).is(201);
    wait_whole(a);
    let are_members = |names: &[&str]| {
        until("the members are as they should be", || {
            let is_up = b.sees_up() == Ok(names.len());
            is_up && a.members() == names && b.members() == names
        });
        wait_whole(b);
    };
    count_up(&cluster, [0, 1], |wait| {
        // Restart a node, as for an upgrade or a config change.
        assert!(c.stop().success());
        wait();
        c.start();
        are_members(&["a", "b", "c"]);
        // Add a node.
        d.start();
        are_members(&["a", "b", "c", "d"]);
        wait();
        // Decommission a node.
        c.http().post("/v1/cluster/leave", "").is(202);
        are_members(&["a", "b", "d"]);
        assert!(c.stop().success());
        wait();
        // Replace a dead node with a new one.
        d.kill9();
        wait();
        until("d is removed", || {
            let remove = Request::delete("/v1/cluster/members/d");
            a.http().send(remove).status == 202
        });
        c.forget();
        c.start();
        are_members(&["a", "b", "c"]);
        wait();
    });
}
