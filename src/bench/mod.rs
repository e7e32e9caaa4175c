//! `kinfold bench`: puts load on a cluster and measures it.
//!
//! Promises: the requests are seeded and pure ([`workload`], [`keys`], [`pacing`]); every operation
//! is counted once, by its outcome, and latencies of different outcomes are never mixed
//! ([`record`]); in an open loop a latency counts from when the request was due, and requests that
//! could not be sent are reported. Clients remember contexts as real ones do, so that siblings
//! arise as in practice, and where the operator asks for them.
//!
//! Not promised: that the client itself is not the bottleneck. The report has its processor time,
//! so that a busy client shows.
//!
//! ```text
//! load ─┐
//! run ──┴→ crew → caller → connection        what it measured → report, plot
//!   └→ workload → keys;  backlog → pacing;  record;  process
//! ```

use std::time::Duration;

use hyper::header::HeaderValue;
use kinfold_client::Target;

use self::keys::Distribution;
use self::pacing::Arrivals;
use self::workload::Workload;

mod backlog;
mod caller;
mod connection;
mod crew;
pub mod keys;
pub mod load;
mod names;
pub mod pacing;
pub mod plot;
mod process;
pub mod record;
pub mod report;
pub mod run;
pub mod workload;

pub use backlog::{Due, MAX_WAITING};

/// How many contexts all connections together remember: with their keys these take some 60 MB.
const MAX_CONTEXTS: usize = 1 << 18;

/// How many requests are sent a second, whether earlier ones are answered or not.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Rate {
    pub per_second: f64,
    pub arrivals: Arrivals,
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// The nodes. Connections are spread over them in turn.
    pub servers: Vec<Target>,
    /// The value of `Authorization` in every request.
    pub key: Option<HeaderValue>,
    pub table: String,
    pub has_sort_keys: bool,
    /// The query of every request for an item: empty, or with its question mark.
    pub query: String,
    pub workload: Workload,
    /// How many operations a request has.
    pub batch: u64,
    pub distribution: Distribution,
    /// How many items exist at first.
    pub keys: u64,
    pub value_bytes: usize,
    pub connections: usize,
    pub threads: usize,
    pub seconds: Duration,
    pub warmup: Duration,
    /// None: every connection sends the next request as soon as it has an answer.
    pub rate: Option<Rate>,
    /// The share of writes without a context.
    pub conflicts: f64,
    /// Whether all connections share their contexts, like one client.
    pub shares_contexts: bool,
    pub seed: u64,
    /// Distinguishes the inserts of this run from those of others.
    pub run: String,
    /// How long a request may take.
    pub patience: Duration,
    /// Processes on this machine whose processor time is reported.
    pub pids: Vec<u32>,
}

impl LoadPlan {
    fn server(&self, place: usize) -> &Target {
        &self.servers[place % self.servers.len()]
    }

    /// How many contexts each client remembers, or all together if they share them.
    fn context_slots(&self) -> usize {
        if !self.workload.remembers_contexts() {
            return 0;
        }
        let keepers = if self.shares_contexts { 1 } else { self.connections };
        let keys = usize::try_from(self.keys).unwrap_or(usize::MAX);
        (MAX_CONTEXTS / keepers).clamp(1, keys.max(1))
    }
}

/// Why there are no figures.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    #[error("{0}; `kinfold dev` starts three nodes to play with, --server names those that run")]
    Unreachable(String),
    #[error(
        "the items cannot be looked at: {0}; `kinfold cluster status` shows the nodes, and a moment later it may go"
    )]
    Look(String),
    #[error("loading stopped at {loaded} of {keys} keys: {reason}; a later run goes on from there")]
    Load { loaded: u64, keys: u64, reason: String },
    #[error(
        "table {table} takes operations only ({reconciler} is a data type); name a table of values with --table, or make one: kinfold table set bench"
    )]
    OperationsOnly { table: String, reconciler: String },
    #[error(
        "table {table} does not hold all of the {keys} items to work on; run without --no-load first, or with the --keys that were loaded"
    )]
    NothingLoaded { table: String, keys: u64 },
    #[error(
        "values of {value_bytes} bytes are over the limit of table {table}, {max_value_bytes} bytes; give less with --value-bytes, or raise it: kinfold table set {table} --max-value-bytes {value_bytes}"
    )]
    TooLarge { table: String, value_bytes: usize, max_value_bytes: u64 },
    #[error(
        "table {table} has no sort keys, and workload {workload} lists items by them; make another table: kinfold table set {table}-sorted --sort-keys"
    )]
    NoSortKeys { table: String, workload: &'static str },
    #[error("--batch goes with --workload put and get")]
    NoBatches,
    #[error("none of {operations} operations was carried out; the first said: {first}")]
    NothingDone { operations: u64, first: String },
    #[error("nothing was begun within the time; give more with --seconds, or a higher --rate")]
    NothingBegun,
    #[error(
        "the processor time of process {pid} cannot be read: {source}; --pids are of processes on this machine, as `pgrep kinfold` shows them, and only Linux tells"
    )]
    Pid { pid: u32, source: std::io::Error },
    #[error("cannot start a thread for connections: {0}")]
    Thread(std::io::Error),
    #[error("a part of the load generator panicked: {0}")]
    Panicked(#[from] tokio::task::JoinError),
}
