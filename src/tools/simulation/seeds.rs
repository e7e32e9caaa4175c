//! The simulation seeds that every build runs.
//!
//! Every seed that has ever failed is added to [`REGRESSION_SEEDS`] permanently. A seed reproduces
//! its failure only as long as the simulator consumes random numbers in the same order, so each bug
//! also has a dedicated test next to its fix.

use crate::faults::{FaultKind, FaultSet};
use crate::plan::{SimulationPlan, Tempo};

/// Arbitrary seeds to run with stress timing (`Tempo::Hectic`).
pub const HECTIC_SEEDS: std::ops::Range<u64> = 0..24;
pub const CALM_SEEDS: std::ops::Range<u64> = 0..4;
/// Arbitrary seeds to run with an operator.
const OPERATOR_SEEDS: std::ops::Range<u64> = 0..40;
/// Seeds to run with a fault that few random plans inject. The last one has a strict table.
const RARE_FAULT_SEEDS: [(u64, FaultKind); 4] = [
    (30, FaultKind::ClonedNode),
    (31, FaultKind::LyingDisk),
    (4_285, FaultKind::SnapshotRollback),
    (4_569, FaultKind::SnapshotRollback),
];
/// Simulated duration of those runs, which exceeds the age of any restored snapshot.
const RARE_FAULT_DURATION_MS: u64 = 18_000;
/// Simulated duration of each run in `CALM_SEEDS`.
const CALM_DURATION_MS: u64 = 180_000;

/// A seed and plan that once exposed a bug.
#[derive(Clone, Copy, Debug)]
pub struct RegressionSeed {
    pub seed: u64,
    pub tempo: Tempo,
    /// The fault kinds, in `--faults` syntax.
    pub faults: &'static str,
    pub duration_ms: u64,
    /// The bug or documented limit that the run exposed.
    pub description: &'static str,
}

/// Every seed that has ever failed.
pub const REGRESSION_SEEDS: &[RegressionSeed] = &[
    RegressionSeed {
        seed: 1,
        tempo: Tempo::Calm,
        faults: "slow-node,clock-drift,old-copy",
        duration_ms: 250_857,
        description: "a node reused a dot after a disk rollback",
    },
    RegressionSeed {
        seed: 38,
        tempo: Tempo::Hectic,
        faults: "loss,partition,clog,kill,read-errors,clock-drift",
        duration_ms: 4_273,
        description: "hints that were never delivered, because counting them failed once at the start",
    },
    RegressionSeed {
        seed: 161,
        tempo: Tempo::Hectic,
        faults: "power-loss,disk-full,read-errors,modules",
        duration_ms: 3_118,
        description: "hints that were never delivered after a power failure",
    },
    RegressionSeed {
        seed: 2_061,
        tempo: Tempo::Calm,
        faults: "clog,clock-drift,wipe",
        duration_ms: 17_424,
        description: "the cluster did not stabilize; fixed by rebuilding wiped nodes",
    },
    RegressionSeed {
        seed: 949_521_543,
        tempo: Tempo::Calm,
        faults: "one-way,slow-disk,clock-drift,wipe,join,remove",
        duration_ms: 135_571,
        description: "rebalancing waited for data from a removed node",
    },
    RegressionSeed {
        seed: 949_521_708,
        tempo: Tempo::Hectic,
        faults: "duplication,partition,clog,slow-node,kill,read-errors,clock-drift,modules,wipe,join,leave,remove",
        duration_ms: 4_407,
        description: "rebalancing waited for a removed node that was the only other primary",
    },
    RegressionSeed {
        seed: 949_521_554,
        tempo: Tempo::Hectic,
        faults: "clog,slow-node,slow-disk,power-loss,disk-full,clock-step,clock-drift,wipe,join,leave",
        duration_ms: 4_688,
        description: "anti-entropy sent a row to a node that was no longer its primary",
    },
    RegressionSeed {
        seed: 3_492_125_671,
        tempo: Tempo::Calm,
        faults: "delay,partition,pause,kill,power-loss,read-errors,clock-step,clock-drift,old-copy,corruption,join,leave",
        duration_ms: 320_039,
        description: "a corrupt misplaced row blocked decommissioning",
    },
    RegressionSeed {
        seed: 4_055_144_615,
        tempo: Tempo::Calm,
        faults: "delay,duplication,partition,clog,slow-node,pause,disk-full,clock-step,corruption,leave,remove",
        duration_ms: 281_250,
        description: "a hint was ignored while its row was corrupt",
    },
    RegressionSeed {
        seed: 4_055_144_643,
        tempo: Tempo::Calm,
        faults: "partition,pause,power-loss,disk-full,clock-drift,wipe,corruption,remove",
        duration_ms: 103_371,
        description: "a hint was ignored while its row was corrupt",
    },
    RegressionSeed {
        seed: 962_020_223,
        tempo: Tempo::Calm,
        faults: "partition,wipe",
        duration_ms: 34_337,
        description: "a wiped first seed node bootstrapped a second cluster while isolated",
    },
    RegressionSeed {
        seed: 42,
        tempo: Tempo::Hectic,
        faults: "join",
        duration_ms: 3_000,
        description: "a member without partitions never learned of the Raft groups",
    },
    RegressionSeed {
        seed: 17,
        tempo: Tempo::Calm,
        faults: "pause,leave,torn-writes,wrong-name",
        duration_ms: 65_625,
        description: "a Raft member remained a witness because of its outdated log",
    },
    RegressionSeed {
        seed: 22,
        tempo: Tempo::Calm,
        faults: "loss,duplication,read-errors",
        duration_ms: 60_000,
        description: "one copy of a duplicated request was rejected and the other executed",
    },
    RegressionSeed {
        seed: 2007,
        tempo: Tempo::Hectic,
        faults: "one-way,partition,clog,slow-node,pause,kill,clock-drift,leave,wrong-name",
        duration_ms: 6_000,
        description: "a new primary counted as synced without data while the old ones were down in turn",
    },
    RegressionSeed {
        seed: 30_784,
        tempo: Tempo::Hectic,
        faults: "clock-step,clock-drift,wipe,remove,lying-disk,wrong-name",
        duration_ms: 5_720,
        description: "a write that was retried after one removal had given its item two new primaries: \
                docs/http.md names that limit",
    },
    RegressionSeed {
        seed: 40_202,
        tempo: Tempo::Hectic,
        faults: "clock-drift,founding",
        duration_ms: 657,
        description: "a reader keeps a rejected write whose only replica is lost: see \
                      docs/change-feed.md",
    },
    RegressionSeed {
        seed: 35_129,
        tempo: Tempo::Hectic,
        faults: "clock-drift,lying-disk",
        duration_ms: 750,
        description: "sequence numbers reused after a rollback with a slow clock: see \
                      docs/change-feed.md",
    },
    RegressionSeed {
        seed: 2_738,
        tempo: Tempo::Hectic,
        faults: "loss,slow-disk,kill,disk-full,modules",
        duration_ms: 2_813,
        description: "a write lost because the simulator, unlike the server, started a node on a full disk",
    },
    RegressionSeed {
        seed: 91_300_961,
        tempo: Tempo::Calm,
        faults: "delay,loss,one-way,clog,slow-node,disk-full,clock-step,clock-drift,torn-writes,wrong-name",
        duration_ms: 600_000,
        description: "two nodes whose disks had been full each waited for the other's rebuild",
    },
    RegressionSeed {
        seed: 148,
        tempo: Tempo::Hectic,
        faults: "delay,loss,one-way,partition,slow-disk,pause,kill,power-loss,disk-full,clock-drift,modules,torn-writes,wrong-name",
        duration_ms: 5_250,
        description: "a write with a slow clock overtook the write that would have replaced an expired \
                      value: see docs/ttl.md",
    },
];

fn operator_plan(seed: u64) -> (u64, SimulationPlan) {
    let tempo = if seed.is_multiple_of(2) { Tempo::Hectic } else { Tempo::Calm };
    (seed, SimulationPlan::from_seed(seed, tempo).with_operator(seed))
}

/// Returns the seeds and plans that every build runs.
pub fn plans() -> Vec<(u64, SimulationPlan)> {
    let mut plans: Vec<(u64, SimulationPlan)> =
        HECTIC_SEEDS.map(|seed| (seed, SimulationPlan::from_seed(seed, Tempo::Hectic))).collect();
    plans.extend(RARE_FAULT_SEEDS.map(|(seed, fault)| {
        let faults = FaultSet::from_kinds(&[fault, FaultKind::Loss, FaultKind::Partition]);
        let plan = SimulationPlan::from_seed(seed, Tempo::Hectic).with_faults(faults);
        (seed, SimulationPlan { duration_ms: RARE_FAULT_DURATION_MS, ..plan })
    }));
    plans.extend(CALM_SEEDS.map(|seed| {
        let duration_ms = CALM_DURATION_MS;
        let plan = SimulationPlan::from_seed(seed, Tempo::Calm);
        (seed, SimulationPlan { duration_ms, ..plan })
    }));
    plans.extend(OPERATOR_SEEDS.map(operator_plan));
    plans.extend(REGRESSION_SEEDS.iter().map(|regression| {
        let faults: FaultSet = regression.faults.parse().expect("names of faults");
        let duration_ms = regression.duration_ms;
        let plan = SimulationPlan::from_seed(regression.seed, regression.tempo);
        let plan = SimulationPlan { duration_ms, ..plan };
        (regression.seed, plan.with_faults(faults))
    }));
    plans
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coverage::format_counts;
    use crate::explore::{RunResult, replay_command, run_seed};

    /// A small set of seeds for the default test tier that together exercise every check.
    const QUICK_SEEDS: [u64; 6] = [2, 3, 5, 10, 24, 31];

    /// Runs the plans, and asserts that all pass and that every check ran in at least one.
    fn assert_all_pass(plans: &[(u64, SimulationPlan)]) -> RunResult {
        let mut combined_result = RunResult::default();
        let mut failed = Vec::new();
        for &(seed, plan) in plans {
            let result = run_seed(seed, plan);
            if let Some(violation) = result.violation {
                failed.push(format!("{}: {violation}", replay_command(seed, &plan)));
                continue;
            }
            // Exempt regression seeds from the progress check: their minimized runs may be too
            // short to acknowledge many writes.
            let is_regression_seed = REGRESSION_SEEDS.iter().any(|failed| failed.seed == seed);
            assert!(
                result.acknowledged_writes > 30 || is_regression_seed,
                "seed {seed} ({:?}) made too little progress: {} of {} acknowledged",
                plan.tempo,
                result.acknowledged_writes,
                result.operation_count
            );
            assert!(result.strict_response_count > 0 || !plan.has_strict_table, "seed {seed}");
            combined_result.merge(&result);
        }
        assert!(failed.is_empty(), "{}", failed.join("\n"));
        let coverage = &combined_result.coverage;
        println!(
            "{:.2} simulated hours over {} seeds, {} writes acknowledged",
            combined_result.simulated_ms as f64 / 3_600_000.0,
            plans.len(),
            combined_result.acknowledged_writes
        );
        println!("checks: {}", format_counts(coverage.checks()));
        println!("exemptions: {}", format_counts(coverage.exemptions()));
        let unevaluated_checks = coverage.unevaluated_checks();
        assert!(unevaluated_checks.is_empty(), "checks that never ran: {unevaluated_checks:?}");
        combined_result
    }

    #[test]
    fn a_few_seeds_pass_and_run_every_check() {
        let plans = QUICK_SEEDS.map(|seed| (seed, SimulationPlan::from_seed(seed, Tempo::Hectic)));
        assert_all_pass(&[&plans[..], &[operator_plan(0)]].concat());
    }

    #[test]
    #[ignore = "full tier"]
    fn the_invariants_hold_under_faults() {
        let total = assert_all_pass(&plans());
        for (limit, count) in total.coverage.limits() {
            assert!(count > 0, "no seed reached the limit {limit}");
        }
        let missing_faults = FaultKind::ALL.into_iter();
        let missing_faults: Vec<_> =
            missing_faults.filter(|kind| !total.fault_counts.contains_key(kind)).collect();
        assert!(missing_faults.is_empty(), "faults that never occurred: {missing_faults:?}");
    }

    /// With this seed, two nodes leave while their anti-entropy sessions are stalled. The sessions
    /// must end, or they would modify rows during the final check that reads cause no writes.
    #[test]
    fn node_that_has_left_ends_its_anti_entropy_sessions() {
        let seed = 4_133;
        let result = run_seed(seed, SimulationPlan::from_seed(seed, Tempo::Hectic));
        assert!(result.fault_counts.contains_key(&FaultKind::Leave));
        assert_eq!(result.violation, None);
    }

    #[test]
    fn simulation_is_deterministic() {
        let trace_hash_for = |seed| {
            let mut plan = SimulationPlan::from_seed(seed, Tempo::Hectic);
            plan.duration_ms = 1_500;
            run_seed(seed, plan).trace_hash
        };
        assert_eq!(trace_hash_for(7), trace_hash_for(7));
        assert_ne!(trace_hash_for(7), trace_hash_for(8));
    }
}
