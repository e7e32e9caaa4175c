//! Measures the cost of the change feed.
//!
//! Run with `cargo bench --features bench --bench changes`. Uses three real nodes and 900-byte
//! values. First, puts alternate between tables with and without a change feed; the result is the
//! CPU time of all nodes per put, and the median ratio over the rounds. Then a consumer catches up
//! from the oldest change. Finally, many consumers long-poll one idle node.

mod common;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Parser;
use common::{Connection, NODE_NAMES, Servers, TABLE_CONFIG};
use hyper::Method;
use kinfold_client::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Config of the table with a change feed. The baseline table is `raw`.
const CHANGE_FEED_TABLE_CONFIG: &str = "[tables.kept]\nchanges = \"1d\"\n";
const LONG_POLL_TIMEOUT: &str = "30s";

/// Measure the cost of the change feed
#[derive(Parser, Debug)]
struct Args {
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// Number of concurrent writer connections
    #[arg(long, default_value_t = 32)]
    connections: usize,
    /// Number of measurements per table
    #[arg(long, default_value_t = 8)]
    rounds: usize,
    /// Number of long-polling consumers
    #[arg(long, default_value_t = 1_000)]
    readers: usize,
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_kinfold"))]
    server: PathBuf,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

/// Writes new items for the configured duration. Returns the CPU time of all nodes per put, in
/// microseconds.
async fn measure_put_cpu(
    args: &Args,
    servers: &Servers,
    table: &str,
    next_key: &Arc<AtomicU64>,
) -> anyhow::Result<f64> {
    let mut connections = Vec::new();
    for index in 0..args.connections {
        connections.push(Connection::open(&servers.addresses[index % NODE_NAMES.len()]).await?);
    }
    let cpu_before_s = servers.cpu_seconds()?;
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let mut workers = JoinSet::new();
    for mut connection in connections {
        let (table, next_key) = (table.to_owned(), next_key.clone());
        workers.spawn(async move {
            let value = Bytes::from(vec![b'v'; 900]);
            let mut count = 0;
            while Instant::now() < deadline {
                let number = next_key.fetch_add(1, Ordering::Relaxed);
                let path = format!("/v1/tables/{table}/items/k{number}");
                let value = value.clone();
                connection.request(Method::PUT, &path, value).await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
    }
    let mut count = 0;
    while let Some(result) = workers.join_next().await {
        count += result??;
    }
    ensure!(count > 0, "no request completed");
    Ok((servers.cpu_seconds()? - cpu_before_s) * 1e6 / f64::from(count))
}

/// Reads the whole change feed. Returns the number of items and the elapsed seconds.
async fn catch_up(servers: &Servers) -> anyhow::Result<(usize, f64)> {
    let client = Client::new(&servers.addresses[0])?;
    let table = client.table("kept");
    let start = Instant::now();
    let (mut cursor, mut count) = ("start".to_owned(), 0);
    loop {
        let changes = table.changes().since(&cursor).parameter("limit", 1_000);
        let changes = changes.await?;
        if changes.items.is_empty() {
            return Ok((count, start.elapsed().as_secs_f64()));
        }
        count += changes.items.len();
        cursor = changes.cursor;
    }
}

/// Returns the CPU use of all nodes, in percent of one core, while `readers` consumers long-poll.
async fn measure_long_poll_cpu(
    args: &Args,
    servers: &Servers,
    readers: usize,
) -> anyhow::Result<f64> {
    let mut pollers = JoinSet::new();
    for _ in 0..readers {
        let mut connection = Connection::open(&servers.addresses[0]).await?;
        pollers.spawn(async move {
            let path = format!("/v1/tables/kept/changes?wait={LONG_POLL_TIMEOUT}");
            connection.request(Method::GET, &path, Bytes::new()).await
        });
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let cpu_before_s = servers.cpu_seconds()?;
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let cpu_time_s = servers.cpu_seconds()? - cpu_before_s;
    let early_result = pollers.try_join_next();
    ensure!(early_result.is_none(), "a reader did not wait: {early_result:?}");
    Ok(100.0 * cpu_time_s / args.seconds as f64)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let data = tempfile::Builder::new().prefix("kinfold-changes-").tempdir()?;
    std::fs::write(
        data.path().join("kinfold.toml"),
        format!("{TABLE_CONFIG}{CHANGE_FEED_TABLE_CONFIG}"),
    )?;
    let servers = Servers::start(data.path(), &args.server, "commit", &[]).await?;
    let next_key = Arc::new(AtomicU64::new(0));
    measure_put_cpu(&args, &servers, "raw", &next_key).await?;
    let mut ratios = Vec::new();
    for round in 0..args.rounds {
        // Alternate which table goes first, to cancel ordering effects.
        let mut costs = [0.0; 2];
        for index in [round % 2, 1 - round % 2] {
            costs[index] =
                measure_put_cpu(&args, &servers, ["raw", "kept"][index], &next_key).await?;
        }
        println!("a put: {:.0} µs, with change feed {:.0} µs", costs[0], costs[1]);
        ratios.push(costs[1] / costs[0]);
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios.get(ratios.len() / 2).context("a round")?;
    println!("change feed: {median:.2} times the CPU time of a put");
    let (count, duration_s) = catch_up(&servers).await?;
    println!(
        "catching up: {count} items in {duration_s:.1} s, {:.0} per second",
        count as f64 / duration_s
    );
    let idle_cpu = measure_long_poll_cpu(&args, &servers, 0).await?;
    let polling_cpu = measure_long_poll_cpu(&args, &servers, args.readers).await?;
    println!(
        "{} readers wait: {polling_cpu:.1} % of one core for all nodes, {idle_cpu:.1} % without them",
        args.readers
    );
    Ok(())
}
