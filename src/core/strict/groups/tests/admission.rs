//! Tests that writes which cannot commit, for lack of a quorum or of disk space, stay out of the log.

use super::contention::{call, idle_cluster, transaction};
use super::operations::add_request;
use super::outages::{is_success, item_value};
use super::test_cluster::TestCluster;
use crate::request::{Condition, Rejection, RequestKind, Response, StallCause};
use crate::tests::requests::put;

/// Returns a put, an operation, a single-group and a two-phase transaction that write item 0.
fn writes() -> [RequestKind; 4] {
    [
        put("1"),
        add_request(1),
        transaction([(0, put("1")), (2, put("1"))]),
        transaction([(0, put("1")), (1, put("1"))]),
    ]
}

fn assert_unchanged(cluster: &mut TestCluster, item: u32) {
    assert_eq!(item_value(call(cluster, 0, item, RequestKind::Get)), Some("0".into()));
}

#[test]
fn known_minority_rejects_writes_without_appending() {
    // The client's node is the leader, a node without a replica, and a follower.
    for (nodes, replicas, client_node) in [(3, 3, 0), (4, 3, 3), (5, 5, 1)] {
        for write in writes() {
            let mut cluster = idle_cluster(nodes, replicas);
            for other in (1..nodes).filter(|node| *node != client_node) {
                cluster
                    .blocked_links
                    .extend((0..nodes).flat_map(|node| [(node, other), (other, node)]));
            }
            cluster.run_until(cluster.now_ms + 1_000);
            let response = call(&mut cluster, client_node, 0, write.clone());
            let no_quorum = Rejection::QuorumUnmet { may_have_applied: false };
            assert_eq!(response, Response::Rejected(no_quorum), "{nodes} nodes, {write:?}");
            cluster.blocked_links.clear();
            cluster.run_until(cluster.now_ms + 10_000);
            assert_unchanged(&mut cluster, 0);
        }
    }
}

#[test]
fn full_disks_reject_values_immediately_and_allow_reads_and_deletions() {
    for full_nodes in [&[0, 1, 2][..], &[0, 1], &[0, 2], &[1, 2]] {
        let mut cluster = idle_cluster(4, 3);
        for node in full_nodes.iter().chain(&[3]) {
            cluster.nodes[*node].store.is_nearly_full = true;
        }
        // The write that discovers the full disks is already in the log.
        let start_ms = cluster.now_ms;
        let unknown = Response::Rejected(Rejection::Indeterminate(StallCause::DiskFull));
        assert_eq!(call(&mut cluster, 3, 4, put("1")), unknown, "{full_nodes:?}");
        assert!(cluster.now_ms < start_ms + 300);
        cluster.run_until(cluster.now_ms + 10_000);
        let disk_full = Response::Rejected(StallCause::DiskFull.into());
        if full_nodes.ends_with(&[1, 2]) {
            // These nodes are also a majority of the other group, which has had no failed commit.
            assert_eq!(call(&mut cluster, 0, 1, put("1")), disk_full);
            let delete = RequestKind::Delete { condition: Condition::None };
            assert!(is_success(&call(&mut cluster, 0, 1, delete)));
        }
        for node in 0..4 {
            for write in writes() {
                let start_ms = cluster.now_ms;
                assert_eq!(call(&mut cluster, node, 0, write), disk_full, "{full_nodes:?}");
                assert_unchanged(&mut cluster, 0);
                assert!(cluster.now_ms < start_ms + 100, "{full_nodes:?}");
            }
        }
        cluster.nodes.iter_mut().for_each(|node| node.store.is_nearly_full = false);
        cluster.run_until(cluster.now_ms + 1_200);
        assert_unchanged(&mut cluster, 0);
        assert!(is_success(&call(&mut cluster, 3, 0, put("2"))));
    }
}
