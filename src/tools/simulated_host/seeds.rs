//! Runs, replays and searches the seeds of a simulation.

use std::fmt::Debug;

use kinfold_base::clock::{SeededRng, Stopwatch};
use kinfold_causality::planted_bugs::{self, Bug, assert_found, catch_panic, with_bug};

/// The seeds of one simulation. `T` is what must be equal in two runs of a seed.
pub struct Seeds<T> {
    /// Runs a seed, and panics at a violation.
    pub run: fn(u64) -> T,
    /// The command whose test calls [`Seeds::run_from_env`].
    pub command: &'static str,
}

impl<T: PartialEq + Debug> Seeds<T> {
    fn try_run(&self, seed: u64) -> Result<T, String> {
        catch_panic(|| (self.run)(seed))
    }

    fn describe_failure(&self, seed: u64, violation: &str) -> String {
        format!(
            "seed {seed} fails: {violation}\n  replay with: KINFOLD_SEED={seed} KINFOLD_TRACE=1 {}",
            self.command
        )
    }

    /// Runs a seed, and panics with the command that replays it if it fails.
    pub fn assert_passes(&self, seed: u64) -> T {
        self.try_run(seed)
            .unwrap_or_else(|violation| panic!("{}", self.describe_failure(seed, &violation)))
    }

    /// Asserts that a seed passes twice with the same trace.
    pub fn assert_replays(&self, seed: u64) {
        assert_eq!(
            self.assert_passes(seed),
            self.assert_passes(seed),
            "seed {seed} is not deterministic"
        );
    }

    /// Asserts that one of `seeds` fails `check` with the bug, fails identically again, and passes
    /// without it. See [`assert_found`].
    pub fn assert_finds(&self, bug: impl Bug, check: &str, seeds: impl IntoIterator<Item = u64>) {
        let (seed, violation) = assert_found(bug, check, seeds, |seed| self.try_run(seed).err());
        let replay = with_bug(bug, || self.try_run(seed));
        assert_eq!(replay, Err(violation), "seed {seed} is not deterministic");
    }

    /// Runs seeds from `KINFOLD_SEED` on, or from a random one, until `KINFOLD_RUNS` or
    /// `KINFOLD_MINUTES` is reached. Without either, runs one. `KINFOLD_BROKEN` names a planted bug.
    pub fn run_from_env(&self) {
        let first_seed = kinfold_test_support::seed()
            .unwrap_or_else(|| SeededRng::from_system().next_u64() >> 32);
        let duration = kinfold_test_support::duration();
        let max_runs = kinfold_test_support::runs().unwrap_or(duration.map_or(1, |_| u64::MAX));
        if let Ok(name) = std::env::var("KINFOLD_BROKEN") {
            planted_bugs::enable_for_process(name);
        }

        let stopwatch = Stopwatch::start();
        let (mut runs, mut failed_seeds) = (0, Vec::new());
        while runs < max_runs && duration.is_none_or(|duration| stopwatch.elapsed() < duration) {
            let seed = first_seed.wrapping_add(runs);
            if let Err(violation) = self.try_run(seed) {
                println!("{}", self.describe_failure(seed, &violation));
                failed_seeds.push(seed);
            }
            runs += 1;
        }
        println!("ran {runs} seeds from {first_seed} in {} s", stopwatch.elapsed().as_secs());
        assert!(failed_seeds.is_empty(), "these seeds fail: {failed_seeds:?}");
    }
}
