//! Compares the CPU time per GET of this client with that of plain hyper.

use std::error::Error;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kinfold_client::{CONNECT_TIMEOUT, Client, DialTarget, Table};
use tokio::task::JoinSet;

const CONCURRENCY: usize = 100;
/// Number of sequential requests per concurrent task.
const CALLS_PER_TASK: usize = 200;
const ROUNDS: usize = 7;
const PATH: &str = "/v1/tables/profiles/items/cost";
/// Linux reports CPU time in ticks of 10 ms.
const TICK_US: f64 = 10_000.0;

type BenchResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Returns this process's CPU time in microseconds.
fn cpu_time_us() -> BenchResult<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(") ").ok_or("malformed /proc/self/stat")?;
    let times = fields.split(' ').skip(11).take(2);
    let times: Result<Vec<f64>, _> = times.map(str::parse).collect();
    Ok(times?.iter().sum::<f64>() * TICK_US)
}

/// Runs the tasks concurrently and returns the mean CPU time per request.
async fn cpu_us_per_call(
    calls: impl Iterator<Item = impl Future<Output = BenchResult> + Send + 'static>,
) -> BenchResult<f64> {
    let start_us = cpu_time_us()?;
    let mut tasks: JoinSet<_> = calls.collect();
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok((cpu_time_us()? - start_us) / (CONCURRENCY * CALLS_PER_TASK) as f64)
}

async fn run_with_client(table: Table) -> BenchResult {
    for _ in 0..CALLS_PER_TASK {
        table.get("cost").await?;
    }
    Ok(())
}

async fn run_with_hyper(authority: String) -> BenchResult {
    let stream = DialTarget::plain(authority.clone()).dial(CONNECT_TIMEOUT).await?;
    let (mut sender, connection): (SendRequest<Full<Bytes>>, _) =
        http1::handshake(TokioIo::new(stream)).await?;
    let driver = tokio::spawn(connection);
    for _ in 0..CALLS_PER_TASK {
        let request = hyper::Request::get(PATH).header("host", &authority);
        sender.ready().await?;
        let response = sender.send_request(request.body(Full::default())?).await?;
        response.into_body().collect().await?;
    }
    drop(sender);
    driver.await??;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> BenchResult {
    let endpoints = std::env::var("KINFOLD_ENDPOINT")?;
    let authorities: Vec<&str> =
        endpoints.split(',').map(|endpoint| endpoint.trim_start_matches("http://")).collect();
    let table = Client::new(&endpoints)?.table("profiles");
    for round in 0..=ROUNDS {
        let client_us =
            cpu_us_per_call((0..CONCURRENCY).map(|_| run_with_client(table.clone()))).await?;
        let hyper_us = cpu_us_per_call(
            (0..CONCURRENCY)
                .map(|index| run_with_hyper(authorities[index % authorities.len()].to_owned())),
        )
        .await?;
        if round > 0 {
            // Round 0 is a warm-up that opens the connections.
            println!("{client_us} {hyper_us}");
        }
    }
    Ok(())
}
