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
use common::{Connection, NAMES, Servers, TABLES};
use hyper::Method;
use kinfold_client::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Config of the table with a change feed. The baseline table is `raw`.
const KEPT: &str = "[tables.kept]\nchanges = \"1d\"\n";
const WAIT: &str = "30s";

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
async fn put(
    args: &Args,
    servers: &Servers,
    table: &str,
    next: &Arc<AtomicU64>,
) -> anyhow::Result<f64> {
    let mut connections = Vec::new();
    for place in 0..args.connections {
        connections.push(Connection::open(&servers.addresses[place % NAMES.len()]).await?);
    }
    let before_s = servers.cpu_seconds()?;
    let end = Instant::now() + Duration::from_secs(args.seconds);
    let mut workers = JoinSet::new();
    for mut connection in connections {
        let (table, next) = (table.to_owned(), next.clone());
        workers.spawn(async move {
            let value = Bytes::from(vec![b'v'; 900]);
            let mut count = 0;
            while Instant::now() < end {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let path = format!("/v1/tables/{table}/items/k{number}");
                let value = value.clone();
                connection.ask(Method::PUT, &path, value).await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
    }
    let mut count = 0;
    while let Some(ended) = workers.join_next().await {
        count += ended??;
    }
    ensure!(count > 0, "nothing was answered");
    Ok((servers.cpu_seconds()? - before_s) * 1e6 / f64::from(count))
}

/// Reads the whole change feed. Returns the number of items and the elapsed seconds.
async fn catch_up(servers: &Servers) -> anyhow::Result<(usize, f64)> {
    let client = Client::new(&servers.addresses[0])?;
    let table = client.table("kept");
    let begun = Instant::now();
    let (mut cursor, mut count) = ("start".to_owned(), 0);
    loop {
        let changes = table.changes().since(&cursor).parameter("limit", 1_000);
        let changes = changes.await?;
        if changes.items.is_empty() {
            return Ok((count, begun.elapsed().as_secs_f64()));
        }
        count += changes.items.len();
        cursor = changes.cursor;
    }
}

/// Returns the CPU use of all nodes, in percent of one core, while `readers` consumers long-poll.
async fn wait(args: &Args, servers: &Servers, readers: usize) -> anyhow::Result<f64> {
    let mut waiting = JoinSet::new();
    for _ in 0..readers {
        let mut connection = Connection::open(&servers.addresses[0]).await?;
        waiting.spawn(async move {
            let path = format!("/v1/tables/kept/changes?wait={WAIT}");
            connection.ask(Method::GET, &path, Bytes::new()).await
        });
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let before_s = servers.cpu_seconds()?;
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let took_s = servers.cpu_seconds()? - before_s;
    let early = waiting.try_join_next();
    ensure!(early.is_none(), "a reader did not wait: {early:?}");
    Ok(100.0 * took_s / args.seconds as f64)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let data = tempfile::Builder::new().prefix("kinfold-changes-").tempdir()?;
    std::fs::write(data.path().join("kinfold.toml"), format!("{TABLES}{KEPT}"))?;
    let servers = Servers::start(data.path(), &args.server, "commit", &[]).await?;
    let next = Arc::new(AtomicU64::new(0));
    put(&args, &servers, "raw", &next).await?;
    let mut ratios = Vec::new();
    for round in 0..args.rounds {
        // Alternate which table goes first, to cancel ordering effects.
        let mut costs = [0.0; 2];
        for place in [round % 2, 1 - round % 2] {
            costs[place] = put(&args, &servers, ["raw", "kept"][place], &next).await?;
        }
        println!("a put: {:.0} µs, kept {:.0} µs", costs[0], costs[1]);
        ratios.push(costs[1] / costs[0]);
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios.get(ratios.len() / 2).context("a round")?;
    println!("keeping changes: {median:.2} times the processor time of a put");
    let (count, took_s) = catch_up(&servers).await?;
    println!("catching up: {count} items in {took_s:.1} s, {:.0} a second", count as f64 / took_s);
    let alone = wait(&args, &servers, 0).await?;
    let waited = wait(&args, &servers, args.readers).await?;
    println!(
        "{} readers wait: {waited:.1} % of one core for all nodes, {alone:.1} % without them",
        args.readers
    );
    Ok(())
}
