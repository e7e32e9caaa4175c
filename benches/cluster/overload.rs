//! Measures the goodput of three nodes under overload.
//!
//! A few connections first measure peak throughput. An open loop then offers multiples of that
//! rate over many connections; its latencies include the wait for a free connection. The last row
//! keeps all of those connections busy, and measures latency from the time a request is sent.
//!
//! The goal is 80% of peak goodput at five times the peak rate. If `taskset` is available, the
//! nodes get one core and the clients the rest, because a rejected request costs the client as much
//! CPU as the node. A client that is short of CPU time cannot overload the nodes, so discard a run
//! without `overloaded` outcomes. Not measured: real networks, and clients that honor
//! `Retry-After`, which would reduce the load.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::common::{Cluster, LaunchOptions, Node};
use crate::harness::{self, NODE_COUNT, format_ms, number, run_load};

/// Number of connections that measure peak throughput: enough to saturate the nodes.
const PEAK_CONNECTIONS: usize = 64;

#[derive(clap::Args)]
pub struct Args {
    /// Duration of each load level, in seconds
    #[arg(long, default_value_t = 8)]
    seconds: u64,
    /// Number of connections per node under overload
    #[arg(long, default_value_t = 1_000)]
    max_open: usize,
    /// Number of items that gets read
    #[arg(long, default_value_t = 20_000)]
    keys: u64,
    /// Size of each value
    #[arg(long, default_value_t = 900)]
    value_bytes: usize,
    /// The nodes' durability mode: commit or os
    #[arg(long, default_value = "commit")]
    durability: String,
    /// Workloads of `kinfold bench` to run
    #[arg(long, value_delimiter = ',', default_value = "put,get,a")]
    workloads: Vec<String>,
    /// Offered load levels, as multiples of peak throughput
    #[arg(long, value_delimiter = ',', default_value = "1,2,5")]
    multiples: Vec<f64>,
    /// Do not pin the nodes to a single core
    #[arg(long)]
    all_cores: bool,
}

/// Prints a table of load levels for each workload.
pub fn run(args: &Args, server: &Path) {
    let cluster = harness::prepare(server, NODE_COUNT, "");
    let is_pinned = !args.all_cores && leave_first_core();
    println!("the nodes run on {}", if is_pinned { "one core" } else { "all cores" });
    for node in &cluster.nodes {
        if is_pinned {
            let wrapper = ["taskset", "-c", "0"].map(String::from).to_vec();
            node.set_launch(LaunchOptions { wrapper, ..harness::launch_options() });
        }
        node.set_args(&["--durability", &args.durability]);
    }
    let cluster = harness::start(cluster);
    let items = format!("--table raw --keys {} --value-bytes {}", args.keys, args.value_bytes);
    run_load(&cluster.nodes, &format!("{items} --load-only"));

    for workload in &args.workloads {
        let flags = format!(
            "{items} --no-load --workload {workload} --distribution uniform --seconds {}",
            args.seconds
        );
        let load = |level: &str| run_load(&cluster.nodes, &format!("{flags} {level}"));
        let peak = load(&format!("--connections {PEAK_CONNECTIONS}"));
        let peak_rate = number(&peak, "/total/per_second");
        let columns =
            ["good/s", "of peak", "unsent", "peak MB", "client cores", "outcomes: rate, p50, p99"];
        let mut table = harness::results_table(workload, &columns);
        table.add_row(row("peak", &peak, peak_rate, &cluster));

        let connections = format!("--connections {}", args.max_open * NODE_COUNT);
        for multiple in &args.multiples {
            let report = load(&format!("{connections} --rate {}", peak_rate * multiple));
            table.add_row(row(&format!("{multiple}× peak"), &report, peak_rate, &cluster));
        }
        table.add_row(row("all busy", &load(&connections), peak_rate, &cluster));
        println!("{table}");
    }
}

/// Moves this process and its future children off core 0. Returns false if that is not possible.
fn leave_first_core() -> bool {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut taskset = Command::new("taskset");
    taskset.args(["--all-tasks", "--pid", "--cpu-list", &format!("1-{}", cores - 1)]);
    taskset.arg(std::process::id().to_string());
    cores > 1 && taskset.output().is_ok_and(|output| output.status.success())
}

/// Summarizes the report of one load level.
fn row(label: &str, report: &Value, peak_rate: f64, cluster: &Cluster) -> [String; 7] {
    let entries = |value: &Value| value.as_object().cloned().unwrap_or_default();
    let mut outcomes = Vec::new();
    for (operation, totals) in entries(&report["operations"]) {
        for (outcome, stats) in entries(&totals["outcomes"]) {
            let rate = number(&stats, "/per_second");
            let [p50, p99] = ["/p50", "/p99"].map(|it| format_ms(number(&stats["latency_us"], it)));
            outcomes.push(format!("{operation} {outcome}: {rate:.1}/s, {p50}, {p99}"));
        }
    }
    let goodput = number(report, "/total/per_second");
    let unsent = entries(&report["open_loop"]["unsent"]);
    let memory_bytes = cluster.nodes.iter().map(Node::peak_memory_bytes).max().expect("a node");
    [
        label.to_owned(),
        format!("{goodput:.0}"),
        format!("{:.2}", goodput / peak_rate),
        unsent.values().filter_map(Value::as_u64).sum::<u64>().to_string(),
        (memory_bytes >> 20).to_string(),
        format!("{:.2}", number(report, "/client/cores")),
        outcomes.join("\n"),
    ]
}
