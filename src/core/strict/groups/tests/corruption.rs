//! Tests that corrupt rows are repaired from other replicas, transparently to clients.

use std::ops::Range;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_causality::range::KeyRange;

use super::clients::key;
use super::outages::{call_node, is_leader, is_success, item_value, send, three_node_cluster};
use super::test_cluster::{SimulationConfig, TestCluster};
use super::{assert_breaks_linearizability, run_simulation};
use crate::planted_bugs::PlantedBug;
use crate::request::{RangeScan, Rejection, RequestKind, Response};
use crate::tests::requests::put;
use crate::tests::seeded_tests;
use crate::transactions::{Transaction, TransactionPart};

impl TestCluster {
    /// Corrupts random rows on one node, but only rows that are intact on all replicas.
    pub fn corrupt_random_rows(&mut self, node: usize) {
        for number in 0..self.config.item_count {
            let (group, key) = (Partition(number % self.config.partitions), key(number));
            let lacks_intact_row = |node: &super::test_cluster::SimulatedNode| {
                let replica = node.store.groups.get(&group);
                replica.is_some_and(|replica| {
                    replica.corrupt_keys.contains(&key) || replica.missing_state.is_some()
                })
            };
            if self.nodes.iter().any(lacks_intact_row) || self.rng.chance(500) {
                continue;
            }
            self.corrupt_row(node, group, &key);
        }
    }

    /// Makes one stored row unreadable, if it exists.
    pub fn corrupt_row(&mut self, node: usize, group: Partition, key: &ItemKey) {
        self.log_trace(|| format!("{key:?} is corrupted on node {node}"));
        let replica = self.nodes[node].store.groups.get_mut(&group);
        if let Some(replica) = replica.filter(|replica| replica.items.contains_key(key)) {
            replica.corrupt_keys.insert(key.clone());
        }
    }
}

/// Returns true if the node has no corrupt rows.
fn is_intact(cluster: &TestCluster, node: usize) -> bool {
    let mut replicas = cluster.nodes[node].store.groups.values();
    replicas.all(|replica| replica.corrupt_keys.is_empty())
}

const GROUP: Partition = Partition(0);

#[test]
fn leader_repairs_corrupt_row_before_responding() {
    let mut cluster = three_node_cluster();
    let scan = RequestKind::Scan(RangeScan::new(KeyRange::default(), 10, 10_000));
    for request in [RequestKind::Get, scan, put("second")] {
        // Wait 15 seconds before corrupting the row: if corruption recurs right after a repair, the
        // node treats the whole file as corrupt.
        cluster.run_until(cluster.now_ms + 15_000);
        cluster.corrupt_row(0, GROUP, &key(0));
        let start_ms = cluster.now_ms;
        match call_node(&mut cluster, 1, &request, 5_000) {
            Response::Item(item) => assert_eq!(item.map(|item| item.value), Some("first".into())),
            Response::ScanPage(page) => assert_eq!(page.items.len(), 1),
            other => assert!(is_success(&other), "{other:?}"),
        }
        assert!(cluster.now_ms < start_ms + 300, "{request:?}");
        cluster.run_until(cluster.now_ms + 100);
        assert!(is_intact(&cluster, 0) && is_leader(&cluster, 0), "{request:?}");
    }
}

#[test]
fn read_that_overlaps_a_repair_fails_only_if_the_corruption_recurs() {
    let scan = RequestKind::Scan(RangeScan::new(KeyRange::default(), 10, 10_000));
    for request in [RequestKind::Get, RequestKind::GetStale, scan, put("second")] {
        for recurs in [false, true] {
            let mut cluster = three_node_cluster();
            cluster.run_until(cluster.now_ms + 15_000);
            cluster.corrupt_row(0, GROUP, &key(0));
            cluster.nodes[0].store.next_read_reply_ms = Some(200);
            let slow_request = send(&mut cluster, 0, &key(0), &request);

            // Another read triggers the repair, which completes before the slow read returns.
            call_node(&mut cluster, 0, &RequestKind::Get, 1_000);
            cluster.run_until(cluster.now_ms + 100);
            assert!(is_intact(&cluster, 0) && !cluster.responses.contains_key(&slow_request));
            if recurs {
                cluster.corrupt_row(0, GROUP, &key(0));
            }

            match (cluster.await_response(slow_request, 1_000), recurs) {
                (Response::Rejected(Rejection::Storage(_)), true) => {}
                (Response::Item(Some(item)), false) => assert_eq!(item.value, "first"),
                (Response::ScanPage(page), false) => assert_eq!(page.items.len(), 1),
                (other, _) => assert!(!recurs && is_success(&other), "{request:?}: {other:?}"),
            }
        }
    }
}

#[test]
fn row_is_repaired_while_other_items_are_written() {
    for write_interval_ms in [30, 10, 1] {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + 1_000);
        let write_for = |cluster: &mut TestCluster, duration_ms| {
            for _ in 0..duration_ms / write_interval_ms {
                send(cluster, 0, &key(1), &put("other"));
                cluster.run_until(cluster.now_ms + write_interval_ms);
            }
        };
        write_for(&mut cluster, 60);
        cluster.corrupt_row(0, GROUP, &key(0));
        let read_id = send(&mut cluster, 0, &key(0), &RequestKind::Get);
        write_for(&mut cluster, 500);
        let value = cluster.responses.remove(&read_id).and_then(item_value);
        assert_eq!(value, Some("first".into()), "one write per {write_interval_ms} ms");
    }
}

#[test]
fn single_group_transaction_waits_for_row_repair() {
    for kind in [RequestKind::Get, put("second")] {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + 15_000);
        cluster.corrupt_row(0, GROUP, &key(0));
        let part =
            |number| TransactionPart { partition: GROUP, key: key(number), kind: kind.clone() };
        let request =
            RequestKind::Transact(Box::new(Transaction { parts: vec![part(1), part(0)] }));
        let response = call_node(&mut cluster, 1, &request, 400);
        assert!(
            matches!(response, Response::Transaction { is_committed: true, .. }),
            "{response:?}"
        );
    }
}

#[test]
fn follower_repairs_corrupt_row_on_stale_read() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.corrupt_row(2, GROUP, &key(0));
    let stale_read = call_node(&mut cluster, 2, &RequestKind::GetStale, 1_000);
    assert_eq!(item_value(stale_read), Some(Bytes::from_static(b"first")));
    assert!(is_intact(&cluster, 2));
}

#[test]
fn scrub_repairs_row_that_no_client_reads() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 10_000);
    for node in 0..3 {
        cluster.corrupt_row(node, GROUP, &key(0));
        assert!(!is_intact(&cluster, node));
        cluster.run_until(cluster.now_ms + 30_000);
        assert!(is_intact(&cluster, node), "node {node}");
    }
    let read = call_node(&mut cluster, 1, &RequestKind::Get, 1_000);
    assert_eq!(item_value(read), Some(Bytes::from_static(b"first")));
}

#[test]
fn two_corrupt_replicas_repair_each_other() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    for number in 1..4 {
        let extra_key = key(number);
        let replicas = cluster.nodes.iter_mut();
        let replicas =
            replicas.map(|node| node.store.groups.get_mut(&GROUP).expect("the node has a replica"));
        for replica in replicas {
            let item = replica.items[&key(0)].clone();
            replica.items.insert(extra_key.clone(), item);
        }
    }
    cluster.crash(2);
    cluster.corrupt_row(0, GROUP, &key(0));
    cluster.corrupt_row(0, GROUP, &key(1));
    cluster.corrupt_row(1, GROUP, &key(2));
    cluster.corrupt_row(1, GROUP, &key(3));
    for node in [0, 1] {
        let stale_read = call_node(&mut cluster, node, &RequestKind::GetStale, 1_000);
        assert_eq!(item_value(stale_read), Some(Bytes::from_static(b"first")));
    }
    cluster.run_until(cluster.now_ms + 500);
    assert!(is_intact(&cluster, 0), "one corrupt row triggers a full scan");
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 1_000)));
}

/// Moves the group to these nodes, and waits until only they have it.
fn change_layout(cluster: &mut TestCluster, nodes: &[usize]) {
    cluster.layout_nodes = nodes.to_vec();
    (0..3).for_each(|node| cluster.send_layout(node));
    cluster.run_until(cluster.now_ms + 20_000);
    assert_eq!(cluster.check_placement(), Ok(()));
}

#[test]
fn item_without_intact_copy_is_reported_and_can_be_written_again() {
    assert_detects(PlantedBug::LostRowKept, "the item stays corrupt", || {
        for nodes in [&[0, 1, 2][..], &[0, 1], &[0]] {
            let mut cluster = three_node_cluster();
            change_layout(&mut cluster, nodes);
            nodes.iter().for_each(|node| cluster.corrupt_row(*node, GROUP, &key(0)));
            let response = call_node(&mut cluster, 0, &RequestKind::Get, 20_000);
            assert_eq!(response, Response::Item(None), "the item stays corrupt");
            assert_eq!(cluster.lost_items, [key(0)]);
            assert!(is_success(&call_node(&mut cluster, 0, &put("second"), 20_000)));
        }
    });
}

#[test]
fn lost_item_is_deleted_only_after_its_loss_is_recorded() {
    assert_detects(PlantedBug::LossRecordNotAwaited, "the item was deleted", || {
        for nodes in [&[0, 1, 2][..], &[0]] {
            let mut cluster = three_node_cluster();
            change_layout(&mut cluster, nodes);
            nodes.iter().for_each(|node| cluster.corrupt_row(*node, GROUP, &key(0)));
            cluster.can_record_losses = false;
            let response = call_node(&mut cluster, 0, &RequestKind::Get, 20_000);
            assert!(
                matches!(response, Response::Rejected(Rejection::Storage(_))),
                "the item was deleted: {response:?}"
            );
            assert_eq!(cluster.lost_items, [key(0)]);

            // The restart forgets that report, so the next leader must repeat it.
            nodes.iter().for_each(|node| cluster.crash(*node));
            cluster.lost_items.clear();
            cluster.can_record_losses = true;
            nodes.iter().for_each(|node| cluster.start(*node));
            let response = call_node(&mut cluster, 0, &RequestKind::Get, 20_000);
            assert_eq!(response, Response::Item(None));
            assert_eq!(cluster.lost_items, [key(0)]);
        }
    });
}

#[test]
fn item_is_not_given_up_while_a_replica_is_down() {
    assert_detects(PlantedBug::RowGivenUpEarly, "the item was given up", || {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + 1_000);
        cluster.crash(2);
        (0..2).for_each(|node| cluster.corrupt_row(node, GROUP, &key(0)));
        let response = call_node(&mut cluster, 1, &RequestKind::Get, 20_000);
        assert!(
            matches!(response, Response::Rejected(Rejection::Storage(_))),
            "the item was given up: {response:?}"
        );
        cluster.start(2);
        cluster.run_until(cluster.now_ms + 10_000);
        let response = call_node(&mut cluster, 1, &RequestKind::Get, 20_000);
        assert_eq!((item_value(response), cluster.lost_items.len()), (Some("first".into()), 0));
    });
}

#[test]
fn lost_item_does_not_block_new_replicas() {
    let mut cluster = three_node_cluster();
    change_layout(&mut cluster, &[0]);
    cluster.corrupt_row(0, GROUP, &key(0));
    change_layout(&mut cluster, &[0, 1, 2]);
    assert_eq!(cluster.lost_items, [key(0)]);
}

#[test]
fn group_shrinks_only_after_a_remaining_member_has_verified_its_rows() {
    assert_detects(PlantedBug::GroupShrinksUnverified, "the last intact copy is lost", || {
        for remaining in 0..3 {
            let mut cluster = three_node_cluster();
            cluster.run_until(cluster.now_ms + 1_000);
            cluster.corrupt_row(remaining, GROUP, &key(0));
            change_layout(&mut cluster, &[remaining]);
            let response = call_node(&mut cluster, remaining, &RequestKind::Get, 20_000);
            assert_eq!(
                item_value(response),
                Some("first".into()),
                "the last intact copy is lost with node {remaining}"
            );
        }
    });
}

/// A simulation configuration that corrupts stored rows in addition to injecting the default
/// faults.
const CORRUPTION_CONFIG: SimulationConfig =
    SimulationConfig { nodes: 3, corrupts_rows: true, ..SimulationConfig::WITH_FAULTS };

fn history_is_linearizable_under_row_corruption(seeds: Range<u64>) {
    for seed in seeds {
        run_simulation(CORRUPTION_CONFIG, seed, 6_000).unwrap_or_else(|error| panic!("{error}"));
    }
}
seeded_tests!(history_is_linearizable_under_row_corruption, quick: 2, full: 20);

#[test]
fn late_row_repair_response_is_ignored() {
    // Regression seeds: with 371, the row repair response arrives after a snapshot transfer has
    // begun. With 556, the response arrives after a write to the row.
    history_is_linearizable_under_row_corruption(371..372);
    history_is_linearizable_under_row_corruption(556..557);
}

#[test]
#[ignore = "planted bug"]
fn detects_repair_with_stale_row() {
    assert_breaks_linearizability(PlantedBug::RepairedWithStaleRow, CORRUPTION_CONFIG, 200, 6_000);
}
