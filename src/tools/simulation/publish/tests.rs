//! Tests that an acknowledged catalog change survives the loss of any minority of nodes.

use std::collections::BTreeSet;

use kinfold_base::clock::SeededRng;
use kinfold_causality::planted_bugs::assert_found;
use kinfold_cluster::catalog::{
    Catalog, CatalogChangeError, ChangeOutcome, ModuleInfo, ModuleKind, TableDefinition,
};
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, MODULE_IDLE_TIMEOUT_MS, Machine, PublishError};
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_store::Store;

use super::*;
use crate::{NO_REPAIR, SimSettings, Simulation};

mod keys;
mod turns;

const PUBLISH_TIMEOUT_MS: u64 = 10_000;
/// Upper bound on the simulated time that a test waits for a condition.
const WAIT_TIMEOUT_MS: u64 = 60_000;

fn start_cluster(seed: u64, node_count: usize, loss_percent: u64) -> Simulation {
    let settings = SimSettings {
        loss_percent,
        duplication_percent: loss_percent,
        delay_max_ms: 8,
        max_commit_latency_ms: 20,
        repair: NO_REPAIR,
        ..SimSettings::fault_free(node_count)
    };
    let mut sim = Simulation::new(seed, settings);
    assert!(sim.run_until(WAIT_TIMEOUT_MS, Simulation::is_stable));
    sim
}

fn module_info(module_contents: &str) -> ModuleInfo {
    let digest = Digest::of(module_contents.as_bytes());
    ModuleInfo::new(digest, 1, ModuleKind::Reconciler, module_contents)
}

fn upload_module_change(name: &str, module_contents: &str) -> CatalogChange {
    CatalogChange::SetReconciler { name: name.into(), module: module_info(module_contents) }
}

fn set_table_change(name: &str, reconciler: Option<&str>) -> CatalogChange {
    CatalogChange::SetTable {
        name: name.into(),
        definition: TableDefinition {
            reconciler: reconciler.map(Into::into),
            ..TableDefinition::default()
        },
        base: None,
        file_edit: None,
    }
}

fn rollback_change(name: &str, module_contents: Option<&str>) -> CatalogChange {
    CatalogChange::RollBack {
        name: name.into(),
        digest: module_contents.map(|module_contents| Digest::of(module_contents.as_bytes())),
    }
}

type PublishResult = Result<ChangeOutcome, PublishError>;

/// Publishes a catalog change through a node and waits for the result. Returns `None` if the node
/// is down before it responds.
fn try_publish(sim: &mut Simulation, node: usize, change: &CatalogChange) -> Option<PublishResult> {
    let request = sim.publish(node, change.clone(), PUBLISH_TIMEOUT_MS);
    let is_finished = |sim: &Simulation| {
        sim.publish_outcomes.contains_key(&request) || sim.machine(node).is_none()
    };
    assert!(sim.run_until(2 * PUBLISH_TIMEOUT_MS, is_finished), "publish timed out");
    sim.publish_outcomes.remove(&request)
}

fn publish_ok(sim: &mut Simulation, node: usize, change: &CatalogChange) {
    match try_publish(sim, node, change) {
        Some(Ok(_)) => {}
        other => panic!("{change:?} returned {other:?}"),
    }
}

/// Reads the catalog from a node's disk.
fn stored_catalog(sim: &Simulation, node: usize) -> Catalog {
    let record = sim.nodes[node].disk.memory().read_metadata(MEMBERSHIP_RECORD);
    record.expect("the in-memory store is infallible").map_or_else(Catalog::default, |bytes| {
        Machine::decode_membership_record(&bytes).expect("valid record").catalog
    })
}

/// Returns true if a catalog records the change. A module version stays in the history even after a
/// later change replaces it.
fn contains_change(
    catalog: &Catalog,
    change: &CatalogChange,
    change_outcome: &ChangeOutcome,
) -> bool {
    match change {
        CatalogChange::SetTable { name, definition, .. } => catalog.table(name) == Some(definition),
        CatalogChange::SetReconciler { name, .. } | CatalogChange::RollBack { name, .. } => {
            let mut history = catalog.history(name);
            history.any(|entry| Some(entry.digest) == change_outcome.current_digest)
        }
        other => panic!("unexpected change: {other:?}"),
    }
}

/// Counts the disks that store a catalog change and the disks that store the change's WASM module,
/// and returns the smaller count.
fn durable_replica_count(
    sim: &Simulation,
    change: &CatalogChange,
    change_outcome: &ChangeOutcome,
) -> usize {
    let count_nodes =
        |predicate: &dyn Fn(usize) -> bool| (0..sim.len()).filter(|n| predicate(*n)).count();
    let catalog_replicas =
        count_nodes(&|node| contains_change(&stored_catalog(sim, node), change, change_outcome));
    match change_outcome.current_digest {
        None => catalog_replicas,
        Some(digest) => {
            let module_replicas =
                count_nodes(&|node| sim.nodes[node].disk.stored_modules.contains(&digest));
            catalog_replicas.min(module_replicas)
        }
    }
}

/// Partitions the given nodes from the rest of the cluster.
fn isolate_nodes(sim: &mut Simulation, isolated_nodes: &[usize]) {
    for from in 0..sim.len() {
        for to in 0..sim.len() {
            if isolated_nodes.contains(&from) != isolated_nodes.contains(&to) {
                sim.cut_link(from, to);
            }
        }
    }
}

/// Publishes random catalog changes under crashes and partitions. Returns the first violation, or
/// `None` if there is none.
fn run_random_catalog_changes(seed: u64) -> Option<String> {
    let mut rng = SeededRng::from_seed(seed);
    let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
    let mut sim = start_cluster(seed, nodes, 5);
    let majority = nodes / 2 + 1;
    let mut acknowledged_count = 0;
    for round in 0..24u64 {
        let random_index = |rng: &mut SeededRng, bound: u64| (rng.next_u64() % bound) as usize;
        match random_index(&mut rng, 6) {
            0 => {
                sim.restore_links();
                let isolated_count = 1 + random_index(&mut rng, nodes as u64 - 1);
                isolate_nodes(&mut sim, &(0..isolated_count).collect::<Vec<_>>());
            }
            1 => {
                let node = random_index(&mut rng, nodes as u64);
                if sim.is_up(node) {
                    sim.crash(node);
                }
            }
            2 => sim.heal(),
            _ => {}
        }
        let node = random_index(&mut rng, nodes as u64);
        let name = format!("m{}", random_index(&mut rng, 3));
        let change = match random_index(&mut rng, 4) {
            0 => set_table_change(&format!("t{round}"), None),
            1 => rollback_change(&name, None),
            _ => upload_module_change(&name, &format!("{name} {round}")),
        };
        if let Some(Ok(change_outcome)) = try_publish(&mut sim, node, &change) {
            acknowledged_count += 1;
            let replicas = durable_replica_count(&sim, &change, &change_outcome);
            if replicas < majority {
                return Some(format!("{change:?} is stored on only {replicas} of {nodes}"));
            }
        }
        // Any module that is active on some node must be stored on a majority.
        for node in 0..nodes {
            let Some(machine) = sim.machine(node) else {
                continue;
            };
            for (name, entry) in machine.catalog().reconcilers() {
                let has_module =
                    |node: &usize| sim.nodes[*node].disk.stored_modules.contains(&entry.current);
                let module_replicas = (0..nodes).filter(has_module).count();
                if name.starts_with('m') && module_replicas < majority {
                    return Some(format!(
                        "{name} is {} on {module_replicas} of {nodes}",
                        entry.current
                    ));
                }
            }
        }
    }
    assert!(acknowledged_count > 0, "seed {seed} acknowledged no change");
    sim.heal();
    let catalogs_converged = |sim: &Simulation| {
        let catalog_digests: BTreeSet<u64> = (0..nodes)
            .filter_map(|node| Some(sim.machine(node)?.catalog().root_digest()))
            .collect();
        sim.is_stable() && catalog_digests.len() == 1
    };
    (!sim.run_until(WAIT_TIMEOUT_MS, catalogs_converged))
        .then(|| "the catalogs never converged".to_owned())
}

const SEED_COUNT: u64 = 24;

#[test]
fn acknowledged_catalog_change_is_durable_on_majority() {
    for seed in 0..SEED_COUNT {
        let violation = run_random_catalog_changes(seed);
        assert_eq!(violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "planted bug"]
fn planted_publish_bugs_are_detected() {
    for bug in [
        PlantedBug::PublishedWithoutQuorum,
        PlantedBug::MissingModuleAcknowledged,
        PlantedBug::CatalogAckBeforePersist,
    ] {
        assert_found(bug, "is stored on only", 0..SEED_COUNT, run_random_catalog_changes);
    }
}

#[test]
fn upload_survives_loss_of_coordinator() {
    let mut sim = start_cluster(1, 3, 0);
    let change = upload_module_change("mine", "one");
    publish_ok(&mut sim, 0, &change);
    // Crash the coordinator immediately after it acknowledges the upload.
    sim.crash(0);
    sim.wipe_disk(0);
    for node in [1, 2] {
        let has_module = |sim: &Simulation| {
            let machine = sim.machine(node).expect("the node is up");
            let stored_modules = &sim.nodes[node].disk.stored_modules;
            machine.catalog().reconciler("mine").is_some()
                && stored_modules.contains(&Digest::of(b"one"))
        };
        assert!(sim.run_until(WAIT_TIMEOUT_MS, has_module), "n{node} must have the module");
    }
    sim.start(0);
    let has_refetched =
        |sim: &Simulation| sim.nodes[0].disk.stored_modules.contains(&Digest::of(b"one"));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, has_refetched), "the wiped node must fetch the module");
}

/// Publishes a change through the first node, and returns how long that took.
fn publish_duration_ms(sim: &mut Simulation, change: &CatalogChange) -> u64 {
    let started_ms = sim.now_ms;
    publish_ok(sim, 0, change);
    sim.now_ms - started_ms
}

#[test]
fn no_live_node_uses_a_module_before_it_has_compiled_it() {
    let cases = [(3, 0, 300), (3, 5, 2_500), (5, 5, 2_500), (5, 0, 5_000)];
    // Each case leaves time for several lost messages before the upload stops waiting.
    for (seed, (node_count, loss_percent, compile_delay_ms)) in
        (4..8).flat_map(|seed| cases.map(|case| (seed, case)))
    {
        let mut sim = start_cluster(seed, node_count, loss_percent);
        let slow_node = node_count - 1;
        sim.nodes[slow_node].compile_delay_ms = compile_delay_ms;
        let request = sim.publish(0, upload_module_change("mine", "one"), PUBLISH_TIMEOUT_MS);
        assert!(sim.run_until(PUBLISH_TIMEOUT_MS, |sim| {
            let machine = sim.machine(slow_node).expect("the node is up");
            let is_current = machine.catalog().reconciler("mine").is_some();
            assert!(!is_current || machine.is_module_loaded(Digest::of(b"one")));
            is_current && sim.publish_outcomes.get(&request).is_some_and(Result::is_ok)
        }));
    }
}

#[test]
fn node_that_cannot_compile_a_module_delays_only_its_upload() {
    let mut sim = start_cluster(8, 3, 0);
    sim.nodes[2].compile_delay_ms = 10 * WAIT_TIMEOUT_MS;
    let upload_ms = publish_duration_ms(&mut sim, &upload_module_change("mine", "one"));
    assert!(upload_ms > PUBLISH_TIMEOUT_MS / 2, "{upload_ms}");
    assert!(publish_duration_ms(&mut sim, &set_table_change("t", Some("mine"))) < 500);

    // A short timeout leaves no time to wait for the node, but is enough for the majority.
    let request = sim.publish(0, upload_module_change("mine", "two"), 500);
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| sim.publish_outcomes.contains_key(&request)));
    assert!(sim.publish_outcomes[&request].is_ok());
}

#[test]
fn node_that_is_down_does_not_delay_an_upload() {
    let mut sim = start_cluster(9, 3, 0);
    sim.crash(2);
    sim.run(WAIT_TIMEOUT_MS);
    assert!(publish_duration_ms(&mut sim, &upload_module_change("mine", "one")) < 500);
}

#[test]
fn minority_partition_rejects_catalog_changes() {
    let mut sim = start_cluster(2, 5, 0);
    publish_ok(&mut sim, 0, &upload_module_change("mine", "one"));
    publish_ok(&mut sim, 0, &upload_module_change("mine", "two"));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| {
        (0..5).all(|node| sim.nodes[node].disk.stored_modules.len() == 2)
    }));
    isolate_nodes(&mut sim, &[0, 1]);
    let catalog_before = sim.machine(0).expect("the node is up").catalog().clone();
    for change in [
        upload_module_change("mine", "three"),
        rollback_change("mine", None),
        set_table_change("t", Some("mine")),
        CatalogChange::DeleteReconciler { name: "mine".into() },
    ] {
        let quorum_error = PublishError::QuorumUnmet { needed: 3, got: 2, may_be_applied: false };
        assert_eq!(try_publish(&mut sim, 0, &change), Some(Err(quorum_error)));
        assert_eq!(*sim.machine(0).expect("the node is up").catalog(), catalog_before);
        assert_eq!(*sim.machine(1).expect("the node is up").catalog(), catalog_before);
    }
    // The majority still accepts changes, and all nodes converge after the partition heals.
    publish_ok(&mut sim, 2, &upload_module_change("mine", "four"));
    sim.restore_links();
    publish_ok(&mut sim, 0, &rollback_change("mine", Some("one")));
    let current_digest_on = |sim: &Simulation, node: usize| {
        let machine = sim.machine(node).expect("the node is up");
        machine.catalog().reconciler("mine").map(|entry| entry.current)
    };
    let rolled_back_digest = Some(Digest::of(b"one"));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| {
        (0..5).all(|node| current_digest_on(sim, node) == rolled_back_digest)
    }));
}

#[test]
fn losing_majority_between_phases_gives_indeterminate_result() {
    let mut sim = start_cluster(3, 3, 0);
    let change = upload_module_change("mine", "one");
    let request = sim.publish(0, change, PUBLISH_TIMEOUT_MS);
    while sim.machine(0).expect("the node is up").catalog().reconciler("mine").is_none() {
        assert!(sim.now_ms < WAIT_TIMEOUT_MS, "the first round did not reach a majority");
        sim.run(1);
    }
    // Crash both peers while the coordinator's second-round messages are in flight.
    sim.crash(1);
    sim.crash(2);
    assert!(
        sim.run_until(2 * PUBLISH_TIMEOUT_MS, |sim| {
            sim.publish_outcomes.contains_key(&request)
        })
    );
    let quorum_error = PublishError::QuorumUnmet { needed: 2, got: 1, may_be_applied: true };
    assert_eq!(sim.publish_outcomes.remove(&request), Some(Err(quorum_error)));
    sim.heal();
    let is_on_all_nodes = |sim: &Simulation| {
        (0..3).all(|node| {
            let machine = sim.machine(node);
            machine.is_some_and(|machine| machine.catalog().reconciler("mine").is_some())
        })
    };
    assert!(sim.run_until(WAIT_TIMEOUT_MS, is_on_all_nodes), "the change must reach all nodes");
}

#[test]
fn publish_works_on_single_node_and_during_joins() {
    let mut sim = start_cluster(4, 1, 0);
    publish_ok(&mut sim, 0, &upload_module_change("mine", "one"));
    let new_nodes = [sim.join_node(), sim.join_node()];
    publish_ok(&mut sim, 0, &upload_module_change("mine", "two"));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, Simulation::is_stable));
    // Check that the new nodes fetch both module versions, even though some peers do not have those
    // versions yet.
    for node in new_nodes {
        assert!(
            sim.run_until(WAIT_TIMEOUT_MS, |sim| {
                sim.nodes[node].disk.stored_modules.len() == 2
            })
        );
    }
    let change = set_table_change("t", Some("mine"));
    let change_outcome = match try_publish(&mut sim, new_nodes[1], &change) {
        Some(Ok(change_outcome)) => change_outcome,
        other => panic!("publish returned {other:?}"),
    };
    assert!(durable_replica_count(&sim, &change, &change_outcome) >= 2);
}

#[test]
fn invalid_catalog_change_is_rejected_immediately() {
    let mut sim = start_cluster(5, 3, 0);
    let not_found_error = PublishError::Change(CatalogChangeError::NoSuchReconciler);
    let sent_at_ms = sim.now_ms;
    let publish_result = try_publish(&mut sim, 0, &rollback_change("missing", None));
    assert_eq!(publish_result, Some(Err(not_found_error)));
    assert!(sim.now_ms < sent_at_ms + 100);
    publish_ok(&mut sim, 0, &upload_module_change("mine", "one"));
    publish_ok(&mut sim, 0, &set_table_change("t", Some("mine")));
    let delete_change = CatalogChange::DeleteReconciler { name: "mine".into() };
    let publish_result = try_publish(&mut sim, 0, &delete_change);
    let Some(Err(PublishError::Change(CatalogChangeError::ReconcilerInUse { tables, .. }))) =
        publish_result
    else {
        panic!("{publish_result:?}");
    };
    assert_eq!(tables, ["t".into()]);
    let repeated_upload = try_publish(&mut sim, 0, &upload_module_change("mine", "one"));
    let Some(Ok(change_outcome)) = repeated_upload else {
        panic!("{repeated_upload:?}");
    };
    assert!(!change_outcome.was_changed && !change_outcome.was_created);
}

#[test]
fn unused_modules_are_evicted_and_can_be_reuploaded() {
    let mut sim = start_cluster(6, 3, 0);
    publish_ok(&mut sim, 0, &upload_module_change("mine", "one"));
    publish_ok(&mut sim, 0, &upload_module_change("mine", "two"));
    let delete_change = CatalogChange::DeleteReconciler { name: "mine".into() };
    publish_ok(&mut sim, 0, &delete_change);
    let has_module = |sim: &Simulation, node: usize| {
        let machine = sim.machine(node).expect("the node is up");
        machine.is_module_loaded(Digest::of(b"one"))
    };
    sim.run(MODULE_IDLE_TIMEOUT_MS / 2);
    assert!(has_module(&sim, 0), "the module was evicted too early");
    let is_evicted = |sim: &Simulation| (0..3).all(|node| !has_module(sim, node));
    assert!(sim.run_until(MODULE_IDLE_TIMEOUT_MS, is_evicted));
    publish_ok(&mut sim, 1, &upload_module_change("mine", "one"));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, |sim| { (0..3).all(|node| has_module(sim, node)) }));
}
