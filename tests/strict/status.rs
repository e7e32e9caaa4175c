//! Tests the status output and metrics when replicas of strict tables are down.

use super::*;

/// Returns the output of `kinfold cluster status` for a node.
fn status(cluster: &Cluster, node: usize) -> String {
    let mut command = std::process::Command::new(KINFOLD);
    command.args(["cluster", "status"]).env("KINFOLD_ENDPOINT", cluster.nodes[node].endpoint());
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Returns a node's metric for the number of Raft groups without a leader.
fn without_leader(cluster: &Cluster, node: usize) -> u64 {
    let text = cluster.at(node).get("/metrics").is(200).text();
    let mut lines = text.lines();
    let line = lines.find_map(|line| line.strip_prefix("kinfold_groups_without_leader "));
    line.expect("the metric").parse().expect("a number")
}

#[test]
fn status_names_the_nodes_that_strict_tables_miss() {
    let cluster = Cluster::start(3, Plan::default());
    assert!(!status(&cluster, 0).contains("strict"));
    assert_eq!(cluster.at(0).get("/v1/cluster").document()["strict"], Value::Null);
    let strict = r#"{"consistency":"strict"}"#;
    cluster.at(0).put("/v1/tables/locks", strict).is(201);
    wait_whole(&cluster.nodes[0]);
    assert!(!status(&cluster, 0).contains("strict"));

    cluster.nodes[2].kill9();
    let short = "strict tables: partitions 0-255 have fewer copies than wanted: c is missing\n";
    until("c is missed", || status(&cluster, 0).contains(short));
    assert_eq!(without_leader(&cluster, 0), 0);
    cluster.at(1).put(&item("locks", "a"), "1").is(204);

    cluster.nodes[1].kill9();
    let stopped = "strict tables: partitions 0-255 cannot be written or read: b and c are missing; start \
         them, or if they are gone for good: kinfold cluster recover --lost b,c\n";
    until("b is missed as well", || {
        status(&cluster, 0).contains(stopped) && without_leader(&cluster, 0) == 256
    });

    cluster.restart(1);
    until("c alone is missed", || status(&cluster, 0).contains(short));
    assert_eq!(without_leader(&cluster, 0), 0);
    cluster.at(0).put(&item("locks", "a"), "2").is(204);
}
