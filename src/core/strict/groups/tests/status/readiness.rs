//! Tests that a node becomes ready once it is safe to stop the next one, and not before.

use super::*;
use crate::groups::tests::clients::key;
use crate::groups::tests::outages::item_value;
use crate::groups::tests::store::SimulatedStore;
use crate::request::RequestKind;

/// Runs the cluster for a millisecond, with the node's readiness checks. Returns its readiness.
fn poll_readiness(cluster: &mut TestCluster, node: usize) -> bool {
    cluster.run_until(cluster.now_ms + 1);
    let groups = cluster.nodes[node].groups.as_ref().expect("the node is running");
    let is_ready = groups.has_caught_up();
    if groups.is_readiness_check_due(cluster.now_ms) {
        cluster.step(node, Event::CheckReadiness);
    }
    is_ready
}

#[track_caller]
fn wait_ready(cluster: &mut TestCluster, node: usize) {
    assert!((0..20_000).any(|_| poll_readiness(cluster, node)), "node {node} is not ready");
}

fn replace_disk(cluster: &mut TestCluster, node: usize) {
    cluster.crash(node);
    cluster.nodes[node].store = SimulatedStore::new(cluster.rng.next_u64());
    cluster.start(node);
}

#[track_caller]
fn write(cluster: &mut TestCluster, node: usize, value: &str) {
    assert!(is_success(&call_node(cluster, node, &put(value), 5_000)));
}

fn stored_value(cluster: &TestCluster, node: usize) -> &[u8] {
    &cluster.nodes[node].store.groups[&Partition(0)].items[&key(0)].value
}

#[test]
fn replacing_each_disk_after_readiness_loses_nothing() {
    for seed in 0..12 {
        let nodes = 3 + seed as usize % 3;
        let config = SimulationConfig { nodes, partitions: 5, ..SimulationConfig::NO_FAULTS };
        let mut cluster = TestCluster::new(config, seed);
        write(&mut cluster, 0, "first");
        for node in 0..nodes {
            replace_disk(&mut cluster, node);
            wait_ready(&mut cluster, node);
        }
        assert_eq!(run_status_check(&mut cluster, 0), [], "seed {seed}");
        let read = call_node(&mut cluster, 0, &RequestKind::Get, 5_000);
        assert_eq!(item_value(read), Some("first".into()), "seed {seed}");
    }
}

#[test]
fn restarted_node_is_not_ready_while_it_cannot_apply_missed_writes() {
    let mut cluster = three_node_cluster();
    cluster.crash(2);
    write(&mut cluster, 0, "second");
    cluster.nodes[2].store.is_full = true;
    cluster.start(2);
    assert!(!(0..60_000).any(|_| poll_readiness(&mut cluster, 2)));
    cluster.nodes[2].store.is_full = false;
    wait_ready(&mut cluster, 2);
    assert_eq!(stored_value(&cluster, 2), b"second");
}

#[test]
fn later_lag_and_loss_of_quorum_do_not_affect_readiness() {
    let mut cluster = three_node_cluster();
    wait_ready(&mut cluster, 2);
    cluster.nodes[2].store.writes_until_stall = Some(0);
    write(&mut cluster, 0, "second");
    for node in [1, 0] {
        assert_ne!(run_status_check(&mut cluster, 2), []);
        assert!((0..10_000).all(|_| poll_readiness(&mut cluster, 2)));
        cluster.crash(node);
    }
}

#[test]
fn stopped_cluster_restarts_in_any_order() {
    for seed in 0..24 {
        let nodes = 3 + seed as usize % 3;
        let config = SimulationConfig { nodes, partitions: 5, ..SimulationConfig::NO_FAULTS };
        let mut cluster = TestCluster::new(config, seed);
        write(&mut cluster, 0, "first");
        // Stop the nodes slowly, so that witnesses replace the first ones.
        for node in 0..nodes {
            cluster.crash(node);
            cluster.run_until(cluster.now_ms + 4_000 + 200 * seed);
            if node == 0 {
                write(&mut cluster, 1, "second");
            }
        }
        let mut stopped_nodes: Vec<usize> = (0..nodes).collect();
        while !stopped_nodes.is_empty() {
            let node = stopped_nodes.remove(cluster.rng.below(stopped_nodes.len() as u64) as usize);
            cluster.start(node);
            wait_ready(&mut cluster, node);
        }
        (0..nodes).for_each(|node| wait_ready(&mut cluster, node));
        let read = call_node(&mut cluster, 0, &RequestKind::Get, 5_000);
        assert_eq!(item_value(read), Some("second".into()), "seed {seed}");
    }
}

#[test]
fn dormant_group_is_woken_to_update_restarted_node() {
    let mut cluster = three_node_cluster();
    cluster.crash(2);
    write(&mut cluster, 0, "second");
    cluster.run_until(cluster.now_ms + 1_000);
    (0..2).for_each(|node| cluster.crash(node));
    (0..3).for_each(|node| cluster.start(node));
    wait_ready(&mut cluster, 2);
    assert_eq!(stored_value(&cluster, 2), b"second");
}

#[test]
fn node_replaced_by_witness_is_ready_only_after_promotion() {
    let config = SimulationConfig { nodes: 4, partitions: 4, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    write(&mut cluster, 0, "first");
    let is_voter = |cluster: &TestCluster| {
        let groups = cluster.nodes[0].groups.as_ref().expect("the node is running");
        let members = groups.groups.running[&Partition(0)].core.raft.members();
        members.voters.iter().any(|voter| voter.node == node_id(2))
    };
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 15_000);
    assert!(!is_voter(&cluster));
    cluster.start(2);
    wait_ready(&mut cluster, 2);
    assert!(is_voter(&cluster));
}

#[test]
fn empty_node_waits_again_when_quorum_returns() {
    let mut cluster = three_node_cluster();
    cluster.crash(1);
    replace_disk(&mut cluster, 2);
    wait_ready(&mut cluster, 2);
    cluster.nodes[2].store.is_full = true;
    cluster.start(1);
    assert!(!(0..2_000).all(|_| poll_readiness(&mut cluster, 2)));
    cluster.nodes[2].store.is_full = false;
    wait_ready(&mut cluster, 2);
    assert_eq!(stored_value(&cluster, 2), b"first");
}

#[test]
fn lagging_voter_that_started_alone_waits_again_when_its_peers_return() {
    let mut cluster = three_node_cluster();
    cluster.crash(2);
    write(&mut cluster, 0, "second");
    (0..2).for_each(|node| cluster.crash(node));
    cluster.start(2);
    wait_ready(&mut cluster, 2);
    cluster.nodes[2].store.is_full = true;
    (0..2).for_each(|node| cluster.start(node));
    assert!(!(0..20_000).all(|_| poll_readiness(&mut cluster, 2)));
    cluster.nodes[2].store.is_full = false;
    wait_ready(&mut cluster, 2);
    assert_eq!(stored_value(&cluster, 2), b"second");
}
