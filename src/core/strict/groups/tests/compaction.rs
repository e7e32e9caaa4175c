//! Tests of how much of a Raft log is retained, and of its compaction in idle groups.

use std::ops::Range;

use super::clients::key;
use super::outages::{call_node, call_with_key, is_success, three_node_cluster};
use super::test_cluster::TestCluster;
use crate::groups::Event;
use crate::raft::{MIN_RETAINED_SEGMENTS, SEGMENT_BYTES};
use crate::tests::requests::put;

/// Returns the number of applied entries in each node's stored log.
fn log_lengths(cluster: &TestCluster) -> [u64; 3] {
    [0, 1, 2].map(|node| {
        let group = &cluster.nodes[node].store.stored_node().groups[0];
        group.applied.0 + 1 - group.first_index
    })
}

#[test]
fn log_is_compacted_after_absent_node_returns_without_further_writes() {
    // The node catches up from the log after the short outage, and by snapshot after the long one.
    for write_count in [8, 100] {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + 1_000);
        cluster.crash(2);
        for _ in 0..write_count {
            assert!(is_success(&call_node(&mut cluster, 0, &put("value"), 5_000)));
        }
        cluster.run_until(cluster.now_ms + 5_000);
        assert!(log_lengths(&cluster)[..2].iter().all(|length| *length >= 8));
        cluster.start(2);
        cluster.run_until(cluster.now_ms + 10_000);
        let lengths = log_lengths(&cluster);
        assert!(lengths.iter().all(|length| *length <= 2), "{write_count} writes: {lengths:?}");
    }
}

/// Writes these items through node 1. Each takes one segment of the log.
fn write_segments(cluster: &mut TestCluster, items: Range<u32>) {
    let put = put(&"x".repeat(SEGMENT_BYTES));
    for item in items {
        let attempt = (cluster.random_request_id(), true);
        assert!(is_success(&call_with_key(cluster, 1, (&key(item), &put), 5_000, attempt)));
    }
}

/// Returns a cluster that holds `item_count` items, and whose node 2 is down.
fn cluster_with_absent_node(item_count: u32) -> TestCluster {
    let mut cluster = three_node_cluster();
    write_segments(&mut cluster, 0..item_count);
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.crash(2);
    cluster
}

/// Restarts node 2, and returns whether it catches up without discarding its replica.
fn catches_up_from_log(cluster: &mut TestCluster) -> bool {
    cluster.start(2);
    let mut has_discarded_replica = false;
    for _ in 0..20_000 {
        cluster.run_until(cluster.now_ms + 1);
        let mut replicas = cluster.nodes[2].store.groups.values();
        has_discarded_replica |= replicas.any(|replica| replica.missing_state.is_some());
    }
    let items =
        |node: usize| cluster.nodes[node].store.groups.values().map(|replica| &replica.items);
    assert!(items(2).eq(items(1)));
    !has_discarded_replica
}

#[test]
fn log_is_retained_up_to_a_quarter_of_the_partition_and_of_the_free_space() {
    for (item_count, free_segments, missed_count, is_retained) in [
        (200, None, 40, true),
        (200, None, 60, false),
        (40, None, 20, false),
        (200, Some(80), 20, true),
        (200, Some(80), 40, false),
        // The node's budget is 64 segments.
        (400, None, 60, true),
        (400, None, 80, false),
    ] {
        let mut cluster = cluster_with_absent_node(item_count);
        for node in &mut cluster.nodes {
            node.store.free_disk_bytes = free_segments.map(|count| count * SEGMENT_BYTES as u64);
        }
        write_segments(&mut cluster, 0..missed_count);
        let case = (item_count, free_segments, missed_count);
        assert_eq!(catches_up_from_log(&mut cluster), is_retained, "{case:?}");
        assert!(log_lengths(&cluster).iter().all(|length| *length <= 2), "{case:?}");
    }
}

#[test]
fn new_leader_keeps_the_retained_log() {
    let mut cluster = cluster_with_absent_node(200);
    write_segments(&mut cluster, 0..20);
    cluster.step(0, Event::Stopping);
    write_segments(&mut cluster, 20..40);
    assert!(super::outages::is_leader(&cluster, 1));
    assert!(catches_up_from_log(&mut cluster));
}

#[test]
fn full_disk_of_a_member_shortens_the_log() {
    let mut cluster = cluster_with_absent_node(200);
    write_segments(&mut cluster, 0..40);
    let (peer, now_ms) = (super::test_cluster::node_id(2), cluster.now_ms);
    let leader = cluster.nodes[0].groups.as_mut().expect("the leader is up");
    leader.ctx.full_disks.on_peer_report(peer, true, now_ms);
    write_segments(&mut cluster, 40..44);
    assert!(log_lengths(&cluster)[0] <= 2 * MIN_RETAINED_SEGMENTS as u64);
}
