//! Tests of committed writes that the store has not applied yet.

use bytes::Bytes;
use kinfold_causality::id::Partition;

use super::clients::key;
use super::outages::{call_node, is_success, item_value, send, three_node_cluster};
use super::test_cluster::TestCluster;
use crate::groups::Event;
use crate::request::{Condition, RequestKind};
use crate::tests::requests::put;

/// Returns a cluster whose leader, node 0, has just committed the value "second".
fn cluster_with_deferred_write() -> TestCluster {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    assert!(is_success(&call_node(&mut cluster, 0, &put("second"), 1_000)));
    cluster
}

fn stored_value(cluster: &TestCluster, node: usize) -> Bytes {
    cluster.nodes[node].store.groups[&Partition(0)].items[&key(0)].value.clone()
}

#[test]
fn appends_do_not_apply_earlier_writes_until_the_batch_is_due() {
    let mut cluster = cluster_with_deferred_write();
    for _ in 0..3 {
        assert!(is_success(&call_node(&mut cluster, 0, &put("third"), 1_000)));
    }
    assert_eq!([0, 1, 2].map(|node| stored_value(&cluster, node)), ["first"; 3]);
    cluster.run_until(cluster.now_ms + 1_000);
    assert_eq!([0, 1, 2].map(|node| stored_value(&cluster, node)), ["third"; 3]);
}

#[test]
fn full_batch_is_applied_before_it_is_due() {
    for (write_count, value_bytes, expected) in
        [(100, 1, "first"), (130, 1, "second"), (4, 200_000, "first"), (6, 200_000, "second")]
    {
        let mut cluster = cluster_with_deferred_write();
        let start_ms = cluster.now_ms;
        for number in 1..=write_count {
            send(&mut cluster, 0, &key(number), &put(&"x".repeat(value_bytes)));
            cluster.run_until(start_ms + u64::from(60 * number / write_count));
        }
        cluster.run_until(start_ms + 80);
        cluster.nodes[0].store.sync(usize::MAX);
        assert_eq!(stored_value(&cluster, 0), expected, "{write_count} × {value_bytes} bytes");
    }
}

#[test]
fn writes_are_not_deferred_while_replicas_exchange_rows() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.corrupt_row(0, Partition(0), &key(0));
    assert!(is_success(&call_node(&mut cluster, 0, &put("second"), 1_000)));
    cluster.nodes[0].store.sync(usize::MAX);
    assert_eq!(stored_value(&cluster, 0), "second");
}

#[test]
fn stale_reads_see_deferred_writes_and_deletions() {
    let mut cluster = cluster_with_deferred_write();
    let stale_read = |cluster: &mut TestCluster, node| {
        item_value(call_node(cluster, node, &RequestKind::GetStale, 1_000))
    };
    assert_eq!(stale_read(&mut cluster, 0).expect("an item"), "second");
    // The followers learn with the next entry that the previous one is committed.
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call_node(&mut cluster, 0, &delete, 1_000)));
    cluster.run_until(cluster.now_ms + 10);
    assert_eq!(stale_read(&mut cluster, 0), None);
    assert_eq!(stale_read(&mut cluster, 2).expect("an item"), "second");
}

#[test]
fn deferred_write_survives_a_crash_of_all_nodes() {
    let mut cluster = cluster_with_deferred_write();
    (0..3).for_each(|node| cluster.crash(node));
    assert_eq!(stored_value(&cluster, 0), "first");
    (0..3).for_each(|node| cluster.start(node));
    let read = call_node(&mut cluster, 1, &RequestKind::Get, 10_000);
    assert_eq!(item_value(read).expect("an item"), "second");
}

#[test]
fn stopping_node_submits_its_deferred_writes() {
    let mut cluster = cluster_with_deferred_write();
    cluster.step(0, Event::Stopping);
    cluster.nodes[0].store.sync(usize::MAX);
    assert_eq!(stored_value(&cluster, 0), "second");
}
