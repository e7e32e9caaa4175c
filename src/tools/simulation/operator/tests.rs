//! Runs each procedure on several setups, and shows that the operator's checks find planted bugs.

use kinfold_causality::limits::with_limits;
use kinfold_causality::planted_bugs::{PlantedBug, with_bug};

use super::*;
use crate::plan::Tempo;

fn run_procedure(seed: u64, procedure: Procedure) -> Outcome {
    let plan = SimulationPlan::from_seed(seed, Tempo::Hectic).with_operator(seed);
    with_limits(plan.limits, || {
        let mut operator = Operator::new(seed, plan);
        operator.run(&[procedure])?;
        operator.sim.violation.map_or(Ok(()), |violation| Err(violation.to_string()))
    })
}

#[test]
fn healthy_status_is_true_after_every_procedure() {
    for (procedure, first_seed) in Procedure::ALL.into_iter().zip((0..).step_by(3)) {
        for seed in first_seed..first_seed + 3 {
            assert_eq!(run_procedure(seed, procedure), Ok(()), "seed {seed}");
        }
    }
}

/// With these seeds, a node becomes a primary again while it is handing off the partition's rows.
#[test]
fn handoff_does_not_delete_rows_that_are_needed_again() {
    for seed in [124, 216] {
        let plan = SimulationPlan::from_seed(seed, Tempo::Hectic).with_operator(seed);
        assert_eq!(crate::explore::run_seed(seed, plan).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "full tier"]
fn operator_detects_planted_bugs() {
    for (bug, procedure) in [
        (PlantedBug::RebuildSkipped, Procedure::ScaleOut),
        (PlantedBug::RebuildIgnoresLateTables, Procedure::ReplaceEachDisk),
        (PlantedBug::RebuildSkipsModules, Procedure::ReplaceEachDisk),
        (PlantedBug::LeafPagesSkipped, Procedure::RestoreSnapshot),
        (PlantedBug::NewPrimariesReadEarly, Procedure::ChangeN),
        (PlantedBug::RemovedReplicaIgnored, Procedure::ReplaceEachMachine),
    ] {
        let seed = (0..100).find(|&seed| with_bug(bug, || run_procedure(seed, procedure)).is_err());
        let seed = seed.unwrap_or_else(|| panic!("{bug:?} was not detected"));
        assert_eq!(run_procedure(seed, procedure), Ok(()), "seed {seed} fails without {bug:?}");
    }
}
