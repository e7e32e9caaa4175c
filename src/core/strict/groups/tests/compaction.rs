//! Tests of Raft log compaction in idle groups.

use super::outages::{call_node, is_success, three_node_cluster};
use super::test_cluster::TestCluster;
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
