//! How long writes pause when their leader stops, is killed or hangs.
//!
//! One client writes an item at a node that does not lead it, over and over. No write may fail; the
//! slowest one is the pause.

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
/// For how long the client writes before the fault, and at least after it.
const BEFORE: Duration = Duration::from_millis(300);
const AFTER: Duration = Duration::from_secs(2);
/// How often the cluster is asked whether it is whole, a tenth of a second apart.
const LOOKS: usize = 1_200;

/// Waits until strict tables have all their copies.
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

/// The node that leads the item, by its place in [`NAMES`].
async fn leader(servers: &Servers) -> anyhow::Result<usize> {
    let client = Client::new(&servers.addresses[0])?;
    let told: Value = client.get(&format!("{ITEM}?explain=true")).await?.json()?;
    let leader = NAMES.iter().position(|name| told["leader"] == *name);
    leader.with_context(|| format!("no leader is named in {told}"))
}

/// Writes for a while, and returns how long the slowest write took.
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

/// Sends the leader a signal while a client writes, and brings its node back afterwards.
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

/// Measures the pause after each kind of fault.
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
