//! Simulates whole nodes, from their config files to their clients.
//!
//! `cluster` runs the production server on simulated machines. `scenario` draws the config files, the
//! clients and the faults from a seed. In every fifth seed, an `operator` follows the manual instead.
//! One seed in 25 runs the `stream_procedures`, one edits `json_documents`, and one has `disks` that
//! stay full or bad.

#![cfg(target_os = "linux")]

mod backup_tool;
mod backups;
mod client;
mod cluster;
mod config_files;
mod deletion;
mod disks;
mod documents;
mod dynamodb;
mod eventual;
mod expiry;
mod faults;
mod items;
mod json_documents;
mod lockstep;
mod loss_reports;
mod modules;
mod operator;
mod outdated_directories;
mod replication;
mod retries;
mod scenario;
mod scheduler;
mod settings;
mod shutdown;
mod site;
mod status;
mod stream_procedures;
mod strict;

use kinfold_simulated_host::Seeds;

const SEEDS: Seeds<u64> = Seeds {
    run: run_seed,
    command: "cargo test --test node_simulation -- --ignored --nocapture random_seeds",
};

fn has_operator(seed: u64) -> bool {
    std::env::var("KINFOLD_ONLY").map_or(seed % 5 == 3, |only| only == "operator")
}

fn has_bad_disks(seed: u64) -> bool {
    std::env::var("KINFOLD_ONLY").map_or(seed % 25 == 19, |only| only == "disks")
}

fn run_seed(seed: u64) -> u64 {
    if has_operator(seed) {
        cluster::simulate(seed, operator::run)
    } else if std::env::var("KINFOLD_ONLY").map_or(seed % 25 == 24, |only| only == "streams") {
        cluster::simulate(seed, stream_procedures::run)
    } else if std::env::var("KINFOLD_ONLY").map_or(seed % 25 == 14, |only| only == "json") {
        cluster::simulate(seed, |cluster| {
            scenario::run_with_faults(cluster, |site| Box::pin(json_documents::run(site)))
        })
    } else if has_bad_disks(seed) {
        cluster::simulate(seed, disks::run)
    } else {
        cluster::simulate(seed, scenario::run)
    }
}

#[test]
fn seeds_replay_identically() {
    (0..2).for_each(|seed| SEEDS.assert_replays(seed));
}

#[test]
fn fixed_seeds_pass() {
    for seed in 2..12 {
        SEEDS.assert_passes(seed);
    }
}

#[test]
#[ignore = "long tier"]
fn more_fixed_seeds_pass_and_replay_identically() {
    for seed in 12..25 {
        SEEDS.assert_replays(seed);
    }
}

#[test]
#[ignore = "manual: the stage node-seeds runs it"]
fn random_seeds() {
    SEEDS.run_from_env();
}
