//! Simulation of one SQLite store, which has the only copy of its items.
//!
//! A seed draws the configuration, the requests, the order of the threads' steps and the faults.
//!
//! - Every read returns the latest acknowledged write, or a later one.
//! - After I/O errors and crashes, a restart finds nothing missing, and reports no loss.
//! - Damage to a page costs only the items that depend on that page, and their loss is reported.
//! - The stored Merkle trees match the rows.

mod checks;
mod faults;
mod items;
mod raft_logs;
mod workload;
mod world;

use std::panic::{UnwindSafe, catch_unwind};

use kinfold_causality::planted_bugs::{PlantedBug, with_bug};

use self::faults::{FaultKind, TRANSIENT_FAULTS};
use self::world::World;
use crate::Fault;

/// Runs a seed, and returns the hash of its trace. Panics if a check fails.
fn run(seed: u64) -> u64 {
    use FaultKind::{DamagedDatabase, DamagedWal, OutdatedFile};
    let mut world = World::new(seed);
    // A few kinds of faults per run reach deeper than all at once (swarm testing).
    let faults = [(); 3].map(|()| world.choose(&TRANSIENT_FAULTS));
    let damage = world.choose(&[
        DamagedDatabase,
        DamagedDatabase,
        DamagedDatabase,
        DamagedWal,
        OutdatedFile,
    ]);
    let damages_disk = world.below(2) == 0;
    let action_count = world.choose(&[80, 120, 200]);
    let damage_from = action_count - world.choose(&[3, 20, 60]);
    for action in 0..action_count {
        if world.below(if world.server.is_some() { 20 } else { 2 }) == 0 {
            let fault = world.choose(&faults);
            world.inject(fault);
        }
        if damages_disk && action >= damage_from && !world.is_damaged && world.below(2) == 0 {
            world.inject(damage);
        }
        if world.has_io_failed() && world.below(4) == 0 || world.below(60) == 0 {
            world.heal();
        }
        match world.server {
            Some(_) => world.act(),
            None => world.start(),
        }
    }
    world.audit();
    world.trace_hash()
}

/// Returns the message of a failed check as an error.
fn attempt<T>(run: impl FnOnce() -> T + UnwindSafe) -> Result<T, String> {
    catch_unwind(run).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        text.or(panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a whole number, not {text:?}")))
}

/// Runs `KINFOLD_RUNS` seeds from `KINFOLD_SEED`, or as many as fit in `KINFOLD_MINUTES`.
#[test]
#[ignore = "full tier"]
fn store_seeds() {
    let (first_seed, minutes) =
        (env_number("KINFOLD_SEED").unwrap_or(0), env_number("KINFOLD_MINUTES"));
    let runs = env_number("KINFOLD_RUNS").unwrap_or(minutes.map_or(300, |_| u64::MAX));
    let stopwatch = kinfold_base::clock::Stopwatch::start();
    let has_time =
        |_: &u64| minutes.is_none_or(|minutes| stopwatch.elapsed().as_secs() < 60 * minutes);
    let (mut run_count, mut failure_count) = (0, 0);
    for seed in (first_seed..first_seed.saturating_add(runs)).take_while(has_time) {
        run_count += 1;
        if let Err(message) = attempt(|| run(seed)) {
            failure_count += 1;
            println!("KINFOLD_SEED={seed} fails: {message}");
        }
    }
    println!("ran {run_count} seeds");
    assert_eq!(failure_count, 0, "replay a seed with KINFOLD_RUNS=1 KINFOLD_TRACE=1");
}

#[test]
fn seeds_replay_identically() {
    for seed in 0..12 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}

#[test]
#[ignore = "full tier"]
fn random_seeds_find_planted_store_bugs() {
    use PlantedBug::*;
    /// Several times as many as the rarest bug needs.
    const MAX_SEEDS: u64 = 3_000;
    for bug in [
        CommitSkipsFsync,
        StoreAcksBeforeCommit,
        AckBeforePublication,
        UnindexedRowLost,
        LeafJournalSkipped,
        ReadErrorTakenForCorruption,
        CorruptFileNotSalvaged,
        OutdatedFileUndetected,
        SalvagedCopyNotSynced,
        PageCacheTrusted,
        CorruptPageIsFatal,
    ] {
        let run_with_bug = |seed| with_bug(bug, || attempt(|| run(seed)));
        let failure = (0..MAX_SEEDS).find_map(|seed| Some((seed, run_with_bug(seed).err()?)));
        let (seed, message) = failure.unwrap_or_else(|| panic!("no seed finds {bug:?}"));
        println!("{bug:?} takes {} seeds: {message}", seed + 1);
        assert_eq!(run_with_bug(seed), Err(message));
        run(seed);
    }
}

/// Creates a store, writes both table types, recovers from a crash, writes again, and shuts down.
fn short_workload(world: &mut World) {
    for end in [World::crash, World::stop] {
        world.start();
        for round in 0..2 {
            for number in 0..world.items.len() {
                world.write(number, Some(700).filter(|_| round == 0 || number % 3 != 0));
            }
            world.drain();
        }
        end(world);
    }
}

/// Injects a fault at the first I/O call of the short workload, then at the second, and so on.
fn fail_each_call(fault: Fault, count: u64) {
    let new_world = || {
        let mut world = World::new(0);
        world.items = (0..4).map(|number| items::Item::new(number, number < 2, 8)).collect();
        world.options.durability = kinfold_store::sqlite::Durability::Commit;
        (world.options.file_count, world.options.checkpoint_pages) = (Some(1), 4);
        (world.options.max_unindexed_rows, world.options.max_buffered_leaves) = (1, 4);
        world
    };
    let mut world = new_world();
    short_workload(&mut world);
    println!("the workload makes {} calls", world.disk.call_count());
    let failures = (0..world.disk.call_count()).filter_map(|call| {
        let result = attempt(|| {
            let mut world = new_world();
            world.disk.inject(fault, call, count);
            short_workload(&mut world);
            assert!(world.audit(), "the store does not open");
        });
        Some((call, result.err()?))
    });
    assert_eq!(failures.collect::<Vec<_>>(), []);
}

#[test]
#[ignore = "full tier"]
fn store_survives_an_error_at_each_io_call() {
    fail_each_call(Fault::AnyError, 1);
}

#[test]
#[ignore = "long tier"]
fn store_survives_a_lasting_error_or_a_crash_at_each_io_call() {
    fail_each_call(Fault::AnyError, u64::MAX);
    fail_each_call(Fault::Halt, 1);
}
