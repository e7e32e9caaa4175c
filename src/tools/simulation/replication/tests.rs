//! Fixed seeds and planted bugs for the simulation of several sites.

use std::ops::Range;

use kinfold_causality::planted_bugs::assert_found;
use kinfold_protocol::planted_bugs::PlantedBug;

use crate::explore::{replay_command, run_seed};
use crate::plan::{SimulationPlan, Tempo};

/// Number of seeds within which a planted bug must be detected.
const MAX_SEEDS: u64 = 100;

fn two_sites(tempo: Tempo, faults: &str, duration_ms: u64) -> SimulationPlan {
    let plan = SimulationPlan::new(tempo, 3).with_faults(faults.parse().unwrap());
    SimulationPlan { duration_ms, ..plan.with_sites(2) }
}

fn assert_passes(seed: u64, plan: SimulationPlan) {
    let result = run_seed(seed, plan);
    assert_eq!(result.violation, None, "{}", replay_command(seed, &plan));
    assert!(result.acknowledged_writes > 0);
}

fn assert_seeds_pass(seeds: Range<u64>, tempo: Tempo) {
    for seed in seeds {
        let site_count = 2 + (seed % 2) as usize;
        assert_passes(seed, SimulationPlan::from_seed(seed, tempo).with_sites(site_count));
    }
}

/// To save time, the search starts at the first seed that is known to find the bug.
fn assert_detected(bug: PlantedBug, faults: &str, first_seed: u64) {
    let plan = two_sites(Tempo::Hectic, faults, 3_000);
    let run = |seed| Some(run_seed(seed, plan).violation?.to_string());
    assert_found(bug, "the sites disagree", first_seed..MAX_SEEDS, run);
}

#[test]
fn same_seed_gives_same_run() {
    let plan = two_sites(Tempo::Hectic, "kill,partition", 1_500);
    let (first, second) = (run_seed(0, plan), run_seed(0, plan));
    assert_eq!((first.violation, first.trace_hash), (None, second.trace_hash));
}

#[test]
#[ignore = "full tier"]
fn two_and_three_sites_converge_under_faults() {
    assert_seeds_pass(0..2, Tempo::Hectic);
}

#[test]
#[ignore = "full tier"]
fn tombstones_purged_at_one_site_do_not_return() {
    assert_passes(0, two_sites(Tempo::Calm, "kill", 30_000).with_ttl());
}

#[test]
#[ignore = "long tier"]
fn many_seeds_converge_under_faults() {
    assert_seeds_pass(2..60, Tempo::Hectic);
    assert_seeds_pass(0..2, Tempo::Calm);
}

#[test]
#[ignore = "planted bug"]
fn detects_unreplicated_delete() {
    assert_detected(PlantedBug::ReplicationSkipsTombstones, "none", 0);
}

#[test]
#[ignore = "planted bug"]
fn detects_checkpoint_ahead_of_applied_changes() {
    assert_detected(PlantedBug::ReplicationCheckpointsEarly, "kill", 0);
}

#[test]
#[ignore = "planted bug"]
fn detects_fetch_from_stale_replica() {
    assert_detected(PlantedBug::ReplicationAcceptsStaleRead, "slow-disk,disk-full,read-errors", 13);
}
