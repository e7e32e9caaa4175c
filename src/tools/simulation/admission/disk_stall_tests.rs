//! Tests that a disk which stops accepting writes is not mistaken for one that was rolled back.

use kinfold_causality::planted_bugs::with_bug;
use kinfold_protocol::planted_bugs::PlantedBug;

use crate::disk::SimDisk;
use crate::{SimSettings, Simulation};

/// Long enough for several lease renewals.
const FAULT_DURATION_MS: u64 = 15_000;

fn cluster_with_strict_table() -> Simulation {
    let settings = SimSettings::fault_free(3);
    let mut sim = Simulation::new(1, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    sim.create_strict_table().expect("the cluster is healthy");
    sim
}

/// Applies `fault` to two of three disks, and later restarts those nodes with working disks.
fn restart_majority_after(fault: fn(&mut SimDisk)) -> Simulation {
    let mut sim = cluster_with_strict_table();
    // A drawn latency of zero cannot be slowed down, so make it rare.
    let latency_ms = std::mem::replace(&mut sim.settings.max_commit_latency_ms, 100);
    sim.nodes[1..].iter_mut().for_each(|node| fault(&mut node.disk));
    sim.run(FAULT_DURATION_MS);
    sim.settings.max_commit_latency_ms = latency_ms;
    for node in [1, 2] {
        sim.crash(node);
        sim.nodes[node].disk.slowdown_factor = 1;
        sim.nodes[node].disk.is_full = false;
    }
    sim.heal();
    sim
}

#[test]
fn stalled_or_full_disks_keep_their_data() {
    let faults: [fn(&mut SimDisk); 2] =
        [|disk| disk.slowdown_factor = FAULT_DURATION_MS, |disk| disk.is_full = true];
    for fault in faults {
        let mut sim = restart_majority_after(fault);
        for node in [1, 2] {
            assert!(sim.machine(node).expect("it starts").membership().is_synced_for_reads());
        }
        assert_eq!(sim.wait_for_full_replication(false), Ok(()));
        assert_eq!(sim.strict_store_resets, 0);

        let sim = with_bug(PlantedBug::LeaseUsedBeforeSync, || restart_majority_after(fault));
        assert_eq!(sim.strict_store_resets, 2);
    }
}

#[test]
fn snapshot_of_a_full_disk_is_detected_as_a_rollback() {
    let mut sim = cluster_with_strict_table();
    sim.nodes[2].disk.is_full = true;
    sim.run(FAULT_DURATION_MS);
    sim.nodes[2].disk.save_image();
    sim.nodes[2].disk.is_full = false;
    sim.run(FAULT_DURATION_MS);

    sim.crash(2);
    sim.nodes[2].disk.restore(0);
    sim.nodes[2].disk.was_full_since_lease = true;
    sim.start(2);
    assert_eq!(sim.strict_store_resets, 1);
}
