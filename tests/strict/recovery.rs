//! Tests forced reconfiguration after two of three nodes are permanently lost.

use super::*;

const ITEM_COUNT: usize = 20;

/// Runs `kinfold cluster recover` on a node. Returns whether it succeeded, and its output.
fn recover(cluster: &Cluster, node: usize, lost_nodes: &str) -> (bool, String) {
    let output = cluster.nodes[node].cli(&["cluster", "recover", "--lost", lost_nodes]);
    (output.code == Some(0), output.text() + &output.stderr)
}

fn path(number: usize) -> String {
    item_url("locks", format!("i{number}"))
}

/// Restarts the lost nodes: first with their old data, which must be rejected, then with empty
/// directories.
fn restart_lost_nodes(cluster: &Cluster) {
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    b.start();
    c.start();
    for node in [b, c] {
        wait_until("the node reports that it was removed", || {
            let reason = node.readiness_error().unwrap_or_default();
            reason.contains("was removed from the cluster")
        });
        assert_eq!(node.http().get(&path(0)).status, 503);
    }
    assert_eq!(a.http().get_text(&path(1)), "second");

    // Once wiped, the nodes join as new members and receive replicas.
    for node in [b, c] {
        node.kill9();
        node.wipe_data();
        node.start();
    }
    assert!(cluster.wait_healthy());
    wait_fully_replicated(a);
    a.kill9();
    for number in 0..ITEM_COUNT {
        let read = c.http().get(&format!("{}?timeout_ms=20000", path(number)));
        assert_eq!(read.assert_status(200).text(), "second");
    }
}

#[test]
fn last_node_recovers_after_losing_majority() {
    let cluster = start_replicated_cluster();
    cluster.expect_errors(&["were recovered from this node's data", "this node was removed"]);
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    let write_item = |node: &HttpClient, number: usize, value: &'static str| {
        let path = format!("{}?timeout_ms=20000", path(number));
        item_version(&node.put(&path, value).assert_status(204))
    };
    let first_versions: Vec<u64> =
        (0..ITEM_COUNT).map(|index| write_item(b.http(), index, "first")).collect();
    wait_until("a has all of them", || {
        let stale_read = |index| a.http().get(&format!("{}?stale=true", path(index))).text();
        (0..ITEM_COUNT).all(|index| stale_read(index) == "first")
    });
    // The surviving node misses the latest write to each item.
    a.kill9();
    let lost: Vec<u64> = (0..ITEM_COUNT).map(|index| write_item(b.http(), index, "lost")).collect();
    b.kill9();
    c.kill9();
    a.start();
    wait_until("a listens", || a.try_cluster_status().is_ok());
    wait_until("a is ready without them", || a.readiness_error().is_none());
    wait_until("a reports the others as down", || {
        let status = a.try_cluster_status().unwrap_or_default()["strict"]["says"].to_string();
        status.contains("kinfold cluster recover --lost b,c")
    });
    assert_eq!(a.http().get(&format!("{}?timeout_ms=500", path(0))).status, 503);

    // An invalid `--lost` list is rejected and changes nothing.
    for (lost, reason) in [("a,b,c", "is up"), ("b", "c does not respond"), ("x", "no member")] {
        let (succeeded, output_text) = recover(&cluster, 0, lost);
        assert!(!succeeded && output_text.contains(reason), "{lost}: {output_text}");
    }
    assert_eq!(a.members(), ["a", "b", "c"]);

    let (succeeded, output_text) = recover(&cluster, 0, "b,c");
    assert!(succeeded && output_text.contains("missing in partitions 0-15"), "{output_text}");
    assert_eq!(a.members(), ["a"]);
    for number in 0..ITEM_COUNT {
        let read = a.http().get(&path(number)).assert_status(200);
        assert_eq!(read.text(), "first");
        assert!(item_version(&read) > lost[number] && lost[number] > first_versions[number]);
        assert!(write_item(a.http(), number, "second") > item_version(&read));
    }
    a.kill9();
    cluster.restart(0);
    assert_eq!(a.http().get_text(&path(0)), "second");

    restart_lost_nodes(&cluster);
}
