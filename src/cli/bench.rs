//! `kinfold bench`: runs a load test against a cluster and reports throughput and latency.
//!
//! Guarantees: conditions that would invalidate the results (a missing or incompatible table,
//! missing items, a node that is down) are rejected before the measurement starts. Progress goes to
//! stderr, and only on a terminal. Ctrl-C stops the run early and prints the results so far. The
//! exit code is 0 only if at least one operation succeeded.

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use kinfold_base::clock::SeededRng;
use kinfold_client::path::segment;
use kinfold_client::{Access, Client, DEFAULT_TIMEOUT, DialTarget, Request, servers};
use serde_json::{Value, json};

use super::error::{CliError, expect_success};
use super::item::QuorumArgs;
use super::output::{Output, array_field};
use super::{GlobalArgs, serve};
use kinfold_bench::keys::Distribution;
use kinfold_bench::load::{self, LoadSummary};
use kinfold_bench::pacing::ArrivalProcess;
use kinfold_bench::recorder::Outcome;
use kinfold_bench::run::{self, BenchProgress, BenchResults};
use kinfold_bench::workload::Workload;
use kinfold_bench::{BenchError, BenchPlan, OpenLoopRate, plot, report};

/// The default client timeout. It is longer than a node's quorum timeout, so that the node's error
/// response arrives first.
const DEFAULT_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Added to `--timeout-ms` to get the client timeout.
const CLIENT_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// By default the load generator uses one thread per this many cores, leaving the rest to nodes on
/// the same machine.
const CORES_PER_THREAD: usize = 4;
/// Maximum number of load generator threads. A heavier load needs more client machines.
const MAX_THREADS: u64 = 64;
/// Maximum value of `--connections`, equal to a node's connection limit.
const MAX_CONNECTIONS: u64 = 16_384;
/// Maximum value of `--value-bytes`: the highest value size limit that a table can have.
const MAX_VALUE_BYTES: u64 = 16 << 20;
/// Maximum value of `--keys`. The benchmark picks item keys with floating-point arithmetic, which
/// is inexact for larger counts.
const MAX_KEYS: u64 = 1 << 40;
/// Number of random bits in a benchmark run's id.
const RUN_ID_BITS: u32 = 32;

const EXAMPLES: &str = "\
The workloads follow YCSB: a (half reads, half updates), b (95% reads, 5% updates), c (reads),
d (95% reads of recent items, 5% inserts), e (95% scans of up to 100 items, 5% inserts) and f
(half reads, half read-modify-writes). The single-operation workloads are put (inserts), get
(reads), list (scans of 100 items) and rmw (read-modify-writes). Scans need a table with sort
keys. The key distribution is scrambled zipfian (0.99) for a, b, c, e and f, latest for d, and
otherwise uniform. --batch sends several puts or gets per request; each counts as an operation
with the latency of its batch.

Missing items are loaded first (see --load-only and --no-load), and remain until you run
`kinfold table delete`. Each connection sends updates with the causal context of its last read
or write. If it has none, it reads the item first; these reads are counted separately.
--conflicts sends a fraction of the writes without a context, which creates siblings.

Without --rate, each connection sends its next request when it gets a response (closed loop),
which measures maximum throughput. With --rate, requests follow a schedule regardless of
responses (open loop), and latency is measured from the scheduled time, as users would see it.
Outcomes are counted separately: ok, siblings, overloaded, …

Examples:
  kinfold table set bench && kinfold bench --table bench
  kinfold bench --server 10.0.0.1:8101,10.0.0.2:8101,10.0.0.3:8101 --table bench --workload b
  kinfold bench --table bench --no-load --rate 5000 --seconds 60 --plot bench.svg
  kinfold bench --table bench --workload put --connections 256 --pids $(pgrep -d, -x kinfold)";

/// Run a load test and report throughput and latency
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct BenchArgs {
    /// Comma-separated nodes to spread the connections over; overrides --endpoint
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    server: Vec<String>,
    /// Table to use; create a dedicated one, because the items are not deleted afterwards
    #[arg(long)]
    table: String,
    /// Workload to run
    #[arg(long, value_enum, default_value = "a")]
    workload: WorkloadArg,
    /// Operations per request, for the put and get workloads
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    batch: u64,
    /// Number of items to load before the run
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=MAX_KEYS))]
    keys: u64,
    /// Key distribution, overriding the workload's default
    #[arg(long, value_enum)]
    distribution: Option<DistributionArg>,
    /// Size of each value, in bytes
    #[arg(long, default_value_t = 900, value_parser = clap::value_parser!(u64).range(0..=MAX_VALUE_BYTES))]
    value_bytes: u64,
    /// Total number of connections; each has one request in flight at a time
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=MAX_CONNECTIONS))]
    connections: u64,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Duration of the unmeasured warm-up
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=3_600))]
    warmup: u64,
    /// Send requests at this fixed rate, without waiting for responses (open loop)
    #[arg(long, value_name = "OPS_PER_SECOND", value_parser = rate)]
    rate: Option<f64>,
    /// Arrival process of an open-loop run
    #[arg(long, value_enum, default_value = "poisson", requires = "rate")]
    arrivals: ArrivalsArg,
    /// Fraction of writes, from 0 to 1, that are sent without a causal context
    #[arg(long, value_name = "SHARE", default_value_t = 0.0, value_parser = share)]
    conflicts: f64,
    /// Whether each connection caches its own causal contexts (like independent clients) or all
    /// connections share one cache (like a single client)
    #[arg(long, value_enum, default_value = "connection")]
    contexts: ContextsArg,
    #[command(flatten)]
    quorum: QuorumArgs,
    /// Random seed; the same seed gives the same operations and keys
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of client threads [default: a quarter of the cores]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=MAX_THREADS))]
    threads: Option<u64>,
    /// Local processes to report CPU time for, as printed by `pgrep -d, -x kinfold`
    #[arg(long, value_delimiter = ',', value_name = "PID,…")]
    pids: Vec<u32>,
    /// Write a chart of the results to this file
    #[arg(long, value_name = "FILE.svg", conflicts_with = "load_only")]
    plot: Option<PathBuf>,
    /// Load the items and exit
    #[arg(long, conflicts_with = "no_load")]
    load_only: bool,
    /// Skip loading, because the items already exist
    #[arg(long)]
    no_load: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum WorkloadArg {
    /// YCSB A: 50% reads, 50% updates
    A,
    /// YCSB B: 95% reads, 5% updates
    B,
    /// YCSB C: reads only
    C,
    /// YCSB D: 95% reads of recent items, 5% inserts
    D,
    /// YCSB E: 95% scans of up to 100 items, 5% inserts
    E,
    /// YCSB F: 50% reads, 50% read-modify-writes
    F,
    /// Inserts only
    Put,
    /// Reads only, uniformly distributed
    Get,
    /// Scans of 100 items
    List,
    /// Read-modify-writes only
    Rmw,
}

impl From<WorkloadArg> for Workload {
    fn from(arg: WorkloadArg) -> Self {
        match arg {
            WorkloadArg::A => Workload::A,
            WorkloadArg::B => Workload::B,
            WorkloadArg::C => Workload::C,
            WorkloadArg::D => Workload::D,
            WorkloadArg::E => Workload::E,
            WorkloadArg::F => Workload::F,
            WorkloadArg::List => Workload::List,
            WorkloadArg::Put => Workload::Put,
            WorkloadArg::Get => Workload::Get,
            WorkloadArg::Rmw => Workload::ReadModifyWrite,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DistributionArg {
    /// A few hot keys get most requests
    Zipfian,
    /// All keys are equally likely
    Uniform,
    /// Recently inserted keys are the most likely
    Latest,
}

impl From<DistributionArg> for Distribution {
    fn from(arg: DistributionArg) -> Self {
        match arg {
            DistributionArg::Zipfian => Distribution::Zipfian,
            DistributionArg::Uniform => Distribution::Uniform,
            DistributionArg::Latest => Distribution::Latest,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ArrivalsArg {
    /// Random intervals, as from many independent clients
    Poisson,
    /// Fixed intervals
    Even,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum ContextsArg {
    Connection,
    Shared,
}

fn share(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err("expected a number from 0 to 1, such as 0.05".to_owned()),
    }
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(rate) if rate > 0.0 && rate <= 1e7 => Ok(rate),
        _ => Err("expected a number above 0, such as 5000".to_owned()),
    }
}

impl BenchArgs {
    fn plan(&self, servers: Vec<DialTarget>, access: &Access, has_sort_keys: bool) -> BenchPlan {
        let workload = Workload::from(self.workload);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = self.threads.map_or((cores / CORES_PER_THREAD).max(1), |n| n as usize);
        let timeout = match self.quorum.timeout_ms {
            None => DEFAULT_CLIENT_TIMEOUT,
            Some(timeout_ms) => {
                Duration::from_millis(timeout_ms).saturating_add(CLIENT_TIMEOUT_MARGIN)
            }
        };
        let query = self.quorum.apply(Request::get("/"));
        BenchPlan {
            servers,
            authorization: access.authorization().cloned(),
            table: self.table.clone(),
            has_sort_keys,
            query_string: query.path()[1..].to_owned(),
            workload,
            batch_size: self.batch,
            distribution: self
                .distribution
                .map_or(workload.default_distribution(), Distribution::from),
            key_count: self.keys,
            value_bytes: self.value_bytes as usize,
            connections: self.connections as usize,
            threads: threads.min(self.connections as usize),
            duration: Duration::from_secs(self.seconds),
            warmup: Duration::from_secs(self.warmup),
            rate: self.rate.map(|requests_per_second| OpenLoopRate {
                requests_per_second,
                arrival_process: match self.arrivals {
                    ArrivalsArg::Poisson => ArrivalProcess::Poisson,
                    ArrivalsArg::Even => ArrivalProcess::Even,
                },
            }),
            blind_write_ratio: self.conflicts,
            shares_contexts: self.contexts == ContextsArg::Shared,
            seed: self.seed,
            run_id: format!("{:08x}", SeededRng::from_system().next_u64() >> RUN_ID_BITS),
            timeout,
            monitored_pids: self.pids.clone(),
        }
    }
}

/// Information about the table and cluster, collected before the benchmark.
struct ClusterInfo {
    has_sort_keys: bool,
    /// Number of cluster members that are up.
    live_members: usize,
}

/// Checks that every endpoint serves the table and that the table accepts the benchmark's writes.
async fn preflight_check(
    args: &BenchArgs,
    endpoints: &str,
    access: &Access,
) -> Result<ClusterInfo, CliError> {
    let path = format!("/v1/tables/{}", segment(args.table.as_bytes()));
    let mut definition = Value::Null;
    let client = |endpoints| Client::with_access(endpoints, DEFAULT_TIMEOUT, access);
    for endpoint in endpoints.split(',') {
        let reply = client(endpoint)?.get(&path).await?;
        definition = expect_success(reply)?.json()?;
    }
    let client = client(endpoints)?;
    let max_value_bytes = definition["max_value_bytes"].as_u64().unwrap_or(u64::MAX);
    if args.value_bytes > max_value_bytes {
        return Err(CliError::from(BenchError::TooLarge {
            table: args.table.clone(),
            value_bytes: args.value_bytes as usize,
            max_value_bytes,
        }));
    }
    if let Some(reconciler) = definition["reconciler"].as_str().filter(|name| *name != "none") {
        let path = format!("/v1/reconcilers/{}", segment(reconciler.as_bytes()));
        let module: Value = expect_success(client.get(&path).await?)?.json()?;
        let kind = module["kind"].as_str().unwrap_or_default();
        if kind == "data-type" {
            return Err(CliError::from(BenchError::OperationsOnly {
                table: args.table.clone(),
                reconciler: reconciler.to_owned(),
            }));
        }
    }
    let view: Value = expect_success(client.get("/v1/cluster").await?)?.json()?;
    let is_up = |member: &&Value| member["up"] == true && member["status"] == "up";
    Ok(ClusterInfo {
        has_sort_keys: definition["sort_keys"] == true,
        live_members: array_field(&view, "members").iter().filter(is_up).count(),
    })
}

/// Runs `kinfold bench`.
pub async fn run(global_args: &GlobalArgs, args: BenchArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let endpoints =
        if args.server.is_empty() { global_args.endpoint.clone() } else { args.server.join(",") };
    let access = global_args.client_settings()?;
    let servers = servers(&endpoints, &access)?;
    let workload = Workload::from(args.workload);
    if args.batch > 1 && !matches!(workload, Workload::Put | Workload::Get) {
        return Err(CliError::from(BenchError::BatchUnsupported));
    }
    let cluster_info = preflight_check(&args, &endpoints, &access).await?;
    if workload.has_scans() && !cluster_info.has_sort_keys {
        return Err(CliError::from(BenchError::NoSortKeys {
            table: args.table,
            workload: workload.name(),
        }));
    }
    run::check_pids(&args.pids)?;
    // Open the plot file now, so that a bad path is reported before the measurement rather than
    // after it.
    let plot_file = args.plot.as_deref().map(PlotFile::create).transpose()?;
    let plan = args.plan(servers, &access, cluster_info.has_sort_keys);
    let needs_items = plan.workload.needs_loaded_items(plan.blind_write_ratio);
    let load_summary = if args.no_load || (!needs_items && !args.load_only) {
        None
    } else {
        Some(load(&plan, &output).await?)
    };
    if args.load_only {
        return print_load_summary(&plan, load_summary.as_ref(), &output);
    }
    if args.no_load && needs_items && !load::is_loaded(&plan).await? {
        return Err(CliError::from(BenchError::NothingLoaded {
            table: plan.table,
            keys: plan.key_count,
        }));
    }
    let measurement = measure(&plan, &output).await?;
    let operations = measurement.recorder.operation_count(|_| true);
    if operations == 0 {
        return Err(CliError::from(BenchError::NoOperationsStarted));
    }
    if let Some(plot_file) = plot_file {
        plot_file.write(&plot::render_svg(&plan, &measurement))?;
    }
    print_results(&plan, load_summary.as_ref(), &measurement, cluster_info.live_members, &output)?;
    if measurement.recorder.operation_count(Outcome::is_success) == 0 {
        return Err(CliError::from(BenchError::AllOperationsFailed {
            operations,
            first: measurement.recorder.first_failure.unwrap_or_default(),
        }));
    }
    Ok(())
}

/// The output file for `--plot`.
struct PlotFile<'a> {
    path: &'a Path,
    file: File,
}

impl<'a> PlotFile<'a> {
    fn create(path: &'a Path) -> Result<Self, CliError> {
        // Open the plot file without truncating, so that an earlier chart survives if this
        // benchmark run fails.
        let mut options = File::options();
        let open_result = options.write(true).create(true).truncate(false).open(path);
        let file =
            open_result.map_err(|source| CliError::File { path: path.to_owned(), source })?;
        Ok(PlotFile { path, file })
    }

    fn write(mut self, text: &str) -> Result<(), CliError> {
        self.file
            .set_len(0)
            .and_then(|()| self.file.write_all(text.as_bytes()))
            .map_err(|source| CliError::File { path: self.path.to_owned(), source })
    }
}

/// Completes on a shutdown signal. If signal handlers cannot be installed, never completes, and
/// signals terminate the process as usual.
async fn wait_for_interrupt() {
    match serve::shutdown_signal().await {
        // After the first signal, the benchmark waits for in-flight operations; a second signal
        // exits immediately.
        Ok(()) => serve::exit_on_second_signal(),
        Err(_) => std::future::pending().await,
    }
}

async fn load(plan: &BenchPlan, output: &Output) -> Result<LoadSummary, CliError> {
    let template = "{bar:32} {human_pos} of {human_len} items, {eta} left";
    let bar = output.progress_bar(Some(plan.key_count), template);
    let load_summary =
        load::load(plan, &mut |loaded_count| bar.set_position(loaded_count), wait_for_interrupt())
            .await;
    bar.finish_and_clear();
    Ok(load_summary?)
}

fn print_load_summary(
    plan: &BenchPlan,
    load_summary: Option<&LoadSummary>,
    output: &Output,
) -> Result<(), CliError> {
    let Some(load_summary) = load_summary else {
        return Ok(());
    };
    if output.json {
        return output.json(&json!({
            "config": report::config_to_json(plan),
            "loaded": report::load_summary_to_json(load_summary),
        }));
    }
    output.line(&report::format_load_summary(load_summary))
}

async fn measure(plan: &BenchPlan, output: &Output) -> Result<BenchResults, CliError> {
    let show_progress = !output.json && std::io::stderr().is_terminal();
    let mut on_progress = |progress: BenchProgress<'_>| {
        if !show_progress {
            return;
        }
        match progress {
            BenchProgress::WarmingUp => eprintln!("warming up for {} s", plan.warmup.as_secs()),
            BenchProgress::Sample(sample) => eprintln!("{}", report::format_sample(sample)),
        }
    };
    Ok(run::run(plan, &mut on_progress, wait_for_interrupt()).await?)
}

fn print_results(
    plan: &BenchPlan,
    load_summary: Option<&LoadSummary>,
    measurement: &BenchResults,
    live_members: usize,
    output: &Output,
) -> Result<(), CliError> {
    if output.json {
        return output.json(&report::to_json(plan, load_summary, measurement, live_members));
    }
    let summary = report::to_text(plan, measurement, live_members);
    output.line(&summary.heading)?;
    if let Some(load_summary) = load_summary {
        output.line(&report::format_load_summary(load_summary))?;
    }
    output.numeric_table(&summary.column_names, summary.rows, summary.label_column_count)?;
    summary.summary_lines.iter().try_for_each(|line| output.line(line))
}
