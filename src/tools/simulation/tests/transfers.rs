//! Transfers of whole partitions: their rate, their status, and what an interruption costs.

mod large_rows;
mod storage_order;

use bytes::Bytes;
use kinfold_causality::context::ContextLimits;
use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_protocol::anti_entropy::AntiEntropyRequest;
use kinfold_protocol::effect::{Input, StoreRequest};
use kinfold_protocol::jobs::JobStatus;
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::message::{Message, MessageId};
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_protocol::rpc::PeerRequest;

use super::maintenance_costs::{row_count, single_version};
use super::repair::key;
use crate::disk::execute_sync;
use crate::{FAST_REPAIR, NO_REPAIR, RAW_TABLE, SimSettings, Simulation};

const TIMEOUT_MS: u64 = 120_000;
const ITEMS: usize = 4_000;
const VALUE: Bytes = Bytes::from_static(&[b'x'; 5_000]);
/// At this rate, all items take 20 seconds.
const BYTES_PER_SECOND: u64 = 1_000_000;

/// Returns three nodes that each have all items.
fn filled_cluster(seed: u64, partitions: u32, repair: RepairSettings) -> Simulation {
    let settings = SimSettings {
        partitions,
        repair,
        delay_max_ms: [1, 5, 20][seed as usize % 3],
        ..SimSettings::fault_free(3)
    };
    let mut sim = Simulation::new(seed, settings);
    assert!(sim.run_until(TIMEOUT_MS, Simulation::is_stable));
    for index in 0..ITEMS {
        let (partition, key) = sim.locate_item(RAW_TABLE, &key(index)).expect("a ring");
        let request = StoreRequest::sync(
            partition,
            key,
            single_version(VALUE, None),
            ContextLimits::new(20),
            vec![],
        );
        for node in &sim.nodes {
            execute_sync(node.disk.memory(), request.clone()).expect("the row is stored");
        }
    }
    (0..3).for_each(|node| sim.crash(node));
    (0..3).for_each(|node| sim.start(node));
    assert!(sim.run_until(TIMEOUT_MS, Simulation::is_stable));
    sim.run(3_000);
    sim.nodes.iter_mut().for_each(|node| node.disk.bulk_rows_read = 0);
    sim
}

/// Returns a cluster whose node n2 is rebuilding at a limited rate, and has this many items so far.
fn rebuilding_cluster(seed: u64, partitions: u32, item_count: usize) -> Simulation {
    let repair = RepairSettings { transfer_bytes_per_second: BYTES_PER_SECOND, ..FAST_REPAIR };
    let mut sim = filled_cluster(seed, partitions, repair);
    sim.lose_disk(2);
    sim.start(2);
    run_until_row_count(&mut sim, 2, |count| count >= item_count);
    sim
}

/// Runs until the number of a node's rows meets the condition. Returns the elapsed milliseconds.
#[track_caller]
fn run_until_row_count(sim: &mut Simulation, node: usize, is_met: impl Fn(usize) -> bool) -> u64 {
    let mut elapsed_ms = 0;
    while !is_met(row_count(sim, node)) {
        assert!(elapsed_ms < TIMEOUT_MS, "n{node} has {} rows", row_count(sim, node));
        sim.run(100);
        elapsed_ms += 100;
    }
    elapsed_ms
}

fn rows_read(sim: &Simulation) -> usize {
    sim.nodes.iter().map(|node| node.disk.bulk_rows_read).sum()
}

fn rebuild_status(sim: &Simulation) -> Option<JobStatus> {
    sim.machine(2).expect("n2 is up").rebuild_status()
}

#[test]
fn rebuild_keeps_to_the_rate_and_reads_each_row_once() {
    for (seed, partitions) in [(0, 1), (1, 4), (2, 16)] {
        let mut sim = rebuilding_cluster(seed, partitions, ITEMS / 4);
        let elapsed_ms = run_until_row_count(&mut sim, 2, |count| count == ITEMS);
        assert!((14_000..20_000).contains(&elapsed_ms), "{partitions}: {elapsed_ms} ms");
        sim.run(5_000);
        assert!(rows_read(&sim) < ITEMS * 11 / 10, "{partitions}: {} rows", rows_read(&sim));
        assert_eq!(sim.violation, None);
    }
}

#[test]
fn status_estimates_the_rest_and_a_new_rate_applies_immediately() {
    let mut sim = rebuilding_cluster(0, 4, ITEMS / 2);
    let status = rebuild_status(&sim).expect("a rebuild");
    let progress = status.progress.expect("bytes");
    assert!((8_500_000..11_500_000).contains(&progress.done), "{status:?}");
    assert!((19_000_000..22_000_000).contains(&progress.total), "{status:?}");
    assert!(matches!(status.remaining_seconds, Some(9..=14)), "{status:?}");

    sim.set_repair_settings(RepairSettings { transfer_bytes_per_second: 0, ..FAST_REPAIR });
    let elapsed_ms = run_until_row_count(&mut sim, 2, |count| count == ITEMS);
    assert!(elapsed_ms < 2_000, "{elapsed_ms} ms");
    sim.run(2_000);
    assert_eq!(rebuild_status(&sim), None);
}

/// Interrupts a rebuild at several points, and checks that few rows are read twice.
fn assert_resumes(interrupt: fn(&mut Simulation)) {
    for (seed, percent) in [(0, 30), (1, 55), (2, 80)] {
        let mut sim = rebuilding_cluster(seed, 1, ITEMS * percent / 100);
        interrupt(&mut sim);
        run_until_row_count(&mut sim, 2, |count| count == ITEMS);
        let rows_served = rows_read(&sim) - sim.nodes[2].disk.bulk_rows_read;
        assert!(
            rows_served < ITEMS * 12 / 10,
            "rows are read twice after {percent}%: {rows_served}"
        );
    }
}

#[test]
fn transfer_resumes_after_a_restart() {
    assert_detects(PlantedBug::PullStartsOver, "rows are read twice", || {
        assert_resumes(|sim| {
            sim.crash(2);
            sim.start(2);
        });
    });
}

#[test]
fn transfer_resumes_from_another_source() {
    assert_detects(PlantedBug::PullStartsOver, "rows are read twice", || {
        assert_resumes(|sim| {
            let source = (0..2).max_by_key(|node| sim.nodes[*node].disk.bulk_rows_read);
            sim.crash(source.expect("two peers"));
        });
    });
}

/// Adds a fourth node to a cluster with four partitions. Returns a node that has begun to delete the
/// rows of a partition which it has lost, and the index of a key in that partition that has no item.
fn join_until_handoff(sim: &mut Simulation) -> (usize, usize) {
    sim.join_node();
    let is_deleting = |sim: &Simulation, node: usize| {
        sim.machine(node).expect("up").counters().misplaced_rows_moved > 0
    };
    assert!(sim.run_until(TIMEOUT_MS, |sim| (0..3).any(|node| is_deleting(sim, node))));
    let node = (0..3).find(|node| is_deleting(sim, *node)).expect("a node");
    let is_misplaced = |index: &usize| {
        !sim.preference_list(RAW_TABLE, &key(*index))[..3].contains(&sim.node_id(node))
    };
    // This key follows all others, so the running handoff lists it.
    (node, (9_990..).find(is_misplaced).expect("a key"))
}

#[test]
fn handoff_reads_each_row_once_per_primary() {
    let mut sim = filled_cluster(0, 4, NO_REPAIR);
    join_until_handoff(&mut sim);
    sim.run(10_000);
    assert_eq!((0..4).map(|node| row_count(&sim, node)).sum::<usize>(), 3 * ITEMS);
    // Each moved row is read for the new node, listed for its deletion, and verified three times.
    let moved_rows = row_count(&sim, 3);
    assert!(rows_read(&sim) <= moved_rows * 51 / 10, "{} for {moved_rows}", rows_read(&sim));
}

#[test]
fn row_that_arrives_during_a_handoff_reaches_the_primaries() {
    assert_detects(PlantedBug::HandoffTrustsMerkleTree, "a primary lacks the row", || {
        let mut sim = filled_cluster(0, 4, NO_REPAIR);
        let limits = Limits::PRODUCTION.with(Limit::LeafScanRows, 50);
        with_limits(limits, || {
            let (node, index) = join_until_handoff(&mut sim);
            let (partition, item) = sim.locate_item(RAW_TABLE, &key(index)).expect("a ring");
            let rows = vec![(item, single_version(VALUE, None))];
            let request =
                PeerRequest::AntiEntropy(AntiEntropyRequest::PushRows { partition, rows });
            let message = Message::PeerRequest { id: MessageId(1), request: request.into() };
            sim.step(node, Input::Peer { from: sim.node_id(3), message });
            sim.run(10_000);
            let holders = (0..4).filter(|node| sim.has_row(*node, RAW_TABLE, &key(index)));
            assert!(holders.eq((0..4).filter(|other| *other != node)), "a primary lacks the row");
        });
    });
}
