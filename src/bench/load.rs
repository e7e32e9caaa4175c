//! The load phase, which writes the items that a workload needs.
//!
//! Guarantees: afterwards every key has a value of the requested length. Items from an earlier run
//! are reused. No item is overwritten without its causal context, which would create siblings.
//! Transient failures are retried, for up to `MAX_ATTEMPTS` attempts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::caller::{Caller, Reply, Values};
use super::names::Names;
use super::record::Outcome;
use super::{BenchError, LoadPlan, crew};
use crate::clock::Stopwatch;

/// Maximum attempts per key.
const MAX_TRIES: u32 = 10;
/// Delay before the first retry. Doubles with each retry, up to [`MAX_BACKOFF`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
const TELL_EVERY: Duration = Duration::from_millis(100);

/// The result of the load phase.
#[derive(Clone, Copy, Debug)]
pub struct Loaded {
    pub written: u64,
    /// Number of items that already existed with the right value length.
    pub kept: u64,
    pub took_s: f64,
}

#[derive(Default)]
struct Shared {
    next: AtomicU64,
    written: AtomicU64,
    kept: AtomicU64,
    is_stopped: AtomicBool,
}

impl Shared {
    fn done(&self) -> u64 {
        self.written.load(Ordering::Relaxed) + self.kept.load(Ordering::Relaxed)
    }
}

async fn open(plan: &LoadPlan, names: &Arc<Names>, place: usize) -> Result<Caller, BenchError> {
    let values = Values::new(plan.value_bytes, plan.seed);
    let (node, key) = (plan.server(place), plan.key.clone());
    Caller::open(node, key, names.clone(), values, plan.patience, 0)
        .await
        .map_err(|error| BenchError::Unreachable(error.to_string()))
}

fn names(plan: &LoadPlan) -> Arc<Names> {
    Arc::new(Names::new(&plan.table, plan.has_sort_keys, &plan.query, plan.keys, &plan.run))
}

/// Returns true if the table is loaded. Keys are written in order, so only the first and last are
/// checked.
pub async fn is_loaded(plan: &LoadPlan) -> Result<bool, BenchError> {
    let mut caller = open(plan, &names(plan), 0).await?;
    for key in [0, plan.keys.saturating_sub(1)] {
        let reply = look(&mut caller, key).await;
        match reply.outcome {
            Outcome::Absent => return Ok(false),
            outcome if outcome.is_answer() => {}
            _ => return Err(BenchError::Look(reply.tell())),
        }
    }
    Ok(true)
}

/// Returns true if the outcome is a transient failure.
fn passes(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Overloaded | Outcome::Throttled | Outcome::QuorumUnmet | Outcome::NoAnswer
    )
}

/// Returns the exponential backoff after the given number of attempts.
fn pause(tries: u32) -> Duration {
    MAX_PAUSE.min(FIRST_PAUSE.saturating_mul(1 << (tries - 1).min(8)))
}

/// Sends a HEAD request for an item, retrying transient failures.
async fn look(caller: &mut Caller, key: u64) -> Reply {
    let mut tries = 1;
    loop {
        let reply = caller.look(key).await;
        if !passes(reply.outcome) || tries == MAX_TRIES {
            return reply;
        }
        tokio::time::sleep(pause(tries)).await;
        tries += 1;
    }
}

/// Writes an item unless it exists with the right length. Skips the existence check if `may_exist`
/// is false.
async fn ensure(caller: &mut Caller, key: u64, length_bytes: u64, looks: bool) -> Ensured {
    let mut looks = looks;
    let mut tries = 1;
    loop {
        let mut context = None;
        if looks {
            let found = look(caller, key).await;
            match found.outcome {
                Outcome::Ok if found.length_bytes == Some(length_bytes) => return Ensured::Kept,
                // Use the causal context to replace a wrong-length value, siblings or a tombstone.
                outcome if outcome.is_answer() => context = found.context,
                _ => return Ensured::Failed(found),
            }
        }
        let reply = caller.write(key, context).await;
        match reply.outcome {
            Outcome::Ok => return Ensured::Written,
            outcome if passes(outcome) && tries < MAX_TRIES => {
                // The failed write may still have been stored, so check before retrying.
                looks = true;
                tokio::time::sleep(pause(tries)).await;
                tries += 1;
            }
            _ => return Ensured::Failed(reply),
        }
    }
}

enum Ensured {
    Written,
    Kept,
    Failed(Reply),
}

/// Takes keys from the shared counter and loads them until none are left.
async fn write(
    caller: &mut Caller,
    plan: &LoadPlan,
    shared: &Shared,
    looks: bool,
) -> Result<(), BenchError> {
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let key = shared.next.fetch_add(1, Ordering::Relaxed);
        if key >= plan.keys {
            break;
        }
        match ensure(caller, key, plan.value_bytes as u64, looks).await {
            Ensured::Written => shared.written.fetch_add(1, Ordering::Relaxed),
            Ensured::Kept => shared.kept.fetch_add(1, Ordering::Relaxed),
            Ensured::Failed(reply) => {
                shared.is_stopped.store(true, Ordering::Relaxed);
                return Err(BenchError::Load {
                    loaded: shared.done(),
                    keys: plan.keys,
                    reason: reply.tell(),
                });
            }
        };
    }
    Ok(())
}

/// Loads all keys, periodically calling `on_progress` with the number completed. If `stop` resolves
/// first, returns an error with the progress so far.
pub async fn load(
    plan: &LoadPlan,
    tell: &mut dyn FnMut(u64),
    stop: impl Future<Output = ()>,
) -> Result<Loaded, BenchError> {
    let watch = Stopwatch::start();
    let names = names(plan);
    // Keys are written in order, so if the first is missing, the existence checks can be skipped.
    let looks = match look(&mut open(plan, &names, 0).await?, 0).await {
        reply if reply.outcome == Outcome::Absent => false,
        reply if reply.outcome.is_answer() => true,
        reply => return Err(BenchError::Look(reply.tell())),
    };
    let shared = Arc::new(Shared::default());
    let whole = Arc::new(plan.clone());
    let mut crew = {
        let shared = shared.clone();
        crew::spawn(plan.threads, plan.connections, move |place| {
            let (shared, names, plan) = (shared.clone(), names.clone(), whole.clone());
            async move {
                let mut caller = open(&plan, &names, place).await?;
                write(&mut caller, &plan, &shared, looks).await
            }
        })
    };
    let mut stop = std::pin::pin!(stop);
    let mut is_stopped = false;
    loop {
        tokio::select! {
            ended = crew::wait(&mut crew) => {
                if ended.is_err() {
                    shared.is_stopped.store(true, Ordering::Relaxed);
                }
                ended?;
                break;
            }
            () = &mut stop, if !is_stopped => {
                is_stopped = true;
                shared.is_stopped.store(true, Ordering::Relaxed);
            }
            () = tokio::time::sleep(TELL_EVERY) => tell(shared.done()),
        }
    }
    tell(shared.done());
    if is_stopped && shared.done() < plan.keys {
        return Err(BenchError::Load {
            loaded: shared.done(),
            keys: plan.keys,
            reason: "told to stop".to_owned(),
        });
    }
    Ok(Loaded {
        written: shared.written.load(Ordering::Relaxed),
        kept: shared.kept.load(Ordering::Relaxed),
        took_s: watch.elapsed_ns() as f64 / 1e9,
    })
}
