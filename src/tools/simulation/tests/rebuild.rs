//! Scripted rebuilds of nodes whose config files declare no tables.
//!
//! Anti-entropy is off and items are not read, because either would hide a skipped transfer. Like an
//! operator, the scenarios proceed as soon as a node's status allows it.

use std::rc::Rc;

use kinfold_base::clock::SeededRng;
use kinfold_causality::context::Context;
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_cluster::catalog::{CatalogChange, Digest, ModuleInfo, ModuleKind, TableDefinition};
use kinfold_cluster::planted_bugs::PlantedBug;
use kinfold_protocol::machine::Machine;
use kinfold_protocol::message::{ItemRequest, Response};
use kinfold_protocol::planted_bugs::PlantedBug as ProtocolBug;

use super::repair::key;
use crate::client_requests::put_text;
use crate::module_runner::Scenario;
use crate::setup::{Setup, TableSource};
use crate::tables::module_info;
use crate::{SimSettings, Simulation};

/// Timeout for every wait in these tests, in simulated time.
const TIMEOUT_MS: u64 = 120_000;
/// Enough time for failure detection, and for any transfer that is possible.
const SETTLE_MS: u64 = 10_000;
const TABLE: &str = "orders";
const ITEM_COUNT: usize = 24;

fn settings(node_count: usize) -> SimSettings {
    SimSettings {
        setup: Setup { table_source: TableSource::Api, ..Setup::default() },
        delay_max_ms: 20,
        ..SimSettings::fault_free(node_count)
    }
}

fn start_cluster(seed: u64, settings: SimSettings) -> Simulation {
    let mut scenario = Scenario::default();
    if settings.setup.table_source == TableSource::Api {
        scenario.define_tables = Rc::new(|_| ());
    }
    let mut sim = Simulation::with_scenario(seed, settings, scenario);
    assert!(sim.run_until(TIMEOUT_MS, Simulation::is_stable));
    sim
}

fn machine(sim: &Simulation, node: usize) -> &Machine {
    sim.machine(node).expect("the node is up")
}

fn is_ready(sim: &Simulation, node: usize) -> bool {
    machine(sim, node).traffic_readiness().is_ok()
}

fn is_healthy(sim: &Simulation, node: usize) -> bool {
    is_ready(sim, node) && machine(sim, node).under_replicated_partition_count() == 0
}

fn set_table(sim: &mut Simulation, n: u32) {
    let definition = TableDefinition { n, ..TableDefinition::default() };
    let base = machine(sim, 0).catalog().table(TABLE).cloned().map(Box::new);
    publish(sim, CatalogChange::SetTable { name: TABLE.into(), definition, base, file_edit: None });
}

fn publish(sim: &mut Simulation, change: CatalogChange) {
    let id = sim.publish(0, change, SETTLE_MS);
    assert!(sim.run_until(TIMEOUT_MS, |sim| sim.publish_outcomes.contains_key(&id)));
    assert!(sim.publish_outcomes[&id].is_ok(), "{:?}", sim.publish_outcomes[&id]);
}

/// Sends one request per item to `node`, all at once, and returns the responses.
fn request_items(
    sim: &mut Simulation,
    node: usize,
    customize: impl Fn(ItemRequest) -> ItemRequest,
) -> Vec<Response> {
    let ids: Vec<_> = (0..ITEM_COUNT)
        .map(|index| sim.send_request(node, TABLE, &key(index), &customize))
        .collect();
    assert!(sim.run_until(TIMEOUT_MS, |sim| ids.iter().all(|id| sim.responses.contains_key(id))));
    ids.iter().filter_map(|id| sim.responses.remove(id)).collect()
}

fn write_items(sim: &mut Simulation, node: usize, w: u32) {
    let responses = request_items(sim, node, |request| {
        let operation = put_text(Context::new(), request.key.as_bytes().to_vec().into());
        ItemRequest { operation, w, ..request }
    });
    for response in responses {
        assert!(matches!(response, Response::Written { .. }), "{response:?}");
    }
}

#[track_caller]
fn assert_no_item_is_absent(sim: &mut Simulation, node: usize) {
    for response in request_items(sim, node, |request| ItemRequest { r: 1, ..request }) {
        assert!(!matches!(response, Response::Absent { .. }), "n{node} denies that an item exists");
    }
}

/// Asserts that `node` stores each item for which it is among the `n` primaries.
#[track_caller]
fn assert_has_items(sim: &Simulation, node: usize, n: usize) {
    for index in 0..ITEM_COUNT {
        let is_primary = sim.preference_list(TABLE, &key(index))[..n].contains(&sim.node_id(node));
        assert!(!is_primary || sim.has_row(node, TABLE, &key(index)), "n{node} lacks item {index}");
    }
}

fn replace_disk(sim: &mut Simulation, node: usize) {
    sim.lose_disk(node);
    sim.start(node);
}

fn replace_every_disk(seed: u64) {
    let mut rng = SeededRng::from_seed(seed);
    let mut choose = |options: &[u64]| options[rng.next_u64() as usize % options.len()];
    let node_count = choose(&[3, 4, 5]) as usize;
    let n = node_count.min(choose(&[2, 3, 4]) as usize);
    let settings = SimSettings {
        partitions: choose(&[4, 16]) as u32,
        delay_max_ms: choose(&[1, 5, 20, 60]),
        gossip_interval_ms: choose(&[200, 1_000]),
        setup: if choose(&[0, 1, 2]) == 0 { Setup::default() } else { settings(node_count).setup },
        ..settings(node_count)
    };
    let mut sim = start_cluster(seed, settings);
    set_table(&mut sim, n as u32);
    write_items(&mut sim, 0, n as u32);
    sim.run(1_000);
    for node in (0..node_count).rev() {
        replace_disk(&mut sim, node);
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_ready(sim, node)), "seed {seed}");
        assert_has_items(&sim, node, n);
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_healthy(sim, node)), "seed {seed}");
    }
    assert_eq!(sim.violation, None, "seed {seed}");
}

#[test]
fn replacing_every_disk_in_turn_loses_no_item() {
    assert_detects(PlantedBug::RebuildIgnoresLateTables, "lacks item", || {
        (0..16).for_each(replace_every_disk)
    });
}

/// Returns a cluster in which only n0 has the items, and is down. n1 has been wiped along with its
/// hints, and is ready after a rebuild from n2, which missed the writes.
fn rebuild_from_stale_peer(seed: u64, does_peer_know_table: bool) -> Simulation {
    let mut sim = start_cluster(seed, settings(3));
    if does_peer_know_table {
        set_table(&mut sim, 3);
        sim.run(1_000);
    }
    sim.crash(2);
    set_table(&mut sim, 3);
    write_items(&mut sim, 1, 2);
    sim.crash(0);
    replace_disk(&mut sim, 1);
    sim.start(2);
    assert!(sim.run_until(TIMEOUT_MS, |sim| is_ready(sim, 1)));
    assert_eq!(machine(&sim, 1).tables().contains_key(TABLE), does_peer_know_table);
    sim.run(SETTLE_MS);
    sim
}

fn start_n0_until_n1_knows_table(sim: &mut Simulation) {
    sim.start(0);
    assert!(sim.run_until(TIMEOUT_MS, |sim| machine(sim, 1).tables().contains_key(TABLE)));
}

#[test]
fn table_that_arrives_after_readiness_is_fetched_before_the_status_is_healthy() {
    assert_detects(PlantedBug::RebuildIgnoresLateTables, "lacks item", || {
        for seed in 0..4 {
            let mut sim = rebuild_from_stale_peer(seed, false);
            sim.start(0);
            assert!(sim.run_until(TIMEOUT_MS, |sim| (0..3).any(|node| is_healthy(sim, node))));
            assert_has_items(&sim, 1, 3);
            assert!(sim.run_until(TIMEOUT_MS, |sim| (0..3).all(|node| is_healthy(sim, node))));
            assert_has_items(&sim, 2, 3);
        }
    });
}

#[test]
fn late_table_is_not_read_before_it_is_fetched_even_after_a_restart() {
    assert_detects(PlantedBug::RebuildIgnoresLateTables, "denies that an item exists", || {
        let mut sim = rebuild_from_stale_peer(1, false);
        sim.nodes[0].disk.read_error_percent = 100;
        start_n0_until_n1_knows_table(&mut sim);
        assert_no_item_is_absent(&mut sim, 1);
        sim.run(SETTLE_MS);
        sim.crash(1);
        sim.start(1);
        sim.run(SETTLE_MS);
        assert_no_item_is_absent(&mut sim, 1);
        assert!(!(0..3).any(|node| is_healthy(&sim, node)));

        sim.nodes[0].disk.read_error_percent = 0;
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_healthy(sim, 1)));
        assert_has_items(&sim, 1, 3);
    });
}

#[test]
fn rebuild_syncs_with_a_source_that_returns_even_after_a_restart() {
    assert_detects(ProtocolBug::RebuildForgetsDownSource, "lacks item", || {
        let mut sim = rebuild_from_stale_peer(1, true);
        sim.crash(1);
        sim.start(1);
        sim.run(SETTLE_MS);
        sim.start(0);
        assert!(sim.run_until(TIMEOUT_MS, |sim| (0..3).any(|node| is_healthy(sim, node))));
        assert_has_items(&sim, 1, 3);
    });
}

#[test]
fn two_wiped_nodes_wait_for_the_node_that_has_the_data() {
    assert_detects(ProtocolBug::RebuildTrustsEmptySource, "a wiped node is ready", || {
        let mut sim = start_cluster(1, settings(3));
        set_table(&mut sim, 3);
        write_items(&mut sim, 0, 3);
        sim.nodes[0].disk.read_error_percent = 100;
        (1..3).for_each(|node| replace_disk(&mut sim, node));
        sim.run(SETTLE_MS);
        assert!(!is_healthy(&sim, 0), "n0 counts its empty peers as replicas");
        sim.crash(0);
        sim.run(SETTLE_MS);
        assert!(!is_ready(&sim, 1) && !is_ready(&sim, 2), "a wiped node is ready");

        sim.nodes[0].disk.read_error_percent = 0;
        sim.start(0);
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_healthy(sim, 0)));
        (1..3).for_each(|node| assert_has_items(&sim, node, 3));
    });
}

#[test]
fn new_primaries_fetch_a_table_whose_replication_factor_was_raised() {
    assert_detects(PlantedBug::RebuildIgnoresLateTables, "lacks item", || {
        for reads_items in [false, true] {
            let mut sim = start_cluster(1, settings(4));
            set_table(&mut sim, 1);
            sim.run(1_000);
            write_items(&mut sim, 0, 1);
            set_table(&mut sim, 3);
            if reads_items {
                assert_no_item_is_absent(&mut sim, 0);
            }
            assert!(sim.run_until(TIMEOUT_MS, |sim| (0..4).all(|node| is_healthy(sim, node))));
            (0..4).for_each(|node| assert_has_items(&sim, node, 3));
        }
    });
}

#[test]
fn rebuild_waits_for_each_uploaded_module_unless_it_is_lost() {
    assert_detects(ProtocolBug::RebuildSkipsModules, "a ready node lacks modules", || {
        let mut sim = start_cluster(1, settings(5));
        // Each of the first four versions survives on one node, and the last one is lost.
        let digests = [0, 1, 2, 3, 4].map(|version| Digest::of(&[version]));
        for digest in digests {
            let module =
                ModuleInfo { built_in: false, ..module_info(digest, ModuleKind::Reconciler, "") };
            publish(&mut sim, CatalogChange::SetReconciler { name: "custom".into(), module });
        }
        sim.run(SETTLE_MS);
        for (node, digest) in sim.nodes.iter_mut().zip(digests) {
            node.disk.stored_modules = [digest].into();
        }
        replace_disk(&mut sim, 4);
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_ready(sim, 4)));
        assert_eq!(
            sim.nodes[4].disk.stored_modules,
            digests[..4].iter().copied().collect(),
            "a ready node lacks modules"
        );
    });
}

#[test]
fn rebuild_waits_for_a_built_in_module_only_if_a_table_uses_it() {
    let mut sim = start_cluster(1, settings(3));
    let digest = Digest::of(b"built-in");
    let module = module_info(digest, ModuleKind::Reconciler, "");
    publish(&mut sim, CatalogChange::SetReconciler { name: "built-in".into(), module });
    sim.nodes[2].compile_delay_ms = 3 * SETTLE_MS;
    for is_used in [false, true] {
        let reconciler = is_used.then(|| "built-in".into());
        let definition = TableDefinition { reconciler, ..TableDefinition::default() };
        let name = format!("table-{is_used}").into();
        publish(
            &mut sim,
            CatalogChange::SetTable { name, definition, base: None, file_edit: None },
        );
        replace_disk(&mut sim, 2);
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_ready(sim, 2)));
        assert_eq!(machine(&sim, 2).is_module_loaded(digest), is_used);
    }
}

#[test]
fn creating_a_table_keeps_the_cluster_healthy() {
    let mut sim = start_cluster(1, settings(3));
    sim.run(SETTLE_MS);
    set_table(&mut sim, 2);
    assert!(!sim.run_until(SETTLE_MS, |sim| (0..3).any(|node| !is_healthy(sim, node))));
}

#[test]
fn request_is_not_failed_by_a_coordinator_that_lacks_the_table() {
    let mut sim = start_cluster(1, settings(5));
    // Only n0 knows the table at first, as after an edit of its config file.
    let now = sim.now(0);
    let n0 = sim.nodes[0].machine.as_mut().expect("the node is up");
    let ((), effects) =
        n0.change_catalog(now, |catalog| catalog.set_table(TABLE, TableDefinition::default()));
    sim.execute_effects(0, effects);
    write_items(&mut sim, 0, 2);
}

fn assert_all_items_are_readable(sim: &mut Simulation, node: usize, r: u32) {
    let read = |request| ItemRequest { r, strict_quorum: true, ..request };
    for response in request_items(sim, node, read) {
        assert!(
            matches!(response, Response::Siblings { .. }),
            "n{node} cannot read an item: {response:?}"
        );
    }
}

#[test]
fn reads_use_the_old_primaries_through_restarts_until_the_new_ones_have_the_items() {
    assert_detects(PlantedBug::NewPrimariesReadEarly, "cannot read an item", || {
        let mut sim = start_cluster(1, settings(3));
        set_table(&mut sim, 1);
        sim.run(1_000);
        write_items(&mut sim, 0, 1);
        sim.nodes[2].disk.is_full = true;
        set_table(&mut sim, 3);
        for node in [0, 1] {
            sim.run(SETTLE_MS);
            sim.crash(node);
            sim.start(node);
            sim.run(SETTLE_MS);
            assert_all_items_are_readable(&mut sim, 2, 1);
            assert_all_items_are_readable(&mut sim, node, 3);
            assert!(!is_healthy(&sim, node));
        }
        sim.nodes[2].disk.is_full = false;
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_healthy(sim, 0)));
        (0..3).for_each(|node| assert_has_items(&sim, node, 3));
    });
}

#[test]
fn lowering_n_keeps_the_writes_that_the_remaining_primary_has_missed() {
    assert_detects(PlantedBug::NewPrimariesReadEarly, "cannot read an item", || {
        let mut sim = start_cluster(1, settings(3));
        set_table(&mut sim, 3);
        sim.run(1_000);
        sim.nodes[2].disk.is_full = true;
        write_items(&mut sim, 0, 2);
        set_table(&mut sim, 1);
        sim.run(SETTLE_MS);
        assert_all_items_are_readable(&mut sim, 2, 1);
        sim.nodes[2].disk.is_full = false;
        assert!(sim.run_until(TIMEOUT_MS, |sim| is_healthy(sim, 0)));
        assert_has_items(&sim, 2, 1);
    });
}

#[test]
fn repairs_that_keep_failing_show_on_every_node_until_they_succeed() {
    let mut sim = start_cluster(1, SimSettings { repair: crate::FAST_REPAIR, ..settings(3) });
    set_table(&mut sim, 3);
    sim.run(1_000);
    sim.nodes[2].disk.is_full = true;
    write_items(&mut sim, 0, 2);
    let knows_of_failures = |sim: &Simulation, node| {
        machine(sim, node).membership().members().any(|member| member.failing_repairs > 0)
    };
    assert!(sim.run_until(TIMEOUT_MS, |sim| (0..3).all(|node| knows_of_failures(sim, node))));
    assert!((0..3).all(|node| !is_healthy(&sim, node)));
    assert!((0..3).any(|node| machine(&sim, node).counters().failing_repairs > 0));
    sim.nodes[2].disk.is_full = false;
    assert!(sim.run_until(TIMEOUT_MS, |sim| (0..3).all(|node| is_healthy(sim, node))));
    assert_has_items(&sim, 2, 3);
}
