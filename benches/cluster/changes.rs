//! Measures the cost of the change feed.
//!
//! First, puts of 900 bytes alternate between tables with and without a change feed. Then a consumer
//! catches up from the oldest change. Finally, many consumers long-poll one idle node.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use kinfold_client::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::common::Cluster;
use crate::common::http::runtime;
use crate::harness::{self, Comparison, NODE_COUNT};

/// Time for the consumers to connect, before the nodes' CPU use is measured.
const CONNECT_PERIOD: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    comparison: Comparison,
    /// Number of long-polling consumers
    #[arg(long, default_value_t = 1_000)]
    readers: usize,
}

/// Runs the three measurements and prints their results.
pub fn run(args: &Args, server: &Path) {
    let config = "[tables.feed]\nchanges = \"1d\"";
    let cluster = harness::start(harness::prepare(server, NODE_COUNT, config));
    let Comparison { seconds, connections, .. } = args.comparison;
    let puts = format!("--workload put --warmup 0 --seconds {seconds} --connections {connections}");
    args.comparison.run(&cluster, "put", "feed", |table| {
        let report = harness::run_load(&cluster.nodes, &format!("--table {table} {puts}"));
        assert_eq!(report["total"]["failed"], 0, "{}", report["total"]);
        harness::number(&report, "/total/count")
    });

    let start = Instant::now();
    let count = runtime().block_on(catch_up(&cluster));
    let rate = count as f64 / start.elapsed().as_secs_f64();
    println!("catching up: {count} items, {rate:.0} per second");

    for readers in [0, args.readers] {
        let percent = long_poll_cpu_percent(&cluster, readers, Duration::from_secs(seconds));
        println!("{readers} readers wait: {percent:.1} % of one core for all nodes");
    }
}

/// Reads the whole change feed, and returns the number of items.
async fn catch_up(cluster: &Cluster) -> usize {
    let client = Client::new(&cluster.nodes[0].address()).expect("an endpoint");
    let table = client.table("feed");
    let (mut cursor, mut count) = ("start".to_owned(), 0);
    loop {
        let page = table.changes().since(&cursor).parameter("limit", 1_000).await.expect("a page");
        if page.items.is_empty() {
            return count;
        }
        count += page.items.len();
        cursor = page.cursor;
    }
}

/// Measures the CPU use of all nodes while `readers` consumers long-poll.
fn long_poll_cpu_percent(cluster: &Cluster, readers: usize, period: Duration) -> f64 {
    let mut polls = JoinSet::new();
    for _ in 0..readers {
        let client = Client::new(&cluster.nodes[0].address()).expect("an endpoint");
        let poll = async move { client.get("/v1/tables/feed/changes?wait=30s").await };
        polls.spawn_on(poll, runtime().handle());
    }
    sleep(CONNECT_PERIOD);
    let percent = harness::cpu_percent(cluster, period);
    let early_result = polls.try_join_next();
    assert!(early_result.is_none(), "a reader did not wait: {early_result:?}");
    percent
}
