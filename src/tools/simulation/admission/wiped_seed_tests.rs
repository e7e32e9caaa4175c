//! Tests a first seed that starts with an empty disk while the other seeds are down.

use kinfold_causality::id::ClusterId;
use kinfold_causality::planted_bugs::with_bug;
use kinfold_cluster::planted_bugs::PlantedBug;

use crate::{SimSettings, Simulation};

/// Far longer than any timeout for a seed's response.
const OUTAGE_MS: u64 = 120_000;

fn cluster_of(sim: &Simulation, node: usize) -> Option<ClusterId> {
    sim.machine(node)?.membership().cluster()
}

/// Stops a cluster, and runs only its wiped first seed and a new node. Returns the cluster's id.
fn run_wiped_seed_alone() -> (Simulation, ClusterId) {
    let settings = SimSettings::fault_free(3);
    let mut sim = Simulation::new(1, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    let cluster = cluster_of(&sim, 0).expect("a cluster");

    (0..3).for_each(|node| sim.crash(node));
    sim.wipe_disk(0);
    sim.start(0);
    sim.join_node();
    sim.run(OUTAGE_MS);
    (sim, cluster)
}

#[test]
fn wiped_first_seed_waits_for_its_cluster() {
    let (mut sim, cluster) = run_wiped_seed_alone();
    assert!((0..sim.len()).all(|node| cluster_of(&sim, node).is_none()));
    sim.heal();
    assert!(sim.run_until(60_000, Simulation::is_stable), "{:?}", sim.instability_reason());
    assert!((0..sim.len()).all(|node| cluster_of(&sim, node) == Some(cluster)));

    let (sim, cluster) = with_bug(PlantedBug::BootstrapWithoutSeeds, run_wiped_seed_alone);
    assert!(cluster_of(&sim, 0).is_some_and(|second_cluster| second_cluster != cluster));
}
