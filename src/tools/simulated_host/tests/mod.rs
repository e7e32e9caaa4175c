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
mod full_disk;
mod items;
mod raft_logs;
mod sweeps;
mod workload;
mod world;

use kinfold_store::planted_bugs::PlantedBug;

use self::faults::{FaultKind, TRANSIENT_FAULTS};
use self::world::World;
use crate::Seeds;

const SEEDS: Seeds<u64> =
    Seeds { run, command: "cargo test --lib -- --ignored --nocapture store_seeds" };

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
    let damage_from = world.choose(&[40, 100]);
    for action in 0..damage_from + world.choose(&[2, 10, 60]) {
        // A file is copied early, so that it is outdated when it is put back.
        let is_damage_due = action >= damage_from || matches!((action, damage), (20, OutdatedFile));
        if damages_disk && !world.is_damaged && is_damage_due {
            world.inject(damage);
        }
        // Restarts are slow, so a run with damage has none before it.
        if damages_disk == world.is_damaged
            && world.below(if world.server.is_some() { 12 } else { 2 }) == 0
        {
            let fault = world.choose(&faults);
            world.inject(fault);
            if world.below(6) == 0 {
                // The fault may then hit the shutdown.
                world.stop();
            }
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

#[test]
#[ignore = "full tier"]
fn fixed_seeds_pass() {
    for seed in 0..150 {
        SEEDS.assert_passes(seed);
    }
}

#[test]
#[ignore = "manual: the stage sqlite-seeds runs it"]
fn store_seeds() {
    SEEDS.run_from_env();
}

#[test]
fn seeds_replay_identically() {
    for seed in 0..12 {
        SEEDS.assert_replays(seed);
    }
}

#[test]
#[ignore = "planted bug"]
fn random_seeds_find_planted_store_bugs() {
    use PlantedBug::*;
    /// Several times as many as the rarest bug needs.
    const MAX_SEEDS: u64 = 3_000;
    // To save time, each search starts at the first seed that is known to find the bug.
    for (bug, check, first_seed) in [
        (CommitSkipsFsync, "an intact store reports a loss", 1),
        (StoreAcksBeforeCommit, "misses write", 1),
        (AckBeforePublication, "misses write", 0),
        (UnindexedRowLost, "an intact write is lost", 5),
        (LeafJournalSkipped, "a stored tree differs", 66),
        (ReadErrorTakenForCorruption, "no fault explains this error", 1),
        (CorruptFileNotSalvaged, "an intact write is lost", 44),
        (OutdatedFileUndetected, "a loss is not reported", 9),
        (PageCacheTrusted, "an intact store reports a loss", 221),
        (CorruptPageIsFatal, "stops without an I/O error", 161),
    ] {
        SEEDS.assert_finds(bug, check, first_seed..MAX_SEEDS);
    }
}
