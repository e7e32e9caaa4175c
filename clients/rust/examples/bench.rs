//! Compares the CPU time per GET of this client with that of plain hyper.

use std::error::Error;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kinfold_client::{CONNECT_TIMEOUT, Client, Table, Target};
use tokio::task::JoinSet;

const AT_ONCE: usize = 100;
/// Number of sequential requests per concurrent task.
const CALLS: usize = 200;
const ROUNDS: usize = 7;
const PATH: &str = "/v1/tables/profiles/items/cost";
/// Linux reports CPU time in ticks of 10 ms.
const TICK_US: f64 = 10_000.0;

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Returns this process's CPU time in microseconds.
fn spent_us() -> Outcome<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(") ").ok_or("an odd line in /proc")?;
    let times = fields.split(' ').skip(11).take(2);
    let times: Result<Vec<f64>, _> = times.map(str::parse).collect();
    Ok(times?.iter().sum::<f64>() * TICK_US)
}

/// Runs the tasks concurrently and returns the mean CPU time per request.
async fn cost(
    calls: impl Iterator<Item = impl Future<Output = Outcome> + Send + 'static>,
) -> Outcome<f64> {
    let begun = spent_us()?;
    let mut tasks: JoinSet<_> = calls.collect();
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok((spent_us()? - begun) / (AT_ONCE * CALLS) as f64)
}

async fn ours(table: Table) -> Outcome {
    for _ in 0..CALLS {
        table.get("cost").await?;
    }
    Ok(())
}

async fn theirs(authority: String) -> Outcome {
    let stream = Target::plain(authority.clone()).dial(CONNECT_TIMEOUT).await?;
    let (mut sender, connection): (SendRequest<Full<Bytes>>, _) =
        http1::handshake(TokioIo::new(stream)).await?;
    let moving = tokio::spawn(connection);
    for _ in 0..CALLS {
        let request = hyper::Request::get(PATH).header("host", &authority);
        sender.ready().await?;
        let answer = sender.send_request(request.body(Full::default())?).await?;
        answer.into_body().collect().await?;
    }
    drop(sender);
    moving.await??;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let endpoints = std::env::var("KINFOLD_ENDPOINT")?;
    let authorities: Vec<&str> =
        endpoints.split(',').map(|one| one.trim_start_matches("http://")).collect();
    let table = Client::new(&endpoints)?.table("profiles");
    for turn in 0..=ROUNDS {
        let ours = cost((0..AT_ONCE).map(|_| ours(table.clone()))).await?;
        let theirs =
            cost((0..AT_ONCE).map(|at| theirs(authorities[at % authorities.len()].to_owned())))
                .await?;
        if turn > 0 {
            // Round 0 is a warm-up that opens the connections.
            println!("{ours} {theirs}");
        }
    }
    Ok(())
}
