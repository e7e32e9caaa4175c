//! Corrupt rows, lost disks and full disks: intact data survives, and real losses are reported.

use std::ops::Range;

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_cluster::catalog::{CatalogChange, QuorumSize, TableDefinition};
use kinfold_protocol::data_loss::{DataLoss, MAX_LISTED_ITEMS};
use kinfold_protocol::effect::StoreRequest;
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_protocol::storage_reports::{StorageReport, StorageReportRequest};
use kinfold_strict::planted_bugs::PlantedBug as StrictBug;

use super::maintenance_costs::{row_count, single_version};
use super::repair::key;
use crate::client_requests::put_text;
use crate::disk::execute_sync;
use crate::{FAST_REPAIR, NO_REPAIR, RAW_TABLE, SimSettings, Simulation};

const TIMEOUT_MS: u64 = 120_000;
const ITEMS: usize = 120;
const VALUE: Bytes = Bytes::from_static(b"value");

fn wait_until(sim: &mut Simulation, goal: &str, is_done: impl Fn(&Simulation) -> bool) {
    assert!(
        sim.run_until(TIMEOUT_MS, is_done),
        "timed out waiting until {goal}: {:?}",
        sim.instability_reason()
    );
}

fn set_n(sim: &mut Simulation, n: u32) {
    set_n_and_w(sim, n, 1);
}

fn set_n_and_w(sim: &mut Simulation, n: u32, w: u32) {
    let table = sim.machine(0).expect("up").tables()[RAW_TABLE].clone();
    let (r, w) = (QuorumSize::Count(1), QuorumSize::Count(w));
    let definition = TableDefinition { n, r, w, ..table.definition.clone() };
    let base = Some(Box::new(table.definition.clone()));
    let change =
        CatalogChange::SetTable { name: RAW_TABLE.into(), definition, base, file_edit: None };
    sim.publish(0, change, TIMEOUT_MS);
    sim.run(10_000);
    wait_until(sim, "the new n is in effect", Simulation::is_stable);
}

/// Returns a cluster whose table has `n` replicas of each item.
fn cluster(nodes: usize, n: u32, repair: RepairSettings, expires_in_us: Option<u64>) -> Simulation {
    let settings = SimSettings { partitions: 8, repair, ..SimSettings::fault_free(nodes) };
    let mut sim = Simulation::new(1, settings);
    wait_until(&mut sim, "the cluster is stable", Simulation::is_stable);
    set_n(&mut sim, n);
    let expires_at_us = expires_in_us.map(|ttl_us| sim.now(0).wall_us + ttl_us);
    for index in 0..ITEMS {
        let (partition, key) = sim.locate_item(RAW_TABLE, &key(index)).expect("a ring");
        let request = StoreRequest::sync(
            partition,
            key,
            single_version(VALUE, expires_at_us),
            ContextLimits::new(20),
            vec![],
        );
        for node in ranked_nodes(&sim, index).into_iter().take(n as usize) {
            execute_sync(sim.nodes[node].disk.memory(), request.clone())
                .expect("the row is stored");
        }
    }
    restart(&mut sim, 0..nodes);
    sim
}

fn restart(sim: &mut Simulation, nodes: Range<usize>) {
    nodes.clone().for_each(|node| sim.crash(node));
    nodes.for_each(|node| sim.start(node));
    sim.run(10_000);
}

/// Returns the nodes in the order of an item's preference list.
fn ranked_nodes(sim: &Simulation, index: usize) -> Vec<usize> {
    let position = |id| (0..sim.len()).find(|node| sim.node_id(*node) == id).expect("a node");
    sim.preference_list(RAW_TABLE, &key(index)).into_iter().map(position).collect()
}

fn send(sim: &mut Simulation, node: usize, index: usize, operation: ItemOperation) -> Response {
    let id = sim.send_request(node, RAW_TABLE, &key(index), |request| ItemRequest {
        operation,
        r: 1,
        w: 1,
        ..request
    });
    wait_until(sim, "the response arrives", |sim| sim.responses.contains_key(&id));
    sim.responses.remove(&id).expect("a response")
}

fn has_value(sim: &mut Simulation, node: usize, index: usize) -> bool {
    let response = send(sim, node, index, ItemOperation::Get { raw: true });
    matches!(response, Response::Siblings { set, .. } if set.has_versions())
}

pub(super) fn report(sim: &mut Simulation, node: usize, acknowledge: bool) -> StorageReport {
    let (now, request) = (sim.now(node), StorageReportRequest { acknowledge });
    let (report, effects) =
        sim.nodes[node].machine.as_mut().expect("up").storage_report(now, &request);
    sim.execute_effects(node, effects);
    report
}

fn losses(sim: &mut Simulation) -> Vec<DataLoss> {
    let losses = sim.members().into_iter().map(|node| report(sim, node, false).loss);
    losses.filter(|loss| !loss.is_empty()).collect()
}

#[test]
fn lowering_n_replaces_corrupt_rows_before_it_deletes_their_copies() {
    assert_detects(PlantedBug::HandoffTrustsMerkleTree, "the corrupt rows are replaced", || {
        let mut sim = cluster(3, 3, NO_REPAIR, None);
        for index in (0..ITEMS).step_by(3) {
            assert!(sim.corrupt_row(ranked_nodes(&sim, index)[0], RAW_TABLE, &key(index)));
        }
        set_n(&mut sim, 1);
        wait_until(&mut sim, "the corrupt rows are replaced", |sim| {
            (0..3).map(|node| row_count(sim, node)).sum::<usize>() == ITEMS
        });
        assert!((0..ITEMS).all(|index| has_value(&mut sim, 0, index)));
        assert_eq!(losses(&mut sim), []);
    });
}

#[test]
fn row_without_intact_copy_is_reported_until_acknowledged_and_can_be_written_again() {
    assert_detects(StrictBug::LostRowKept, "the item cannot be written again", || {
        for (nodes, n) in [(1, 1), (3, 1), (3, 3)] {
            let mut sim = cluster(nodes, n, FAST_REPAIR, None);
            let holders = (0..nodes).filter(|node| sim.corrupt_row(*node, RAW_TABLE, &key(7)));
            assert_eq!(holders.count(), n as usize);
            sim.run(30_000);
            let response = send(&mut sim, 0, 7, put_text(Context::new(), VALUE));
            assert!(
                matches!(response, Response::Written { .. }),
                "the item cannot be written again: {response:?}"
            );

            restart(&mut sim, 0..nodes);
            let items = vec![sim.locate_item(RAW_TABLE, &key(7)).expect("a ring").1];
            let loss = DataLoss { item_count: 1, items, ..DataLoss::default() };
            assert_eq!(losses(&mut sim), vec![loss; n as usize]);
            (0..nodes).for_each(|node| drop(report(&mut sim, node, true)));
            sim.run(1_000);
            restart(&mut sim, 0..nodes);
            assert_eq!(losses(&mut sim), []);
        }
    });
}

#[test]
fn record_of_lost_items_is_bounded() {
    let mut sim = cluster(1, 1, FAST_REPAIR, None);
    (0..ITEMS).for_each(|index| assert!(sim.corrupt_row(0, RAW_TABLE, &key(index))));
    wait_until(&mut sim, "the corrupt row is gone", |sim| {
        sim.nodes[0].disk.memory().corrupt_rows().is_empty()
    });
    let loss = report(&mut sim, 0, false).loss;
    assert_eq!((loss.item_count, loss.items.len()), (ITEMS as u64, MAX_LISTED_ITEMS));
}

#[test]
fn row_is_not_given_up_while_a_replica_is_down() {
    assert_detects(StrictBug::RowGivenUpEarly, "the item was given up", || {
        let mut sim = cluster(3, 3, FAST_REPAIR, None);
        sim.crash(2);
        (0..2).for_each(|node| assert!(sim.corrupt_row(node, RAW_TABLE, &key(7))));
        sim.run(30_000);
        sim.start(2);
        wait_until(&mut sim, "the replicas agree", |sim| {
            sim.is_stable() && sim.divergence_reason().is_none()
        });
        assert!(has_value(&mut sim, 0, 7));
        assert_eq!(losses(&mut sim), [], "the item was given up");
    });
}

#[test]
fn lost_disk_is_reported_only_for_tables_whose_writes_may_have_no_other_copy() {
    for (n, w, is_replaced) in
        [(1, 1, true), (1, 1, false), (2, 1, true), (2, 2, true), (2, 2, false)]
    {
        let mut sim = cluster(4, n, FAST_REPAIR, None);
        set_n_and_w(&mut sim, n, w);
        if is_replaced {
            sim.crash(2);
            sim.wipe_disk(2);
            sim.start(2);
        } else {
            sim.fail_permanently(2);
        }
        sim.run(60_000);
        wait_until(&mut sim, "the cluster is stable", Simulation::is_stable);
        let table = sim.machine(0).expect("up").tables()[RAW_TABLE].id;
        let losses = losses(&mut sim);
        assert_eq!(losses.is_empty(), w > 1, "{losses:?}");
        assert!(losses.iter().all(|loss| loss.tables == [table].into()), "{losses:?}");
    }
}

#[test]
fn old_snapshot_starts_and_keeps_the_items_that_have_no_other_replica() {
    let mut sim = cluster(3, 1, FAST_REPAIR, None);
    sim.nodes[2].disk.save_image();
    restart(&mut sim, 2..3);
    sim.run(3 * FAST_REPAIR.tombstone_grace_ms);
    sim.crash(2);
    sim.nodes[2].disk.restore(0);
    sim.start(2);
    wait_until(&mut sim, "the cluster is stable", Simulation::is_stable);
    assert!((0..ITEMS).all(|index| has_value(&mut sim, 0, index)));
    assert_eq!(losses(&mut sim).len(), 1, "any later writes are lost");
}

/// Fills the disk of n2, which then misses some writes.
fn fill_disk(sim: &mut Simulation, lacks_index: bool) {
    (sim.nodes[2].disk.has_only_reserve, sim.nodes[2].disk.lacks_index) = (true, lacks_index);
    restart(sim, 2..3);
    (ITEMS..ITEMS + 40)
        .for_each(|index| drop(send(sim, 0, index, put_text(Context::new(), VALUE))));
    assert!(!(ITEMS..ITEMS + 40).any(|index| sim.has_row(2, RAW_TABLE, &key(index))));
}

#[test]
fn node_joins_and_takes_rows_from_a_full_disk() {
    assert_detects(PlantedBug::RebuildWaitsForFullSource, "the new node joins", || {
        for (n, lacks_index) in
            [(3, false), (3, true), (2, false), (2, true), (1, false), (1, true)]
        {
            let mut sim = cluster(3, n, FAST_REPAIR, None);
            fill_disk(&mut sim, lacks_index);
            let (rows_before, new_node) = (row_count(&sim, 2), sim.join_node());
            // The new node first receives the rows that the full one lacks.
            sim.cut_link(new_node, 2);
            sim.run(10_000);
            sim.restore_links();
            wait_until(&mut sim, "the new node joins", |sim| {
                let is_ready = sim.machine(new_node).is_some_and(|node| node.readiness().is_ok());
                is_ready && sim.machine(0).expect("up").write_rings().len() == 1
            });
            sim.run(30_000);
            let is_misplaced = |index| {
                sim.has_row(2, RAW_TABLE, &key(index))
                    && !ranked_nodes(&sim, index)[..n as usize].contains(&2)
            };
            assert!(!(0..ITEMS).any(is_misplaced), "n = {n}");
            assert!(n < 3 || row_count(&sim, 2) < rows_before);
            assert!((0..ITEMS).all(|index| has_value(&mut sim, new_node, index)), "n = {n}");
        }
    });
}

/// No write has failed yet, so the first layout of the join still assigns rows to the full node.
#[test]
fn join_finishes_whichever_node_turns_out_to_be_full() {
    for (n, full_node) in [1, 2].into_iter().flat_map(|n| [(n, 0), (n, 1), (n, 2)]) {
        let mut sim = cluster(3, n, FAST_REPAIR, None);
        sim.nodes[full_node].disk.has_only_reserve = true;
        let new_node = sim.join_node();
        wait_until(&mut sim, "the cluster is stable", Simulation::is_stable);
        let version = |sim: &Simulation| sim.machine(0)?.ring().map(|ring| ring.layout().version());
        let version_after_join = version(&sim);
        sim.run(60_000);
        assert_eq!(version(&sim), version_after_join, "n = {n}, n{full_node} is full");
        assert!((0..ITEMS).all(|index| has_value(&mut sim, new_node, index)), "n = {n}");
    }
}

#[test]
fn node_with_a_full_disk_is_decommissioned() {
    for n in [1, 2, 3] {
        let mut sim = cluster(3, n, FAST_REPAIR, None);
        fill_disk(&mut sim, false);
        sim.join_node();
        sim.run(10_000);
        assert!(sim.leave(2));
        wait_until(&mut sim, "the node has left", |sim| sim.is_removed(2));
        assert!((0..ITEMS).all(|index| has_value(&mut sim, 0, index)), "n = {n}");
        assert_eq!(losses(&mut sim), []);
    }
}

#[test]
fn items_expire_and_are_purged_without_a_leaf_index() {
    assert_detects(PlantedBug::SweepsNeedLeafIndex, "the expired items are purged", || {
        for (nodes, n) in [(1, 1), (3, 3)] {
            let mut sim = cluster(nodes, n, FAST_REPAIR, Some(40_000_000));
            for node in &mut sim.nodes {
                (node.disk.has_only_reserve, node.disk.lacks_index) = (true, true);
            }
            restart(&mut sim, 0..nodes);
            let status = report(&mut sim, 0, false);
            assert_eq!((status.partitions_without_index, status.is_disk_full), (8, true));
            assert!(has_value(&mut sim, 0, 7));
            wait_until(&mut sim, "the expired items are purged", |sim| {
                (0..nodes).all(|node| row_count(sim, node) == 0)
            });
        }
    });
}
