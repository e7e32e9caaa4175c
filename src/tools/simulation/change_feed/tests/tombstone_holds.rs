//! Tests that tombstone GC waits for the clusters that replicate a table.

use kinfold_causality::planted_bugs::with_bug;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_protocol::changes::TOMBSTONE_EXTRA_RETENTION_MS;
use kinfold_protocol::planted_bugs::PlantedBug;

use super::expiry::put;
use crate::Simulation;
use crate::disk::read_sibling_set;
use crate::expiry::to_expiry_us;
use crate::settings::{FAST_REPAIR, SimSettings};
use crate::tables::RAW_TABLE;

/// Reports to every node that linked clusters have applied all changes so far, on a clock that is
/// `ahead_ms` ahead.
fn acknowledge(sim: &mut Simulation, ahead_ms: u64) {
    let until_us = to_expiry_us(Some(sim.now_ms + ahead_ms));
    let hold = (sim.table_id(RAW_TABLE).expect("table exists"), until_us);
    for machine in sim.nodes.iter_mut().filter_map(|node| node.machine.as_mut()) {
        machine.set_tombstone_holds([hold].into());
    }
}

/// Acknowledges all changes, and waits for ten grace periods. Returns whether the item was purged.
fn is_purged_after_acknowledgement(sim: &mut Simulation) -> bool {
    acknowledge(sim, 0);
    sim.run(10 * FAST_REPAIR.tombstone_grace_ms);
    !sim.has_row(0, RAW_TABLE, b"k")
}

#[test]
fn tombstone_is_purged_only_after_linked_clusters_have_applied_it() {
    let run = || {
        let settings = SimSettings { repair: FAST_REPAIR, ..SimSettings::fault_free(3) };
        let mut sim = Simulation::new(7, settings);
        assert!(sim.run_until(60_000, Simulation::is_stable));
        // The second acknowledgement allows the removal of the expired item. It is later than the
        // tombstone's timestamp, which is that of the write, but earlier than the tombstone.
        put(&mut sim, 0, (RAW_TABLE, "k"), Some(1_000));
        sim.run(500);
        [(); 4].map(|()| is_purged_after_acknowledgement(&mut sim))
    };
    assert!(matches!(run(), [false, false, _, true]));
    assert_eq!(with_bug(PlantedBug::TombstoneHoldIgnored, run), [true; 4]);
}

#[test]
fn acknowledgement_from_a_clock_that_was_ahead_releases_no_tombstone() {
    let settings = SimSettings { repair: FAST_REPAIR, ..SimSettings::fault_free(3) };
    let mut sim = Simulation::new(7, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    let ahead_ms = 20 * FAST_REPAIR.tombstone_grace_ms;
    acknowledge(&mut sim, ahead_ms);
    put(&mut sim, 0, (RAW_TABLE, "k"), Some(1_000));
    sim.run(2 * ahead_ms);
    assert!(sim.has_row(0, RAW_TABLE, b"k"));
    assert!(is_purged_after_acknowledgement(&mut sim));
}

#[test]
fn tombstone_is_kept_until_the_node_has_read_the_replications() {
    let settings = SimSettings {
        repair: FAST_REPAIR,
        partitions: 2,
        tick_ms: 100,
        ..SimSettings::fault_free(3)
    };
    let mut sim = Simulation::new(7, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    let now = sim.now(0);
    let machine = sim.nodes[0].machine.as_mut().expect("the node is up");
    let (_, effects) = machine.change_catalog(now, |catalog| {
        catalog.set_table(
            RAW_TABLE,
            TableDefinition { changes: Some(60_000), ..TableDefinition::default() },
        );
    });
    sim.execute_effects(0, effects);
    put(&mut sim, 0, (RAW_TABLE, "k"), Some(1_000));
    sim.run(TOMBSTONE_EXTRA_RETENTION_MS + 120_000);
    assert!(sim.has_row(0, RAW_TABLE, b"k"));
    assert!(matches!([(); 3].map(|()| is_purged_after_acknowledgement(&mut sim)), [_, _, true]));
}

#[test]
fn expired_item_keeps_its_value_until_linked_clusters_have_caught_up() {
    let settings = SimSettings { repair: FAST_REPAIR, ..SimSettings::fault_free(3) };
    let mut sim = Simulation::new(7, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    let has_value_after_a_minute = |sim: &mut Simulation| {
        sim.run(60_000);
        let (partition, key) = sim.locate_item(RAW_TABLE, b"k").expect("the table exists");
        read_sibling_set(&sim.nodes[0].disk, partition, &key).expect("readable").has_versions()
    };
    put(&mut sim, 0, (RAW_TABLE, "k"), Some(1_000));
    acknowledge(&mut sim, 0);
    assert!(has_value_after_a_minute(&mut sim), "another site may have extended the TTL");
    acknowledge(&mut sim, 0);
    assert!(!has_value_after_a_minute(&mut sim));
}
