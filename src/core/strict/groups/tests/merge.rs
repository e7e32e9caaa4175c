//! Tests that partial replicas lose no item of which one of them has an intact copy.

use std::ops::Range;

use bytes::Bytes;
use kinfold_causality::id::Partition;
use kinfold_causality::planted_bugs::assert_detects;

use super::check_consistency;
use super::clients::key;
use super::outages::{is_leader, is_success, item_value, send, three_node_cluster};
use super::recovery::force_reconfiguration;
use super::store::{SimulatedStore, StoredReplica};
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::planted_bugs::PlantedBug;
use crate::request::{Condition, RequestKind, Response};
use crate::storage::MissingState;
use crate::tests::requests::put;
use crate::tests::seeded_tests;

const GROUP: Partition = Partition(0);
/// Long enough for a merge and the snapshots that follow it, in milliseconds.
const SETTLE_MS: u64 = 40_000;

fn replica(cluster: &mut TestCluster, node: usize) -> &mut StoredReplica {
    cluster.nodes[node].store.groups.get_mut(&GROUP).expect("the node has a replica")
}

/// Stops a node, and leaves its replica as a salvage that has lost these items would.
fn salvage(cluster: &mut TestCluster, node: usize, lost_items: &[u32]) {
    cluster.crash(node);
    let replica = replica(cluster, node);
    for number in lost_items {
        replica.items.remove(&key(*number));
    }
    let catch_up_index = replica.state.applied.0;
    replica.missing_state = Some(MissingState::Items { after: None, catch_up_index });
}

fn call(cluster: &mut TestCluster, number: u32, kind: &RequestKind) -> Response {
    let node = (0..3).find(|node| cluster.is_up(*node)).expect("a node is up");
    let id = send(cluster, node, &key(number), kind);
    cluster.await_response(id, 10_000)
}

/// Returns a cluster whose three replicas have the items 0 to 3.
fn cluster_with_items() -> TestCluster {
    let mut cluster = three_node_cluster();
    (0..4).for_each(|number| assert!(is_success(&call(&mut cluster, number, &put("value")))));
    cluster.run_until(cluster.now_ms + 2_000);
    cluster
}

/// Returns a stopped cluster in which node `n` has only item `n`.
fn salvaged_cluster() -> TestCluster {
    let mut cluster = cluster_with_items();
    for (node, lost_items) in [[1, 2, 3], [0, 2, 3], [0, 1, 3]].iter().enumerate() {
        salvage(&mut cluster, node, lost_items);
    }
    cluster
}

fn start_and_settle(cluster: &mut TestCluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.start(*node));
    cluster.run_until(cluster.now_ms + SETTLE_MS);
}

fn readable_items(cluster: &mut TestCluster) -> Vec<u32> {
    let is_readable = |number: &u32| {
        item_value(call(cluster, *number, &RequestKind::Get)) == Some(Bytes::from_static(b"value"))
    };
    (0..4).filter(is_readable).collect()
}

#[test]
fn merge_waits_for_every_member_and_reports_a_loss() {
    let mut cluster = salvaged_cluster();
    start_and_settle(&mut cluster, &[0, 1]);
    assert!(matches!(call(&mut cluster, 2, &RequestKind::Get), Response::Rejected(_)));
    start_and_settle(&mut cluster, &[2]);
    assert_eq!(readable_items(&mut cluster), [0, 1, 2]);
    assert_eq!((cluster.unknown_loss_count, cluster.check_placement()), (1, Ok(())));
}

#[test]
fn merge_finishes_only_after_its_loss_is_recorded() {
    assert_detects(PlantedBug::LossRecordNotAwaited, "the merge has finished", || {
        for restarts in [false, true] {
            let mut cluster = salvaged_cluster();
            cluster.can_record_losses = false;
            start_and_settle(&mut cluster, &[0, 1, 2]);
            let response = call(&mut cluster, 3, &RequestKind::Get);
            assert!(matches!(response, Response::Rejected(_)), "the merge has finished");
            assert!(cluster.unknown_loss_count > 0);

            cluster.can_record_losses = true;
            if restarts {
                (0..3).for_each(|node| cluster.crash(node));
                cluster.unknown_loss_count = 0;
                start_and_settle(&mut cluster, &[0, 1, 2]);
                assert_eq!(cluster.unknown_loss_count, 1);
            }
            assert_eq!(readable_items(&mut cluster), [0, 1, 2]);
        }
    });
}

#[test]
fn lagging_member_does_not_undo_a_deletion_or_a_write() {
    let mut cluster = cluster_with_items();
    salvage(&mut cluster, 2, &[]);
    assert!(is_success(&call(
        &mut cluster,
        0,
        &RequestKind::Delete { condition: Condition::None }
    )));
    assert!(is_success(&call(&mut cluster, 1, &put("newer"))));
    cluster.run_until(cluster.now_ms + 2_000);
    (0..2).for_each(|node| salvage(&mut cluster, node, &[2]));
    start_and_settle(&mut cluster, &[0, 1, 2]);
    assert_eq!(readable_items(&mut cluster), [2, 3]);
}

/// Returns a stopped cluster in which node 2 has missed the deletion of item 0, and has the only row
/// of item 2. The `compacted` nodes no longer have the entries that it needs.
fn cluster_with_outdated_member(compacted: &[usize], is_partial: bool) -> TestCluster {
    let mut cluster = cluster_with_items();
    cluster.crash(2);
    if is_partial {
        salvage(&mut cluster, 2, &[]);
    }
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call(&mut cluster, 0, &delete)));
    (0..3).for_each(|_| assert!(is_success(&call(&mut cluster, 1, &put("value")))));
    cluster.run_until(cluster.now_ms + 2_000);
    (0..2).for_each(|node| salvage(&mut cluster, node, &[2]));
    for node in compacted {
        let StoredReplica { log, state, .. } = replica(&mut cluster, *node);
        log.retain(|index, _| *index >= state.applied.0);
    }
    cluster
}

#[test]
fn member_behind_every_log_does_not_block_a_merge() {
    for is_partial in [true, false] {
        let mut cluster = cluster_with_outdated_member(&[0, 1], is_partial);
        start_and_settle(&mut cluster, &[0, 1, 2]);
        assert_eq!(readable_items(&mut cluster), [1, 3], "{is_partial}");
        assert_eq!((cluster.unknown_loss_count, cluster.check_placement()), (1, Ok(())));
    }
}

#[test]
fn outdated_member_catches_up_from_the_longest_log() {
    for case in 0..8 {
        let (compacted, starts_late, is_partial) = (case & 1, case & 2 > 0, case & 4 > 0);
        let mut cluster = cluster_with_outdated_member(&[compacted], is_partial);
        let other = 1 - compacted;
        if starts_late {
            start_and_settle(&mut cluster, &[compacted, 2]);
            start_and_settle(&mut cluster, &[other]);
        } else {
            start_and_settle(&mut cluster, &[0, 1, 2]);
        }
        assert_eq!(readable_items(&mut cluster), [1, 2, 3], "case {case}");
        assert_eq!(cluster.unknown_loss_count > 0, is_partial, "case {case}");
    }
}

#[test]
fn recovery_keeps_the_items_of_all_partial_survivors() {
    for (survivors, lost) in [([0, 1], 2), ([0, 2], 1), ([1, 2], 0)] {
        let mut cluster = salvaged_cluster();
        start_and_settle(&mut cluster, &survivors);
        assert_eq!(force_reconfiguration(&mut cluster, survivors[0], &[lost]), Some(vec![GROUP]));
        assert_eq!(readable_items(&mut cluster), survivors.map(|node| node as u32));
    }
}

#[test]
fn member_with_an_empty_disk_does_not_block_a_merge() {
    let mut cluster = salvaged_cluster();
    cluster.nodes[2].store = SimulatedStore::new(99);
    start_and_settle(&mut cluster, &[0, 1, 2]);
    assert_eq!(readable_items(&mut cluster), [0, 1]);
}

#[test]
fn merge_includes_rows_that_a_member_received_after_it_was_copied() {
    let mut cluster = salvaged_cluster();
    start_and_settle(&mut cluster, &[0, 1]);
    // Node 2 supplies item 2 to the follower, and then loses its own copy.
    let follower = usize::from(replica(&mut cluster, 0).items.len() == 2);
    let item = replica(&mut cluster, 2).items.remove(&key(2)).expect("the item exists");
    replica(&mut cluster, follower).items.insert(key(2), item);
    start_and_settle(&mut cluster, &[2]);
    assert_eq!(readable_items(&mut cluster), [0, 1, 2]);
}

#[test]
fn partial_replica_repairs_a_row_of_the_only_complete_one() {
    let mut cluster = cluster_with_items();
    salvage(&mut cluster, 1, &[0, 1]);
    salvage(&mut cluster, 2, &[2]);
    (1..3).for_each(|number| cluster.corrupt_row(0, GROUP, &key(number)));
    start_and_settle(&mut cluster, &[1, 2]);
    assert!(is_leader(&cluster, 0));
    assert_eq!(readable_items(&mut cluster), [0, 1, 2, 3]);
    assert_eq!((cluster.unknown_loss_count, cluster.check_placement()), (0, Ok(())));
}

/// Returns the nodes that can catch up without a snapshot. The rows of any other node may be outdated,
/// and then are not copies of the items.
fn nodes_within_reach_of_the_log(cluster: &mut TestCluster) -> Vec<usize> {
    let nodes = cluster.nodes.len();
    let log_range = |node| {
        let StoredReplica { log, state, .. } = replica(cluster, node);
        let end = log.keys().next_back().copied().unwrap_or(0).max(state.applied.0) + 1;
        log.keys().next().copied().unwrap_or(end)..end
    };
    let ranges = Vec::from_iter((0..nodes).map(log_range));
    let latest_start = ranges.iter().map(|range| range.start).max();
    (0..nodes).filter(|node| Some(ranges[*node].end) >= latest_start).collect()
}

/// Damages all replicas under load and faults, but leaves one copy of each item and deduplication
/// record. With every fourth seed, one replica stays complete and has corrupt rows instead.
fn history_is_linearizable_across_a_merge(seeds: Range<u64>) {
    for seed in seeds {
        let nodes = [3, 2, 3, 3, 5][seed as usize % 5];
        let config = SimulationConfig {
            nodes,
            replicas: nodes,
            partitions: 1,
            item_count: 12,
            clients: 4,
            fault_interval_ms: 1_500,
            ..SimulationConfig::WITH_FAULTS
        };
        let mut cluster = TestCluster::new(config, seed);
        cluster.start_workload();
        cluster.run_until(4_000);
        // One replica misses the latest writes and deletions.
        let lagging_node = cluster.rng.below(nodes as u64) as usize;
        cluster.crash(lagging_node);
        cluster.run_until(4_400);
        (0..nodes).for_each(|node| cluster.crash(node));
        let is_complete = |store: &SimulatedStore| {
            store.groups.get(&GROUP).is_some_and(|replica| replica.missing_state.is_none())
        };
        if !cluster.nodes.iter().all(|node| is_complete(&node.store)) {
            continue;
        }

        let complete_node = (seed % 4 == 3).then_some(0);
        let keepers = nodes_within_reach_of_the_log(&mut cluster);
        for number in 0..config.item_count {
            let keeper = keepers[cluster.rng.below(keepers.len() as u64) as usize];
            for node in (0..nodes).filter(|node| *node != keeper) {
                if Some(node) == complete_node || cluster.rng.chance(300) {
                    cluster.corrupt_row(node, GROUP, &key(number));
                } else {
                    salvage(&mut cluster, node, &[number]);
                }
            }
        }
        for node in (0..nodes).filter(|node| Some(*node) != complete_node) {
            salvage(&mut cluster, node, &[]);
            let records = &mut replica(&mut cluster, node).dedup_records;
            records.retain(|id, _| keepers[usize::from(id.0[15]) % keepers.len()] == node);
        }

        (0..nodes).for_each(|node| cluster.start(node));
        cluster.run_until(16_000);
        cluster.heal_and_drain();
        cluster.run_until(cluster.now_ms + SETTLE_MS);
        cluster.read_all_items();
        assert_eq!(cluster.check_placement(), Ok(()), "seed {seed}");
        assert_eq!(cluster.lost_items, [], "seed {seed}");
        let has_complete_keeper = complete_node.is_some_and(|node| keepers.contains(&node));
        assert_eq!(cluster.unknown_loss_count == 0, has_complete_keeper, "seed {seed}");
        check_consistency(cluster, seed).unwrap_or_else(|error| panic!("{error}"));
    }
}
seeded_tests!(history_is_linearizable_across_a_merge, quick: 4, full: 20);
