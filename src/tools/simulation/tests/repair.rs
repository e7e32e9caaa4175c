//! Scripted repair tests in an otherwise fault-free cluster: anti-entropy, corruption, wiped disks,
//! membership changes and tombstone GC.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::NodeId;
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::planted_bugs::PlantedBug as ClusterBug;
use kinfold_protocol::effect::StoreRequest;
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_protocol::replica::Mutation;

use crate::client_requests::put_text;
use crate::disk::execute_sync;
use crate::{FAST_REPAIR, NO_REPAIR, RAW_TABLE, SimSettings, Simulation};

/// Timeout for every wait in these tests, in simulated time.
const WAIT_TIMEOUT_MS: u64 = 120_000;
/// Fast anti-entropy with tombstone GC disabled.
const REPAIR_WITHOUT_GC: RepairSettings =
    RepairSettings { tombstone_grace_ms: 1 << 40, background_percent: None, ..FAST_REPAIR };

fn start_cluster(seed: u64, nodes: usize, repair_settings: RepairSettings) -> Simulation {
    let settings = SimSettings { repair: repair_settings, ..SimSettings::fault_free(nodes) };
    let mut sim = Simulation::new(seed, settings);
    assert!(sim.run_until(WAIT_TIMEOUT_MS, Simulation::is_stable));
    sim
}

pub(super) fn key(index: usize) -> Vec<u8> {
    format!("key{index}").into_bytes()
}

fn request(sim: &mut Simulation, node: usize, key: &[u8], operation: ItemOperation) -> Response {
    let id = sim.send_request(node, RAW_TABLE, key, |request| ItemRequest { operation, ..request });
    let has_response = sim.run_until(20_000, |sim| sim.responses.contains_key(&id));
    assert!(has_response, "a request was not answered");
    sim.responses.remove(&id).expect("response arrived")
}

fn put(sim: &mut Simulation, node: usize, key: &[u8], value: &str) -> Context {
    let operation = put_text(Context::new(), Bytes::from(value.to_owned()));
    match request(sim, node, key, operation) {
        Response::Written { context } => context,
        other => panic!("a put gave {other:?}"),
    }
}

fn delete(sim: &mut Simulation, node: usize, key: &[u8], context: Context) {
    let operation = ItemOperation::Delete { client_context: Some(context) };
    let response = request(sim, node, key, operation);
    assert!(matches!(response, Response::Written { .. }), "{response:?}");
}

fn sibling_values(set: &SiblingSet) -> Vec<String> {
    set.siblings()
        .filter_map(|(_, version)| version.value.as_ref())
        .map(|value| String::from_utf8_lossy(value).into_owned())
        .collect()
}

/// Runs until the Merkle trees match, all hints are delivered and no row is misplaced.
fn wait_for_convergence(sim: &mut Simulation) {
    let converged = sim.run_until(WAIT_TIMEOUT_MS, |sim| {
        sim.is_stable() && sim.pending_hints() == 0 && sim.divergence_reason().is_none()
    });
    let reason = sim.divergence_reason();
    assert!(converged, "settled: {}, hints: {}, {reason:?}", sim.is_stable(), sim.pending_hints());
}

/// Asserts that each expected value is on all its primaries and on no other node.
fn assert_placement(sim: &Simulation, expected_values: &BTreeMap<usize, String>) {
    for (index, value) in expected_values {
        let key = key(*index);
        let primaries = &sim.preference_list(RAW_TABLE, &key)[..3];
        for node in sim.members() {
            let stored_values = sibling_values(&sim.stored_state(node, RAW_TABLE, &key));
            if primaries.contains(&sim.node_id(node)) {
                assert_eq!(
                    stored_values,
                    std::slice::from_ref(value),
                    "a primary lacks key {index}: n{node}"
                );
            } else {
                assert!(stored_values.is_empty(), "key {index} is misplaced on n{node}");
            }
        }
    }
}

fn write_test_items(sim: &mut Simulation, item_count: usize) -> BTreeMap<usize, String> {
    let mut expected_values = BTreeMap::new();
    for index in 0..item_count {
        let value = format!("value{index}");
        let node = index % sim.members().len();
        put(sim, node, &key(index), &value);
        expected_values.insert(index, value);
    }
    expected_values
}

/// Returns a sibling set with a value that no client wrote, for inserting directly into a store.
fn injected_version(counter: u64) -> SiblingSet {
    let dot = Dot { actor: Actor { node: NodeId(77), epoch: Epoch(7) }, counter };
    let version = Version::new(Some(Bytes::from_static(b"strange")), "text/plain".into(), 5);
    SiblingSet::delta(&Context::new(), dot, version)
}

/// Inserts or deletes a row directly in a node's store, bypassing hints and Merkle trees.
fn tamper_with_row(
    sim: &mut Simulation,
    node: usize,
    table: &str,
    item_key: &[u8],
    should_insert: bool,
) {
    let (partition, item) = sim.locate_item(table, item_key).expect("a table and a ring");
    let stored_siblings = sim.stored_state(node, table, item_key);
    let request = if should_insert {
        StoreRequest::Update {
            partition,
            key: item,
            mutation: Mutation::Sync { set: injected_version(1), limits: ContextLimits::new(20) },
            hints: Vec::new(),
        }
    } else {
        StoreRequest::DeleteRows {
            partition,
            items: vec![(item, stored_siblings.hash())],
            hints: false,
        }
    };
    execute_sync(sim.nodes[node].disk.memory(), request).expect("the in-memory store cannot fail");
}

#[test]
fn anti_entropy_alone_converges_replicas() {
    let mut sim = start_cluster(1, 3, REPAIR_WITHOUT_GC);
    let expected = write_test_items(&mut sim, 40);
    wait_for_convergence(&mut sim);
    // Make the replicas diverge: delete items 0 to 11 and insert items 100 to 105, each on one node
    // only. No reads follow, so read repair cannot fix the differences.
    for index in 0..12 {
        tamper_with_row(&mut sim, index % 3, RAW_TABLE, &key(index), false);
    }
    for index in 100..106 {
        tamper_with_row(&mut sim, index % 3, RAW_TABLE, &key(index), true);
    }
    // Wait for every node to scrub its rows and reload its trees, which happens within ten
    // anti-entropy intervals.
    sim.run(15_000);
    wait_for_convergence(&mut sim);
    assert_placement(&sim, &expected);
    let injected_values = (100..106).map(|index| (index, "strange".to_owned()));
    assert_placement(&sim, &injected_values.collect());
    let corrected_tree_count: u64 =
        (0..3).map(|node| sim.machine(node).expect("up").counters().trees_corrected).sum();
    assert!(corrected_tree_count > 0, "the reload should have corrected a Merkle tree");
}

#[test]
fn corrupt_row_is_repaired_without_reads() {
    let mut sim = start_cluster(2, 3, REPAIR_WITHOUT_GC);
    let expected = write_test_items(&mut sim, 20);
    wait_for_convergence(&mut sim);
    for index in [3, 7, 11] {
        assert!(sim.corrupt_row(index % 3, RAW_TABLE, &key(index)));
    }
    sim.run(15_000);
    wait_for_convergence(&mut sim);
    assert_placement(&sim, &expected);
}

#[test]
fn reading_corrupt_row_triggers_prompt_repair() {
    let mut sim = start_cluster(3, 3, REPAIR_WITHOUT_GC);
    let expected = write_test_items(&mut sim, 5);
    wait_for_convergence(&mut sim);
    for node in 0..3 {
        assert!(sim.corrupt_row(node, RAW_TABLE, &key(node)));
        let response = request(&mut sim, node, &key(node), ItemOperation::Get { raw: true });
        match response {
            Response::Siblings { set, .. } => {
                assert_eq!(sibling_values(&set), [expected[&node].clone()])
            }
            other => panic!("reading a corrupt row returned {other:?}"),
        }
    }
    sim.run(3_000);
    assert_placement(&sim, &expected);
    for node in 0..3 {
        // Check that `trees_corrected` counts the repair, because a monitoring alert depends on
        // that counter.
        let counters = sim.machine(node).expect("up").counters();
        assert!(counters.trees_corrected > 0, "{node} had a damaged row");
    }
}

/// A node's requests to repair a corrupt row are lost, and the node leaves the cluster before
/// retrying. The node must not write any rows after leaving.
#[test]
fn decommissioned_node_stops_fetching_rows() {
    let mut sim = start_cluster(3, 4, REPAIR_WITHOUT_GC);
    write_test_items(&mut sim, 20);
    wait_for_convergence(&mut sim);
    let mut keys = (0..20).map(key);
    let corrupt_key = keys.find(|key| sim.corrupt_row(3, RAW_TABLE, key));
    let corrupt_key = corrupt_key.expect("the node has rows");
    (0..3).for_each(|other| sim.cut_link(3, other));
    sim.send_request(3, RAW_TABLE, &corrupt_key, |request| request);
    sim.run(300);
    sim.restore_links();
    assert!(sim.leave(3));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| sim.is_removed(3)));
    let row_writes_before = sim.row_writes;
    sim.run(30_000);
    assert_eq!(sim.row_writes, row_writes_before);
}

#[test]
fn anti_entropy_age_also_resets_on_responder() {
    let mut sim = start_cluster(5, 3, REPAIR_WITHOUT_GC);
    write_test_items(&mut sim, 5);
    sim.run(30_000);
    let anti_entropy_ages_s = |sim: &Simulation| {
        let age = |node| sim.machine(node).expect("up").counters().anti_entropy_age_s;
        [0, 1, 2].map(age)
    };
    assert!(
        anti_entropy_ages_s(&sim).iter().all(|age| *age < 10),
        "{:?}",
        anti_entropy_ages_s(&sim)
    );
    // Crash both peers, and check that failed anti-entropy attempts do not reset the remaining
    // node's `anti_entropy_age_s` metric.
    sim.crash(1);
    sim.crash(2);
    sim.run(30_000);
    let age = sim.machine(0).expect("up").counters().anti_entropy_age_s;
    assert!(age >= 20, "{age}");
}

#[test]
fn wiped_node_is_excluded_from_quorums_until_rebuilt() {
    let mut sim = start_cluster(4, 3, REPAIR_WITHOUT_GC);
    let expected = write_test_items(&mut sim, 60);
    wait_for_convergence(&mut sim);
    sim.crash(1);
    sim.wipe_disk(1);
    sim.start(1);
    // Reads must return correct values throughout the rebuild.
    let mut read_count = 0;
    while !sim.is_stable() {
        let index = read_count % 60;
        let node = [0, 2][read_count % 2];
        let response = request(&mut sim, node, &key(index), ItemOperation::Get { raw: true });
        match response {
            Response::Siblings { set, .. } => {
                assert_eq!(sibling_values(&set), [expected[&index].clone()]);
            }
            other => panic!("key {index} is gone: {other:?}"),
        }
        read_count += 1;
        assert!(read_count < 100_000, "the rebuild did not finish");
    }
    assert!(read_count > 0);
    assert_eq!(sim.machine(1).expect("up").counters().store_failures, 0);
    wait_for_convergence(&mut sim);
    assert_placement(&sim, &expected);
}

fn membership_churn_scenario(repair_settings: RepairSettings) {
    let mut sim = start_cluster(5, 4, repair_settings);
    let mut expected_values = write_test_items(&mut sim, 80);
    let mut index = 80;
    let write_ten_items =
        |sim: &mut Simulation, expected_values: &mut BTreeMap<usize, String>, index: &mut usize| {
            for _ in 0..10 {
                let members = sim.members();
                let node = members[*index % members.len()];
                if sim.machine(node).is_some_and(|machine| machine.readiness().is_ok()) {
                    put(sim, node, &key(*index), &format!("value{index}"));
                    expected_values.insert(*index, format!("value{index}"));
                }
                *index += 1;
            }
        };
    let new_node = sim.join_node();
    write_ten_items(&mut sim, &mut expected_values, &mut index);
    sim.run(700);
    write_ten_items(&mut sim, &mut expected_values, &mut index);
    wait_for_convergence(&mut sim);
    assert_placement(&sim, &expected_values);
    assert!(sim.leave(2));
    write_ten_items(&mut sim, &mut expected_values, &mut index);
    sim.run(700);
    write_ten_items(&mut sim, &mut expected_values, &mut index);
    wait_for_convergence(&mut sim);
    assert!(sim.is_removed(2));
    assert_placement(&sim, &expected_values);
    for index in expected_values.keys() {
        assert!(
            !sim.has_row(2, RAW_TABLE, &key(*index)),
            "the node left without handing off a row"
        );
    }
    sim.fail_permanently(1);
    sim.run(700);
    let live_nodes = [0, 3, new_node];
    for node in live_nodes {
        put(&mut sim, node, &key(index), &format!("value{index}"));
        expected_values.insert(index, format!("value{index}"));
        index += 1;
    }
    wait_for_convergence(&mut sim);
    assert!(sim.is_removed(1));
    assert_placement(&sim, &expected_values);
}

/// Puts rows on a single non-primary node and checks that they move to their primaries.
fn misplaced_rows_scenario() {
    let mut sim = start_cluster(9, 5, NO_REPAIR);
    let mut expected = write_test_items(&mut sim, 10);
    wait_for_convergence(&mut sim);
    for index in 100..110 {
        let primaries = sim.preference_list(RAW_TABLE, &key(index))[..3].to_vec();
        let non_primary_node = (0..5).find(|&node| !primaries.contains(&sim.node_id(node)));
        let non_primary_node = non_primary_node.expect("five nodes, three owners");
        tamper_with_row(&mut sim, non_primary_node, RAW_TABLE, &key(index), true);
        expected.insert(index, "strange".to_owned());
    }
    // Restart the nodes, so that their Merkle trees include the misplaced rows.
    for node in 0..5 {
        sim.crash(node);
        sim.start(node);
    }
    wait_for_convergence(&mut sim);
    assert_placement(&sim, &expected);
    // A reload would hide that the handoff has left its rows in the trees.
    for node in 0..5 {
        assert_eq!(
            sim.machine(node).expect("up").counters().trees_corrected,
            0,
            "the trees had to be corrected: n{node}"
        );
    }
}

#[test]
fn writes_survive_join_leave_and_removal() {
    membership_churn_scenario(REPAIR_WITHOUT_GC);
}

/// Rebalancing must transfer all data by itself. Anti-entropy is only a safety net.
#[test]
fn rebalancing_works_without_anti_entropy() {
    membership_churn_scenario(NO_REPAIR);
}

#[test]
fn misplaced_rows_move_to_their_primaries() {
    misplaced_rows_scenario();
}

#[test]
#[ignore = "planted bug"]
fn detects_layout_marked_synced_without_transfer() {
    assert_detects(PlantedBug::RebuildSkipped, "a primary lacks key", || {
        membership_churn_scenario(NO_REPAIR)
    });
}

#[test]
#[ignore = "planted bug"]
fn detects_misplaced_row_dropped_before_ack() {
    assert_detects(
        PlantedBug::MisplacedRowDroppedEarly,
        "a primary lacks key",
        misplaced_rows_scenario,
    );
}

#[test]
#[ignore = "planted bug"]
fn detects_deleted_rows_left_in_merkle_tree() {
    assert_detects(
        PlantedBug::TreesKeepRemovedRows,
        "the trees had to be corrected",
        misplaced_rows_scenario,
    );
}

/// Returns the number of nodes that store a row for the item.
fn replica_count(sim: &Simulation, item_key: &[u8]) -> usize {
    let has_row = |node: &usize| sim.has_row(*node, RAW_TABLE, item_key);
    (0..sim.len()).filter(has_row).count()
}

/// Restarts a node from a disk image that predates a garbage-collected delete, and checks that the
/// item stays deleted.
fn rollback_past_gc_scenario() {
    let mut sim = start_cluster(37, 4, FAST_REPAIR);
    let item_key = key(0);
    let context = put(&mut sim, 0, &item_key, "deleted");
    put(&mut sim, 0, &key(1), "kept");
    wait_for_convergence(&mut sim);
    let primary = (0..4).find(|&node| sim.has_row(node, RAW_TABLE, &item_key));
    let primary = primary.expect("an owner");
    let disk_image = sim.nodes[primary].disk.memory().snapshot();
    delete(&mut sim, 0, &item_key, context);
    let is_purged = sim.run_until(WAIT_TIMEOUT_MS, |sim| replica_count(sim, &item_key) == 0);
    assert!(is_purged, "the tombstone was not collected");
    sim.crash(primary);
    sim.nodes[primary].disk.memory().restore(disk_image);
    sim.start(primary);
    wait_for_convergence(&mut sim);
    assert_eq!(replica_count(&sim, &item_key), 0, "a deleted item is back");
    assert_eq!(replica_count(&sim, &key(1)), 3, "the live item lost a replica");
}

#[test]
fn rollback_past_tombstone_gc_does_not_resurrect_item() {
    rollback_past_gc_scenario();
}

#[test]
#[ignore = "planted bug"]
fn detects_merge_of_outdated_disk_image() {
    assert_detects(
        ClusterBug::StaleDiskMerged,
        "a deleted item is back",
        rollback_past_gc_scenario,
    );
}

#[test]
fn tombstone_is_collected_in_healthy_cluster() {
    let mut sim = start_cluster(6, 4, FAST_REPAIR);
    let item_key = key(1);
    let context = put(&mut sim, 0, &item_key, "old");
    delete(&mut sim, 1, &item_key, context);
    assert_eq!(replica_count(&sim, &item_key), 3);
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| replica_count(sim, &item_key) == 0));
    // A new item with the same key is independent of the old one.
    put(&mut sim, 2, &item_key, "new");
    sim.run(5_000);
    wait_for_convergence(&mut sim);
    assert_placement(&sim, &BTreeMap::from([(1, "new".to_owned())]));
}

#[test]
fn tombstone_gc_waits_for_offline_member() {
    for wait_ms in [0, 30_000] {
        let mut sim = start_cluster(7, 4, FAST_REPAIR);
        let item_key = key(1);
        let context = put(&mut sim, 0, &item_key, "old");
        wait_for_convergence(&mut sim);
        // Crash one primary before the delete. With the 30-second wait, the primary stays down for
        // longer than the tombstone grace period.
        let primary = sim.preference_list(RAW_TABLE, &item_key)[2];
        let offline_node = (0..4).find(|&node| sim.node_id(node) == primary);
        let offline_node = offline_node.expect("an owner is a node");
        sim.crash(offline_node);
        sim.run(2_000);
        let online_node = (0..4).find(|&node| node != offline_node).expect("there are four");
        delete(&mut sim, online_node, &item_key, context);
        sim.run(wait_ms);
        assert!(
            replica_count(&sim, &item_key) >= 3,
            "tombstone collected while a primary was down"
        );
        sim.start(offline_node);
        let is_purged = sim.run_until(WAIT_TIMEOUT_MS, |sim| replica_count(sim, &item_key) == 0);
        assert!(is_purged, "{} nodes still have the row", replica_count(&sim, &item_key));
        sim.run(10_000);
        assert_eq!(replica_count(&sim, &item_key), 0, "the deleted item reappeared");
    }
}

/// A hint for the old value is delivered after the item was deleted and recreated. Only the new
/// value may survive.
#[test]
fn late_hint_does_not_resurrect_deleted_value() {
    let mut sim = start_cluster(8, 4, FAST_REPAIR);
    let item_key = key(1);
    let primaries: Vec<usize> = sim.preference_list(RAW_TABLE, &item_key)[..3]
        .iter()
        .filter_map(|primary| (0..4).find(|&node| sim.node_id(node) == *primary))
        .collect();
    let fallback = (0..4).find(|node| !primaries.contains(node)).expect("a fourth");
    // Isolate the third primary, so that the fallback node stores a hint for it.
    for node in 0..4 {
        sim.cut_link(node, primaries[2]);
        sim.cut_link(primaries[2], node);
    }
    sim.run(3_000);
    let context = put(&mut sim, primaries[0], &item_key, "old");
    sim.run(500);
    assert!(sim.has_row(fallback, RAW_TABLE, &item_key));
    // Reconnect the primary and isolate the fallback node instead.
    sim.restore_links();
    for node in 0..4 {
        sim.cut_link(node, fallback);
        sim.cut_link(fallback, node);
    }
    sim.run(3_000);
    delete(&mut sim, primaries[0], &item_key, context);
    sim.run(30_000);
    assert!(replica_count(&sim, &item_key) >= 3, "tombstone collected despite a pending hint");
    put(&mut sim, primaries[1], &item_key, "new");
    sim.restore_links();
    sim.run(3_000);
    wait_for_convergence(&mut sim);
    let stored_values = sibling_values(&sim.stored_state(primaries[0], RAW_TABLE, &item_key));
    assert_eq!(stored_values, ["new"]);
}
