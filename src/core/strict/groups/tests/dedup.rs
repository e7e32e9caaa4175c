//! Tests of deduplication, and of the size limit and expiry of the deduplication tables.

use kinfold_causality::id::Partition;
use kinfold_causality::planted_bugs;

use super::clients::key;
use super::outages::{call_node, call_with_id, is_success, three_node_cluster};
use super::test_cluster::TestCluster;
use crate::planted_bugs::PlantedBug;
use crate::request::{Rejection, RequestKind, Response, StrictRequestId};
use crate::tests::requests::put;
use crate::transactions::{Transaction, TransactionPart};

#[test]
fn single_group_transaction_is_applied_once_although_a_retry_times_out() {
    let part =
        |number| TransactionPart { partition: Partition(0), key: key(number), kind: put("a") };
    let request = RequestKind::Transact(Box::new(Transaction { parts: vec![part(0), part(1)] }));
    let id = StrictRequestId([1; 16]);
    // Vary the timeout, so that the first retry is interrupted in each of its phases.
    for timeout_ms in 1..30 {
        let mut cluster = three_node_cluster();
        let first = call_with_id(&mut cluster, 1, &request, 1_000, (id, true));
        assert!(matches!(first, Response::Transaction { is_committed: true, .. }), "{first:?}");
        let interrupted = call_with_id(&mut cluster, 2, &request, timeout_ms, (id, false));
        let unknown = Response::Rejected(Rejection::QuorumUnmet { may_have_applied: true });
        assert!(interrupted == first || interrupted == unknown, "{interrupted:?}");
        cluster.run_until(cluster.now_ms + 1_000);
        let retry = call_with_id(&mut cluster, 1, &request, 1_000, (id, false));
        assert_eq!(retry, first, "after a timeout of {timeout_ms} ms");
    }
}

#[test]
#[ignore = "planted bug"]
#[should_panic(expected = "after a timeout of")]
fn detects_single_group_commit_without_record() {
    planted_bugs::with_bug(
        PlantedBug::SingleGroupOutcomeNotRecorded,
        single_group_transaction_is_applied_once_although_a_retry_times_out,
    );
}

#[test]
fn oldest_dedup_records_expire_when_node_exceeds_limit() {
    const MAX_DEDUP_BYTES: usize = 1_000;
    let mut cluster = three_node_cluster();
    // Limit the deduplication table on node 2, a follower, which must ask the leader to expire old
    // records.
    let limited_node = cluster.nodes[2].groups.as_mut().expect("the node is running");
    limited_node.dedup_limiter.max_bytes = MAX_DEDUP_BYTES;
    let (old_id, recent_id) = (StrictRequestId([1; 16]), StrictRequestId([2; 16]));
    assert!(is_success(&call_with_id(&mut cluster, 1, &put("old"), 1_000, (old_id, true))));
    for _ in 0..20 {
        assert!(is_success(&call_node(&mut cluster, 1, &put("other"), 1_000)));
    }
    cluster.run_until(cluster.now_ms + 20_000);
    let response = call_with_id(&mut cluster, 1, &put("young"), 1_000, (recent_id, true));
    assert!(is_success(&response), "{response:?}");
    for node in 0..3 {
        let retry = call_with_id(&mut cluster, node, &put("young"), 1_000, (recent_id, false));
        assert_eq!(retry, response);
        let retry = call_with_id(&mut cluster, node, &put("old"), 1_000, (old_id, false));
        assert_eq!(retry, Response::Rejected(Rejection::DedupRecordExpired));
    }
    let replicas = cluster.nodes.iter().map(|node| &node.store.groups);
    for replica in replicas.flat_map(|groups| groups.values()) {
        assert!(replica.dedup_records.len() < 5, "{} are left", replica.dedup_records.len());
    }
}

#[test]
fn idle_group_expires_dedup_records_and_quiesces() {
    const MINUTE_MS: u64 = 60_000;
    let record_counts = |cluster: &TestCluster| -> Vec<usize> {
        let replicas = cluster.nodes.iter().flat_map(|node| node.store.groups.values());
        replicas.map(|replica| replica.dedup_records.len()).collect()
    };
    for should_restart in [false, true] {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + 10 * MINUTE_MS);
        if should_restart {
            (0..3).for_each(|node| cluster.crash(node));
            (0..3).for_each(|node| cluster.start(node));
            call_node(&mut cluster, 0, &RequestKind::Get, 10_000);
        }
        cluster.run_until(cluster.now_ms + MINUTE_MS / 2);
        assert_eq!(record_counts(&cluster), [1; 3]);
        // A restarted node does not know the age of its records, so their retention starts again.
        cluster.run_until(cluster.now_ms + if should_restart { 12 } else { 3 } * MINUTE_MS);
        assert_eq!(record_counts(&cluster), [0; 3]);
        let messages_before = cluster.message_count;
        cluster.run_until(cluster.now_ms + 15 * MINUTE_MS);
        assert_eq!(cluster.message_count, messages_before);
        let passes = |cluster: &TestCluster| {
            Vec::from_iter(cluster.nodes.iter().map(|node| node.store.garbage_collections))
        };
        let passes_before = passes(&cluster);
        assert!(!passes_before.contains(&0), "{passes_before:?}");
        cluster.run_until(cluster.now_ms + 15 * MINUTE_MS);
        assert_eq!(passes(&cluster), passes_before);
    }
}
