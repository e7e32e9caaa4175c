//! Measures the goodput of three nodes under overload.
//!
//! Run with `cargo bench --features bench --bench overload`; add `-- --help` for the flags. A
//! closed loop first measures peak throughput. An open loop then offers multiples of that rate,
//! regardless of earlier responses, like independent clients. A request that times out closes its
//! connection.
//!
//! The output shows goodput and its fraction of the peak, the rate and latency of rejections,
//! timeouts and server memory. The goal is 80% of peak goodput at five times the peak rate. If
//! `taskset` is available, the nodes get one core and the clients the rest, because a rejected
//! request costs the client as much CPU as the node. Not measured: real networks, and clients that
//! honor `Retry-After`, which would reduce the load.

mod common;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Parser;
use comfy_table::{CellAlignment, Table, presets};
use kinfold_base::clock::SeededRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use common::{NODE_NAMES, Servers};

/// Number of closed-loop connections: enough to saturate the nodes.
const CLOSED_LOOP_CONNECTIONS: usize = 64;
/// Number of distinct keys that reads and operations use.
const KEY_COUNT: u64 = 20_000;
/// Unmeasured time at the start of each load level, while connections open and queues fill.
const WARM_UP: Duration = Duration::from_secs(2);
/// Interval at which the open loop sends the requests that have become due.
const SEND_INTERVAL: Duration = Duration::from_millis(2);

/// Measure the goodput of three nodes under overload
#[derive(Parser, Debug)]
struct Args {
    /// Duration of each load level, in seconds
    #[arg(long, env = "LOAD_SECONDS", default_value_t = 8)]
    seconds: u64,
    /// Client timeout, in milliseconds
    #[arg(long, env = "LOAD_TIMEOUT_MS", default_value_t = 3_000)]
    timeout_ms: u64,
    /// Maximum in-flight requests per node; further requests count as unsent
    #[arg(long, env = "LOAD_MAX_OPEN", default_value_t = 1_000)]
    max_open: usize,
    #[arg(long, env = "LOAD_VALUE_BYTES", default_value_t = 900)]
    value_bytes: usize,
    /// Durability mode: `commit` fsyncs before each acknowledgement; `os` survives only process
    /// crashes
    #[arg(long, env = "LOAD_DURABILITY", default_value = "commit")]
    durability: String,
    /// Workloads to run: put, get, mix (half gets, half puts) or op
    #[arg(long, env = "LOAD_PHASES", value_delimiter = ',', default_values = ["put", "get", "mix"])]
    phases: Vec<String>,
    /// Offered load levels, as multiples of peak throughput
    #[arg(long, env = "LOAD_MULTIPLES", value_delimiter = ',', default_values = ["1", "2", "5"])]
    multiples: Vec<f64>,
    /// Server binaries to measure, one after another
    #[arg(long, env = "LOAD_SERVER", value_name = "FILE", value_delimiter = ',', default_values = [env!("CARGO_BIN_EXE_kinfold")])]
    server: Vec<PathBuf>,
    /// Do not pin the nodes to a single core
    #[arg(long)]
    all_cores: bool,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Put,
    Get,
    Mix,
    Operation,
}

impl Phase {
    fn parse(text: &str) -> anyhow::Result<Phase> {
        Ok(match text {
            "put" => Phase::Put,
            "get" => Phase::Get,
            "mix" => Phase::Mix,
            "op" => Phase::Operation,
            other => bail!("unknown phase {other:?}; expected put, get, mix or op"),
        })
    }

    /// Builds a raw HTTP request for this workload from a random number.
    fn request(self, random: u64, value: &[u8]) -> Vec<u8> {
        let is_read = self == Phase::Get || (self == Phase::Mix && random >> 63 == 0);
        let (method, path, body): (_, _, &[u8]) = match self {
            Phase::Operation => {
                let path = format!("counters/items/c{}/operations", random % KEY_COUNT);
                ("POST", path, b"{\"add\":1}")
            }
            _ if is_read => ("GET", format!("raw/items/k{}", random % KEY_COUNT), b""),
            // Use a unique key, so that siblings do not affect the measurement.
            _ => ("PUT", format!("raw/items/n{random}"), value),
        };
        encode_http_request(method, &path, body)
    }
}

/// Encodes an HTTP/1.1 request.
fn encode_http_request(method: &str, path: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let mut bytes = format!(
        "{method} /v1/tables/{path} HTTP/1.1\r\nhost: n\r\ncontent-length: {length}\r\n\r\n"
    )
    .into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

/// A minimal keep-alive HTTP connection, used because a full HTTP client's CPU overhead would limit
/// the offered load.
struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    async fn open(address: &str) -> anyhow::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let buffer = Vec::with_capacity(4096);
        Ok(Connection { stream, buffer })
    }

    /// Sends a request. Returns the response status and whether the connection stays open.
    async fn send(&mut self, request: &[u8]) -> anyhow::Result<(u16, bool)> {
        self.stream.write_all(request).await?;
        self.buffer.clear();
        loop {
            let read = self.stream.read_buf(&mut self.buffer).await?;
            ensure!(read > 0, "the connection was closed");
            if let Some(head) = parse_response_head(&self.buffer)? {
                while self.buffer.len() < head.total_bytes {
                    let read = self.stream.read_buf(&mut self.buffer).await?;
                    ensure!(read > 0, "the connection was closed");
                }
                return Ok((head.status, head.keep_alive));
            }
        }
    }
}

/// The parsed status line and headers of an HTTP response.
struct ResponseHead {
    status: u16,
    /// Length of the response, including headers and body.
    total_bytes: usize,
    keep_alive: bool,
}

/// Parses a response's status line and headers. Returns `None` if they are incomplete.
fn parse_response_head(bytes: &[u8]) -> anyhow::Result<Option<ResponseHead>> {
    let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&bytes[..end])?;
    let status = text.get(9..12).context("no status")?.parse()?;
    let (mut length, mut keep_alive) = (0, true);
    for line in text.lines().skip(1) {
        if let Some((name, value)) = line.split_once(": ") {
            if name.eq_ignore_ascii_case("content-length") {
                length = value.parse()?;
            } else if name.eq_ignore_ascii_case("connection") {
                keep_alive = !value.eq_ignore_ascii_case("close");
            }
        }
    }
    Ok(Some(ResponseHead { status, total_bytes: end + 4 + length, keep_alive }))
}

/// Returns true if the status means that the request was executed.
fn is_success(status: u16) -> bool {
    matches!(status, 200 | 204 | 300)
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The outcomes of all requests at one load level.
#[derive(Default)]
struct LoadResults {
    /// Latencies of the requests that succeeded within the timeout.
    success_latencies_us: Mutex<Vec<u64>>,
    /// Latencies of the requests that were rejected with 503.
    rejection_latencies_us: Mutex<Vec<u64>>,
    /// Number of requests that failed with a status other than 503.
    other_errors: AtomicU64,
    /// Number of requests that timed out or lost their connection.
    no_response: AtomicU64,
    /// Number of requests not sent because the in-flight limit was reached.
    unsent_count: AtomicU64,
}

fn percentile_ms(latencies_us: &mut [u64], quantile: f64) -> String {
    latencies_us.sort_unstable();
    let index = (latencies_us.len() as f64 * quantile) as usize;
    match latencies_us.get(index.min(latencies_us.len().saturating_sub(1))) {
        Some(latency_us) => format!("{:.1} ms", *latency_us as f64 / 1_000.0),
        None => String::new(),
    }
}

/// The idle connections to one node, and the number of in-flight requests.
struct ConnectionPool {
    address: String,
    idle_connections: Mutex<Vec<Connection>>,
    in_flight: AtomicU64,
}

/// Sends one open-loop request on a pooled connection and classifies the result.
async fn send_request(
    pool: Arc<ConnectionPool>,
    request: Vec<u8>,
    timeout: Duration,
) -> RequestOutcome {
    let start = Instant::now();
    let work = async {
        let idle_connection = lock(&pool.idle_connections).pop();
        let mut connection = match idle_connection {
            Some(connection) => connection,
            None => Connection::open(&pool.address).await?,
        };
        let (status, keep_alive) = connection.send(&request).await?;
        if keep_alive {
            lock(&pool.idle_connections).push(connection);
        }
        anyhow::Ok(status)
    };
    // On timeout, dropping the future closes its connection.
    let result = tokio::time::timeout(timeout, work).await;
    pool.in_flight.fetch_sub(1, Ordering::Relaxed);
    let latency_us = start.elapsed().as_micros() as u64;
    match result {
        Ok(Ok(status)) if is_success(status) => RequestOutcome::Success(latency_us),
        Ok(Ok(503)) => RequestOutcome::Rejected(latency_us),
        Ok(Ok(_)) => RequestOutcome::OtherError,
        Ok(Err(_)) | Err(_) => RequestOutcome::NoResponse,
    }
}

enum RequestOutcome {
    Success(u64),
    Rejected(u64),
    OtherError,
    NoResponse,
}

/// Offers `per_second` requests per second for the warm-up and the measurement period.
async fn open_loop(
    phase: Phase,
    args: &Args,
    servers: &Servers,
    per_second: f64,
    seed: u64,
) -> Arc<LoadResults> {
    let outcomes = Arc::new(LoadResults::default());
    let pools: Vec<Arc<ConnectionPool>> = servers
        .addresses
        .iter()
        .map(|address| {
            Arc::new(ConnectionPool {
                address: address.clone(),
                idle_connections: Mutex::default(),
                in_flight: AtomicU64::new(0),
            })
        })
        .collect();
    let value = vec![b'v'; args.value_bytes];
    let timeout = Duration::from_millis(args.timeout_ms);
    let mut rng = SeededRng::from_seed(seed);
    let start = Instant::now();
    let mut sent_count = 0_u64;
    let mut ticker = tokio::time::interval(SEND_INTERVAL);
    let mut outcomes = outcomes;
    let mut is_warmed_up = false;
    while start.elapsed() < WARM_UP + Duration::from_secs(args.seconds) {
        ticker.tick().await;
        if !is_warmed_up && start.elapsed() >= WARM_UP {
            // Discard the results of requests that started during the warm-up.
            outcomes = Arc::new(LoadResults::default());
            is_warmed_up = true;
        }
        let due_count = (start.elapsed().as_secs_f64() * per_second) as u64;
        while sent_count < due_count {
            let pool = &pools[sent_count as usize % pools.len()];
            sent_count += 1;
            if pool.in_flight.fetch_add(1, Ordering::Relaxed) >= args.max_open as u64 {
                pool.in_flight.fetch_sub(1, Ordering::Relaxed);
                outcomes.unsent_count.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            let (pool, outcomes) = (pool.clone(), outcomes.clone());
            let request = phase.request(rng.next_u64(), &value);
            tokio::spawn(async move {
                match send_request(pool, request, timeout).await {
                    RequestOutcome::Success(latency_us) => {
                        lock(&outcomes.success_latencies_us).push(latency_us)
                    }
                    RequestOutcome::Rejected(latency_us) => {
                        lock(&outcomes.rejection_latencies_us).push(latency_us)
                    }
                    RequestOutcome::OtherError => {
                        outcomes.other_errors.fetch_add(1, Ordering::Relaxed);
                    }
                    RequestOutcome::NoResponse => {
                        outcomes.no_response.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    }
    // Let in-flight requests finish or time out before the next load level.
    tokio::time::sleep(timeout + Duration::from_secs(1)).await;
    outcomes
}

/// Measures peak throughput with a closed loop, in requests per second.
async fn closed_loop(phase: Phase, args: &Args, servers: &Servers) -> anyhow::Result<f64> {
    let value: Arc<[u8]> = vec![b'v'; args.value_bytes].into();
    let start = Instant::now();
    let deadline = start + Duration::from_secs(args.seconds);
    let mut workers = JoinSet::new();
    for seed in 0..CLOSED_LOOP_CONNECTIONS as u64 {
        let address = &servers.addresses[seed as usize % NODE_NAMES.len()];
        let mut connection = Connection::open(address).await?;
        let value = value.clone();
        workers.spawn(async move {
            let mut rng = SeededRng::from_seed(1_000 + seed);
            let mut completed_count = 0_u64;
            while Instant::now() < deadline {
                let request = phase.request(rng.next_u64(), &value);
                let (status, keep_alive) = connection.send(&request).await?;
                ensure!(keep_alive, "the node closed the connection: {status}");
                completed_count += u64::from(is_success(status));
            }
            anyhow::Ok(completed_count)
        });
    }
    let mut completed_count = 0;
    while let Some(result) = workers.join_next().await {
        completed_count += result??;
    }
    Ok(completed_count as f64 / start.elapsed().as_secs_f64())
}

/// Writes the keys that the read workloads use.
async fn preload_keys(args: &Args, servers: &Servers) -> anyhow::Result<()> {
    let mut workers = JoinSet::new();
    for worker in 0..CLOSED_LOOP_CONNECTIONS as u64 {
        let address = &servers.addresses[worker as usize % NODE_NAMES.len()];
        let mut connection = Connection::open(address).await?;
        let value = vec![b'v'; args.value_bytes];
        workers.spawn(async move {
            for key in (worker..KEY_COUNT).step_by(CLOSED_LOOP_CONNECTIONS) {
                let put = encode_http_request("PUT", &format!("raw/items/k{key}"), &value);
                let (status, _) = connection.send(&put).await?;
                ensure!(is_success(status), "{status}");
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = workers.join_next().await {
        result??;
    }
    Ok(())
}

fn format_megabytes(bytes: &[u64]) -> String {
    let values: Vec<String> = bytes.iter().map(|bytes| (bytes >> 20).to_string()).collect();
    values.join(" ")
}

async fn measure(args: &Args, server: &Path, wrapper: &[&str]) -> anyhow::Result<()> {
    let data = tempfile::Builder::new().prefix("kinfold-overload-").tempdir()?;
    let servers = Servers::start(data.path(), server, &args.durability, wrapper).await?;
    println!("{}, run by {wrapper:?}", server.display());
    if args.phases.iter().any(|phase| phase == "get" || phase == "mix") {
        preload_keys(args, &servers).await?;
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "",
        "offered/s",
        "good/s",
        "of best",
        "p50",
        "p99",
        "503/s",
        "503 p50",
        "503 p99",
        "other",
        "lost",
        "unsent",
        "RSS MB",
        "peak MB",
    ]);
    for phase in &args.phases {
        let name = phase;
        let phase = Phase::parse(phase)?;
        let peak_rate = closed_loop(phase, args, &servers).await?;
        let (current_rss, peak_rss) = servers.memory_bytes()?;
        table.add_row([
            format!("{name}, closed"),
            String::new(),
            format!("{peak_rate:.0}"),
            "1.00".to_owned(),
        ]);
        println!(
            "{name}: best {peak_rate:.0}/s; RSS {} MB, at most {} MB",
            format_megabytes(&current_rss),
            format_megabytes(&peak_rss)
        );
        for (seed, multiple) in (1..).zip(&args.multiples) {
            let outcomes = open_loop(phase, args, &servers, peak_rate * multiple, seed).await;
            let mut success_latencies_us =
                std::mem::take(&mut *lock(&outcomes.success_latencies_us));
            let mut rejection_latencies_us =
                std::mem::take(&mut *lock(&outcomes.rejection_latencies_us));
            let per_second = |count: usize| count as f64 / args.seconds as f64;
            let (current_rss, peak_rss) = servers.memory_bytes()?;
            table.add_row([
                format!("{name}, {multiple} x"),
                format!("{:.0}", peak_rate * multiple),
                format!("{:.0}", per_second(success_latencies_us.len())),
                format!("{:.2}", per_second(success_latencies_us.len()) / peak_rate),
                percentile_ms(&mut success_latencies_us, 0.5),
                percentile_ms(&mut success_latencies_us, 0.99),
                format!("{:.0}", per_second(rejection_latencies_us.len())),
                percentile_ms(&mut rejection_latencies_us, 0.5),
                percentile_ms(&mut rejection_latencies_us, 0.99),
                outcomes.other_errors.load(Ordering::Relaxed).to_string(),
                outcomes.no_response.load(Ordering::Relaxed).to_string(),
                outcomes.unsent_count.load(Ordering::Relaxed).to_string(),
                format_megabytes(&current_rss),
                format_megabytes(&peak_rss),
            ]);
        }
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    println!("{table}");
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    ensure!(!args.server.is_empty(), "no server to run");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let is_cpu_pinned = !args.all_cores
        && cores > 1
        && Command::new("taskset")
            .args(["--all-tasks", "--pid", "--cpu-list"])
            .arg(format!("1-{}", cores - 1))
            .arg(std::process::id().to_string())
            .stdout(Stdio::null())
            .status()
            .is_ok_and(|status| status.success());
    let wrapper: &[&str] = if is_cpu_pinned { &["taskset", "-c", "0"] } else { &[] };
    for server in &args.server {
        measure(&args, server, wrapper).await?;
    }
    Ok(())
}
