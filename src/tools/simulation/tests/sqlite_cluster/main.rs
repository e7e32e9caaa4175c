//! Runs simulated clusters on the real SQLite store, with simulated threads and faulty disks.
//!
//! One seed in three runs the simulator's usual [`workload`], and the others test [`durability`].
//! `KINFOLD_TRACE=1` prints the events of a run and the store's log, and `2` adds all store requests.

#![cfg(target_os = "linux")]

mod durability;
mod host;
mod open_store;
mod pages;
mod random;
mod workload;

use std::cell::Cell;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;

use kinfold_base::clock::{SeededRng, Stopwatch};
use kinfold_base::logging::{self, LogFormat};
use kinfold_causality::planted_bugs::{self, PlantedBug, with_bug};

use self::durability::plan::{Action, Plan, Remedy};
use self::host::Hosts;

/// Number of seeds in which a planted bug must be found, if a change has made its recorded seed miss.
const MAX_SEARCH_SEEDS: usize = 200;

thread_local! {
    /// The simulated time of the latest store step, for the trace.
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

fn trace_level() -> u64 {
    static LEVEL: LazyLock<u64> = LazyLock::new(|| number_from_env("KINFOLD_TRACE").unwrap_or(0));
    *LEVEL
}

fn is_tracing() -> bool {
    trace_level() > 0
}

/// Prints an event if tracing is enabled.
fn log(event: impl Display) {
    if is_tracing() {
        logging::flush();
        eprintln!("{:>7} {event}", NOW_MS.get());
    }
}

/// What must be equal in two runs of a seed.
#[derive(PartialEq, Eq, Debug)]
struct RunResult {
    violation: Option<String>,
    message_hash: u64,
    disk_hashes: Vec<u64>,
}

fn runs_workload(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

fn run_seed(seed: u64) -> RunResult {
    let hosts = Hosts::default();
    let run = if runs_workload(seed) { workload::run } else { durability::run };
    let (message_hash, violation) = catch_unwind(AssertUnwindSafe(|| run(seed, &hosts)))
        .unwrap_or_else(|panic| {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or(panic.downcast_ref().copied());
            (0, Some(format!("panic: {}", text.unwrap_or_default())))
        });
    RunResult { violation, message_hash, disk_hashes: hosts.trace_hashes() }
}

fn replay_command(seed: u64) -> String {
    format!(
        "KINFOLD_SEED={seed} KINFOLD_RUNS=1 KINFOLD_TRACE=1 cargo test --test sqlite_cluster -- --ignored --nocapture random_seeds"
    )
}

#[track_caller]
fn assert_passes(seed: u64) -> RunResult {
    let result = run_seed(seed);
    assert_eq!(result.violation, None, "replay with: {}", replay_command(seed));
    result
}

#[test]
fn seeds_replay_identically() {
    for seed in 0..6 {
        assert_eq!(assert_passes(seed), run_seed(seed), "seed {seed}");
    }
}

#[test]
fn fixed_seeds_pass() {
    for seed in 6..21 {
        assert_passes(seed);
    }
}

/// Runs `KINFOLD_RUNS` seeds from `KINFOLD_SEED` on, for at most `KINFOLD_MINUTES`. The defaults are a
/// random seed and one minute. `KINFOLD_BROKEN` names a planted bug.
#[test]
#[ignore = "long tier"]
fn random_seeds() {
    let first_seed = number_from_env("KINFOLD_SEED")
        .unwrap_or_else(|| SeededRng::from_system().next_u64() >> 32);
    let max_runs = number_from_env("KINFOLD_RUNS");
    let max_minutes = number_from_env("KINFOLD_MINUTES").or(max_runs.is_none().then_some(1));
    if let Ok(name) = std::env::var("KINFOLD_BROKEN") {
        planted_bugs::enable_for_process(name);
    }
    if is_tracing() {
        logging::init("info", LogFormat::Text).expect("the filter is valid");
    }

    let stopwatch = Stopwatch::start();
    let (mut runs, mut failed_seeds) = (0, Vec::new());
    while max_runs.is_none_or(|max| runs < max)
        && max_minutes.is_none_or(|max| stopwatch.elapsed_ms() < max * 60_000)
    {
        let seed = first_seed + runs;
        if let Some(violation) = run_seed(seed).violation {
            println!("seed {seed} fails: {violation}\n  replay with: {}", replay_command(seed));
            failed_seeds.push(seed);
        }
        runs += 1;
    }
    println!("ran {runs} seeds from {first_seed} in {} s", stopwatch.elapsed().as_secs());
    assert!(failed_seeds.is_empty(), "these seeds fail: {failed_seeds:?}");
}

/// Selects the durability seeds that have these actions, and whose plan satisfies `condition`.
fn seeds_with(actions: &[Action], condition: fn(&Plan) -> bool) -> impl Fn(u64) -> bool {
    move |seed| {
        let plan = Plan::from_seed(seed);
        !runs_workload(seed) && plan.includes(actions) && condition(&plan)
    }
}

/// Asserts that a seed fails with the bug, fails identically again, and passes without the bug. The
/// search starts at `KINFOLD_SEED`, or else at the seed that last found the bug. To save time, it
/// skips the seeds that are unlikely to reach the faulty code.
fn assert_found(bug: PlantedBug, recorded_seed: u64, is_candidate: impl Fn(u64) -> bool) {
    let first_seed = number_from_env("KINFOLD_SEED").unwrap_or(recorded_seed);
    let run = |seed| with_bug(bug, || run_seed(seed));
    let seeds = (first_seed..).filter(|seed| is_candidate(*seed)).take(MAX_SEARCH_SEEDS);
    let mut results = seeds.map(|seed| (seed, run(seed)));
    let (seed, result) = results
        .find(|(seed, result)| result.violation.is_some() && run_seed(*seed).violation.is_none())
        .expect("a seed finds the bug");
    println!("seed {seed} finds {bug:?}: {:?}", result.violation);
    assert_eq!(run(seed), result, "seed {seed}");
}

macro_rules! planted_bug_tests {
    ($($name:ident: $bug:ident, $recorded_seed:literal, $is_candidate:expr;)*) => {$(
        #[test]
        fn $name() {
            assert_found(PlantedBug::$bug, $recorded_seed, $is_candidate);
        }
    )*};
}

planted_bug_tests! {
    finds_skipped_fsync: CommitSkipsFsync, 2, |_| true;
    finds_acknowledgement_before_commit: StoreAcksBeforeCommit, 3, |_| true;
    finds_lost_unindexed_row: UnindexedRowLost, 7, |seed| !runs_workload(seed);
    finds_stale_stored_tree: LeafJournalSkipped, 0, |_| true;
    finds_lost_row_that_is_kept: LostRowKept, 5,
        seeds_with(&[Action::FlipBits], |_| true);
    finds_row_given_up_early: RowGivenUpEarly, 1,
        seeds_with(&[Action::FlipBits], |plan| plan.settings.node_count > 1);
    finds_group_that_shrinks_unverified: GroupShrinksUnverified, 157,
        seeds_with(&[Action::FlipBits, Action::Decommission], |plan| {
            plan.has_strict_table && plan.settings.node_count == 2
        });
    finds_transfer_blocked_by_full_disk: RebuildWaitsForFullSource, 245,
        seeds_with(&[Action::FillDisk(Remedy::Decommission)], |plan| !plan.has_strict_table);
    finds_expiry_that_needs_leaf_index: SweepsNeedLeafIndex, 338,
        seeds_with(&[Action::FillDisk(Remedy::ExpiryWithoutIndex)], |plan| !plan.has_strict_table);
    finds_remedy_that_waits_for_space: RemedyWaitsForSpace, 143,
        seeds_with(&[Action::FillDisk(Remedy::DropTable)], |plan| plan.settings.node_count > 2);
}
