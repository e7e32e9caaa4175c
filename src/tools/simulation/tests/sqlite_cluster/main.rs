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
use std::sync::LazyLock;

use kinfold_base::logging::{self, LogFormat};
use kinfold_causality::planted_bugs::Bug;
use kinfold_protocol::planted_bugs::PlantedBug as ProtocolBug;
use kinfold_simulated_host::Seeds;
use kinfold_store::planted_bugs::PlantedBug as StoreBug;
use kinfold_strict::planted_bugs::PlantedBug as StrictBug;
use kinfold_test_support::env_number;

use self::durability::plan::{Action, Plan, Remedy};
use self::host::Hosts;

const SEEDS: Seeds<Vec<u64>> = Seeds {
    run: run_seed,
    command: "cargo test --test sqlite_cluster -- --ignored --nocapture random_seeds",
};
/// Number of seeds in which a planted bug must be found, if a change has made its recorded seed miss.
const MAX_SEARCH_SEEDS: usize = 200;

thread_local! {
    /// The simulated time of the latest store step, for the trace.
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

fn trace_level() -> u64 {
    static LEVEL: LazyLock<u64> = LazyLock::new(|| env_number("KINFOLD_TRACE").unwrap_or(0));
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

fn runs_workload(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

/// Runs a seed, and returns the trace hashes of the messages and of each disk.
fn run_seed(seed: u64) -> Vec<u64> {
    let hosts = Hosts::default();
    let run = if runs_workload(seed) { workload::run } else { durability::run };
    let (message_hash, violation) = run(seed, &hosts);
    let hashes = [vec![message_hash], hosts.trace_hashes()].concat();
    if let Some(violation) = violation {
        panic!("{violation} (trace {hashes:x?})");
    }
    hashes
}

#[test]
fn seeds_replay_identically() {
    for seed in 0..6 {
        SEEDS.assert_replays(seed);
    }
}

#[test]
fn fixed_seeds_pass() {
    for seed in 6..21 {
        SEEDS.assert_passes(seed);
    }
}

/// The leaving node has the only complete replica, whose corrupt rows only a leader can give up.
#[test]
fn decommission_finishes_if_the_remaining_replica_is_incomplete() {
    SEEDS.assert_passes(1_799_215_703);
}

#[test]
#[ignore = "manual: the stage sqlite-seeds runs it"]
fn random_seeds() {
    if is_tracing() {
        logging::init("info", LogFormat::Text).expect("the filter is valid");
    }
    SEEDS.run_from_env();
}

/// Selects the durability seeds that have these actions, and whose plan satisfies `condition`.
fn seeds_with(actions: &[Action], condition: fn(&Plan) -> bool) -> impl Fn(u64) -> bool {
    move |seed| {
        let plan = Plan::from_seed(seed);
        !runs_workload(seed) && plan.includes(actions) && condition(&plan)
    }
}

/// Searches for the bug from the seed that last found it. To save time, skips the seeds that are
/// unlikely to reach the faulty code.
fn assert_found(
    bug: impl Bug,
    check: &str,
    recorded_seed: u64,
    is_candidate: impl Fn(u64) -> bool,
) {
    let seeds = (recorded_seed..).filter(|seed| is_candidate(*seed)).take(MAX_SEARCH_SEEDS);
    SEEDS.assert_finds(bug, check, seeds);
}

macro_rules! planted_bug_tests {
    ($($name:ident: $bug:expr, $check:literal, $recorded_seed:literal, $is_candidate:expr;)*) => {$(
        #[test]
        #[ignore = "planted bug"]
        fn $name() {
            assert_found($bug, $check, $recorded_seed, $is_candidate);
        }
    )*};
}

planted_bug_tests! {
    finds_skipped_fsync: StoreBug::CommitSkipsFsync, "has lost items, although its disk", 6,
        |_| true;
    finds_acknowledgement_before_commit: StoreBug::StoreAcksBeforeCommit, "no fault destroyed its last copy", 13,
        |_| true;
    finds_lost_unindexed_row: StoreBug::UnindexedRowLost, "no fault destroyed its last copy", 7,
        |seed| !runs_workload(seed);
    finds_stale_stored_tree: StoreBug::LeafJournalSkipped, "recovers differ from its rows", 0,
        |_| true;
    finds_lost_row_that_is_kept: StrictBug::LostRowKept, "cannot read its rows", 5,
        seeds_with(&[Action::FlipBits], |_| true);
    finds_row_given_up_early: StrictBug::RowGivenUpEarly, "was given up", 1,
        seeds_with(&[Action::FlipBits], |plan| plan.settings.node_count > 1);
    finds_group_that_shrinks_unverified: StrictBug::GroupShrinksUnverified, "no fault destroyed its last copy", 157,
        seeds_with(&[Action::FlipBits, Action::Decommission], |plan| {
            plan.has_strict_table && plan.settings.node_count == 2
        });
    finds_transfer_blocked_by_full_disk: ProtocolBug::RebuildWaitsForFullSource, "is Leaving", 245,
        seeds_with(&[Action::FillDisk(Remedy::Decommission)], |plan| !plan.has_strict_table);
    finds_expiry_that_needs_leaf_index: ProtocolBug::SweepsNeedLeafIndex, "has not expired", 338,
        seeds_with(&[Action::FillDisk(Remedy::ExpiryWithoutIndex)], |plan| !plan.has_strict_table);
    finds_remedy_that_waits_for_space: StrictBug::RemedyWaitsForSpace, "still holds", 143,
        seeds_with(&[Action::FillDisk(Remedy::DropTable)], |plan| plan.settings.node_count > 2);
}
