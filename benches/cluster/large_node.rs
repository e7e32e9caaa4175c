//! Measures how the cost of maintenance grows with the stored data.
//!
//! Three nodes are filled with 900-byte values, about 4.5 GB of disk per million items. Each step then
//! does a fixed amount of work, so its cost should be the same for any `--items`. The steps in
//! [`transfers`] move all items, so their cost per item should be the same.

mod transfers;

use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use clap::ValueEnum;
use serde_json::json;
use tokio::time::Instant;

use crate::common::http::with_header;
use crate::common::{
    Cluster, Node, Request, ResponseExt, concurrently, eventually, wait_for_response, wait_until,
};
use crate::harness::{self, NODE_COUNT, Usage};

/// Number of puts per request while items are loaded.
const BATCH_ITEMS: usize = 500;
/// Number of items that a replica misses, and that change between two backups.
const CHANGED_ITEMS: usize = 500;
const EXPIRING_ITEMS: usize = 1_000;
const DROPPED_ITEMS: usize = 10_000;

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Step {
    Restart,
    Idle,
    Repair,
    Writes,
    Expiry,
    Drop,
    Backup,
    Rebuild,
    Restore,
    Join,
    DropAll,
}

#[derive(clap::Args)]
pub struct Args {
    /// Number of items on each node
    #[arg(long, default_value_t = 200_000)]
    items: usize,
    /// With 4, a partition is as large as with 64 times the items and the default
    #[arg(long, default_value_t = 256)]
    partitions: u32,
    /// Store the items in a strict table, and skip the steps that concern eventual tables
    #[arg(long)]
    strict: bool,
    /// The steps to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    steps: Vec<Step>,
}

struct Benchmark<'a> {
    args: &'a Args,
    cluster: Cluster,
}

/// Loads the items, and prints one line per measurement.
pub fn run(args: &Args, server: &Path) {
    let mut benchmark = Benchmark { args, cluster: harness::prepare(server, NODE_COUNT + 1, "") };
    benchmark.configure("");
    let mut spare_node = benchmark.cluster.nodes.pop();
    let mut benchmark = Benchmark { cluster: harness::start(benchmark.cluster), args };
    benchmark.measure("load", || benchmark.put_items("raw", 0..args.items, None));
    let stored_mb = transfers::stored_bytes(&benchmark.nodes()[0]) / 1_000_000;
    println!("stored per node: {stored_mb} MB; peak memory: {} MB", benchmark.peak_memory_mb());
    for step in Step::value_variants()
        .iter()
        .filter(|step| args.steps.is_empty() || args.steps.contains(step))
    {
        match step {
            Step::Repair | Step::Writes | Step::Expiry | Step::Drop if args.strict => {}
            Step::Restart => benchmark.restart(),
            Step::Idle => benchmark.measure("one idle minute", || sleep(Duration::from_secs(60))),
            Step::Repair => benchmark.repair(),
            Step::Writes => benchmark.compare_under_writes(),
            Step::Expiry => benchmark.expire_and_purge(),
            Step::Drop => benchmark.drop_table(),
            Step::Backup => benchmark.back_up(),
            Step::Rebuild => benchmark.rebuild(),
            Step::Restore => benchmark.restore(),
            Step::Join => benchmark.join(spare_node.take().expect("one join")),
            Step::DropAll => benchmark.drop_all(),
        }
    }
}

fn report(name: &str, elapsed: Duration, usage: Usage) {
    println!(
        "{name}: {:.1} s, {:.2} s of CPU time, {:.1} MB read ({:.1} MB from disk), {:.1} MB written",
        elapsed.as_secs_f64(),
        usage.cpu_seconds,
        usage.read_bytes / 1e6,
        usage.disk_read_bytes / 1e6,
        usage.written_bytes / 1e6,
    );
}

impl Benchmark<'_> {
    fn nodes(&self) -> &[Node] {
        &self.cluster.nodes
    }

    /// Writes the config files, with these settings under `[cluster]`.
    fn configure(&self, settings: &str) {
        let (seeds, partitions) = (&self.cluster.seeds()[..NODE_COUNT], self.args.partitions);
        let consistency = if self.args.strict { "strict" } else { "eventual" };
        for node in self.nodes() {
            let node_section = node.node_section(seeds);
            node.write_config(&format!(
                "{node_section}[cluster]\npartitions = {partitions}\n{settings}\n\
                 [tables.raw]\nconsistency = \"{consistency}\"\n"
            ));
        }
    }

    /// Changes the settings of the running nodes.
    fn reload(&self, settings: &str) {
        self.configure(settings);
        for node in self.nodes() {
            let status = Command::new("kill").args(["-s", "HUP", &node.pid().to_string()]).status();
            assert!(status.expect("run kill").success());
        }
    }

    fn measure(&self, name: &str, run: impl FnOnce()) {
        let start = Instant::now();
        let (usage, ()) = Usage::during(self.nodes(), run);
        report(name, start.elapsed(), usage);
    }

    /// Returns the sum of a metric over all nodes.
    fn total(&self, metric: &str) -> f64 {
        self.nodes().iter().map(|node| node.metric(metric)).sum()
    }

    fn peak_memory_mb(&self) -> usize {
        self.nodes().iter().map(Node::peak_memory_bytes).max().unwrap_or_default() / 1_000_000
    }

    /// Writes the items with these numbers through the first two nodes, in no particular key order.
    fn put_items(&self, table: &str, numbers: std::ops::Range<usize>, expires: Option<&str>) {
        let value = "x".repeat(898);
        let put = |number: usize| {
            let key = format!("user{:010}", (number as u32).wrapping_mul(2_654_435_761));
            let mut put = json!({"table": table, "partition_key": key, "value": value});
            if let Some(expires) = expires {
                put["expires"] = expires.into();
            }
            json!({"put": put})
        };
        concurrently(0..2, |node| {
            for first in numbers.clone().step_by(BATCH_ITEMS).skip(node).step_by(2) {
                let puts: Vec<_> = (first..numbers.end.min(first + BATCH_ITEMS)).map(put).collect();
                let body = json!({"requests": puts}).to_string();
                let request = || {
                    with_header(
                        Request::post("/v1/batch?timeout_ms=30000", body.clone()),
                        "content-type",
                        "application/json",
                    )
                };
                wait_for_response(200, || self.cluster.client(node).send(request()));
            }
        });
    }

    /// Waits until the node can take part in anti-entropy.
    fn wait_for_trees(&self, node: &Node) {
        eventually("the node has loaded its trees", || {
            let count = node.try_metric("kinfold_partitions_derived_total")?;
            (count >= f64::from(self.args.partitions))
                .then_some(())
                .ok_or(format!("{count} partitions"))
        });
    }

    /// Kills all nodes, calls `while_down`, and waits until they have recovered.
    fn restart_all(&self, while_down: impl FnOnce()) {
        self.nodes().iter().filter(|node| node.is_started()).for_each(Node::kill9);
        while_down();
        self.cluster.start_all();
        self.nodes().iter().for_each(|node| self.wait_for_trees(node));
    }

    /// A node that was killed evicts its files from the page cache, so this restart is cold.
    fn restart(&self) {
        let node = &self.nodes()[2];
        node.kill9();
        let start = Instant::now();
        node.start_and_wait();
        self.wait_for_trees(node);
        report("restart after kill -9", start.elapsed(), Usage::of(std::slice::from_ref(node)));
        println!("peak memory of that node: {} MB", node.peak_memory_bytes() / 1_000_000);
    }

    /// Makes one node miss writes, and deletes the hints so that only anti-entropy can repair it.
    fn repair(&self) {
        self.reload("exchange_interval = \"1day\"");
        self.nodes()[2].kill9();
        self.put_items("raw", 0..CHANGED_ITEMS, None);
        self.restart_all(|| {
            for node in self.nodes() {
                let paths = (0..).map(|file| node.data_dir().join(format!("items-{file:02}.db")));
                for path in paths.take_while(|path| path.exists()) {
                    let connection = rusqlite::Connection::open(path).expect("open the database");
                    connection.execute("DELETE FROM hints", []).expect("delete the hints");
                }
            }
        });
        self.reload("exchange_interval = \"10s\"");
        let poll_repaired_rows = || {
            sleep(Duration::from_secs(1));
            self.total("kinfold_exchange_rows_total{direction=\"received\"}")
        };
        let mut seconds = 0;
        let (with_repair, ()) = Usage::during(self.nodes(), || {
            wait_until("the items are repaired", || {
                seconds += 1;
                poll_repaired_rows() >= CHANGED_ITEMS as f64
            })
        });
        let (without_repair, ()) = Usage::during(self.nodes(), || {
            for _ in 0..seconds {
                poll_repaired_rows();
            }
        });
        report(
            "repair of 500 items, beyond an idle period",
            Duration::from_secs(seconds),
            with_repair.minus(without_repair),
        );
        println!("rows compared: {}", self.total("kinfold_exchange_compared_rows_total"));
        self.reload("");
    }

    fn compare_under_writes(&self) {
        let metrics = ["roots", "differing", "compared_rows"];
        let counts = || metrics.map(|name| self.total(&format!("kinfold_exchange_{name}_total")));
        let before = counts();
        self.reload("exchange_interval = \"5s\"");
        harness::run_load(
            self.nodes(),
            "--table raw --workload put --warmup 0 --seconds 15 --connections 32",
        );
        self.reload("");
        let after = counts();
        let [roots, differing, rows] = [0, 1, 2].map(|index| after[index] - before[index]);
        println!(
            "anti-entropy under writes: {roots} roots compared, {differing} differed, {rows} rows read"
        );
    }

    /// The nodes restart between the writes and their expiry.
    fn expire_and_purge(&self) {
        let (first, ttl) = (self.args.items, Duration::from_secs(20));
        self.put_items("raw", first..first + EXPIRING_ITEMS, Some("20s"));
        let expires_at = Instant::now() + ttl;
        self.restart_all(|| self.configure("reap_after = \"10s\""));
        sleep(expires_at.saturating_duration_since(Instant::now()));
        let wait_for = |metric: &str, count: usize| {
            wait_until(metric, || {
                // Polling more often would dominate the CPU time.
                sleep(Duration::from_secs(1));
                self.total(metric) >= count as f64
            })
        };
        self.measure("expiry of 1,000 items", || {
            wait_for("kinfold_expired_items_removed_total", EXPIRING_ITEMS)
        });
        self.measure("their purge", || {
            wait_for("kinfold_tombstones_reaped_total", NODE_COUNT * EXPIRING_ITEMS)
        });
        self.reload("");
    }

    fn drop_table(&self) {
        self.cluster.client(0).create_table("dropped", json!({}));
        self.cluster.wait_for_table("dropped", &json!({}));
        self.put_items("dropped", 0..DROPPED_ITEMS, None);
        self.measure("drop of 10,000 items, and the next ten seconds", || {
            self.cluster.client(0).delete("/v1/tables/dropped?confirm=dropped").assert_status(204);
            sleep(Duration::from_secs(10));
        });
    }

    fn back_up(&self) {
        let path = self.cluster.dir().join("all.backup");
        let back_up = |name| {
            let arguments = ["backup", path.to_str().expect("a UTF-8 path")];
            let read_mb = || harness::io_counter(std::process::id(), "rchar:") / 1e6;
            let before_mb = read_mb();
            self.measure(name, || drop(self.nodes()[0].cli(&arguments).assert_code_only(0)));
            println!("the backup command read {:.1} MB", read_mb() - before_mb);
        };
        back_up("first backup");
        self.restart_all(|| ());
        back_up("backup after a restart, no changes");
        self.put_items("raw", 0..CHANGED_ITEMS, None);
        back_up("backup of 500 changes");
    }
}
