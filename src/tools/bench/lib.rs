//! `kinfold bench`: a load generator that measures throughput and latency.
//!
//! Guarantees:
//! - Request generation is deterministic for a given seed ([`workload`], [`keys`], [`pacing`]).
//! - Each operation is counted once, and each outcome has its own latency histogram ([`recorder`]).
//! - In an open loop, latency is measured from the scheduled send time, which avoids coordinated
//!   omission. Requests that could not be sent are reported.
//! - Clients cache causal contexts as real clients do, so siblings arise only from real races or on
//!   request.
//!
//! The load generator itself can be the bottleneck. The report includes its CPU time to make that
//! visible.
//!
//! ```text
//! load ─┐
//! run ──┴→ workers → client → connection        measurements → report, plot
//!   └→ workload → keys;  backlog → pacing;  recorder;  process
//! ```

use std::time::Duration;

use hyper::header::HeaderValue;
use kinfold_client::DialTarget;

use self::keys::Distribution;
use self::pacing::ArrivalProcess;
use self::workload::Workload;

mod backlog;
mod client;
mod connection;
mod key_format;
pub mod keys;
pub mod load;
pub mod pacing;
pub mod plot;
mod process;
pub mod recorder;
pub mod report;
pub mod run;
mod workers;
pub mod workload;

pub use backlog::{MAX_BACKLOG, ScheduleStats};
pub use process::cpu_seconds;

/// Maximum number of causal contexts cached across all connections. A full cache takes about 60 MB.
const MAX_CACHED_CONTEXTS: usize = 1 << 18;

/// Request rate of an open loop, which sends requests without waiting for earlier responses.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct OpenLoopRate {
    pub requests_per_second: f64,
    pub arrival_process: ArrivalProcess,
}

/// Settings of a benchmark run.
#[derive(Clone, Debug)]
pub struct BenchPlan {
    /// Nodes to connect to. Connections are assigned round-robin.
    pub servers: Vec<DialTarget>,
    /// Value of the `Authorization` header of every request.
    pub authorization: Option<HeaderValue>,
    pub table: String,
    pub has_sort_keys: bool,
    /// Query string for item requests, either empty or starting with `?`.
    pub query_string: String,
    pub workload: Workload,
    /// Number of operations per request.
    pub batch_size: u64,
    pub distribution: Distribution,
    /// Number of items written by the load phase.
    pub key_count: u64,
    pub value_bytes: usize,
    pub connections: usize,
    pub threads: usize,
    pub duration: Duration,
    pub warmup: Duration,
    /// Target request rate of an open-loop benchmark. `None` selects a closed loop, in which each
    /// connection sends its next request on receiving a response.
    pub rate: Option<OpenLoopRate>,
    /// Fraction of writes sent without a causal context, which creates siblings.
    pub blind_write_ratio: f64,
    /// Whether all connections share one causal context cache, like a single client.
    pub shares_contexts: bool,
    pub seed: u64,
    /// Unique id that keeps this run's inserted keys distinct from those of other runs.
    pub run_id: String,
    /// Timeout per request.
    pub timeout: Duration,
    /// Local processes whose CPU time is reported.
    pub monitored_pids: Vec<u32>,
}

impl BenchPlan {
    fn server(&self, connection_index: usize) -> &DialTarget {
        &self.servers[connection_index % self.servers.len()]
    }

    /// Returns the capacity of each causal context cache.
    fn context_cache_capacity(&self) -> usize {
        if !self.workload.caches_contexts() {
            return 0;
        }
        let cache_count = if self.shares_contexts { 1 } else { self.connections };
        let key_count = usize::try_from(self.key_count).unwrap_or(usize::MAX);
        (MAX_CACHED_CONTEXTS / cache_count).clamp(1, key_count.max(1))
    }
}

/// An error that prevents a benchmark from producing results.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    #[error(
        "{0}; start a local cluster with `kinfold dev`, or specify running nodes with \
             --server"
    )]
    Unreachable(String),
    #[error(
        "failed to read the items: {0}; check the nodes with `kinfold cluster status`, then retry"
    )]
    ProbeFailed(String),
    #[error("loading stopped at {loaded} of {keys} keys: {reason}; rerun the command to resume")]
    Load { loaded: u64, keys: u64, reason: String },
    #[error(
        "table {table} accepts operations only ({reconciler} is a data type); specify a table of \
         values with --table, or create one: kinfold table set bench"
    )]
    OperationsOnly { table: String, reconciler: String },
    #[error(
        "table {table} does not hold all of the {keys} required items; run without --no-load \
         first, or with the --keys that were loaded"
    )]
    NothingLoaded { table: String, keys: u64 },
    #[error(
        "values of {value_bytes} bytes exceed the limit of table {table}, {max_value_bytes} \
         bytes; lower --value-bytes, or raise the limit: kinfold table set {table} \
         --max-value-bytes {value_bytes}"
    )]
    TooLarge { table: String, value_bytes: usize, max_value_bytes: u64 },
    #[error(
        "table {table} has no sort keys, and workload {workload} lists items by them; create \
         another table: kinfold table set {table}-sorted --sort-keys"
    )]
    NoSortKeys { table: String, workload: &'static str },
    #[error("--batch requires --workload put or get")]
    BatchUnsupported,
    #[error("none of {operations} operations succeeded; first error: {first}")]
    AllOperationsFailed { operations: u64, first: String },
    #[error("no operation started during the run; increase --seconds or --rate")]
    NoOperationsStarted,
    #[error(
        "failed to read the CPU time of process {pid}: {source}; --pids requires Linux and local \
         process ids, as shown by `pgrep kinfold`"
    )]
    Pid { pid: u32, source: std::io::Error },
    #[error("cannot start a thread for connections: {0}")]
    Thread(std::io::Error),
    #[error("a load generator task panicked: {0}")]
    Panicked(#[from] tokio::task::JoinError),
}
