//! Helpers for all tests of this crate: seeds, test tiers and planted bugs.

pub(crate) mod pins;
pub(crate) mod requests;

use std::ops::Range;

use kinfold_causality::planted_bugs::{self, PlantedBug};

/// Returns the random seeds to test: `default`, unless the environment overrides it. For example,
/// `KINFOLD_RUNS=1000` runs 1,000 seeds and `KINFOLD_SEED=27` runs only seed 27. With both set, the
/// runs start at that seed.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let env_number = |name| std::env::var(name).ok()?.parse().ok();
    match (env_number("KINFOLD_SEED"), env_number("KINFOLD_RUNS")) {
        (Some(seed), runs) => seed..seed + runs.unwrap_or(1),
        (None, Some(runs)) => 0..runs,
        (None, None) => default,
    }
}

/// Defines two tests for a function that takes a range of seeds. `NAME::quick` runs seeds
/// `0..quick`. `NAME::full`, which is ignored by default, runs seeds `quick..full`.
macro_rules! seeded_tests {
    ($name:ident, quick: $quick:expr, full: $full:expr) => {
        mod $name {
            #[test]
            fn quick() {
                super::$name(crate::tests::seeds(0..$quick));
            }

            #[test]
            #[ignore = "full tier"]
            fn full() {
                super::$name(crate::tests::seeds($quick..$full));
            }
        }
    };
}
pub(crate) use seeded_tests;

/// Asserts that a planted bug is detected: some seed fails with the bug enabled and passes with the
/// bug disabled. `run` returns the failure of a seed, if any.
pub fn assert_bug_detected(
    bug: PlantedBug,
    mut seeds: Range<u64>,
    run: impl Fn(u64) -> Option<String>,
) {
    let first_failure =
        seeds.find_map(|seed| Some((seed, planted_bugs::with_bug(bug, || run(seed))?)));
    let (seed, failure) = first_failure.unwrap_or_else(|| panic!("{bug:?} was not found"));
    assert_eq!(run(seed), None, "seed {seed} also fails without {bug:?}");
    println!("{bug:?} found by seed {seed}: {failure}");
}

#[test]
#[should_panic(expected = "also fails without")]
fn failure_unrelated_to_a_planted_bug_does_not_count() {
    assert_bug_detected(PlantedBug::DuplicateRequestAccepted, 0..1, |_| Some("unrelated".into()));
}
