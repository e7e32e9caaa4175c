//! Tests the status and metrics of replicas that are running but degraded.

use kinfold_causality::format;

use super::*;
use crate::groups::features::outbox::OutboxDelivery;
use crate::groups::membership::status::{ReplicaHealth, ReplicaReport};
use crate::groups::tests::test_cluster::NodeEvent;
use crate::groups::{Degradation, GroupMetrics, StoreFault};

fn degraded(is_available: bool, nodes: &[usize], cause: Degradation) -> [UnderReplicated; 1] {
    let degraded_nodes = nodes.iter().map(|node| (node_id(*node), cause)).collect();
    [UnderReplicated { degraded_nodes, ..under_replicated(is_available, &[], &[]) }]
}

fn metrics(cluster: &TestCluster, node: usize) -> GroupMetrics {
    cluster.nodes[node].groups.as_ref().expect("the node is running").metrics()
}

#[test]
fn hanging_fsync_is_reported_as_lag_and_then_as_stall() {
    let mut cluster = three_node_cluster();
    cluster.nodes[2].store.writes_until_stall = Some(0);
    assert!(is_success(&call_node(&mut cluster, 0, &put("second"), 1_000)));
    assert_eq!(run_status_check(&mut cluster, 1), degraded(true, &[2], Degradation::Lagging));
    cluster.run_until(cluster.now_ms + 10_000);
    for node in 0..3 {
        let stalled = Degradation::Store(StoreFault::Stalled);
        assert_eq!(run_status_check(&mut cluster, node), degraded(true, &[2], stalled));
    }
    let leader = metrics(&cluster, 0);
    assert_eq!((leader.leader_count, leader.replica_lag_ms[&node_id(1)]), (1, 0));
    assert!(leader.replica_lag_ms[&node_id(2)] >= 9_000, "{leader:?}");
    assert_eq!(
        metrics(&cluster, 2),
        GroupMetrics { store_fault_count: 1, ..GroupMetrics::default() }
    );

    cluster.nodes[2].store.writes_until_stall = None;
    cluster.schedule_event(1, 2, NodeEvent::FsyncDone);
    cluster.run_until(cluster.now_ms + 2_000);
    assert_eq!(run_status_check(&mut cluster, 1), []);
    assert_eq!(metrics(&cluster, 0).replica_lag_ms[&node_id(2)], 0);
}

#[test]
fn full_disks_are_reported_until_space_is_freed() {
    let mut cluster = three_node_cluster();
    let disk_full = Degradation::Store(StoreFault::DiskFull);
    for (is_available, nodes) in [(true, &[2][..]), (false, &[1, 2])] {
        cluster.nodes[nodes[0]].store.is_full = true;
        assert_eq!(is_success(&call_node(&mut cluster, 0, &put("second"), 1_000)), is_available);
        // Check often enough to also see the store while it retries.
        for _ in 0..300 {
            assert_eq!(run_status_check(&mut cluster, 0), degraded(is_available, nodes, disk_full));
        }
    }
    cluster.nodes.iter_mut().for_each(|node| node.store.is_full = false);
    cluster.run_until(cluster.now_ms + 5_000);
    assert_eq!(run_status_check(&mut cluster, 0), []);
}

#[test]
fn normal_replication_delay_is_not_reported_as_lag() {
    let mut cluster = three_node_cluster();
    cluster.step(1, Event::CheckStatus);
    let until_ms = cluster.now_ms + 900;
    while cluster.now_ms < until_ms {
        assert!(is_success(&call_node(&mut cluster, 0, &put("next"), 1_000)));
    }
    let groups = cluster.nodes[1].groups.as_ref().expect("the node is running");
    assert_eq!(groups.under_replicated(groups.last_status_check()), Some(&[][..]));
}

#[test]
fn index_lag_grows_until_delivery_succeeds() {
    let mut cluster = three_node_cluster();
    let groups = cluster.nodes[0].groups.as_mut().expect("the node is running");
    let core = &mut groups.groups.running.get_mut(&Partition(0)).expect("the leader").core;
    let (mut outbox, start_ms) = (OutboxDelivery::default(), groups.ctx.now_ms());
    outbox.schedule(start_ms);
    for (elapsed_ms, has_failed, lag_ms) in
        [(2_000, true, 2_000), (4_000, true, 4_000), (6_000, false, 0)]
    {
        let now_ms = start_ms + elapsed_ms;
        groups.ctx.now.monotonic_ms = now_ms;
        outbox.tick(core, &mut groups.ctx);
        outbox.end_pass(now_ms, has_failed);
        assert_eq!(outbox.lag_ms(now_ms), lag_ms);
    }
}

#[test]
fn replica_health_keeps_its_encoding() {
    let store_fault = Some(StoreFault::Stalled);
    let report = ReplicaReport {
        group: Partition(7),
        last_log: (2, 10),
        voters: Vec::new(),
        outgoing_voters: Vec::new(),
        witnesses: Vec::new(),
        has_full_state: true,
        health: Some(ReplicaHealth {
            commit_index: 9,
            applied_index: 8,
            is_leader: false,
            store_fault,
        }),
    };
    let bytes = [7, 2, 10, 0, 0, 0, 1, 1, 9, 8, 0, 1, 1];
    assert_eq!(format::encode(&report, format::NEWEST), Ok(bytes.to_vec()));
}
