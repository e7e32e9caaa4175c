//! Compares the CPU cost of requests on strict and eventual tables.
//!
//! Values are 900 bytes. Like a leader-aware client, each connection only requests items for which
//! its node is the leader (or, in the eventual table, the first primary). The tables alternate, so
//! that both see the same machine conditions. The result is the median ratio of total CPU time over
//! the rounds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use hyper::Method;
use kinfold::protocol::id::Position;
use kinfold_client::Client;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Args;
use super::common::{Connection, NAMES, Servers};

/// The default value of `[cluster] partitions`.
const PARTITIONS: u32 = 256;

/// Returns the first primary of each partition, as an index into [`NODE_NAMES`].
async fn leaders(servers: &Servers) -> anyhow::Result<Vec<usize>> {
    let client = Client::new(&servers.addresses[0])?;
    let mut leaders = vec![usize::MAX; PARTITIONS as usize];
    let mut number = 0;
    while leaders.contains(&usize::MAX) {
        let key = format!("k{number}");
        number += 1;
        let partition = Position::of("strict", key.as_bytes()).partition(PARTITIONS);
        let place = &mut leaders[partition.0 as usize];
        if *place == usize::MAX {
            let path = format!("/v1/cluster/ring/strict/{key}");
            let ring: Value = client.get(&path).await?.json()?;
            let first = ring["preference_list"][0]["node"].as_str();
            let first = first.context("a preference list")?;
            let found = NAMES.iter().position(|name| *name == first);
            *place = found.context("a node of this name")?;
        }
    }
    Ok(leaders)
}

/// CPU cost and throughput of one measurement.
struct Measured {
    /// Total CPU time of all nodes per request, in microseconds.
    cost_us: f64,
    per_second: f64,
}

/// Puts new items, or reads previously written ones, for the configured duration.
async fn measure(
    args: &Args,
    servers: &Servers,
    (table, method): (&'static str, Method),
    leaders: &Arc<Vec<usize>>,
    next: &Arc<[AtomicU64; 3]>,
) -> anyhow::Result<Measured> {
    let mut connections = Vec::new();
    for place in 0..args.connections {
        let node = place % NAMES.len();
        connections.push((node, Connection::open(&servers.addresses[node]).await?));
    }
    let before_s = servers.cpu_seconds()?;
    let begun = Instant::now();
    let end = begun + Duration::from_secs(args.seconds);
    let mut workers = JoinSet::new();
    for (place, (node, mut connection)) in connections.into_iter().enumerate() {
        let (leaders, next, method) = (leaders.clone(), next.clone(), method.clone());
        workers.spawn(async move {
            // Each node has its own key counter, and skips keys that another node leads.
            let next = &next[node];
            let items = next.load(Ordering::Relaxed).max(1);
            let value = match method {
                Method::PUT => Bytes::from(vec![b'v'; 900]),
                _ => Bytes::new(),
            };
            let mut count = 0;
            let mut turn = place as u64 * 7_919;
            while Instant::now() < end {
                let number = match method {
                    Method::PUT => next.fetch_add(1, Ordering::Relaxed),
                    _ => {
                        turn += 1;
                        turn % items
                    }
                };
                let key = format!("k{number}");
                let partition = Position::of(table, key.as_bytes()).partition(PARTITIONS);
                if leaders[partition.0 as usize] != node {
                    continue;
                }
                let path = format!("/v1/tables/{table}/items/{key}");
                connection.ask(method.clone(), &path, value.clone()).await?;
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
    Ok(Measured {
        cost_us: (servers.cpu_seconds()? - before_s) * 1e6 / f64::from(count),
        per_second: f64::from(count) / begun.elapsed().as_secs_f64(),
    })
}

/// Measures puts and gets on the eventual and the strict table, and prints the CPU ratios.
pub async fn compare(args: &Args, servers: &Servers) -> anyhow::Result<()> {
    let leaders = Arc::new(leaders(servers).await?);
    let tables = ["raw", "strict"];
    let numbers = tables.map(|_| Arc::new([const { AtomicU64::new(0) }; 3]));
    for (method, what) in [(Method::PUT, "put"), (Method::GET, "get")] {
        let mut ratios = Vec::new();
        for round in 0..=args.rounds {
            // Alternate which table goes first, to cancel ordering effects.
            let mut both = [None, None];
            for place in [round % 2, 1 - round % 2] {
                let asked = (tables[place], method.clone());
                let measured = measure(args, servers, asked, &leaders, &numbers[place]).await?;
                both[place] = Some(measured);
            }
            let [Some(eventual), Some(strict)] = both else {
                unreachable!("both were measured");
            };
            if round == 0 {
                // The first round is a warm-up.
                continue;
            }
            println!(
                "a {what}: {:.0} µs, strict {:.0} µs; {:.0} and {:.0} a second",
                eventual.cost_us, strict.cost_us, eventual.per_second, strict.per_second
            );
            ratios.push(strict.cost_us / eventual.cost_us);
        }
        ratios.sort_by(f64::total_cmp);
        let median = ratios.get(ratios.len() / 2).context("a round")?;
        println!("a strict {what}: {median:.2} times the processor time");
    }
    Ok(())
}
