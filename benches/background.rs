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
use common::{Connection, NAMES, Servers, TABLES};
use hyper::Method;
use kinfold::protocol::machine::DEFAULT_BACKGROUND_PERCENT;
use kinfold_client::{Answer, Ask, Client, Request};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use work::Work;

/// Index of the node that is killed or wiped. Clients use the other nodes.
const STRUCK: usize = 2;
/// Maximum time to wait for background work to start or finish.
const PATIENCE: Duration = Duration::from_secs(300);
const GLANCE: Duration = Duration::from_millis(50);
/// Number of items deleted to create work for tombstone GC.
const DELETIONS: u64 = 20_000;
/// Number of items written with a TTL: enough to keep three nodes removing them for at least ten
/// seconds or so.
const EXPIRIES: usize = 60_000;
/// Writes per second allowed on the rate-limited table. A greedy client sends `OVERLOAD_FACTOR`
/// times as many; the baseline client stays within the limit.
const SHARE: u32 = 200;
const GREED: u32 = 10;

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
    work: Vec<Work>,
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_kinfold"))]
    server: PathBuf,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

/// Latency percentiles in microseconds.
#[derive(Clone, Copy, Default, Debug)]
struct Tails {
    p50: f64,
    p99: f64,
    p999: f64,
}

#[derive(Clone, Copy, Default, Debug)]
struct Figures {
    gets: Tails,
    puts: Tails,
    /// Total CPU use of all nodes, in cores.
    cores: f64,
    /// Amount of background work completed during the measurement.
    done: f64,
}

/// The benchmark's cluster and load parameters.
struct Lab<'a> {
    args: &'a Args,
    keys: u64,
    servers: Servers,
    /// Offered load in requests per second: `[gets, puts]`.
    rates: [f64; 2],
    /// A process that runs until it is stopped: a backup or restore loop, or a rate-limited client.
    helper: Option<Child>,
}

impl Drop for Lab<'_> {
    fn drop(&mut self) {
        self.end();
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
    let mut failed = false;
    for &work in &args.work {
        let Measured { rounds, log_bytes } = match measure(&args, work).await {
            Ok(measured) => measured,
            Err(error) => {
                // Continue, so that the other measurements are still reported.
                eprintln!("{work:?} was not measured: {error:#}");
                failed = true;
                continue;
            }
        };
        let name = format!("{work:?}").to_lowercase();
        let row = |what: &str, figures: &Figures| {
            let mut row = vec![name.clone(), what.to_owned()];
            for tails in [figures.gets, figures.puts] {
                row.extend([tails.p50, tails.p99, tails.p999].map(milliseconds));
            }
            row.push(format!("{:.2}", figures.cores));
            row.push(format!("{:.0} {}", figures.done, work.unit()));
            row
        };
        table.add_row(row("without", &median_of(rounds.iter().map(|round| &round.0))));
        table.add_row(row("with", &median_of(rounds.iter().map(|round| &round.1))));
        let mut ratios = vec![name.clone(), "ratio".to_owned()];
        for field in TAILS {
            let mut all: Vec<f64> =
                rounds.iter().map(|(quiet, busy)| field(busy) / field(quiet)).collect();
            let (low, middle, high) = quartiles(&mut all);
            ratios.push(format!("{middle:.2} ({low:.2} to {high:.2})"));
        }
        let mut more: Vec<f64> =
            rounds.iter().map(|(quiet, busy)| busy.cores - quiet.cores).collect();
        ratios.push(format!("{:+.2}", quartiles(&mut more).1));
        ratios.push(format!("log {} MB", log_bytes >> 20));
        table.add_row(ratios);
    }
    println!("{table}");
    ensure!(!failed, "not all was measured");
    Ok(())
}

fn milliseconds(us: f64) -> String {
    format!("{:.1} ms", us / 1000.0)
}

/// Each round's stats without and with the background work, and the largest WAL size seen.
struct Measured {
    rounds: Vec<(Figures, Figures)>,
    log_bytes: u64,
}

async fn measure(args: &Args, work: Work) -> anyhow::Result<Measured> {
    let data = tempfile::tempdir()?;
    let percent = args.percent;
    let config = format!("[cluster]\nbackground_percent = {percent}\n{}{TABLES}", work.config());
    std::fs::write(data.path().join("kinfold.toml"), config)?;
    let servers = Servers::start(data.path(), &args.server, "commit", &[]).await?;
    let mut lab = Lab { args, keys: work.keys(args.keys), servers, rates: [0.0; 2], helper: None };
    let largest = Arc::new(AtomicU64::new(0));
    let watch = tokio::spawn(watch_logs(data.path().to_owned(), largest.clone()));
    eprintln!("{work:?}: loading {} items", lab.keys);
    lab.bench("put", None, &["--load-only", "--connections", "96"]).await?;
    lab.rest(work).await?;
    for (rate, workload) in [(0, "get"), (1, "put")] {
        let seconds = &args.seconds.to_string();
        let best = lab.bench(workload, None, &["--no-load", "--seconds", seconds]).await?;
        // Gets and puts run concurrently, so each gets half of the load fraction.
        let per_second = best["total"]["per_second"].as_f64().context("a rate")?;
        lab.rates[rate] = per_second * args.load / 2.0;
    }
    eprintln!("{:.0} gets and {:.0} puts a second", lab.rates[0], lab.rates[1]);
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        lab.rest(work).await?;
        if work == Work::Join && round > 0 {
            break;
        }
        if work.is_greedy() {
            lab.write_limited(work, SHARE * 9 / 10).await?;
        }
        let quiet = lab.figures(work).await?;
        lab.end();
        lab.begin(work).await?;
        let busy = lab.figures(work).await?;
        lab.end();
        let p99 = |of: &Figures| {
            let [gets, puts] = [of.gets.p99, of.puts.p99].map(milliseconds);
            format!("gets {gets}, puts {puts}, {:.0} {}", of.done, work.unit())
        };
        eprintln!("p99 without: {}; with: {}", p99(&quiet), p99(&busy));
        rounds.push((quiet, busy));
    }
    watch.abort();
    let done = |of: fn(&(Figures, Figures)) -> f64| rounds.iter().map(of).sum::<f64>();
    let (without, with) = (done(|round| round.0.done), done(|round| round.1.done));
    ensure!(
        with > without,
        "there was no more of it with than without: {with} and {without} {}",
        work.unit()
    );
    Ok(Measured { rounds, log_bytes: largest.load(Ordering::Relaxed) })
}

/// Accessors for the latency columns, in display order.
const TAILS: [fn(&Figures) -> f64; 6] = [
    |figures| figures.gets.p50,
    |figures| figures.gets.p99,
    |figures| figures.gets.p999,
    |figures| figures.puts.p50,
    |figures| figures.puts.p99,
    |figures| figures.puts.p999,
];

/// Returns the first quartile, median and third quartile.
fn quartiles(all: &mut [f64]) -> (f64, f64, f64) {
    all.sort_by(f64::total_cmp);
    let at = |part: f64| all[(part * (all.len() - 1) as f64).round() as usize];
    (at(0.25), at(0.5), at(0.75))
}

/// Returns the field-wise median of several measurements.
fn median_of<'a>(all: impl Iterator<Item = &'a Figures> + Clone) -> Figures {
    let of = |field: &dyn Fn(&Figures) -> f64| {
        let mut values: Vec<f64> = all.clone().map(field).collect();
        quartiles(&mut values).1
    };
    let tails = |field: &dyn Fn(&Figures) -> Tails| Tails {
        p50: of(&|one| field(one).p50),
        p99: of(&|one| field(one).p99),
        p999: of(&|one| field(one).p999),
    };
    Figures {
        gets: tails(&|one| one.gets),
        puts: tails(&|one| one.puts),
        cores: of(&|one| one.cores),
        done: of(&|one| one.done),
    }
}

/// Polls the nodes' WAL files and records the largest size.
async fn watch_logs(data: PathBuf, largest: Arc<AtomicU64>) {
    loop {
        for name in NAMES.iter().chain(&["d"]) {
            // Ignore errors: a data directory may be missing during a wipe or before a join.
            for file in std::fs::read_dir(data.join(name)).into_iter().flatten().flatten() {
                let is_log = file.file_name().to_string_lossy().ends_with("-wal");
                if is_log && let Ok(metadata) = file.metadata() {
                    largest.fetch_max(metadata.len(), Ordering::Relaxed);
                }
            }
        }
        sleep(GLANCE).await;
    }
}

impl Lab<'_> {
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
            .args(["--server", &self.servers.addresses[..STRUCK].join(",")])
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
    async fn figures(&self, work: Work) -> anyhow::Result<Figures> {
        let before = (self.servers.cpu_seconds()?, self.sum(work.metric()).await?, Instant::now());
        let seconds = (self.args.seconds * work.stretch()).to_string();
        let gets = ["--no-load", "--seconds", &seconds];
        let puts = ["--no-load", "--seconds", &seconds, "--seed", "2"];
        let (gets, puts) = tokio::try_join!(
            self.bench("get", Some(self.rates[0]), &gets),
            self.bench("put", Some(self.rates[1]), &puts),
        )?;
        let seconds = before.2.elapsed().as_secs_f64();
        Ok(Figures {
            gets: tails(&gets, "read")?,
            puts: tails(&puts, "insert")?,
            cores: (self.servers.cpu_seconds()? - before.0) / seconds,
            done: self.sum(work.metric()).await? - before.1,
        })
    }

    /// Sums a metric over all reachable nodes.
    async fn sum(&self, metric: &str) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for address in &self.servers.addresses {
            let Ok(answer) = Client::new(address)?.get("/metrics").await else {
                continue;
            };
            let text = String::from_utf8_lossy(&answer.body).into_owned();
            let value = text
                .lines()
                .filter_map(|line| line.strip_prefix(metric)?.trim().parse::<f64>().ok());
            sum += value.sum::<f64>();
        }
        Ok(sum)
    }

    /// Waits until no background work metric changes. Tree building is ignored in the tombstone GC
    /// and TTL scenarios, where row scans run continuously.
    async fn rest(&self, work: Work) -> anyhow::Result<()> {
        self.servers.ready().await;
        let mut works = Work::value_variants().to_vec();
        let derives = matches!(work, Work::Reaping | Work::Expiring);
        works.retain(|other| !derives || other.metric() != Work::Trees.metric());
        let deadline = Instant::now() + PATIENCE;
        let mut calm = 0;
        let mut last = Vec::new();
        while calm < 2 {
            ensure!(Instant::now() < deadline, "the nodes find no rest");
            let mut now = Vec::new();
            for work in &works {
                now.push(self.sum(work.metric()).await?);
            }
            calm = if now == last { calm + 1 } else { 0 };
            last = now;
            sleep(Duration::from_millis(700)).await;
        }
        Ok(())
    }

    /// Starts a background shell script, with the file, the server binary and the endpoints as
    /// arguments.
    fn again_and_again(&mut self, script: &str, file: &Path) -> anyhow::Result<()> {
        let mut shell = Command::new("sh");
        shell.args(["-c", script, "sh"]).arg(file).arg(&self.args.server);
        shell.arg(self.servers.addresses.join(",")).process_group(0);
        self.helper = Some(shell.spawn()?);
        Ok(())
    }

    /// Starts a client that writes `per_second` times a second to the rate-limited table. It runs
    /// at idle priority, so that its own CPU use does not affect the measurement.
    async fn write_limited(&mut self, work: Work, per_second: u32) -> anyhow::Result<()> {
        let servers = match work {
            Work::Greedy => self.servers.addresses[0].clone(),
            _ => self.servers.addresses.join(","),
        };
        let client = Client::new(&self.servers.addresses[0])?;
        let limited = format!("{{\"limits\":{{\"writes_per_second\":{SHARE}}}}}");
        let limited =
            Request::put("/v1/tables/limited", limited).content_type("application/json")?;
        let answer = client.send(limited).await?;
        ensure!(answer.status.is_success(), "limited: {}", answer.status);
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
        self.helper = Some(command.spawn()?);
        Ok(())
    }

    /// Kills the background process, if any.
    fn end(&mut self) {
        if let Some(mut helper) = self.helper.take() {
            // Signal the whole process group, to include the shell's children.
            let group = i32::try_from(helper.id()).map(|id| -id);
            let _ = Command::new("kill").args(["--", &group.unwrap_or(0).to_string()]).status();
            let _ = helper.wait();
        }
    }

    /// Triggers the background work and waits until it has started.
    async fn begin(&mut self, work: Work) -> anyhow::Result<()> {
        let before = self.sum(work.metric()).await?;
        match work {
            Work::Trees => {}
            Work::Hints => {
                self.servers.kill(STRUCK)?;
                let rate = Some(2.0 * self.rates[1]);
                let seconds = &self.args.seconds.to_string();
                self.bench("put", rate, &["--no-load", "--seed", "3", "--seconds", seconds])
                    .await?;
                self.servers.revive(STRUCK)?;
            }
            Work::Return => {
                self.servers.kill(STRUCK)?;
                self.servers.revive(STRUCK)?;
            }
            Work::Filling => {
                self.servers.kill(STRUCK)?;
                let folder = self.servers.data_of(NAMES[STRUCK]);
                std::fs::remove_dir_all(folder)?;
                self.servers.revive(STRUCK)?;
            }
            Work::Reaping => self.delete().await?,
            Work::Expiring => self.let_expire().await?,
            Work::Restore => {
                let file = self.servers.data_of("all.backup");
                let script = "test -e \"$1\" || \"$2\" --endpoint \"$3\" backup \"$1\" > /dev/null; \
                              number=$$; while \"$2\" --endpoint \"$3\" restore \"$1\" --table raw \
                              --as \"copy$number\" > /dev/null; do number=$((number + 1)); done";
                self.again_and_again(script, &file)?;
            }
            Work::Backup => {
                let file = self.servers.data_of("all.backup");
                let script = "while rm -f \"$1\" \"$1.partial\"; do \"$2\" --endpoint \"$3\" backup \
                              \"$1\" > /dev/null; done";
                self.again_and_again(script, &file)?;
            }
            Work::Greedy | Work::GreedyEverywhere => {
                self.write_limited(work, SHARE * GREED).await?;
            }
            Work::Join => {
                let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
                let address = address.to_string();
                let child = self.servers.spawn("d", &address)?;
                self.servers.children.push(child);
                self.servers.addresses.push(address);
            }
        }
        if work == Work::Reaping {
            return Ok(());
        }
        let deadline = Instant::now() + PATIENCE;
        // Track the minimum, because a restarted node's counters reset to zero.
        let mut least = before;
        loop {
            let now = self.sum(work.metric()).await?;
            if now > least {
                return Ok(());
            }
            least = least.min(now);
            ensure!(Instant::now() < deadline, "{work:?} does not begin");
            sleep(GLANCE).await;
        }
    }

    /// Writes items with a one-second TTL that the measured load never reads.
    async fn let_expire(&self) -> anyhow::Result<()> {
        let client = Client::new(&self.servers.addresses[..STRUCK].join(","))?;
        let ask = |number: usize| {
            Ask::put("raw", format!("gone{number}"), "{}", "application/json").expires("1s")
        };
        let asks: Vec<Ask> = (0..EXPIRIES).map(ask).collect();
        for answer in client.batch(&asks).await? {
            ensure!(matches!(answer, Answer::Written(_)), "{answer:?}");
        }
        Ok(())
    }

    /// Writes and deletes items that the measured load never reads.
    async fn delete(&self) -> anyhow::Result<()> {
        let mut lanes = Vec::new();
        for lane in 0..32 {
            let address = self.servers.addresses[0].clone();
            lanes.push(tokio::spawn(async move {
                let mut connection = Connection::open(&address).await?;
                for number in (lane..DELETIONS).step_by(32) {
                    let path = format!("/v1/tables/raw/items/gone{number}");
                    let value = Bytes::from_static(b"{}");
                    connection.ask(Method::PUT, &path, value).await?;
                    connection.ask(Method::DELETE, &path, Bytes::new()).await?;
                }
                anyhow::Ok(())
            }));
        }
        for lane in lanes {
            lane.await??;
        }
        Ok(())
    }
}

/// Extracts the latency percentiles of an operation's successful requests from a report.
fn tails(report: &Value, operation: &str) -> anyhow::Result<Tails> {
    let latency = &report["operations"][operation]["outcomes"]["ok"]["latency_us"];
    let of = |name: &str| match latency[name].as_f64() {
        Some(us) => Ok(us),
        None => bail!("no {operation} succeeded: {report}"),
    };
    Ok(Tails { p50: of("p50")?, p99: of("p99")?, p999: of("p999")? })
}
