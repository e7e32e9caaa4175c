//! Runs each procedure on several setups, and shows that the operator's checks find planted bugs.

use kinfold_causality::limits::with_limits;
use kinfold_causality::planted_bugs::{Bug, assert_found};
use kinfold_cluster::planted_bugs::PlantedBug as ClusterBug;
use kinfold_protocol::planted_bugs::PlantedBug;

use super::progress::{CopyState, SAMPLE_INTERVAL_MS};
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
fn client_writes_do_not_hide_a_stalled_step() {
    let mut operator = Operator::new(0, SimulationPlan::new(Tempo::Hectic, 3).with_operator(0));
    operator.set_up().unwrap();
    operator.sim.crash(2);
    let item_count = operator.clients.items.len();
    let deadline_ms = operator.sim.now_ms + STALL_TIMEOUT_MS + 2 * SAMPLE_INTERVAL_MS;

    let outcome = operator.wait_for(|sim| {
        assert!(sim.now_ms < deadline_ms, "the operator is still waiting");
        sim.instability_reason()
    });
    assert!(outcome.unwrap_err().starts_with("no progress"));
    assert!(operator.clients.items.len() > item_count);
}

#[test]
fn transfer_makes_progress_until_it_repeats_itself() {
    let (mut progress, mut now_ms) = (Progress::new(0), 0);
    for is_repeat in [false, true] {
        for stored_count in 0..=3 {
            now_ms += STALL_TIMEOUT_MS;
            let state = |item_index| CopyState {
                node: 0,
                item_index,
                is_stored: item_index < stored_count,
            };
            progress.record(now_ms, (0..3).map(state));
            assert_eq!(progress.is_stalled(), is_repeat);
        }
    }
}

#[test]
#[ignore = "planted bug"]
fn operator_detects_planted_bugs() {
    const UNDER_REPLICATED: &str = "is only on the nodes";
    fn assert_detected(bug: impl Bug, check: &str, procedure: Procedure) {
        assert_found(bug, check, 0..100, |seed| run_procedure(seed, procedure).err());
    }
    assert_detected(PlantedBug::RebuildSkipped, UNDER_REPLICATED, Procedure::ScaleOut);
    assert_detected(
        ClusterBug::RebuildIgnoresLateTables,
        UNDER_REPLICATED,
        Procedure::ReplaceEachDisk,
    );
    assert_detected(
        PlantedBug::RebuildSkipsModules,
        "lacks the uploaded module",
        Procedure::ReplaceEachDisk,
    );
    assert_detected(PlantedBug::LeafPagesSkipped, UNDER_REPLICATED, Procedure::RestoreSnapshot);
    assert_detected(ClusterBug::NewPrimariesReadEarly, "a read of", Procedure::ChangeN);
    assert_detected(
        PlantedBug::RemovedReplicaIgnored,
        UNDER_REPLICATED,
        Procedure::ReplaceEachMachine,
    );
}
