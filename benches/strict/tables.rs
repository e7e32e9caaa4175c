//! Measures the time to create a thousand strict tables, and compares the CPU cost with one table
//! and with a thousand.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use tokio::time::{Instant, sleep};

use super::common::{Connection, Servers};
use super::{Args, cost};

const TABLE_COUNT: usize = 1_000;
/// Time that the nodes get to become idle, and then the time over which their idle CPU use is
/// measured.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// Prints the nodes' idle CPU use and their CPU cost per request.
async fn report_cpu_cost(args: &Args, servers: &Servers, tables: usize) -> anyhow::Result<()> {
    sleep(IDLE_PERIOD).await;
    let cpu_before_s = servers.cpu_seconds()?;
    sleep(IDLE_PERIOD).await;
    let percent = (servers.cpu_seconds()? - cpu_before_s) / IDLE_PERIOD.as_secs_f64() * 100.0;
    println!("with {tables} strict tables, the idle nodes use {percent:.1} % of a core");
    cost::compare(args, servers).await
}

/// Creates the tables sequentially, writes an item to each, and reports latency and CPU cost.
pub async fn measure(args: &Args, servers: &Servers) -> anyhow::Result<()> {
    report_cpu_cost(args, servers, 1).await?;
    let mut connection = Connection::open(&servers.addresses[0]).await?;
    let mut latencies = Vec::new();
    for number in 1..TABLE_COUNT {
        let path = format!("/v1/tables/t{number}");
        let strict = Bytes::from_static(br#"{"consistency":"strict"}"#);
        let start = Instant::now();
        connection.request(Method::PUT, &path, strict).await?;
        latencies.push(start.elapsed());
        let (item, value) = (format!("{path}/items/one"), Bytes::from_static(b"1"));
        connection.request(Method::PUT, &item, value).await?;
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
    report_cpu_cost(args, servers, TABLE_COUNT).await
}
