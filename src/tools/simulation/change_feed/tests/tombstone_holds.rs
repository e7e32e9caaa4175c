//! Tests that tombstone GC waits for the clusters that replicate a table.

use kinfold_causality::planted_bugs::{PlantedBug, with_bug};

use super::expiry::put;
use crate::Simulation;
use crate::expiry::to_expiry_us;
use crate::settings::{FAST_REPAIR, SimSettings};
use crate::tables::RAW_TABLE;

/// Reports to every node that linked clusters have applied all changes so far, and waits for ten
/// grace periods. Returns whether the item was purged.
fn is_purged_after_acknowledgement(sim: &mut Simulation) -> bool {
    let hold = (sim.table_id(RAW_TABLE).expect("table exists"), to_expiry_us(Some(sim.now_ms)));
    for machine in sim.nodes.iter_mut().filter_map(|node| node.machine.as_mut()) {
        machine.set_tombstone_holds([hold].into());
    }
    sim.run(10 * FAST_REPAIR.tombstone_grace_ms);
    !sim.has_row(0, RAW_TABLE, b"k")
}

#[test]
fn tombstone_is_purged_only_after_linked_clusters_have_applied_it() {
    let run = || {
        let settings = SimSettings {
            mixed_versions: false,
            repair: FAST_REPAIR,
            ..SimSettings::fault_free(3)
        };
        let mut sim = Simulation::new(7, settings);
        assert!(sim.run_until(60_000, Simulation::is_stable));
        // The first acknowledgement is later than the tombstone's timestamp, which is that of the
        // write, but earlier than the expiry.
        put(&mut sim, 0, (RAW_TABLE, "k"), Some(1_000));
        sim.run(500);
        [(); 3].map(|()| is_purged_after_acknowledgement(&mut sim))
    };
    assert!(matches!(run(), [false, _, true]));
    assert_eq!(with_bug(PlantedBug::TombstoneHoldIgnored, run), [true; 3]);
}
