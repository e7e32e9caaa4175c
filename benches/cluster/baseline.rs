//! Compares the CPU time and disk writes of a request with those of another binary, such as the last
//! release. Two clusters run side by side, and take turns under the same load.

use std::path::{Path, PathBuf};

use crate::harness::{self, Comparison, NODE_COUNT, Usage};

#[derive(clap::Args)]
pub struct Args {
    /// The binary to compare with
    baseline: PathBuf,
    /// The workload of `kinfold bench`: `put` inserts, and `rmw` updates
    #[arg(long, default_value = "put")]
    workload: String,
    /// Number of existing items
    #[arg(long, default_value_t = 100_000)]
    keys: usize,
    #[command(flatten)]
    comparison: Comparison,
}

/// Prints the costs in each round, and the quartiles of their ratios.
pub fn run(args: &Args, server: &Path) {
    let Args { baseline, workload, keys, comparison: Comparison { seconds, connections, rounds } } =
        args;
    let binaries = [baseline.as_path(), server];
    let clusters = binaries.map(|binary| harness::start(harness::prepare(binary, NODE_COUNT, "")));
    let mut ratios = Vec::new();
    for round in 0..=*rounds {
        let no_load = if round == 0 { "" } else { "--no-load" };
        let flags = format!(
            "--table raw --workload {workload} --keys {keys} {no_load} --distribution uniform --warmup 0 --seconds {seconds} --connections {connections}"
        );
        let mut costs = [(0.0, 0.0); 2];
        // Alternate which cluster goes first, to cancel ordering effects.
        for index in [round % 2, 1 - round % 2] {
            let nodes = &clusters[index].nodes;
            let (usage, report) = Usage::during(nodes, || harness::run_load(nodes, &flags));
            let count = harness::number(&report, "/total/count");
            costs[index] = (usage.cpu_seconds * 1e6 / count, usage.disk_written_bytes / count);
            let (cpu_us, bytes) = costs[index];
            println!(
                "{}: {count} requests, {cpu_us:.0} µs, {bytes:.0} bytes",
                binaries[index].display()
            );
        }
        ratios.push((costs[1].0 / costs[0].0, costs[1].1 / costs[0].1));
    }
    // The first round loads the items.
    let ratios = &ratios[1..];
    println!(
        "CPU time, quartiles of the ratio: {:.3?}",
        harness::quartiles(ratios.iter().map(|ratio| ratio.0))
    );
    println!(
        "disk writes, quartiles of the ratio: {:.3?}",
        harness::quartiles(ratios.iter().map(|ratio| ratio.1))
    );
}
