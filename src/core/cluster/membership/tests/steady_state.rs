//! Tests a running cluster: failure detection, process pauses, clock skew and idle gossip traffic.

use kinfold_causality::cluster_clock::ClusterClock;

use super::network::{NetworkFaults, TestCluster};
use super::*;

#[test]
fn node_failure_and_recovery_are_detected() {
    let mut network = three_converged_nodes(16);
    network.stop("c");
    let stopped_ms = network.now_ms();
    network.run_until(stopped_ms + 4_000);
    assert!(!network.node("a").is_up(NodeId::from_name("c")));
    assert!(!network.node("b").is_up(NodeId::from_name("c")));
    assert_eq!(network.node("a").is_ready(network.now_ms()), Ok(()));
    network.start("c");
    let started_ms = network.now_ms();
    network.run_until(started_ms + 1_100);
    assert!(network.node("a").is_up(NodeId::from_name("c")));
    assert!(network.node("b").is_up(NodeId::from_name("c")));
}

#[test]
fn unreachable_persisted_members_are_marked_down() {
    let mut network = three_converged_nodes(22);
    network.stop("b");
    network.partition_network(&["b"]);
    network.start("b");
    network.run_for(7_000);
    let b = network.node("b");
    assert!(!b.is_up(NodeId::from_name("a")) && !b.is_up(NodeId::from_name("c")));
    assert_eq!(b.is_ready(network.now_ms()), Ok(()));
    network.heal();
    network.run_for(1_100);
    let b = network.node("b");
    assert!(b.is_up(NodeId::from_name("a")) && b.is_up(NodeId::from_name("c")));
}

#[test]
fn short_pause_is_tolerated_and_paused_node_catches_up() {
    let mut network = three_converged_nodes(17);
    network.run_for(30_000);
    network.pause("b", 2_000);
    let now_ms = network.now_ms();
    for step_ms in (0..6_000).step_by(50) {
        network.run_until(now_ms + step_ms);
        for name in THREE_NODES {
            assert!(
                THREE_NODES.iter().all(|other| network.node(name).is_up(NodeId::from_name(other)))
            );
        }
    }
    network.pause("b", 20_000);
    network.run_for(25_000);
    assert!(network.has_converged(&THREE_NODES));
    assert!(THREE_NODES.iter().all(|other| network.node("b").is_up(NodeId::from_name(other))));
}

#[test]
fn clock_offsets_are_estimated() {
    let mut network = TestCluster::new(18, NetworkFaults::default());
    network.add_nodes(&["a", "b"], &["a"]);
    network.set_clock_skew_us("b", 3_000_000);
    network.start("a");
    network.start("b");
    network.run_until(20_000);
    let offset_us = network.clock_offset_us("a", "b").expect("a clock sample");
    assert!((offset_us - 3_000_000).abs() < 5_000, "{offset_us}");
    let offset_us = network.clock_offset_us("b", "a").expect("a clock sample");
    assert!((offset_us + 3_000_000).abs() < 5_000, "{offset_us}");
}

#[test]
fn one_skewed_clock_does_not_affect_cluster_time() {
    const HOUR_US: u64 = 3_600_000_000;
    let mut network = TestCluster::new(20, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    network.set_clock_skew_us("b", 3 * HOUR_US);
    let cluster_time_us = |network: &TestCluster, name: &str| {
        let mut clock = ClusterClock::default();
        clock.set_offset(network.node(name).median_clock_offset_us(network.now(name)));
        clock.time_us(network.now(name))
    };
    THREE_NODES.iter().for_each(|name| network.start(name));
    network.run_until(20_000);
    let true_time_us = network.now("a").wall_us;
    for name in THREE_NODES {
        let error_us = cluster_time_us(&network, name).abs_diff(true_time_us);
        assert!(error_us < 10_000, "{name} is {error_us} us off");
    }
    THREE_NODES.iter().for_each(|name| network.stop(name));
    network.start("b");
    network.run_until(22_000);
    assert_eq!(cluster_time_us(&network, "b"), 0, "cluster time is unknown without peers");
}

#[test]
fn idle_gossip_traffic_is_small() {
    let mut network = three_converged_nodes(19);
    let now_ms = network.now_ms();
    network.run_until(now_ms + 5_000);
    let traffic_before = network.traffic();
    network.run_until(now_ms + 65_000);
    let (messages, bytes) =
        (network.traffic().0 - traffic_before.0, network.traffic().1 - traffic_before.1);
    // Each node sends two messages a second, and no probes.
    assert!(messages <= 3 * 60 * 3, "{messages}");
    assert!(bytes / messages <= 200, "{} bytes each", bytes / messages);
}
