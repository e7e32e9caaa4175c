//! The simulation seeds that every build runs.
//!
//! Every seed that has ever failed is added to [`REGRESSION_SEEDS`] permanently. A seed reproduces
//! its failure only as long as the simulator consumes random numbers in the same order, so each bug
//! also has a dedicated test next to its fix.

use super::faults::FaultSet;
use super::plan::{SimulationPlan, Tempo};

/// Arbitrary seeds to run with stress timing (`Tempo::Hectic`).
pub const HECTIC: std::ops::Range<u64> = 0..24;
pub const CALM: std::ops::Range<u64> = 0..4;
/// Seeds that trigger rare faults: `twin`, `lying-disk`, and `snapshot` without and with a strict
/// table.
const RARE_FAULTS: [u64; 4] = [30, 31, 4_285, 4_569];
/// Simulated duration of each run in `CALM_SEEDS`.
const CALM_LASTS_MS: u64 = 180_000;

/// A seed and plan that once exposed a bug.
#[derive(Clone, Copy, Debug)]
pub struct Failed {
    pub seed: u64,
    pub tempo: Tempo,
    /// The fault kinds, in `--faults` syntax.
    pub faults: &'static str,
    pub lasts_ms: u64,
    /// The bug or documented limit that the run exposed.
    pub found: &'static str,
}

/// Every seed that has ever failed.
pub const FAILED: &[Failed] = &[
    Failed {
        seed: 1,
        tempo: Tempo::Calm,
        faults: "slow-node,clock-drift,old-copy",
        lasts_ms: 250_857,
        found: "a dot given twice by a node whose disk was put back from a copy",
    },
    Failed {
        seed: 38,
        tempo: Tempo::Hectic,
        faults: "loss,partition,clog,kill,read-errors,clock-drift",
        lasts_ms: 4_273,
        found: "hints that were never delivered, because counting them failed once at the start",
    },
    Failed {
        seed: 161,
        tempo: Tempo::Hectic,
        faults: "power-loss,disk-full,read-errors,modules",
        lasts_ms: 3_118,
        found: "the same after a loss of power",
    },
    Failed {
        seed: 2_061,
        tempo: Tempo::Calm,
        faults: "clog,clock-drift,wipe",
        lasts_ms: 17_424,
        found: "a cluster that did not settle; its cause went with the filling of wiped nodes",
    },
    Failed {
        seed: 949_521_543,
        tempo: Tempo::Calm,
        faults: "one-way,slow-disk,clock-drift,wipe,join,remove",
        lasts_ms: 135_571,
        found: "a layout that waited for a removed node to be filled from",
    },
    Failed {
        seed: 949_521_708,
        tempo: Tempo::Hectic,
        faults: "duplication,partition,clog,slow-node,kill,read-errors,clock-drift,modules,wipe,join,leave,remove",
        lasts_ms: 4_407,
        found: "the same, where this node was the only other owner",
    },
    Failed {
        seed: 949_521_554,
        tempo: Tempo::Hectic,
        faults: "clog,slow-node,slow-disk,power-loss,disk-full,clock-step,clock-drift,wipe,join,leave",
        lasts_ms: 4_688,
        found: "a row that an exchange brought to a node which had just ceased to own it",
    },
    Failed {
        seed: 3_492_125_671,
        tempo: Tempo::Calm,
        faults: "delay,partition,pause,kill,power-loss,read-errors,clock-step,clock-drift,old-copy,corruption,join,leave",
        lasts_ms: 320_039,
        found: "a damaged stray that kept a node from leaving",
    },
    Failed {
        seed: 4_055_144_615,
        tempo: Tempo::Calm,
        faults: "delay,duplication,partition,clog,slow-node,pause,disk-full,clock-step,corruption,leave,remove",
        lasts_ms: 281_250,
        found: "a hint that was taken for none while its row was damaged",
    },
    Failed {
        seed: 4_055_144_643,
        tempo: Tempo::Calm,
        faults: "partition,pause,power-loss,disk-full,clock-drift,wipe,corruption,remove",
        lasts_ms: 103_371,
        found: "the same",
    },
    Failed {
        seed: 962_020_223,
        tempo: Tempo::Calm,
        faults: "partition,wipe",
        lasts_ms: 34_337,
        found: "a wiped first seed that could reach nobody, and founded a cluster of its own: \
                docs/guarantees.md says how to avoid it",
    },
    Failed {
        seed: 42,
        tempo: Tempo::Hectic,
        faults: "join",
        lasts_ms: 3_000,
        found: "a member without partitions that never heard of the strict groups",
    },
    Failed {
        seed: 17,
        tempo: Tempo::Calm,
        faults: "pause,leave,torn-writes,wrong-name",
        lasts_ms: 65_625,
        found: "a member of a strict group that went on keeping the log alone, as its old log said",
    },
    Failed {
        seed: 22,
        tempo: Tempo::Calm,
        faults: "loss,duplication,read-errors",
        lasts_ms: 60_000,
        found: "a question that the network repeated: one copy was refused, the other carried out",
    },
    Failed {
        seed: 2007,
        tempo: Tempo::Hectic,
        faults: "one-way,partition,clog,slow-node,pause,kill,clock-drift,leave,wrong-name",
        lasts_ms: 6_000,
        found: "a new owner that counted as filled by nobody, because the old ones were down in turns",
    },
    Failed {
        seed: 30_784,
        tempo: Tempo::Hectic,
        faults: "clock-step,clock-drift,wipe,remove,lying-disk,wrong-name",
        lasts_ms: 5_720,
        found: "a write that was repeated after one removal had given its item two new owners: \
                docs/http.md names that limit",
    },
    Failed {
        seed: 40_202,
        tempo: Tempo::Hectic,
        faults: "clock-drift,founding",
        lasts_ms: 657,
        found: "a reader that keeps a refused write whose only copy is lost: docs/changes.md says so",
    },
    Failed {
        seed: 35_129,
        tempo: Tempo::Hectic,
        faults: "clock-drift,lying-disk",
        lasts_ms: 750,
        found: "sequence numbers reused after a rollback with a slow clock: see docs/changes.md",
    },
    Failed {
        seed: 2_738,
        tempo: Tempo::Hectic,
        faults: "loss,slow-disk,kill,disk-full,modules",
        lasts_ms: 2_813,
        found: "a write lost because the simulator, unlike the server, started a node on a full disk",
    },
];

/// Returns the seeds and plans that every build runs.
pub fn plans() -> Vec<(u64, SimulationPlan)> {
    let mut plans: Vec<(u64, SimulationPlan)> = HECTIC
        .chain(RARE_FAULTS)
        .map(|seed| (seed, SimulationPlan::of_seed(seed, Tempo::Hectic)))
        .collect();
    plans.extend(CALM.map(|seed| {
        let lasts_ms = CALM_LASTS_MS;
        let plan = SimulationPlan::of_seed(seed, Tempo::Calm);
        (seed, SimulationPlan { lasts_ms, ..plan })
    }));
    plans.extend(FAILED.iter().map(|failed| {
        let faults: FaultSet = failed.faults.parse().expect("names of faults");
        let lasts_ms = failed.lasts_ms;
        let plan = SimulationPlan::of_seed(failed.seed, failed.tempo);
        let plan = SimulationPlan { lasts_ms, ..plan };
        (failed.seed, plan.with_faults(faults))
    }));
    plans
}

#[cfg(test)]
mod tests {
    use super::super::coverage::format_counts;
    use super::super::explore::{Played, command, play};
    use super::super::faults::FaultKind;
    use super::*;

    /// A small set of seeds for the default test tier that together exercise every check.
    const QUICK: [u64; 6] = [2, 3, 5, 10, 24, 31];

    /// Runs the plans, and asserts that all pass and that every check ran in at least one.
    fn assert_all_pass(plans: &[(u64, SimulationPlan)]) -> Played {
        let mut total = Played::default();
        let mut failed = Vec::new();
        for &(seed, plan) in plans {
            let played = play(seed, plan);
            if let Some(violation) = played.violation {
                failed.push(format!("{}: {violation}", command(seed, &plan)));
                continue;
            }
            // A shrunk regression plan may be too short to acknowledge many writes.
            let is_small = FAILED.iter().any(|failed| failed.seed == seed);
            assert!(
                played.acknowledged > 30 || is_small,
                "seed {seed} ({:?}) shows nothing: {} of {} acknowledged",
                plan.tempo,
                played.acknowledged,
                played.operations
            );
            assert!(played.strict_answers > 0 || !plan.strict, "seed {seed}");
            total.join(&played);
        }
        assert!(failed.is_empty(), "{}", failed.join("\n"));
        let coverage = &total.coverage;
        println!(
            "{:.2} simulated hours over {} seeds, {} writes acknowledged",
            total.simulated_ms as f64 / 3_600_000.0,
            plans.len(),
            total.acknowledged
        );
        println!("checks: {}", format_counts(coverage.checks()));
        println!("exemptions: {}", format_counts(coverage.exemptions()));
        let never_ran = coverage.never_ran();
        assert!(never_ran.is_empty(), "checks that never ran: {never_ran:?}");
        total
    }

    #[test]
    fn a_few_seeds_pass_and_run_every_check() {
        assert_all_pass(&QUICK.map(|seed| (seed, SimulationPlan::of_seed(seed, Tempo::Hectic))));
    }

    #[test]
    #[ignore = "full tier"]
    fn the_invariants_hold_under_faults() {
        let total = assert_all_pass(&plans());
        let missing = FaultKind::ALL.into_iter();
        let missing: Vec<_> = missing.filter(|it| !total.faults.contains_key(it)).collect();
        assert!(missing.is_empty(), "faults that never occurred: {missing:?}");
    }

    /// In this run two nodes leave while their anti-entropy sessions are stalled. If the sessions
    /// resumed, they would write rows during the final reads.
    #[test]
    fn node_that_has_left_ends_its_anti_entropy_sessions() {
        let seed = 4_133;
        let played = play(seed, SimulationPlan::of_seed(seed, Tempo::Hectic));
        assert!(played.faults.contains_key(&FaultKind::Leave));
        assert_eq!(played.violation, None);
    }

    #[test]
    fn the_same_seed_gives_the_same_run() {
        let hash = |seed| {
            let mut plan = SimulationPlan::of_seed(seed, Tempo::Hectic);
            plan.lasts_ms = 1_500;
            play(seed, plan).trace_hash
        };
        assert_eq!(hash(7), hash(7));
        assert_ne!(hash(7), hash(8));
    }
}
