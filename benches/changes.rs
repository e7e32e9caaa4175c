//! What it costs to keep which items changed, and to follow them.
//!
//! Run with `cargo bench --features bench --bench changes`. Three real nodes, values of 900 bytes. First puts to a
//! table that keeps its changes and to one that does not, in turns, over the same connections: the
//! processor time of all nodes for each put, and the median of the rounds' ratios. Then a reader
//! that begins with the oldest change catches up. Last, many readers wait at one node while nothing
//! changes.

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

/// The table that keeps its changes; `raw` is the other one.
const KEPT: &str = "[tables.kept]\nchanges = \"1d\"\n";
/// How long readers wait at a time.
const WAIT: &str = "30s";

/// Measures what changes cost
#[derive(Parser, Debug)]
struct Args {
    /// How long each measurement lasts, in seconds
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// How many connections put
    #[arg(long, default_value_t = 32)]
    connections: usize,
    /// How often each table is measured
    #[arg(long, default_value_t = 8)]
    rounds: usize,
    /// How many readers wait
    #[arg(long, default_value_t = 1_000)]
    readers: usize,
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_kinfold"))]
    server: PathBuf,
    /// What `cargo bench` passes along
    #[arg(long, hide = true)]
    bench: bool,
}

/// Puts new items for a while. Returns the nodes' processor time for each, in microseconds.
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

/// Reads from the oldest change to the end. Returns how many items came, and how long it took.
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

/// How much of a processor the nodes take while so many readers wait.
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
        // Neither is always the first.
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
