//! Benchmarks that run on three `kinfold serve` processes.
//!
//! `cargo bench --features bench --bench cluster -- --help` lists them. They start the nodes with
//! the process tests' launcher, and take their load from `kinfold bench` where it has a suitable
//! workload. They require Linux.

#[path = "../../tests/common/mod.rs"]
mod common;

mod background;
mod baseline;
mod changes;
mod harness;
mod large_node;
mod overload;
mod strict;

use std::path::PathBuf;

use clap::{CommandFactory, Parser, Subcommand};

/// Run a benchmark on three local nodes
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
    /// The server binary to measure
    #[arg(long, global = true, value_name = "FILE", default_value = common::KINFOLD_BIN)]
    server: PathBuf,
    /// Set by `cargo bench`
    #[arg(long, global = true, hide = true)]
    bench: bool,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Measure the effect of background work on client latency
    Background(background::Args),
    /// Compare the cost of a write with that of another binary
    Baseline(baseline::Args),
    /// Measure the cost of the change feed
    Changes(changes::Args),
    /// Measure how the cost of restarts, repair, expiry, backups and drops grows with the data
    LargeNode(large_node::Args),
    /// Measure goodput under overload
    Overload(overload::Args),
    /// Measure the cost and the failover time of strict tables
    Strict(strict::Args),
}

fn main() {
    let Args { benchmark, server, .. } = Args::parse();
    match benchmark {
        Some(Benchmark::Background(args)) => background::run(&args, &server),
        Some(Benchmark::Baseline(args)) => baseline::run(&args, &server),
        Some(Benchmark::Changes(args)) => changes::run(&args, &server),
        Some(Benchmark::LargeNode(args)) => large_node::run(&args, &server),
        Some(Benchmark::Overload(args)) => overload::run(&args, &server),
        Some(Benchmark::Strict(args)) => strict::run(&args, &server),
        // A plain `cargo bench` runs every benchmark target, and must not fail here.
        None => Args::command().print_help().expect("stdout is writable"),
    }
}
