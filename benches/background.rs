//! Measures the effect of background work on client latency.
//!
//! Run with `cargo bench --features bench --bench background`; add `-- --help` for the flags.
//! `kinfold bench` sends an open-loop load of gets and puts, at half of peak throughput, to two of
//! three real nodes. The same load is then measured during one kind of background work: Merkle tree
//! building, hinted handoff, rebuilding a wiped node, tombstone GC, TTL removal or a fourth node
//! joining.
//!
//! Measurements with and without the work alternate within one run. The output shows tail
//! latencies, the amount of work done and the largest WAL on any node. Values are medians over the
//! rounds. Ratios also show the interquartile range; if that is wide, the machine is too noisy. The
//! goal is a p99 increase of at most 20%.
//!
//! Nodes and clients share this machine's cores, so the effect is smaller with one machine per
//! node.

mod common;
#[path = "background/work.rs"]
mod work;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::{Parser, ValueEnum as _};
use comfy_table::{CellAlignment, Table, presets};
use hyper::Method;
use kinfold_client::{Answer, Ask, Client, Request};
use kinfold_protocol::machine::DEFAULT_BACKGROUND_PERCENT;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use common::{Connection, NODE_NAMES, Servers, TABLE_CONFIG};
use work::BackgroundWork;

/// Index of the node that is killed or wiped. Clients use the other nodes.
const FAULTY_NODE: usize = 2;
/// Maximum time to wait for background work to start or finish.
const WORK_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of items deleted to create work for tombstone GC.
const TOMBSTONE_COUNT: u64 = 20_000;
/// Number of items written with a TTL: enough to keep three nodes removing them for at least ten
/// seconds or so.
const EXPIRING_ITEM_COUNT: usize = 60_000;
/// Writes per second allowed on the rate-limited table. A greedy client sends `OVERLOAD_FACTOR`
/// times as many; the baseline client stays within the limit.
const WRITE_RATE_LIMIT: u32 = 200;
const OVERLOAD_FACTOR: u32 = 10;

/// Measure the effect of background work on client latency
#[derive(Parser, Debug)]
struct Args {
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 8)]
    seconds: u64,
    /// Number of items on each node
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// Offered load, as a fraction of peak closed-loop throughput
    #[arg(long, default_value_t = 0.5)]
    load: f64,
    /// Value of the `background_percent` setting on all nodes
    #[arg(long, default_value_t = DEFAULT_BACKGROUND_PERCENT)]
    percent: u32,
    /// Number of measurement pairs (without and with the work)
    #[arg(long, default_value_t = 2)]
    rounds: usize,
    /// Kinds of background work to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["trees", "hints", "filling", "reaping", "expiring", "join"])]
    work: Vec<BackgroundWork>,
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_kinfold"))]
    server: PathBuf,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

/// Latency percentiles in microseconds.
#[derive(Clone, Copy, Default, Debug)]
struct LatencyPercentiles {
    p50: f64,
    p99: f64,
    p999: f64,
}

#[derive(Clone, Copy, Default, Debug)]
struct LoadStats {
    gets: LatencyPercentiles,
    puts: LatencyPercentiles,
    /// Total CPU use of all nodes, in cores.
    cpu_cores: f64,
    /// Amount of background work completed during the measurement.
    work_done: f64,
}

/// The benchmark's cluster and load parameters.
struct BenchCluster<'a> {
    args: &'a Args,
    keys: u64,
    servers: Servers,
    /// Offered load in requests per second: `[gets, puts]`.
    rates: [f64; 2],
    /// A process that runs until it is stopped: a backup or restore loop, or a rate-limited client.
    background_process: Option<Child>,
}

impl Drop for BenchCluster<'_> {
    fn drop(&mut self) {
        self.stop_background_process();
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if !args.bench {
        // `cargo test` also runs benchmarks, but without `--bench`; do nothing then.
        return Ok(());
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "work", "", "get p50", "p99", "p99.9", "put p50", "p99", "p99.9", "cores", "done",
    ]);
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    let mut has_failed = false;
    for &work in &args.work {
        let WorkMeasurements { rounds, max_wal_bytes } = match measure(&args, work).await {
            Ok(measurements) => measurements,
            Err(error) => {
                // Continue, so that the other measurements are still reported.
                eprintln!("{work:?} was not measured: {error:#}");
                has_failed = true;
                continue;
            }
        };
        let name = format!("{work:?}").to_lowercase();
        let row = |label: &str, stats: &LoadStats| {
            let mut row = vec![name.clone(), label.to_owned()];
            for percentiles in [stats.gets, stats.puts] {
                row.extend([percentiles.p50, percentiles.p99, percentiles.p999].map(format_ms));
            }
            row.push(format!("{:.2}", stats.cpu_cores));
            row.push(format!("{:.0} {}", stats.work_done, work.unit()));
            row
        };
        table.add_row(row("without", &median_of(rounds.iter().map(|round| &round.0))));
        table.add_row(row("with", &median_of(rounds.iter().map(|round| &round.1))));
        let mut ratios = vec![name.clone(), "ratio".to_owned()];
        for field in LATENCY_COLUMNS {
            let mut values: Vec<f64> = rounds
                .iter()
                .map(|(baseline, with_work)| field(with_work) / field(baseline))
                .collect();
            let (low, median, high) = quartiles(&mut values);
            ratios.push(format!("{median:.2} ({low:.2} to {high:.2})"));
        }
        let mut extra_cores: Vec<f64> = rounds
            .iter()
            .map(|(baseline, with_work)| with_work.cpu_cores - baseline.cpu_cores)
            .collect();
        ratios.push(format!("{:+.2}", quartiles(&mut extra_cores).1));
        ratios.push(format!("WAL {} MB", max_wal_bytes >> 20));
        table.add_row(ratios);
    }
    println!("{table}");
    ensure!(!has_failed, "some measurements failed");
    Ok(())
}

fn format_ms(us: f64) -> String {
    format!("{:.1} ms", us / 1000.0)
}

/// Each round's stats without and with the background work, and the largest WAL size seen.
struct WorkMeasurements {
    rounds: Vec<(LoadStats, LoadStats)>,
    max_wal_bytes: u64,
}

async fn measure(args: &Args, work: BackgroundWork) -> anyhow::Result<WorkMeasurements> {
    let data = tempfile::tempdir()?;
    let percent = args.percent;
    let config =
        format!("[cluster]\nbackground_percent = {percent}\n{}{TABLE_CONFIG}", work.config());
    std::fs::write(data.path().join("kinfold.toml"), config)?;
    let servers = Servers::start(data.path(), &args.server, "commit", &[]).await?;
    let mut cluster = BenchCluster {
        args,
        keys: work.key_count(args.keys),
        servers,
        rates: [0.0; 2],
        background_process: None,
    };
    let largest_wal = Arc::new(AtomicU64::new(0));
    let wal_watcher = tokio::spawn(track_max_wal_size(data.path().to_owned(), largest_wal.clone()));
    eprintln!("{work:?}: loading {} items", cluster.keys);
    cluster.bench("put", None, &["--load-only", "--connections", "96"]).await?;
    cluster.wait_until_idle(work).await?;
    for (rate_index, workload) in [(0, "get"), (1, "put")] {
        let seconds = &args.seconds.to_string();
        let peak_report =
            cluster.bench(workload, None, &["--no-load", "--seconds", seconds]).await?;
        // Halve each workload's target rate, because the get and put workloads run concurrently.
        let per_second = peak_report["total"]["per_second"].as_f64().context("a rate")?;
        cluster.rates[rate_index] = per_second * args.load / 2.0;
    }
    eprintln!("{:.0} gets and {:.0} puts per second", cluster.rates[0], cluster.rates[1]);
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        cluster.wait_until_idle(work).await?;
        if work == BackgroundWork::Join && round > 0 {
            break;
        }
        if work.exceeds_rate_limit() {
            cluster.start_rate_limited_writer(work, WRITE_RATE_LIMIT * 9 / 10).await?;
        }
        let baseline = cluster.measure_load(work).await?;
        cluster.stop_background_process();
        cluster.start_work(work).await?;
        let with_work = cluster.measure_load(work).await?;
        cluster.stop_background_process();
        let p99 = |source: &LoadStats| {
            let [gets, puts] = [source.gets.p99, source.puts.p99].map(format_ms);
            format!("gets {gets}, puts {puts}, {:.0} {}", source.work_done, work.unit())
        };
        eprintln!("p99 without: {}; with: {}", p99(&baseline), p99(&with_work));
        rounds.push((baseline, with_work));
    }
    wal_watcher.abort();
    let work_done =
        |source: fn(&(LoadStats, LoadStats)) -> f64| rounds.iter().map(source).sum::<f64>();
    let (baseline_work, active_work) =
        (work_done(|round| round.0.work_done), work_done(|round| round.1.work_done));
    ensure!(
        active_work > baseline_work,
        "background work did not exceed the baseline: {active_work} and {baseline_work} {}",
        work.unit()
    );
    Ok(WorkMeasurements { rounds, max_wal_bytes: largest_wal.load(Ordering::Relaxed) })
}

/// Accessors for the latency columns, in display order.
const LATENCY_COLUMNS: [fn(&LoadStats) -> f64; 6] = [
    |stats| stats.gets.p50,
    |stats| stats.gets.p99,
    |stats| stats.gets.p999,
    |stats| stats.puts.p50,
    |stats| stats.puts.p99,
    |stats| stats.puts.p999,
];

/// Returns the first quartile, median and third quartile.
fn quartiles(values: &mut [f64]) -> (f64, f64, f64) {
    values.sort_by(f64::total_cmp);
    let quantile = |fraction: f64| values[(fraction * (values.len() - 1) as f64).round() as usize];
    (quantile(0.25), quantile(0.5), quantile(0.75))
}

/// Returns the field-wise median of several measurements.
fn median_of<'a>(measurements: impl Iterator<Item = &'a LoadStats> + Clone) -> LoadStats {
    let median = |field: &dyn Fn(&LoadStats) -> f64| {
        let mut values: Vec<f64> = measurements.clone().map(field).collect();
        quartiles(&mut values).1
    };
    let percentiles = |field: &dyn Fn(&LoadStats) -> LatencyPercentiles| LatencyPercentiles {
        p50: median(&|stats| field(stats).p50),
        p99: median(&|stats| field(stats).p99),
        p999: median(&|stats| field(stats).p999),
    };
    LoadStats {
        gets: percentiles(&|stats| stats.gets),
        puts: percentiles(&|stats| stats.puts),
        cpu_cores: median(&|stats| stats.cpu_cores),
        work_done: median(&|stats| stats.work_done),
    }
}

/// Polls the nodes' WAL files and records the largest size.
async fn track_max_wal_size(data: PathBuf, largest_wal: Arc<AtomicU64>) {
    loop {
        for name in NODE_NAMES.iter().chain(&["d"]) {
            // Ignore errors: a data directory may be missing during a wipe or before a join.
            for file in std::fs::read_dir(data.join(name)).into_iter().flatten().flatten() {
                let is_wal = file.file_name().to_string_lossy().ends_with("-wal");
                if is_wal && let Ok(metadata) = file.metadata() {
                    largest_wal.fetch_max(metadata.len(), Ordering::Relaxed);
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl BenchCluster<'_> {
    /// Runs `kinfold bench` against the healthy nodes and returns its JSON report.
    async fn bench(
        &self,
        workload: &str,
        rate: Option<f64>,
        flags: &[&str],
    ) -> anyhow::Result<Value> {
        let mut command = Command::new(&self.args.server);
        command
            .args(["bench", "--json", "--table", "raw", "--workload", workload])
            .args(["--server", &self.servers.addresses[..FAULTY_NODE].join(",")])
            .args(["--keys", &self.keys.to_string()])
            .args(["--warmup", "1", "--threads", "1"])
            .args(flags)
            .stderr(Stdio::inherit());
        if let Some(rate) = rate {
            command.args(["--rate", &rate.to_string()]);
        }
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "the load failed: {}", output.status);
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Runs the get and put loads concurrently at their target rates, and returns the stats.
    async fn measure_load(&self, work: BackgroundWork) -> anyhow::Result<LoadStats> {
        let before =
            (self.servers.cpu_seconds()?, self.sum_metric(work.metric()).await?, Instant::now());
        let seconds = (self.args.seconds * work.duration_multiplier()).to_string();
        let gets = ["--no-load", "--seconds", &seconds];
        let puts = ["--no-load", "--seconds", &seconds, "--seed", "2"];
        let (gets, puts) = tokio::try_join!(
            self.bench("get", Some(self.rates[0]), &gets),
            self.bench("put", Some(self.rates[1]), &puts),
        )?;
        let seconds = before.2.elapsed().as_secs_f64();
        Ok(LoadStats {
            gets: parse_percentiles(&gets, "read")?,
            puts: parse_percentiles(&puts, "insert")?,
            cpu_cores: (self.servers.cpu_seconds()? - before.0) / seconds,
            work_done: self.sum_metric(work.metric()).await? - before.1,
        })
    }

    /// Sums a metric over all reachable nodes.
    async fn sum_metric(&self, metric: &str) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for address in &self.servers.addresses {
            let Ok(response) = Client::new(address)?.get("/metrics").await else {
                continue;
            };
            let text = String::from_utf8_lossy(&response.body).into_owned();
            let value = text
                .lines()
                .filter_map(|line| line.strip_prefix(metric)?.trim().parse::<f64>().ok());
            sum += value.sum::<f64>();
        }
        Ok(sum)
    }

    /// Waits until no background work metric changes. Tree building is ignored in the tombstone GC
    /// and TTL scenarios, where row scans run continuously.
    async fn wait_until_idle(&self, work: BackgroundWork) -> anyhow::Result<()> {
        self.servers.wait_ready().await;
        let mut work_kinds = BackgroundWork::value_variants().to_vec();
        let scans_continuously = matches!(work, BackgroundWork::Reaping | BackgroundWork::Expiring);
        work_kinds.retain(|other| {
            !scans_continuously || other.metric() != BackgroundWork::Trees.metric()
        });
        let deadline = Instant::now() + WORK_TIMEOUT;
        let mut idle_polls = 0;
        let mut previous_values = Vec::new();
        while idle_polls < 2 {
            ensure!(Instant::now() < deadline, "background work did not finish");
            let mut metric_values = Vec::new();
            for work in &work_kinds {
                metric_values.push(self.sum_metric(work.metric()).await?);
            }
            idle_polls = if metric_values == previous_values { idle_polls + 1 } else { 0 };
            previous_values = metric_values;
            sleep(Duration::from_millis(700)).await;
        }
        Ok(())
    }

    /// Starts a background shell script. `$1` is `file`, `$2` is the kinfold binary and `$3` is the
    /// list of node addresses.
    fn spawn_script(&mut self, script: &str, file: &Path) -> anyhow::Result<()> {
        let mut command = Command::new("sh");
        command.args(["-c", script, "sh"]).arg(file).arg(&self.args.server);
        command.arg(self.servers.addresses.join(",")).process_group(0);
        self.background_process = Some(command.spawn()?);
        Ok(())
    }

    /// Starts a client that writes `per_second` times a second to the rate-limited table. It runs
    /// at idle priority, so that its own CPU use does not affect the measurement.
    async fn start_rate_limited_writer(
        &mut self,
        work: BackgroundWork,
        per_second: u32,
    ) -> anyhow::Result<()> {
        let servers = match work {
            BackgroundWork::Greedy => self.servers.addresses[0].clone(),
            _ => self.servers.addresses.join(","),
        };
        let client = Client::new(&self.servers.addresses[0])?;
        let limited_table = format!("{{\"limits\":{{\"writes_per_second\":{WRITE_RATE_LIMIT}}}}}");
        let limited_table =
            Request::put("/v1/tables/limited", limited_table).content_type("application/json")?;
        let response = client.send(limited_table).await?;
        ensure!(response.status.is_success(), "limited: {}", response.status);
        let mut command = Command::new("chrt");
        command
            .args(["--idle", "0"])
            .arg(&self.args.server)
            .args(["bench", "--json", "--table", "limited", "--workload", "put"])
            .args(["--no-load", "--threads", "1", "--seconds", "3600"])
            .args(["--connections", "64", "--value-bytes", "100"])
            .args(["--server", &servers, "--rate", &per_second.to_string()])
            .stdout(Stdio::null())
            .process_group(0);
        self.background_process = Some(command.spawn()?);
        Ok(())
    }

    /// Kills the background process, if any.
    fn stop_background_process(&mut self) {
        if let Some(mut background_process) = self.background_process.take() {
            // Signal the whole process group, to include the shell's children.
            let group = i32::try_from(background_process.id()).map(|id| -id);
            let _ = Command::new("kill").args(["--", &group.unwrap_or(0).to_string()]).status();
            let _ = background_process.wait();
        }
    }

    /// Triggers the background work and waits until it has started.
    async fn start_work(&mut self, work: BackgroundWork) -> anyhow::Result<()> {
        let before = self.sum_metric(work.metric()).await?;
        match work {
            BackgroundWork::Trees => {}
            BackgroundWork::Hints => {
                self.servers.kill(FAULTY_NODE)?;
                let rate = Some(2.0 * self.rates[1]);
                let seconds = &self.args.seconds.to_string();
                self.bench("put", rate, &["--no-load", "--seed", "3", "--seconds", seconds])
                    .await?;
                self.servers.restart(FAULTY_NODE)?;
            }
            BackgroundWork::Return => {
                self.servers.kill(FAULTY_NODE)?;
                self.servers.restart(FAULTY_NODE)?;
            }
            BackgroundWork::Filling => {
                self.servers.kill(FAULTY_NODE)?;
                let dir = self.servers.data_dir(NODE_NAMES[FAULTY_NODE]);
                std::fs::remove_dir_all(dir)?;
                self.servers.restart(FAULTY_NODE)?;
            }
            BackgroundWork::Reaping => self.create_tombstones().await?,
            BackgroundWork::Expiring => self.write_expiring_items().await?,
            BackgroundWork::Restore => {
                let file = self.servers.data_dir("all.backup");
                let script = "test -e \"$1\" || \"$2\" --endpoint \"$3\" backup \"$1\" > /dev/null; \
                              number=$$; while \"$2\" --endpoint \"$3\" restore \"$1\" --table raw \
                              --as \"copy$number\" > /dev/null; do number=$((number + 1)); done";
                self.spawn_script(script, &file)?;
            }
            BackgroundWork::Backup => {
                let file = self.servers.data_dir("all.backup");
                let script = "while rm -f \"$1\" \"$1.partial\"; do \"$2\" --endpoint \"$3\" backup \
                              \"$1\" > /dev/null; done";
                self.spawn_script(script, &file)?;
            }
            BackgroundWork::Greedy | BackgroundWork::GreedyEverywhere => {
                self.start_rate_limited_writer(work, WRITE_RATE_LIMIT * OVERLOAD_FACTOR).await?;
            }
            BackgroundWork::Join => {
                let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
                let address = address.to_string();
                let child = self.servers.spawn("d", &address)?;
                self.servers.children.push(child);
                self.servers.addresses.push(address);
            }
        }
        if work == BackgroundWork::Reaping {
            return Ok(());
        }
        let deadline = Instant::now() + WORK_TIMEOUT;
        // Track the minimum, because a restarted node's counters reset to zero.
        let mut min_metric_value = before;
        loop {
            let metric_value = self.sum_metric(work.metric()).await?;
            if metric_value > min_metric_value {
                return Ok(());
            }
            min_metric_value = min_metric_value.min(metric_value);
            ensure!(Instant::now() < deadline, "{work:?} does not begin");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes items with a one-second TTL that the measured load never reads.
    async fn write_expiring_items(&self) -> anyhow::Result<()> {
        let client = Client::new(&self.servers.addresses[..FAULTY_NODE].join(","))?;
        let make_request = |number: usize| {
            Ask::put("raw", format!("gone{number}"), "{}", "application/json").expires("1s")
        };
        let requests: Vec<Ask> = (0..EXPIRING_ITEM_COUNT).map(make_request).collect();
        for response in client.batch(&requests).await? {
            ensure!(matches!(response, Answer::Written(_)), "{response:?}");
        }
        Ok(())
    }

    /// Writes and deletes items that the measured load never reads.
    async fn create_tombstones(&self) -> anyhow::Result<()> {
        let mut workers = Vec::new();
        for worker in 0..32 {
            let address = self.servers.addresses[0].clone();
            workers.push(tokio::spawn(async move {
                let mut connection = Connection::open(&address).await?;
                for number in (worker..TOMBSTONE_COUNT).step_by(32) {
                    let path = format!("/v1/tables/raw/items/gone{number}");
                    let value = Bytes::from_static(b"{}");
                    connection.request(Method::PUT, &path, value).await?;
                    connection.request(Method::DELETE, &path, Bytes::new()).await?;
                }
                anyhow::Ok(())
            }));
        }
        for worker in workers {
            worker.await??;
        }
        Ok(())
    }
}

/// Extracts the latency percentiles of an operation's successful requests from a report.
fn parse_percentiles(report: &Value, operation: &str) -> anyhow::Result<LatencyPercentiles> {
    let latency = &report["operations"][operation]["outcomes"]["ok"]["latency_us"];
    let percentile = |name: &str| match latency[name].as_f64() {
        Some(us) => Ok(us),
        None => bail!("no {operation} succeeded: {report}"),
    };
    Ok(LatencyPercentiles {
        p50: percentile("p50")?,
        p99: percentile("p99")?,
        p999: percentile("p999")?,
    })
}
