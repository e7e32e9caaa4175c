//! Tests forced reconfiguration after two of three nodes are permanently lost.

use super::*;

const ITEMS: usize = 20;

/// Runs `kinfold cluster recover` on a node. Returns whether it succeeded, and its output.
fn recover(cluster: &Cluster, node: usize, lost: &str) -> (bool, String) {
    let mut command = std::process::Command::new(KINFOLD);
    command
        .args(["cluster", "recover", "--lost", lost])
        .env("KINFOLD_ENDPOINT", cluster.nodes[node].endpoint());
    let output = command.output().expect("it runs");
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8(said).expect("text");
    (output.status.success(), said)
}

fn path(number: usize) -> String {
    item("locks", format!("i{number}"))
}

/// Restarts the lost nodes: first with their old data, which must be rejected, then with empty
/// directories.
fn come_back(cluster: &Cluster) {
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    b.start();
    c.start();
    for node in [b, c] {
        until("it is told that it was removed", || {
            let why = node.not_ready().unwrap_or_default();
            why.contains("was removed from the cluster")
        });
        assert_eq!(node.http().get(&path(0)).status, 503);
    }
    assert_eq!(a.http().get(&path(1)).is(200).text(), "second");

    // Once wiped, the nodes join as new members and receive replicas.
    for node in [b, c] {
        node.kill9();
        node.forget();
        node.start();
    }
    assert!(cluster.settle());
    wait_whole(a);
    a.kill9();
    for number in 0..ITEMS {
        let read = c.http().get(&format!("{}?timeout_ms=20000", path(number)));
        assert_eq!(read.is(200).text(), "second");
    }
}

#[test]
fn the_last_node_goes_on_without_two_that_are_lost() {
    let cluster = with_copies();
    let [a, b, c] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    let wrote = |node: &Http, number: usize, value: &'static str| {
        let path = format!("{}?timeout_ms=20000", path(number));
        version(&node.put(&path, value).is(204))
    };
    let first: Vec<u64> = (0..ITEMS).map(|it| wrote(b.http(), it, "first")).collect();
    until("a has all of them", || {
        let stale = |it| a.http().get(&format!("{}?stale=true", path(it))).text();
        (0..ITEMS).all(|it| stale(it) == "first")
    });
    // The surviving node misses the latest write to each item.
    a.kill9();
    let lost: Vec<u64> = (0..ITEMS).map(|it| wrote(b.http(), it, "lost")).collect();
    b.kill9();
    c.kill9();
    a.start();
    until("a listens", || a.try_view().is_ok());
    until("a is ready without them", || a.not_ready().is_none());
    until("a misses the others", || {
        let says = a.try_view().unwrap_or_default()["strict"]["says"].to_string();
        says.contains("kinfold cluster recover --lost b,c")
    });
    assert_eq!(a.http().get(&format!("{}?timeout_ms=500", path(0))).status, 503);

    // An invalid `--lost` list is rejected and changes nothing.
    for (lost, why) in [("a,b,c", "is up"), ("b", "c does not answer"), ("x", "no member")] {
        let (is_done, said) = recover(&cluster, 0, lost);
        assert!(!is_done && said.contains(why), "{lost}: {said}");
    }
    assert_eq!(a.members(), ["a", "b", "c"]);

    let (is_done, said) = recover(&cluster, 0, "b,c");
    assert!(is_done && said.contains("missing in partitions 0-255"), "{said}");
    assert_eq!(a.members(), ["a"]);
    for number in 0..ITEMS {
        let read = a.http().get(&path(number)).is(200);
        assert_eq!(read.text(), "first");
        assert!(version(&read) > lost[number] && lost[number] > first[number]);
        assert!(wrote(a.http(), number, "second") > version(&read));
    }
    a.kill9();
    cluster.restart(0);
    assert_eq!(a.http().get(&path(0)).is(200).text(), "second");

    come_back(&cluster);
}
