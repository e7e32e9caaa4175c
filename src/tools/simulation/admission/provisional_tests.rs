//! Tests which cluster survives after a wiped first seed has bootstrapped a second one.

use kinfold_causality::id::ClusterId;
use kinfold_causality::planted_bugs::with_bug;
use kinfold_cluster::planted_bugs::PlantedBug;

use crate::{SimSettings, Simulation};

/// Long enough for a bootstrap, or for several admission checks.
const SETTLE_MS: u64 = 6_000;
const HOUR_US: i64 = 3_600_000_000;

fn cluster_of(sim: &Simulation, node: usize) -> Option<ClusterId> {
    sim.machine(node)?.membership().cluster()
}

fn is_provisional(sim: &Simulation, node: usize) -> bool {
    sim.machine(node).expect("the node is up").membership().missing_seeds().next().is_some()
}

/// Starts the first `started_count` of three seeds one by one. Then stops them, and lets the first
/// form a second cluster on an empty disk. Returns the id of the original cluster.
fn split_cluster(seed: u64, started_count: usize, clock_offset_us: i64) -> (Simulation, ClusterId) {
    let settings = SimSettings { mixed_versions: false, ..SimSettings::fault_free(3) };
    let mut sim = Simulation::new(seed, settings);
    sim.rechecks_admission = true;
    (0..3).for_each(|node| sim.crash(node));
    for node in 0..started_count {
        sim.start(node);
        sim.run(SETTLE_MS);
        assert!((0..=node).all(|member| is_provisional(&sim, member) == (node < 2)));
    }
    let original = cluster_of(&sim, 0).expect("a cluster");

    (0..started_count).for_each(|node| sim.crash(node));
    sim.wipe_disk(0);
    sim.nodes[0].clock.offset_us = clock_offset_us;
    sim.start(0);
    sim.run(SETTLE_MS);
    assert!(is_provisional(&sim, 0) && cluster_of(&sim, 0) != Some(original));
    (sim, original)
}

/// Starts the stopped nodes, and returns whether all nodes end up in the confirmed `cluster`.
fn converges_on(mut sim: Simulation, cluster: ClusterId) -> bool {
    sim.heal();
    sim.run_until(5 * SETTLE_MS, |sim| {
        let has_joined =
            |node| cluster_of(sim, node) == Some(cluster) && !is_provisional(sim, node);
        (0..sim.len()).all(has_joined) && sim.is_stable()
    })
}

fn rejoins_with_new_nodes(new_count: usize, clock_offset_us: i64, restarts: bool) -> bool {
    let (mut sim, original) = split_cluster(new_count as u64, 3, clock_offset_us);
    let mut members = vec![0];
    members.extend((0..new_count).map(|_| sim.join_node()));
    sim.run(SETTLE_MS);
    for node in members {
        assert!(is_provisional(&sim, node));
        if restarts {
            sim.crash(node);
        }
    }
    converges_on(sim, original)
}

#[test]
fn provisional_cluster_of_any_size_rejoins() {
    for new_count in [0, 1, 3] {
        for (clock_offset_us, restarts) in [(0, false), (0, true), (-HOUR_US, false)] {
            assert!(
                rejoins_with_new_nodes(new_count, clock_offset_us, restarts),
                "{new_count} new nodes, clock offset {clock_offset_us}, restarts: {restarts}"
            );
        }
    }
    let bug = PlantedBug::ProvisionalClusterNeverRejoins;
    assert!(!with_bug(bug, || rejoins_with_new_nodes(1, 0, false)));
}

#[test]
fn members_rejoin_without_the_bootstrap_node() {
    let (mut sim, original) = split_cluster(1, 3, 0);
    let new_node = sim.join_node();
    sim.run(SETTLE_MS);
    sim.crash(0);
    sim.start(1);
    assert!(sim.run_until(SETTLE_MS, |sim| cluster_of(sim, new_node) == Some(original)));
    assert!(converges_on(sim, original));
}

#[test]
fn original_survives_even_if_it_is_provisional_too() {
    let original_survives = |seed| {
        let (mut sim, original) = split_cluster(seed, 2, 0);
        // Each cluster now has the seed that the other is missing.
        sim.start(2);
        sim.run(SETTLE_MS);
        converges_on(sim, original)
    };
    assert!((0..4).all(original_survives));
    assert!(!with_bug(PlantedBug::OriginalClusterYields, || original_survives(0)));
}
