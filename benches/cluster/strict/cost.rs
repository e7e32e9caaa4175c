//! Compares the CPU cost of requests on strict and eventual tables.
//!
//! Values are 900 bytes. Like a leader-aware client, and unlike `kinfold bench`, the benchmark sends
//! each request to the item's leader (or, in the eventual table, its first primary).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kinfold_causality::id::{Partition, RingPosition};
use kinfold_client::{Client, Request};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::common::http::runtime;
use crate::common::{Cluster, DEFAULT_PARTITIONS, ResponseExt, item_url};
use crate::harness::Comparison;

const VALUE: &[u8] = &[b'v'; 900];

fn partition(table: &str, key: &str) -> Partition {
    RingPosition::from_key(table, key.as_bytes()).partition(DEFAULT_PARTITIONS)
}

/// Generates the requests for one table.
struct Workload {
    table: &'static str,
    /// Keeps the keys distinct from those of an earlier comparison, which would get siblings.
    key_prefix: usize,
    /// A client of each partition's first primary.
    leaders: BTreeMap<Partition, Client>,
    put_count: AtomicU64,
    get_count: AtomicU64,
}

impl Workload {
    fn new(cluster: &Cluster, table: &'static str, key_prefix: usize) -> Self {
        let connect = |address: &String| Client::new(address).expect("an endpoint");
        let clients: Vec<Client> = cluster.seeds().iter().map(connect).collect();
        let mut leaders = BTreeMap::new();
        for key in (0..).map(|number| format!("k{number}")) {
            let leader = || clients[cluster.preference_list(table, &key)[0]].clone();
            leaders.entry(partition(table, &key)).or_insert_with(leader);
            if leaders.len() == DEFAULT_PARTITIONS as usize {
                break;
            }
        }
        Workload { table, key_prefix, leaders, put_count: 0.into(), get_count: 0.into() }
    }

    /// Puts new items, or reads the written ones, until the deadline. Returns the request count.
    async fn run(self: Arc<Self>, is_put: bool, deadline: Instant) -> f64 {
        let mut count = 0.0;
        while Instant::now() < deadline {
            let counter = if is_put { &self.put_count } else { &self.get_count };
            let number = counter.fetch_add(1, Ordering::Relaxed);
            let number = number % self.put_count.load(Ordering::Relaxed);
            let key = format!("k{}-{number}", self.key_prefix);
            let path = item_url(self.table, &key);
            let request = if is_put { Request::put(path, VALUE) } else { Request::get(path) };
            let response = self.leaders[&partition(self.table, &key)].send(request).await;
            let response = response.expect("a response");
            assert!(response.status.is_success(), "{}: {}", response.status, response.text());
            count += 1.0;
        }
        count
    }
}

/// Measures puts and gets on the eventual and the strict table, and prints the CPU ratios.
pub fn compare(comparison: &Comparison, cluster: &Cluster, key_prefix: usize) {
    let workload = |table| (table, Arc::new(Workload::new(cluster, table, key_prefix)));
    let workloads = BTreeMap::from(["raw", "strict"].map(workload));
    for (label, is_put) in [("put", true), ("get", false)] {
        comparison.run(cluster, label, "strict", |table| {
            let deadline = Instant::now() + Duration::from_secs(comparison.seconds);
            let mut workers = JoinSet::new();
            for _ in 0..comparison.connections {
                let worker = workloads[table].clone().run(is_put, deadline);
                workers.spawn_on(worker, runtime().handle());
            }
            runtime().block_on(workers.join_all()).iter().sum()
        });
    }
}
