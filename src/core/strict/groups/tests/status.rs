//! Tests of the replication status that operators see.

mod degraded;
mod readiness;

use kinfold_causality::id::{NodeId, Partition};

use super::outages::{call_node, is_success, three_node_cluster};
use super::test_cluster::{SimulationConfig, TestCluster, node_id};
use crate::groups::{Event, UnderReplicated};
use crate::request::{Rejection, Response};
use crate::tests::requests::put;

/// Runs a status check on a node, and returns the under-replicated partitions.
pub fn run_status_check(cluster: &mut TestCluster, node: usize) -> Vec<UnderReplicated> {
    cluster.step(node, Event::CheckStatus);
    let groups = |cluster: &TestCluster| {
        let groups = cluster.nodes[node].groups.as_ref().expect("the node is running");
        let check_id = groups.last_status_check();
        groups.under_replicated(check_id).map(<[UnderReplicated]>::to_vec)
    };
    for _ in 0..2_300 {
        if let Some(report) = groups(cluster) {
            return report;
        }
        cluster.run_until(cluster.now_ms + 1);
    }
    panic!("the status check did not finish");
}

fn leaderless_count(cluster: &TestCluster, node: usize) -> usize {
    let groups = cluster.nodes[node].groups.as_ref().expect("the node is running");
    groups.leaderless_group_count()
}

fn under_replicated(
    is_available: bool,
    down_nodes: &[usize],
    incomplete_nodes: &[usize],
) -> UnderReplicated {
    let nodes = |nodes: &[usize]| -> Vec<NodeId> { nodes.iter().copied().map(node_id).collect() };
    UnderReplicated {
        partition: Partition(0),
        is_available,
        down_nodes: nodes(down_nodes),
        incomplete_nodes: nodes(incomplete_nodes),
        degraded_nodes: Vec::new(),
    }
}

#[test]
fn status_reports_down_nodes() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 10_000);
    let messages_before = cluster.message_count;
    assert_eq!(run_status_check(&mut cluster, 1), []);
    assert_eq!(cluster.message_count, messages_before + 4, "one request and one response per peer");
    cluster.crash(0);
    // Check both before and after the failure detector notices the crash.
    for wait_ms in [0, 1_000] {
        cluster.run_until(cluster.now_ms + wait_ms);
        assert_eq!(run_status_check(&mut cluster, 1), [under_replicated(true, &[0], &[])]);
        assert_eq!(leaderless_count(&cluster, 1), 0);
    }
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 1_000);
    assert_eq!(run_status_check(&mut cluster, 1), [under_replicated(false, &[0, 2], &[])]);
    assert_eq!(leaderless_count(&cluster, 1), 1);
    cluster.start(0);
    cluster.run_until(cluster.now_ms + 1_000);
    assert_eq!(run_status_check(&mut cluster, 0), [under_replicated(true, &[2], &[])]);
    assert_eq!(leaderless_count(&cluster, 0), 0);
    assert_eq!(leaderless_count(&cluster, 1), 0);
}

#[test]
fn wiped_disk_does_not_count_as_replica() {
    let mut cluster = three_node_cluster();
    for node in [0, 2] {
        cluster.crash(node);
        cluster.nodes[node].store = super::store::SimulatedStore::new(77);
        cluster.start(node);
    }
    cluster.run_until(cluster.now_ms + 3_000);
    assert_eq!(run_status_check(&mut cluster, 1), [under_replicated(false, &[], &[0, 2])]);
    assert_eq!(run_status_check(&mut cluster, 0), [under_replicated(false, &[], &[0, 2])]);
    assert_eq!(leaderless_count(&cluster, 1), 1);
}

#[test]
fn rebuilt_replica_counts_only_once_it_is_a_voter() {
    for seed in 0..20 {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + seed * 7);
        cluster.crash(2);
        cluster.nodes[2].store = super::store::SimulatedStore::new(77);
        cluster.start(2);
        let until_ms = cluster.now_ms + 20_000;
        while !run_status_check(&mut cluster, 1).is_empty() {
            cluster.run_until(cluster.now_ms + 1);
            assert!(cluster.now_ms < until_ms, "{:?}", {
                let groups = cluster.nodes.iter().filter_map(|node| node.groups.as_ref());
                let groups = groups.flat_map(|groups| groups.groups.running.values());
                let members =
                    groups.map(|group| (group.core.is_leader, group.core.raft.members().clone()));
                members.collect::<Vec<_>>()
            });
        }
        // The status is healthy, so the group must survive the loss of another disk.
        cluster.crash(0);
        cluster.nodes[0].store = super::store::SimulatedStore::new(78);
        cluster.start(0);
        assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 5_000)), "{seed}");
    }
}

#[test]
fn status_includes_partitions_that_the_node_does_not_hold() {
    let config = SimulationConfig { nodes: 5, partitions: 5, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    cluster.run_until(3_000);
    for node in [0, 1] {
        cluster.crash(node);
    }
    cluster.run_until(cluster.now_ms + 1_000);
    for node in 2..5 {
        let status = run_status_check(&mut cluster, node);
        let unavailable_partitions = status.iter().filter(|report| !report.is_available);
        let unavailable_partitions: Vec<u32> =
            unavailable_partitions.map(|report| report.partition.0).collect();
        // Partition n is placed on nodes n, n + 1 and n + 2, modulo 5.
        assert_eq!(unavailable_partitions, [0, 4], "{status:?}");
        assert_eq!(status.len(), 4, "{status:?}");
    }
}

#[test]
fn group_counts_as_leaderless_only_after_request_times_out() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 600_000);
    cluster.crash(0);
    cluster.run_until(cluster.now_ms + 1_000);
    assert_eq!(leaderless_count(&cluster, 1), 0, "an idle group needs no leader");
    // Drop all messages between the two survivors, without triggering their failure detectors.
    cluster.config.loss_per_mille = 1_000;
    let rejection = call_node(&mut cluster, 1, &put("second"), 3_000);
    let is_quorum_error = matches!(rejection, Response::Rejected(Rejection::QuorumUnmet { .. }));
    assert!(is_quorum_error, "{rejection:?}");
    assert_eq!(leaderless_count(&cluster, 1), 1);
    cluster.config.loss_per_mille = 0;
    assert!(is_success(&call_node(&mut cluster, 1, &put("third"), 5_000)));
    assert_eq!(leaderless_count(&cluster, 1), 0);
}
