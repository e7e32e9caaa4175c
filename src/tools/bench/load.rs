//! The load phase, which writes the items that a workload needs.
//!
//! Guarantees: afterwards every key has a value of the requested length. Items from an earlier run
//! are reused. No item is overwritten without its causal context, which would create siblings.
//! Transient failures are retried, for up to `MAX_ATTEMPTS` attempts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kinfold_base::backoff::Backoff;
use kinfold_base::clock::Stopwatch;

use super::client::{BenchClient, CallResult, ValuePool};
use super::key_format::KeyFormatter;
use super::recorder::Outcome;
use super::{BenchError, BenchPlan, workers};

/// Maximum number of retries of one read or write during the load phase.
const MAX_RETRIES: usize = 9;
const RETRY_DELAYS: Backoff = Backoff::from_millis(50, 2_000);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The result of the load phase.
#[derive(Clone, Copy, Debug)]
pub struct LoadSummary {
    pub written_count: u64,
    /// Number of items that already existed with the right value length.
    pub reused_count: u64,
    pub elapsed_s: f64,
}

#[derive(Default)]
struct LoadProgress {
    next_key: AtomicU64,
    written_count: AtomicU64,
    reused_count: AtomicU64,
    is_stopped: AtomicBool,
}

impl LoadProgress {
    fn completed_count(&self) -> u64 {
        self.written_count.load(Ordering::Relaxed) + self.reused_count.load(Ordering::Relaxed)
    }
}

async fn connect(
    plan: &BenchPlan,
    key_formatter: &Arc<KeyFormatter>,
    connection_index: usize,
) -> Result<BenchClient, BenchError> {
    let values = ValuePool::new(plan.value_bytes, plan.seed);
    let (node, authorization) = (plan.server(connection_index), plan.authorization.clone());
    BenchClient::open(node, authorization, key_formatter.clone(), values, plan.timeout, 0)
        .await
        .map_err(|error| BenchError::Unreachable(error.to_string()))
}

fn new_key_formatter(plan: &BenchPlan) -> Arc<KeyFormatter> {
    Arc::new(KeyFormatter::new(
        &plan.table,
        plan.has_sort_keys,
        &plan.query_string,
        plan.key_count,
        &plan.run_id,
    ))
}

/// Returns true if the table already holds the benchmark's items. Items are written in key order,
/// so only the first and last item are checked.
pub async fn is_loaded(plan: &BenchPlan) -> Result<bool, BenchError> {
    let mut client = connect(plan, &new_key_formatter(plan), 0).await?;
    for key in [0, plan.key_count.saturating_sub(1)] {
        let reply = head_with_retry(&mut client, key).await;
        match reply.outcome {
            Outcome::Absent => return Ok(false),
            outcome if outcome.is_success() => {}
            _ => return Err(BenchError::ProbeFailed(reply.error_message())),
        }
    }
    Ok(true)
}

/// Returns true if the outcome is a transient failure.
fn is_retryable(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Overloaded | Outcome::Throttled | Outcome::QuorumUnmet | Outcome::NoResponse
    )
}

/// Sends a HEAD request for an item, retrying transient failures.
async fn head_with_retry(client: &mut BenchClient, key: u64) -> CallResult {
    for delay in RETRY_DELAYS.take(MAX_RETRIES) {
        let reply = client.head(key).await;
        if !is_retryable(reply.outcome) {
            return reply;
        }
        tokio::time::sleep(delay).await;
    }
    client.head(key).await
}

/// Writes an item unless it already has a value of `length_bytes` bytes. Skips the existence check
/// if `may_exist` is false.
async fn ensure_item(
    client: &mut BenchClient,
    key: u64,
    length_bytes: u64,
    may_exist: bool,
) -> LoadOutcome {
    let mut may_exist = may_exist;
    let mut delays = RETRY_DELAYS.take(MAX_RETRIES);
    loop {
        let mut context = None;
        if may_exist {
            let head_result = head_with_retry(client, key).await;
            match head_result.outcome {
                Outcome::Ok if head_result.length_bytes == Some(length_bytes) => {
                    return LoadOutcome::Reused;
                }
                // Use the causal context to replace a wrong-length value, siblings or a tombstone.
                outcome if outcome.is_success() => context = head_result.context,
                _ => return LoadOutcome::Failed(head_result),
            }
        }
        let reply = client.write(key, context).await;
        match reply.outcome {
            Outcome::Ok => return LoadOutcome::Written,
            outcome
                if is_retryable(outcome)
                    && let Some(delay) = delays.next() =>
            {
                // Check whether the item exists before retrying, because the failed write may still
                // have been stored.
                may_exist = true;
                tokio::time::sleep(delay).await;
            }
            _ => return LoadOutcome::Failed(reply),
        }
    }
}

enum LoadOutcome {
    Written,
    Reused,
    Failed(CallResult),
}

/// Claims item keys from the counter shared by all connections, and writes each item, until all
/// items are loaded.
async fn load_keys(
    client: &mut BenchClient,
    plan: &BenchPlan,
    progress: &LoadProgress,
    may_exist: bool,
) -> Result<(), BenchError> {
    while !progress.is_stopped.load(Ordering::Relaxed) {
        let key = progress.next_key.fetch_add(1, Ordering::Relaxed);
        if key >= plan.key_count {
            break;
        }
        match ensure_item(client, key, plan.value_bytes as u64, may_exist).await {
            LoadOutcome::Written => progress.written_count.fetch_add(1, Ordering::Relaxed),
            LoadOutcome::Reused => progress.reused_count.fetch_add(1, Ordering::Relaxed),
            LoadOutcome::Failed(reply) => {
                progress.is_stopped.store(true, Ordering::Relaxed);
                return Err(BenchError::Load {
                    loaded: progress.completed_count(),
                    keys: plan.key_count,
                    reason: reply.error_message(),
                });
            }
        };
    }
    Ok(())
}

/// Loads all keys, periodically calling `on_progress` with the number completed. If `stop` resolves
/// first, returns an error with the progress so far.
pub async fn load(
    plan: &BenchPlan,
    on_progress: &mut dyn FnMut(u64),
    stop: impl Future<Output = ()>,
) -> Result<LoadSummary, BenchError> {
    let stopwatch = Stopwatch::start();
    let key_formatter = new_key_formatter(plan);
    // Skip the per-item existence checks if the first item is missing: items are written in key
    // order, so no earlier run has loaded the table.
    let may_exist = match head_with_retry(&mut connect(plan, &key_formatter, 0).await?, 0).await {
        reply if reply.outcome == Outcome::Absent => false,
        reply if reply.outcome.is_success() => true,
        reply => return Err(BenchError::ProbeFailed(reply.error_message())),
    };
    let progress = Arc::new(LoadProgress::default());
    let shared_plan = Arc::new(plan.clone());
    let mut workers = {
        let progress = progress.clone();
        workers::spawn(plan.threads, plan.connections, move |connection_index| {
            let (progress, key_formatter, plan) =
                (progress.clone(), key_formatter.clone(), shared_plan.clone());
            async move {
                let mut client = connect(&plan, &key_formatter, connection_index).await?;
                load_keys(&mut client, &plan, &progress, may_exist).await
            }
        })
    };
    let mut stop = std::pin::pin!(stop);
    let mut is_stopped = false;
    loop {
        tokio::select! {
            result = workers::join_all(&mut workers) => {
                if result.is_err() {
                    progress.is_stopped.store(true, Ordering::Relaxed);
                }
                result?;
                break;
            }
            () = &mut stop, if !is_stopped => {
                is_stopped = true;
                progress.is_stopped.store(true, Ordering::Relaxed);
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL) => on_progress(progress.completed_count()),
        }
    }
    on_progress(progress.completed_count());
    if is_stopped && progress.completed_count() < plan.key_count {
        return Err(BenchError::Load {
            loaded: progress.completed_count(),
            keys: plan.key_count,
            reason: "interrupted".to_owned(),
        });
    }
    Ok(LoadSummary {
        written_count: progress.written_count.load(Ordering::Relaxed),
        reused_count: progress.reused_count.load(Ordering::Relaxed),
        elapsed_s: stopwatch.elapsed_ns() as f64 / 1e9,
    })
}
