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
use super::common::{Connection, NAMES, Servers};

const ITEM: &str = "/v1/tables/strict/items/one";
const BEFORE: Duration = Duration::from_millis(300);
const AFTER: Duration = Duration::from_secs(2);
/// Maximum number of replication status checks, 100 ms apart.
const LOOKS: usize = 1_200;

/// Waits until all strict tables are fully replicated.
pub async fn await_copies(servers: &Servers) -> anyhow::Result<()> {
    let client = Client::new(&servers.addresses[0])?;
    for _ in 0..LOOKS {
        let view: Value = client.get("/v1/cluster").await?.json()?;
        if view["strict"]["says"] == json!([]) {
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
    bail!("strict tables do not get their copies")
}

/// Returns the item's Raft leader as an index into [`NODE_NAMES`].
async fn leader(servers: &Servers) -> anyhow::Result<usize> {
    let client = Client::new(&servers.addresses[0])?;
    let told: Value = client.get(&format!("{ITEM}?explain=true")).await?.json()?;
    let leader = NAMES.iter().position(|name| told["leader"] == *name);
    leader.with_context(|| format!("no leader is named in {told}"))
}

/// Writes the item repeatedly across the fault, and returns the highest latency.
async fn write(mut connection: Connection) -> anyhow::Result<Duration> {
    let path = format!("{ITEM}?timeout_ms=20000");
    let (begun, mut slowest) = (Instant::now(), Duration::ZERO);
    while begun.elapsed() < BEFORE + AFTER {
        let (sent, value) = (Instant::now(), Bytes::from_static(b"1"));
        connection.ask(Method::PUT, &path, value).await?;
        slowest = slowest.max(sent.elapsed());
    }
    Ok(slowest)
}

/// Signals the leader while a client writes, then restarts that node. Returns the highest write
/// latency.
async fn pause_after(servers: &mut Servers, signal: Signal) -> anyhow::Result<Duration> {
    let leader = leader(servers).await?;
    let other = &servers.addresses[(leader + 1) % NAMES.len()];
    let writer = tokio::spawn(write(Connection::open(other).await?));
    sleep(BEFORE).await;
    kill_process(Pid::from_child(&servers.children[leader]), signal)?;
    let pause = writer.await??;
    servers.kill(leader)?;
    servers.revive(leader)?;
    servers.ready().await;
    await_copies(servers).await?;
    Ok(pause)
}

/// Measures and prints the failover time for each kind of leader failure.
pub async fn measure(args: &Args, servers: &mut Servers) -> anyhow::Result<()> {
    for (signal, what) in
        [(Signal::TERM, "stops"), (Signal::KILL, "is killed"), (Signal::STOP, "hangs")]
    {
        let mut pauses = Vec::new();
        for _ in 0..args.rounds {
            pauses.push(pause_after(servers, signal).await?.as_millis());
        }
        pauses.sort_unstable();
        println!("when the leader {what}, writes pause for {pauses:?} ms");
    }
    Ok(())
}
