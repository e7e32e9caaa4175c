//! Measures the time to create a thousand strict tables, and compares the CPU cost with one table
//! and with a thousand.

use std::thread::sleep;
use std::time::Duration;

use tokio::time::Instant;

use super::cost;
use crate::common::{Cluster, ResponseExt};
use crate::harness::{Comparison, cpu_percent};

const TABLE_COUNT: usize = 1_000;
/// Time that the nodes get to become idle, and then the time over which their idle CPU use is
/// measured.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// Prints the nodes' idle CPU use and their CPU cost per request.
fn report_cpu_cost(comparison: &Comparison, cluster: &Cluster, tables: usize) {
    sleep(IDLE_PERIOD);
    let percent = cpu_percent(cluster, IDLE_PERIOD);
    println!("with {tables} strict tables, the idle nodes use {percent:.1} % of a core");
    cost::compare(comparison, cluster, tables);
}

/// Creates the tables sequentially, writes an item to each, and reports latency and CPU cost.
pub fn measure(comparison: &Comparison, cluster: &Cluster) {
    report_cpu_cost(comparison, cluster, 1);
    let mut latencies = Vec::new();
    for number in 1..TABLE_COUNT {
        let path = format!("/v1/tables/t{number}");
        let start = Instant::now();
        cluster.client(0).put(&path, r#"{"consistency":"strict"}"#).assert_status(201);
        latencies.push(start.elapsed());
        cluster.client(0).put(&format!("{path}/items/one"), "1").assert_status(204);
    }
    for (label, latencies) in
        [("first", &latencies[..100]), ("last", &latencies[TABLE_COUNT - 101..])]
    {
        let mut latencies = latencies.to_vec();
        latencies.sort_unstable();
        println!(
            "creating one of the {label} hundred tables: {:.1?} in the median, {:.1?} at most",
            latencies[50], latencies[99]
        );
    }
    report_cpu_cost(comparison, cluster, TABLE_COUNT);
}
