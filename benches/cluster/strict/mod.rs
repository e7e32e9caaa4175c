//! Benchmarks of strict tables, each on a new cluster.

mod cost;
mod pauses;
mod tables;

use std::path::Path;

use crate::common::wait_fully_replicated;
use crate::harness::{self, Comparison, NODE_COUNT};

#[derive(clap::Args)]
pub struct Args {
    /// Benchmarks to run
    #[arg(long, value_delimiter = ',', default_value = "cost,pauses,tables")]
    work: Vec<Benchmark>,
    #[command(flatten)]
    comparison: Comparison,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Benchmark {
    /// CPU cost of puts and gets, compared with an eventual table
    Cost,
    /// Write unavailability when the leader stops, is killed or hangs
    Pauses,
    /// Time to create a thousand tables, and their overhead afterwards
    Tables,
}

/// Runs the selected benchmarks.
pub fn run(args: &Args, server: &Path) {
    for work in &args.work {
        let config = "[tables.strict]\nconsistency = \"strict\"";
        let cluster = harness::start(harness::prepare(server, NODE_COUNT, config));
        wait_fully_replicated(&cluster.nodes[0]);
        match work {
            Benchmark::Cost => cost::compare(&args.comparison, &cluster, 0),
            Benchmark::Pauses => pauses::measure(args.comparison.rounds, &cluster),
            Benchmark::Tables => tables::measure(&args.comparison, &cluster),
        }
    }
}
