//! Measures failover time when a Raft leader shuts down, is killed or hangs.
//!
//! One client repeatedly writes an item through a follower. No write may fail; the latency of the
//! slowest write is the failover time.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use hyper::Method;
use kinfold_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Args;
use super::common::{Connection, NODE_NAMES, Servers};

const ITEM_PATH: &str = "/v1/tables/strict/items/one";
const WRITE_TIME_BEFORE_FAULT: Duration = Duration::from_millis(300);
const WRITE_TIME_AFTER_FAULT: Duration = Duration::from_secs(2);
/// Maximum number of replication status checks, 100 ms apart.
const MAX_STATUS_POLLS: usize = 1_200;

/// Waits until all strict tables are fully replicated.
pub async fn wait_fully_replicated(servers: &Servers) -> anyhow::Result<()> {
    let client = Client::new(&servers.addresses[0])?;
    for _ in 0..MAX_STATUS_POLLS {
        let view: Value = client.get("/v1/cluster").await?.json()?;
        if view["strict"]["says"] == json!([]) {
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
    bail!("timed out waiting for strict tables to replicate")
}

/// Returns the item's Raft leader as an index into [`NODE_NAMES`].
async fn leader(servers: &Servers) -> anyhow::Result<usize> {
    let client = Client::new(&servers.addresses[0])?;
    let response: Value = client.get(&format!("{ITEM_PATH}?explain=true")).await?.json()?;
    let leader = NODE_NAMES.iter().position(|name| response["leader"] == *name);
    leader.with_context(|| format!("no leader is named in {response}"))
}

/// Writes the item repeatedly across the fault, and returns the highest latency.
async fn max_write_latency(mut connection: Connection) -> anyhow::Result<Duration> {
    let path = format!("{ITEM_PATH}?timeout_ms=20000");
    let (start, mut slowest) = (Instant::now(), Duration::ZERO);
    while start.elapsed() < WRITE_TIME_BEFORE_FAULT + WRITE_TIME_AFTER_FAULT {
        let (sent_at, value) = (Instant::now(), Bytes::from_static(b"1"));
        connection.request(Method::PUT, &path, value).await?;
        slowest = slowest.max(sent_at.elapsed());
    }
    Ok(slowest)
}

/// Signals the leader while a client writes, then restarts that node. Returns the highest write
/// latency.
async fn measure_failover(servers: &mut Servers, signal: Signal) -> anyhow::Result<Duration> {
    let leader = leader(servers).await?;
    let follower = &servers.addresses[(leader + 1) % NODE_NAMES.len()];
    let writer = tokio::spawn(max_write_latency(Connection::open(follower).await?));
    sleep(WRITE_TIME_BEFORE_FAULT).await;
    kill_process(Pid::from_child(&servers.children[leader]), signal)?;
    let pause = writer.await??;
    servers.kill(leader)?;
    servers.restart(leader)?;
    servers.wait_ready().await;
    wait_fully_replicated(servers).await?;
    Ok(pause)
}

/// Measures and prints the failover time for each kind of leader failure.
pub async fn measure(args: &Args, servers: &mut Servers) -> anyhow::Result<()> {
    for (signal, label) in
        [(Signal::TERM, "stops"), (Signal::KILL, "is killed"), (Signal::STOP, "hangs")]
    {
        let mut pauses = Vec::new();
        for _ in 0..args.rounds {
            pauses.push(measure_failover(servers, signal).await?.as_millis());
        }
        pauses.sort_unstable();
        println!("when the leader {label}, writes pause for {pauses:?} ms");
    }
    Ok(())
}
