//! Tests when a leader holds and releases the log entries of operations.

use super::contention::{call, idle_cluster, send};
use super::operations::{add_request, counter_value};
use super::outages::{call_node, is_success, item_value, three_node_cluster};
use super::test_cluster::TestCluster;
use crate::groups::Event;
use crate::groups::requests::group_commit::{
    MAX_BATCH_BYTES, MAX_BATCH_DELAY_MS, MAX_BATCH_ENTRIES, MIN_REMAINING_MS,
};
use crate::request::{ChangeQuery, ChangeQueryStart, RequestKind};
use crate::tests::requests::put;

/// Returns a cluster in which store reads are immediate and each operation takes `latency_ms`.
fn cluster_with_latency(latency_ms: u64) -> TestCluster {
    let mut cluster = idle_cluster(3, 3);
    cluster.config.max_read_latency_ms = 0;
    cluster.operation_latency_ms = (latency_ms, latency_ms);
    cluster.append_sizes.clear();
    cluster
}

/// Sends increments of item 0 to its leader, and runs until the module has finished the first.
/// Followers have received nothing by then.
fn send_increments(cluster: &mut TestCluster, count: u64, timeout_ms: u64) -> Vec<u64> {
    let ids = (0..count).map(|_| send(cluster, 0, (0, add_request(1)), timeout_ms, true)).collect();
    cluster.run_until(cluster.now_ms + cluster.operation_latency_ms.0);
    ids
}

/// Returns a cluster whose leader holds one entry while a second, slow operation runs.
fn cluster_with_held_entry() -> (TestCluster, Vec<u64>) {
    let mut cluster = cluster_with_latency(200);
    let ids = send_increments(&mut cluster, 2, 5_000);
    assert!(cluster.append_sizes.is_empty());
    (cluster, ids)
}

#[test]
fn last_operation_does_not_wait() {
    for count in [1, 3] {
        let mut cluster = cluster_with_latency(0);
        send_increments(&mut cluster, count, 5_000);
        assert_eq!(cluster.append_sizes, [count as usize]);
    }
}

#[test]
fn batches_grow_with_the_entries_in_flight() {
    let mut cluster = cluster_with_latency(0);
    let ids = [(); 9].map(|()| send_increments(&mut cluster, 1, 5_000)[0]);
    assert_eq!(cluster.append_sizes, [1, 1, 1, 2, 3]);
    let sums = ids.map(|id| counter_value(&cluster.await_response(id, 1_000)));
    assert_eq!(sums, [1, 2, 3, 4, 5, 6, 7, 8, 9].map(Some));
}

#[test]
fn batch_is_limited_in_entries() {
    let mut cluster = cluster_with_latency(0);
    send_increments(&mut cluster, 2 * MAX_BATCH_ENTRIES + 1, 5_000);
    assert_eq!(cluster.append_sizes, [MAX_BATCH_ENTRIES as usize; 2]);
}

#[test]
fn batch_is_limited_in_bytes() {
    let mut cluster = cluster_with_latency(0);
    cluster.state_bytes = Some(MAX_BATCH_BYTES / 4);
    send_increments(&mut cluster, 9, 5_000);
    assert_eq!(cluster.append_sizes, [4, 4]);
}

#[test]
fn batch_does_not_wait_for_a_slow_module() {
    let (mut cluster, _) = cluster_with_held_entry();
    cluster.run_until(cluster.now_ms + MAX_BATCH_DELAY_MS);
    cluster.step(0, Event::Tick);
    assert_eq!(cluster.append_sizes, [1]);
}

#[test]
fn operation_near_its_deadline_is_not_held() {
    let mut cluster = cluster_with_latency(0);
    send_increments(&mut cluster, 3, MIN_REMAINING_MS - 1);
    assert_eq!(cluster.append_sizes, [1, 1, 1]);
}

#[test]
fn put_in_the_same_group_releases_the_batch() {
    let (mut cluster, _) = cluster_with_held_entry();
    send(&mut cluster, 0, (2, put("other")), 5_000, true);
    cluster.run_until(cluster.now_ms);
    assert_eq!(cluster.append_sizes, [2]);
}

#[test]
fn leadership_transfer_releases_the_batch() {
    let (mut cluster, ids) = cluster_with_held_entry();
    cluster.step(0, Event::Stopping);
    assert_eq!(cluster.append_sizes, [1]);
    for (id, sum) in ids.into_iter().zip(1..) {
        assert_eq!(counter_value(&cluster.await_response(id, 5_000)), Some(sum));
    }
}

#[test]
fn held_entry_is_unacknowledged_and_lost_in_a_crash() {
    let (mut cluster, ids) = cluster_with_held_entry();
    cluster.crash(0);
    assert!(!cluster.responses.contains_key(&ids[0]));
    assert_eq!(item_value(call(&mut cluster, 1, 0, RequestKind::Get)), Some("0".into()));
}

#[test]
fn followers_learn_of_a_commit_at_once_only_if_its_table_has_a_feed() {
    let mut cluster = three_node_cluster();
    let lag_after_write = |cluster: &mut TestCluster| {
        cluster.run_until(cluster.now_ms + 1_000);
        assert!(is_success(&call_node(cluster, 0, &put("value"), 5_000)));
        // Less than a heartbeat interval.
        cluster.run_until(cluster.now_ms + 20);
        let commit_index = |node: usize| {
            let groups = cluster.nodes[node].groups.as_ref().expect("the node is up");
            groups.groups.running.values().map(|group| group.core.commit_index).sum::<u64>()
        };
        [1, 2].map(|follower| commit_index(0) - commit_index(follower))
    };
    assert_eq!(lag_after_write(&mut cluster), [1, 1]);
    let query = ChangeQuery { start: ChangeQueryStart::Now, until: None, limit: 1, max_bytes: 1 };
    call_node(&mut cluster, 0, &RequestKind::ReadChanges(query), 5_000);
    assert_eq!(lag_after_write(&mut cluster), [0, 0]);
}
