//! Tests the status output and metrics when replicas of strict tables are down.

use super::*;

/// Returns the output of `kinfold cluster status` for a node.
fn status(cluster: &Cluster, node: usize) -> String {
    cluster.nodes[node].cli(&["cluster", "status"]).assert_exit_code(0).text()
}

/// Returns a node's metric for the number of Raft groups without a leader.
fn leaderless_group_count(cluster: &Cluster, node: usize) -> u64 {
    cluster.nodes[node].metric("kinfold_groups_without_leader") as u64
}

#[test]
fn status_names_unavailable_strict_replicas() {
    let cluster = Cluster::start(3, ClusterConfig::default());
    assert!(!status(&cluster, 0).contains("strict"));
    assert_eq!(cluster.client(0).get("/v1/cluster").json_body()["strict"], Value::Null);
    cluster.client(0).create_table("locks", json!({"consistency": "strict"}));
    for node in &cluster.nodes {
        assert_eq!(
            node.readiness_error(),
            None,
            "the first strict table does not affect readiness"
        );
    }
    wait_fully_replicated(&cluster.nodes[0]);
    assert!(!status(&cluster, 0).contains("strict"));

    cluster.nodes[2].kill9();
    let under_replicated_message =
        "strict tables: partitions 0-15 have fewer replicas than configured: c is missing\n";
    wait_until("c is reported down", || status(&cluster, 0).contains(under_replicated_message));
    assert_eq!(leaderless_group_count(&cluster, 0), 0);
    cluster.client(1).put(&item_url("locks", "a"), "1").assert_status(204);

    cluster.nodes[1].kill9();
    let unavailable_message = "strict tables: partitions 0-15 cannot be written or read: b and c are missing; start \
         them or restore the network. Do not recover while they may still be running: both \
         sides would accept writes. Only if they are stopped and permanently lost: \
         kinfold cluster recover --lost b,c\n";
    wait_until("b is reported down too", || {
        status(&cluster, 0).contains(unavailable_message)
            && leaderless_group_count(&cluster, 0) == 16
    });

    // Node b had the lowest id, so a takes over the jobs, without a quorum.
    wait_until("a failing job is reported", || {
        status(&cluster, 0)
            .lines()
            .any(|line| line.contains("table_name_sync") && line.contains("failing"))
    });
    let jobs = cluster.client(0).get("/v1/jobs").assert_status(200).json_body();
    assert_eq!(jobs["unreachable_nodes"], json!(["b", "c"]));
    assert!(jobs["jobs"][0]["last_error"].is_string() && jobs["jobs"][0]["node"] == "a", "{jobs}");

    cluster.restart(1);
    wait_until("only c is reported down", || {
        status(&cluster, 0).contains(under_replicated_message)
    });
    // The group in which the job timed out counts until it has elected a leader.
    wait_until("no group lacks a leader", || leaderless_group_count(&cluster, 0) == 0);
    cluster.client(0).put(&item_url("locks", "a"), "2").assert_status(204);
}
