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
use kinfold_causality::id::RingPosition;
use kinfold_client::Client;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Args;
use super::common::{Connection, NODE_NAMES, Servers};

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
        let partition = RingPosition::from_key("strict", key.as_bytes()).partition(PARTITIONS);
        let leader = &mut leaders[partition.0 as usize];
        if *leader == usize::MAX {
            let path = format!("/v1/cluster/ring/strict/{key}");
            let ring: Value = client.get(&path).await?.json()?;
            let first_primary = ring["preference_list"][0]["node"].as_str();
            let first_primary = first_primary.context("a preference list")?;
            let node_index = NODE_NAMES.iter().position(|name| *name == first_primary);
            *leader = node_index.context("a node of this name")?;
        }
    }
    Ok(leaders)
}

/// CPU cost and throughput of one measurement.
struct CostMeasurement {
    /// Total CPU time of all nodes per request, in microseconds.
    cpu_us_per_request: f64,
    per_second: f64,
}

/// Puts new items, or reads previously written ones, for the configured duration.
async fn measure(
    args: &Args,
    servers: &Servers,
    (table, method): (&'static str, Method),
    leaders: &Arc<Vec<usize>>,
    next_key: &Arc<[AtomicU64; 3]>,
) -> anyhow::Result<CostMeasurement> {
    let mut connections = Vec::new();
    for index in 0..args.connections {
        let node = index % NODE_NAMES.len();
        connections.push((node, Connection::open(&servers.addresses[node]).await?));
    }
    let cpu_before_s = servers.cpu_seconds()?;
    let start = Instant::now();
    let deadline = start + Duration::from_secs(args.seconds);
    let mut workers = JoinSet::new();
    for (index, (node, mut connection)) in connections.into_iter().enumerate() {
        let (leaders, next_key, method) = (leaders.clone(), next_key.clone(), method.clone());
        workers.spawn(async move {
            // Use this node's own counter for item keys. The loop below skips keys whose partition
            // another node leads.
            let next_key = &next_key[node];
            let items = next_key.load(Ordering::Relaxed).max(1);
            let value = match method {
                Method::PUT => Bytes::from(vec![b'v'; 900]),
                _ => Bytes::new(),
            };
            let mut count = 0;
            let mut read_counter = index as u64 * 7_919;
            while Instant::now() < deadline {
                let number = match method {
                    Method::PUT => next_key.fetch_add(1, Ordering::Relaxed),
                    _ => {
                        read_counter += 1;
                        read_counter % items
                    }
                };
                let key = format!("k{number}");
                let partition = RingPosition::from_key(table, key.as_bytes()).partition(PARTITIONS);
                if leaders[partition.0 as usize] != node {
                    continue;
                }
                let path = format!("/v1/tables/{table}/items/{key}");
                connection.request(method.clone(), &path, value.clone()).await?;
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
    Ok(CostMeasurement {
        cpu_us_per_request: (servers.cpu_seconds()? - cpu_before_s) * 1e6 / f64::from(count),
        per_second: f64::from(count) / start.elapsed().as_secs_f64(),
    })
}

/// Measures puts and gets on the eventual and the strict table, and prints the CPU ratios.
pub async fn compare(args: &Args, servers: &Servers) -> anyhow::Result<()> {
    let leaders = Arc::new(leaders(servers).await?);
    let tables = ["raw", "strict"];
    let key_counters = tables.map(|_| Arc::new([const { AtomicU64::new(0) }; 3]));
    for (method, label) in [(Method::PUT, "put"), (Method::GET, "get")] {
        let mut ratios = Vec::new();
        for round in 0..=args.rounds {
            // Alternate which table goes first, to cancel ordering effects.
            let mut results = [None, None];
            for index in [round % 2, 1 - round % 2] {
                let workload = (tables[index], method.clone());
                let measurement =
                    measure(args, servers, workload, &leaders, &key_counters[index]).await?;
                results[index] = Some(measurement);
            }
            let [Some(eventual_cost), Some(strict_cost)] = results else {
                unreachable!("both were measured");
            };
            if round == 0 {
                // The first round is a warm-up.
                continue;
            }
            println!(
                "a {label}: {:.0} µs, strict {:.0} µs; {:.0} and {:.0} per second",
                eventual_cost.cpu_us_per_request,
                strict_cost.cpu_us_per_request,
                eventual_cost.per_second,
                strict_cost.per_second
            );
            ratios.push(strict_cost.cpu_us_per_request / eventual_cost.cpu_us_per_request);
        }
        ratios.sort_by(f64::total_cmp);
        let median = ratios.get(ratios.len() / 2).context("a round")?;
        println!("a strict {label}: {median:.2} times the CPU time");
    }
    Ok(())
}
