//! Counts the rows that background work reads. The count must depend on what has changed, and not on
//! what else is stored. Also counts the pages that removals write.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::Expiry;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::CatalogChange;
use kinfold_protocol::effect::StoreRequest;
use kinfold_protocol::machine::{Counters, RepairSettings};
use kinfold_protocol::message::ItemRequest;
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_store::memory::file_for_partition;

use super::repair::key;
use crate::client_requests::put_text;
use crate::disk::execute_sync;
use crate::tables::UNION_TABLE;
use crate::{RAW_TABLE, SimSettings, Simulation};

const PARTITIONS: u32 = 4;
/// Number of items that the work concerns.
const AFFECTED_ITEMS: usize = 40;
/// Number of other items. Each bucket has about 30 of them.
const OTHER_ITEMS: usize = 2_000;
const MINUTE_MS: u64 = 60_000;

/// Runs a test on three nodes with production intervals, narrow trees and small buffers.
fn with_cluster(test: impl FnOnce(&mut Simulation)) {
    let limits = Limits::PRODUCTION.with(Limit::TreeWidth, 16).with(Limit::BufferedLeaves, 32);
    with_limits(limits, || {
        let repair = RepairSettings { tombstone_grace_ms: MINUTE_MS, ..RepairSettings::default() };
        let settings = SimSettings { partitions: PARTITIONS, repair, ..SimSettings::fault_free(3) };
        let mut sim = Simulation::new(1, settings);
        assert!(sim.run_until(MINUTE_MS, Simulation::is_stable));
        test(&mut sim);
        assert_eq!(sim.violation, None);
    });
}

/// Returns the state of an item that some other node has written once.
pub(super) fn single_version(value: Bytes, expires_at_us: Option<u64>) -> SiblingSet {
    let dot = Dot { actor: Actor { node: NodeId(77), epoch: Epoch(7) }, counter: 1 };
    let expires = expires_at_us.map(|at_us| Expiry::new(Some(at_us), 0));
    let version = Version { expires, ..Version::new(Some(value), "a/b".into(), 5) };
    SiblingSet::delta(&Context::new(), dot, version)
}

fn store_row(
    sim: &Simulation,
    node: usize,
    (partition, key): (Partition, ItemKey),
    expires_at_us: Option<u64>,
) {
    let set = single_version(Bytes::from_static(b"x"), expires_at_us);
    let request = StoreRequest::sync(partition, key, set, ContextLimits::new(20), vec![]);
    execute_sync(sim.nodes[node].disk.memory(), request).expect("the in-memory store cannot fail");
}

/// Writes items directly to the stores of `nodes`, whose trees lack them until they restart.
fn store_items(
    sim: &Simulation,
    nodes: &[usize],
    (table, indexes): (&str, std::ops::Range<usize>),
    expires_at_us: Option<u64>,
) {
    for index in indexes {
        let item = sim.locate_item(table, &key(index)).expect("a table and a ring");
        nodes.iter().for_each(|node| store_row(sim, *node, item.clone(), expires_at_us));
    }
}

/// Adds the unrelated items, and restarts all nodes.
fn fill_and_restart(sim: &mut Simulation) {
    store_items(sim, &[0, 1, 2], (RAW_TABLE, AFFECTED_ITEMS..AFFECTED_ITEMS + OTHER_ITEMS), None);
    (0..3).for_each(|node| sim.crash(node));
    take_rows_read(sim);
    (0..3).for_each(|node| sim.start(node));
    let has_trees = |sim: &Simulation| {
        (0..3).all(|node| sim.machine(node).is_some_and(|machine| machine.trees().all_built()))
    };
    assert!(sim.run_until(MINUTE_MS, has_trees));
    let rows_read = take_rows_read(sim);
    assert!(rows_read < OTHER_ITEMS / 10, "a restart read {rows_read} rows");
}

/// Returns the most rows that any node has read since the last call.
fn take_rows_read(sim: &mut Simulation) -> usize {
    let counts = sim.nodes.iter_mut().map(|node| std::mem::take(&mut node.disk.bulk_rows_read));
    counts.max().unwrap_or_default()
}

fn total(sim: &Simulation, counter: impl Fn(Counters) -> u64) -> usize {
    (0..3).map(|node| counter(sim.machine(node).expect("up").counters()) as usize).sum()
}

pub(super) fn row_count(sim: &Simulation, node: usize) -> usize {
    sim.nodes[node].disk.memory().rows().len()
}

#[test]
fn expiry_and_purge_after_a_restart_read_only_their_rows() {
    with_cluster(|sim| {
        let expires_at_us = sim.now(0).wall_us + 30_000_000;
        store_items(sim, &[0, 1, 2], (RAW_TABLE, 0..AFFECTED_ITEMS), Some(expires_at_us));
        fill_and_restart(sim);
        let is_removed =
            |sim: &Simulation| total(sim, |counters| counters.expired_removed) == AFFECTED_ITEMS;
        assert!(sim.run_until(45_000, is_removed), "not removed within 15 seconds of the expiry");
        let is_purged = |sim: &Simulation| {
            total(sim, |counters| counters.tombstones_purged) == 3 * AFFECTED_ITEMS
        };
        assert!(sim.run_until(3 * MINUTE_MS, is_purged));
        // One vote for the expiry and three for the purge, each after a sweep.
        let rows_read = take_rows_read(sim);
        assert!(rows_read <= 8 * AFFECTED_ITEMS, "{rows_read} rows");
        assert_eq!(row_count(sim, 0), OTHER_ITEMS);
    });
}

#[test]
fn repair_reads_a_few_rows_per_difference() {
    with_cluster(|sim| {
        store_items(sim, &[0, 1], (RAW_TABLE, 0..AFFECTED_ITEMS), None);
        fill_and_restart(sim);
        sim.run(MINUTE_MS + 5_000);
        assert_eq!(row_count(sim, 2), AFFECTED_ITEMS + OTHER_ITEMS);
        let rows_read = take_rows_read(sim);
        assert!(rows_read <= 8 * AFFECTED_ITEMS, "{rows_read} rows");
    });
}

#[test]
fn healthy_replicas_under_writes_compare_almost_no_rows() {
    let repair = RepairSettings { anti_entropy_interval_ms: 2_000, ..RepairSettings::default() };
    let sim = &mut Simulation::new(
        1,
        SimSettings {
            partitions: 1,
            repair,
            delay_max_ms: 8,
            max_commit_latency_ms: 20,
            ..SimSettings::fault_free(3)
        },
    );
    assert!(sim.run_until(MINUTE_MS, Simulation::is_stable));
    for index in 0..2_000 {
        let operation = put_text(Context::new(), format!("{index}").into());
        sim.send_request(index % 3, RAW_TABLE, &key(index), |request| ItemRequest {
            operation,
            ..request
        });
        sim.run(8);
    }
    assert!(total(sim, |counters| counters.trees_differing) > 0, "no write was in flight");
    assert_eq!(total(sim, |counters| counters.leaves_compared), 0);
}

#[test]
fn dropping_a_table_reads_only_its_rows_and_keeps_those_of_unknown_tables() {
    with_cluster(|sim| {
        let unknown_item =
            (Partition(0), ItemKey::new(TableId::from_name("unknown", 1), b"k", None));
        store_row(sim, 0, unknown_item, None);
        store_items(sim, &[0, 1, 2], (UNION_TABLE, 0..AFFECTED_ITEMS), None);
        let dropped_item = sim.locate_item(UNION_TABLE, &key(0)).expect("a table and a ring");
        fill_and_restart(sim);
        // The end of a scrub loads all trees again.
        assert!(sim.run_until(MINUTE_MS, |sim| total(sim, |counters| counters.scrub_passes) == 3));
        sim.run(1_000);
        let loaded_partitions = total(sim, |counters| counters.partitions_scrubbed);

        sim.publish(0, CatalogChange::DeleteTable { name: UNION_TABLE.into() }, MINUTE_MS);
        sim.run(3_000);
        assert_eq!([0, 1, 2].map(|node| row_count(sim, node) - OTHER_ITEMS), [1, 0, 0]);
        let rows_read = take_rows_read(sim);
        assert!(rows_read <= 2 * AFFECTED_ITEMS + PARTITIONS as usize, "{rows_read} rows");
        assert_eq!(total(sim, |counters| counters.partitions_scrubbed), loaded_partitions);
        assert_eq!(total(sim, |counters| counters.partitions_without_trees), 0);

        // A restart finishes an interrupted drop.
        store_row(sim, 1, dropped_item, None);
        sim.crash(1);
        sim.start(1);
        sim.run(3_000);
        assert_eq!(row_count(sim, 1), OTHER_ITEMS);
    });
}

/// Number of items in the tests that count pages.
const REMOVED_ITEMS: usize = 4_000;
const ROWS_PER_PAGE: usize = 16;

/// Stores items with these expiry times on three nodes, and calls `remove`. Returns the pages that the
/// last node has rewritten, if the writes that a file gets in one millisecond share a commit.
fn count_rewritten_pages(
    expires_in_us: impl Fn(usize) -> Option<u64>,
    remove: impl FnOnce(&mut Simulation),
) -> usize {
    let sim =
        &mut Simulation::new(1, SimSettings { partitions: 128, ..SimSettings::fault_free(3) });
    assert!(sim.run_until(MINUTE_MS, Simulation::is_stable));
    let (mut pages, mut row_counts) = (BTreeMap::new(), BTreeMap::<u32, usize>::new());
    for index in 0..REMOVED_ITEMS {
        let expires_at_us = expires_in_us(index).map(|us| sim.now(0).wall_us + us);
        store_items(sim, &[0, 1, 2], (RAW_TABLE, index..index + 1), expires_at_us);
        let (partition, key) = sim.locate_item(RAW_TABLE, &key(index)).expect("a table and a ring");
        let row_count = row_counts.entry(file_for_partition(partition)).or_default();
        pages.insert(key, *row_count / ROWS_PER_PAGE);
        *row_count += 1;
    }
    (0..3).for_each(|node| sim.crash(node));
    (0..3).for_each(|node| sim.start(node));
    sim.run(10_000);

    sim.nodes[2].disk.bulk_writes = Some(Vec::new());
    remove(sim);
    assert_eq!(sim.violation, None);
    let writes = sim.nodes[2].disk.bulk_writes.take().expect("writes are recorded");
    assert!(writes.len() >= REMOVED_ITEMS, "only {} rows were written", writes.len());
    let page_writes =
        writes.iter().map(|(ms, partition, key)| (ms, file_for_partition(*partition), pages[key]));
    page_writes.collect::<BTreeSet<_>>().len()
}

#[test]
fn dropping_a_table_rewrites_each_page_about_once() {
    assert_detects(PlantedBug::RemovalByPartition, "pages were rewritten", || {
        let page_count = count_rewritten_pages(
            |_| None,
            |sim| {
                sim.publish(0, CatalogChange::DeleteTable { name: RAW_TABLE.into() }, MINUTE_MS);
                assert!(sim.run_until(MINUTE_MS, |sim| row_count(sim, 2) == 0));
            },
        );
        let max_count = REMOVED_ITEMS / ROWS_PER_PAGE * 5 / 4;
        assert!(page_count <= max_count, "{page_count} pages were rewritten");
    });
}

#[test]
fn expiry_rewrites_each_page_about_once_per_coordinator() {
    // The items expire all at once, or one after another for 80 seconds.
    for interval_us in [0, 20_000] {
        assert_detects(PlantedBug::RemovalByPartition, "pages were rewritten", || {
            let expires_in_us = |index: usize| 20_000_000 + index as u64 * interval_us;
            let page_count = count_rewritten_pages(
                |index| Some(expires_in_us(index)),
                |sim| {
                    // Ten seconds have passed, and the last removal may take fifteen.
                    sim.run(expires_in_us(REMOVED_ITEMS) / 1_000 + 5_000);
                    assert_eq!(total(sim, |counters| counters.expired_removed), REMOVED_ITEMS);
                },
            );
            let max_count = REMOVED_ITEMS / ROWS_PER_PAGE * if interval_us == 0 { 4 } else { 8 };
            assert!(page_count <= max_count, "{page_count} pages were rewritten");
        });
    }
}
