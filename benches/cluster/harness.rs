//! Cluster setup, load generation and statistics for the cluster benchmarks.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use kinfold_base::cores::MIN_CORES_ENV_VAR;
use serde_json::Value;

use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, Node, kinfold_command, output_of, wait_for_response,
};

/// Number of nodes that a benchmark starts with. Each holds a replica of every item.
pub const NODE_COUNT: usize = 3;

/// Returns options with which a node uses its real core count, unless the caller's environment raises it.
pub fn launch_options() -> LaunchOptions {
    let min_cores = std::env::var(MIN_CORES_ENV_VAR).unwrap_or_else(|_| "1".to_owned());
    let env = vec![(MIN_CORES_ENV_VAR.to_owned(), min_cores)];
    LaunchOptions { env, ..LaunchOptions::default() }
}

/// Configures `count` nodes with the table `raw` and the TOML sections in `config`. Unlike in tests,
/// all other settings keep their production defaults.
pub fn prepare(server: &Path, count: usize, config: &str) -> Cluster {
    let cluster = Cluster::prepare(count, ClusterConfig::default());
    let seeds = &cluster.seeds()[..NODE_COUNT];
    for node in &cluster.nodes {
        node.set_launch(launch_options());
        node.set_binary(server);
        node.write_config(&format!("{}{config}\n[tables.raw]\n", node.node_section(seeds)));
    }
    cluster
}

/// Starts the prepared nodes, and waits until they have the configured tables.
pub fn start(cluster: Cluster) -> Cluster {
    cluster.start_all();
    for node in &cluster.nodes {
        wait_for_response(200, || node.http().get("/v1/tables/raw"));
    }
    cluster
}

/// Runs `kinfold bench` with space-separated `flags` against `nodes`, and returns its report.
pub fn run_load(nodes: &[Node], flags: &str) -> Value {
    let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
    let mut command = kinfold_command(&["bench", "--json", "--server", &addresses.join(",")]);
    output_of(command.args(flags.split_whitespace())).assert_exit_code(0).json()
}

/// Returns the number at a JSON pointer in a report.
pub fn number(report: &Value, pointer: &str) -> f64 {
    let number = report.pointer(pointer).and_then(Value::as_f64);
    number.unwrap_or_else(|| panic!("no {pointer} in {report}"))
}

/// Returns the total CPU time of all nodes so far.
pub fn cpu_seconds(cluster: &Cluster) -> f64 {
    Usage::of(&cluster.nodes).cpu_seconds
}

/// Returns a counter from a process's I/O accounting, which includes its finished children.
pub fn io_counter(pid: u32, field: &str) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).expect("I/O accounting");
    text.lines().find_map(|line| line.strip_prefix(field)?.trim().parse().ok()).expect("a counter")
}

/// The resources that some nodes have used.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub cpu_seconds: f64,
    /// The bytes of all read calls, whether the page cache, the disk or a socket served them.
    pub read_bytes: f64,
    pub disk_read_bytes: f64,
    /// Bytes passed to write calls.
    pub written_bytes: f64,
    /// Counts whole folios, which are large after a sequential read.
    pub disk_written_bytes: f64,
}

impl Usage {
    /// Returns the total of these nodes since their processes started.
    pub fn of(nodes: &[Node]) -> Self {
        let io_total = |field| nodes.iter().map(|node| io_counter(node.pid(), field)).sum();
        let cpu_seconds =
            |node: &Node| kinfold_bench::cpu_seconds(node.pid()).expect("read CPU time");
        Usage {
            cpu_seconds: nodes.iter().map(cpu_seconds).sum(),
            read_bytes: io_total("rchar:"),
            disk_read_bytes: io_total("read_bytes:"),
            written_bytes: io_total("wchar:"),
            disk_written_bytes: io_total("write_bytes:"),
        }
    }

    /// Returns what the nodes use while `run` is called, and its result.
    pub fn during<T>(nodes: &[Node], run: impl FnOnce() -> T) -> (Self, T) {
        let (before, result) = (Usage::of(nodes), run());
        (Usage::of(nodes).minus(before), result)
    }

    /// Returns the difference between two totals.
    pub fn minus(self, other: Usage) -> Self {
        Usage {
            cpu_seconds: self.cpu_seconds - other.cpu_seconds,
            read_bytes: self.read_bytes - other.read_bytes,
            disk_read_bytes: self.disk_read_bytes - other.disk_read_bytes,
            written_bytes: self.written_bytes - other.written_bytes,
            disk_written_bytes: self.disk_written_bytes - other.disk_written_bytes,
        }
    }
}

/// Measures the CPU use of all nodes during the next `period`, in percent of one core.
pub fn cpu_percent(cluster: &Cluster, period: Duration) -> f64 {
    let before_s = cpu_seconds(cluster);
    sleep(period);
    100.0 * (cpu_seconds(cluster) - before_s) / period.as_secs_f64()
}

/// Settings for comparing the CPU cost of a request on two tables.
#[derive(clap::Args)]
pub struct Comparison {
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 4)]
    pub seconds: u64,
    /// Number of concurrent client connections
    #[arg(long, default_value_t = 32)]
    pub connections: usize,
    /// Number of repetitions of each measurement
    #[arg(long, default_value_t = 6)]
    pub rounds: usize,
}

impl Comparison {
    /// Prints the CPU time per request on `raw` and on `table` in interleaved rounds, then the
    /// median ratio. `load` sends requests to one table and returns their count.
    pub fn run(&self, cluster: &Cluster, label: &str, table: &str, load: impl Fn(&str) -> f64) {
        let tables = ["raw", table];
        let mut ratios = Vec::new();
        for round in 0..=self.rounds {
            let mut costs_us = [0.0; 2];
            // Alternate which table goes first, to cancel ordering effects.
            for index in [round % 2, 1 - round % 2] {
                let before_s = cpu_seconds(cluster);
                let count = load(tables[index]);
                assert!(count > 0.0, "no request completed");
                costs_us[index] = (cpu_seconds(cluster) - before_s) * 1e6 / count;
                let rate = count / self.seconds as f64;
                println!("{label} on {}: {:.0} µs, {rate:.0}/s", tables[index], costs_us[index]);
            }
            ratios.push(costs_us[1] / costs_us[0]);
        }
        // The first round is a warm-up.
        let [_, median, _] = quartiles(ratios.into_iter().skip(1));
        println!("a {label} on {table} takes {median:.2} times the CPU time");
    }
}

/// Returns the first quartile, median and third quartile.
pub fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [0.25, 0.5, 0.75].map(|rank| values[(rank * (values.len() - 1) as f64).round() as usize])
}

/// Creates a table with a column of labels, followed by columns of numbers.
pub fn results_table(title: &str, columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([&[title], columns].concat());
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Formats a latency in microseconds as milliseconds.
pub fn format_ms(us: f64) -> String {
    format!("{:.1} ms", us / 1000.0)
}
