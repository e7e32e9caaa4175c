//! Measures the effect of background work on client latency.
//!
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

mod work;

use std::os::unix::process::CommandExt;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use clap::ValueEnum as _;
use kinfold_client::{BatchRequest, BatchResult, Client};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::common::http::runtime;
use crate::common::{Cluster, KINFOLD_BIN, Node, ResponseExt, StopOnDrop, item_url, wait_until};
use crate::harness::{self, NODE_COUNT, cpu_seconds, format_ms, number, quartiles};
use work::BackgroundWork;

/// Index of the node that is killed or wiped. Clients use the other nodes.
const FAULTY_NODE: usize = 2;
/// Interval between two measurements of the WAL sizes.
const WAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time without background work after which the cluster counts as idle.
const IDLE_PERIOD: Duration = Duration::from_millis(1_400);
/// Number of items deleted to create work for tombstone GC.
const TOMBSTONE_COUNT: u64 = 20_000;
/// Number of items written with a TTL: enough to keep three nodes removing them for at least ten
/// seconds or so.
const EXPIRING_ITEM_COUNT: usize = 60_000;
/// Writes per second allowed on the rate-limited table. A greedy client sends `OVERLOAD_FACTOR`
/// times as many; the baseline client stays within the limit.
const WRITE_RATE_LIMIT: u32 = 200;
const OVERLOAD_FACTOR: u32 = 10;
const BACKUP_SCRIPT: &str = r#"while rm -f backup backup.partial; do "$0" backup backup; done"#;
const RESTORE_SCRIPT: &str = r#"test -e backup || "$0" backup backup; number=$$
    while "$0" restore backup --table raw --as "copy$number"; do number=$((number + 1)); done"#;

#[derive(clap::Args)]
pub struct Args {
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
    #[arg(long)]
    percent: Option<u32>,
    /// Number of measurement pairs (without and with the work)
    #[arg(long, default_value_t = 2)]
    rounds: usize,
    /// Kinds of background work to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["hints", "filling", "reaping", "expiring", "join"])]
    work: Vec<BackgroundWork>,
}

/// The result of one measurement.
struct LoadStats {
    /// The p50, p99 and p99.9 latencies of gets, followed by those of puts.
    latencies_us: Vec<f64>,
    /// Total CPU use of all nodes, in cores.
    cpu_cores: f64,
    /// Amount of background work completed during the measurement.
    work_done: f64,
}

/// The measurements without and with the background work.
type Round = [LoadStats; 2];

/// Measures each kind of work on a new cluster, and prints a table for it.
pub fn run(args: &Args, server: &Path) {
    // Continue after a failure, so that the other measurements are still reported.
    let has_failed =
        |work: &&BackgroundWork| catch_unwind(|| measure(args, server, **work)).is_err();
    let failed: Vec<_> = args.work.iter().filter(has_failed).collect();
    assert!(failed.is_empty(), "not measured: {failed:?}");
}

fn measure(args: &Args, server: &Path, work: BackgroundWork) {
    let percent = args.percent.map(|percent| format!("background_percent = {percent}"));
    let config = format!("[cluster]\n{}\n{}", percent.unwrap_or_default(), work.config());
    let mut cluster = harness::prepare(server, NODE_COUNT + 1, &config);
    let data_dirs: Vec<PathBuf> = cluster.nodes.iter().map(Node::data_dir).collect();
    let spare_node = cluster.nodes.pop();
    let mut bench = Bench { args, work, cluster: harness::start(cluster), spare_node };
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let wal_bytes = scope.spawn(|| max_wal_bytes(&data_dirs, &is_done));
        let stop_guard = StopOnDrop(&is_done);
        print_results(work, &bench.measure_rounds());
        drop(stop_guard);
        println!("largest WAL: {} MB", wal_bytes.join().expect("a size") >> 20);
    });
}

fn print_results(work: BackgroundWork, rounds: &[Round]) {
    let latencies = ["get p50", "p99", "p99.9", "put p50", "p99", "p99.9"];
    let columns = [&latencies[..], &["cores", work.unit()]].concat();
    let mut table = harness::results_table(&format!("{work:?}"), &columns);
    let summarize = |value: &dyn Fn(&Round) -> f64| quartiles(rounds.iter().map(value));
    let median = |value: &dyn Fn(&Round) -> f64| summarize(value)[1];
    for (side, label) in ["without", "with"].into_iter().enumerate() {
        let mut row = vec![label.to_owned()];
        for column in 0..latencies.len() {
            row.push(format_ms(median(&|round| round[side].latencies_us[column])));
        }
        row.push(format!("{:.2}", median(&|round| round[side].cpu_cores)));
        row.push(format!("{:.0}", median(&|round| round[side].work_done)));
        table.add_row(row);
    }

    let mut ratios = vec!["ratio".to_owned()];
    for column in 0..latencies.len() {
        let [low, middle, high] =
            summarize(&|[without, with]| with.latencies_us[column] / without.latencies_us[column]);
        ratios.push(format!("{middle:.2} ({low:.2} to {high:.2})"));
    }
    ratios.push(format!("{:+.2}", median(&|[without, with]| with.cpu_cores - without.cpu_cores)));
    println!("{}", table.add_row(ratios));

    let total = |side: usize| rounds.iter().map(|round| round[side].work_done).sum::<f64>();
    assert!(total(1) > total(0), "background work did not exceed the baseline");
}

/// Polls the nodes' WAL files until `is_done` is set, and returns the largest size.
fn max_wal_bytes(data_dirs: &[PathBuf], is_done: &AtomicBool) -> u64 {
    let mut largest = 0;
    while !is_done.load(Ordering::Relaxed) {
        // Ignore errors: a data directory may be missing during a wipe or before a join.
        for file in data_dirs.iter().flat_map(std::fs::read_dir).flatten().flatten() {
            let is_wal = file.file_name().to_string_lossy().ends_with("-wal");
            if is_wal && let Ok(metadata) = file.metadata() {
                largest = largest.max(metadata.len());
            }
        }
        sleep(WAL_POLL_INTERVAL);
    }
    largest
}

/// A backup loop, restore loop or rate-limited client. It runs until it is dropped.
struct BackgroundProcess(Child);

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        // Signal the whole process group, to include a shell's children. It may have exited.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// The cluster on which one kind of work is measured.
struct Bench<'a> {
    args: &'a Args,
    work: BackgroundWork,
    cluster: Cluster,
    /// The fourth node, until it joins.
    spare_node: Option<Node>,
}

impl Bench<'_> {
    /// Loads the items, finds the peak throughput and runs all rounds.
    fn measure_rounds(&mut self) -> Vec<Round> {
        let Bench { args, work, .. } = *self;
        eprintln!("{work:?}: loading {} items", args.keys);
        self.run_load("--load-only --connections 96");
        self.wait_until_idle();
        let [get_rate, put_rate] = ["get", "put"].map(|workload| {
            let flags = format!("--workload {workload} --no-load --seconds {}", args.seconds);
            // Halve each rate, because the two workloads run concurrently.
            number(&self.run_load(&flags), "/total/per_second") * args.load / 2.0
        });
        eprintln!("{get_rate:.0} gets and {put_rate:.0} puts per second");

        let round_count = if work == BackgroundWork::Join { 1 } else { args.rounds };
        let run_round = |_| {
            self.wait_until_idle();
            let compliant_rate = WRITE_RATE_LIMIT * 9 / 10;
            let writer = work.exceeds_rate_limit().then(|| self.spawn_writer(compliant_rate));
            let baseline = self.measure_load(get_rate, put_rate);
            drop(writer);

            let progress_before = self.progress(work);
            let _process = self.start_work(put_rate);
            // The longer measurement of tombstone GC includes the wait for its start.
            if work != BackgroundWork::Reaping {
                self.wait_for_progress(progress_before);
            }
            [baseline, self.measure_load(get_rate, put_rate)]
        };
        (0..round_count).map(run_round).collect()
    }

    /// Runs `kinfold bench` against the healthy nodes and returns its report.
    fn run_load(&self, flags: &str) -> Value {
        let keys = self.args.keys;
        let flags = format!("--table raw --keys {keys} --warmup 1 --threads 1 {flags}");
        harness::run_load(&self.cluster.nodes[..FAULTY_NODE], &flags)
    }

    /// Runs the get and put loads concurrently at the given rates.
    fn measure_load(&self, get_rate: f64, put_rate: f64) -> LoadStats {
        let seconds = self.args.seconds * self.work.duration_multiplier();
        let latencies = |operation: &str, flags: String| {
            let report = self.run_load(&format!("--no-load --seconds {seconds} {flags}"));
            let pointer = format!("/operations/{operation}/outcomes/ok/latency_us");
            ["p50", "p99", "p999"].map(|name| number(&report, &format!("{pointer}/{name}")))
        };
        let cpu_before_s = cpu_seconds(&self.cluster);
        let progress_before = self.progress(self.work);
        let start = Instant::now();
        let latencies_us = thread::scope(|scope| {
            let gets =
                scope.spawn(|| latencies("read", format!("--workload get --rate {get_rate}")));
            let puts = latencies("insert", format!("--workload put --rate {put_rate} --seed 2"));
            [gets.join().expect("the gets succeed"), puts].concat()
        });
        let cpu_cores = (cpu_seconds(&self.cluster) - cpu_before_s) / start.elapsed().as_secs_f64();
        let work_done = self.progress(self.work) - progress_before;
        eprintln!("{work_done} {}, latencies {latencies_us:.0?} µs", self.work.unit());
        LoadStats { latencies_us, cpu_cores, work_done }
    }

    /// Sums the progress metric of `work` over all reachable nodes.
    fn progress(&self, work: BackgroundWork) -> f64 {
        self.cluster.nodes.iter().flat_map(|node| node.try_metric(work.metric())).sum()
    }

    /// Waits until the work's progress metric increases.
    fn wait_for_progress(&self, mut lowest: f64) {
        wait_until("the background work begins", || {
            let progress = self.progress(self.work);
            // Track the minimum, because a restarted node's counters reset to zero.
            lowest = lowest.min(progress);
            progress > lowest
        });
    }

    /// Waits until no background work metric changes.
    fn wait_until_idle(&self) {
        assert!(self.cluster.wait_healthy());
        let kinds = BackgroundWork::value_variants();
        let progress = || kinds.iter().map(|&kind| self.progress(kind)).collect::<Vec<_>>();
        wait_until("background work finishes", || {
            let before = progress();
            sleep(IDLE_PERIOD);
            progress() == before
        });
    }

    /// Triggers the background work. Returns the process that causes it, if there is one.
    fn start_work(&mut self, put_rate: f64) -> Option<BackgroundProcess> {
        let faulty_node = &self.cluster.nodes[FAULTY_NODE];
        match self.work {
            BackgroundWork::Hints => {
                faulty_node.kill9();
                let timing = format!("--rate {} --seconds {}", 2.0 * put_rate, self.args.seconds);
                self.run_load(&format!("--workload put --no-load --seed 3 {timing}"));
                faulty_node.start();
            }
            BackgroundWork::Return => {
                faulty_node.kill9();
                faulty_node.start();
            }
            BackgroundWork::Filling => {
                faulty_node.kill9();
                faulty_node.wipe_data();
                faulty_node.start();
            }
            BackgroundWork::Join => {
                self.cluster.nodes.extend(self.spare_node.take());
                self.cluster.nodes[NODE_COUNT].start();
            }
            BackgroundWork::Reaping => self.create_tombstones(),
            BackgroundWork::Expiring => self.write_expiring_items(),
            BackgroundWork::Backup => return Some(self.spawn_script(BACKUP_SCRIPT)),
            BackgroundWork::Restore => return Some(self.spawn_script(RESTORE_SCRIPT)),
            BackgroundWork::Greedy | BackgroundWork::GreedyEverywhere => {
                return Some(self.spawn_writer(WRITE_RATE_LIMIT * OVERLOAD_FACTOR));
            }
        }
        None
    }

    /// Starts a shell script in the cluster's directory. `$0` is the kinfold binary.
    fn spawn_script(&self, script: &str) -> BackgroundProcess {
        let mut command = Command::new("sh");
        command.args(["-c", script, KINFOLD_BIN]).current_dir(self.cluster.dir());
        command.env("KINFOLD_ENDPOINT", self.cluster.seeds().join(",")).stdout(Stdio::null());
        BackgroundProcess(command.process_group(0).spawn().expect("a shell"))
    }

    /// Starts a client that writes `rate` times a second to the rate-limited table. It runs at idle
    /// priority, so that its own CPU use does not affect the measurement.
    fn spawn_writer(&self, rate: u32) -> BackgroundProcess {
        let settings = json!({"limits": {"writes_per_second": WRITE_RATE_LIMIT}});
        let response = self.cluster.client(0).put("/v1/tables/limited", settings.to_string());
        assert!(response.status.is_success(), "{}", response.text());
        let node_count = if self.work == BackgroundWork::Greedy { 1 } else { NODE_COUNT };
        let servers = self.cluster.seeds()[..node_count].join(",");
        self.spawn_script(&format!(
            "exec chrt --idle 0 \"$0\" bench --json --table limited --workload put --no-load --threads 1 \
             --seconds 3600 --connections 64 --value-bytes 100 --server {servers} --rate {rate}"
        ))
    }

    /// Writes items with a one-second TTL that the measured load never reads.
    fn write_expiring_items(&self) {
        let client =
            Client::new(&self.cluster.seeds()[..FAULTY_NODE].join(",")).expect("endpoints");
        let make_request = |number: usize| {
            BatchRequest::put("raw", format!("gone{number}"), "{}", "application/json")
                .expires("1s")
        };
        let requests: Vec<BatchRequest> = (0..EXPIRING_ITEM_COUNT).map(make_request).collect();
        for response in
            runtime().block_on(async { client.batch(&requests).await }).expect("a batch")
        {
            assert!(matches!(response, BatchResult::Written(_)), "{response:?}");
        }
    }

    /// Writes and deletes items that the measured load never reads.
    fn create_tombstones(&self) {
        let client = self.cluster.client(0);
        thread::scope(|scope| {
            for worker in 0..32 {
                scope.spawn(move || {
                    for number in (worker..TOMBSTONE_COUNT).step_by(32) {
                        let path = item_url("raw", format!("gone{number}"));
                        client.put(&path, "{}").assert_status(204);
                        client.delete(&path).assert_status(204);
                    }
                });
            }
        });
    }
}
