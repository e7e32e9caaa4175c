//! Measures the time to create a thousand strict tables, and compares the CPU cost with one table
//! and with a thousand.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use tokio::time::{Instant, sleep};

use super::common::{Connection, Servers};
use super::{Args, cost};

const TABLES: usize = 1_000;
/// Time that the nodes get to become idle, and then the time over which their idle CPU use is
/// measured.
const REST: Duration = Duration::from_secs(10);

/// Prints the nodes' idle CPU use and their CPU cost per request.
async fn tell_cost(args: &Args, servers: &Servers, tables: usize) -> anyhow::Result<()> {
    sleep(REST).await;
    let before_s = servers.cpu_seconds()?;
    sleep(REST).await;
    let percent = (servers.cpu_seconds()? - before_s) / REST.as_secs_f64() * 100.0;
    println!("with {tables} strict tables, all nodes at rest take {percent:.1} % of a core");
    cost::compare(args, servers).await
}

/// Creates the tables sequentially, writes an item to each, and reports latency and CPU cost.
pub async fn measure(args: &Args, servers: &Servers) -> anyhow::Result<()> {
    tell_cost(args, servers, 1).await?;
    let mut connection = Connection::open(&servers.addresses[0]).await?;
    let mut times = Vec::new();
    for number in 1..TABLES {
        let path = format!("/v1/tables/t{number}");
        let strict = Bytes::from_static(br#"{"consistency":"strict"}"#);
        let begun = Instant::now();
        connection.ask(Method::PUT, &path, strict).await?;
        times.push(begun.elapsed());
        let (item, value) = (format!("{path}/items/one"), Bytes::from_static(b"1"));
        connection.ask(Method::PUT, &item, value).await?;
    }
    for (which, times) in [("first", &times[..100]), ("last", &times[TABLES - 101..])] {
        let mut times = times.to_vec();
        times.sort_unstable();
        println!(
            "making one of the {which} hundred tables: {:.1?} in the median, {:.1?} at most",
            times[50], times[99]
        );
    }
    tell_cost(args, servers, TABLES).await
}
